//! Accounting of a Job: counts each ended pod exactly once, even if a client deletes
//! it or this process dies at any moment. Pure.
//!
//! A finalizer keeps an ended pod. Its uid first goes into the status
//! (`uncountedTerminatedPods`). Once that is written, the finalizer is removed; once
//! the pod is gone, the count replaces the uid. The successes of an indexed job need
//! no uid: their indexes are in the status.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobSpec, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::indexes::Indexes;

use super::conditions::Ending;
use super::policy::{Failure, has_failed, judge};
use super::{INDEX, INDEX_FAILURES, TRACKING, is_indexed};
use crate::framework::meta;
use crate::framework::pods;

/// Largest number of uids in the status: more would make it larger than the job.
const UNCOUNTED_LIMIT: usize = 500;

/// Results of a job's pods, written to the status or not.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Pods, or indexes, that succeeded.
    pub(super) succeeded: i32,
    /// Pods that failed and count.
    pub(super) failed: i32,
    /// Indexes that succeeded.
    pub(super) completed: Indexes,
    /// Indexes that are not retried, if the job limits failures per index.
    pub(super) failed_indexes: Option<Indexes>,
}

/// Replaces uids in the status whose pods are gone by counts.
pub(super) fn settle(status: &mut JobStatus, observed: &[Arc<Pod>]) {
    let held: HashSet<&str> = (observed.iter())
        .filter(|pod| is_tracked(pod))
        .map(|pod| meta::uid(&pod.metadata))
        .collect();
    let mut uncounted = status.uncounted_terminated_pods.take().unwrap_or_default();
    let settle = |list: &mut Option<Vec<String>>, count: &mut Option<i32>| {
        let before = list.as_ref().map_or(0, Vec::len);
        list.iter_mut().for_each(|uids| uids.retain(|uid| held.contains(uid.as_str())));
        let counted = before.saturating_sub(list.as_ref().map_or(0, Vec::len));
        if counted > 0 {
            let more = i32::try_from(counted).unwrap_or(i32::MAX);
            *count = Some(count.unwrap_or(0).saturating_add(more));
        }
        list.take_if(|uids| uids.is_empty());
    };
    settle(&mut uncounted.succeeded, &mut status.succeeded);
    settle(&mut uncounted.failed, &mut status.failed);
    status.uncounted_terminated_pods = Some(uncounted);
}

/// Adds up the status and the pods that it does not contain yet.
pub(super) fn tally(spec: &JobSpec, status: &JobStatus, observed: &[Arc<Pod>]) -> Tally {
    let written = Written::of(status);
    let new = |known: &HashSet<&str>, counts: &dyn Fn(&Pod) -> bool| {
        let pods = observed.iter().filter(|pod| is_tracked(pod) && is_in_range(spec, pod));
        let new = pods.filter(|pod| !known.contains(meta::uid(&pod.metadata)) && counts(pod));
        i32::try_from(new.count().saturating_add(known.len())).unwrap_or(i32::MAX)
    };
    let counts = |pod: &Pod| has_failed(spec, pod) && judge(spec, pod) != Failure::Ignored;
    // A deleted pod that is written as failed may still exit with 0.
    let succeeds = |pod: &Pod| {
        pods::phase(pod) == "Succeeded" && !written.failed.contains(meta::uid(&pod.metadata))
    };
    let mut tally = Tally {
        failed: status.failed.unwrap_or(0).saturating_add(new(&written.failed, &counts)),
        ..Tally::default()
    };
    if !is_indexed(spec) {
        let new = new(&written.succeeded, &succeeds);
        tally.succeeded = status.succeeded.unwrap_or(0).saturating_add(new);
        return tally;
    }
    let indexes = |counts: &dyn Fn(&Pod) -> bool| {
        let pods = observed.iter().filter(|pod| is_tracked(pod) && is_in_range(spec, pod));
        pods.filter(|pod| counts(pod)).filter_map(|pod| index_of(pod)).collect::<Vec<_>>()
    };
    let completions = spec.completions.unwrap_or(0);
    let read =
        |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or_default(), completions);
    // An index keeps its first result: the server refuses a status with both.
    let failed = read(&status.failed_indexes);
    let done = indexes(&succeeds).into_iter().filter(|index| !failed.contains(*index));
    tally.completed = read(&status.completed_indexes).with(done);
    tally.succeeded = tally.completed.count();
    tally.failed_indexes = spec.backoff_limit_per_index.map(|limit| {
        let given_up = |pod: &Pod| {
            has_failed(spec, pod)
                && match judge(spec, pod) {
                    Failure::EndsIndex => true,
                    Failure::Ignored => false,
                    Failure::Counts | Failure::EndsJob(_) => number(pod, INDEX_FAILURES) >= limit,
                }
        };
        failed
            .with(indexes(&given_up).into_iter().filter(|index| !tally.completed.contains(*index)))
    });
    tally
}

/// Adds ended pods to the status, and returns those whose finalizer can be removed
/// because their result is written. Failed pods in `kept` stay, since their
/// replacement takes over their count of failures.
pub(super) fn enter(
    spec: &JobSpec,
    status: &mut JobStatus,
    observed: &[Arc<Pod>],
    tally: &Tally,
    ending: Option<&Ending>,
    kept: &BTreeMap<i32, Arc<Pod>>,
) -> Vec<Arc<Pod>> {
    let completions = spec.completions.unwrap_or(0);
    let text = status.completed_indexes.as_deref().unwrap_or_default();
    let done = Indexes::parse(text, completions);
    let kept: BTreeSet<&str> = kept.values().map(|pod| meta::uid(&pod.metadata)).collect();
    let mut let_go = Vec::new();
    let mut succeeded = Vec::new();
    let mut failed = Vec::new();
    let written = Written::of(status);
    let known = written.succeeded.len().saturating_add(written.failed.len());
    for pod in observed.iter().filter(|pod| is_tracked(pod)) {
        let uid = meta::uid(&pod.metadata);
        let succeeds = pods::phase(pod) == "Succeeded";
        let fails = has_failed(spec, pod);
        let ended = succeeds || (fails && !kept.contains(uid));
        if !ended && ending.is_none() {
            continue;
        }
        // When a job fails, its remaining pods count as failed, too.
        let fails = fails || ending.is_some_and(|ending| !ending.succeeds);
        let is_known = written.failed.contains(uid) || written.succeeded.contains(uid);
        let by_index = succeeds && is_indexed(spec);
        let counts = !is_known && is_in_range(spec, pod);
        let is_new = |index| tally.completed.contains(index) && !done.contains(index);
        if counts && by_index && index_of(pod).is_some_and(is_new) {
            // This pass writes its index, the next one removes the finalizer.
            continue;
        }
        let list = if !counts || by_index {
            None
        } else if succeeds {
            Some(&mut succeeded)
        } else {
            Some(&mut failed).filter(|_| fails && judge(spec, pod) != Failure::Ignored)
        };
        match list {
            None => let_go.push(Arc::clone(pod)),
            Some(list) => list.push(uid.to_owned()),
        }
    }
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    let mut room = UNCOUNTED_LIMIT.saturating_sub(known);
    for (list, new) in [(&mut uncounted.succeeded, succeeded), (&mut uncounted.failed, failed)] {
        let new: Vec<String> = new.into_iter().take(room).collect();
        room = room.saturating_sub(new.len());
        if !new.is_empty() {
            list.get_or_insert_default().extend(new);
        }
    }
    if is_indexed(spec) {
        let text = tally.completed.to_string();
        status.completed_indexes = (!text.is_empty()).then_some(text);
        status.succeeded = Some(tally.succeeded).filter(|count| *count > 0);
        status.failed_indexes = tally.failed_indexes.as_ref().map(ToString::to_string);
    }
    let_go
}

/// The newest failed pod of each index that needs a replacement. It stays until the
/// replacement exists, which continues its count of failures.
pub(super) fn to_replace(
    spec: &JobSpec,
    observed: &[Arc<Pod>],
    tally: &Tally,
) -> BTreeMap<i32, Arc<Pod>> {
    let Some(given_up) = &tally.failed_indexes else { return BTreeMap::new() };
    let active: HashSet<i32> = observed
        .iter()
        .filter(|pod| pods::is_active(pod))
        .filter_map(|pod| index_of(pod))
        .collect();
    let mut newest: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
    for pod in observed {
        let open = |index: &i32| {
            !tally.completed.contains(*index)
                && !given_up.contains(*index)
                && !active.contains(index)
        };
        let failed = is_tracked(pod) && is_in_range(spec, pod) && has_failed(spec, pod);
        let Some(index) = index_of(pod).filter(|index| failed && open(index)) else { continue };
        let age = |pod: &Pod| (failures(pod), ended_at(pod));
        if newest.get(&index).is_none_or(|known| age(known) <= age(pod)) {
            newest.insert(index, Arc::clone(pod));
        }
    }
    newest
}

/// The uids in the status.
struct Written<'a> {
    succeeded: HashSet<&'a str>,
    failed: HashSet<&'a str>,
}

impl<'a> Written<'a> {
    fn of(status: &'a JobStatus) -> Self {
        static NONE: UncountedTerminatedPods =
            UncountedTerminatedPods { failed: None, succeeded: None };
        let uncounted = status.uncounted_terminated_pods.as_ref().unwrap_or(&NONE);
        let set =
            |list: &'a Option<Vec<String>>| list.iter().flatten().map(String::as_str).collect();
        Self { succeeded: set(&uncounted.succeeded), failed: set(&uncounted.failed) }
    }
}

/// Whether the counts contain every ended pod.
pub(super) fn is_complete(status: &JobStatus) -> bool {
    let written = Written::of(status);
    written.succeeded.is_empty() && written.failed.is_empty()
}

/// Whether the pod has the tracking finalizer.
pub(super) fn is_tracked(pod: &Pod) -> bool {
    meta::has_finalizer(&pod.metadata, TRACKING)
}

/// Whether the pod's end is a result. Surplus pods lose their finalizer and are then deleted.
pub(super) fn has_result(pod: &Pod) -> bool {
    is_tracked(pod) || !meta::is_deleting(&pod.metadata)
}

/// Whether the pod's index is within the job's current `completions`.
pub(super) fn is_in_range(spec: &JobSpec, pod: &Pod) -> bool {
    !is_indexed(spec) || index_of(pod).is_some_and(|index| index < spec.completions.unwrap_or(0))
}

/// The pod's completion index.
pub(super) fn index_of(pod: &Pod) -> Option<i32> {
    meta::annotation(&pod.metadata, INDEX)?.parse().ok().filter(|index| *index >= 0)
}

/// The number in an annotation of the pod, 0 if there is none.
pub(super) fn number(pod: &Pod, annotation: &str) -> i32 {
    let number = meta::annotation(&pod.metadata, annotation).and_then(|text| text.parse().ok());
    number.filter(|number| *number >= 0).unwrap_or(0)
}

/// Earlier failures of the pod's index, counted or ignored.
pub(super) fn failures(pod: &Pod) -> i32 {
    number(pod, INDEX_FAILURES).saturating_add(number(pod, super::INDEX_IGNORED_FAILURES))
}

/// Time at which the pod's last container ended; otherwise when the pod became
/// unready, was deleted or was created.
pub(super) fn ended_at(pod: &Pod) -> Option<jiff::Timestamp> {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let ends = statuses
        .chain(pods::sidecar_statuses(pod))
        .map(|container| container.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
    let ready = pods::condition(pod, "Ready").filter(|ready| ready.status == "False");
    let unready = ready.and_then(|ready| ready.last_transition_time.as_ref());
    let asked = pod.metadata.deletion_timestamp.as_ref().map(|deadline| {
        let grace = meta::seconds(pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
        deadline.0.checked_sub(grace).unwrap_or(deadline.0)
    });
    ends.collect::<Option<Vec<_>>>()
        .and_then(|ends| ends.into_iter().max())
        .or(unready)
        .map(|time| time.0)
        .or(asked)
        .or_else(|| pod.metadata.creation_timestamp.as_ref().map(|time| time.0))
}
