//! apps: workloads that keep pods running. This file holds the rules that they
//! share, for selectors, pod templates and replicas.

mod controller_revision;
mod daemon_set;
mod deployment;
pub(crate) mod replica_set;
mod stateful_set;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::Value;

use crate::catalogue::Resource;
use crate::field::{Errors, Path, SPEC, STATUS, json, list, text};
use crate::kinds::core::pod::spec;
use crate::table;
use crate::validation::meta::{label_selector, selector_is_empty, selector_matches};

/// Fields that all entries of the group share.
const APPS: Resource = Resource { group: "apps", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    controller_revision::ENTRY,
    daemon_set::ENTRY,
    deployment::ENTRY,
    replica_set::ENTRY,
    stateful_set::ENTRY,
];

/// Checks the selector of a workload. An empty one is refused, as it would
/// select every pod of the namespace.
fn required_selector(errors: &mut Errors, selector: &LabelSelector) {
    let path = SPEC.child("selector");
    if selector_is_empty(selector) {
        // Upstream tells a missing selector from an empty one; here both
        // arrive as an empty one.
        errors.required(&path, "");
    } else {
        label_selector(errors, Some(selector), &path);
    }
}

/// Checks the template of a workload whose pods always restart. The selector has
/// to match the template's labels.
fn replica_template(
    errors: &mut Errors,
    template: &PodTemplateSpec,
    selector: &LabelSelector,
    replicas: Option<i32>,
) {
    let path = SPEC.child("template");
    let none = BTreeMap::new();
    let labels = template.metadata.as_ref().and_then(|meta| meta.labels.as_ref()).unwrap_or(&none);
    if !selector_is_empty(selector) && !selector_matches(selector, labels) {
        let detail = "`selector` does not match template `labels`";
        errors.invalid(&path.child("metadata.labels"), json(labels), detail);
    }
    spec::validate_template(errors, template, &path);
    always_restarts(errors, template, &path);
    if replicas.unwrap_or_default() > 1 {
        only_reads_disks(errors, template, &path);
    }
}

/// Refuses writable GCE disks: only one pod can write to such a disk.
fn only_reads_disks(errors: &mut Errors, template: &PodTemplateSpec, path: &Path<'_>) {
    let volumes = template.spec.as_ref().map(|spec| list(&spec.volumes)).unwrap_or_default();
    let path = path.child("spec.volumes");
    for (index, volume) in volumes.iter().enumerate() {
        if let Some(disk) = &volume.gce_persistent_disk
            && disk.read_only != Some(true)
        {
            let detail = "must be read-only for replicated pods > 1; GCE PD can only be mounted \
                          on multiple machines if it is read-only";
            let path = path.index(index);
            errors.invalid(&path.child("gcePersistentDisk.readOnly"), false, detail);
        }
    }
}

fn always_restarts(errors: &mut Errors, template: &PodTemplateSpec, path: &Path<'_>) {
    let spec = template.spec.as_ref();
    let policy = spec.map(|spec| text(&spec.restart_policy)).unwrap_or_default();
    if policy != "Always" {
        errors.not_supported(&path.child("spec.restartPolicy"), policy, &["Always"]);
    }
    if spec.is_some_and(|spec| spec.active_deadline_seconds.is_some()) {
        let detail = "activeDeadlineSeconds in ReplicaSet is not Supported";
        errors.forbidden(&path.child("spec.activeDeadlineSeconds"), detail);
    }
}

/// Checks the replica counts of a status. None may exceed `replicas`.
fn replica_status(errors: &mut Errors, replicas: i32, parts: &[(&str, Option<i32>)]) {
    errors.counts(&STATUS, &[("replicas", Some(replicas))]);
    errors.counts(&STATUS, parts);
    for (field, count) in parts {
        let count = count.unwrap_or_default();
        if count > replicas {
            errors.invalid(&STATUS.child(field), count, "cannot be greater than status.replicas");
        }
    }
}

/// Desired replicas, 1 by default.
fn wanted(object: &Value) -> i64 {
    object["spec"]["replicas"].as_i64().unwrap_or(1)
}

/// Ready and desired replicas: `2/3`.
fn ready_of_wanted(object: &Value) -> String {
    format!("{}/{}", table::number(&object["status"]["readyReplicas"]), wanted(object))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    pub(super) fn minimal() -> Value {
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
