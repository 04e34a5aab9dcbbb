//! Warnings about workloads and pod templates.

use serde_json::Value;

use super::pod::check_pod_or_template;
use super::{Warnings, items_with_paths, storage};
use crate::untyped::text;
use crate::validation::names;

/// An Indexed Job causes a warning if it has more completions than this number, and a parallelism
/// above [`HIGH_PARALLELISM`]. If many indexes of such a Job fail, tracking the completed indexes
/// may become impossible.
const MANY_COMPLETIONS: i64 = 100_000;
const HIGH_PARALLELISM: i64 = 10_000;

/// Warns about problems in the name and in `spec.template` of a workload, such as a Deployment. The
/// name is checked because it becomes part of the pods' names.
pub(crate) fn workload(object: &Value, warnings: &mut Warnings) {
    check_name_is_dns_label(warnings, object);
    check_pod_or_template(warnings, "spec.template.", &object["spec"]["template"]);
}

/// Warns about problems in a DaemonSet's pod template.
pub(crate) fn warn_about_daemon_set(object: &Value, warnings: &mut Warnings) {
    check_pod_or_template(warnings, "spec.template.", &object["spec"]["template"]);
}

/// Warns about problems in a StatefulSet's pod template and claim templates, and about a negative
/// `revisionHistoryLimit`.
pub(crate) fn stateful_set(object: &Value, warnings: &mut Warnings) {
    let spec = &object["spec"];
    check_pod_or_template(warnings, "spec.template.", &spec["template"]);
    for (claim_path, claim) in
        items_with_paths(&spec["volumeClaimTemplates"], "spec.volumeClaimTemplates")
    {
        storage::check_claim_spec(warnings, &claim_path, &claim["spec"]);
    }
    if spec["revisionHistoryLimit"].as_i64().is_some_and(|limit| limit < 0) {
        let warning =
            "a negative value retains all historical revisions; a value >= 0 is recommended";
        warnings.add_for_field("spec.revisionHistoryLimit", warning);
    }
}

/// Warns about problems in the pod template of a PodTemplate object.
pub fn template(object: &Value, warnings: &mut Warnings) {
    check_pod_or_template(warnings, "template.", &object["template"]);
}

/// Warns about problems in a Job's name, size and pod template.
pub fn job(object: &Value, warnings: &mut Warnings) {
    check_name_is_dns_label(warnings, object);
    check_job_spec(warnings, "spec", &object["spec"]);
}

/// Warns about problems in a CronJob's name and Job template.
pub(crate) fn cron_job(object: &Value, warnings: &mut Warnings) {
    check_name_is_dns_label(warnings, object);
    check_job_spec(warnings, "spec.jobTemplate.spec", &object["spec"]["jobTemplate"]["spec"]);
}

fn check_job_spec(warnings: &mut Warnings, path: &str, spec: &Value) {
    let number = |field: &str| spec[field].as_i64().unwrap_or(0);
    if text(&spec["completionMode"]) == "Indexed"
        && number("completions") > MANY_COMPLETIONS
        && number("parallelism") > HIGH_PARALLELISM
    {
        warnings.add_for_field(
            path,
            "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism \
             higher than 10^4, Kubernetes might not be able to track completedIndexes when a big \
             number of indexes fail",
        );
    }
    check_pod_or_template(warnings, &format!("{path}.template."), &spec["template"]);
}

fn check_name_is_dns_label(warnings: &mut Warnings, object: &Value) {
    let problems = names::dns1123_label(text(&object["metadata"]["name"]));
    if !problems.is_empty() {
        let warning = format!(
            "this is used in Pod names and hostnames, which can result in surprising behavior; a \
             DNS label is recommended: [{}]",
            problems.join(" ")
        );
        warnings.add_for_field("metadata.name", &warning);
    }
}
