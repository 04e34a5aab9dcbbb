//! Caches the objects that decide which controller serves the target of a TrafficPolicy.
//!
//! The watches start only when the first policy needs them, so that other clusters do not pay for
//! a copy of their routes.

use std::sync::Arc;

use kube::Client;
use kube::api::DynamicObject;
use kube::runtime::watcher;
use serde_json::{Value, json};
use skiff_api::gateway::coverage::{
    Bypass, RoutingKind, RoutingObjects, SPEC_FIELDS, find_bypasses,
};
use skiff_api::gateway::{CLASS_ANNOTATION, DEFAULT_CLASS_ANNOTATION, versions};
use skiff_client::{Api, watch_any_version};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::meta::Key;

pub(super) struct RoutingCaches {
    pub(super) caches: [(RoutingKind, Cache<DynamicObject>); 7],
    needed: Notify,
}

impl RoutingCaches {
    pub(super) fn new() -> Self {
        let caches = RoutingKind::ALL.map(|kind| {
            let options = CacheOptions { strip: strip_to_references, ..CacheOptions::default() };
            (kind, Cache::new(options))
        });
        Self { caches, needed: Notify::new() }
    }

    /// Waits for the first call of [`Self::first_bypass`], and then keeps the caches up to date.
    pub(super) async fn run(&self, client: &Client, cancel: &CancellationToken) {
        self.needed.notified().await;
        let mut feeds = Vec::new();
        for (kind, cache) in &self.caches {
            let api = |version| {
                Api::of_resource(client.clone(), kind.group(), version, kind.plural(), "")
            };
            let apis = versions(kind.group(), "v1").into_iter().map(api).collect();
            let events = watch_any_version(apis, watcher::Config::default(), RECONNECT_DELAYS);
            feeds.push(cache.clone().update_cache_from_watch(
                kind.plural(),
                events,
                cancel.clone(),
            ));
        }
        futures::future::join_all(feeds).await;
    }

    /// Returns the first target of a TrafficPolicy whose requests can avoid Skiff's gateway.
    pub(super) async fn first_bypass(&self, policy: &Value) -> Option<Bypass> {
        self.needed.notify_one();
        for (_, cache) in &self.caches {
            cache.wait_until_synced().await;
        }
        find_bypasses(self, skiff_api::meta::namespace(policy), policy).into_iter().next()
    }

    fn cache_of(&self, kind: RoutingKind) -> Option<&Cache<DynamicObject>> {
        self.caches.iter().find(|(cached_kind, _)| *cached_kind == kind).map(|(_, cache)| cache)
    }
}

impl RoutingObjects for RoutingCaches {
    fn get(&self, kind: RoutingKind, namespace: &str, name: &str) -> Option<Value> {
        let object = self.cache_of(kind)?.get(&Key::new(namespace, name))?;
        Some(json!(*object))
    }

    fn ingress_classes(&self) -> Vec<Value> {
        let classes = self.cache_of(RoutingKind::IngressClass).map(Cache::all).unwrap_or_default();
        classes.into_iter().map(|class| json!(*class)).collect()
    }
}

/// Whether a change of a cached object can change the controller that serves a target.
pub(super) fn changes_references(
    old: Option<&Arc<DynamicObject>>,
    new: Option<&Arc<DynamicObject>>,
) -> bool {
    old.zip(new).is_none_or(|(old, new)| {
        old.data != new.data || old.metadata.annotations != new.metadata.annotations
    })
}

/// Reduces an object to the fields that name its class, its controller or its parents.
fn strip_to_references(object: &mut DynamicObject) {
    let spec = object.data.get("spec").and_then(Value::as_object);
    let mut spec = spec.cloned().unwrap_or_default();
    spec.retain(|field, _| SPEC_FIELDS.contains(&field.as_str()));
    object.data = json!({"spec": spec});
    object.metadata.labels = None;
    if let Some(annotations) = &mut object.metadata.annotations {
        annotations.retain(|key, _| key == CLASS_ANNOTATION || key == DEFAULT_CLASS_ANNOTATION);
    }
}
