//! Converts webhook configurations from `admissionregistration.k8s.io/v1beta1` to `v1`. Both
//! versions have the same fields, but different defaults.

use serde_json::{Value, json};

use super::objects_in_list_mut;
use crate::field::FieldError;

/// Converts a webhook configuration from `v1beta1` to `v1` by setting the defaults of `v1beta1`
/// explicitly.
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

/// Returns whether `v1beta1` accepts a configuration with this validation error. `v1beta1` allows
/// the `sideEffects` values `Some` and `Unknown`, which `v1` rejects.
pub(crate) fn is_allowed_in_v1beta1(error: &FieldError) -> bool {
    error.field.ends_with(".sideEffects") && (error.value == "Unknown" || error.value == "Some")
}
