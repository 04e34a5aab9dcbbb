//! Runs the scheduler's writes in the background, one at a time for each pod.
//!
//! A refusal must not follow the binding, or it marks a bound pod as unschedulable. So each
//! write first sends its pod's unwritten refusal. Newer refusals replace that one, so that
//! no queue of them holds up the binding.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use skiff_panics::{Work, subtask};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinError, JoinSet};

use super::Update;
use crate::bind::{Binder, Refused};
use crate::pod_info::PodInfo;

/// Maximum number of concurrent writes. Further writes wait. Their decisions
/// are already in the cache, so no pod is scheduled twice.
const WRITES_AT_ONCE: usize = 128;
/// Maximum number of concurrent preemptions.
const PREEMPTIONS_AT_ONCE: usize = 8;

/// Background work. Boxed, so that the code that runs it is compiled once.
pub(super) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Queue of writes with its own concurrency limit.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    Usual,
    /// Preemptions do not queue behind the bindings of other pods.
    Urgent,
}

/// Lock and unwritten refusal of one pod, shared by its writes.
#[derive(Default)]
struct Shared {
    turn: tokio::sync::Mutex<()>,
    unwritten: Mutex<Option<(Arc<PodInfo>, Refused)>>,
}

/// Writes that are in progress or wait.
pub(super) struct Writes {
    binder: Binder,
    updates_tx: mpsc::Sender<Update>,
    usual: Arc<Semaphore>,
    urgent: Arc<Semaphore>,
    /// Each returns the uid of its pod.
    tasks: JoinSet<String>,
    /// The pods that have tasks, by uid.
    pods: HashMap<String, Arc<Shared>>,
}

impl Writes {
    pub(super) fn new(binder: Binder, updates_tx: mpsc::Sender<Update>) -> Self {
        Self {
            binder,
            updates_tx,
            usual: Arc::new(Semaphore::new(WRITES_AT_ONCE)),
            urgent: Arc::new(Semaphore::new(PREEMPTIONS_AT_ONCE)),
            tasks: JoinSet::new(),
            pods: HashMap::new(),
        }
    }

    /// Reports why `pod` has no node, before any later write for it.
    pub(super) fn refuse(&mut self, pod: &Arc<PodInfo>, mut refused: Refused) {
        let shared = self.pods.entry(pod.uid.clone()).or_default().clone();
        let mut unwritten = shared.unwritten.lock();
        match unwritten.take() {
            Some((_, earlier)) => refused.absorb(earlier),
            // An empty write sends the refusal. Its task waits for the guard held here.
            None => self.start(Lane::Usual, pod.clone(), |_, _| async {}),
        }
        *unwritten = Some((pod.clone(), refused));
    }

    /// Starts a write for `pod`.
    pub(super) fn start<W: Future<Output = ()> + Send + 'static>(
        &mut self,
        lane: Lane,
        pod: Arc<PodInfo>,
        write: impl FnOnce(Binder, Arc<PodInfo>) -> W,
    ) {
        self.spawn(lane, pod.uid.clone(), Box::pin(write(self.binder.clone(), pod)));
    }

    fn spawn(&mut self, lane: Lane, uid: String, write: Task) {
        let permits = match lane {
            Lane::Usual => self.usual.clone(),
            Lane::Urgent => self.urgent.clone(),
        };
        let binder = self.binder.clone();
        let updates_tx = self.updates_tx.clone();
        let shared = self.pods.entry(uid.clone()).or_default().clone();
        self.tasks.spawn(subtask(Work::Scheduling, || "a write".into(), async move {
            let _permit = permits.acquire().await;
            let _turn = shared.turn.lock().await;
            let unwritten = shared.unwritten.lock().take();
            if let Some((pod, refused)) = unwritten
                && !binder.refuse(&pod, refused).await
            {
                // A closed channel means that the scheduler is stopping.
                let _ = updates_tx.send(Update::NotReported(pod)).await;
            }
            write.await;
            uid
        }));
    }

    /// Waits for the end of a write, or its panic. `None` if there is no write.
    pub(super) async fn join_next(&mut self) -> Option<Result<(), JoinError>> {
        let ended = self.tasks.join_next().await?;
        Some(ended.map(|uid| self.release(&uid)))
    }

    /// Collects all writes that have ended. Fails if one has panicked.
    pub(super) fn collect(&mut self) -> Result<(), JoinError> {
        while let Some(ended) = self.tasks.try_join_next() {
            self.release(&ended?);
        }
        Ok(())
    }

    fn release(&mut self, uid: &str) {
        if self.pods.get(uid).is_some_and(|shared| Arc::strong_count(shared) == 1) {
            self.pods.remove(uid);
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }
}

#[cfg(test)]
mod tests {
    use kube::client::Body;
    use serde_json::{Value, json};
    use skiff_client::{Recorder, RecorderOptions};
    use tokio::sync::oneshot;

    use super::*;
    use crate::bind::Nomination;
    use crate::queue::Report;
    use crate::testing::pod;

    /// The status of a patch, and a channel whose end answers it.
    type Asked = (Value, oneshot::Sender<()>);

    fn writes() -> (Writes, mpsc::Receiver<Asked>) {
        let (asked_tx, asked_rx) = mpsc::channel(8);
        let api = tower::service_fn(move |request: http::Request<Body>| {
            let asked_tx = asked_tx.clone();
            let (answer_tx, answer_rx) = oneshot::channel();
            async move {
                let body = request.into_body().collect_bytes().await.unwrap();
                let patch: Value = serde_json::from_slice(&body).unwrap();
                asked_tx.send((patch["status"].clone(), answer_tx)).await.unwrap();
                let _ = answer_rx.await;
                http::Response::builder().body(Body::from(b"{}".to_vec()))
            }
        });
        let client = kube::Client::new(api, "default");
        let (recorder, _) = Recorder::new(client.clone(), RecorderOptions::default());
        (Writes::new(Binder::new(client, recorder), mpsc::channel(1).0), asked_rx)
    }

    fn refused(message: &str, report: Report, nomination: Nomination) -> Refused {
        Refused { message: message.into(), report: Some(report), nomination }
    }

    #[tokio::test]
    async fn a_slow_refusal_holds_up_only_its_own_pod() {
        let (mut writes, mut asked) = writes();
        let (bound_tx, mut bound_rx) = mpsc::channel(2);
        let [slow, other] = ["slow", "other"].map(|name| Arc::new(pod(name, json!({}))));
        writes.refuse(&slow, refused("full", Report::First, Nomination::Keep));
        let unanswered = asked.recv().await;
        for pod in [slow, other] {
            let bound_tx = bound_tx.clone();
            writes.start(
                Lane::Usual,
                pod,
                |_, pod| async move { bound_tx.send(pod).await.unwrap() },
            );
        }
        assert_eq!(bound_rx.recv().await.unwrap().name, "other");
        drop(unanswered);
        assert_eq!(bound_rx.recv().await.unwrap().name, "slow");
        while writes.join_next().await.is_some() {}
        assert!(writes.pods.is_empty());
    }

    #[tokio::test]
    async fn waiting_refusals_become_one_that_a_preemption_takes_along() {
        let (mut writes, mut asked) = writes();
        let pod = Arc::new(pod("p", json!({})));
        writes.usual.forget_permits(WRITES_AT_ONCE);
        writes.refuse(&pod, refused("old", Report::First, Nomination::Set("a".into())));
        writes.refuse(&pod, refused("new", Report::Again, Nomination::Keep));
        assert_eq!(writes.len(), 1);
        writes.start(Lane::Urgent, pod, |_, _| async {});
        let (status, _) = asked.recv().await.unwrap();
        assert_eq!(status["conditions"][0]["message"], "new");
        assert!(status["conditions"][0]["lastTransitionTime"].is_string());
        assert_eq!(status["nominatedNodeName"], "a");
    }
}
