//! Adds one pod to the service mesh and removes it again. The steps are ordered so that no
//! connection fails.
//!
//! To join the mesh:
//! 1. Bind listening sockets in the pod, and wait until the mesh proxy serves them.
//! 2. Load the nftables rules that redirect the pod's connections to these sockets.
//! 3. Show the pod as a mesh member in the API, so that clients start to use mutual TLS.
//!
//! To leave the mesh:
//! 1. Stop showing the pod as a member, so that clients stop using mutual TLS.
//! 2. Stop redirecting new connections, and close the listening sockets.
//! 3. Delete the nftables table once no mesh proxy runs.
//!
//! The next step is always chosen by comparing the desired state with the pod's nftables table. So
//! the desired state may change at any time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use skiff_network_host::notices::TableNotices;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::kernel::{self, TableState};
use crate::rules::{ProxyRedirectSettings, TABLE};
use crate::{Guarded, Hub, Namespace, Pod, PodInfo, Sockets};

/// When a pod leaves the mesh, all clients get this much time to learn that it is no longer a
/// member.
const LEAVE_NOTICE_PERIOD: Duration = Duration::from_secs(3);
/// When a pod leaves the mesh, its connections stop being redirected to the mesh proxy. The pod's
/// listening sockets stay open for this long afterwards, so that the proxy can accept the last
/// redirected connections.
const LAST_ACCEPT_PERIOD: Duration = Duration::from_secs(1);
/// A pod that has left the mesh keeps the mesh's nftables table while any mesh proxy is connected
/// to the agent. The table is removed this long after the last proxy has disconnected.
///
/// If the proxy has exited, the kernel can send its last bytes in this time. If the proxy still
/// runs, it can reconnect.
const TABLE_REMOVAL_DELAY: Duration = Duration::from_secs(10);
/// The delay before a failed update of a pod's mesh rules is tried again. It is also the minimum
/// time between two reloads if another process keeps deleting the rules.
const RETRY_DELAY: Duration = Duration::from_secs(1);

const NO_PROXY_MESSAGE: &str =
    "waiting for the mesh proxy, which is this node's pod of the DaemonSet kube-system/skiff-mesh";

/// The desired state of a pod's mesh membership, as the agent has decided it.
#[derive(Debug, Clone, PartialEq)]
pub struct Desired {
    /// The pod's name, labels, ports and other data that the mesh proxy needs. The IP addresses in
    /// it never change.
    pub info: PodInfo,
    /// Whether the pod should be a mesh member.
    pub is_wanted: bool,
    /// Whether the API shows the pod as a mesh member. While it does, clients use mutual TLS to
    /// connect to the pod.
    pub is_announced: bool,
}

/// The current phase of a pod's mesh membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// The pod is not in the mesh, so its new connections are not redirected to the mesh proxy.
    Outside,
    /// The pod should join the service mesh, but has to wait. The string gives the reason.
    Joining(String),
    /// The pod is in the service mesh. Its new connections are redirected to the mesh proxy's
    /// listening sockets, even while no proxy runs.
    Member,
    /// The pod is leaving the mesh, but still accepts mutual TLS.
    Leaving,
}

/// Manages one pod's membership in the service mesh. It adds and removes the listening sockets and
/// nftables rules that send the pod's connections through the mesh proxy.
pub struct Member {
    hub: Arc<Hub>,
    namespace: Namespace,
    /// The state of the mesh's nftables table in the pod, or `None` if it has not been checked yet.
    table: Option<TableState>,
    loaded_capture: Option<ProxyRedirectSettings>,
    /// Notifications about changes to the mesh's nftables table in the pod. They are received only
    /// while the table redirects new connections to the proxy. They are needed because a pod with
    /// `NET_ADMIN` can delete the rules itself.
    notices: Option<TableNotices>,
    /// A pod leaves the mesh in several steps, with a wait before each step. This is the length and
    /// the deadline of the current wait, if there is one.
    timer: Option<(Duration, Instant)>,
}

impl Member {
    /// Creates the manager of the mesh membership for the pod with this network namespace. Nothing
    /// in the pod changes until [`Self::run`] is called.
    pub fn new(hub: Arc<Hub>, namespace: Namespace) -> Self {
        Self { hub, namespace, table: None, loaded_capture: None, notices: None, timer: None }
    }

    /// Adds the pod to the mesh or removes it, as `desired_rx` requests, and reports the progress
    /// to `on_phase` after each update.
    ///
    /// Returns when the sender of `desired_rx` is dropped. The nftables rules are then left in
    /// place, so that the next agent can take them over.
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
                    warn!(
                        %error,
                        pod = desired.info.name,
                        "cannot update the pod's mesh rules, will try again"
                    );
                    if desired.is_wanted && self.table.is_some() {
                        on_phase(self.phase_of_pod_wanted_in_mesh(format!(
                            "cannot capture connections: {error}"
                        )));
                    }
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
            let deadline = self.timer.map(|(_, deadline)| deadline);
            // Every arm is cancel-safe. The pass runs outside the `select!`, so it is never
            // cancelled halfway.
            tokio::select! {
                _ = desired_rx.changed() => {}
                _ = hub_rx.changed() => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
                Some(()) = wait_for_rule_removal(self.notices.as_mut()) => {
                    warn!(
                        pod = desired.info.name,
                        "another process removed the pod's mesh rules, loading them again"
                    );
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
            self.table =
                Some(self.namespace.run_in_network_namespace(kernel::observe_table_state()).await?);
        }
        let table = *self.table.get_or_insert(TableState::Absent);
        if desired.is_wanted {
            self.timer = None;
            let failure_reason = self.ensure_connections_redirected(desired).await?;
            return Ok(self.phase_of_pod_wanted_in_mesh(
                failure_reason.unwrap_or_else(|| NO_PROXY_MESSAGE.into()),
            ));
        }
        if table == TableState::Capturing {
            // Clients need some time to learn that the pod is leaving the mesh. Start counting that
            // time only when the API no longer shows the pod as part of the mesh.
            if desired.is_announced {
                self.timer = None;
            }
            if desired.is_announced || !self.has_waited(LEAVE_NOTICE_PERIOD) {
                self.ensure_connections_redirected(desired).await?;
                return Ok(Phase::Leaving);
            }
            self.load_table(&desired.info, None).await?;
        }
        self.finish_leaving(&desired.info).await
    }

    /// Asks the mesh proxies to serve the pod. Once a proxy does, loads the nftables rules that
    /// redirect the pod's connections to it. Returns `Some` with the reason if a proxy reports that
    /// it cannot serve the pod.
    async fn ensure_connections_redirected(
        &mut self,
        desired: &Desired,
    ) -> io::Result<Option<String>> {
        // Check for a connected proxy first, and look up the pod's listening sockets afterwards.
        // After an agent restart, a proxy sends its existing sockets to the agent before it counts
        // as connected. So this order never binds a second set of sockets for the pod.
        let has_proxy = self.hub.has_proxy();
        let info = Arc::new(PodInfo { is_leaving: !desired.is_wanted, ..desired.info.clone() });
        let sockets = match self.sockets_shared_with_proxies(&info) {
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
        let (scope, service_ports, restricted_ports) =
            match self.hub.redirect_settings_for_pod(sockets.id) {
                Ok(settings) => settings,
                Err(reason) => return Ok(reason),
            };
        let restricted_ports =
            if desired.is_wanted { restricted_ports } else { Guarded::default() };
        let listeners = sockets.listener_addresses()?;
        let pod_ranges = self.hub.pod_ranges();
        let capture = Some(ProxyRedirectSettings {
            listeners,
            scope,
            service_ports,
            pod_ranges,
            restricted_ports,
        });
        if capture != self.loaded_capture {
            self.load_table(&desired.info, capture).await?;
        }
        Ok(None)
    }

    /// Closes the pod's listening sockets for the mesh. Removes the mesh's nftables table once no
    /// open connection through the mesh proxy can need it any more.
    async fn finish_leaving(&mut self, info: &PodInfo) -> io::Result<Phase> {
        if self.table == Some(TableState::Draining) {
            if self.sockets_shared_with_proxies(info).is_some()
                && !self.has_waited(LAST_ACCEPT_PERIOD)
            {
                return Ok(Phase::Leaving);
            }
            self.hub.withdraw_pod_from_proxies(&info.uid);
            // A running proxy may still forward the pod's older connections, and they need the
            // mesh's nftables table in the pod. So do not remove that table yet.
            let has_proxy = self.hub.has_proxy();
            if has_proxy {
                self.timer = None;
            }
            if has_proxy || !self.has_waited(TABLE_REMOVAL_DELAY) {
                return Ok(Phase::Outside);
            }
            let _permit = self.hub.load_permits.acquire().await;
            self.namespace
                .run_in_network_namespace(kernel::remove_rules(info.addresses.clone()))
                .await?;
            self.table = Some(TableState::Absent);
        }
        self.hub.forget(&info.uid);
        Ok(Phase::Outside)
    }

    async fn load_table(
        &mut self,
        info: &PodInfo,
        capture: Option<ProxyRedirectSettings>,
    ) -> io::Result<()> {
        let _permit = self.hub.load_permits.acquire().await;
        if self.table == Some(TableState::Absent) {
            self.namespace
                .run_in_network_namespace(kernel::prepare_pod_network_namespace(
                    info.addresses.clone(),
                ))
                .await?;
        }
        if capture.is_none() {
            self.notices = None;
        } else if self.notices.is_none() {
            self.notices = Some(
                self.namespace
                    .run_in_network_namespace(async { TableNotices::subscribe(TABLE) })
                    .await?,
            );
        }
        self.namespace
            .run_in_network_namespace(kernel::load_rules(info.addresses.clone(), capture.clone()))
            .await?;
        self.table =
            Some(if capture.is_some() { TableState::Capturing } else { TableState::Draining });
        self.loaded_capture = capture;
        Ok(())
    }

    /// Returns the pod's listening sockets, if the agent has already shared them with the mesh
    /// proxies. Returns `None` if there are none, or if they belong to an earlier sandbox of the
    /// pod.
    fn sockets_shared_with_proxies(&self, info: &PodInfo) -> Option<Arc<Sockets>> {
        let sockets = self.hub.state_tx.borrow().pods.get(&info.uid)?.sockets.clone();
        sockets.namespace.is_same_as(&self.namespace).then_some(sockets)
    }

    /// Returns the phase of a pod that should be in the service mesh. The phase is `Member` if the
    /// pod's connections are already redirected to the mesh proxy. Otherwise it is `Joining`, with
    /// `waiting_reason`.
    fn phase_of_pod_wanted_in_mesh(&self, waiting_reason: String) -> Phase {
        if self.table == Some(TableState::Capturing) {
            Phase::Member
        } else {
            Phase::Joining(waiting_reason)
        }
    }

    /// Returns whether the timer for `delay` has expired. Starts that timer if it is not running
    /// yet.
    fn has_waited(&mut self, delay: Duration) -> bool {
        self.timer.take_if(|(running_delay, _)| *running_delay != delay);
        self.timer.get_or_insert((delay, Instant::now() + delay));
        self.timer.take_if(|(_, deadline)| *deadline <= Instant::now()).is_some()
    }
}

/// Waits until another process removes a part of the mesh's nftables table. Returns `None`
/// immediately if there is no subscription to notifications.
async fn wait_for_rule_removal(notices: Option<&mut TableNotices>) -> Option<()> {
    let notices = notices?;
    while notices.changed().await.is_ok_and(|touched| !touched.own) {}
    Some(())
}
