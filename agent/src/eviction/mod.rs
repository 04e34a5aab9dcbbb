//! Evicts pods when the node is short of a resource, or when a pod exceeds its disk limits. In the
//! namespace of an account, the capacity of a claim is such a limit too (module `claim_monitor`).
//!
//! [`crate::config::thresholds`] defines what a shortage is. [`rank`] selects the pod to evict, and
//! [`limits`] detects pods that exceed a limit. None of these modules does I/O.
//!
//! The module `node` measures the free resources at every heartbeat, and the [`Evictor`] acts on
//! the result. It measures the usage of each pod, and tells the worker of the selected pod to stop
//! that pod. It evicts one pod at a time, and selects the next pod only after another measurement.
//!
//! If the runtime's disk is short of space, the evictor tries other steps before it evicts a pod.
//! It removes exited containers that are kept only for their logs, and unused images that Skiff
//! pulled. Images that the user loaded are never removed, so the messages tell the user how to
//! remove them. Old scheduled backups go even earlier, when the module `node` measures the disks.

mod claim_monitor;
mod dead_containers;
mod limit_monitor;
pub(crate) mod limits;
mod loaded_images;
mod measure;
pub(crate) mod rank;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::config::Config;
use crate::config::thresholds::{EVICTION_GRACE, Signal};
use crate::events::{About, Recorder, Severity};
use crate::images::Images;
use crate::metrics::operations::EVICTIONS;
use crate::node::{Kind, Pressures, Shortage};
use crate::pod::model::Disruption;
use crate::pod::plan::spec_grace;
use crate::pod::workers::PodWorkers;
use crate::runtime::{Container, Result, Runtime, labels};
use crate::usage::Meter;
use crate::volume;
use crate::volume::rescue::Rescuer;
use claim_monitor::ClaimMonitor;
use measure::DiskUsageScope;
use skiff_api::pod::{is_evictable, is_terminal, uid};
use skiff_util::clock::after;

/// The value of the metric label `eviction_signal` when a pod is evicted for exceeding one of its
/// disk limits.
const DISK_LIMIT_SIGNAL: &str = "ephemeralpodfs.limit";
/// Time that an evicted pod gets to stop, in addition to its grace period. After that, the next pod
/// may be selected for eviction, as in the kubelet.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Evicts pods of one node.
pub(crate) struct Evictor {
    config: Config,
    runtime: Arc<dyn Runtime>,
    meter: Meter,
    images: Images,
    workers: Arc<PodWorkers>,
    recorder: Recorder,
    /// The pod that was evicted last.
    victim: Option<Victim>,
    /// The UIDs of the evicted pods. They are recorded here, because a Pod object does not show the
    /// eviction while the API server is unavailable.
    evicted: BTreeSet<String>,
    /// Whether the evictor removed containers or images after the previous measurement of free
    /// resources, instead of evicting a pod.
    has_reclaimed: bool,
}

/// A pod that is being evicted.
struct Victim {
    uid: String,
    /// The evictor waits for the evicted pod to stop before it evicts another pod. It waits at most
    /// until this time.
    deadline: Instant,
    /// The grace period that the pod got for its eviction.
    grace: Duration,
}

impl Evictor {
    /// Creates an evictor for the pods that `workers` run.
    pub(crate) fn new(
        config: Config,
        runtime: Arc<dyn Runtime>,
        images: Images,
        workers: Arc<PodWorkers>,
        recorder: Recorder,
    ) -> Self {
        for signal in
            config.thresholds.hard.keys().map(|signal| signal.name()).chain([DISK_LIMIT_SIGNAL])
        {
            EVICTIONS.add(&[("eviction_signal", signal)], 0);
        }
        let meter = Meter::new(runtime.clone(), &config.instance, &config.node_name);
        Self {
            config,
            runtime,
            meter,
            images,
            workers,
            recorder,
            victim: None,
            evicted: BTreeSet::new(),
            has_reclaimed: false,
        }
    }

    /// Evicts pods as needed, until `cancel` fires. While a resource is short, `pressures` receives
    /// a new value after every measurement.
    pub(crate) async fn run(
        mut self,
        client: kube::Client,
        mut pressures: watch::Receiver<Pressures>,
        cancel: CancellationToken,
    ) {
        // Check the pods' disk limits concurrently with the loop below, because one check can take
        // minutes. Meanwhile, the loop must still react if the node runs short of memory or another
        // resource.
        let (offenders_tx, mut offenders_rx) = mpsc::channel(1);
        let runtime = self.runtime.clone();
        let workers = self.workers.clone();
        let claims = ClaimMonitor {
            client,
            workers: workers.clone(),
            recorder: self.recorder.clone(),
            offenders: offenders_tx.clone(),
        };
        let mut claim_monitor = Box::pin(claims.run());
        let mut monitor =
            Box::pin(limit_monitor::run(self.config.clone(), runtime, workers, offenders_tx));
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                Ok(()) = pressures.changed() => {
                    let shortage = pressures.borrow_and_update().urgent;
                    if let Some(shortage) = shortage && let Err(error) = self.relieve_shortage(&shortage).await {
                        warn!(%error, "cannot select a pod to evict");
                    }
                    // Skip any measurement of free resources that arrived while `relieve_shortage`
                    // was running. Such a measurement does not yet show what that call has freed.
                    self.has_reclaimed &= pressures.borrow_and_update().urgent.is_some();
                }
                Some((pod, message)) = offenders_rx.recv() => {
                    // The pod may have finished during the measurement, so check that it can still
                    // be evicted.
                    if self.workers.pods().iter().any(|current| uid(current) == uid(&pod) && is_evictable(current)) {
                        self.evict(&pod, DISK_LIMIT_SIGNAL, message, EVICTION_GRACE);
                    }
                }
                never = &mut monitor => match never {},
                never = &mut claim_monitor => match never {},
            }
        }
    }

    /// Reacts to a shortage. First tries to free disk space by removing files, containers and
    /// images, and otherwise evicts one pod.
    async fn relieve_shortage(&mut self, shortage: &Shortage) -> Result<()> {
        let kind = Kind::of(shortage.signal);
        let is_disk = matches!(kind, Kind::Disk | Kind::Inodes);
        for uid in self.evicted.iter().filter(|_| is_disk) {
            if self.remove_files_of_evicted_pod(uid).await? {
                return Ok(());
            }
        }
        if self.is_evicting() {
            self.shorten_grace(shortage);
            return Ok(());
        }
        let place = if is_disk {
            self.disk_usage_scope_for_signal(shortage.signal).await?
        } else {
            DiskUsageScope::default()
        };
        let removed =
            if place.containers { self.remove_unused_containers_and_images().await? } else { 0 };
        // If containers or images were removed, evict no pod yet, because the next measurement may
        // show enough free disk space. Do not wait twice in a row, because a busy node always has
        // something to remove.
        self.has_reclaimed = removed > 0 && !self.has_reclaimed;
        if self.has_reclaimed {
            return Ok(());
        }
        let node = About::node(&self.config.node_name);
        let advice =
            if place.containers { self.advice_on_removing_user_images().await } else { None };
        // Add the advice to the node's Event too, because there may be no pod left to evict.
        let mut message = format!("Attempting to reclaim {}", kind.resource());
        if let Some(advice) = &advice {
            message = format!("{message}. {advice}");
        }
        self.recorder.about(node, Severity::Warning, "EvictionThresholdMet", message);
        let mut pods = self.workers.pods();
        pods.retain(|pod| !self.evicted.contains(uid(pod)));
        let uses = if is_disk {
            measure::disk_usage_by_pod(self.runtime.as_ref(), &self.config, &pods, kind, place)
                .await?
        } else {
            measure::memory_or_process_usage(&self.meter, kind).await?
        };
        if let Some(pod) = rank::victim(kind, &pods, &uses) {
            let used = uses.get(uid(pod)).cloned().unwrap_or_default();
            let grace = self.config.thresholds.pod_grace(shortage.is_hard, spec_grace(pod));
            let mut message = rank::message(shortage, pod, &used);
            message.extend(advice);
            self.evict(pod, shortage.signal.name(), message, grace);
        }
        Ok(())
    }

    /// Returns advice on how to remove unused images that the user loaded. Returns `None` if there
    /// are no such images. An error is only logged, because it must not prevent an eviction.
    async fn advice_on_removing_user_images(&self) -> Option<String> {
        match self.images.unused_loaded_images().await {
            Ok(unused) => loaded_images::removal_advice(&self.config.node_name, &unused),
            Err(error) => {
                warn!(%error, "cannot list the unused loaded images on this node");
                None
            }
        }
    }

    /// Returns the parts of a pod's data that are on the nearly full disk. `signal` identifies that
    /// disk: `nodefs` or `imagefs`.
    ///
    /// Volumes are on the disk of the data directory. The writable layers and logs of containers
    /// are on the container runtime's disk. These two may be the same disk.
    async fn disk_usage_scope_for_signal(&self, signal: Signal) -> Result<DiskUsageScope> {
        let root = self.runtime.version().await?.root_dir;
        let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
        let is_same_disk = device(Path::new(&root)) == device(&self.config.data_dir);
        let is_runtime_disk = matches!(signal, Signal::Imagefs | Signal::ImagefsInodes);
        Ok(DiskUsageScope {
            volumes: is_same_disk || !is_runtime_disk,
            containers: is_same_disk || is_runtime_disk,
            for_ranking: true,
        })
    }

    /// Removes the exited containers that are kept only for their logs, and the unused images that
    /// Skiff pulled. Returns the total number of removed containers and images.
    async fn remove_unused_containers_and_images(&self) -> Result<usize> {
        let selector = self.config.container_labels();
        let containers = self.runtime.list(&selector).await?;
        let dead = dead_containers::removable_container_ids(
            &containers,
            &self.workers.pods(),
            &self.evicted,
        );
        let mut count = 0;
        for container in &containers {
            let id = &container.id;
            if !dead.contains(id) || Box::pin(self.awaits_rescue(container)).await {
                continue;
            }
            match self.runtime.remove(id).await {
                Ok(()) => count += 1,
                Err(error) => warn!(%error, id, "cannot remove an exited container"),
            }
        }
        if count > 0 {
            info!(count, "removed exited containers to free disk space");
        }
        match self.images.remove_unused(Timestamp::now()).await {
            Ok(images) => count += images,
            Err(error) => warn!(%error, "cannot remove unused images"),
        }
        Ok(count)
    }

    /// Whether Docker would delete files with `container` that the user expects on a volume. Only the
    /// pod's worker saves such files, because the copy needs disk space and can take any time.
    async fn awaits_rescue(&self, container: &Container) -> bool {
        let pod_dir = self.config.pod_dir(container.label(labels::POD_UID));
        let Some(rescuer) = Rescuer::new(self.runtime.as_ref(), pod_dir, None) else {
            return false;
        };
        rescuer.may_have_files(container).await
    }

    /// Removes the files of an evicted pod if none of its containers is running. Returns whether
    /// any files were removed.
    ///
    /// The pod's worker removes the files only after the API server has accepted the pod's final
    /// status. While the API server is unavailable, a node with a full disk cannot wait for that.
    async fn remove_files_of_evicted_pod(&self, uid: &str) -> Result<bool> {
        let dir = self.config.pod_dir(uid);
        if !dir.exists() {
            return Ok(false);
        }
        let mut selector = self.config.container_labels();
        selector.insert(labels::POD_UID.into(), uid.into());
        let containers = self.runtime.list(&selector).await?;
        let is_sandbox =
            |container: &Container| container.label(labels::CONTAINER) == labels::SANDBOX;
        if containers.iter().any(|container| container.is_running() && !is_sandbox(container)) {
            return Ok(false);
        }
        // The rescue needs the pod's directory to find the pod's volumes.
        for container in &containers {
            if Box::pin(self.awaits_rescue(container)).await {
                return Ok(false);
            }
        }
        match volume::remove_files_except_teardown_info(&dir).await {
            Ok(freed) => Ok(freed),
            Err(error) => {
                warn!(%error, dir = %dir.display(), "cannot remove the files of an evicted pod");
                Ok(false)
            }
        }
    }

    /// Whether an eviction is in progress.
    fn is_evicting(&self) -> bool {
        let Some(victim) = &self.victim else { return false };
        let is_running_victim = |pod: &Arc<Pod>| uid(pod) == victim.uid && !is_terminal(pod);
        Instant::now() < victim.deadline && self.workers.pods().iter().any(is_running_victim)
    }

    /// Shortens the grace period of a running eviction for a soft threshold, if a hard threshold is
    /// now crossed.
    fn shorten_grace(&mut self, shortage: &Shortage) {
        let Some(victim) = &mut self.victim else { return };
        let grace = self.config.thresholds.pod_grace(shortage.is_hard, victim.grace);
        if grace < victim.grace {
            victim.grace = grace;
            victim.deadline = after(Instant::now(), EVICTION_TIMEOUT.saturating_add(grace));
            // The pod's worker keeps the message of the first eviction, so no new message is
            // needed.
            let message = String::new();
            self.workers.disrupt(&victim.uid, Disruption::Evicted { message, grace });
        }
    }

    fn evict(&mut self, pod: &Pod, signal: &str, message: String, grace: Duration) {
        let pods = self.workers.pods();
        self.evicted.retain(|known| pods.iter().any(|pod| uid(pod) == known));
        // Count each pod only once. While the API server is unavailable, an evicted pod keeps its
        // files and is selected again in every pass.
        if self.evicted.insert(uid(pod).to_owned()) {
            EVICTIONS.add(&[("eviction_signal", signal)], 1);
            let deadline = after(Instant::now(), EVICTION_TIMEOUT.saturating_add(grace));
            self.victim = Some(Victim { uid: uid(pod).to_owned(), deadline, grace });
        }
        self.workers.disrupt(uid(pod), Disruption::Evicted { message, grace });
    }
}
