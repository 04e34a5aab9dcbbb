//! Merges a user's edit of an object with the changes that other clients have made since the user
//! read the object, and finds everything that the edit would overwrite.
//!
//! The merge compares three versions: the `original` that the user read, `ours` after the edit, and
//! `theirs` on the server. A field that only one side has changed gets that side's value. A field
//! that both sides have changed differently is a conflict, and gets our value. The same walk builds
//! the result and the list of conflicts, so the result overwrites nothing that the list leaves out.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use skiff_api::meta;
use skiff_api::shape::{Field, Merge, Shape, Struct};
use skiff_api::untyped::{Place as _, items};

use super::output::{from_base64, to_base64};
use super::target::FoundObject;

/// The metadata fields that only the server writes.
const SERVER_METADATA_FIELDS: [&str; 5] =
    ["resourceVersion", "generation", "uid", "creationTimestamp", "managedFields"];

/// The work of other clients that an edit would overwrite.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Overwrites {
    /// The UID of the object on the server, if the edited object was deleted and created again.
    pub(crate) new_uid: Option<String>,
    pub(crate) conflicts: Vec<Conflict>,
}

impl Overwrites {
    /// Whether the user has seen and `accepted` all of these overwrites, with the same values.
    pub(crate) fn are_covered_by(&self, accepted: &Self) -> bool {
        self.new_uid == accepted.new_uid
            && self.conflicts.iter().all(|conflict| accepted.conflicts.contains(conflict))
    }
}

/// A field that both sides have changed. The values are text for the user to read, or `None` if
/// that side has removed the field.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Conflict {
    /// The field's path, such as `spec.containers[name=web].image`.
    pub(crate) field: String,
    ours: Option<String>,
    theirs: Option<String>,
}

/// Applies the change from `original` to `edited` to the `live` object. Returns the result, and
/// what the result overwrites. `shape` describes the fields of a built-in kind.
pub(crate) fn merge_edit(
    original: &FoundObject,
    subresource: Option<&str>,
    edited: &Value,
    live: &Value,
    shape: Option<&'static Struct>,
) -> (Value, Overwrites) {
    let ours = as_the_server_would_store(original, subresource, edited);
    let versions = Versions { original: &original.object, ours: &ours, theirs: live };
    let shape = shape.map_or(Shape::Any, Shape::Struct);
    let mut merger = Merger::default();
    let merged = merger.merge_values("", versions, shape, Merge::Replace);

    let original_uid = meta::uid(&original.object);
    let was_recreated = !original_uid.is_empty() && original_uid != meta::uid(live);
    let new_uid = was_recreated.then(|| meta::uid(live).to_owned());
    (merged, Overwrites { new_uid, conflicts: merger.conflicts })
}

/// Brings an edited object into the form of a stored object, so that the two can be compared.
fn as_the_server_would_store(
    original: &FoundObject,
    subresource: Option<&str>,
    edited: &Value,
) -> Value {
    let mut ours = edited.clone();
    let original_metadata = field_of(&original.object, "metadata");
    for name in SERVER_METADATA_FIELDS {
        ours.put(&["metadata", name], field_of(original_metadata, name).clone());
    }
    if let Some(metadata) = ours.place(&["metadata"]).as_object_mut() {
        metadata.retain(|_, value| !value.is_null());
    }
    // If the status is a subresource, the server ignores it in a write of the object or its scale.
    if original.kind.subresources.iter().any(|name| name == "status")
        && matches!(subresource, None | Some("scale"))
        && let Some(status) = original.object.get("status")
    {
        ours.put(&["status"], status.clone());
    }
    if original.kind.group.is_empty() && original.kind.kind == "Secret" {
        move_string_data_into_data(&mut ours);
    }
    ours
}

/// Encodes the texts of a Secret's `stringData` into its `data`. Other values stay where they are,
/// so that the server reports them.
fn move_string_data_into_data(secret: &mut Value) {
    let Some(Value::Object(string_data)) = secret.get_mut("stringData") else { return };
    for (key, value) in std::mem::take(string_data) {
        match value {
            Value::String(text) => secret.put(&["data", &key], to_base64(text.as_bytes())),
            other => secret.put(&["stringData", &key], other),
        }
    }
    if let Some(fields) = secret.as_object_mut()
        && fields.get("stringData").and_then(Value::as_object).is_some_and(Map::is_empty)
    {
        fields.remove("stringData");
    }
}

/// The three versions of one value. A missing value is `null`.
#[derive(Clone, Copy)]
struct Versions<'a> {
    original: &'a Value,
    ours: &'a Value,
    theirs: &'a Value,
}

impl<'a> Versions<'a> {
    /// Selects the same part of each version.
    fn select(self, part: impl Fn(&'a Value) -> &'a Value) -> Self {
        Self { original: part(self.original), ours: part(self.ours), theirs: part(self.theirs) }
    }
}

#[derive(Default)]
struct Merger {
    conflicts: Vec<Conflict>,
}

impl Merger {
    /// Merges the value at `path`. If the value is a list, `merge` says how to match its items.
    fn merge_values(&mut self, path: &str, values: Versions, shape: Shape, merge: Merge) -> Value {
        if values.ours == values.original || values.ours == values.theirs {
            return values.theirs.clone();
        }
        if values.theirs == values.original {
            return values.ours.clone();
        }
        let merged = match merge {
            Merge::Replace => self.merge_objects(path, values, shape),
            Merge::Values => self.merge_lists(path, values, shape, None),
            Merge::ByKey(key) => self.merge_lists(path, values, shape, Some(key)),
        };
        merged.unwrap_or_else(|| self.overwrite(path, values, shape))
    }

    /// Merges two objects field by field. Returns `None` if a side is not an object.
    fn merge_objects(&mut self, path: &str, objects: Versions, shape: Shape) -> Option<Value> {
        // The server leaves out an empty map, so a missing map has only lost its entries.
        let is_map = matches!(shape, Shape::Map(_));
        let has_fields = |value: &Value| value.is_object() || (is_map && value.is_null());
        if !has_fields(objects.ours) || !has_fields(objects.theirs) {
            return None;
        }
        let sides = [objects.original, objects.ours].into_iter().filter_map(Value::as_object);
        let names: BTreeSet<&String> = sides.flat_map(Map::keys).collect();
        let mut merged = objects.theirs.as_object().cloned().unwrap_or_default();
        for name in names {
            let values = objects.select(|object| field_of(object, name));
            let field_path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
            let (field_shape, merge) = describe_field(shape, name);
            let value = self.merge_values(&field_path, values, field_shape, merge);
            if !value.is_null() {
                merged.insert(name.clone(), value);
            } else if !values.theirs.is_null() {
                merged.remove(name);
            }
        }
        Some(Value::Object(merged))
    }

    /// Merges two lists item by item. An item is identified by its field `merge_key`, or by its
    /// whole value if there is no such key. Returns `None` if the items cannot be told apart, or if
    /// the two sides have put them into different orders.
    fn merge_lists(
        &mut self,
        path: &str,
        lists: Versions,
        shape: Shape,
        merge_key: Option<&str>,
    ) -> Option<Value> {
        let original_ids = unique_ids(lists.original, merge_key)?;
        let our_ids = unique_ids(lists.ours, merge_key)?;
        let their_ids = unique_ids(lists.theirs, merge_key)?;
        let item_shape = match shape {
            Shape::List(item) => item.shape(),
            _ => Shape::Any,
        };
        let mut merged = Vec::new();
        for id in merge_orders(&original_ids, &our_ids, &their_ids)? {
            let item = lists.select(|list| find_item(list, merge_key, id));
            let id_text = id.as_str().map_or_else(|| id.to_string(), str::to_owned);
            let item_path = format!("{path}[{}={id_text}]", merge_key.unwrap_or("value"));
            // Two new items with the same key may be unrelated, like port 53 for TCP and for UDP.
            let was_added_twice =
                item.original.is_null() && !item.ours.is_null() && !item.theirs.is_null();
            let value = if was_added_twice && item.ours != item.theirs {
                self.overwrite(&item_path, item, item_shape)
            } else {
                self.merge_values(&item_path, item, item_shape, Merge::Replace)
            };
            if !value.is_null() {
                merged.push(value);
            }
        }
        Some(Value::Array(merged))
    }

    /// Records a conflict, and returns our value.
    fn overwrite(&mut self, path: &str, values: Versions, shape: Shape) -> Value {
        self.conflicts.push(Conflict {
            field: path.to_owned(),
            ours: format_value(values.ours, shape),
            theirs: format_value(values.theirs, shape),
        });
        values.ours.clone()
    }
}

fn field_of<'a>(object: &'a Value, name: &str) -> &'a Value {
    object.get(name).unwrap_or(&Value::Null)
}

/// Returns the shape of an object's field, and how the field is merged if it is a list.
fn describe_field(object: Shape, name: &str) -> (Shape, Merge) {
    match object {
        Shape::Struct(fields) => {
            let field = fields.field(name);
            let merge = field.map_or(Merge::Replace, |field| field.merge);
            (field.map_or(Shape::Any, Field::shape), merge)
        }
        Shape::Map(entry) => (entry.shape(), Merge::Replace),
        _ => (Shape::Any, Merge::Replace),
    }
}

fn id_of<'a>(item: &'a Value, merge_key: Option<&str>) -> &'a Value {
    merge_key.map_or(item, |key| field_of(item, key))
}

fn find_item<'a>(list: &'a Value, merge_key: Option<&str>, id: &Value) -> &'a Value {
    items(list).iter().find(|item| id_of(item, merge_key) == id).unwrap_or(&Value::Null)
}

/// Returns the IDs of a list's items, or `None` unless each item has an ID of its own.
fn unique_ids<'a>(list: &'a Value, merge_key: Option<&str>) -> Option<Vec<&'a Value>> {
    let mut ids = Vec::new();
    for item in items(list) {
        let id = id_of(item, merge_key);
        if id.is_null() || ids.contains(&id) {
            return None;
        }
        ids.push(id);
    }
    (list.is_array() || list.is_null()).then_some(ids)
}

/// Returns the IDs of both sides, in the order of the side that has moved items. Returns `None` if
/// both sides have moved items, and disagree.
fn merge_orders<'a>(
    original: &[&'a Value],
    ours: &[&'a Value],
    theirs: &[&'a Value],
) -> Option<Vec<&'a Value>> {
    let we_moved = !have_same_order(original, ours);
    let they_moved = !have_same_order(original, theirs);
    if we_moved && they_moved && !have_same_order(ours, theirs) {
        return None;
    }
    let (leading, other) = if we_moved { (ours, theirs) } else { (theirs, ours) };
    // An item that only the other side has stays behind its predecessor.
    let mut order = leading.to_vec();
    let mut next = 0;
    for id in other {
        if let Some(index) = order.iter().position(|known| known == id) {
            next = index;
        } else {
            order.insert(next, *id);
        }
        next += 1;
    }
    Some(order)
}

/// Whether the IDs that occur in both lists have the same order in both.
fn have_same_order<'a>(first: &[&'a Value], second: &[&'a Value]) -> bool {
    let shared_in_first = first.iter().filter(|&id| second.contains(id));
    let shared_in_second = second.iter().filter(|&id| first.contains(id));
    shared_in_first.eq(shared_in_second)
}

/// Formats a value as YAML. Bytes, such as a Secret's values, are decoded if they are text.
/// Different values get different texts, because the user's answer refers to these texts.
fn format_value(value: &Value, shape: Shape) -> Option<String> {
    let readable = match (value, shape) {
        (Value::Null, _) => return None,
        (Value::String(encoded), Shape::Bytes) => match decode_text(encoded) {
            Some(text) => Value::String(text),
            None => return Some(format!("base64: {encoded}")),
        },
        _ => value.clone(),
    };
    let yaml = skiff_text::yaml::write(&readable).unwrap_or_else(|_| readable.to_string());
    Some(yaml.strip_suffix('\n').unwrap_or(&yaml).to_owned())
}

fn decode_text(encoded: &str) -> Option<String> {
    let text = String::from_utf8(from_base64(encoded)?).ok()?;
    let is_binary = text.chars().any(|letter| letter.is_control() && !letter.is_whitespace());
    (!is_binary).then_some(text)
}

#[cfg(test)]
mod tests {
    use skiff_api::catalogue::Outline;

    use super::*;
    use crate::skiffctl::shared::discover::Kind;

    /// Merges the original, our and their version of a core kind's object. Any other kind stands
    /// for a custom resource.
    fn merge(kind: &str, texts: [&str; 3]) -> (Value, Overwrites) {
        let [object, ours, theirs] = texts.map(object_from);
        let shape = Outline::find_kind("", "v1", kind).and_then(Outline::shape);
        let stand_in = || Kind::built_in("v1", "ConfigMap");
        let kind = Kind::built_in("v1", kind).or_else(stand_in).unwrap();
        let original = FoundObject { kind, namespace: "shop".into(), object };
        merge_edit(&original, None, &ours, &theirs, shape)
    }

    fn object_from(fields: &str) -> Value {
        let mut object = skiff_text::yaml::read(&format!("{{{fields}}}")).unwrap();
        object.put(&["metadata", "name"], "web");
        object
    }

    /// Checks the merged object, and the conflicts in the form `field|ours|theirs`.
    #[track_caller]
    fn check(kind: &str, texts: [&str; 3], expected: &str, conflicts: &[&str]) {
        let (merged, overwrites) = merge(kind, texts);
        let describe = |Conflict { field, ours, theirs }: Conflict| {
            format!("{field}|{}|{}", ours.unwrap_or_default(), theirs.unwrap_or_default())
        };
        assert_eq!(Vec::from_iter(overwrites.conflicts.into_iter().map(describe)), conflicts);
        assert_eq!(merged, object_from(expected));
    }

    #[test]
    fn every_field_that_both_changed_is_a_conflict() {
        let texts = [
            "data: {a: old, b: old, c: old, d: old, e: old, f: old}",
            "data: {a: our, b: our, d: our, e: same, f: old}",
            "data: {a: their, c: their, d: old, e: same, f: their, g: their}",
        ];
        let merged = "data: {a: our, b: our, d: our, e: same, f: their, g: their}";
        check("ConfigMap", texts, merged, &["data.a|our|their", "data.b|our|", "data.c||their"]);
        check("ConfigMap", ["data: {a: x}", "data: {a: x, b: x}", ""], "data: {b: x}", &[]);
    }

    #[test]
    fn string_data_is_compared_with_data() {
        let ours = "data: {a: b2xk, b: b2xk}, stringData: {a: mine, b: mine}";
        let texts = ["data: {a: b2xk, b: b2xk}", ours, "data: {a: bmV3, b: /wA=}"];
        let conflicts = ["data.a|mine|new", "data.b|mine|base64: /wA="];
        check("Secret", texts, "data: {a: bWluZQ==, b: bWluZQ==}", &conflicts);
        check("Secret", ["", "stringData: {a: 1}", ""], "stringData: {a: 1}", &[]);
    }

    #[test]
    fn lists_with_a_merge_key_are_merged_by_item() {
        let check_ports = |lists: [&str; 3], merged: &str, conflicts: &[&str]| {
            let spec = |list: &str| format!("spec: {{ports: [{list}]}}");
            let texts = lists.map(spec);
            check("Service", texts.each_ref().map(String::as_str), &spec(merged), conflicts);
        };
        let one = "{port: 1, name: a}";
        let renamed = "{port: 1, name: b}";
        check_ports(
            [one, renamed, "{port: 1, name: c}"],
            renamed,
            &["spec.ports[port=1].name|b|c"],
        );
        check_ports([one, renamed, ""], renamed, &["spec.ports[port=1]|name: b\nport: 1|"]);
        check_ports([one, "", renamed], "", &["spec.ports[port=1]||name: b\nport: 1"]);
        check_ports(
            ["", "{port: 1}", one],
            "{port: 1}",
            &["spec.ports[port=1]|port: 1|name: a\nport: 1"],
        );

        // Their order and their new item stay.
        let lists = [
            "{port: 1}, {port: 2}",
            "{port: 1}, {port: 2}, {port: 3}",
            "{port: 2}, {port: 1}, {port: 4}",
        ];
        check_ports(lists, "{port: 2}, {port: 3}, {port: 1}, {port: 4}", &[]);

        // Items with the same key cannot be told apart.
        let twice = "{port: 1}, {port: 1}";
        let conflict = "spec.ports|- port: 1\n- port: 1|- port: 2";
        check_ports(["{port: 1}", twice, "{port: 2}"], twice, &[conflict]);
    }

    #[test]
    fn a_list_of_values_is_merged_like_a_set() {
        let texts = [
            "metadata: {finalizers: [a, b]}",
            "metadata: {finalizers: [b, c]}",
            "metadata: {finalizers: [d, a, b]}",
        ];
        check("ConfigMap", texts, "metadata: {finalizers: [d, b, c]}", &[]);
    }

    #[test]
    fn a_custom_resource_has_only_whole_lists() {
        let texts = [
            "spec: {list: [1], size: 1, kept: null}",
            "spec: {list: [1, 2], size: '2', kept: null}",
            "spec: {list: [3], size: 2, kept: null, added: 1}",
        ];
        let merged = "spec: {list: [1, 2], size: '2', kept: null, added: 1}";
        check("Note", texts, merged, &["spec.list|- 1\n- 2|- 3", "spec.size|\"2\"|2"]);
    }

    #[test]
    fn the_fields_of_the_server_never_conflict() {
        let live = "metadata: {uid: u, resourceVersion: '2'}, status: {phase: Running}";
        let original = "metadata: {uid: u, resourceVersion: '1'}, status: {phase: Pending}";
        for ours in ["", "status: {phase: Failed}"] {
            check("Pod", [original, ours, live], live, &[]);
        }
    }

    #[test]
    fn an_answer_covers_only_what_was_shown() {
        let against = |uid: &str, data: &str| {
            let original = "metadata: {uid: one}, data: {a: old, b: old}";
            let theirs = format!("metadata: {{uid: {uid}}}, data: {{{data}}}");
            merge("ConfigMap", [original, "data: {a: our, b: our}", &theirs]).1
        };
        let shown = against("one", "a: their, b: old");
        assert!(!shown.are_covered_by(&Overwrites::default()));
        for (uid, data, is_covered) in [
            ("one", "a: their, b: old, c: unrelated", true),
            ("one", "a: old, b: old", true),
            ("one", "a: later, b: old", false),
            ("one", "a: their, b: later", false),
            ("two", "a: their, b: old", false),
        ] {
            assert_eq!(against(uid, data).are_covered_by(&shown), is_covered, "{uid} {data}");
        }
    }
}
