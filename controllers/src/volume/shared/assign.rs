//! Shared volume controller, which tells each agent which shared volumes it must export or mount.
//!
//! The controller reads volumes, claims, pods and nodes. If a pod runs on another machine than its
//! volume, three requests are needed. First, the pod's node blocks its pods' direct access to the
//! NFS server. Then the volume's home node exports the volume to that node. Finally, the pod's node
//! learns the path. Each response queues the next request.
//!
//! An export must be kept until the volume is unmounted. Without the export, an NFS client cannot
//! return its locks and delegations, and the server then denies other nodes access to those files.
//!
//! Before its first request to a node, the controller writes its own id to the Node's annotation
//! [`SENDER`]. An agent may remove this annotation to find out whether the controller still runs.
//! The controller then writes it again.
//!
//! The agents' responses are kept only in memory. Each agent stores its assignment, so that mounts
//! and exports do not depend on the control plane.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::reasons;
use skiff_api::restore::Holders;
use skiff_api::shared_volume::{Access, Assignment, Client, SENDER};
use skiff_api::volume::{
    SELECTED_NODE, SHARED_PROVISIONER, WAIT_FOR_CONSUMER, class_of_claim, home, is_bound_to,
    is_shared,
};
use skiff_api::volume_transfer::Transfer;
use tracing::warn;

use super::AgentError;
use super::plan::{
    AgentOutcome, AgentResponse, AgentResponses, VolumeWithNodes, boot_id, plan_exports_and_mounts,
    primary_address,
};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::events::Severity::Warning;
use crate::framework::indexes::{claim_key, index_key_for_claim_ref};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::volume::{local, volume_name};

/// The controller tells each agent which shared volumes to export or mount. If that fails, it tries
/// again after this delay. A timer is needed because no watch event reports that somebody has
/// installed a missing NFS server.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The time that a node gets to unmount a shared volume. It applies after a pod has terminated by
/// itself or was deleted by force. In these cases, the pod object never shows when the unmount is
/// done, so the controller waits for a fixed time.
const UNMOUNT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A claim that may still be mounted on a node, because its pod has just terminated by itself or
/// was deleted by force.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PendingUnmount {
    claim: Key,
    node: String,
    pod_uid: Option<String>,
}

/// An item in the work queue of the shared volume controller. It says what has changed, or which
/// node must be updated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum SharedVolumeTask {
    /// The set of NFS servers may have changed. Every node must be told again which shared volumes
    /// to export or mount.
    All,
    /// The pods that use this claim have changed.
    Claim(Key),
    Node(String),
    /// The grace period for this unmount has expired.
    UnmountGraceExpired(PendingUnmount),
}

/// The controller that tells each agent which shared volumes it must export or mount.
pub(crate) struct SharedVolumeController {
    context: Context,
    /// The random id of this controller instance, which it writes to the Nodes' annotation
    /// [`SENDER`].
    id: String,
    queue: Queue<SharedVolumeTask>,
    responses: Mutex<AgentResponses>,
    pending_unmounts: Arc<Mutex<HashSet<PendingUnmount>>>,
}

/// Returns the claims whose volumes the pod's node must still be able to access.
///
/// When a pod is deleted, its agent first reports that the pod has terminated. The agent then
/// unmounts the volumes, and finally sets the pod's grace period to zero. So a deleted pod needs
/// its claims until its grace period is zero.
fn claims_needed_by(pod: &Pod) -> Vec<Key> {
    let is_needed = !pods::is_terminal(pod) || pod.metadata.deletion_grace_period_seconds > Some(0);
    pods::claim_keys(pod).filter(|_| is_needed).collect()
}

/// Returns the claims that may still be mounted, although the pod no longer needs them after its
/// change from `old` to `new`.
fn plan_unmounts_after_pod_change(
    old: Option<&Arc<Pod>>,
    new: Option<&Arc<Pod>>,
) -> Vec<PendingUnmount> {
    let is_over = new.is_none_or(|pod| claims_needed_by(pod).is_empty());
    let Some(pod) = old.filter(|pod| is_over && !pods::is_terminal(pod)) else { return Vec::new() };
    let node = pods::node_name(pod);
    let uid = &pod.metadata.uid;
    let pending_unmount =
        |claim| PendingUnmount { claim, node: node.to_owned(), pod_uid: uid.clone() };
    pods::claim_keys(pod).map(pending_unmount).collect()
}

/// After a restore, pods from before the restore may still use a volume. An annotation of the
/// volume lists their nodes. If a node has just left that list, its pod has terminated, but the
/// volume may still be mounted there. Returns a pending unmount for each such node.
fn plan_unmounts_of_pods_from_before_restore(
    old: &PersistentVolume,
    new: &PersistentVolume,
) -> Vec<PendingUnmount> {
    let [before, now] = [old, new].map(|volume| Holders::of(volume).unwrap_or_default().0);
    let ended = before.into_iter().filter(|(node, pod)| pod.is_some() && !now.contains_key(node));
    ended
        .filter_map(|(node, _)| {
            Some(PendingUnmount { claim: claim_key(new)?, node, pod_uid: None })
        })
        .collect()
}

/// Returns a node's readiness, address and boot id. If one of them changes, the controller must
/// compute again which shared volumes the nodes export or mount.
fn node_assignment_inputs(node: &Arc<Node>) -> (bool, Option<IpAddr>, Option<&str>) {
    (is_ready(node), primary_address(node), boot_id(node))
}

impl SharedVolumeController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<SharedVolumeTask>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let pending_unmounts: Arc<Mutex<HashSet<PendingUnmount>>> = Arc::default();
        let noted = pending_unmounts.clone();
        let timers = queue.clone();
        let start_grace_period = move |unmount: PendingUnmount| {
            noted.lock().insert(unmount.clone());
            timers.add_after(SharedVolumeTask::UnmountGraceExpired(unmount), UNMOUNT_GRACE_PERIOD);
        };
        let start_grace_period_for_volume = start_grace_period.clone();
        queue.watches(&caches.volumes, move |old, new| {
            if let Some((old, new)) = old.zip(new) {
                plan_unmounts_of_pods_from_before_restore(old, new)
                    .into_iter()
                    .for_each(&start_grace_period_for_volume);
            }
            old.into_iter()
                .chain(new)
                .any(|volume| is_shared(volume))
                .then_some(SharedVolumeTask::All)
        });
        queue.watches(&caches.nodes, |old, new| {
            let has_sender = |node: &Arc<Node>| meta::annotation(&node.metadata, SENDER).is_some();
            let lost_sender = new.filter(|node| old.is_some_and(has_sender) && !has_sender(node));
            let node_task = lost_sender
                .map(|node| SharedVolumeTask::Node(meta::name(&node.metadata).to_owned()));
            (old.map(node_assignment_inputs) != new.map(node_assignment_inputs))
                .then_some(SharedVolumeTask::All)
                .or(node_task)
        });
        queue.watches(&caches.claims, |_, new| {
            let unbound = new.filter(|claim| volume_name(claim).is_none());
            unbound.map(|claim| SharedVolumeTask::Claim(Key::of(&claim.metadata)))
        });
        queue.watches(&caches.pods, move |old, new| {
            plan_unmounts_after_pod_change(old, new).into_iter().for_each(&start_grace_period);
            let [old, new] =
                [old, new].map(|pod| Some((pods::node_name(pod?), claims_needed_by(pod?))));
            let changed = if old == new { [None, None] } else { [old, new] };
            Vec::from_iter(
                changed
                    .into_iter()
                    .flatten()
                    .flat_map(|(_, claims)| claims)
                    .map(SharedVolumeTask::Claim),
            )
        });
        let context = context.clone();
        let responses = Mutex::default();
        let id = uuid::Uuid::new_v4().to_string();
        (Arc::new(Self { context, id, queue: queue.clone(), responses, pending_unmounts }), queue)
    }

    /// Returns the nodes that are real machines (not hollow nodes) and have reported their boot id.
    fn non_simulated_nodes(&self) -> Vec<Arc<Node>> {
        let mut nodes = self.context.caches.nodes.all();
        nodes.retain(|node| !is_hollow(node) && boot_id(node).is_some());
        nodes
    }

    fn pods_needing_claim(&self, claim: Option<Key>) -> Vec<Arc<Pod>> {
        let Some(claim) = claim else { return Vec::new() };
        let mut pods = self
            .context
            .caches
            .pods
            .find_by_index_key(&pods::index_key_for_pods_using_claim(&claim));
        pods.retain(|pod| claims_needed_by(pod).contains(&claim));
        pods
    }

    /// Returns the key of the volume's currently bound claim. The name in `claimRef` is not enough.
    /// A retained volume still refers to its deleted claim, and a new claim may have the same name.
    fn bound_claim_key(&self, volume: &PersistentVolume) -> Option<Key> {
        let claims = &self.context.caches.claims;
        claim_key(volume)
            .filter(|key| claims.get(key).is_some_and(|claim| is_bound_to(volume, &claim)))
    }

    /// Returns the shared volumes among `volumes`, each with the nodes that use it or may still use
    /// it.
    fn shared_volumes_with_nodes(
        &self,
        volumes: Vec<Arc<PersistentVolume>>,
    ) -> Vec<VolumeWithNodes> {
        let with_users = |volume: Arc<PersistentVolume>| {
            let claim = self.bound_claim_key(&volume);
            let pods = self.pods_needing_claim(claim.clone());
            // After a pod has ended, its node normally keeps access for a short time, so that it
            // can unmount the volume. Do not allow that if the volume is being moved to another
            // node, because late writes would be lost.
            let claim = claim.filter(|_| Transfer::of(&volume).is_none());
            let pending_unmounts = self.pending_unmounts.lock();
            let late =
                pending_unmounts.iter().filter(|unmount| Some(&unmount.claim) == claim.as_ref());
            let holders = Holders::of(&volume).unwrap_or_default().0.into_keys();
            let users = pods.iter().map(|pod| pods::node_name(pod).to_owned());
            let users =
                users.chain(late.map(|unmount| unmount.node.clone())).chain(holders).collect();
            (volume, users)
        };
        volumes.into_iter().filter(|volume| is_shared(volume)).map(with_users).collect()
    }

    /// Adds all nodes that are involved with a shared volume to the work queue. These are the node
    /// that stores the volume's files, and the nodes that use the volume or used it until now.
    fn queue_nodes_of_volume(&self, (volume, users): &VolumeWithNodes) {
        let responses = self.responses.lock();
        let reported = home(volume).and_then(|home| {
            responses.get(home)?.as_ref().ok()?.report.get(meta::name(&volume.metadata))
        });
        let clients = users.iter().chain(reported.into_iter().flat_map(|reported| reported.keys()));
        let nodes = clients.map(String::as_str).chain(home(volume));
        nodes.for_each(|node| self.queue.add(SharedVolumeTask::Node(node.to_owned())));
    }

    /// Selects the node that will store the files of a claim's shared volume. With
    /// `WaitForFirstConsumer`, the scheduler normally does that. This function is needed if the
    /// claim's pod bypasses the scheduler with `nodeName`.
    async fn select_node_to_store_volume(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), Error> {
        let class = Key::new("", class_of_claim(claim).unwrap_or_default());
        let Some(class) = self.context.caches.storage_classes.get(&class) else { return Ok(()) };
        if class.provisioner != SHARED_PROVISIONER
            || class.volume_binding_mode.as_deref() != Some(WAIT_FOR_CONSUMER)
            || volume_name(claim).or(meta::annotation(&claim.metadata, SELECTED_NODE)).is_some()
        {
            return Ok(());
        }
        let pods = self.pods_needing_claim(Some(Key::of(&claim.metadata)));
        let selected = self.non_simulated_nodes().into_iter().find(|node| {
            pods.iter().any(|pod| pods::node_name(pod) == meta::name(&node.metadata))
                && local::class_allows_node(&class, node)
        });
        let Some(node) = selected else { return Ok(()) };
        let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node.metadata.name}}});
        self.context.patch(claim, patch).await.map(drop)
    }

    async fn assign_volumes_to_node(&self, name: &str) -> NextReconcile {
        let nodes = self.non_simulated_nodes();
        let node = nodes.iter().find(|node| meta::name(&node.metadata) == name);
        let Some(node) = node.filter(|node| is_ready(node)) else { return NextReconcile::OnChange };
        let volumes = self.shared_volumes_with_nodes(self.context.caches.volumes.all());
        // After a restore, leave all exports unchanged until it is known which nodes use the
        // volumes.
        let has_unknown_users = volumes
            .iter()
            .any(|(volume, _)| Holders::of(volume).is_some_and(|holders| holders.0.is_empty()));
        if has_unknown_users {
            return NextReconcile::OnChange;
        }
        let mut desired = plan_exports_and_mounts(node, &nodes, &volumes, &self.responses.lock());
        self.restrict_new_exports_to_pod_nodes(&mut desired);
        let response = self
            .send_exports_and_mounts_to_agent(node, desired)
            .await
            .map_err(|error| error.to_string());
        let before = self.responses.lock().insert(name.to_owned(), response.clone());
        if before.as_ref() != Some(&response) {
            let involves_node =
                |usage: &&VolumeWithNodes| home(&usage.0) == Some(name) || usage.1.contains(name);
            for usage in volumes.iter().filter(involves_node) {
                self.queue_nodes_of_volume(usage);
                self.warn_pods(name, &usage.0, before.as_ref(), &response);
            }
            if let Err(why) = &response {
                warn!(node = name, why, "cannot assign shared volumes to the node");
            }
        }
        let is_done = response.is_ok_and(|response| {
            let mut accesses = response.report.values().flat_map(|clients| clients.values());
            !accesses.any(|access| matches!(access, Access::Refused(_)))
        });
        if is_done { NextReconcile::OnChange } else { NextReconcile::After(RETRY_DELAY) }
    }

    /// Restricts new NFS access in `desired`. A node gets new access to a volume only if the API
    /// shows a pod on that node that needs the volume.
    ///
    /// Any other node may keep the access that it already has. But it cannot gain access only by
    /// claiming that it uses the volume.
    fn restrict_new_exports_to_pod_nodes(&self, desired: &mut Assignment) {
        for held in desired.held.values_mut() {
            let pods = self.pods_needing_claim(self.bound_claim_key(&held.volume));
            for (node, client) in &mut held.clients {
                if let Client::Guarded(ip) = *client
                    && pods.iter().all(|pod| pods::node_name(pod) != node)
                {
                    *client = Client::Unconfirmed(ip);
                }
            }
        }
    }

    async fn send_exports_and_mounts_to_agent(
        &self,
        object: &Node,
        desired: Assignment,
    ) -> Result<AgentResponse, AgentError> {
        let client = &self.context.client;
        let node = meta::name(&object.metadata);
        let id = &self.id;
        if meta::annotation(&object.metadata, SENDER) != Some(id.as_str()) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {SENDER: id}}}));
            let nodes = self.context.api::<Node>();
            let annotated = nodes.patch(node, &PatchParams::default(), &patch).await;
            annotated.map_err(|error| AgentError::Annotation(node.into(), error))?;
        }
        let route = format!("sharedVolumes?sender={id}");
        let text = super::put_to_agent(client, node, &route, json!(desired)).await?;
        let report =
            serde_json::from_str(&text).map_err(|error| AgentError::Report(node.into(), error))?;
        Ok(AgentResponse { blocked_servers: desired.servers, report })
    }

    /// Records a warning Event for the pods on `node` that use `volume`. This is done only for a
    /// problem that the node's agent does not report itself. `response` is the result of the latest
    /// request to that agent, and `before` is the result of the previous request.
    fn warn_pods(
        &self,
        node: &str,
        volume: &PersistentVolume,
        before: Option<&AgentOutcome>,
        response: &AgentOutcome,
    ) {
        let name = meta::name(&volume.metadata);
        let access =
            |response: &AgentOutcome| response.as_ref().ok()?.report.get(name)?.get(node).cloned();
        let (reason, message) = match (response, before.and_then(access), access(response)) {
            (Err(why), ..) => (reasons::FAILED_MOUNT, format!("shared volume {name}: {why}")),
            (_, Some(Access::Directory(_)), Some(Access::Nfs(..) | Access::Refused(_))) => {
                let message = format!(
                    "this pod mounts volume {name} as a directory, but newer pods mount it over \
                     NFS, so flock() does not lock between them; if the pod needs such locks, \
                     create the pod again"
                );
                ("LocksNotShared", message)
            }
            _ => return,
        };
        for pod in self.pods_needing_claim(claim_key(volume)) {
            if pods::node_name(&pod) == node && (response.is_ok() || !pods::is_ready(&pod)) {
                self.context.record_event(
                    SHARED_PROVISIONER,
                    &*pod,
                    Warning,
                    reason,
                    message.clone(),
                );
            }
        }
    }
}

impl Controller for SharedVolumeController {
    type Key = SharedVolumeTask;
    const NAME: &'static str = "shared-volumes";

    async fn pass(&self, task: &SharedVolumeTask) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        match task {
            SharedVolumeTask::Node(name) => return Ok(self.assign_volumes_to_node(name).await),
            SharedVolumeTask::Claim(key) => {
                let volumes = self.shared_volumes_with_nodes(
                    caches.volumes.find_by_index_key(&index_key_for_claim_ref(key)),
                );
                volumes.iter().for_each(|usage| self.queue_nodes_of_volume(usage));
                if let Some(claim) = caches.claims.get(key) {
                    self.select_node_to_store_volume(&claim).await?;
                }
            }
            SharedVolumeTask::UnmountGraceExpired(unmount) => {
                self.pending_unmounts.lock().remove(unmount);
                self.queue.add(SharedVolumeTask::Claim(unmount.claim.clone()));
            }
            SharedVolumeTask::All => {
                let was_used = !self.responses.lock().is_empty();
                if was_used || caches.volumes.all().iter().any(|volume| is_shared(volume)) {
                    self.responses
                        .lock()
                        .retain(|node, _| caches.nodes.get(&Key::new("", node)).is_some());
                    for node in self.non_simulated_nodes() {
                        self.queue
                            .add(SharedVolumeTask::Node(meta::name(&node.metadata).to_owned()));
                    }
                }
            }
        }
        Ok(NextReconcile::OnChange)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;

    #[test]
    fn an_export_outlasts_the_mount() {
        let pod = |(phase, grace): (&str, Option<i64>)| -> Arc<Pod> {
            let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
            Arc::new(typed(json!({
                "metadata": {"deletionGracePeriodSeconds": grace},
                "spec": {"nodeName": "n", "containers": [], "volumes": [volume]},
                "status": {"phase": phase},
            })))
        };
        let running = ("Running", None);
        let stopped = ("Failed", Some(30));
        for (old, new, needed, leaving) in [
            (running, Some(running), 1, 0),
            (running, Some(stopped), 1, 0),
            (stopped, Some(("Failed", Some(0))), 0, 0),
            (stopped, None, 0, 0),
            (running, Some(("Succeeded", None)), 0, 1),
            (running, None, 0, 1),
        ] {
            let before = pod(old);
            let after = new.map(pod);
            assert_eq!(
                plan_unmounts_after_pod_change(Some(&before), after.as_ref()).len(),
                leaving,
                "{old:?} {new:?}"
            );
            assert_eq!(after.map_or(0, |pod| claims_needed_by(&pod).len()), needed, "{new:?}");
        }
    }
}
