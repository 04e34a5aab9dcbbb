//! Fields of API objects in JSON, and conditions for waits.

use serde_json::Value;

/// `Ok` if `holds`, for waits.
pub(super) fn ensure(holds: bool, complaint: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(complaint()) }
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(super) fn name(object: &Value) -> String {
    text(&object["metadata"]["name"])
}

pub(super) fn revision_of(object: &Value) -> u64 {
    text(&object["metadata"]["resourceVersion"]).parse().unwrap_or_default()
}

pub(super) fn has_ended(pod: &Value) -> bool {
    pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed"
}

/// Whether a pod or node is ready, and not being deleted.
pub(super) fn is_ready(object: &Value) -> bool {
    let is_true = |it: &Value| it["type"] == "Ready" && it["status"] == "True";
    items(&object["status"]["conditions"]).iter().any(is_true)
        && object["metadata"]["deletionTimestamp"].is_null()
}
