//! Takes one sandbox into the mesh and out again, without a failed connection.
//!
//! ```text
//! in:   listeners ─▶ a process serves them ─▶ rules ─▶ clients are told
//! out:  clients are told ─▶ capture ends ─▶ listeners close ─▶ no process: the table goes
//! ```
//!
//! Each pass compares the wish with the table, so the wish may change at any step.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use skiff_hostnet::notices::TableNotices;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::kernel::{self, Table};
use crate::rules::{Capture, TABLE};
use crate::{Guarded, Hub, Namespace, Pod, PodInfo, Sockets};

/// Time for all clients to learn that the pod is no member.
const NOTICE: Duration = Duration::from_secs(3);
/// Time for the process to accept the last captured connections.
const LAST_ACCEPT: Duration = Duration::from_secs(1);
/// Time for the kernel to send a dead process's last bytes, or for a living one to reconnect.
const LAST_BYTES: Duration = Duration::from_secs(10);
/// Delay after a failed pass, and between repairs.
const RETRY_DELAY: Duration = Duration::from_secs(1);

const NO_PROCESS: &str = "waiting for the node's pod of the DaemonSet kube-system/skiff-mesh";

/// The agent's wish for a pod.
#[derive(Debug, Clone, PartialEq)]
pub struct Desired {
    /// The pod. Its addresses do not change.
    pub info: PodInfo,
    /// Whether it should be a member.
    pub is_wanted: bool,
    /// Whether the API shows it as a member, so that clients send it mutual TLS.
    pub is_announced: bool,
}

/// The membership of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// New connections are not captured.
    Outside,
    /// It waits for this reason.
    Joining(String),
    /// New connections are captured, whether a process runs or not.
    Member,
    /// It still accepts mutual TLS.
    Leaving,
}

/// Reconciles the capture in one sandbox.
pub struct Member {
    hub: Arc<Hub>,
    namespace: Namespace,
    /// Unknown at first.
    table: Option<Table>,
    loaded: Option<Capture>,
    /// Subscribed while capturing. A pod with `NET_ADMIN` may flush its ruleset.
    notices: Option<TableNotices>,
    /// The running delay of a step out of the mesh, and its end.
    timer: Option<(Duration, Instant)>,
}

impl Member {
    /// Changes nothing yet.
    pub fn new(hub: Arc<Hub>, namespace: Namespace) -> Self {
        Self { hub, namespace, table: None, loaded: None, notices: None, timer: None }
    }

    /// Follows the wish until its sender is dropped, and tells the phase after each pass. The
    /// rules stay for the next agent.
    pub async fn run(
        mut self,
        mut desired_rx: watch::Receiver<Desired>,
        on_phase: &(dyn Fn(Phase) + Sync),
    ) {
        let mut hub_rx = self.hub.state_tx.subscribe();
        let mut next_repair = Instant::now();
        while desired_rx.has_changed().is_ok() {
            let desired = desired_rx.borrow_and_update().clone();
            match self.pass(&desired).await {
                Ok(phase) => on_phase(phase),
                Err(error) => {
                    warn!(%error, pod = desired.info.name, "mesh rules failed, will be tried again");
                    if desired.is_wanted && self.table.is_some() {
                        on_phase(self.joining(format!("cannot capture connections: {error}")));
                    }
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
            let due = self.timer.map(|(_, due)| due);
            // Every arm is cancel-safe. A pass, once begun, finishes.
            tokio::select! {
                _ = desired_rx.changed() => {}
                _ = hub_rx.changed() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                Some(()) = damage(self.notices.as_mut()) => {
                    warn!(pod = desired.info.name, "mesh rules were removed, loading them again");
                    sleep_until(next_repair).await;
                    next_repair = Instant::now() + RETRY_DELAY;
                    (self.loaded, self.notices) = (None, None);
                }
            }
        }
    }

    async fn pass(&mut self, desired: &Desired) -> io::Result<Phase> {
        if self.table.is_none() && self.hub.has_touched(&desired.info.uid) {
            let _turn = self.hub.loads.acquire().await;
            self.table = Some(self.namespace.run(kernel::observe()).await?);
        }
        let table = *self.table.get_or_insert(Table::Absent);
        if desired.is_wanted {
            self.timer = None;
            let obstacle = self.ensure_capture(desired).await?;
            return Ok(self.joining(obstacle.unwrap_or_else(|| NO_PROCESS.into())));
        }
        if table == Table::Capturing {
            self.timer.take_if(|_| desired.is_announced);
            if desired.is_announced || !self.has_waited(NOTICE) {
                self.ensure_capture(desired).await?;
                return Ok(Phase::Leaving);
            }
            self.load(&desired.info, None).await?;
        }
        self.clear(&desired.info).await
    }

    /// Offers the pod, and loads its rules once a process serves it. Returns the reason of a
    /// process that refuses.
    async fn ensure_capture(&mut self, desired: &Desired) -> io::Result<Option<String>> {
        // Asked first: a process hands back its listeners before it counts.
        let has_process = self.hub.has_process();
        let info = Arc::new(PodInfo { is_leaving: !desired.is_wanted, ..desired.info.clone() });
        let sockets = match self.offered(&info) {
            Some(sockets) => sockets,
            None if has_process => {
                let namespace = self.namespace.clone();
                let info = info.clone();
                Arc::new(
                    tokio::task::spawn_blocking(move || Sockets::bind(namespace, &info)).await??,
                )
            }
            None => return Ok(None),
        };
        self.hub.offer(Pod { info, sockets: sockets.clone() })?;
        let (scope, listed, guarded) = match self.hub.service(sockets.id) {
            Ok(service) => service,
            Err(reason) => return Ok(reason),
        };
        let guarded = if desired.is_wanted { guarded } else { Guarded::default() };
        let listeners = sockets.addresses()?;
        let pod_ranges = self.hub.pod_ranges();
        let capture = Some(Capture { listeners, scope, listed, pod_ranges, guarded });
        if capture != self.loaded {
            self.load(&desired.info, capture).await?;
        }
        Ok(None)
    }

    /// Closes the listeners, and removes the table when it can carry no connection any more.
    async fn clear(&mut self, info: &PodInfo) -> io::Result<Phase> {
        if self.table == Some(Table::Draining) {
            if self.offered(info).is_some() && !self.has_waited(LAST_ACCEPT) {
                return Ok(Phase::Leaving);
            }
            self.hub.withdraw(&info.uid);
            let has_process = self.hub.has_process();
            self.timer.take_if(|_| has_process);
            if has_process || !self.has_waited(LAST_BYTES) {
                return Ok(Phase::Outside);
            }
            let _turn = self.hub.loads.acquire().await;
            self.namespace.run(kernel::remove(info.addresses.clone())).await?;
            self.table = Some(Table::Absent);
        }
        self.hub.forget(&info.uid);
        Ok(Phase::Outside)
    }

    async fn load(&mut self, info: &PodInfo, capture: Option<Capture>) -> io::Result<()> {
        let _turn = self.hub.loads.acquire().await;
        if self.table == Some(Table::Absent) {
            self.namespace.run(kernel::prepare(info.addresses.clone())).await?;
        }
        if capture.is_none() {
            self.notices = None;
        } else if self.notices.is_none() {
            self.notices =
                Some(self.namespace.run(async { TableNotices::subscribe(TABLE) }).await?);
        }
        self.namespace.run(kernel::load(info.addresses.clone(), capture.clone())).await?;
        self.table = Some(if capture.is_some() { Table::Capturing } else { Table::Draining });
        self.loaded = capture;
        Ok(())
    }

    /// The pod's listeners, unless they are those of an earlier sandbox.
    fn offered(&self, info: &PodInfo) -> Option<Arc<Sockets>> {
        let sockets = self.hub.state_tx.borrow().pods.get(&info.uid)?.sockets.clone();
        sockets.namespace.is(&self.namespace).then_some(sockets)
    }

    /// The phase of a wanted pod.
    fn joining(&self, obstacle: String) -> Phase {
        if self.table == Some(Table::Capturing) { Phase::Member } else { Phase::Joining(obstacle) }
    }

    /// Starts the timer for `delay`, unless it runs. Returns whether it has ended.
    fn has_waited(&mut self, delay: Duration) -> bool {
        self.timer.take_if(|(running, _)| *running != delay);
        self.timer.get_or_insert((delay, Instant::now() + delay));
        self.timer.take_if(|(_, due)| *due <= Instant::now()).is_some()
    }
}

/// Waits until another program removes a part of the table.
async fn damage(notices: Option<&mut TableNotices>) -> Option<()> {
    let notices = notices?;
    while notices.changed().await.is_ok_and(|touched| !touched.own) {}
    Some(())
}
