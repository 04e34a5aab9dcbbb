//! The kind HorizontalPodAutoscaler, which adjusts the number of a workload's replicas based on
//! metrics.
//!
//! Objects are stored as `autoscaling/v2`, and are also served as `autoscaling/v1`.

mod columns;

use k8s_openapi::api::autoscaling::v1;
use k8s_openapi::api::autoscaling::v2::{
    self, CrossVersionObjectReference, HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscaler,
    HorizontalPodAutoscalerSpec, MetricIdentifier, MetricSpec, MetricTarget, ResourceMetricSource,
};

use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Legacy, Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, list, or_default, set_default_if_none, text};
use crate::kinds::core::pod::resources;
use crate::meta::split_api_version;
use crate::validation::lists::validate_each;
use crate::validation::names;
use crate::versions::convert::hpa;

pub(crate) const ENTRY: Resource = Resource {
    group: "autoscaling",
    version: "v2",
    kind: "HorizontalPodAutoscaler",
    plural: "horizontalpodautoscalers",
    singular: "horizontalpodautoscaler",
    short_names: &["hpa"],
    categories: &["all"],
    subresources: &[status_subresource("HorizontalPodAutoscaler", "autoscaling", "v2")],
    behaviour: &Typed::<v2::HorizontalPodAutoscaler> {
        default: Some(set_defaults),
        rules: Rules::STATUS,
        printer: &columns::PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

const V1_VIEW: Legacy = Legacy {
    current: ("autoscaling", "v2", "horizontalpodautoscalers"),
    own_type: true,
    reshaped: true,
    warning: None,
    to_current: hpa::v1_to_v2,
    from_current: hpa::v2_to_v1,
    allows: |_| false,
};

/// The catalogue entry that serves the stored HorizontalPodAutoscalers as `autoscaling/v1`.
pub(super) const V1: Resource = Resource {
    version: "v1",
    subresources: &[status_subresource("HorizontalPodAutoscaler", "autoscaling", "v1")],
    behaviour: &Typed::<v1::HorizontalPodAutoscaler> { rules: Rules::STATUS, ..Typed::PLAIN },
    legacy: Some(&V1_VIEW),
    ..ENTRY
};

/// Sets the defaults of a HorizontalPodAutoscaler. Without metrics, the target is an average usage
/// of 80% of the requested CPU.
fn set_defaults(autoscaler: &mut HorizontalPodAutoscaler) {
    let spec = autoscaler.spec.get_or_insert_default();
    set_default_if_none(&mut spec.min_replicas, 1);
    if spec.metrics.as_ref().is_none_or(Vec::is_empty) {
        spec.metrics = Some(vec![cpu_utilization_metric(80)]);
    }
    if let Some(behavior) = &mut spec.behavior {
        set_scale_up_defaults(behavior.scale_up.get_or_insert_default());
        set_scale_down_defaults(behavior.scale_down.get_or_insert_default());
    }
}

fn cpu_utilization_metric(percent: i32) -> MetricSpec {
    MetricSpec {
        type_: "Resource".to_owned(),
        resource: Some(ResourceMetricSource {
            name: "cpu".to_owned(),
            target: MetricTarget {
                type_: "Utilization".to_owned(),
                average_utilization: Some(percent),
                ..MetricTarget::default()
            },
        }),
        ..MetricSpec::default()
    }
}

fn scaling_policy(kind: &str, value: i32) -> HPAScalingPolicy {
    HPAScalingPolicy { type_: kind.to_owned(), value, period_seconds: 15 }
}

fn set_scale_up_defaults(rules: &mut HPAScalingRules) {
    set_default_if_none(&mut rules.stabilization_window_seconds, 0);
    set_default_if_none(&mut rules.select_policy, "Max".to_owned());
    set_default_if_none(
        &mut rules.policies,
        vec![scaling_policy("Pods", 4), scaling_policy("Percent", 100)],
    );
}

/// Sets the defaults of the rules for scaling down. The stabilization window is left unset, because
/// the autoscaler's controller has a default for it.
fn set_scale_down_defaults(rules: &mut HPAScalingRules) {
    set_default_if_none(&mut rules.select_policy, "Max".to_owned());
    set_default_if_none(&mut rules.policies, vec![scaling_policy("Percent", 100)]);
}

impl Validate for HorizontalPodAutoscaler {
    fn validate(errors: &mut Errors, autoscaler: &Self) {
        validate_spec(errors, &or_default(&autoscaler.spec));
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            let path = Path::root("status");
            errors.non_negative(&path.child("desiredReplicas"), status.desired_replicas);
            errors.counts(&path, &[("currentReplicas", status.current_replicas)]);
        } else {
            validate_spec(errors, &or_default(&new.spec));
        }
    }
}

fn validate_spec(errors: &mut Errors, spec: &HorizontalPodAutoscalerSpec) {
    validate_replica_bounds(errors, spec.min_replicas, spec.max_replicas);
    let target = &spec.scale_target_ref;
    validate_object_reference(errors, target, &SPEC.child("scaleTargetRef"));
    let version = text(&target.api_version);
    if split_api_version(version).0.is_empty() && target.kind != "ReplicationController" {
        let detail = "apiVersion must specify API group";
        errors.invalid(&SPEC.child("scaleTargetRef.apiVersion"), version, detail);
    }
    validate_each(errors, list(&spec.metrics), &SPEC.child("metrics"), validate_metric);
    if let Some(behavior) = &spec.behavior {
        let path = SPEC.child("behavior");
        for (field, rules) in [("scaleUp", &behavior.scale_up), ("scaleDown", &behavior.scale_down)]
        {
            if let Some(rules) = rules {
                validate_scaling_rules(errors, rules, &path.child(field));
            }
        }
    }
}

fn validate_replica_bounds(errors: &mut Errors, min: Option<i32>, max: i32) {
    if let Some(min) = min
        && min < 1
    {
        let detail = "must be greater than or equal to 1";
        errors.invalid(&SPEC.child("minReplicas"), min, detail);
    }
    let path = SPEC.child("maxReplicas");
    if max < 1 {
        errors.invalid(&path, max, "must be greater than 0");
    }
    if min.is_some_and(|min| max < min) {
        errors.invalid(&path, max, "must be greater than or equal to `minReplicas`");
    }
}

fn validate_object_reference(
    errors: &mut Errors,
    object: &CrossVersionObjectReference,
    path: &Path<'_>,
) {
    errors.check_required_format(&path.child("kind"), &object.kind, names::path_segment);
    errors.check_required_format(&path.child("name"), &object.name, names::path_segment);
    let version = text(&object.api_version);
    if version.matches('/').count() > 1 {
        let detail = format!("unexpected GroupVersion string: {version}");
        errors.invalid(&path.child("apiVersion"), version, detail);
    }
}

fn validate_metric(errors: &mut Errors, metric: &MetricSpec, path: &Path<'_>) {
    let kinds = ["ContainerResource", "External", "Object", "Pods", "Resource"];
    let kind = metric.type_.as_str();
    if kind.is_empty() {
        errors.required(&path.child("type"), "must specify a metric source type");
    }
    errors.one_of(&path.child("type"), Some(kind), &kinds);

    let sources = [
        ("Object", "object", metric.object.as_ref().map(|source| &source.target)),
        ("External", "external", metric.external.as_ref().map(|source| &source.target)),
        ("Pods", "pods", metric.pods.as_ref().map(|source| &source.target)),
        ("Resource", "resource", metric.resource.as_ref().map(|source| &source.target)),
        (
            "ContainerResource",
            "containerResource",
            metric.container_resource.as_ref().map(|source| &source.target),
        ),
    ];
    let mut given =
        sources.into_iter().filter_map(|(kind, field, target)| Some((kind, field, target?)));
    if let Some((kind, field, target)) = given.next() {
        let path = path.child(field);
        validate_first_metric_source(errors, metric, &path);
        validate_metric_target(errors, target, kind, &path.child("target"));
    }
    let has_several_sources = given.next().is_some();
    for (source_kind, field, target) in sources {
        let path = path.child(field);
        if source_kind == kind && target.is_none() {
            errors.required(&path, "must populate information for the given metric source");
        } else if source_kind != kind && target.is_some() && has_several_sources {
            errors.forbidden(&path, "must populate the given metric source only");
        }
    }
}

/// Validates the names and references in a metric's source, such as `object` or `pods`. If several
/// sources are set, only the first source is checked.
fn validate_first_metric_source(errors: &mut Errors, metric: &MetricSpec, path: &Path<'_>) {
    if let Some(source) = &metric.object {
        validate_object_reference(errors, &source.described_object, &path.child("describedObject"));
        validate_metric_name(errors, &source.metric, path);
    } else if let Some(source) = &metric.external {
        validate_metric_name(errors, &source.metric, path);
    } else if let Some(source) = &metric.pods {
        validate_metric_name(errors, &source.metric, path);
    } else if let Some(source) = &metric.resource {
        errors.check_not_empty(&source.name, &path.child("name"));
    } else if let Some(source) = &metric.container_resource {
        match source.name.as_str() {
            "" => errors.required(&path.child("name"), "must specify a resource name"),
            name => resources::validate_container_resource_name(errors, name, &path.child("name")),
        }
        errors.check_required_format(
            &path.child("container"),
            &source.container,
            names::dns1123_label,
        );
    }
}

/// Validates the name of a metric. The name must be a valid path segment, because it becomes part
/// of a URL.
fn validate_metric_name(errors: &mut Errors, metric: &MetricIdentifier, path: &Path<'_>) {
    let path = path.child("metric.name");
    if metric.name.is_empty() {
        errors.required(&path, "must specify a metric name");
    } else {
        errors.check_format(&path, &metric.name, names::path_segment);
    }
}

fn validate_metric_target(
    errors: &mut Errors,
    target: &MetricTarget,
    source_kind: &str,
    path: &Path<'_>,
) {
    let kinds = ["AverageValue", "Utilization", "Value"];
    let target_kind = target.type_.as_str();
    if target_kind.is_empty() {
        errors.required(&path.child("type"), "must specify a metric target type");
    }
    if !kinds.contains(&target_kind) {
        let detail = "must be either Utilization, Value, or AverageValue";
        errors.invalid(&path.child("type"), target_kind, detail);
    }
    for (field, value) in [("value", &target.value), ("averageValue", &target.average_value)] {
        if let Some(value) = value
            && !resources::is_positive(value)
        {
            errors.invalid(&path.child(field), value.0.as_str(), "must be positive");
        }
    }
    if let Some(percent) = target.average_utilization
        && percent < 1
    {
        errors.invalid(&path.child("averageUtilization"), percent, "must be greater than 0");
    }
    let average_value_path = path.child("averageValue");
    let has_value = target.value.is_some();
    let has_average_value = target.average_value.is_some();
    let has_utilization = target.average_utilization.is_some();
    match source_kind {
        "Resource" | "ContainerResource" if !has_utilization && !has_average_value => {
            let detail = "must set either a target raw value or a target utilization";
            errors.required(&path.child("averageUtilization"), detail);
        }
        "Resource" | "ContainerResource" if has_utilization && has_average_value => {
            let detail = "may not set both a target raw value and a target utilization";
            errors.forbidden(&average_value_path, detail);
        }
        "Pods" if !has_average_value => {
            errors.required(&average_value_path, "must specify a positive target averageValue");
        }
        "Object" if !has_value && !has_average_value => {
            errors.required(&average_value_path, "must set either a target value or averageValue");
        }
        "External" if !has_value && !has_average_value => {
            let detail = "must set either a target value for metric or a per-pod target";
            errors.required(&average_value_path, detail);
        }
        "External" if has_value && has_average_value => {
            let detail = "may not set both a target value for metric and a per-pod target";
            errors.forbidden(&path.child("value"), detail);
        }
        _ => {}
    }
}

fn validate_scaling_rules(errors: &mut Errors, rules: &HPAScalingRules, path: &Path<'_>) {
    const MAX_WINDOW_SECONDS: i32 = 3600;
    const MAX_PERIOD_SECONDS: i32 = 1800;
    if let Some(seconds) = rules.stabilization_window_seconds {
        let path = path.child("stabilizationWindowSeconds");
        errors.non_negative(&path, seconds);
        if seconds > MAX_WINDOW_SECONDS {
            errors.invalid(
                &path,
                seconds,
                format!("must be less than or equal to {MAX_WINDOW_SECONDS}"),
            );
        }
    }
    if let Some(tolerance) = &rules.tolerance {
        resources::validate_non_negative_quantity(errors, tolerance, &path.child("tolerance"));
    }
    let select = rules.select_policy.as_deref();
    errors.one_of(&path.child("selectPolicy"), select, &["Disabled", "Max", "Min"]);
    let policies = list(&rules.policies);
    let path = path.child("policies");
    if policies.is_empty() {
        errors.required(&path, "must specify at least one Policy");
    }
    for (index, policy) in policies.iter().enumerate() {
        let path = path.index(index);
        errors.one_of(&path.child("type"), Some(&policy.type_), &["Percent", "Pods"]);
        for (field, number) in [("value", policy.value), ("periodSeconds", policy.period_seconds)] {
            if number <= 0 {
                errors.invalid(&path.child(field), number, "must be greater than zero");
            }
        }
        if policy.period_seconds > MAX_PERIOD_SECONDS {
            let detail = format!("must be less than or equal to {MAX_PERIOD_SECONDS}");
            errors.invalid(&path.child("periodSeconds"), policy.period_seconds, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<HorizontalPodAutoscaler> {
            minimal: json!({"metadata": {"name": "h", "namespace": "dev"}, "spec": {"maxReplicas": 5, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/maxReplicas", json!(0), &["spec.maxReplicas: Invalid: must be greater than 0", "spec.maxReplicas: Invalid: must be greater than or equal to `minReplicas`"]),
            ("/spec/scaleTargetRef", json!({"apiVersion": "a/v1"}), &["spec.scaleTargetRef.kind: Required", "spec.scaleTargetRef.name: Required"]),
            ("/spec/metrics", json!([{"type": "Pods"}]), &["spec.metrics[0].pods: Required: must populate information for the given metric source"]),
            (
                "/spec/metrics",
                json!([{"type": "Resource", "resource": {"name": "", "target": {"type": "x"}}}]),
                &[
                    "spec.metrics[0].resource.name: Required",
                    "spec.metrics[0].resource.target.type: Invalid: must be either Utilization",
                    "spec.metrics[0].resource.target.averageUtilization: Required",
                ],
            ),
            (
                "/spec/metrics",
                json!([{"type": "External", "external": {"metric": {"name": "a/b"},
                    "target": {"type": "Value", "value": "1", "averageValue": "1"}}}]),
                &[
                    "spec.metrics[0].external.metric.name: Invalid: may not contain '/'",
                    "spec.metrics[0].external.target.value: Forbidden",
                ],
            ),
            (
                "/spec/metrics",
                json!([{"type": "Object", "object": {"metric": {"name": ""}, "describedObject": {},
                    "target": {"type": "Value"}}}]),
                &[
                    "spec.metrics[0].object.describedObject.kind: Required",
                    "spec.metrics[0].object.describedObject.name: Required",
                    "spec.metrics[0].object.metric.name: Required: must specify a metric name",
                    "spec.metrics[0].object.target.averageValue: Required: must set either",
                ],
            ),
            ("/spec/behavior", json!({"scaleDown": {"tolerance": "-1"}}), &["spec.behavior.scaleDown.tolerance: Invalid"]),
            ("/spec/behavior", json!({"scaleUp": {"stabilizationWindowSeconds": 4000}}), &["spec.behavior.scaleUp.stabilizationWindowSeconds: Invalid: must be less than or equal to 3600"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[(
                "/spec/minReplicas",
                json!(-1),
                &["spec.minReplicas: Invalid: must be greater than or equal to 1"],
            )],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"scaleTargetRef": {"kind": "Deployment", "name": "d"}, "maxReplicas": 5,
                "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}]}, "status": {"desiredReplicas": 2}});
        assert_eq!(
            row(&ENTRY, object),
            "x | Deployment/d | cpu: <unknown>/80% | <unset> | 5 | 2 | 5m"
        );
    }
}
