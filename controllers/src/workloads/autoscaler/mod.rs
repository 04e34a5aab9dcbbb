//! The HorizontalPodAutoscaler controller adapts a workload's number of replicas to metrics.
//!
//! It reads HorizontalPodAutoscalers, pods, the metrics APIs, and the `scale` subresource of any
//! kind. It writes the `scale` subresource and the autoscaler's `status`.
//!
//! Metrics cannot be watched, so each autoscaler gets a pass every 15 seconds. If there are no
//! autoscalers, nothing runs.
//!
//! The module `replicas` computes how many replicas one metric recommends. `behavior` limits how
//! fast the number changes, and `plan` combines the two steps.
//!
//! Unlike in Kubernetes, `status.desiredReplicas` changes even if the target rejects the new
//! number.

mod plan;

mod behavior;
mod replicas;

mod error;
mod metrics;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skiff_api::selector::LabelSelector;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::behavior::ScalingHistory;
use self::error::SelectionError;
use self::metrics::MetricsReader;
use self::plan::{
    AutoscalerPlan, CurrentTime, MinMaxReplicasDecision, check_replica_bounds, spec_replicas,
};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::events::PlannedEvent;
use crate::framework::events::Severity::Normal;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::workloads::scale::ScaleClient;

const COMPONENT: &str = "horizontal-pod-autoscaler";

/// The controller reads an autoscaler's metrics and reconciles the autoscaler at this interval.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// The interval that is used instead of `SYNC_PERIOD` while the scaled workload is starting and has
/// no metrics yet.
const STARTUP_SYNC_PERIOD: Duration = Duration::from_secs(5);

/// The HorizontalPodAutoscaler controller.
pub(crate) struct Autoscalers {
    context: Context,
    scale_client: ScaleClient,
    states: Mutex<HashMap<Key, AutoscalerState>>,
}

/// The state that the controller keeps for one autoscaler from one pass to the next.
struct AutoscalerState {
    history: ScalingHistory,
    /// The label selector for the pods of the autoscaler's target.
    selector: LabelSelector,
}

impl Autoscalers {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        // Ignore changes of the status. This controller writes the status itself, so such a change
        // would queue the next pass at once.
        queue.watches(&context.caches.autoscalers, |old, new| {
            let old_spec = old.map(|autoscaler| &autoscaler.spec);
            let new_spec = new.map(|autoscaler| &autoscaler.spec);
            if old.is_some() && old_spec == new_spec {
                return None;
            }
            new.or(old).map(|autoscaler| Key::of(&autoscaler.metadata))
        });
        let controller = Self {
            context: context.clone(),
            scale_client: ScaleClient::new(context.client.clone()),
            states: Mutex::default(),
        };
        (Arc::new(controller), queue)
    }

    /// Reads the target's scale and metrics, decides on the number of replicas, and scales the
    /// target. The new status and the Events are collected in `plan`.
    async fn reconcile(
        &self,
        key: &Key,
        autoscaler: &HorizontalPodAutoscaler,
        spec: &HorizontalPodAutoscalerSpec,
        plan: &mut AutoscalerPlan,
    ) {
        let scale = match self.scale_client.get_scale(&key.namespace, &spec.scale_target_ref).await
        {
            Ok(scale) => scale,
            Err(error) => return plan.report_unreadable_scale(autoscaler, error.to_string()),
        };
        let message = "the HPA controller was able to get the target's current scale";
        plan.set_condition("AbleToScale", true, "SucceededGetScale", message.into());
        let current = spec_replicas(&scale);
        plan.status.current_replicas = Some(current);
        match check_replica_bounds(spec, current) {
            MinMaxReplicasDecision::ScalingDisabled => plan.report_scaling_disabled(),
            MinMaxReplicasDecision::ScaleToBound(replicas, reason) => {
                plan.plan_scaling_to_min_or_max_replicas(current, replicas, reason)
            }
            MinMaxReplicasDecision::FollowMetrics => {
                self.read_metrics_and_plan_replicas(key, autoscaler, spec, &scale, plan).await
            }
        }
        if let Some((replicas, reason)) = plan.rescale.take() {
            self.apply_rescale(key, spec, plan, current, replicas, &reason).await;
        }
    }

    /// Reads the metrics of the target's pods, and adds the resulting decision to `plan`.
    async fn read_metrics_and_plan_replicas(
        &self,
        key: &Key,
        autoscaler: &HorizontalPodAutoscaler,
        spec: &HorizontalPodAutoscalerSpec,
        scale: &Scale,
        plan: &mut AutoscalerPlan,
    ) {
        let selector = scale.status.as_ref().and_then(|status| status.selector.as_deref());
        let selector = selector.unwrap_or_default();
        let pods = match self.select_target_pods(key, selector, spec_replicas(scale)) {
            Ok(pods) => pods,
            Err(error) => return plan.report_scaling_inactive(error.reason(), error.to_string()),
        };
        let reader = MetricsReader {
            client: &self.context.client,
            scale_client: &self.scale_client,
            namespace: &key.namespace,
            selector,
        };
        let metric_specs = spec.metrics.as_deref().unwrap_or_default();
        let measurements = reader.fetch_all_metrics(metric_specs).await;
        let now = CurrentTime { wall: meta::now(), monotonic: Instant::now() };
        if let Some(state) = self.states.lock().get_mut(key) {
            plan.plan_replicas_from_metrics(
                autoscaler,
                scale,
                &pods,
                measurements,
                &mut state.history,
                now,
            );
        }
    }

    /// Returns the pods that the target's selector matches, and remembers the selector.
    ///
    /// Fails if the selector is invalid, or if another autoscaler also scales one of these pods.
    fn select_target_pods(
        &self,
        key: &Key,
        selector_text: &str,
        current: i32,
    ) -> Result<Vec<Arc<Pod>>, SelectionError> {
        if selector_text.is_empty() {
            return Err(SelectionError::Missing);
        }
        let selector = LabelSelector::parse(selector_text).map_err(SelectionError::Invalid)?;
        let mut pods = self.context.caches.pods.in_namespace(&key.namespace);
        pods.retain(|pod| selector.matches_labels(pod.metadata.labels.as_ref()));

        let mut states = self.states.lock();
        let state = states.entry(key.clone()).or_insert_with(|| AutoscalerState {
            history: ScalingHistory::new(current, Instant::now()),
            selector: selector.clone(),
        });
        state.selector = selector;

        // Two autoscalers that scale the same pods would work against each other.
        let selects_same_pod = |other_state: &AutoscalerState| {
            pods.iter().any(|pod| other_state.selector.matches_labels(pod.metadata.labels.as_ref()))
        };
        let conflicting = states.iter().find(|&(other, other_state)| {
            other.namespace == key.namespace && other != key && selects_same_pod(other_state)
        });
        if let Some((other, _)) = conflicting {
            let selector = selector_text.to_owned();
            return Err(SelectionError::Ambiguous {
                selector,
                own: key.clone(),
                other: other.clone(),
            });
        }
        drop(states);
        Ok(pods)
    }

    /// Scales the target from `current` to `replicas`, and records the outcome in `plan`.
    async fn apply_rescale(
        &self,
        key: &Key,
        spec: &HorizontalPodAutoscalerSpec,
        plan: &mut AutoscalerPlan,
        current: i32,
        replicas: i32,
        reason: &str,
    ) {
        let target = &spec.scale_target_ref;
        if let Err(error) = self.scale_client.set_replicas(&key.namespace, target, replicas).await {
            let message =
                format!("the HPA controller was unable to update the target scale: {error}");
            plan.set_condition("AbleToScale", false, "FailedUpdateScale", message);
            let message = format!("New size: {replicas}; reason: {reason}; error: {error}");
            return plan.add_warning_event("FailedRescale", message);
        }
        if let Some(state) = self.states.lock().get_mut(key) {
            state.history.record_change(current, replicas, Instant::now());
        }
        let message =
            format!("the HPA controller was able to update the target scale to {replicas}");
        plan.set_condition("AbleToScale", true, "SucceededRescale", message);
        plan.status.last_scale_time = Some(meta::time(meta::now()));
        let message = format!("New size: {replicas}; reason: {reason}");
        plan.notices.push(PlannedEvent::new(Normal, "SuccessfulRescale", message));
    }
}

impl Controller for Autoscalers {
    type Key = Key;
    const NAME: &'static str = "horizontalpodautoscaler";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let Some(autoscaler) = self.context.caches.autoscalers.get(key) else {
            self.states.lock().remove(key);
            return Ok(NextReconcile::OnChange);
        };
        let Some(spec) = &autoscaler.spec else { return Ok(NextReconcile::OnChange) };
        let mut plan = AutoscalerPlan::new(&autoscaler, meta::now());
        self.reconcile(key, &autoscaler, spec, &mut plan).await;

        let next_pass_in = if plan.is_starting_up { STARTUP_SYNC_PERIOD } else { SYNC_PERIOD };
        for PlannedEvent { severity, reason, message } in plan.notices {
            self.context.record_event(COMPONENT, &*autoscaler, severity, reason, message);
        }
        let is_status_unchanged =
            autoscaler.status.as_ref().is_some_and(|status| equal(status, &plan.status));
        if !is_status_unchanged {
            let update =
                HorizontalPodAutoscaler { status: Some(plan.status), ..(*autoscaler).clone() };
            self.context.write_status("autoscaler", key, &update).await?;
        }
        Ok(NextReconcile::After(next_pass_in))
    }
}
