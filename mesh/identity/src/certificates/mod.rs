//! Obtains and renews the mesh certificates of ServiceAccounts.
//!
//! The private keys are generated here and never leave memory. The API server only signs the
//! certificates. A certificate is renewed before half of its lifetime has passed, and also when the
//! system clock jumps.
//!
//! The signing request authenticates with the token of the proxy's pod, so it also works after the
//! certificate has expired.

mod plan;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use kube::Client;
use kube::api::PostParams;
use parking_lot::Mutex;
use rcgen::{CertificateParams, KeyPair};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::untyped::view;
use skiff_client::{Api, chain};
use skiff_gateway_dataplane::table::{Certificate, MeshIdentity};
use skiff_util::clock::WallTimer;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use self::plan::plan_renewal;

/// The maximum number of concurrent certificate requests. Further requests wait, so that a starting
/// proxy does not overload the masters.
const MAX_CONCURRENT_REQUESTS: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The mesh certificates that one process uses. All clones share the same certificates.
#[derive(Clone, Default)]
pub struct Certificates(Arc<CertificateStore>);

#[derive(Default)]
struct CertificateStore {
    /// The identities that are in use, by SPIFFE ID.
    identities: Mutex<HashMap<String, Weak<IdentityEntry>>>,
    unstarted_renewals: Mutex<Vec<RenewalTask>>,
    wake: Notify,
}

/// A handle to the mesh identity of a ServiceAccount. The identity's certificate is renewed until
/// the last clone of the handle is dropped.
#[derive(Clone)]
pub struct Held(Arc<IdentityEntry>);

struct IdentityEntry {
    identity: Arc<MeshIdentity>,
    status_rx: watch::Receiver<CertificateStatus>,
}

#[derive(Default)]
struct CertificateStatus {
    not_after: Option<Timestamp>,
    error: Option<String>,
}

impl Certificates {
    /// Creates an empty certificate store. Certificates are requested only while [`Self::run`] is
    /// running.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a handle to the identity of a ServiceAccount, and requests its certificate if that
    /// is necessary. All pods with this ServiceAccount share one private key.
    pub fn hold(&self, namespace: &str, account: &str) -> Held {
        let id = skiff_api::mesh::spiffe_id(namespace, account);
        let mut identities = self.0.identities.lock();
        if let Some(entry) = identities.get(&id).and_then(Weak::upgrade) {
            return Held(entry);
        }
        let (status_tx, status_rx) = watch::channel(CertificateStatus::default());
        let identity = MeshIdentity::new(&id);
        let entry = Arc::new(IdentityEntry { identity: identity.clone(), status_rx });
        identities.retain(|_, entry| entry.strong_count() > 0);
        identities.insert(id, Arc::downgrade(&entry));
        let namespace = namespace.to_owned();
        let account = account.to_owned();
        self.0.unstarted_renewals.lock().push(RenewalTask {
            namespace,
            account,
            identity,
            status_tx,
        });
        self.0.wake.notify_one();
        Held(entry)
    }

    /// Obtains and renews the certificate of each identity that is in use. Never returns.
    pub async fn run(self, client: Client) {
        let request_permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
        let mut renewals = FuturesUnordered::new();
        loop {
            renewals.extend(
                self.0
                    .unstarted_renewals
                    .lock()
                    .drain(..)
                    .map(|renewal| renewal.run(&client, &request_permits)),
            );
            tokio::select! {
                () = self.0.wake.notified() => {}
                Some(()) = renewals.next() => {}
            }
        }
    }
}

impl Held {
    /// Returns the [`MeshIdentity`], which provides the TLS settings for authenticating as this
    /// ServiceAccount. The returned object stays the same when the certificate is renewed.
    pub fn identity(&self) -> &Arc<MeshIdentity> {
        &self.0.identity
    }

    /// Whether the first certificate for this identity has been issued.
    pub fn is_issued(&self) -> bool {
        self.not_after().is_some()
    }

    /// Waits until the first certificate for this identity has been issued.
    pub async fn issued(&self) {
        let mut status_rx = self.0.status_rx.clone();
        if status_rx.wait_for(|status| status.not_after.is_some()).await.is_err() {
            std::future::pending().await
        }
    }

    /// The time at which the current certificate expires, or `None` if no certificate has been
    /// issued yet.
    pub fn not_after(&self) -> Option<Timestamp> {
        self.0.status_rx.borrow().not_after
    }

    /// The reason why the last certificate request failed, or `None` if it did not fail.
    pub fn error(&self) -> Option<String> {
        self.0.status_rx.borrow().error.clone()
    }
}

struct RenewalTask {
    namespace: String,
    account: String,
    identity: Arc<MeshIdentity>,
    status_tx: watch::Sender<CertificateStatus>,
}

impl RenewalTask {
    async fn run(self, client: &Client, request_permits: &Semaphore) {
        let renew_forever = async {
            loop {
                let timer = WallTimer::start();
                timer.wait_until(self.renew(client, request_permits).await).await;
            }
        };
        tokio::select! {
            () = self.status_tx.closed() => {}
            () = renew_forever => {}
        }
    }

    /// Requests a new certificate, and retries until one is installed. Returns the time of the next
    /// renewal.
    async fn renew(&self, client: &Client, request_permits: &Semaphore) -> Timestamp {
        let identity = self.identity.id();
        let mut retry_delay = MIN_RETRY_DELAY;
        loop {
            let permit = request_permits.acquire().await;
            // Box the future of the certificate request, so that this task uses little memory
            // during the long waits between requests.
            let error =
                match timeout(REQUEST_TIMEOUT, Box::pin(self.request_certificate(client))).await {
                    Ok(Ok(next_renewal)) => return next_renewal,
                    Ok(Err(error)) => chain(&*error),
                    Err(_) => "the API server does not answer the certificate request".to_owned(),
                };
            drop(permit);
            if self.status_tx.borrow().error.as_ref() != Some(&error) {
                warn!(
                    %identity,
                    error,
                    "cannot get a certificate for a mesh identity, will try again"
                );
                self.status_tx.send_modify(|status| status.error = Some(error));
            }
            sleep(retry_delay).await;
            retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2);
        }
    }

    /// Generates a new key, has the API server sign its certificate, and installs both. Returns the
    /// time of the next renewal.
    async fn request_certificate(
        &self,
        client: &Client,
    ) -> Result<Timestamp, Box<dyn std::error::Error>> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let signing_request =
            json!({"request": CertificateParams::default().serialize_request(&key)?.pem()?});
        let response: Value =
            Api::<Value>::of_resource(client.clone(), "", "v1", "serviceaccounts", &self.namespace)
                .create_subresource(
                    "meshcertificate",
                    &self.account,
                    &PostParams::default(),
                    &signing_request,
                )
                .await?;
        let signed: SignedCertificate = view(&response).unwrap_or_default();
        let leaf = signed.certificate.as_bytes();
        let roots = signed.roots.as_bytes();
        let certificate = Certificate::from_pem(leaf, key.serialize_pem().as_bytes())?;
        let not_after = Timestamp::from_second(certificate.not_after)?;
        let lifetime = signed
            .lifetime_seconds
            .ok_or("the API server's response does not contain the certificate's lifetime")?;
        let next_renewal =
            plan_renewal(not_after, Duration::from_secs(lifetime), skiff_util::clock::now())
                .ok_or(
                    "the new certificate is not valid now; compare the clocks of this node and the \
                 masters",
                )?;
        self.identity.install(certificate, roots)?;
        self.status_tx.send_replace(CertificateStatus { not_after: Some(not_after), error: None });
        debug!(identity = %self.identity.id(), %not_after, "installed a new certificate");
        Ok(next_renewal)
    }
}

/// The API server's response to a signing request. The certificates are in PEM format.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SignedCertificate<'a> {
    certificate: &'a str,
    roots: &'a str,
    lifetime_seconds: Option<u64>,
}

#[cfg(test)]
mod tests;
