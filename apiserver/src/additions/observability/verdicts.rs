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
const MAX_ROUND_TIME: Duration = Duration::from_millis(25);
/// More than one trace asks for, or each object in front of a large Service would fill a round.
const MAX_PODS_PER_ROUND: usize = 400;
const MAX_NODES_PER_ROUND: usize = 2 * MAX_NODES;

#[derive(Default)]
pub(super) struct VerdictTracker {
    waiting: Vec<Key>,
    round: BTreeSet<Key>,
    /// The verdicts of the last traces, each after the traced object and the one that it is about.
    latest_verdicts: Vec<(Key, Key, Verdict)>,
    /// The verdicts that the page has.
    sent: BTreeMap<Key, Verdict>,
}

impl VerdictTracker {
    /// Chooses the objects of the next round.
    pub(super) fn begin_round(&mut self, cluster: &Cluster) -> Questions {
        if self.waiting.is_empty() {
            self.waiting = verdicts::subjects(cluster);
        }
        let began = Instant::now();
        let mut round_questions = Questions::default();
        round_questions.nodes.extend(cluster.agents().take(MAX_NODES).map(str::to_owned));
        while let Some(key) = self.waiting.pop() {
            let scope = Scope::of(cluster, &key, DEFAULT_PODS);
            let object_questions = scope.map(|scope| scope.questions()).unwrap_or_default();
            for (node, pods) in object_questions.facts {
                round_questions.facts.entry(node).or_default().extend(pods);
            }
            for node in object_questions.nodes {
                if round_questions.nodes.len() < MAX_NODES && !round_questions.nodes.contains(&node)
                {
                    round_questions.nodes.push(node);
                }
            }
            self.round.insert(key);
            let pods: usize = round_questions.facts.values().map(BTreeMap::len).sum();
            if began.elapsed() > MAX_ROUND_TIME
                || pods >= MAX_PODS_PER_ROUND
                || round_questions.facts.len() >= MAX_NODES_PER_ROUND
            {
                break;
            }
        }
        round_questions
    }

    /// The verdicts that have changed, by id.
    pub(super) async fn finish_round(
        &mut self,
        cluster: &Cluster,
        answers: &Answers,
    ) -> BTreeMap<String, Option<Verdict>> {
        let round = std::mem::take(&mut self.round);
        self.latest_verdicts
            .retain(|(traced, ..)| !round.contains(traced) && cluster.revision(traced).is_some());
        for traced in round {
            for (about, verdict) in verdicts::of_trace(cluster, &traced, answers) {
                self.latest_verdicts.push((traced.clone(), about, verdict));
            }
            tokio::task::yield_now().await;
        }
        let current =
            self.latest_verdicts.iter().map(|(_, about, verdict)| (about.clone(), verdict.clone()));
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
