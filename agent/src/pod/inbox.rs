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
use crate::publish::publish;
use crate::runtime::Container;

/// The inbox of one worker.
#[derive(Default)]
pub struct Inbox {
    messages: Mutex<Messages>,
    pub(super) wake: Notify,
    /// The last known object of the pod, for lists of pods.
    latest: Mutex<Option<Arc<Pod>>>,
    /// Whether a resize waits for resources of other pods.
    waits_for_room: AtomicBool,
    /// Whether new pods may use the resources of this one.
    leaves_room: AtomicBool,
    /// Whether the pod was deleted, so that the worker ends it.
    is_gone: AtomicBool,
    /// Whether the pod has [`super::vanished`], and its containers may still run.
    pub(super) holds_others: AtomicBool,
    /// The pod's generation whose resize is allowed.
    resizes: AtomicI64,
    /// Whether the pod has ended because its machine shuts down.
    over_tx: watch::Sender<bool>,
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
    pub(super) touched: BTreeSet<String>,
    /// Containers that were started.
    pub(super) started: BTreeSet<String>,
    pub(super) health: BTreeMap<String, Health>,
    /// An object that a volume or variable refers to has changed.
    pub(super) objects: bool,
}

impl Inbox {
    /// The last known object of the pod.
    pub(super) fn latest(&self) -> Option<Arc<Pod>> {
        self.latest.lock().clone()
    }

    pub(super) fn remember(&self, pod: Arc<Pod>) {
        *self.latest.lock() = Some(pod);
    }

    /// The pod's object has changed.
    pub fn pod(&self, pod: Arc<Pod>) {
        self.remember(pod.clone());
        self.send(|messages| messages.pod = Some(pod));
    }

    /// The pod was deleted from the API.
    pub fn gone(&self) {
        self.leave_room();
        self.is_gone.store(true, Ordering::Relaxed);
        self.send(|messages| messages.gone = true);
    }

    /// A restore has removed the pod. Precedes [`Self::gone`].
    pub(super) fn vanish(&self, ctx: &Context) {
        if let Some(pod) = self.latest().filter(|_| !self.is_gone()) {
            let pod = Arc::new(super::vanished::delete(ctx, Pod::clone(&pod)));
            self.holds_others.store(true, Ordering::Relaxed);
            // In one message, or the worker would report on an object that is gone.
            self.send(|messages| (messages.pod, messages.gone) = (Some(pod.clone()), true));
            self.remember(pod);
        }
    }

    /// Whether the pod was ever deleted. Then its worker ends it, even if it reappears.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }

    /// New pods may use the resources of this one.
    pub(super) fn leave_room(&self) {
        self.leaves_room.store(true, Ordering::Relaxed);
    }

    /// Whether new pods may use the resources of this one.
    pub(super) fn leaves_room(&self) -> bool {
        self.leaves_room.load(Ordering::Relaxed)
    }

    /// Ends the pod for this reason.
    pub(super) fn disrupt(&self, why: Disruption) {
        self.send(|messages| messages.disruption = Some(why));
    }

    /// The mirror of a static pod has changed.
    pub(super) fn mirror(&self, mirror: Option<Arc<Pod>>) {
        self.send(|messages| messages.mirror = Some(mirror));
    }

    /// All containers of the pod.
    pub fn containers(&self, found: Vec<Container>) {
        self.send(|messages| {
            messages.containers = Some(found);
            messages.runtime_lost = false;
            messages.touched.clear();
            messages.started.clear();
        });
    }

    /// Drops an unread list of containers, because the worker gets a newer one.
    pub(super) fn forget_containers(&self) {
        self.send(|messages| messages.containers = None);
    }

    /// The runtime went down. The next list shows the containers' states.
    pub(super) fn runtime_lost(&self) {
        self.send(|messages| messages.runtime_lost = true);
    }

    /// A container ended or was removed.
    pub fn touched(&self, id: &str) {
        self.send(|messages| messages.touched.insert(id.to_owned()));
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
        self.send(|messages| messages.objects = true);
    }

    /// Whether the pod has ended because its machine shuts down.
    pub(super) fn set_over(&self, over: bool) {
        publish(&self.over_tx, over);
    }

    /// Notified when the pod has ended because its machine shuts down.
    pub(super) fn over(&self) -> watch::Receiver<bool> {
        self.over_tx.subscribe()
    }

    /// Whether the pod waits for resources of other pods.
    pub(super) fn wait_for_room(&self, waits: bool) {
        self.waits_for_room.store(waits, Ordering::Relaxed);
    }

    /// Allows the resize that the pod's spec requests.
    pub(super) fn begin_resize(&self, pod: &Pod) {
        self.resizes.store(pod.metadata.generation.unwrap_or_default(), Ordering::Relaxed);
    }

    /// Whether this resize is allowed.
    pub(super) fn resizes(&self, pod: &Pod) -> bool {
        let generation = pod.metadata.generation.filter(|generation| *generation > 0);
        generation == Some(self.resizes.load(Ordering::Relaxed))
    }

    /// Another pod has ended or uses less.
    pub(super) fn room_changed(&self) {
        if self.waits_for_room.load(Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }

    fn send<T>(&self, change: impl FnOnce(&mut Messages) -> T) {
        change(&mut self.messages.lock());
        self.wake.notify_one();
    }

    pub(super) fn take(&self) -> Messages {
        std::mem::take(&mut self.messages.lock())
    }
}
