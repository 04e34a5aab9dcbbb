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
const IDLE_TIME_BEFORE_MEMORY_TRIM: Duration = Duration::from_secs(5);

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
    api_recovered: Arc<Notify>,
    runtime_hangs_rx: watch::Receiver<bool>,
    tasks: JoinSet<String>,
    /// The runtime's containers at the last list, for pods without a worker.
    containers_by_pod: BTreeMap<String, Vec<Container>>,
    /// Ids of those that have changed since.
    changed_container_ids: BTreeSet<String>,
    /// Whether the API has sent a full list.
    has_full_pod_list: bool,
    /// Pods without a worker in the list that is being received. They start when it is complete
    /// and all other pods are known.
    listed_pods_without_worker: Vec<Pod>,
    /// The directory of static pods.
    manifests: Option<ManifestDir>,
    /// Static pods by UID, with their mirrors in the API.
    static_pod_mirrors: BTreeMap<String, Option<Arc<Pod>>>,
    /// Pods by UID that start after another worker has ended; see [`Self::waits`].
    waiting_pods: BTreeMap<String, Pod>,
    /// Time at which the allocator returns memory to the system.
    trim_memory_at: Option<Instant>,
    cancel: CancellationToken,
}

impl Manager {
    /// Creates a manager. `runtime_tx` reports the runtime's state.
    pub fn new(
        ctx: Arc<Context>,
        workers: Arc<PodWorkers>,
        runtime_tx: watch::Sender<Option<String>>,
        api_recovered: Arc<Notify>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            ctx,
            workers,
            runtime_tx,
            api_recovered,
            runtime_hangs_rx: watch::channel(false).1,
            tasks: JoinSet::new(),
            containers_by_pod: BTreeMap::new(),
            changed_container_ids: BTreeSet::new(),
            has_full_pod_list: false,
            listed_pods_without_worker: Vec::new(),
            manifests: None,
            static_pod_mirrors: BTreeMap::new(),
            waiting_pods: BTreeMap::new(),
            trim_memory_at: None,
            cancel,
        }
    }

    /// Adds static pods from a directory.
    pub fn with_static_pods(self, manifests: Option<ManifestDir>) -> Self {
        Self { manifests, ..self }
    }

    /// Takes no changes from the API while the runtime hangs. The node controller marks the
    /// pods as not ready then, and workers would undo that from outdated observations.
    pub(crate) fn paused_while_runtime_hangs(
        self,
        runtime_hangs_rx: watch::Receiver<bool>,
    ) -> Self {
        Self { runtime_hangs_rx, ..self }
    }

    /// Runs until cancelled. Pods keep running.
    pub async fn run(mut self) {
        let cancel = self.cancel.clone();
        // Running containers are listed before the first pod is handled, so that they
        // are adopted.
        let Some(mut runtime_events) = self.connect_to_runtime().await else { return };
        self.ctx.cgroups.find().await;
        let api_recovered = self.api_recovered.clone();
        let manifests = self.manifests.take();
        if let Some(manifests) = &manifests {
            self.on_manifests_read(manifests.read()).await;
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
                    (Ok(()), Some(manifests)) => self.on_manifests_read(manifests.read()).await,
                    (Err(error), _) => {
                        warn!(%error, "the directory of static pods is no longer watched");
                        break;
                    }
                    (Ok(()), None) => {}
                },
                () = cancel.cancelled() => break,
                Ok(()) = self.runtime_hangs_rx.changed() => {}
                change = pods.next(), if !is_paused => match change {
                    Change::Listing => self.begin_pod_list(),
                    Change::Put(pod) if pods.is_listing() => self.on_pod_listed(pod).await,
                    Change::Listed(uids) => self.finish_pod_list(&uids).await,
                    Change::Put(pod) => self.on_pod_changed(pod).await,
                    Change::Delete(pod) => self.on_pod_deleted(&pod),
                },
                () = api_recovered.notified() => pods = self.watch_pods(),
                event = runtime_events.next() => match event {
                    Some(Ok(event)) => self.on_runtime_event(&event),
                    error_or_end => {
                        let reason = match error_or_end {
                            Some(Err(error)) => error.reason().to_owned(),
                            _ => "the event stream ended".into(),
                        };
                        warn!(reason, "lost the container runtime, reconnecting");
                        self.workers.inboxes.lock().values().for_each(|inbox| inbox.runtime_lost());
                        self.runtime_tx.send_replace(Some(reason));
                        let Some(events) = self.connect_to_runtime().await else { break };
                        runtime_events = events;
                        if self.has_full_pod_list {
                            self.remove_all_orphans().await;
                        }
                    }
                },
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.on_worker_ended(ended).await;
                }
                () = sleep_until(self.trim_memory_at.unwrap_or_else(Instant::now)), if self.trim_memory_at.is_some() => {
                    self.trim_memory_at = None;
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
    async fn connect_to_runtime(
        &mut self,
    ) -> Option<BoxStream<'static, Result<Event, RuntimeError>>> {
        let mut retry_delay = RUNTIME_RETRY_MIN;
        loop {
            match self.subscribe_and_list_containers().await {
                Ok(events) => {
                    self.runtime_tx.send_replace(None);
                    return Some(events);
                }
                Err(error) => {
                    warn!(%error, "container runtime does not answer, will be asked again");
                    self.runtime_tx.send_replace(Some(error.reason().to_owned()));
                }
            }
            self.cancel.run_until_cancelled(tokio::time::sleep(retry_delay)).await?;
            retry_delay = (retry_delay * 2).min(RUNTIME_RETRY_MAX);
        }
    }

    async fn subscribe_and_list_containers(
        &mut self,
    ) -> Result<BoxStream<'static, Result<Event, RuntimeError>>, RuntimeError> {
        let node_labels = self.ctx.config.container_labels();
        let events = self.ctx.runtime.events(&node_labels).await?;
        let containers = self.ctx.runtime.list(&node_labels).await?;
        let mut containers_by_pod: BTreeMap<String, Vec<Container>> = BTreeMap::new();
        for container in containers {
            let pod_uid = container.label(labels::POD_UID).to_owned();
            containers_by_pod.entry(pod_uid).or_default().push(container);
        }
        for (uid, pod_containers) in &containers_by_pod {
            self.ctx.devices.adopt(uid, pod_containers);
        }
        for (uid, inbox) in self.workers.inboxes.lock().iter() {
            inbox.containers(containers_by_pod.get(uid).cloned().unwrap_or_default());
        }
        self.containers_by_pod = containers_by_pod;
        Ok(events)
    }

    fn begin_pod_list(&mut self) {
        self.listed_pods_without_worker.clear();
        self.static_pod_mirrors.values_mut().for_each(|mirror| *mirror = None);
    }

    async fn on_pod_listed(&mut self, pod: Pod) {
        if self.is_mirror_pod(&pod) {
            self.record_or_delete_mirror(pod);
        } else if self.workers.get(uid(&pod)).is_none() {
            self.listed_pods_without_worker.push(pod);
        } else {
            self.ensure_worker(pod).await;
        }
    }

    /// Ends the pods that the list did not have, and admits its new ones.
    async fn finish_pod_list(&mut self, listed_uids: &BTreeSet<String>) {
        // After a restore of the cluster, a missing pod gets its grace period. Without a restore,
        // the pod was deleted by force, and its replacement may already be running.
        let revision = restores::fetch_cluster_revision(&self.ctx).await;
        let is_restored = match revision {
            Some(revision) => restores::was_restored_since_last_list(&self.ctx, revision),
            None => true,
        };
        let pod_exists =
            |uid: &String| listed_uids.contains(uid) || self.static_pod_mirrors.contains_key(uid);
        self.waiting_pods.retain(|uid, _| pod_exists(uid));
        for (uid, inbox) in self.workers.inboxes.lock().iter() {
            if !pod_exists(uid) {
                self.ctx.devices.ends(uid);
                if is_restored {
                    inbox.mark_vanished(&self.ctx);
                }
                inbox.gone();
            }
        }
        // Start the workers of orphaned containers first, so that the listed pods can find the old
        // pods for which they have to wait.
        let orphan_uids: Vec<String> =
            self.containers_by_pod.keys().filter(|uid| !pod_exists(uid)).cloned().collect();
        for uid in orphan_uids {
            self.remove_orphan(uid, is_restored);
        }
        if let Some(revision) = revision {
            restores::save_revision(&self.ctx, revision);
        }

        // Handle the pods that have already started on this node before the new pods. Within each
        // group, pods that were admitted earlier come first, and then the oldest pods.
        let mut pods_to_start = std::mem::take(&mut self.listed_pods_without_worker);
        pods_to_start.sort_by_key(|pod| {
            (self.is_new_on_node(pod), !was_taken(pod), pod.metadata.creation_timestamp.clone())
        });
        for pod in pods_to_start {
            self.ensure_worker(pod).await;
        }
        self.has_full_pod_list = true;
        self.send_mirrors_to_workers();
        self.remove_all_orphans().await;
    }

    async fn on_pod_changed(&mut self, pod: Pod) {
        if self.is_mirror_pod(&pod) {
            self.record_or_delete_mirror(pod);
            self.send_mirrors_to_workers();
        } else {
            self.ensure_worker(pod).await;
            self.workers.retry_deferred_resizes();
        }
    }

    fn on_pod_deleted(&mut self, pod: &Pod) {
        if !self.is_mirror_pod(pod) {
            self.ctx.devices.ends(uid(pod));
            self.mark_pod_deleted(uid(pod));
            return;
        }
        if let Some(mirror) = mirrored_uid(pod).and_then(|uid| self.static_pod_mirrors.get_mut(uid))
        {
            mirror.take_if(|known_mirror| uid(known_mirror) == uid(pod));
        }
        // Mirrors of other pods as well: a new one may wait for the name.
        self.send_mirrors_to_workers();
    }

    /// Starts new static pods and ends removed ones.
    async fn on_manifests_read(&mut self, pods: BTreeMap<String, Pod>) {
        let removed_uids: Vec<String> = self
            .static_pod_mirrors
            .keys()
            .filter(|uid| !pods.contains_key(*uid))
            .cloned()
            .collect();
        for uid in removed_uids {
            self.static_pod_mirrors.remove(&uid);
            self.mark_pod_deleted(&uid);
        }
        self.remove_outdated_static_pods(&pods);
        for (uid, pod) in pods {
            if let Entry::Vacant(entry) = self.static_pod_mirrors.entry(uid) {
                entry.insert(None);
                self.ensure_worker(pod).await;
            }
        }
        if self.has_full_pod_list {
            self.send_mirrors_to_workers();
        }
    }

    /// Ends static pods whose file was removed or changed while no agent was running.
    /// This does not wait for the API, which does not know them; a new pod of the same
    /// name waits for their end.
    fn remove_outdated_static_pods(&mut self, pods: &BTreeMap<String, Pod>) {
        let is_outdated = |uid: &&String| is_static_uid(uid) && !pods.contains_key(*uid);
        let outdated_uids: Vec<String> =
            self.containers_by_pod.keys().filter(is_outdated).cloned().collect();
        for uid in outdated_uids {
            self.remove_orphan(uid, false);
        }
    }

    /// The pod was deleted.
    fn mark_pod_deleted(&mut self, uid: &str) {
        self.waiting_pods.remove(uid);
        if let Some(inbox) = self.workers.get(uid) {
            inbox.gone();
        }
    }

    /// Whether a pod must wait for the end of a worker: its own, if the pod was deleted
    /// and reappeared, or for a static pod that of a pod with the same name, whose
    /// ports and files it may need.
    fn must_wait_for_old_worker(&self, pod: &Pod) -> bool {
        if let Some(inbox) = self.workers.get(uid(pod)) {
            return inbox.is_gone();
        }
        is_static(pod) && self.workers.pods().iter().any(|other| has_same_name(other, pod))
    }

    /// Whether a pod of the API is only a mirror. One that runs here does not become one
    /// by an annotation: its containers would outlive its object.
    fn is_mirror_pod(&self, pod: &Pod) -> bool {
        mirrored_uid(pod).is_some() && self.workers.get(uid(pod)).is_none()
    }

    /// Assigns a mirror to its static pod. Deletes a mirror without a static pod of its
    /// namespace and name, or one that is being deleted.
    fn record_or_delete_mirror(&mut self, pod: Pod) {
        let static_uid = mirrored_uid(&pod).unwrap_or_default();
        let running_pod = self.workers.get(static_uid).and_then(|inbox| inbox.latest_pod());
        let static_pod = self.waiting_pods.get(static_uid).or(running_pod.as_deref());
        let matches_static_pod =
            static_pod.is_some_and(|static_pod| has_same_name(static_pod, &pod));
        match self.static_pod_mirrors.get_mut(static_uid) {
            Some(mirror) if matches_static_pod && pod.metadata.deletion_timestamp.is_none() => {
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
    fn send_mirrors_to_workers(&self) {
        for (uid, mirror) in &self.static_pod_mirrors {
            if let Some(inbox) = self.workers.get(uid) {
                inbox.mirror_changed(mirror.clone());
            }
        }
    }

    /// Whether the pod has no worker and no containers here.
    fn is_new_on_node(&self, pod: &Pod) -> bool {
        let containers =
            self.containers_by_pod.get(uid(pod)).map(Vec::as_slice).unwrap_or_default();
        self.workers.get(uid(pod)).is_none() && is_new(pod, containers)
    }

    /// Passes the pod to its worker, and starts one if necessary. A new pod is admitted
    /// or refused before the next one is handled.
    async fn ensure_worker(&mut self, pod: Pod) {
        if self.must_wait_for_old_worker(&pod) {
            self.waiting_pods.insert(uid(&pod).to_owned(), pod);
            return;
        }
        let refusal =
            if self.is_new_on_node(&pod) { self.admit_catching_panics(&pod).await } else { None };
        let uid = uid(&pod).to_owned();
        if is_terminal(&pod) || pod.metadata.deletion_timestamp.is_some() {
            // The next pod may arrive before this one's worker reacts.
            self.ctx.devices.ends(&uid);
        }
        let has_disk_limits = disk_limits::has_disk_limits(&pod);
        let pod = Arc::new(pod);
        match self.workers.get(&uid) {
            Some(inbox) => inbox.pod(pod),
            None => self.spawn_worker(pod, false, refusal),
        }
        if has_disk_limits {
            self.workers.disk_limited_pod_changed.notify_one();
        }
    }

    /// A panic refuses the pod, as an unexpected error does in the kubelet.
    async fn admit_catching_panics(&self, pod: &Pod) -> Option<Refusal> {
        let work_name = || format!("admission of Pod {}", uid(pod));
        let result = guard(Work::Pod, work_name, self.ctx.admit(pod)).await;
        result.unwrap_or_else(|panic| {
            Some(Refusal { reason: "UnexpectedAdmissionError".into(), message: panic.to_string() })
        })
    }

    fn spawn_worker(&mut self, pod: Arc<Pod>, gone: bool, refusal: Option<Refusal>) {
        let uid = uid(&pod).to_owned();
        let inbox = Arc::new(Inbox::default());
        if gone {
            inbox
                .blocks_other_pods
                .store(pod.metadata.deletion_timestamp.is_some(), Ordering::Relaxed);
            inbox.gone();
        }
        if refusal.is_some() {
            inbox.release_resources();
        }
        // From now on lists of pods include this one.
        inbox.set_latest_pod(pod.clone());
        self.workers.inboxes.lock().insert(uid.clone(), inbox.clone());
        let containers = self.containers_by_pod.remove(&uid).unwrap_or_default();
        // Tell the worker which of its containers have changed since they were listed.
        for container in &containers {
            if self.changed_container_ids.remove(&container.id) {
                inbox.touched(&container.id);
            }
        }
        let meta = &pod.metadata;
        let span = info_span!("pod", namespace = meta.namespace, name = meta.name);
        if !containers.is_empty() {
            span.in_scope(|| {
                info!(containers = containers.len(), gone, "found containers of the pod")
            });
        }
        let worker = Worker::new(self.ctx.clone(), inbox, pod, gone, containers, refusal);
        let cancel = self.cancel.clone();
        let work = async move {
            worker.run(cancel).await;
            uid
        };
        self.tasks.spawn(work.instrument(span).boxed());
    }

    /// A worker has finished.
    async fn on_worker_ended(&mut self, result: Result<String, JoinError>) {
        match result {
            Ok(uid) => {
                self.trim_memory_at = Some(after(Instant::now(), IDLE_TIME_BEFORE_MEMORY_TRIM));
                self.workers.inboxes.lock().remove(&uid);
                self.containers_by_pod.remove(&uid);
                self.workers.retry_deferred_resizes();
                let waiting_pods = std::mem::take(&mut self.waiting_pods);
                let had_waiting_pods = !waiting_pods.is_empty();
                for pod in waiting_pods.into_values() {
                    self.ensure_worker(pod).await;
                }
                if had_waiting_pods && self.has_full_pod_list {
                    self.send_mirrors_to_workers();
                }
            }
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(error) => warn!(%error, "a pod's worker was aborted"),
        }
    }

    /// Passes a container event to the pod's worker.
    fn on_runtime_event(&mut self, event: &Event) {
        let Some(pod_uid) = event.labels.get(labels::POD_UID) else { return };
        self.trim_memory_at = Some(after(Instant::now(), IDLE_TIME_BEFORE_MEMORY_TRIM));
        if let Some(inbox) = self.workers.get(pod_uid) {
            match event.kind {
                EventKind::Started => inbox.started(&event.id),
                EventKind::Died | EventKind::Removed => inbox.touched(&event.id),
            }
        } else if self.containers_by_pod.contains_key(pod_uid) {
            self.changed_container_ids.insert(event.id.clone());
        }
    }

    /// Finds remains of pods that are missing in the API, and removes them: containers
    /// by labels, cgroups by name, files by directory.
    async fn remove_all_orphans(&mut self) {
        let mut pod_uids: BTreeSet<String> = self.containers_by_pod.keys().cloned().collect();
        pod_uids.extend(self.ctx.cgroups.pods());
        let ctx = self.ctx.clone();
        let pods_with_files = blocking::spawn(move || ctx.config.pods_with_files());
        pod_uids.extend(pods_with_files.await.unwrap_or_default());
        for uid in pod_uids {
            self.remove_orphan(uid, false);
        }
    }

    /// Removes the remains of a pod, unless it has a worker.
    fn remove_orphan(&mut self, uid: String, is_restored: bool) {
        if uid.is_empty() || self.workers.get(&uid).is_some() {
            return;
        }
        let containers = self.containers_by_pod.get(&uid).map(Vec::as_slice).unwrap_or_default();
        let mut pod = vanished::reconstruct_pod(&self.ctx, &uid, containers);
        let namespace = &pod.metadata.namespace;
        let name = &pod.metadata.name;
        info!(uid, namespace, name, "pod is not in the API, removing its remains");
        if is_restored && !is_static_uid(&uid) && containers.iter().any(Container::is_running) {
            pod = vanished::mark_as_terminating(&self.ctx, pod);
        }
        self.ctx.devices.ends(&uid);
        self.spawn_worker(Arc::new(pod), true, None);
    }
}
