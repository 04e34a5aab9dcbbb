//! Notices containers whose process has gone, although Docker still lists them as running.
//!
//! The event of an exit goes from the container's shim through containerd to Docker. If containerd
//! is down at that moment, the event can get lost. Docker then lists the container as running
//! forever, and the agent would never restart it.
//!
//! So the agent also asks the kernel to report the exit of each container's first process. This
//! needs one file descriptor for each container, and no polling. Almost always, Docker reports the
//! same exit a moment later, and nothing more happens here.
//!
//! If Docker stays silent, the event may be lost, or Docker may only be slow. A time-out cannot tell
//! these two cases apart, and a wrong guess would turn a successful Job into a failed one. So the
//! agent asks Docker for the container's processes, which makes Docker ask containerd.

mod guessed_exit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bollard::errors::Error::DockerContainerWaitError;
use bollard::query_parameters as query;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::{debug, warn};

use super::{CALL_TIMEOUT, Docker, errors::to_runtime_error};
use crate::runtime::{Container, Result, Runtime, RuntimeError, State, labels, lost, processes};

/// The time that Docker gets to report an exit by itself. A busy Docker needs several seconds, for
/// example if a hundred pods stop at once. After each question to Docker, the agent waits twice as
/// long, up to `LONGEST_WAIT`.
const FIRST_WAIT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
const LONGEST_WAIT: Duration = Duration::from_secs(20);

/// A shim repeats an event that it could not deliver, with pauses of up to five seconds. So an exit
/// code can still reach Docker for this long after containerd has come back.
const LATE_EVENT_TIME: Duration = Duration::from_secs(10);

/// How often the agent checks whether the shim has collected the exit code of an exited process.
const ZOMBIE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The first process of a container.
struct Process {
    container_id: String,
    pid: i32,
}

/// The containers of this node that Docker has last reported as running.
#[derive(Default)]
pub(super) struct Watchlist {
    /// The ID of each container's first process, by the container's ID.
    pids: Mutex<BTreeMap<String, i32>>,
    /// The IDs of the containers in `pids` that are marked as lost.
    lost_ids: watch::Sender<BTreeSet<String>>,
    /// When the first process of a container had gone, by the container's ID. The time is an
    /// estimate if Docker reported the exit first. An entry lasts as long as the container.
    gone_at: Mutex<BTreeMap<String, Timestamp>>,
    /// The processes that [`Docker::watch_for_missed_exits`] does not watch yet.
    new_processes: Mutex<Vec<Process>>,
    process_added: Notify,
}

impl Watchlist {
    /// Records the state that Docker has reported for a container.
    pub(super) fn update(&self, container: &Container) {
        let State::Running { pid, .. } = container.state else {
            self.remove(&container.id);
            return;
        };
        if lost::lost_since(container).is_some() {
            self.lost_ids.send_if_modified(|ids| ids.insert(container.id.clone()));
        }
        let known_pid = self.pids.lock().insert(container.id.clone(), pid);
        if known_pid != Some(pid) {
            self.new_processes.lock().push(Process { container_id: container.id.clone(), pid });
            self.process_added.notify_one();
        }
    }

    /// Forgets a container that no longer exists, or whose processes the agent cannot see.
    pub(super) fn forget(&self, container_id: &str) {
        self.remove(container_id);
        self.gone_at.lock().remove(container_id);
    }

    fn remove(&self, container_id: &str) {
        self.pids.lock().remove(container_id);
        self.lost_ids.send_if_modified(|ids| ids.remove(container_id));
    }

    fn record_exit(&self, process: &Process) {
        // Keep the lock, so that the container cannot be forgotten before it gets its entry.
        let pids = self.pids.lock();
        if pids.get(&process.container_id) == Some(&process.pid) {
            self.gone_at.lock().insert(process.container_id.clone(), Timestamp::now());
        }
    }

    fn contains(&self, process: &Process) -> bool {
        self.pids.lock().get(&process.container_id) == Some(&process.pid)
    }
}

/// What containerd knows about a container that Docker lists as running.
enum ContainerdAnswer {
    /// The container has processes, but the agent cannot see them. This happens with runtimes that
    /// use a virtual machine.
    Running,
    /// The container has exited, and containerd still has its exit code.
    Exited,
    /// containerd has forgotten the container, and with it the exit code.
    Forgotten,
}

impl Docker {
    /// Watches the first process of each running container of this node. Never returns.
    pub(crate) async fn watch_for_missed_exits(&self) {
        let mut watches = FuturesUnordered::new();
        loop {
            let new_processes = std::mem::take(&mut *self.watchlist.new_processes.lock());
            watches.extend(new_processes.into_iter().map(|process| self.watch_process(process)));
            tokio::select! {
                () = self.watchlist.process_added.notified() => {}
                Some(()) = watches.next() => {}
            }
        }
    }

    /// Waits until the process has exited, and then until Docker knows that.
    async fn watch_process(&self, process: Process) {
        let id = &process.container_id;
        // If the process has exited long ago, an unrelated process may have its ID by now.
        let is_alive = processes::belongs_to_container(process.pid, id).unwrap_or(false);
        if is_alive && let Err(error) = processes::wait_for_exit(process.pid).await {
            debug!(%error, id, "cannot watch the container's process, so only Docker will");
            return;
        }

        // The process stays a zombie until its shim collects the exit code and notes the time. A
        // stalled shim does that late, and its real exit code must not look like Docker's guess.
        let record_exit = async {
            while is_alive && processes::process_exists(process.pid) {
                tokio::time::sleep(ZOMBIE_POLL_INTERVAL).await;
            }
            if !processes::process_exists(process.pid) {
                self.watchlist.record_exit(&process);
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = record_exit => {}
            () = self.investigate_until_exit_is_reported(&process) => {}
        }
    }

    /// Asks Docker about the exited `process` from time to time, until Docker has reported the exit.
    async fn investigate_until_exit_is_reported(&self, process: &Process) {
        let id = &process.container_id;
        let mut wait = FIRST_WAIT;
        loop {
            tokio::time::sleep(wait).await;
            if !self.watchlist.contains(process) {
                return;
            }
            // This future is large and rarely needed. The box keeps it out of every watch's memory.
            match Box::pin(self.investigate_silence(process)).await {
                Ok(ContainerdAnswer::Running) => return self.watchlist.forget(id),
                Ok(ContainerdAnswer::Exited | ContainerdAnswer::Forgotten) => {}
                Err(error) => debug!(%error, id, "cannot check an exited container, will retry"),
            }
            wait = wait.saturating_mul(2).min(LONGEST_WAIT);
        }
    }

    /// Finds out why Docker has not reported the exit of `process`, and makes Docker report it.
    async fn investigate_silence(&self, process: &Process) -> Result<ContainerdAnswer> {
        let id = &process.container_id;
        let answer = self.ask_containerd(id).await;
        if let Ok(ContainerdAnswer::Forgotten) = answer {
            tokio::time::sleep(LATE_EVENT_TIME).await;
        }

        // containerd also forgets a container when Docker handles its exit in the normal way. So
        // Docker's state must be read after containerd's answer. This updates the watchlist.
        let container = self.inspect(id).await?;
        if !self.watchlist.contains(process) {
            return Ok(ContainerdAnswer::Exited);
        }

        let answer = answer?;
        match answer {
            ContainerdAnswer::Running => return Ok(answer),
            ContainerdAnswer::Exited => {}
            ContainerdAnswer::Forgotten => self.mark_as_lost(&container).await?,
        }

        // If Docker cannot deliver a signal, it gives up on the container after the container's
        // stop time-out. SIGCONT is harmless, whichever process gets it.
        self.kill(id, "SIGCONT").await?;
        Ok(answer)
    }

    /// If the container's process has gone, waits until Docker knows that. Call this before you stop
    /// or remove a container, because both actions do harm if Docker has missed the exit:
    ///
    /// - Docker would report the exit code 0 before the container is marked as lost.
    /// - Docker would send SIGKILL to the old process ID, which another process may have by now.
    ///
    /// The wait has a time limit, because a pod that can never be deleted would be worse. Only the
    /// agent's client waits. Other clients, such as the one of `skiff down`, watch no processes.
    pub(super) async fn wait_for_unnoticed_exit(&self, id: &str) {
        if self.has_unnoticed_exit(id).await {
            self.wait_until_docker_sees_exit(id, CALL_TIMEOUT).await;
        }
    }

    /// Whether the container's process has gone, although Docker has not reported that yet.
    async fn has_unnoticed_exit(&self, id: &str) -> bool {
        let Some(pid) = self.watchlist.pids.lock().get(id).copied() else { return false };
        let is_lost = self.watchlist.lost_ids.borrow().contains(id);
        if is_lost || !processes::process_exists(pid) {
            return true;
        }
        if processes::belongs_to_container(pid, id).unwrap_or(false) {
            return false;
        }

        // The process exists, but outside the container. Either an unrelated process has got the
        // old ID, or the container runs in a virtual machine. containerd knows which is the case.
        matches!(self.ask_containerd(id).await, Ok(ContainerdAnswer::Forgotten))
    }

    /// Waits until the container is marked as lost. For a healthy container, this never returns.
    pub(super) async fn wait_until_lost(&self, id: &str) {
        // The wait cannot fail, because the watchlist keeps the channel open.
        let _ = self.watchlist.lost_ids.subscribe().wait_for(|ids| ids.contains(id)).await;
    }

    /// Waits until Docker no longer lists the container as running, but at most for `limit`.
    pub(super) async fn wait_until_docker_sees_exit(&self, id: &str, limit: Duration) {
        let Ok(client) = self.client().await else { return };
        let mut exits = std::pin::pin!(client.wait_container(id, None));
        match tokio::time::timeout(limit, exits.next()).await {
            // The library bollard returns an exit code other than 0 as an error.
            Ok(Some(Ok(_) | Err(DockerContainerWaitError { .. }))) => self.watchlist.remove(id),
            _ => debug!(id, "Docker has not confirmed in time that the container has exited"),
        }
    }

    /// Asks for the container's processes, as `docker top` does. Fails while containerd is down.
    async fn ask_containerd(&self, id: &str) -> Result<ContainerdAnswer> {
        let response = self.client().await?.top_processes(id, None::<query::TopOptions>).await;
        match response.map(|top| top.processes.unwrap_or_default()).map_err(to_runtime_error) {
            Ok(processes) if processes.is_empty() => Ok(ContainerdAnswer::Exited),
            Ok(_) => Ok(ContainerdAnswer::Running),
            Err(RuntimeError::NotFound(_)) => Ok(ContainerdAnswer::Forgotten),
            Err(error) => Err(error),
        }
    }

    /// Renames the container, unless it already has the mark of a lost container. Docker announces
    /// the new name with an event, and so the pod's worker learns that the container has ended.
    async fn mark_as_lost(&self, container: &Container) -> Result<()> {
        if lost::lost_since(container).is_some() {
            return Ok(());
        }
        warn!(
            container = container.name,
            "the container's process has gone, but Docker missed its exit; the container now counts \
             as killed"
        );
        self.rename(&container.id, &lost::marked_name(container, Timestamp::now())).await?;

        // The inspection enters the mark in the watchlist.
        self.inspect(&container.id).await.map(drop)
    }

    /// Marks an inspected container as lost if Docker has given up on it, and reports a success.
    pub(super) async fn mark_if_success_is_guessed(&self, container: &mut Container) {
        let gone_at = self.watchlist.gone_at.lock().get(&container.id).copied();
        let gone_at = match gone_at {
            Some(gone_at) => Some(gone_at),
            None => Box::pin(self.estimate_unseen_exit(container)).await,
        };
        let Some(gone_at) = gone_at else { return };
        let is_marked = lost::lost_since(container).is_some();
        if is_marked || !guessed_exit::is_guessed_success(container, gone_at) {
            return;
        }
        warn!(
            container = container.name,
            "Docker missed the container's exit, so its exit code 0 is a guess; the container \
             counts as killed"
        );
        // The caller sees the mark even if the rename fails. The next inspection then tries again.
        container.name = lost::marked_name(container, gone_at);
        if let Err(error) = self.rename(&container.id, &container.name).await {
            debug!(%error, id = container.id, "cannot save the mark of a lost container");
        }
    }

    /// Estimates `gone_at` for a success that the agent has not witnessed. If Docker shuts down, the
    /// pod's sandbox exits at once, and so its time shows when Docker began to stop the container.
    async fn estimate_unseen_exit(&self, container: &Container) -> Option<Timestamp> {
        let State::Exited { exit_code: 0, finished, .. } = container.state else { return None };
        let cache = self.container_cache.as_ref()?;
        if !cache.is_on_this_node(container)
            || container.label(labels::CONTAINER) == labels::SANDBOX
        {
            return None;
        }
        let mut selector = cache.node_labels.clone();
        selector.insert(labels::POD_UID.into(), container.label(labels::POD_UID).into());
        selector.insert(labels::CONTAINER.into(), labels::SANDBOX.into());
        selector.insert(labels::ATTEMPT.into(), container.label(labels::SANDBOX_ATTEMPT).into());

        let mut gone_at = finished;
        for id in self.ids(&selector).await.ok()? {
            let sandbox = self.inspect(&id).await.ok()?;
            let State::Exited { finished: sandbox_finished, .. } = sandbox.state else { continue };
            if guessed_exit::is_within_one_shutdown(container, sandbox_finished, finished) {
                gone_at = gone_at.min(sandbox_finished);
            }
        }
        self.watchlist.gone_at.lock().insert(container.id.clone(), gone_at);
        Some(gone_at)
    }

    async fn rename(&self, id: &str, name: &str) -> Result<()> {
        let options = query::RenameContainerOptionsBuilder::new().name(name).build();
        self.client().await?.rename_container(id, options).await.map_err(to_runtime_error)
    }
}

#[cfg(test)]
mod tests;
