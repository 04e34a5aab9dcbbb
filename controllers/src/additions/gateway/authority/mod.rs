//! The ingress CA, which issues a certificate for every host of the gateway and renews these
//! certificates.
//!
//! The controller reads the hosts of Ingresses and listeners. It writes the CA's Secret (only
//! once), the ConfigMap with the CA's certificate, and the *shards*. The hosts' certificates are
//! distributed over several Secrets, and each of these Secrets is a shard.
//!
//! Browsers that trust this CA trust it for any name. Only the masters therefore sign, and the
//! gateway gets only the finished certificates. The CA is created when the first host or the CA's
//! ConfigMap appears, and it is never replaced.
//!
//! An account gets no certificate for a name that could belong to a site on the internet.
//!
//! A shard is deleted if it is unchanged and no route uses any of its hosts. The CA is never
//! deleted.

pub(crate) mod public_names;
mod signer;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Resource;
use kube::api::{Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::gateway::authority::{
    NAME, PUBLIC_NAMESPACE, SHARDS, entry_of, shard_name, shard_of,
};
use skiff_api::gateway::{GROUP, NAMESPACE};

use self::signer::Signer;
use super::{GatewayController, NETWORKING, users};
use crate::framework::cache::Cache;
use crate::framework::error::{ApiErrorContext, Error};
use crate::framework::events::Severity;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The controller that creates the ingress CA and issues the certificates of the gateway's hosts.
pub(crate) struct IngressCaController {
    gateways: Arc<GatewayController>,
    /// The controller waits this long after a change before it runs, so that one run handles many
    /// changes. The delay grows with the number of hosts, because each run then costs more.
    delay_ms: Arc<AtomicU64>,
    /// The uid and the refused host of each object that already got the Event `PublicHost`.
    reported: Mutex<BTreeSet<(String, String)>>,
}

impl IngressCaController {
    /// Creates the controller and its work queue. The queue has only one key, because each pass
    /// handles all hosts.
    pub(crate) fn new(gateways: &Arc<GatewayController>) -> (Arc<Self>, Queue<&'static str>) {
        let controller = Self {
            gateways: Arc::clone(gateways),
            delay_ms: Arc::default(),
            reported: Mutex::default(),
        };
        let queue = Queue::new();
        let caches = &gateways.context.caches;
        for (.., cache) in gateways.caches_with_resources() {
            controller.reconcile_when_cache_changes(&queue, cache, |old, new| {
                old.data == new.data && old.metadata.annotations == new.metadata.annotations
            });
        }
        controller.reconcile_when_cache_changes(&queue, &caches.ingress_ca, Secret::eq);
        controller.reconcile_when_cache_changes(&queue, &caches.host_certificates, Secret::eq);
        controller.reconcile_when_cache_changes(&queue, &caches.ingress_ca_map, ConfigMap::eq);
        controller.reconcile_when_cache_changes(&queue, &caches.namespaces, |old, new| {
            old.metadata.labels == new.metadata.labels
        });
        (Arc::new(controller), queue)
    }

    /// Returns the hosts that get a certificate. Records an Event for each object of an account
    /// that requests a public name.
    fn permitted_hosts(&self) -> BTreeSet<String> {
        let context = &self.gateways.context;
        let mut hosts = self.gateways.certificate_hosts();
        let objects_by_kind = [
            (NETWORKING, "Ingress", self.gateways.served_ingresses()),
            (GROUP, "Gateway", self.gateways.served_gateways()),
            (GROUP, "ListenerSet", self.gateways.listener_sets.all()),
        ];
        let mut trusted_hosts = HashSet::new();
        let mut reported = self.reported.lock();
        let reported_before = std::mem::take(&mut *reported);
        for (group, kind, objects) in &objects_by_kind {
            for object in objects {
                // A namespace that is not in the cache yet may be an account, so it is not trusted.
                let key = Key::new("", meta::namespace(&object.metadata));
                let Some(namespace) = context.caches.namespaces.get(&key) else { continue };
                let mut requested = users::certificate_hosts(object);
                if !skiff_api::account::is_account(&namespace.metadata) {
                    trusted_hosts.extend(requested);
                    continue;
                }
                let Some(host) = requested.find(|host| public_names::can_be_public(host)) else {
                    continue;
                };
                let uid_and_host = (meta::uid(&object.metadata).to_owned(), host.to_owned());
                if !reported_before.contains(&uid_and_host) {
                    let api_version = format!("{group}/v1");
                    let regarding = meta::reference_from_metadata(
                        api_version.into(),
                        (*kind).into(),
                        &object.metadata,
                    );
                    let message = format!(
                        "the ingress CA gives an account no certificate for {host}, because a site \
                         on the internet could have this name; for HTTPS, use your own TLS Secret \
                         or a name that ends in .test"
                    );
                    // This is no warning, because the object may have its own certificate.
                    context.events.record(
                        NAME,
                        &regarding,
                        Severity::Normal,
                        "PublicHost",
                        message,
                    );
                }
                reported.insert(uid_and_host);
            }
        }
        public_names::remove_untrusted(&mut hosts, &trusted_hosts);
        hosts
    }

    fn reconcile_when_cache_changes<K: Resource + Clone + Send + Sync + 'static>(
        &self,
        queue: &Queue<&'static str>,
        cache: &Cache<K>,
        is_same: fn(&K, &K) -> bool,
    ) {
        let queue = queue.clone();
        let delay_ms = Arc::clone(&self.delay_ms);
        cache.subscribe(move |old, new| {
            if old.zip(new).is_none_or(|(old, new)| !is_same(old, new)) {
                queue.add_after(NAME, Duration::from_millis(delay_ms.load(Relaxed)));
            }
        });
    }

    /// Creates the Secret if it has no `resourceVersion`. Otherwise replaces that version of the
    /// Secret.
    async fn create_or_replace_secret(&self, secret: &Secret) -> Result<(), Error> {
        let name = meta::name(&secret.metadata);
        let params = PostParams::default();
        let api = self.gateways.context.api_in::<Secret>(NAMESPACE);
        let written = match secret.metadata.resource_version {
            Some(_) => api.replace(name, &params, secret).await,
            None => api.create(&params, secret).await,
        };
        written.map(drop).with_action_context(|| format!("write secret {NAMESPACE}/{name}"))
    }

    async fn ensure_ca_config_map(
        &self,
        observed: Option<&ConfigMap>,
        pem: &str,
    ) -> Result<(), Error> {
        if observed
            .and_then(|map| map.data.as_ref()?.get("ca.crt"))
            .is_some_and(|published| published == pem)
        {
            return Ok(());
        }
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": {"ca.crt": pem}});
        let api = self.gateways.untyped_api("", "v1", "configmaps", PUBLIC_NAMESPACE);
        let applied = api.patch(NAME, &PatchParams::apply(NAME).force(), &Patch::Apply(&map)).await;
        applied
            .map(drop)
            .with_action_context(|| format!("apply config map {PUBLIC_NAMESPACE}/{NAME}"))
    }

    /// Creates, updates or deletes the shard (Secret) `name`, so that it contains the certificates
    /// of `hosts`. Returns the time until the next renewal, or `None` if there are no hosts.
    async fn ensure_host_certificates_secret(
        &self,
        ca: &Secret,
        signer: &Signer,
        name: &str,
        hosts: &BTreeSet<String>,
    ) -> Result<Option<Duration>, Error> {
        let caches = &self.gateways.context.caches;
        let observed = caches.host_certificates.get(&Key::new(NAMESPACE, name));
        if hosts.is_empty() {
            let Some(observed) = observed else { return Ok(None) };
            let deleted =
                self.gateways.context.delete(&*observed, meta::same_version_preconditions).await;
            deleted.with_action_context(|| format!("delete secret {NAMESPACE}/{name}"))?;
            return Ok(None);
        }
        let (desired, renewal) = signer
            .plan_host_certificates_secret(
                name,
                hosts,
                observed.as_deref(),
                skiff_util::clock::now(),
            )
            .map_err(signing_error)?;
        let has_certificate =
            |host: &str| desired.data.iter().any(|entries| entries.contains_key(&entry_of(host)));
        if let Some(host) = hosts.iter().find(|host| !has_certificate(host.as_str())) {
            let message = format!(
                "the ingress CA has no room for more certificates, so hosts such as {host} get \
                 none; give these hosts their own TLS Secrets"
            );
            self.record_warning(ca, "TooManyHosts", message);
        }
        if observed.is_none_or(|observed| observed.data != desired.data) {
            self.create_or_replace_secret(&desired).await?;
        }
        Ok(Some(renewal))
    }

    fn record_warning(&self, about: &Secret, reason: &'static str, message: String) {
        self.gateways.context.record_event(NAME, about, Severity::Warning, reason, message);
    }
}

impl Controller for IngressCaController {
    type Key = &'static str;
    const NAME: &'static str = "ingress-ca";

    async fn pass(&self, _: &&'static str) -> Result<NextReconcile, Error> {
        self.gateways.wait_for_caches().await;
        let caches = &self.gateways.context.caches;
        caches.namespaces.wait_until_synced().await;
        let hosts = self.permitted_hosts();
        // Choose how long the controller waits after the next change: the more work one run takes,
        // the longer it waits. Ingresses are counted in addition to hosts. An Ingress that a
        // wildcard certificate covers adds no host, but each run must still read it.
        let delay_ms = hosts.len() * 2 + self.gateways.ingresses.all().len() / 5;
        self.delay_ms.store(delay_ms.min(5000) as u64, Relaxed);
        let published = caches.ingress_ca_map.get(&Key::new(PUBLIC_NAMESPACE, NAME));
        let Some(secret) = caches.ingress_ca.get(&Key::new(NAMESPACE, NAME)) else {
            if !hosts.is_empty() || published.is_some() {
                self.create_or_replace_secret(
                    &signer::generate_ca_secret(skiff_util::clock::now()).map_err(signing_error)?,
                )
                .await?;
            }
            return Ok(NextReconcile::OnChange);
        };
        let signer = Signer::from_secret(&secret, skiff_util::clock::now()).map_err(|why| {
            let message = format!(
                "secret {NAMESPACE}/{NAME}: {why}; correct the Secret, or delete it to get \
                 a new CA"
            );
            self.record_warning(&secret, "InvalidCA", message.clone());
            Error::Invalid(message)
        })?;
        let mut shards = vec![BTreeSet::new(); usize::from(SHARDS)];
        for host in hosts {
            shards[usize::from(shard_of(&host))].insert(host);
        }
        // Write the CA's ConfigMap, and then each Secret with host certificates. If one write
        // fails, continue with the others, and return the error at the end.
        let mut ensured = self.ensure_ca_config_map(published.as_deref(), &signer.root).await;
        let mut renewals = Vec::<Duration>::new();
        for (shard, hosts) in (0..SHARDS).zip(&shards) {
            let renewal = self
                .ensure_host_certificates_secret(&secret, &signer, &shard_name(shard), hosts)
                .await;
            ensured = ensured.and(renewal.map(|renewal| renewals.extend(renewal)));
        }
        ensured.map(|()| renewals.into_iter().min().into())
    }
}

fn signing_error(error: rcgen::Error) -> Error {
    Error::Invalid(format!("the ingress CA cannot sign a certificate: {error}"))
}
