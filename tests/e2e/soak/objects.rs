//! Small helpers that read fields of API objects in JSON, and that build the results of checks in
//! wait loops.

use serde_json::Value;

/// Returns `Ok` if `condition` is true, and otherwise an error with the text from `error_message`.
pub(super) fn require(
    condition: bool,
    error_message: impl FnOnce() -> String,
) -> Result<(), String> {
    if condition { Ok(()) } else { Err(error_message()) }
}

pub(super) fn array_items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(super) fn name_of(object: &Value) -> String {
    string_or_empty(&object["metadata"]["name"])
}

pub(super) fn revision_of(object: &Value) -> u64 {
    string_or_empty(&object["metadata"]["resourceVersion"]).parse().unwrap_or_default()
}

pub(super) fn has_finished(pod: &Value) -> bool {
    pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed"
}

/// Returns whether a pod or node is ready and not terminating.
pub(super) fn is_ready(object: &Value) -> bool {
    let is_ready_condition =
        |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    array_items(&object["status"]["conditions"]).iter().any(is_ready_condition)
        && object["metadata"]["deletionTimestamp"].is_null()
}
