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

use crate::kernel::{self, TableState};
use crate::rules::{CaptureSettings, TABLE};
use crate::{Guarded, Hub, Namespace, Pod, PodInfo, Sockets};

/// Time for all clients to learn that the pod is no member.
const LEAVE_NOTICE_PERIOD: Duration = Duration::from_secs(3);
/// Time for the process to accept the last captured connections.
const LAST_ACCEPT_PERIOD: Duration = Duration::from_secs(1);
/// Time for the kernel to send a dead process's last bytes, or for a living one to reconnect.
const TABLE_REMOVAL_DELAY: Duration = Duration::from_secs(10);
/// Delay after a failed pass, and between repairs.
const RETRY_DELAY: Duration = Duration::from_secs(1);

const NO_PROXY_MESSAGE: &str = "waiting for the node's pod of the DaemonSet kube-system/skiff-mesh";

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
    table: Option<TableState>,
    loaded_capture: Option<CaptureSettings>,
    /// Subscribed while capturing. A pod with `NET_ADMIN` may flush its ruleset.
    notices: Option<TableNotices>,
    /// The running delay of a step out of the mesh, and its end.
    timer: Option<(Duration, Instant)>,
}

impl Member {
    /// Changes nothing yet.
    pub fn new(hub: Arc<Hub>, namespace: Namespace) -> Self {
        Self { hub, namespace, table: None, loaded_capture: None, notices: None, timer: None }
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
            match self.reconcile(&desired).await {
                Ok(phase) => on_phase(phase),
                Err(error) => {
                    warn!(%error, pod = desired.info.name, "mesh rules failed, will be tried again");
                    if desired.is_wanted && self.table.is_some() {
                        on_phase(
                            self.member_or_joining(format!("cannot capture connections: {error}")),
                        );
                    }
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
            let deadline = self.timer.map(|(_, deadline)| deadline);
            // Every arm is cancel-safe. A pass, once begun, finishes.
            tokio::select! {
                _ = desired_rx.changed() => {}
                _ = hub_rx.changed() => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
                Some(()) = wait_for_rule_removal(self.notices.as_mut()) => {
                    warn!(pod = desired.info.name, "mesh rules were removed, loading them again");
                    sleep_until(next_repair).await;
                    next_repair = Instant::now() + RETRY_DELAY;
                    self.loaded_capture = None;
                    self.notices = None;
                }
            }
        }
    }

    async fn reconcile(&mut self, desired: &Desired) -> io::Result<Phase> {
        if self.table.is_none() && self.hub.has_touched(&desired.info.uid) {
            let _permit = self.hub.load_permits.acquire().await;
            self.table = Some(self.namespace.run_inside(kernel::observe_table_state()).await?);
        }
        let table = *self.table.get_or_insert(TableState::Absent);
        if desired.is_wanted {
            self.timer = None;
            let failure_reason = self.ensure_capture(desired).await?;
            return Ok(
                self.member_or_joining(failure_reason.unwrap_or_else(|| NO_PROXY_MESSAGE.into()))
            );
        }
        if table == TableState::Capturing {
            // The notice period starts only when the API no longer shows the pod as a member.
            if desired.is_announced {
                self.timer = None;
            }
            if desired.is_announced || !self.has_waited(LEAVE_NOTICE_PERIOD) {
                self.ensure_capture(desired).await?;
                return Ok(Phase::Leaving);
            }
            self.load_table(&desired.info, None).await?;
        }
        self.finish_leaving(&desired.info).await
    }

    /// Offers the pod, and loads its rules once a process serves it. Returns the reason of a
    /// process that refuses.
    async fn ensure_capture(&mut self, desired: &Desired) -> io::Result<Option<String>> {
        // Asked first: a process hands back its listeners before it counts.
        let has_proxy = self.hub.has_proxy();
        let info = Arc::new(PodInfo { is_leaving: !desired.is_wanted, ..desired.info.clone() });
        let sockets = match self.offered_sockets(&info) {
            Some(sockets) => sockets,
            None if has_proxy => {
                let namespace = self.namespace.clone();
                let info = info.clone();
                Arc::new(
                    tokio::task::spawn_blocking(move || Sockets::bind(namespace, &info)).await??,
                )
            }
            None => return Ok(None),
        };
        self.hub.offer_to_proxies(Pod { info, sockets: sockets.clone() })?;
        let (scope, service_ports, restricted_ports) = match self.hub.capture_settings(sockets.id) {
            Ok(settings) => settings,
            Err(reason) => return Ok(reason),
        };
        let restricted_ports =
            if desired.is_wanted { restricted_ports } else { Guarded::default() };
        let listeners = sockets.listener_addresses()?;
        let pod_ranges = self.hub.pod_ranges();
        let capture =
            Some(CaptureSettings { listeners, scope, service_ports, pod_ranges, restricted_ports });
        if capture != self.loaded_capture {
            self.load_table(&desired.info, capture).await?;
        }
        Ok(None)
    }

    /// Closes the listeners, and removes the table when it can carry no connection any more.
    async fn finish_leaving(&mut self, info: &PodInfo) -> io::Result<Phase> {
        if self.table == Some(TableState::Draining) {
            if self.offered_sockets(info).is_some() && !self.has_waited(LAST_ACCEPT_PERIOD) {
                return Ok(Phase::Leaving);
            }
            self.hub.withdraw_from_proxies(&info.uid);
            // While a proxy runs, it may still forward captured connections, which need the table.
            let has_proxy = self.hub.has_proxy();
            if has_proxy {
                self.timer = None;
            }
            if has_proxy || !self.has_waited(TABLE_REMOVAL_DELAY) {
                return Ok(Phase::Outside);
            }
            let _permit = self.hub.load_permits.acquire().await;
            self.namespace.run_inside(kernel::remove_rules(info.addresses.clone())).await?;
            self.table = Some(TableState::Absent);
        }
        self.hub.forget(&info.uid);
        Ok(Phase::Outside)
    }

    async fn load_table(
        &mut self,
        info: &PodInfo,
        capture: Option<CaptureSettings>,
    ) -> io::Result<()> {
        let _permit = self.hub.load_permits.acquire().await;
        if self.table == Some(TableState::Absent) {
            self.namespace.run_inside(kernel::prepare_namespace(info.addresses.clone())).await?;
        }
        if capture.is_none() {
            self.notices = None;
        } else if self.notices.is_none() {
            self.notices =
                Some(self.namespace.run_inside(async { TableNotices::subscribe(TABLE) }).await?);
        }
        self.namespace
            .run_inside(kernel::load_rules(info.addresses.clone(), capture.clone()))
            .await?;
        self.table =
            Some(if capture.is_some() { TableState::Capturing } else { TableState::Draining });
        self.loaded_capture = capture;
        Ok(())
    }

    /// The pod's listeners, unless they are those of an earlier sandbox.
    fn offered_sockets(&self, info: &PodInfo) -> Option<Arc<Sockets>> {
        let sockets = self.hub.state_tx.borrow().pods.get(&info.uid)?.sockets.clone();
        sockets.namespace.is_same_as(&self.namespace).then_some(sockets)
    }

    /// The phase of a wanted pod.
    fn member_or_joining(&self, waiting_reason: String) -> Phase {
        if self.table == Some(TableState::Capturing) {
            Phase::Member
        } else {
            Phase::Joining(waiting_reason)
        }
    }

    /// Starts the timer for `delay`, unless it runs. Returns whether it has ended.
    fn has_waited(&mut self, delay: Duration) -> bool {
        self.timer.take_if(|(running_delay, _)| *running_delay != delay);
        self.timer.get_or_insert((delay, Instant::now() + delay));
        self.timer.take_if(|(_, deadline)| *deadline <= Instant::now()).is_some()
    }
}

/// Waits until another program removes a part of the table.
async fn wait_for_rule_removal(notices: Option<&mut TableNotices>) -> Option<()> {
    let notices = notices?;
    while notices.changed().await.is_ok_and(|touched| !touched.own) {}
    Some(())
}
