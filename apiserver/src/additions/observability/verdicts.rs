//! Traces the objects of an open dashboard in rounds, for the verdicts on their cards.
//!
//! A round asks each node once for all its objects. In a large cluster it covers only a
//! part of them, and the next round goes on from there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skiff_observability::cluster::{Cluster, Key};
use skiff_observability::picture;
use skiff_observability::trace::{Answers, DEFAULT_PODS, MAX_NODES, Questions, Scope};
use skiff_observability::verdicts::{self, Verdict};

/// A round takes no further object after this time, or with this many pods or nodes.
const ROUND_TIME: Duration = Duration::from_millis(25);
/// More than one trace asks for, or each object in front of a large Service would fill a round.
const ROUND_PODS: usize = 400;
const ROUND_NODES: usize = 2 * MAX_NODES;

#[derive(Default)]
pub(super) struct Verdicts {
    waiting: Vec<Key>,
    round: BTreeSet<Key>,
    /// The verdicts of the last traces, each after the traced object and the one that it is about.
    found: Vec<(Key, Key, Verdict)>,
    /// The verdicts that the page has.
    sent: BTreeMap<Key, Verdict>,
}

impl Verdicts {
    /// Chooses the objects of the next round.
    pub(super) fn begin(&mut self, cluster: &Cluster) -> Questions {
        if self.waiting.is_empty() {
            self.waiting = verdicts::subjects(cluster);
        }
        let began = Instant::now();
        let mut all = Questions::default();
        all.nodes.extend(cluster.agents().take(MAX_NODES).map(str::to_owned));
        while let Some(key) = self.waiting.pop() {
            let scope = Scope::of(cluster, &key, DEFAULT_PODS);
            let own = scope.map(|scope| scope.questions()).unwrap_or_default();
            for (node, pods) in own.facts {
                all.facts.entry(node).or_default().extend(pods);
            }
            for node in own.nodes {
                if all.nodes.len() < MAX_NODES && !all.nodes.contains(&node) {
                    all.nodes.push(node);
                }
            }
            self.round.insert(key);
            let pods: usize = all.facts.values().map(BTreeMap::len).sum();
            if began.elapsed() > ROUND_TIME || pods >= ROUND_PODS || all.facts.len() >= ROUND_NODES
            {
                break;
            }
        }
        all
    }

    /// The verdicts that have changed, by id.
    pub(super) async fn finish(
        &mut self,
        cluster: &Cluster,
        answers: &Answers,
    ) -> BTreeMap<String, Option<Verdict>> {
        let round = std::mem::take(&mut self.round);
        self.found
            .retain(|(traced, ..)| !round.contains(traced) && cluster.revision(traced).is_some());
        for traced in round {
            for (about, verdict) in verdicts::of_trace(cluster, &traced, answers) {
                self.found.push((traced.clone(), about, verdict));
            }
            tokio::task::yield_now().await;
        }
        let current = self.found.iter().map(|(_, about, verdict)| (about.clone(), verdict.clone()));
        let mut earlier = std::mem::replace(&mut self.sent, current.collect());
        let mut changes = BTreeMap::new();
        for (key, verdict) in &self.sent {
            if earlier.remove(key).as_ref() != Some(verdict) {
                changes.insert(picture::id(key), Some(verdict.clone()));
            }
        }
        changes.extend(earlier.keys().map(|key| (picture::id(key), None)));
        changes
    }
}
