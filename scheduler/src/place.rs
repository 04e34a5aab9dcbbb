//! Picks a node for a pod: filters the nodes, then takes the one with the
//! highest score.
//!
//! In a large cluster the search ends when enough nodes fit, as upstream, and the next
//! one begins elsewhere. Unlike upstream, a pod with preferences sees all nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::assessment::Assessment;
use crate::cluster::{Cluster, PodInfo};
use crate::filter::Refusal;
use crate::score::{RULES, Scales, total};

/// Number of assessments that are kept for later pods. One takes about 60 bytes
/// per node, more with rules about other pods.
const KEPT: usize = 8;
/// Number of nodes in a [`Placement`]'s ranking.
const RANKED: usize = 5;
/// Number of fitting nodes that ends a search. Upstream takes as many of 5,000.
const ENOUGH: usize = 500;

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

impl std::fmt::Display for Unschedulable {
    /// Upstream's message: `0/3 nodes are available: 1 Insufficient cpu, 2 ….`
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.nodes == 0 && self.problem.is_none() {
            return f.write_str("no nodes available to schedule pods");
        }
        match &self.problem {
            Some(problem) => write!(f, "0/{} nodes are available: {problem}.", self.nodes)?,
            None => f.write_str(&counted(self.nodes, &self.refusals))?,
        }
        match &self.preemption {
            Some(preemption) => write!(f, " preemption: {preemption}"),
            None => Ok(()),
        }
    }
}

/// Upstream's sentence about `nodes` that are all refused, with the number of nodes
/// by reason.
pub(crate) fn counted(nodes: usize, reasons: &BTreeMap<impl ToString, usize>) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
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
    /// Nodes that fit, with the raw values of the rules that compare them. Kept for
    /// its memory.
    fits: Vec<(usize, [i64; 4])>,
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
        let nodes = cluster.nodes();
        let volumes = cluster.volumes();
        let wants = volumes.wants(pod, cluster).map_err(|problem| Unschedulable {
            nodes: nodes.len(),
            refusals: BTreeMap::new(),
            problem: Some(problem),
            preemption: None,
        })?;
        let mut fits = std::mem::take(&mut self.fits);
        fits.clear();
        let assessment = self.assess(pod, cluster);
        let floors = assessment.floors();
        let check = |index: usize| {
            assessment.check(index, &floors)?;
            if wants.is_empty() { Ok(()) } else { volumes.filter(&wants, &nodes[index]) }
        };
        let nominated = nominated.and_then(|name| cluster.position(name).ok());
        let local = |index: usize| assessment.local(index, cluster);
        let nominated =
            nominated.filter(|index| local(*index).refusals.is_empty() && check(*index).is_ok());
        let all = nodes.len();
        let (candidates, mut missing) = match nominated {
            Some(index) => (walk(all, index, 1).take(1), usize::MAX),
            None if all > ENOUGH && !assessment.has_preferences() => {
                (walk(all, scatter(cluster.version()) % all, long_step(all)).take(all), ENOUGH)
            }
            None => (walk(all, 0, 1).take(all), usize::MAX),
        };

        let (mut scales, mut refusals) = (Scales::new(), Tally::default());
        for index in candidates {
            let local = local(index);
            if !local.refusals.is_empty() {
                // Refusals are reported only if no node fits.
                local
                    .refusals
                    .iter()
                    .filter(|_| fits.is_empty())
                    .for_each(|refusal| refusals.add(refusal));
            } else if let Err(refusal) = check(index) {
                refusals.add(&refusal);
            } else {
                let (affinity, crowding) = assessment.preferences(index);
                let raw = local.points.compared(affinity, crowding);
                scales.include(&raw);
                fits.push((index, raw));
                missing -= usize::from(!local.points.is_disliked());
                if missing == 0 {
                    break;
                }
            }
        }
        // The best nodes in order. Ties go to the first one found, so replaying a
        // decision repeats it.
        let mut best: Vec<(i64, usize, [i64; RULES.len()])> = Vec::with_capacity(RANKED + 1);
        for (index, raw) in &fits {
            let points = scales.points(&local(*index).points, raw);
            let score = total(&points);
            if best.len() == RANKED && best[RANKED - 1].0 >= score {
                continue;
            }
            let place = best.partition_point(|(other, ..)| *other >= score);
            best.insert(place, (score, *index, points));
            best.truncate(RANKED);
        }
        let fitting = fits.len();
        self.fits = fits;
        let Some((_, chosen, _)) = best.first() else {
            let refusals = refusals.finish();
            return Err(Unschedulable {
                nodes: nodes.len(),
                refusals,
                problem: None,
                preemption: None,
            });
        };
        let name = |index: usize| nodes[index].name().to_owned();
        let ranked = |(score, index, points): &(i64, usize, _)| Ranked {
            node: name(*index),
            score: *score,
            points: *points,
        };
        Ok(Placement {
            node: name(*chosen),
            nodes: nodes.len(),
            fitting,
            ended_early: missing == 0,
            ranking: best.iter().map(ranked).collect(),
        })
    }

    /// The assessment for `pod`, up to date.
    pub(crate) fn assess(&mut self, pod: &Arc<PodInfo>, cluster: &Cluster) -> &mut Assessment {
        let found = self.known.iter().position(|known| known.serves(pod, cluster));
        let mut assessment = match found.and_then(|index| self.known.remove(index)) {
            Some(known) => known,
            None => Assessment::new(pod.clone(), cluster),
        };
        assessment.refresh(cluster);
        self.known.push_front(assessment);
        self.known.truncate(KEPT);
        &mut self.known[0]
    }
}

/// Indexes below `count`, from `first` on, going round and round.
fn walk(count: usize, first: usize, step: usize) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(first), move |index| {
        Some((index + step).checked_sub(count).unwrap_or(index + step))
    })
}

/// A step that reaches each of `count` indexes once, and all parts of them early: nodes
/// with neighbouring names are often in the same zone.
fn long_step(count: usize) -> usize {
    let is_coprime = |step: &usize| {
        let (mut one, mut other) = (count, *step);
        while other > 0 {
            (one, other) = (other, one % other);
        }
        one == 1
    };
    // The golden ratio spreads most evenly.
    (count * 618 / 1000..count).find(is_coprime).unwrap_or(1)
}

/// Maps neighbouring numbers to distant ones (Fibonacci hashing).
fn scatter(number: u64) -> usize {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize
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
    fn a_long_walk_reaches_every_node_once_and_every_tenth_early() {
        for count in [501, 512, 1000, 2310, 5000] {
            let mut indexes: Vec<_> = walk(count, 7, long_step(count)).take(count).collect();
            let tenths: BTreeMap<_, _> =
                indexes[..100].iter().map(|at| (at * 10 / count, ())).collect();
            assert_eq!(tenths.len(), 10, "{count}");
            indexes.sort_unstable();
            assert!(indexes.into_iter().eq(0..count), "{count}");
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
