//! The inbox of a pod's worker, which is the task that manages the pod. The rest of the agent sends
//! messages to the worker through this inbox.
//!
//! Senders never wait for a busy worker. The inbox cannot overflow, because it keeps only the
//! newest message of each kind. That is enough, because the worker acts only on the current state.
//!
//! Other tasks also read the pod's state from the inbox, such as whether the pod still needs its
//! CPU and memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::model::Disruption;
use crate::probe::Health;
use crate::publish::publish_if_changed;
use crate::runtime::Container;

/// The unread messages for the task that manages one pod. The inbox also contains the state that
/// this task shares with other tasks, such as the newest version of the Pod.
#[derive(Default)]
pub(crate) struct Inbox {
    /// The messages that the worker has not read yet.
    messages: Mutex<UnreadWorkerMessages>,
    /// Wakes the worker, so that it reads the messages and plans again.
    pub(super) wake: Notify,
    /// The newest known version of the pod. Other tasks read it to list the pods of the node.
    latest_pod: Mutex<Option<Arc<Pod>>>,
    /// Says whether the pod still reserves its CPU and memory on the node. Also says whether a
    /// resize of the pod is waiting or allowed.
    resources: ResourceFlags,
    /// Whether the pod was deleted from the API, in which case the worker removes it from the node.
    is_gone: AtomicBool,
    /// Whether new pods may have to wait until this pod has stopped. The restore of a backup can
    /// remove the pod from the API (see [`super::vanished`]) while its containers may still be
    /// running. This flag is then true, because a new pod could conflict with these containers.
    pub(super) blocks_other_pods: AtomicBool,
    /// Announces whether the pod has stopped because its machine is shutting down.
    shut_down_tx: watch::Sender<bool>,
}

/// The state of a pod's claim on the node's CPU and memory. The agent reads it to decide whether
/// there is room for a new pod, or for the resize of a pod.
#[derive(Default)]
struct ResourceFlags {
    /// Whether new pods may already use the resources of this pod.
    are_released: AtomicBool,
    /// Whether a resize of this pod is waiting until other pods free some resources.
    is_resize_deferred: AtomicBool,
    /// The pod's `metadata.generation` when a resize was last allowed.
    allowed_resize_generation: AtomicI64,
}

/// The messages that have arrived since the worker last read its inbox.
#[derive(Default)]
pub(super) struct UnreadWorkerMessages {
    /// The newest version of the pod, if the pod has changed.
    pub(super) pod: Option<Arc<Pod>>,
    /// Whether the pod was deleted from the API.
    pub(super) gone: bool,
    /// The reason why the node wants to stop the pod, such as an eviction.
    pub(super) disruption: Option<Disruption>,
    /// The new mirror pod of a static pod. `Some(None)` means that the API has no mirror pod.
    pub(super) mirror: Option<Option<Arc<Pod>>>,
    /// A new and complete list of the pod's containers from the container runtime, or `None` if no
    /// new list has arrived.
    pub(super) containers: Option<Vec<Container>>,
    /// Whether the container runtime went down. The states of the containers are then unknown until
    /// the agent has listed the containers again.
    pub(super) runtime_lost: bool,
    /// The ids of the containers that have exited or were removed.
    pub(super) exited_or_removed: BTreeSet<String>,
    /// The ids of the containers that were started.
    pub(super) started: BTreeSet<String>,
    /// The newest probe results, by container id.
    pub(super) health: BTreeMap<String, Health>,
    /// Whether the source object of a volume or an environment variable has changed.
    pub(super) objects_changed: bool,
}

impl Inbox {
    /// Returns the newest known version of the pod.
    pub(super) fn latest_pod(&self) -> Option<Arc<Pod>> {
        self.latest_pod.lock().clone()
    }

    /// Stores the newest version of the pod for other tasks, without waking the worker.
    pub(super) fn set_latest_pod(&self, pod: Arc<Pod>) {
        *self.latest_pod.lock() = Some(pod);
    }

    /// Sends a new version of the Pod object to the pod's worker. Call this when the pod has
    /// changed in the API.
    pub(crate) fn pod(&self, pod: Arc<Pod>) {
        self.set_latest_pod(pod.clone());
        self.send(|messages| messages.pod = Some(pod));
    }

    /// Tells the worker that the pod was deleted from the API.
    pub(crate) fn gone(&self) {
        self.release_resources();
        self.is_gone.store(true, Ordering::Relaxed);
        self.send(|messages| messages.gone = true);
    }

    /// Tells the worker that a restore has removed the pod from the API, because the backup lacks
    /// the pod. The worker then stops `deleted_pod` as after an ordinary deletion.
    pub(super) fn removed_by_restore(&self, deleted_pod: Arc<Pod>) {
        self.blocks_other_pods.store(true, Ordering::Relaxed);

        // Deliver the terminating version of the pod and the flag `gone` together. If the worker
        // saw only the new version, it could try to write the status of a pod that the API no
        // longer has.
        self.send(|messages| {
            messages.pod = Some(deleted_pod.clone());
            messages.gone = true;
        });
        self.set_latest_pod(deleted_pod);
    }

    /// Whether the pod was ever deleted from the API. The worker then removes the pod from the
    /// node, even if the pod reappears in the API.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }

    /// Allows new pods to use the resources of this pod.
    pub(super) fn release_resources(&self) {
        self.resources.are_released.store(true, Ordering::Relaxed);
    }

    /// Whether new pods may use the resources of this pod.
    pub(super) fn has_released_resources(&self) -> bool {
        self.resources.are_released.load(Ordering::Relaxed)
    }

    /// Tells the worker to stop the pod because of `disruption`, such as an eviction.
    pub(super) fn disrupt(&self, disruption: Disruption) {
        self.send(|messages| messages.disruption = Some(disruption));
    }

    /// Tells the worker of a static pod about its mirror pod. `None` means that the API has no
    /// mirror pod.
    pub(super) fn notify_mirror_pod_changed(&self, mirror: Option<Arc<Pod>>) {
        self.send(|messages| messages.mirror = Some(mirror));
    }

    /// Sends the pod's worker a complete list of the pod's containers. Drops the unread messages
    /// about single containers that have started or exited, because the list is newer.
    pub(crate) fn containers(&self, containers: Vec<Container>) {
        self.send(|messages| {
            messages.containers = Some(containers);
            messages.runtime_lost = false;
            messages.exited_or_removed.clear();
            messages.started.clear();
        });
    }

    /// Drops any list of the pod's containers that is still waiting in this inbox. The task that
    /// manages the pod calls this before it requests a newer list from the container runtime
    /// itself.
    pub(super) fn discard_container_list(&self) {
        self.send(|messages| messages.containers = None);
    }

    /// Tells the worker that the container runtime went down. The states of the containers are
    /// unknown until the worker gets a new list of containers.
    pub(super) fn runtime_lost(&self) {
        self.send(|messages| messages.runtime_lost = true);
    }

    /// Tells the worker that the container `id` has exited or was removed.
    pub(crate) fn touched(&self, id: &str) {
        self.send(|messages| messages.exited_or_removed.insert(id.to_owned()));
    }

    /// Tells the worker that the container `id` was started.
    pub(crate) fn started(&self, id: &str) {
        self.send(|messages| messages.started.insert(id.to_owned()));
    }

    /// Tells the worker that the probe results of the container `id` have changed.
    pub(crate) fn health(&self, id: &str, health: Health) {
        self.send(|messages| messages.health.insert(id.to_owned(), health));
    }

    /// Tells the worker that one of the pod's referenced objects, such as a ConfigMap, has changed.
    pub(crate) fn objects(&self) {
        self.send(|messages| messages.objects_changed = true);
    }

    /// Announces whether the pod has stopped because its machine is shutting down.
    pub(super) fn set_shut_down(&self, has_shut_down: bool) {
        publish_if_changed(&self.shut_down_tx, has_shut_down);
    }

    /// Returns a receiver whose value becomes `true` when the pod has stopped because its machine
    /// is shutting down.
    pub(super) fn watch_shut_down(&self) -> watch::Receiver<bool> {
        self.shut_down_tx.subscribe()
    }

    /// Records whether a resize of the pod is waiting until other pods free some resources.
    pub(super) fn set_resize_deferred(&self, is_deferred: bool) {
        self.resources.is_resize_deferred.store(is_deferred, Ordering::Relaxed);
    }

    /// Records that the node allows the resize in this generation of the pod.
    pub(super) fn allow_resize(&self, pod: &Pod) {
        let generation = pod.metadata.generation.unwrap_or_default();
        self.resources.allowed_resize_generation.store(generation, Ordering::Relaxed);
    }

    /// Whether the node has already allowed the resize that this generation of the pod requests.
    pub(super) fn is_resize_allowed(&self, pod: &Pod) -> bool {
        let allowed = self.resources.allowed_resize_generation.load(Ordering::Relaxed);
        // `allowed` is 0 if no resize has been allowed yet, so 0 must not count as a matching
        // generation.
        allowed > 0 && pod.metadata.generation == Some(allowed)
    }

    /// Wakes the worker if a resize of its pod is waiting for resources. Call this when another pod
    /// may have freed some resources.
    pub(super) fn retry_deferred_resize(&self) {
        if self.resources.is_resize_deferred.load(Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Applies `change` to the unread messages, and wakes the worker.
    fn send<T>(&self, change: impl FnOnce(&mut UnreadWorkerMessages) -> T) {
        change(&mut self.messages.lock());
        self.wake.notify_one();
    }

    /// Returns the unread messages, and leaves the inbox empty.
    pub(super) fn take_messages(&self) -> UnreadWorkerMessages {
        std::mem::take(&mut self.messages.lock())
    }
}
