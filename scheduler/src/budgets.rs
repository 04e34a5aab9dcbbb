//! Tracks PodDisruptionBudgets, so that preemption can avoid evicting the pods that they protect.
//!
//! Preemption respects budgets where possible, but may violate them. It prefers the node on which
//! the fewest evictions violate a budget. On each node, it spares the protected pods first.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use skiff_api::selector::LabelSelector;
use skiff_client::Key;

use crate::affinity::compile_selector;
use crate::pod_info::PodInfo;

/// All PodDisruptionBudgets of the cluster, by namespace and name.
#[derive(Debug, Clone, Default)]
pub struct Budgets(HashMap<Key, BudgetInfo>);

/// The parts of one PodDisruptionBudget that preemption needs.
#[derive(Debug, Clone)]
struct BudgetInfo {
    namespace: String,
    /// The selector for the pods that the budget protects. It is `None`, which matches no pod, if
    /// the budget's selector is missing, invalid or empty.
    selector: Option<LabelSelector>,
    /// The number of pods that may still be evicted (`status.disruptionsAllowed`).
    disruptions_allowed: i64,
    /// The names of the pods whose eviction is already subtracted from `disruptions_allowed`.
    disrupted_pods: HashSet<String>,
}

impl BudgetInfo {
    /// Returns `true` if evicting `pod` would use one of the disruptions that this budget allows.
    fn is_reduced_by_evicting(&self, pod: &PodInfo) -> bool {
        let selects = |selector: &LabelSelector| selector.matches_labels(Some(&pod.labels));
        self.namespace == pod.namespace
            && !self.disrupted_pods.contains(&pod.name)
            && self.selector.as_ref().is_some_and(selects)
    }
}

impl Budgets {
    /// Adds or replaces a budget.
    pub(crate) fn upsert(&mut self, budget: &PodDisruptionBudget) {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let status = budget.status.clone().unwrap_or_default();
        let info = BudgetInfo {
            namespace: budget.metadata.namespace.clone().unwrap_or_default(),
            selector: compile_selector(selector).filter(|selector| !selector.is_empty()),
            disruptions_allowed: status.disruptions_allowed.into(),
            disrupted_pods: status.disrupted_pods.unwrap_or_default().into_keys().collect(),
        };
        self.0.insert(Key::of(&budget.metadata), info);
    }

    /// Removes a budget.
    pub fn remove(&mut self, budget: &PodDisruptionBudget) {
        self.0.remove(&Key::of(&budget.metadata));
    }

    /// Removes all budgets.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Subtracts the eviction of `pod` from the budgets that protect the pod. This keeps the
    /// budgets correct until their next status update includes the eviction.
    pub(crate) fn use_for(&mut self, pod: &PodInfo) {
        for budget in self.0.values_mut().filter(|budget| budget.is_reduced_by_evicting(pod)) {
            budget.disruptions_allowed -= 1;
            budget.disrupted_pods.insert(pod.name.clone());
        }
    }

    /// Simulates evicting `pods` one after another. Returns for each pod whether its eviction would
    /// violate a budget.
    pub(crate) fn violated_by<'a>(&self, pods: impl Iterator<Item = &'a PodInfo>) -> Vec<bool> {
        // Each budget is paired with the number of disruptions that it still allows.
        let mut budgets: Vec<(&BudgetInfo, i64)> =
            self.0.values().map(|budget| (budget, budget.disruptions_allowed)).collect();

        let simulate_eviction = |pod: &PodInfo| {
            let mut violates_budget = false;
            for (budget, remaining) in &mut budgets {
                if budget.is_reduced_by_evicting(pod) {
                    *remaining -= 1;
                    violates_budget |= *remaining < 0;
                }
            }
            violates_budget
        };
        pods.map(simulate_eviction).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{from_json, pod, pod_with_labels};

    fn disruption_budget(selector: serde_json::Value, allowed: i32) -> PodDisruptionBudget {
        from_json(json!({
            "metadata": {"name": "b", "namespace": "default"},
            "spec": {"selector": selector},
            "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1,
                "expectedPods": 1, "disruptedPods": {"gone": "2026-01-01T00:00:00Z"}},
        }))
    }

    #[test]
    fn evictions_beyond_the_allowed_disruptions_violate_a_budget() {
        let web = json!({"matchLabels": {"app": "web"}});
        let pods = ["a", "gone", "b", "c"].map(|name| pod(name, json!({})));
        let cases = [
            ("one is allowed", web.clone(), 1, [false, false, true, true]),
            ("none is allowed", web, 0, [true, false, true, true]),
            ("an empty selector", json!({}), 0, [false; 4]),
            ("no selector", json!(null), 0, [false; 4]),
        ];
        for (name, selector, allowed, expected) in cases {
            let mut budgets = Budgets::default();
            budgets.upsert(&disruption_budget(selector, allowed));
            assert_eq!(budgets.violated_by(pods.iter()), expected, "{name}");
        }
    }

    #[test]
    fn an_eviction_counts_before_the_status_shows_it() {
        let mut budgets = Budgets::default();
        let web = disruption_budget(json!({"matchLabels": {"app": "web"}}), 1);
        budgets.upsert(&web);
        let [a, b] = ["a", "b"].map(|name| pod(name, json!({})));
        budgets.use_for(&pod_with_labels("x", json!({"app": "db"}), json!({})));
        assert_eq!(budgets.violated_by([&b].into_iter()), [false]);
        budgets.use_for(&a);
        assert_eq!(budgets.violated_by([&a, &b].into_iter()), [false, true]);
        budgets.upsert(&web);
        assert_eq!(budgets.violated_by([&b].into_iter()), [false]);
    }
}
