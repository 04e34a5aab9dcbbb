//! Turns the measurement of one metric into a proposed number of replicas, and into the metric's
//! entry in the autoscaler's status. This module does no I/O.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::parse_quantity;
use skiff_api::quantity;
use skiff_api::reasons;

use crate::workloads::autoscaler::error::MetricError;
use crate::workloads::autoscaler::metrics::MetricMeasurement;
use crate::workloads::autoscaler::replicas::{
    CombinedUsage, ReadingsByPod, ScaledWorkload, TargetUsagePerPod,
    replicas_for_average_value_target, replicas_for_per_pod_metric, replicas_for_value_target,
    resource_requests_by_pod,
};

/// The number of replicas that one metric proposes, and the measurement behind this number.
pub(super) struct ReplicaProposal {
    /// The number of replicas that the workload needs according to this one metric.
    pub(super) replicas: i32,
    /// The metric's entry in `status.currentMetrics`, which contains the measured value.
    pub(super) status: MetricStatus,
    /// The name of the metric as it appears in Events and conditions.
    pub(super) metric_name: String,
}

/// Compares the measurement of a metric with the metric's target, and proposes a number of
/// replicas.
pub(super) fn propose_replicas(
    metric: &MetricSpec,
    measurement: MetricMeasurement,
    workload: ScaledWorkload<'_>,
) -> Result<ReplicaProposal, MetricError> {
    let type_ = metric.type_.clone();
    let status = MetricStatus { type_, ..MetricStatus::default() };
    match measurement {
        MetricMeasurement::PerPod(readings) => {
            propose_replicas_for_per_pod_metric(metric, status, &readings, workload)
        }
        MetricMeasurement::Single(value) => {
            propose_replicas_for_single_value_metric(metric, status, value, workload)
        }
    }
}

/// Proposes a number of replicas for a metric of the type `Resource`, `ContainerResource` or
/// `Pods`. Such a metric has one reading for each pod.
fn propose_replicas_for_per_pod_metric(
    metric: &MetricSpec,
    status: MetricStatus,
    readings: &ReadingsByPod,
    workload: ScaledWorkload<'_>,
) -> Result<ReplicaProposal, MetricError> {
    let (resource, container, target) = match metric {
        MetricSpec { resource: Some(source), .. } => (Some(&source.name), None, &source.target),
        MetricSpec { container_resource: Some(source), .. } => {
            (Some(&source.name), Some(source.container.as_str()), &source.target)
        }
        MetricSpec { pods: Some(source), .. } => (None, None, &source.target),
        _ => return Err("the metric has no source that is measured per pod".into()),
    };
    let per_pod_target = match (resource, target.average_utilization) {
        (Some(resource), Some(percent)) if target.average_value.is_none() => {
            let requests = resource_requests_by_pod(workload.pods, resource, container)?;
            TargetUsagePerPod::Utilization(percent, requests)
        }
        _ => TargetUsagePerPod::Average(target_in_thousandths(target.average_value.as_ref())?),
    };
    let is_cpu = resource.is_some_and(|resource| resource == "cpu");
    let (replicas, usage) =
        replicas_for_per_pod_metric(workload, readings, &per_pod_target, is_cpu)?;
    Ok(build_replica_proposal_for_per_pod_metric(metric, status, replicas, usage))
}

/// Proposes a number of replicas for a metric of the type `Object` or `External`. Such a metric
/// has a single `value`, in thousandths of its unit.
fn propose_replicas_for_single_value_metric(
    metric: &MetricSpec,
    mut status: MetricStatus,
    value: i64,
    workload: ScaledWorkload<'_>,
) -> Result<ReplicaProposal, MetricError> {
    let (identifier, target) = match metric {
        MetricSpec { object: Some(source), .. } => (&source.metric, &source.target),
        MetricSpec { external: Some(source), .. } => (&source.metric, &source.target),
        _ => return Err("the metric has no source that is a single value".into()),
    };

    // The target applies either to the total value, or to each pod's share of the value.
    let targets_total_value = match &metric.object {
        Some(_) => target.type_ == "Value" && target.value.is_some(),
        None => target.average_value.is_none(),
    };
    let mut current = MetricValueStatus::default();
    let replicas = if targets_total_value {
        let target_value = target_in_thousandths(target.value.as_ref())?;
        let replicas = replicas_for_value_target(workload, value, target_value)?;
        current.value = Some(quantity_from_thousandths(value, None));
        replicas
    } else {
        let target_average = target_in_thousandths(target.average_value.as_ref())?;
        let (replicas, value_per_pod) =
            replicas_for_average_value_target(workload, value, target_average);
        current.average_value = Some(quantity_from_thousandths(value_per_pod, None));
        replicas
    };

    let metric_name = match &metric.object {
        Some(source) => {
            status.object = Some(ObjectMetricStatus {
                described_object: source.described_object.clone(),
                metric: identifier.clone(),
                current,
            });
            format!("{} metric {}", source.described_object.kind, identifier.name)
        }
        None => {
            status.external = Some(ExternalMetricStatus { metric: identifier.clone(), current });
            format!("external metric {}", identifier.name)
        }
    };
    Ok(ReplicaProposal { replicas, status, metric_name })
}

/// Builds the result for a metric that is measured per pod. It contains the metric's name and the
/// number of `replicas` that the metric asks for. It also contains the current usage, for the
/// autoscaler's status.
fn build_replica_proposal_for_per_pod_metric(
    metric: &MetricSpec,
    status: MetricStatus,
    replicas: i32,
    usage: CombinedUsage,
) -> ReplicaProposal {
    let pod_resource = metric.resource.as_ref().map(|source| source.name.as_str());
    let container_resource = metric.container_resource.as_ref().map(|source| source.name.as_str());
    let resource = pod_resource.or(container_resource);
    let current = MetricValueStatus {
        average_utilization: usage.percent,
        average_value: Some(quantity_from_thousandths(usage.average, resource)),
        value: None,
    };
    let suffix = if usage.percent.is_some() { " utilization (percentage of request)" } else { "" };
    let (metric_name, status) = match metric {
        MetricSpec { resource: Some(source), .. } => (
            format!("{} resource{suffix}", source.name),
            MetricStatus {
                resource: Some(ResourceMetricStatus { name: source.name.clone(), current }),
                ..status
            },
        ),
        MetricSpec { container_resource: Some(source), .. } => (
            format!("{} container resource{suffix}", source.name),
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
    ReplicaProposal { replicas, status, metric_name }
}

/// Converts a metric's target into thousandths of its unit. Fails if the target is missing, invalid
/// or not positive.
fn target_in_thousandths(target: Option<&Quantity>) -> Result<i64, MetricError> {
    let thousandths = target.and_then(parse_quantity).map(quantity::Quantity::millis);
    thousandths.filter(|thousandths| *thousandths > 0).ok_or_else(|| {
        "invalid metric source: neither a value target nor an average value target was set".into()
    })
}

/// Converts thousandths into a quantity. A whole number of bytes of memory gets a binary suffix,
/// such as `Mi`.
fn quantity_from_thousandths(thousandths: i64, resource: Option<&str>) -> Quantity {
    let is_whole_number = thousandths.checked_rem(1000) == Some(0);
    let quantity = match resource {
        Some("memory") if is_whole_number => {
            quantity::Quantity::from_bytes(thousandths.saturating_div(1000))
        }
        _ => quantity::Quantity::from_millis(thousandths),
    };
    Quantity(quantity.to_string())
}

/// Returns the reason and the message of the Event for a metric that cannot be used.
pub(super) fn describe_metric_failure(
    metric: &MetricSpec,
    error: String,
) -> (&'static str, String) {
    let measured_quantity = |target: &MetricTarget| {
        if target.average_value.is_some() { "usage" } else { "utilization" }
    };
    match metric {
        MetricSpec { resource: Some(source), .. } => (
            reasons::FAILED_GET_RESOURCE_METRIC,
            format!("failed to get {} {}: {error}", source.name, measured_quantity(&source.target)),
        ),
        MetricSpec { container_resource: Some(source), .. } => (
            reasons::FAILED_GET_CONTAINER_RESOURCE_METRIC,
            format!("failed to get {} {}: {error}", source.name, measured_quantity(&source.target)),
        ),
        MetricSpec { pods: Some(_), .. } => (reasons::FAILED_GET_PODS_METRIC, error),
        MetricSpec { object: Some(_), .. } => (reasons::FAILED_GET_OBJECT_METRIC, error),
        MetricSpec { external: Some(_), .. } => (reasons::FAILED_GET_EXTERNAL_METRIC, error),
        _ => ("InvalidMetricSourceType", error),
    }
}
