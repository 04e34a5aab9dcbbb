//! Counts each finished pod of a Job exactly once, even if a client deletes the pod or this process
//! crashes at any moment. This module does no I/O.
//!
//! The tracking finalizer keeps a finished pod from being removed. The pod is then counted in three
//! steps:
//!
//! 1. The pod's UID is written to the Job's `status.uncountedTerminatedPods`.
//! 2. The finalizer is removed from the pod.
//! 3. When the pod has lost its finalizer or is gone, one status update removes the UID and
//!    increases the count.
//!
//! The successful pods of an indexed Job need no UID in the status, because the status lists their
//! indexes.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobSpec, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::indexes::Indexes;

use super::conditions::JobOutcome;
use super::policy::{FailureAction, failure_action_for_pod, has_pod_failed};
use super::{COMPLETION_INDEX_KEY, INDEX_FAILURES_ANNOTATION, TRACKING_FINALIZER, is_indexed};
use crate::framework::meta;
use crate::framework::pods;

/// The largest number of UIDs in `status.uncountedTerminatedPods`. With more UIDs, the status would
/// be larger than the rest of the Job.
const MAX_UNCOUNTED_UIDS: usize = 500;

/// The results of all pods of a Job, including the results that are not in the Job's status yet.
#[derive(Debug, Default)]
pub(super) struct SuccessAndFailureCounts {
    /// The number of pods that succeeded. In an indexed Job, this is the number of completed
    /// indexes.
    pub(super) succeeded: i32,
    /// The number of pods that failed, without the failures that the pod failure policy ignores.
    pub(super) failed: i32,
    /// The completion indexes that have succeeded.
    pub(super) completed_indexes: Indexes,
    /// The indexes that have failed for good and are not retried. This is `None` unless the Job has
    /// `backoffLimitPerIndex`.
    pub(super) failed_indexes: Option<Indexes>,
}

/// Removes a pod's UID from `status.uncountedTerminatedPods` if the pod is gone or has lost its
/// finalizer. Increases `status.succeeded` or `status.failed` for each removed UID.
pub(super) fn count_pods_whose_finalizer_is_gone(status: &mut JobStatus, observed: &[Arc<Pod>]) {
    let tracked_uids: HashSet<&str> = observed
        .iter()
        .filter(|pod| has_tracking_finalizer(pod))
        .map(|pod| meta::uid(&pod.metadata))
        .collect();
    let mut uncounted = status.uncounted_terminated_pods.take().unwrap_or_default();
    let move_to_count = |list: &mut Option<Vec<String>>, count: &mut Option<i32>| {
        let Some(uids) = list.as_mut() else { return };
        let length_before = uids.len();
        uids.retain(|uid| tracked_uids.contains(uid.as_str()));
        let removed = length_before.saturating_sub(uids.len());
        if removed > 0 {
            let increase = i32::try_from(removed).unwrap_or(i32::MAX);
            *count = Some(count.unwrap_or(0).saturating_add(increase));
        }
        list.take_if(|uids| uids.is_empty());
    };
    move_to_count(&mut uncounted.succeeded, &mut status.succeeded);
    move_to_count(&mut uncounted.failed, &mut status.failed);
    status.uncounted_terminated_pods = Some(uncounted);
}

/// Returns how many of the Job's pods have succeeded and how many have failed. The totals include
/// the counts in the Job's status, and the finished pods that the status does not count yet.
pub(super) fn count_succeeded_and_failed_pods(
    spec: &JobSpec,
    status: &JobStatus,
    observed: &[Arc<Pod>],
) -> SuccessAndFailureCounts {
    let uncounted = UncountedUids::from_status(status);
    let tracked_pods = || {
        observed.iter().filter(|pod| has_tracking_finalizer(pod) && is_index_in_range(spec, pod))
    };
    let counts_as_failed = |pod: &Pod| {
        has_pod_failed(spec, pod) && failure_action_for_pod(spec, pod) != FailureAction::Ignore
    };
    // The status may already list a terminating pod as failed, but the pod may still exit with
    // code 0. Such a pod does not also count as succeeded.
    let counts_as_succeeded = |pod: &Pod| {
        pods::phase(pod) == "Succeeded" && !uncounted.failed.contains(meta::uid(&pod.metadata))
    };

    // This closure counts either the succeeded or the failed pods that are not in the status's
    // totals yet. `listed_uids` are the pods that `uncountedTerminatedPods` already lists. The
    // closure adds each other pod if `has_outcome` is true for it.
    let count_pods = |listed_uids: &HashSet<&str>, has_outcome: &dyn Fn(&Pod) -> bool| {
        let unlisted_pods = tracked_pods()
            .filter(|pod| !listed_uids.contains(meta::uid(&pod.metadata)) && has_outcome(pod));
        i32::try_from(unlisted_pods.count().saturating_add(listed_uids.len())).unwrap_or(i32::MAX)
    };
    let new_failures = count_pods(&uncounted.failed, &counts_as_failed);
    let mut results = SuccessAndFailureCounts {
        failed: status.failed.unwrap_or(0).saturating_add(new_failures),
        ..SuccessAndFailureCounts::default()
    };
    if !is_indexed(spec) {
        let new_successes = count_pods(&uncounted.succeeded, &counts_as_succeeded);
        results.succeeded = status.succeeded.unwrap_or(0).saturating_add(new_successes);
        return results;
    }

    // An indexed Job counts its successes by index.
    let indexes_of_pods = |has_outcome: &dyn Fn(&Pod) -> bool| {
        let matching_pods = tracked_pods().filter(|pod| has_outcome(pod));
        matching_pods.filter_map(|pod| completion_index(pod)).collect::<Vec<_>>()
    };
    let completions = spec.completions.unwrap_or(0);
    let parse_indexes =
        |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or_default(), completions);

    // An index keeps its first result, because the API server rejects a status that lists an
    // index as both completed and failed.
    let already_failed = parse_indexes(&status.failed_indexes);
    let succeeded_indexes = indexes_of_pods(&counts_as_succeeded);
    let newly_completed =
        succeeded_indexes.into_iter().filter(|index| !already_failed.contains(*index));
    results.completed_indexes = parse_indexes(&status.completed_indexes).with(newly_completed);
    results.succeeded = results.completed_indexes.count();

    if let Some(limit) = spec.backoff_limit_per_index {
        let fails_its_index = |pod: &Pod| {
            if !has_pod_failed(spec, pod) {
                return false;
            }
            match failure_action_for_pod(spec, pod) {
                FailureAction::FailIndex => true,
                FailureAction::Ignore => false,
                FailureAction::Count | FailureAction::FailJob(_) => {
                    count_in_annotation(pod, INDEX_FAILURES_ANNOTATION) >= limit
                }
            }
        };
        let newly_failed = indexes_of_pods(&fails_its_index)
            .into_iter()
            .filter(|index| !results.completed_indexes.contains(*index));
        let failed_indexes = already_failed.with(newly_failed);
        results.failed_indexes = Some(failed_indexes);
    }
    results
}

/// Records the finished pods in the Job's `status`. Returns the pods whose tracking finalizer can
/// be removed. The result of such a pod is either already stored or does not count.
///
/// With `backoffLimitPerIndex`, a new pod copies its failure count from the failed pod that it
/// replaces. The failed pods in `awaiting_replacement` therefore keep their finalizer until their
/// count has been copied.
pub(super) fn record_finished_pods(
    spec: &JobSpec,
    status: &mut JobStatus,
    observed: &[Arc<Pod>],
    results: &SuccessAndFailureCounts,
    outcome: Option<&JobOutcome>,
    awaiting_replacement: &BTreeMap<i32, Arc<Pod>>,
) -> Vec<Arc<Pod>> {
    let completions = spec.completions.unwrap_or(0);
    let stored_text = status.completed_indexes.as_deref().unwrap_or_default();
    let stored_completed_indexes = Indexes::parse(stored_text, completions);
    let uids_awaiting_replacement: BTreeSet<&str> =
        awaiting_replacement.values().map(|pod| meta::uid(&pod.metadata)).collect();
    let listed = UncountedUids::from_status(status);
    let listed_count = listed.succeeded.len().saturating_add(listed.failed.len());

    // The status must store a finished pod's UID before the pod loses its finalizer. Otherwise, the
    // pod could disappear uncounted. So add the UID if it is still missing. If it is already
    // stored, plan to remove the finalizer.
    let mut pods_to_untrack = Vec::new();
    let mut new_succeeded_uids = Vec::new();
    let mut new_failed_uids = Vec::new();
    for pod in observed.iter().filter(|pod| has_tracking_finalizer(pod)) {
        let uid = meta::uid(&pod.metadata);
        let has_succeeded = pods::phase(pod) == "Succeeded";
        let has_failed = has_pod_failed(spec, pod);
        let is_ready_to_count =
            has_succeeded || (has_failed && !uids_awaiting_replacement.contains(uid));
        if !is_ready_to_count && outcome.is_none() {
            continue;
        }
        // When a Job fails, its remaining pods count as failed too.
        let counts_as_failed = has_failed || outcome.is_some_and(|outcome| !outcome.is_success);
        let is_listed = listed.failed.contains(uid) || listed.succeeded.contains(uid);
        let needs_counting = !is_listed && is_index_in_range(spec, pod);
        let is_counted_by_index = has_succeeded && is_indexed(spec);
        let is_newly_completed = |index| {
            results.completed_indexes.contains(index) && !stored_completed_indexes.contains(index)
        };
        if needs_counting
            && is_counted_by_index
            && completion_index(pod).is_some_and(is_newly_completed)
        {
            // This pod's completion index is not stored in `status.completedIndexes` yet, and is
            // written now. Keep the pod's finalizer until the Job is reconciled again.
            continue;
        }

        let is_counted_by_uid = needs_counting && !is_counted_by_index;
        if is_counted_by_uid && has_succeeded {
            new_succeeded_uids.push(uid.to_owned());
        } else if is_counted_by_uid
            && counts_as_failed
            && failure_action_for_pod(spec, pod) != FailureAction::Ignore
        {
            new_failed_uids.push(uid.to_owned());
        } else {
            pods_to_untrack.push(Arc::clone(pod));
        }
    }

    // Add as many new UIDs as fit into the status. A later pass adds the other UIDs.
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    let mut free_entries = MAX_UNCOUNTED_UIDS.saturating_sub(listed_count);
    let additions =
        [(&mut uncounted.succeeded, new_succeeded_uids), (&mut uncounted.failed, new_failed_uids)];
    for (list, mut new_uids) in additions {
        new_uids.truncate(free_entries);
        free_entries = free_entries.saturating_sub(new_uids.len());
        if !new_uids.is_empty() {
            list.get_or_insert_default().extend(new_uids);
        }
    }

    if is_indexed(spec) {
        let text = results.completed_indexes.to_string();
        status.completed_indexes = (!text.is_empty()).then_some(text);
        status.succeeded = Some(results.succeeded).filter(|count| *count > 0);
        status.failed_indexes = results.failed_indexes.as_ref().map(ToString::to_string);
    }
    pods_to_untrack
}

/// Returns the newest failed pod of each index that needs a replacement. The result is empty unless
/// the Job has `backoffLimitPerIndex`.
///
/// Such a pod is kept until its replacement exists, because the replacement continues the pod's
/// failure count.
pub(super) fn failed_pods_awaiting_replacement(
    spec: &JobSpec,
    observed: &[Arc<Pod>],
    results: &SuccessAndFailureCounts,
) -> BTreeMap<i32, Arc<Pod>> {
    let Some(failed_indexes) = &results.failed_indexes else { return BTreeMap::new() };
    let active_indexes: HashSet<i32> = observed
        .iter()
        .filter(|pod| pods::is_active(pod))
        .filter_map(|pod| completion_index(pod))
        .collect();
    let mut newest: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
    for pod in observed {
        let is_tracked_failure = has_tracking_finalizer(pod)
            && is_index_in_range(spec, pod)
            && has_pod_failed(spec, pod);
        let Some(index) = completion_index(pod) else { continue };
        let needs_new_pod = !results.completed_indexes.contains(index)
            && !failed_indexes.contains(index)
            && !active_indexes.contains(&index);
        if !is_tracked_failure || !needs_new_pod {
            continue;
        }
        // Find the newest failed pod of this completion index. Each replacement pod records one
        // more earlier failure than its predecessor, so the highest count marks the newest pod. If
        // the counts are equal, take the pod that finished later.
        let recency = |pod: &Pod| (count_earlier_failures_of_same_index(pod), pod_finished_at(pod));
        if newest.get(&index).is_none_or(|other| recency(other) <= recency(pod)) {
            newest.insert(index, Arc::clone(pod));
        }
    }
    newest
}

/// The UIDs in a Job's `status.uncountedTerminatedPods`, as sets for fast lookups.
struct UncountedUids<'a> {
    succeeded: HashSet<&'a str>,
    failed: HashSet<&'a str>,
}

impl<'a> UncountedUids<'a> {
    fn from_status(status: &'a JobStatus) -> Self {
        static EMPTY: UncountedTerminatedPods =
            UncountedTerminatedPods { failed: None, succeeded: None };
        let uncounted = status.uncounted_terminated_pods.as_ref().unwrap_or(&EMPTY);
        let to_set =
            |list: &'a Option<Vec<String>>| list.iter().flatten().map(String::as_str).collect();
        Self { succeeded: to_set(&uncounted.succeeded), failed: to_set(&uncounted.failed) }
    }
}

/// Returns whether `status.uncountedTerminatedPods` is empty. That field lists the finished pods
/// that still have to be added to `status.succeeded` or `status.failed`.
pub(super) fn are_all_pods_counted(status: &JobStatus) -> bool {
    let uncounted = UncountedUids::from_status(status);
    uncounted.succeeded.is_empty() && uncounted.failed.is_empty()
}

/// Returns whether the pod has the tracking finalizer, which keeps the pod until the Job has
/// counted it.
pub(super) fn has_tracking_finalizer(pod: &Pod) -> bool {
    meta::has_finalizer(&pod.metadata, TRACKING_FINALIZER)
}

/// Returns whether the pod's success or failure affects the Job.
///
/// A pod does not affect the Job if the controller deleted it as a surplus pod. Such a pod is
/// terminating and no longer has the tracking finalizer.
pub(super) fn does_pod_outcome_affect_job(pod: &Pod) -> bool {
    has_tracking_finalizer(pod) || !meta::is_deleting(&pod.metadata)
}

/// Returns whether the pod's index is below the Job's current `completions`. This is always true if
/// the Job is not indexed.
pub(super) fn is_index_in_range(spec: &JobSpec, pod: &Pod) -> bool {
    if !is_indexed(spec) {
        return true;
    }
    let completions = spec.completions.unwrap_or(0);
    completion_index(pod).is_some_and(|index| index < completions)
}

/// Returns the completion index in the pod's annotation, or `None` if the annotation is missing or
/// invalid.
pub(super) fn completion_index(pod: &Pod) -> Option<i32> {
    meta::annotation(&pod.metadata, COMPLETION_INDEX_KEY)?.parse().ok().filter(|index| *index >= 0)
}

/// Returns the count in an annotation of the pod, or 0 if the annotation is missing or invalid.
pub(super) fn count_in_annotation(pod: &Pod, annotation: &str) -> i32 {
    let number = meta::annotation(&pod.metadata, annotation).and_then(|text| text.parse().ok());
    number.filter(|number| *number >= 0).unwrap_or(0)
}

/// In an indexed Job, a failed pod is replaced by a new pod with the same completion index. Returns
/// how many pods with this pod's index have failed before it. Failures that the pod failure policy
/// ignored are included.
pub(super) fn count_earlier_failures_of_same_index(pod: &Pod) -> i32 {
    let counted = count_in_annotation(pod, INDEX_FAILURES_ANNOTATION);
    let ignored = count_in_annotation(pod, super::INDEX_IGNORED_FAILURES_ANNOTATION);
    counted.saturating_add(ignored)
}

/// Returns the time when the pod's last container exited. If that time is unknown, returns the time
/// when the pod became unready. The next fallback is the time of its deletion request, and the last
/// is its creation time.
pub(super) fn pod_finished_at(pod: &Pod) -> Option<jiff::Timestamp> {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    // This is `None` if any container has not exited.
    let exit_times: Option<Vec<_>> = statuses
        .chain(pods::sidecar_statuses(pod))
        .map(|container| container.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref())
        .collect();
    if let Some(last_exit) = exit_times.and_then(|times| times.into_iter().max()) {
        return Some(last_exit.0);
    }
    if let Some(ready) = pods::condition(pod, "Ready")
        && ready.status == "False"
        && let Some(unready_since) = &ready.last_transition_time
    {
        return Some(unready_since.0);
    }
    if let Some(deadline) = &pod.metadata.deletion_timestamp {
        // The deletion timestamp is the end of the grace period, not the time of the request.
        let grace_period = meta::seconds(pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
        return Some(deadline.0.checked_sub(grace_period).unwrap_or(deadline.0));
    }
    pod.metadata.creation_timestamp.as_ref().map(|time| time.0)
}
