//! The kind DaemonSet, which runs one pod on every matching node.

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, RollingUpdateDaemonSet};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use super::{APPS, validate_generation_and_hash_collision_count, validate_selector_and_template};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, STATUS, fill_text, json, or_default, set_default_if_none};
use crate::kinds::core::pod::defaults;
use crate::meta::annotation;
use crate::shape::{self, Shape, Struct};
use crate::table::template::{append_template_cells, templated};
use crate::table::{self, Column, Printer};
use crate::untyped::Place as _;
use crate::validation::count::{
    is_zero_count_or_percent, reject_above_100_percent, validate_count_or_percent,
};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "DaemonSet",
    plural: "daemonsets",
    singular: "daemonset",
    warn: Some(warnings::warn_about_daemon_set),
    short_names: &["ds"],
    categories: &["all"],
    subresources: &[status_subresource("DaemonSet", "apps", "v1")],
    behaviour: &Typed::<DaemonSet> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..APPS
};

fn set_defaults(daemon_set: &mut DaemonSet) {
    let spec = daemon_set.spec.get_or_insert_default();
    set_default_if_none(&mut spec.revision_history_limit, 10);
    let strategy = spec.update_strategy.get_or_insert_default();
    fill_text(&mut strategy.type_, "RollingUpdate");
    if strategy.type_.as_deref() == Some("RollingUpdate") {
        let rolling = strategy.rolling_update.get_or_insert_default();
        set_default_if_none(&mut rolling.max_unavailable, IntOrString::Int(1));
        set_default_if_none(&mut rolling.max_surge, IntOrString::Int(0));
    }
    if let Some(rolling) = &mut strategy.rolling_update {
        set_default_if_none(&mut rolling.max_unavailable, IntOrString::Int(0));
        set_default_if_none(&mut rolling.max_surge, IntOrString::Int(0));
    }
    defaults::fill_pod_template_defaults(&mut spec.template);
}

/// Updates the annotation that contains a DaemonSet's template generation. The generation grows by
/// one whenever the pod template changes, and the DaemonSet's pods get it as a label.
pub(crate) fn update_template_generation(new: &mut Value, old: Option<&Value>) {
    const KEY: &str = "deprecated.daemonset.template.generation";
    let annotated = annotation(old.unwrap_or(new), KEY).and_then(|value| value.parse::<i64>().ok());
    let mut generation = annotated.unwrap_or(1).max(1);
    let template_shape = Struct::named("core.v1.PodTemplateSpec").map_or(Shape::Any, Shape::Struct);
    if let Some(old) = old
        && !shape::same(&old["spec"]["template"], &new["spec"]["template"], template_shape)
    {
        generation = generation.saturating_add(1);
    }
    new.put(&["metadata", "annotations", KEY], generation.to_string());
}

impl Validate for DaemonSet {
    fn validate(errors: &mut Errors, daemon_set: &Self) {
        validate_spec(errors, &or_default(&daemon_set.spec));
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            errors.counts(
                &STATUS,
                &[
                    ("currentNumberScheduled", Some(status.current_number_scheduled)),
                    ("numberMisscheduled", Some(status.number_misscheduled)),
                    ("desiredNumberScheduled", Some(status.desired_number_scheduled)),
                    ("numberReady", Some(status.number_ready)),
                    ("updatedNumberScheduled", status.updated_number_scheduled),
                    ("numberAvailable", status.number_available),
                    ("numberUnavailable", status.number_unavailable),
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

fn validate_spec(errors: &mut Errors, spec: &DaemonSetSpec) {
    validate_selector_and_template(errors, &spec.template, &spec.selector, "DaemonSet");
    errors.counts(&SPEC, &[("minReadySeconds", spec.min_ready_seconds)]);
    let strategy = or_default(&spec.update_strategy);
    let path = SPEC.child("updateStrategy");
    let strategy_type = strategy.type_.as_deref();
    errors.one_of(&path, strategy_type, &["OnDelete", "RollingUpdate"]);
    if strategy_type == Some("RollingUpdate") {
        let path = path.child("rollingUpdate");
        match &strategy.rolling_update {
            None => errors.required(&path, ""),
            Some(rolling) => validate_rolling_update(errors, rolling, &path),
        }
    }
    errors.counts(&SPEC, &[("revisionHistoryLimit", spec.revision_history_limit)]);
}

/// Validates the settings of a rolling update. Exactly one of `maxUnavailable` and `maxSurge` must
/// be non-zero. A node then either loses its old pod first, or gets its new pod first.
fn validate_rolling_update(errors: &mut Errors, rolling: &RollingUpdateDaemonSet, path: &Path<'_>) {
    let zero = IntOrString::Int(0);
    let unavailable = rolling.max_unavailable.as_ref().unwrap_or(&zero);
    let surge = rolling.max_surge.as_ref().unwrap_or(&zero);
    let unavailable_path = path.child("maxUnavailable");
    let surge_path = path.child("maxSurge");
    for (value, path) in [(unavailable, &unavailable_path), (surge, &surge_path)] {
        validate_count_or_percent(errors, value, path);
        reject_above_100_percent(errors, value, path);
    }
    match (is_zero_count_or_percent(unavailable), is_zero_count_or_percent(surge)) {
        (true, true) => {
            errors.required(&unavailable_path, "cannot be 0 when maxSurge is 0");
        }
        (false, false) => {
            let detail = "may not be set when maxUnavailable is non-zero";
            errors.invalid(&surge_path, json(surge), detail);
        }
        _ => {}
    }
}

static PRINTER: Printer = Printer {
    columns: templated![
        Column::integer("Desired", "Nodes that should run a pod."),
        Column::integer("Current", "Nodes that run a pod and should."),
        Column::integer("Ready", "Pods that are ready."),
        Column::integer("Up-to-date", "Pods of the newest template."),
        Column::integer("Available", "Pods that have been ready for long enough."),
        Column::text("Node Selector", "Labels of the nodes."),
    ],
    row: |object, now| {
        let status = &object["status"];
        let cells = vec![
            table::name(object),
            table::integer_or_zero(&status["desiredNumberScheduled"]).into(),
            table::integer_or_zero(&status["currentNumberScheduled"]).into(),
            table::integer_or_zero(&status["numberReady"]).into(),
            table::integer_or_zero(&status["updatedNumberScheduled"]).into(),
            table::integer_or_zero(&status["numberAvailable"]).into(),
            table::format_labels(&object["spec"]["template"]["spec"]["nodeSelector"]).into(),
            table::age(object, now),
        ];
        append_template_cells(cells, &object["spec"])
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::apps::tests::minimal_workload;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<DaemonSet> { minimal: minimal_workload(), default: set_defaults };
        kind.assert_create_cases(&[
            ("/spec/template/spec/restartPolicy", json!("OnFailure"), &["spec.template.spec.restartPolicy: NotSupported"]),
            (
                "/spec/updateStrategy",
                json!({"rollingUpdate": {"maxUnavailable": 0}}),
                &["spec.updateStrategy.rollingUpdate.maxUnavailable: Required: cannot be 0 when maxSurge is 0"],
            ),
            (
                "/spec/updateStrategy",
                json!({"rollingUpdate": {"maxUnavailable": 1, "maxSurge": 1}}),
                &["spec.updateStrategy.rollingUpdate.maxSurge: Invalid: may not be set when maxUnavailable is non-zero"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[(
                "/spec/selector",
                json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]}),
                &["spec.selector: Invalid: field is immutable"],
            )],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"template": {"spec": {"nodeSelector": {"b": "c", "a": ""}}}}, "status": {"desiredNumberScheduled": 2, "currentNumberScheduled": 2, "numberReady": 1}});
        assert_eq!(row(&ENTRY, object), "x | 2 | 2 | 1 | 0 | 0 | a=,b=c | 5m");
    }
}
