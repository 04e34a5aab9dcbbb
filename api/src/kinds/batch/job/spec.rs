//! Defaults and validation for a `JobSpec`, which appears both in a Job and in the Job template of
//! a CronJob.

use std::collections::HashSet;

use k8s_openapi::api::batch::v1::{JobSpec, PodFailurePolicy, PodFailurePolicyRule, SuccessPolicy};

use crate::field::{Errors, Path, fill_text, json, list, or_default, text};
use crate::indexes;
use crate::kinds::core::pod::{defaults, spec};
use crate::validation::names;

/// The maximum `parallelism` of an Indexed Job. Indexed Jobs have limits because their status lists
/// the indexes.
const INDEXED_MAX_PARALLELISM: i32 = 100_000;
const MAX_FAILED_INDEXES: i32 = 100_000;
/// If a Job uses `backoffLimitPerIndex` and has more completions than this number, lower limits
/// apply to `parallelism` and `maxFailedIndexes`.
const MANY_COMPLETIONS: i32 = 100_000;
const LIMIT_WITH_MANY_COMPLETIONS: i32 = 10_000;

/// Sets the defaults that apply both to a Job and to the Job template of a CronJob.
pub(crate) fn set_job_and_cron_job_defaults(spec: &mut JobSpec) {
    for rule in spec.pod_failure_policy.iter_mut().flat_map(|policy| &mut policy.rules) {
        for pattern in rule.on_pod_conditions.iter_mut().flatten() {
            fill_text(&mut pattern.status, "True");
        }
    }
    defaults::fill_pod_template_defaults(&mut spec.template);
}

pub(crate) fn validate_job_spec(errors: &mut Errors, spec: &JobSpec, path: &Path<'_>) {
    validate_non_negative_numbers(errors, spec, path);
    let mode = spec.completion_mode.as_deref();
    errors.one_of(&path.child("completionMode"), mode, &["Indexed", "NonIndexed"]);
    // A pod failure policy can only evaluate pods that have terminated. A Job with such a policy
    // must therefore wait until a pod has failed before it replaces the pod.
    let allowed_replacement_policies: &[&str] = match &spec.pod_failure_policy {
        Some(_) => &["Failed"],
        None => &["Failed", "TerminatingOrFailed"],
    };
    let replacement = spec.pod_replacement_policy.as_deref();
    errors.one_of(&path.child("podReplacementPolicy"), replacement, allowed_replacement_policies);
    if mode == Some("Indexed") {
        validate_indexed_job(errors, spec, path);
    } else if matches!(mode, None | Some("NonIndexed")) {
        for (field, limit) in [
            ("backoffLimitPerIndex", spec.backoff_limit_per_index),
            ("maxFailedIndexes", spec.max_failed_indexes),
        ] {
            if let Some(limit) = limit {
                errors.invalid(&path.child(field), limit, "requires indexed completion mode");
            }
        }
    }
    if spec.max_failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        let detail = "when maxFailedIndexes is specified";
        errors.required(&path.child("backoffLimitPerIndex"), detail);
    }
    if let Some(controller) = &spec.managed_by {
        let path = path.child("managedBy");
        errors.check_max_bytes(&path, controller.len(), 63);
        errors.check_required_format(&path, controller, names::domain_prefixed);
    }
    let template_path = path.child("template");
    spec::validate_template(errors, &spec.template, &template_path);
    let pod = spec.template.spec.as_ref();
    let policy = pod.map(|pod| text(&pod.restart_policy)).unwrap_or_default();
    if matches!(policy, "" | "Always") {
        let path = template_path.child("spec.restartPolicy");
        errors.required(&path, "valid values: \"OnFailure\", \"Never\"");
    }
    if let Some(failures) = &spec.pod_failure_policy {
        if policy == "OnFailure" {
            let path = template_path.child("spec.restartPolicy");
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            errors.invalid(&path, policy, detail);
        }
        validate_pod_failure_policy(errors, spec, failures, &path.child("podFailurePolicy"));
    }
    if let Some(success) = &spec.success_policy {
        let path = path.child("successPolicy");
        if mode != Some("Indexed") {
            errors.invalid(&path, json(success), "requires indexed completion mode");
        } else {
            validate_success_policy(errors, spec.completions, success, &path);
        }
    }
}

fn validate_non_negative_numbers(errors: &mut Errors, spec: &JobSpec, path: &Path<'_>) {
    errors.counts(
        path,
        &[
            ("parallelism", spec.parallelism),
            ("completions", spec.completions),
            ("backoffLimit", spec.backoff_limit),
            ("backoffLimitPerIndex", spec.backoff_limit_per_index),
            ("maxFailedIndexes", spec.max_failed_indexes),
            ("ttlSecondsAfterFinished", spec.ttl_seconds_after_finished),
        ],
    );
    let seconds = spec.active_deadline_seconds.unwrap_or_default();
    errors.non_negative(&path.child("activeDeadlineSeconds"), seconds);
}

fn validate_indexed_job(errors: &mut Errors, spec: &JobSpec, path: &Path<'_>) {
    let Some(completions) = spec.completions else {
        let detail = "when completion mode is Indexed";
        errors.required(&path.child("completions"), detail);
        return;
    };
    let max = INDEXED_MAX_PARALLELISM;
    if spec.parallelism.is_some_and(|parallelism| parallelism > max) {
        let detail = format!("must be less than or equal to {max} when completion mode is Indexed");
        errors.invalid(&path.child("parallelism"), json(&spec.parallelism), detail);
    }
    if let Some(failed) = spec.max_failed_indexes
        && failed > completions
    {
        let detail = "must be less than or equal to completions";
        errors.invalid(&path.child("maxFailedIndexes"), failed, detail);
    }
    let mut check_at_most = |field: &str, number: Option<i32>, max: i32, condition: &str| {
        if let Some(number) = number.filter(|number| *number > max) {
            let detail = format!("must be less than or equal to {max}{condition}");
            errors.invalid(&path.child(field), number, detail);
        }
    };
    check_at_most("maxFailedIndexes", spec.max_failed_indexes, MAX_FAILED_INDEXES, "");
    if completions > MANY_COMPLETIONS && spec.backoff_limit_per_index.is_some() {
        let condition = format!(
            " when completions are above {MANY_COMPLETIONS} and used with backoff limit per index"
        );
        check_at_most("parallelism", spec.parallelism, LIMIT_WITH_MANY_COMPLETIONS, &condition);
        check_at_most(
            "maxFailedIndexes",
            spec.max_failed_indexes,
            LIMIT_WITH_MANY_COMPLETIONS,
            &condition,
        );
        if spec.max_failed_indexes.is_none() {
            let detail = format!("must be specified when completions is above {MANY_COMPLETIONS}");
            errors.required(&path.child("maxFailedIndexes"), detail);
        }
    }
}

fn validate_pod_failure_policy(
    errors: &mut Errors,
    spec: &JobSpec,
    policy: &PodFailurePolicy,
    path: &Path<'_>,
) {
    const MAX_RULES: usize = 20;
    let path = path.child("rules");
    errors.check_max_items(&path, policy.rules.len(), MAX_RULES);
    for (index, rule) in policy.rules.iter().enumerate() {
        validate_pod_failure_rule(errors, spec, rule, &path.index(index));
    }
}

/// The maximum number of `onPodConditions` patterns in one rule of a pod failure policy.
const MAX_CONDITION_PATTERNS: usize = 20;

fn validate_pod_failure_rule(
    errors: &mut Errors,
    spec: &JobSpec,
    rule: &PodFailurePolicyRule,
    path: &Path<'_>,
) {
    let action = rule.action.as_str();
    let actions = ["Count", "FailIndex", "FailJob", "Ignore"];
    errors.required_one_of(&path.child("action"), Some(action), &actions);
    if action == "FailIndex" && spec.backoff_limit_per_index.is_none() {
        let detail = "requires the backoffLimitPerIndex to be set";
        errors.invalid(&path.child("action"), action, detail);
    }
    let conditions = list(&rule.on_pod_conditions);
    match (&rule.on_exit_codes, conditions.is_empty()) {
        (Some(_), false) => {
            let detail = "specifying both OnExitCodes and OnPodConditions is not supported";
            errors.invalid(path, json(rule), detail);
        }
        (None, true) => {
            let detail = "specifying one of OnExitCodes and OnPodConditions is required";
            errors.invalid(path, json(rule), detail);
        }
        _ => {}
    }
    if let Some(codes) = &rule.on_exit_codes {
        let path = path.child("onExitCodes");
        errors.required_one_of(&path.child("operator"), Some(&codes.operator), &["In", "NotIn"]);
        let values_path = path.child("values");
        if codes.values.is_empty() {
            errors.invalid(&values_path, json(&codes.values), "at least one value is required");
        }
        errors.check_max_items(&values_path, codes.values.len(), 255);
        if !codes.values.is_sorted() {
            errors.invalid(&values_path, json(&codes.values), "must be ordered");
        }
        let mut seen = HashSet::new();
        for (index, code) in codes.values.iter().enumerate() {
            if codes.operator == "In" && *code == 0 {
                let detail = "must not be 0 for the In operator";
                errors.invalid(&values_path.index(index), 0, detail);
            }
            if !seen.insert(*code) {
                errors.duplicate(&values_path.index(index), *code);
            }
        }
        if let Some(name) = codes.container_name.as_deref() {
            let pod = or_default(&spec.template.spec);
            let init = list(&pod.init_containers);
            if !pod.containers.iter().chain(init).any(|container| container.name == name) {
                let detail =
                    "must be one of the container or initContainer names in the pod template";
                errors.invalid(&path.child("containerName"), name, detail);
            }
        }
    }
    let path = path.child("onPodConditions");
    errors.check_max_items(&path, conditions.len(), MAX_CONDITION_PATTERNS);
    for (index, pattern) in conditions.iter().enumerate() {
        let path = path.index(index);
        let kind = pattern.type_.as_str();
        errors.check_format(&path.child("type"), kind, names::qualified_name);
        let status = pattern.status.as_deref();
        errors.required_one_of(&path.child("status"), status, &["False", "True", "Unknown"]);
    }
}

fn validate_success_policy(
    errors: &mut Errors,
    completions: Option<i32>,
    policy: &SuccessPolicy,
    path: &Path<'_>,
) {
    const MAX_RULES: usize = 20;
    const MAX_INDEXES_TEXT: usize = 64 << 10;
    let completions = completions.unwrap_or_default();
    let path = path.child("rules");
    if policy.rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        errors.required(&path, detail);
    }
    errors.check_max_items(&path, policy.rules.len(), MAX_RULES);
    for (index, rule) in policy.rules.iter().enumerate() {
        let path = path.index(index);
        if rule.succeeded_count.is_none() && rule.succeeded_indexes.is_none() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            errors.required(&path, detail);
        }
        let mut max_count = completions;
        let mut max_count_origin = "the number of specified completions";
        if let Some(text) = &rule.succeeded_indexes {
            let path = path.child("succeededIndexes");
            errors.check_max_bytes(&path, text.len(), MAX_INDEXES_TEXT);
            match indexes::check(text, completions) {
                Ok(count) => {
                    max_count = count;
                    max_count_origin =
                        "the number of indexes in the specified succeededIndexes field";
                }
                Err(error) => {
                    let detail = format!("error parsing succeededIndexes: {error}");
                    errors.invalid(&path, text.as_str(), detail);
                }
            }
        }
        if let Some(count) = rule.succeeded_count {
            let path = path.child("succeededCount");
            errors.non_negative(&path, count);
            if count > max_count {
                let detail =
                    format!("must be less than or equal to {max_count} ({max_count_origin})");
                errors.invalid(&path, count, detail);
            }
        }
    }
}
