//! Writes a pod's status to the API when the status changes, and records the Events that belong to
//! the change.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use skiff_api::conditions;
use skiff_api::pod::{container_named, is_terminal_phase, spec};
use skiff_api::shape::equal;

use super::{JobResult, Worker};
use crate::events::Severity;
use crate::pod::model::{DEADLINE_EXCEEDED, Work, fields, waits_until};
use crate::pod::restart_policy::status_shows_pending_restart;
use crate::pod::status::is_agent_condition;
use crate::pod::{api, resize, status};
use crate::revision::{Revision, revision_of};
use crate::runtime::labels;

/// When a pod is deleted, at first only `observedGeneration` changes in its status. The agent
/// delays this status update by at most this time. The containers usually exit meanwhile, so one
/// update can report both changes, which saves a request.
const DELETION_ACK_DELAY: SignedDuration = SignedDuration::from_secs(5);

/// A pod status that the agent has successfully written to the API.
pub(super) struct ReportedStatus {
    pub(super) status: PodStatus,
    /// The pod's revision right after this status was written, if the revision is known.
    pub(super) revision: Option<Revision>,
}

impl ReportedStatus {
    /// Whether another client has changed the phase or the agent's conditions after this status was
    /// written. Controllers do this to the pods of a node that has stopped sending heartbeats.
    fn is_overwritten_by(&self, pod: &Pod) -> bool {
        let Some(current_revision) = revision_of(&pod.metadata) else { return false };
        let Some(written_revision) = self.revision else { return false };
        if current_revision <= written_revision {
            return false;
        }
        let written_values = phase_and_agent_conditions(&self.status);
        let current_values =
            pod.status.as_ref().map(phase_and_agent_conditions).unwrap_or_default();
        written_values != current_values
    }
}

/// Returns the pod's phase and the status of each condition that the agent maintains. The result
/// consists of pairs of name and value. The agent compares these values to detect that a controller
/// has changed them in the API.
fn phase_and_agent_conditions(status: &PodStatus) -> BTreeSet<(&str, &str)> {
    let conditions =
        status.conditions.iter().flatten().filter(|condition| is_agent_condition(condition));
    conditions
        .map(|condition| (condition.type_.as_str(), condition.status.as_str()))
        .chain(status.phase.as_deref().map(|phase| ("phase", phase)))
        .collect()
}

impl Worker {
    /// Computes the pod's status, and starts a job that writes it to the API if it has changed.
    pub(super) fn report_status(&mut self, now: Timestamp) {
        self.reporting.deferred_until = None;
        if self.gone
            || self.reporting.is_writing
            || self.removal.has_deleted_object
            || self.reporting.retry.is_waiting(now)
        {
            return;
        }
        // Report no status while the pod's containers are being removed, or after they have been
        // removed. The status is computed from the containers, so it would be wrong without them.
        if self.observed.cleaned || self.observed.busy.get(labels::SANDBOX) == Some(&Work::Clearing)
        {
            return;
        }
        let Some(api_pod) = self.api_pod() else { return };
        let current_pod = self.pod_with_latest_status(&api_pod);

        // After a restart of the agent, the pod's IP address is unknown until the agent has
        // repeated the pod's set-up. Keep the status in the API until that set-up has succeeded or
        // failed.
        let is_ip_unknown = self.observed.live_sandbox().is_some()
            && self.observed.ips.is_empty()
            && self.observed.setup_failure.is_none();
        let has_pod_ip = current_pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some());
        let is_first_report = self.reporting.last_accepted.is_none();
        let uses_host_network = spec(&self.pod).host_network == Some(true);
        if is_ip_unknown && has_pod_ip && is_first_report && !uses_host_network {
            return;
        }

        // While a resize is pending, the status shows the resources that the pod currently has.
        let is_resize_pending = self.observed.resize_pending.is_some();
        let current_pod = match &current_pod.status {
            Some(status) if is_resize_pending => resize::as_given(&current_pod, status),
            _ => current_pod,
        };

        // Compute the status. Stop here if the API already has it, or if the update can wait.
        let mut computed = status::compute(&current_pod, &self.observed, &self.ctx.node_ips, now);
        self.add_ons
            .observers
            .iter()
            .for_each(|companion| companion.add_to_status(&mut computed, &current_pod, now));
        let old_status = current_pod.status.as_ref();
        if old_status.is_some_and(|old| is_status_up_to_date(old, &computed)) {
            return;
        }
        let ending_since = self.observed.ending_since;
        self.reporting.deferred_until =
            update_delayed_until(old_status, &computed, ending_since, now);
        if self.reporting.deferred_until.is_some() {
            return;
        }

        // Record the Events and the metrics that belong to this change of the status.
        if let Some((severity, reason, message)) = resize_event(old_status, &computed) {
            self.ctx.recorder.pod(&self.pod, None, severity, reason, message);
        }
        if let Some(message) = deadline_exceeded_message(old_status, &computed) {
            self.ctx.recorder.pod(&self.pod, None, Severity::Normal, DEADLINE_EXCEEDED, message);
        }
        self.record_crash_back_off_events(&current_pod, now);
        self.record_pull_back_off_events(&current_pod, &computed);
        let was_pending = old_status.is_some_and(|old| old.phase.as_deref() == Some("Pending"));
        if was_pending
            && computed.phase.as_deref() == Some("Running")
            && let Some(arrived) = self.reporting.arrived_at.take()
        {
            self.ctx.metrics.pod_start_seconds.observe(arrived.elapsed().as_secs_f64());
        }

        // Write the status to the API in a background job.
        self.reporting.is_writing = true;
        let ctx = self.ctx.clone();
        self.spawn_job(async move {
            let result = api::write_status(&ctx.client, &current_pod, &computed).await;
            JobResult::Reported(Box::new(computed), result)
        });
    }

    /// Records a `BackOff` Event for each container that has just exited and must wait for its
    /// restart. The Event appears at once, although the status shows the back-off only later.
    fn record_crash_back_off_events(&self, current_pod: &Pod, now: Timestamp) {
        for name in self.observed.containers.keys() {
            let Some(container) = container_named(current_pod, name) else { continue };
            let Some(attempt) = self.observed.latest(name) else { continue };
            let reported_state = attempt.state_in(current_pod);
            let is_exit_reported = reported_state.is_some_and(|state| state.terminated.is_some())
                || status_shows_pending_restart(current_pod, attempt);
            let back_off = status::crash_back_off(current_pod, &container, &self.observed, now);
            if is_exit_reported || back_off.is_none() {
                continue;
            }
            // The Event's message does not include the delay before the container's next restart.
            // That delay grows with each crash. Without it, repeated Events are identical and are
            // counted together.
            let pod_reference = fields::kubelet_pod_reference(current_pod);
            let message =
                format!("Back-off restarting failed container {name} in pod {pod_reference}");
            self.ctx.recorder.pod(&self.pod, Some(name), Severity::Warning, "BackOff", message);
        }
    }

    /// Records a `BackOff` Event for each container whose back-off before an image pull appears in
    /// `computed`, but not yet in the status of `current_pod`.
    fn record_pull_back_off_events(&self, current_pod: &Pod, computed: &PodStatus) {
        let already_reported =
            current_pod.status.as_ref().map(containers_in_pull_back_off).unwrap_or_default();
        for name in containers_in_pull_back_off(computed).difference(&already_reported) {
            // Name the container's image in the Event only if the pull of that image has failed.
            // Otherwise, the container is waiting for the image of one of the pod's volumes.
            let failed_container =
                self.observed.failures.get(*name).and(container_named(current_pod, name));
            let image = failed_container.as_ref().and_then(|container| container.image.as_deref());
            let message = status::pull_back_off_message(image);
            // The Event has the type `Normal`, because the failed pull has already caused a
            // warning.
            self.ctx.recorder.pod(&self.pod, Some(name), Severity::Normal, "BackOff", message);
        }
    }

    /// Returns the pod with its newest known status. `api_pod` comes from the watch, and may not
    /// yet show the agent's last status update. So the status fields that the agent writes are
    /// taken from that update. The fields that other clients write are taken from `api_pod`.
    fn pod_with_latest_status(&self, api_pod: &Pod) -> Pod {
        let mut pod = api_pod.clone();
        let last_write = match &self.reporting.last_accepted {
            Some(reported) if !reported.is_overwritten_by(api_pod) => &reported.status,
            _ => return pod,
        };
        let api_status = pod.status.take().unwrap_or_default();

        let mut conditions = last_write.conditions.clone().unwrap_or_default();
        let api_conditions = api_status.conditions.iter().flatten();
        let foreign_conditions = api_conditions.filter(|condition| !is_agent_condition(condition));
        conditions.extend(foreign_conditions.cloned());

        // An eviction through the API sets a terminal phase, which the agent must keep.
        let is_terminal_in_api = api_status.phase.as_deref().is_some_and(is_terminal_phase);
        let phase = if is_terminal_in_api { api_status.phase } else { last_write.phase.clone() };

        pod.status = Some(PodStatus {
            conditions: Some(conditions),
            nominated_node_name: api_status.nominated_node_name,
            phase,
            reason: api_status.reason.or_else(|| last_write.reason.clone()),
            message: api_status.message.or_else(|| last_write.message.clone()),
            ..last_write.clone()
        });
        pod
    }
}

/// The reason and message of the condition `PodResizePending` or `PodResizeInProgress`. The second
/// condition has a reason only if the resize has failed.
#[derive(PartialEq)]
struct ResizeConditionDetails {
    reason: Option<String>,
    message: Option<String>,
}

/// Returns the severity, reason and message of the Event that reports a change of the resize
/// conditions. Returns `None` if there is nothing to report.
fn resize_event(
    old_status: Option<&PodStatus>,
    computed: &PodStatus,
) -> Option<(Severity, &'static str, String)> {
    let details_of = |status: Option<&PodStatus>, kind: &str| {
        let condition = conditions::find(status?.conditions.as_ref()?, kind)?;
        let PodCondition { reason, message, .. } = condition.clone();
        Some(ResizeConditionDetails { reason, message })
    };

    // Report a resize that has just become pending, or that is now pending for another reason.
    let old_pending = details_of(old_status, resize::RESIZE_PENDING);
    let new_pending = details_of(Some(computed), resize::RESIZE_PENDING);
    let is_pending = new_pending.is_some();
    if new_pending != old_pending
        && let Some(pending) = new_pending
    {
        let reason = pending.reason.unwrap_or_default();
        let message = pending.message.unwrap_or_default();
        let event = if reason == "Deferred" { "ResizeDeferred" } else { "ResizeInfeasible" };
        return Some((Severity::Warning, event, format!("Pod resize {reason}: {message}")));
    }

    // No resize has newly become pending. Report a resize that has just failed, started or
    // completed.
    let old_progress = details_of(old_status, status::RESIZE_IN_PROGRESS);
    let new_progress = details_of(Some(computed), status::RESIZE_IN_PROGRESS);
    let failed_with = |message| ResizeConditionDetails { reason: Some("Error".into()), message };
    match (old_progress, new_progress) {
        (old, Some(ResizeConditionDetails { reason: Some(_), message }))
            if old != Some(failed_with(message.clone())) =>
        {
            Some((Severity::Warning, "ResizeError", message.unwrap_or_default()))
        }
        (None, Some(ResizeConditionDetails { reason: None, .. })) => {
            Some((Severity::Normal, "ResizeStarted", "Pod resize started".into()))
        }
        (Some(_), None) if !is_pending => {
            Some((Severity::Normal, "ResizeCompleted", "Pod resize completed".into()))
        }
        _ => None,
    }
}

/// Returns the message for an Event if the pod has just exceeded its `activeDeadlineSeconds`, and
/// `None` otherwise.
fn deadline_exceeded_message<'a>(
    old_status: Option<&PodStatus>,
    computed: &'a PodStatus,
) -> Option<&'a str> {
    let is_exceeded = |status: &PodStatus| status.reason.as_deref() == Some(DEADLINE_EXCEEDED);
    let is_newly_exceeded = is_exceeded(computed) && !old_status.is_some_and(is_exceeded);
    is_newly_exceeded.then(|| computed.message.as_deref().unwrap_or_default())
}

/// Whether `old_status` already contains everything that the agent wants to report in `computed`.
/// The conditions of other clients are ignored.
fn is_status_up_to_date(old_status: &PodStatus, computed: &PodStatus) -> bool {
    let without_foreign_conditions = |status: &PodStatus| {
        let all_conditions = status.conditions.iter().flatten();
        let mut conditions: Vec<_> =
            all_conditions.filter(|condition| is_agent_condition(condition)).cloned().collect();
        conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
        PodStatus { conditions: Some(conditions), ..status.clone() }
    };
    if !equal(&without_foreign_conditions(old_status), &without_foreign_conditions(computed)) {
        return false;
    }

    // So far, only the conditions that the agent alone maintains were compared. `computed` may also
    // contain `DisruptionTarget`, which other clients set too. Check that the old status already
    // has every condition in `computed`.
    let is_reported = |new: &PodCondition| {
        let mut old_conditions = old_status.conditions.iter().flatten();
        old_conditions.any(|old| old.type_ == new.type_ && old.status == new.status)
    };
    computed.conditions.iter().flatten().all(is_reported)
}

/// Returns how late a status update of a terminating pod may be written. Returns `None` if the
/// update must be written now. An update is delayed only if it changes nothing but
/// `observedGeneration`.
fn update_delayed_until(
    old_status: Option<&PodStatus>,
    computed: &PodStatus,
    ending_since: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    let until = waits_until(ending_since?, DELETION_ACK_DELAY, now)?;
    differs_only_in_observed_generation(old_status?, computed).then_some(until)
}

/// Whether the two statuses differ only in `observedGeneration`.
fn differs_only_in_observed_generation(old_status: &PodStatus, computed: &PodStatus) -> bool {
    let mut with_old_generation = computed.clone();
    with_old_generation.observed_generation = old_status.observed_generation;
    for condition in with_old_generation.conditions.iter_mut().flatten() {
        let old_condition =
            conditions::find(old_status.conditions.iter().flatten(), &condition.type_);
        condition.observed_generation = old_condition.and_then(|before| before.observed_generation);
    }
    is_status_up_to_date(old_status, &with_old_generation)
}

/// Returns the names of the containers that are in a back-off before their next image pull.
fn containers_in_pull_back_off(status: &PodStatus) -> BTreeSet<&str> {
    let containers =
        status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let names = containers.filter_map(|container| {
        let reason = container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()?;
        (reason == status::PULL_BACK_OFF).then_some(container.name.as_str())
    });
    names.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::{from_json, pod};

    #[test]
    fn deletions_are_acknowledged_with_the_next_status_or_after_a_delay() {
        let status = |generation: i64, ready: &str| -> PodStatus {
            from_json(json!({"phase": "Running", "observedGeneration": generation,
                "conditions": [{"type": "Ready", "status": ready, "observedGeneration": generation},
                    {"type": "example.com/gate", "status": "True"}]}))
        };
        let since = Timestamp::UNIX_EPOCH;
        let old_status = status(1, "True");
        let delayed_until =
            |new: &PodStatus, since, now| update_delayed_until(Some(&old_status), new, since, now);
        let acknowledged = status(2, "True");
        assert_eq!(
            delayed_until(&acknowledged, Some(since), since),
            Some(since + DELETION_ACK_DELAY)
        );
        assert_eq!(
            delayed_until(&acknowledged, Some(since), since + DELETION_ACK_DELAY),
            None,
            "it has waited long enough"
        );
        assert_eq!(
            delayed_until(&acknowledged, Some(since + DELETION_ACK_DELAY), since),
            None,
            "the clock was set back"
        );
        assert_eq!(delayed_until(&acknowledged, None, since), None, "the pod is not deleted");
        assert_eq!(
            delayed_until(&status(2, "False"), Some(since), since),
            None,
            "there is more to tell"
        );
        assert_eq!(
            update_delayed_until(None, &acknowledged, Some(since), since),
            None,
            "nothing was told before"
        );
    }

    #[test]
    fn only_later_changes_are_overwritten() {
        let status = |phase: &str, ready: &str| -> PodStatus {
            from_json(json!({"phase": phase, "conditions": [
                {"type": "Ready", "status": ready}, {"type": "example.com/gate", "status": ready}]}))
        };
        let reported =
            ReportedStatus { status: status("Running", "True"), revision: Some(Revision(7)) };
        let cases = [
            ("our own write", "7", status("Running", "True"), false),
            ("a watch that is behind", "6", status("Pending", "False"), false),
            ("a later write of something else", "9", status("Running", "True"), false),
            ("the node was silent", "9", status("Running", "False"), true),
            ("failed by a controller", "9", status("Failed", "True"), true),
            ("no revision to go by", "", status("Running", "False"), false),
        ];
        for (name, revision, api_status, expected) in cases {
            let mut pod = pod(json!({"containers": []}));
            pod.metadata.resource_version = Some(revision.into());
            pod.status = Some(api_status);
            assert_eq!(reported.is_overwritten_by(&pod), expected, "{name}");
        }
    }

    #[test]
    fn a_disruption_alone_is_reported() {
        let evicted =
            from_json(json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}]}));
        assert!(!is_status_up_to_date(&PodStatus::default(), &evicted));
        assert!(
            is_status_up_to_date(&evicted, &PodStatus::default()),
            "the condition of another client"
        );
        let spared =
            from_json(json!({"conditions": [{"type": "DisruptionTarget", "status": "False"}]}));
        assert!(!is_status_up_to_date(&spared, &evicted));
    }
}
