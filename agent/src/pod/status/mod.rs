//! Computes a pod's status from its containers. Pure.
//!
//! Times have whole seconds, as in the API, so that a recomputed status compares equal
//! and is written only once. A condition keeps its transition time while its status is
//! unchanged.
//!
//! Unlike with the kubelet, the phase stays `Running` while init containers run again after a
//! reboot, and the reason `DeadlineExceeded` appears while containers are still stopping.

mod container;

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStatus, HostIP, Pod, PodCondition,
    PodIP, PodStatus, ResourceRequirements,
};
use skiff_api::conditions;
use skiff_api::pod::{
    condition, ephemeral_as_container, is_sidecar, is_terminal, is_terminal_phase, mirrored_uid,
    spec,
};
use skiff_api::{messages, reasons};

use super::model::{
    Attempt, DEADLINE_EXCEEDED, Disruption, Failure, Observed, PULL_ERROR_SHOWN, Work, known_end,
    known_restarts, waits_until,
};
use super::plan::{Outcome, is_pull, outcome};
use super::resize::{other_limits, restart_key, status_of};
use super::resources::qos_class;
use super::restart_policy::{ended_for_good, is_replaced, restarts};
use crate::pod::fields;
use crate::runtime::State;
use crate::time::seconds;
pub use container::user_in;
use container::{
    close, container_user, image_id, message_bytes, mount_statuses, terminated, waiting,
};

/// Reasons of containers that wait for their restart, or for another pull.
pub(super) const CRASH_BACK_OFF: &str = reasons::CRASH_LOOP_BACK_OFF;
pub(super) const PULL_BACK_OFF: &str = reasons::IMAGE_PULL_BACK_OFF;
/// Condition of a pod whose resize does not fit.
pub const RESIZE_PENDING: &str = "PodResizePending";
/// Condition of a pod whose resize is in progress.
pub const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";

/// Condition of a pod that ends because of its node or cluster.
const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Reason if the node ends it.
const BY_NODE: &str = "TerminationByKubelet";

/// The disruption in a pod's status, from before the agent was restarted.
pub fn disruption_of(pod: &Pod) -> Option<Disruption> {
    let disruption_target = condition(pod, DISRUPTION_TARGET)
        .filter(|one| one.status == "True" && one.reason.as_deref() == Some(BY_NODE));
    Some(Disruption::from_condition(disruption_target?.message.as_deref().unwrap_or_default()))
}

/// Computes the status of `pod`. `node_ips` are the addresses of its node.
pub fn compute(pod: &Pod, observed: &Observed, node_ips: &[IpAddr], now: Timestamp) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    let view = View { pod, observed, ended: outcome(pod, observed, now), now };

    // The phase comes first: the other parts depend on whether the pod is done.
    let phase = view.phase();
    let done = is_terminal_phase(phase) && observed.running().next().is_none();
    let ips = view.addresses(node_ips, done, &old);
    let [inits, containers, ephemeral] = view.containers(done, &old);
    let (reason, message) = view.reason(done).unzip();
    // Reason and message explain one phase. A static pod runs again after a shutdown.
    let stays = old.phase.as_deref() == Some(phase);
    PodStatus {
        conditions: Some(view.conditions(phase, old.conditions.as_deref().unwrap_or_default())),
        container_statuses: containers,
        init_container_statuses: inits,
        ephemeral_container_statuses: ephemeral,
        host_ip: node_ips.first().map(IpAddr::to_string),
        host_ips: Some(node_ips.iter().map(|ip| HostIP { ip: ip.to_string() }).collect()),
        message: message.or(old.message.filter(|_| stays)),
        observed_generation: pod.metadata.generation,
        phase: Some(phase.to_owned()),
        pod_ip: ips.first().map(|ip| ip.ip.clone()),
        pod_ips: (!ips.is_empty()).then_some(ips),
        qos_class: Some(old.qos_class.clone().unwrap_or_else(|| qos_class(spec(pod)).to_owned())),
        reason: reason.or(old.reason.filter(|_| stays)),
        start_time: Some(old.start_time.clone().unwrap_or_else(|| seconds(now))),
        // Other fields belong to other clients.
        ..old
    }
}

struct View<'a> {
    pod: &'a Pod,
    observed: &'a Observed,
    ended: Option<Outcome>,
    now: Timestamp,
}

impl View<'_> {
    fn phase(&self) -> &'static str {
        let running = self.observed.running().next().is_some();
        let deleting = self.pod.metadata.deletion_timestamp.is_some();
        // Jobs that stop or clean up do not prevent a terminal phase.
        let ends = |work: &Work| matches!(work, Work::Stopping(_) | Work::Clearing);
        // A terminal phase is final, whoever wrote it. Only static pods return.
        let is_final = is_terminal(self.pod) && mirrored_uid(self.pod).is_none();
        if is_final || (!running && self.observed.busy.values().all(ends)) {
            match self.ended {
                Some(Outcome::Succeeded) => return "Succeeded",
                Some(
                    Outcome::Failed
                    | Outcome::DeadlineExceeded
                    | Outcome::Refused
                    | Outcome::Evicted
                    | Outcome::Terminated,
                ) => return "Failed",
                // The phase of a deleted pod depends on its containers; without any it
                // has failed.
                None if deleting => {
                    let names = spec(self.pod).containers.iter().map(|container| &container.name);
                    let mut codes = names.map(|name| self.observed.exit_code(self.pod, name));
                    return if codes.all(|code| code == Some(0)) { "Succeeded" } else { "Failed" };
                }
                None => {}
            }
        }
        let was_running =
            self.pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running");
        let never_ran = spec(self.pod).containers.iter().any(|container| {
            self.observed
                .latest(&container.name)
                .is_none_or(|attempt| attempt.container.state == State::Created)
        });
        if never_ran && !was_running { "Pending" } else { "Running" }
    }

    fn addresses(&self, node_ips: &[IpAddr], done: bool, old: &PodStatus) -> Vec<PodIP> {
        let is_here = self.ended.is_none() || self.observed.sandbox.is_some();
        let on_host = spec(self.pod).host_network == Some(true) && is_here;
        let ips = if on_host { node_ips } else { &self.observed.ips };
        // An adopted pod whose setup fails still has the network of its containers.
        let is_used =
            self.observed.containers.keys().any(|name| self.observed.current(name).is_some());
        if ips.is_empty() && (done || is_used || self.pod.metadata.deletion_timestamp.is_some()) {
            // The addresses remain visible after the network is removed.
            return old.pod_ips.clone().unwrap_or_default();
        }
        ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect()
    }

    /// The statuses of init, regular and ephemeral containers.
    fn containers(&self, done: bool, old: &PodStatus) -> [Option<Vec<ContainerStatus>>; 3] {
        let spec = spec(self.pod);
        let mut inits = Vec::new();
        let mut regular = Vec::new();
        let has_containers =
            old.container_statuses.is_some() || !self.observed.containers.is_empty();
        // A refused pod never has containers.
        if self.observed.refused.is_none() && (self.ended.is_none() || has_containers) {
            inits
                .extend(spec.init_containers.iter().flatten().map(|own| self.container(own, true)));
            regular.extend(spec.containers.iter().map(|own| self.container(own, false)));
        }
        if done {
            self.close(&mut inits, &mut regular);
        }
        regular.sort_by(|a, b| a.name.cmp(&b.name));
        let ephemeral = spec.ephemeral_containers.iter().flatten().map(ephemeral_as_container);
        let ephemeral = ephemeral.map(|own| ContainerStatus {
            ready: false,
            started: None,
            ..self.container(&own, false)
        });
        [inits, regular, ephemeral.collect()].map(|all| (!all.is_empty()).then_some(all))
    }

    /// Reason and message, if the agent has ended the pod.
    fn reason(&self, done: bool) -> Option<(String, String)> {
        match self.ended? {
            Outcome::DeadlineExceeded => {
                let message = "Pod was active on the node longer than the specified deadline";
                Some((DEADLINE_EXCEEDED.to_owned(), message.to_owned()))
            }
            Outcome::Refused => {
                let refusal = self.observed.refused.as_ref()?;
                Some((refusal.reason.to_string(), format!("Pod was rejected: {}", refusal.message)))
            }
            // While containers are running, only the condition shows the disruption.
            Outcome::Evicted | Outcome::Terminated if done => {
                let why = self.observed.disruption.as_ref()?;
                Some((why.reason().to_owned(), why.message().to_owned()))
            }
            _ => None,
        }
    }

    fn conditions(&self, phase: &str, old: &[PodCondition]) -> Vec<PodCondition> {
        let spec = spec(self.pod);
        let inits = spec.init_containers.as_deref().unwrap_or_default();
        let not_initialized: Vec<_> = inits
            .iter()
            .filter(|init| !self.is_initialized(init))
            .map(|init| init.name.as_str())
            .collect();
        let serving = inits.iter().filter(|init| is_sidecar(init)).chain(&spec.containers);
        let not_ready: Vec<_> = serving
            .filter(|container| {
                self.observed
                    .latest(&container.name)
                    .is_none_or(|attempt| !self.observed.is_ready(attempt, self.now))
            })
            .map(|container| container.name.as_str())
            .collect();

        // The last status of a deleted pod is written before its sandbox is removed.
        let is_last = is_terminal_phase(phase) && self.pod.metadata.deletion_timestamp.is_some();
        let sandbox_ready = self.observed.live_sandbox().is_some()
            && !is_last
            && (!self.observed.ips.is_empty() || spec.host_network == Some(true));
        let initialized = match phase {
            "Succeeded" => Verdict::because(true, "PodCompleted", String::new()),
            _ => Verdict::waits_for("ContainersNotInitialized", "incomplete", &not_initialized),
        };
        let containers_ready = match phase {
            "Succeeded" => Verdict::because(false, "PodCompleted", String::new()),
            "Failed" => Verdict::because(false, "PodFailed", String::new()),
            _ => Verdict::waits_for("ContainersNotReady", "unready", &not_ready),
        };
        let ready = match self.closed_gates(old) {
            why if containers_ready.holds && !why.is_empty() => {
                Verdict::because(false, reasons::READINESS_GATES_NOT_READY, why.join(", "))
            }
            _ => containers_ready.clone(),
        };
        let mut verdicts = vec![
            ("PodReadyToStartContainers", Verdict { holds: sandbox_ready, ..Verdict::yes() }),
            ("Initialized", initialized),
            ("Ready", ready),
            ("ContainersReady", containers_ready),
            ("PodScheduled", Verdict::yes()),
        ];
        if let Some(pending) = &self.observed.resize_pending {
            let verdict = Verdict::because(true, pending.reason, pending.message.clone());
            verdicts.push((RESIZE_PENDING, verdict));
        }
        if let Some(why) = self.observed.disruption.as_ref().filter(|why| !why.is_own_fault()) {
            let verdict = Verdict::because(true, BY_NODE, why.condition().to_owned());
            verdicts.push((DISRUPTION_TARGET, verdict));
        }
        verdicts.extend(self.resize_in_progress().map(|verdict| (RESIZE_IN_PROGRESS, verdict)));
        let verdicts = verdicts.into_iter();
        verdicts.map(|(kind, verdict)| self.condition(kind, verdict, old)).collect()
    }

    /// Whether some container's limits are not up to date, or it must restart for them.
    fn resize_in_progress(&self) -> Option<Verdict> {
        if self.ended.is_some() || self.pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        let all = spec(self.pod).init_containers.iter().flatten().chain(&spec(self.pod).containers);
        let mut late = all.filter(|container| {
            let running = self.observed.current(&container.name).filter(|found| found.is_running());
            running.is_some_and(|attempt| {
                other_limits(spec(self.pod), container, attempt).is_some()
                    || (!restart_key(container).is_empty() && !attempt.is_made_from(container))
            })
        });
        let first = late.next()?;
        let failed = late
            .chain([first])
            .find_map(|container| self.observed.resize_failures.get(&container.name));
        Some(match failed {
            Some(failure) => Verdict::because(true, failure.reason, failure.message.clone()),
            None => Verdict::yes(),
        })
    }

    /// A message for each readiness gate that is not true.
    fn closed_gates(&self, old: &[PodCondition]) -> Vec<String> {
        let why = |gate: &str| match conditions::find(old, gate).map(|found| found.status.as_str())
        {
            Some("True") => None,
            Some(other) => Some(format!(
                "the status of pod readiness gate {gate:?} is not \"True\", but {other}"
            )),
            None => Some(format!(
                "corresponding condition of pod readiness gate {gate:?} does not exist."
            )),
        };
        let gates = spec(self.pod).readiness_gates.iter().flatten();
        gates.filter_map(|gate| why(&gate.condition_type)).collect()
    }

    fn condition(&self, kind: &str, verdict: Verdict, old: &[PodCondition]) -> PodCondition {
        let new = PodCondition {
            type_: kind.to_owned(),
            status: conditions::status(verdict.holds).to_owned(),
            last_probe_time: None,
            last_transition_time: Some(seconds(self.now)),
            reason: verdict.reason.map(str::to_owned),
            message: (!verdict.message.is_empty()).then_some(verdict.message),
            observed_generation: self.pod.metadata.generation,
        };
        conditions::keeping_time(old, new)
    }

    fn is_initialized(&self, init: &Container) -> bool {
        let spec = spec(self.pod);
        // After a main container has run, initialization is complete.
        let has_run = |name: &str| {
            self.observed.latest(name).is_some() || known_restarts(self.pod, name).is_some()
        };
        if spec.containers.iter().any(|container| has_run(&container.name)) {
            return true;
        }
        match self.observed.latest(&init.name) {
            Some(attempt) if is_sidecar(init) => self.observed.is_started(attempt),
            _ => !is_sidecar(init) && self.observed.exit_code(self.pod, &init.name) == Some(0),
        }
    }

    fn container(&self, container: &Container, init: bool) -> ContainerStatus {
        let latest = self.observed.latest(&container.name);
        if latest.is_none()
            && let Some((known, _)) = known_end(self.pod, &container.name)
            && (init || self.ended.is_some() || ended_for_good(self.pod, container))
        {
            let mut known = known.clone();
            close(&mut known);
            return known;
        }
        let known = known_restarts(self.pod, &container.name).filter(|_| latest.is_none());
        let previous = self.observed.previous(&container.name);
        let words = message_bytes(self.pod);
        let ended = |attempt: Option<&Attempt>| terminated(attempt?, words);
        let (state, last_state) = match latest {
            None => (self.waiting(container), known.as_ref().map(|(_, ended)| ended.clone())),
            Some(attempt) => match &attempt.container.state {
                State::Created => (self.waiting(container), ended(previous)),
                State::Running { started, .. } => {
                    let running = ContainerStateRunning { started_at: Some(seconds(*started)) };
                    let state = ContainerState { running: Some(running), ..Default::default() };
                    (state, ended(previous))
                }
                State::Exited { .. } => match self.restart_reason(container, attempt) {
                    Some(waiting) => (waiting, ended(latest)),
                    None => (ended(latest).unwrap_or_default(), ended(previous)),
                },
            },
        };
        let ready = latest.is_some_and(|attempt| {
            // A regular init container is ready when it has succeeded.
            if init && !is_sidecar(container) {
                attempt.exit_code() == Some(0)
            } else {
                self.observed.is_ready(attempt, self.now)
            }
        });
        // An attempt keeps its image when the spec gets another.
        let image = latest.and_then(|attempt| Some(&attempt.status_in(self.pod)?.image));
        ContainerStatus {
            container_id: latest.map(|attempt| format!("docker://{}", attempt.id())),
            image: image.or(container.image.as_ref()).cloned().unwrap_or_default(),
            image_id: latest.map(image_id).unwrap_or_default(),
            last_state: Some(last_state.unwrap_or_default()),
            name: container.name.clone(),
            ready,
            restart_count: latest
                .map(|attempt| attempt.number)
                .or(known.as_ref().map(|(count, _)| *count))
                .and_then(|count| i32::try_from(count).ok())
                .unwrap_or_default(),
            started: Some(latest.is_some_and(|attempt| self.observed.is_started(attempt))),
            state: Some(state),
            resources: self.enforced(container, latest),
            allocated_resources: latest
                .and(container.resources.as_ref())
                .and_then(|resources| resources.requests.clone()),
            volume_mounts: mount_statuses(container),
            user: latest.and_then(|attempt| attempt.user.as_ref()).map(container_user),
            ..Default::default()
        }
    }

    /// The container's enforced resources: the requested ones, or the earlier ones
    /// until the runtime has applied the change.
    fn enforced(
        &self,
        container: &Container,
        latest: Option<&Attempt>,
    ) -> Option<ResourceRequirements> {
        let latest = latest?;
        if !latest.is_running() || other_limits(spec(self.pod), container, latest).is_none() {
            return container.resources.clone();
        }
        status_of(self.pod.status.as_ref()?, &container.name)?.resources.clone()
    }

    /// In an ended pod no container waits: one without a result has failed, unless it
    /// was not due to start.
    fn close(&self, inits: &mut [ContainerStatus], containers: &mut [ContainerStatus]) {
        let own = spec(self.pod).init_containers.as_deref().unwrap_or_default();
        let done = own.iter().take_while(|init| self.is_initialized(init)).count();
        for status in inits.iter_mut().take(done + 1) {
            close(status);
        }
        if done == own.len() {
            containers.iter_mut().for_each(close);
        }
    }

    /// The state of a container that has not started.
    fn waiting(&self, container: &Container) -> ContainerState {
        if let Some(failure) = self.observed.failures.get(&container.name) {
            return self.failed(container.image.as_deref(), failure);
        }
        // A missing volume image delays all containers like their own.
        if let Some(failure) = self.observed.setup_failure.as_ref().filter(|one| one.is_of_image())
        {
            return self.failed(None, failure);
        }
        let inits = spec(self.pod).init_containers.as_deref().unwrap_or_default();
        let reason =
            if inits.is_empty() { reasons::CONTAINER_CREATING } else { reasons::POD_INITIALIZING };
        // The kubelet reports a volume's missing ConfigMap or Secret only in an Event. The
        // StatefulSet controller needs it in the status, to tell this pod from a slow one.
        let message = match &self.observed.setup_failure {
            Some(failure) if messages::lacks_configuration(&failure.message) => {
                failure.message.clone()
            }
            _ => String::new(),
        };
        waiting(reason, message)
    }

    /// The waiting state for a failure. `image` is the container's; `None` for a
    /// volume's.
    fn failed(&self, image: Option<&str>, failure: &Failure) -> ContainerState {
        let shown_until = waits_until(failure.at, PULL_ERROR_SHOWN, self.now);
        if is_pull(failure) && shown_until.is_none() {
            let Failure { reason, message, .. } = failure;
            let message = format!("{}: {reason}: {message}", pull_back_off(image));
            return waiting(PULL_BACK_OFF, message);
        }
        waiting(failure.reason, failure.message.clone())
    }

    /// The reason why an ended container has not restarted yet; `None` if it will not,
    /// or restarts at once.
    fn restart_reason(&self, container: &Container, attempt: &Attempt) -> Option<ContainerState> {
        if self.ended.is_some() || self.pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        if let Some(failure) = self.observed.failures.get(&container.name) {
            return Some(self.failed(container.image.as_deref(), failure));
        }
        if !is_replaced(self.pod, container, attempt, self.observed) {
            return None;
        }
        let due = attempt.successor_waits_until(container, self.now);
        let due = due.filter(|_| !self.observed.busy.contains_key(&container.name));
        let Some(due) = due else {
            // Crashed containers show the back-off; those that were killed for a
            // restart do not.
            let health = self.observed.health.get(attempt.id());
            let killed = health.is_some_and(|health| health.kill_request.is_some())
                || !restarts(self.pod, container, attempt.exit_code()?);
            return killed.then(|| waiting(reasons::CONTAINER_CREATING, String::new()));
        };
        if let Some((error, _)) = attempt.recent_start_error(self.now) {
            return Some(waiting("RunContainerError", error.to_owned()));
        }
        let State::Exited { finished, .. } = &attempt.container.state else { return None };
        let wait = due.duration_since(*finished).as_secs();
        let wait =
            if wait >= 60 { format!("{}m{}s", wait / 60, wait % 60) } else { format!("{wait}s") };
        let what = format!("container={} pod={}", container.name, fields::reference(self.pod));
        Some(waiting(CRASH_BACK_OFF, format!("back-off {wait} restarting failed {what}")))
    }
}

/// Begins the message of a container that waits for `image`; `None` stands for a volume's.
pub(super) fn pull_back_off(image: Option<&str>) -> String {
    match image {
        Some(image) => format!("Back-off pulling image \"{image}\""),
        None => "Back-off pulling the image of a volume".to_owned(),
    }
}

#[derive(Clone)]
struct Verdict {
    holds: bool,
    reason: Option<&'static str>,
    message: String,
}

impl Verdict {
    fn yes() -> Self {
        Self { holds: true, reason: None, message: String::new() }
    }

    /// Holds unless there are `containers` with this status.
    fn waits_for(reason: &'static str, status: &str, containers: &[&str]) -> Self {
        let message = || format!("containers with {status} status: [{}]", containers.join(" "));
        if containers.is_empty() { Self::yes() } else { Self::because(false, reason, message()) }
    }

    fn because(holds: bool, reason: &'static str, message: String) -> Self {
        Self { holds, reason: Some(reason), message }
    }
}

#[cfg(test)]
mod tests;
