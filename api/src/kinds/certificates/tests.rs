//! Tests of CertificateSigningRequests: validation, approval and table columns.

use serde_json::json;

use super::*;
use crate::kinds::testing::{Kind, row};

#[test]
fn validation() {
    // This is the text "-----BEGIN CERTIFICATE REQUEST-----" in base64.
    let request = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0=";
    let kind = Kind::<CertificateSigningRequest> {
        minimal: json!({
            "metadata": {"name": "r"},
            "spec": {"request": request, "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]},
        }),
        default: |_| {},
    };
    kind.assert_create_cases(&[
        (
            "/spec/request",
            json!("eA=="),
            &["spec.request: Invalid: PEM block type must be CERTIFICATE REQUEST"],
        ),
        ("/spec/signerName", json!(""), &["spec.signerName: Required"]),
        ("/spec/signerName", json!("x"), &["spec.signerName: Invalid"]),
        (
            "/spec/usages",
            json!([]),
            &["spec.usages: Required: usages must contain at least one value"],
        ),
        ("/spec/usages", json!(["x"]), &["spec.usages[0]: NotSupported"]),
        (
            "/spec/expirationSeconds",
            json!(5),
            &["spec.expirationSeconds: Invalid: may not specify a duration less than 600 seconds"],
        ),
    ]);
    let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    kind.assert_update_cases(
        Part::Other("approval"),
        &[
            ("/status", approved.clone(), &[]),
            (
                "/status",
                json!({"conditions": [{"type": "Approved", "status": "False"}]}),
                &["status.conditions[0].status: NotSupported"],
            ),
        ],
    );
    kind.assert_update_cases(
        Part::Status,
        &[(
            "/status",
            approved.clone(),
            &["status.conditions: Forbidden: updates may not add a condition of type \"Approved\""],
        )],
    );
    kind.assert_update_cases_from(
        &[("/status", approved)],
        Part::Status,
        &[("/status", json!({}), &["status.conditions: Forbidden: updates may not remove a condition of type \"Approved\""])],
    );
    kind.assert_update_cases(
        Part::Main,
        &[("/spec/usages", json!(["any"]), &["spec: Invalid: field is immutable"])],
    );
}

#[test]
fn prints_columns() {
    let object = json!({"spec": {"signerName": "s", "username": "u", "expirationSeconds": 3600}, "status": {"conditions": [{"type": "Approved"}], "certificate": "aa"}});
    assert_eq!(row(&ENTRY, object), "x | 5m | s | u | 60m | Approved,Issued");
}
