//! Decides on the next steps for one pod.
//!
//! A pod cannot be started in one step. The sandbox must run before any container, and the init
//! containers must succeed before the main containers start. Meanwhile a container can crash, or a
//! user can delete the pod. A fixed script could not handle all these cases.
//!
//! So the worker calls the planner after every change. The planner compares the pod with the
//! observed containers, and returns a [`Plan`] with the steps that are possible now. The planner is
//! pure: it performs no I/O, and it remembers nothing between calls.
//!
//! Steps that are in progress are listed in `observed.busy`, and are not planned again. When such a
//! step finishes, the worker asks for a new plan. If a step only has to wait for some time, such as
//! a back-off, the plan contains a deadline instead.
//!
//! This file plans for a pod that should run. `end.rs` plans for a deleted or finished pod.

mod end;

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

#[cfg(test)]
pub(crate) use end::SETTLE;
pub(crate) use end::grace_left;
pub(crate) use end::spec_grace;
use end::{plan_for_deleted_pod, plan_for_finished_pod, stop_all};
use skiff_api::pod::{ephemeral_as_container, is_sidecar, spec};
use skiff_api::reasons;
use skiff_util::clock::later;

use super::model::{
    Attempt, DEADLINE_EXCEEDED, Disruption, EVICTED, Failure, Observed, PREEMPTED,
    PULL_ERROR_SHOWN, SIGKILL_EXIT_CODE, TERMINATED, Work, known_end, known_restarts, waits_until,
};
use super::resize::other_limits;
use super::restart_policy::{ended_for_good, is_once, restarts, should_restart_after_exit};
use crate::probe::{KillCause, KillRequest};
use crate::runtime::{Limits, State, labels};

/// The steps that the worker should start now, and the time at which it should plan again.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Plan {
    /// The actions to start now for the pod, such as starting or stopping a container. They do not
    /// depend on each other.
    pub actions: Vec<Action>,
    /// The time at which the worker must plan again, even if nothing has changed.
    pub deadline: Option<Timestamp>,
}

/// One step of a plan, such as starting or stopping a container.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Action {
    /// Prepare the pod's volumes, start a sandbox, and connect the sandbox to the network.
    SetUp {
        /// The attempt number of the sandbox.
        attempt: u32,
    },
    /// Create and start a container, either for the first time or as a restart.
    Start {
        /// The container's name in the pod's spec.
        container: String,
        /// The number of earlier attempts of this container.
        attempt: u32,
        /// The number of consecutive restarts before this attempt. The back-off grows with this
        /// number.
        crashes: u32,
    },
    /// Stop a container: run its preStop hook, send the stop signal, and kill the container after
    /// the grace period.
    Stop {
        /// The container's name in the pod's spec.
        container: String,
        /// The container's id in the container runtime.
        id: String,
        /// The time that the container gets to exit before it is killed.
        grace: Duration,
        /// The reason for the stop, which the Event shows. If it is empty, the Event has a default
        /// message.
        message: String,
        /// The ids of the containers that must exit before this container gets its stop signal.
        after: Vec<String>,
    },
    /// Change the resource limits of a running container.
    Resize {
        /// The container's name in the pod's spec.
        container: String,
        /// The container's id in the container runtime.
        id: String,
        /// The container's new resource limits.
        limits: Limits,
    },
    /// Remove containers that are no longer needed from the container runtime.
    Remove {
        /// The ids of the containers in the container runtime.
        ids: Vec<String>,
    },
    /// Abort the jobs that are starting containers or the sandbox, because the pod should no longer
    /// run.
    Abandon,
    /// Remove the sandbox and disconnect the pod from the network. The exited containers are kept,
    /// so that users can read their logs.
    ReleaseSandbox,
    /// Remove everything that belongs to the pod from this node.
    CleanUp,
    /// Delete the Pod object from the API.
    DeleteObject,
}

/// The way in which a pod has finished. A finished pod never runs again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All containers have succeeded, and no container will be restarted.
    Succeeded,
    /// At least one container has failed, and no container will be restarted.
    Failed,
    /// The pod has run for longer than its `activeDeadlineSeconds`.
    DeadlineExceeded,
    /// This node has refused to admit the pod.
    Refused,
    /// This node has evicted or preempted the pod.
    Evicted,
    /// The pod was stopped because its machine shut down.
    Terminated,
}

/// Plans the next steps for `pod`. `gone` means that the pod no longer exists in the API.
///
/// An add-on can set `restart_grace`, which replaces the pod's grace period when a container is
/// stopped for a restart.
pub(crate) fn plan_pod(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    restart_grace: Option<Duration>,
    now: Timestamp,
) -> Plan {
    // If the pod was deleted, stop its containers, clean up, and delete the Pod object.
    if gone || pod.metadata.deletion_timestamp.is_some() {
        return plan_for_deleted_pod(pod, gone, observed, now);
    }

    // If the pod has finished, stop what is still running, but keep the containers' logs.
    if let Some(outcome) = outcome(pod, observed, now) {
        return plan_for_finished_pod(pod, outcome, observed, now);
    }

    // The pod is neither deleted nor finished, so it should be running. Check it again when it
    // reaches its `activeDeadlineSeconds`.
    let restart_grace = restart_grace.unwrap_or_else(|| spec_grace(pod));
    let mut plan = plan_for_active_pod(PodPlanningInput { pod, observed, now, restart_grace });
    if let Some(active_deadline) = deadline_of(pod) {
        plan.plan_again_at(active_deadline);
    }
    plan
}

/// Returns how the pod has finished, or `None` if the pod should still run.
pub(crate) fn outcome(pod: &Pod, observed: &Observed, now: Timestamp) -> Option<Outcome> {
    // If the pod's phase in the API is already `Succeeded` or `Failed`, that result is final.
    if let Some(outcome) = outcome_from_status(pod) {
        return Some(outcome);
    }

    // The node itself can end a pod, whatever the state of its containers is. It does so in an
    // eviction or a shutdown, if it rejects the pod, or at the pod's `activeDeadlineSeconds`.
    match &observed.disruption {
        Some(Disruption::Evicted { .. } | Disruption::Preempted) => return Some(Outcome::Evicted),
        Some(Disruption::Shutdown { .. }) => return Some(Outcome::Terminated),
        None => {}
    }
    if observed.refused.is_some() {
        return Some(Outcome::Refused);
    }
    if deadline_of(pod).is_some_and(|active_deadline| active_deadline <= now) {
        return Some(Outcome::DeadlineExceeded);
    }

    // The node has not ended the pod. So the exit codes of its containers decide whether the pod
    // has succeeded, has failed or should still run.
    if has_failed_init_container(pod, observed) {
        return Some(Outcome::Failed);
    }
    outcome_from_main_containers(pod, observed)
}

/// Returns the outcome that the pod's status shows, or `None` if the phase is not terminal.
fn outcome_from_status(pod: &Pod) -> Option<Outcome> {
    let status = pod.status.as_ref()?;
    match status.phase.as_deref()? {
        "Succeeded" => Some(Outcome::Succeeded),
        "Failed" => match status.reason.as_deref() {
            Some(DEADLINE_EXCEEDED) => Some(Outcome::DeadlineExceeded),
            Some(EVICTED | PREEMPTED) => Some(Outcome::Evicted),
            Some(TERMINATED) => Some(Outcome::Terminated),
            _ => Some(Outcome::Failed),
        },
        _ => None,
    }
}

/// Whether an init container has failed and will not be restarted. Sidecars do not count.
fn has_failed_init_container(pod: &Pod, observed: &Observed) -> bool {
    for container in spec(pod).init_containers.iter().flatten() {
        if is_sidecar(container) {
            continue;
        }
        let Some(exit_code) = observed.exit_code(pod, &container.name) else { continue };
        if exit_code != 0 && !restarts(pod, container, exit_code) {
            return true;
        }
    }
    false
}

/// Returns the pod's outcome if all main containers have finished. Returns `None` if any main
/// container is running or will run later.
fn outcome_from_main_containers(pod: &Pod, observed: &Observed) -> Option<Outcome> {
    let has_lost_sandbox = observed.live_sandbox().is_none() && !observed.containers.is_empty();
    let mut has_failed = false;

    for container in &spec(pod).containers {
        if let Some(attempt) = observed.latest(&container.name) {
            // The container has finished only if it has exited and will not be restarted.
            let exit_code = attempt.exit_code()?;
            if should_restart_after_exit(pod, container, attempt, observed) {
                return None;
            }
            has_failed |= exit_code != 0;
        } else if ended_for_good(pod, container) {
            // A user has removed the exited container, but its exit code still counts.
            let last_exit = known_end(pod, &container.name);
            has_failed |= last_exit.is_some_and(|(_, exit_code)| exit_code != 0);
        } else if has_lost_sandbox && is_once(pod) {
            // A pod that never restarts gets no new sandbox, so this container can never run.
            has_failed = true;
        } else {
            // The container has not been started yet.
            return None;
        }
    }

    if has_failed { Some(Outcome::Failed) } else { Some(Outcome::Succeeded) }
}

/// Returns the time at which the pod reaches its `activeDeadlineSeconds`. Returns `None` if the pod
/// has no such limit, or has no start time yet.
pub(crate) fn deadline_of(pod: &Pod) -> Option<Timestamp> {
    let seconds = spec(pod).active_deadline_seconds?;
    let start = pod.status.as_ref()?.start_time.as_ref()?.0;
    Some(later(start, SignedDuration::from_secs(seconds)))
}

/// Plans the next steps for a pod that should be running.
fn plan_for_active_pod(input: PodPlanningInput<'_>) -> Plan {
    let PodPlanningInput { pod, observed, .. } = input;
    let mut plan = Plan::default();

    // The sandbox comes first, because all containers use its network namespace.
    let is_sandbox_ready = plan_sandbox(input, &mut plan);
    if !is_sandbox_ready {
        return plan;
    }

    // Ephemeral containers are for debugging, so they do not wait for any other container.
    for ephemeral in spec(pod).ephemeral_containers.iter().flatten() {
        plan.plan_container(input, &ephemeral_as_container(ephemeral));
    }

    // The init containers run one after the other. Then the main containers start together.
    let is_initialized = plan_init(input, &mut plan);
    if is_initialized {
        for container in &spec(pod).containers {
            plan.plan_container(input, container);
            if delays_later_containers(pod, container, observed) {
                break;
            }
        }
    }

    plan.plan_removal_of_old_containers(observed);
    plan
}

/// Plans the set-up of the pod's sandbox. Returns `true` if the sandbox is ready for containers.
fn plan_sandbox(input: PodPlanningInput<'_>, plan: &mut Plan) -> bool {
    let PodPlanningInput { pod, observed, now, restart_grace } = input;

    // Wait if the agent is already setting up the sandbox, removing it, or updating the pod's
    // volumes.
    if observed.busy.contains_key(labels::SANDBOX) {
        return false;
    }

    // A running sandbox is ready as soon as it has a network. If the network is missing or has
    // not been checked yet, repeat the set-up for the same sandbox.
    if let Some(sandbox) = observed.live_sandbox() {
        let has_network = !observed.ips.is_empty() || spec(pod).host_network == Some(true);
        if !has_network {
            plan.plan_sandbox_set_up(sandbox.number, observed, now);
        }
        return has_network;
    }

    // The pod needs a new sandbox. Containers that still run in a lost sandbox have no network,
    // so stop them first. They will be restarted in the new sandbox.
    let message = "Pod sandbox changed, it will be killed and re-created.";
    stop_all(pod, restart_grace, message, observed, now, plan);
    if plan.actions.is_empty() && observed.busy.is_empty() {
        plan.plan_sandbox_set_up(next_sandbox_number(observed), observed, now);
    }
    false
}

/// Returns the attempt number for a new sandbox, which is higher than every number in use.
fn next_sandbox_number(observed: &Observed) -> u32 {
    let mut highest = observed.sandbox.as_ref().map(|sandbox| sandbox.number);
    // Each container has the number of its sandbox in a label. Check these numbers too, because the
    // old sandbox itself may have been removed.
    for attempt in observed.containers.values().flatten() {
        highest = highest.max(Some(attempt.sandbox));
    }
    match highest {
        Some(number) => number.saturating_add(1),
        None => 0,
    }
}

/// Whether the containers after `container` in the spec must wait for its postStart hook.
///
/// The kubelet behaves in the same way. Service meshes use this to delay the application until
/// their proxy is ready.
fn delays_later_containers(pod: &Pod, container: &Container, observed: &Observed) -> bool {
    // A container that has no hook, or that cannot start, does not delay other containers.
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
    if hook.is_none() || observed.failures.contains_key(&container.name) {
        return false;
    }

    // The container may already exist in the current sandbox. The later containers must then wait
    // until it has started and its postStart hook has finished.
    if let Some(attempt) = observed.current(&container.name) {
        let is_starting = observed.busy.get(&container.name) == Some(&Work::Starting);
        return is_starting || observed.is_hook_pending(attempt);
    }

    // The container does not exist in the current sandbox yet. The later containers must wait if it
    // is still going to be started.
    match observed.latest(&container.name) {
        Some(attempt) => should_restart_after_exit(pod, container, attempt, observed),
        None => !ended_for_good(pod, container),
    }
}

/// Plans the init containers in the order of the spec. Returns `true` if the main containers may
/// start.
fn plan_init(input: PodPlanningInput<'_>, plan: &mut Plan) -> bool {
    let PodPlanningInput { pod, observed, .. } = input;
    let spec = spec(pod);
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();

    for (index, container) in init_containers.iter().enumerate() {
        // If a container that comes later in the spec has already been started in the current
        // sandbox, this init container no longer needs to be waited for.
        let mut later_containers = init_containers.iter().skip(index + 1).chain(&spec.containers);
        let is_passed = later_containers.any(|other| is_started_or_starting(other, observed));

        if is_sidecar(container) {
            // A sidecar must keep running. So start or restart it if necessary, even if later
            // containers have already been started.
            let has_started = plan_sidecar(input, container, plan);
            if !has_started && !is_passed {
                return false;
            }
        } else if !is_passed {
            // An ordinary init container must exit successfully before the next container may
            // start.
            let has_succeeded = plan_init_container(input, container, plan);
            if !has_succeeded {
                return false;
            }
        }
    }
    true
}

/// Returns whether the agent is starting `container` now, or has already started it in the pod's
/// current sandbox. A run in an earlier sandbox does not count.
fn is_started_or_starting(container: &Container, observed: &Observed) -> bool {
    observed.current(&container.name).is_some()
        || observed.busy.get(&container.name) == Some(&Work::Starting)
}

/// Adds the next action for a sidecar to `plan`, such as starting it. A sidecar is an init
/// container that keeps running beside the main containers. Returns `true` if the sidecar has
/// started, so that the next container may start.
fn plan_sidecar(input: PodPlanningInput<'_>, container: &Container, plan: &mut Plan) -> bool {
    plan.plan_container(input, container);
    let attempt = input.observed.current(&container.name);
    attempt.is_some_and(|attempt| input.observed.is_started(attempt))
}

/// Adds the next action for an init container to `plan`, such as starting it. The container is not
/// a sidecar. Returns `true` if the container has exited successfully since the pod's current
/// sandbox was created. The next container may then start.
fn plan_init_container(
    input: PodPlanningInput<'_>,
    container: &Container,
    plan: &mut Plan,
) -> bool {
    let observed = input.observed;

    // An init container runs again in every new sandbox, regardless of its restart policy. The
    // results of its earlier run may be lost.
    let Some(attempt) = observed.current(&container.name) else {
        if !observed.busy.contains_key(&container.name) {
            plan.plan_container_start(input, container, observed.latest(&container.name));
        }
        return false;
    };
    if attempt.exit_code() == Some(0) {
        return true;
    }

    // A change of the spec, such as a new image, does not interrupt a running init container.
    let runs_with_old_spec = attempt.is_running() && !attempt.is_made_from(container);
    if !runs_with_old_spec {
        plan.plan_container(input, container);
    }
    false
}

/// The inputs that the planner needs for a pod that should be running.
#[derive(Clone, Copy)]
struct PodPlanningInput<'a> {
    /// The Pod object, whose spec is the desired state.
    pod: &'a Pod,
    /// The pod's containers on this node, and the operations on them that are in progress.
    observed: &'a Observed,
    /// The current time, for checking back-offs and deadlines.
    now: Timestamp,
    /// The grace period of a container that is stopped in order to be restarted.
    restart_grace: Duration,
}

impl Plan {
    /// Asks the pod's worker to check the pod again at `time`. If an earlier check is already
    /// requested, only the earlier time is kept.
    fn plan_again_at(&mut self, time: Timestamp) {
        if self.deadline.is_none_or(|deadline| time < deadline) {
            self.deadline = Some(time);
        }
    }

    /// Plans the set-up of the sandbox with the number `attempt`. After a failed set-up, the plan
    /// first waits for the back-off.
    fn plan_sandbox_set_up(&mut self, attempt: u32, observed: &Observed, now: Timestamp) {
        if let Some(failure) = &observed.setup_failure
            && failure.waits_until(now).is_some()
        {
            self.wait_for_retry(failure, now);
            return;
        }
        self.actions.push(Action::SetUp { attempt });
    }

    /// Call this while a failed operation, such as an image pull, may not be retried yet. It
    /// schedules the next check of the pod, at the latest for the end of the back-off.
    fn wait_for_retry(&mut self, failure: &Failure, now: Timestamp) {
        // After a failed image pull, the status first shows the error and then the back-off.
        // The worker must wake up to report that change.
        if is_pull(failure)
            && let Some(error_shown_until) = waits_until(failure.at, PULL_ERROR_SHOWN, now)
        {
            self.plan_again_at(error_shown_until);
        } else if let Some(retry_at) = failure.waits_until(now) {
            self.plan_again_at(retry_at);
        }
    }

    /// Plans the next step for one container that is allowed to run.
    fn plan_container(&mut self, input: PodPlanningInput<'_>, container: &Container) {
        let PodPlanningInput { pod, observed, .. } = input;

        // If the agent is already starting, stopping or resizing the container, wait until that has
        // finished.
        if observed.busy.contains_key(&container.name) {
            return;
        }

        // Start a missing container, unless it had finished before a user removed it.
        let Some(latest) = observed.latest(&container.name) else {
            if !ended_for_good(pod, container) {
                self.plan_container_start(input, container, None);
            }
            return;
        };

        match &latest.container.state {
            State::Running { .. } => self.plan_stop_or_resize(input, container, latest),
            // An interrupted start has created this container, but has not started it.
            State::Created => {
                self.actions.push(Action::Remove { ids: vec![latest.id().to_owned()] });
            }
            // The restart policy decides whether an exited container is started again.
            State::Exited { .. } => {
                if should_restart_after_exit(pod, container, latest, observed) {
                    self.plan_container_start(input, container, Some(latest));
                }
            }
        }
    }

    /// Adds an action that starts `container`. If the container must still wait for its back-off,
    /// schedules a later check instead. `last` is the container's most recent run, if it has run
    /// before.
    fn plan_container_start(
        &mut self,
        input: PodPlanningInput<'_>,
        container: &Container,
        last: Option<&Attempt>,
    ) {
        let PodPlanningInput { pod, observed, now, .. } = input;
        let name = &container.name;

        // If the last start has failed, for example in the image pull, wait for the back-off.
        if let Some(failure) = observed.failures.get(name)
            && failure.waits_until(now).is_some()
        {
            self.wait_for_retry(failure, now);
            return;
        }

        // If the container has exited in the current sandbox, wait for the crash back-off before
        // restarting it. If it only stopped because an older sandbox was lost, that does not count
        // as a crash.
        let mut crashes = 0;
        if let Some(crashed) = last
            && observed.current(name).is_some()
        {
            let delay = observed.restart_delay(container, crashed);
            if let Some(finished) = crashed.finished()
                && let Some(back_off_end) = waits_until(finished, delay, now)
            {
                self.plan_again_at(back_off_end);
                return;
            }
            crashes = crashed.crashes_of_next(container);
        }

        let attempt = next_attempt_number(pod, name, last);
        self.actions.push(Action::Start { container: name.clone(), attempt, crashes });
    }

    /// Plans the next step for a running container. The container is stopped after a failed probe
    /// or hook, or after a change of its spec. It is resized if only its resource limits differ.
    fn plan_stop_or_resize(
        &mut self,
        input: PodPlanningInput<'_>,
        container: &Container,
        attempt: &Attempt,
    ) {
        let PodPlanningInput { pod, observed, restart_grace, .. } = input;

        // A failed probe or postStart hook requests that the container is killed.
        if let Some(health) = observed.health.get(attempt.id())
            && let Some(request) = &health.kill_request
        {
            let grace = grace_of_kill_request(request).unwrap_or(restart_grace);
            let message = killing_event_message(request, pod, container);
            self.plan_container_stop(container, attempt, grace, message);
            return;
        }

        // If the container's spec has changed, for example to a new image, stop the container so
        // that it restarts with the new spec.
        if !attempt.is_made_from(container) {
            let message =
                format!("Container {} definition changed, will be restarted", container.name);
            self.plan_container_stop(container, attempt, restart_grace, message);
            return;
        }

        self.resize(input, container, attempt);
    }

    /// Plans to stop one running container, without waiting for any other container.
    fn plan_container_stop(
        &mut self,
        container: &Container,
        attempt: &Attempt,
        grace: Duration,
        message: String,
    ) {
        let container = container.name.clone();
        let id = attempt.id().to_owned();
        self.actions.push(Action::Stop { container, id, grace, message, after: Vec::new() });
    }

    /// Plans to change the resource limits of a running container, if they differ from the spec.
    fn resize(&mut self, input: PodPlanningInput<'_>, container: &Container, attempt: &Attempt) {
        let PodPlanningInput { pod, observed, now, .. } = input;
        let Some(limits) = other_limits(spec(pod), container, attempt) else { return };

        // If the last resize has failed, wait for the back-off.
        if let Some(failure) = observed.resize_failures.get(&container.name)
            && let Some(retry_at) = failure.waits_until(now)
        {
            self.plan_again_at(retry_at);
            return;
        }

        let container = container.name.clone();
        let id = attempt.id().to_owned();
        self.actions.push(Action::Resize { container, id, limits });
    }

    /// Each restart leaves an exited Docker container behind. This adds an action that removes the
    /// old ones. The two most recent runs of each container are kept, so that users can read their
    /// logs.
    fn plan_removal_of_old_containers(&mut self, observed: &Observed) {
        let mut ids = Vec::new();
        for (name, attempts) in &observed.containers {
            if observed.busy.contains_key(name) {
                continue;
            }
            // Go through the container's runs from the newest to the oldest. `age` is the position
            // in that order. Skip the newest run, which is never removed.
            for (age, attempt) in attempts.iter().rev().enumerate().skip(1) {
                // Remove all runs except the two most recent. Also remove the previous run if a
                // user has started it again with `docker restart`. It would share ports and volumes
                // with the newest run.
                if age > 1 || attempt.is_running() {
                    ids.push(attempt.id().to_owned());
                }
            }
        }
        if !ids.is_empty() {
            self.actions.push(Action::Remove { ids });
        }
    }
}

/// Returns the sequence number for the next run of the container `name`. The first run has the
/// number 0. `last` is the container's most recent run.
fn next_attempt_number(pod: &Pod, name: &str, last: Option<&Attempt>) -> u32 {
    if let Some(last) = last {
        return last.number.saturating_add(1);
    }
    // A user may have removed the container's earlier runs from Docker. In that case, continue from
    // the restart count in the pod's status.
    match known_restarts(pod, name) {
        Some((restart_count, _)) => restart_count.saturating_add(1),
        None => 0,
    }
}

/// Returns the grace period of the probe that requested the kill, if the probe specifies one.
fn grace_of_kill_request(request: &KillRequest) -> Option<Duration> {
    let seconds = u64::try_from(request.grace_seconds?).ok()?;
    Some(Duration::from_secs(seconds))
}

/// Returns the Event message for a kill request. After a failed probe, the message also announces
/// the restart, unless the restart policy forbids a restart.
fn killing_event_message(request: &KillRequest, pod: &Pod, container: &Container) -> String {
    if request.cause == KillCause::FailedProbe && restarts(pod, container, SIGKILL_EXIT_CODE) {
        format!("{}, will be restarted", request.message)
    } else {
        request.message.clone()
    }
}

/// Whether `failure` is a failed image pull, and not a failure to create or start a container.
pub(crate) fn is_pull(failure: &Failure) -> bool {
    failure.reason == reasons::ERR_IMAGE_PULL
}

#[cfg(test)]
mod tests;
