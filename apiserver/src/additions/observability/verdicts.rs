//! Computes the verdicts that an open dashboard shows on the cards of its objects. For this
//! purpose, the objects are traced in rounds.
//!
//! A round sends one request to each node, for all of the round's objects. In a large cluster, a
//! round covers only some of the objects, and the next round continues with the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skiff_observability::cluster::{Cluster, Key};
use skiff_observability::picture;
use skiff_observability::trace::{Answers, DEFAULT_PODS, MAX_NODES, Questions, Scope};
use skiff_observability::verdicts::{self, Verdict};

/// A round stops adding objects after this time. It also stops when it reaches the limit on pods or
/// on nodes.
const MAX_ROUND_TIME: Duration = Duration::from_millis(25);
/// The limit on pods in one round. It must exceed the number of pods that one trace asks about.
/// Otherwise each object that routes to a large Service would fill a round alone.
const MAX_PODS_PER_ROUND: usize = 400;
const MAX_NODES_PER_ROUND: usize = 2 * MAX_NODES;

#[derive(Default)]
pub(super) struct DashboardDiagnosisTracker {
    waiting: Vec<Key>,
    round: BTreeSet<Key>,
    /// The verdicts from the latest traces. Each entry contains the traced object, the object that
    /// the verdict is about, and the verdict.
    latest_verdicts: Vec<(Key, Key, Verdict)>,
    /// The verdicts that have been sent to the dashboard.
    sent: BTreeMap<Key, Verdict>,
}

impl DashboardDiagnosisTracker {
    /// Chooses the objects for the next round, and returns the questions that their traces need.
    pub(super) fn choose_next_objects_to_diagnose(&mut self, cluster: &Cluster) -> Questions {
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

    /// Finishes the round, and returns the verdicts that have changed, by object id. `None` means
    /// that an object no longer has a verdict.
    pub(super) async fn diagnose_chosen_objects(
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
