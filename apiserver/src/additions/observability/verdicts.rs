//! Computes the verdicts for an open dashboard. A verdict is a short text that gives the cause of
//! an object's problem. The dashboard shows it in the box that represents the object.
//!
//! The verdicts come from the same analysis as `skiffctl trace`. The objects are analysed in
//! batches, which are called *rounds*. A round sends one request to each node, for all objects of
//! the round. In a large cluster, a round covers only some of the objects, and the next round
//! continues with the others.
//!
//! If one round covers all objects, the next rounds send the same queries until an object changes.
//! They diagnose the objects again only if a node's answer or the passing of time can change a
//! verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skiff_diagnosis::cluster::{Cluster, Key};
use skiff_diagnosis::picture;
use skiff_diagnosis::trace::{Answers, DEFAULT_PODS, MAX_NODES, Questions, Scope};
use skiff_diagnosis::traffic::Revisions;
use skiff_diagnosis::verdicts::{self, Verdict};

/// The dashboard diagnoses its objects in batches (rounds). This is the maximum time for choosing
/// the objects of one batch. A batch is also complete when it reaches the limit on pods or on
/// nodes.
const MAX_ROUND_TIME: Duration = Duration::from_millis(25);
/// The dashboard diagnoses its objects in batches (rounds). A batch is full when it needs data
/// about this many pods.
///
/// The limit must be higher than the number of pods that one object's diagnosis can need. Otherwise
/// each route to a large Service would fill a whole batch.
const MAX_PODS_PER_ROUND: usize = 400;
const MAX_NODES_PER_ROUND: usize = 2 * MAX_NODES;

#[derive(Default)]
pub(super) struct DashboardDiagnosisTracker {
    waiting: Vec<Key>,
    round: BTreeSet<Key>,
    /// The causes of problems (verdicts) that the latest traces have found. Each entry contains the
    /// traced object, the object that has the problem, and the cause.
    latest_verdicts: Vec<(Key, Key, Verdict)>,
    /// The cause of each object's problem, as it was last sent to the dashboard.
    sent: BTreeMap<Key, Verdict>,
    complete_round: Option<CompleteRound>,
}

/// A round that covers all objects, none of which has changed since the round was chosen.
struct CompleteRound {
    questions: Questions,
    /// The newest revisions of the diagnosed Services and their EndpointSlices.
    revisions: Revisions,
    /// The answers from which the current verdicts were computed.
    answers: Option<Answers>,
}

impl CompleteRound {
    /// Returns whether a diagnosis with the new `answers` would give the current verdicts.
    fn is_confirmed_by(&self, answers: &Answers, cluster: &Cluster) -> bool {
        self.answers.as_ref().is_some_and(|earlier| {
            !earlier.clock.has_expired_at(jiff::Timestamp::now())
                && answers.confirm(earlier, cluster, self.revisions)
        })
    }
}

impl DashboardDiagnosisTracker {
    /// Must be called after any object in the cluster has changed.
    pub(super) fn note_changed_objects(&mut self) {
        self.complete_round = None;
    }

    /// Chooses the next batch of objects to diagnose. Returns the queries that must be sent to the
    /// nodes for these objects.
    pub(super) fn choose_next_objects_to_diagnose(&mut self, cluster: &Cluster) -> Questions {
        if let Some(round) = &self.complete_round {
            return round.questions.clone();
        }
        let is_first_batch = self.waiting.is_empty();
        if is_first_batch {
            self.waiting = verdicts::subjects(cluster);
        }
        self.round.clear();
        let mut revisions = Revisions::default();
        let began = Instant::now();
        let mut round_questions = Questions::default();
        round_questions.nodes.extend(cluster.agents().take(MAX_NODES).map(str::to_owned));
        while let Some(key) = self.waiting.pop() {
            let scope = Scope::of(cluster, &key, DEFAULT_PODS);
            let object_questions = scope.map(|scope| scope.questions()).unwrap_or_default();
            revisions = revisions.including(object_questions.revisions);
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
        if is_first_batch && self.waiting.is_empty() {
            let questions = round_questions.clone();
            self.complete_round = Some(CompleteRound { questions, revisions, answers: None });
        }
        round_questions
    }

    /// Diagnoses the current batch of objects, using the nodes' responses in `answers`. Returns the
    /// causes of problems (verdicts) that have changed, by object id. `None` means that no cause is
    /// reported for the object any more.
    pub(super) async fn diagnose_chosen_objects(
        &mut self,
        cluster: &Cluster,
        answers: Answers,
    ) -> BTreeMap<String, Option<Verdict>> {
        if self
            .complete_round
            .as_ref()
            .is_some_and(|round| round.is_confirmed_by(&answers, cluster))
        {
            return BTreeMap::new();
        }
        let round = &self.round;
        self.latest_verdicts
            .retain(|(traced, ..)| !round.contains(traced) && cluster.revision(traced).is_some());
        for traced in round {
            for (about, verdict) in verdicts::of_trace(cluster, traced, &answers) {
                self.latest_verdicts.push((traced.clone(), about, verdict));
            }
            tokio::task::yield_now().await;
        }
        if let Some(round) = &mut self.complete_round {
            round.answers = Some(answers);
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
