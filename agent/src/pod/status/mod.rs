//! Computes a pod's status from the observed state of its containers. The functions here have no
//! side effects.
//!
//! All times are in whole seconds, as in the API. So a status that is computed again is equal to
//! the stored status, and is not written twice. A condition keeps its transition time as long as
//! its status does not change.
//!
//! Two details differ from the kubelet. The phase stays `Running` while init containers run again
//! after a reboot. And the reason `DeadlineExceeded` already appears while the containers are still
//! stopping.

mod container;
mod restart;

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
    known_restarts, restart_key, waits_until,
};
use super::plan::{Outcome, is_pull, outcome};
use super::resize::{RESIZE_PENDING, find_container_status, other_limits};
use super::resources::qos_class;
use super::restart_policy::ended_for_good;
use crate::runtime::State;
use crate::time::to_api_time;
pub(crate) use container::user_in;
use container::{
    image_id, mark_as_terminated, max_termination_message_bytes, terminated_state,
    to_container_user, volume_mount_statuses, waiting_state,
};
pub(super) use restart::{crash_back_off, next_back_off_shown_at};

/// The waiting reason of a container that is in a back-off before its next restart.
pub(super) const CRASH_BACK_OFF: &str = reasons::CRASH_LOOP_BACK_OFF;
/// The waiting reason of a container that is in a back-off before its next image pull.
pub(super) const PULL_BACK_OFF: &str = reasons::IMAGE_PULL_BACK_OFF;
/// The type of the pod condition which reports that a resize is being applied.
pub(crate) const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";

/// The type of the pod condition which reports that the node or the cluster is terminating the pod.
const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// The reason of the condition `DisruptionTarget` if the node itself terminates the pod.
const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";

/// The list of the pod's spec that a container is in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ContainerKind {
    Init,
    Main,
    Ephemeral,
}

/// Whether the agent, and not another client, maintains pod conditions of this type.
pub(super) fn is_agent_condition(condition: &PodCondition) -> bool {
    matches!(
        condition.type_.as_str(),
        "PodReadyToStartContainers"
            | "Initialized"
            | "Ready"
            | "ContainersReady"
            | "PodScheduled"
            | RESIZE_PENDING
            | RESIZE_IN_PROGRESS
    ) || crate::add_on::CONDITIONS.contains(&condition.type_.as_str())
}

/// Reads from the pod's status why this node is terminating the pod, such as an eviction or a
/// shutdown. Returns `None` if the node is not terminating the pod. After a restart, the agent uses
/// the result to continue the termination.
pub(crate) fn disruption_of(pod: &Pod) -> Option<Disruption> {
    let disruption_target = condition(pod, DISRUPTION_TARGET)?;
    let is_set_by_node = disruption_target.status == "True"
        && disruption_target.reason.as_deref() == Some(TERMINATION_BY_KUBELET);
    if !is_set_by_node {
        return None;
    }
    let message = disruption_target.message.as_deref().unwrap_or_default();
    Some(Disruption::from_condition(message))
}

/// Computes the status of `pod` from the observed state of its containers. `node_ips` are the IP
/// addresses of the pod's node.
pub(crate) fn compute(
    pod: &Pod,
    observed: &Observed,
    node_ips: &[IpAddr],
    now: Timestamp,
) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    let builder = StatusBuilder { pod, observed, outcome: outcome(pod, observed, now), now };

    // Compute the phase first, because the other parts of the status depend on whether the pod has
    // finished.
    let phase = builder.phase();
    let is_finished = is_terminal_phase(phase) && observed.running().next().is_none();
    let ips = builder.pod_ips(node_ips, is_finished, &old);
    let [init_statuses, main_statuses, ephemeral_statuses] =
        builder.container_statuses(is_finished, &old);
    let (reason, message) = builder.reason_and_message(is_finished).unzip();
    // The old reason and message explain the old phase, so they are dropped when the phase changes.
    // For example, a static pod runs again after a shutdown.
    let is_same_phase = old.phase.as_deref() == Some(phase);
    PodStatus {
        conditions: Some(
            builder.pod_conditions(phase, old.conditions.as_deref().unwrap_or_default()),
        ),
        container_statuses: main_statuses,
        init_container_statuses: init_statuses,
        ephemeral_container_statuses: ephemeral_statuses,
        host_ip: node_ips.first().map(IpAddr::to_string),
        host_ips: Some(node_ips.iter().map(|ip| HostIP { ip: ip.to_string() }).collect()),
        message: message.or(old.message.filter(|_| is_same_phase)),
        observed_generation: pod.metadata.generation,
        phase: Some(phase.to_owned()),
        pod_ip: ips.first().map(|ip| ip.ip.clone()),
        pod_ips: (!ips.is_empty()).then_some(ips),
        qos_class: Some(old.qos_class.clone().unwrap_or_else(|| qos_class(spec(pod)).to_owned())),
        reason: reason.or(old.reason.filter(|_| is_same_phase)),
        start_time: Some(old.start_time.clone().unwrap_or_else(|| to_api_time(now))),
        // The remaining fields are written by other clients, so they keep their values.
        ..old
    }
}

/// The inputs for computing the parts of a pod's status.
struct StatusBuilder<'a> {
    pod: &'a Pod,
    observed: &'a Observed,
    /// The pod's final result, or `None` while the pod is still meant to run.
    outcome: Option<Outcome>,
    now: Timestamp,
}

impl StatusBuilder<'_> {
    /// Returns the pod's phase: `Pending`, `Running`, `Succeeded` or `Failed`.
    fn phase(&self) -> &'static str {
        if let Some(phase) = self.terminal_phase() {
            return phase;
        }
        let old_phase = self.pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let was_running = old_phase == Some("Running");
        let has_never_run = |container: &Container| {
            let latest = self.observed.latest(&container.name);
            latest.is_none_or(|attempt| {
                attempt.container.state == State::Created || self.observed.is_in_first_hook(attempt)
            })
        };
        let is_starting = spec(self.pod).containers.iter().any(has_never_run);
        if is_starting && !was_running { "Pending" } else { "Running" }
    }

    /// Returns `Succeeded` or `Failed` if the pod has reached a terminal phase, and `None`
    /// otherwise.
    fn terminal_phase(&self) -> Option<&'static str> {
        // A terminal phase in the API is final, no matter which client wrote it. Only a static pod
        // can run again.
        let is_final = is_terminal(self.pod) && mirrored_uid(self.pod).is_none();

        // The pod reaches a terminal phase only when none of its containers is running, unless the
        // API already shows such a phase. Operations that only stop or remove containers may still
        // be in progress.
        let has_running_container = self.observed.running().next().is_some();
        let is_teardown = |work: &Work| matches!(work, Work::Stopping(_) | Work::Clearing);
        let has_stopped = !has_running_container && self.observed.busy.values().all(is_teardown);
        if !is_final && !has_stopped {
            return None;
        }

        match self.outcome {
            Some(Outcome::Succeeded) => Some("Succeeded"),
            Some(
                Outcome::Failed
                | Outcome::DeadlineExceeded
                | Outcome::Refused
                | Outcome::Evicted
                | Outcome::Terminated,
            ) => Some("Failed"),
            // A deleted pod has succeeded only if all its main containers exited with code 0. If a
            // container never ran, the pod has failed.
            None if self.pod.metadata.deletion_timestamp.is_some() => {
                let has_succeeded = |container: &Container| {
                    self.observed.exit_code(self.pod, &container.name) == Some(0)
                };
                let all_succeeded = spec(self.pod).containers.iter().all(has_succeeded);
                Some(if all_succeeded { "Succeeded" } else { "Failed" })
            }
            None => None,
        }
    }

    /// Returns the IP addresses for the pod's status. A pod with `hostNetwork` has the addresses of
    /// its node.
    fn pod_ips(&self, node_ips: &[IpAddr], is_finished: bool, old: &PodStatus) -> Vec<PodIP> {
        let is_active_or_has_sandbox = self.outcome.is_none() || self.observed.sandbox.is_some();
        let uses_node_ips = spec(self.pod).host_network == Some(true) && is_active_or_has_sandbox;
        let ips = if uses_node_ips { node_ips } else { &self.observed.ips };

        // The agent may currently know no IP address for the pod. The status then keeps its old
        // addresses in two cases:
        // - The pod is finished or terminating, and its network has been removed.
        // - The pod was already running when the agent started, and the agent has failed to set it
        //   up again. Its containers still use the old addresses.
        let is_terminating = self.pod.metadata.deletion_timestamp.is_some();
        let has_containers_in_sandbox =
            self.observed.containers.keys().any(|name| self.observed.current(name).is_some());
        if ips.is_empty() && (is_finished || is_terminating || has_containers_in_sandbox) {
            return old.pod_ips.clone().unwrap_or_default();
        }
        ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect()
    }

    /// Returns the statuses of the init containers, the main containers and the ephemeral
    /// containers, in this order. An empty list is returned as `None`.
    fn container_statuses(
        &self,
        is_finished: bool,
        old: &PodStatus,
    ) -> [Option<Vec<ContainerStatus>>; 3] {
        let spec = spec(self.pod);
        let mut init_statuses = Vec::new();
        let mut main_statuses = Vec::new();

        // A pod that the node has rejected gets no container statuses. Neither does a pod that has
        // ended before any of its containers was created, for example because it was evicted.
        let is_rejected = self.observed.refused.is_some();
        let has_containers =
            old.container_statuses.is_some() || !self.observed.containers.is_empty();
        if !is_rejected && (self.outcome.is_none() || has_containers) {
            for container in spec.init_containers.iter().flatten() {
                init_statuses.push(self.container_status(container, ContainerKind::Init));
            }
            for container in &spec.containers {
                main_statuses.push(self.container_status(container, ContainerKind::Main));
            }
        }
        if is_finished {
            self.mark_finished_pod_containers_terminated(&mut init_statuses, &mut main_statuses);
        }
        main_statuses.sort_by(|a, b| a.name.cmp(&b.name));

        // An ephemeral container is never reported as ready or as started.
        let ephemeral_containers =
            spec.ephemeral_containers.iter().flatten().map(ephemeral_as_container);
        let ephemeral_statuses = ephemeral_containers.map(|container| ContainerStatus {
            ready: false,
            started: None,
            ..self.container_status(&container, ContainerKind::Ephemeral)
        });

        let lists = [init_statuses, main_statuses, ephemeral_statuses.collect()];
        lists.map(|statuses| (!statuses.is_empty()).then_some(statuses))
    }

    /// Returns the reason and the message for the pod's status, if the agent has rejected or
    /// terminated the pod.
    fn reason_and_message(&self, is_finished: bool) -> Option<(String, String)> {
        match self.outcome? {
            Outcome::DeadlineExceeded => {
                let message = "Pod was active on the node longer than the specified deadline";
                Some((DEADLINE_EXCEEDED.to_owned(), message.to_owned()))
            }
            Outcome::Refused => {
                let refusal = self.observed.refused.as_ref()?;
                Some((refusal.reason.to_string(), format!("Pod was rejected: {}", refusal.message)))
            }
            // While the pod's containers are still running, only the condition `DisruptionTarget`
            // shows the disruption.
            Outcome::Evicted | Outcome::Terminated if is_finished => {
                let disruption = self.observed.disruption.as_ref()?;
                Some((disruption.reason().to_owned(), disruption.message().to_owned()))
            }
            _ => None,
        }
    }

    /// Returns the pod conditions that the agent maintains. `old` contains the conditions of the
    /// previous status.
    fn pod_conditions(&self, phase: &str, old: &[PodCondition]) -> Vec<PodCondition> {
        let containers_ready = self.containers_ready_state(phase);
        // The pod is ready if its containers are ready and all its readiness gates are true.
        let gate_messages = self.unmet_readiness_gate_messages(old);
        let ready = if containers_ready.is_true && !gate_messages.is_empty() {
            let message = gate_messages.join(", ");
            ConditionState::with_reason(false, reasons::READINESS_GATES_NOT_READY, message)
        } else {
            containers_ready.clone()
        };

        // Every pod has these conditions.
        let mut states = vec![
            ("PodReadyToStartContainers", self.sandbox_ready_state(phase)),
            ("Initialized", self.initialized_state(phase)),
            ("Ready", ready),
            ("ContainersReady", containers_ready),
            ("PodScheduled", ConditionState::true_condition_without_reason()),
        ];

        // Add the conditions about a resize or a disruption. They appear in the status only while
        // they are true.
        if let Some(pending) = &self.observed.resize_pending {
            let state =
                ConditionState::with_reason(true, pending.reason(), pending.message().to_owned());
            states.push((RESIZE_PENDING, state));
        }
        if let Some(disruption) = &self.observed.disruption
            && !disruption.is_caused_by_disk_limit()
        {
            let message = disruption.condition().to_owned();
            let state = ConditionState::with_reason(true, TERMINATION_BY_KUBELET, message);
            states.push((DISRUPTION_TARGET, state));
        }
        if let Some(state) = self.resize_in_progress_state() {
            states.push((RESIZE_IN_PROGRESS, state));
        }

        states.into_iter().map(|(kind, state)| self.build_condition(kind, state, old)).collect()
    }

    /// Returns the state of the condition `PodReadyToStartContainers`, which is true if the sandbox
    /// is running and has its network.
    fn sandbox_ready_state(&self, phase: &str) -> ConditionState {
        let has_network =
            !self.observed.ips.is_empty() || spec(self.pod).host_network == Some(true);
        // The last status of a deleted pod is written before its sandbox is removed. That status
        // must already report the sandbox as gone.
        let is_last_status =
            is_terminal_phase(phase) && self.pod.metadata.deletion_timestamp.is_some();
        let is_true = self.observed.live_sandbox().is_some() && has_network && !is_last_status;
        ConditionState { is_true, reason: None, message: String::new() }
    }

    /// Returns the state of the condition `Initialized`, which is true if no init container still
    /// delays the main containers.
    fn initialized_state(&self, phase: &str) -> ConditionState {
        if phase == "Succeeded" {
            return ConditionState::with_reason(true, "PodCompleted", String::new());
        }
        let init_containers = spec(self.pod).init_containers.iter().flatten();
        let incomplete: Vec<_> = init_containers
            .filter(|init| !self.is_initialized(init))
            .map(|init| init.name.as_str())
            .collect();
        ConditionState::true_unless_waiting_for(
            "ContainersNotInitialized",
            "incomplete",
            &incomplete,
        )
    }

    /// Returns the state of the condition `ContainersReady`, which is true if all sidecars and main
    /// containers are ready.
    fn containers_ready_state(&self, phase: &str) -> ConditionState {
        if phase == "Succeeded" {
            return ConditionState::with_reason(false, "PodCompleted", String::new());
        }
        if phase == "Failed" {
            return ConditionState::with_reason(false, "PodFailed", String::new());
        }
        let is_ready = |container: &Container| {
            let latest = self.observed.latest(&container.name);
            latest.is_some_and(|attempt| self.observed.is_ready(attempt, self.now))
        };
        let spec = spec(self.pod);
        let sidecars = spec.init_containers.iter().flatten().filter(|init| is_sidecar(init));
        let unready: Vec<_> = sidecars
            .chain(&spec.containers)
            .filter(|container| !is_ready(container))
            .map(|container| container.name.as_str())
            .collect();
        ConditionState::true_unless_waiting_for("ContainersNotReady", "unready", &unready)
    }

    /// Returns the state of the condition `PodResizeInProgress`, or `None` if no resize is in
    /// progress. A resize is in progress while a running container has outdated limits, or must
    /// still restart to get its new resources.
    fn resize_in_progress_state(&self) -> Option<ConditionState> {
        if self.outcome.is_some() || self.pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        let spec = spec(self.pod);
        let is_resizing = |container: &Container| {
            let Some(attempt) = self.observed.current(&container.name) else { return false };
            if !attempt.is_running() {
                return false;
            }
            if other_limits(spec, container, attempt).is_some() {
                return true;
            }
            let restarts_for_resize = !restart_key(container).is_empty();
            restarts_for_resize && !attempt.is_made_from(container)
        };
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let mut resizing = containers.filter(|container| is_resizing(container));
        let first_resizing = resizing.next()?;

        // If the resize of any of these containers has failed, the condition shows the error.
        let failure = resizing
            .chain([first_resizing])
            .find_map(|container| self.observed.resize_failures.get(&container.name));
        Some(match failure {
            Some(failure) => {
                ConditionState::with_reason(true, failure.reason, failure.message.clone())
            }
            None => ConditionState::true_condition_without_reason(),
        })
    }

    /// Returns a message for each of the pod's readiness gates whose condition is missing or not
    /// true.
    fn unmet_readiness_gate_messages(&self, old: &[PodCondition]) -> Vec<String> {
        let message_if_unmet = |gate: &str| {
            let Some(gate_condition) = conditions::find(old, gate) else {
                return Some(format!(
                    "corresponding condition of pod readiness gate {gate:?} does not exist."
                ));
            };
            let status = &gate_condition.status;
            if status == "True" {
                return None;
            }
            Some(format!("the status of pod readiness gate {gate:?} is not \"True\", but {status}"))
        };
        let gates = spec(self.pod).readiness_gates.iter().flatten();
        gates.filter_map(|gate| message_if_unmet(&gate.condition_type)).collect()
    }

    /// Builds the pod condition of the type `kind`. If its status is the same as in `old`, the
    /// condition keeps its transition time.
    fn build_condition(
        &self,
        kind: &str,
        state: ConditionState,
        old: &[PodCondition],
    ) -> PodCondition {
        let new = PodCondition {
            type_: kind.to_owned(),
            status: conditions::status(state.is_true).to_owned(),
            last_probe_time: None,
            last_transition_time: Some(to_api_time(self.now)),
            reason: state.reason.map(str::to_owned),
            message: (!state.message.is_empty()).then_some(state.message),
            observed_generation: self.pod.metadata.generation,
        };
        conditions::keeping_time(old, new)
    }

    /// Whether this init container no longer delays the pod. A sidecar must have started, and any
    /// other init container must have succeeded.
    fn is_initialized(&self, init: &Container) -> bool {
        let spec = spec(self.pod);
        // Once a main container has run, the pod's initialization counts as complete.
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

    /// Computes the status of one container.
    fn container_status(&self, container: &Container, kind: ContainerKind) -> ContainerStatus {
        let is_init = kind == ContainerKind::Init;
        let latest = self.observed.latest(&container.name);

        // A user may have removed the container from the runtime. For an init container, or for a
        // container that will not run again, keep the result that the API already shows.
        if latest.is_none()
            && let Some((api_status, _)) = known_end(self.pod, &container.name)
            && (is_init || self.outcome.is_some() || ended_for_good(self.pod, container))
        {
            let mut status = api_status.clone();
            mark_as_terminated(&mut status);
            return status;
        }

        // A user may have removed a container from Docker that will run again. In that case, take
        // its restart count and last state from the pod's status in the API.
        let (removed_restart_count, removed_last_state) =
            known_restarts(self.pod, &container.name).filter(|_| latest.is_none()).unzip();

        // The field `state` describes the present, and `lastState` describes the run before it.
        let previous = self.observed.previous(&container.name);
        let max_message_bytes = max_termination_message_bytes(self.pod);
        let termination_of =
            |attempt: Option<&Attempt>| terminated_state(attempt?, max_message_bytes);
        let (state, last_state) = match latest {
            None => (self.state_before_start(container), removed_last_state),
            Some(attempt) => match &attempt.container.state {
                State::Created => (self.state_before_start(container), termination_of(previous)),
                State::Running { started, .. } => {
                    let running = ContainerStateRunning { started_at: Some(to_api_time(*started)) };
                    let running = ContainerState { running: Some(running), ..Default::default() };
                    let state = self.state_during_hook(container, attempt).unwrap_or(running);
                    (state, termination_of(previous))
                }
                State::Exited { .. } => match self.state_before_restart(container, attempt) {
                    Some(state) if state.running.is_some() => (state, termination_of(previous)),
                    Some(waiting) => (waiting, termination_of(latest)),
                    None => (termination_of(latest).unwrap_or_default(), termination_of(previous)),
                },
            },
        };

        let ready = match latest {
            None => false,
            // An init container that is not a sidecar counts as ready when it has succeeded.
            Some(attempt) if is_init && !is_sidecar(container) => attempt.exit_code() == Some(0),
            Some(attempt) => self.observed.is_ready(attempt, self.now),
        };

        // The attempts are numbered from 0, so the latest number equals the count of restarts.
        let restart_count = latest.map(|attempt| attempt.number).or(removed_restart_count);
        let restart_count =
            restart_count.and_then(|count| i32::try_from(count).ok()).unwrap_or_default();

        // If the image in the spec has changed, keep reporting the old image until the container
        // has restarted with the new one.
        let reported_status = latest.and_then(|attempt| attempt.status_in(self.pod));
        let image = match reported_status {
            Some(status) => status.image.clone(),
            None => container.image.clone().unwrap_or_default(),
        };

        ContainerStatus {
            container_id: latest.map(|attempt| format!("docker://{}", attempt.id())),
            image,
            image_id: latest.map(image_id).unwrap_or_default(),
            last_state: Some(last_state.unwrap_or_default()),
            name: container.name.clone(),
            ready,
            restart_count,
            started: Some(latest.is_some_and(|attempt| self.observed.is_started(attempt))),
            state: Some(state),
            resources: self.enforced_resources(container, latest),
            allocated_resources: latest
                .and(container.resources.as_ref())
                .and_then(|resources| resources.requests.clone()),
            volume_mounts: volume_mount_statuses(container),
            user: latest.and_then(|attempt| attempt.user.as_ref()).map(to_container_user),
            ..Default::default()
        }
    }

    /// Returns the resources that are in effect for the container. Normally these are the resources
    /// in its spec. During a resize, they are the previous resources until the runtime has applied
    /// the change.
    fn enforced_resources(
        &self,
        container: &Container,
        latest: Option<&Attempt>,
    ) -> Option<ResourceRequirements> {
        let latest = latest?;
        if !latest.is_running() || other_limits(spec(self.pod), container, latest).is_none() {
            return container.resources.clone();
        }
        let old_status = find_container_status(self.pod.status.as_ref()?, &container.name)?;
        old_status.resources.clone()
    }

    /// Marks the containers of a finished pod as terminated, so that a container without a result
    /// counts as failed. Some containers may not have been due to start, because an earlier init
    /// container did not complete. These are left unchanged.
    fn mark_finished_pod_containers_terminated(
        &self,
        init_statuses: &mut [ContainerStatus],
        main_statuses: &mut [ContainerStatus],
    ) {
        let init_containers = spec(self.pod).init_containers.as_deref().unwrap_or_default();
        let completed = init_containers.iter().take_while(|init| self.is_initialized(init)).count();
        // Mark the completed init containers, and also the first incomplete one. It was that
        // container's turn to run when the pod ended.
        for status in init_statuses.iter_mut().take(completed + 1) {
            mark_as_terminated(status);
        }
        if completed == init_containers.len() {
            main_statuses.iter_mut().for_each(mark_as_terminated);
        }
    }

    /// Returns the `waiting` state of a container that has not started yet, with the reason for the
    /// wait.
    fn state_before_start(&self, container: &Container) -> ContainerState {
        if let Some(failure) = self.observed.failures.get(&container.name) {
            return self.state_after_failure(container.image.as_deref(), failure);
        }
        // A volume of the type `image` gets its files from a container image. If that image cannot
        // be pulled, every container of the pod reports the failure, as it would for its own image.
        if let Some(failure) = &self.observed.setup_failure
            && failure.is_of_image()
        {
            return self.state_after_failure(None, failure);
        }
        // If a ConfigMap or Secret for one of the pod's volumes is missing, put the error into the
        // container's `waiting` message. The kubelet reports this error only in an Event. With the
        // message, the StatefulSet controller can tell a stuck pod from a slow pod.
        let message = match &self.observed.setup_failure {
            Some(failure) if messages::lacks_configuration(&failure.message) => {
                failure.message.clone()
            }
            _ => String::new(),
        };
        waiting_state(self.creation_reason(), message)
    }

    /// Returns the waiting reason of a container whose first start is proceeding normally.
    fn creation_reason(&self) -> &'static str {
        let init_containers = spec(self.pod).init_containers.as_deref().unwrap_or_default();
        if init_containers.is_empty() {
            reasons::CONTAINER_CREATING
        } else {
            reasons::POD_INITIALIZING
        }
    }

    /// Returns the `waiting` state of a container whose start has failed. `image` is the
    /// container's image, or `None` if the failure concerns the image of a volume.
    fn state_after_failure(&self, image: Option<&str>, failure: &Failure) -> ContainerState {
        // A failed pull shows its own error for a short time, and then shows the back-off.
        let error_shown_until = waits_until(failure.at, PULL_ERROR_SHOWN, self.now);
        if is_pull(failure) && error_shown_until.is_none() {
            let Failure { reason, message, .. } = failure;
            let message = format!("{}: {reason}: {message}", pull_back_off_message(image));
            return waiting_state(PULL_BACK_OFF, message);
        }
        waiting_state(failure.reason, failure.message.clone())
    }
}

/// Returns the message about a back-off before the next pull of `image`. If `image` is `None`, the
/// message is about the image of a volume.
pub(super) fn pull_back_off_message(image: Option<&str>) -> String {
    match image {
        Some(image) => format!("Back-off pulling image \"{image}\""),
        None => "Back-off pulling the image of a volume".to_owned(),
    }
}

/// The status, reason and message of a pod condition, without its type and its times.
#[derive(Clone)]
struct ConditionState {
    is_true: bool,
    reason: Option<&'static str>,
    message: String,
}

impl ConditionState {
    fn true_condition_without_reason() -> Self {
        Self { is_true: true, reason: None, message: String::new() }
    }

    /// Builds a pod condition that is `True` if the list `containers` is empty. Otherwise the
    /// condition is `False`, and its message lists these containers as having `status`, such as
    /// "unready".
    fn true_unless_waiting_for(reason: &'static str, status: &str, containers: &[&str]) -> Self {
        if containers.is_empty() {
            return Self::true_condition_without_reason();
        }
        let message = format!("containers with {status} status: [{}]", containers.join(" "));
        Self::with_reason(false, reason, message)
    }

    fn with_reason(is_true: bool, reason: &'static str, message: String) -> Self {
        Self { is_true, reason: Some(reason), message }
    }
}

#[cfg(test)]
mod restart_tests;
#[cfg(test)]
mod tests;
