//! Status of a Job: the transitions on which its clients rely, whichever controller
//! writes it (`spec.managedBy`).
//!
//! A rule applies only when one of its fields changes. So an update of the spec that
//! breaks a rule for a moment does not keep the controller from mending it.

use std::collections::HashSet;

use k8s_openapi::api::batch::v1::{Job, JobStatus};
use serde_json::Value;

use crate::conditions;
use crate::field::{Errors, Path, json, list, or_default, text};
use crate::indexes::{self, Indexes};

/// Checks an update of the status.
pub(super) fn validate_update(errors: &mut Errors, job: &Job, old_job: &Job) {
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
    uncounted(errors, new, &path.child("uncountedTerminatedPods"));
    conditions(errors, new, old, &path.child("conditions"));
    times(errors, job, new, old, &path);
    if is_finished(new) {
        let count = |count: Option<i32>| count.unwrap_or_default();
        let finishes = !is_finished(old);
        for (field, new, old) in
            [("active", new.active, old.active), ("terminating", new.terminating, old.terminating)]
        {
            if count(new) > 0 && (finishes || new != old) {
                let detail = format!("{field}>0 is invalid for finished job");
                errors.invalid(&path.child(field), count(new), detail);
            }
        }
        let pods = &new.uncounted_terminated_pods;
        let waits = pods.as_ref().is_some_and(|pods| {
            !list(&pods.failed).is_empty() || !list(&pods.succeeded).is_empty()
        });
        if waits && (finishes || *pods != old.uncounted_terminated_pods) {
            let detail = "uncountedTerminatedPods needs to be empty for finished job";
            errors.invalid(&path.child("uncountedTerminatedPods"), json(pods), detail);
        }
    }
    counters(errors, job, new, old, &path);
    listed_indexes(errors, job, new, old, &path);
}

fn holds(status: &JobStatus, type_: &str) -> bool {
    conditions::is_true(list(&status.conditions), type_)
}

fn is_finished(status: &JobStatus) -> bool {
    holds(status, "Complete") || holds(status, "Failed")
}

fn uncounted(errors: &mut Errors, status: &JobStatus, path: &Path<'_>) {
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

fn conditions(errors: &mut Errors, new: &JobStatus, old: &JobStatus, path: &Path<'_>) {
    let changed = |type_: &str| holds(new, type_) != holds(old, type_);
    // Two conditions that exclude each other, or of which the first needs the second.
    let excluded = [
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
    for (one, other, detail) in excluded {
        if holds(new, one) && holds(new, other) && (changed(one) || changed(other)) {
            errors.invalid(path, Value::Null, detail);
        }
    }
    for (end, reason) in [("Failed", "FailureTarget"), ("Complete", "SuccessCriteriaMet")] {
        if holds(new, end) && !holds(new, reason) && (changed(end) || changed(reason)) {
            let detail =
                format!("cannot set {end}=True condition without the {reason}=true condition");
            errors.invalid(path, Value::Null, detail);
        }
    }
    for type_ in ["Failed", "Complete", "FailureTarget", "SuccessCriteriaMet"] {
        if holds(old, type_) && !holds(new, type_) {
            let detail = format!("cannot disable the terminal {type_}=True condition");
            errors.invalid(path, Value::Null, detail);
        }
    }
}

fn times(errors: &mut Errors, job: &Job, new: &JobStatus, old: &JobStatus, path: &Path<'_>) {
    let spec = or_default(&job.spec);
    let suspended = spec.suspend == Some(true);
    let completes = holds(new, "Complete");
    let starts = new.start_time != old.start_time;
    let ends = new.completion_time != old.completion_time;
    let start = path.child("startTime");
    let finishes = is_finished(new) && (starts || !is_finished(old));
    if new.start_time.is_none() && finishes && !(suspended && spec.completions == Some(0)) {
        errors.required(&start, "startTime is required for finished job");
    }
    let resumes = holds(old, "Suspended") && !holds(new, "Suspended");
    if old.start_time.is_some() && starts && !suspended && !resumes {
        errors.required(&start, "startTime cannot be removed for unsuspended job");
    }
    let end = path.child("completionTime");
    if let Some(time) = &new.completion_time {
        if !completes && (ends || holds(old, "Complete")) {
            let detail = "cannot set completionTime when there is no Complete=True condition";
            errors.invalid(&end, json(time), detail);
        }
        if new.start_time.as_ref().is_some_and(|start| time < start) && (starts || ends) {
            errors.invalid(&end, json(time), "completionTime cannot be set before startTime");
        }
        if old.completion_time.is_some() && ends {
            errors.invalid(&end, json(time), "completionTime cannot be mutated");
        }
    } else if completes && (ends || !holds(old, "Complete")) {
        errors.required(&end, "completionTime is required for Complete jobs");
    }
}

fn counters(errors: &mut Errors, job: &Job, new: &JobStatus, old: &JobStatus, path: &Path<'_>) {
    let spec = or_default(&job.spec);
    // An indexed job may shrink, and its completed indexes with it.
    let shrinks = text(&spec.completion_mode) == "Indexed" && spec.completions == spec.parallelism;
    for (field, new, old, may_fall) in [
        ("succeeded", new.succeeded, old.succeeded, shrinks),
        ("failed", new.failed, old.failed, false),
    ] {
        if new.unwrap_or_default() < old.unwrap_or_default() && !may_fall {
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

fn listed_indexes(
    errors: &mut Errors,
    job: &Job,
    new: &JobStatus,
    old: &JobStatus,
    path: &Path<'_>,
) {
    let spec = or_default(&job.spec);
    let completed = text(&new.completed_indexes);
    let failed = text(&new.failed_indexes);
    let completes = completed != text(&old.completed_indexes);
    let fails = new.failed_indexes != old.failed_indexes;
    let completed_path = path.child("completedIndexes");
    let failed_path = path.child("failedIndexes");
    if completes && !completed.is_empty() && text(&spec.completion_mode) != "Indexed" {
        let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.invalid(&completed_path, completed, detail);
    }
    if fails && new.failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errors.invalid(&failed_path, failed, detail);
    }
    let Some(end) = spec.completions else { return };
    for (field, text, changed) in
        [("completedIndexes", completed, completes), ("failedIndexes", failed, fails)]
    {
        if let (true, Err(error)) = (changed, indexes::check(text, end)) {
            errors.invalid(&path.child(field), text, format!("error parsing {field}: {error}"));
        }
    }
    let both = Indexes::parse(completed, end).first_shared(&Indexes::parse(failed, end));
    if let (true, Some(index)) = (completes || fails, both) {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errors.invalid(&failed_path, failed, detail);
    }
}
