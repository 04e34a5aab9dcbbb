//! The three-way diff, which computes the patch that client-side `apply` sends.
//!
//! It compares the last applied manifest (`original`), the new manifest (`modified`) and the live
//! object (`current`). The patch sets each field whose live value differs from the new manifest. It
//! removes each field that is in the last manifest but not in the new manifest. All other fields of
//! the object belong to other clients, so they are kept.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value, json};

use super::directive;
use super::order::item_identity;
use crate::shape::{Field, Merge, Shape, Struct};

/// Computes the patch that applies the manifest `modified` to the object `current`. The patch is an
/// empty object if nothing changes. It is a strategic merge patch if the object's `shape` is known,
/// and otherwise a JSON merge patch.
pub fn three_way(
    original: &Value,
    modified: &Value,
    current: &Value,
    shape: Option<&'static Struct>,
) -> Value {
    let [mut original, mut modified, current] =
        [original, modified, current].map(|value| value.as_object().cloned().unwrap_or_default());
    if shape.is_none() {
        remove_fields_null_in_both_manifests(&mut original, &mut modified);
    }
    Value::Object(diff_map(&original, &modified, &current, shape.map_or(Shape::Any, Shape::Struct)))
}

type Object = Map<String, Value>;

/// Removes the fields that are `null` in both manifests. `original` is the previously applied
/// manifest, and `modified` is the new one. As in kubectl, a `null` in a merge patch deletes its
/// field only on the first apply. After that, other clients may set the field.
fn remove_fields_null_in_both_manifests(original: &mut Object, modified: &mut Object) {
    original.retain(|key, before| match (before, modified.get_mut(key)) {
        (Value::Null, Some(Value::Null)) => {
            modified.remove(key);
            false
        }
        (Value::Object(before), Some(Value::Object(after))) => {
            remove_fields_null_in_both_manifests(before, after);
            true
        }
        _ => true,
    });
}

fn diff_map(original: &Object, modified: &Object, current: &Object, shape: Shape) -> Object {
    let mut patch = Object::new();
    for key in original.keys() {
        if !modified.contains_key(key) && current.contains_key(key) {
            patch.insert(key.clone(), Value::Null);
        }
    }
    for (key, wanted) in modified {
        let (field, shape) = field_and_shape(shape, key);
        diff_field(
            &mut patch,
            key,
            [original.get(key), Some(wanted), current.get(key)],
            field,
            shape,
        );
    }
    patch
}

/// Compares one field, and adds its changes to `patch`, which is the patch for the enclosing
/// object.
fn diff_field(
    patch: &mut Object,
    key: &str,
    [original, modified, current]: [Option<&Value>; 3],
    field: Option<&'static Field>,
    shape: Shape,
) {
    let empty = Object::new();
    match (modified, current) {
        // If the field is missing or `null` on both sides, add nothing. A `null` in the patch would
        // delete a `null` that is stored as a value.
        (Some(Value::Null) | None, Some(Value::Null) | None) => {}
        (Some(Value::Null) | None, Some(_)) => _ = patch.insert(key.to_owned(), Value::Null),
        (Some(Value::Object(modified)), Some(Value::Object(current)))
            if !field.is_some_and(|field| field.replace) =>
        {
            let original = original.and_then(Value::as_object).unwrap_or(&empty);
            let mut field_patch = diff_map(original, modified, current, shape);
            if !field_patch.is_empty() {
                if field.is_some_and(|field| field.retain_keys) {
                    field_patch.insert(directive::RETAIN_KEYS.to_owned(), keys_to_retain(modified));
                }
                patch.insert(key.to_owned(), Value::Object(field_patch));
            }
        }
        (Some(Value::Array(modified)), Some(Value::Array(current))) => {
            let original = original.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            match field.map_or(Merge::Replace, |field| field.merge) {
                Merge::Values => diff_scalar_list(patch, key, original, modified, current),
                Merge::ByKey(merge_key) => {
                    let list = MergeKeyList {
                        name: key,
                        merge_key,
                        item_shape: list_item_shape(shape),
                        field,
                    };
                    list.diff_list(patch, original, modified, current);
                }
                Merge::Replace if modified != current => {
                    patch.insert(key.to_owned(), Value::Array(modified.clone()));
                }
                Merge::Replace => {}
            }
        }
        (Some(modified), current) if current != Some(modified) => {
            patch.insert(key.to_owned(), modified.clone());
        }
        (Some(_), _) => {}
    }
}

/// Computes the patch for a list of scalar values, such as `finalizers`, and adds it to `patch`.
/// Such a list is merged like a set, so the patch names the values to add and the values to remove.
fn diff_scalar_list(
    patch: &mut Object,
    key: &str,
    original: &[Value],
    modified: &[Value],
    current: &[Value],
) {
    let added: Vec<&Value> = modified.iter().filter(|value| !current.contains(value)).collect();
    let removed: Vec<&Value> = original
        .iter()
        .filter(|value| !modified.contains(value) && current.contains(value))
        .collect();
    if added.is_empty() && removed.is_empty() {
        return;
    }
    patch.insert(format!("{}{key}", directive::SET_ELEMENT_ORDER), json!(modified));
    if !added.is_empty() {
        patch.insert(key.to_owned(), json!(added));
    }
    if !removed.is_empty() {
        patch.insert(format!("{}{key}", directive::DELETE_FROM_LIST), json!(removed));
    }
}

/// Describes a list of objects that a strategic merge patch merges by a key, such as the `name` of
/// containers.
struct MergeKeyList<'a> {
    name: &'a str,
    merge_key: &'static str,
    item_shape: Shape,
    field: Option<&'static Field>,
}

impl MergeKeyList<'_> {
    fn diff_list(
        &self,
        patch: &mut Object,
        original: &[Value],
        modified: &[Value],
        current: &[Value],
    ) {
        let original_by_key = self.index_by_merge_key(original);
        let current_by_key = self.index_by_merge_key(current);
        let modified_by_key = self.index_by_merge_key(modified);
        if modified_by_key.len() < modified.len() || current_by_key.len() < current.len() {
            return self.diff_list_with_duplicate_keys(patch, original, modified, current);
        }
        let mut items = Vec::new();
        for item in modified {
            let id = item_identity(item, Some(self.merge_key));
            match current_by_key.get(&id) {
                Some(current) => {
                    items.extend(self.diff_item(original_by_key.get(&id).copied(), item, current))
                }
                None => items.push(item.clone()),
            }
        }
        for item in original {
            let id = item_identity(item, Some(self.merge_key));
            if !modified_by_key.contains_key(&id) && current_by_key.contains_key(&id) {
                items.push(
                    json!({directive::PATCH: "delete", self.merge_key: item[self.merge_key]}),
                );
            }
        }
        let in_current: Vec<String> = self
            .merge_key_values(current)
            .into_iter()
            .filter(|id| modified_by_key.contains_key(id))
            .collect();
        let is_reordered = {
            let shared_ids: HashSet<&String> = in_current.iter().collect();
            let in_modified: Vec<String> = self
                .merge_key_values(modified)
                .into_iter()
                .filter(|id| shared_ids.contains(id))
                .collect();
            in_modified != in_current
        };
        if items.is_empty() && !is_reordered {
            return;
        }
        let order: Vec<Value> =
            modified.iter().map(|item| json!({self.merge_key: item[self.merge_key]})).collect();
        patch.insert(format!("{}{}", directive::SET_ELEMENT_ORDER, self.name), Value::Array(order));
        if !items.is_empty() {
            patch.insert(self.name.to_owned(), Value::Array(items));
        }
    }

    /// Computes the patch for a list in which several items have the same merge key. For example, a
    /// Service may have port 53 for both TCP and UDP, but its ports are merged by number alone.
    ///
    /// A patch by key could not tell these items apart, so the whole list is replaced if anything
    /// in it differs. Items that other clients have added keep their positions.
    fn diff_list_with_duplicate_keys(
        &self,
        patch: &mut Object,
        original: &[Value],
        modified: &[Value],
        current: &[Value],
    ) {
        let manifest_ids: HashSet<String> = self
            .merge_key_values(original)
            .into_iter()
            .chain(self.merge_key_values(modified))
            .collect();
        let (current, others): (Vec<_>, Vec<_>) =
            current.iter().enumerate().partition(|(_, item)| {
                manifest_ids.contains(&item_identity(item, Some(self.merge_key)))
            });
        let is_unchanged = modified.len() == current.len()
            && modified.iter().enumerate().all(|(index, item)| {
                self.diff_item(original.get(index), item, current[index].1).is_none()
            });
        if !is_unchanged {
            let mut items = vec![json!({directive::PATCH: "replace"})];
            items.extend(modified.iter().cloned());
            for (index, item) in others {
                items.insert(items.len().min(index + 1), item.clone());
            }
            patch.insert(self.name.to_owned(), Value::Array(items));
        }
    }

    /// Returns the patch for one list item, including the item's merge key. Returns `None` if the
    /// item does not change.
    fn diff_item(
        &self,
        original: Option<&Value>,
        modified: &Value,
        current: &Value,
    ) -> Option<Value> {
        if !modified.is_object() || !current.is_object() {
            return (modified != current).then(|| modified.clone());
        }
        let modified = modified.as_object()?;
        let current = current.as_object()?;
        let empty = Object::new();
        let original = original.and_then(Value::as_object).unwrap_or(&empty);
        let mut item_patch = diff_map(original, modified, current, self.item_shape);
        if item_patch.is_empty() {
            return None;
        }
        if self.field.is_some_and(|field| field.retain_keys) {
            item_patch.insert(directive::RETAIN_KEYS.to_owned(), keys_to_retain(modified));
        }
        let key = modified.get(self.merge_key).cloned().unwrap_or(Value::Null);
        item_patch.insert(self.merge_key.to_owned(), key);
        Some(Value::Object(item_patch))
    }

    fn index_by_merge_key<'v>(&self, items: &'v [Value]) -> HashMap<String, &'v Value> {
        items.iter().map(|item| (item_identity(item, Some(self.merge_key)), item)).collect()
    }

    fn merge_key_values(&self, items: &[Value]) -> Vec<String> {
        items.iter().map(|item| item_identity(item, Some(self.merge_key))).collect()
    }
}

/// Returns the list for the directive `$retainKeys`: all keys of the manifest's object whose value
/// is not `null`.
fn keys_to_retain(map: &Object) -> Value {
    map.iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, _)| Value::from(key.as_str()))
        .collect()
}

fn field_and_shape(shape: Shape, key: &str) -> (Option<&'static Field>, Shape) {
    match shape {
        Shape::Struct(shape) => {
            let field = shape.field(key);
            (field, field.map_or(Shape::Any, Field::shape))
        }
        Shape::Map(element) => (None, element.shape()),
        _ => (None, Shape::Any),
    }
}

fn list_item_shape(shape: Shape) -> Shape {
    match shape {
        Shape::List(item) => item.shape(),
        _ => Shape::Any,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{apply_merge, apply_strategic};
    use super::*;

    fn deployment_shape() -> &'static Struct {
        Struct::named("apps.v1.Deployment").unwrap()
    }

    fn deployment_with_containers(containers: Value) -> Value {
        json!({"spec": {"template": {"spec": {"containers": containers}}}})
    }

    #[test]
    fn three_way_diff_gives_the_expected_patches() {
        let cases = [
            (
                "nothing to do when the server only added defaults",
                deployment_with_containers(json!([{"name": "a", "image": "x"}])),
                deployment_with_containers(json!([{"name": "a", "image": "x"}])),
                deployment_with_containers(
                    json!([{"name": "a", "image": "x", "imagePullPolicy": "Always"}]),
                ),
                json!({}),
            ),
            (
                "an image changes",
                deployment_with_containers(json!([{"name": "a", "image": "x"}])),
                deployment_with_containers(json!([{"name": "a", "image": "y"}])),
                deployment_with_containers(
                    json!([{"name": "a", "image": "x"}, {"name": "sidecar"}]),
                ),
                json!({"spec": {"template": {"spec": {
                    "$setElementOrder/containers": [{"name": "a"}],
                    "containers": [{"name": "a", "image": "y"}],
                }}}}),
            ),
            (
                "a container goes, an injected one stays",
                deployment_with_containers(json!([{"name": "a"}, {"name": "b"}])),
                deployment_with_containers(json!([{"name": "a"}])),
                deployment_with_containers(
                    json!([{"name": "a"}, {"name": "b"}, {"name": "sidecar"}]),
                ),
                json!({"spec": {"template": {"spec": {
                    "$setElementOrder/containers": [{"name": "a"}],
                    "containers": [{"$patch": "delete", "name": "b"}],
                }}}}),
            ),
            (
                "a field is no longer ours",
                json!({"spec": {"replicas": 3}}),
                json!({"spec": {}}),
                json!({"spec": {"replicas": 5}}),
                json!({"spec": {"replicas": null}}),
            ),
            (
                "a strategy keeps only its own keys",
                json!({}),
                json!({"spec": {"strategy": {"type": "Recreate"}}}),
                json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}}),
                json!({"spec": {"strategy": {"type": "Recreate", "$retainKeys": ["type"]}}}),
            ),
            (
                "finalizers come and go",
                json!({"metadata": {"finalizers": ["a", "b"]}}),
                json!({"metadata": {"finalizers": ["b", "c"]}}),
                json!({"metadata": {"finalizers": ["a", "b", "x"]}}),
                json!({"metadata": {
                    "$setElementOrder/finalizers": ["b", "c"],
                    "finalizers": ["c"],
                    "$deleteFromPrimitiveList/finalizers": ["a"],
                }}),
            ),
        ];
        for (name, original, modified, current, expected) in cases {
            assert_eq!(
                three_way(&original, &modified, &current, Some(deployment_shape())),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn a_blank_field_of_a_custom_object_deletes_once() {
        let [blank, filled] =
            [json!(null), json!(5)].map(|replicas| json!({"spec": {"replicas": replicas}}));
        assert_eq!(three_way(&filled, &blank, &filled, None), blank);
        assert_eq!(three_way(&json!({"spec": {}}), &blank, &filled, None), blank);
        assert_eq!(three_way(&blank, &blank, &filled, None), json!({}));
        assert_eq!(three_way(&blank, &blank, &filled, Some(deployment_shape())), blank);
    }

    #[test]
    fn one_port_for_two_protocols() {
        let service = Struct::named("core.v1.Service").unwrap();
        let ports = |udp: i32| {
            json!({"spec": {"ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": udp},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ]}})
        };
        assert_eq!(three_way(&ports(53), &ports(53), &ports(53), Some(service)), json!({}));
        let mut current = ports(53);
        let patch = three_way(&ports(53), &ports(54), &current, Some(service));
        apply_strategic(&mut current, &patch, service).unwrap();
        assert_eq!(current, ports(54));
        let of_others = json!({"name": "metrics", "port": 9153});
        current["spec"]["ports"].as_array_mut().unwrap().push(of_others.clone());
        assert_eq!(three_way(&ports(54), &ports(54), &current, Some(service)), json!({}));
        let patch = three_way(&ports(54), &ports(55), &current, Some(service));
        assert_eq!(patch["spec"]["ports"][3], of_others);
    }

    /// Generates random Deployment manifests that vary the fields whose merging is complicated.
    fn any_manifest() -> impl Strategy<Value = Value> {
        let env = prop::collection::btree_map("[a-c]", "[x-z]", 0..3).prop_map(|env| {
            env.into_iter()
                .map(|(name, value)| json!({"name": name, "value": value}))
                .collect::<Value>()
        });
        let container = (
            prop::option::of("[x-z]"),
            prop::option::of(env),
            prop::collection::vec("[p-r]", 0..3),
        )
            .prop_map(|(image, env, args)| {
                let mut container = json!({"args": args});
                if let Some(image) = image {
                    container["image"] = json!(image);
                }
                if let Some(env) = env {
                    container["env"] = env;
                }
                container
            });
        let containers = prop::collection::btree_map("[a-d]", container, 0..4)
            .prop_map(|map| {
                map.into_iter()
                    .map(|(name, mut container)| {
                        container["name"] = json!(name);
                        container
                    })
                    .collect::<Vec<_>>()
            })
            .prop_shuffle();
        let labels = prop::collection::btree_map("[a-d]", "[x-z]", 0..4);
        let finalizers = prop::collection::btree_set("[a-d]", 0..4)
            .prop_map(|set| set.into_iter().collect::<Vec<_>>())
            .prop_shuffle();
        (containers, labels, finalizers, prop::option::of(0..3), any::<bool>()).prop_map(
            |(containers, labels, finalizers, replicas, recreate)| {
                let mut object = deployment_with_containers(json!(containers));
                object["metadata"] = json!({"labels": labels, "finalizers": finalizers});
                object["spec"]["strategy"] = if recreate {
                    json!({"type": "Recreate"})
                } else {
                    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}})
                };
                if let Some(replicas) = replicas {
                    object["spec"]["replicas"] = json!(replicas);
                }
                object
            },
        )
    }

    /// Whether `object` contains every field and value that `manifest` specifies.
    fn contains_manifest(object: &Value, manifest: &Value, shape: Shape) -> bool {
        match (object, manifest) {
            (Value::Object(object), Value::Object(manifest)) => {
                manifest.iter().all(|(key, wanted)| {
                    let (field, shape) = field_and_shape(shape, key);
                    let Some(have) = object.get(key) else { return false };
                    match (field.map(|field| field.merge), have, wanted) {
                        (
                            Some(Merge::ByKey(merge_key)),
                            Value::Array(have),
                            Value::Array(wanted),
                        ) => wanted.iter().all(|item| {
                            let same = have.iter().find(|h| h[merge_key] == item[merge_key]);
                            same.is_some_and(|have| {
                                contains_manifest(have, item, list_item_shape(shape))
                            })
                        }),
                        (Some(Merge::Values), Value::Array(have), Value::Array(wanted)) => {
                            wanted.iter().all(|w| have.contains(w))
                        }
                        _ => contains_manifest(have, wanted, shape),
                    }
                })
            }
            (object, manifest) => object == manifest,
        }
    }

    /// Generates objects without a schema that have `null` at every depth, like the values of a
    /// Helm chart.
    fn any_untyped_value() -> impl Strategy<Value = Value> {
        let leaf = prop::option::of(0..3).prop_map(|number| json!(number));
        leaf.prop_recursive(3, 16, 3, |inner| {
            prop::collection::btree_map("[a-c]", inner, 0..3).prop_map(|fields| json!(fields))
        })
    }

    proptest! {
        #[test]
        fn an_unchanged_field_is_in_no_patch(data in any_untyped_value()) {
            let from = json!({"data": data});
            let to = json!({"data": data, "revision": 1});
            for shape in [None, Struct::named("apps.v1.ControllerRevision")] {
                prop_assert_eq!(three_way(&from, &to, &from, shape), json!({"revision": 1}));
            }
        }

        #[test]
        fn patched_object_contains_the_manifest(original in any_manifest(), modified in any_manifest(), current in any_manifest()) {
            let shape = deployment_shape();
            let patch = three_way(&original, &modified, &current, Some(shape));
            let mut patched = current.clone();
            apply_strategic(&mut patched, &patch, shape).unwrap();
            prop_assert!(contains_manifest(&patched, &modified, Shape::Struct(shape)), "{} by {} is {}", current, patch, patched);
            // Containers that only the last manifest has are removed.
            for container in original["spec"]["template"]["spec"]["containers"].as_array().unwrap() {
                let named = |object: &Value| object["spec"]["template"]["spec"]["containers"].as_array().unwrap().iter().any(|c| c["name"] == container["name"]);
                prop_assert_eq!(named(&patched), named(&modified));
            }
            // Labels that are in neither manifest are kept.
            for (label, value) in current["metadata"]["labels"].as_object().unwrap() {
                if original["metadata"]["labels"].get(label).is_none() && modified["metadata"]["labels"].get(label).is_none() {
                    prop_assert_eq!(&patched["metadata"]["labels"][label], value);
                }
            }
            // Applying the same manifest again does nothing.
            prop_assert_eq!(three_way(&modified, &modified, &patched, Some(shape)), json!({}));
        }

        #[test]
        fn two_way_patch_turns_one_object_into_the_other(from in any_manifest(), to in any_manifest()) {
            let shape = deployment_shape();
            let patch = three_way(&from, &to, &from, Some(shape));
            let mut patched = from.clone();
            apply_strategic(&mut patched, &patch, shape).unwrap();
            prop_assert!(contains_manifest(&patched, &to, Shape::Struct(shape)));
            prop_assert!(contains_manifest(&to, &patched, Shape::Struct(shape)), "{} by {} is {}", from, patch, patched);
        }

        #[test]
        fn without_a_type_it_is_a_merge_patch(original in any_manifest(), modified in any_manifest(), current in any_manifest()) {
            let patch = three_way(&original, &modified, &current, None);
            prop_assert!(!patch.to_string().contains('$'));
            let mut patched = current.clone();
            apply_merge(&mut patched, &patch);
            prop_assert!(contains_manifest(&patched, &modified, Shape::Any));
        }
    }
}
