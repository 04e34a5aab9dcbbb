//! Converts access reviews between `authorization.k8s.io/v1beta1` and `v1`. In `v1beta1`, the field
//! that lists a user's groups is named `group` instead of `groups`.

use serde_json::Value;

use super::rename_field;

/// Converts an access review from `v1beta1` to `v1`.
pub(crate) fn to_v1(review: &mut Value) {
    if let Some(spec) = review.get_mut("spec").and_then(Value::as_object_mut) {
        rename_field(spec, "group", "groups");
    }
}

/// Converts an access review from `v1` to `v1beta1`.
pub(crate) fn from_v1(review: &mut Value) {
    if let Some(spec) = review.get_mut("spec").and_then(Value::as_object_mut) {
        rename_field(spec, "groups", "group");
    }
}
