//! Conversions between versions of a kind. Each kind has a file with pairs of
//! functions that rewrite an object in place.
//!
//! Old versions had defaults of their own, which their manifests rely on. The
//! conversion to the current kind sets them explicitly. Fields that the current
//! kind does not have are kept in annotations, under upstream's keys.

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

/// Renames a field if it is there.
fn rename_field(map: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.to_owned(), value);
    }
}

/// The object in `field`, created if missing. `None` if the field has another type,
/// which the current kind refuses.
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

/// The objects in the list at a JSON pointer.
fn objects_in_list_mut<'a>(
    object: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    let list = object.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Sets an annotation.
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

/// Removes an annotation, and the map if it was the last one.
fn remove_annotation(object: &mut Value, key: &str) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut)
        && annotations.remove(key).is_some()
        && annotations.is_empty()
    {
        metadata.remove("annotations");
    }
}
