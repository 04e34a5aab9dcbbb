//! The API group `apps`, which contains the workloads that keep pods running. This file has their
//! shared validation rules for selectors, pod templates and replica counts.

mod controller_revision;
pub(crate) mod daemon_set;
mod deployment;
pub(crate) mod replica_set;
mod stateful_set;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::Value;

use crate::catalogue::Resource;
use crate::field::{Errors, Path, SPEC, STATUS, json, text};
use crate::kinds::core::pod::spec;
use crate::table;
use crate::validation::meta::{label_selector, selector_is_empty, selector_matches};

const SELECTOR_MISMATCH: &str = "`selector` does not match template `labels`";

/// The base for the catalogue entries of this API group. It contains the fields that they share.
const APPS: Resource = Resource { group: "apps", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    controller_revision::ENTRY,
    daemon_set::ENTRY,
    deployment::ENTRY,
    replica_set::ENTRY,
    stateful_set::ENTRY,
];

/// Validates a workload's selector and pod template. An empty selector is rejected, because it
/// would select every pod in the namespace.
fn validate_selector_and_template(
    errors: &mut Errors,
    template: &PodTemplateSpec,
    selector: &LabelSelector,
    kind: &str,
) {
    let path = SPEC.child("selector");
    let error_count_before = errors.len();
    label_selector(errors, Some(selector), &path);
    let selector_is_invalid = errors.len() > error_count_before;
    if selector_is_invalid && kind != "DaemonSet" {
        errors.invalid(&path, json(selector), "invalid label selector");
    }
    // An invalid selector is not compared with the template's labels.
    let empty_selector = LabelSelector::default();
    let selector_to_match = if selector_is_invalid { &empty_selector } else { selector };
    if selector_is_empty(selector) {
        // Kubernetes distinguishes a missing selector from an empty selector. Skiff cannot, because
        // both are decoded as an empty selector.
        errors.required(&path, "");
        let labels = template.metadata.as_ref().map(|meta| &meta.labels);
        errors.invalid(&SPEC.child("template.metadata.labels"), json(&labels), SELECTOR_MISMATCH);
    }
    validate_replica_template(errors, template, selector_to_match, kind);
}

/// Validates the pod template of a workload whose pods always restart. The selector must match the
/// template's labels.
fn validate_replica_template(
    errors: &mut Errors,
    template: &PodTemplateSpec,
    selector: &LabelSelector,
    kind: &str,
) {
    let path = SPEC.child("template");
    let no_labels = BTreeMap::new();
    let labels =
        template.metadata.as_ref().and_then(|meta| meta.labels.as_ref()).unwrap_or(&no_labels);
    if !selector_is_empty(selector) && !selector_matches(selector, labels) {
        errors.invalid(&path.child("metadata.labels"), json(labels), SELECTOR_MISMATCH);
    }
    spec::validate_template(errors, template, &path);
    validate_pods_always_restart(errors, template, kind, &path);
}

fn validate_pods_always_restart(
    errors: &mut Errors,
    template: &PodTemplateSpec,
    kind: &str,
    path: &Path<'_>,
) {
    let spec = template.spec.as_ref();
    let policy = spec.map(|spec| text(&spec.restart_policy)).unwrap_or_default();
    if policy != "Always" {
        errors.not_supported(&path.child("spec.restartPolicy"), policy, &["Always"]);
    }
    if spec.is_some_and(|spec| spec.active_deadline_seconds.is_some()) {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        errors.forbidden(&path.child("spec.activeDeadlineSeconds"), detail);
    }
}

/// Validates the replica counts in a workload's status. No count in `parts` may exceed `replicas`,
/// and `availableReplicas` may not exceed `readyReplicas`.
fn validate_replica_counts(errors: &mut Errors, replicas: i32, parts: &[(&str, Option<i32>)]) {
    errors.counts(&STATUS, &[("replicas", Some(replicas))]);
    errors.counts(&STATUS, parts);
    for (field, count) in parts {
        let count = count.unwrap_or_default();
        if count > replicas {
            errors.invalid(&STATUS.child(field), count, "cannot be greater than status.replicas");
        }
    }
    let count_of = |name: &str| {
        let part = parts.iter().find(|(field, _)| *field == name);
        part.and_then(|(_, count)| *count).unwrap_or(0)
    };
    let available = count_of("availableReplicas");
    if available > count_of("readyReplicas") {
        let detail = "cannot be greater than readyReplicas";
        errors.invalid(&STATUS.child("availableReplicas"), available, detail);
    }
}

/// Validates `observedGeneration` and `collisionCount` in a workload's status. Neither may be
/// negative, and the count of hash collisions may not decrease.
fn validate_generation_and_hash_collision_count(
    errors: &mut Errors,
    generation: Option<i64>,
    collisions: Option<i32>,
    old_collisions: Option<i32>,
) {
    errors.non_negative(&STATUS.child("observedGeneration"), generation.unwrap_or_default());
    errors.counts(&STATUS, &[("collisionCount", collisions)]);
    if collisions < old_collisions {
        errors.invalid(
            &STATUS.child("collisionCount"),
            collisions.unwrap_or_default(),
            "cannot be decremented",
        );
    }
}

/// Returns a workload's `spec.replicas`, or 1 if the field is missing.
fn desired_replicas(object: &Value) -> i64 {
    object["spec"]["replicas"].as_i64().unwrap_or(1)
}

/// Formats the numbers of ready and desired replicas, such as `2/3`.
fn format_ready_replicas(object: &Value) -> String {
    format!(
        "{}/{}",
        table::integer_or_zero(&object["status"]["readyReplicas"]),
        desired_replicas(object)
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    pub(super) fn minimal_workload() -> Value {
        json!({
            "metadata": {"name": "web", "namespace": "dev"},
            "spec": {
                "selector": {"matchLabels": {"app": "web"}},
                "template": {
                    "metadata": {"labels": {"app": "web"}},
                    "spec": {"containers": [{"name": "c", "image": "nginx"}]},
                },
            },
        })
    }
}
