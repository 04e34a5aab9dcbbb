//! The kind PodDisruptionBudget, which limits how many of an application's pods may be evicted
//! voluntarily.

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use serde_json::Value;

use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, STATUS, json, list, or_default};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::count::{reject_above_100_percent, validate_count_or_percent};
use crate::validation::meta::label_selector;
use crate::validation::{MetaRules, condition, names};

pub(crate) const ENTRY: Resource = Resource {
    group: "policy",
    kind: "PodDisruptionBudget",
    plural: "poddisruptionbudgets",
    singular: "poddisruptionbudget",
    short_names: &["pdb"],
    subresources: &[status_subresource("PodDisruptionBudget", "policy", "v1")],
    behaviour: &Typed::<PodDisruptionBudget> {
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

impl Validate for PodDisruptionBudget {
    const META: MetaRules = MetaRules::namespaced(names::path_segment_name);

    fn validate(errors: &mut Errors, budget: &Self) {
        validate_spec(errors, &or_default(&budget.spec));
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            condition::validate_standard_conditions(
                errors,
                list(&status.conditions),
                &STATUS.child("conditions"),
            );
            errors.counts(
                &Path::root("status"),
                &[
                    ("disruptionsAllowed", Some(status.disruptions_allowed)),
                    ("currentHealthy", Some(status.current_healthy)),
                    ("desiredHealthy", Some(status.desired_healthy)),
                    ("expectedPods", Some(status.expected_pods)),
                ],
            );
        } else {
            validate_spec(errors, &or_default(&new.spec));
        }
    }
}

fn validate_spec(errors: &mut Errors, spec: &PodDisruptionBudgetSpec) {
    if spec.min_available.is_some() && spec.max_unavailable.is_some() {
        let detail = "minAvailable and maxUnavailable cannot be both set";
        errors.invalid(&SPEC, json(spec), detail);
    }
    for (field, bound) in
        [("minAvailable", &spec.min_available), ("maxUnavailable", &spec.max_unavailable)]
    {
        if let Some(bound) = bound {
            validate_count_or_percent(errors, bound, &SPEC.child(field));
            reject_above_100_percent(errors, bound, &SPEC.child(field));
        }
    }
    label_selector(errors, spec.selector.as_ref(), &SPEC.child("selector"));
    errors.one_of(
        &SPEC.child("unhealthyPodEvictionPolicy"),
        spec.unhealthy_pod_eviction_policy.as_deref(),
        &["AlwaysAllow", "IfHealthyBudget"],
    );
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Min Available", "Pods that must stay available."),
        Column::text("Max Unavailable", "Pods that may be unavailable."),
        Column::integer("Allowed Disruptions", "Pods that may be evicted now."),
        AGE,
    ],
    row: |object, now| {
        let format_bound = |value: &Value| match value {
            Value::Null => "N/A".to_owned(),
            Value::String(percent) => percent.clone(),
            number => number.to_string(),
        };
        vec![
            table::name(object),
            format_bound(&object["spec"]["minAvailable"]).into(),
            format_bound(&object["spec"]["maxUnavailable"]).into(),
            table::integer_or_zero(&object["status"]["disruptionsAllowed"]).into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<PodDisruptionBudget> {
            minimal: json!({"metadata": {"name": "b", "namespace": "dev"}, "spec": {"minAvailable": 1, "selector": {}}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            (
                "/spec/maxUnavailable",
                json!(1),
                &["spec: Invalid: minAvailable and maxUnavailable cannot be both set"],
            ),
            (
                "/spec/minAvailable",
                json!("x"),
                &["spec.minAvailable: Invalid: a valid percent string"],
            ),
            ("/spec/minAvailable", json!(-1), &["spec.minAvailable: Invalid"]),
        ]);
        kind.assert_update_cases(Part::Main, &[("/spec/minAvailable", json!(2), &[])]);
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"minAvailable": "50%"}, "status": {"disruptionsAllowed": 1}});
        assert_eq!(row(&ENTRY, object), "x | 50% | N/A | 1 | 5m");
    }
}
