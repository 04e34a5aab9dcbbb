//! Issues and checks long-lived ServiceAccount tokens that are stored in Secrets. Kubernetes calls
//! them legacy tokens.
//!
//! Such a token has no expiration time and no audience. It is valid as long as its Secret contains
//! it and its ServiceAccount exists. The controllers call [`issue`] to fill the Secrets.
//!
//! Each master records the day of a token's last use in a label of the Secret. This write happens
//! in the background, so no request waits for it.

use std::collections::BTreeSet;

use jiff::{Timestamp, civil::Date, tz::Offset};
use k8s_openapi::api::core::v1::ServiceAccount;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use skiff_api::meta;
use tokio::sync::Notify;

use super::Authenticator;
use super::service_account::service_account_user;
use crate::pki::revocation::Target;
use crate::pki::{Pki, PkiError};
use crate::request::in_process;
use crate::request::user::UserInfo;

/// The issuer of all legacy tokens, which is the same in every cluster. Vault and other software
/// recognize legacy tokens by this issuer.
const ISSUER: &str = "kubernetes/serviceaccount";
/// A label of a token's Secret. It records the day of the token's last use, in UTC.
const LAST_USED_LABEL: &str = "kubernetes.io/legacy-token-last-used";
/// A label of a token's Secret. The token is invalid while this label is set.
const INVALID_SINCE_LABEL: &str = "kubernetes.io/legacy-token-invalid-since";

/// Creates and signs a legacy token for the ServiceAccount `account`. `secret` names the Secret
/// that will store the token. This Secret is in the same namespace.
pub fn issue(pki: &Pki, account: &ServiceAccount, secret: &str) -> Result<String, PkiError> {
    let account = &account.metadata;
    let [namespace, name, uid] = [&account.namespace, &account.name, &account.uid]
        .map(|text| text.clone().unwrap_or_default());
    let sub = service_account_user(&namespace, &name, &uid).name;
    let claims = Claims { iss: ISSUER.into(), namespace, secret: secret.into(), name, uid, sub };
    pki.service_account().sign(&json!(claims))
}

#[derive(Serialize, Deserialize)]
pub(super) struct Claims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    name: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    uid: String,
    sub: String,
}

/// The Secrets that need an update of the label [`LAST_USED_LABEL`], because their token was used.
/// Each Secret is identified by its URL path and its UID.
#[derive(Default)]
pub(super) struct UnrecordedTokenUses {
    secrets: Mutex<BTreeSet<(String, String)>>,
    added: Notify,
}

impl Authenticator {
    /// Returns the user of a legacy token, or `None` if the token is no longer valid. `claims` are
    /// the token's claims. The caller has verified their signature.
    pub(super) fn authenticate_secret_token(
        &self,
        token: &str,
        claims: &Claims,
        now: Timestamp,
    ) -> Option<UserInfo> {
        let get_unless_terminating = |resource, name| {
            let object = self.objects.get("", resource, &claims.namespace, name);
            object.filter(|object| !meta::is_deleting(object))
        };
        let secret = get_unless_terminating("secrets", &claims.secret)?;
        let account = get_unless_terminating("serviceaccounts", &claims.name)?;
        let user = service_account_user(&claims.namespace, &claims.name, meta::uid(&account));
        let stored_token = skiff_text::json::base64(secret["data"]["token"].as_str()?)?;
        // Comparing digests prevents timing attacks on the token.
        let is_stored_token = Sha256::digest(stored_token) == Sha256::digest(token);
        if !is_stored_token
            || claims.iss != ISSUER
            || claims.sub != user.name
            || claims.uid != user.uid
            || self.is_secret_token_revoked(token, &user, &secret)
        {
            return None;
        }
        if is_last_used_label_outdated(meta::label(&secret, LAST_USED_LABEL), utc_date(now)) {
            let path = format!("/api/v1/namespaces/{}/secrets/{}", claims.namespace, claims.secret);
            self.token_uses.secrets.lock().insert((path, meta::uid(&secret).to_owned()));
            self.token_uses.added.notify_one();
        }
        meta::label(&secret, INVALID_SINCE_LABEL).is_none_or(str::is_empty).then_some(user)
    }

    /// The token has no time of issue, so it counts as issued when its Secret was created.
    fn is_secret_token_revoked(&self, token: &str, user: &UserInfo, secret: &Value) -> bool {
        let issued = meta::parse_time(meta::text(secret, "creationTimestamp")).unwrap_or_default();
        let revocations = self.pki.revocations();
        revocations.contains(&Target::token(token, ""))
            || revocations.cover(&Target::User(user.name.clone()), issued)
    }

    /// Writes today's date into the last-used label of each Secret whose token was used. Runs
    /// forever. A failed write is repeated when the token is used again.
    pub(crate) async fn record_last_use_of_tokens(&self, client: kube::Client) {
        loop {
            self.token_uses.added.notified().await;
            let used = std::mem::take(&mut *self.token_uses.secrets.lock());
            for (path, uid) in used {
                let today = utc_date(Timestamp::now()).to_string();
                let patch =
                    json!({ "metadata": { "uid": uid, "labels": { LAST_USED_LABEL: today } } });
                let sent = in_process::send_json_request(
                    &client,
                    http::Method::PATCH,
                    &path,
                    Some(&patch),
                )
                .await;
                if let Err(error) = sent {
                    tracing::debug!(
                        %error,
                        path,
                        "cannot label a Secret with the date on which its token was last used"
                    );
                }
            }
        }
    }
}

fn utc_date(now: Timestamp) -> Date {
    Offset::UTC.to_datetime(now).date()
}

/// Whether the last-used label of a Secret must be updated. Tomorrow's date also counts as up to
/// date. Otherwise, masters with different clocks would undo each other's writes.
fn is_last_used_label_outdated(label: Option<&str>, today: Date) -> bool {
    let labelled: Option<Date> = label.and_then(|label| label.parse().ok());
    labelled != Some(today) && labelled != today.tomorrow().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_use_is_written_once_a_day() {
        for (label, expected) in [
            (None, true),
            (Some("never"), true),
            (Some("2026-01-30"), true),
            (Some("2026-01-31"), false),
            (Some("2026-02-01"), false),
            (Some("2026-02-02"), true),
        ] {
            assert_eq!(
                is_last_used_label_outdated(label, jiff::civil::date(2026, 1, 31)),
                expected,
                "{label:?}"
            );
        }
    }
}
