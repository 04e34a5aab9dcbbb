//! Lets users switch between kubectl's client-side apply and server-side apply.
//!
//! Client-side apply stores its last configuration in an annotation. If a field still has the value
//! from that annotation, kubectl's server-side apply can take over the field without a conflict.
//! Server-side apply also updates an existing annotation, so that users can return to client-side
//! apply.

use serde_json::{Value, json};

use super::{Conflict, Type, compare, fields};

/// The name of the only field manager that may take over the fields of client-side apply.
pub const KUBECTL: &str = "kubectl";

/// Annotation with the last configuration of client-side apply.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Total size limit for the annotations of an object, in bytes.
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// Returns the object's `last-applied-configuration` annotation, if the object has it.
fn last_applied_annotation(live: &Value) -> Option<&str> {
    live.get("metadata")?.get("annotations")?.get(LAST_APPLIED)?.as_str()
}

/// Filters the conflicts of a server-side apply by kubectl, and returns those that remain.
///
/// A server-side apply has a conflict if it changes a field that another field manager owns. But
/// kubectl may change the fields that it set earlier with client-side apply. So a field causes no
/// conflict if it still has the value from the `last-applied-configuration` annotation.
///
/// `read` converts the object in the annotation to the stored version. If `read` returns `None`,
/// all conflicts remain.
pub fn allowed_conflicts<'a>(
    conflicts: Vec<Conflict>,
    live: &Value,
    object: impl Into<Type<'a>>,
    read: impl FnOnce(Value) -> Option<Value>,
) -> Vec<Conflict> {
    let object = object.into();
    let applied = last_applied_annotation(live)
        .and_then(|text| serde_json::from_str(text).ok())
        .and_then(read);
    let Some(applied) = applied else { return conflicts };
    let mut unchanged_fields = fields(&applied, object);
    let changed = compare(&applied, live, object);
    unchanged_fields.subtract(&changed.written);
    unchanged_fields.subtract(&changed.removed);
    let remaining_conflict = |mut conflict: Conflict| {
        conflict.fields.subtract(&unchanged_fields);
        (!conflict.fields.is_empty()).then_some(conflict)
    };
    conflicts.into_iter().filter_map(remaining_conflict).collect()
}

/// If the object has the `last-applied-configuration` annotation, replaces its value with `config`.
pub fn sync_last_applied(object: &mut Value, config: &Value) {
    if last_applied_annotation(object).is_none() {
        return;
    }
    let mut config = config.clone();
    if let Some(Value::Object(annotations)) = config.pointer_mut("/metadata/annotations") {
        annotations.remove(LAST_APPLIED);
    }
    let text = format!("{config}\n");
    let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") else {
        return;
    };
    let length = |value: &Value| value.as_str().map_or(0, str::len);
    let other_annotations_bytes: usize = annotations
        .iter()
        .filter(|(key, _)| *key != LAST_APPLIED)
        .map(|(key, value)| key.len() + length(value))
        .sum();
    // An object is invalid if its annotations together exceed the size limit. If the new value of
    // `last-applied-configuration` does not fit, remove that annotation instead of updating it.
    if other_annotations_bytes + LAST_APPLIED.len() + text.len() > MAX_ANNOTATIONS_BYTES {
        annotations.remove(LAST_APPLIED);
    } else {
        annotations.insert(LAST_APPLIED.into(), json!(text));
    }
}
