//! Plans the last steps of a pod that was deleted or has finished.
//!
//! Such a pod cannot simply be killed. Its containers need a grace period to finish their work, and
//! its sidecars must keep running until the other containers have exited. This file decides the
//! order of the stops and the length of the grace period. After the stops, it plans the clean-up.
//!
//! Like the rest of the planner, these functions are pure: they perform no I/O.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};
use skiff_api::pod::{is_ready, is_sidecar, is_static, spec};
use skiff_util::clock::{elapsed, later, left, signed};

use super::super::model::{Disruption, Observed, Work, waits_until};
use super::{Action, Outcome, Plan};
use crate::config::thresholds::EVICTION_GRACE;

/// The time that containers get to exit if their pod has disappeared from the API without a normal
/// deletion. It is also the minimum time for a container whose grace period is almost used up.
const SHORT_GRACE: Duration = Duration::from_secs(1);
/// The grace period of a pod whose spec has no `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_SECONDS: i64 = 30;

/// A deleted pod keeps running for this long if it is ready and a Service selects it.
///
/// Every node must first remove the pod's address from its Service rules. Otherwise new connections
/// would reach a server that has already exited, and would be refused. This time is long enough to
/// update the EndpointSlice, the watches and the rules on a busy machine. But it is short compared
/// with any grace period.
pub(crate) const SETTLE: SignedDuration = SignedDuration::from_millis(500);

/// Plans the next step for a deleted pod. The steps are to stop the containers, to clean up the
/// node, and to delete the Pod object.
pub(super) fn plan_for_deleted_pod(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();

    // If nothing of the pod is left on this node, only the Pod object remains to be deleted.
    if observed.cleaned {
        if !gone {
            plan.actions.push(Action::DeleteObject);
        }
        return plan;
    }

    // If containers or the sandbox are still being started, abort that first. Otherwise, new
    // containers could appear while the pod is stopped.
    if observed.has_start_job() {
        plan.actions.push(Action::Abandon);
        return plan;
    }

    // Keep serving requests until the nodes have stopped sending new connections to the pod.
    if let Some(until) = deleted_pod_stop_delayed_until(pod, gone, observed, now) {
        plan.plan_again_at(until);
        return plan;
    }

    // Stop the containers. Clean up when no container is running, and the agent has no operation on
    // the pod in progress.
    let grace = grace_period_of_deleted_pod(pod, gone, observed, now);
    stop_all(pod, grace, "", observed, now, &mut plan);
    if plan.actions.is_empty() && observed.busy.is_empty() {
        plan.actions.push(Action::CleanUp);
    }
    plan
}

/// Plans the next step for a pod that has finished, but still exists in the API. Running containers
/// are stopped. Exited containers are kept for their logs, unless the pod was evicted.
pub(super) fn plan_for_finished_pod(
    pod: &Pod,
    outcome: Outcome,
    observed: &Observed,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();

    // If containers or the sandbox are still being started, abort that first. Otherwise, new
    // containers could appear while the pod is stopped.
    if observed.has_start_job() {
        plan.actions.push(Action::Abandon);
        return plan;
    }

    // Stop the containers. Go on only when no container is running, and the agent has no operation
    // on the pod in progress.
    let grace = grace_period_of_finished_pod(pod, outcome, observed, now);
    stop_all(pod, grace, "", observed, now, &mut plan);
    if !plan.actions.is_empty() || !observed.busy.is_empty() || observed.cleaned {
        return plan;
    }

    // An evicted pod is removed completely to free its resources, but only after the API has its
    // final status. Any other pod loses only its sandbox.
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    if outcome == Outcome::Evicted && phase == Some("Failed") {
        plan.actions.push(Action::CleanUp);
    } else if observed.sandbox.is_some() {
        plan.actions.push(Action::ReleaseSandbox);
    }
    plan
}

/// Plans a stop for every running container of the pod.
///
/// All preStop hooks start at once. Sidecars get their stop signal in reverse order, after the
/// other containers have exited. So the other containers can use the sidecars until the end.
pub(super) fn stop_all(
    pod: &Pod,
    grace: Duration,
    message: &str,
    observed: &Observed,
    now: Timestamp,
    plan: &mut Plan,
) {
    let init_containers = spec(pod).init_containers.iter().flatten();
    let sidecars: Vec<&Container> = init_containers.filter(|init| is_sidecar(init)).collect();
    let deadline = later(now, signed(grace));

    let mut running: Vec<_> = observed.running().collect();
    running.sort_by_key(|&(name, _)| stop_order(name, &sidecars));

    for &(name, attempt) in &running {
        if !needs_stop_job(name, deadline, observed) {
            continue;
        }

        // Collect the containers that must exit before this container gets its stop signal.
        // Ordinary containers stop first, and then the sidecars in reverse order. Do not wait for
        // ephemeral containers, because a debugging shell ignores its stop signal and would use up
        // the whole grace period.
        let order = stop_order(name, &sidecars);
        let mut after = Vec::new();
        for &(other_name, other_attempt) in &running {
            if stop_order(other_name, &sidecars) < order && !is_ephemeral(pod, other_name) {
                after.push(other_attempt.id().to_owned());
            }
        }

        plan.actions.push(Action::Stop {
            container: name.to_owned(),
            id: attempt.id().to_owned(),
            grace,
            message: message.to_owned(),
            after,
        });
    }
}

/// Returns the place of the container `name` in the order of the stops. All ordinary containers
/// have the place 0. The last sidecar in the spec has the place 1, the sidecar before it has the
/// place 2, and so on.
fn stop_order(name: &str, sidecars: &[&Container]) -> usize {
    match sidecars.iter().rev().position(|sidecar| sidecar.name == name) {
        Some(index_from_end) => index_from_end + 1,
        None => 0,
    }
}

/// Returns whether the agent must now begin to stop the running container `name`, so that it exits
/// by `deadline`. Returns `false` if the container is already being stopped in time. Also returns
/// `false` if another operation on it is in progress.
fn needs_stop_job(name: &str, deadline: Timestamp, observed: &Observed) -> bool {
    match observed.busy.get(name) {
        None => true,
        // The container is already being stopped. Begin a new stop only if the current one may end
        // more than a second after `deadline`. This happens, for example, after a forced deletion.
        Some(Work::Stopping(until)) => *until > later(deadline, SignedDuration::from_secs(1)),
        Some(Work::Starting | Work::Resizing | Work::Clearing) => false,
    }
}

/// Whether the container `name` is one of the pod's ephemeral containers.
fn is_ephemeral(pod: &Pod, name: &str) -> bool {
    spec(pod).ephemeral_containers.iter().flatten().any(|container| container.name == name)
}

/// After a pod is deleted, other nodes still send it new connections for a moment, so the pod keeps
/// running briefly. Returns the end of this delay. Returns `None` if the delay is over, or if the
/// pod does not need it. See [`SETTLE`].
fn deleted_pod_stop_delayed_until(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    now: Timestamp,
) -> Option<Timestamp> {
    let until = waits_until(observed.ending_since?, SETTLE, now)?;
    let gets_requests = is_ready(pod) && observed.has_running_containers() && observed.served;
    let is_urgent = gone || deletion_grace_left(pod, gone, observed, now).is_zero();
    if gets_requests && !is_urgent { Some(until) } else { None }
}

/// Returns the grace period that the containers of a deleted or finished pod would get now. Returns
/// `None` if the pod should still run.
pub(crate) fn grace_left(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    now: Timestamp,
) -> Option<Duration> {
    if gone || pod.metadata.deletion_timestamp.is_some() {
        return Some(grace_period_of_deleted_pod(pod, gone, observed, now));
    }
    let outcome = super::outcome(pod, observed, now)?;
    Some(grace_period_of_finished_pod(pod, outcome, observed, now))
}

/// Returns the grace period for the containers of a deleted pod.
fn grace_period_of_deleted_pod(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    now: Timestamp,
) -> Duration {
    let mut grace = deletion_grace_left(pod, gone, observed, now);

    // A shutdown of the machine or an eviction can shorten the grace period.
    if let Some(limit) = shutdown_grace_left(observed, now) {
        grace = grace.min(limit);
    }
    if let Some(Disruption::Evicted { grace: limit, .. }) = observed.disruption {
        grace = grace.min(limit);
    }
    grace
}

/// Returns the grace period for the containers of a finished pod. This is the grace period in the
/// pod's spec, unless an eviction or a shutdown of the machine shortens it.
fn grace_period_of_finished_pod(
    pod: &Pod,
    outcome: Outcome,
    observed: &Observed,
    now: Timestamp,
) -> Duration {
    let limit = match &observed.disruption {
        Some(Disruption::Evicted { grace, .. }) => Some(*grace),
        // A preempted pod gets its full grace period, as in the kubelet.
        Some(Disruption::Preempted) => None,
        _ if outcome == Outcome::Evicted => Some(EVICTION_GRACE),
        _ => shutdown_grace_left(observed, now),
    };
    match limit {
        Some(limit) => spec_grace(pod).min(limit),
        None => spec_grace(pod),
    }
}

/// Returns the remaining part of a deleted pod's grace period.
///
/// The grace period counts from the time when this node noticed the deletion. The pod's
/// `deletionTimestamp` is not used, because it comes from the API server's clock. On a node whose
/// clock is an hour ahead, the pod would get no time at all.
fn deletion_grace_left(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Duration {
    let grace = match pod.metadata.deletion_grace_period_seconds {
        Some(0) => return Duration::ZERO,
        Some(seconds) => Duration::from_secs(u64::try_from(seconds).unwrap_or_default()),
        None if gone && !is_static(pod) => return SHORT_GRACE,
        None => return spec_grace(pod),
    };
    let time_passed = observed.ending_since.map(|since| elapsed(since, now)).unwrap_or_default();
    grace.saturating_sub(time_passed).max(SHORT_GRACE)
}

/// Returns the time that the pod has left to stop while the machine shuts down. Returns `None` if
/// no shutdown with a known deadline is in progress.
fn shutdown_grace_left(observed: &Observed, now: Timestamp) -> Option<Duration> {
    let Some(Disruption::Shutdown { until: Some(until) }) = observed.disruption else {
        return None;
    };
    Some(left(until, now).max(SHORT_GRACE))
}

/// Returns the pod's `terminationGracePeriodSeconds`, or the default of 30 seconds.
pub(crate) fn spec_grace(pod: &Pod) -> Duration {
    let seconds = spec(pod).termination_grace_period_seconds.unwrap_or(DEFAULT_GRACE_SECONDS);
    Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}
