//! Plans the next step of a HorizontalPodAutoscaler. This module does no I/O.
//!
//! The metric that recommends the most replicas decides. If a metric cannot be measured, the other
//! metrics may still scale the target up, but they may not scale it down.

mod proposal;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition,
    HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus, MetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skiff_api::conditions;
use skiff_api::pod::parse_quantity;
use skiff_api::reasons;
use tokio::time::Instant;

use self::proposal::{describe_metric_failure, propose_replicas};
use super::behavior::{ScalingHistory, ScalingLimits};
use super::metrics::MetricMeasurement;
use super::replicas::{MetricTargetTolerance, ScaledWorkload};
use crate::framework::events::PlannedEvent;
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::workloads::autoscaler::error::MetricError;

/// The default tolerance (10%), for an autoscaler that specifies none. A deviation from a metric's
/// target causes no scaling if it is within the tolerance.
const DEFAULT_TOLERANCE: f64 = 0.1;

/// While an autoscaler or a pod is younger than this, a missing target or metric is expected to
/// appear soon.
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

/// The result of reconciling an autoscaler once: its new status, the Events to record, and the new
/// number of replicas for the scaled workload.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AutoscalerPlan {
    pub(super) status: HorizontalPodAutoscalerStatus,
    pub(super) notices: Vec<PlannedEvent>,
    /// The new number of replicas and the reason for the change, or `None` if the target is not
    /// scaled.
    pub(super) rescale: Option<(i32, String)>,
    /// True if the scaled workload or its metrics are missing, but will probably appear soon. That
    /// is the case if the autoscaler or one of the pods was just created. The controller then
    /// checks again sooner than usual.
    pub(super) is_starting_up: bool,
    now: Timestamp,
}

/// The current time on the wall clock and on the monotonic clock, which is never adjusted.
#[derive(Debug, Clone, Copy)]
pub(super) struct CurrentTime {
    pub(super) wall: Timestamp,
    pub(super) monotonic: Instant,
}

/// The action that follows from comparing the target's current replicas with the autoscaler's
/// minimum and maximum.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MinMaxReplicasDecision {
    /// Do nothing, because somebody has scaled the target to zero to turn autoscaling off.
    ScalingDisabled,
    /// The workload has fewer replicas than `minReplicas` or more than `maxReplicas`. Scale it to
    /// this number of replicas. The string is the reason, for the Event.
    ScaleToBound(i32, &'static str),
    /// The workload's number of replicas is between `minReplicas` and `maxReplicas`, so the metrics
    /// decide how to scale it.
    FollowMetrics,
}

/// Compares the target's current replicas with the autoscaler's `minReplicas` and `maxReplicas`.
pub(super) fn check_replica_bounds(
    spec: &HorizontalPodAutoscalerSpec,
    replicas: i32,
) -> MinMaxReplicasDecision {
    let min_replicas = spec.min_replicas.unwrap_or(1);
    if replicas == 0 {
        MinMaxReplicasDecision::ScalingDisabled
    } else if replicas > spec.max_replicas {
        let reason = "Current number of replicas above Spec.MaxReplicas";
        MinMaxReplicasDecision::ScaleToBound(spec.max_replicas, reason)
    } else if replicas < min_replicas {
        let reason = "Current number of replicas below Spec.MinReplicas";
        MinMaxReplicasDecision::ScaleToBound(min_replicas, reason)
    } else {
        MinMaxReplicasDecision::FollowMetrics
    }
}

impl AutoscalerPlan {
    /// Creates a plan that starts from the autoscaler's current status and changes nothing yet.
    pub(super) fn new(autoscaler: &HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let status = autoscaler.status.clone().unwrap_or_default();
        Self { status, notices: Vec::new(), rescale: None, is_starting_up: false, now }
    }

    /// Reports in a condition and an Event that the target's `scale` subresource cannot be read.
    pub(super) fn report_unreadable_scale(
        &mut self,
        autoscaler: &HorizontalPodAutoscaler,
        error: String,
    ) {
        let message =
            format!("the HPA controller was unable to get the target's current scale: {error}");
        self.set_condition("AbleToScale", false, "FailedGetScale", message);
        self.add_warning_event("FailedGetScale", error);
        self.is_starting_up = was_created_recently(&autoscaler.metadata, self.now);
    }

    pub(super) fn set_condition(
        &mut self,
        type_: &str,
        is_true: bool,
        reason: &str,
        message: String,
    ) {
        let condition = HorizontalPodAutoscalerCondition {
            type_: type_.to_owned(),
            status: conditions::status(is_true).to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(meta::time(self.now)),
        };
        conditions::set(self.status.conditions.get_or_insert_default(), condition);
    }

    pub(super) fn add_warning_event(&mut self, reason: &'static str, message: String) {
        self.notices.push(PlannedEvent::new(Warning, reason, message));
    }

    /// Reports in the condition `ScalingActive` and in an Event that the metrics cannot be used.
    pub(super) fn report_scaling_inactive(&mut self, reason: &'static str, message: String) {
        self.set_condition("ScalingActive", false, reason, message.clone());
        self.add_warning_event(reason, message);
    }

    /// Sets the replica counts and the current metrics in the status. If `desired` is `None`, the
    /// previous `desiredReplicas` is kept.
    fn set_replicas_and_metrics(
        &mut self,
        current: i32,
        desired: Option<i32>,
        metrics: Option<Vec<MetricStatus>>,
    ) {
        self.status.current_replicas = Some(current);
        if let Some(desired) = desired {
            self.status.desired_replicas = desired;
        }
        self.status.current_metrics = metrics;
    }

    /// Reports that autoscaling is disabled, because the target was scaled to zero.
    pub(super) fn report_scaling_disabled(&mut self) {
        let message = "scaling is disabled since the replica count of the target is zero";
        self.set_condition("ScalingActive", false, reasons::SCALING_DISABLED, message.into());
        self.set_replicas_and_metrics(0, Some(0), None);
    }

    /// Plans to scale the target to `replicas`, which is the autoscaler's minimum or maximum.
    pub(super) fn plan_scaling_to_min_or_max_replicas(
        &mut self,
        current: i32,
        replicas: i32,
        reason: &str,
    ) {
        self.set_replicas_and_metrics(current, Some(replicas), None);
        self.rescale = Some((replicas, reason.to_owned()));
    }

    /// Plans the number of replicas from the `measurements`, which must have the same order as the
    /// autoscaler's `spec.metrics`.
    pub(super) fn plan_replicas_from_metrics(
        &mut self,
        autoscaler: &HorizontalPodAutoscaler,
        scale: &Scale,
        pods: &[Arc<Pod>],
        measurements: Vec<Result<MetricMeasurement, MetricError>>,
        history: &mut ScalingHistory,
        now: CurrentTime,
    ) {
        let default_spec = HorizontalPodAutoscalerSpec::default();
        let spec = autoscaler.spec.as_ref().unwrap_or(&default_spec);
        let current = spec_replicas(scale);
        let workload = ScaledWorkload {
            pods,
            replicas: current,
            observed_replicas: scale.status.as_ref().map_or(0, |status| status.replicas),
            tolerance: tolerance_from_spec(spec),
            now: now.wall,
        };

        // Each metric proposes a number of replicas. Keep the highest number and its metric's name.
        let metric_specs = spec.metrics.as_deref().unwrap_or_default();
        let mut highest: Option<(i32, String)> = None;
        let mut statuses = Vec::new();
        let mut first_failure = None;
        let mut failures = 0_usize;
        for (metric, measurement) in metric_specs.iter().zip(measurements) {
            match measurement
                .and_then(|measurement| propose_replicas(metric, measurement, workload))
            {
                Ok(proposal) => {
                    statuses.push(proposal.status);
                    if highest.as_ref().is_none_or(|(replicas, _)| proposal.replicas > *replicas) {
                        highest = Some((proposal.replicas, proposal.metric_name));
                    }
                }
                Err(error) => {
                    statuses.push(MetricStatus::default());
                    failures = failures.saturating_add(1);
                    let (reason, error) = describe_metric_failure(metric, error.to_string());
                    self.add_warning_event(reason, error.clone());
                    first_failure.get_or_insert((reason, error));
                }
            }
        }

        // Do not scale down if a metric has failed, because that metric might need more replicas.
        if let Some((reason, error)) = first_failure
            && highest.as_ref().is_none_or(|(replicas, _)| *replicas < current)
        {
            let message = format!("the HPA was unable to compute the replica count: {error}");
            self.set_condition("ScalingActive", false, reason, message);
            self.add_warning_event(
                "FailedComputeMetricsReplicas",
                format!(
                    "invalid metrics ({failures} invalid out of {}), first error is: {error}",
                    metric_specs.len(),
                ),
            );
            self.is_starting_up =
                pods.iter().any(|pod| was_created_recently(&pod.metadata, now.wall));
            self.set_replicas_and_metrics(current, None, Some(statuses));
            return;
        }
        let Some((proposed, metric)) = highest else {
            self.set_replicas_and_metrics(current, Some(current), None);
            return;
        };
        self.set_condition(
            "ScalingActive",
            true,
            "ValidMetricFound",
            format!("the HPA was able to successfully calculate a replica count from {metric}"),
        );

        // Apply the autoscaler's limits to the proposed number of replicas.
        let behavior = spec.behavior.as_ref();
        let limits =
            ScalingLimits { min: spec.min_replicas.unwrap_or(1), max: spec.max_replicas, behavior };
        let limited =
            history.apply_scaling_limits_to_replicas(limits, current, proposed, now.monotonic);
        let (reason, message) = limited.able_to_scale;
        self.set_condition("AbleToScale", true, reason, message.into());
        let (reason, message) = limited.scaling_limited;
        self.set_condition("ScalingLimited", limited.is_limited, reason, message.into());
        self.set_replicas_and_metrics(current, Some(limited.replicas), Some(statuses));
        if limited.replicas != current {
            let reason = match proposed {
                _ if proposed > current => format!("{metric} above target"),
                _ if proposed < current => "All metrics below target".to_owned(),
                _ => String::new(),
            };
            self.rescale = Some((limited.replicas, reason));
        }
    }
}

fn was_created_recently(object: &ObjectMeta, now: Timestamp) -> bool {
    let created = object.creation_timestamp.as_ref();
    created.is_some_and(|time| skiff_util::clock::later(time.0, STARTUP_PERIOD) > now)
}

/// Returns the `spec.replicas` of a `scale` subresource, or 0 if the field is missing.
pub(super) fn spec_replicas(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}

fn tolerance_from_spec(spec: &HorizontalPodAutoscalerSpec) -> MetricTargetTolerance {
    let behavior = spec.behavior.as_ref();
    let configured_tolerance = |rules: Option<&HPAScalingRules>| {
        let quantity = rules?.tolerance.as_ref()?;
        Some(parse_quantity(quantity)?.as_f64())
    };
    let scale_down_rules = behavior.and_then(|behavior| behavior.scale_down.as_ref());
    let scale_up_rules = behavior.and_then(|behavior| behavior.scale_up.as_ref());
    MetricTargetTolerance {
        down: configured_tolerance(scale_down_rules).unwrap_or(DEFAULT_TOLERANCE),
        up: configured_tolerance(scale_up_rules).unwrap_or(DEFAULT_TOLERANCE),
    }
}

#[cfg(test)]
mod tests;
