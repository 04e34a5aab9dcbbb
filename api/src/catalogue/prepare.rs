//! Prepares objects for creates and updates, so that a request changes only the fields that it may
//! write.
//!
//! The rules here separate writes to `spec` from writes to `status`, and maintain
//! `metadata.generation`. The API server itself sets names, UIDs and timestamps.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::Part;
use crate::meta::metadata_mut as metadata;
use crate::shape::{self, Field, Shape, Struct};

/// Describes which fields of a kind can be written through the main resource, and which through the
/// `status` subresource.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// Whether the kind has a `status` subresource. If so, the main resource cannot write `status`,
    /// and the `status` subresource cannot write the desired state.
    pub status: bool,
    /// The `status` that a new object starts with.
    pub initial_status: InitialStatus,
    /// Whether updates of the main resource leave `spec` unchanged. If so, only the API server or a
    /// subresource can write `spec` after the object was created.
    pub fixed_spec: bool,
    /// Whether `metadata.generation` counts the changes of the desired state.
    pub generation: bool,
    /// Whether updates of the `status` subresource leave the labels unchanged.
    pub status_keeps_labels: bool,
}

/// The `status` that a new object starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialStatus {
    /// The object keeps the status that the client sent. For example, a node registers together
    /// with its status.
    Given,
    /// The object starts without a status.
    Absent,
    /// The object starts with a status that contains only this `phase`.
    Phase(&'static str),
}

impl Rules {
    /// The rules for a kind that has neither a `status` subresource nor `metadata.generation`.
    pub const PLAIN: Rules = Rules {
        status: false,
        initial_status: InitialStatus::Given,
        fixed_spec: false,
        generation: false,
        status_keeps_labels: false,
    };
    /// The rules for creating and updating objects of a kind that has `metadata.generation`, but no
    /// `status` subresource.
    pub(crate) const GENERATION: Rules = Rules { generation: true, ..Rules::PLAIN };
    /// The rules for a kind that has a `status` subresource, but no `metadata.generation`.
    pub const STATUS: Rules =
        Rules { status: true, initial_status: InitialStatus::Absent, ..Rules::PLAIN };
    /// The rules for creating and updating objects of a kind that has both a `status` subresource
    /// and `metadata.generation`.
    pub const FULL: Rules = Rules { generation: true, ..Rules::STATUS };
}

/// Fields of `metadata` that only the server writes.
const SYSTEM_METADATA: &[&str] = &[
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
    "selfLink",
];

/// Sets the initial status and generation of a new object, and removes duplicate owner references.
/// See [`super::Behaviour::prepare_create`].
pub(crate) fn create(object: &mut Value, rules: &Rules) {
    let Value::Object(map) = object else { return };
    match rules.initial_status {
        InitialStatus::Given => {}
        InitialStatus::Absent => _ = map.remove("status"),
        InitialStatus::Phase(phase) => _ = map.insert("status".into(), json!({"phase": phase})),
    }
    let metadata = metadata(map);
    remove_duplicate_owners(metadata);
    if rules.generation {
        metadata.insert("generation".into(), json!(1));
    }
}

/// Prepares `object` to replace the stored object `old`. `part` says whether the request writes the
/// main resource or a subresource. Fields that such a request must not change get their old values
/// back. If the desired state has changed, the generation is incremented. See
/// [`super::Behaviour::prepare_update`].
pub(crate) fn update(
    object: &mut Value,
    old: &Value,
    part: Part,
    rules: &Rules,
    shape: Option<&'static Struct>,
) {
    let Value::Object(map) = object else { return };
    let Value::Object(old) = old else { return };
    match part {
        Part::Main => {
            if rules.status {
                copy_or_remove_field(map, old, "status");
            }
            if rules.fixed_spec {
                copy_or_remove_field(map, old, "spec");
            }
        }
        Part::Status => limit_update_to_status(map, old, rules),
        Part::Other(name) => limit_update_to_subresource(map, old, name),
    }
    let old_metadata = old.get("metadata").and_then(Value::as_object);
    let new_metadata = metadata(map);
    remove_duplicate_owners(new_metadata);
    for field in SYSTEM_METADATA {
        match old_metadata.and_then(|old| old.get(*field)) {
            // Only a delete request may set `deletionTimestamp` and `deletionGracePeriodSeconds`.
            // If an update sets one of them, do not remove the value silently. Validation must see
            // the value in order to report an error to the client.
            None if part == Part::Main && field.starts_with("deletion") => None,
            Some(value) => new_metadata.insert((*field).into(), value.clone()),
            None => new_metadata.remove(*field),
        };
    }
    // A binding does not increment the generation, because it changes only where a pod runs, and
    // not what the pod runs.
    let may_change_generation = !matches!(part, Part::Status | Part::Other("binding"));
    if rules.generation && may_change_generation && desired_state_differs(map, old, shape) {
        let generation = old_metadata.and_then(|old| old.get("generation")).and_then(Value::as_i64);
        metadata(map).insert("generation".into(), json!(generation.unwrap_or(0) + 1));
    }
}

/// Removes from `config` the fields that a server-side apply must not write. `config` is the
/// client's object. `part` says whether the request writes the main resource or a subresource. See
/// [`super::Behaviour::restrict`].
pub(crate) fn remove_unwritable_fields(config: &mut Value, part: Part, rules: &Rules) {
    let Value::Object(map) = config else { return };
    let identifies_object = |key: &str| matches!(key, "metadata" | "apiVersion" | "kind");
    match part {
        Part::Main => {
            if rules.status {
                map.remove("status");
            }
        }
        Part::Status => {
            map.retain(|key, _| identifies_object(key) || key == "status");
            for field in metadata_fields_kept_by_status_update(rules) {
                metadata(map).remove(*field);
            }
        }
        Part::Other(name) => {
            let Some([outer, inner]) = field_written_by_subresource(name) else { return };
            map.retain(|key, _| identifies_object(key) || key == outer);
            if let Some(Value::Object(outer)) = map.get_mut(outer) {
                outer.retain(|key, _| key == inner);
            }
            metadata(map).retain(|key, _| {
                matches!(key.as_str(), "name" | "namespace" | "uid" | "resourceVersion")
            });
        }
    }
}

/// Metadata fields that the `status` subresource cannot write.
fn metadata_fields_kept_by_status_update(rules: &Rules) -> &'static [&'static str] {
    if rules.status_keeps_labels { &["ownerReferences", "labels"] } else { &["ownerReferences"] }
}

fn limit_update_to_status(map: &mut Map<String, Value>, old: &Map<String, Value>, rules: &Rules) {
    map.retain(|key, _| matches!(key.as_str(), "metadata" | "status" | "apiVersion" | "kind"));
    for (key, value) in old {
        if !matches!(key.as_str(), "metadata" | "status") {
            map.insert(key.clone(), value.clone());
        }
    }
    let old_metadata = old.get("metadata").and_then(Value::as_object);
    let new_metadata = metadata(map);
    for field in metadata_fields_kept_by_status_update(rules) {
        match old_metadata.and_then(|old| old.get(*field)) {
            Some(value) => new_metadata.insert((*field).into(), value.clone()),
            None => new_metadata.remove(*field),
        };
    }
}

/// Returns the path of the only field that the subresource `part` may write. Returns `None` if the
/// subresource is not limited to one field.
fn field_written_by_subresource(part: &str) -> Option<[&'static str; 2]> {
    match part {
        "ephemeralcontainers" => Some(["spec", "ephemeralContainers"]),
        "finalize" => Some(["spec", "finalizers"]),
        "approval" => Some(["status", "conditions"]),
        _ => None,
    }
}

/// Reverts the changes in `map` that the subresource `part` must not make. Subresources that have
/// no rule here, such as `scale` and `binding`, keep all their changes.
fn limit_update_to_subresource(map: &mut Map<String, Value>, old: &Map<String, Value>, part: &str) {
    if part == "resize" {
        return keep_only_resize_changes(map, old);
    }
    let Some([parent, field]) = field_written_by_subresource(part) else { return };
    let wanted = map.get(parent).and_then(|outer| outer.get(field)).cloned();
    let sent_metadata = map.remove("metadata").unwrap_or_default();
    map.clone_from(old);
    if matches!(part, "approval" | "finalize") {
        // As in Kubernetes, the subresources `approval` and `finalize` may also change metadata,
        // such as labels and annotations. So use the metadata that the client sent.
        map.insert("metadata".into(), sent_metadata);
    } else if let Some(version) = sent_metadata.get("resourceVersion") {
        metadata(map).insert("resourceVersion".into(), version.clone());
    }
    if let Value::Object(outer) = map.entry(parent).or_insert_with(|| json!({})) {
        match wanted {
            Some(value) => outer.insert(field.into(), value),
            None => outer.remove(field),
        };
    }
}

/// Reverts the changes that the `resize` subresource must not make. It may change only the
/// resources and resize policies of containers.
///
/// If the request has different container names, its list of containers is kept, so that validation
/// rejects the update.
fn keep_only_resize_changes(map: &mut Map<String, Value>, old: &Map<String, Value>) {
    let mut wanted = std::mem::replace(map, old.clone());
    if let Some(version) =
        wanted.get("metadata").and_then(|metadata| metadata.get("resourceVersion"))
    {
        metadata(map).insert("resourceVersion".into(), version.clone());
    }
    let Some(Value::Object(spec)) = map.get_mut("spec") else { return };
    for list in ["containers", "initContainers"] {
        let wanted = wanted.get_mut("spec").and_then(|spec| spec.get_mut(list)).map(Value::take);
        let names = |list: Option<&Value>| {
            let containers = list.and_then(Value::as_array).into_iter().flatten();
            containers.map(|container| container.get("name").cloned()).collect::<Vec<_>>()
        };
        if names(wanted.as_ref()) != names(spec.get(list)) {
            spec.insert(list.into(), wanted.unwrap_or_else(|| json!([])));
            continue;
        }
        let Some(Value::Array(containers)) = spec.get_mut(list) else { continue };
        let Some(Value::Array(wanted)) = wanted else { continue };
        for (container, wanted) in containers.iter_mut().zip(&wanted) {
            if let Value::Object(container) = container
                && let Value::Object(wanted) = wanted
            {
                copy_or_remove_field(container, wanted, "resources");
                copy_or_remove_field(container, wanted, "resizePolicy");
            }
        }
    }
}

/// Whether an update changes the desired state, which is everything except `metadata` and `status`.
fn desired_state_differs(
    new: &Map<String, Value>,
    old: &Map<String, Value>,
    shape: Option<&'static Struct>,
) -> bool {
    let is_desired_state =
        |key: &&String| !matches!(key.as_str(), "metadata" | "status" | "apiVersion" | "kind");
    let keys = new.keys().chain(old.keys()).filter(is_desired_state);
    let is_unchanged = |key: &str| match (new.get(key), old.get(key)) {
        (Some(new), Some(old)) => {
            let shape = shape.and_then(|shape| shape.field(key)).map_or(Shape::Any, Field::shape);
            shape::same(old, new, shape)
        }
        // The old or the new object lacks this top-level field, such as `spec`. Adding or removing
        // the field counts as a change.
        (new, old) => new == old,
    };
    !keys.map(String::as_str).all(is_unchanged)
}

/// Removes owner references that repeat an earlier one exactly.
fn remove_duplicate_owners(metadata: &mut Map<String, Value>) {
    if let Some(Value::Array(owners)) = metadata.get_mut("ownerReferences")
        && owners.len() > 1
    {
        let mut seen = HashSet::new();
        owners.retain(|owner| seen.insert(owner.clone()));
    }
}

fn copy_or_remove_field(to: &mut Map<String, Value>, from: &Map<String, Value>, key: &str) {
    match from.get(key) {
        Some(value) => to.insert(key.into(), value.clone()),
        None => to.remove(key),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_drop_status_and_set_generation() {
        let mut object =
            json!({"metadata": {"generation": 7}, "spec": {}, "status": {"replicas": 3}});
        create(&mut object, &Rules::FULL);
        assert_eq!(object, json!({"metadata": {"generation": 1}, "spec": {}}));
    }

    #[test]
    fn bindings_keep_the_generation() {
        let old = json!({"metadata": {"generation": 1}, "spec": {}});
        for (part, generation) in
            [(Part::Other("binding"), 1), (Part::Other("scale"), 2), (Part::Main, 2)]
        {
            let mut new = json!({"spec": {"nodeName": "n"}});
            update(&mut new, &old, part, &Rules::FULL, None);
            assert_eq!(new["metadata"]["generation"], generation, "{part:?}");
        }
    }

    #[test]
    fn updates_cannot_change_a_fixed_spec() {
        let rules = Rules { fixed_spec: true, ..Rules::STATUS };
        let mut new = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"finalizers": []}});
        update(
            &mut new,
            &json!({"spec": {"finalizers": ["kubernetes"]}}),
            Part::Main,
            &rules,
            None,
        );
        assert_eq!(new["spec"]["finalizers"], json!(["kubernetes"]));
        assert_eq!(new["metadata"]["labels"]["a"], "b");
    }

    #[test]
    fn updates_write_only_their_part() {
        let old = json!({"metadata": {"generation": 2, "uid": "u"}, "spec": {"a": 1}, "status": {"s": 1}});
        let cases = [
            (
                "main changes spec",
                Part::Main,
                json!({"metadata": {"generation": 9}, "spec": {"a": 2}, "status": {"s": 9}}),
                json!({"metadata": {"generation": 3}, "spec": {"a": 2}, "status": {"s": 1}}),
            ),
            (
                "main changes labels",
                Part::Main,
                json!({"metadata": {"labels": {"x": "y"}}, "spec": {"a": 1}}),
                json!({"metadata": {"labels": {"x": "y"}, "generation": 2}, "spec": {"a": 1}, "status": {"s": 1}}),
            ),
            (
                "status changes status",
                Part::Status,
                json!({"metadata": {"annotations": {"x": "y"}}, "spec": {"a": 5}, "status": {"s": 2}}),
                json!({"metadata": {"annotations": {"x": "y"}, "generation": 2}, "spec": {"a": 1}, "status": {"s": 2}}),
            ),
        ];
        for (name, part, mut new, expected) in cases {
            update(&mut new, &old, part, &Rules::FULL, None);
            assert_eq!(new, expected, "{name}");
        }
    }

    #[test]
    fn applied_configurations_are_restricted_to_their_part() {
        let config = json!({"kind": "Pod", "metadata": {"name": "p", "labels": {"a": "b"}, "ownerReferences": []},
            "spec": {"finalizers": [], "nodeName": "n"}, "status": {"phase": "x"}});
        let labels = Rules { status_keeps_labels: true, ..Rules::STATUS };
        let cases = [
            (Part::Main, Rules::PLAIN, config.clone()),
            (
                Part::Main,
                Rules::STATUS,
                json!({"kind": "Pod", "metadata": {"name": "p", "labels": {"a": "b"}, "ownerReferences": []},
                    "spec": {"finalizers": [], "nodeName": "n"}}),
            ),
            (
                Part::Status,
                labels,
                json!({"kind": "Pod", "metadata": {"name": "p"}, "status": {"phase": "x"}}),
            ),
            (
                Part::Other("finalize"),
                Rules::STATUS,
                json!({"kind": "Pod", "metadata": {"name": "p"}, "spec": {"finalizers": []}}),
            ),
        ];
        for (part, rules, expected) in cases {
            let mut restricted = config.clone();
            remove_unwritable_fields(&mut restricted, part, &rules);
            assert_eq!(restricted, expected, "{part:?}");
        }
    }

    #[test]
    fn subresources_write_only_their_field() {
        let old = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
        let mut new = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "ephemeralContainers": [{"name": "d"}]}});
        update(&mut new, &old, Part::Other("ephemeralcontainers"), &Rules::FULL, None);
        let spec = json!({"containers": [{"name": "a", "image": "i"}], "ephemeralContainers": [{"name": "d"}]});
        assert_eq!(new["spec"], spec);

        let old = json!({"metadata": {"name": "c", "uid": "u"}, "spec": {"request": "r"}, "status": {"certificate": "x"}});
        let mut new = json!({"metadata": {"name": "c", "annotations": {"a": "b"}}, "status": {"conditions": [], "certificate": "y"}});
        update(&mut new, &old, Part::Other("approval"), &Rules::STATUS, None);
        assert_eq!(new["metadata"]["annotations"]["a"], "b");
        assert_eq!(new["spec"], old["spec"]);
        assert_eq!(new["status"], json!({"conditions": [], "certificate": "x"}));

        let old = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
        let mut new = json!({"spec": {"containers": [{"name": "a", "image": "x", "resources": {"limits": {"cpu": "1"}}}]}});
        update(&mut new, &old, Part::Other("resize"), &Rules::FULL, None);
        assert_eq!(new["spec"]["containers"][0]["image"], "i");
        assert_eq!(new["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");
        let mut new = json!({"spec": {"containers": [{"name": "b", "image": "x"}]}});
        update(&mut new, &old, Part::Other("resize"), &Rules::FULL, None);
        assert_eq!(new["spec"]["containers"][0]["name"], "b", "it is left to be refused");
    }
}
