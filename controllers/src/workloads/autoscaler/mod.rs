//! HorizontalPodAutoscaler controller: adapts the number of replicas to metrics.
//!
//! Reads HorizontalPodAutoscalers, pods, the metrics APIs, and the subresource `scale`
//! of any kind. Writes that subresource and the autoscaler's `status`.
//!
//! Metrics have no watch, so each autoscaler is looked at every 15 seconds. Without
//! autoscalers nothing runs.
//!
//! `replicas` computes what one metric asks for, `behavior` limits the change, and
//! `plan` puts both together.
//!
//! Unlike in Kubernetes, `status.desiredReplicas` changes even if the target refuses the number.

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
use skiff_api::reasons;
use skiff_api::selector::LabelSelector;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::behavior::History;
use self::metrics::Source;
use self::plan::{Need, Now, Plan, need, replicas_of};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::events::Notice;
use crate::framework::events::Severity::Normal;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::workloads::scale::Targets;

const COMPONENT: &str = "horizontal-pod-autoscaler";

/// Time between two looks at the metrics.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// The same while the target is starting and has no metrics yet.
const EARLY_PERIOD: Duration = Duration::from_secs(5);

/// The HorizontalPodAutoscaler controller.
pub(crate) struct Autoscalers {
    context: Context,
    targets: Targets,
    memories: Mutex<HashMap<Key, Memory>>,
}

/// Knowledge about an autoscaler that lasts from one pass to the next.
struct Memory {
    history: History,
    /// Selector of its target's pods.
    selector: LabelSelector,
}

impl Autoscalers {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        // A changed status is our own, and would queue the next pass at once.
        queue.watches(&context.caches.autoscalers, |old, new| {
            let spec = |one: Option<&Arc<HorizontalPodAutoscaler>>| one.map(|one| one.spec.clone());
            let changed = old.is_none() || spec(old) != spec(new);
            new.or(old).filter(|_| changed).map(|one| Key::of(&one.metadata))
        });
        let targets = Targets::new(context.client.clone());
        let memories = Mutex::default();
        (Arc::new(Self { context: context.clone(), targets, memories }), queue)
    }

    /// Measures, plans and scales.
    async fn reconcile(
        &self,
        key: &Key,
        autoscaler: &HorizontalPodAutoscaler,
        spec: &HorizontalPodAutoscalerSpec,
        plan: &mut Plan,
    ) {
        let scale = match self.targets.scale(&key.namespace, &spec.scale_target_ref).await {
            Ok(scale) => scale,
            Err(error) => return plan.without_target(autoscaler, error.to_string()),
        };
        let message = "the HPA controller was able to get the target's current scale";
        plan.condition("AbleToScale", true, "SucceededGetScale", message.into());
        let current = replicas_of(&scale);
        plan.status.current_replicas = Some(current);
        match need(spec, current) {
            Need::Rest => plan.rest(),
            Need::Bound(replicas, reason) => plan.bound(current, replicas, reason),
            Need::Metrics => self.follow_metrics(key, autoscaler, spec, &scale, plan).await,
        }
        if let Some((replicas, reason)) = plan.rescale.take() {
            self.rescale(key, spec, plan, current, replicas, &reason).await;
        }
    }

    async fn follow_metrics(
        &self,
        key: &Key,
        autoscaler: &HorizontalPodAutoscaler,
        spec: &HorizontalPodAutoscalerSpec,
        scale: &Scale,
        plan: &mut Plan,
    ) {
        let selector = scale.status.as_ref().and_then(|status| status.selector.as_deref());
        let selector = selector.unwrap_or_default();
        let pods = match self.select(key, selector, replicas_of(scale)) {
            Ok(pods) => pods,
            Err((reason, message)) => return plan.inactive(reason, message),
        };
        let client = &self.context.client;
        let targets = &self.targets;
        let source = Source { client, targets, namespace: &key.namespace, selector };
        let measured = source.measure(spec.metrics.as_deref().unwrap_or_default()).await;
        let now = Now { wall: meta::now(), steady: Instant::now() };
        if let Some(memory) = self.memories.lock().get_mut(key) {
            plan.with_metrics(autoscaler, scale, &pods, measured, &mut memory.history, now);
        }
    }

    /// The target's pods. No other autoscaler may scale them.
    fn select(
        &self,
        key: &Key,
        text: &str,
        current: i32,
    ) -> Result<Vec<Arc<Pod>>, (&'static str, String)> {
        if text.is_empty() {
            let message = "the HPA target's scale is missing a selector";
            return Err(("InvalidSelector", message.into()));
        }
        let selector = LabelSelector::parse(text).map_err(|error| {
            let message = "couldn't convert selector into a corresponding internal selector object";
            ("InvalidSelector", format!("{message}: {error}"))
        })?;
        let mut pods = self.context.caches.pods.in_namespace(&key.namespace);
        pods.retain(|pod| selector.matches_labels(pod.metadata.labels.as_ref()));

        let mut memories = self.memories.lock();
        let history = || History::new(current, Instant::now());
        let memory = memories
            .entry(key.clone())
            .or_insert_with(|| Memory { history: history(), selector: selector.clone() });
        memory.selector = selector;
        let shares = |(other, memory): &(&Key, &Memory)| {
            other.namespace == key.namespace
                && *other != key
                && pods
                    .iter()
                    .any(|pod| memory.selector.matches_labels(pod.metadata.labels.as_ref()))
        };
        if let Some((other, _)) = memories.iter().find(shares) {
            return Err((
                reasons::AMBIGUOUS_SELECTOR,
                format!(
                    "pods by selector {text} are controlled by more than one HPA (e.g. [{key} {other}])"
                ),
            ));
        }
        drop(memories);
        Ok(pods)
    }

    async fn rescale(
        &self,
        key: &Key,
        spec: &HorizontalPodAutoscalerSpec,
        plan: &mut Plan,
        current: i32,
        replicas: i32,
        reason: &str,
    ) {
        let target = &spec.scale_target_ref;
        if let Err(error) = self.targets.rescale(&key.namespace, target, replicas).await {
            let message =
                format!("the HPA controller was unable to update the target scale: {error}");
            plan.condition("AbleToScale", false, "FailedUpdateScale", message);
            let message = format!("New size: {replicas}; reason: {reason}; error: {error}");
            return plan.warn("FailedRescale", message);
        }
        if let Some(memory) = self.memories.lock().get_mut(key) {
            memory.history.changed(current, replicas, Instant::now());
        }
        let message =
            format!("the HPA controller was able to update the target scale to {replicas}");
        plan.condition("AbleToScale", true, "SucceededRescale", message);
        plan.status.last_scale_time = Some(meta::time(meta::now()));
        let message = format!("New size: {replicas}; reason: {reason}");
        plan.notices.push(Notice::new(Normal, "SuccessfulRescale", message));
    }
}

impl Controller for Autoscalers {
    type Key = Key;
    const NAME: &'static str = "horizontalpodautoscaler";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let Some(autoscaler) = self.context.caches.autoscalers.get(key) else {
            self.memories.lock().remove(key);
            return Ok(Next::OnChange);
        };
        let Some(spec) = &autoscaler.spec else { return Ok(Next::OnChange) };
        let mut plan = Plan::new(&autoscaler, meta::now());
        self.reconcile(key, &autoscaler, spec, &mut plan).await;

        let next = if plan.is_early { EARLY_PERIOD } else { SYNC_PERIOD };
        for Notice { severity, reason, message } in plan.notices {
            self.context.record(COMPONENT, &*autoscaler, severity, reason, message);
        }
        if !autoscaler.status.as_ref().is_some_and(|status| equal(status, &plan.status)) {
            let update =
                HorizontalPodAutoscaler { status: Some(plan.status), ..(*autoscaler).clone() };
            self.context.write_status("autoscaler", key, &update).await?;
        }
        Ok(Next::After(next))
    }
}
