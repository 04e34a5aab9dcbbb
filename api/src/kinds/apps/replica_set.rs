//! The kind ReplicaSet, which keeps a fixed number of pods running. All pods come from one
//! template.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::Value;

use super::{
    APPS, desired_replicas, validate_generation_and_hash_collision_count, validate_replica_counts,
    validate_replica_template, validate_selector_and_template,
};
use crate::catalogue::subresources::{SCALE, SCALE_PATHS, status_subresource};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, STATUS, or_default, set_default_if_none};
use crate::kinds::core::pod::defaults;
use crate::table::template::{append_template_cells_with_selector, templated};
use crate::table::{self, Column, Printer};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ReplicaSet",
    plural: "replicasets",
    singular: "replicaset",
    warn: Some(warnings::workload),
    short_names: &["rs"],
    categories: &["all"],
    subresources: &[SCALE, status_subresource("ReplicaSet", "apps", "v1")],
    behaviour: &Typed::<ReplicaSet> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        selectable: &["status.replicas"],
        ..Typed::with_validation()
    },
    scale: Some(&SCALE_PATHS),
    ..APPS
};

fn set_defaults(replica_set: &mut ReplicaSet) {
    let spec = replica_set.spec.get_or_insert_default();
    set_default_if_none(&mut spec.replicas, 1);
    defaults::fill_pod_template_defaults(spec.template.get_or_insert_default());
}

impl Validate for ReplicaSet {
    fn validate(errors: &mut Errors, replica_set: &Self) {
        validate_spec(errors, &or_default(&replica_set.spec));
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            let parts =
                [status.fully_labeled_replicas, status.ready_replicas, status.available_replicas];
            validate_status_counts(errors, status.observed_generation, status.replicas, parts);
            errors.counts(&STATUS, &[("terminatingReplicas", status.terminating_replicas)]);
            return;
        }
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        validate_spec(errors, &new);
        errors.immutable(&SPEC.child("selector"), &new.selector, &old.selector);
    }
}

fn validate_spec(errors: &mut Errors, spec: &ReplicaSetSpec) {
    errors
        .counts(&SPEC, &[("replicas", spec.replicas), ("minReadySeconds", spec.min_ready_seconds)]);
    validate_selector_and_template(
        errors,
        &or_default(&spec.template),
        &spec.selector,
        "ReplicaSet",
    );
}

/// Validates the pod template of a ReplicationController. The template is required, although its
/// Rust type is an `Option`.
pub(crate) fn validate_required_template(
    errors: &mut Errors,
    template: Option<&PodTemplateSpec>,
    selector: &LabelSelector,
) {
    match template {
        None => errors.required(&SPEC.child("template"), ""),
        Some(template) => {
            validate_replica_template(errors, template, selector, "ReplicationController")
        }
    }
}

/// Checks the replica counts in the status of a ReplicaSet or
/// ReplicationController.
pub(crate) fn validate_status_counts(
    errors: &mut Errors,
    generation: Option<i64>,
    replicas: i32,
    [fully_labeled, ready, available]: [Option<i32>; 3],
) {
    let parts = [
        ("fullyLabeledReplicas", fully_labeled),
        ("readyReplicas", ready),
        ("availableReplicas", available),
    ];
    validate_replica_counts(errors, replicas, &parts);
    validate_generation_and_hash_collision_count(errors, generation, None, None);
}

pub(crate) static PRINTER: Printer = Printer {
    columns: templated![
        Column::integer("Desired", "Pods that are wanted."),
        Column::integer("Current", "Pods that exist."),
        Column::integer("Ready", "Pods that are ready."),
    ],
    row: |object, now| table_row(object, now, table::format_selector(&object["spec"]["selector"])),
};

/// Returns the table row of a ReplicaSet or ReplicationController.
pub(crate) fn table_row(object: &Value, now: Timestamp, selector: String) -> Vec<Value> {
    let status = &object["status"];
    let cells = vec![
        table::name(object),
        desired_replicas(object).into(),
        table::integer_or_zero(&status["replicas"]).into(),
        table::integer_or_zero(&status["readyReplicas"]).into(),
        table::age(object, now),
    ];
    append_template_cells_with_selector(cells, &object["spec"], selector)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::apps::tests::minimal_workload;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<ReplicaSet> { minimal: minimal_workload(), default: set_defaults };
        kind.assert_create_cases(&[
            (
                "/spec/template",
                json!(null),
                &[
                    "spec.template.metadata.labels: Invalid",
                    "spec.template.spec.containers: Required",
                ],
            ),
            ("/spec/minReadySeconds", json!(-1), &["spec.minReadySeconds: Invalid"]),
            (
                "/spec/selector",
                json!(null),
                &["spec.selector: Required", "spec.template.metadata.labels"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Status,
            &[(
                "/status",
                json!({"replicas": 1, "readyReplicas": 2}),
                &["status.readyReplicas: Invalid: cannot be greater than status.replicas"],
            )],
        );
    }

    #[test]
    fn prints_columns() {
        let object =
            json!({"spec": {"replicas": 3}, "status": {"replicas": 2, "readyReplicas": 1}});
        assert_eq!(row(&ENTRY, object), "x | 3 | 2 | 1 | 5m");
    }
}
