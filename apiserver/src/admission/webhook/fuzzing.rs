//! Helper for the fuzz target `admission_answer`. This code is not part of the product.

use serde_json::Value;

use super::answer::{WebhookResponse, rejection_status};
use super::hook::{ReviewVersion, WebhookType};
use crate::error::ApiError;

/// Parses `answer` as a webhook's response to the review with the UID `u`. Tries both
/// `AdmissionReview` versions, for a validating and for a mutating webhook. Returns the response's
/// patch, if it has one.
pub(crate) fn parse_response_for_all_webhook_types(answer: &Value) -> Option<Value> {
    let mut patch = None;
    for version in [ReviewVersion::V1, ReviewVersion::V1Beta1] {
        for webhook_type in [WebhookType::Validating, WebhookType::Mutating] {
            let Ok(verdict) = WebhookResponse::parse(answer.clone(), version, "u", webhook_type)
            else {
                continue;
            };
            let mut response = ApiError::from_webhook_status(rejection_status("w", verdict.status))
                .into_response();
            assert!(response.status().as_u16() >= 400, "a refusal looks like a success");
            crate::request::response::add_warning_headers(
                response.headers_mut(),
                &verdict.warnings,
            );
            patch = patch.or(verdict.patch);
        }
    }
    patch
}
