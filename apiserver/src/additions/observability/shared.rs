//! Combines the requests that watched traces and open dashboards send to the agents of nodes.
//!
//! Each request to an agent causes work for Docker and `nft`. So all traces and dashboards poll the
//! nodes at the same moments. Their queries for one node are sent as one request. The number of
//! requests then does not grow with the number of clients. Responses are not cached, so a response
//! is never older than its query.
//!
//! Sharing a response is safe, because its content does not depend on the user. Each trace or
//! dashboard shows the parts about an object only if its user may read that object. Logs are never
//! shared.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use skiff_diagnosis::facts::PodFacts;
use skiff_diagnosis::trace::PodObservations;
use skiff_diagnosis::traffic::{Report, Revisions};
use skiff_util::panics::{Work, guard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::PACKET_POLL_PERIOD;
use super::ask::AgentRequestError;

/// When an object changes, a watched trace polls the nodes earlier than usual. Such early polls
/// happen only at multiples of this interval, so that several traces can share a request.
/// [`PACKET_POLL_PERIOD`] is a multiple of this interval.
const CHANGE_PERIOD: Duration = Duration::from_millis(500);
/// The minimum time between receiving the nodes' responses and the next regular poll of the nodes.
/// The polls must not be too close, because the dashboard computes packet rates from the difference
/// between two polls.
const MIN_TIME_BETWEEN_ROUNDS: Duration = Duration::from_secs(1);
/// A query to a node's agent is delayed for this long. Queries of other traces and dashboards that
/// arrive in this time are sent in the same request.
const BATCHING_DELAY: Duration = Duration::from_millis(25);

/// Lets all watched traces and open dashboards share their requests to the nodes' agents. It
/// contains the queries that are not yet sent. It also has a common start time, so that all traces
/// and dashboards poll at the same moments.
pub(super) struct SharedAgentQueries {
    start: Instant,
    pub(super) reports: AgentQueryBatches<Revisions, Report>,
    /// The unsent queries for the listening sockets and image IDs of pods.
    pub(super) facts: PodQueryBatches<PodFacts>,
    /// The unsent queries for the lookups and connections of pods.
    pub(super) observations: PodQueryBatches<PodObservations>,
}

/// Batches in which each query is a list of pod UIDs. The response has a `T` for each of these UIDs.
pub(super) type PodQueryBatches<T> = AgentQueryBatches<Vec<String>, BTreeMap<String, T>>;

/// The queries of type `Q` that wait to be sent to the agents, in one batch for each node. `A` is
/// the type of an agent's response.
pub(super) struct AgentQueryBatches<Q, A>(Arc<Mutex<HashMap<String, QuestionBatch<Q, A>>>>);

type QuestionBatch<Q, A> = Vec<(Q, oneshot::Sender<SharedAnswer<A>>)>;
type SharedAnswer<A> = Arc<Result<A, AgentRequestError>>;

impl SharedAgentQueries {
    pub(super) fn new() -> Self {
        let reports = AgentQueryBatches(Arc::default());
        let facts = AgentQueryBatches(Arc::default());
        let observations = AgentQueryBatches(Arc::default());
        Self { start: Instant::now(), reports, facts, observations }
    }

    /// Returns when a watched trace or an open dashboard should poll the nodes again. Call this
    /// method right after the responses to the previous poll have arrived.
    pub(super) fn next_node_poll_time(&self) -> Instant {
        self.next_tick(PACKET_POLL_PERIOD, MIN_TIME_BETWEEN_ROUNDS)
    }

    /// Returns when a watched trace should poll the nodes for new data, if a traced object has just
    /// changed.
    pub(super) fn node_poll_time_after_object_change(&self) -> Instant {
        self.next_tick(CHANGE_PERIOD, Duration::ZERO)
    }

    /// Returns the first time that is a whole number of `period`s after `self.start`, and at least
    /// `min_delay` in the future. Callers with the same `period` therefore wake up at the same
    /// moments.
    fn next_tick(&self, period: Duration, min_delay: Duration) -> Instant {
        let periods =
            self.start.elapsed().saturating_add(min_delay).div_duration_f64(period).ceil();
        self.start.checked_add(period.mul_f64(periods)).unwrap_or_else(Instant::now)
    }
}

impl<Q: Send + 'static, A: Send + Sync + 'static> AgentQueryBatches<Q, A> {
    /// Adds a query to the next batch for the agent of `node`, and returns the agent's response to
    /// the whole batch.
    ///
    /// The `send` function of the batch's first query sends the batch. It runs in a separate task,
    /// so that a slow client cannot stall the other clients in the batch.
    pub(super) async fn query_agent_in_batch(
        &self,
        node: &str,
        question: Q,
        send: impl FnOnce(String, Vec<Q>) -> BoxFuture<'static, Result<A, AgentRequestError>>
        + Send
        + 'static,
    ) -> SharedAnswer<A> {
        let (answer_tx, answer_rx) = oneshot::channel();
        let is_first = {
            let mut batches = self.0.lock();
            let batch = batches.entry(node.to_owned()).or_default();
            batch.push((question, answer_tx));
            batch.len() == 1
        };
        if is_first {
            let batches = Arc::clone(&self.0);
            let node = node.to_owned();
            let name = || "a question to a node".to_owned();
            tokio::spawn(guard(Work::Request, name, async move {
                tokio::time::sleep(BATCHING_DELAY).await;
                let batch = batches.lock().remove(&node).unwrap_or_default();
                let (questions, answer_txs) = batch.into_iter().unzip();
                deliver_answer(send(node, questions), answer_txs).await;
            }));
        }
        answer_rx
            .await
            .unwrap_or_else(|_| Arc::new(Err(AgentRequestError::NoResponse(node.to_owned()))))
    }
}

/// Waits for an agent's response to a batch of queries, and sends the response to each caller that
/// still waits for it. Cancels the request to the agent if no caller waits any more.
async fn deliver_answer<A>(
    answer: BoxFuture<'_, Result<A, AgentRequestError>>,
    mut answer_txs: Vec<oneshot::Sender<SharedAnswer<A>>>,
) {
    let answer = tokio::select! {
        answer = answer => Arc::new(answer),
        _ = join_all(answer_txs.iter_mut().map(oneshot::Sender::closed)) => return,
    };
    for answer_tx in answer_txs {
        // Sending fails only if the receiving stream has ended, so the error can be ignored.
        let _ = answer_tx.send(Arc::clone(&answer));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::{sleep, sleep_until};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_that_ask_within_one_period_send_one_question_to_each_node() {
        let shared = SharedAgentQueries::new();
        let batches = AgentQueryBatches(Arc::default());
        let ask = async |node: &str, changed_at_millis: u64| {
            sleep(Duration::from_millis(changed_at_millis)).await;
            sleep_until(shared.node_poll_time_after_object_change()).await;
            let echo = |_, all: Vec<u64>| async move { Ok(all) }.boxed();
            let answer = batches.query_agent_in_batch(node, changed_at_millis, echo).await;
            let mut all: Vec<u64> = answer.as_ref().as_ref().unwrap().clone();
            all.sort_unstable();
            all
        };
        let answers = join_all([ask("a", 10), ask("a", 400), ask("b", 20), ask("a", 510)]).await;
        assert_eq!(answers, [vec![10, 400], vec![10, 400], vec![20], vec![510]]);
        assert!(batches.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_follow_one_clock() {
        let shared = SharedAgentQueries::new();
        for (answered_at_millis, next_seconds) in [(100, 3), (1900, 3), (2100, 6), (3050, 6)] {
            sleep_until(shared.start + Duration::from_millis(answered_at_millis)).await;
            assert_eq!(
                shared.next_node_poll_time() - shared.start,
                Duration::from_secs(next_seconds)
            );
        }
    }
}
