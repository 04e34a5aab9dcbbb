//! The runner, which takes keys from a controller's work queue and runs a pass for each key.
//!
//! A controller implements only `Controller::pass`. This method reads the caches, compares the
//! desired and the observed state, and writes the difference. Every controller needs the same loop
//! around this method, and the runner provides that loop:
//!
//! - It runs the passes of several keys concurrently, but never two passes of the same key.
//! - It retries a pass after an error or a panic, with a back-off.
//! - It schedules a later pass if the controller requests one.
//! - It warns if the passes of a key repeat without end. The queue slows such passes down.
//! - It runs each pass in a tracing span that contains the controller's name and the key.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use skiff_util::panics::{Work, guard};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, debug_span, warn};

use crate::framework::current_pass::with_task_local_reconcile_info;
use crate::framework::error::{Error, chain};
use crate::framework::metrics::QueueMetrics;
use crate::framework::queue::{Queue, QueueKey};

/// The maximum number of objects that one controller reconciles concurrently. A reconciliation
/// mostly waits for the API server, which can save many concurrent writes with one disk sync.
const MAX_CONCURRENT_PASSES: usize = 16;

/// The result of a successful reconciliation. It says when the controller must reconcile the same
/// object again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextReconcile {
    /// Reconcile the object again only when it or a related object changes.
    OnChange,
    /// Reconcile the object again after this time, even if nothing changes. A change can still
    /// cause an earlier reconciliation.
    After(Duration),
}

impl From<Option<Duration>> for NextReconcile {
    fn from(delay: Option<Duration>) -> Self {
        match delay {
            Some(delay) => Self::After(delay),
            None => Self::OnChange,
        }
    }
}

/// A controller, which makes the observed state of some objects match their desired state.
pub(crate) trait Controller: Send + Sync + 'static {
    /// The type of the items in the controller's work queue. Each item identifies something to
    /// reconcile, usually by an object's namespace and name.
    type Key: QueueKey;
    /// The controller's name in logs and metrics.
    const NAME: &'static str;

    /// Runs one pass, which reconciles `key`: it compares the desired and the observed state, and
    /// acts on the difference. If the pass fails, the runner retries it after a back-off.
    fn pass(&self, key: &Self::Key) -> impl Future<Output = Result<NextReconcile, Error>> + Send;
}

/// The future that reconciles one object once.
type PassFuture = BoxFuture<'static, Result<NextReconcile, Error>>;

/// A function that takes an object's key from the work queue, and returns the future that
/// reconciles that object.
type PassFactory<K> = Box<dyn Fn(K) -> PassFuture + Send + Sync>;

/// The result of one reconciliation, with the work queue key of the reconciled object.
struct FinishedReconcile<K> {
    key: K,
    result: Result<NextReconcile, Error>,
}

/// Makes the controller reconcile each object that appears in the work queue `queue`, until
/// `cancel` is cancelled.
///
/// Cancellation aborts the running reconciliations, even between two writes, because a master that
/// is no longer the leader must stop writing.
pub(crate) fn run<C: Controller>(
    controller: Arc<C>,
    queue: Queue<C::Key>,
    cancel: CancellationToken,
) -> BoxFuture<'static, anyhow::Result<()>> {
    // The closure is boxed, so that controllers with the same type of key share `run_passes`.
    let create_pass: PassFactory<C::Key> = Box::new(move |key| {
        let controller = Arc::clone(&controller);
        Box::pin(async move { controller.pass(&key).await })
    });
    Box::pin(run_passes(C::NAME, create_pass, queue, cancel))
}

/// Runs the main loop of the controller whose name is `controller`.
async fn run_passes<K: QueueKey>(
    controller: &'static str,
    create_pass: PassFactory<K>,
    queue: Queue<K>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let metrics = QueueMetrics::for_controller(controller)?;
    queue.attach_metrics(metrics.clone());

    let mut passes: JoinSet<FinishedReconcile<K>> = JoinSet::new();
    loop {
        tokio::select! {
            // The controller must stop. Abort the running passes, and wait until they have ended.
            () = cancel.cancelled() => {
                passes.shutdown().await;
                return Ok(());
            }

            // A reconciliation has ended. Its result decides when the object is reconciled again.
            Some(joined) = passes.join_next() => {
                let finished_pass = joined?;
                handle_finished_reconcile(controller, &queue, finished_pass);
            }

            // The work queue has an object to reconcile, and the concurrency limit allows one more
            // reconciliation.
            key = queue.next(), if passes.len() < MAX_CONCURRENT_PASSES => {
                let pass = create_pass(key.clone());
                spawn_reconcile_task(&mut passes, controller, key, pass, &metrics);
            }
        }
    }
}

/// Takes each key from the queue without running a pass, until `cancel` is cancelled. This keeps
/// the queue of a disabled controller from growing.
pub(crate) async fn keep_work_queue_empty<K: QueueKey>(
    queue: Queue<K>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    while let Some(key) = cancel.run_until_cancelled(queue.next()).await {
        queue.finish_reconcile(&key);
    }
    Ok(())
}

/// Spawns a Tokio task that reconciles the object `key` by running the future `pass`. The task is
/// added to the set `passes`.
fn spawn_reconcile_task<K: QueueKey>(
    passes: &mut JoinSet<FinishedReconcile<K>>,
    controller: &'static str,
    key: K,
    pass: PassFuture,
    metrics: &QueueMetrics,
) {
    // Record which controller is reconciling which object, so that the teaching mode "slow motion"
    // can show it. Also create a tracing span for the log, and a timer for the metrics.
    let pass = with_task_local_reconcile_info(controller, Box::new(key.clone()), pass);
    let span = debug_span!("pass", controller, key = ?key);
    let timer = metrics.work_duration.start_timer();

    let task = async move {
        // Catch a panic and treat it as an error, so that one object cannot stop the controller.
        let describe_pass = || format!("{controller} {key:?}");
        let outcome = guard(Work::Controller, describe_pass, pass).await;
        let result = outcome.unwrap_or_else(|panic| Err(Error::Unfinished(panic.to_string())));

        timer.observe_duration();
        FinishedReconcile { key, result }
    };
    passes.spawn(task.instrument(span));
}

/// Tells the work queue that an object's reconciliation has ended. Queues the object again if the
/// reconciliation failed, or if it asked to be repeated later.
fn handle_finished_reconcile<K: QueueKey>(
    controller: &str,
    queue: &Queue<K>,
    finished_pass: FinishedReconcile<K>,
) {
    let FinishedReconcile { key, result } = finished_pass;

    // A successful pass may request a later pass. A failed pass is always retried.
    match result {
        Ok(next) => {
            queue.reset_backoff(&key);
            if let NextReconcile::After(delay) = next {
                queue.add_after(key.clone(), delay);
            }
        }
        Err(err) => {
            let retry = queue.retry_with_backoff(&key);
            if err.is_routine_failure() {
                debug!(
                    controller,
                    ?key,
                    ?retry,
                    error = chain(&err),
                    "the controller's pass is incomplete and will be retried"
                );
            } else {
                warn!(
                    controller,
                    ?key,
                    ?retry,
                    error = chain(&err),
                    "the controller's pass failed and will be retried"
                );
            }
        }
    }

    // Warn if the controller reconciles this object in an endless loop. This happens if another
    // client keeps undoing the controller's writes. It also happens if the controller's own writes
    // always trigger another reconciliation.
    if queue.should_warn_of_reconcile_loop(&key) {
        warn!(
            controller,
            ?key,
            "the controller keeps reconciling the same key, so its passes for this key are \
             slowed down; the key identifies an object, and another client may be undoing the \
             controller's changes to that object"
        );
    }

    // From now on, the queue may return the key again.
    queue.finish_reconcile(&key);
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use super::*;

    struct FlakyController {
        passes: Mutex<Vec<&'static str>>,
    }

    impl Controller for FlakyController {
        type Key = &'static str;
        const NAME: &'static str = "flaky";

        async fn pass(&self, key: &&'static str) -> Result<NextReconcile, Error> {
            let mut passes = self.passes.lock();
            passes.push(key);
            let count = passes.len();
            drop(passes);
            match (*key, count) {
                ("panics", 1) => panic!("a bug"),
                ("fails twice", 1 | 2) => Err(Error::Invalid("not yet".into())),
                ("looks again", 1) => Ok(NextReconcile::After(Duration::from_secs(30))),
                _ => Ok(NextReconcile::OnChange),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failures_and_delays_queue_another_pass() {
        for (key, passes) in [("fails twice", 3), ("looks again", 2), ("panics", 2), ("plain", 1)] {
            let controller = Arc::new(FlakyController { passes: Mutex::default() });
            let queue = Queue::new();
            queue.add(key);
            let cancel = CancellationToken::new();
            let running = tokio::spawn(run(Arc::clone(&controller), queue, cancel.clone()));
            tokio::time::sleep(Duration::from_secs(120)).await;
            cancel.cancel();
            running.await.unwrap().unwrap();
            assert_eq!(controller.passes.lock().len(), passes, "{key}");
        }
    }
}
