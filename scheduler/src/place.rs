//! Picks a node for a pod: filters the nodes, then takes the one with the
//! highest score.
//!
//! In a large cluster the search ends when enough nodes fit (`sampling`). Unlike
//! upstream, a pod with preferences sees all nodes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use skiff_api::messages::PREEMPTION;

use crate::assessment::Assessment;
use crate::cluster::{Cluster, PodInfo};
use crate::filter::Refusal;
use crate::sampling::Candidates;
use crate::score::{RULES, points, total};
use crate::volumes::Wants;

/// Number of assessments that are kept for later pods. One takes about 60 bytes
/// per node, more with rules about other pods.
const KEPT: usize = 8;
/// Number of nodes in a [`Placement`]'s ranking.
const RANKED: usize = 5;

/// No node fits, with the reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unschedulable {
    /// Number of all nodes.
    pub nodes: usize,
    /// Number of nodes by refusal. A node may have several.
    pub refusals: BTreeMap<Refusal, usize>,
    /// Reason that applies to all nodes. There are no refusals then.
    pub problem: Option<String>,
    /// The reason why preemption does not help either.
    pub preemption: Option<String>,
}

impl Unschedulable {
    /// Upstream's message: `0/3 nodes are available: 1 Insufficient cpu, 2 ….` `note` goes
    /// between the reasons and the result of preemption.
    pub(crate) fn message(&self, note: &str) -> String {
        let reasons = match &self.problem {
            Some(problem) => format!("0/{} nodes are available: {problem}.", self.nodes),
            None if self.nodes == 0 => return format!("no nodes available to schedule pods{note}"),
            None => counted(self.nodes, &self.refusals),
        };
        match &self.preemption {
            Some(preemption) => format!("{reasons}{note}{PREEMPTION} {preemption}"),
            None => format!("{reasons}{note}"),
        }
    }
}

impl std::fmt::Display for Unschedulable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message(""))
    }
}

/// Upstream's sentence about `nodes` that are all refused, with the number of nodes
/// by reason.
pub(crate) fn counted<'a>(
    nodes: usize,
    reasons: impl IntoIterator<Item = (impl ToString, &'a usize)>,
) -> String {
    let mut counts: HashMap<String, usize> = HashMap::new();
    for (reason, count) in reasons {
        *counts.entry(reason.to_string()).or_default() += count;
    }
    let mut reasons: Vec<String> =
        counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    reasons.sort();
    format!("0/{nodes} nodes are available: {}.", reasons.join(", "))
}

/// The chosen node, and what it was compared with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The chosen node.
    pub node: String,
    /// Number of all nodes.
    pub nodes: usize,
    /// Number of nodes that were found to fit.
    pub fitting: usize,
    /// Whether the search ended because enough nodes fit.
    pub ended_early: bool,
    /// The best nodes in order, the chosen one first.
    pub ranking: Vec<Ranked>,
}

/// A node with its points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ranked {
    /// Its name.
    pub node: String,
    /// Weighted sum of its points.
    pub score: i64,
    /// Points of each of the [`RULES`].
    pub points: [i64; RULES.len()],
}

/// Decides for pods, and keeps assessments of the nodes for later pods that ask
/// alike.
#[derive(Debug, Default)]
pub struct Placer {
    /// The most recently used one comes first.
    known: VecDeque<Assessment>,
    /// Indexes of the nodes that fit. Kept for its memory.
    fits: Vec<usize>,
}

impl Placer {
    /// Picks a node for `pod`, or returns the reasons why none fits. If the
    /// `nominated` node fits, it is taken: room was made for the pod there.
    pub fn place(
        &mut self,
        pod: &Arc<PodInfo>,
        nominated: Option<&str>,
        cluster: &Cluster,
    ) -> Result<Placement, Unschedulable> {
        let nodes = cluster.nodes().len();
        let unschedulable =
            |refusals, problem| Unschedulable { nodes, refusals, problem, preemption: None };

        // Prepare: find what the pod asks of a node, with its volumes and the other pods.
        let wants = cluster.wants(pod);
        let wants =
            wants.map_err(|problem| unschedulable(BTreeMap::new(), Some(problem.to_string())))?;
        let search = Search::new(assess(&mut self.known, pod, cluster), wants, cluster);

        // Candidates: the nominated node, or else all nodes or a sample of them.
        let nominated = nominated.and_then(|name| cluster.position(name).ok());
        let mut candidates = match nominated.filter(|index| search.fits(*index)) {
            Some(index) => Candidates::only(index),
            None if search.assessment.has_preferences() => Candidates::all(nodes),
            None => Candidates::sample(nodes, cluster.version()),
        };

        // Filter: keep the candidates that meet every requirement of the pod.
        let refusals = search.filter(&mut candidates, &mut self.fits);

        // Score: rank those by the preferences, and take the best.
        let ranking = search.score(&self.fits);
        let Some(best) = ranking.first() else {
            return Err(unschedulable(refusals.finish(), None));
        };
        let fitting = self.fits.len();
        let ended_early = candidates.has_enough();
        Ok(Placement { node: best.node.clone(), nodes, fitting, ended_early, ranking })
    }

    /// The assessment for `pod`, up to date.
    pub(crate) fn assess(&mut self, pod: &Arc<PodInfo>, cluster: &Cluster) -> &mut Assessment {
        assess(&mut self.known, pod, cluster)
    }
}

/// Brings the assessment for `pod` to the front of the `known` ones.
fn assess<'a>(
    known: &'a mut VecDeque<Assessment>,
    pod: &Arc<PodInfo>,
    cluster: &Cluster,
) -> &'a mut Assessment {
    let found = known.iter().position(|known| known.serves(pod, cluster));
    let found = found.and_then(|index| known.remove(index));
    let mut assessment = found.unwrap_or_else(|| Assessment::new(pod.clone(), cluster));
    assessment.refresh(cluster);
    known.push_front(assessment);
    known.truncate(KEPT);
    &mut known[0]
}

/// The rules of one pod, applied to nodes by their indexes.
struct Search<'a> {
    assessment: &'a Assessment,
    minimums: Vec<i64>,
    wants: Wants<'a>,
    cluster: &'a Cluster,
}

impl<'a> Search<'a> {
    fn new(assessment: &'a Assessment, wants: Wants<'a>, cluster: &'a Cluster) -> Self {
        Self { assessment, minimums: assessment.minimums(), wants, cluster }
    }

    fn fits(&self, index: usize) -> bool {
        self.assessment.local(index, self.cluster).refusals.is_empty() && self.check(index).is_ok()
    }

    /// Checks the requirements that the node alone does not decide: volumes and other pods.
    #[inline]
    fn check(&self, index: usize) -> Result<(), Refusal> {
        if !self.wants.is_empty() {
            self.cluster.volumes().filter(&self.wants, &self.cluster.nodes()[index])?;
        }
        self.assessment.check(index, &self.minimums)
    }

    /// Fills `fits` with the candidates that fit. The refusals are complete only if none does.
    fn filter(&self, candidates: &mut Candidates, fits: &mut Vec<usize>) -> Tally {
        let mut refusals = Tally::default();
        fits.clear();
        while let Some(index) = candidates.next() {
            let local = self.assessment.local(index, self.cluster);
            if !local.refusals.is_empty() {
                if fits.is_empty() {
                    local.refusals.iter().for_each(|refusal| refusals.add(refusal));
                }
            } else if let Err(refusal) = self.check(index) {
                refusals.add(&refusal);
            } else {
                fits.push(index);
                if !local.points.has_soft_taint() {
                    candidates.found_one();
                }
            }
        }
        refusals
    }

    /// The best of `fits` in order. Ties go to the first one found, so replaying a decision
    /// repeats it.
    fn score(&self, fits: &[usize]) -> Vec<Ranked> {
        let raw = self.assessment.preferences(fits, self.cluster);
        let mut best: Vec<(i64, usize, [i64; RULES.len()])> = Vec::with_capacity(RANKED + 1);
        for (index, points) in fits.iter().zip(points(&raw)) {
            let score = total(&points);
            if best.len() < RANKED || best[RANKED - 1].0 < score {
                let place = best.partition_point(|(other, ..)| *other >= score);
                best.insert(place, (score, *index, points));
                best.truncate(RANKED);
            }
        }
        let name = |index: usize| self.cluster.nodes()[index].name().to_owned();
        let ranked = |(score, index, points)| Ranked { node: name(index), score, points };
        best.into_iter().map(ranked).collect()
    }
}

/// Counts refusals. Neighbours often have the same one.
#[derive(Default)]
struct Tally {
    counts: BTreeMap<Refusal, usize>,
    last: Option<(Refusal, usize)>,
}

impl Tally {
    fn add(&mut self, refusal: &Refusal) {
        match &mut self.last {
            Some((last, count)) if last == refusal => *count += 1,
            last => {
                if let Some((refusal, count)) = last.replace((refusal.clone(), 1)) {
                    *self.counts.entry(refusal).or_default() += count;
                }
            }
        }
    }

    fn finish(mut self) -> BTreeMap<Refusal, usize> {
        if let Some((refusal, count)) = self.last {
            *self.counts.entry(refusal).or_default() += count;
        }
        self.counts
    }
}

/// Picks a node for `pod` as [`Placer::place`] does, without keeping anything.
pub fn place(pod: &PodInfo, cluster: &Cluster) -> Result<String, Unschedulable> {
    let placement = Placer::default().place(&Arc::new(pod.clone()), None, cluster);
    placement.map(|placement| placement.node)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sampling::ENOUGH;
    use crate::testing::{cluster, cpu, node, pod};

    /// A cluster of 2,000 nodes, of which one has the patch `one`.
    fn large(all: &Value, one: Value) -> Cluster {
        let mut cluster = Cluster::default();
        for number in 0..2000 {
            cluster.upsert_node(&node(&format!("n{number:04}"), all.clone()));
        }
        cluster.upsert_node(&node("n1234", one));
        cluster
    }

    /// The nodes of 20 pods with this spec.
    fn nodes_of(spec: &Value, mut cluster: Cluster) -> Vec<Placement> {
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
        let placed = nodes_of(&json!({}), large(&json!({}), json!({})));
        assert!(placed.iter().all(|placement| placement.fitting == ENOUGH));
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
        for (spec, all, one) in [
            (json!({}), tainted("NoSchedule"), json!({})),
            (json!({}), tainted("PreferNoSchedule"), json!({})),
            (preferring, json!({}), json!({"metadata": {"labels": {"disk": "ssd"}}})),
        ] {
            let placed = nodes_of(&spec, large(&all, one));
            assert!(placed.iter().all(|placement| placement.node == "n1234"), "{spec} {all}");
        }
    }

    #[test]
    fn the_message_counts_reasons() {
        let full = json!({"status": {"allocatable": {"cpu": "1", "memory": "1Mi"}}});
        let mut wants = cpu("2");
        wants["containers"][0]["resources"]["requests"]["memory"] = json!("1Gi");
        let cluster = cluster(
            &[("a", full.clone()), ("b", full), ("c", json!({"spec": {"unschedulable": true}}))],
            vec![],
        );
        assert_eq!(
            place(&pod("p", wants), &cluster).unwrap_err().to_string(),
            "0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu, 2 Insufficient memory."
        );
        assert_eq!(
            place(&pod("p", json!({})), &Cluster::default()).unwrap_err().to_string(),
            "no nodes available to schedule pods"
        );
    }
}
