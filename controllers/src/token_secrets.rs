//! Token controller, which fills Secrets of the type `kubernetes.io/service-account-token`, and
//! deletes them when their ServiceAccount is deleted.
//!
//! The controller reads ServiceAccounts and the Secrets of this type, and writes these Secrets.
//! When such a Secret is deleted, the controller removes it from the list `secrets` of its
//! ServiceAccount. The API server has the signing key, and checks the tokens.
//!
//! Before each write, the ServiceAccount is read from the API server. The cache may still lack the
//! account, or may show an earlier account of the same name.
//!
//! A Secret is deleted only if the API server does not have its ServiceAccount, or if that account
//! has another uid. In addition, the Secret must be unchanged. It must also either contain the
//! cluster's CA, or have been created while this master was the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::PostParams;

use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_missing_object};
use crate::framework::events::Severity::Warning;
use crate::framework::indexes::service_account_key;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// A function that signs a token for a ServiceAccount. Its second argument is the name of the
/// Secret that will contain the token.
pub type IssueToken = Arc<dyn Fn(&ServiceAccount, &str) -> anyhow::Result<String> + Send + Sync>;

const COMPONENT: &str = "serviceaccount-token-controller";
/// The annotation of a Secret that contains the uid of its ServiceAccount. The uid distinguishes
/// the account from earlier accounts of the same name.
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// The time that a new Secret waits for its ServiceAccount. A manifest may list the Secret before
/// the account.
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct TokenSecrets {
    context: Context,
    issue: IssueToken,
    /// The time at which this controller started. It comes from the monotonic clock, because the
    /// wall clock may not have been set yet at that time.
    started: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct TokenSecretKey {
    secret: Key,
    /// The namespace and name of the Secret's ServiceAccount. They are stored in the work queue's
    /// key, so that the controller still knows the account after the Secret was deleted.
    account: Key,
    /// The uid of the Secret's ServiceAccount. It is empty if the Secret accepts any account of
    /// that name.
    account_uid: String,
}

impl TokenSecretKey {
    fn from_secret(secret: &Arc<Secret>) -> Self {
        let account_uid =
            meta::annotation(&secret.metadata, ACCOUNT_UID).unwrap_or_default().into();
        Self {
            secret: Key::of(&secret.metadata),
            account: service_account_key(secret),
            account_uid,
        }
    }

    /// Returns true if the Secret belongs to `account`, and not to an earlier ServiceAccount of the
    /// same name.
    fn belongs_to(&self, account: &ServiceAccount) -> bool {
        self.account_uid.is_empty() || self.account_uid == meta::uid(&account.metadata)
    }
}

#[derive(Debug, PartialEq)]
enum TokenSecretPlan<'a> {
    Keep,
    Fill(&'a ServiceAccount),
    Wait(Duration),
    Delete,
    /// Leave the Secret unchanged, and record a warning Event with this explanation of why it gets
    /// no token.
    Warn(&'static str),
}

/// Decides what to do with a token Secret. `account` is the ServiceAccount with the name that the
/// Secret specifies, if that account exists.
fn plan_token_secret<'a>(
    secret: &Secret,
    account: Option<&'a ServiceAccount>,
    ca_pem: &str,
    started: Timestamp,
    now: Timestamp,
) -> TokenSecretPlan<'a> {
    let uid = meta::annotation(&secret.metadata, ACCOUNT_UID).filter(|uid| !uid.is_empty());
    let account =
        account.filter(|account| uid.is_none_or(|uid| uid == meta::uid(&account.metadata)));
    let has_ca = ca_pem.is_empty() || non_empty_value(secret, "ca.crt") == Some(ca_pem.as_bytes());
    let is_filled = has_ca
        && non_empty_value(secret, "token").and(non_empty_value(secret, "namespace")).is_some();
    let created = secret.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    let wait = ACCOUNT_TIMEOUT.saturating_sub(skiff_util::clock::elapsed(created, now));
    match account {
        _ if meta::is_deleting(&secret.metadata) => TokenSecretPlan::Keep,
        Some(_) if is_filled => TokenSecretPlan::Keep,
        Some(_) if secret.immutable == Some(true) => {
            TokenSecretPlan::Warn("the Secret is immutable; create it again without `immutable`")
        }
        Some(account) => TokenSecretPlan::Fill(account),
        // The Secret's ServiceAccount does not exist. A stored token Secret may have been without
        // its account for long, and users may keep their own data in it. So if the Secret
        // lacks the cluster's CA certificate, only warn. The exception is a Secret that was created
        // after this controller started.
        None if !has_ca
            && !(started..=skiff_util::clock::later(now, ACCOUNT_TIMEOUT)).contains(&created) =>
        {
            TokenSecretPlan::Warn(
                "no ServiceAccount has that name and uid; create the account, or delete the \
                 Secret",
            )
        }
        None if uid.is_none() && !wait.is_zero() => TokenSecretPlan::Wait(wait),
        None => TokenSecretPlan::Delete,
    }
}

/// Returns the Secret's value for `key`, or `None` if the value is missing or empty.
fn non_empty_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice()).filter(|value| !value.is_empty())
}

impl Controller for TokenSecrets {
    type Key = TokenSecretKey;
    const NAME: &'static str = "serviceaccount-token";

    async fn pass(&self, task: &TokenSecretKey) -> Result<NextReconcile, Error> {
        let Context { caches, config, .. } = &self.context;
        let key = &task.secret;
        let Some(secret) = caches.token_secrets.get(key) else {
            return self.remove_secret_from_account(task).await.map(|()| NextReconcile::OnChange);
        };
        let started = skiff_util::clock::earlier(skiff_util::clock::now(), self.started.elapsed());
        let started = meta::truncate_to_seconds(started);
        let plan =
            |account| plan_token_secret(&secret, account, &config.ca_pem, started, meta::now());
        let account = service_account_key(&secret);
        let cached = caches.accounts.get(&account);
        if plan(cached.as_deref()) == TokenSecretPlan::Keep {
            return Ok(NextReconcile::OnChange);
        }
        let live = self.fetch_account(&account).await?;
        let api = self.context.api_in::<Secret>(&key.namespace);
        match plan(live.as_ref()) {
            TokenSecretPlan::Keep => {}
            TokenSecretPlan::Wait(wait) => return Ok(NextReconcile::After(wait)),
            TokenSecretPlan::Fill(account) => {
                let desired = self.filled_secret(&secret, account)?;
                let written = api.replace(&key.name, &PostParams::default(), &desired).await;
                written.with_action_context(|| format!("fill secret {key}"))?;
            }
            TokenSecretPlan::Delete => {
                let deleted = self.context.delete(&*secret, meta::same_version_preconditions).await;
                deleted.with_action_context(|| format!("delete secret {key}"))?;
                tracing::info!(
                    secret = %key,
                    ?account,
                    "deleted a token Secret because its ServiceAccount does not exist"
                );
            }
            TokenSecretPlan::Warn(why) => {
                let message = format!("No token for ServiceAccount {:?}: {why}", account.name);
                self.context.record_event(COMPONENT, &*secret, Warning, "NoToken", message);
            }
        }
        Ok(NextReconcile::OnChange)
    }
}

impl TokenSecrets {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context, issue: IssueToken) -> (Arc<Self>, Queue<TokenSecretKey>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.token_secrets, |old, new| {
            new.or(old).map(TokenSecretKey::from_secret)
        });
        let secrets = caches.token_secrets.clone();
        queue.watches(&caches.accounts, move |old, new| {
            let Some(account) = new.or(old) else { return Vec::new() };
            secrets
                .find_by_index_key(&Key::of(&account.metadata).to_string())
                .iter()
                .map(TokenSecretKey::from_secret)
                .collect()
        });
        (Arc::new(Self { context: context.clone(), issue, started: Instant::now() }), queue)
    }

    /// Returns a copy of the Secret with the cluster's CA. A missing token and namespace are filled
    /// in.
    fn filled_secret(&self, secret: &Secret, account: &ServiceAccount) -> Result<Secret, Error> {
        let mut desired = secret.clone();
        let data = desired.data.get_or_insert_default();
        let mut put = |key: &str, value: &str| data.insert(key.into(), ByteString(value.into()));
        if non_empty_value(secret, "token").is_none() {
            let token = (self.issue)(account, meta::name(&secret.metadata));
            put(
                "token",
                &token.map_err(|err| Error::Invalid(format!("cannot sign a token: {err:#}")))?,
            );
        }
        if non_empty_value(secret, "namespace").is_none() {
            put("namespace", meta::namespace(&secret.metadata));
        }
        if !self.context.config.ca_pem.is_empty() {
            put("ca.crt", &self.context.config.ca_pem);
        }
        let annotations = desired.metadata.annotations.get_or_insert_default();
        annotations.insert(ACCOUNT_UID.into(), meta::uid(&account.metadata).into());
        Ok(desired)
    }

    async fn fetch_account(&self, key: &Key) -> Result<Option<ServiceAccount>, Error> {
        // The account's name comes from an annotation that may contain any text, and the client
        // does not escape names in URLs. So check the name first.
        let is_valid_name = key.name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && key.name.len() <= meta::LONGEST_NAME
            && key.name.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        if !is_valid_name {
            return Ok(None);
        }
        let response = self.context.api_in::<ServiceAccount>(&key.namespace).get(&key.name).await;
        ignore_missing_object(&key.name, response)
            .with_action_context(|| format!("get service account {key}"))
    }

    /// Removes a deleted Secret from the list `secrets` of its ServiceAccount.
    async fn remove_secret_from_account(&self, task: &TokenSecretKey) -> Result<(), Error> {
        let TokenSecretKey { secret, account: key, .. } = task;
        let account = self.fetch_account(key).await?.filter(|account| task.belongs_to(account));
        let Some(mut account) = account else { return Ok(()) };
        let listed = account.secrets.get_or_insert_default();
        if listed.extract_if(.., |reference| reference.name.as_ref() == Some(&secret.name)).count()
            > 0
        {
            let api = self.context.api_in::<ServiceAccount>(&key.namespace);
            let written = api.replace(&key.name, &PostParams::default(), &account).await;
            written.with_action_context(|| format!("update service account {key}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{at, typed};

    #[test]
    fn the_secret_of_a_predecessor_does_not_concern_an_account() {
        let account: ServiceAccount = typed(json!({ "metadata": { "uid": "u" } }));
        let concerned = ["", "u", "old"].map(|uid| {
            let secret = typed(json!({ "metadata": { "annotations": { ACCOUNT_UID: uid } } }));
            TokenSecretKey::from_secret(&Arc::new(secret)).belongs_to(&account)
        });
        assert_eq!(concerned, [true, true, false]);
    }

    #[test]
    fn secrets_are_filled_with_an_account_and_deleted_without() {
        let account: ServiceAccount = typed(json!({ "metadata": { "uid": "u" } }));
        let secret = |created, uid: &str, ca: &str, token: &str| -> Secret {
            let [ca, token] = [ca, token].map(|text| ByteString(text.into()));
            typed(json!({
                "metadata": {
                    "creationTimestamp": meta::time(at(created)),
                    "annotations": { ACCOUNT_UID: uid },
                },
                "data": { "ca.crt": ca, "token": token, "namespace": "YQ==" },
            }))
        };
        let immutable = Secret { immutable: Some(true), ..secret(60, "", "", "") };
        for (name, secret, expected) in [
            ("new", secret(99, "", "", ""), ["Fill", "Wait(2s)"]),
            ("has waited", secret(97, "", "", ""), ["Fill", "Delete"]),
            ("filled", secret(99, "u", "ca", "t"), ["Keep", "Delete"]),
            ("filled by an earlier leader", secret(1, "u", "ca", "t"), ["Keep", "Delete"]),
            ("token removed", secret(60, "u", "ca", ""), ["Fill", "Delete"]),
            ("CA changed", secret(60, "u", "other", "t"), ["Fill", "Delete"]),
            ("of an earlier account", secret(60, "old", "ca", "t"), ["Delete", "Delete"]),
            ("stored with foreign data", secret(1, "far", "other", "t"), ["Warn", "Warn"]),
            ("the same, booted in the past", secret(900, "far", "other", "t"), ["Warn", "Warn"]),
            ("immutable", immutable, ["Warn", "Delete"]),
        ] {
            for (account, expected) in [Some(&account), None].into_iter().zip(expected) {
                let planned =
                    format!("{:?}", plan_token_secret(&secret, account, "ca", at(50), at(100)));
                assert!(planned.starts_with(expected), "{name}: {planned}");
            }
        }
    }
}
