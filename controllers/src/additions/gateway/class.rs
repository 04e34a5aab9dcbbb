//! Computes the status of the GatewayClasses that Skiff serves.

use jiff::Timestamp;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use skiff_api::{conditions, meta};

/// The sorted list of supported features, with the names that the Gateway API conformance suite
/// uses. The suite runs the tests of these features.
const FEATURES: &str = include_str!("features.txt");

/// Returns the new status of a GatewayClass, or `None` if its status is already correct.
pub(super) fn plan_status(class: &DynamicObject, now: Timestamp) -> Option<Value> {
    let (status, reason, message) = match class.data["spec"]["parametersRef"] {
        Value::Null => ("True", "Accepted", "Skiff serves the Gateways of this class"),
        _ => ("False", "InvalidParameters", "Skiff takes no parameters; remove parametersRef"),
    };
    let observed = &class.data["status"];
    let accepted = json!({
        "type": "Accepted", "status": status, "reason": reason, "message": message,
        "observedGeneration": class.metadata.generation, "lastTransitionTime": meta::rfc3339(now),
    });
    let mut class_conditions = conditions::of(observed).to_vec();
    let accepted = conditions::keeping_time(&class_conditions, accepted);
    let features: Value = FEATURES.lines().map(|name| json!({"name": name})).collect();
    if class_conditions.contains(&accepted) && observed["supportedFeatures"] == features {
        return None;
    }
    conditions::remove(&mut class_conditions, "Accepted");
    class_conditions.insert(0, accepted);
    Some(json!({"conditions": class_conditions, "supportedFeatures": features}))
}
