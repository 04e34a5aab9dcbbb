//! Watches the API and the runtime, and starts and informs the pods' workers.
//!
//! Every pod that is bound to this node has a worker, and so has every pod with remains
//! on this node. Pods that are missing in the API are removed, but only after the API
//! has sent a full list: while it is unavailable or starting, nothing is removed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher;
use skiff_api::pod::{is_static, is_terminal, mirrored_uid, uid};
use skiff_client::{Api, Change, Reflector, warnings};
use skiff_clock::after;
use skiff_panics::{Work, guard};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info, info_span, warn};

use super::admit::{Refusal, is_new, was_taken};
use super::api;
use super::context::Context;
use super::disk_limits;
use super::inbox::Inbox;
use super::restores;
use super::static_pods::{ManifestDir, has_same_name, is_static_uid};
use super::vanished;
use super::worker::Worker;
use super::workers::PodWorkers;
use crate::blocking;
use crate::runtime::{Container, Event, EventKind, RuntimeError, labels};

/// Time without changes after which the allocator returns memory to the system.
const SETTLED: Duration = Duration::from_secs(5);

/// Retry delay for an unavailable runtime.
const RUNTIME_RETRY_MIN: Duration = Duration::from_millis(250);
const RUNTIME_RETRY_MAX: Duration = Duration::from_secs(5);

/// Manages all pods of this node.
pub struct Manager {
    ctx: Arc<Context>,
    workers: Arc<PodWorkers>,
    /// Error of the runtime, if it is unavailable; the node's condition depends on it.
    runtime_tx: watch::Sender<Option<String>>,
    /// Notified when the API is available again. Then the connections of watches may be
    /// dead.
    api_back: Arc<Notify>,
    runtime_hangs_rx: watch::Receiver<bool>,
    tasks: JoinSet<String>,
    /// The runtime's containers at the last list, for pods without a worker.
    containers: BTreeMap<String, Vec<Container>>,
    /// Ids of those that have changed since.
    changed: BTreeSet<String>,
    /// Whether the API has sent a full list.
    listed: bool,
    /// Pods without a worker in the list that is being received. They start when it is complete
    /// and all other pods are known.
    newcomers: Vec<Pod>,
    /// The directory of static pods.
    manifests: Option<ManifestDir>,
    /// Static pods by UID, with their mirrors in the API.
    statics: BTreeMap<String, Option<Arc<Pod>>>,
    /// Pods by UID that start after another worker has ended; see [`Self::waits`].
    held: BTreeMap<String, Pod>,
    /// Time at which the allocator returns memory to the system.
    settles_at: Option<Instant>,
    cancel: CancellationToken,
}

impl Manager {
    /// Creates a manager. `runtime_tx` reports the runtime's state.
    pub fn new(
        ctx: Arc<Context>,
        workers: Arc<PodWorkers>,
        runtime_tx: watch::Sender<Option<String>>,
        api_back: Arc<Notify>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            ctx,
            workers,
            runtime_tx,
            api_back,
            runtime_hangs_rx: watch::channel(false).1,
            tasks: JoinSet::new(),
            containers: BTreeMap::new(),
            changed: BTreeSet::new(),
            listed: false,
            newcomers: Vec::new(),
            manifests: None,
            statics: BTreeMap::new(),
            held: BTreeMap::new(),
            settles_at: None,
            cancel,
        }
    }

    /// Adds static pods from a directory.
    pub fn with_static_pods(self, manifests: Option<ManifestDir>) -> Self {
        Self { manifests, ..self }
    }

    /// Takes no changes from the API while the runtime hangs. The node controller marks the
    /// pods as not ready then, and workers would undo that from outdated observations.
    pub(crate) fn paused_while(self, runtime_hangs_rx: watch::Receiver<bool>) -> Self {
        Self { runtime_hangs_rx, ..self }
    }

    /// Runs until cancelled. Pods keep running.
    pub async fn run(mut self) {
        let cancel = self.cancel.clone();
        // Running containers are listed before the first pod is handled, so that they
        // are adopted.
        let Some(mut runtime_events) = self.connect().await else { return };
        self.ctx.cgroups.find().await;
        let api_back = self.api_back.clone();
        let manifests = self.manifests.take();
        if let Some(manifests) = &manifests {
            self.on_manifests(manifests.read()).await;
        }
        let manifests_changed = async || match &manifests {
            Some(manifests) => manifests.changed().await,
            None => std::future::pending().await,
        };
        let mut pods = self.watch_pods();
        loop {
            let is_paused = *self.runtime_hangs_rx.borrow();
            tokio::select! {
                changed = manifests_changed() => match (changed, &manifests) {
                    (Ok(()), Some(manifests)) => self.on_manifests(manifests.read()).await,
                    (Err(error), _) => {
                        warn!(%error, "the directory of static pods is no longer watched");
                        break;
                    }
                    (Ok(()), None) => {}
                },
                () = cancel.cancelled() => break,
                Ok(()) = self.runtime_hangs_rx.changed() => {}
                change = pods.next(), if !is_paused => match change {
                    Change::Listing => self.begin_list(),
                    Change::Put(pod) if pods.is_listing() => self.on_listed(pod).await,
                    Change::Listed(uids) => self.end_list(&uids).await,
                    Change::Put(pod) => self.on_changed(pod).await,
                    Change::Delete(pod) => self.on_deleted(&pod),
                },
                () = api_back.notified() => pods = self.watch_pods(),
                event = runtime_events.next() => match event {
                    Some(Ok(event)) => self.on_runtime_event(&event),
                    lost => {
                        let reason = match lost {
                            Some(Err(error)) => error.reason().to_owned(),
                            _ => "the event stream ended".into(),
                        };
                        warn!(reason, "lost the container runtime, reconnecting");
                        self.workers.inboxes.lock().values().for_each(|inbox| inbox.runtime_lost());
                        self.runtime_tx.send_replace(Some(reason));
                        let Some(events) = self.connect().await else { break };
                        runtime_events = events;
                        if self.listed {
                            self.sweep().await;
                        }
                    }
                },
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.on_worker_ended(ended).await;
                }
                () = sleep_until(self.settles_at.unwrap_or_else(Instant::now)), if self.settles_at.is_some() => {
                    self.settles_at = None;
                    skiff_malloc::trim();
                }
            }
        }
        while self.tasks.join_next().await.is_some() {}
    }

    fn watch_pods(&self) -> Reflector<Pod, String> {
        // Read from the leader: a lagging server could omit pods, and pods that are
        // missing in a full list are removed.
        let config = watcher::Config::default()
            .fields(&format!("spec.nodeName={}", self.ctx.config.node_name));
        let pods = Reflector::new(Api::all(self.ctx.client.clone()), config);
        pods.keyed(|pod| uid(pod).to_owned()).logging(warnings!())
    }

    /// Subscribes to events and then lists containers, so that no change is missed.
    /// `None` when cancelled.
    async fn connect(&mut self) -> Option<BoxStream<'static, Result<Event, RuntimeError>>> {
        let mut wait = RUNTIME_RETRY_MIN;
        loop {
            match self.open().await {
                Ok(events) => {
                    self.runtime_tx.send_replace(None);
                    return Some(events);
                }
                Err(error) => {
                    warn!(%error, "container runtime does not answer, will be asked again");
                    self.runtime_tx.send_replace(Some(error.reason().to_owned()));
                }
            }
            self.cancel.run_until_cancelled(tokio::time::sleep(wait)).await?;
            wait = (wait * 2).min(RUNTIME_RETRY_MAX);
        }
    }

    async fn open(
        &mut self,
    ) -> Result<BoxStream<'static, Result<Event, RuntimeError>>, RuntimeError> {
        let wanted = self.ctx.config.container_labels();
        let events = self.ctx.runtime.events(&wanted).await?;
        let found = self.ctx.runtime.list(&wanted).await?;
        let mut sorted: BTreeMap<String, Vec<Container>> = BTreeMap::new();
        for container in found {
            sorted.entry(container.label(labels::POD_UID).to_owned()).or_default().push(container);
        }
        for (uid, containers) in &sorted {
            self.ctx.devices.adopt(uid, containers);
        }
        for (uid, inbox) in self.workers.inboxes.lock().iter() {
            inbox.containers(sorted.get(uid).cloned().unwrap_or_default());
        }
        self.containers = sorted;
        Ok(events)
    }

    fn begin_list(&mut self) {
        self.newcomers.clear();
        self.statics.values_mut().for_each(|mirror| *mirror = None);
    }

    async fn on_listed(&mut self, pod: Pod) {
        if self.is_mirror(&pod) {
            self.observe_mirror(pod);
        } else if self.workers.get(uid(&pod)).is_none() {
            self.newcomers.push(pod);
        } else {
            self.ensure(pod).await;
        }
    }

    /// Ends the pods that the list did not have, and admits its new ones.
    async fn end_list(&mut self, listed: &BTreeSet<String>) {
        // Without a restore they were deleted by force, and their successors may run already.
        let revision = restores::revision(&self.ctx).await;
        let is_restored = revision.is_none_or(|now| restores::is_restored(&self.ctx, now));
        let is_there = |uid: &String| listed.contains(uid) || self.statics.contains_key(uid);
        self.held.retain(|uid, _| is_there(uid));
        for (uid, inbox) in self.workers.inboxes.lock().iter() {
            if !is_there(uid) {
                self.ctx.devices.ends(uid);
                if is_restored {
                    inbox.vanish(&self.ctx);
                }
                inbox.gone();
            }
        }
        // First, so that the listed pods find the ones that they have to wait for.
        for uid in Vec::from_iter(self.containers.keys().filter(|uid| !is_there(uid)).cloned()) {
            self.remove_orphan(uid, is_restored);
        }
        if let Some(revision) = revision {
            restores::note(&self.ctx, revision);
        }
        let mut newcomers = std::mem::take(&mut self.newcomers);
        newcomers.sort_by_key(|pod| {
            (self.is_new(pod), !was_taken(pod), pod.metadata.creation_timestamp.clone())
        });
        for pod in newcomers {
            self.ensure(pod).await;
        }
        self.listed = true;
        self.update_mirrors();
        self.sweep().await;
    }

    async fn on_changed(&mut self, pod: Pod) {
        if self.is_mirror(&pod) {
            self.observe_mirror(pod);
            self.update_mirrors();
        } else {
            self.ensure(pod).await;
            self.workers.room_changed();
        }
    }

    fn on_deleted(&mut self, pod: &Pod) {
        if !self.is_mirror(pod) {
            self.ctx.devices.ends(uid(pod));
            return self.gone(uid(pod));
        }
        if let Some(mirror) = mirrored_uid(pod).and_then(|uid| self.statics.get_mut(uid)) {
            mirror.take_if(|known| uid(known) == uid(pod));
        }
        // Mirrors of other pods as well: a new one may wait for the name.
        self.update_mirrors();
    }

    /// Starts new static pods and ends removed ones.
    async fn on_manifests(&mut self, pods: BTreeMap<String, Pod>) {
        let gone: Vec<String> =
            self.statics.keys().filter(|uid| !pods.contains_key(*uid)).cloned().collect();
        for uid in gone {
            self.statics.remove(&uid);
            self.gone(&uid);
        }
        self.end_former_statics(&pods);
        for (uid, pod) in pods {
            if let Entry::Vacant(new) = self.statics.entry(uid) {
                new.insert(None);
                self.ensure(pod).await;
            }
        }
        if self.listed {
            self.update_mirrors();
        }
    }

    /// Ends static pods whose file was removed or changed while no agent was running.
    /// This does not wait for the API, which does not know them; a new pod of the same
    /// name waits for their end.
    fn end_former_statics(&mut self, pods: &BTreeMap<String, Pod>) {
        let former = |uid: &&String| is_static_uid(uid) && !pods.contains_key(*uid);
        let former: Vec<String> = self.containers.keys().filter(former).cloned().collect();
        former.into_iter().for_each(|uid| self.remove_orphan(uid, false));
    }

    /// The pod was deleted.
    fn gone(&mut self, uid: &str) {
        self.held.remove(uid);
        if let Some(inbox) = self.workers.get(uid) {
            inbox.gone();
        }
    }

    /// Whether a pod must wait for the end of a worker: its own, if the pod was deleted
    /// and reappeared, or for a static pod that of a pod with the same name, whose
    /// ports and files it may need.
    fn waits(&self, pod: &Pod) -> bool {
        if let Some(own) = self.workers.get(uid(pod)) {
            return own.is_gone();
        }
        is_static(pod) && self.workers.pods().iter().any(|other| has_same_name(other, pod))
    }

    /// Whether a pod of the API is only a mirror. One that runs here does not become one
    /// by an annotation: its containers would outlive its object.
    fn is_mirror(&self, pod: &Pod) -> bool {
        mirrored_uid(pod).is_some() && self.workers.get(uid(pod)).is_none()
    }

    /// Assigns a mirror to its static pod. Deletes a mirror without a static pod of its
    /// namespace and name, or one that is being deleted.
    fn observe_mirror(&mut self, pod: Pod) {
        let mirrored = mirrored_uid(&pod).unwrap_or_default();
        let running = self.workers.get(mirrored).and_then(|inbox| inbox.latest());
        let original = self.held.get(mirrored).or(running.as_deref());
        let is_genuine = original.is_some_and(|original| has_same_name(original, &pod));
        match self.statics.get_mut(mirrored) {
            Some(mirror) if is_genuine && pod.metadata.deletion_timestamp.is_none() => {
                *mirror = Some(Arc::new(pod));
            }
            _ => {
                let ctx = self.ctx.clone();
                let delete = async move {
                    if let Err(error) = api::delete_object(&ctx.client, &pod).await {
                        warn!(error, name = pod.metadata.name, "mirror not deleted");
                    }
                    String::new()
                };
                self.tasks.spawn(delete.boxed());
            }
        }
    }

    /// Passes mirrors to the workers of static pods.
    fn update_mirrors(&self) {
        for (uid, mirror) in &self.statics {
            if let Some(inbox) = self.workers.get(uid) {
                inbox.mirror(mirror.clone());
            }
        }
    }

    /// Whether the pod has no worker and no containers here.
    fn is_new(&self, pod: &Pod) -> bool {
        let found = self.containers.get(uid(pod)).map(Vec::as_slice).unwrap_or_default();
        self.workers.get(uid(pod)).is_none() && is_new(pod, found)
    }

    /// Passes the pod to its worker, and starts one if necessary. A new pod is admitted
    /// or refused before the next one is handled.
    async fn ensure(&mut self, pod: Pod) {
        if self.waits(&pod) {
            self.held.insert(uid(&pod).to_owned(), pod);
            return;
        }
        let refused = if self.is_new(&pod) { self.admit(&pod).await } else { None };
        let uid = uid(&pod).to_owned();
        if is_terminal(&pod) || pod.metadata.deletion_timestamp.is_some() {
            // The next pod may arrive before this one's worker reacts.
            self.ctx.devices.ends(&uid);
        }
        let is_limited = disk_limits::has_disk_limits(&pod);
        let pod = Arc::new(pod);
        match self.workers.get(&uid) {
            Some(inbox) => inbox.pod(pod),
            None => self.spawn(pod, false, refused),
        }
        if is_limited {
            self.workers.limited.notify_one();
        }
    }

    /// A panic refuses the pod, as an unexpected error does in the kubelet.
    async fn admit(&self, pod: &Pod) -> Option<Refusal> {
        let name = || format!("admission of Pod {}", uid(pod));
        guard(Work::Pod, name, self.ctx.admit(pod)).await.unwrap_or_else(|bug| {
            Some(Refusal { reason: "UnexpectedAdmissionError".into(), message: bug.to_string() })
        })
    }

    fn spawn(&mut self, pod: Arc<Pod>, gone: bool, refused: Option<Refusal>) {
        let uid = uid(&pod).to_owned();
        let inbox = Arc::new(Inbox::default());
        if gone {
            inbox.holds_others.store(pod.metadata.deletion_timestamp.is_some(), Ordering::Relaxed);
            inbox.gone();
        }
        if refused.is_some() {
            inbox.leave_room();
        }
        // From now on lists of pods include this one.
        inbox.remember(pod.clone());
        self.workers.inboxes.lock().insert(uid.clone(), inbox.clone());
        let found = self.containers.remove(&uid).unwrap_or_default();
        for container in found.iter().filter(|container| self.changed.remove(&container.id)) {
            inbox.touched(&container.id);
        }
        let meta = &pod.metadata;
        let span = info_span!("pod", namespace = meta.namespace, name = meta.name);
        if !found.is_empty() {
            span.in_scope(|| info!(containers = found.len(), gone, "found containers of the pod"));
        }
        let worker = Worker::new(self.ctx.clone(), inbox, pod, gone, found, refused);
        let cancel = self.cancel.clone();
        let work = async move {
            worker.run(cancel).await;
            uid
        };
        self.tasks.spawn(work.instrument(span).boxed());
    }

    /// A worker has finished.
    async fn on_worker_ended(&mut self, ended: Result<String, JoinError>) {
        match ended {
            Ok(uid) => {
                self.settles_at = Some(after(Instant::now(), SETTLED));
                self.workers.inboxes.lock().remove(&uid);
                self.containers.remove(&uid);
                self.workers.room_changed();
                let held = std::mem::take(&mut self.held);
                let had_held = !held.is_empty();
                for pod in held.into_values() {
                    self.ensure(pod).await;
                }
                if had_held && self.listed {
                    self.update_mirrors();
                }
            }
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(error) => warn!(%error, "a pod's worker was aborted"),
        }
    }

    /// Passes a container event to the pod's worker.
    fn on_runtime_event(&mut self, event: &Event) {
        let Some(pod) = event.labels.get(labels::POD_UID) else { return };
        self.settles_at = Some(after(Instant::now(), SETTLED));
        if let Some(inbox) = self.workers.get(pod) {
            match event.kind {
                EventKind::Started => inbox.started(&event.id),
                EventKind::Died | EventKind::Removed => inbox.touched(&event.id),
            }
        } else if self.containers.contains_key(pod) {
            self.changed.insert(event.id.clone());
        }
    }

    /// Finds remains of pods that are missing in the API, and removes them: containers
    /// by labels, cgroups by name, files by directory.
    async fn sweep(&mut self) {
        let mut left: BTreeSet<String> = self.containers.keys().cloned().collect();
        left.extend(self.ctx.cgroups.pods());
        let ctx = self.ctx.clone();
        let with_files = blocking::spawn(move || ctx.config.pods_with_files());
        left.extend(with_files.await.unwrap_or_default());
        left.into_iter().for_each(|uid| self.remove_orphan(uid, false));
    }

    /// Removes the remains of a pod, unless it has a worker.
    fn remove_orphan(&mut self, uid: String, is_restored: bool) {
        if uid.is_empty() || self.workers.get(&uid).is_some() {
            return;
        }
        let found = self.containers.get(&uid).map(Vec::as_slice).unwrap_or_default();
        let mut pod = vanished::recall(&self.ctx, &uid, found);
        let namespace = &pod.metadata.namespace;
        let name = &pod.metadata.name;
        info!(uid, namespace, name, "pod is not in the API, removing its remains");
        if is_restored && !is_static_uid(&uid) && found.iter().any(Container::is_running) {
            pod = vanished::delete(&self.ctx, pod);
        }
        self.ctx.devices.ends(&uid);
        self.spawn(Arc::new(pod), true, None);
    }
}
