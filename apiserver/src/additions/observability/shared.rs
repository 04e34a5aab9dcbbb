//! Lets open traces and overviews share their questions to nodes.
//!
//! Each of them asks its nodes every few seconds, and each question is a TLS connection and work
//! for Docker. Shared, their number does not grow with the number of observers. The answers do
//! not depend on the user, and an observer shows only the parts about objects in its own mirror.
//! Logs are never shared.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skiff_observability::facts::NodeFacts;
use skiff_observability::traffic::Report;
use tokio::sync::OnceCell;

use super::COUNT_PERIOD;
use super::ask::{AskError, LONG_TIMEOUT};

/// Time for which a report is shared. The page computes rates from reports, so it is short.
const FRESH_REPORT: Duration = Duration::from_secs(1);
/// Time for which the facts about pods are shared.
const FRESH_FACTS: Duration = Duration::from_secs(2);
/// Time for which an observer's pods stay in the questions, so that its next round finds them.
const REMEMBERED: Duration = COUNT_PERIOD.saturating_mul(2);
/// Time after which an observer stops waiting for another one, which a slow client can stall.
const PATIENCE: Duration = LONG_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Greatest number of pods in a shared question. Observers of further ones ask by themselves.
const MAX_PODS: usize = 800;

/// The revisions of pods by UID.
pub(super) type Pods = BTreeMap<String, u64>;

/// The last questions, by node.
#[derive(Default)]
pub(super) struct SharedQuestions(Mutex<HashMap<String, Node>>);

/// One question. The first observer that awaits its answer sends it.
pub(super) struct Question<T> {
    began: Instant,
    pub(super) pods: Pods,
    answer: OnceCell<Result<T, AskError>>,
}

struct Node {
    used: Instant,
    report: Option<Arc<Question<Report>>>,
    facts: Option<Arc<Question<NodeFacts>>>,
    /// The pods that observers have asked about, each with its revision and the last time.
    wanted: HashMap<String, (u64, Instant)>,
}

impl SharedQuestions {
    /// The current question for a node's report.
    pub(super) fn report(&self, node: &str, now: Instant) -> Arc<Question<Report>> {
        let mut nodes = self.0.lock();
        let node = enter(&mut nodes, node, now);
        node.report.take_if(|question| now.duration_since(question.began) >= FRESH_REPORT);
        Arc::clone(node.report.get_or_insert_with(|| Question::new(Pods::new(), now)))
    }

    /// The current question about a node's pods, unless it lacks one of `pods` or is older than it.
    pub(super) fn facts(
        &self,
        node: &str,
        pods: &Pods,
        now: Instant,
    ) -> Option<Arc<Question<NodeFacts>>> {
        let mut nodes = self.0.lock();
        let Node { facts, wanted, .. } = enter(&mut nodes, node, now);
        wanted.retain(|_, (_, asked)| now.duration_since(*asked) < REMEMBERED);
        if wanted.len() + pods.len() <= MAX_PODS {
            wanted.extend(pods.iter().map(|(uid, revision)| (uid.clone(), (*revision, now))));
        }
        facts.take_if(|question| now.duration_since(question.began) >= FRESH_FACTS);
        let question = facts.get_or_insert_with(|| {
            let all = wanted.iter().map(|(uid, (revision, _))| (uid.clone(), *revision));
            Question::new(all.collect(), now)
        });
        let is_covered =
            pods.iter().all(|(uid, revision)| question.pods.get(uid) >= Some(revision));
        is_covered.then(|| Arc::clone(question))
    }
}

impl<T> Question<T> {
    /// The answer, from `ask` unless another observer asks already. `None` if that one is stalled.
    pub(super) async fn answer(
        &self,
        ask: BoxFuture<'_, Result<T, AskError>>,
    ) -> Option<&Result<T, AskError>> {
        tokio::time::timeout(PATIENCE, self.answer.get_or_init(|| ask)).await.ok()
    }

    fn new(pods: Pods, began: Instant) -> Arc<Self> {
        Arc::new(Self { began, pods, answer: OnceCell::new() })
    }
}

/// Finds or adds a node, and forgets those that nobody asks any more.
fn enter<'a>(nodes: &'a mut HashMap<String, Node>, name: &str, now: Instant) -> &'a mut Node {
    nodes.retain(|_, node| now.duration_since(node.used) < REMEMBERED);
    let new = || Node { used: now, report: None, facts: None, wanted: HashMap::new() };
    let node = nodes.entry(name.to_owned()).or_insert_with(new);
    node.used = now;
    node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observers_share_a_question_while_it_is_fresh_and_has_their_pods() {
        let (shared, start) = (SharedQuestions::default(), Instant::now());
        let report = |after| shared.report("n", start + after);
        let first = report(Duration::ZERO);
        assert!(Arc::ptr_eq(&first, &report(FRESH_REPORT / 2)));
        assert!(!Arc::ptr_eq(&first, &report(FRESH_REPORT)));

        let facts = |uid: &str, revision, after| {
            shared.facts("n", &[(uid.to_owned(), revision)].into(), start + after)
        };
        assert!(facts("a", 1, Duration::ZERO).is_some());
        assert!(facts("b", 1, Duration::ZERO).is_none(), "the question is on its way without b");
        let [a, b] = ["a", "b"].map(|uid| facts(uid, 1, COUNT_PERIOD).unwrap());
        assert!(Arc::ptr_eq(&a, &b));
        assert!(facts("a", 2, COUNT_PERIOD).is_none(), "the pod has changed since");
        assert_eq!(facts("a", 2, COUNT_PERIOD + REMEMBERED).unwrap().pods.len(), 1);
    }
}
