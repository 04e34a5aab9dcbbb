//! Plans the next step of a HorizontalPodAutoscaler. Pure.
//!
//! The metric that asks for the most replicas decides. One that cannot be measured
//! is left out as long as the number would not fall.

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

use self::proposal::{failure_of, propose};
use super::behavior::{History, Limits};
use super::metrics::Measured;
use super::replicas::{Tolerance, Workload};
use crate::framework::events::Notice;
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::workloads::autoscaler::error::MetricError;

/// Deviation from a target that changes nothing, unless the autoscaler sets one.
const TOLERANCE: f64 = 0.1;

/// Age up to which a missing target or metric may still come.
const STARTING: Duration = Duration::from_secs(60);

/// The result of a pass: the status, events, and the change of the target.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Plan {
    pub(super) status: HorizontalPodAutoscalerStatus,
    pub(super) notices: Vec<Notice>,
    /// The new number of replicas and the reason for it.
    pub(super) rescale: Option<(i32, String)>,
    /// Whether the target or its metrics may be missing only because it is starting.
    pub(super) is_early: bool,
    now: Timestamp,
}

/// The present, by the clock on the wall and by one that is never set.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub(super) wall: Timestamp,
    pub(super) steady: Instant,
}

/// The action that the present number of replicas asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Nothing: somebody has scaled the target to zero to switch scaling off.
    Rest,
    /// This number, for this reason.
    Bound(i32, &'static str),
    /// The metrics decide.
    Metrics,
}

/// Compares the target's replicas with the autoscaler's bounds.
pub(super) fn need(spec: &HorizontalPodAutoscalerSpec, replicas: i32) -> Need {
    let min = spec.min_replicas.unwrap_or(1);
    match replicas {
        0 => Need::Rest,
        _ if replicas > spec.max_replicas => {
            Need::Bound(spec.max_replicas, "Current number of replicas above Spec.MaxReplicas")
        }
        _ if replicas < min => {
            Need::Bound(min, "Current number of replicas below Spec.MinReplicas")
        }
        _ => Need::Metrics,
    }
}

impl Plan {
    /// A plan that changes nothing yet.
    pub(super) fn new(autoscaler: &HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let status = autoscaler.status.clone().unwrap_or_default();
        Self { status, notices: Vec::new(), rescale: None, is_early: false, now }
    }

    /// The target's scale cannot be read.
    pub(super) fn without_target(&mut self, autoscaler: &HorizontalPodAutoscaler, error: String) {
        let message =
            format!("the HPA controller was unable to get the target's current scale: {error}");
        self.condition("AbleToScale", false, "FailedGetScale", message);
        self.warn("FailedGetScale", error);
        self.is_early = is_young(&autoscaler.metadata, self.now);
    }

    pub(super) fn condition(&mut self, type_: &str, holds: bool, reason: &str, message: String) {
        let new = HorizontalPodAutoscalerCondition {
            type_: type_.to_owned(),
            status: conditions::status(holds).to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(meta::time(self.now)),
        };
        conditions::set(self.status.conditions.get_or_insert_default(), new);
    }

    pub(super) fn warn(&mut self, reason: &'static str, message: String) {
        self.notices.push(Notice::new(Warning, reason, message));
    }

    /// The metrics cannot be used, for this reason.
    pub(super) fn inactive(&mut self, reason: &'static str, message: String) {
        self.condition("ScalingActive", false, reason, message.clone());
        self.warn(reason, message);
    }

    /// Sets the present number of replicas, and the wanted one unless that is unknown.
    fn count(&mut self, current: i32, desired: Option<i32>, metrics: Option<Vec<MetricStatus>>) {
        self.status.current_replicas = Some(current);
        if let Some(desired) = desired {
            self.status.desired_replicas = desired;
        }
        self.status.current_metrics = metrics;
    }

    /// Leaves a target alone that was scaled to zero.
    pub(super) fn rest(&mut self) {
        let message = "scaling is disabled since the replica count of the target is zero";
        self.condition("ScalingActive", false, reasons::SCALING_DISABLED, message.into());
        self.count(0, Some(0), None);
    }

    /// Brings a target back into the autoscaler's bounds.
    pub(super) fn bound(&mut self, current: i32, replicas: i32, reason: &str) {
        self.count(current, Some(replicas), None);
        self.rescale = Some((replicas, reason.to_owned()));
    }

    /// Plans by the measurements, which stand in the order of the autoscaler's metrics.
    pub(super) fn with_metrics(
        &mut self,
        autoscaler: &HorizontalPodAutoscaler,
        scale: &Scale,
        pods: &[Arc<Pod>],
        measured: Vec<Result<Measured, MetricError>>,
        history: &mut History,
        now: Now,
    ) {
        let none = HorizontalPodAutoscalerSpec::default();
        let spec = autoscaler.spec.as_ref().unwrap_or(&none);
        let current = replicas_of(scale);
        let observed = scale.status.as_ref().map_or(0, |status| status.replicas);
        let replicas = current;
        let tolerance = tolerance_of(spec);
        let workload = Workload { pods, replicas, observed, tolerance, now: now.wall };

        let specs = spec.metrics.as_deref().unwrap_or_default();
        let mut best: Option<(i32, String)> = None;
        let mut statuses = Vec::new();
        let mut first_failure = None;
        let mut failures = 0_usize;
        for (metric, measured) in specs.iter().zip(measured) {
            match measured.and_then(|measured| propose(metric, measured, workload)) {
                Ok(proposal) => {
                    statuses.push(proposal.status);
                    if best.as_ref().is_none_or(|(most, _)| proposal.replicas > *most) {
                        best = Some((proposal.replicas, proposal.name));
                    }
                }
                Err(error) => {
                    statuses.push(MetricStatus::default());
                    failures = failures.saturating_add(1);
                    let (reason, error) = failure_of(metric, error.to_string());
                    self.warn(reason, error.clone());
                    first_failure.get_or_insert((reason, error));
                }
            }
        }
        if let Some((reason, error)) = first_failure
            && best.as_ref().is_none_or(|(replicas, _)| *replicas < current)
        {
            let message = format!("the HPA was unable to compute the replica count: {error}");
            self.condition("ScalingActive", false, reason, message);
            self.warn(
                "FailedComputeMetricsReplicas",
                format!(
                    "invalid metrics ({failures} invalid out of {}), first error is: {error}",
                    specs.len(),
                ),
            );
            self.is_early = pods.iter().any(|pod| is_young(&pod.metadata, now.wall));
            return self.count(current, None, Some(statuses));
        }
        let Some((proposed, metric)) = best else {
            return self.count(current, Some(current), None);
        };
        self.condition(
            "ScalingActive",
            true,
            "ValidMetricFound",
            format!("the HPA was able to successfully calculate a replica count from {metric}"),
        );

        let behavior = spec.behavior.as_ref();
        let limits =
            Limits { min: spec.min_replicas.unwrap_or(1), max: spec.max_replicas, behavior };
        let limited = history.limit(limits, current, proposed, now.steady);
        let (reason, message) = limited.able;
        self.condition("AbleToScale", true, reason, message.into());
        let (reason, message) = limited.limit;
        self.condition("ScalingLimited", limited.is_limited, reason, message.into());
        self.count(current, Some(limited.replicas), Some(statuses));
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

fn is_young(object: &ObjectMeta, now: Timestamp) -> bool {
    let created = object.creation_timestamp.as_ref();
    created.is_some_and(|time| skiff_clock::later(time.0, STARTING) > now)
}

/// `spec.replicas` of a scale.
pub(super) fn replicas_of(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}

fn tolerance_of(spec: &HorizontalPodAutoscalerSpec) -> Tolerance {
    let behavior = spec.behavior.as_ref();
    let read = |rules: Option<&HPAScalingRules>| {
        let tolerance = parse_quantity(rules?.tolerance.as_ref()?)?;
        Some(tolerance.as_f64())
    };
    Tolerance {
        down: read(behavior.and_then(|rules| rules.scale_down.as_ref())).unwrap_or(TOLERANCE),
        up: read(behavior.and_then(|rules| rules.scale_up.as_ref())).unwrap_or(TOLERANCE),
    }
}

#[cfg(test)]
mod tests;
