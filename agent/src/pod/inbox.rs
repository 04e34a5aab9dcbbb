//! Messages from the rest of the agent to a pod's worker. Only the newest of each kind
//! is kept, so the inbox cannot overflow and senders never wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::context::Context;
use super::model::Disruption;
use crate::probe::Health;
use crate::publish::publish_if_changed;
use crate::runtime::Container;

/// The inbox of one worker.
#[derive(Default)]
pub struct Inbox {
    /// The messages that the worker has not read yet.
    messages: Mutex<Messages>,
    /// Wakes the worker, so that it reads the messages and plans again.
    pub(super) wake: Notify,
    /// The newest known version of the pod. Other tasks read it to list the pods of the node.
    latest_pod: Mutex<Option<Arc<Pod>>>,
    /// The pod's part in sharing the node's CPU and memory with other pods.
    resources: ResourceFlags,
    /// Whether the pod was deleted from the API, in which case the worker removes it from the node.
    is_gone: AtomicBool,
    /// Whether new pods may have to wait for this pod. That is the case if the pod has
    /// [`super::vanished`] from the API, and its containers may still be running.
    pub(super) blocks_other_pods: AtomicBool,
    /// Announces whether the pod has stopped because its machine is shutting down.
    shut_down_tx: watch::Sender<bool>,
}

/// The facts about a pod that the admission of new pods and of resizes depends on.
#[derive(Default)]
struct ResourceFlags {
    /// Whether new pods may already use the resources of this pod.
    are_released: AtomicBool,
    /// Whether a resize of this pod is waiting until other pods free some resources.
    is_resize_deferred: AtomicBool,
    /// The `metadata.generation` of the pod for which a resize was last allowed.
    allowed_resize_generation: AtomicI64,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for Inbox {}

/// New messages since the worker's last read.
#[derive(Default)]
pub(super) struct Messages {
    pub(super) pod: Option<Arc<Pod>>,
    pub(super) gone: bool,
    /// The reason why the node ends the pod.
    pub(super) disruption: Option<Disruption>,
    /// The mirror of a static pod in the API.
    pub(super) mirror: Option<Option<Arc<Pod>>>,
    /// All containers of the pod, after the runtime was listed.
    pub(super) containers: Option<Vec<Container>>,
    /// The runtime went down; its containers are unknown until the next list.
    pub(super) runtime_lost: bool,
    /// Containers that ended or were removed.
    pub(super) exited_or_removed: BTreeSet<String>,
    /// Containers that were started.
    pub(super) started: BTreeSet<String>,
    pub(super) health: BTreeMap<String, Health>,
    /// An object that a volume or variable refers to has changed.
    pub(super) objects_changed: bool,
}

impl Inbox {
    /// The last known object of the pod.
    pub(super) fn latest_pod(&self) -> Option<Arc<Pod>> {
        self.latest_pod.lock().clone()
    }

    pub(super) fn set_latest_pod(&self, pod: Arc<Pod>) {
        *self.latest_pod.lock() = Some(pod);
    }

    /// The pod's object has changed.
    pub fn pod(&self, pod: Arc<Pod>) {
        self.set_latest_pod(pod.clone());
        self.send(|messages| messages.pod = Some(pod));
    }

    /// The pod was deleted from the API.
    pub fn gone(&self) {
        self.release_resources();
        self.is_gone.store(true, Ordering::Relaxed);
        self.send(|messages| messages.gone = true);
    }

    /// A restore has removed the pod. Precedes [`Self::gone`].
    pub(super) fn mark_vanished(&self, ctx: &Context) {
        let Some(pod) = self.latest_pod() else { return };
        if self.is_gone() {
            return;
        }

        let deleted_pod = Arc::new(super::vanished::mark_as_terminating(ctx, Pod::clone(&pod)));
        self.blocks_other_pods.store(true, Ordering::Relaxed);

        // Send both changes in one message. Otherwise the worker could try to write the status
        // of a pod that the API no longer has.
        self.send(|messages| {
            messages.pod = Some(deleted_pod.clone());
            messages.gone = true;
        });
        self.set_latest_pod(deleted_pod);
    }

    /// Whether the pod was ever deleted. Then its worker ends it, even if it reappears.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }

    /// New pods may use the resources of this one.
    pub(super) fn release_resources(&self) {
        self.resources.are_released.store(true, Ordering::Relaxed);
    }

    /// Whether new pods may use the resources of this one.
    pub(super) fn has_released_resources(&self) -> bool {
        self.resources.are_released.load(Ordering::Relaxed)
    }

    /// Ends the pod for this reason.
    pub(super) fn disrupt(&self, disruption: Disruption) {
        self.send(|messages| messages.disruption = Some(disruption));
    }

    /// The mirror of a static pod has changed.
    pub(super) fn mirror_changed(&self, mirror: Option<Arc<Pod>>) {
        self.send(|messages| messages.mirror = Some(mirror));
    }

    /// All containers of the pod.
    pub fn containers(&self, containers: Vec<Container>) {
        self.send(|messages| {
            messages.containers = Some(containers);
            messages.runtime_lost = false;
            messages.exited_or_removed.clear();
            messages.started.clear();
        });
    }

    /// Drops an unread list of containers, because the worker gets a newer one.
    pub(super) fn discard_container_list(&self) {
        self.send(|messages| messages.containers = None);
    }

    /// The runtime went down. The next list shows the containers' states.
    pub(super) fn runtime_lost(&self) {
        self.send(|messages| messages.runtime_lost = true);
    }

    /// A container ended or was removed.
    pub fn touched(&self, id: &str) {
        self.send(|messages| messages.exited_or_removed.insert(id.to_owned()));
    }

    /// A container was started.
    pub fn started(&self, id: &str) {
        self.send(|messages| messages.started.insert(id.to_owned()));
    }

    /// The results of a container's probes have changed.
    pub fn health(&self, id: &str, health: Health) {
        self.send(|messages| messages.health.insert(id.to_owned(), health));
    }

    /// An object that the pod refers to has changed.
    pub fn objects(&self) {
        self.send(|messages| messages.objects_changed = true);
    }

    /// Whether the pod has ended because its machine shuts down.
    pub(super) fn set_shut_down(&self, has_shut_down: bool) {
        publish_if_changed(&self.shut_down_tx, has_shut_down);
    }

    /// Notified when the pod has ended because its machine shuts down.
    pub(super) fn watch_shut_down(&self) -> watch::Receiver<bool> {
        self.shut_down_tx.subscribe()
    }

    /// Whether the pod waits for resources of other pods.
    pub(super) fn set_resize_deferred(&self, is_deferred: bool) {
        self.resources.is_resize_deferred.store(is_deferred, Ordering::Relaxed);
    }

    /// Allows the resize that the pod's spec requests.
    pub(super) fn allow_resize(&self, pod: &Pod) {
        let generation = pod.metadata.generation.unwrap_or_default();
        self.resources.allowed_resize_generation.store(generation, Ordering::Relaxed);
    }

    /// Whether this resize is allowed.
    pub(super) fn is_resize_allowed(&self, pod: &Pod) -> bool {
        let allowed = self.resources.allowed_resize_generation.load(Ordering::Relaxed);
        // The value is 0 until the first resize is allowed.
        allowed > 0 && pod.metadata.generation == Some(allowed)
    }

    /// Another pod has ended or uses less.
    pub(super) fn retry_deferred_resize(&self) {
        if self.resources.is_resize_deferred.load(Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }

    fn send<T>(&self, change: impl FnOnce(&mut Messages) -> T) {
        change(&mut self.messages.lock());
        self.wake.notify_one();
    }

    pub(super) fn take_messages(&self) -> Messages {
        std::mem::take(&mut self.messages.lock())
    }
}
