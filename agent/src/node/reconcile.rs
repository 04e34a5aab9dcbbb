//! The loop that renews the node's Lease and writes the Node's status.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use anyhow::anyhow;
use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeCondition, NodeStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_client::{Change, Reflector};
use skiff_util::clock::after;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::runtime_outage::{RuntimeOutage, containers_still_running};
use super::{Health, NodeAgent, NodeFacts, RuntimeVersionAndImages, advertised, condition};
use crate::error::describe;
use crate::revision::{Revision, revision_of};
use crate::{config::Config, devices, events::Severity, publish::publish_if_changed};

/// The agent renews the node's Lease this many times per Lease duration. So the Lease does not
/// expire if one or two renewals fail.
const RENEWALS_PER_LEASE: u32 = 4;
/// After a restart of the agent, a ready node is still reported as ready for this long. In this
/// time, the agent connects to the runtime and finds its pods.
const WARM_UP_PERIOD: Duration = Duration::from_secs(8);
/// The shortest timeout for a request that renews the Lease or writes the status.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed request is repeated while the API server is unavailable.
const API_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of the loop that renews the node's Lease and writes the Node's status.
pub(super) struct Reconciler<'a> {
    agent: &'a NodeAgent,
    health: Health,
    api_back: Arc<Notify>,
    begun: Instant,
    next_heartbeat: Instant,
    /// Whether the API server is considered to be down, because the last attempt to renew the
    /// node's Lease has failed.
    is_api_down: bool,
    watch: Reflector<Node>,
    observed: ObservedNode,
    /// The status that the agent last wrote, or `None` if the status must be written again.
    written: Option<NodeStatus>,
    gpus: Vec<String>,
    facts: RuntimeVersionAndImages,
    outage: RuntimeOutage,
}

impl<'a> Reconciler<'a> {
    /// Prepares the loop that renews the node's Lease and writes the Node's status. `registered` is
    /// the Node that the API server returned at registration. Also records Events if the machine
    /// has rebooted or lacks cgroup controllers.
    pub(super) fn new(
        agent: &'a NodeAgent,
        registered: Node,
        health: Health,
        api_back: Arc<Notify>,
    ) -> Self {
        agent.report_reboot(&registered);
        for warning in &agent.warnings {
            warn!("{warning}");
            agent.recorder.node(&registered, Severity::Warning, "MissingCgroupController", warning);
        }
        let begun = Instant::now();
        let gpus = gpu_resources_in_capacity(&registered);
        let mut observed = ObservedNode { facts_tx: agent.facts_tx.clone(), ..Default::default() };
        observed.update(registered);
        Self {
            agent,
            health,
            api_back,
            begun,
            next_heartbeat: begun,
            is_api_down: false,
            watch: agent.watch_node_object(),
            observed,
            written: None,
            gpus,
            facts: RuntimeVersionAndImages::default(),
            outage: RuntimeOutage::default(),
        }
    }

    pub(super) async fn run(mut self, cancel: &CancellationToken) {
        let mut policy_warning_rx = self.agent.policy_warning_tx.subscribe();
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep_until(self.next_heartbeat) => if !self.heartbeat().await {
                    continue;
                },
                change = self.watch.next() => if !self.apply_watch_event(change) {
                    continue;
                },
                () = self.facts.wait_for_response() => {}
                _ = policy_warning_rx.changed() => {}
                () = self.agent.devices_changed.notified() => {}
                () = wait_for_change(&mut self.health.runtime_rx) => self.facts.invalidate(),
                () = wait_for_change(&mut self.health.network_rx) => {}
                () = wait_for_change(&mut self.health.shutdown_rx) => {}
            }
            publish_if_changed(&self.agent.runtime_hangs_tx, self.facts.hangs);
            self.agent.check_pod_cidr(self.observed.pod_cidr);
            if let Some(problems) = self.not_ready_reasons() {
                self.ensure_status(&problems).await;
            }
        }
    }

    /// Renews the Lease, and registers the node again if its Node object is missing. Returns
    /// whether this succeeded.
    async fn heartbeat(&mut self) -> bool {
        let agent = self.agent;
        let registered =
            match call_with_timeout(&agent.config, agent.heartbeat(self.observed.is_missing)).await
            {
                Ok(registered) => registered,
                Err(error) => {
                    self.next_heartbeat = after(Instant::now(), API_RETRY_DELAY);
                    if !mem::replace(&mut self.is_api_down, true) {
                        warn!(
                            error = describe(&error),
                            "cannot renew the node's Lease; the agent will keep trying"
                        );
                    }
                    agent.measure_pressures(&self.facts);
                    return false;
                }
            };
        if let Some(node) = registered {
            self.observed.revision = None;
            self.observed.update(node);
            self.written = None;
        }
        let wait = agent.config.lease_duration / RENEWALS_PER_LEASE;
        self.next_heartbeat = after(Instant::now(), wait);
        if mem::take(&mut self.is_api_down) {
            info!("the API answers again");
            // Write the status again, because controllers may have changed it during the outage.
            // Also restart the watch, because its connection may be dead.
            self.written = None;
            self.watch = agent.watch_node_object();
            self.api_back.notify_one();
        }
        true
    }

    /// Updates the agent's copy of its Node with one event from the watch. Returns true if the
    /// event's Node is at least as new as the agent's copy.
    fn apply_watch_event(&mut self, change: Change<Node>) -> bool {
        match change {
            Change::Put(node) => {
                let was_cordoned = self.observed.cordoned;
                if !self.observed.update(node) {
                    return false;
                }
                if let Some(reason) = condition::cordon_event_reason(
                    was_cordoned,
                    self.observed.cordoned == Some(true),
                ) {
                    self.agent.record_status_event(reason);
                }
                let observed_conditions = &self.observed.conditions;
                if self
                    .written
                    .take_if(|written| !condition::conditions_match(written, observed_conditions))
                    .is_some()
                {
                    info!(
                        "the Node's conditions in the API differ from the agent's, so the \
                         status is written again"
                    );
                }
                return true;
            }
            // Forget the revision when a new list begins. After the store was restored from a
            // backup, the list may contain an older Node, or no Node.
            Change::Listing => self.observed.revision = None,
            Change::Listed(_) if self.observed.revision.is_some() => {}
            Change::Listed(_) | Change::Delete(_) => {
                self.observed.is_missing = true;
                self.next_heartbeat = Instant::now();
            }
        }
        false
    }

    /// Returns the reasons why the node is not ready. Returns `None` if the status must not be
    /// changed now, because the agent is still warming up.
    fn not_ready_reasons(&mut self) -> Option<Vec<String>> {
        let mut problems = self.health.not_ready_reasons(self.facts.last_error.as_deref());
        if self.observed.lost_pod_cidr.is_some_and(|since| since.elapsed() > WARM_UP_PERIOD) {
            problems.push("pod network is not ready: the node has no podCIDR".to_owned());
        }
        let is_ready = condition::is_ready(&self.observed.conditions);
        // A short outage of the runtime is ignored if it is the only problem and the pods still run.
        if self.outage.update_and_check_outage_grace(self.health.is_runtime_down())
            && problems.len() == 1
            && is_ready
            && containers_still_running(&*self.agent.runtime, &self.agent.config.container_labels())
        {
            problems.clear();
        }
        // After a restart of the agent, a ready node stays ready while the agent finds its pods.
        let is_warming_up = is_ready && self.begun.elapsed() < WARM_UP_PERIOD;
        if is_warming_up && !problems.is_empty() && !self.health.is_shutting_down() {
            return None;
        }
        Some(problems)
    }

    /// Writes the Node's status if it has changed. Nothing is written until the first request for
    /// the runtime's version has finished.
    async fn ensure_status(&mut self, problems: &[String]) {
        let Self { agent, facts, observed, .. } = self;
        facts.request_version_and_images_if_due(&agent.runtime, !self.health.is_runtime_down());
        if !facts.has_finished_request() {
            return;
        }
        let mut status = agent.compute_status(facts, problems, &observed.conditions, &self.gpus);
        status.addresses.get_or_insert_default().extend_from_slice(&observed.other_addresses);
        let allocatable = status.allocatable.get_or_insert_default();
        let withdrawn = advertised::merge_into_allocatable(
            allocatable,
            &observed.capacity,
            &observed.allocatable,
        );
        if self
            .written
            .as_ref()
            .is_some_and(|known| condition::is_same_except_heartbeats(known, &status))
        {
            return;
        }
        match call_with_timeout(&agent.config, agent.write_status(&status, &withdrawn)).await {
            Ok(node) => {
                agent.record_condition_changes(&observed.conditions, &status);
                observed.update(node);
                self.written = Some(status);
            }
            Err(error) => {
                warn!(
                    error = describe(&error),
                    "cannot write the node's status; the agent will try again"
                );
                self.next_heartbeat =
                    self.next_heartbeat.min(after(Instant::now(), API_RETRY_DELAY));
            }
        }
    }
}

impl Health {
    /// Returns all reasons why the node is not ready.
    ///
    /// `runtime_error` is the error of the last request to the runtime. It is left out if
    /// `runtime_rx` already reports that the runtime is down.
    fn not_ready_reasons(&self, runtime_error: Option<&str>) -> Vec<String> {
        let reason_from = |receiver: &Option<watch::Receiver<Option<String>>>, prefix: &str| {
            let reason = receiver.as_ref()?.borrow().clone()?;
            Some(format!("{prefix}: {reason}"))
        };
        let runtime = reason_from(&self.runtime_rx, "container runtime is down")
            .or_else(|| Some(format!("container runtime is down: {}", runtime_error?)));
        let network = reason_from(&self.network_rx, "pod network is not ready");
        let shutdown = self.is_shutting_down().then(|| "node is shutting down".to_owned());
        runtime.into_iter().chain(network).chain(shutdown).collect()
    }

    fn is_runtime_down(&self) -> bool {
        self.runtime_rx.as_ref().is_some_and(|error_rx| error_rx.borrow().is_some())
    }

    fn is_shutting_down(&self) -> bool {
        self.shutdown_rx.as_ref().is_some_and(|shutdown_rx| *shutdown_rx.borrow())
    }
}

/// The relevant parts of the Node object, as the agent last received it from the API.
#[derive(Default)]
struct ObservedNode {
    revision: Option<Revision>,
    /// Whether the Node no longer exists in the API. This becomes true when the watch reports a
    /// deletion or lists no Node. It becomes false when a Node is received again.
    is_missing: bool,
    pod_cidr: Option<skiff_util::ip::Cidrs>,
    /// The time when the agent noticed that the Node was created again and has no podCIDR yet.
    lost_pod_cidr: Option<Instant>,
    conditions: Vec<NodeCondition>,
    capacity: BTreeMap<String, Quantity>,
    allocatable: BTreeMap<String, Quantity>,
    /// The Node's addresses that other clients write. They are recognized by their type, such as
    /// `ExternalIP`.
    other_addresses: Vec<NodeAddress>,
    /// Whether the Node is marked as unschedulable. It is `None` until the first Node has been
    /// received.
    cordoned: Option<bool>,
    /// Publishes the Node's labels and taints to other modules.
    facts_tx: watch::Sender<NodeFacts>,
}

impl ObservedNode {
    /// Stores the data of `node` and returns true. Returns false instead if `node` is older than
    /// the Node that is already stored.
    fn update(&mut self, node: Node) -> bool {
        let revision = revision_of(&node.metadata);
        if revision < self.revision {
            return false;
        }
        self.revision = revision;
        self.is_missing = false;
        let before = std::mem::replace(&mut self.pod_cidr, skiff_network_pods::pod_cidrs(&node));
        match (before, self.pod_cidr) {
            (_, Some(_)) => self.lost_pod_cidr = None,
            (Some(_), None) => self.lost_pod_cidr = Some(Instant::now()),
            (None, None) => {}
        }
        let spec = node.spec.as_ref();
        self.cordoned = Some(spec.and_then(|spec| spec.unschedulable).unwrap_or_default());
        publish_if_changed(&self.facts_tx, NodeFacts::from(&node));
        let status = node.status.unwrap_or_default();
        self.conditions = status.conditions.unwrap_or_default();
        self.other_addresses = status.addresses.unwrap_or_default();
        self.other_addresses
            .retain(|address| !matches!(&*address.type_, "InternalIP" | "Hostname"));
        self.capacity = status.capacity.unwrap_or_default();
        self.allocatable = status.allocatable.unwrap_or_default();
        true
    }
}

/// Returns the names of the GPU resources in the Node's capacity, which an earlier agent has
/// reported.
fn gpu_resources_in_capacity(registered: &Node) -> Vec<String> {
    let offered = registered.status.as_ref().and_then(|status| status.capacity.as_ref());
    let names = offered.into_iter().flatten().map(|(name, _)| name);
    names.filter(|name| devices::is_gpu(name)).cloned().collect()
}

/// Runs an API call with a timeout, so that a call that hangs cannot let the Lease expire.
async fn call_with_timeout<T>(
    config: &Config,
    call: impl Future<Output = kube::Result<T>>,
) -> anyhow::Result<T> {
    let period = config.lease_duration.checked_div(RENEWALS_PER_LEASE).unwrap_or_default();
    let response = tokio::time::timeout(MIN_REQUEST_TIMEOUT.max(period), call).await;
    Ok(response.map_err(|_| anyhow!("the API does not answer within the timeout"))??)
}

/// Waits until the value in `receiver` changes. Waits forever if there is no receiver, or if its
/// sender has been dropped.
async fn wait_for_change<T>(receiver: &mut Option<watch::Receiver<T>>) {
    let changed = match receiver {
        Some(receiver) => receiver.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}
