//! Starts the scheduler and its watches, and restarts them when the cache must be rebuilt.
//!
//! The main loop needs a constant stream of updates about the cluster. So each kind of object gets
//! a task that watches the kind, and sends every event to the main loop through one shared channel.
//!
//! After a panic, the cache may be inconsistent. The scheduler does not try to repair the cache. It
//! starts again with an empty cache and new watches, which list all objects again.

use kube::runtime::watcher;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use skiff_client::{Api, Change, Reflector};
use skiff_util::panics::{Backoff, Work, guard};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::quarantine::ObjectsIgnoredAfterPanic;
use super::writes::BoxedTask;
use super::{CacheRebuildReason, MainLoopMessage, Questions, Scheduler, UPDATE_CHANNEL_CAPACITY};
use crate::volumes::csi::CsiChange;

/// Runs the scheduler until `cancel` is cancelled. The scheduler also answers the `questions` of
/// users about its decisions.
pub async fn run(
    client: Client,
    mut questions: Questions,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let mut quarantine = ObjectsIgnoredAfterPanic::default();
    let mut backoff = Backoff::default();
    let schedule_forever = async {
        loop {
            // Each iteration runs the scheduler with an empty cache. It keeps only `quarantine`,
            // which lists the objects to ignore because they caused a panic.
            let reason =
                schedule_until_cache_rebuild(client.clone(), &mut questions, &quarantine).await;
            match reason {
                CacheRebuildReason::PanicOnObject(subject) => quarantine.add(subject),
                CacheRebuildReason::QuarantineOver => {
                    quarantine.stop_ignoring_objects_after_backoff()
                }
                CacheRebuildReason::RelistDuringBindings => {}
                CacheRebuildReason::OtherPanic => tokio::time::sleep(backoff.failed()).await,
            }
        }
    };
    cancel.run_until_cancelled(schedule_forever).await;
    Ok(())
}

/// Starts the watches and a scheduler with an empty cache. Schedules pods until the cache must be
/// rebuilt, and returns the reason for the rebuild.
async fn schedule_until_cache_rebuild(
    client: Client,
    questions: &mut Questions,
    quarantine: &ObjectsIgnoredAfterPanic,
) -> CacheRebuildReason {
    let (updates_tx, updates_rx) = mpsc::channel(UPDATE_CHANNEL_CAPACITY);

    // The watches are aborted when this function returns and drops `watches`.
    let mut watches = JoinSet::new();
    spawn_required_watches(&mut watches, &client, &updates_tx);
    let mut scheduler = Scheduler::new(client.clone(), updates_tx.clone());
    scheduler.optional_watches.spawn(&mut watches, client, updates_tx.clone());

    // Run the main loop until it requests a rebuild of the scheduler's cache, or until the loop or
    // one of the watches panics.
    let main_loop = scheduler.run_main_loop(updates_rx, quarantine);
    let reason = tokio::select! {
        result = guard(Work::Scheduling, || "the main loop".into(), main_loop) => {
            result.unwrap_or(CacheRebuildReason::OtherPanic)
        }
        () = forward_pod_explanation_requests(questions, &updates_tx) => CacheRebuildReason::OtherPanic,
        _ = watches.join_next() => CacheRebuildReason::OtherPanic,
    };

    // Wait for all background writes, so that the next list of pods shows every binding.
    while scheduler.writes.join_next().await.is_some() {}
    reason
}

/// Starts a watch for each kind of object that the scheduler needs in every cluster.
fn spawn_required_watches(
    watches: &mut JoinSet<()>,
    client: &Client,
    updates_tx: &mpsc::Sender<MainLoopMessage>,
) {
    // Ignore finished pods, because they neither wait for a node nor use resources.
    let all = watcher::Config::default;
    let unfinished = all().fields("status.phase!=Succeeded,status.phase!=Failed");

    watches.spawn(watch_kind(client.clone(), unfinished, MainLoopMessage::Pod, updates_tx.clone()));
    watches.spawn(watch_kind(client.clone(), all(), MainLoopMessage::Node, updates_tx.clone()));
    watches.spawn(watch_kind(
        client.clone(),
        all(),
        MainLoopMessage::Namespace,
        updates_tx.clone(),
    ));
    watches.spawn(watch_kind(client.clone(), all(), MainLoopMessage::Claim, updates_tx.clone()));
    watches.spawn(watch_kind(client.clone(), all(), MainLoopMessage::Volume, updates_tx.clone()));
    watches.spawn(watch_kind(client.clone(), all(), MainLoopMessage::Class, updates_tx.clone()));
    watches.spawn(watch_kind(client.clone(), all(), MainLoopMessage::Budget, updates_tx.clone()));
    watches.spawn(watch_kind(
        client.clone(),
        all(),
        MainLoopMessage::ResourceClaim,
        updates_tx.clone(),
    ));
    watches.spawn(watch_kind(
        client.clone(),
        all(),
        MainLoopMessage::ClaimTemplate,
        updates_tx.clone(),
    ));
    watches.spawn(watch_kind(client.clone(), all(), MainLoopMessage::Service, updates_tx.clone()));
}

/// Users can ask why a pod has or lacks a node. This function passes these requests to the
/// scheduler's main loop. It returns only if the main loop has stopped.
async fn forward_pod_explanation_requests(
    questions: &mut Questions,
    updates_tx: &mpsc::Sender<MainLoopMessage>,
) {
    while let Some(question) = questions.recv().await {
        if updates_tx.send(MainLoopMessage::Question(question)).await.is_err() {
            return;
        }
    }
    // All senders are dropped, so no user can request an explanation of a pod's scheduling any
    // more. Wait forever, because returning would restart the scheduler.
    std::future::pending().await
}

/// The start signals for the watches that only some clusters need.
///
/// Each token serves as a signal that is given once: cancelling the token *starts* its watch.
#[derive(Default)]
pub(super) struct OptionalWatches {
    /// The signal that starts the watches of CSIDriver, CSINode, CSIStorageCapacity and
    /// VolumeAttachment objects.
    csi_needed: CancellationToken,
    /// The signal that starts the watch of the Events about claims.
    claim_events_needed: CancellationToken,
    /// The signal that starts the watch of NetworkPolicies.
    network_policies_needed: CancellationToken,
}

impl OptionalWatches {
    /// Starts the watches of the kinds of CSI, unless they are already running.
    pub(super) fn start_csi_watches(&self) {
        self.csi_needed.cancel();
    }

    /// Starts the watch of the Events about claims, unless it is already running.
    pub(super) fn start_claim_event_watch(&self) {
        self.claim_events_needed.cancel();
    }

    /// Starts the watch of NetworkPolicies, unless it is already running.
    pub(super) fn start_network_policy_watch(&self) {
        self.network_policies_needed.cancel();
    }

    /// Spawns the tasks for the watches that only some clusters need. Each task stays idle until
    /// one of the methods above starts its watch.
    fn spawn(
        &self,
        watches: &mut JoinSet<()>,
        client: Client,
        updates_tx: mpsc::Sender<MainLoopMessage>,
    ) {
        let watch_csi = watch_csi_kinds(client.clone(), updates_tx.clone());
        watches.spawn(start_when_needed(self.csi_needed.clone(), watch_csi));

        let all = watcher::Config::default();
        let watch_policies =
            watch_kind(client.clone(), all, MainLoopMessage::NetworkPolicy, updates_tx.clone());
        watches.spawn(start_when_needed(self.network_policies_needed.clone(), watch_policies));

        let about_claims =
            watcher::Config::default().fields("involvedObject.kind=PersistentVolumeClaim");
        let watch_claim_events = async move {
            watch_kind(client, about_claims, MainLoopMessage::ClaimEvent, updates_tx).await;
        };
        watches.spawn(start_when_needed(self.claim_events_needed.clone(), watch_claim_events));
    }
}

/// Returns a task that waits until the token `needed` is cancelled, and then runs `watch`.
fn start_when_needed(
    needed: CancellationToken,
    watch: impl Future<Output = ()> + Send + 'static,
) -> BoxedTask {
    Box::pin(async move {
        needed.cancelled().await;
        watch.await;
    })
}

/// Watches the CSIDriver, CSINode, CSIStorageCapacity and VolumeAttachment objects, and sends their
/// changes to the scheduler's main loop.
async fn watch_csi_kinds(client: Client, updates_tx: mpsc::Sender<MainLoopMessage>) {
    let all = watcher::Config::default;
    let drivers = watch_kind(
        client.clone(),
        all(),
        |change| MainLoopMessage::Csi(CsiChange::Driver(change)),
        updates_tx.clone(),
    );
    let nodes = watch_kind(
        client.clone(),
        all(),
        |change| MainLoopMessage::Csi(CsiChange::Node(change)),
        updates_tx.clone(),
    );
    let capacities = watch_kind(
        client.clone(),
        all(),
        |change| MainLoopMessage::Csi(CsiChange::Capacity(change)),
        updates_tx.clone(),
    );
    let attachments = watch_kind(
        client,
        all(),
        |change| MainLoopMessage::Csi(CsiChange::Attachment(change)),
        updates_tx,
    );

    // Return as soon as one of the watches stops, so that the scheduler restarts.
    tokio::select! {
        () = drivers => {}
        () = nodes => {}
        () = capacities => {}
        () = attachments => {}
    }
}

/// Returns a task that watches the objects of kind `K`. The task converts each event with
/// `to_update`, and sends the result to the main loop.
fn watch_kind<K>(
    client: Client,
    config: watcher::Config,
    to_update: fn(Box<Change<K>>) -> MainLoopMessage,
    updates_tx: mpsc::Sender<MainLoopMessage>,
) -> BoxedTask
where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    let mut reflector = Reflector::new(Api::all(client), config);
    let watch = async move {
        loop {
            let change = Box::new(reflector.next().await);
            // Sending fails only if the main loop has stopped.
            if updates_tx.send(to_update(change)).await.is_err() {
                return;
            }
        }
    };
    log_and_stop_on_watch_panic(K::plural(&()).into_owned(), Box::pin(watch))
}

/// Wraps a watch so that a panic in the watch is logged and finishes the task. The scheduler
/// restarts when the task finishes. `resource` is the name of the watched resource for the log.
fn log_and_stop_on_watch_panic(resource: String, watch: BoxedTask) -> BoxedTask {
    Box::pin(async move {
        let _ = guard(Work::Scheduling, || format!("watch of {resource}"), watch).await;
    })
}
