//! The kind Job, which runs pods to completion.

pub(crate) mod spec;
mod status;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{Affinity, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::Value;

use super::BATCH;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate, subresources};
use crate::field::{Errors, IMMUTABLE, Path, SPEC, json, or_default, set_default_if_none, text};
use crate::meta::{is_deleting, parse_time};
use crate::table::template::{append_template_cells, templated};
use crate::table::{self, Column, Printer};
use crate::validation::meta::{label_selector, selector_matches};
use crate::validation::names;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Job",
    plural: "jobs",
    orphans: true,
    singular: "job",
    warn: Some(warnings::job),
    categories: &["all"],
    subresources: &[subresources::status_subresource("Job", "batch", "v1")],
    behaviour: &Typed::<Job> {
        default: Some(set_defaults),
        prepare: Some(generate_selector_and_labels),
        rules: Rules::FULL,
        printer: &PRINTER,
        selectable: &["status.successful"],
        ..Typed::with_validation()
    },
    ..BATCH
};

fn set_defaults(job: &mut Job) {
    let spec = job.spec.get_or_insert_default();
    // A Job with neither `completions` nor `parallelism` runs one pod. A Job with only
    // `parallelism` is a work queue, which is done when any of its pods succeeds.
    if spec.completions.is_none() && spec.parallelism.is_none() {
        spec.completions = Some(1);
    }
    set_default_if_none(&mut spec.parallelism, 1);
    let retries = if spec.backoff_limit_per_index.is_some() { i32::MAX } else { 6 };
    set_default_if_none(&mut spec.backoff_limit, retries);
    set_default_if_none(&mut spec.completion_mode, "NonIndexed".to_owned());
    set_default_if_none(&mut spec.suspend, false);
    set_default_if_none(&mut spec.manual_selector, false);
    let replacement_policy =
        if spec.pod_failure_policy.is_some() { "Failed" } else { "TerminatingOrFailed" };
    set_default_if_none(&mut spec.pod_replacement_policy, replacement_policy.to_owned());
    spec::set_job_and_cron_job_defaults(spec);
    let labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.clone());
    if job.metadata.labels.as_ref().is_none_or(|labels| labels.is_empty()) && labels.is_some() {
        job.metadata.labels = labels;
    }
}

/// Adds a selector to a new Job, and matching labels to its pod template. Both contain the Job's
/// UID, so that the Job selects only its own pods. Does nothing if `manualSelector` is true.
fn generate_selector_and_labels(job: &mut Job) {
    let Some(name) = job.metadata.name.clone() else { return };
    let Some(uid) = job.metadata.uid.clone() else { return };
    let Some(spec) = job.spec.as_mut().filter(|spec| spec.manual_selector != Some(true)) else {
        return;
    };
    let labels = spec.template.metadata.get_or_insert_default().labels.get_or_insert_default();
    for (key, value) in generated_pod_labels(&name, &uid) {
        labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    let selector = spec.selector.get_or_insert_with(LabelSelector::default);
    let match_labels = selector.match_labels.get_or_insert_default();
    let labels = labels.clone();
    match_labels.entry("batch.kubernetes.io/controller-uid".to_owned()).or_insert(uid);
    // A Job without labels gets the labels of its pod template. `set_defaults` does the same, but
    // it ran before these labels were generated.
    if job.metadata.labels.as_ref().is_none_or(|labels| labels.is_empty()) {
        job.metadata.labels = Some(labels);
    }
}

impl Validate for Job {
    fn validate(errors: &mut Errors, job: &Self) {
        let spec = or_default(&job.spec);
        spec::validate_job_spec(errors, &spec, &SPEC);
        validate_selector(errors, &spec);
        if spec.manual_selector != Some(true) {
            errors
                .check_portability_rules(|errors| validate_generated_selector(errors, job, &spec));
        }
        if spec.completion_mode.as_deref() == Some("Indexed")
            && let Some(completions @ 1..) = spec.completions
        {
            // In an Indexed Job, a pod's host name is the Job's name followed by the pod's index.
            // Check the longest of these host names.
            let host = format!("{}-{}", text(&job.metadata.name), completions - 1);
            let name_path = Path::root("metadata.name");
            if !names::dns1123_label(&host).is_empty() {
                let detail = format!("will not able to create pod with invalid DNS label: {host}");
                errors.check_portability_rules(|errors| {
                    errors.invalid(&name_path, text(&job.metadata.name), detail);
                });
            }
        }
    }

    /// Validates an update of a Job. The fields that determine how the Job's pods are counted are
    /// immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            return status::validate_status_update(errors, new, old);
        }
        Self::validate(errors, new);
        let was_suspended = old.spec.as_ref().is_some_and(|spec| spec.suspend == Some(true));
        let started = old.status.as_ref().is_some_and(|status| status.start_time.is_some());
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);

        // Only an Indexed Job may change `completions`, and only if the new value equals
        // `parallelism`.
        let path = SPEC.child("completions");
        if new.completion_mode.as_deref() != Some("Indexed") {
            errors.immutable(&path, &new.completions, &old.completions);
        } else if new.completions.is_some()
            && new.completions != old.completions
            && new.completions != new.parallelism
        {
            let detail = "can only be modified in tandem with spec.parallelism";
            errors.invalid(&path, json(&new.completions), detail);
        }
        errors.immutable(&SPEC.child("selector"), &new.selector, &old.selector);
        if new.template != old.template
            && !(was_suspended && !started && only_scheduling_fields_differ(&new, &old))
        {
            errors.invalid(&SPEC.child("template"), json(&new.template), IMMUTABLE);
        }
        errors.immutable(&SPEC.child("completionMode"), &new.completion_mode, &old.completion_mode);
        let path = SPEC.child("podFailurePolicy");
        errors.immutable(&path, &new.pod_failure_policy, &old.pod_failure_policy);
        let path = SPEC.child("backoffLimitPerIndex");
        errors.immutable(&path, &new.backoff_limit_per_index, &old.backoff_limit_per_index);
        errors.immutable(&SPEC.child("managedBy"), &new.managed_by, &old.managed_by);
        errors.immutable(&SPEC.child("successPolicy"), &new.success_policy, &old.success_policy);
    }
}

/// Returns whether the pod templates of two Job specs differ only in scheduling fields, labels and
/// annotations. A suspended Job may change these until it starts for the first time.
fn only_scheduling_fields_differ(new: &JobSpec, old: &JobSpec) -> bool {
    // Undo the allowed changes. Any difference that remains is not allowed.
    let mut reverted = new.template.clone();
    if let Some(pod) = &mut reverted.spec
        && let Some(old_pod) = &old.template.spec
    {
        pod.node_selector.clone_from(&old_pod.node_selector);
        let without_node_affinity = |spec: &PodSpec| Affinity {
            node_affinity: None,
            ..spec.affinity.clone().unwrap_or_default()
        };
        if without_node_affinity(pod) == without_node_affinity(old_pod) {
            pod.affinity.clone_from(&old_pod.affinity);
        }
        pod.tolerations.clone_from(&old_pod.tolerations);
        pod.scheduling_gates.clone_from(&old_pod.scheduling_gates);
    }
    if let Some(metadata) = &mut reverted.metadata
        && let Some(old_metadata) = &old.template.metadata
    {
        metadata.labels.clone_from(&old_metadata.labels);
        metadata.annotations.clone_from(&old_metadata.annotations);
    }
    reverted == old.template
}

/// Validates a Job's selector. The selector is required, because a missing selector is generated
/// before validation.
fn validate_selector(errors: &mut Errors, spec: &JobSpec) {
    let path = SPEC.child("selector");
    let Some(selector) = &spec.selector else {
        errors.required(&path, "");
        return;
    };
    let error_count_before = errors.len();
    label_selector(errors, Some(selector), &path);
    let labels = spec.template.metadata.as_ref().map(|meta| or_default(&meta.labels));
    let labels = labels.unwrap_or_default();
    if errors.len() == error_count_before && !selector_matches(selector, &labels) {
        let path = SPEC.child("template.metadata.labels");
        errors.invalid(&path, json(&*labels), "`selector` does not match template `labels`");
    }
}

fn generated_pod_labels<'a>(name: &'a str, uid: &'a str) -> [(&'static str, &'a str); 4] {
    [
        ("controller-uid", uid),
        ("job-name", name),
        ("batch.kubernetes.io/controller-uid", uid),
        ("batch.kubernetes.io/job-name", name),
    ]
}

/// Checks that a Job's selector and pod labels match the Job's own name and UID. The API server
/// generates the selector and labels from these two values. Other values would select the pods of
/// another Job. This happens if a user exports a Job and creates it again.
fn validate_generated_selector(errors: &mut Errors, job: &Job, spec: &JobSpec) {
    let Some(selector) = &spec.selector else { return };
    let Some(uid) = &job.metadata.uid else { return };
    let generated = generated_pod_labels(text(&job.metadata.name), uid);
    let meta = or_default(&spec.template.metadata);
    let labels = or_default(&meta.labels);
    let path = SPEC.child("template.metadata.labels");
    for (key, value) in generated {
        match labels.get(key) {
            Some(given) if given == value => {}
            Some(given) => {
                errors.invalid(&path.key(key), given.as_str(), format!("must be '{value}'"))
            }
            None => errors.required(&path.key(key), format!("must be '{value}'")),
        }
    }
    let generated = generated.map(|(key, value)| (key.to_owned(), value.to_owned()));
    if !selector_matches(selector, &generated.into()) {
        errors.invalid(&SPEC.child("selector"), json(selector), "`selector` not auto-generated");
    }
}

static PRINTER: Printer = Printer {
    columns: templated![
        Column::text("Status", "Whether the job runs, or how it ended."),
        Column::text("Completions", "Pods that succeeded, of those needed."),
        Column::text("Duration", "Time from start to end, or to now."),
    ],
    row: |object, now| {
        let cells = vec![
            table::name(object),
            job_status_text(object).into(),
            format_completions(object).into(),
            format_run_duration(object, now).into(),
            table::age(object, now),
        ];
        append_template_cells(cells, &object["spec"])
    },
};

fn job_status_text(job: &Value) -> &'static str {
    if table::is_condition_true(job, "Complete") {
        "Complete"
    } else if table::is_condition_true(job, "Failed") {
        "Failed"
    } else if is_deleting(job) {
        "Terminating"
    } else {
        let ongoing = ["Suspended", "FailureTarget", "SuccessCriteriaMet"];
        ongoing.into_iter().find(|type_| table::is_condition_true(job, type_)).unwrap_or("Running")
    }
}

fn format_completions(job: &Value) -> String {
    let succeeded = table::integer_or_zero(&job["status"]["succeeded"]);
    match (job["spec"]["completions"].as_i64(), table::integer_or_zero(&job["spec"]["parallelism"]))
    {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism @ 2..) => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    }
}

fn format_run_duration(job: &Value, now: Timestamp) -> String {
    let status = &job["status"];
    if status["startTime"].is_null() {
        return String::new();
    }
    let end = status["completionTime"].as_str().and_then(parse_time).unwrap_or(now);
    table::format_time_since(&status["startTime"], end)
}
