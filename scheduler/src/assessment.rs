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
use crate::images::Shares;
use crate::score::{Local, Raw, node_preferences};
use crate::spread::{Constraint, Peers, crowding, number};
use crate::topology::{Counts, Topology};

/// A rule about other pods.
#[derive(Debug)]
enum Rule {
    /// A constraint with `DoNotSchedule`. `bound` counts without nominees, which
    /// must not raise the lowest number.
    HardSpread { constraint: Constraint, bound: Counts },
    /// Required affinity: pods that match all terms at once.
    Affinity,
    /// Required anti-affinity.
    AntiAffinity(Term),
    /// Pods whose own required anti-affinity over this topology key selects the
    /// pod.
    ExistingAntiAffinity(String),
    /// A constraint with `ScheduleAnyway`, or a default one.
    SoftSpread(Constraint),
    /// Preferred affinity with its weight, negative for anti-affinity.
    Preferred(Term, i64),
    /// The weights with which other pods attract or repel the pod over this topology key.
    ExistingPreferred(String),
}

impl Rule {
    /// Whether it refuses nodes, instead of giving points.
    fn is_required(&self) -> bool {
        !matches!(self, Self::SoftSpread(_) | Self::Preferred(..) | Self::ExistingPreferred(_))
    }

    fn is_default(&self) -> bool {
        matches!(self, Self::SoftSpread(constraint) if constraint.is_default())
    }

    /// Whether nominees count like pods that are there.
    fn counts_nominees(&self) -> bool {
        self.is_required() && !matches!(self, Self::Affinity)
    }

    /// The number of pods on `node` that it counts.
    fn count(&self, pod: &PodInfo, node: &NodeInfo, cluster: &Cluster) -> i32 {
        let matching = |selects: &dyn Fn(&PodInfo) -> bool| {
            number(node.pods.iter().filter(|other| selects(other)).count())
        };
        match self {
            Self::HardSpread { constraint, .. } | Self::SoftSpread(constraint) => {
                constraint.count(pod, node)
            }
            Self::ExistingPreferred(key) => {
                (node.pods.iter().flat_map(|other| other.weighted_terms()))
                    .filter(|(term, _)| term.topology_key == *key && cluster.selects(term, pod))
                    .map(|(_, weight)| weight as i32)
                    .sum()
            }
            Self::Affinity => matching(&|other| all_select(pod, other, cluster)),
            Self::AntiAffinity(term) | Self::Preferred(term, _) => {
                matching(&|other| cluster.selects(term, other))
            }
            Self::ExistingAntiAffinity(key) => matching(&|other| {
                let mut terms = other.anti_affinity().iter();
                terms.any(|term| term.topology_key == *key && cluster.selects(term, pod))
            }),
        }
    }
}

/// Whether all required affinity terms of `pod` select `other`.
fn all_select(pod: &PodInfo, other: &PodInfo, cluster: &Cluster) -> bool {
    let terms = pod.terms.as_ref().map_or(&[][..], |terms| &terms.near);
    terms.iter().all(|term| cluster.selects(term, other))
}

/// Verdict on one node, without the rules about other pods.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) points: Local,
}

impl Verdict {
    fn of(pod: &PodInfo, images: &Shares, node: &NodeInfo) -> Self {
        let refusals = filter(pod, node.with_nominees(pod.priority).as_ref().unwrap_or(node));
        let points =
            if refusals.is_empty() { Local::of(pod, images, node) } else { Local::default() };
        Self { refusals, points }
    }
}

/// Verdict on every node for pods that ask like `pod`.
#[derive(Debug)]
pub(crate) struct Assessment {
    pod: Arc<PodInfo>,
    /// Versions of the cluster: of the last change seen, and of its structure.
    seen: u64,
    structure: u64,
    images: Shares,
    default_peers: Peers,
    nodes: Vec<OnceLock<Verdict>>,
    /// Requirements, then preferences.
    rules: Vec<(Rule, Counts)>,
    /// Number of requirements among the rules.
    requirements: usize,
    /// Whether the pod may be the first of its affinity group.
    matches_itself: bool,
}

impl Assessment {
    /// Assesses all nodes.
    pub(crate) fn new(pod: Arc<PodInfo>, cluster: &Cluster) -> Self {
        let default_peers = Peers::by_default(&pod, cluster);
        let rules = rules(&pod, &default_peers, cluster);
        let mut result = Self {
            seen: cluster.version(),
            structure: cluster.structure(),
            images: cluster.image_shares(&pod),
            default_peers,
            nodes: Vec::new(),
            requirements: rules.iter().filter(|(rule, _)| rule.is_required()).count(),
            rules,
            matches_itself: all_select(&pod, &pod, cluster),
            pod,
        };
        result.nodes.resize_with(cluster.nodes().len(), OnceLock::new);
        if !result.rules.is_empty() {
            (0..result.nodes.len()).for_each(|index| result.assess(index, cluster));
        }
        result
    }

    /// Whether it holds for `pod` too. Labels matter only to rules that select
    /// pods.
    pub(crate) fn serves(&self, pod: &PodInfo, cluster: &Cluster) -> bool {
        let only_defaults = self.rules.iter().all(|(rule, _)| rule.is_default());
        self.structure == cluster.structure()
            && self.pod.is_equivalent(pod)
            && (only_defaults || self.pod.labels == pod.labels)
            && self.default_peers == Peers::by_default(pod, cluster)
    }

    /// Assesses the nodes that have changed.
    pub(crate) fn refresh(&mut self, cluster: &Cluster) {
        if self.seen == cluster.version() {
            return;
        }
        let images = cluster.image_shares(&self.pod);
        if self.images != images {
            self.images = images;
            self.nodes.fill_with(OnceLock::new);
        }
        for index in cluster.changed_since(self.seen) {
            self.assess(index, cluster);
        }
        self.seen = cluster.version();
    }

    fn assess(&mut self, index: usize, cluster: &Cluster) {
        let pod = &self.pod;
        let real = &cluster.nodes()[index];
        let with_nominees = real.with_nominees(pod.priority);
        let node = with_nominees.as_ref().unwrap_or(real);
        self.nodes[index].take();
        for (rule, counts) in &mut self.rules {
            let seen = if rule.counts_nominees() { node } else { real };
            let count = rule.count(pod, seen, cluster);
            counts.set(index, count);
            if let Rule::HardSpread { constraint, bound } = rule {
                let bare = with_nominees.is_some();
                bound.set(index, if bare { constraint.count(pod, real) } else { count });
            }
        }
    }

    /// The refusals and points of a node that it alone decides.
    pub(crate) fn local(&self, index: usize, cluster: &Cluster) -> &Verdict {
        self.nodes[index]
            .get_or_init(|| Verdict::of(&self.pod, &self.images, &cluster.nodes()[index]))
    }

    /// Whether the pod itself prefers some nodes to others.
    pub(crate) fn has_preferences(&self) -> bool {
        let mut preferences = self.rules[self.requirements..].iter();
        preferences
            .any(|(rule, _)| !rule.is_default() && !matches!(rule, Rule::ExistingPreferred(_)))
            || !node_preferences(&self.pod).is_empty()
    }

    /// The lowest number of pods in a domain, for each hard constraint: upstream's global
    /// minimum. It is the same for all nodes.
    pub(crate) fn minimums(&self) -> Vec<i64> {
        let hard = self.rules.iter().filter_map(|(rule, _)| match rule {
            Rule::HardSpread { constraint, bound } => Some((constraint, bound)),
            _ => None,
        });
        hard.map(|(constraint, bound)| match bound.least() {
            (_, domains) if domains < constraint.min_domains => 0,
            (least, _) => least,
        })
        .collect()
    }

    /// Checks a node against the rules about other pods. Takes the [`minimums`].
    ///
    /// [`minimums`]: Self::minimums
    pub(crate) fn check(&self, index: usize, minimums: &[i64]) -> Result<(), Refusal> {
        let mut minimums = minimums.iter();
        for (rule, counts) in &self.rules[..self.requirements] {
            let near = counts.in_domain(index);
            let has_match = near.is_some_and(|pods| pods > 0);
            match rule {
                Rule::HardSpread { constraint, .. } => {
                    let minimum = minimums.next().copied().unwrap_or(0);
                    let here = near.ok_or(Refusal::SpreadLabel)?;
                    if here + constraint.own - minimum > constraint.max_skew {
                        return Err(Refusal::Spread);
                    }
                }
                Rule::Affinity if !has_match && (near.is_none() || !self.is_first_of_group()) => {
                    return Err(Refusal::PodAffinity);
                }
                Rule::AntiAffinity(_) if has_match => return Err(Refusal::PodAntiAffinity),
                Rule::ExistingAntiAffinity(_) if has_match => {
                    return Err(Refusal::ExistingAntiAffinity);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether the pod matches its own affinity and no other pod does: the first
    /// pod of a group may run on any node with the topology labels.
    fn is_first_of_group(&self) -> bool {
        let mut affinities = self.rules.iter().filter(|(rule, _)| matches!(rule, Rule::Affinity));
        self.matches_itself && affinities.all(|(_, counts)| counts.total() == 0)
    }

    /// The values by which the nodes that fit are scored.
    pub(crate) fn preferences(&self, fits: &[usize], cluster: &Cluster) -> Vec<Raw> {
        let mut soft = Vec::new();
        let mut weighted = Vec::new();
        for (rule, counts) in &self.rules {
            match rule {
                Rule::SoftSpread(constraint) => soft.push((constraint, counts)),
                Rule::Preferred(_, weight) => weighted.push((*weight, counts)),
                Rule::ExistingPreferred(_) => weighted.push((1, counts)),
                _ => {}
            }
        }
        let raw = fits.iter().zip(crowding(&soft, fits)).map(|(&index, crowding)| {
            let near = weighted
                .iter()
                .filter_map(|(weight, counts)| Some(weight * counts.in_domain(index)?));
            Raw { local: self.local(index, cluster).points, affinity: near.sum(), crowding }
        });
        raw.collect()
    }

    /// Checks a simulated `node` in the place of the one at `index`: without the
    /// victims of a preemption. All other nodes stay as they are.
    pub(crate) fn dry_run(
        &mut self,
        index: usize,
        node: &NodeInfo,
        cluster: &Cluster,
    ) -> Result<(), Vec<Refusal>> {
        let with_nominees = node.with_nominees(self.pod.priority);
        let seen = with_nominees.as_ref().unwrap_or(node);
        let refusals = filter(&self.pod, seen);
        if !refusals.is_empty() {
            return Err(refusals);
        }
        if self.rules.is_empty() {
            return Ok(());
        }
        for (rule, counts) in &mut self.rules {
            let seen = if rule.counts_nominees() { seen } else { node };
            counts.set(index, rule.count(&self.pod, seen, cluster));
            if let Rule::HardSpread { constraint, bound } = rule {
                bound.set(index, constraint.count(&self.pod, node));
            }
        }
        let checked = self.check(index, &self.minimums());
        checked.map_err(|refusal| vec![refusal])
    }

    /// Undoes [`Self::dry_run`] for a node.
    pub(crate) fn restore(&mut self, index: usize, cluster: &Cluster) {
        if !self.rules.is_empty() {
            self.assess(index, cluster);
        }
    }
}

/// The rules for a pod, with empty counts. Requirements come first, in upstream's
/// order.
fn rules(pod: &PodInfo, default_peers: &Peers, cluster: &Cluster) -> Vec<(Rule, Counts)> {
    let mut known: Vec<(String, Arc<Topology>)> = Vec::new();
    let mut counts = |key: &str| {
        if let Some((_, topology)) = known.iter().find(|(known, _)| known == key) {
            return Counts::new(topology.clone());
        }
        let topology = Arc::new(Topology::of(key, cluster.nodes()));
        known.push((key.to_owned(), topology.clone()));
        Counts::new(topology)
    };
    let mut rules = Vec::new();
    for constraint in Constraint::all(pod, true) {
        let (counts, bound) = (counts(&constraint.topology_key), counts(&constraint.topology_key));
        rules.push((Rule::HardSpread { constraint, bound }, counts));
    }
    if let Some(terms) = &pod.terms {
        rules.extend(terms.near.iter().map(|term| (Rule::Affinity, counts(&term.topology_key))));
        for term in &terms.apart {
            rules.push((Rule::AntiAffinity(term.clone()), counts(&term.topology_key)));
        }
    }
    let keys = cluster.anti_affinity_keys();
    rules.extend(keys.map(|key| (Rule::ExistingAntiAffinity(key.clone()), counts(key))));
    for constraint in
        Constraint::all(pod, false).into_iter().chain(Constraint::defaults(default_peers))
    {
        let counts = counts(&constraint.topology_key);
        rules.push((Rule::SoftSpread(constraint), counts));
    }
    let keys = cluster.weighted_keys();
    rules.extend(keys.map(|key| (Rule::ExistingPreferred(key.clone()), counts(key))));
    for (term, weight) in pod.terms.iter().flat_map(|terms| &terms.preferred) {
        rules.push((Rule::Preferred(term.clone(), *weight), counts(&term.topology_key)));
    }
    rules
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::place::Placer;
    use crate::testing::{labelled, node, zone};

    /// Specs with every kind of rule.
    fn spec(kind: usize) -> Value {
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
            let (mut cluster, mut placer) = (Cluster::default(), Placer::default());
            let name = |place: usize| ["n0", "n1", "n2", "n3"][place];
            let patch = |place: usize| zone(["east", "west"][place % 2]);
            for place in 0..3 {
                cluster.upsert_node(&node(name(place), patch(place)));
            }
            for (step, (action, kind, place, priority)) in steps.into_iter().enumerate() {
                let app = if place % 2 == 0 { "a" } else { "b" };
                let mut pod = labelled(&format!("p{step}"), json!({ "app": app }), spec(kind));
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
