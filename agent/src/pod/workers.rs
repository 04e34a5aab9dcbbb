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
    pub(super) limited: Notify,
    /// Locked while deciding whether a resize may start.
    pub(super) resizing: Mutex<()>,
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
        self.drivers.outdate(uid);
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
    pub(super) fn room_changed(&self) {
        for inbox in self.inboxes.lock().values() {
            inbox.room_changed();
        }
    }

    /// The vanished pods that may still run.
    pub(super) fn vanished(&self) -> Vec<Arc<Pod>> {
        let inboxes = self.inboxes.lock();
        let holding = inboxes.values().filter(|inbox| inbox.holds_others.load(Ordering::Relaxed));
        holding.filter_map(|inbox| inbox.latest()).collect()
    }

    /// The last container of a pod that is gone has ended: those that wait for it try again.
    pub(super) fn stopped(&self, own: &Inbox) {
        if own.holds_others.swap(false, Ordering::Relaxed) {
            self.inboxes.lock().values().for_each(|inbox| inbox.objects());
        }
    }

    /// Makes every worker plan again.
    pub(crate) fn wake_all(&self) {
        self.inboxes.lock().values().for_each(|inbox| inbox.wake.notify_one());
    }

    /// Ends the pod for this reason.
    pub fn disrupt(&self, uid: &str, why: Disruption) {
        if let Some(inbox) = self.get(uid) {
            inbox.disrupt(why);
        }
    }

    /// Ends the pod for a critical one, which may use its resources at once.
    pub(super) fn preempt(&self, uid: &str) {
        if let Some(inbox) = self.get(uid) {
            inbox.leave_room();
            inbox.disrupt(Disruption::Preempted);
        }
    }

    /// Waits until these pods have no running containers and the API has their status,
    /// if it is available.
    pub async fn all_over(&self, uids: &[&str]) {
        let inboxes = uids.iter().filter_map(|uid| self.get(uid));
        let waits: Vec<_> = inboxes.map(|inbox| inbox.over()).collect();
        for mut over in waits {
            // An error means that the worker has finished.
            let _ = over.wait_for(|over| *over).await;
        }
    }

    /// Waits for a new or changed pod with disk limits.
    pub async fn limited_pod_changed(&self) {
        self.limited.notified().await;
    }

    /// The pods that have a worker.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        self.inboxes.lock().values().filter_map(|inbox| inbox.latest()).collect()
    }

    /// The address that leads to a pod now. Its status is no evidence: it keeps an address that
    /// another pod may have got since.
    pub(crate) fn address(&self, namespace: &str, name: &str, node_ip: IpAddr) -> Option<IpAddr> {
        let mut named = self.pods().into_iter().filter(|pod| {
            pod.metadata.namespace.as_deref() == Some(namespace)
                && pod.metadata.name.as_deref() == Some(name)
        });
        named.find_map(|pod| match spec(&pod).host_network {
            Some(true) => (!is_terminal(&pod)).then_some(node_ip),
            _ => self.network.get()?.addresses(uid(&pod))?.iter().next(),
        })
    }

    /// All pods with a worker, and whether their requested resize is allowed.
    pub(super) fn pods_and_resizes(&self) -> Vec<(Arc<Pod>, bool)> {
        let inboxes = self.inboxes.lock();
        let pods = inboxes.values().filter_map(|inbox| Some((inbox, inbox.latest()?)));
        pods.map(|(inbox, pod)| (pod.clone(), inbox.resizes(&pod))).collect()
    }

    /// Pods whose resources are unavailable to a new pod.
    pub(super) fn with_room(&self, other_than: &str) -> Vec<Arc<Pod>> {
        let inboxes = self.inboxes.lock();
        let stay = inboxes.iter().filter(|(uid, one)| *uid != other_than && !one.leaves_room());
        stay.filter_map(|(_, inbox)| inbox.latest()).collect()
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
