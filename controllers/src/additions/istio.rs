//! Tells the mesh's controllers which of Istio's kinds Skiff translates. A label on a kind's CRD
//! decides this, because the same CRD could also belong to a real installation of Istio.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use kube::Client;
use kube::api::DynamicObject;
use kube::runtime::watcher;
use serde_json::Value;
use skiff_api::conditions;
use skiff_api::mesh::ISTIO_LABEL;
use skiff_client::Api;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::meta;

/// The Istio CRDs whose objects the mesh obeys. A clone refers to the same data.
#[derive(Clone)]
pub(crate) struct TranslatedKinds {
    /// The labelled CRDs. Their `data` says only whether they are established.
    pub(super) definitions: Cache<DynamicObject>,
    /// The names of the labelled CRDs that are established.
    served_tx: watch::Sender<BTreeSet<String>>,
}

impl TranslatedKinds {
    pub(crate) fn new() -> Self {
        let definitions =
            Cache::new(CacheOptions { strip: strip_schema, ..CacheOptions::default() });
        let served_tx = watch::Sender::<BTreeSet<String>>::default();
        let names_tx = served_tx.clone();
        definitions.subscribe(move |old, new| {
            let Some(definition) = new.or(old) else { return };
            let name = meta::name(&definition.metadata);
            let is_served = new.is_some_and(|definition| definition.data == true);
            names_tx.send_if_modified(|names| match is_served {
                true => names.insert(name.to_owned()),
                false => names.remove(name),
            });
        });
        Self { definitions, served_tx }
    }

    /// Returns a future that keeps the list of CRDs up to date, until `cancel` is cancelled.
    pub(super) fn run(&self, client: Client, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        const PLURAL: &str = "customresourcedefinitions";
        let api = Api::of_resource(client, "apiextensions.k8s.io", "v1", PLURAL, "");
        let config =
            watcher::Config::default().labels(&format!("{}={}", ISTIO_LABEL.0, ISTIO_LABEL.1));
        let events = skiff_client::watch(api, config, RECONNECT_DELAYS);
        self.definitions.clone().update_cache_from_watch(PLURAL, events, cancel)
    }

    /// Whether Skiff translates any kind.
    pub(super) fn has_any(&self) -> bool {
        !self.served_tx.borrow().is_empty()
    }

    /// Whether Skiff translates the kind of the CRD `name`.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.served_tx.borrow().contains(name)
    }

    /// Waits until [`Self::contains`] returns true for the CRD `name`.
    pub(super) async fn wait_until_added(&self, name: &str) {
        // Waiting fails only if the sender is dropped, which cannot happen while `self` exists.
        let mut served_rx = self.served_tx.subscribe();
        let _ = served_rx.wait_for(|names| names.contains(name)).await;
    }

    /// Waits until [`Self::contains`] returns false for the CRD `name`.
    pub(super) async fn wait_until_removed(&self, name: &str) {
        let mut served_rx = self.served_tx.subscribe();
        let _ = served_rx.wait_for(|names| !names.contains(name)).await;
    }
}

fn strip_schema(definition: &mut DynamicObject) {
    let status = definition.data.get("status").unwrap_or(&Value::Null);
    definition.data = conditions::is_true(conditions::of(status), "Established").into();
    definition.metadata.annotations = None;
}
