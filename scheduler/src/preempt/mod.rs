//! Preemption: pods of lower priority make room for a pod that fits nowhere.
//!
//! On every node where it could help, a dry run removes all pods of lower priority.
//! Then as many as possible are spared, the most important ones and those
//! with a disruption budget first. Of the nodes, upstream's order picks the one that
//! loses least. Pods that are ending anyway cost nothing, so nobody else is evicted
//! where they make enough room.
//!
//! The rules are those of upstream's plug-in `DefaultPreemption`, its messages too.
//! Unlike upstream, all nodes are compared: a sample could miss room that is coming anyway.
//!
//! Left out, as upstream: victims on several nodes, for rules that span them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use crate::assessment::Assessment;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::filter::{Refusal, filter, is_full_without, rules_out};
use crate::place::{Placer, counted};
use crate::volumes::Wants;

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// Victims on a node that make room for a pod.
#[derive(Debug, Clone)]
pub struct Preemption {
    /// The node.
    pub node: String,
    /// Pods to evict, the most important one first. Empty if pods that are ending
    /// make enough room.
    pub victims: Vec<Arc<PodInfo>>,
}

/// Whether victims of an earlier preemption for `pod` are still ending on its
/// `nominated` node. Then there must be no second one.
pub fn awaits_victims(pod: &PodInfo, nominated: &str, cluster: &Cluster) -> bool {
    let Some(node) = cluster.node(nominated) else { return false };
    !rules_out(pod, node)
        && node
            .pods
            .iter()
            .any(|other| other.terminating && other.preempted && other.priority < pod.priority)
}

/// Whether pods that are ending make enough room for `pod` on its `nominated` node.
pub(crate) fn awaits_room(
    pod: &Arc<PodInfo>,
    nominated: &str,
    placer: &mut Placer,
    cluster: &Cluster,
) -> bool {
    let (Ok(index), Ok(wants)) = (cluster.position(nominated), cluster.wants(pod)) else {
        return false;
    };
    let found = victims(pod, index, placer.assess(pod, cluster), &wants, cluster);
    found.is_ok_and(|candidate| candidate.victims.is_empty())
}

/// Whether `pod` may run on one of the `changed` nodes: it fits, or it could preempt
/// others. While it awaits its victims it cannot. If its nominated node is gone, all nodes count.
pub(crate) fn may_run(pod: &PodInfo, changed: &[usize], cluster: &Cluster) -> bool {
    let nominated = cluster.nominated_node(&pod.uid);
    let awaits = nominated.is_some_and(|node| awaits_victims(pod, node, cluster));
    nominated.is_some_and(|node| cluster.node(node).is_none())
        || changed.iter().any(|index| may_run_on(pod, &cluster.nodes()[*index], awaits))
}

fn may_run_on(pod: &PodInfo, node: &NodeInfo, awaits: bool) -> bool {
    if node.nominees.iter().any(|nominee| nominee.uid == pod.uid) {
        return !awaits || filter(pod, node).is_empty();
    }
    let is_lower = |other: &PodInfo| pod.may_preempt && !awaits && other.priority < pod.priority;
    let simulated = node.pods.iter().any(|other| is_lower(other)).then(|| node.without(is_lower).0);
    let node = simulated.as_ref().unwrap_or(node);
    let with_nominees = node.with_nominees(pod.priority);
    filter(pod, with_nominees.as_ref().unwrap_or(node)).is_empty()
}

/// Picks victims for a pod that fits nowhere, or returns the reason why there are
/// none.
pub fn plan_preemption(
    pod: &Arc<PodInfo>,
    placer: &mut Placer,
    cluster: &Cluster,
) -> Result<Preemption, String> {
    if !pod.may_preempt {
        return Err("not eligible due to preemptionPolicy=Never.".to_owned());
    }
    let nodes = cluster.nodes();
    let unhelpful = || counted(nodes.len(), &HashMap::from([(NOT_HELPFUL, nodes.len())]));
    let Ok(wants) = cluster.wants(pod) else { return Err(unhelpful()) };
    let assessment = placer.assess(pod, cluster);
    let minimums = assessment.minimums();
    let may_help = |index: &usize| {
        let local = &assessment.local(*index, cluster).refusals;
        local.iter().all(Refusal::yields_to_preemption)
            && (!local.is_empty()
                || (assessment.check(*index, &minimums))
                    .and_then(|()| cluster.volumes().filter(&wants, &nodes[*index]))
                    .map_or_else(|refusal| refusal.yields_to_preemption(), |()| true))
    };
    let promising: Vec<usize> = (0..nodes.len()).filter(may_help).collect();
    if !cluster.has_lower(pod.priority) && !promising.is_empty() {
        let mut reasons = HashMap::from([(NO_VICTIMS, promising.len())]);
        if promising.len() < nodes.len() {
            reasons.insert(NOT_HELPFUL, nodes.len() - promising.len());
        }
        return Err(counted(nodes.len(), &reasons));
    }

    let mut reasons: HashMap<String, usize> = HashMap::new();
    reasons.insert(NOT_HELPFUL.to_owned(), nodes.len() - promising.len());
    let mut best = None::<Candidate>;
    for index in promising {
        if best.as_ref().is_some_and(|best| best.cost() < least_cost(pod, index, &nodes[index])) {
            continue;
        }
        match victims(pod, index, assessment, &wants, cluster) {
            Ok(candidate) => {
                if best.as_ref().is_none_or(|best| candidate.cost() < best.cost()) {
                    best = Some(candidate);
                }
            }
            Err(why) => why.into_iter().for_each(|why| *reasons.entry(why).or_default() += 1),
        }
    }
    let Some(best) = best else {
        reasons.retain(|_, count| *count > 0);
        return Err(counted(nodes.len(), &reasons));
    };
    Ok(Preemption { node: nodes[best.index].name().to_owned(), victims: best.victims })
}

/// A node with the pods that would have to go, the most important one first.
struct Candidate {
    index: usize,
    /// Victims whose eviction violates a disruption budget.
    violations: usize,
    victims: Vec<Arc<PodInfo>>,
}

/// The cost of a [`Candidate`]. The lowest wins.
type Cost = (usize, i64, i64, usize, Reverse<i64>, usize);

impl Candidate {
    /// Upstream's order: the fewest violated budgets, the lowest highest priority,
    /// the lowest sum of priorities, the fewest victims, and the most important
    /// victims that started last. Then the first name.
    fn cost(&self) -> Cost {
        let highest = self.victims.first().map(|pod| pod.priority);
        // Shifted to be positive, so that more victims never cost less.
        let shifted = |pod: &Arc<PodInfo>| i64::from(pod.priority) + i64::from(i32::MAX) + 1;
        let most_important = self.victims.iter().filter(|pod| Some(pod.priority) == highest);
        (
            self.violations,
            highest.map_or(i64::MIN, i64::from),
            self.victims.iter().map(shifted).sum(),
            self.victims.len(),
            Reverse(most_important.map(|pod| pod.started).min().unwrap_or(i64::MAX)),
            self.index,
        )
    }
}

/// A lower bound for the cost of a node, which spares most nodes the search for victims.
fn least_cost(pod: &PodInfo, index: usize, node: &NodeInfo) -> Cost {
    let least = |may_go: &dyn Fn(&PodInfo) -> bool| {
        node.pods.iter().filter(|other| may_go(other)).max_by_key(|other| importance(other))
    };
    let cost = |victims| Candidate { index, violations: 0, victims }.cost();
    // Pods that are ending may make enough room.
    let is_ending = node.pods.iter().any(|other| other.terminating);
    let Some(last) = least(&|_| true).filter(|_| !is_ending) else { return cost(Vec::new()) };
    if !is_full_without(pod, node, last) {
        return cost(vec![last.clone()]);
    }
    // Either one pod goes that is large enough, or at least two.
    let large = least(&|other| !is_full_without(pod, node, other));
    let second = least(&|other| !std::ptr::eq(other, &**last));
    let two = cost(second.into_iter().chain([last]).cloned().collect());
    large.map_or(two, |large| cost(vec![large.clone()]).min(two))
}

/// Order of importance, which decides who is spared first: priority, then age.
fn importance(pod: &Arc<PodInfo>) -> (Reverse<i32>, i64) {
    (Reverse(pod.priority), pod.started)
}

/// The fewest victims on a node, or the reasons why there are none.
fn victims(
    pod: &Arc<PodInfo>,
    index: usize,
    assessment: &mut Assessment,
    wants: &Wants<'_>,
    cluster: &Cluster,
) -> Result<Candidate, Vec<String>> {
    let real = &cluster.nodes()[index];
    if !real.pods.iter().any(|other| other.priority < pod.priority) {
        return Err(vec![NO_VICTIMS.to_owned()]);
    }
    let (mut node, lower) = real.without(|other| other.priority < pod.priority);
    let mut fits = |node: &NodeInfo| {
        assessment.dry_run(index, node, cluster)?;
        cluster.volumes().filter(wants, node).map_err(|refusal| vec![refusal])
    };
    let result = fits(&node).map(|()| {
        let mut live: Vec<_> = lower.into_iter().filter(|pod| !pod.terminating).collect();
        live.sort_by_key(importance);
        let violated = cluster.budgets().violated_by(live.iter().map(AsRef::as_ref));
        let (protected, others): (Vec<_>, Vec<_>) =
            live.into_iter().zip(violated).partition(|(_, violated)| *violated);
        let mut violations = 0;
        let mut victims = Vec::new();
        for (other, violated) in protected.into_iter().chain(others) {
            node.add(other.clone());
            if fits(&node).is_err() {
                node.remove(&other.uid);
                violations += usize::from(violated);
                victims.push(other);
            }
        }
        victims.sort_by_key(importance);
        Candidate { index, violations, victims }
    });
    assessment.restore(index, cluster);
    result.map_err(|refusals| refusals.iter().map(ToString::to_string).collect())
}

#[cfg(test)]
mod tests;
