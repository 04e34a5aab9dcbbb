//! The kind Deployment, which runs replicated pods and replaces them step by step when the pod
//! template changes.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    APPS, format_ready_replicas, validate_generation_and_hash_collision_count,
    validate_replica_counts, validate_selector_and_template,
};
use crate::catalogue::subresources::{SCALE, SCALE_PATHS, status_subresource};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, STATUS, fill_text, json, or_default, set_default_if_none};
use crate::kinds::core::pod::defaults;
use crate::table::template::{append_template_cells, templated};
use crate::table::{self, Column, Printer};
use crate::validation::count::{
    is_zero_count_or_percent, reject_above_100_percent, validate_count_or_percent,
};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Deployment",
    plural: "deployments",
    singular: "deployment",
    warn: Some(warnings::workload),
    short_names: &["deploy"],
    categories: &["all"],
    subresources: &[SCALE, status_subresource("Deployment", "apps", "v1")],
    behaviour: &Typed::<Deployment> {
        default: Some(set_defaults),
        rules: Rules { status_keeps_labels: true, ..Rules::FULL },
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    scale: Some(&SCALE_PATHS),
    ..APPS
};

fn set_defaults(deployment: &mut Deployment) {
    let spec = deployment.spec.get_or_insert_default();
    set_default_if_none(&mut spec.replicas, 1);
    set_default_if_none(&mut spec.revision_history_limit, 10);
    set_default_if_none(&mut spec.progress_deadline_seconds, 600);
    let strategy = spec.strategy.get_or_insert_default();
    fill_text(&mut strategy.type_, "RollingUpdate");
    if strategy.type_.as_deref() == Some("RollingUpdate") {
        let rolling = strategy.rolling_update.get_or_insert_default();
        set_default_if_none(&mut rolling.max_unavailable, IntOrString::String("25%".to_owned()));
        set_default_if_none(&mut rolling.max_surge, IntOrString::String("25%".to_owned()));
    }
    defaults::fill_pod_template_defaults(&mut spec.template);
}

impl Validate for Deployment {
    fn validate(errors: &mut Errors, deployment: &Self) {
        validate_spec(errors, &or_default(&deployment.spec));
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            let parts = [
                ("updatedReplicas", status.updated_replicas),
                ("readyReplicas", status.ready_replicas),
                ("availableReplicas", status.available_replicas),
            ];
            validate_replica_counts(errors, status.replicas.unwrap_or_default(), &parts);
            errors.counts(
                &STATUS,
                &[
                    ("unavailableReplicas", status.unavailable_replicas),
                    ("terminatingReplicas", status.terminating_replicas),
                ],
            );
            let old_collisions = or_default(&old.status).collision_count;
            return validate_generation_and_hash_collision_count(
                errors,
                status.observed_generation,
                status.collision_count,
                old_collisions,
            );
        }
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        validate_spec(errors, &new);
        errors.immutable(&SPEC.child("selector"), &new.selector, &old.selector);
    }
}

fn validate_spec(errors: &mut Errors, spec: &DeploymentSpec) {
    errors.counts(&SPEC, &[("replicas", spec.replicas)]);
    validate_selector_and_template(errors, &spec.template, &spec.selector, "ReplicaSet");
    let strategy = or_default(&spec.strategy);
    let path = SPEC.child("strategy");
    let strategy_type = strategy.type_.as_deref();
    errors.one_of(&path, strategy_type, &["Recreate", "RollingUpdate"]);
    match (strategy_type, &strategy.rolling_update) {
        (Some("Recreate"), Some(_)) => {
            let detail = "may not be specified when strategy `type` is 'Recreate'";
            errors.forbidden(&path.child("rollingUpdate"), detail);
        }
        (Some("RollingUpdate"), None) => {
            let detail = "this should be defaulted and never be nil";
            errors.required(&path.child("rollingUpdate"), detail);
        }
        (Some("RollingUpdate"), Some(rolling)) => {
            validate_rolling_update(errors, rolling, &path.child("rollingUpdate"));
        }
        _ => {}
    }
    errors.counts(
        &SPEC,
        &[
            ("minReadySeconds", spec.min_ready_seconds),
            ("revisionHistoryLimit", spec.revision_history_limit),
        ],
    );
    if let Some(deadline) = spec.progress_deadline_seconds {
        let path = SPEC.child("progressDeadlineSeconds");
        errors.non_negative(&path, deadline);
        if deadline <= spec.min_ready_seconds.unwrap_or_default() {
            errors.invalid(&path, deadline, "must be greater than minReadySeconds");
        }
    }
}

fn validate_rolling_update(
    errors: &mut Errors,
    rolling: &RollingUpdateDeployment,
    path: &Path<'_>,
) {
    let zero = IntOrString::Int(0);
    let unavailable = rolling.max_unavailable.as_ref().unwrap_or(&zero);
    let surge = rolling.max_surge.as_ref().unwrap_or(&zero);
    let unavailable_path = path.child("maxUnavailable");
    validate_count_or_percent(errors, unavailable, &unavailable_path);
    validate_count_or_percent(errors, surge, &path.child("maxSurge"));
    if is_zero_count_or_percent(unavailable) && is_zero_count_or_percent(surge) {
        errors.invalid(&unavailable_path, json(unavailable), "may not be 0 when `maxSurge` is 0");
    }
    reject_above_100_percent(errors, unavailable, &unavailable_path);
}

static PRINTER: Printer = Printer {
    columns: templated![
        Column::text("Ready", "Pods that are ready, of those wanted."),
        Column::integer("Up-to-date", "Pods of the newest template."),
        Column::integer("Available", "Pods that have been ready for long enough."),
    ],
    row: |object, now| {
        let status = &object["status"];
        let cells = vec![
            table::name(object),
            format_ready_replicas(object).into(),
            table::integer_or_zero(&status["updatedReplicas"]).into(),
            table::integer_or_zero(&status["availableReplicas"]).into(),
            table::age(object, now),
        ];
        append_template_cells(cells, &object["spec"])
    },
};

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::kinds::apps::tests::minimal_workload;
    use crate::kinds::testing::{Kind, row, wide_row};

    #[test]
    fn defaults_to_rolling_updates() {
        let mut object: Deployment = serde_json::from_value(json!({
            "metadata": {"name": "web"},
            "spec": {"selector": {}, "template": {"spec": {"containers": []}}},
        }))
        .unwrap();
        set_defaults(&mut object);
        let spec = serde_json::to_value(object.spec).unwrap();
        assert_eq!(spec["replicas"], 1);
        assert_eq!(spec["revisionHistoryLimit"], 10);
        assert_eq!(spec["progressDeadlineSeconds"], 600);
        assert_eq!(
            spec["strategy"],
            json!({
                "type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"},
            })
        );
        assert_eq!(spec["template"]["spec"]["restartPolicy"], "Always");
        assert_eq!(spec["template"]["spec"]["enableServiceLinks"], json!(null), "pods only");
    }

    #[test]
    fn defaults_keep_given_fields() {
        let mut object: Deployment = serde_json::from_value(json!({
            "spec": {
                "replicas": 0,
                "strategy": {"type": "Recreate"},
                "selector": {},
                "template": {"spec": {"containers": []}},
            },
        }))
        .unwrap();
        set_defaults(&mut object);
        let spec = object.spec.unwrap();
        assert_eq!(spec.replicas, Some(0));
        assert_eq!(spec.strategy.unwrap().rolling_update, None);
    }

    const OTHER_SELECTOR: fn() -> Value = || json!({"matchLabels": {"app": "other"}});

    #[test]
    fn validation() {
        let kind = Kind::<Deployment> { minimal: minimal_workload(), default: set_defaults };
        let mismatch =
            "spec.template.metadata.labels: Invalid: `selector` does not match template `labels`";
        kind.assert_create_cases(&[
            ("/spec/replicas", json!(-1), &["spec.replicas: Invalid: must be greater than or equal to 0"]),
            ("/spec/selector", json!(null), &["spec.selector: Required", mismatch]),
            ("/spec/selector", OTHER_SELECTOR(), &[mismatch]),
            (
                "/spec/selector/matchExpressions",
                json!([{"key": "a", "operator": "In"}, {"key": "b", "operator": "x", "values": ["c d"]}]),
                &[
                    "spec.selector.matchExpressions[0].values: Required: must be specified when \
                     `operator` is 'In' or 'NotIn'",
                    "spec.selector.matchExpressions[1].operator: Invalid: not a valid selector \
                     operator",
                    "spec.selector.matchExpressions[1].values[0]: Invalid",
                    "spec.selector: Invalid: invalid label selector",
                ],
            ),
            ("/spec/template/metadata/labels", json!(null), &[mismatch]),
            ("/spec/template/spec/restartPolicy", json!("Never"), &["spec.template.spec.restartPolicy: NotSupported: supported values: \"Always\""]),
            ("/spec/template/spec/containers", json!([]), &["spec.template.spec.containers: Required"]),
            (
                "/spec/strategy",
                json!({"type": "Recreate", "rollingUpdate": {"maxSurge": 1}}),
                &["spec.strategy.rollingUpdate: Forbidden: may not be specified when strategy `type` is 'Recreate'"],
            ),
            ("/spec/strategy", json!({"type": "x"}), &["spec.strategy: NotSupported"]),
            (
                "/spec/strategy",
                json!({"rollingUpdate": {"maxSurge": "0%", "maxUnavailable": 0}}),
                &["spec.strategy.rollingUpdate.maxUnavailable: Invalid: may not be 0 when `maxSurge` is 0"],
            ),
            (
                "/spec/strategy",
                json!({"rollingUpdate": {"maxSurge": "x", "maxUnavailable": "101%"}}),
                &[
                    "spec.strategy.rollingUpdate.maxSurge: Invalid: a valid percent string must be",
                    "spec.strategy.rollingUpdate.maxUnavailable: Invalid: must not be greater \
                     than 100%",
                ],
            ),
            ("/spec/progressDeadlineSeconds", json!(0), &["spec.progressDeadlineSeconds: Invalid: must be greater than minReadySeconds"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/spec/replicas", json!(5), &[]),
                (
                    "/spec/selector",
                    OTHER_SELECTOR(),
                    &["spec.selector: Invalid: field is immutable", mismatch],
                ),
            ],
        );
        kind.assert_update_cases(
            Part::Status,
            &[(
                "/status",
                json!({"unavailableReplicas": -1}),
                &["status.unavailableReplicas: Invalid"],
            )],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"replicas": 3}, "status": {"readyReplicas": 2, "updatedReplicas": 1, "availableReplicas": 2}});
        assert_eq!(row(&ENTRY, object), "x | 2/3 | 1 | 2 | 5m");
    }

    #[test]
    fn prints_wide_columns() {
        let template = json!({"spec": {"containers": [
            {"name": "a", "image": "i"},
            {"name": "b", "image": "j"},
        ]}});
        let object =
            json!({"spec": {"template": template, "selector": {"matchLabels": {"app": "x"}}}});
        assert_eq!(wide_row(&ENTRY, object), "a,b | i,j | app=x");
    }
}
