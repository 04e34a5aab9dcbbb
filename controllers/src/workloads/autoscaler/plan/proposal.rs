//! The replicas for which one metric asks, and its part of the status. Pure.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::parse_quantity;
use skiff_api::quantity;
use skiff_api::reasons;

use crate::workloads::autoscaler::error::MetricError;
use crate::workloads::autoscaler::metrics::Measured;
use crate::workloads::autoscaler::replicas::{
    Goal, Usage, Workload, for_pods, for_share, for_value, requests,
};

/// The replicas for which one metric asks.
pub(super) struct Proposal {
    /// Their number.
    pub(super) replicas: i32,
    /// The measured value.
    pub(super) status: MetricStatus,
    /// The metric's name in events.
    pub(super) name: String,
}

/// Compares the measurement of a metric with its target.
pub(super) fn propose(
    metric: &MetricSpec,
    measured: Measured,
    workload: Workload<'_>,
) -> Result<Proposal, MetricError> {
    let type_ = metric.type_.clone();
    let status = MetricStatus { type_, ..MetricStatus::default() };
    match measured {
        Measured::PerPod(readings) => {
            let (resource, container, target) = match metric {
                MetricSpec { resource: Some(source), .. } => {
                    (Some(&source.name), None, &source.target)
                }
                MetricSpec { container_resource: Some(source), .. } => {
                    (Some(&source.name), Some(source.container.as_str()), &source.target)
                }
                MetricSpec { pods: Some(source), .. } => (None, None, &source.target),
                _ => return Err("the metric has no source that is measured per pod".into()),
            };
            let goal = match (resource, target.average_utilization) {
                (Some(resource), Some(percent)) if target.average_value.is_none() => {
                    Goal::Utilization(percent, requests(workload.pods, resource, container)?)
                }
                _ => Goal::Average(goal(target.average_value.as_ref())?),
            };
            let is_cpu = resource.is_some_and(|resource| resource == "cpu");
            let (replicas, usage) = for_pods(workload, &readings, &goal, is_cpu)?;
            Ok(per_pod(metric, status, replicas, usage))
        }
        Measured::Single(value) => {
            let (identifier, target) = match metric {
                MetricSpec { object: Some(source), .. } => (&source.metric, &source.target),
                MetricSpec { external: Some(source), .. } => (&source.metric, &source.target),
                _ => return Err("the metric has no source that is a single value".into()),
            };
            let by_value = match &metric.object {
                Some(_) => target.type_ == "Value" && target.value.is_some(),
                None => target.average_value.is_none(),
            };
            let (replicas, current) = if by_value {
                let replicas = for_value(workload, value, goal(target.value.as_ref())?)?;
                let value = Some(quantity_of(value, None));
                (replicas, MetricValueStatus { value, ..MetricValueStatus::default() })
            } else {
                let (replicas, share) =
                    for_share(workload, value, goal(target.average_value.as_ref())?);
                let average_value = Some(quantity_of(share, None));
                (replicas, MetricValueStatus { average_value, ..MetricValueStatus::default() })
            };
            let identifier = identifier.clone();
            let name = match &metric.object {
                Some(source) => {
                    format!("{} metric {}", source.described_object.kind, identifier.name)
                }
                None => format!("external metric {}", identifier.name),
            };
            let status = match &metric.object {
                Some(source) => MetricStatus {
                    object: Some(ObjectMetricStatus {
                        described_object: source.described_object.clone(),
                        metric: identifier,
                        current,
                    }),
                    ..status
                },
                None => MetricStatus {
                    external: Some(ExternalMetricStatus { metric: identifier, current }),
                    ..status
                },
            };
            Ok(Proposal { replicas, status, name })
        }
    }
}

/// The proposal of a metric that is measured per pod.
fn per_pod(metric: &MetricSpec, status: MetricStatus, replicas: i32, usage: Usage) -> Proposal {
    let resource = metric.resource.as_ref().map(|source| source.name.as_str());
    let resource =
        resource.or(metric.container_resource.as_ref().map(|source| source.name.as_str()));
    let current = MetricValueStatus {
        average_utilization: usage.percent,
        average_value: Some(quantity_of(usage.average, resource)),
        value: None,
    };
    let share = if usage.percent.is_some() { " utilization (percentage of request)" } else { "" };
    let (name, status) = match metric {
        MetricSpec { resource: Some(source), .. } => (
            format!("{} resource{share}", source.name),
            MetricStatus {
                resource: Some(ResourceMetricStatus { name: source.name.clone(), current }),
                ..status
            },
        ),
        MetricSpec { container_resource: Some(source), .. } => (
            format!("{} container resource{share}", source.name),
            MetricStatus {
                container_resource: Some(ContainerResourceMetricStatus {
                    name: source.name.clone(),
                    container: source.container.clone(),
                    current,
                }),
                ..status
            },
        ),
        _ => {
            let identifier =
                metric.pods.as_ref().map(|source| source.metric.clone()).unwrap_or_default();
            let name = format!("pods metric {}", identifier.name);
            let pods = Some(PodsMetricStatus { metric: identifier, current });
            (name, MetricStatus { pods, ..status })
        }
    };
    Proposal { replicas, status, name }
}

/// The target's value in thousandths.
fn goal(target: Option<&Quantity>) -> Result<i64, MetricError> {
    let goal = target.and_then(parse_quantity).map(quantity::Quantity::millis);
    goal.filter(|goal| *goal > 0).ok_or_else(|| {
        "invalid metric source: neither a value target nor an average value target was set".into()
    })
}

/// A quantity of thousandths; memory has binary suffixes.
fn quantity_of(thousandths: i64, resource: Option<&str>) -> Quantity {
    let whole = thousandths.checked_rem(1000) == Some(0);
    let quantity = match resource {
        Some("memory") if whole => quantity::Quantity::from_bytes(thousandths.saturating_div(1000)),
        _ => quantity::Quantity::from_millis(thousandths),
    };
    Quantity(quantity.to_string())
}

/// Reason and message of a metric that cannot be used.
pub(super) fn failure_of(metric: &MetricSpec, error: String) -> (&'static str, String) {
    let measure = |target: &MetricTarget| {
        if target.average_value.is_some() { "usage" } else { "utilization" }
    };
    match metric {
        MetricSpec { resource: Some(source), .. } => (
            reasons::FAILED_GET_RESOURCE_METRIC,
            format!("failed to get {} {}: {error}", source.name, measure(&source.target)),
        ),
        MetricSpec { container_resource: Some(source), .. } => (
            reasons::FAILED_GET_CONTAINER_RESOURCE_METRIC,
            format!("failed to get {} {}: {error}", source.name, measure(&source.target)),
        ),
        MetricSpec { pods: Some(_), .. } => (reasons::FAILED_GET_PODS_METRIC, error),
        MetricSpec { object: Some(_), .. } => (reasons::FAILED_GET_OBJECT_METRIC, error),
        MetricSpec { external: Some(_), .. } => (reasons::FAILED_GET_EXTERNAL_METRIC, error),
        _ => ("InvalidMetricSourceType", error),
    }
}
