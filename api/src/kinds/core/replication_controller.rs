//! Defaults, validation and table columns of the ReplicationController kind. This kind keeps a
//! fixed number of pods running, and its selector is a plain map of labels.

use k8s_openapi::api::core::v1::{ReplicationController, ReplicationControllerSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::catalogue::subresources::{SCALE, SCALE_PATHS, status_subresource};
use crate::catalogue::{Part, Resource, Rules, ScalePaths, Typed, Validate};
use crate::field::{Errors, SPEC, or_default, set_default_if_none};
use crate::kinds::apps::replica_set::{
    self, table_row, validate_required_template, validate_status_counts,
};
use crate::kinds::core::pod::defaults;
use crate::table::{self, Printer};
use crate::validation::meta::selector_is_empty;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ReplicationController",
    plural: "replicationcontrollers",
    orphans: true,
    singular: "replicationcontroller",
    warn: Some(warnings::workload),
    short_names: &["rc"],
    categories: &["all"],
    subresources: &[SCALE, status_subresource("ReplicationController", "", "v1")],
    behaviour: &Typed::<ReplicationController> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        selectable: &["status.replicas"],
        ..Typed::with_validation()
    },
    scale: Some(&ScalePaths { selector: "/spec/selector", ..SCALE_PATHS }),
    ..Resource::BASE
};

/// Fills in the defaults of a ReplicationController. An empty selector and empty labels both
/// default to the labels of the pod template.
fn set_defaults(controller: &mut ReplicationController) {
    let Some(spec) = &mut controller.spec else { return };
    set_default_if_none(&mut spec.replicas, 1);
    let Some(template) = &mut spec.template else { return };
    defaults::fill_pod_template_defaults(template);
    let labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone());
    if let Some(labels) = labels {
        if spec.selector.as_ref().is_none_or(|selector| selector.is_empty()) {
            spec.selector = Some(labels.clone());
        }
        if controller.metadata.labels.as_ref().is_none_or(|labels| labels.is_empty()) {
            controller.metadata.labels = Some(labels);
        }
    }
}

impl Validate for ReplicationController {
    fn validate(errors: &mut Errors, controller: &Self) {
        validate_replication_controller_spec(errors, &or_default(&controller.spec));
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            let replica_counts =
                [status.fully_labeled_replicas, status.ready_replicas, status.available_replicas];
            validate_status_counts(
                errors,
                status.observed_generation,
                status.replicas,
                replica_counts,
            );
        } else {
            validate_replication_controller_spec(errors, &or_default(&new.spec));
        }
    }
}

fn validate_replication_controller_spec(errors: &mut Errors, spec: &ReplicationControllerSpec) {
    errors
        .counts(&SPEC, &[("minReadySeconds", spec.min_ready_seconds), ("replicas", spec.replicas)]);
    let selector = LabelSelector { match_labels: spec.selector.clone(), match_expressions: None };
    if selector_is_empty(&selector) {
        errors.required(&SPEC.child("selector"), "");
    }
    validate_required_template(errors, spec.template.as_ref(), &selector);
}

static PRINTER: Printer = Printer {
    columns: replica_set::PRINTER.columns,
    row: |object, now| table_row(object, now, table::format_labels(&object["spec"]["selector"])),
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn defaults_selector_and_labels_from_the_template() {
        let mut object: ReplicationController = serde_json::from_value(json!({
            "metadata": {"name": "web"},
            "spec": {"template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": []}}},
        }))
        .unwrap();
        set_defaults(&mut object);
        assert_eq!(object.metadata.labels.unwrap()["app"], "web");
        assert_eq!(object.spec.unwrap().selector.unwrap()["app"], "web");
    }

    #[test]
    fn replication_controllers() {
        let kind = Kind::<ReplicationController> {
            minimal: json!({
                "metadata": {"name": "web", "namespace": "dev"},
                "spec": {"template": {
                    "metadata": {"labels": {"app": "web"}},
                    "spec": {"containers": [{"name": "c", "image": "nginx"}]},
                }},
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            (
                "/spec/selector",
                json!({"app": "other"}),
                &["spec.template.metadata.labels: Invalid"],
            ),
            (
                "/spec/template",
                json!(null),
                &["spec.selector: Required", "spec.template: Required"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[("/spec/replicas", json!(-1), &["spec.replicas: Invalid"])],
        );
    }
}
