//! Webhook configurations of `admissionregistration.k8s.io/v1beta1`, which has
//! the fields of v1 and other defaults.

use serde_json::{Value, json};

use super::objects_in_list_mut;
use crate::field::FieldError;

/// Writes out what v1beta1 defaulted.
pub(crate) fn to_v1(configuration: &mut Value) {
    let defaults = [
        ("admissionReviewVersions", json!(["v1beta1"])),
        ("failurePolicy", json!("Ignore")),
        ("matchPolicy", json!("Exact")),
        ("sideEffects", json!("Unknown")),
        ("timeoutSeconds", json!(30)),
    ];
    for webhook in objects_in_list_mut(configuration, "/webhooks") {
        for (field, default) in &defaults {
            let value = webhook.entry(*field).or_insert(Value::Null);
            if value.is_null() {
                value.clone_from(default);
            }
        }
    }
}

/// v1beta1 let a webhook have side effects.
pub(crate) fn is_allowed_in_v1beta1(error: &FieldError) -> bool {
    error.field.ends_with(".sideEffects") && (error.value == "Unknown" || error.value == "Some")
}
