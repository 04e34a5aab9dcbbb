//! Converts CertificateSigningRequests from `certificates.k8s.io/v1beta1` to `v1`. In `v1beta1`,
//! the signer name and the usages are optional, and conditions need no status.

use serde_json::{Value, json};

use super::objects_in_list_mut;
use crate::field::FieldError;

/// The signer name that `v1beta1` uses if a request specifies no signer.
const LEGACY_DEFAULT_SIGNER: &str = "kubernetes.io/legacy-unknown";

/// Converts a CertificateSigningRequest from `v1beta1` to `v1` by setting the defaults of `v1beta1`
/// explicitly.
pub(crate) fn to_v1(request: &mut Value) {
    if let Some(spec) = request.get_mut("spec").and_then(Value::as_object_mut) {
        let defaults = [
            ("signerName", json!(LEGACY_DEFAULT_SIGNER)),
            ("usages", json!(["digital signature", "key encipherment"])),
        ];
        for (field, default) in defaults {
            let value = spec.entry(field).or_insert(Value::Null);
            if value.is_null() {
                *value = default;
            }
        }
    }
    for condition in objects_in_list_mut(request, "/status/conditions") {
        condition.entry("status").or_insert_with(|| json!("True"));
    }
}

/// Returns whether `v1beta1` accepts a request with this validation error. `v1beta1` accepts its
/// default signer name, which `v1` rejects.
pub(crate) fn is_allowed_in_v1beta1(error: &FieldError) -> bool {
    error.field == "spec.signerName" && error.value == LEGACY_DEFAULT_SIGNER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_the_defaults_of_v1beta1() {
        let mut request = json!({"spec": {"request": "x", "usages": ["any"]},
            "status": {"conditions": [{"type": "Approved"}]}});
        to_v1(&mut request);
        let expected = json!({
            "spec": {"request": "x", "usages": ["any"], "signerName": LEGACY_DEFAULT_SIGNER},
            "status": {"conditions": [{"type": "Approved", "status": "True"}]},
        });
        assert_eq!(request, expected);
    }
}
