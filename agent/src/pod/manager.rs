//! The pod manager watches the API server and the container runtime. It starts a worker for each
//! pod, and passes all changes on to that worker.
//!
//! Every pod that is bound to this node has a worker. So does every pod that has left containers, a
//! cgroup or files on this node. If such a pod is missing from the API, its leftovers are removed.
//! This happens only after the API server has sent a complete list of pods. So nothing is removed
//! while the API server is unavailable or still starting.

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
use skiff_util::clock::after;
use skiff_util::panics::{Work, guard};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info, info_span, warn};

use super::admit::{is_new, was_taken};
use super::api;
use super::context::Context;
use super::disk_limits;
use super::inbox::Inbox;
use super::model::Refusal;
use super::restores;
use super::static_pods::{ManifestDir, has_same_name, is_static_uid};
use super::vanished;
use super::worker::Worker;
use super::workers::PodWorkers;
use crate::error::describe;
use crate::runtime::{Container, Event, EventKind, RuntimeError, labels};

/// The allocator returns its unused memory to the operating system after this much idle time. Idle
/// means that no container changes and no worker finishes.
const IDLE_TIME_BEFORE_MEMORY_TRIM: Duration = Duration::from_secs(5);

/// The first delay before the agent tries again to connect to an unavailable container runtime. The
/// delay doubles after each failure, up to `RUNTIME_RETRY_MAX`.
const RUNTIME_RETRY_MIN: Duration = Duration::from_millis(250);
const RUNTIME_RETRY_MAX: Duration = Duration::from_secs(5);

/// Starts a worker for each pod of this node, and passes changes from the API and the container
/// runtime to the workers.
pub(crate) struct Manager {
    ctx: Arc<Context>,
    workers: Arc<PodWorkers>,
    /// Publishes the error of the container runtime while the runtime is unavailable, and `None`
    /// otherwise. The Node's condition depends on this value.
    runtime_tx: watch::Sender<Option<String>>,
    /// Notified when the API server is available again after an outage. The agent then starts a new
    /// watch of the node's pods, because the connection of the old watch may be dead.
    api_recovered: Arc<Notify>,
    /// Tells whether the container runtime has stopped responding. During that time, the manager
    /// postpones changes of pods from the API.
    ///
    /// When the runtime hangs, the node controller marks the node's pods as not ready. The agent
    /// still remembers their containers as running. If it reacted to that change, it would wrongly
    /// mark the pods as ready again.
    runtime_hangs_rx: watch::Receiver<bool>,
    /// The running workers, each of which returns its pod's UID. A task that deletes a mirror pod
    /// returns an empty string.
    tasks: JoinSet<String>,
    /// The containers from the runtime's last list, by pod UID. A pod's entry is handed to its
    /// worker when that worker starts.
    containers_by_pod: BTreeMap<String, Vec<Container>>,
    /// The IDs of containers that have changed since the agent listed all containers. Only
    /// containers whose pod has no worker yet are included. The pod's worker is told about these
    /// changes when it starts.
    changed_container_ids: BTreeSet<String>,
    /// Whether the API server has sent a complete list of this node's pods at least once.
    has_full_pod_list: bool,
    /// The pods in the API server's incoming list that have no worker yet. Their workers start when
    /// the list is complete, because only then are all other pods known.
    listed_pods_without_worker: Vec<Pod>,
    /// The directory with the manifests of static pods, if the node has such a directory.
    manifests: Option<ManifestDir>,
    /// The UID of each static pod, with its mirror pod if the API has one.
    static_pod_mirrors: BTreeMap<String, Option<Arc<Pod>>>,
    /// The pods that cannot start until another worker has finished, by UID. See
    /// [`Self::must_wait_for_old_worker`].
    waiting_pods: BTreeMap<String, Pod>,
    /// The time at which the allocator will return its unused memory to the operating system.
    trim_memory_at: Option<Instant>,
    cancel: CancellationToken,
}

/// The reason why a pod that has containers or files on this node no longer exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OrphanCause {
    /// The pod or its manifest was deleted.
    Deletion,
    /// The cluster was restored from a backup that lacks the pod. The pod's running containers get
    /// their grace period to stop.
    Restore,
}

impl Manager {
    /// Creates the pod manager, which starts a worker task for each pod of this node. Through
    /// `runtime_tx`, it reports whether the container runtime is unavailable. The caller notifies
    /// `api_recovered` when the API server is available again after an outage.
    pub(crate) fn new(
        ctx: Arc<Context>,
        manifests: Option<ManifestDir>,
        runtime_tx: watch::Sender<Option<String>>,
        runtime_hangs_rx: watch::Receiver<bool>,
        api_recovered: Arc<Notify>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            workers: ctx.pods.clone(),
            ctx,
            runtime_tx,
            api_recovered,
            runtime_hangs_rx,
            tasks: JoinSet::new(),
            containers_by_pod: BTreeMap::new(),
            changed_container_ids: BTreeSet::new(),
            has_full_pod_list: false,
            listed_pods_without_worker: Vec::new(),
            manifests,
            static_pod_mirrors: BTreeMap::new(),
            waiting_pods: BTreeMap::new(),
            trim_memory_at: None,
            cancel,
        }
    }

    /// Starts and supervises a worker task for each pod of this node, until the agent is cancelled.
    /// The pods' containers keep running after that.
    pub(crate) async fn run(mut self) {
        let cancel = self.cancel.clone();
        // List the existing containers before the first pod is handled, so that the workers adopt
        // these containers.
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
                        warn!(%error, "cannot watch the directory of static pods any longer");
                        break;
                    }
                    (Ok(()), None) => {}
                },
                () = cancel.cancelled() => break,
                Ok(()) = self.runtime_hangs_rx.changed() => {}
                change = pods.next(), if !is_paused => match change {
                    Change::Listing => self.begin_pod_list(),
                    Change::Put(pod) if pods.is_listing() => self.on_pod_listed(pod).await,
                    Change::Listed(uids) => self.on_pod_list_complete(&uids).await,
                    Change::Put(pod) => self.on_pod_changed(pod).await,
                    Change::Delete(pod) => self.on_pod_deleted(&pod),
                },
                () = api_recovered.notified() => pods = self.watch_pods(),
                event = runtime_events.next() => match event {
                    Some(Ok(event)) => self.on_runtime_event(&event),
                    error_or_end => {
                        let reason = match error_or_end {
                            Some(Err(error)) => error.reason().to_owned(),
                            _ => "the container runtime closed its event stream".into(),
                        };
                        warn!(reason, "lost the connection to the container runtime, reconnecting");
                        self.workers.inboxes.lock().values().for_each(|inbox| inbox.runtime_lost());
                        self.runtime_tx.send_replace(Some(reason));
                        let Some(events) = self.connect_to_runtime().await else { break };
                        runtime_events = events;
                        if self.has_full_pod_list {
                            self.remove_leftovers_of_deleted_pods().await;
                        }
                    }
                },
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.on_worker_ended(ended).await;
                }
                () = sleep_until(self.trim_memory_at.unwrap_or_else(Instant::now)), if self.trim_memory_at.is_some() => {
                    self.trim_memory_at = None;
                    skiff_util::malloc::trim();
                }
            }
        }
        // Wait until all workers have finished.
        while self.tasks.join_next().await.is_some() {}
    }

    fn watch_pods(&self) -> Reflector<Pod, String> {
        // The default configuration makes the leader serve the list. A lagging API server could
        // omit pods, and the agent removes every pod that is missing from a complete list.
        let config = watcher::Config::default()
            .fields(&format!("spec.nodeName={}", self.ctx.config.node_name));
        let pods = Reflector::new(Api::all(self.ctx.client.clone()), config);
        pods.keyed(|pod| uid(pod).to_owned()).logging(warnings!())
    }

    /// Connects to the container runtime, retrying until it succeeds, and returns the stream of
    /// container events. Returns `None` if the manager is cancelled first.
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
                    warn!(%error, "cannot connect to the container runtime, will retry");
                    self.runtime_tx.send_replace(Some(error.reason().to_owned()));
                }
            }
            self.cancel.run_until_cancelled(tokio::time::sleep(retry_delay)).await?;
            retry_delay = (retry_delay * 2).min(RUNTIME_RETRY_MAX);
        }
    }

    /// Subscribes to the runtime's events, and then lists all containers. In this order, no change
    /// is missed. Each existing worker gets the list of its pod's containers.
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

    /// Prepares for a new list of pods from the API server, by forgetting what the previous list
    /// contained.
    fn begin_pod_list(&mut self) {
        self.listed_pods_without_worker.clear();
        self.static_pod_mirrors.values_mut().for_each(|mirror| *mirror = None);
    }

    /// Handles one pod of the list that the API server is currently sending.
    async fn on_pod_listed(&mut self, pod: Pod) {
        if self.is_mirror_pod(&pod) {
            self.record_or_delete_mirror_pod(pod);
        } else if self.workers.get(uid(&pod)).is_none() {
            self.listed_pods_without_worker.push(pod);
        } else {
            self.ensure_worker(pod).await;
        }
    }

    /// Handles the end of a complete list of pods. Stops the pods that are missing from the list,
    /// and admits the new pods.
    async fn on_pod_list_complete(&mut self, listed_uids: &BTreeSet<String>) {
        // A pod that runs on this node may be missing from the API's list. Find out why. If the
        // cluster was restored from a backup, the pod gets its grace period to stop. Otherwise, the
        // pod was deleted by force. Unless it was already terminating, it then gets only a second
        // to stop, because its replacement may already be running.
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
                    vanished::stop_pod_removed_by_restore(&self.ctx, inbox);
                }
                inbox.gone();
            }
        }
        // Start to remove the containers of pods that are no longer in the API. Do this before
        // starting the pods from the API's list. A new pod may have to wait until such an old pod
        // has stopped. So the old pod must already be known.
        let orphan_uids: Vec<String> =
            self.containers_by_pod.keys().filter(|uid| !pod_exists(uid)).cloned().collect();
        let cause = if is_restored { OrphanCause::Restore } else { OrphanCause::Deletion };
        for uid in orphan_uids {
            self.remove_orphan(uid, cause);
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
        self.send_mirror_pods_to_workers();
        self.remove_leftovers_of_deleted_pods().await;
    }

    async fn on_pod_changed(&mut self, pod: Pod) {
        if self.is_mirror_pod(&pod) {
            self.record_or_delete_mirror_pod(pod);
            self.send_mirror_pods_to_workers();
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
        // A mirror pod was deleted, so tell the workers of all static pods. A new static pod with
        // the same name could not create its own mirror pod while the old one existed.
        self.send_mirror_pods_to_workers();
    }

    /// Starts the static pods whose manifests are new, and stops the static pods whose manifests
    /// were removed.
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
            self.send_mirror_pods_to_workers();
        }
    }

    /// Stops the static pods whose manifests were removed or changed while no agent was running.
    ///
    /// This does not wait for the list from the API server, because the API does not know these
    /// pods. A new pod with the same name waits until the old pod has stopped.
    fn remove_outdated_static_pods(&mut self, pods: &BTreeMap<String, Pod>) {
        let is_outdated = |uid: &&String| is_static_uid(uid) && !pods.contains_key(*uid);
        let outdated_uids: Vec<String> =
            self.containers_by_pod.keys().filter(is_outdated).cloned().collect();
        for uid in outdated_uids {
            self.remove_orphan(uid, OrphanCause::Deletion);
        }
    }

    /// Tells the pod's worker that the pod was deleted. If the pod is still waiting to start, it is
    /// forgotten.
    fn mark_pod_deleted(&mut self, uid: &str) {
        self.waiting_pods.remove(uid);
        if let Some(inbox) = self.workers.get(uid) {
            inbox.gone();
        }
    }

    /// Whether the pod cannot start until an old worker has finished. There are two such cases:
    ///
    /// - The pod was deleted and has reappeared, and its previous worker is still cleaning up.
    /// - The pod is a static pod, and another pod with the same name still has a worker. The new
    ///   pod may need the ports and files of that pod.
    fn must_wait_for_old_worker(&self, pod: &Pod) -> bool {
        if let Some(inbox) = self.workers.get(uid(pod)) {
            return inbox.is_gone();
        }
        is_static(pod) && self.workers.pods().iter().any(|other| has_same_name(other, pod))
    }

    /// Returns whether a pod from the API is a mirror pod, which only represents a static pod.
    ///
    /// If the agent already runs a pod, adding the mirror annotation to that pod has no effect. The
    /// agent must still treat it as an ordinary pod, and stop its containers when it is deleted.
    fn is_mirror_pod(&self, pod: &Pod) -> bool {
        mirrored_uid(pod).is_some() && self.workers.get(uid(pod)).is_none()
    }

    /// Records a mirror pod for the static pod that it represents. Deletes the mirror pod instead
    /// if it is terminating, or if no static pod has its namespace and name.
    fn record_or_delete_mirror_pod(&mut self, pod: Pod) {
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
                        warn!(
                            error = describe(&error),
                            name = pod.metadata.name,
                            "cannot delete a mirror pod"
                        );
                    }
                    // This task is not a pod's worker, so it has no pod UID to return.
                    String::new()
                };
                self.tasks.spawn(delete.boxed());
            }
        }
    }

    /// Sends the worker of each static pod its current mirror pod.
    fn send_mirror_pods_to_workers(&self) {
        for (uid, mirror) in &self.static_pod_mirrors {
            if let Some(inbox) = self.workers.get(uid) {
                inbox.notify_mirror_pod_changed(mirror.clone());
            }
        }
    }

    /// Whether the pod needs admission: it has no worker, and it has not started on this node.
    fn is_new_on_node(&self, pod: &Pod) -> bool {
        let containers =
            self.containers_by_pod.get(uid(pod)).map(Vec::as_slice).unwrap_or_default();
        self.workers.get(uid(pod)).is_none() && is_new(pod, containers)
    }

    /// Passes the pod to its worker, and starts a worker if the pod has none. A new pod is admitted
    /// or rejected here, before the manager handles the next pod.
    async fn ensure_worker(&mut self, pod: Pod) {
        if self.must_wait_for_old_worker(&pod) {
            self.waiting_pods.insert(uid(&pod).to_owned(), pod);
            return;
        }
        let refusal =
            if self.is_new_on_node(&pod) { self.admit_catching_panics(&pod).await } else { None };
        let uid = uid(&pod).to_owned();
        if is_terminal(&pod) || pod.metadata.deletion_timestamp.is_some() {
            // Record that this pod's devices, such as GPUs, will soon be free. A new pod then waits
            // for them instead of being rejected. Do this here, because the new pod may arrive
            // before this pod has begun to stop.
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

    /// Runs the admission checks, and returns the reason if the pod is rejected. A panic in the
    /// checks also rejects the pod, as an unexpected error does in the kubelet.
    async fn admit_catching_panics(&self, pod: &Pod) -> Option<Refusal> {
        let work_name = || format!("admission of Pod {}", uid(pod));
        let result = guard(Work::Pod, work_name, self.ctx.admit(pod)).await;
        result.unwrap_or_else(|panic| {
            Some(Refusal { reason: "UnexpectedAdmissionError".into(), message: panic.to_string() })
        })
    }

    /// Starts the worker of a pod. `gone` tells that the pod no longer exists in the API, so that
    /// the worker only cleans up. `refusal` is set if admission has rejected the pod.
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
        // Add the pod to the node's table of pod workers, so that all lists of this node's pods
        // include it from now on. The table's entry is the `Inbox` through which the worker
        // receives messages.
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
                info!(containers = containers.len(), gone, "found existing containers of the pod")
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

    /// Forgets the pod of a worker that has finished, and starts the pods that were waiting for
    /// that worker.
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
                    self.send_mirror_pods_to_workers();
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

    /// Finds and removes the leftovers of pods that are missing from the API. Containers are found
    /// by their labels, cgroups by their names, and files by the pods' directories.
    async fn remove_leftovers_of_deleted_pods(&mut self) {
        let mut pod_uids: BTreeSet<String> = self.containers_by_pod.keys().cloned().collect();
        pod_uids.extend(self.ctx.cgroups.pods());
        let ctx = self.ctx.clone();
        let pods_with_files = tokio::task::spawn_blocking(move || ctx.config.pods_with_files());
        pod_uids.extend(pods_with_files.await.unwrap_or_default());
        for uid in pod_uids {
            self.remove_orphan(uid, OrphanCause::Deletion);
        }
    }

    /// Starts a worker that removes the containers and files of a pod. The pod is no longer in the
    /// API. Does nothing if the pod already has a worker.
    fn remove_orphan(&mut self, uid: String, cause: OrphanCause) {
        if uid.is_empty() || self.workers.get(&uid).is_some() {
            return;
        }
        let containers = self.containers_by_pod.get(&uid).map(Vec::as_slice).unwrap_or_default();
        let mut pod = vanished::reconstruct_pod(&self.ctx, &uid, containers);
        let namespace = &pod.metadata.namespace;
        let name = &pod.metadata.name;
        info!(uid, namespace, name, "pod is not in the API, removing its containers and files");
        if cause == OrphanCause::Restore
            && !is_static_uid(&uid)
            && containers.iter().any(Container::is_running)
        {
            pod = vanished::mark_as_terminating(&self.ctx, pod);
        }
        self.ctx.devices.ends(&uid);
        self.spawn_worker(Arc::new(pod), true, None);
    }
}
