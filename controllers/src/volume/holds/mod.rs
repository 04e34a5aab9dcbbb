//! The controller `volume-holds`. After a restore from a backup, it keeps new pods off each volume
//! until no old pod can still be using that volume.
//!
//! A restore removes the pods that are newer than the backup from the API. These *removed pods* may
//! still be running on their nodes. The master therefore marks the volumes with the annotation
//! [`HELD_BY`] before it serves requests. Agents start no pod on a marked volume.
//!
//! The API has no record of the removed pods, so this controller asks the nodes which pods they
//! run. It uses HTTP endpoints that kubelets also serve. It removes the mark from a volume
//! that no removed pod can use. While no volume is marked, the controller is idle.
//!
//! There is no timeout, because a node that cannot reach its new master keeps running its pods.

mod plan;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::restore::{HELD_BY, Holders, is_marked, needs_hold};
use skiff_api::volume::claim_name;
use tokio::time::{Instant, timeout};
use tracing::warn;

use self::plan::{RemovedPod, plan_holders};
use super::attach::volumes_in_use;
use super::shared::boot_id;
use super::volume_name;
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::indexes::claim_key;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// After a restore, the API lacks the nodes that joined after the backup was made. The controller
/// waits this long for these nodes to register again. The time covers one heartbeat and its
/// timeout.
const NODE_REGISTRATION_WAIT: Duration = Duration::from_secs(15);
/// The time that a node gets to respond to a request.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two requests to a node that may still use a restored volume.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two requests to a node that does not respond and is not ready.
const UNREACHABLE_POLL_INTERVAL: Duration = Duration::from_secs(20);

/// After a restore from a backup, volumes are blocked because pods that the API no longer knows may
/// still use them. This controller unblocks each volume when no such pod is left. It always checks
/// all volumes together.
pub(crate) struct RestoredVolumeUnblocker {
    context: Context,
    start: Instant,
    /// The uids of the nodes that need not be asked again. Each of them has reported that none of
    /// its removed pods uses a claim. A removed pod is one that the restore removed from the API.
    cleared: Mutex<HashSet<String>>,
}

impl Controller for RestoredVolumeUnblocker {
    type Key = ();
    const NAME: &'static str = "volume-holds";

    async fn pass(&self, (): &()) -> Result<NextReconcile, Error> {
        let mut volumes = self.context.caches.volumes.all();
        volumes.retain(|volume| Holders::of(volume).is_some());
        let mut claims = self.context.caches.claims.all();
        claims.retain(|claim| is_marked(claim));
        if volumes.is_empty() && claims.is_empty() {
            self.cleared.lock().clear();
            return Ok(NextReconcile::OnChange);
        }
        if let Some(delay) = NODE_REGISTRATION_WAIT.checked_sub(self.start.elapsed()) {
            return Ok(NextReconcile::After(delay));
        }
        let nodes = self.context.caches.nodes.all();
        let responses =
            join_all(Vec::from_iter(nodes.iter().map(|node| self.fetch_removed_pods(node)))).await;
        let responses = Vec::from_iter(nodes.into_iter().zip(responses));

        let mut holding = HashSet::new();
        let mut outcome = Ok(());
        for volume in &volumes {
            let holders = plan_holders(volume, &responses);
            holding.extend(holders.0.keys().cloned());
            outcome = self.write_holders(volume, holders).await.and(outcome);
        }
        if !claims.is_empty() {
            // These claims were unbound in the backup, so it is unknown which volumes they got
            // later. Find the nodes that may still use any volume at all. `plan_holders` does that
            // if it gets a PersistentVolume without a name.
            let holders = plan_holders(&PersistentVolume::default(), &responses).0;
            for claim in &claims {
                outcome = self
                    .move_restore_annotation_to_volume(claim, !holders.is_empty())
                    .await
                    .and(outcome);
            }
            holding.extend(holders.into_keys());
        }
        let intervals = responses
            .iter()
            .filter(|(node, _)| holding.contains(meta::name(&node.metadata)))
            .map(|(node, response)| {
                if response.is_some() || is_ready(node) {
                    POLL_INTERVAL
                } else {
                    UNREACHABLE_POLL_INTERVAL
                }
            });
        outcome.map(|()| intervals.min().into())
    }
}

impl RestoredVolumeUnblocker {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<()>) {
        let queue = Queue::new();
        queue.watches(&context.caches.volumes, |old, new| {
            // Wake the controller only when a volume first gets the annotation `HELD_BY`. The
            // controller itself updates that annotation, and reacting to its own writes would make
            // it poll the nodes too often.
            let was_held = old.is_some_and(|old| Holders::of(old).is_some());
            (!was_held && Holders::of(new?).is_some()).then_some(())
        });
        queue.watches(&context.caches.claims, |_, new| is_marked(new?).then_some(()));
        queue.watches(&context.caches.nodes, |old, new| {
            let state = |node: Option<&Arc<Node>>| {
                node.filter(|node| is_non_simulated_node_with_boot_id(node))
                    .map(|node| is_ready(node))
            };
            (state(old) != state(new)).then_some(())
        });
        let start = Instant::now();
        let cleared = Mutex::default();
        (Arc::new(Self { context: context.clone(), start, cleared }), queue)
    }

    /// Asks the node for the pods that still run there although the API no longer has them. Returns
    /// `None` if the node does not respond.
    async fn fetch_removed_pods(&self, node: &Node) -> Option<Vec<RemovedPod>> {
        if !is_non_simulated_node_with_boot_id(node)
            || self.cleared.lock().contains(meta::uid(&node.metadata))
        {
            return Some(Vec::new());
        }
        let name = meta::name(&node.metadata);
        let mut running = self.list_pods_on_node(name, "runningpods/").await?;
        let api_pods = self.context.caches.pods.find_by_index_key(&pods::index_key_for_node(name));
        running
            .retain(|pod| api_pods.iter().all(|api_pod| api_pod.metadata.uid != pod.metadata.uid));
        let full_pods = if running.is_empty() {
            Vec::new()
        } else {
            self.list_pods_on_node(name, "pods").await?
        };
        let removed = running.iter().map(|pod| {
            let full_pod =
                full_pods.iter().find(|full_pod| full_pod.metadata.uid == pod.metadata.uid);
            let volumes = full_pod.and_then(|full_pod| self.bound_volume_names(full_pod));
            RemovedPod { name: Key::of(&pod.metadata).to_string(), volumes }
        });
        let removed = removed.filter(|pod| !pod.volumes.as_ref().is_some_and(Vec::is_empty));
        let removed =
            Vec::from_iter(removed.chain(self.removed_pods_still_mounted(node, &api_pods)));
        if removed.is_empty() {
            self.cleared.lock().insert(meta::uid(&node.metadata).to_owned());
        }
        Some(removed)
    }

    /// A restore removes the pods that are newer than the backup from the API. Returns the removed
    /// pods that have already terminated, but whose CSI volumes are still mounted on `node`. Such
    /// volumes may have unwritten data.
    fn removed_pods_still_mounted(&self, node: &Node, api_pods: &[Arc<Pod>]) -> Vec<RemovedPod> {
        let needed = Vec::from_iter(api_pods.iter().flat_map(|pod| pods::claim_keys(pod)));
        let mounted = volumes_in_use(node)
            .iter()
            .flat_map(|name| self.context.caches.volumes.find_by_index_key(name));
        let unneeded =
            mounted.filter(|volume| claim_key(volume).is_none_or(|key| !needed.contains(&key)));
        unneeded
            .filter_map(|volume| {
                let last = Holders::of(&volume)?.0.remove(meta::name(&node.metadata)).flatten();
                let name = last.unwrap_or_else(|| "(unknown)".to_owned());
                Some(RemovedPod { name, volumes: Some(vec![volume.metadata.name.clone()]) })
            })
            .collect()
    }

    async fn list_pods_on_node(&self, node: &str, route: &str) -> Option<Vec<Pod>> {
        let request = Request::get(format!("/api/v1/nodes/{node}/proxy/{route}"));
        let response = self.context.client.request_text(request.body(Vec::new()).ok()?);
        let list: Value =
            serde_json::from_str(&timeout(NODE_RESPONSE_TIMEOUT, response).await.ok()?.ok()?)
                .ok()?;
        let items = skiff_api::untyped::items(list.get("items")?);
        items.iter().map(|pod| skiff_codec::decode(pod).ok()).collect()
    }

    /// Returns the name of the volume that each of the pod's claims is bound to. An item is `None`
    /// if the API has no volume for that claim. The whole result is `None` if `pod` lacks its spec.
    fn bound_volume_names(&self, pod: &Pod) -> Option<Vec<Option<String>>> {
        let spec = pod.spec.as_ref().filter(|spec| !spec.containers.is_empty())?;
        let namespace = meta::namespace(&pod.metadata);
        let name = meta::name(&pod.metadata);
        let bound = |claim: String| {
            let claim = self.context.caches.claims.get(&Key::new(namespace, &claim))?;
            volume_name(&claim).map(str::to_owned)
        };
        Some(
            spec.volumes
                .iter()
                .flatten()
                .filter_map(|volume| claim_name(name, volume))
                .map(bound)
                .collect(),
        )
    }

    /// Removes the annotation `HELD_BY` from a claim that was unbound in the backup. The annotation
    /// says that pods from before the restore may still use the claim's files.
    ///
    /// If `is_held` is true, such pods may still be running. The annotation is then first put on
    /// the claim's new volume, because that volume may contain the files of those pods.
    async fn move_restore_annotation_to_volume(
        &self,
        claim: &PersistentVolumeClaim,
        is_held: bool,
    ) -> Result<(), Error> {
        if is_held {
            let key = Key::new("", volume_name(claim).unwrap_or_default());
            let Some(volume) = self.context.caches.volumes.get(&key) else { return Ok(()) };
            if needs_hold(&volume) && Holders::of(&volume).is_none() {
                self.context.patch(&*volume, patch_for_held_by_annotation(Some(""))).await?;
            }
        }
        self.context.patch(claim, patch_for_held_by_annotation(None)).await.map(drop)
    }

    async fn write_holders(
        &self,
        volume: &PersistentVolume,
        holders: Holders,
    ) -> Result<(), Error> {
        let holders = Some(holders).filter(|holders| !holders.0.is_empty());
        if Holders::of(volume) == holders {
            return Ok(());
        }
        let text = holders.as_ref().map(Holders::to_string);
        self.context.patch(volume, patch_for_held_by_annotation(text.as_deref())).await?;
        if let Some(holders) = holders {
            warn!("{}", holders.explain(meta::name(&volume.metadata)));
        }
        Ok(())
    }
}

fn patch_for_held_by_annotation(value: Option<&str>) -> Value {
    json!({"metadata": {"annotations": {HELD_BY: value}}})
}

fn is_non_simulated_node_with_boot_id(node: &Node) -> bool {
    !is_hollow(node) && boot_id(node).is_some()
}
