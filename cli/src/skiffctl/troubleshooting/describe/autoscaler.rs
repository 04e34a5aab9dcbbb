//! The `describe` output for a HorizontalPodAutoscaler: its metrics, its limits and its rules for
//! scaling.

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscaler, MetricIdentifier, MetricSpec, MetricStatus,
    MetricTarget, MetricValueStatus,
};

use super::format::or_unset;
use super::page::{Page, put};
use crate::skiffctl::shared::typed::{items, non_empty};

pub(super) fn describe_autoscaler(page: &mut Page, autoscaler: HorizontalPodAutoscaler) {
    let metadata = autoscaler.metadata;
    let spec = autoscaler.spec.unwrap_or_default();
    let status = autoscaler.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_labels_and_annotations(&metadata);
    page.write_creation_time(&metadata);
    let workload = &spec.scale_target_ref;
    put!(page, 0, "Reference:\t{}/{}", workload.kind, workload.name);
    put!(page, 0, "Metrics:\t( current / target )");
    for (index, metric) in items(&spec.metrics).iter().enumerate() {
        let observed = items(&status.current_metrics).get(index).cloned().unwrap_or_default();
        write_metric(page, metric.clone(), observed);
    }
    put!(page, 0, "Min replicas:\t{}", or_unset(spec.min_replicas));
    put!(page, 0, "Max replicas:\t{}", spec.max_replicas);
    if let Some(behavior) = &spec.behavior {
        write_scaling_rules(page, "Scale Up", &behavior.scale_up);
        write_scaling_rules(page, "Scale Down", &behavior.scale_down);
    }
    let current = status.current_replicas.unwrap_or(0);
    let desired = status.desired_replicas;
    put!(page, 0, "{} pods:\t{current} current / {desired} desired", workload.kind);
    let rows = status.conditions.into_iter().flatten().map(|condition| {
        [
            condition.type_,
            condition.status,
            condition.reason.unwrap_or_default(),
            condition.message.unwrap_or_default(),
        ]
    });
    page.write_conditions(["Type", "Status", "Reason", "Message"], rows);
}

/// Writes one line with a metric's title, its current value and its target.
fn write_metric(page: &mut Page, metric: MetricSpec, observed: MetricStatus) {
    let custom_title = |identifier: &MetricIdentifier| {
        format!("{:?} on {}", identifier.name, metric.type_.to_lowercase())
    };
    let (title, target, current) = if let Some(source) = metric.resource {
        let current = observed.resource.map(|status| status.current);
        (resource_title(&source.name, &source.target), source.target, current)
    } else if let Some(source) = metric.container_resource {
        let current = observed.container_resource.map(|status| status.current);
        (resource_title(&source.name, &source.target), source.target, current)
    } else if let Some(source) = metric.pods {
        let current = observed.pods.map(|status| status.current);
        (custom_title(&source.metric), source.target, current)
    } else if let Some(source) = metric.object {
        let current = observed.object.map(|status| status.current);
        (custom_title(&source.metric), source.target, current)
    } else {
        let source = metric.external.unwrap_or_default();
        let current = observed.external.map(|status| status.current);
        (custom_title(&source.metric), source.target, current)
    };
    let current = current.and_then(format_current_value).unwrap_or_else(|| "<unknown>".into());
    put!(page, 1, "{title}:\t{current} / {}", format_target(target));
}

fn resource_title(resource: &str, target: &MetricTarget) -> String {
    match target.average_utilization {
        Some(_) => format!("resource {resource} on pods  (as a percentage of request)"),
        None => format!("resource {resource} on pods"),
    }
}

fn format_target(target: MetricTarget) -> String {
    match target.average_utilization {
        Some(percent) => format!("{percent}%"),
        None => or_unset(target.average_value.or(target.value).map(|quantity| quantity.0)),
    }
}

fn format_current_value(current: MetricValueStatus) -> Option<String> {
    match current.average_utilization {
        Some(percent) => {
            Some(format!("{percent}% ({})", current.average_value.unwrap_or_default().0))
        }
        None => current.average_value.or(current.value).map(|quantity| quantity.0),
    }
}

fn write_scaling_rules(page: &mut Page, title: &str, rules: &Option<HPAScalingRules>) {
    let Some(rules) = rules else { return };
    put!(page, 0, "{title}:");
    if let Some(window) = rules.stabilization_window_seconds {
        put!(page, 1, "Stabilization Window: {window} seconds");
    }
    put!(page, 1, "Select Policy: {}", non_empty(&rules.select_policy).unwrap_or("Max"));
    put!(page, 1, "Policies:");
    for policy in items(&rules.policies) {
        let kind = &policy.type_;
        let value = policy.value;
        let period = policy.period_seconds;
        put!(page, 2, "- Type: {kind}\tValue: {value}\tPeriod: {period} seconds");
    }
}
