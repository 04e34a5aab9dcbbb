//! Converts Events between `events.k8s.io` and the core API group. The two groups use different
//! names for some fields.

use serde_json::Value;

use super::rename_field;

/// The fields whose names differ. Each pair has the name in `events.k8s.io/v1` and the name in the
/// core group.
const RENAMED_FIELDS: &[(&str, &str)] = &[
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// Converts an Event from `events.k8s.io/v1` to the core group.
pub(crate) fn convert_event_to_core_group(event: &mut Value) {
    let Value::Object(map) = event else { return };
    for (new, core) in RENAMED_FIELDS {
        rename_field(map, new, core);
    }
}

/// Converts an Event from `events.k8s.io/v1beta1` to the core group. The field `series.state` is
/// removed, because later versions do not have it.
pub(crate) fn convert_v1beta1_event_to_core_group(event: &mut Value) {
    if let Some(series) = event.get_mut("series").and_then(Value::as_object_mut) {
        series.remove("state");
    }
    convert_event_to_core_group(event);
}

/// Converts an Event from the core group to `events.k8s.io/v1`.
pub(crate) fn convert_event_from_core_group(event: &mut Value) {
    let Value::Object(map) = event else { return };
    for (new, core) in RENAMED_FIELDS {
        rename_field(map, core, new);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn converts_in_both_directions() {
        let new = json!({"regarding": {"kind": "Pod"}, "note": "hello", "reason": "R", "deprecatedCount": 2});
        let core = json!({"involvedObject": {"kind": "Pod"}, "message": "hello", "reason": "R", "count": 2});
        let mut event = new.clone();
        convert_event_to_core_group(&mut event);
        assert_eq!(event, core);
        convert_event_from_core_group(&mut event);
        assert_eq!(event, new);
    }
}
