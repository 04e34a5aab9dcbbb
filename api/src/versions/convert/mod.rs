//! Converts objects between the versions of a kind. Each kind has a file with pairs of functions,
//! one for each direction. The functions change an object in place.
//!
//! Old versions had different defaults, and old manifests rely on them. The conversion to the
//! current version therefore sets these defaults explicitly. If the current version lacks a field,
//! an annotation keeps its value. The annotation has the same key as in Kubernetes.

pub(super) mod budget;
pub(super) mod certificates;
pub(super) mod definitions;
pub(super) mod devices;
pub(crate) mod events;
pub(crate) mod hpa;
pub(super) mod ingress;
pub(super) mod jobs;
pub(super) mod priority_levels;
pub(super) mod rbac;
pub(super) mod reviews;
pub(super) mod runtime_class;
pub(super) mod slices;
pub(super) mod webhooks;
pub(super) mod workloads;

mod metrics;

use serde_json::{Map, Value, json};

/// Renames the field `from` to `to`. Does nothing if the field is missing.
fn rename_field(map: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.to_owned(), value);
    }
}

/// Returns the JSON object in `field`, and creates it if the field is missing or null. Returns
/// `None` if the field has another type. Such a value is rejected later, after the conversion to
/// the current API version.
fn ensure_object_field<'a>(
    object: &'a mut Value,
    field: &str,
) -> Option<&'a mut Map<String, Value>> {
    let slot = object.as_object_mut()?.entry(field).or_insert(Value::Null);
    if slot.is_null() {
        *slot = json!({});
    }
    slot.as_object_mut()
}

/// Iterates over the JSON objects in the list at a JSON pointer. Items of other types are skipped.
fn objects_in_list_mut<'a>(
    object: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    let list = object.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Sets the annotation `key` on an object, and creates the map of annotations if necessary.
fn set_annotation(object: &mut Value, key: &str, text: String) {
    let Some(metadata) = ensure_object_field(object, "metadata") else { return };
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() {
        *annotations = json!({});
    }
    if let Some(annotations) = annotations.as_object_mut() {
        annotations.insert(key.to_owned(), text.into());
    }
}

/// Removes the annotation `key`. If it was the last annotation, also removes the empty field
/// `metadata.annotations`.
fn remove_annotation(object: &mut Value, key: &str) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut)
        && annotations.remove(key).is_some()
        && annotations.is_empty()
    {
        metadata.remove("annotations");
    }
}
