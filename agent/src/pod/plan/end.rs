//! Plans the end of a pod: order and grace periods of stops, and the clean-up. Pure.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{is_ready, is_sidecar, is_static, spec};
use skiff_clock::{elapsed, later, left, signed};

use super::super::model::{Disruption, Observed, Work, waits_until};
use super::{Action, Outcome, Plan};
use crate::config::thresholds::EVICTION_GRACE;

/// Grace period of a pod whose object disappeared without one.
const GONE_GRACE: Duration = Duration::from_secs(1);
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
    if observed.cleaned {
        if !gone {
            plan.actions.push(Action::DeleteObject);
        }
        return plan;
    }
    if observed.busy.values().any(|work| *work == Work::Starting) {
        plan.actions.push(Action::Abandon);
        return plan;
    }
    if let Some(until) = settles_until(pod, gone, observed, now) {
        plan.look_at(until);
        return plan;
    }
    stop_all(pod, deleted_grace(pod, gone, observed, now), "", observed, now, &mut plan);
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
    let evicted = outcome == Outcome::Evicted;
    if observed.busy.values().any(|work| *work == Work::Starting) {
        plan.actions.push(Action::Abandon);
        return plan;
    }
    stop_all(pod, finished_grace(pod, outcome, observed, now), "", observed, now, &mut plan);
    if !plan.actions.is_empty() || !observed.busy.is_empty() || observed.cleaned {
        return plan;
    }
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    if evicted && phase == Some("Failed") {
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
    let inits = spec(pod).init_containers.iter().flatten();
    let sidecars: Vec<_> = inits.filter(|one| is_sidecar(one)).map(|one| &one.name).collect();
    // Later sidecars stop earlier; other containers stop first.
    let turn =
        |name: &str| sidecars.iter().rev().position(|one| *one == name).map_or(0, |at| at + 1);
    // A running stop continues unless it would exceed the new grace period, for example
    // after a forced deletion.
    let due = later(now, signed(grace));
    let open = |name: &str| match observed.busy.get(name) {
        None => true,
        Some(Work::Stopping(until)) => *until > later(due, SignedDuration::from_secs(1)),
        Some(Work::Starting | Work::Resizing | Work::Clearing) => false,
    };
    // A debugging shell ignores its signal, and would use up the sidecars' time.
    let is_ephemeral =
        |name: &str| spec(pod).ephemeral_containers.iter().flatten().any(|one| one.name == name);
    let mut running: Vec<_> = observed.running().collect();
    running.sort_by_key(|(name, _)| turn(name));
    for (name, attempt) in running.iter().filter(|(name, _)| open(name)) {
        let before =
            running.iter().filter(|(other, _)| turn(other) < turn(name) && !is_ephemeral(other));
        plan.actions.push(Action::Stop {
            container: (*name).to_owned(),
            id: attempt.id().to_owned(),
            grace,
            message: message.to_owned(),
            after: before.map(|(_, attempt)| attempt.id().to_owned()).collect(),
        });
    }
}

/// Time until which a deleted pod keeps running for late requests; `None` if that is
/// over or not needed.
fn settles_until(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Option<Timestamp> {
    let until = waits_until(observed.ending_since?, SETTLE, now)?;
    let runs = observed.running().next().is_some();
    let urgent = gone || end_grace(pod, gone, observed, now).is_zero();
    (is_ready(pod) && runs && observed.served && !urgent).then_some(until)
}

/// The grace period that a stop would get now; `None` for a pod that should run.
pub(crate) fn grace_left(
    pod: &Pod,
    gone: bool,
    observed: &Observed,
    now: Timestamp,
) -> Option<Duration> {
    if gone || pod.metadata.deletion_timestamp.is_some() {
        return Some(deleted_grace(pod, gone, observed, now));
    }
    Some(finished_grace(pod, super::outcome(pod, observed, now)?, observed, now))
}

fn deleted_grace(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Duration {
    let grace = end_grace(pod, gone, observed, now);
    let grace = shutdown_grace(observed, now).map_or(grace, |left| left.min(grace));
    match observed.disruption {
        Some(Disruption::Evicted { grace: limit, .. }) => grace.min(limit),
        _ => grace,
    }
}

fn finished_grace(pod: &Pod, outcome: Outcome, observed: &Observed, now: Timestamp) -> Duration {
    let limit = match &observed.disruption {
        Some(Disruption::Evicted { grace, .. }) => Some(*grace),
        // Preempted pods get their own grace period, as in the kubelet.
        Some(Disruption::Preempted) => None,
        _ if outcome == Outcome::Evicted => Some(EVICTION_GRACE),
        _ => shutdown_grace(observed, now),
    };
    limit.map_or(spec_grace(pod), |limit| limit.min(spec_grace(pod)))
}

/// The rest of the deletion's grace period. It counts from when this node noticed the
/// deletion: the deadline in the object uses the API server's clock, and on a node
/// whose clock is an hour ahead the pod would get no time.
fn end_grace(pod: &Pod, gone: bool, observed: &Observed, now: Timestamp) -> Duration {
    let grace = match pod.metadata.deletion_grace_period_seconds {
        Some(0) => return Duration::ZERO,
        Some(seconds) => Duration::from_secs(u64::try_from(seconds).unwrap_or_default()),
        None if gone && !is_static(pod) => return GONE_GRACE,
        None => return spec_grace(pod),
    };
    let gone_by = observed.ending_since.map(|since| elapsed(since, now)).unwrap_or_default();
    grace.saturating_sub(gone_by).max(GONE_GRACE)
}

/// The rest of the pod's turn while the machine shuts down; `None` otherwise.
fn shutdown_grace(observed: &Observed, now: Timestamp) -> Option<Duration> {
    let Some(Disruption::Shutdown { until: Some(until) }) = observed.disruption else {
        return None;
    };
    Some(left(until, now).max(GONE_GRACE))
}

/// The grace period of the pod's spec.
pub fn spec_grace(pod: &Pod) -> Duration {
    let seconds = spec(pod).termination_grace_period_seconds.unwrap_or(DEFAULT_GRACE_SECONDS);
    Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}
