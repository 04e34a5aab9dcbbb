//! Runs the scheduler's writes in the background, those for one pod in their order.
//! Otherwise a slow refusal could follow the binding and mark a bound pod as unschedulable.

use std::collections::HashMap;
use std::sync::Arc;

use skiff_panics::{Work, subtask};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{Id, JoinError, JoinSet};

/// Maximum number of concurrent writes. Further writes wait. Their decisions
/// are already in the cache, so no pod is scheduled twice.
const WRITES_AT_ONCE: usize = 128;
/// Maximum number of concurrent preemptions.
const PREEMPTIONS_AT_ONCE: usize = 8;

/// Where a write waits for its turn.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    Usual,
    /// Preemptions do not queue behind the bindings of other pods.
    Urgent,
}

/// Writes that are in progress or wait.
pub(super) struct Writes {
    usual: Arc<Semaphore>,
    urgent: Arc<Semaphore>,
    /// Each returns the uid of its pod.
    tasks: JoinSet<String>,
    /// The newest task of each pod by uid, and a channel that closes at its end.
    newest: HashMap<String, (Id, oneshot::Receiver<()>)>,
}

impl Writes {
    pub(super) fn new() -> Self {
        Self {
            usual: Arc::new(Semaphore::new(WRITES_AT_ONCE)),
            urgent: Arc::new(Semaphore::new(PREEMPTIONS_AT_ONCE)),
            tasks: JoinSet::new(),
            newest: HashMap::new(),
        }
    }

    /// Starts a write for the pod with this `uid`.
    pub(super) fn start(
        &mut self,
        lane: Lane,
        uid: String,
        write: impl Future<Output = ()> + Send + 'static,
    ) {
        let permits = match lane {
            Lane::Usual => self.usual.clone(),
            Lane::Urgent => self.urgent.clone(),
        };
        let write = subtask(Work::Scheduling, || "a write".into(), write);
        let (end_tx, end_rx) = oneshot::channel();
        let (earlier, own_uid) = (self.newest.remove(&uid), uid.clone());
        let task = self.tasks.spawn(async move {
            if let Some((_, earlier_end)) = earlier {
                let _closed = earlier_end.await;
            }
            if let Ok(_permit) = permits.acquire().await {
                write.await;
            }
            drop(end_tx);
            own_uid
        });
        self.newest.insert(uid, (task.id(), end_rx));
    }

    /// Waits for the end of a write, or its panic. `None` if there is no write.
    pub(super) async fn join_next(&mut self) -> Option<Result<(), JoinError>> {
        let ended = self.tasks.join_next_with_id().await?;
        Some(ended.map(|(id, uid)| {
            if self.newest.get(&uid).is_some_and(|(newest, _)| *newest == id) {
                self.newest.remove(&uid);
            }
        }))
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_write_holds_up_only_its_own_pod() {
        let (mut writes, (done_tx, done_rx)) = (Writes::new(), std::sync::mpsc::channel());
        let note = |what| {
            let done_tx = done_tx.clone();
            async move { done_tx.send(what).unwrap() }
        };
        let ((answer_tx, answer_rx), refusal) = (oneshot::channel(), note("refusal"));
        writes.start(Lane::Usual, "a".into(), async {
            answer_rx.await.unwrap();
            refusal.await;
        });
        writes.start(Lane::Urgent, "a".into(), note("nomination"));
        writes.start(Lane::Usual, "a".into(), note("binding"));
        writes.start(Lane::Usual, "b".into(), note("other"));
        writes.join_next().await.unwrap().unwrap();
        answer_tx.send(()).unwrap();
        while writes.join_next().await.is_some() {}
        assert_eq!(
            Vec::from_iter(done_rx.try_iter()),
            ["other", "refusal", "nomination", "binding"]
        );
        assert!(writes.newest.is_empty());
    }
}
