//! Warnings about workloads and pod templates.

use serde_json::Value;

use super::pod::pod_or_template;
use super::{Warnings, items, storage};
use crate::untyped::text;
use crate::validation::names;

/// An indexed Job beyond this number of completions and the parallelism below
/// may lose track of failed indexes.
const MANY_COMPLETIONS: i64 = 100_000;
const MUCH_PARALLELISM: i64 = 10_000;

/// Warnings about a workload that names its pods after itself and creates them
/// from `spec.template`.
pub fn workload(object: &Value, warnings: &mut Warnings) {
    name(warnings, object);
    pod_or_template(warnings, "spec.template.", &object["spec"]["template"]);
}

/// Warnings about a DaemonSet.
pub(crate) fn daemon_set(object: &Value, warnings: &mut Warnings) {
    pod_or_template(warnings, "spec.template.", &object["spec"]["template"]);
}

/// Warnings about a StatefulSet.
pub(crate) fn stateful_set(object: &Value, warnings: &mut Warnings) {
    let spec = &object["spec"];
    pod_or_template(warnings, "spec.template.", &spec["template"]);
    for (at, claim) in items(&spec["volumeClaimTemplates"], "spec.volumeClaimTemplates") {
        storage::claim_spec(warnings, &at, &claim["spec"]);
    }
    if spec["revisionHistoryLimit"].as_i64().is_some_and(|limit| limit < 0) {
        let warning =
            "a negative value retains all historical revisions; a value >= 0 is recommended";
        warnings.at("spec.revisionHistoryLimit", warning);
    }
}

/// Warnings about a PodTemplate.
pub fn template(object: &Value, warnings: &mut Warnings) {
    pod_or_template(warnings, "template.", &object["template"]);
}

/// Warnings about a Job.
pub fn job(object: &Value, warnings: &mut Warnings) {
    name(warnings, object);
    job_spec(warnings, "spec", &object["spec"]);
}

/// Warnings about a CronJob.
pub fn cron_job(object: &Value, warnings: &mut Warnings) {
    name(warnings, object);
    job_spec(warnings, "spec.jobTemplate.spec", &object["spec"]["jobTemplate"]["spec"]);
}

fn job_spec(warnings: &mut Warnings, path: &str, spec: &Value) {
    let number = |field: &str| spec[field].as_i64().unwrap_or(0);
    if text(&spec["completionMode"]) == "Indexed"
        && number("completions") > MANY_COMPLETIONS
        && number("parallelism") > MUCH_PARALLELISM
    {
        warnings.at(
            path,
            "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail",
        );
    }
    pod_or_template(warnings, &format!("{path}.template."), &spec["template"]);
}

fn name(warnings: &mut Warnings, object: &Value) {
    let broken = names::dns1123_label(text(&object["metadata"]["name"]));
    if !broken.is_empty() {
        let warning = format!(
            "this is used in Pod names and hostnames, which can result in surprising behavior; a DNS label is recommended: [{}]",
            broken.join(" ")
        );
        warnings.at("metadata.name", &warning);
    }
}
