//! Chooses the node on which a pod will run.
//!
//! Some nodes cannot run a pod at all, and some of the other nodes suit the pod better than the
//! rest. [`Placer::place`] therefore decides in four steps:
//!
//! 1. **Prepare:** find out what the pod requires of a node.
//! 2. **Candidates:** choose the nodes to check.
//! 3. **Filter:** keep the candidates that meet every requirement.
//! 4. **Score:** give points to the remaining nodes, and take the node with the highest score.
//!
//! This file only decides. It reads the cached cluster, and writes nothing to the API.
//!
//! In a large cluster, the search stops when enough nodes fit (see `sampling`). Unlike in
//! Kubernetes, all nodes are checked if the pod has preferences of its own.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use skiff_api::messages::PREEMPTION;

use crate::assessment::CachedNodeAssessments;
use crate::cluster::{Cluster, PodInfo};
use crate::filter::Refusal;
use crate::sampling::Candidates;
use crate::score::{RULES, node_scores_per_scoring_rule, weighted_total};
use crate::volumes::Wants;

/// The scheduler caches the results of checking and scoring the nodes for a pod, so that similar
/// pods can reuse them. This is the maximum number of pods whose results are kept.
///
/// One pod's results take about 60 bytes per node, and more if rules about other pods apply.
const MAX_CACHED_ASSESSMENTS: usize = 8;
/// The maximum number of nodes in the ranking of a [`Placement`].
const MAX_RANKED_NODES: usize = 5;

/// The reasons why no node fits a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unschedulable {
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// For each refusal, the number of nodes that refused the pod for this reason. One node may
    /// have several refusals.
    pub refusals: BTreeMap<Refusal, usize>,
    /// A problem that rules out all nodes, such as a missing claim. If it is set, `refusals` is
    /// empty.
    pub problem: Option<String>,
    /// If no node fits a pod, the scheduler tries preemption: evicting pods of lower priority. This
    /// is the reason why preemption cannot make room for the pod.
    pub preemption: Option<String>,
}

impl Unschedulable {
    /// Builds the message that Kubernetes shows for an unschedulable pod, such as
    /// `0/3 nodes are available: 1 Insufficient cpu, 2 ….`
    ///
    /// The text `note` is inserted between the reasons and the result of the preemption.
    pub(crate) fn message_with_note(&self, note: &str) -> String {
        let reasons = match &self.problem {
            Some(problem) => format!("0/{} nodes are available: {problem}.", self.nodes),
            None if self.nodes == 0 => return format!("no nodes available to schedule pods{note}"),
            None => no_nodes_available_message(self.nodes, &self.refusals),
        };
        match &self.preemption {
            Some(preemption) => format!("{reasons}{note}{PREEMPTION} {preemption}"),
            None => format!("{reasons}{note}"),
        }
    }
}

impl std::fmt::Display for Unschedulable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message_with_note(""))
    }
}

/// Builds Kubernetes' sentence `0/N nodes are available: …`, where N is `node_count`. Each item of
/// `reasons` is a reason, with the number of affected nodes.
pub(crate) fn no_nodes_available_message<'a>(
    node_count: usize,
    reasons: impl IntoIterator<Item = (impl ToString, &'a usize)>,
) -> String {
    // Different refusals can have the same text, so add up the counts by text.
    let mut counts_by_text: HashMap<String, usize> = HashMap::new();
    for (reason, count) in reasons {
        *counts_by_text.entry(reason.to_string()).or_default() += count;
    }

    let mut phrases: Vec<String> =
        counts_by_text.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    phrases.sort();
    format!("0/{node_count} nodes are available: {}.", phrases.join(", "))
}

/// The node that was chosen for a pod, with the details that explain the choice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The name of the chosen node.
    pub node: String,
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// The number of checked nodes on which the pod fits.
    pub fitting: usize,
    /// Whether the search stopped because it had found enough nodes on which the pod fits.
    pub ended_early: bool,
    /// The nodes with the highest scores, best first. The first entry is the chosen node.
    pub ranking: Vec<Ranked>,
}

/// One node in the ranking of a [`Placement`], with the node's score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ranked {
    /// The node's name.
    pub node: String,
    /// The node's score, which is the weighted sum of its `points`.
    pub score: i64,
    /// The points that each of the [`RULES`] gave to the node, in the order of the rules.
    pub points: [i64; RULES.len()],
}

/// Chooses nodes for pods.
///
/// An *assessment* contains the results of checking the nodes for one pod. The placer caches recent
/// assessments, and reuses them for later pods with the same requirements, such as other replicas.
#[derive(Debug, Default)]
pub struct Placer {
    /// The cached results of checking and scoring the nodes, with one entry for each group of
    /// similar pods. The most recently used entry comes first.
    assessments: VecDeque<CachedNodeAssessments>,
    /// The indexes of the nodes on which the current pod fits. The list is a field only so that
    /// all decisions can reuse its allocation.
    fitting_nodes: Vec<usize>,
}

impl Placer {
    /// Chooses a node for `pod`, or returns the reasons why no node fits.
    ///
    /// `nominated` is the node on which a preemption has made room for the pod. If the pod fits on
    /// that node, no other node is considered.
    pub fn place(
        &mut self,
        pod: &Arc<PodInfo>,
        nominated: Option<&str>,
        cluster: &Cluster,
    ) -> Result<Placement, Unschedulable> {
        let node_count = cluster.nodes().len();
        let unschedulable = |refusals, problem| Unschedulable {
            nodes: node_count,
            refusals,
            problem,
            preemption: None,
        };

        // Prepare: find out what the pod, its claims and the other pods require of a node.
        let claim_requirements = match cluster.claim_requirements(pod) {
            Ok(requirements) => requirements,
            Err(problem) => return Err(unschedulable(BTreeMap::new(), Some(problem.to_string()))),
        };
        let assessment = find_or_create_node_check_results(&mut self.assessments, pod, cluster);
        let search = NodeSearch::new(assessment, claim_requirements, cluster);

        // Choose the nodes to check: the pod's nominated node, or else all nodes or a sample of the
        // nodes.
        let mut candidates = search.choose_nodes_to_check(nominated);

        // Filter: keep the candidates that meet every requirement of the pod.
        let refusals = search.find_nodes_that_fit_pod(&mut candidates, &mut self.fitting_nodes);

        // Score the nodes on which the pod fits, and take the node with the highest score.
        let ranking = search.rank_by_score(&self.fitting_nodes);
        let Some(best) = ranking.first() else {
            return Err(unschedulable(refusals.into_counts(), None));
        };

        Ok(Placement {
            node: best.node.clone(),
            nodes: node_count,
            fitting: self.fitting_nodes.len(),
            ended_early: candidates.has_enough_fitting_nodes(),
            ranking,
        })
    }

    /// Returns the up-to-date results of checking and scoring the nodes for `pod`. The cached
    /// results of a similar pod are reused if possible.
    pub(crate) fn node_check_results_for_pod(
        &mut self,
        pod: &Arc<PodInfo>,
        cluster: &Cluster,
    ) -> &mut CachedNodeAssessments {
        find_or_create_node_check_results(&mut self.assessments, pod, cluster)
    }
}

/// Returns the up-to-date results of checking and scoring the nodes for `pod`. If `cache` has no
/// reusable results of a similar pod, a new entry is added to `cache`.
fn find_or_create_node_check_results<'a>(
    cache: &'a mut VecDeque<CachedNodeAssessments>,
    pod: &Arc<PodInfo>,
    cluster: &Cluster,
) -> &'a mut CachedNodeAssessments {
    // Look for an earlier pod with the same requirements. Its results of checking the nodes can be
    // reused.
    let index = cache.iter().position(|assessment| assessment.is_reusable_for(pod, cluster));
    let cached = index.and_then(|index| cache.remove(index));
    let mut assessment = cached.unwrap_or_else(|| CachedNodeAssessments::new(pod.clone(), cluster));

    // Update the cached results for the nodes that have changed since these results were last used.
    assessment.reassess_changed_nodes(cluster);

    // Put this pod's results at the front of the cache. If the cache is full, drop the least
    // recently used entry.
    cache.push_front(assessment);
    cache.truncate(MAX_CACHED_ASSESSMENTS);
    &mut cache[0]
}

/// One search for the best node for one pod. The methods refer to each node by its index in the
/// cluster's list of nodes.
struct NodeSearch<'a> {
    /// The cached results of checking the nodes for the pod.
    assessment: &'a CachedNodeAssessments,
    /// For each of the pod's topology spread constraints with `DoNotSchedule`, the lowest number of
    /// matching pods in any topology domain. A domain is, for example, a zone.
    spread_minimums: Vec<i64>,
    /// The conditions that a node must meet so that the pod can use its claims there.
    claim_requirements: Wants<'a>,
    cluster: &'a Cluster,
}

impl<'a> NodeSearch<'a> {
    fn new(
        assessment: &'a CachedNodeAssessments,
        claim_requirements: Wants<'a>,
        cluster: &'a Cluster,
    ) -> Self {
        let spread_minimums = assessment.min_pods_per_topology_domain();
        Self { assessment, spread_minimums, claim_requirements, cluster }
    }

    /// Chooses the nodes that the scheduler will check for the pod: the pod's nominated node, all
    /// nodes, or a sample of the nodes.
    fn choose_nodes_to_check(&self, nominated_node: Option<&str>) -> Candidates {
        // A preemption has made room on the nominated node, so use that node if the pod fits.
        if let Some(name) = nominated_node
            && let Ok(index) = self.cluster.node_index(name)
            && self.pod_fits_on(index)
        {
            return Candidates::single_node(index);
        }

        // If the pod prefers some nodes, check all nodes. Checking only a part of the cluster could
        // miss the preferred nodes.
        let node_count = self.cluster.nodes().len();
        if self.assessment.pod_prefers_some_nodes() {
            return Candidates::all(node_count);
        }

        Candidates::sample(node_count, self.cluster.version())
    }

    /// Returns `true` if the node at `index` meets every requirement of the pod.
    fn pod_fits_on(&self, index: usize) -> bool {
        let local_verdict = self.assessment.node_verdict(index, self.cluster);
        local_verdict.refusals.is_empty() && self.check_volumes_and_other_pods(index).is_ok()
    }

    /// Checks the node at `index` against the pod's volumes, topology spread constraints, and pod
    /// affinity and anti-affinity. These checks need data from outside the node, such as the pods
    /// on other nodes.
    #[inline]
    fn check_volumes_and_other_pods(&self, index: usize) -> Result<(), Refusal> {
        if !self.claim_requirements.is_empty() {
            let node = &self.cluster.nodes()[index];
            self.cluster.volumes().filter(&self.claim_requirements, node)?;
        }
        self.assessment.check_inter_pod_rules(index, &self.spread_minimums)
    }

    /// Checks the nodes in `candidates`, and fills `fitting_nodes` with the indexes of the nodes on
    /// which the pod fits.
    ///
    /// Returns the reasons why the pod does not fit on the other nodes, with the number of nodes
    /// for each reason. These numbers are complete only if the pod fits on no node.
    fn find_nodes_that_fit_pod(
        &self,
        candidates: &mut Candidates,
        fitting_nodes: &mut Vec<usize>,
    ) -> FilterFailureCounter {
        let mut refusals = FilterFailureCounter::default();
        fitting_nodes.clear();

        while let Some(index) = candidates.next() {
            // First apply the filters that look only at this node and its pods. Their results are
            // cached.
            let local_verdict = self.assessment.node_verdict(index, self.cluster);
            if !local_verdict.refusals.is_empty() {
                // Refusals are reported only if no node fits, so stop counting once a node fits.
                if fitting_nodes.is_empty() {
                    for refusal in &local_verdict.refusals {
                        refusals.add(refusal);
                    }
                }
                continue;
            }

            // Then apply the rules that depend on volumes and on the pods of other nodes.
            if let Err(refusal) = self.check_volumes_and_other_pods(index) {
                refusals.add(&refusal);
                continue;
            }

            // The pod fits on this node. The search may stop once it has counted enough fitting
            // nodes. But a node is a poor choice if the pod does not tolerate its
            // `PreferNoSchedule` taint, so such a node does not count.
            fitting_nodes.push(index);
            if !local_verdict.points.has_soft_taint() {
                candidates.count_fitting_node();
            }
        }
        refusals
    }

    /// Scores the `fitting_nodes`, and returns the nodes with the highest scores, best first.
    ///
    /// If two nodes have the same score, the node that was found first wins. So the same input
    /// always leads to the same decision.
    fn rank_by_score(&self, fitting_nodes: &[usize]) -> Vec<Ranked> {
        let raw_scores = self.assessment.raw_scores(fitting_nodes, self.cluster);
        let points_of_nodes = node_scores_per_scoring_rule(&raw_scores);

        // Keep only the best nodes in a short sorted list, instead of sorting all nodes.
        let mut best_nodes: Vec<ScoredNode> = Vec::with_capacity(MAX_RANKED_NODES + 1);
        for (&index, points) in fitting_nodes.iter().zip(points_of_nodes) {
            let score = weighted_total(&points);
            let is_list_full = best_nodes.len() >= MAX_RANKED_NODES;
            if is_list_full && score <= best_nodes[MAX_RANKED_NODES - 1].score {
                continue;
            }

            let rank = best_nodes.partition_point(|other| other.score >= score);
            best_nodes.insert(rank, ScoredNode { index, score, points });
            best_nodes.truncate(MAX_RANKED_NODES);
        }

        // Copy the names of only the few nodes that are in the ranking.
        let with_name = |node: ScoredNode| Ranked {
            node: self.cluster.nodes()[node.index].name().to_owned(),
            score: node.score,
            points: node.points,
        };
        best_nodes.into_iter().map(with_name).collect()
    }
}

/// A node with its score. Unlike [`Ranked`], it identifies the node by index and not by name.
struct ScoredNode {
    /// The node's index in the cluster's list of nodes.
    index: usize,
    /// The node's total score, which is the weighted sum of the scores from all scoring rules.
    score: i64,
    /// The points that each scoring rule gave to the node.
    points: [i64; RULES.len()],
}

/// Counts how many nodes refuse a pod for each reason.
///
/// Consecutive nodes often fail for the same reason. They are counted in a plain integer, which is
/// added to the map when the reason changes. This saves a map lookup for each node.
#[derive(Default)]
struct FilterFailureCounter {
    /// The number of nodes that refuse the pod for each reason. The most recent nodes are not
    /// included, because they are still counted in `current_series`.
    counts: BTreeMap<Refusal, usize>,
    /// The reason why the most recently counted node refuses the pod, and the number of consecutive
    /// nodes with this reason.
    current_series: Option<(Refusal, usize)>,
}

impl FilterFailureCounter {
    /// Counts one more node that has this `refusal`.
    fn add(&mut self, refusal: &Refusal) {
        if let Some((previous_refusal, count)) = &mut self.current_series
            && *previous_refusal == *refusal
        {
            *count += 1;
            return;
        }

        self.finish_series();
        self.current_series = Some((refusal.clone(), 1));
    }

    /// `current_series` counts the most recent nodes that all failed for the same reason. Adds this
    /// number to the total for that reason, and clears `current_series`.
    fn finish_series(&mut self) {
        if let Some((refusal, count)) = self.current_series.take() {
            *self.counts.entry(refusal).or_default() += count;
        }
    }

    /// Returns each reason why the pod cannot run on a node, with the number of affected nodes.
    fn into_counts(mut self) -> BTreeMap<Refusal, usize> {
        self.finish_series();
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sampling::ENOUGH_FITTING_NODES;
    use crate::testing::{cluster, node, place, pod, spec_requesting_cpu};

    /// Builds a cluster of 2,000 nodes. The node `n1234` gets `special_patch`, and all other nodes
    /// get `common_patch`.
    fn large_cluster(common_patch: &Value, special_patch: Value) -> Cluster {
        let mut cluster = Cluster::default();
        for number in 0..2000 {
            cluster.upsert_node(&node(&format!("n{number:04}"), common_patch.clone()));
        }
        cluster.upsert_node(&node("n1234", special_patch));
        cluster
    }

    /// Places 20 pods with this `spec` one after another, and returns their placements.
    fn place_twenty_pods(spec: &Value, mut cluster: Cluster) -> Vec<Placement> {
        let mut placer = Placer::default();
        let place = |number| {
            let pod = pod(&format!("p{number}"), spec.clone());
            let placement = placer.place(&Arc::new(pod.clone()), None, &cluster).unwrap();
            cluster.upsert_pod(Arc::new(PodInfo { node: Some(placement.node.clone()), ..pod }));
            placement
        };
        (0..20).map(place).collect()
    }

    #[test]
    fn searches_in_a_large_cluster_end_early_and_begin_everywhere() {
        let placed = place_twenty_pods(&json!({}), large_cluster(&json!({}), json!({})));
        assert!(placed.iter().all(|placement| placement.fitting == ENOUGH_FITTING_NODES));
        for thousand in ["n0", "n1"] {
            assert!(placed.iter().any(|placement| placement.node.starts_with(thousand)));
        }
    }

    #[test]
    fn the_only_good_node_of_a_large_cluster_is_found() {
        let tainted = |effect| json!({"spec": {"taints": [{"key": "k", "effect": effect}]}});
        let term = json!({"matchExpressions": [{"key": "disk", "operator": "Exists"}]});
        let preferring = json!({"affinity": {"nodeAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": term}]}}});
        for (spec, common_patch, special_patch) in [
            (json!({}), tainted("NoSchedule"), json!({})),
            (json!({}), tainted("PreferNoSchedule"), json!({})),
            (preferring, json!({}), json!({"metadata": {"labels": {"disk": "ssd"}}})),
        ] {
            let placed = place_twenty_pods(&spec, large_cluster(&common_patch, special_patch));
            assert!(
                placed.iter().all(|placement| placement.node == "n1234"),
                "{spec} {common_patch}"
            );
        }
    }

    #[test]
    fn the_message_counts_reasons() {
        let full = json!({"status": {"allocatable": {"cpu": "1", "memory": "1Mi"}}});
        let mut wants = spec_requesting_cpu("2");
        wants["containers"][0]["resources"]["requests"]["memory"] = json!("1Gi");
        let cluster = cluster(
            &[("a", full.clone()), ("b", full), ("c", json!({"spec": {"unschedulable": true}}))],
            vec![],
        );
        assert_eq!(
            place(&pod("p", wants), &cluster).unwrap_err().to_string(),
            "0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu, 2 \
             Insufficient memory."
        );
        assert_eq!(
            place(&pod("p", json!({})), &Cluster::default()).unwrap_err().to_string(),
            "no nodes available to schedule pods"
        );
    }
}
