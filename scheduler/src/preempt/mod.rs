//! Preemption makes room for a pod that fits on no node. It picks pods of lower priority (the
//! victims) for eviction.
//!
//! The search has three steps:
//!
//! 1. On each node where preemption could help, simulate the removal of all pods of lower priority.
//! 2. Put back (spare) as many of these pods as possible. Pods that a disruption budget protects
//!    are tried first, and more important pods are tried before less important pods.
//! 3. Compare the nodes by the same criteria as Kubernetes, and pick the node whose victims cost
//!    least.
//!
//! Pods that are already terminating cost nothing. If they free enough room on a node, no other pod
//! is evicted.
//!
//! The rules and the messages are those of Kubernetes' plug-in `DefaultPreemption`. Unlike
//! Kubernetes, Skiff compares all nodes. A sample could miss a node where terminating pods are
//! about to free enough room.
//!
//! Left out, as in Kubernetes: picking victims on several nodes, to satisfy a rule that spans these
//! nodes.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use crate::assessment::CachedNodeAssessments;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::filter::{
    Refusal, filter, is_node_unsuitable_despite_preemption, lacks_room_after_removing_pod,
};
use crate::place::{Placer, no_nodes_available_message};
use crate::volumes::Wants;

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// A plan for a preemption: the node for the pending pod, and the pods that must be evicted from
/// that node.
#[derive(Debug, Clone)]
pub struct Preemption {
    /// The name of the node on which the pending pod will have room.
    pub node: String,
    /// The pods to evict, with the most important pod first. The list is empty if pods that are
    /// already terminating free enough room.
    pub victims: Vec<Arc<PodInfo>>,
}

/// The reason why preemption cannot make room for a pod.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CannotPreempt {
    /// The pod may not evict other pods.
    #[error("not eligible due to preemptionPolicy=Never.")]
    NotEligible,
    /// Evictions help on no node.
    #[error("{}", no_nodes_available_message(*.nodes, .reasons))]
    NoNode {
        /// The number of nodes in the cluster.
        nodes: usize,
        /// For each reason, the number of nodes to which it applies.
        reasons: HashMap<String, usize>,
    },
}

/// Returns `true` if the victims of an earlier preemption for `pod` are still terminating on the
/// pod's `nominated` node. In that case, the pod must not start a second preemption.
pub(crate) fn awaits_victims(pod: &PodInfo, nominated: &str, cluster: &Cluster) -> bool {
    let Some(node) = cluster.node(nominated) else { return false };
    // Do not wait for the evicted pods to terminate if no eviction can make the node suitable for
    // the pod.
    if is_node_unsuitable_despite_preemption(pod, node) {
        return false;
    }
    let is_terminating_victim = |other: &Arc<PodInfo>| {
        other.terminating && other.preempted && other.priority < pod.priority
    };
    node.pods.iter().any(is_terminating_victim)
}

/// Returns `true` if the pods that are already terminating on the `nominated` node will free enough
/// room for `pod`.
pub(crate) fn terminating_pods_free_enough_room(
    pod: &Arc<PodInfo>,
    nominated: &str,
    placer: &mut Placer,
    cluster: &Cluster,
) -> bool {
    let Ok(index) = cluster.node_index(nominated) else { return false };
    let Ok(requirements) = cluster.claim_requirements(pod) else { return false };

    let assessment = placer.node_check_results_for_pod(pod, cluster);
    let candidate = find_victims_on_node(pod, index, assessment, &requirements, cluster);
    candidate.is_ok_and(|candidate| candidate.victims.is_empty())
}

/// Returns `true` if an unschedulable `pod` should be retried because of the nodes whose indexes
/// are in `changed_nodes`.
///
/// A retry is useful if the pod fits on one of these nodes, or if the pod could preempt other pods
/// there. A pod cannot preempt while it waits for the victims of an earlier preemption.
pub(crate) fn should_retry_pod_after_node_changes(
    pod: &PodInfo,
    changed_nodes: &[usize],
    cluster: &Cluster,
) -> bool {
    let mut is_awaiting_victims = false;
    if let Some(nominated) = cluster.nominated_node(&pod.uid) {
        // If the nominated node was deleted, the pod must look at all nodes again.
        if cluster.node(nominated).is_none() {
            return true;
        }
        is_awaiting_victims = awaits_victims(pod, nominated, cluster);
    }
    let nodes = cluster.nodes();
    changed_nodes.iter().any(|index| may_run_on_node(pod, &nodes[*index], is_awaiting_victims))
}

/// Returns `true` if `pod` may be able to run on `node`, either now or after a preemption.
fn may_run_on_node(pod: &PodInfo, node: &NodeInfo, is_awaiting_victims: bool) -> bool {
    let is_nominated_node = node.nominees.iter().any(|nominee| nominee.uid == pod.uid);
    if is_nominated_node {
        return !is_awaiting_victims || filter(pod, node).is_empty();
    }

    // Simulate the node without the pods that `pod` could preempt.
    let may_preempt_now = pod.may_preempt && !is_awaiting_victims;
    let is_possible_victim = |other: &PodInfo| may_preempt_now && other.priority < pod.priority;
    let has_possible_victims = node.pods.iter().any(|other| is_possible_victim(other));
    let without_victims = has_possible_victims.then(|| node.without(is_possible_victim).0);
    let node = without_victims.as_ref().unwrap_or(node);

    let with_nominees = node.with_nominees(pod.priority);
    filter(pod, with_nominees.as_ref().unwrap_or(node)).is_empty()
}

/// Picks a node and the victims on that node for a pod that fits nowhere.
pub fn plan_preemption(
    pod: &Arc<PodInfo>,
    placer: &mut Placer,
    cluster: &Cluster,
) -> Result<Preemption, CannotPreempt> {
    if !pod.may_preempt {
        return Err(CannotPreempt::NotEligible);
    }
    let nodes = cluster.nodes();
    let Ok(requirements) = cluster.claim_requirements(pod) else {
        // No eviction can repair a problem with the pod's claims.
        let reasons = HashMap::from([(NOT_HELPFUL.to_owned(), nodes.len())]);
        return Err(CannotPreempt::NoNode { nodes: nodes.len(), reasons });
    };

    // Find the nodes on which evictions could help.
    let assessment = placer.node_check_results_for_pod(pod, cluster);
    let promising_nodes = nodes_where_preemption_may_help(assessment, &requirements, cluster);
    let unhelpful_count = nodes.len() - promising_nodes.len();

    // Skip the search if the whole cluster has no pod with a lower priority.
    if !cluster.has_pod_below_priority(pod.priority) && !promising_nodes.is_empty() {
        let mut reasons = HashMap::from([(NO_VICTIMS.to_owned(), promising_nodes.len())]);
        if unhelpful_count > 0 {
            reasons.insert(NOT_HELPFUL.to_owned(), unhelpful_count);
        }
        return Err(CannotPreempt::NoNode { nodes: nodes.len(), reasons });
    }

    // On each node where evictions could help, find the pods that would have to be evicted. Keep
    // the node whose evictions do the least harm.
    let mut reasons: HashMap<String, usize> = HashMap::new();
    reasons.insert(NOT_HELPFUL.to_owned(), unhelpful_count);
    let mut best: Option<CandidateNode> = None;
    for index in promising_nodes {
        let cannot_beat_best = best.as_ref().is_some_and(|best| {
            best.cost_of_evicting_victims() < cost_lower_bound(pod, index, &nodes[index])
        });
        if cannot_beat_best {
            continue;
        }
        match find_victims_on_node(pod, index, assessment, &requirements, cluster) {
            Ok(candidate) => {
                if best.as_ref().is_none_or(|best| {
                    candidate.cost_of_evicting_victims() < best.cost_of_evicting_victims()
                }) {
                    best = Some(candidate);
                }
            }
            Err(node_reasons) => {
                for reason in node_reasons {
                    *reasons.entry(reason).or_default() += 1;
                }
            }
        }
    }

    let Some(best) = best else {
        reasons.retain(|_, count| *count > 0);
        return Err(CannotPreempt::NoNode { nodes: nodes.len(), reasons });
    };
    Ok(Preemption { node: nodes[best.index].name().to_owned(), victims: best.victims })
}

/// Returns the indexes of the nodes that refuse the pod only for reasons that evictions can
/// remove.
fn nodes_where_preemption_may_help(
    assessment: &CachedNodeAssessments,
    requirements: &Wants<'_>,
    cluster: &Cluster,
) -> Vec<usize> {
    let nodes = cluster.nodes();
    let minimums = assessment.min_pods_per_topology_domain();

    let may_help = |index: usize| {
        let refusals = &assessment.node_verdict(index, cluster).refusals;
        if !refusals.is_empty() {
            return refusals.iter().all(Refusal::yields_to_preemption);
        }
        if let Err(refusal) = assessment.check_inter_pod_rules(index, &minimums) {
            return refusal.yields_to_preemption();
        }
        match cluster.volumes().filter(requirements, &nodes[index]) {
            Ok(()) => true,
            Err(refusal) => refusal.yields_to_preemption(),
        }
    };
    (0..nodes.len()).filter(|index| may_help(*index)).collect()
}
/// A node on which the pending pod would fit after the eviction of some pods.
struct CandidateNode {
    /// The node's index in the cluster's list of nodes.
    index: usize,
    /// The number of victims whose eviction violates a PodDisruptionBudget.
    budget_violations: usize,
    /// The pods that would be evicted, with the most important pod first.
    victims: Vec<Arc<PodInfo>>,
}

/// The cost of preempting on a [`CandidateNode`]. Costs are compared element by element, and the
/// node with the lowest cost is chosen.
type PreemptionCost = (usize, i64, i64, usize, Reverse<i64>, usize);

impl CandidateNode {
    /// Returns the cost of evicting this node's victims. As in Kubernetes, the first of these
    /// criteria that differs decides between two nodes:
    ///
    /// 1. Fewer victims violate a disruption budget.
    /// 2. The highest priority among the victims is lower.
    /// 3. The sum of the victims' priorities is lower.
    /// 4. There are fewer victims.
    /// 5. The oldest victim with the highest priority started later.
    /// 6. The node's name comes first in alphabetical order.
    fn cost_of_evicting_victims(&self) -> PreemptionCost {
        let highest_priority = self.victims.first().map(|pod| pod.priority);

        // Add up the priorities of the pods that would be evicted. Priorities can be negative, so
        // first shift each into the non-negative range. Otherwise, evicting one more pod could
        // lower the sum.
        let shifted_priority =
            |pod: &Arc<PodInfo>| i64::from(pod.priority) + i64::from(i32::MAX) + 1;
        let priority_sum = self.victims.iter().map(shifted_priority).sum();

        let most_important =
            self.victims.iter().filter(|pod| Some(pod.priority) == highest_priority);
        let earliest_start = most_important.map(|pod| pod.started).min().unwrap_or(i64::MAX);

        (
            self.budget_violations,
            highest_priority.map_or(i64::MIN, i64::from),
            priority_sum,
            self.victims.len(),
            Reverse(earliest_start),
            self.index,
        )
    }
}

/// Returns a lower bound for the cost of preempting on `node`. The bound is cheap to calculate, and
/// lets the caller skip the search for victims on most nodes.
fn cost_lower_bound(pod: &PodInfo, index: usize, node: &NodeInfo) -> PreemptionCost {
    let least_important_pod = |is_eligible: &dyn Fn(&PodInfo) -> bool| {
        let eligible_pods = node.pods.iter().filter(|other| is_eligible(other));
        eligible_pods.max_by_key(|other| importance_sort_key(other))
    };
    let cost_of_evicting =
        |victims| CandidateNode { index, budget_violations: 0, victims }.cost_of_evicting_victims();

    // Terminating pods may free enough room, so that no victim is needed.
    if node.pods.iter().any(|other| other.terminating) {
        return cost_of_evicting(Vec::new());
    }

    // In the best case, preemption evicts only one pod: the least important pod on the node. Find
    // that pod.
    let Some(cheapest) = least_important_pod(&|_| true) else {
        return cost_of_evicting(Vec::new());
    };
    if !lacks_room_after_removing_pod(pod, node, cheapest) {
        return cost_of_evicting(vec![cheapest.clone()]);
    }

    // Evicting only the least important pod frees too little CPU or memory. So preemption must
    // evict either one larger pod, or at least two pods.
    let large_enough =
        least_important_pod(&|other| !lacks_room_after_removing_pod(pod, node, other));
    let second_cheapest = least_important_pod(&|other| !std::ptr::eq(other, &**cheapest));
    let two_victims = second_cheapest.into_iter().chain([cheapest]).cloned().collect();
    let cost_of_two = cost_of_evicting(two_victims);
    match large_enough {
        Some(victim) => cost_of_evicting(vec![victim.clone()]).min(cost_of_two),
        None => cost_of_two,
    }
}

/// Returns a key that sorts the most important pod first: by higher priority, and then by earlier
/// start. Preemption tries to spare pods in this order.
fn importance_sort_key(pod: &Arc<PodInfo>) -> (Reverse<i32>, i64) {
    (Reverse(pod.priority), pod.started)
}

/// Finds the pods that must be evicted from the node at `index` so that `pod` fits. As many pods as
/// possible are spared. The error lists the reasons why no eviction on this node helps.
fn find_victims_on_node(
    pod: &Arc<PodInfo>,
    index: usize,
    assessment: &mut CachedNodeAssessments,
    requirements: &Wants<'_>,
    cluster: &Cluster,
) -> Result<CandidateNode, Vec<String>> {
    let real_node = &cluster.nodes()[index];
    let has_lower_priority = |other: &PodInfo| other.priority < pod.priority;
    if !real_node.pods.iter().any(|other| has_lower_priority(other)) {
        return Err(vec![NO_VICTIMS.to_owned()]);
    }

    let mut check_fit = |node: &NodeInfo| -> Result<(), Vec<Refusal>> {
        assessment.check_simulated_node(index, node, cluster)?;
        cluster.volumes().filter(requirements, node).map_err(|refusal| vec![refusal])
    };

    // Remove all pods of lower priority. If the pod still does not fit, preemption cannot help.
    let (mut simulated_node, removed_pods) = real_node.without(has_lower_priority);
    if let Err(refusals) = check_fit(&simulated_node) {
        assessment.restore_pod_counts_of_node(index, cluster);
        return Err(refusals.iter().map(ToString::to_string).collect());
    }

    // The simulation has removed all pods of lower priority, but some of them may be able to stay.
    // Decide in which order to try adding them to the node again. Skip terminating pods, which
    // leave anyway. Pods whose eviction would violate a PodDisruptionBudget come first.
    let mut live_pods: Vec<_> =
        removed_pods.into_iter().filter(|other| !other.terminating).collect();
    live_pods.sort_by_key(importance_sort_key);
    let violations = cluster.budgets().violated_by(live_pods.iter().map(AsRef::as_ref));
    let (protected, unprotected): (Vec<_>, Vec<_>) =
        live_pods.into_iter().zip(violations).partition(|(_, violates_budget)| *violates_budget);

    // Add the removed pods to the simulated node again, one by one. If the new pod no longer fits
    // after a pod is added, that pod must be evicted.
    let mut budget_violations = 0;
    let mut victims = Vec::new();
    for (other, violates_budget) in protected.into_iter().chain(unprotected) {
        simulated_node.add(other.clone());
        if check_fit(&simulated_node).is_err() {
            simulated_node.remove(&other.uid);
            budget_violations += usize::from(violates_budget);
            victims.push(other);
        }
    }
    victims.sort_by_key(importance_sort_key);

    assessment.restore_pod_counts_of_node(index, cluster);
    Ok(CandidateNode { index, budget_violations, victims })
}

#[cfg(test)]
mod tests;
