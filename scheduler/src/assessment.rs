//! Caches how well each node suits a pod, so that similar pods (such as replicas) reuse the work.
//!
//! [`CachedNodeAssessments`] stores the results that depend only on one node and its pods. It
//! always stores the number of pods on the node that each selector matches. When a search reaches
//! the node, it also stores the node's refusals and points. After a decision, only the chosen node
//! has changed. For the next replica, the scheduler therefore checks one node again, and does only
//! some arithmetic for the other nodes.
//!
//! Inter-pod rules (pod affinity and topology spread constraints) compare the numbers of pods in
//! whole topology domains. [`PodCountsByTopologyDomain`] keeps these sums up to date.
//!
//! A nominee is a pod that waits for room on a node after a preemption. The nominee's room counts
//! as used, except for pods with a higher priority. A nominee does not satisfy the affinity of
//! another pod, because the nominee may still be placed on another node.

use std::sync::{Arc, OnceLock};

use crate::affinity::Term;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::filter::{Refusal, filter};
use crate::images::ImageShares;
use crate::score::{RawScores, SingleNodeScores, preferred_node_affinity};
use crate::spread::{
    SpreadConstraint, Strictness, TopologySpreadPodSelector, pod_count_as_i32,
    topology_spread_penalties,
};
use crate::topology::{PodCountsByTopologyDomain, Topology};

/// A scheduling rule whose result depends on where other pods run.
#[derive(Debug)]
enum InterPodRule {
    /// A topology spread constraint with `DoNotSchedule`.
    ///
    /// A pod that waits for a preemption to make room on a node normally counts as running there.
    /// But it must not raise the number of pods in the emptiest topology domain. So
    /// `without_nominees` has the pod counts without these waiting pods.
    HardSpread { constraint: SpreadConstraint, without_nominees: PodCountsByTopologyDomain },
    /// The pod's required affinity. The rule counts the other pods that match all required terms at
    /// once.
    Affinity,
    /// One term of the pod's required anti-affinity.
    AntiAffinity(Term),
    /// The required anti-affinity of existing pods, for one topology key. The rule counts the
    /// existing pods that must not run near the new pod.
    ExistingAntiAffinity(String),
    /// A topology spread constraint with `ScheduleAnyway`, or one of the default constraints.
    SoftSpread(SpreadConstraint),
    /// One preferred affinity term of the pod, with its weight. An anti-affinity term has a
    /// negative weight.
    Preferred(Term, i64),
    /// The affinity and anti-affinity terms of existing pods. They raise or lower a node's score
    /// for the new pod. The string is the topology key of these terms. The rule adds up the weights
    /// of the terms that select the new pod.
    ExistingPreferred(String),
}

impl InterPodRule {
    /// Returns `true` if this scheduling rule can forbid a node for the pod. Returns `false` if the
    /// rule only affects a node's score.
    fn is_required(&self) -> bool {
        !matches!(self, Self::SoftSpread(_) | Self::Preferred(..) | Self::ExistingPreferred(_))
    }

    fn is_default_topology_spread_constraint(&self) -> bool {
        matches!(self, Self::SoftSpread(constraint) if constraint.is_default())
    }

    /// Returns `true` if this scheduling rule treats nominated pods as if they already ran on their
    /// node. A nominated pod is waiting for a preemption to make room for it on that node.
    fn counts_nominees(&self) -> bool {
        self.is_required() && !matches!(self, Self::Affinity)
    }

    /// Counts the pods on `node` that matter to this scheduling rule, such as the pods that an
    /// affinity term selects. `pod` is the pod that is being scheduled.
    ///
    /// For `ExistingPreferred`, the result is instead the sum of the weights of the affinity terms
    /// that select `pod`.
    fn count_matching_pods_on_node(
        &self,
        pod: &PodInfo,
        node: &NodeInfo,
        cluster: &Cluster,
    ) -> i32 {
        let count_pods_where = |is_counted: &dyn Fn(&PodInfo) -> bool| {
            pod_count_as_i32(node.pods.iter().filter(|other| is_counted(other)).count())
        };
        let selects_new_pod = |term: &Term, key: &str| {
            term.topology_key == key && cluster.term_selects_pod(term, pod)
        };

        match self {
            Self::HardSpread { constraint, .. } | Self::SoftSpread(constraint) => {
                constraint.count_selected_pods_on_node(pod, node)
            }
            Self::ExistingPreferred(key) => {
                let terms = node.pods.iter().flat_map(|other| other.weighted_affinity_terms());
                let matching_terms = terms.filter(|(term, _)| selects_new_pod(term, key));
                matching_terms.map(|(_, weight)| weight as i32).sum()
            }
            Self::Affinity => {
                count_pods_where(&|other| required_affinity_selects(pod, other, cluster))
            }
            Self::AntiAffinity(term) | Self::Preferred(term, _) => {
                count_pods_where(&|other| cluster.term_selects_pod(term, other))
            }
            Self::ExistingAntiAffinity(key) => count_pods_where(&|other| {
                other.required_anti_affinity().iter().any(|term| selects_new_pod(term, key))
            }),
        }
    }
}

/// Returns `true` if all required affinity terms of `pod` select the pod `other`.
fn required_affinity_selects(pod: &PodInfo, other: &PodInfo, cluster: &Cluster) -> bool {
    let Some(terms) = &pod.terms else { return true };
    terms.near.iter().all(|term| cluster.term_selects_pod(term, other))
}

/// The result of checking and scoring one node for a pod. It does not include the inter-pod rules,
/// because those also depend on other nodes.
#[derive(Debug)]
pub(crate) struct NodeVerdict {
    /// The reasons why the pod cannot run on the node. The list is empty if the node passes the
    /// filters.
    pub(crate) refusals: Vec<Refusal>,
    /// The node's scores for the pod. They are calculated only if the node passes all filters.
    pub(crate) points: SingleNodeScores,
}

impl NodeVerdict {
    fn for_node(pod: &PodInfo, images: &ImageShares, node: &NodeInfo) -> Self {
        let with_nominees = node.with_nominees(pod.priority);
        let refusals = filter(pod, with_nominees.as_ref().unwrap_or(node));
        let points = if refusals.is_empty() {
            SingleNodeScores::for_node(pod, images, node)
        } else {
            SingleNodeScores::default()
        };
        Self { refusals, points }
    }
}

/// The cached results of checking and scoring all nodes for one pod. Other pods with the same
/// requirements can reuse these results.
#[derive(Debug)]
pub(crate) struct CachedNodeAssessments {
    /// The nodes are checked and scored for this pod.
    pod: Arc<PodInfo>,
    /// The value of the cluster's change counter when these cached results were last updated.
    seen_version: u64,
    /// The value of [`Cluster::cluster_wide_change_version`] when this cache of results was
    /// created. A later change that affects all nodes, such as adding a node, makes all cached
    /// results invalid.
    structure_version: u64,
    image_shares: ImageShares,
    /// The pods that the default topology spread constraints count.
    default_peers: TopologySpreadPodSelector,
    /// The result of filtering and scoring each node for the pod, by the node's index. A result is
    /// calculated when it is first needed.
    verdicts: Vec<OnceLock<NodeVerdict>>,
    /// The inter-pod rules, each with its pod counts. The required rules come before the preferred
    /// rules.
    rules: Vec<(InterPodRule, PodCountsByTopologyDomain)>,
    /// The number of required rules at the start of `rules`.
    required_rule_count: usize,
    /// Whether the pod's required affinity selects the pod itself. Such a pod may be placed even if
    /// no other matching pod exists yet.
    matches_itself: bool,
}

impl CachedNodeAssessments {
    /// Creates the cache for the results of checking and scoring the nodes for `pod`. Also counts
    /// the pods on each node, for pod affinity and topology spread constraints.
    pub(crate) fn new(pod: Arc<PodInfo>, cluster: &Cluster) -> Self {
        let default_peers = TopologySpreadPodSelector::for_default_constraints(&pod, cluster);
        let rules = inter_pod_rules_for(&pod, &default_peers, cluster);
        let mut assessment = Self {
            seen_version: cluster.version(),
            structure_version: cluster.cluster_wide_change_version(),
            image_shares: cluster.fraction_of_nodes_per_image(&pod),
            default_peers,
            verdicts: Vec::new(),
            required_rule_count: rules.iter().filter(|(rule, _)| rule.is_required()).count(),
            rules,
            matches_itself: required_affinity_selects(&pod, &pod, cluster),
            pod,
        };

        let node_count = cluster.nodes().len();
        assessment.verdicts.resize_with(node_count, OnceLock::new);
        if !assessment.rules.is_empty() {
            for index in 0..node_count {
                assessment.reassess_node(index, cluster);
            }
        }
        assessment
    }

    /// Returns `true` if these cached results of checking and scoring the nodes are also valid for
    /// `pod`.
    pub(crate) fn is_reusable_for(&self, pod: &PodInfo, cluster: &Cluster) -> bool {
        // The pod's labels matter only to scheduling rules that select pods by label. Ignore the
        // default topology spread constraints here: the check of `default_peers` below makes sure
        // that they count the same pods.
        let labels_matter =
            self.rules.iter().any(|(rule, _)| !rule.is_default_topology_spread_constraint());

        self.structure_version == cluster.cluster_wide_change_version()
            && self.pod.has_same_requirements(pod)
            && (!labels_matter || self.pod.labels == pod.labels)
            && self.default_peers
                == TopologySpreadPodSelector::for_default_constraints(pod, cluster)
    }

    /// Updates the cached results for the nodes that have changed since the last update.
    pub(crate) fn reassess_changed_nodes(&mut self, cluster: &Cluster) {
        if self.seen_version == cluster.version() {
            return;
        }

        // A node gets a higher score if it already has the pod's images. This score also depends on
        // the fraction of all nodes that have each image. If a fraction has changed, discard the
        // cached results of all nodes.
        let image_shares = cluster.fraction_of_nodes_per_image(&self.pod);
        if self.image_shares != image_shares {
            self.image_shares = image_shares;
            self.verdicts.fill_with(OnceLock::new);
        }

        for index in cluster.nodes_changed_since(self.seen_version) {
            self.reassess_node(index, cluster);
        }
        self.seen_version = cluster.version();
    }

    /// Discards the cached filter result and scores of the node at `index`. Then counts the node's
    /// pods again for each pod affinity rule and topology spread constraint.
    fn reassess_node(&mut self, index: usize, cluster: &Cluster) {
        let pod = &self.pod;
        let node = &cluster.nodes()[index];
        let with_nominees = node.with_nominees(pod.priority);
        let has_nominees = with_nominees.is_some();
        let node_with_nominees = with_nominees.as_ref().unwrap_or(node);

        self.verdicts[index].take();

        for (rule, counts) in &mut self.rules {
            let counted_node = if rule.counts_nominees() { node_with_nominees } else { node };
            let count = rule.count_matching_pods_on_node(pod, counted_node, cluster);
            counts.set_node_count(index, count);

            if let InterPodRule::HardSpread { constraint, without_nominees } = rule {
                let count_without_nominees = if has_nominees {
                    constraint.count_selected_pods_on_node(pod, node)
                } else {
                    count
                };
                without_nominees.set_node_count(index, count_without_nominees);
            }
        }
    }

    /// Returns the reasons why the pod cannot run on the node at `index`. If there are none,
    /// returns the node's scores. Rules that depend on other nodes are not included. The result is
    /// calculated on the first call, and then cached.
    pub(crate) fn node_verdict(&self, index: usize, cluster: &Cluster) -> &NodeVerdict {
        let calculate_verdict =
            || NodeVerdict::for_node(&self.pod, &self.image_shares, &cluster.nodes()[index]);
        self.verdicts[index].get_or_init(calculate_verdict)
    }

    /// Returns `true` if the pod's own spec prefers some nodes to others. Default constraints and
    /// the affinity of existing pods do not count.
    pub(crate) fn pod_prefers_some_nodes(&self) -> bool {
        let is_from_pod_spec = |rule: &InterPodRule| {
            !rule.is_default_topology_spread_constraint()
                && !matches!(rule, InterPodRule::ExistingPreferred(_))
        };
        let preferred_rules = &self.rules[self.required_rule_count..];

        preferred_rules.iter().any(|(rule, _)| is_from_pod_spec(rule))
            || !preferred_node_affinity(&self.pod).is_empty()
    }

    /// Returns the lowest number of matching pods in any topology domain, for each hard spread
    /// constraint. Kubernetes calls this number the global minimum. It is the same for all nodes.
    pub(crate) fn min_pods_per_topology_domain(&self) -> Vec<i64> {
        let mut minimums = Vec::new();
        for (rule, _) in &self.rules {
            let InterPodRule::HardSpread { constraint, without_nominees } = rule else { continue };
            let (minimum, domain_count) = without_nominees.min_pod_count_and_domain_count();
            // If there are fewer domains than `minDomains`, the missing domains count as empty.
            let lacks_domains = domain_count < constraint.min_domains;
            minimums.push(if lacks_domains { 0 } else { minimum });
        }
        minimums
    }

    /// Checks the node at `index` against the required pod affinity, anti-affinity and topology
    /// spread constraints. Returns the first reason why the pod cannot run there.
    ///
    /// `minimums` has the number of matching pods in the emptiest topology domain of each spread
    /// constraint. It must come from [`Self::min_pods_per_topology_domain`].
    pub(crate) fn check_inter_pod_rules(
        &self,
        index: usize,
        minimums: &[i64],
    ) -> Result<(), Refusal> {
        let mut minimums = minimums.iter();
        for (rule, counts) in &self.rules[..self.required_rule_count] {
            // This is `None` if the node lacks the rule's topology label.
            let pods_in_domain = counts.count_in_domain_of(index);
            let has_matching_pod = pods_in_domain.is_some_and(|count| count > 0);

            match rule {
                InterPodRule::HardSpread { constraint, .. } => {
                    let minimum = minimums.next().copied().unwrap_or(0);
                    let existing_pods = pods_in_domain.ok_or(Refusal::SpreadLabel)?;
                    let skew = existing_pods + constraint.self_match_count - minimum;
                    if skew > constraint.max_skew {
                        return Err(Refusal::Spread);
                    }
                }
                InterPodRule::Affinity if !has_matching_pod => {
                    let may_start_group =
                        pods_in_domain.is_some() && self.is_first_of_affinity_group();
                    if !may_start_group {
                        return Err(Refusal::PodAffinity);
                    }
                }
                InterPodRule::AntiAffinity(_) if has_matching_pod => {
                    return Err(Refusal::PodAntiAffinity);
                }
                InterPodRule::ExistingAntiAffinity(_) if has_matching_pod => {
                    return Err(Refusal::ExistingAntiAffinity);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns `true` if the pod's required affinity selects the pod itself, but no existing pod.
    /// Such a pod is the first of a group that wants to run together. It may therefore run on any
    /// node that has the topology labels.
    fn is_first_of_affinity_group(&self) -> bool {
        let mut affinities =
            self.rules.iter().filter(|(rule, _)| matches!(rule, InterPodRule::Affinity));
        self.matches_itself && affinities.all(|(_, counts)| counts.total() == 0)
    }

    /// Returns the raw values for calculating the scores of each node in `fitting_nodes`.
    pub(crate) fn raw_scores(&self, fitting_nodes: &[usize], cluster: &Cluster) -> Vec<RawScores> {
        let mut soft_constraints = Vec::new();
        let mut weighted_counts = Vec::new();
        for (rule, counts) in &self.rules {
            match rule {
                InterPodRule::SoftSpread(constraint) => soft_constraints.push((constraint, counts)),
                InterPodRule::Preferred(_, weight) => weighted_counts.push((*weight, counts)),
                // For this rule, `counts` already contains the summed weights of the matching
                // affinity terms, not numbers of pods. So multiply it by 1.
                InterPodRule::ExistingPreferred(_) => weighted_counts.push((1, counts)),
                _ => {}
            }
        }

        let affinity_of = |index: usize| -> i64 {
            weighted_counts
                .iter()
                .filter_map(|(weight, counts)| Some(weight * counts.count_in_domain_of(index)?))
                .sum()
        };
        let costs = topology_spread_penalties(&soft_constraints, fitting_nodes);
        let scores = fitting_nodes.iter().zip(costs).map(|(&index, crowding)| RawScores {
            local: self.node_verdict(index, cluster).points,
            affinity: affinity_of(index),
            crowding,
        });
        scores.collect()
    }

    /// Checks whether the pod would fit if `node` replaced the real node at `index`. Preemption
    /// uses this to try a node without its victims. All other nodes remain unchanged.
    ///
    /// The simulation changes the pod counts, so call [`Self::restore_pod_counts_of_node`] afterwards.
    pub(crate) fn check_simulated_node(
        &mut self,
        index: usize,
        node: &NodeInfo,
        cluster: &Cluster,
    ) -> Result<(), Vec<Refusal>> {
        let with_nominees = node.with_nominees(self.pod.priority);
        let node_with_nominees = with_nominees.as_ref().unwrap_or(node);
        let refusals = filter(&self.pod, node_with_nominees);
        if !refusals.is_empty() {
            return Err(refusals);
        }
        if self.rules.is_empty() {
            return Ok(());
        }

        // The parameter `node` is a changed copy of the real node, for example with some pods
        // removed. For each scheduling rule, count the matching pods on this copy instead of on the
        // real node.
        for (rule, counts) in &mut self.rules {
            let counted_node = if rule.counts_nominees() { node_with_nominees } else { node };
            counts.set_node_count(
                index,
                rule.count_matching_pods_on_node(&self.pod, counted_node, cluster),
            );
            if let InterPodRule::HardSpread { constraint, without_nominees } = rule {
                let count = constraint.count_selected_pods_on_node(&self.pod, node);
                without_nominees.set_node_count(index, count);
            }
        }

        let minimums = self.min_pods_per_topology_domain();
        self.check_inter_pod_rules(index, &minimums).map_err(|refusal| vec![refusal])
    }

    /// Counts the pods on the real node at `index` again. Call this after
    /// [`Self::check_simulated_node`], which stores the pod counts of a changed copy of the node.
    pub(crate) fn restore_pod_counts_of_node(&mut self, index: usize, cluster: &Cluster) {
        if !self.rules.is_empty() {
            self.reassess_node(index, cluster);
        }
    }
}

/// Returns the pod affinity rules and topology spread constraints that apply to `pod`. Each rule
/// comes with its numbers of matching pods per topology domain, which are all still zero.
///
/// The required rules come first, in the order in which Kubernetes checks them.
fn inter_pod_rules_for(
    pod: &PodInfo,
    default_peers: &TopologySpreadPodSelector,
    cluster: &Cluster,
) -> Vec<(InterPodRule, PodCountsByTopologyDomain)> {
    // Rules with the same topology key share one `Topology`.
    let mut topologies: Vec<(String, Arc<Topology>)> = Vec::new();
    let mut empty_counts = |key: &str| {
        if let Some((_, topology)) = topologies.iter().find(|(known_key, _)| known_key == key) {
            return PodCountsByTopologyDomain::new(topology.clone());
        }
        let topology = Arc::new(Topology::for_key(key, cluster.nodes()));
        topologies.push((key.to_owned(), topology.clone()));
        PodCountsByTopologyDomain::new(topology)
    };
    let mut rules = Vec::new();

    // Add the required rules, which can refuse a node.
    for constraint in SpreadConstraint::compile_all(pod, Strictness::Hard) {
        let counts = empty_counts(&constraint.topology_key);
        let without_nominees = empty_counts(&constraint.topology_key);
        rules.push((InterPodRule::HardSpread { constraint, without_nominees }, counts));
    }
    if let Some(terms) = &pod.terms {
        for term in &terms.near {
            rules.push((InterPodRule::Affinity, empty_counts(&term.topology_key)));
        }
        for term in &terms.apart {
            let counts = empty_counts(&term.topology_key);
            rules.push((InterPodRule::AntiAffinity(term.clone()), counts));
        }
    }
    for key in cluster.anti_affinity_keys() {
        rules.push((InterPodRule::ExistingAntiAffinity(key.clone()), empty_counts(key)));
    }

    // Add the preferred rules. They never forbid a node, and only affect the node's score.
    let soft_constraints = SpreadConstraint::compile_all(pod, Strictness::Soft);
    let default_constraints = SpreadConstraint::default_constraints(default_peers);
    for constraint in soft_constraints.into_iter().chain(default_constraints) {
        let counts = empty_counts(&constraint.topology_key);
        rules.push((InterPodRule::SoftSpread(constraint), counts));
    }
    for key in cluster.weighted_affinity_keys() {
        rules.push((InterPodRule::ExistingPreferred(key.clone()), empty_counts(key)));
    }
    for (term, weight) in pod.terms.iter().flat_map(|terms| &terms.preferred) {
        let counts = empty_counts(&term.topology_key);
        rules.push((InterPodRule::Preferred(term.clone(), *weight), counts));
    }
    rules
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::place::Placer;
    use crate::testing::{node, pod_with_labels, zone_patch};

    /// Returns one of several pod specs, selected by the number `kind`. Together, the specs use
    /// every kind of rule.
    fn spec_of_kind(kind: usize) -> Value {
        let term = json!({"labelSelector": {"matchLabels": {"app": "b"}}, "topologyKey": "kubernetes.io/hostname"});
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        let preferred = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 3, "podAffinityTerm": term}]});
        let spread = |when: &str| {
            json!([{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": when, "labelSelector": {"matchLabels": {"app": "a"}}}])
        };
        match kind {
            0 => json!({"containers": [{"name": "c", "image": "web:1"}]}),
            1 => json!({"affinity": {"podAffinity": required}}),
            2 => json!({"affinity": {"podAntiAffinity": required}}),
            3 => json!({"affinity": {"podAffinity": preferred}}),
            4 => json!({"topologySpreadConstraints": spread("DoNotSchedule")}),
            5 => json!({"topologySpreadConstraints": spread("ScheduleAnyway")}),
            _ => {
                json!({"containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 1}],
                "resources": {"requests": {"cpu": "1"}}}]})
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// A placer that reuses its assessments looks only at changed nodes. It must still make the
        /// same decisions as a new placer that looks at all nodes.
        #[test]
        fn a_kept_assessment_is_like_a_new_one(
            steps in prop::collection::vec((0..8usize, 0..7usize, 0..4usize, 0..2i32), 1..60),
        ) {
            let mut cluster = Cluster::default();
            let mut placer = Placer::default();
            let name = |place: usize| ["n0", "n1", "n2", "n3"][place];
            let patch = |place: usize| zone_patch(["east", "west"][place % 2]);
            for place in 0..3 {
                cluster.upsert_node(&node(name(place), patch(place)));
            }
            for (step, (action, kind, place, priority)) in steps.into_iter().enumerate() {
                let app = if place % 2 == 0 { "a" } else { "b" };
                let mut pod = pod_with_labels(&format!("p{step}"), json!({ "app": app }), spec_of_kind(kind));
                pod.priority = priority;
                pod.owner = (place > 1).then(|| format!("owner-{kind}-{place}"));
                match action {
                    0 => cluster.remove_node(name(place)),
                    1 => {
                        let mut patch = patch(place);
                        patch["spec"] = json!({"unschedulable": kind > 4});
                        let image = json!({"names": [format!("web:{priority}")], "sizeBytes": 1 << 30});
                        patch["status"] = json!({"images": [image]});
                        cluster.upsert_node(&node(name(place), patch));
                    }
                    2 => {
                        cluster.remove_pod(&format!("p{}", step / 2));
                        cluster.withdraw(&format!("p{}", step / 3));
                    }
                    3 => cluster.nominate(Arc::new(pod), name(place)),
                    _ => {
                        let pod = Arc::new(pod);
                        let placed = placer.place(&pod, None, &cluster);
                        prop_assert_eq!(&placed, &Placer::default().place(&pod, None, &cluster));
                        if let Ok(placement) = placed {
                            let node = Some(placement.node);
                            cluster.upsert_pod(Arc::new(PodInfo { node, ..(*pod).clone() }));
                        }
                    }
                }
            }
        }
    }
}
