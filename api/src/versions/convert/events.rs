//! Events of `events.k8s.io` and of the core group, whose fields differ in name.

use serde_json::Value;

use super::rename_field;

/// Field names in `events.k8s.io/v1` and in the core group.
const RENAMED_FIELDS: &[(&str, &str)] = &[
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// Rewrites an `events.k8s.io/v1` event into a core one.
pub(crate) fn to_core(event: &mut Value) {
    let Value::Object(map) = event else { return };
    for (new, core) in RENAMED_FIELDS {
        rename_field(map, new, core);
    }
}

/// Rewrites an `events.k8s.io/v1beta1` event into a core one. Later
/// versions have no state of a series.
pub(crate) fn beta_to_core(event: &mut Value) {
    if let Some(series) = event.get_mut("series").and_then(Value::as_object_mut) {
        series.remove("state");
    }
    to_core(event);
}

/// Rewrites a core event into an `events.k8s.io/v1` one.
pub(crate) fn from_core(event: &mut Value) {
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
        to_core(&mut event);
        assert_eq!(event, core);
        from_core(&mut event);
        assert_eq!(event, new);
    }
}
