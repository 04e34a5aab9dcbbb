//! The loop that renews the node's lease and writes its status.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeCondition, NodeStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_client::{Change, Reflector};
use skiff_clock::after;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::runtime_outage::{Outage, containers_survive};
use super::{Facts, Health, NodeAgent, NodeFacts, advertised, condition};
use crate::revision::{Revision, revision_of};
use crate::{config::Config, devices, error::StepError, events::Severity, publish::publish};

/// Lease renewals per lease duration, so that one or two lost renewals do not expire
/// the lease.
const RENEWALS_PER_LEASE: u32 = 4;
/// Time after a restart of the agent during which a ready node stays ready while it
/// connects to the runtime and finds its pods.
const WARM_UP: Duration = Duration::from_secs(8);
/// Least time-out for heartbeat requests.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delay while the API is unavailable.
const SILENCE_RETRY: Duration = Duration::from_secs(1);

/// The state of the loop.
pub(super) struct Reconciler<'a> {
    agent: &'a NodeAgent,
    health: Health,
    api_back: Arc<Notify>,
    begun: Instant,
    next_heartbeat: Instant,
    /// Whether the last heartbeat has failed.
    is_api_down: bool,
    watch: Reflector<Node>,
    observed: ObservedNode,
    /// The status as last written; `None` if it must be written again.
    written: Option<NodeStatus>,
    gpus: Vec<String>,
    facts: Facts,
    outage: Outage,
}

impl<'a> Reconciler<'a> {
    /// Records the events of a start, and takes `registered` as the first state.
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
        let gpus = known_gpus(&registered);
        let mut observed = ObservedNode { facts_tx: agent.facts_tx.clone(), ..Default::default() };
        observed.update(registered);
        Self {
            agent,
            health,
            api_back,
            begun,
            next_heartbeat: begun,
            is_api_down: false,
            watch: agent.watch_self(),
            observed,
            written: None,
            gpus,
            facts: Facts::default(),
            outage: Outage::default(),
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
                change = self.watch.next() => if !self.observe(change) {
                    continue;
                },
                () = self.facts.answered() => {}
                _ = policy_warning_rx.changed() => {}
                () = self.agent.devices_changed.notified() => {}
                () = changed(&mut self.health.runtime_rx) => self.facts.outdate(),
                () = changed(&mut self.health.network_rx) => {}
                () = changed(&mut self.health.shutdown_rx) => {}
            }
            publish(&self.agent.runtime_hangs_tx, self.facts.hangs);
            self.agent.check_pod_cidr(self.observed.pod_cidr);
            if let Some(problems) = self.problems() {
                self.ensure_status(&problems).await;
            }
        }
    }

    /// Renews the lease, or registers a missing node again. Returns whether the API has answered.
    async fn heartbeat(&mut self) -> bool {
        let agent = self.agent;
        let registered =
            match in_time(&agent.config, agent.heartbeat(self.observed.is_missing)).await {
                Ok(registered) => registered,
                Err(error) => {
                    self.next_heartbeat = after(Instant::now(), SILENCE_RETRY);
                    if !mem::replace(&mut self.is_api_down, true) {
                        warn!(
                            error = error.to_string(),
                            "lease not renewed, will be tried until it is"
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
            // Controllers may have changed the status meanwhile, and the watch's connection may
            // be dead.
            self.written = None;
            self.watch = agent.watch_self();
            self.api_back.notify_one();
        }
        true
    }

    /// Applies an event of the watch. Returns whether it has brought a current Node.
    fn observe(&mut self, change: Change<Node>) -> bool {
        match change {
            Change::Put(node) => {
                let was = self.observed.cordoned;
                if !self.observed.update(node) {
                    return false;
                }
                if let Some(reason) =
                    condition::cordon_change(was, self.observed.cordoned == Some(true))
                {
                    self.agent.record_state(reason);
                }
                let theirs = &self.observed.conditions;
                if self.written.take_if(|ours| !condition::agree(ours, theirs)).is_some() {
                    info!("the API has another status of this node, writing ours again");
                }
                return true;
            }
            // After a restore the list has an older Node, or none.
            Change::Listing => self.observed.revision = None,
            Change::Listed(_) if self.observed.revision.is_some() => {}
            Change::Listed(_) | Change::Delete(_) => {
                self.observed.is_missing = true;
                self.next_heartbeat = Instant::now();
            }
        }
        false
    }

    /// The reasons why the node is not ready; `None` while its status must stay as it is.
    fn problems(&mut self) -> Option<Vec<String>> {
        let mut problems = self.health.problems(self.facts.silence.as_deref());
        if self.observed.lost_pod_cidr.is_some_and(|since| since.elapsed() > WARM_UP) {
            problems.push("pod network is not ready: the node has no podCIDR".to_owned());
        }
        let is_ready = condition::is_ready(&self.observed.conditions);
        if self.outage.is_recent(self.health.is_without_runtime())
            && problems.len() == 1
            && is_ready
            && containers_survive(&*self.agent.runtime, &self.agent.config.container_labels())
        {
            problems.clear();
        }
        // After a restart the node stays ready while the agent finds its pods.
        let warms_up = is_ready && self.begun.elapsed() < WARM_UP;
        (problems.is_empty() || !warms_up || self.health.is_shutting_down()).then_some(problems)
    }

    /// Writes the status if it has changed, once the runtime has described itself.
    async fn ensure_status(&mut self, problems: &[String]) {
        let Self { agent, facts, observed, .. } = self;
        facts.ask(&agent.runtime, !self.health.is_without_runtime());
        if !facts.has_answered() {
            return;
        }
        let mut status = agent.status(facts, problems, &observed.conditions, &self.gpus);
        status.addresses.get_or_insert_default().extend_from_slice(&observed.other_addresses);
        let own = status.allocatable.get_or_insert_default();
        let withdrawn = advertised::merge(own, &observed.capacity, &observed.allocatable);
        if self.written.as_ref().is_some_and(|known| condition::same(known, &status)) {
            return;
        }
        match in_time(&agent.config, agent.write_status(&status, &withdrawn)).await {
            Ok(node) => {
                agent.record_changes(&observed.conditions, &status);
                observed.update(node);
                self.written = Some(status);
            }
            Err(error) => {
                warn!(error = error.to_string(), "node status not written, will be tried again");
                self.next_heartbeat = self.next_heartbeat.min(after(Instant::now(), SILENCE_RETRY));
            }
        }
    }
}

impl Health {
    /// All reasons. `silence` is the error of the last request to the runtime; it is
    /// left out while the runtime is known to be unavailable.
    fn problems(&self, silence: Option<&str>) -> Vec<String> {
        let known = |receiver: &Option<watch::Receiver<Option<String>>>, what: &str| {
            let reason = receiver.as_ref()?.borrow().clone()?;
            Some(format!("{what}: {reason}"))
        };
        let runtime = known(&self.runtime_rx, "container runtime is down")
            .or_else(|| Some(format!("container runtime is down: {}", silence?)));
        let network = known(&self.network_rx, "pod network is not ready");
        let shutdown = self.is_shutting_down().then(|| "node is shutting down".to_owned());
        runtime.into_iter().chain(network).chain(shutdown).collect()
    }

    fn is_without_runtime(&self) -> bool {
        self.runtime_rx.as_ref().is_some_and(|away| away.borrow().is_some())
    }

    fn is_shutting_down(&self) -> bool {
        self.shutdown_rx.as_ref().is_some_and(|begun| *begun.borrow())
    }
}

/// The Node as last received from the API.
#[derive(Default)]
struct ObservedNode {
    revision: Option<Revision>,
    /// Whether the API has reported since then that there is no such Node.
    is_missing: bool,
    pod_cidr: Option<skiff_ip::Cidrs>,
    /// Time since which a Node that was created again waits for a podCIDR.
    lost_pod_cidr: Option<Instant>,
    conditions: Vec<NodeCondition>,
    capacity: BTreeMap<String, Quantity>,
    allocatable: BTreeMap<String, Quantity>,
    /// Addresses of types that other clients write, such as `ExternalIP`.
    other_addresses: Vec<NodeAddress>,
    /// Whether the node is unschedulable; `None` before the first Node.
    cordoned: Option<bool>,
    /// Publishes labels and taints to other modules.
    facts_tx: watch::Sender<NodeFacts>,
}

impl ObservedNode {
    /// Applies the Node unless it is older than the known one.
    fn update(&mut self, node: Node) -> bool {
        let revision = revision_of(&node.metadata);
        if revision < self.revision {
            return false;
        }
        self.revision = revision;
        self.is_missing = false;
        let before = std::mem::replace(&mut self.pod_cidr, skiff_pod_network::pod_cidrs(&node));
        match (before, self.pod_cidr) {
            (_, Some(_)) => self.lost_pod_cidr = None,
            (Some(_), None) => self.lost_pod_cidr = Some(Instant::now()),
            (None, None) => {}
        }
        let spec = node.spec.as_ref();
        self.cordoned = Some(spec.and_then(|spec| spec.unschedulable).unwrap_or_default());
        publish(&self.facts_tx, NodeFacts::from(&node));
        let status = node.status.unwrap_or_default();
        self.conditions = status.conditions.unwrap_or_default();
        self.other_addresses = status.addresses.unwrap_or_default();
        self.other_addresses.retain(|one| !matches!(&*one.type_, "InternalIP" | "Hostname"));
        self.capacity = status.capacity.unwrap_or_default();
        self.allocatable = status.allocatable.unwrap_or_default();
        true
    }
}

/// GPU resources that the API has for this node from an earlier agent.
fn known_gpus(registered: &Node) -> Vec<String> {
    let offered = registered.status.as_ref().and_then(|status| status.capacity.as_ref());
    let names = offered.into_iter().flatten().map(|(name, _)| name);
    names.filter(|name| devices::is_gpu(name)).cloned().collect()
}

/// Runs an API call with a time-out, so that a hanging one does not expire the lease.
async fn in_time<T>(
    config: &Config,
    call: impl Future<Output = kube::Result<T>>,
) -> Result<T, StepError> {
    let period = config.lease_duration.checked_div(RENEWALS_PER_LEASE).unwrap_or_default();
    let answer = tokio::time::timeout(ANSWER_TIMEOUT.max(period), call).await;
    Ok(answer.map_err(|_| "the API does not answer")??)
}

/// Waits for a change; forever after the sender is dropped.
async fn changed<T>(receiver: &mut Option<watch::Receiver<T>>) {
    let changed = match receiver {
        Some(receiver) => receiver.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}
