//! Validates a CRD's conversion settings. They tell the API server how to convert custom resources
//! between the CRD's versions.

use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use serde_json::Value;
use skiff_codec::decode;

use crate::field::{Errors, SPEC};
use crate::untyped::text;
use crate::validation::webhook::{validate_review_versions, validate_webhook_client_config};

/// Validates a CRD's `spec.conversion`. The content of the `caBundle` is not checked here, because
/// the API server checks it during admission.
pub(super) fn validate(errors: &mut Errors, spec: &Value) {
    let conversion = &spec["conversion"];
    let path = SPEC.child("conversion");
    if !conversion.is_object() {
        return;
    }
    let strategy = text(&conversion["strategy"]);
    errors.required_one_of(&path.child("strategy"), Some(strategy), &["None", "Webhook"]);
    let versions: Vec<String> =
        decode(&conversion["webhook"]["conversionReviewVersions"]).unwrap_or_default();
    let client_path = path.child("webhookClientConfig");
    let versions_path = path.child("conversionReviewVersions");
    if strategy != "Webhook" {
        for (path, is_set) in [
            (client_path, webhook_client_config(spec).is_some()),
            (versions_path, !versions.is_empty()),
        ] {
            if is_set {
                errors.forbidden(&path, "should not be set when strategy is not set to Webhook");
            }
        }
        return;
    }
    if spec["preserveUnknownFields"] == true {
        let detail = "must be None if spec.preserveUnknownFields is true";
        errors.invalid(&path.child("strategy"), strategy, detail);
    }
    match webhook_client_config(spec) {
        None => errors.required(&client_path, "required when strategy is set to Webhook"),
        Some(client) => validate_webhook_client_config(errors, &client, &client_path),
    }

    validate_review_versions(errors, &versions, &versions_path);
}

fn webhook_client_config(spec: &Value) -> Option<WebhookClientConfig> {
    decode(&spec["conversion"]["webhook"]["clientConfig"]).ok()
}
