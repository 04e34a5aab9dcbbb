//! Decides on the next steps for one pod. Pure.
//!
//! Each call compares the pod with its containers and returns the steps that are
//! possible now. Steps in progress are in `observed.busy` and are not repeated; when
//! one ends, the worker plans again. For steps that only need time, such as a back-off,
//! the plan has a deadline.

mod end;

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

pub(crate) use end::grace_left;
pub use end::{SETTLE, spec_grace};
use end::{plan_end, plan_finished, stop_all};
use skiff_api::pod::{ephemeral_as_container, is_sidecar, spec};
use skiff_api::reasons;
use skiff_clock::later;

use super::model::{
    Attempt, DEADLINE_EXCEEDED, Disruption, EVICTED, Failure, Observed, PREEMPTED,
    PULL_ERROR_SHOWN, TERMINATED, Work, known_end, known_restarts, waits_until,
};
use super::resize::other_limits;
use super::restart_policy::{ended_for_good, is_once, is_replaced, restarts};
use crate::probe::KillRequest;
use crate::runtime::{Limits, State, labels};

/// Steps for now, and the time of the next plan.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Plan {
    /// Independent steps.
    pub actions: Vec<Action>,
    /// Time of the next plan, if nothing happens before.
    pub deadline: Option<Timestamp>,
}

/// One step.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Prepare volumes, start a sandbox and connect it to the network.
    SetUp {
        /// Number of the new sandbox.
        attempt: u32,
    },
    /// Start a container.
    Start {
        /// Its name.
        container: String,
        /// Attempt number.
        attempt: u32,
        /// Number of consecutive restarts before it.
        crashes: u32,
    },
    /// Stop a container: preStop hook, stop signal, kill.
    Stop {
        /// Its name.
        container: String,
        /// The runtime's id.
        id: String,
        /// Time limit.
        grace: Duration,
        /// The reason for the event; empty for none.
        message: String,
        /// Ids of containers that must get their signal first.
        after: Vec<String>,
    },
    /// Change the limits of a running container.
    Resize {
        /// Its name.
        container: String,
        /// The runtime's id.
        id: String,
        /// The new limits.
        limits: Limits,
    },
    /// Remove unneeded containers.
    Remove {
        /// The runtime's ids.
        ids: Vec<String>,
    },
    /// Abort jobs that are no longer needed.
    Abandon,
    /// Remove sandbox and network; keep ended containers for their logs.
    ReleaseSandbox,
    /// Remove everything of the pod from this node.
    CleanUp,
    /// Delete the pod's object.
    DeleteObject,
}

/// Final state of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// All containers succeeded and none restarts.
    Succeeded,
    /// Some container failed and none restarts.
    Failed,
    /// The pod exceeded its active deadline.
    DeadlineExceeded,
    /// This node refused the pod.
    Refused,
    /// This node evicted the pod.
    Evicted,
    /// The machine shut down.
    Terminated,
}

/// Plans the next steps for `pod`. `gone` means that the API has deleted it.
pub fn plan_pod(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Plan {
    plan_pod_with(pod, gone, observed, None, now)
}

/// Like [`plan_pod`]. An add-on may replace the grace period before restarts.
pub(crate) fn plan_pod_with(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    restart_grace: Option<Duration>,
    now: Timestamp,
) -> Plan {
    // A deleted pod: stop its containers, clean up, and delete its object.
    if gone || pod.metadata.deletion_timestamp.is_some() {
        return plan_end(pod, gone, observed, now);
    }
    // A finished pod: stop what still runs, and keep the containers for their logs.
    if let Some(outcome) = outcome(pod, observed, now) {
        return plan_finished(pod, outcome, observed, now);
    }
    // Any other pod should run.
    let restart_grace = restart_grace.unwrap_or_else(|| end::spec_grace(pod));
    let mut plan = plan_run(View { pod, observed, now, restart_grace });
    if let Some(due) = deadline_of(pod) {
        plan.look_at(due);
    }
    plan
}

/// The final state of the pod; `None` while it is running. A terminal phase in the API
/// is final.
pub fn outcome(pod: &Pod, observed: &Observed, now: Timestamp) -> Option<Outcome> {
    let status = pod.status.as_ref();
    match status.and_then(|status| status.phase.as_deref()) {
        Some("Succeeded") => return Some(Outcome::Succeeded),
        Some("Failed") => {
            return Some(match status.and_then(|status| status.reason.as_deref()) {
                Some(DEADLINE_EXCEEDED) => Outcome::DeadlineExceeded,
                Some(EVICTED | PREEMPTED) => Outcome::Evicted,
                Some(TERMINATED) => Outcome::Terminated,
                _ => Outcome::Failed,
            });
        }
        _ => {}
    }
    match &observed.disruption {
        Some(Disruption::Evicted { .. } | Disruption::Preempted) => {
            return Some(Outcome::Evicted);
        }
        Some(Disruption::Shutdown { .. }) => return Some(Outcome::Terminated),
        None => {}
    }
    if observed.refused.is_some() {
        return Some(Outcome::Refused);
    }
    if deadline_of(pod).is_some_and(|due| due <= now) {
        return Some(Outcome::DeadlineExceeded);
    }
    let spec = spec(pod);
    // A permanently failed init container fails the pod.
    for init in spec.init_containers.iter().flatten().filter(|container| !is_sidecar(container)) {
        let code = observed.exit_code(pod, &init.name);
        if code.is_some_and(|code| code != 0 && !restarts(pod, init, code)) {
            return Some(Outcome::Failed);
        }
    }
    let lost_sandbox = observed.live_sandbox().is_none();
    let mut failed = false;
    for container in &spec.containers {
        match observed.latest(&container.name) {
            Some(attempt) => match attempt.exit_code() {
                Some(code) if !is_replaced(pod, container, attempt, observed) => {
                    failed |= code != 0
                }
                _ => return None,
            },
            // A user removed the ended container; its result still counts.
            None if ended_for_good(pod, container) => {
                failed |= known_end(pod, &container.name).is_some_and(|(_, code)| code != 0);
            }
            // Without its sandbox and without restarts it will never run.
            None if lost_sandbox && is_once(pod) && !observed.containers.is_empty() => {
                failed = true
            }
            None => return None,
        }
    }
    Some(if failed { Outcome::Failed } else { Outcome::Succeeded })
}

/// The end of the pod's active deadline.
pub fn deadline_of(pod: &Pod) -> Option<Timestamp> {
    let seconds = spec(pod).active_deadline_seconds?;
    let start = pod.status.as_ref()?.start_time.as_ref()?.0;
    Some(later(start, SignedDuration::from_secs(seconds)))
}

fn plan_run(view: View<'_>) -> Plan {
    let View { pod, observed, .. } = view;
    let mut plan = Plan::default();
    // The sandbox comes first: it holds the network of all containers.
    if !plan_sandbox(view, &mut plan) {
        return plan;
    }
    // Ephemeral containers start in any state of the pod.
    for own in spec(pod).ephemeral_containers.iter().flatten() {
        plan.container(view, &ephemeral_as_container(own));
    }
    // Init containers run one after the other, then the main containers together.
    if plan_init(view, &mut plan) {
        for container in &spec(pod).containers {
            plan.container(view, container);
            if holds_back(pod, container, observed) {
                break;
            }
        }
    }
    plan.remove_old(observed);
    plan
}

/// Plans the sandbox. Returns whether it is ready for containers.
fn plan_sandbox(view: View<'_>, plan: &mut Plan) -> bool {
    let View { pod, observed, now, restart_grace } = view;
    if observed.busy.contains_key(labels::SANDBOX) {
        return false;
    }
    let network_ready = !observed.ips.is_empty() || spec(pod).host_network == Some(true);
    match &observed.sandbox {
        Some(sandbox) if sandbox.is_running() && network_ready => return true,
        // The network is missing or not checked yet.
        Some(sandbox) if sandbox.is_running() => plan.set_up(sandbox.number, observed, now),
        lost => {
            // Containers of a lost sandbox have no network; they restart in the new
            // one.
            let message = "Pod sandbox changed, it will be killed and re-created.";
            stop_all(pod, restart_grace, message, observed, now, plan);
            if plan.actions.is_empty() && observed.busy.is_empty() {
                let known = lost.iter().map(|sandbox| sandbox.number);
                let used = observed.containers.values().flatten().map(|attempt| attempt.sandbox);
                let next = known.chain(used).max().map_or(0, |last| last.saturating_add(1));
                plan.set_up(next, observed, now);
            }
        }
    }
    false
}

/// Whether later containers wait for this one's postStart hook, as in the kubelet:
/// service meshes use this to delay applications until the proxy is ready. A container
/// that cannot start delays no others.
fn holds_back(pod: &Pod, container: &Container, observed: &Observed) -> bool {
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
    if hook.is_none() || observed.failures.contains_key(&container.name) {
        return false;
    }
    match observed.current(&container.name) {
        Some(attempt) => {
            let health = observed.health.get(attempt.id());
            let starts = observed.busy.get(&container.name) == Some(&Work::Starting);
            starts || (attempt.is_running() && health.is_some_and(|health| health.hook_pending))
        }
        None => match observed.latest(&container.name) {
            Some(attempt) => is_replaced(pod, container, attempt, observed),
            None => !ended_for_good(pod, container),
        },
    }
}

/// Plans the init containers. Returns whether the main containers may start.
fn plan_init(view: View<'_>, plan: &mut Plan) -> bool {
    let View { pod, observed, .. } = view;
    let spec = spec(pod);
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let has_begun = |one: &Container| {
        observed.current(&one.name).is_some()
            || observed.busy.get(&one.name) == Some(&Work::Starting)
    };
    for (at, container) in inits.iter().enumerate() {
        // After a later container has begun in this sandbox, only sidecars are restarted.
        let initialized = inits.iter().skip(at + 1).chain(&spec.containers).any(has_begun);
        if is_sidecar(container) {
            plan.container(view, container);
            let started = observed
                .current(&container.name)
                .is_some_and(|attempt| observed.is_started(attempt));
            if !started && !initialized {
                return false;
            }
            continue;
        }
        if initialized {
            continue;
        }
        match observed.current(&container.name) {
            Some(attempt) if attempt.exit_code() == Some(0) => continue,
            // A new image does not interrupt it.
            Some(attempt) if attempt.is_running() && !attempt.is_made_from(container) => {}
            Some(_) => plan.container(view, container),
            None if observed.busy.contains_key(&container.name) => {}
            // It runs in every sandbox, whatever its policy: its results may be gone.
            None => plan.start(view, container, observed.latest(&container.name)),
        }
        return false;
    }
    true
}

/// The input of the decisions about single containers.
#[derive(Clone, Copy)]
struct View<'a> {
    pod: &'a Pod,
    observed: &'a Observed,
    now: Timestamp,
    /// The grace period before a restart in the same pod.
    restart_grace: Duration,
}

impl Plan {
    fn look_at(&mut self, at: Timestamp) {
        self.deadline = Some(self.deadline.map_or(at, |known| known.min(at)));
    }

    fn set_up(&mut self, attempt: u32, observed: &Observed, now: Timestamp) {
        match &observed.setup_failure {
            Some(failure) if failure.waits_until(now).is_some() => self.wait_after(failure, now),
            _ => self.actions.push(Action::SetUp { attempt }),
        }
    }

    /// Sets the deadline to the next attempt, or to the earlier change of the status
    /// from "failed" to "waiting".
    fn wait_after(&mut self, failure: &Failure, now: Timestamp) {
        let shown_until = waits_until(failure.at, PULL_ERROR_SHOWN, now);
        let shown_until = shown_until.filter(|_| is_pull(failure));
        if let Some(next) = shown_until.or(failure.waits_until(now)) {
            self.look_at(next);
        }
    }

    fn container(&mut self, view: View<'_>, container: &Container) {
        let View { pod, observed, .. } = view;
        let name = &container.name;
        if observed.busy.contains_key(name) {
            return;
        }
        let Some(latest) = observed.latest(name) else {
            if !ended_for_good(pod, container) {
                self.start(view, container, None);
            }
            return;
        };
        match &latest.container.state {
            State::Running { .. } => self.check(view, container, latest),
            // Left over from an interrupted start.
            State::Created => {
                self.actions.push(Action::Remove { ids: vec![latest.id().to_owned()] });
            }
            State::Exited { .. } => {
                if is_replaced(pod, container, latest, observed) {
                    self.start(view, container, Some(latest));
                }
            }
        }
    }

    fn start(&mut self, view: View<'_>, container: &Container, last: Option<&Attempt>) {
        let View { pod, observed, now, .. } = view;
        if let Some(failure) = observed.failures.get(&container.name)
            && failure.waits_until(now).is_some()
        {
            return self.wait_after(failure, now);
        }
        // Losing the sandbox does not count as a crash.
        let crashed = last.filter(|_| observed.current(&container.name).is_some());
        if let Some(due) = crashed.and_then(|crashed| crashed.successor_waits_until(container, now))
        {
            let shown = crashed.and_then(|crashed| crashed.recent_start_error(now));
            self.look_at(shown.map_or(due, |(_, until)| until.min(due)));
            return;
        }
        self.actions.push(Action::Start {
            container: container.name.clone(),
            attempt: match last {
                Some(last) => last.number.saturating_add(1),
                // A user may have removed the earlier attempts.
                None => known_restarts(pod, &container.name)
                    .map_or(0, |(known, _)| known.saturating_add(1)),
            },
            crashes: crashed.map_or(0, |crashed| crashed.crashes_of_next(container)),
        });
    }

    /// Stops a running container if a probe requires it or its spec has changed;
    /// updates its limits if only those differ.
    fn check(&mut self, view: View<'_>, container: &Container, attempt: &Attempt) {
        let View { pod, observed, restart_grace: grace, .. } = view;
        let kill_request =
            observed.health.get(attempt.id()).and_then(|health| health.kill_request.as_ref());
        let (message, grace) = if let Some(kill_request) = kill_request {
            let own = kill_request.grace_seconds.and_then(|seconds| u64::try_from(seconds).ok());
            let message = match kill_request.message.strip_suffix(KillRequest::WILL_RESTART) {
                Some(cause) if !restarts(pod, container, 137) => cause,
                _ => kill_request.message.as_str(),
            };
            (message.to_owned(), own.map_or(grace, Duration::from_secs))
        } else if !attempt.is_made_from(container) {
            (format!("Container {} definition changed, will be restarted", container.name), grace)
        } else {
            return self.resize(view, container, attempt);
        };
        let container = container.name.clone();
        let id = attempt.id().to_owned();
        self.actions.push(Action::Stop { container, id, grace, message, after: Vec::new() });
    }

    fn resize(&mut self, view: View<'_>, container: &Container, attempt: &Attempt) {
        let View { pod, observed, now, .. } = view;
        let Some(limits) = other_limits(spec(pod), container, attempt) else { return };
        let failure = observed.resize_failures.get(&container.name);
        match failure.and_then(|failure| failure.waits_until(now)) {
            Some(due) => self.look_at(due),
            None => {
                let container = container.name.clone();
                let id = attempt.id().to_owned();
                self.actions.push(Action::Resize { container, id, limits });
            }
        }
    }

    /// Keeps the newest attempt and the one before it for their logs, and removes the
    /// rest. An earlier attempt that runs again, as after `docker restart`, is removed too:
    /// it would share ports and volumes with its successor.
    fn remove_old(&mut self, observed: &Observed) {
        let old = observed
            .containers
            .iter()
            .filter(|(name, _)| !observed.busy.contains_key(*name))
            .flat_map(|(_, attempts)| attempts.iter().rev().enumerate().skip(1))
            .filter(|(age, attempt)| *age > 1 || attempt.is_running())
            .map(|(_, attempt)| attempt.id().to_owned());
        let ids: Vec<_> = old.collect();
        if !ids.is_empty() {
            self.actions.push(Action::Remove { ids });
        }
    }
}

/// Whether a failure concerns a pull, not the creation or start.
pub fn is_pull(failure: &Failure) -> bool {
    failure.reason == reasons::ERR_IMAGE_PULL
}

#[cfg(test)]
mod tests;
