//! Expiry controllers, which delete objects that have expired.
//!
//! Each controller reads and deletes one kind:
//!
//! - Events expire one hour after their creation.
//! - Bootstrap tokens expire at their `expiration`.
//! - CertificateSigningRequests expire one hour after they were issued, denied or marked as failed.
//!   A request that is still pending expires after one day.
//!
//! The work queue needs only one timer, which waits for the earliest expiry. If an Event repeats
//! after an hour, a new Event is created.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Event, Secret};
use kube::Resource;
use kube::core::PartialObjectMeta;

use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const EVENT_LIFETIME: Duration = Duration::from_secs(3600);
/// The time that a CertificateSigningRequest is kept after it was issued, denied or marked as
/// failed.
const FINISHED_CSR_LIFETIME: Duration = Duration::from_secs(3600);
/// The time that a CertificateSigningRequest is kept while it waits for approval or for its
/// certificate.
const PENDING_CSR_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// A kind whose objects expire.
pub(crate) trait ExpiringObject:
    Resource<DynamicType = ()> + Clone + Debug + Send + Sync + 'static
{
    /// The controller's name in logs.
    const CONTROLLER: &'static str;

    /// Returns the time at which the object must be deleted, or `None` if it never expires.
    fn expires_at(&self) -> Option<Timestamp>;
}

impl ExpiringObject for PartialObjectMeta<Event> {
    const CONTROLLER: &'static str = "event-expiry";

    fn expires_at(&self) -> Option<Timestamp> {
        creation_time(self).map(|created| skiff_util::clock::later(created, EVENT_LIFETIME))
    }
}

impl ExpiringObject for Secret {
    const CONTROLLER: &'static str = "bootstrap-token-expiry";

    fn expires_at(&self) -> Option<Timestamp> {
        let is_bootstrap_token = meta::namespace(&self.metadata) == "kube-system"
            && self.type_.as_deref() == Some("bootstrap.kubernetes.io/token");
        let expiration = self.data.as_ref().filter(|_| is_bootstrap_token)?.get("expiration")?;
        std::str::from_utf8(&expiration.0).ok()?.trim().parse().ok()
    }
}

impl ExpiringObject for CertificateSigningRequest {
    const CONTROLLER: &'static str = "signing-request-expiry";

    fn expires_at(&self) -> Option<Timestamp> {
        let conditions = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_issued = self.status.as_ref().is_some_and(|status| status.certificate.is_some());
        let expiry_by_conditions = conditions
            .filter_map(|condition| {
                let lifetime = match condition.type_.as_str() {
                    // The request is approved, but the signer has not issued the certificate yet.
                    "Approved" if !is_issued => PENDING_CSR_LIFETIME,
                    "Approved" | "Denied" | "Failed" => FINISHED_CSR_LIFETIME,
                    _ => return None,
                };
                Some(skiff_util::clock::later(condition.last_update_time.as_ref()?.0, lifetime))
            })
            .min();
        expiry_by_conditions.or_else(|| {
            creation_time(self)
                .map(|created| skiff_util::clock::later(created, PENDING_CSR_LIFETIME))
        })
    }
}

fn creation_time<K: Resource>(object: &K) -> Option<Timestamp> {
    object.meta().creation_timestamp.as_ref().map(|time| time.0)
}

pub(crate) struct ExpiryController<K> {
    context: Context,
    objects: Cache<K>,
}

impl<K: ExpiringObject> ExpiryController<K> {
    /// Creates the controller and its work queue, and subscribes the queue to the cache `objects`.
    pub(crate) fn new(context: &Context, objects: &Cache<K>) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        // Schedule each object in the work queue for its expiry time. `queue.watches` is not used,
        // because it would run the controller immediately after every change.
        let tx = queue.clone();
        objects.subscribe(move |_, new| {
            let Some(object) = new else { return };
            if let Some(expires_at) = object.expires_at() {
                tx.add_after(
                    Key::of(object.meta()),
                    skiff_util::clock::left(expires_at, skiff_util::clock::now()),
                );
            }
        });
        (Arc::new(Self { context: context.clone(), objects: objects.clone() }), queue)
    }
}

impl<K: ExpiringObject> Controller for ExpiryController<K> {
    type Key = Key;
    const NAME: &'static str = K::CONTROLLER;

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let Some(object) = self.objects.get(key) else { return Ok(NextReconcile::OnChange) };
        let Some(expires_at) = object.expires_at() else { return Ok(NextReconcile::OnChange) };
        let time_left = skiff_util::clock::left(expires_at, skiff_util::clock::now());
        if !time_left.is_zero() {
            return Ok(NextReconcile::After(time_left));
        }
        let deleted = self.context.delete(&*object, meta::same_version_preconditions).await;
        deleted
            .map(|()| NextReconcile::OnChange)
            .with_action_context(|| format!("delete expired {} {key}", K::kind(&())))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use k8s_openapi::api::certificates::v1::{
        CertificateSigningRequestCondition, CertificateSigningRequestStatus,
    };

    use super::*;
    use crate::testing;
    use crate::testing::at;

    #[test]
    fn bootstrap_tokens_expire_at_their_expiration() {
        let token = |namespace: &str, expiration: &str| {
            let mut secret = Secret {
                metadata: testing::meta("bootstrap-token-abcdef"),
                type_: Some("bootstrap.kubernetes.io/token".into()),
                data: Some([("expiration".to_owned(), ByteString(expiration.into()))].into()),
                ..Secret::default()
            };
            secret.metadata.namespace = Some(namespace.into());
            secret
        };
        let cases = [
            ("a time", token("kube-system", "1970-01-01T00:01:40Z"), Some(at(100))),
            ("not a time", token("kube-system", "tomorrow"), None),
            ("not a token", token("default", "1970-01-01T00:01:40Z"), None),
        ];
        for (name, secret, expected) in cases {
            assert_eq!(secret.expires_at(), expected, "{name}");
        }
    }

    #[test]
    fn signing_requests_expire_an_hour_after_their_answer() {
        let mut request = CertificateSigningRequest {
            metadata: testing::meta("csr"),
            ..CertificateSigningRequest::default()
        };
        assert_eq!(request.expires_at(), Some(at(24 * 3600)));
        let approved = CertificateSigningRequestCondition {
            type_: "Approved".into(),
            last_update_time: Some(meta::time(at(50))),
            ..CertificateSigningRequestCondition::default()
        };
        request.status = Some(CertificateSigningRequestStatus {
            conditions: Some(vec![approved]),
            ..CertificateSigningRequestStatus::default()
        });
        assert_eq!(request.expires_at(), Some(at(50 + 24 * 3600)), "it waits for its signer");
        request.status.as_mut().unwrap().certificate = Some(ByteString("pem".into()));
        assert_eq!(request.expires_at(), Some(at(3650)));
    }
}
