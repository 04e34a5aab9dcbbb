//! Parses and checks the response of an admission webhook, which is an `AdmissionReview` with the
//! field `response`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::messages::DENIED;

use super::hook::{ReviewVersion, WebhookType};
use crate::extensions::service_client::InvalidWebhookResponse::{self, Rule};

/// A webhook's response, after it has been parsed and checked.
#[derive(Debug, Default, PartialEq)]
pub(super) struct WebhookResponse {
    pub(super) allowed: bool,
    /// The `Status` object with which the webhook explains why it rejects the request.
    pub(super) status: Option<Value>,
    /// The JSON patch of a mutating webhook. `None` if there are no patch operations to apply.
    pub(super) patch: Option<Value>,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Value>,
    #[serde(default)]
    patch: Value,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, Option<String>>>,
    warnings: Option<Vec<Option<String>>>,
}

impl WebhookResponse {
    /// Parses and checks a webhook's response to the `AdmissionReview` with the UID `uid`. As in
    /// Kubernetes, responses in the version `v1beta1` are checked less strictly. The error messages
    /// are the same as in Kubernetes.
    pub(super) fn parse(
        body: Value,
        version: ReviewVersion,
        uid: &str,
        webhook_type: WebhookType,
    ) -> Result<Self, InvalidWebhookResponse> {
        let review: Review = serde_json::from_value(body)?;
        let response = review.response.ok_or_else(|| Rule("webhook response was absent".into()))?;
        let patch = skiff_text::json::bytes(&response.patch)
            .ok_or_else(|| Rule("response.patch is neither base64 nor a list of bytes".into()))?;
        let patch = Some(patch).filter(|patch| !patch.is_empty());
        let allowed = response.allowed.unwrap_or(false);
        if version == ReviewVersion::V1 {
            let got = response.uid.unwrap_or_default();
            if got != uid {
                return Err(InvalidWebhookResponse::Uid { expected: uid.into(), got });
            }
            let kind = review.kind.unwrap_or_default();
            let got = review.api_version;
            let got = got.filter(|version| !version.is_empty()).unwrap_or_else(|| "/".to_owned());
            if (kind.as_str(), got.as_str()) != ("AdmissionReview", version.api_version()) {
                return Err(Rule(format!(
                    "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got \
                     {got}, Kind={kind}"
                )));
            }
            let patch_type = response.patch_type.as_deref();
            check_patch_fields(patch.is_some(), patch_type, webhook_type, allowed)?;
        }
        let patch = match patch.filter(|_| webhook_type == WebhookType::Mutating) {
            // Do not parse the patch if the webhook rejects the request. An invalid patch would
            // turn the rejection into a failed call, which the `failurePolicy` may ignore.
            Some(_) if !allowed => None,
            Some(bytes) => Some(parse_json_patch(&bytes)?).filter(|patch| *patch != json!([])),
            None => None,
        };
        // Warnings are sent to the client in HTTP headers, and a header value must be a single
        // line.
        let one_line = |text: String| text.replace(|c: char| c.is_control(), " ");
        let annotations = response.audit_annotations.into_iter().flatten();
        Ok(Self {
            allowed,
            status: response.status,
            patch,
            annotations: annotations.map(|(key, text)| (key, text.unwrap_or_default())).collect(),
            warnings: response.warnings.into_iter().flatten().flatten().map(one_line).collect(),
        })
    }
}

fn check_patch_fields(
    has_patch: bool,
    patch_type: Option<&str>,
    webhook_type: WebhookType,
    allowed: bool,
) -> Result<(), InvalidWebhookResponse> {
    let problem = match (webhook_type, has_patch, patch_type) {
        (WebhookType::Mutating, true, None) => {
            "webhook returned response.patch but not response.patchType"
        }
        (WebhookType::Mutating, false, Some(_)) => {
            "webhook returned response.patchType but not response.patch"
        }
        (WebhookType::Mutating, true, Some(patch_type)) if allowed && patch_type != "JSONPatch" => {
            return Err(Rule(format!(
                "webhook returned invalid response.patchType of {patch_type:?}"
            )));
        }
        (WebhookType::Validating, true, _) => "validating webhook may not return response.patch",
        (WebhookType::Validating, _, Some(_)) => {
            "validating webhook may not return response.patchType"
        }
        _ => return Ok(()),
    };
    Err(Rule(problem.to_owned()))
}

fn parse_json_patch(bytes: &[u8]) -> Result<Value, InvalidWebhookResponse> {
    let patch =
        skiff_text::json::read(bytes).map_err(|error| Rule(format!("response.patch: {error}")))?;
    match patch {
        Value::Array(_) => Ok(patch),
        Value::Null => Ok(json!([])),
        _ => Err(Rule("response.patch is not a list of operations".to_owned())),
    }
}

/// Builds the `Status` object for a request that a webhook has rejected. `sent` is the possibly
/// incomplete `Status` from the webhook's response.
pub(super) fn rejection_status(webhook: &str, sent: Option<Value>) -> Value {
    let mut status = match sent {
        Some(Value::Object(status)) => status,
        _ => Default::default(),
    };
    let denied = format!("admission webhook {webhook:?} {DENIED} the request");
    let text = |field: &str| status.get(field).and_then(Value::as_str).unwrap_or_default();
    let message = match (text("message"), text("reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", reason) => format!("{denied}: {reason}"),
        (message, _) => format!("{denied}: {message}"),
    };
    // Use the webhook's code only if it is an HTTP error code, so that a rejection never looks like
    // a success.
    let code = status.get("code").and_then(Value::as_u64).unwrap_or(0);
    let code = if (400..600).contains(&code) { code } else { 400 };
    for (field, value) in [
        ("kind", json!("Status")),
        ("apiVersion", json!("v1")),
        ("metadata", json!({})),
        ("status", json!("Failure")),
        ("message", json!(message)),
        ("code", json!(code)),
    ] {
        status.insert(field.to_owned(), value);
    }
    Value::Object(status)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::WebhookType::{Mutating, Validating};
    use super::*;

    fn parse_response(
        response: Value,
        version: ReviewVersion,
        webhook_type: WebhookType,
    ) -> Result<WebhookResponse, InvalidWebhookResponse> {
        let version_text = version.api_version();
        let review =
            json!({"kind": "AdmissionReview", "apiVersion": version_text, "response": response});
        WebhookResponse::parse(review, version, "u", webhook_type)
    }

    #[test]
    fn answers_are_checked_as_upstream() {
        let patch = STANDARD.encode(r#"[{"op": "add", "path": "/a", "value": 1}]"#);
        let response_with = |response: Value| {
            let mut all = json!({"uid": "u", "allowed": true});
            all.as_object_mut().unwrap().extend(response.as_object().unwrap().clone());
            all
        };
        #[rustfmt::skip]
        let cases = [
            (response_with(json!({})), Mutating, ""),
            (response_with(json!({"patch": patch, "patchType": "JSONPatch"})), Mutating, ""),
            (response_with(json!({"uid": "v"})), Mutating, r#"expected response.uid="u", got "v""#),
            (response_with(json!({"patch": patch})), Mutating, "webhook returned response.patch but not response.patchType"),
            (response_with(json!({"patchType": "JSONPatch"})), Mutating, "webhook returned response.patchType but not response.patch"),
            (response_with(json!({"patch": patch, "patchType": "Merge"})), Mutating, r#"webhook returned invalid response.patchType of "Merge""#),
            (response_with(json!({"patch": patch, "patchType": "JSONPatch"})), Validating, "validating webhook may not return response.patch"),
            (response_with(json!({"patchType": "JSONPatch"})), Validating, "validating webhook may not return response.patchType"),
            (response_with(json!({"allowed": false, "patch": "e30=", "patchType": "Merge"})), Mutating, ""),
            (json!(null), Mutating, "webhook response was absent"),
        ];
        for (response, webhook_type, expected) in cases {
            let got = parse_response(response.clone(), ReviewVersion::V1, webhook_type)
                .map_err(|error| error.to_string())
                .err()
                .unwrap_or_default();
            assert_eq!(got, expected, "{response}");
        }
        // A response in the version `v1beta1` needs neither `uid` nor `patchType`.
        let verdict = parse_response(
            json!({"allowed": true, "patch": patch}),
            ReviewVersion::V1Beta1,
            Mutating,
        )
        .unwrap();
        assert_eq!(verdict.patch.unwrap()[0]["op"], "add");
        let plain = WebhookResponse::parse(
            json!({"response": {"uid": "u"}}),
            ReviewVersion::V1,
            "u",
            Mutating,
        );
        let expected =
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind=";
        assert_eq!(plain.unwrap_err().to_string(), expected);
        for garbage in [json!([]), json!("x"), json!({"response": {"allowed": "yes"}})] {
            assert!(WebhookResponse::parse(garbage, ReviewVersion::V1, "u", Mutating).is_err());
        }
    }

    #[test]
    fn refusals_are_complete_statuses() {
        let denied = r#"admission webhook "w" denied the request"#;
        let cases = [
            (None, format!("{denied} without explanation"), 400),
            (Some(json!({"message": "no", "code": 403})), format!("{denied}: no"), 403),
            (Some(json!({"reason": "Why", "code": 200})), format!("{denied}: Why"), 400),
            (Some(json!("garbage")), format!("{denied} without explanation"), 400),
            (Some(json!({"code": 70000})), format!("{denied} without explanation"), 400),
        ];
        for (sent, message, code) in cases {
            let status = rejection_status("w", sent.clone());
            assert_eq!((&status["message"], &status["code"]), (&json!(message), &json!(code)));
            assert_eq!(status["status"], "Failure", "{sent:?}");
        }
    }

    #[test]
    fn answers_are_read_as_go_reads_them() {
        for patch in [json!("W3t9XQ=="), json!("W3t9\nXQ==\n"), json!(b"[{}]")] {
            let response = json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "JSONPatch",
                "warnings": [null], "auditAnnotations": {"a": null}, "status": null});
            assert_eq!(
                parse_response(response, ReviewVersion::V1, Mutating).unwrap().patch,
                Some(json!([{}]))
            );
        }
    }
}
