//! Node-pressure eviction, and eviction of pods beyond their disk limits.
//!
//! [`crate::config::thresholds`] define a shortage, [`rank`] selects the pod to evict,
//! and [`limits`] finds pods beyond a limit; all are pure. The [`Evictor`] measures and
//! tells the pod's worker, whose plan ends the pod. The node module measures resources
//! with every heartbeat; the evictor acts on its result. It evicts one pod at a time,
//! and selects the next after another measurement.
//!
//! When the runtime's disk is short of space, ended containers that are kept for their
//! logs and unused images that Skiff pulled are removed before any pod is evicted.
//! Loaded images are kept, so the messages tell the user how to remove them.

mod dead_containers;
mod limit_monitor;
pub mod limits;
mod loaded_images;
mod measure;
pub mod rank;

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
use measure::MeasuredParts;
use skiff_api::pod::{is_evictable, is_terminal, uid};
use skiff_clock::after;

/// The signal in metrics for a pod that exceeds one of its own limits.
const DISK_LIMIT_SIGNAL: &str = "ephemeralpodfs.limit";
/// Time for an evicted pod to end after its grace period before another one is
/// selected; as in the kubelet.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Evicts pods of one node.
pub struct Evictor {
    config: Config,
    runtime: Arc<dyn Runtime>,
    meter: Meter,
    images: Images,
    workers: Arc<PodWorkers>,
    recorder: Recorder,
    /// The pod that was evicted last.
    victim: Option<Victim>,
    /// UIDs of evicted pods. Their objects do not show it while the API is unavailable.
    evicted: BTreeSet<String>,
    /// Whether the last pass removed containers or images instead of a pod.
    has_reclaimed: bool,
}

/// A pod that is being evicted.
struct Victim {
    uid: String,
    /// The node evicts no other pod before this time.
    deadline: Instant,
    /// The pod's grace period.
    grace: Duration,
}

impl Evictor {
    /// An evictor for the pods of these workers.
    pub fn new(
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

    /// Runs until cancelled. `pressures` changes with every measurement while a
    /// resource runs short.
    pub async fn run(
        mut self,
        mut pressures: watch::Receiver<Pressures>,
        cancel: CancellationToken,
    ) {
        // Checking disk limits can take minutes, so it runs beside the reaction to shortages.
        let (offenders_tx, mut offenders_rx) = mpsc::channel(1);
        let runtime = self.runtime.clone();
        let workers = self.workers.clone();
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
                    // A measurement taken meanwhile does not show what the pass has freed.
                    self.has_reclaimed &= pressures.borrow_and_update().urgent.is_some();
                }
                Some((pod, message)) = offenders_rx.recv() => {
                    // It may have ended during the measurement.
                    if self.workers.pods().iter().any(|current| uid(current) == uid(&pod) && is_evictable(current)) {
                        self.evict(&pod, DISK_LIMIT_SIGNAL, message, EVICTION_GRACE);
                    }
                }
                never = &mut monitor => match never {},
            }
        }
    }

    /// Frees unused images and containers, or evicts a pod.
    async fn relieve_shortage(&mut self, shortage: &Shortage) -> Result<()> {
        let kind = Kind::of(shortage.signal);
        let is_disk = matches!(kind, Kind::Disk | Kind::Inodes);
        for uid in self.evicted.iter().filter(|_| is_disk) {
            if self.remove_evicted_files(uid).await? {
                return Ok(());
            }
        }
        if self.is_evicting() {
            self.shorten_grace(shortage);
            return Ok(());
        }
        let place = if is_disk {
            self.pod_parts_on_disk(shortage.signal).await?
        } else {
            MeasuredParts::default()
        };
        let removed =
            if place.containers { self.remove_unused_containers_and_images().await? } else { 0 };
        // The next measurement shows whether this was enough. It is awaited only once,
        // because a busy node always has something to remove.
        self.has_reclaimed = removed > 0 && !self.has_reclaimed;
        if self.has_reclaimed {
            return Ok(());
        }
        let node = About::node(&self.config.node_name);
        let advice = if place.containers { self.advice_on_loaded_images().await } else { None };
        // The node's Event has the advice too, because there may be no pod left to evict.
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

    /// Tells how to remove the unused loaded images, if there are any. An error only leaves the
    /// advice out, because it must not prevent an eviction.
    async fn advice_on_loaded_images(&self) -> Option<String> {
        match self.images.unused_loaded_images().await {
            Ok(unused) => loaded_images::removal_advice(&self.config.node_name, &unused),
            Err(error) => {
                warn!(%error, "cannot list the unused loaded images");
                None
            }
        }
    }

    /// Parts of a pod that are on the disk of a signal: volumes are on the agent's
    /// disk, layers and logs of containers on the runtime's. Both may be the same.
    async fn pod_parts_on_disk(&self, signal: Signal) -> Result<MeasuredParts> {
        let root = self.runtime.version().await?.root_dir;
        let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
        let is_same_disk = device(Path::new(&root)) == device(&self.config.data_dir);
        let is_runtime_disk = matches!(signal, Signal::Imagefs | Signal::ImagefsInodes);
        Ok(MeasuredParts {
            volumes: is_same_disk || !is_runtime_disk,
            containers: is_same_disk || is_runtime_disk,
            for_ranking: true,
        })
    }

    /// Removes ended containers that are kept for their logs, and unused images that
    /// Skiff pulled. Returns the number of both.
    async fn remove_unused_containers_and_images(&self) -> Result<usize> {
        let selector = self.config.container_labels();
        let containers = self.runtime.list(&selector).await?;
        let dead = dead_containers::removable_container_ids(
            &containers,
            &self.workers.pods(),
            &self.evicted,
        );
        let mut count = 0;
        for id in &dead {
            match self.runtime.remove(id).await {
                Ok(()) => count += 1,
                Err(error) => warn!(%error, id, "ended container not removed"),
            }
        }
        if count > 0 {
            info!(count, "removed ended containers to make room");
        }
        match self.images.remove_unused(Timestamp::now()).await {
            Ok(images) => count += images,
            Err(error) => warn!(%error, "unused images not removed"),
        }
        Ok(count)
    }

    /// Removes the files of an evicted pod as soon as none of its containers runs. Its
    /// worker does this only after the API has the final status, which takes too long
    /// for a full disk while the API is unavailable. Returns whether there were files.
    async fn remove_evicted_files(&self, uid: &str) -> Result<bool> {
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
        match volume::remove_files_except_records(&dir).await {
            Ok(freed) => Ok(freed),
            Err(error) => {
                warn!(%error, dir = %dir.display(), "files of an evicted pod not removed");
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

    /// Ends the grace period of a soft eviction when a hard threshold is crossed.
    fn shorten_grace(&mut self, shortage: &Shortage) {
        let Some(victim) = &mut self.victim else { return };
        let grace = self.config.thresholds.pod_grace(shortage.is_hard, victim.grace);
        if grace < victim.grace {
            victim.grace = grace;
            victim.deadline = after(Instant::now(), EVICTION_TIMEOUT.saturating_add(grace));
            // The earlier message stays.
            let message = String::new();
            self.workers.disrupt(&victim.uid, Disruption::Evicted { message, grace });
        }
    }

    fn evict(&mut self, pod: &Pod, signal: &str, message: String, grace: Duration) {
        let pods = self.workers.pods();
        self.evicted.retain(|known| pods.iter().any(|pod| uid(pod) == known));
        // Without the API, an evicted pod keeps its files and is found again at every pass.
        if self.evicted.insert(uid(pod).to_owned()) {
            EVICTIONS.add(&[("eviction_signal", signal)], 1);
            let deadline = after(Instant::now(), EVICTION_TIMEOUT.saturating_add(grace));
            self.victim = Some(Victim { uid: uid(pod).to_owned(), deadline, grace });
        }
        self.workers.disrupt(uid(pod), Disruption::Evicted { message, grace });
    }
}
