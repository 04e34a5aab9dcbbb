//! Handles TokenReview and SelfSubjectReview. Other servers use a TokenReview to check a token. A
//! client uses a SelfSubjectReview to find out its own user. An agent can also ask whether a
//! client's certificate has been revoked.

use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, items, text};

use super::{Authenticator, with_authenticated_group};
use crate::pki::revocation::ClientCertificate;
use crate::request::user::UserInfo;

/// A SubjectAccessReview can have the user's certificate under this key in `spec.extra`, as DER in
/// Base64. Agents use the key, because only masters know the revocations.
const CERTIFICATE_KEY: &str = "skiff.dev/certificate";

impl Authenticator {
    /// Whether a SubjectAccessReview contains a certificate that is revoked or cannot be read.
    pub(crate) fn has_revoked_certificate(&self, review: &Value) -> bool {
        items(&review["spec"]["extra"][CERTIFICATE_KEY]).iter().any(|encoded| {
            let der = skiff_text::json::base64(text(encoded)).unwrap_or_default();
            let certificate = ClientCertificate::read(&der.into()).ok();
            certificate.is_none_or(|read| self.pki.revocations().cover_certificate(&read))
        })
    }

    /// Checks the token in a TokenReview, and returns the review with the result in its status. An
    /// invalid token is reported in the status, and is not an error.
    pub(crate) fn review_token(&self, mut review: Value) -> Value {
        let mut audiences: Vec<&str> =
            items(&review["spec"]["audiences"]).iter().filter_map(Value::as_str).collect();
        if audiences.is_empty() {
            audiences.push(self.issuer());
        }
        let token = review["spec"]["token"].as_str().unwrap_or_default().trim_end();
        let status = match self.authenticate_token(token, &audiences, skiff_util::clock::now()) {
            Some((user, matching_audiences)) => json!({
                "authenticated": true,
                "user": user_value(&with_authenticated_group(user)),
                "audiences": matching_audiences,
            }),
            None => json!({ "user": {}, "error": "the token is not valid for this audience" }),
        };
        review.put(&["status"], status);
        review
    }
}

/// Returns the SelfSubjectReview with a description of `user` in its status.
pub(crate) fn review_self(user: &UserInfo, mut review: Value) -> Value {
    review.put(&["status"], json!({ "userInfo": user_value(user) }));
    review
}

/// Converts a user to the JSON form of the type `UserInfo` in `authentication.k8s.io/v1`.
pub(crate) fn user_value(user: &UserInfo) -> Value {
    let mut value = json!({ "username": user.name, "groups": user.groups });
    if !user.uid.is_empty() {
        value.put(&["uid"], json!(user.uid));
    }
    if !user.extra.is_empty() {
        value.put(&["extra"], json!(user.extra));
    }
    value
}
