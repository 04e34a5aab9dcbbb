//! Serves kinds that are not stored: reviews, bindings, and component statuses.

use axum::body::Body;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::decode::BodyType;
use super::view::{ListMeta, ResponseFormat};
use super::{ObjectRegistry, ResourceCall, body, components, view};
use crate::authn::token_review;
use crate::error::ApiError;
use crate::request::negotiate::{Form, OFFERED};

impl ObjectRegistry {
    /// Handles a request for a kind that is not stored, such as a review, a Binding or a
    /// ComponentStatus.
    pub(super) async fn serve_unstored_kind(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        match (call.info.resource.as_str(), call.info.verb) {
            // Kinds that are not stored have no table columns, so a request for a Table is
            // rejected. A request for partial metadata is still served.
            (_, "create") if matches!(call.output.form, Form::Table(_)) => {
                return Err(ApiError::not_acceptable(OFFERED));
            }
            ("bindings", "create") => return self.bind_pod(call, body).await,
            (_, "create") => {}
            (_, "list") => {
                call.recorder.warn(components::DEPRECATION_WARNING);
                let meta = ListMeta { revision: self.store.revision().0, ..ListMeta::default() };
                let items = components::list_component_statuses(call.resource, self.has_leader())?;
                return ResponseFormat::from_call(call).list_response(items, &meta);
            }
            (_, "get") => {
                call.recorder.warn(components::DEPRECATION_WARNING);
                let status =
                    components::get_status(call.resource, self.has_leader(), &call.info.name);
                let status = status.ok_or_else(|| call.not_found(&call.info.name))?;
                return ResponseFormat::from_call(call).object_response(StatusCode::OK, &status);
            }
            _ => return Err(ApiError::method_not_allowed()),
        }
        let review =
            BodyType::Resource(call.resource).parse_request_body(call, &body::read(body).await?)?;
        if call.stored.kind.ends_with("AccessReview") {
            call.reject_if_invalid(&review, call.stored.behaviour.validate_create(&review))?;
        }
        let review = self.run_webhooks_on_unstored_object(call, review).await?;
        let mut response: Value = match call.info.resource.as_str() {
            "tokenreviews" if review["spec"]["token"].is_null() => {
                return Err(ApiError::bad_request(
                    "token is required for TokenReview in authentication",
                ));
            }
            "tokenreviews" => {
                let reviewed = self.authenticator.review_token(review);
                let refused_token = reviewed["spec"]["token"]
                    .as_str()
                    .filter(|_| reviewed["status"]["authenticated"] != true);
                match self.authenticator.catch_up_if_token_is_signed(refused_token).await? {
                    true => self.authenticator.review_token(reviewed),
                    false => reviewed,
                }
            }
            "selfsubjectreviews" => token_review::review_self(&call.user, review),
            "selfsubjectaccessreviews" => self.authorizer.review_self(&call.user, review).await?,
            "selfsubjectrulesreviews" => self.authorizer.review_rules(&call.user, review).await?,
            "subjectaccessreviews" if self.authenticator.has_revoked_certificate(&review) => {
                let mut review = review;
                let reason = "the certificate has been revoked";
                review
                    .put(&["status"], json!({"allowed": false, "denied": true, "reason": reason}));
                review
            }
            "subjectaccessreviews" => self.authorizer.review_subject(review).await?,
            "localsubjectaccessreviews" => {
                self.authorizer.review_local(&call.info.namespace, review).await?
            }
            _ => return Err(ApiError::method_not_allowed()),
        };
        call.resource.encode(&mut response);
        view::response_in_requested_encoding(call, StatusCode::CREATED, &response)
    }

    fn has_leader(&self) -> bool {
        self.store.leadership().borrow().leader.is_some()
    }
}
