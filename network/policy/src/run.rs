//! The main loop that enforces NetworkPolicies on this node.
//!
//! The loop loads each batch of changes in one nftables transaction, and then lets the waiting pods
//! start. It also restores the table if another process removes it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use skiff_client::chain;
use skiff_network_host::notices::{ChangedTables, TableNotices};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use crate::gate::{EnforcementFailure, Gate, GateError, PodAttachmentChange, WaitingPod};
use crate::rules::{Node, TABLE_NAME};
use crate::table::{self, Table};
use crate::view::View;
use crate::watch::Watches;

/// The capacity of the queue of requests from pod workers. When the queue is full, the workers
/// wait.
const REQUEST_QUEUE_CAPACITY: usize = 256;
/// The delay before the rules are loaded again after a failed nftables transaction.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The minimum time between two repairs of the nftables table. There is no growing back-off,
/// because pods are unprotected until the table is repaired.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a handle and a future. The future enforces NetworkPolicies on this node until it is
/// cancelled. With the handle, the agent can wait until the rules for a new pod are loaded.
pub fn start(
    node: Node,
    client: Client,
    cancel: CancellationToken,
) -> (Gate, impl Future<Output = ()>) {
    let (requests_tx, requests_rx) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let (failures_tx, failures_rx) = watch::channel(None);
    let enforcer = PolicyEnforcer {
        view: View::default(),
        watches: Watches::new(client.clone()),
        table: Table::new(node),
        waiters: Vec::new(),
        table_notices: None,
        next_repair: Instant::now(),
        not_before: None,
        failures_tx,
        kernel_failure: None,
    };
    let task = async move {
        if let Err(error) = enforcer.run(requests_rx, cancel).await {
            error!(%error, "cannot watch for changes to nftables tables");
        }
    };
    (Gate { client, requests_tx, failures_rx }, task)
}

struct PolicyEnforcer {
    view: View,
    watches: Watches,
    table: Table,
    waiters: Vec<WaitingPod>,
    /// Notifications about changes to nftables tables. They are needed even if there are no
    /// policies, because loading a saved ruleset may bring back an old policy table.
    table_notices: Option<TableNotices>,
    next_repair: Instant,
    /// The earliest time at which the NetworkPolicy rules may be loaded again, or `None` for no
    /// delay. The time is set after a failed load, and after another program has changed the rules.
    not_before: Option<Instant>,
    failures_tx: watch::Sender<Option<EnforcementFailure>>,
    /// The error from checking at start-up whether the kernel supports the policy table. It is
    /// reported until a policy has been loaded successfully.
    kernel_failure: Option<String>,
}

impl PolicyEnforcer {
    async fn run(
        mut self,
        mut requests_rx: mpsc::Receiver<PodAttachmentChange>,
        cancel: CancellationToken,
    ) -> io::Result<()> {
        self.kernel_failure = self.table.check_kernel_support().await.err().map(|err| chain(&err));
        let mut requests = Vec::new();
        loop {
            let notice = async { Some(self.table_notices.as_mut()?.changed().await) };
            let due = self.not_before.unwrap_or_else(Instant::now);
            // All futures in this `select!` are cancel-safe. The nftables rules are loaded after
            // the `select!`, so loading them is never interrupted.
            tokio::select! {
                () = cancel.cancelled() => return Ok(()),
                () = self.watches.apply_next_batch(&mut self.view) => {}
                1.. = requests_rx.recv_many(&mut requests, REQUEST_QUEUE_CAPACITY) => {
                    requests.drain(..).for_each(|request| self.handle_pod_attachment_change(request));
                }
                Some(changed) = notice => self.handle_external_nftables_change(changed?).await?,
                () = sleep_until(due), if self.not_before.is_some() => self.not_before = None,
            }
            self.waiters.retain(|waiter| !waiter.loaded_tx.is_closed());
            if self.watches.are_all_synced() && self.not_before.is_none() {
                self.load_rules_and_notify_waiting_pods().await?;
            }
        }
    }

    fn handle_pod_attachment_change(&mut self, request: PodAttachmentChange) {
        match request {
            PodAttachmentChange::Attach(pod, waiter) => {
                self.view.attach_local_pod(pod);
                self.waiters.extend(waiter);
            }
            PodAttachmentChange::Detach(uid) => self.view.detach_local_pod(&uid),
        }
    }

    async fn handle_external_nftables_change(&mut self, changed: ChangedTables) -> io::Result<()> {
        // React only to changes of Skiff's NetworkPolicy table. Also do nothing if a reload of that
        // table is already scheduled, because the reload replaces all rules anyway.
        if !changed.own || self.not_before.is_some() {
            return Ok(());
        }
        // One change by another program can cause many notifications. Open a new netlink socket for
        // notifications, so that the rest of them are discarded with the old socket.
        let old = self.table_notices.replace(TableNotices::subscribe(TABLE_NAME)?);
        // The netlink socket for notifications overflows after any large nftables change, even one
        // by Skiff. It then reports all tables as changed. So after an overflow, check whether the
        // NetworkPolicy table is really damaged.
        let is_certain = !old.is_some_and(|old| old.has_overflowed());
        if is_certain || table::policy_table_has_rules().await != self.view.has_policies() {
            self.table.force_full_reload();
            warn!(
                "another program changed the nftables rules for NetworkPolicies, so Skiff loads \
                 them again"
            );
            let repair_at = self.next_repair.max(Instant::now());
            self.next_repair = skiff_util::clock::after(repair_at, MIN_REPAIR_INTERVAL);
            self.not_before = Some(repair_at);
        }
        Ok(())
    }

    /// Tells the subscribers of `failures_tx` when loading the rules starts to fail, and when it
    /// works again. Repeated failures are not published.
    fn publish_failure_state(&mut self, failure: Option<&String>) {
        if self.view.has_policies() && failure.is_none() {
            self.kernel_failure = None;
        }
        let refuses_pods = self.view.has_policies();
        let cause = failure.or(self.kernel_failure.as_ref()).cloned();
        let failure = cause.map(|cause| EnforcementFailure { cause, refuses_pods });
        let state = |failure: &Option<EnforcementFailure>| Some(failure.as_ref()?.refuses_pods);
        if state(&self.failures_tx.borrow()) != state(&failure) {
            self.failures_tx.send_replace(failure);
        }
    }

    async fn load_rules_and_notify_waiting_pods(&mut self) -> io::Result<()> {
        if self.table_notices.is_none() {
            self.table_notices = Some(TableNotices::subscribe(TABLE_NAME)?);
        }
        let loaded = self.table.sync(&mut self.view).await.map_err(Arc::new);
        let failure = loaded.as_ref().err().map(|err| chain(&**err));
        if let Some(error) = &failure {
            warn!(
                error,
                "cannot load the rules for NetworkPolicies, will retry with a complete reload"
            );
            self.not_before = Some(skiff_util::clock::after(Instant::now(), RETRY_DELAY));
        }
        self.publish_failure_state(failure.as_ref());
        for waiter in
            self.waiters.extract_if(.., |waiter| self.watches.has_reached_revision(waiter.revision))
        {
            // Sending fails if the pod worker has stopped waiting, which is harmless.
            let _ =
                waiter.loaded_tx.send(loaded.clone().map_err(|error| GateError::Load { error }));
        }
        Ok(())
    }
}
