//! The disruption controller computes how many pods of a PodDisruptionBudget may be evicted now.
//!
//! It reads PodDisruptionBudgets, pods, and the workloads that own the pods. It writes only the
//! `status` of the budgets.
//!
//! When a pod is evicted through its `eviction` subresource, the API server decrements
//! `disruptionsAllowed` and adds the pod to `disruptedPods`. This controller removes the entry when
//! the pod is terminating. It also removes the entry if the pod was not deleted within two minutes.
//!
//! `maxUnavailable` and percentages refer to the desired `replicas` of the workloads. While that
//! number is unknown, the budget allows no eviction.

mod replicas;
mod stale;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Resource;
use kube::core::SelectorExt;
use skiff_api::conditions;
use skiff_api::reasons;
use skiff_api::shape::equal;

use self::replicas::sum_workload_replicas;
pub(crate) use self::stale::DisruptionTargetResetController;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::events::PlannedEvent;
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::framework::triggers::find_objects_whose_selector_matches;
use crate::workloads::deployment::{Rounding, resolve_int_or_percent};
use crate::workloads::scale::ScaleClient;

const COMPONENT: &str = "disruption-controller";

/// After an eviction, the deletion of the pod must begin within this time. Otherwise, the eviction
/// counts as abandoned.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// The disruption controller, which computes the status of PodDisruptionBudgets.
pub(crate) struct Disruptions {
    context: Context,
    /// This controller's writes to PodDisruptionBudgets that the cache does not show yet.
    budget_expectations: Expectations<Key>,
    scale_client: ScaleClient,
}

impl Disruptions {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.disruption_budgets);
        let budgets = caches.disruption_budgets.clone();
        queue.watches(&caches.pods, move |old, new| {
            find_objects_whose_selector_matches(&budgets, old, new, disruption_budget_selects_pod)
        });
        watch_workload_replicas(&queue, &caches.disruption_budgets, &caches.deployments);
        watch_workload_replicas(&queue, &caches.disruption_budgets, &caches.stateful_sets);
        watch_workload_replicas(&queue, &caches.disruption_budgets, &caches.replica_sets);
        watch_workload_replicas(
            &queue,
            &caches.disruption_budgets,
            &caches.replication_controllers,
        );
        let controller = Self {
            context: context.clone(),
            budget_expectations: Expectations::new(),
            scale_client: ScaleClient::new(context.client.clone()),
        };
        (Arc::new(controller), queue)
    }
}

/// Watches `workloads`. When a workload changes, queues the budgets that may depend on the
/// workload's number of replicas.
fn watch_workload_replicas<W>(
    queue: &Queue<Key>,
    budgets: &Cache<PodDisruptionBudget>,
    workloads: &Cache<W>,
) where
    W: Resource + Clone + Send + Sync + 'static,
{
    let budgets = budgets.clone();
    queue.watches(workloads, move |_, new| {
        find_objects_whose_selector_matches(&budgets, None, new, |budget, _| {
            depends_on_replicas(budget)
        })
    });
}

impl Controller for Disruptions {
    type Key = Key;
    const NAME: &'static str = "disruption";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let budget_revision = caches.disruption_budgets.revision();
        let Some(budget) = caches.disruption_budgets.get(key) else {
            self.budget_expectations.forget(key);
            return Ok(NextReconcile::OnChange);
        };
        if let Some(wait) = self.budget_expectations.time_to_wait(key, budget_revision, |_| false) {
            return Ok(NextReconcile::After(wait));
        }
        let mut covered_pods = caches.pods.in_namespace(&key.namespace);
        covered_pods.retain(|pod| disruption_budget_selects_pod(&budget, pod));
        let workload_replicas = if depends_on_replicas(&budget) {
            sum_workload_replicas(caches, &self.scale_client, &covered_pods).await
        } else {
            Ok(0)
        };
        let (desired_status, next_pass_in) = match &workload_replicas {
            Ok(replicas) => plan_status(&budget, &covered_pods, *replicas, meta::now()),
            Err(error) => (plan_status_after_error(&budget, &error.to_string(), meta::now()), None),
        };
        if !budget.status.as_ref().is_some_and(|status| equal(status, &desired_status)) {
            let update = PodDisruptionBudget { status: Some(desired_status), ..(*budget).clone() };
            let updated = self.context.write_status("disruption budget", key, &update).await?;
            self.budget_expectations.expect_write(key, &updated.metadata);
            let notice = plan_disruption_budget_event(
                &budget,
                &covered_pods,
                workload_replicas.as_ref().err(),
            );
            if let Some(PlannedEvent { severity, reason, message }) = notice {
                self.context.record_event(COMPONENT, &*budget, severity, reason, message);
            }
        }
        // If the workloads' desired number of replicas could not be read, return that error now, so
        // that the budget is reconciled again.
        workload_replicas?;
        Ok(next_pass_in.into())
    }
}

/// Returns whether the budget's selector matches the pod. In a budget, an empty selector matches
/// every pod, and a missing selector matches no pod.
fn disruption_budget_selects_pod(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let selector = selector.and_then(|selector| meta::selector(selector).ok());
    selector.is_some_and(|selector| selector.matches(meta::labels(&pod.metadata)))
}

/// Returns whether the budget needs the desired replicas of its workloads. This is the case if the
/// budget has `maxUnavailable`, or if `minAvailable` is a percentage.
fn depends_on_replicas(budget: &PodDisruptionBudget) -> bool {
    budget.spec.as_ref().is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// Returns an Event that tells the user why the budget may not work as intended, or `None` if
/// nothing is wrong.
fn plan_disruption_budget_event(
    budget: &PodDisruptionBudget,
    covered: &[Arc<Pod>],
    error: Option<&Error>,
) -> Option<PlannedEvent> {
    if let Some(error) = error {
        return Some(PlannedEvent::new(
            Warning,
            "CalculateExpectedPodCountFailed",
            error.to_string(),
        ));
    }
    if covered.is_empty() {
        return Some(PlannedEvent::new(Normal, "NoPods", "No matching pods found".into()));
    }
    let unmanaged = covered.iter().find(|pod| meta::controller_of(&pod.metadata).is_none())?;
    let message = format!(
        "Pod {} has no controller, so it is not counted in the budget's expected pods; set \
         minAvailable to a whole number",
        meta::name(&unmanaged.metadata)
    );
    depends_on_replicas(budget).then(|| PlannedEvent::new(Warning, "UnmanagedPods", message))
}

/// Returns the status for a budget whose numbers cannot be computed. This status allows no
/// disruption.
fn plan_status_after_error(
    budget: &PodDisruptionBudget,
    error_message: &str,
    now: Timestamp,
) -> PodDisruptionBudgetStatus {
    let stored_status = budget.status.clone().unwrap_or_default();
    let conditions = Some(conditions_with_disruption_allowed(
        budget,
        &stored_status,
        ("False", reasons::SYNC_FAILED, error_message),
        now,
    ));
    PodDisruptionBudgetStatus { conditions, disruptions_allowed: 0, ..stored_status }
}

/// Computes the budget's status. Also returns the time until the next entry of `disruptedPods`
/// expires, because the status then changes without a watch event.
fn plan_status(
    budget: &PodDisruptionBudget,
    covered: &[Arc<Pod>],
    workload_replicas: i32,
    now: Timestamp,
) -> (PodDisruptionBudgetStatus, Option<Duration>) {
    let stored_status = budget.status.clone().unwrap_or_default();
    let (disrupted, next_expiry) = unexpired_disrupted_pod_entries(&stored_status, covered, now);
    let pod_count = i32::try_from(covered.len()).unwrap_or(i32::MAX);
    let (expected, desired_healthy) =
        total_and_required_healthy_pod_counts(budget, pod_count, workload_replicas);
    let healthy_pods = covered.iter().filter(|pod| {
        pods::is_ready(pod)
            && pods::is_active(pod)
            && !disrupted.contains_key(meta::name(&pod.metadata))
    });
    let healthy = i32::try_from(healthy_pods.count()).unwrap_or(i32::MAX);
    let allowed = if expected > 0 { healthy.saturating_sub(desired_healthy).max(0) } else { 0 };
    let condition = if allowed > 0 {
        ("True", "SufficientPods", "")
    } else {
        ("False", "InsufficientPods", "")
    };
    let status = PodDisruptionBudgetStatus {
        conditions: Some(conditions_with_disruption_allowed(
            budget,
            &stored_status,
            condition,
            now,
        )),
        current_healthy: healthy,
        desired_healthy,
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        disruptions_allowed: allowed,
        expected_pods: expected,
        observed_generation: budget.metadata.generation,
    };
    (status, next_expiry)
}

/// Returns the values of `expectedPods` and `desiredHealthy`: how many pods the budget expects, and
/// how many of these pods must be healthy.
fn total_and_required_healthy_pod_counts(
    budget: &PodDisruptionBudget,
    pod_count: i32,
    workload_replicas: i32,
) -> (i32, i32) {
    let Some(spec) = &budget.spec else { return (pod_count, pod_count) };
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(max_unavailable), _) => {
            let allowed_unavailable =
                resolve_int_or_percent(max_unavailable, workload_replicas, Rounding::Up);
            let desired_healthy = workload_replicas.saturating_sub(allowed_unavailable).max(0);
            (workload_replicas, desired_healthy)
        }
        (None, Some(IntOrString::Int(min_available))) => (pod_count, *min_available),
        (None, Some(percentage)) => {
            let desired_healthy =
                resolve_int_or_percent(percentage, workload_replicas, Rounding::Up);
            (workload_replicas, desired_healthy)
        }
        // A budget with neither `minAvailable` nor `maxUnavailable` allows no disruption.
        (None, None) => (0, 0),
    }
}

/// Returns the entries of `disruptedPods` that are still valid, and the time until the first of
/// these entries expires. An entry is valid until its pod is terminating or `DELETION_TIMEOUT` is
/// over.
fn unexpired_disrupted_pod_entries(
    stored_status: &PodDisruptionBudgetStatus,
    covered: &[Arc<Pod>],
    now: Timestamp,
) -> (BTreeMap<String, Time>, Option<Duration>) {
    let mut next_expiry: Option<Duration> = None;
    let mut disrupted = BTreeMap::new();
    for (name, evicted_at) in stored_status.disrupted_pods.iter().flatten() {
        let pod = covered.iter().find(|pod| meta::name(&pod.metadata) == name);
        let awaits_deletion = pod.is_some_and(|pod| !meta::is_deleting(&pod.metadata));
        let expires_at = skiff_util::clock::later(evicted_at.0, DELETION_TIMEOUT);
        let remaining = skiff_util::clock::elapsed(now, expires_at);
        if awaits_deletion && !remaining.is_zero() {
            disrupted.insert(name.clone(), evicted_at.clone());
            next_expiry = Some(next_expiry.map_or(remaining, |earliest| earliest.min(remaining)));
        }
    }
    (disrupted, next_expiry)
}

/// Returns the budget's conditions, with `DisruptionAllowed` set to the given status, reason and
/// message.
fn conditions_with_disruption_allowed(
    budget: &PodDisruptionBudget,
    stored_status: &PodDisruptionBudgetStatus,
    (status, reason, message): (&str, &str, &str),
    now: Timestamp,
) -> Vec<Condition> {
    let condition = Condition {
        type_: "DisruptionAllowed".into(),
        status: status.into(),
        reason: reason.into(),
        message: message.into(),
        observed_generation: budget.metadata.generation,
        last_transition_time: meta::time(now),
    };
    let mut all_conditions = stored_status.conditions.clone().unwrap_or_default();
    conditions::set_last(&mut all_conditions, condition);
    all_conditions
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::policy::v1::PodDisruptionBudgetSpec;

    use super::*;
    use crate::testing;
    use crate::testing::at;

    fn budget_with_limits(
        min_available: Option<IntOrString>,
        max_unavailable: Option<IntOrString>,
    ) -> PodDisruptionBudget {
        let spec = PodDisruptionBudgetSpec {
            min_available,
            max_unavailable,
            ..PodDisruptionBudgetSpec::default()
        };
        PodDisruptionBudget { metadata: testing::meta("web"), spec: Some(spec), status: None }
    }

    #[test]
    fn healthy_pods_beyond_the_bound_may_be_disrupted() {
        let ready = |name: &str| Arc::new(testing::ready_pod(name, at(0)));
        let healthy = vec![ready("a"), ready("b"), ready("c")];
        let one_unready = vec![ready("a"), ready("b"), Arc::new(testing::pod("c"))];
        let number = IntOrString::Int;
        let percent = |text: &str| IntOrString::String(text.into());
        let cases = [
            ("two of three", budget_with_limits(Some(number(2)), None), healthy.clone(), 1),
            (
                "two of three, one sick",
                budget_with_limits(Some(number(2)), None),
                one_unready.clone(),
                0,
            ),
            ("half of three", budget_with_limits(Some(percent("50%")), None), healthy.clone(), 1),
            ("one may miss", budget_with_limits(None, Some(number(1))), healthy.clone(), 1),
            ("one may miss and does", budget_with_limits(None, Some(number(1))), one_unready, 0),
            ("a third may miss", budget_with_limits(None, Some(percent("34%"))), healthy, 2),
            ("no pods", budget_with_limits(Some(number(0)), None), vec![], 0),
            ("no bound", budget_with_limits(None, None), vec![ready("a")], 0),
            (
                "the largest bound",
                budget_with_limits(Some(number(i32::MAX)), None),
                vec![ready("a")],
                0,
            ),
            (
                "the largest share",
                budget_with_limits(None, Some(percent("9223372036854775807%"))),
                vec![ready("a")],
                1,
            ),
        ];
        for (name, mut budget, pods, allowed) in cases {
            let (status, _) = plan_status(&budget, &pods, 3, at(100));
            assert_eq!(status.disruptions_allowed, allowed, "{name}");
            budget.status = Some(status.clone());
            assert_eq!(
                plan_status(&budget, &pods, 3, at(101)).0,
                status,
                "{name}: nothing is written twice"
            );
        }
    }

    #[test]
    fn an_evicted_pod_does_not_count_as_healthy() {
        let mut budget = budget_with_limits(Some(IntOrString::Int(1)), None);
        let pods = vec![
            Arc::new(testing::ready_pod("a", at(0))),
            Arc::new(testing::ready_pod("b", at(0))),
        ];
        budget.status = Some(PodDisruptionBudgetStatus {
            disrupted_pods: Some([("a".to_owned(), meta::time(at(100)))].into()),
            ..PodDisruptionBudgetStatus::default()
        });
        let (status, next) = plan_status(&budget, &pods, 2, at(110));
        assert_eq!((status.current_healthy, status.disruptions_allowed), (1, 0));
        assert_eq!(next, Some(Duration::from_secs(110)));
        let (status, _) = plan_status(&budget, &pods, 2, at(300));
        assert_eq!(
            (status.disruptions_allowed, status.disrupted_pods),
            (1, None),
            "it was not evicted after all"
        );
    }

    #[test]
    fn budgets_without_pods_or_workloads_get_an_event() {
        let unmanaged = [Arc::new(testing::pod("bare"))];
        for (bound, covered, expected) in [
            ("minAvailable", &unmanaged[..0], Some("NoPods")),
            ("minAvailable", &unmanaged[..], None),
            ("maxUnavailable", &unmanaged[..], Some("UnmanagedPods")),
        ] {
            let budget = testing::typed(serde_json::json!({ "spec": { bound: 1 } }));
            assert_eq!(
                plan_disruption_budget_event(&budget, covered, None).map(|notice| notice.reason),
                expected
            );
        }
    }
}
