//! Runs the scheduler's API writes in background tasks, so that scheduling never waits for the API
//! server.
//!
//! Writes for different pods run concurrently. The writes for one pod run one at a time, because
//! their order matters. For example, if the status "unschedulable" were written after the pod's
//! binding, a bound pod would be marked as unschedulable.
//!
//! Each pod therefore has at most one such status update waiting in memory. Every write for the pod
//! first sends this waiting update. A newer status update replaces the waiting one, so status
//! updates cannot pile up and delay the binding.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use skiff_util::panics::{Work, subtask};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinError, JoinSet};

use super::MainLoopMessage;
use crate::bind::{RefusalReport, SchedulingDecisionWriter};
use crate::pod_info::PodInfo;

/// The maximum number of API writes that the scheduler runs at the same time, not counting
/// preemptions. Further writes wait. The cache already shows a pod on its chosen node while its
/// binding waits, so no pod is scheduled twice.
const MAX_CONCURRENT_WRITES: usize = 128;
/// The maximum number of preemptions whose evictions are written concurrently.
const MAX_CONCURRENT_PREEMPTIONS: usize = 8;

/// A future that runs as a background task. The future is boxed, so that the code to run it is
/// compiled only once instead of once per future type.
pub(super) type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The group of one of the scheduler's API writes. Each group has its own limit on concurrent
/// writes, so a write never waits because the other group is at its limit.
#[derive(Clone, Copy)]
pub(super) enum WriteLane {
    /// Ordinary API writes: binding a pod to a node, choosing volumes for its claims, and updating
    /// its status.
    Normal,
    /// API writes that evict pods for a preemption. They must not wait behind the bindings of other
    /// pods.
    Urgent,
}

/// The state that all background writes for one pod share.
#[derive(Default)]
struct PodWriteState {
    /// The lock that a task holds while it writes, so that the pod's writes run one at a time.
    write_lock: tokio::sync::Mutex<()>,
    /// The newest explanation why the pod is unschedulable, if it is not in the pod's status yet.
    /// The next background task for this pod writes it to the status first.
    unwritten_report: Mutex<Option<PendingPodStatusUpdate>>,
}

/// A report about why no node fits a pod, which still has to be written to the pod's status.
struct PendingPodStatusUpdate {
    pod: Arc<PodInfo>,
    refusal: RefusalReport,
}

/// The scheduler's API writes that are running or waiting in background tasks.
pub(super) struct BackgroundWrites {
    binder: SchedulingDecisionWriter,
    /// Background tasks use this channel to tell the main loop about a failed status update of an
    /// unschedulable pod.
    updates_tx: mpsc::Sender<MainLoopMessage>,
    /// Limits the number of concurrent API writes, apart from the evictions for preemptions.
    normal_permits: Arc<Semaphore>,
    /// Limits the number of preemptions that evict pods at the same time.
    urgent_permits: Arc<Semaphore>,
    /// The background tasks that send API requests for pods, such as bindings and status updates.
    /// Each task returns the UID of its pod.
    tasks: JoinSet<String>,
    /// The shared state of each pod's background API writes, by the pod's UID. It consists of the
    /// lock and the unsent status update. Only pods with such writes have an entry.
    pods: HashMap<String, Arc<PodWriteState>>,
}

impl BackgroundWrites {
    pub(super) fn new(
        binder: SchedulingDecisionWriter,
        updates_tx: mpsc::Sender<MainLoopMessage>,
    ) -> Self {
        Self {
            binder,
            updates_tx,
            normal_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES)),
            urgent_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_PREEMPTIONS)),
            tasks: JoinSet::new(),
            pods: HashMap::new(),
        }
    }

    /// Lets a background task update the status of `pod` with the reason why the pod is
    /// unschedulable. This update is sent before any later API write for the same pod.
    pub(super) fn report_refusal(&mut self, pod: &Arc<PodInfo>, mut refusal: RefusalReport) {
        let state = self.pods.entry(pod.uid.clone()).or_default().clone();
        let mut slot = state.unwritten_report.lock();

        if let Some(earlier) = slot.take() {
            // An earlier status update for this pod has not been sent yet, so a task is already
            // waiting to send it. Merge both updates, and let that task send the result.
            refusal.merge_earlier_report(earlier.refusal);
        } else {
            // Start a task that has no write of its own. This is enough, because every task first
            // sends the pod's waiting status update. The task cannot read `unwritten_report` until
            // this function has filled and unlocked it.
            self.start_write(WriteLane::Normal, pod.clone(), |_, _| async {});
        }
        *slot = Some(PendingPodStatusUpdate { pod: pod.clone(), refusal });
    }

    /// Starts a background write for `pod`. The closure `write` receives a
    /// [`SchedulingDecisionWriter`] and the pod, and returns the future that sends the requests.
    pub(super) fn start_write<W: Future<Output = ()> + Send + 'static>(
        &mut self,
        lane: WriteLane,
        pod: Arc<PodInfo>,
        write: impl FnOnce(SchedulingDecisionWriter, Arc<PodInfo>) -> W,
    ) {
        let uid = pod.uid.clone();
        let write = Box::pin(write(self.binder.clone(), pod));
        self.spawn_write_task(lane, uid, write);
    }

    /// Spawns the task that runs `write` for the pod with this UID.
    fn spawn_write_task(&mut self, lane: WriteLane, uid: String, write: BoxedTask) {
        let permits = match lane {
            WriteLane::Normal => self.normal_permits.clone(),
            WriteLane::Urgent => self.urgent_permits.clone(),
        };
        let binder = self.binder.clone();
        let updates_tx = self.updates_tx.clone();
        let state = self.pods.entry(uid.clone()).or_default().clone();

        let task = async move {
            // Wait until the limit on concurrent API writes allows one more write. Then wait until
            // no other write for this pod is running.
            let _permit = permits.acquire().await;
            let _write_guard = state.write_lock.lock().await;

            // A status update that marks the pod as unschedulable may be waiting. Send it first, so
            // that it cannot arrive after the pod's binding.
            let unwritten_report = state.unwritten_report.lock().take();
            if let Some(PendingPodStatusUpdate { pod, refusal }) = unwritten_report {
                let succeeded = binder.report_pod_unschedulable(&pod, refusal).await;
                if !succeeded {
                    // Sending fails only if the scheduler is stopping, so the error can be ignored.
                    let _ = updates_tx.send(MainLoopMessage::ReportFailed(pod)).await;
                }
            }

            write.await;
            uid
        };
        self.tasks.spawn(subtask(Work::Scheduling, || "a write".into(), task));
    }

    /// Waits until one background write has finished. The result is an error if the write panicked.
    /// Returns `None` at once if there are no writes.
    pub(super) async fn join_next(&mut self) -> Option<Result<(), JoinError>> {
        let result = self.tasks.join_next().await?;
        Some(result.map(|uid| self.forget_pod_if_idle(&uid)))
    }

    /// Cleans up after all background writes that have already finished, without waiting for the
    /// other writes. Fails if a write has panicked.
    pub(super) fn clean_up_finished_writes(&mut self) -> Result<(), JoinError> {
        while let Some(result) = self.tasks.try_join_next() {
            let uid = result?;
            self.forget_pod_if_idle(&uid);
        }
        Ok(())
    }

    /// Removes the entry in `self.pods` for the pod with this UID, unless a background task for
    /// this pod still uses the entry.
    fn forget_pod_if_idle(&mut self, uid: &str) {
        // The pod's `PodWriteState` has one reference in `self.pods`, and one in each background
        // task for the pod. So a count of 1 means that no task is left.
        let is_idle = self.pods.get(uid).is_some_and(|state| Arc::strong_count(state) == 1);
        if is_idle {
            self.pods.remove(uid);
        }
    }

    /// Returns the number of background write tasks, including finished tasks whose result has not
    /// been read yet.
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
    use crate::bind::NominationChange;
    use crate::queue::ReportKind;
    use crate::testing::pod;

    /// A status patch that the fake API server has received, with a channel. The server responds to
    /// the patch when the test drops the channel.
    type ReceivedPatch = (Value, oneshot::Sender<()>);

    /// Creates background writes that use a fake API server. The receiver yields each status patch
    /// that the server gets.
    fn writes_with_fake_api() -> (BackgroundWrites, mpsc::Receiver<ReceivedPatch>) {
        let (patches_tx, patches_rx) = mpsc::channel(8);
        let api = tower::service_fn(move |request: http::Request<Body>| {
            let patches_tx = patches_tx.clone();
            let (answer_tx, answer_rx) = oneshot::channel();
            async move {
                let body = request.into_body().collect_bytes().await.unwrap();
                let patch: Value = serde_json::from_slice(&body).unwrap();
                patches_tx.send((patch["status"].clone(), answer_tx)).await.unwrap();
                let _ = answer_rx.await;
                http::Response::builder().body(Body::from(b"{}".to_vec()))
            }
        });
        let client = kube::Client::new(api, "default");
        let (recorder, _) = Recorder::new(client.clone(), RecorderOptions::default());
        (
            BackgroundWrites::new(
                SchedulingDecisionWriter::new(client, recorder),
                mpsc::channel(1).0,
            ),
            patches_rx,
        )
    }

    fn refusal_report(
        message: &str,
        report: ReportKind,
        nomination: NominationChange,
    ) -> RefusalReport {
        RefusalReport { message: message.into(), kind: Some(report), nomination }
    }

    #[tokio::test]
    async fn a_slow_refusal_holds_up_only_its_own_pod() {
        let (mut writes, mut patches_rx) = writes_with_fake_api();
        let (bound_tx, mut bound_rx) = mpsc::channel(2);
        let [slow, other] = ["slow", "other"].map(|name| Arc::new(pod(name, json!({}))));
        writes.report_refusal(
            &slow,
            refusal_report("full", ReportKind::First, NominationChange::Keep),
        );
        let unanswered = patches_rx.recv().await;
        for pod in [slow, other] {
            let bound_tx = bound_tx.clone();
            writes.start_write(WriteLane::Normal, pod, |_, pod| async move {
                bound_tx.send(pod).await.unwrap()
            });
        }
        assert_eq!(bound_rx.recv().await.unwrap().name, "other");
        drop(unanswered);
        assert_eq!(bound_rx.recv().await.unwrap().name, "slow");
        while writes.join_next().await.is_some() {}
        assert!(writes.pods.is_empty());
    }

    #[tokio::test]
    async fn waiting_refusals_become_one_that_a_preemption_takes_along() {
        let (mut writes, mut patches_rx) = writes_with_fake_api();
        let pod = Arc::new(pod("p", json!({})));
        writes.normal_permits.forget_permits(MAX_CONCURRENT_WRITES);
        writes.report_refusal(
            &pod,
            refusal_report("old", ReportKind::First, NominationChange::Set("a".into())),
        );
        writes
            .report_refusal(&pod, refusal_report("new", ReportKind::Again, NominationChange::Keep));
        assert_eq!(writes.len(), 1);
        writes.start_write(WriteLane::Urgent, pod, |_, _| async {});
        let (status, _) = patches_rx.recv().await.unwrap();
        assert_eq!(status["conditions"][0]["message"], "new");
        assert!(status["conditions"][0]["lastTransitionTime"].is_string());
        assert_eq!(status["nominatedNodeName"], "a");
    }
}
