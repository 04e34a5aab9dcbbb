//! Verdict on every node for pods that ask alike, brought up to date node by node.
//!
//! The part that depends on a node and its pods alone is kept: the number of pods that a
//! selector matches, and, once a search reaches the node, its refusals and points. After a
//! decision only the chosen node has changed, so the next replica costs the check
//! of one node, and some arithmetic over the others. Rules about other pods
//! compare sums over topology domains, which [`Counts`] keeps.
//!
//! Room that is kept for nominees counts as taken, except by pods of higher
//! priority. Their affinity does not count: a nominee may still go elsewhere.

use std::sync::{Arc, OnceLock};

use crate::affinity::Term;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::filter::{Refusal, filter};
use crate::images::ImageShares;
use crate::score::{LocalScores, RawScores, preferred_node_affinity};
use crate::spread::{SpreadConstraint, SpreadPeers, crowding_costs, pod_count_as_i32};
use crate::topology::{DomainCounts, Topology};

/// A rule about other pods.
#[derive(Debug)]
enum InterPodRule {
    /// A constraint with `DoNotSchedule`. `bound` counts without nominees, which
    /// must not raise the lowest number.
    HardSpread { constraint: SpreadConstraint, without_nominees: DomainCounts },
    /// Required affinity: pods that match all terms at once.
    Affinity,
    /// Required anti-affinity.
    AntiAffinity(Term),
    /// Pods whose own required anti-affinity over this topology key selects the
    /// pod.
    ExistingAntiAffinity(String),
    /// A constraint with `ScheduleAnyway`, or a default one.
    SoftSpread(SpreadConstraint),
    /// Preferred affinity with its weight, negative for anti-affinity.
    Preferred(Term, i64),
    /// The weights with which other pods attract or repel the pod over this topology key.
    ExistingPreferred(String),
}

impl InterPodRule {
    /// Whether it refuses nodes, instead of giving points.
    fn is_required(&self) -> bool {
        !matches!(self, Self::SoftSpread(_) | Self::Preferred(..) | Self::ExistingPreferred(_))
    }

    fn is_default_spread(&self) -> bool {
        matches!(self, Self::SoftSpread(constraint) if constraint.is_default())
    }

    /// Whether nominees count like pods that are there.
    fn counts_nominees(&self) -> bool {
        self.is_required() && !matches!(self, Self::Affinity)
    }

    /// The number of pods on `node` that it counts.
    fn count_on_node(&self, pod: &PodInfo, node: &NodeInfo, cluster: &Cluster) -> i32 {
        let count_pods_where = |is_counted: &dyn Fn(&PodInfo) -> bool| {
            pod_count_as_i32(node.pods.iter().filter(|other| is_counted(other)).count())
        };
        let selects_new_pod = |term: &Term, key: &str| {
            term.topology_key == key && cluster.term_selects_pod(term, pod)
        };

        match self {
            Self::HardSpread { constraint, .. } | Self::SoftSpread(constraint) => {
                constraint.count_peers_on_node(pod, node)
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

/// Whether all required affinity terms of `pod` select `other`.
fn required_affinity_selects(pod: &PodInfo, other: &PodInfo, cluster: &Cluster) -> bool {
    let Some(terms) = &pod.terms else { return true };
    terms.near.iter().all(|term| cluster.term_selects_pod(term, other))
}

/// Verdict on one node, without the rules about other pods.
#[derive(Debug)]
pub(crate) struct NodeVerdict {
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) points: LocalScores,
}

impl NodeVerdict {
    fn for_node(pod: &PodInfo, images: &ImageShares, node: &NodeInfo) -> Self {
        let with_nominees = node.with_nominees(pod.priority);
        let refusals = filter(pod, with_nominees.as_ref().unwrap_or(node));
        let points = if refusals.is_empty() {
            LocalScores::for_node(pod, images, node)
        } else {
            LocalScores::default()
        };
        Self { refusals, points }
    }
}

/// Verdict on every node for pods that ask like `pod`.
#[derive(Debug)]
pub(crate) struct Assessment {
    pod: Arc<PodInfo>,
    /// Versions of the cluster: of the last change seen, and of its structure.
    seen_version: u64,
    structure_version: u64,
    image_shares: ImageShares,
    default_peers: SpreadPeers,
    verdicts: Vec<OnceLock<NodeVerdict>>,
    /// Requirements, then preferences.
    rules: Vec<(InterPodRule, DomainCounts)>,
    /// Number of requirements among the rules.
    required_rule_count: usize,
    /// Whether the pod may be the first of its affinity group.
    matches_itself: bool,
}

impl Assessment {
    /// Assesses all nodes.
    pub(crate) fn new(pod: Arc<PodInfo>, cluster: &Cluster) -> Self {
        let default_peers = SpreadPeers::for_default_constraints(&pod, cluster);
        let rules = inter_pod_rules_for(&pod, &default_peers, cluster);
        let mut assessment = Self {
            seen_version: cluster.version(),
            structure_version: cluster.structure_version(),
            image_shares: cluster.image_shares(&pod),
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

    /// Whether it holds for `pod` too. Labels matter only to rules that select
    /// pods.
    pub(crate) fn is_reusable_for(&self, pod: &PodInfo, cluster: &Cluster) -> bool {
        // The pod's labels matter only to rules that select pods. The default constraints are
        // covered by the comparison of their peers below.
        let labels_matter = self.rules.iter().any(|(rule, _)| !rule.is_default_spread());

        self.structure_version == cluster.structure_version()
            && self.pod.has_same_requirements(pod)
            && (!labels_matter || self.pod.labels == pod.labels)
            && self.default_peers == SpreadPeers::for_default_constraints(pod, cluster)
    }

    /// Assesses the nodes that have changed.
    pub(crate) fn reassess_changed_nodes(&mut self, cluster: &Cluster) {
        if self.seen_version == cluster.version() {
            return;
        }

        // An image's points depend on how many nodes have the image. If that has changed, the
        // verdicts of all nodes are out of date.
        let image_shares = cluster.image_shares(&self.pod);
        if self.image_shares != image_shares {
            self.image_shares = image_shares;
            self.verdicts.fill_with(OnceLock::new);
        }

        for index in cluster.nodes_changed_since(self.seen_version) {
            self.reassess_node(index, cluster);
        }
        self.seen_version = cluster.version();
    }

    /// Discards the cached verdict of the node at `index`, and counts the node's pods again for
    /// each inter-pod rule.
    fn reassess_node(&mut self, index: usize, cluster: &Cluster) {
        let pod = &self.pod;
        let node = &cluster.nodes()[index];
        let with_nominees = node.with_nominees(pod.priority);
        let has_nominees = with_nominees.is_some();
        let node_with_nominees = with_nominees.as_ref().unwrap_or(node);

        self.verdicts[index].take();

        for (rule, counts) in &mut self.rules {
            let counted_node = if rule.counts_nominees() { node_with_nominees } else { node };
            let count = rule.count_on_node(pod, counted_node, cluster);
            counts.set_node_count(index, count);

            if let InterPodRule::HardSpread { constraint, without_nominees } = rule {
                let count_without_nominees =
                    if has_nominees { constraint.count_peers_on_node(pod, node) } else { count };
                without_nominees.set_node_count(index, count_without_nominees);
            }
        }
    }

    /// The refusals and points of a node that it alone decides.
    pub(crate) fn node_verdict(&self, index: usize, cluster: &Cluster) -> &NodeVerdict {
        let calculate_verdict =
            || NodeVerdict::for_node(&self.pod, &self.image_shares, &cluster.nodes()[index]);
        self.verdicts[index].get_or_init(calculate_verdict)
    }

    /// Whether the pod itself prefers some nodes to others.
    pub(crate) fn has_preferences(&self) -> bool {
        let is_from_pod_spec = |rule: &InterPodRule| {
            !rule.is_default_spread() && !matches!(rule, InterPodRule::ExistingPreferred(_))
        };
        let preferred_rules = &self.rules[self.required_rule_count..];

        preferred_rules.iter().any(|(rule, _)| is_from_pod_spec(rule))
            || !preferred_node_affinity(&self.pod).is_empty()
    }

    /// The lowest number of pods in a domain, for each hard constraint: upstream's global
    /// minimum. It is the same for all nodes.
    pub(crate) fn global_minimums(&self) -> Vec<i64> {
        let mut minimums = Vec::new();
        for (rule, _) in &self.rules {
            let InterPodRule::HardSpread { constraint, without_nominees } = rule else { continue };
            let (minimum, domain_count) = without_nominees.minimum_and_domain_count();
            // If there are fewer domains than `minDomains`, the missing domains count as empty.
            let lacks_domains = domain_count < constraint.min_domains;
            minimums.push(if lacks_domains { 0 } else { minimum });
        }
        minimums
    }

    /// Checks a node against the rules about other pods. Takes the [`minimums`].
    ///
    /// [`minimums`]: Self::minimums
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

    /// Whether the pod matches its own affinity and no other pod does: the first
    /// pod of a group may run on any node with the topology labels.
    fn is_first_of_affinity_group(&self) -> bool {
        let mut affinities =
            self.rules.iter().filter(|(rule, _)| matches!(rule, InterPodRule::Affinity));
        self.matches_itself && affinities.all(|(_, counts)| counts.total() == 0)
    }

    /// The values by which the nodes that fit are scored.
    pub(crate) fn raw_scores(&self, fitting_nodes: &[usize], cluster: &Cluster) -> Vec<RawScores> {
        let mut soft_constraints = Vec::new();
        let mut weighted_counts = Vec::new();
        for (rule, counts) in &self.rules {
            match rule {
                InterPodRule::SoftSpread(constraint) => soft_constraints.push((constraint, counts)),
                InterPodRule::Preferred(_, weight) => weighted_counts.push((*weight, counts)),
                // The counts of this rule are already sums of weights.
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
        let costs = crowding_costs(&soft_constraints, fitting_nodes);
        let scores = fitting_nodes.iter().zip(costs).map(|(&index, crowding)| RawScores {
            local: self.node_verdict(index, cluster).points,
            affinity: affinity_of(index),
            crowding,
        });
        scores.collect()
    }

    /// Checks a simulated `node` in the place of the one at `index`: without the
    /// victims of a preemption. All other nodes stay as they are.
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

        // Replace the counts of the real node with the counts of the simulated node.
        for (rule, counts) in &mut self.rules {
            let counted_node = if rule.counts_nominees() { node_with_nominees } else { node };
            counts.set_node_count(index, rule.count_on_node(&self.pod, counted_node, cluster));
            if let InterPodRule::HardSpread { constraint, without_nominees } = rule {
                let count = constraint.count_peers_on_node(&self.pod, node);
                without_nominees.set_node_count(index, count);
            }
        }

        let minimums = self.global_minimums();
        self.check_inter_pod_rules(index, &minimums).map_err(|refusal| vec![refusal])
    }

    /// Undoes [`Self::dry_run`] for a node.
    pub(crate) fn undo_simulation(&mut self, index: usize, cluster: &Cluster) {
        if !self.rules.is_empty() {
            self.reassess_node(index, cluster);
        }
    }
}

/// The rules for a pod, with empty counts. Requirements come first, in upstream's
/// order.
fn inter_pod_rules_for(
    pod: &PodInfo,
    default_peers: &SpreadPeers,
    cluster: &Cluster,
) -> Vec<(InterPodRule, DomainCounts)> {
    // Rules with the same topology key share one `Topology`.
    let mut topologies: Vec<(String, Arc<Topology>)> = Vec::new();
    let mut empty_counts = |key: &str| {
        if let Some((_, topology)) = topologies.iter().find(|(known_key, _)| known_key == key) {
            return DomainCounts::new(topology.clone());
        }
        let topology = Arc::new(Topology::for_key(key, cluster.nodes()));
        topologies.push((key.to_owned(), topology.clone()));
        DomainCounts::new(topology)
    };
    let mut rules = Vec::new();

    // Add the required rules, which can refuse a node.
    for constraint in SpreadConstraint::compile_all(pod, true) {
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

    // Add the preferred rules, which only give points.
    let soft_constraints = SpreadConstraint::compile_all(pod, false);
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

    /// Specs with every kind of rule.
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

        /// A placer that only looks at changed nodes decides like one that sees the
        /// cluster for the first time.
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
