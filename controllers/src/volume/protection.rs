//! Storage protection, which delays the deletion of objects that are in use. A claim is kept while
//! a pod uses it or while it is being cloned. A volume is kept while it is bound.
//!
//! Admission adds the protection finalizers. These controllers remove a finalizer when its object
//! is terminating and no longer in use. They also add the finalizer if it is missing.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use kube::api::ListParams;
use serde::de::DeserializeOwned;
use serde_json::json;
use skiff_api::volume::{CLAIM_PROTECTION, VOLUME_PROTECTION};

use super::prepare::plan::source_volume;
use super::{bound, volume_name, volume_phase};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error};
use crate::framework::indexes::claim_key;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

pub(crate) struct ClaimProtectionController {
    context: Context,
}

pub(crate) struct VolumeProtectionController {
    context: Context,
}

/// The change that an object's protection finalizer needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FinalizerChange {
    Keep,
    Add,
    Remove,
}

fn plan_finalizer_change(deleting: bool, protected: bool, used: bool) -> FinalizerChange {
    match (deleting, protected) {
        (false, false) => FinalizerChange::Add,
        (true, true) if !used => FinalizerChange::Remove,
        _ => FinalizerChange::Keep,
    }
}

/// Returns true if the pod uses the claim, so that the claim must not be removed.
///
/// A pod that is shut down releases the claims that it owns. These are its ephemeral claims and the
/// claims of a StatefulSet's surplus pod. Otherwise a foreground deletion of the pod would wait for
/// those claims forever.
fn pod_protects_claim(pod: &Pod, claim: &ObjectMeta) -> bool {
    let mut owners = claim.owner_references.iter().flatten();
    let is_owner = owners.any(|owner| owner.uid == meta::uid(&pod.metadata));
    // An ephemeral volume never uses a claim that has its name but another owner. So if the pod is
    // not the owner, only an explicit `claimName` counts.
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut named = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    let is_named = named.any(|source| source.claim_name == meta::name(claim));
    let may_use = if is_owner { !is_shut_down(pod) } else { is_named };
    may_use && pods::claim_keys(pod).any(|used| used == Key::of(claim))
}

/// Returns true if a terminating pod has stopped completely. Its object then exists only because of
/// finalizers. The node's agent signals this state: it sets the pod's grace period to zero when all
/// containers have exited.
fn is_shut_down(pod: &Pod) -> bool {
    meta::is_deleting(&pod.metadata) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

impl ClaimProtectionController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.claims, |_, new| {
            let claim = &new?.metadata;
            let protected = meta::has_finalizer(claim, CLAIM_PROTECTION);
            // The pass finds out whether a pod uses the claim.
            let used = false;
            let plan = plan_finalizer_change(meta::is_deleting(claim), protected, used);
            (plan != FinalizerChange::Keep).then(|| Key::of(claim))
        });
        let volumes = caches.volumes.clone();
        queue.watches(&caches.volumes, move |old, _| {
            let source = old.and_then(|volume| source_volume(volume))?;
            let source = volumes.get(&Key::new("", &source))?;
            claim_key(&source)
        });
        queue.watches(&caches.pods, |old, new| {
            let ended = old.filter(|old| {
                new.is_none_or(|new| is_shut_down(new) || new.metadata.uid != old.metadata.uid)
            });
            ended.map_or_else(Vec::new, |pod| pods::claim_keys(pod).collect())
        });
        (Arc::new(Self { context: context.clone() }), queue)
    }

    fn is_being_cloned(&self, claim: &PersistentVolumeClaim) -> bool {
        let volumes = self.context.caches.volumes.all();
        let active = volumes.iter().filter(|volume| !bound::is_volume_released(volume));
        let mut sources = active.filter_map(|volume| source_volume(volume));
        sources.any(|source| volume_name(claim) == Some(source.as_str()))
    }

    /// Returns true if a pod uses the claim. If the cache shows no such pod, the API server is
    /// asked too, because the cache may not show a new pod yet.
    async fn is_used_by_pod(&self, claim: &ObjectMeta) -> Result<bool, Error> {
        let uses = |pod: &Pod| pod_protects_claim(pod, claim);
        let namespace = meta::namespace(claim);
        if self.context.caches.pods.in_namespace(namespace).iter().any(|pod| uses(pod)) {
            return Ok(true);
        }
        let api = self.context.api_in::<Pod>(namespace);
        let live = api.list(&ListParams::default()).await;
        let live = live.with_action_context(|| format!("list pods of namespace {namespace}"))?;
        Ok(live.iter().any(uses))
    }
}

impl Controller for ClaimProtectionController {
    type Key = Key;
    const NAME: &'static str = "claim-protection";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let Some(claim) = self.context.caches.claims.get(key) else {
            return Ok(NextReconcile::OnChange);
        };
        let claim: &PersistentVolumeClaim = &claim;
        let used = meta::is_deleting(&claim.metadata)
            && (self.is_being_cloned(claim) || self.is_used_by_pod(&claim.metadata).await?);
        ensure_protection_finalizer(&self.context, claim, CLAIM_PROTECTION, used).await
    }
}

impl VolumeProtectionController {
    /// Creates the controller and its work queue, and subscribes the queue to the cache of volumes.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        queue
            .watches(&context.caches.volumes, |_, new| new.map(|volume| Key::of(&volume.metadata)));
        (Arc::new(Self { context: context.clone() }), queue)
    }
}

impl Controller for VolumeProtectionController {
    type Key = Key;
    const NAME: &'static str = "volume-protection";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let Some(volume) = self.context.caches.volumes.get(key) else {
            return Ok(NextReconcile::OnChange);
        };
        let volume: &PersistentVolume = &volume;
        let used = volume_phase(volume) == Some("Bound");
        ensure_protection_finalizer(&self.context, volume, VOLUME_PROTECTION, used).await
    }
}

async fn ensure_protection_finalizer<K: Resource<DynamicType = ()> + DeserializeOwned>(
    context: &Context,
    object: &K,
    finalizer: &str,
    used: bool,
) -> Result<NextReconcile, Error> {
    let meta = object.meta();
    let protected = meta::has_finalizer(meta, finalizer);
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    match plan_finalizer_change(meta::is_deleting(meta), protected, used) {
        FinalizerChange::Keep => return Ok(NextReconcile::OnChange),
        FinalizerChange::Add => finalizers.push(finalizer.to_owned()),
        FinalizerChange::Remove => finalizers.retain(|name| name != finalizer),
    }
    let patch = json!({"metadata": {"finalizers": finalizers}});
    context.patch(object, patch).await?;
    Ok(NextReconcile::OnChange)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn the_finalizer_of_a_deleted_object_is_removed_after_its_last_use() {
        let cases = [
            ((false, true, false), FinalizerChange::Keep),
            ((false, false, false), FinalizerChange::Add),
            ((true, true, true), FinalizerChange::Keep),
            ((true, true, false), FinalizerChange::Remove),
            ((true, false, false), FinalizerChange::Keep),
        ];
        for ((deleting, protected, used), expected) in cases {
            assert_eq!(
                plan_finalizer_change(deleting, protected, used),
                expected,
                "{deleting} {protected} {used}"
            );
        }
    }

    #[test]
    fn only_pods_on_nodes_use_claims() {
        let mut pod = testing::pod("web");
        let spec = json!({"containers": [], "volumes": [
            {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "b", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}},
            {"name": "c", "emptyDir": {}},
        ]});
        pod.spec = Some(serde_json::from_value(spec).unwrap());
        assert_eq!(pods::claim_keys(&pod).count(), 0);
        pod.spec.as_mut().unwrap().node_name = Some("n".into());
        let names: Vec<String> = pods::claim_keys(&pod).map(|key| key.name).collect();
        assert_eq!(names, ["data", "web-b"]);
        assert!(!pod_protects_claim(&pod, &testing::meta("web-b")), "it only has the name");

        pod.metadata.deletion_timestamp = Some(meta::time(meta::now()));
        let other = ObjectMeta { name: Some("data".into()), ..pod.metadata.clone() };
        let owners = vec![meta::controller_reference(&pod)];
        let owned = ObjectMeta { owner_references: Some(owners), ..other.clone() };
        for (grace, claim, is_protected) in
            [(30, &owned, true), (0, &other, true), (0, &owned, false)]
        {
            pod.metadata.deletion_grace_period_seconds = Some(grace);
            assert_eq!(
                pod_protects_claim(&pod, claim),
                is_protected,
                "{grace} {:?}",
                claim.owner_references
            );
        }
    }
}
