//! Registry of pod workers. Other modules send messages to workers through it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skiff_api::pod::{is_terminal, spec, uid};
use skiff_pod_network::PodNetwork;
use tokio::sync::Notify;

use super::inbox::Inbox;
use super::model::Disruption;
use crate::add_on::AddOn;
use crate::probe::Health;
use crate::volume::Drivers;

/// Inboxes of all workers by pod UID.
#[derive(Default)]
pub struct PodWorkers {
    pub(super) inboxes: Mutex<BTreeMap<String, Arc<Inbox>>>,
    /// Notified of pods with disk limits.
    pub(super) disk_limited_pod_changed: Notify,
    /// Locked while deciding whether a resize may start.
    pub(super) resize_lock: Mutex<()>,
    /// The drivers of the pods' volumes.
    pub(crate) drivers: Drivers,
    /// The add-ons beside NetworkPolicies; absent beside a fake network.
    pub(crate) add_ons: OnceLock<Vec<Arc<dyn AddOn>>>,
    /// See [`crate::config::ContainerOptions::allowed_unsafe_sysctls`].
    pub(crate) unsafe_sysctls: OnceLock<&'static [String]>,
    /// The pod network, once it is open.
    pub(crate) network: OnceLock<Arc<PodNetwork>>,
}

impl PodWorkers {
    pub(super) fn get(&self, uid: &str) -> Option<Arc<Inbox>> {
        self.inboxes.lock().get(uid).cloned()
    }

    /// An object that a pod refers to changed.
    pub fn objects_changed(&self, uid: &str) {
        if let Some(inbox) = self.get(uid) {
            inbox.objects();
        }
    }

    /// Makes the pod's worker call the drivers of its volumes again.
    pub(crate) fn volumes_changed(&self, uid: &str) {
        self.drivers.mark_volumes_outdated(uid);
        self.objects_changed(uid);
    }

    /// The results of a container's probes have changed.
    pub fn health(&self, uid: &str, id: &str, health: Health) {
        if let Some(inbox) = self.get(uid) {
            inbox.health(id, health);
        }
    }

    /// A pod has ended or changed its requests: pods that wait for resources check
    /// again.
    pub(super) fn retry_deferred_resizes(&self) {
        for inbox in self.inboxes.lock().values() {
            inbox.retry_deferred_resize();
        }
    }

    /// The vanished pods that may still run.
    pub(super) fn vanished_pods(&self) -> Vec<Arc<Pod>> {
        let inboxes = self.inboxes.lock();
        inboxes
            .values()
            .filter(|inbox| inbox.blocks_other_pods.load(Ordering::Relaxed))
            .filter_map(|inbox| inbox.latest_pod())
            .collect()
    }

    /// The last container of a pod that is gone has ended: those that wait for it try again.
    pub(super) fn unblock_waiting_pods(&self, stopped_pod: &Inbox) {
        let was_blocking = stopped_pod.blocks_other_pods.swap(false, Ordering::Relaxed);
        if !was_blocking {
            return;
        }
        for inbox in self.inboxes.lock().values() {
            // This message also makes a worker retry a failed set-up at once.
            inbox.objects();
        }
    }

    /// Makes every worker plan again.
    pub(crate) fn wake_all(&self) {
        for inbox in self.inboxes.lock().values() {
            inbox.wake.notify_one();
        }
    }

    /// Ends the pod for this reason.
    pub fn disrupt(&self, uid: &str, disruption: Disruption) {
        if let Some(inbox) = self.get(uid) {
            inbox.disrupt(disruption);
        }
    }

    /// Ends the pod for a critical one, which may use its resources at once.
    pub(super) fn preempt(&self, uid: &str) {
        if let Some(inbox) = self.get(uid) {
            inbox.release_resources();
            inbox.disrupt(Disruption::Preempted);
        }
    }

    /// Waits until these pods have no running containers and the API has their status,
    /// if it is available.
    pub async fn all_over(&self, uids: &[&str]) {
        let inboxes = uids.iter().filter_map(|uid| self.get(uid));
        let receivers: Vec<_> = inboxes.map(|inbox| inbox.watch_shut_down()).collect();
        for mut shut_down_rx in receivers {
            // An error means that the worker has finished, so there is nothing to wait for.
            let _ = shut_down_rx.wait_for(|has_shut_down| *has_shut_down).await;
        }
    }

    /// Waits for a new or changed pod with disk limits.
    pub async fn limited_pod_changed(&self) {
        self.disk_limited_pod_changed.notified().await;
    }

    /// The pods that have a worker.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        self.inboxes.lock().values().filter_map(|inbox| inbox.latest_pod()).collect()
    }

    /// The address that leads to a pod now. Its status is no evidence: it keeps an address that
    /// another pod may have got since.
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

    /// All pods with a worker, and whether their requested resize is allowed.
    pub(super) fn pods_with_resize_permission(&self) -> Vec<(Arc<Pod>, bool)> {
        let mut pods = Vec::new();
        for inbox in self.inboxes.lock().values() {
            let Some(pod) = inbox.latest_pod() else { continue };
            let is_resize_allowed = inbox.is_resize_allowed(&pod);
            pods.push((pod, is_resize_allowed));
        }
        pods
    }

    /// Pods whose resources are unavailable to a new pod.
    pub(super) fn pods_reserving_resources(&self, except_uid: &str) -> Vec<Arc<Pod>> {
        let inboxes = self.inboxes.lock();
        inboxes
            .iter()
            .filter(|(uid, inbox)| *uid != except_uid && !inbox.has_released_resources())
            .filter_map(|(_, inbox)| inbox.latest_pod())
            .collect()
    }

    /// Number of pods.
    pub fn len(&self) -> usize {
        self.inboxes.lock().len()
    }

    /// Whether there are no pods.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
