//! Plans the next step of a Job. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::job;
use skiff_api::reasons;

use super::accounting::{self, Tally, has_result, index_of, is_in_range, is_tracked};
use super::conditions::{self, Ending};
use super::is_indexed;
use super::policy::{Failure, has_failed, is_enough, judge, replaces_only_failed};
use super::retry::{Retries, rest_after};
use crate::framework::meta;
use crate::framework::pods;
use crate::workloads::pod_control::BURST;

/// The writes of one pass. Each list is limited to what one pass may do; later
/// passes do the rest.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    /// The status to write before anything else.
    pub(crate) status: JobStatus,
    /// Pods whose finalizer is removed: the status contains them.
    pub(crate) untrack: Vec<Arc<Pod>>,
    /// Surplus pods, deleted without being counted.
    pub(crate) surplus: Vec<Arc<Pod>>,
    /// Pods to delete because the job ends.
    pub(crate) delete: Vec<Arc<Pod>>,
    pub(crate) create: Vec<NewPod>,
    /// Time until the next pass if nothing changes.
    pub(crate) next: Option<Duration>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NewPod {
    /// Its completion index, if the job is indexed.
    pub(crate) index: Option<i32>,
    /// Failures of this index so far, counted and ignored, if the job limits them.
    pub(crate) failures: Option<(i32, i32)>,
}

/// Time until a finished job is deleted; `None` if it stays.
pub(crate) fn expires_in(job: &Job, now: Timestamp) -> Option<Duration> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let ended = job::end_of(job)?.last_transition_time.as_ref()?;
    Some(skiff_clock::elapsed(now, skiff_clock::later(ended.0, meta::seconds(ttl))))
}

/// Compares the job with the pods it owns.
pub(crate) fn plan(
    job: &Job,
    observed: &[Arc<Pod>],
    retries: &mut Retries,
    now: Timestamp,
) -> Plan {
    let none = JobSpec::default();
    let spec = job.spec.as_ref().unwrap_or(&none);
    let mut plan = Plan { status: job.status.clone().unwrap_or_default(), ..Plan::default() };
    let mut active: Vec<Arc<Pod>> =
        observed.iter().filter(|pod| pods::is_active(pod)).cloned().collect();
    if job::end(&plan.status).is_some() {
        // Pods that outlived the end of the job.
        plan.untrack = observed.iter().filter(|pod| is_tracked(pod)).take(BURST).cloned().collect();
        active.truncate(BURST);
        plan.delete = active;
        return plan;
    }
    accounting::settle(&mut plan.status, observed);
    let tally = accounting::tally(spec, &plan.status, observed);
    let rest = retries.observe(spec, observed, now);
    let suspended = spec.suspend == Some(true);
    if !suspended {
        plan.status.start_time.get_or_insert_with(|| meta::time(now));
    }
    let started = plan.status.start_time.as_ref().filter(|_| !suspended).map(|time| time.0);
    let deadline = started.zip(spec.active_deadline_seconds).map(|(start, limit)| {
        // The next pass sees a deadline that has just passed.
        skiff_clock::elapsed(now, skiff_clock::later(start, meta::seconds(limit)))
    });
    let ending = Ending::reported(&plan.status)
        .or_else(|| failure(spec, observed, &tally, deadline))
        .or_else(|| success(spec, &tally, active.is_empty()));
    let to_replace = accounting::to_replace(spec, observed, &tally);
    plan.untrack =
        accounting::enter(spec, &mut plan.status, observed, &tally, ending.as_ref(), &to_replace);
    plan.untrack.truncate(BURST);
    match &ending {
        Some(_) => plan.delete = active.iter().take(BURST).cloned().collect(),
        None => {
            conditions::suspend(&mut plan.status, suspended, now);
            if suspended {
                plan.surplus = active.iter().take(BURST).cloned().collect();
            } else {
                let pods = Pods { spec, observed, tally: &tally, to_replace: &to_replace, rest };
                pods.plan(&active, now, &mut plan);
            }
        }
    }
    count_living(&mut plan, observed, &active);
    if let Some(ending) = &ending {
        let deleting = plan.status.terminating.unwrap_or(0) > 0;
        let counted = accounting::is_complete(&plan.status);
        let left = deleting
            || plan.status.active.is_some()
            || !counted
            || observed.iter().any(|pod| is_tracked(pod));
        ending.report(&mut plan.status, left, now);
    } else if let Some(rest) = deadline {
        let rest = rest.max(Duration::from_secs(1));
        plan.next = Some(plan.next.map_or(rest, |known| known.min(rest)));
    }
    plan
}

/// Writes the number of live pods after the plan is applied.
fn count_living(plan: &mut Plan, observed: &[Arc<Pod>], active: &[Arc<Pod>]) {
    let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    let deleting: std::collections::HashSet<&str> =
        (plan.delete.iter().chain(&plan.surplus)).map(|pod| meta::uid(&pod.metadata)).collect();
    let staying = || active.iter().filter(|pod| !deleting.contains(meta::uid(&pod.metadata)));
    let ended =
        observed.iter().filter(|pod| meta::is_deleting(&pod.metadata) && !pods::is_terminal(pod));
    plan.status.terminating = Some(number(ended.count().saturating_add(deleting.len())));
    plan.status.active = Some(number(staying().count())).filter(|count| *count != 0);
    plan.status.ready = Some(number(staying().filter(|pod| pods::is_ready(pod)).count()));
}

/// The failure of the job, if it has exceeded one of its limits.
fn failure(
    spec: &JobSpec,
    observed: &[Arc<Pod>],
    tally: &Tally,
    deadline: Option<Duration>,
) -> Option<Ending> {
    let failed = || observed.iter().filter(|pod| has_result(pod) && has_failed(spec, pod));
    let by_policy = spec.pod_failure_policy.as_ref().and_then(|_| {
        failed().find_map(|pod| match judge(spec, pod) {
            Failure::EndsJob(message) => Some(message),
            Failure::Counts | Failure::Ignored | Failure::EndsIndex => None,
        })
    });
    if let Some(message) = by_policy {
        return Some(Ending::failure("PodFailurePolicy", &message));
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    if tally.failed > limit || restarts_exceed(spec, observed, limit) {
        let message = "Job has reached the specified backoff limit";
        return Some(Ending::failure("BackoffLimitExceeded", message));
    }
    if deadline.is_some_and(|rest| rest.is_zero()) {
        let message = "Job was active longer than specified deadline";
        return Some(Ending::failure(reasons::DEADLINE_EXCEEDED, message));
    }
    let given_up = tally.failed_indexes.as_ref()?.count();
    if spec.max_failed_indexes.is_some_and(|limit| given_up > limit) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Some(Ending::failure("MaxFailedIndexesExceeded", message));
    }
    let over = given_up.saturating_add(tally.succeeded) >= spec.completions.unwrap_or(0);
    (given_up > 0 && over).then(|| Ending::failure("FailedIndexes", "Job has failed indexes"))
}

/// Whether the restarts of containers within their pods exceed the limit for failed
/// pods.
fn restarts_exceed(spec: &JobSpec, observed: &[Arc<Pod>], limit: i32) -> bool {
    let policy = spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return false;
    }
    let living = observed.iter().filter(|pod| !pods::is_terminal(pod));
    let statuses = living.flat_map(|pod| &pod.status).flat_map(|status| {
        status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
    });
    let restarts: i64 = statuses.map(|container| i64::from(container.restart_count)).sum();
    restarts >= i64::from(limit.max(1))
}

/// The success of the job, if it is complete. `idle` says that no pod is active.
fn success(spec: &JobSpec, tally: &Tally, idle: bool) -> Option<Ending> {
    let completions = spec.completions.unwrap_or(0);
    if let Some(message) = is_enough(spec.success_policy.as_ref(), completions, &tally.completed) {
        return Some(Ending::success("SuccessPolicy", &message));
    }
    let complete = match spec.completions {
        Some(completions) => tally.succeeded >= completions,
        // A work queue: complete when one pod has succeeded and the others have ended.
        None => tally.succeeded > 0 && idle,
    };
    let message = "Reached expected number of succeeded pods";
    complete.then(|| Ending::success("CompletionsReached", message))
}

/// Input to the number of pods of an unfinished job.
struct Pods<'a> {
    spec: &'a JobSpec,
    observed: &'a [Arc<Pod>],
    tally: &'a Tally,
    /// Failed pods that need a replacement, by index.
    to_replace: &'a BTreeMap<i32, Arc<Pod>>,
    /// Remaining back-off of the whole job.
    rest: Option<Duration>,
}

impl Pods<'_> {
    fn plan(&self, active: &[Arc<Pod>], now: Timestamp, plan: &mut Plan) {
        let parallelism = usize::try_from(self.spec.parallelism.unwrap_or(1)).unwrap_or(0);
        let wanted = match self.spec.completions {
            Some(completions) => {
                let rest = completions.saturating_sub(self.tally.succeeded);
                parallelism.min(usize::try_from(rest).unwrap_or(0))
            }
            None if self.tally.succeeded > 0 => active.len(),
            None => parallelism,
        };
        plan.surplus = self.surplus(active, wanted);
        if !plan.surplus.is_empty() {
            return;
        }
        let deleting: Vec<&Arc<Pod>> = (self.observed.iter())
            .filter(|_| replaces_only_failed(self.spec))
            .filter(|pod| meta::is_deleting(&pod.metadata) && !pods::is_terminal(pod))
            .collect();
        let missing = wanted.saturating_sub(active.len()).saturating_sub(deleting.len()).min(BURST);
        if missing == 0 {
            return;
        }
        if self.tally.failed_indexes.is_none()
            && let Some(wait) = self.rest
        {
            plan.next = Some(wait);
            return;
        }
        if !is_indexed(self.spec) {
            plan.create = vec![NewPod::default(); missing];
            return;
        }
        let taken = active.iter().chain(deleting).filter_map(|pod| index_of(pod));
        let mut taken = self.tally.completed.with(taken);
        if let Some(given_up) = &self.tally.failed_indexes {
            taken = taken.union(given_up);
        }
        for index in taken.missing(self.spec.completions.unwrap_or(0)).take(missing) {
            let before = self.to_replace.get(&index);
            let rest = before.and_then(|pod| {
                rest_after(accounting::ended_at(pod)?, accounting::failures(pod), now)
            });
            match rest {
                Some(wait) => plan.next = Some(plan.next.map_or(wait, |known| known.min(wait))),
                None => plan.create.push(self.new_pod(index, before)),
            }
        }
    }

    fn new_pod(&self, index: i32, before: Option<&Arc<Pod>>) -> NewPod {
        let failures = self.tally.failed_indexes.as_ref().map(|_| {
            let Some(before) = before else { return (0, 0) };
            let ignored = judge(self.spec, before) == Failure::Ignored;
            let more = |annotation, one: bool| {
                accounting::number(before, annotation).saturating_add(i32::from(one))
            };
            (more(super::INDEX_FAILURES, !ignored), more(super::INDEX_IGNORED_FAILURES, ignored))
        });
        NewPod { index: Some(index), failures }
    }

    /// The pods beyond `wanted`: first those whose index is out of range or taken by
    /// another pod, then those that have made the least progress.
    fn surplus(&self, active: &[Arc<Pod>], wanted: usize) -> Vec<Arc<Pod>> {
        let mut sorted = active.to_vec();
        sorted.sort_by_key(|pod| {
            let is_bound = !pods::node_name(pod).is_empty();
            // An earlier pass may have released a pod and failed to delete it.
            let state =
                (is_tracked(pod), is_bound, pods::phase(pod) == "Running", pods::is_ready(pod));
            let created = pod.metadata.creation_timestamp.clone();
            (std::cmp::Reverse(state), pods::ready_since(pod), pods::restarts(pod), created)
        });
        let mut parts = std::collections::BTreeSet::new();
        let (mut kept, mut surplus): (Vec<_>, Vec<_>) = sorted.into_iter().partition(|pod| {
            !is_indexed(self.spec) || (is_in_range(self.spec, pod) && parts.insert(index_of(pod)))
        });
        surplus.extend(kept.drain(wanted.min(kept.len())..).rev());
        surplus.truncate(BURST);
        surplus
    }
}

#[cfg(test)]
mod tests;
