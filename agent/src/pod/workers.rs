//! The registry of all pod workers on this node.
//!
//! Many parts of the agent learn something about a pod: a probe fails, a ConfigMap changes, or the
//! node runs short of memory. These parts know only the pod's UID. The registry finds the inbox of
//! the pod's worker for them. It also answers questions about all pods of the node, such as which
//! pods are using resources.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skiff_api::pod::{is_terminal, spec, uid};
use skiff_network_pods::PodNetwork;
use tokio::sync::Notify;

use super::inbox::Inbox;
use super::model::Disruption;
use crate::pause::PauseGates;
use crate::probe::Health;
use crate::volume::Drivers;

/// The inboxes of all pod workers on this node, and the parts of the agent that the workers share.
#[derive(Default)]
pub(crate) struct PodWorkers {
    /// The inbox of each worker, by pod UID.
    pub(super) inboxes: Mutex<BTreeMap<String, Arc<Inbox>>>,
    /// Notified when a pod that has disk limits is added or changed.
    pub(super) disk_limited_pod_changed: Notify,
    /// A worker holds this lock while it decides whether a resize of its pod fits on the node.
    pub(super) resize_lock: Mutex<()>,
    /// The volume drivers that set up and tear down the pods' volumes.
    pub(crate) drivers: Drivers,
    /// Keeps the pauses of pods apart from the workers' other actions.
    pub(crate) pause_gates: PauseGates,
    /// The pod network. It is set as soon as the agent has opened the network.
    pub(crate) network: OnceLock<Arc<PodNetwork>>,
}

impl PodWorkers {
    /// Returns the inbox of the pod's worker, or `None` if the pod has no worker.
    pub(super) fn get(&self, uid: &str) -> Option<Arc<Inbox>> {
        self.inboxes.lock().get(uid).cloned()
    }

    /// Tells the pod's worker that one of the pod's referenced objects, such as a ConfigMap, has
    /// changed.
    pub(crate) fn objects_changed(&self, uid: &str) {
        if let Some(inbox) = self.get(uid) {
            inbox.objects();
        }
    }

    /// Marks the volumes of the pod `uid` as outdated, and wakes the pod's worker. The worker then
    /// asks the volume drivers to set up these volumes again.
    pub(crate) fn volumes_changed(&self, uid: &str) {
        self.drivers.mark_volumes_outdated(uid);
        self.objects_changed(uid);
    }

    /// Tells the pod's worker that the probe results of the container `id` have changed.
    pub(crate) fn health(&self, uid: &str, id: &str, health: Health) {
        if let Some(inbox) = self.get(uid) {
            inbox.health(id, health);
        }
    }

    /// Wakes every worker whose resize is waiting for resources. Call this when a pod has finished
    /// or has changed its resource requests.
    pub(super) fn retry_deferred_resizes(&self) {
        for inbox in self.inboxes.lock().values() {
            inbox.retry_deferred_resize();
        }
    }

    /// Returns the pods that have vanished from the API, but whose containers may still be running.
    pub(super) fn vanished_pods(&self) -> Vec<Arc<Pod>> {
        let inboxes = self.inboxes.lock();
        inboxes
            .values()
            .filter(|inbox| inbox.blocks_other_pods.load(Ordering::Relaxed))
            .filter_map(|inbox| inbox.latest_pod())
            .collect()
    }

    /// Call this when all containers of a pod have stopped. The restore of a backup may have
    /// removed that pod from the API. New pods may then be waiting for its volumes, host ports or
    /// name. In that case, every pod's worker is told to retry its set-up.
    pub(super) fn unblock_waiting_pods(&self, stopped_pod: &Inbox) {
        let was_blocking = stopped_pod.blocks_other_pods.swap(false, Ordering::Relaxed);
        if !was_blocking {
            return;
        }
        for inbox in self.inboxes.lock().values() {
            // Tell the worker that its pod's ConfigMaps or Secrets have changed. They have not, but
            // this notification also makes a worker retry a failed set-up at once.
            inbox.objects();
        }
    }

    /// Wakes every pod worker, so that each worker plans again.
    pub(crate) fn wake_all(&self) {
        for inbox in self.inboxes.lock().values() {
            inbox.wake.notify_one();
        }
    }

    /// Tells the pod's worker to stop the pod because of `disruption`, such as an eviction.
    pub(crate) fn disrupt(&self, uid: &str, disruption: Disruption) {
        if let Some(inbox) = self.get(uid) {
            inbox.disrupt(disruption);
        }
    }

    /// Stops the pod to make room for a critical pod. The critical pod may use the resources at
    /// once.
    pub(super) fn preempt(&self, uid: &str) {
        if let Some(inbox) = self.get(uid) {
            inbox.release_resources();
            inbox.disrupt(Disruption::Preempted);
        }
    }

    /// Waits until all pods in `uids` have finished stopping for a shutdown of the machine. A pod
    /// has finished when none of its containers is running and its status is written to the API. If
    /// the API server is unavailable, the status is not needed.
    pub(crate) async fn all_over(&self, uids: &[&str]) {
        let inboxes = uids.iter().filter_map(|uid| self.get(uid));
        let receivers: Vec<_> = inboxes.map(|inbox| inbox.watch_shut_down()).collect();
        for mut shut_down_rx in receivers {
            // An error means that the worker has finished, so there is nothing to wait for.
            let _ = shut_down_rx.wait_for(|has_shut_down| *has_shut_down).await;
        }
    }

    /// Waits until a pod with limits on its disk usage is added to this node or is changed. These
    /// limits are `ephemeral-storage` and the `sizeLimit` of an `emptyDir`.
    pub(crate) async fn limited_pod_changed(&self) {
        self.disk_limited_pod_changed.notified().await;
    }

    /// Returns the newest known version of every pod that has a worker.
    pub(crate) fn pods(&self) -> Vec<Arc<Pod>> {
        self.inboxes.lock().values().filter_map(|inbox| inbox.latest_pod()).collect()
    }

    /// Returns the address at which the pod with this name is reachable now.
    ///
    /// The address in the pod's status is not reliable for this purpose. The status keeps an
    /// address after the pod has released it, and another pod may have got that address since.
    pub(crate) fn pod_address(
        &self,
        namespace: &str,
        name: &str,
        node_ip: IpAddr,
    ) -> Option<IpAddr> {
        for pod in self.pods() {
            let has_name = pod.metadata.namespace.as_deref() == Some(namespace)
                && pod.metadata.name.as_deref() == Some(name);
            if has_name && let Some(address) = self.assigned_address(&pod, node_ip) {
                return Some(address);
            }
        }
        None
    }

    /// Returns the address that `pod` has now, or `None` if the pod has no address.
    fn assigned_address(&self, pod: &Pod, node_ip: IpAddr) -> Option<IpAddr> {
        // A pod in the host's network has the node's address until the pod has finished.
        if spec(pod).host_network == Some(true) {
            return if is_terminal(pod) { None } else { Some(node_ip) };
        }
        let network = self.network.get()?;
        network.addresses(uid(pod))?.iter().next()
    }

    /// Returns every pod on this node, each with a flag. The flag is true if the agent has already
    /// allowed the resize that the pod requests.
    pub(super) fn pods_with_resize_permission(&self) -> Vec<(Arc<Pod>, bool)> {
        let mut pods = Vec::new();
        for inbox in self.inboxes.lock().values() {
            let Some(pod) = inbox.latest_pod() else { continue };
            let is_resize_allowed = inbox.is_resize_allowed(&pod);
            pods.push((pod, is_resize_allowed));
        }
        pods
    }

    /// Returns the pods that have not released their resources for new pods. The pod with the UID
    /// `except_uid` is left out.
    pub(super) fn pods_reserving_resources(&self, except_uid: &str) -> Vec<Arc<Pod>> {
        let inboxes = self.inboxes.lock();
        inboxes
            .iter()
            .filter(|(uid, inbox)| *uid != except_uid && !inbox.has_released_resources())
            .filter_map(|(_, inbox)| inbox.latest_pod())
            .collect()
    }
}
