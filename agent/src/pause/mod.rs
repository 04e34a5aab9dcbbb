//! Pauses pods for a moment, so that a copy of their volumes shows one instant.
//!
//! A pause freezes all processes of a pod's containers. The pod keeps its connections, because the
//! kernel goes on accepting packets for it. The sandbox is not paused.
//!
//! No pod may stay paused. So each pause runs in a task of its own, which resumes the containers
//! whatever happens to the caller. If the agent is killed, the next agent resumes them.
//!
//! - `gate.rs` makes probes, hooks, exec sessions, starts and stops wait for the end of a pause.
//! - `container.rs` pauses and resumes one container.
//! - `record.rs` remembers the paused containers on disk.
//!
//! Left out: halting the grace period of a container that stops, because Docker cannot do that. So
//! a pause waits until the container has stopped, unless the stop takes unusually long.

mod container;
mod gate;
mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::future::join_all;
use skiff_api::volume_snapshot::PAUSE_LIMIT;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tracing::info;

use crate::config::Config;
use crate::runtime::docker::Docker;
use crate::runtime::{Runtime, RuntimeError, labels};
use gate::ClosedGate;
pub use gate::PauseGate;
pub(crate) use gate::{PauseBlocker, PauseGates, Reservation};
use record::PauseRecord;

/// A pause waits this long, plus its own limit, for other pauses of its pods and for containers that
/// start or stop. This is twice the default grace period.
const BUSY_POD_TIMEOUT: Duration = Duration::from_secs(60);

/// If the containers cannot be resumed for this long, their pods' gates open anyway. A user or a
/// liveness probe can then get such a container replaced.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest time by which [`resume_interrupted_pauses`] delays the start of a node.
const EARLY_RESUME_TIMEOUT: Duration = Duration::from_secs(5);

const AGENT_STOPS: &str = "cannot pause the pods, because the node's agent is stopping";

/// Resumes the containers that a killed agent has left paused. The agent does this too, but a node
/// may have to wait for a master before it can start its agent.
///
/// No agent may be running with this data directory.
pub async fn resume_interrupted_pauses(data_dir: &Path, docker_socket: &Path) {
    let docker = Docker::new(docker_socket);
    let records = PauseRecord::read_all(data_dir);
    let resumes = records.iter().map(|record| resume_recorded_containers(&docker, record));
    // After a time-out the records remain, so that the agent tries again.
    let _ = timeout(EARLY_RESUME_TIMEOUT, join_all(resumes)).await;
}

/// Pauses the pods of this node.
#[derive(Clone)]
pub(crate) struct PodPauses {
    runtime: Arc<dyn Runtime>,
    gates: PauseGates,
    instance: String,
    data_dir: PathBuf,
    /// One task for each pause whose containers do not all run again yet.
    tasks: TaskTracker,
    /// Cancelled when the agent stops, which ends all pauses.
    cancel: CancellationToken,
}

impl PodPauses {
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        gates: PauseGates,
        config: &Config,
        cancel: CancellationToken,
    ) -> Self {
        let instance = config.instance.clone();
        let data_dir = config.data_dir.clone();
        Self { runtime, gates, instance, data_dir, tasks: TaskTracker::new(), cancel }
    }

    /// Begins to resume the containers that a killed agent has left paused. Call this before
    /// anything else uses the gates.
    pub(crate) async fn resume_interrupted(&self) {
        for record in PauseRecord::read_all(&self.data_dir) {
            // Two records name the same pod only if the older record could not be removed.
            let gates = timeout(Duration::ZERO, self.gates.close_all(&record.pod_uids)).await;
            let gates = gates.unwrap_or_default();
            let runtime = self.runtime.clone();
            self.tasks.spawn(async move {
                let resuming = resume_recorded_containers(runtime.as_ref(), &record);
                open_gates_if_stuck(&gates, resuming).await;
            });
        }
    }

    /// Waits until the agent stops, and then until all containers run again.
    pub(crate) async fn resume_all_at_shutdown(self) {
        self.cancel.cancelled().await;
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Pauses all running containers of the pods with these UIDs. Unknown UIDs are ignored. The
    /// pause ends by itself `limit` after it began.
    pub(crate) async fn pause(
        &self,
        pod_uids: &[String],
        limit: Duration,
    ) -> anyhow::Result<Pause> {
        // From here on, dropping this future or its result ends the pause.
        let end = self.cancel.child_token();
        let end_on_drop = end.clone().drop_guard();

        let preparation = end.run_until_cancelled(self.prepare(pod_uids, limit)).await;
        let (gates, record) = preparation.context(AGENT_STOPS)??;

        let container_count = record.container_ids.len();
        let (begun_tx, begun_rx) = oneshot::channel();
        let (paused_tx, paused_rx) = mpsc::channel(container_count.max(1));
        let (resumed_tx, resumed_rx) = oneshot::channel();
        let runtime = self.runtime.clone();
        let task = PauseTask { runtime, gates, record, limit, end: end.clone() };
        self.tasks.spawn(async move {
            let has_held = task.run(begun_tx, paused_tx).await;
            // Sending fails if the caller has dropped the pause.
            let _ = resumed_tx.send(has_held);
        });

        let deadline = begun_rx.await.context(AGENT_STOPS)??;
        let Ok(result) = timeout_at(deadline, all_paused(paused_rx)).await else {
            bail!(
                "cannot pause the pods, because Docker did not respond within {limit:?}; allow a \
                 longer pause with the claim's annotation {PAUSE_LIMIT}"
            );
        };
        result.context("cannot pause a container")?;
        if self.cancel.is_cancelled() {
            bail!(AGENT_STOPS);
        }
        Ok(Pause { deadline, end, end_on_drop, resumed_rx })
    }

    /// Reserves these pods for the caller's pause, and waits until that pause could begin at once.
    pub(crate) async fn reserve(
        &self,
        pod_uids: &[String],
        limit: Duration,
    ) -> anyhow::Result<Vec<Reservation>> {
        let reservations = wait_for_busy_pods(limit, self.gates.reserve_all(pod_uids)).await?;
        wait_for_busy_pods(limit, self.gates.close_all(pod_uids)).await?;
        Ok(reservations)
    }

    /// Closes the pods' gates, and finds the containers to pause.
    async fn prepare(
        &self,
        pod_uids: &[String],
        limit: Duration,
    ) -> anyhow::Result<(Vec<ClosedGate>, PauseRecord)> {
        let gates = wait_for_busy_pods(limit, self.gates.close_all(pod_uids)).await?;

        // The gates are closed, so no container starts after it was listed.
        let listings = join_all(pod_uids.iter().map(|uid| self.containers_to_pause(uid))).await;
        let mut container_ids = Vec::new();
        for listing in listings {
            container_ids.extend(listing.context("cannot list the containers to pause")?);
        }
        container_ids.sort();
        container_ids.dedup();
        Ok((gates, PauseRecord::new(&self.data_dir, pod_uids.to_vec(), container_ids)))
    }

    async fn containers_to_pause(&self, uid: &str) -> Result<Vec<String>, RuntimeError> {
        let pod_labels = BTreeMap::from([
            (labels::INSTANCE.to_owned(), self.instance.clone()),
            (labels::POD_UID.to_owned(), uid.to_owned()),
        ]);
        self.runtime.pausable_ids(&pod_labels).await
    }
}

/// A pause of some pods. Dropping it resumes the pods.
pub(crate) struct Pause {
    deadline: Instant,
    end: CancellationToken,
    end_on_drop: DropGuard,
    /// Tells, when all containers run again, whether all of them were still paused at the end.
    resumed_rx: oneshot::Receiver<bool>,
}

impl Pause {
    /// Returns the time at which the pause ends by itself.
    pub(crate) fn deadline(&self) -> std::time::Instant {
        self.deadline.into_std()
    }

    /// Resumes the pods, and waits until they run. Returns whether all of them stayed paused until
    /// this call. The limit, the agent's shutdown or a user's `docker unpause` can end a pause early.
    pub(crate) async fn resume(self) -> bool {
        let is_in_time = !self.end.is_cancelled() && Instant::now() < self.deadline;
        drop(self.end_on_drop);
        let has_held = timeout(RESUME_TIMEOUT, self.resumed_rx).await;
        is_in_time && matches!(has_held, Ok(Ok(true)))
    }
}

/// The task that carries out one pause.
struct PauseTask {
    runtime: Arc<dyn Runtime>,
    gates: Vec<ClosedGate>,
    record: PauseRecord,
    limit: Duration,
    /// Cancelled when the containers must resume.
    end: CancellationToken,
}

impl PauseTask {
    /// Pauses and resumes the containers, and returns whether they stayed paused in between. Sends
    /// the pause's deadline to `begun_tx`, and the result of each container's pause to `paused_tx`.
    async fn run(
        self,
        begun_tx: oneshot::Sender<anyhow::Result<Instant>>,
        paused_tx: mpsc::Sender<Result<(), RuntimeError>>,
    ) -> bool {
        let Self { runtime, gates, record, limit, end } = self;
        let written = record.write().await;
        let deadline = skiff_util::clock::after(Instant::now(), limit);
        let begun = match written {
            Ok(()) if end.is_cancelled() => Err(anyhow!(AGENT_STOPS)),
            Ok(()) => Ok(deadline),
            Err(error) => Err(anyhow!(error)
                .context(format!("cannot record the pause in {}", record.path.display()))),
        };
        let has_begun = begun.is_ok();
        // Sending fails only if the caller has gone, which cancels `end`.
        let _ = begun_tx.send(begun);
        if !has_begun {
            record.remove().await;
            return false;
        }

        let mut pauses = Vec::new();
        for id in &record.container_ids {
            pauses.push(container::pause_until(runtime.as_ref(), id, paused_tx.clone(), &end));
        }
        drop(paused_tx);
        let (resumed_tx, resumed_rx) = oneshot::channel::<()>();
        let containers = async {
            let results = join_all(pauses).await;
            drop(resumed_tx);
            results
        };
        let timer = async {
            end.run_until_cancelled(sleep_until(deadline)).await;
            end.cancel();
            let _ = open_gates_if_stuck(&gates, resumed_rx).await;
        };
        let (results, ()) = tokio::join!(containers, timer);
        record.remove().await;
        !results.contains(&false)
    }
}

/// Waits for `turn`, but only as long as a pause with this `limit` may wait for its pods.
async fn wait_for_busy_pods<T>(
    limit: Duration,
    turn: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let longest_wait = BUSY_POD_TIMEOUT.saturating_add(limit);
    let Ok(output) = timeout(longest_wait, turn).await else {
        bail!(
            "cannot pause the pods, because for {longest_wait:?} one of them was starting, \
             stopping or paused for another copy; try again later"
        );
    };
    Ok(output)
}

/// Waits until each container has reported its pause, or until one has reported an error.
async fn all_paused(
    mut paused_rx: mpsc::Receiver<Result<(), RuntimeError>>,
) -> Result<(), RuntimeError> {
    while let Some(result) = paused_rx.recv().await {
        result?;
    }
    Ok(())
}

/// Waits for `resuming`, and opens the gates if that takes too long.
async fn open_gates_if_stuck<T>(gates: &[ClosedGate], resuming: impl Future<Output = T>) -> T {
    let mut resuming = pin!(resuming);
    if let Ok(output) = timeout(RESUME_TIMEOUT, &mut resuming).await {
        return output;
    }
    gates.iter().for_each(ClosedGate::open);
    resuming.await
}

async fn resume_recorded_containers(runtime: &dyn Runtime, record: &PauseRecord) {
    info!(pods = ?record.pod_uids, "resuming the pods that the previous agent has left paused");
    join_all(record.container_ids.iter().map(|id| container::ensure_resumed(runtime, id))).await;
    record.remove().await;
}
