//! Reports a pod's status when it changes, together with its events.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use skiff_api::conditions;
use skiff_api::pod::{container_named, is_terminal_phase, spec};
use skiff_api::shape::equal;

use super::model::{DEADLINE_EXCEEDED, Work, waits_until};
use super::worker::{JobResult, Worker};
use super::{api, resize, status};
use crate::events::Severity;
use crate::pod::fields;
use crate::revision::{Revision, revision_of};
use crate::runtime::labels;

/// Longest delay of a status update that only acknowledges a deletion. Usually the
/// containers' end is reported within that time, which saves a request.
const ACK_DELAY: SignedDuration = SignedDuration::from_secs(5);

/// A status that the API accepted.
pub(super) struct Reported {
    pub(super) status: PodStatus,
    /// The pod's revision after the update, if known.
    pub(super) revision: Option<Revision>,
}

impl Reported {
    /// Whether another client has changed the status since, as controllers do for the
    /// pods of a silent node.
    fn is_overwritten_by(&self, pod: &Pod) -> bool {
        let revisions = revision_of(&pod.metadata).zip(self.revision);
        revisions.is_some_and(|(theirs, ours)| theirs > ours)
            && owned_fields(&self.status)
                != pod.status.as_ref().map(owned_fields).unwrap_or_default()
    }
}

/// Fields that others may change: the phase and our conditions.
fn owned_fields(status: &PodStatus) -> BTreeSet<(&str, &str)> {
    let conditions = status.conditions.iter().flatten().filter(|condition| is_ours(condition));
    conditions
        .map(|condition| (condition.type_.as_str(), condition.status.as_str()))
        .chain(status.phase.as_deref().map(|phase| ("phase", phase)))
        .collect()
}

impl Worker {
    /// Writes the status if it changed.
    pub(super) fn report(&mut self, now: Timestamp) {
        self.report_deferred_until = None;
        if self.gone || self.reporting || self.deleted || self.report_retry.waits(now) {
            return;
        }
        // While the pod is being removed, its containers say nothing about its status.
        if self.observed.cleaned || self.observed.busy.get(labels::SANDBOX) == Some(&Work::Clearing)
        {
            return;
        }
        let Some(api_pod) = self.api_pod() else { return };
        let base = self.base(&api_pod);
        // After a restart the address is unknown until the sandbox was inspected; until
        // then, or until that fails, the API's status stays.
        let unknown = self.observed.live_sandbox().is_some()
            && self.observed.ips.is_empty()
            && self.observed.setup_failure.is_none();
        let has_pod_ip = base.status.as_ref().is_some_and(|status| status.pod_ip.is_some());
        if unknown
            && has_pod_ip
            && self.reported.is_none()
            && spec(&self.pod).host_network != Some(true)
        {
            return;
        }

        // Compute the status, and stop if the API has it or it can wait.
        let given = self.observed.resize_pending.as_ref().and(base.status.as_ref());
        let base = match given {
            Some(given) => resize::as_given(&base, given),
            None => base,
        };
        let mut computed = status::compute(&base, &self.observed, &self.ctx.node_ips, now);
        self.companions.iter().for_each(|companion| companion.report(&mut computed, &base, now));
        if base.status.as_ref().is_some_and(|known| same(known, &computed)) {
            return;
        }
        let ending_since = self.observed.ending_since;
        self.report_deferred_until = held_until(base.status.as_ref(), &computed, ending_since, now);
        if self.report_deferred_until.is_some() {
            return;
        }

        // Record the events and metrics of the change.
        if let Some((severity, reason, message)) = resize_event(base.status.as_ref(), &computed) {
            self.ctx.recorder.pod(&self.pod, None, severity, reason, message);
        }
        if let Some(message) = deadline_event(base.status.as_ref(), &computed) {
            self.ctx.recorder.pod(&self.pod, None, Severity::Normal, DEADLINE_EXCEEDED, message);
        }
        self.record_back_offs(&base, &computed);
        let was_pending =
            base.status.as_ref().is_some_and(|known| known.phase.as_deref() == Some("Pending"));
        if was_pending
            && computed.phase.as_deref() == Some("Running")
            && let Some(arrived) = self.arrived.take()
        {
            self.ctx.metrics.pod_start_seconds.observe(arrived.elapsed().as_secs_f64());
        }

        // Write it.
        self.reporting = true;
        let ctx = self.ctx.clone();
        let pod = base;
        self.spawn_job(async move {
            let result = api::write_status(&ctx.client, &pod, &computed).await;
            JobResult::Reported(Box::new(computed), result)
        });
    }

    /// Records an event for each back-off that the status of `base` does not show yet.
    fn record_back_offs(&self, base: &Pod, computed: &PodStatus) {
        let known = base.status.as_ref().map(back_offs).unwrap_or_default();
        for (name, back_off) in back_offs(computed) {
            if known.get(name) == Some(&back_off) {
                continue;
            }
            let (severity, message) = if back_off.reason == status::CRASH_BACK_OFF {
                // Leaves out the growing delay, so that repeated events are counted together.
                let what = format!("container {name} in pod {}", fields::reference(base));
                (Severity::Warning, format!("Back-off restarting failed {what}"))
            } else {
                // A container that has no failure of its own waits for the image of a volume.
                // The event is normal, because the failed pull has already caused a warning.
                let own = self.observed.failures.get(name).and(container_named(base, name));
                let image = own.as_ref().and_then(|container| container.image.as_deref());
                (Severity::Normal, status::pull_back_off(image))
            };
            self.ctx.recorder.pod(&self.pod, Some(name), severity, "BackOff", message);
        }
    }

    /// The pod with the newest known status: our fields as last written, and those of
    /// others from the API. The watch may lag behind.
    fn base(&self, api_pod: &Pod) -> Pod {
        let mut base = api_pod.clone();
        let reported = self.reported.as_ref().filter(|own| !own.is_overwritten_by(api_pod));
        let Some(Reported { status: reported, .. }) = reported else { return base };
        let theirs = base.status.take().unwrap_or_default();
        let mut conditions = reported.conditions.clone().unwrap_or_default();
        let others = theirs.conditions.iter().flatten().filter(|condition| !is_ours(condition));
        conditions.extend(others.cloned());
        base.status = Some(PodStatus {
            conditions: Some(conditions),
            nominated_node_name: theirs.nominated_node_name,
            // An eviction through the API sets the phase.
            phase: if theirs.phase.as_deref().is_some_and(is_terminal_phase) {
                theirs.phase
            } else {
                reported.phase.clone()
            },
            reason: theirs.reason.or_else(|| reported.reason.clone()),
            message: theirs.message.or_else(|| reported.message.clone()),
            ..reported.clone()
        });
        base
    }
}

/// Whether the agent owns the condition.
pub(super) fn is_ours(condition: &PodCondition) -> bool {
    matches!(
        condition.type_.as_str(),
        "PodReadyToStartContainers"
            | "Initialized"
            | "Ready"
            | "ContainersReady"
            | "PodScheduled"
            | status::RESIZE_PENDING
            | status::RESIZE_IN_PROGRESS
    ) || crate::add_on::CONDITIONS.contains(&condition.type_.as_str())
}

/// The reason and message of a resize condition. A resize in progress has a reason only if it
/// has failed.
#[derive(PartialEq)]
struct ResizeState {
    reason: Option<String>,
    message: Option<String>,
}

/// Event for a change in the state of a resize.
fn resize_event(
    known: Option<&PodStatus>,
    computed: &PodStatus,
) -> Option<(Severity, &'static str, String)> {
    let find = |status: Option<&PodStatus>, kind: &str| {
        conditions::find(status?.conditions.as_ref()?, kind).cloned()
    };
    let before_and_after = |kind: &str| {
        let old = find(known, kind);
        let new = find(Some(computed), kind);
        let state = |PodCondition { reason, message, .. }| ResizeState { reason, message };
        (old.map(state), new.map(state))
    };
    if let (old, Some(new)) = before_and_after(status::RESIZE_PENDING)
        && old.as_ref() != Some(&new)
    {
        let reason = new.reason.unwrap_or_default();
        let message = new.message.unwrap_or_default();
        let event = if reason == "Deferred" { "ResizeDeferred" } else { "ResizeInfeasible" };
        return Some((Severity::Warning, event, format!("Pod resize {reason}: {message}")));
    }
    let failed = |message| ResizeState { reason: Some("Error".into()), message };
    match before_and_after(status::RESIZE_IN_PROGRESS) {
        (old, Some(ResizeState { reason: Some(_), message }))
            if old != Some(failed(message.clone())) =>
        {
            Some((Severity::Warning, "ResizeError", message.unwrap_or_default()))
        }
        (None, Some(ResizeState { reason: None, .. })) => {
            Some((Severity::Normal, "ResizeStarted", "Pod resize started".into()))
        }
        (Some(_), None) if find(Some(computed), status::RESIZE_PENDING).is_none() => {
            Some((Severity::Normal, "ResizeCompleted", "Pod resize completed".into()))
        }
        _ => None,
    }
}

/// Event for a pod that has just exceeded its active deadline.
fn deadline_event<'a>(known: Option<&PodStatus>, computed: &'a PodStatus) -> Option<&'a str> {
    let is_over = |status: &PodStatus| status.reason.as_deref() == Some(DEADLINE_EXCEEDED);
    let news = is_over(computed) && !known.is_some_and(is_over);
    news.then(|| computed.message.as_deref().unwrap_or_default())
}

/// Whether our fields are equal in two statuses.
fn same(known: &PodStatus, computed: &PodStatus) -> bool {
    let ours = |status: &PodStatus| {
        let conditions = status.conditions.iter().flatten().filter(|condition| is_ours(condition));
        let mut conditions: Vec<_> = conditions.cloned().collect();
        conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
        PodStatus { conditions: Some(conditions), ..status.clone() }
    };
    // Others set `DisruptionTarget` too, so it counts only if the agent has one to report.
    let is_known = |new: &PodCondition| {
        known
            .conditions
            .iter()
            .flatten()
            .any(|old| old.type_ == new.type_ && old.status == new.status)
    };
    equal(&ours(known), &ours(computed)) && computed.conditions.iter().flatten().all(is_known)
}

/// Time until which a status is held back if it only acknowledges the deletion.
fn held_until(
    known: Option<&PodStatus>,
    computed: &PodStatus,
    ending_since: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    let until = waits_until(ending_since?, ACK_DELAY, now)?;
    only_acknowledges(known?, computed).then_some(until)
}

/// Whether the only change is the observed generation.
fn only_acknowledges(known: &PodStatus, computed: &PodStatus) -> bool {
    let mut unacknowledged = computed.clone();
    unacknowledged.observed_generation = known.observed_generation;
    for condition in unacknowledged.conditions.iter_mut().flatten() {
        let before = conditions::find(known.conditions.iter().flatten(), &condition.type_);
        condition.observed_generation = before.and_then(|before| before.observed_generation);
    }
    same(known, &unacknowledged)
}

/// A container's wait for a restart or a pull. The count distinguishes successive waits.
#[derive(PartialEq)]
struct BackOff<'a> {
    reason: &'a str,
    restart_count: i32,
}

/// The back-offs in a status, by container name.
fn back_offs(status: &PodStatus) -> BTreeMap<&str, BackOff<'_>> {
    let all = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    all.filter_map(|container| {
        let reason = container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()?;
        matches!(reason, status::CRASH_BACK_OFF | status::PULL_BACK_OFF).then_some((
            container.name.as_str(),
            BackOff { reason, restart_count: container.restart_count },
        ))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::testing::pod;
    use super::*;
    use crate::pod::testing::typed;

    #[test]
    fn deletions_are_acknowledged_with_the_next_status_or_after_a_delay() {
        let status = |generation: i64, ready: &str| -> PodStatus {
            typed(json!({"phase": "Running", "observedGeneration": generation,
                "conditions": [{"type": "Ready", "status": ready, "observedGeneration": generation},
                    {"type": "example.com/gate", "status": "True"}]}))
        };
        let since = Timestamp::UNIX_EPOCH;
        let known = status(1, "True");
        let held = |new: &PodStatus, since, now| held_until(Some(&known), new, since, now);
        let heard = status(2, "True");
        assert_eq!(held(&heard, Some(since), since), Some(since + ACK_DELAY));
        assert_eq!(held(&heard, Some(since), since + ACK_DELAY), None, "it has waited long enough");
        assert_eq!(held(&heard, Some(since + ACK_DELAY), since), None, "the clock was set back");
        assert_eq!(held(&heard, None, since), None, "the pod is not deleted");
        assert_eq!(held(&status(2, "False"), Some(since), since), None, "there is more to tell");
        assert_eq!(held_until(None, &heard, Some(since), since), None, "nothing was told before");
    }

    #[test]
    fn only_later_changes_are_overwritten() {
        let status = |phase: &str, ready: &str| -> PodStatus {
            typed(json!({"phase": phase, "conditions": [
                {"type": "Ready", "status": ready}, {"type": "example.com/gate", "status": ready}]}))
        };
        let ours = Reported { status: status("Running", "True"), revision: Some(Revision(7)) };
        let cases = [
            ("our own write", "7", status("Running", "True"), false),
            ("a watch that is behind", "6", status("Pending", "False"), false),
            ("a later write of something else", "9", status("Running", "True"), false),
            ("the node was silent", "9", status("Running", "False"), true),
            ("failed by a controller", "9", status("Failed", "True"), true),
            ("no revision to go by", "", status("Running", "False"), false),
        ];
        for (name, revision, theirs, expected) in cases {
            let mut pod = pod(json!({"containers": []}));
            pod.metadata.resource_version = Some(revision.into());
            pod.status = Some(theirs);
            assert_eq!(ours.is_overwritten_by(&pod), expected, "{name}");
        }
    }

    #[test]
    fn a_disruption_alone_is_reported() {
        let evicted =
            typed(json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}]}));
        assert!(!same(&PodStatus::default(), &evicted));
        assert!(same(&evicted, &PodStatus::default()), "the condition of another client");
        let spared =
            typed(json!({"conditions": [{"type": "DisruptionTarget", "status": "False"}]}));
        assert!(!same(&spared, &evicted));
    }
}
