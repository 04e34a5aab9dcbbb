//! Reviews of `authorization.k8s.io/v1beta1`, which call the groups of a user
//! `group`.

use serde_json::Value;

use super::rename_field;

/// Rewrites a v1beta1 review into a v1 one.
pub(crate) fn to_v1(review: &mut Value) {
    if let Some(spec) = review.get_mut("spec").and_then(Value::as_object_mut) {
        rename_field(spec, "group", "groups");
    }
}

/// Rewrites a v1 review into a v1beta1 one.
pub(crate) fn from_v1(review: &mut Value) {
    if let Some(spec) = review.get_mut("spec").and_then(Value::as_object_mut) {
        rename_field(spec, "groups", "group");
    }
}
