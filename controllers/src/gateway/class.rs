//! Status of Skiff's GatewayClasses.

use jiff::Timestamp;
use kube::api::DynamicObject;
use serde_json::{Value, json};

/// Supported features, sorted, as the conformance suite names them. It runs their tests.
const FEATURES: &str = include_str!("features.txt");

/// The new status of a class, if it changes.
pub(super) fn plan_status(class: &DynamicObject, now: Timestamp) -> Option<Value> {
    let (status, reason, message) = match class.data["spec"]["parametersRef"] {
        Value::Null => ("True", "Accepted", "Skiff serves the Gateways of this class"),
        _ => ("False", "InvalidParameters", "Skiff takes no parameters; remove parametersRef"),
    };
    let observed = &class.data["status"];
    let mut conditions = observed["conditions"].as_array().cloned().unwrap_or_default();
    let old =
        conditions.iter().position(|old| old["type"] == "Accepted").map(|at| conditions.remove(at));
    let since = match &old {
        Some(old) if old["status"] == status => old["lastTransitionTime"].clone(),
        _ => json!(skiff_api::meta::rfc3339(now)),
    };
    let accepted = json!({
        "type": "Accepted", "status": status, "reason": reason, "message": message,
        "observedGeneration": class.metadata.generation, "lastTransitionTime": since,
    });
    let features: Value = FEATURES.lines().map(|name| json!({"name": name})).collect();
    if old.as_ref() == Some(&accepted) && observed["supportedFeatures"] == features {
        return None;
    }
    conditions.insert(0, accepted);
    Some(json!({"conditions": conditions, "supportedFeatures": features}))
}
