//! Validates changes to a Job's status. Clients rely on these rules, no matter which controller
//! manages the Job (see `spec.managedBy`).
//!
//! A change of the spec can make the stored status invalid. For example, after `completions` is
//! lowered, `completedIndexes` can contain an index that is too high. This must not block the
//! controller's later updates of the status. So a rule is checked only if an update changes one of
//! that rule's status fields.

use std::collections::HashSet;

use k8s_openapi::api::batch::v1::{Job, JobStatus};
use serde_json::Value;

use crate::conditions;
use crate::field::{Errors, Path, json, list, or_default, text};
use crate::indexes::{self, Indexes};

/// Validates an update of a Job's status.
pub(super) fn validate_status_update(errors: &mut Errors, job: &Job, old_job: &Job) {
    let path = Path::root("status");
    let new = &*or_default(&job.status);
    let old = &*or_default(&old_job.status);
    errors.counts(
        &path,
        &[
            ("active", new.active),
            ("succeeded", new.succeeded),
            ("failed", new.failed),
            ("ready", new.ready),
            ("terminating", new.terminating),
        ],
    );
    validate_uncounted_pods(errors, new, &path.child("uncountedTerminatedPods"));
    validate_condition_changes(errors, new, old, &path.child("conditions"));
    validate_start_and_completion_time(errors, job, new, old, &path);
    if is_finished(new) {
        let count = |count: Option<i32>| count.unwrap_or_default();
        let becomes_finished = !is_finished(old);
        for (field, new, old) in
            [("active", new.active, old.active), ("terminating", new.terminating, old.terminating)]
        {
            if count(new) > 0 && (becomes_finished || new != old) {
                let detail = format!("{field}>0 is invalid for finished job");
                errors.invalid(&path.child(field), count(new), detail);
            }
        }
        let pods = &new.uncounted_terminated_pods;
        let has_uncounted_pods = pods.as_ref().is_some_and(|pods| {
            !list(&pods.failed).is_empty() || !list(&pods.succeeded).is_empty()
        });
        if has_uncounted_pods && (becomes_finished || *pods != old.uncounted_terminated_pods) {
            let detail = "uncountedTerminatedPods needs to be empty for finished job";
            errors.invalid(&path.child("uncountedTerminatedPods"), json(pods), detail);
        }
    }
    validate_pod_counters(errors, job, new, old, &path);
    validate_index_lists(errors, job, new, old, &path);
}

fn is_condition_true(status: &JobStatus, type_: &str) -> bool {
    conditions::is_true(list(&status.conditions), type_)
}

fn is_finished(status: &JobStatus) -> bool {
    is_condition_true(status, "Complete") || is_condition_true(status, "Failed")
}

fn validate_uncounted_pods(errors: &mut Errors, status: &JobStatus, path: &Path<'_>) {
    let pods = or_default(&status.uncounted_terminated_pods);
    let mut seen = HashSet::new();
    for (field, uids) in [("succeeded", &pods.succeeded), ("failed", &pods.failed)] {
        let path = path.child(field);
        for (index, uid) in list(uids).iter().enumerate() {
            if uid.is_empty() {
                errors.invalid(&path.index(index), uid.as_str(), "must not be empty");
            } else if !seen.insert(uid) {
                errors.duplicate(&path.index(index), uid.as_str());
            }
        }
    }
}

fn validate_condition_changes(
    errors: &mut Errors,
    new: &JobStatus,
    old: &JobStatus,
    path: &Path<'_>,
) {
    let changed = |type_: &str| is_condition_true(new, type_) != is_condition_true(old, type_);
    // Each row has two conditions that must not both be true, and the error message for that case.
    let mutually_exclusive = [
        ("Complete", "Failed", "cannot set Complete=True and Failed=true conditions"),
        ("Complete", "FailureTarget", "cannot set Complete=True and FailureTarget=true conditions"),
        (
            "SuccessCriteriaMet",
            "Failed",
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            "SuccessCriteriaMet",
            "FailureTarget",
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
    ];
    for (first, second, detail) in mutually_exclusive {
        if is_condition_true(new, first)
            && is_condition_true(new, second)
            && (changed(first) || changed(second))
        {
            errors.invalid(path, Value::Null, detail);
        }
    }
    // A Job can have the condition `Failed` only if it also has `FailureTarget`. Likewise,
    // `Complete` requires `SuccessCriteriaMet`.
    for (final_condition, prerequisite) in
        [("Failed", "FailureTarget"), ("Complete", "SuccessCriteriaMet")]
    {
        if is_condition_true(new, final_condition)
            && !is_condition_true(new, prerequisite)
            && (changed(final_condition) || changed(prerequisite))
        {
            let detail = format!(
                "cannot set {final_condition}=True condition without the {prerequisite}=true \
                 condition"
            );
            errors.invalid(path, Value::Null, detail);
        }
    }
    for type_ in ["Failed", "Complete", "FailureTarget", "SuccessCriteriaMet"] {
        if is_condition_true(old, type_) && !is_condition_true(new, type_) {
            let detail = format!("cannot disable the terminal {type_}=True condition");
            errors.invalid(path, Value::Null, detail);
        }
    }
}

fn validate_start_and_completion_time(
    errors: &mut Errors,
    job: &Job,
    new: &JobStatus,
    old: &JobStatus,
    path: &Path<'_>,
) {
    let spec = or_default(&job.spec);
    let suspended = spec.suspend == Some(true);
    let is_complete = is_condition_true(new, "Complete");
    let start_time_changed = new.start_time != old.start_time;
    let completion_time_changed = new.completion_time != old.completion_time;
    let start_time_path = path.child("startTime");
    let needs_start_time = is_finished(new) && (start_time_changed || !is_finished(old));
    if new.start_time.is_none() && needs_start_time && !(suspended && spec.completions == Some(0)) {
        errors.required(&start_time_path, "startTime is required for finished job");
    }
    let resumes = is_condition_true(old, "Suspended") && !is_condition_true(new, "Suspended");
    if old.start_time.is_some() && start_time_changed && !suspended && !resumes {
        errors.required(&start_time_path, "startTime cannot be removed for unsuspended job");
    }
    let completion_time_path = path.child("completionTime");
    if let Some(time) = &new.completion_time {
        if !is_complete && (completion_time_changed || is_condition_true(old, "Complete")) {
            let detail = "cannot set completionTime when there is no Complete=True condition";
            errors.invalid(&completion_time_path, json(time), detail);
        }
        if new.start_time.as_ref().is_some_and(|start| time < start)
            && (start_time_changed || completion_time_changed)
        {
            errors.invalid(
                &completion_time_path,
                json(time),
                "completionTime cannot be set before startTime",
            );
        }
        if old.completion_time.is_some() && completion_time_changed {
            errors.invalid(&completion_time_path, json(time), "completionTime cannot be mutated");
        }
    } else if is_complete && (completion_time_changed || !is_condition_true(old, "Complete")) {
        errors.required(&completion_time_path, "completionTime is required for Complete jobs");
    }
}

fn validate_pod_counters(
    errors: &mut Errors,
    job: &Job,
    new: &JobStatus,
    old: &JobStatus,
    path: &Path<'_>,
) {
    let spec = or_default(&job.spec);
    // An Indexed Job can be scaled down. It then loses some completed indexes, so `succeeded` may
    // decrease.
    let can_scale_down =
        text(&spec.completion_mode) == "Indexed" && spec.completions == spec.parallelism;
    for (field, new, old, may_decrease) in [
        ("succeeded", new.succeeded, old.succeeded, can_scale_down),
        ("failed", new.failed, old.failed, false),
    ] {
        if new.unwrap_or_default() < old.unwrap_or_default() && !may_decrease {
            let detail = format!("cannot decrease the {field} counter");
            errors.invalid(&path.child(field), new.unwrap_or_default(), detail);
        }
    }
    let ready = new.ready.unwrap_or_default();
    let active = new.active.unwrap_or_default();
    if ready > active && (new.ready != old.ready || new.active != old.active) {
        errors.invalid(&path.child("ready"), ready, "cannot set more ready pods than active");
    }
}

fn validate_index_lists(
    errors: &mut Errors,
    job: &Job,
    new: &JobStatus,
    old: &JobStatus,
    path: &Path<'_>,
) {
    let spec = or_default(&job.spec);
    let completed = text(&new.completed_indexes);
    let failed = text(&new.failed_indexes);
    let completed_changed = completed != text(&old.completed_indexes);
    let failed_changed = new.failed_indexes != old.failed_indexes;
    let completed_path = path.child("completedIndexes");
    let failed_path = path.child("failedIndexes");
    if completed_changed && !completed.is_empty() && text(&spec.completion_mode) != "Indexed" {
        let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.invalid(&completed_path, completed, detail);
    }
    if failed_changed && new.failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errors.invalid(&failed_path, failed, detail);
    }
    let Some(completions) = spec.completions else { return };
    for (field, text, changed) in [
        ("completedIndexes", completed, completed_changed),
        ("failedIndexes", failed, failed_changed),
    ] {
        if changed && let Err(error) = indexes::check(text, completions) {
            errors.invalid(&path.child(field), text, format!("error parsing {field}: {error}"));
        }
    }
    let completed_indexes = Indexes::parse(completed, completions);
    let failed_indexes = Indexes::parse(failed, completions);
    if (completed_changed || failed_changed)
        && let Some(index) = completed_indexes.first_shared(&failed_indexes)
    {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errors.invalid(&failed_path, failed, detail);
    }
}
