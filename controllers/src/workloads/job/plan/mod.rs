//! Plans the next step of a Job: its new status, and which pods to create and delete. This module
//! does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::job;
use skiff_api::reasons;

use super::accounting::{
    self, SuccessAndFailureCounts, completion_index, does_pod_outcome_affect_job,
    has_tracking_finalizer, is_index_in_range,
};
use super::conditions::{self, JobOutcome};
use super::is_indexed;
use super::policy::{
    FailureAction, failure_action_for_pod, has_pod_failed, replaces_only_failed_pods,
    success_policy_match_message,
};
use super::retry::{JobBackOff, remaining_back_off};
use crate::framework::meta;
use crate::framework::pods;
use crate::workloads::pod_control::MAX_PODS_PER_PASS;

/// The writes of one pass for a Job. Each list is limited to the number of pods that one pass may
/// write. Later passes handle the remaining pods.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct JobPlan {
    /// The Job's new status. It is written before any pod is changed.
    pub(crate) status: JobStatus,
    /// The pods that lose their tracking finalizer. The result of such a pod is either already in
    /// the status or does not count.
    pub(crate) untrack: Vec<Arc<Pod>>,
    /// The pods that the Job does not need. They are deleted without being counted as failed.
    pub(crate) surplus: Vec<Arc<Pod>>,
    /// The active pods to delete, because the Job has succeeded or failed.
    pub(crate) delete: Vec<Arc<Pod>>,
    pub(crate) create: Vec<PlannedPod>,
    /// The time until the next pass is needed, even if nothing changes.
    pub(crate) next_pass_in: Option<Duration>,
}

/// A pod that the Job controller has decided to create.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PlannedPod {
    /// The pod's completion index, if the Job is indexed.
    pub(crate) index: Option<i32>,
    /// Two counts of the earlier failed pods with the same completion index. The first is the
    /// failures that count towards `backoffLimitPerIndex`. The second is the failures that the pod
    /// failure policy ignored. This is `None` unless the Job has `backoffLimitPerIndex`.
    pub(crate) failures: Option<(i32, i32)>,
}

/// Returns the time until the `ttlSecondsAfterFinished` of a finished Job is over. Returns `None`
/// if the Job has not finished or has no such limit.
pub(crate) fn time_until_expiry(job: &Job, now: Timestamp) -> Option<Duration> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let finished_at = job::end_of(job)?.last_transition_time.as_ref()?;
    Some(skiff_util::clock::elapsed(
        now,
        skiff_util::clock::later(finished_at.0, meta::seconds(ttl)),
    ))
}

/// Compares a Job with the `observed` pods that it owns. Computes the Job's new status, and decides
/// which pods to create and delete.
pub(crate) fn plan_job(
    job: &Job,
    observed: &[Arc<Pod>],
    back_off: &mut JobBackOff,
    now: Timestamp,
) -> JobPlan {
    let default_spec = JobSpec::default();
    let spec = job.spec.as_ref().unwrap_or(&default_spec);
    let mut plan = JobPlan { status: job.status.clone().unwrap_or_default(), ..JobPlan::default() };
    let mut active: Vec<Arc<Pod>> =
        observed.iter().filter(|pod| pods::is_active(pod)).cloned().collect();
    if job::end(&plan.status).is_some() {
        // The Job has already finished. Remove the tracking finalizer from its remaining pods, and
        // delete the pods that are still active.
        plan.untrack = observed
            .iter()
            .filter(|pod| has_tracking_finalizer(pod))
            .take(MAX_PODS_PER_PASS)
            .cloned()
            .collect();
        active.truncate(MAX_PODS_PER_PASS);
        plan.delete = active;
        return plan;
    }

    // Count the pods that have finished.
    accounting::count_pods_whose_finalizer_is_gone(&mut plan.status, observed);
    let results = accounting::count_succeeded_and_failed_pods(spec, &plan.status, observed);
    let job_back_off = back_off.update_from_pods(spec, observed, now);

    // The time for `activeDeadlineSeconds` runs only while the Job is not suspended.
    let is_suspended = spec.suspend == Some(true);
    let mut time_to_deadline = None;
    if !is_suspended {
        let started_at = plan.status.start_time.get_or_insert_with(|| meta::time(now)).0;
        if let Some(limit) = spec.active_deadline_seconds {
            let deadline = skiff_util::clock::later(started_at, meta::seconds(limit));
            time_to_deadline = Some(skiff_util::clock::elapsed(now, deadline));
        }
    }

    // Decide whether the Job has failed or succeeded. A reported outcome never changes.
    let outcome = JobOutcome::from_conditions(&plan.status)
        .or_else(|| detect_job_failure(spec, observed, &results, time_to_deadline))
        .or_else(|| detect_job_success(spec, &results, active.is_empty()));

    // Record the finished pods in the status.
    let awaiting_replacement =
        accounting::failed_pods_awaiting_replacement(spec, observed, &results);
    plan.untrack = accounting::record_finished_pods(
        spec,
        &mut plan.status,
        observed,
        &results,
        outcome.as_ref(),
        &awaiting_replacement,
    );
    plan.untrack.truncate(MAX_PODS_PER_PASS);

    // Decide which pods to delete and create.
    if outcome.is_some() {
        plan.delete = active.iter().take(MAX_PODS_PER_PASS).cloned().collect();
    } else {
        conditions::update_suspended_condition(&mut plan.status, is_suspended, now);
        if is_suspended {
            plan.surplus = active.iter().take(MAX_PODS_PER_PASS).cloned().collect();
        } else {
            let planner = PodPlanner {
                spec,
                observed,
                results: &results,
                awaiting_replacement: &awaiting_replacement,
                job_back_off,
            };
            planner.plan_active_pods(&active, now, &mut plan);
        }
    }
    set_pod_counts_in_status(&mut plan, observed, &active);

    if let Some(outcome) = &outcome {
        // The Job is finished only when all of its pods have stopped and are counted.
        let has_terminating_pods = plan.status.terminating.unwrap_or(0) > 0;
        let has_active_pods = plan.status.active.is_some();
        let has_uncounted_pods = !accounting::are_all_pods_counted(&plan.status);
        let has_pods_left = has_terminating_pods
            || has_active_pods
            || has_uncounted_pods
            || observed.iter().any(|pod| has_tracking_finalizer(pod));
        outcome.set_conditions(&mut plan.status, has_pods_left, now);
    } else if let Some(time_to_deadline) = time_to_deadline {
        // Reconcile the Job again when its `activeDeadlineSeconds` have just passed.
        let delay = time_to_deadline.max(Duration::from_secs(1));
        plan.next_pass_in = Some(plan.next_pass_in.map_or(delay, |earlier| earlier.min(delay)));
    }
    plan
}

/// Sets the numbers of active, ready and terminating pods in the planned status. The pods that the
/// plan deletes already count as terminating.
fn set_pod_counts_in_status(plan: &mut JobPlan, observed: &[Arc<Pod>], active: &[Arc<Pod>]) {
    let to_i32 = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    let pods_to_delete = plan.delete.iter().chain(&plan.surplus);
    let uids_to_delete: std::collections::HashSet<&str> =
        pods_to_delete.map(|pod| meta::uid(&pod.metadata)).collect();
    let remaining_pods =
        || active.iter().filter(|pod| !uids_to_delete.contains(meta::uid(&pod.metadata)));
    let already_terminating =
        observed.iter().filter(|pod| meta::is_deleting(&pod.metadata) && !pods::is_terminal(pod));

    let terminating_count = already_terminating.count().saturating_add(uids_to_delete.len());
    let active_count = remaining_pods().count();
    let ready_count = remaining_pods().filter(|pod| pods::is_ready(pod)).count();
    plan.status.terminating = Some(to_i32(terminating_count));
    plan.status.active = (active_count > 0).then_some(to_i32(active_count));
    plan.status.ready = Some(to_i32(ready_count));
}

/// Returns a failure outcome if the Job has failed. A Job fails when its pod failure policy says
/// so, or when it has exceeded one of its limits.
fn detect_job_failure(
    spec: &JobSpec,
    observed: &[Arc<Pod>],
    results: &SuccessAndFailureCounts,
    time_to_deadline: Option<Duration>,
) -> Option<JobOutcome> {
    if spec.pod_failure_policy.is_some() {
        let failed_pods = observed
            .iter()
            .filter(|pod| does_pod_outcome_affect_job(pod) && has_pod_failed(spec, pod));
        for pod in failed_pods {
            if let FailureAction::FailJob(message) = failure_action_for_pod(spec, pod) {
                return Some(JobOutcome::failure("PodFailurePolicy", &message));
            }
        }
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    if results.failed > limit || restarts_reach_backoff_limit(spec, observed, limit) {
        let message = "Job has reached the specified backoff limit";
        return Some(JobOutcome::failure("BackoffLimitExceeded", message));
    }
    if time_to_deadline.is_some_and(|remaining| remaining.is_zero()) {
        let message = "Job was active longer than specified deadline";
        return Some(JobOutcome::failure(reasons::DEADLINE_EXCEEDED, message));
    }
    let failed_index_count = results.failed_indexes.as_ref()?.count();
    if spec.max_failed_indexes.is_some_and(|limit| failed_index_count > limit) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Some(JobOutcome::failure("MaxFailedIndexesExceeded", message));
    }
    let finished_index_count = failed_index_count.saturating_add(results.succeeded);
    let have_all_indexes_finished = finished_index_count >= spec.completions.unwrap_or(0);
    if failed_index_count > 0 && have_all_indexes_finished {
        return Some(JobOutcome::failure("FailedIndexes", "Job has failed indexes"));
    }
    None
}

/// Returns whether the container restarts in the Job's unfinished pods have reached the back-off
/// `limit`. Restarts count only with the restart policy `OnFailure`.
fn restarts_reach_backoff_limit(spec: &JobSpec, observed: &[Arc<Pod>], limit: i32) -> bool {
    let policy = spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return false;
    }
    let unfinished_pods = observed.iter().filter(|pod| !pods::is_terminal(pod));
    let statuses = unfinished_pods.flat_map(|pod| &pod.status).flat_map(|status| {
        status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
    });
    let restarts: i64 = statuses.map(|container| i64::from(container.restart_count)).sum();
    restarts >= i64::from(limit.max(1))
}

/// Returns a success outcome if the Job has succeeded. A Job succeeds when it meets its success
/// policy, or when enough pods have succeeded.
fn detect_job_success(
    spec: &JobSpec,
    results: &SuccessAndFailureCounts,
    has_no_active_pods: bool,
) -> Option<JobOutcome> {
    let completions = spec.completions.unwrap_or(0);
    if let Some(message) = success_policy_match_message(
        spec.success_policy.as_ref(),
        completions,
        &results.completed_indexes,
    ) {
        return Some(JobOutcome::success("SuccessPolicy", &message));
    }
    let is_complete = match spec.completions {
        Some(completions) => results.succeeded >= completions,
        // A Job without `completions` processes a work queue. It is complete when one pod has
        // succeeded and no other pod is active.
        None => results.succeeded > 0 && has_no_active_pods,
    };
    let message = "Reached expected number of succeeded pods";
    is_complete.then(|| JobOutcome::success("CompletionsReached", message))
}

/// Plans which pods an unfinished Job creates and deletes. Its fields are the inputs of this
/// decision.
struct PodPlanner<'a> {
    spec: &'a JobSpec,
    observed: &'a [Arc<Pod>],
    results: &'a SuccessAndFailureCounts,
    /// The failed pods that need a replacement. The key is the completion index.
    awaiting_replacement: &'a BTreeMap<i32, Arc<Pod>>,
    /// The remaining back-off of the whole Job, or `None` if pods may be created now.
    job_back_off: Option<Duration>,
}

impl PodPlanner<'_> {
    /// Compares the number of `active` pods with the desired number, and adds the surplus pods or
    /// the missing pods to `plan`.
    fn plan_active_pods(&self, active: &[Arc<Pod>], now: Timestamp, plan: &mut JobPlan) {
        let parallelism = usize::try_from(self.spec.parallelism.unwrap_or(1)).unwrap_or(0);
        let desired = match self.spec.completions {
            Some(completions) => {
                let remaining_completions = completions.saturating_sub(self.results.succeeded);
                parallelism.min(usize::try_from(remaining_completions).unwrap_or(0))
            }
            // A Job without `completions` starts no more pods after its first success.
            None if self.results.succeeded > 0 => active.len(),
            None => parallelism,
        };
        plan.surplus = self.select_surplus_pods(active, desired);
        if !plan.surplus.is_empty() {
            return;
        }

        // If the Job's `podReplacementPolicy` is `Failed`, a terminating pod must not be replaced
        // until it has stopped. So count such pods as existing pods.
        let mut terminating: Vec<&Arc<Pod>> = Vec::new();
        if replaces_only_failed_pods(self.spec) {
            let is_terminating =
                |pod: &&Arc<Pod>| meta::is_deleting(&pod.metadata) && !pods::is_terminal(pod);
            terminating.extend(self.observed.iter().filter(is_terminating));
        }
        let existing = active.len().saturating_add(terminating.len());
        let missing_count = desired.saturating_sub(existing).min(MAX_PODS_PER_PASS);
        if missing_count == 0 {
            return;
        }

        // With `backoffLimitPerIndex`, each index has its own back-off instead of the Job's.
        let has_back_off_per_index = self.results.failed_indexes.is_some();
        if !has_back_off_per_index && let Some(wait) = self.job_back_off {
            plan.next_pass_in = Some(wait);
            return;
        }
        if !is_indexed(self.spec) {
            plan.create = vec![PlannedPod::default(); missing_count];
            return;
        }

        // Create pods for the lowest indexes that have no pod and no final result.
        let indexes_with_pod =
            active.iter().chain(terminating).filter_map(|pod| completion_index(pod));
        let mut taken_indexes = self.results.completed_indexes.with(indexes_with_pod);
        if let Some(failed_indexes) = &self.results.failed_indexes {
            taken_indexes = taken_indexes.union(failed_indexes);
        }
        let completions = self.spec.completions.unwrap_or(0);
        for index in taken_indexes.missing(completions).take(missing_count) {
            let failed_pod = self.awaiting_replacement.get(&index);
            let index_back_off = failed_pod.and_then(|pod| {
                let failed_at = accounting::pod_finished_at(pod)?;
                remaining_back_off(
                    failed_at,
                    accounting::count_earlier_failures_of_same_index(pod),
                    now,
                )
            });
            match index_back_off {
                Some(wait) => {
                    plan.next_pass_in =
                        Some(plan.next_pass_in.map_or(wait, |earlier| earlier.min(wait)))
                }
                None => plan.create.push(self.plan_indexed_pod(index, failed_pod)),
            }
        }
    }

    /// Plans the pod for `index`. If the new pod replaces `failed_pod`, it continues the failure
    /// counts of that pod.
    fn plan_indexed_pod(&self, index: i32, failed_pod: Option<&Arc<Pod>>) -> PlannedPod {
        let has_limit_per_index = self.results.failed_indexes.is_some();
        if !has_limit_per_index {
            return PlannedPod { index: Some(index), failures: None };
        }
        let Some(failed_pod) = failed_pod else {
            return PlannedPod { index: Some(index), failures: Some((0, 0)) };
        };
        let mut counted =
            accounting::count_in_annotation(failed_pod, super::INDEX_FAILURES_ANNOTATION);
        let mut ignored =
            accounting::count_in_annotation(failed_pod, super::INDEX_IGNORED_FAILURES_ANNOTATION);
        if failure_action_for_pod(self.spec, failed_pod) == FailureAction::Ignore {
            ignored = ignored.saturating_add(1);
        } else {
            counted = counted.saturating_add(1);
        }
        PlannedPod { index: Some(index), failures: Some((counted, ignored)) }
    }

    /// Selects the active pods to delete, so that at most `desired` pods remain.
    ///
    /// The function first selects the pods with an invalid index: one that is out of range or taken
    /// by another pod. Then it selects the pods that have made the least progress.
    fn select_surplus_pods(&self, active: &[Arc<Pod>], desired: usize) -> Vec<Arc<Pod>> {
        // Sort the pods so that the pods to keep come first. Prefer pods that have a node, then
        // running pods, and then ready pods.
        let mut sorted = active.to_vec();
        sorted.sort_by_key(|pod| {
            let is_bound = !pods::node_name(pod).is_empty();
            // A pod without the Job's tracking finalizer sorts last, so that it is deleted first.
            // The controller may already have chosen it for deletion, removed its finalizer, and
            // then failed to delete it.
            let progress = (
                has_tracking_finalizer(pod),
                is_bound,
                pods::phase(pod) == "Running",
                pods::is_ready(pod),
            );
            let created = pod.metadata.creation_timestamp.clone();
            (
                std::cmp::Reverse(progress),
                pods::ready_since(pod),
                pods::max_restart_counts(pod),
                created,
            )
        });

        // In an indexed Job, keep only the first pod of each valid index.
        let mut seen_indexes = std::collections::BTreeSet::new();
        let (mut candidates_to_keep, mut surplus): (Vec<_>, Vec<_>) =
            sorted.into_iter().partition(|pod| {
                !is_indexed(self.spec)
                    || (is_index_in_range(self.spec, pod)
                        && seen_indexes.insert(completion_index(pod)))
            });
        let keep_count = desired.min(candidates_to_keep.len());
        surplus.extend(candidates_to_keep.drain(keep_count..).rev());
        surplus.truncate(MAX_PODS_PER_PASS);
        surplus
    }
}

#[cfg(test)]
mod tests;
