//! Plans the end of a pod: order and grace periods of stops, and the clean-up. Pure.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};
use skiff_api::pod::{is_ready, is_sidecar, is_static, spec};
use skiff_clock::{elapsed, later, left, signed};

use super::super::model::{Disruption, Observed, Work, waits_until};
use super::{Action, Outcome, Plan};
use crate::config::thresholds::EVICTION_GRACE;

/// Grace period of a pod whose object disappeared without one.
const SHORT_GRACE: Duration = Duration::from_secs(1);
/// Default grace period.
const DEFAULT_GRACE_SECONDS: i64 = 30;

/// Time for which a deleted, ready pod behind a Service keeps running. First its
/// address must disappear from the rules on every node; otherwise a server that exits
/// on its signal would refuse new connections. Long enough for a change to pass through
/// EndpointSlice, watch and ruleset on a busy machine, but short compared with any
/// grace period.
pub const SETTLE: SignedDuration = SignedDuration::from_millis(500);

/// Plans a deletion: stop containers, clean up, delete the object.
pub(super) fn plan_end(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Plan {
    let mut plan = Plan::default();

    // If nothing of the pod is left on this node, only the Pod object remains to be deleted.
    if observed.cleaned {
        if !gone {
            plan.actions.push(Action::DeleteObject);
        }
        return plan;
    }

    // Abort running starts first, because they could create more containers.
    if observed.has_start_job() {
        plan.actions.push(Action::Abandon);
        return plan;
    }

    // Keep serving requests until the nodes have stopped sending new connections to the pod.
    if let Some(until) = keeps_serving_until(pod, gone, observed, now) {
        plan.plan_again_at(until);
        return plan;
    }

    // Stop the containers. When no container and no job is running any more, clean up.
    let grace = grace_of_deleted_pod(pod, gone, observed, now);
    stop_all(pod, grace, "", observed, now, &mut plan);
    if plan.actions.is_empty() && observed.busy.is_empty() {
        plan.actions.push(Action::CleanUp);
    }
    plan
}

/// Plans for a terminal pod whose object remains: stops running containers, and keeps
/// ended ones for their logs. Containers of an evicted pod are removed to free its
/// resources, after the API has its last status.
pub(super) fn plan_finished(
    pod: &Pod,
    outcome: Outcome,
    observed: &Observed,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();

    // Abort running starts first, because they could create more containers.
    if observed.has_start_job() {
        plan.actions.push(Action::Abandon);
        return plan;
    }

    // Stop the containers, and wait until no container and no job is running any more.
    let grace = grace_of_finished_pod(pod, outcome, observed, now);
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

/// Stops the pod's containers. All preStop hooks start at once. Sidecars get their
/// signal after the other containers, in reverse order, so that the others can use them
/// until the end.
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

        // The stop signal waits for the containers that come earlier in the order. It does not
        // wait for ephemeral containers, because a debugging shell ignores its stop signal and
        // would use up the whole grace period.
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

/// Whether the running container `name` needs a new stop job in order to stop by `deadline`.
fn needs_stop_job(name: &str, deadline: Timestamp, observed: &Observed) -> bool {
    match observed.busy.get(name) {
        None => true,
        // A running stop job is replaced only if it could take clearly longer than the new grace
        // period allows, for example after a forced deletion.
        Some(Work::Stopping(until)) => *until > later(deadline, SignedDuration::from_secs(1)),
        Some(Work::Starting | Work::Resizing | Work::Clearing) => false,
    }
}

/// Whether the container `name` is one of the pod's ephemeral containers.
fn is_ephemeral(pod: &Pod, name: &str) -> bool {
    spec(pod).ephemeral_containers.iter().flatten().any(|container| container.name == name)
}

/// Time until which a deleted pod keeps running for late requests; `None` if that is
/// over or not needed.
fn keeps_serving_until(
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

/// The grace period that a stop would get now; `None` for a pod that should run.
pub(crate) fn grace_left(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    now: Timestamp,
) -> Option<Duration> {
    if gone || pod.metadata.deletion_timestamp.is_some() {
        return Some(grace_of_deleted_pod(pod, gone, observed, now));
    }
    let outcome = super::outcome(pod, observed, now)?;
    Some(grace_of_finished_pod(pod, outcome, observed, now))
}

fn grace_of_deleted_pod(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Duration {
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

fn grace_of_finished_pod(
    pod: &Pod,
    outcome: Outcome,
    observed: &Observed,
    now: Timestamp,
) -> Duration {
    let limit = match &observed.disruption {
        Some(Disruption::Evicted { grace, .. }) => Some(*grace),
        // Preempted pods get their own grace period, as in the kubelet.
        Some(Disruption::Preempted) => None,
        _ if outcome == Outcome::Evicted => Some(EVICTION_GRACE),
        _ => shutdown_grace_left(observed, now),
    };
    match limit {
        Some(limit) => spec_grace(pod).min(limit),
        None => spec_grace(pod),
    }
}

/// The rest of the deletion's grace period. It counts from when this node noticed the
/// deletion: the deadline in the object uses the API server's clock, and on a node
/// whose clock is an hour ahead the pod would get no time.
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

/// The rest of the pod's turn while the machine shuts down; `None` otherwise.
fn shutdown_grace_left(observed: &Observed, now: Timestamp) -> Option<Duration> {
    let Some(Disruption::Shutdown { until: Some(until) }) = observed.disruption else {
        return None;
    };
    Some(left(until, now).max(SHORT_GRACE))
}

/// The grace period of the pod's spec.
pub fn spec_grace(pod: &Pod) -> Duration {
    let seconds = spec(pod).termination_grace_period_seconds.unwrap_or(DEFAULT_GRACE_SECONDS);
    Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}
