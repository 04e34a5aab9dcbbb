//! The scheduler's main loop, which keeps the cache up to date and schedules the pending pods.
//!
//! The cluster keeps changing while the scheduler decides, and each write to the API takes much
//! longer than a decision. The scheduler must still never give the same free resources to two pods.
//! So a single task owns the cache and the queue. This task alternates between applying updates
//! from the watches and running a *round* of scheduling attempts.
//!
//! Start reading at `schedule_one`, which makes one attempt in three steps:
//!
//! 1. **Place:** choose a node for the pod.
//! 2. **Assume:** count the pod on that node in the cache at once.
//! 3. **Bind:** write the choice to the API in a background task (see [`crate::bind`]).
//!
//! Invariants:
//!
//! - No update is applied during an attempt. So each decision sees a consistent state, and no event
//!   is lost between a pod's refusal and its return to the queue.
//! - No pod is scheduled while a list of pods, nodes, PodDisruptionBudgets or storage objects is
//!   incomplete.
//! - An assumed pod is in both the cache and the queue. When the watch shows the binding, the pod
//!   is removed from the queue. If the binding fails, the pod's resources are freed, and the pod is
//!   put into back-off.
//! - A pod that preempts other pods is *nominated* for their node. Its room on that node counts as
//!   taken for pods of the same or a lower priority. No pod is both nominated and assumed.
//! - A round and a batch of updates each have a limited length, so that neither can starve the
//!   other.
//!
//! The submodules handle the details:
//!
//! - `start` starts the watches and the main loop.
//! - `events` applies the updates to the cache and the queue.
//! - `writes` runs the API requests in the background.
//! - `claims` delays the binding of a pod until the pod's claims are bound.
//! - `nominees` carries out preemptions.
//! - `refused_replicas` saves the search for a pod whose replica was just refused.
//! - `questions` passes the questions of users to the main loop.
//! - `quarantine` leaves out objects that have caused a panic.

mod claims;
mod events;
mod nominees;
mod quarantine;
mod questions;
mod refused_replicas;
mod start;
mod writes;

pub use questions::{Explainer, Questions};
pub use start::run;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{
    Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Client;
use skiff_client::{Change, Recorder, RecorderOptions, chain};
use skiff_util::panics::{Work, catch, subtask};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info};

use self::claims::WaitingForClaims;
use self::nominees::PreemptionOutcome;
use self::quarantine::{ObjectsIgnoredAfterPanic, PanicSuspectObject};
use self::questions::Question;
use self::refused_replicas::UnschedulableReplicaCache;
use self::start::OptionalWatches;
use self::writes::{BackgroundWrites, WriteLane};
use crate::bind::{NominationChange, RefusalReport, SchedulingDecisionWriter};
use crate::changes::ClusterChangeKinds;
use crate::cluster::{Cluster, PodInfo};
use crate::explain::RecentPodPlacements;
use crate::filter::Refusal;
use crate::metrics;
use crate::place::{Placement, Placer, Unschedulable};
use crate::pod_info::PodSpecDeduplicator;
use crate::preempt::should_retry_pod_after_node_changes;
use crate::queue::{Queue, QueueingHint};
use crate::volumes::csi::CsiChange;
use crate::volumes::{Choice, ClaimKey};

/// The capacity of the channel that carries updates to the main loop. When the channel is full, the
/// watches wait.
const UPDATE_CHANNEL_CAPACITY: usize = 1024;
/// The maximum number of Events that wait to be written while many pods are bound at once. Further
/// Events are dropped.
const MAX_UNWRITTEN_EVENTS: usize = 16_384;
/// How long the scheduler chooses nodes for pods before it yields to the other async tasks of the
/// process.
///
/// Yielding takes time: when many pods arrive in a cluster of 5,000 nodes, each yield lasts about
/// 25 ms. If the scheduler yielded more often, pods would arrive faster than it can place them.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// The time that the scheduler spends on decisions before it reads updates from the watches again.
const MAX_ROUND_DURATION: Duration = Duration::from_millis(50);
/// The maximum number of changed nodes that are checked for each unschedulable pod. If more nodes
/// have changed, the pods get a new attempt without this check.
const MAX_CHECKED_NODES: usize = 256;

/// A message to the main loop: a watch event, a user's question, or the news that a background
/// write has failed.
enum MainLoopMessage {
    Pod(Box<Change<Pod>>),
    Node(Box<Change<Node>>),
    Namespace(Box<Change<Namespace>>),
    Claim(Box<Change<PersistentVolumeClaim>>),
    Volume(Box<Change<PersistentVolume>>),
    Class(Box<Change<StorageClass>>),
    Csi(CsiChange),
    ClaimEvent(Box<Change<Event>>),
    Budget(Box<Change<PodDisruptionBudget>>),
    Service(Box<Change<Service>>),
    NetworkPolicy(Box<Change<NetworkPolicy>>),
    ResourceClaim(Box<Change<ResourceClaim>>),
    ClaimTemplate(Box<Change<ResourceClaimTemplate>>),
    /// A user asks why a pod has its node, or why it has no node.
    Question(Question),
    /// The scheduler could not write its choices for these PersistentVolumeClaims of the pod to the
    /// API. It had chosen a volume or a node for each claim.
    VolumeChoiceFailed(Arc<PodInfo>, Vec<ClaimKey>),
    /// The scheduler failed to update this pod's status with the reason why the pod is
    /// unschedulable.
    ReportFailed(Arc<PodInfo>),
    /// The binding of this pod failed, so the pod needs another scheduling attempt.
    BindingFailed(Arc<PodInfo>),
    /// A preemption could not evict a victim. The first field is the preempting pod, and the second
    /// field is the victim.
    EvictionFailed(Arc<PodInfo>, Arc<PodInfo>),
}

/// Tells the scheduler why and how it must discard its cache, and rebuild the cache from new lists.
#[derive(Debug)]
enum CacheRebuildReason {
    /// The scheduler panicked while it worked on this object. The new cache must leave the object
    /// out.
    PanicOnObject(PanicSuspectObject),
    /// The scheduler has ignored an object for a while, because the object caused a panic. That
    /// time is over, so the scheduler must reload its cache of the cluster, including this object.
    QuarantineOver,
    /// The pod watch has begun to list all pods again while the scheduler was still binding some
    /// pods to nodes. The new list may show these pods without their nodes. So the scheduler
    /// rebuilds its cache after these bindings have been written.
    RelistDuringBindings,
    /// The scheduler panicked, and the panic cannot be traced to one API object. The scheduler
    /// waits for a back-off, and then rebuilds its cache of the cluster.
    OtherPanic,
}

/// Records for each kind of object whether the cache contains the complete list. No pod is
/// scheduled until all lists are complete.
#[derive(Default)]
struct SyncedKinds {
    pods: bool,
    nodes: bool,
    namespaces: bool,
    claims: bool,
    volumes: bool,
    classes: bool,
    budgets: bool,
    /// `true` while the scheduler waits for the complete lists of the objects that describe CSI
    /// storage drivers. It is `false` if the scheduler does not watch these objects.
    lacks_csi: bool,
    /// `true` while the scheduler waits for the complete list of NetworkPolicies. It is `false` if
    /// the scheduler does not watch them.
    lacks_network_policies: bool,
}

impl SyncedKinds {
    /// Returns `true` if the cache contains the complete lists of all kinds that decisions need.
    fn is_cache_complete(&self) -> bool {
        let storage_is_listed = self.claims && self.volumes && self.classes && !self.lacks_csi;
        let policies_are_listed = self.budgets && !self.lacks_network_policies;
        self.pods && self.nodes && self.namespaces && storage_is_listed && policies_are_listed
    }
}

/// The changes in the cluster since the unschedulable pods were last checked.
#[derive(Default)]
struct RecentChanges {
    /// The kinds of changes in the cluster since the scheduler last checked which unschedulable
    /// pods to retry.
    kinds: ClusterChangeKinds,
    /// The value of the cache's change counter when the scheduler last checked which unschedulable
    /// pods to retry. It is used to find the nodes that have changed since then.
    checked_version: u64,
}

impl RecentChanges {
    /// Records that changes of these `kinds` have happened in the cluster.
    fn record(&mut self, kinds: ClusterChangeKinds) {
        self.kinds = self.kinds | kinds;
    }
}

/// The complete state of a running scheduler. Only the main loop's task accesses this state.
struct Scheduler {
    /// The cached nodes, pods and storage objects. All decisions are based on them.
    cluster: Cluster,
    /// Lets replicas share one copy of their spec, to save memory.
    shared_specs: PodSpecDeduplicator,
    /// Chooses the node for each pod.
    placer: Placer,
    /// The most recent placements, which are kept so that they can be explained to users.
    decisions: RecentPodPlacements,

    /// The changes in the cluster that may have made unschedulable pods schedulable.
    changes: RecentChanges,
    /// The time that the scheduler has spent choosing nodes for pods since it last yielded to other
    /// async tasks. It is not reset after a batch of pods, because the next batch may follow at
    /// once.
    time_slice_used: Duration,

    /// The victims of preemptions whose deletion the watch has not shown yet, by UID.
    evicting: HashMap<String, Arc<PodInfo>>,
    /// The UIDs of the pending pods that lost their reserved resources on a node to a pod with a
    /// higher priority. When such a pod is scheduled again, its `status.nominatedNodeName` is
    /// corrected.
    displaced_nominees: HashSet<String>,

    /// The pods that have a chosen node, but cannot be bound to it until their
    /// PersistentVolumeClaims are bound.
    waiting_for_claims: WaitingForClaims,
    /// Starts the watches that only some clusters need.
    optional_watches: OptionalWatches,
    /// The pods that wait for a node. A pod stays in this queue after its node is chosen, until the
    /// watch shows the binding.
    queue: Queue,
    /// Shows which kinds of objects the cache contains completely.
    synced: SyncedKinds,

    /// The background task that writes Events. It is aborted when the scheduler is dropped.
    event_writer: AbortOnDropHandle<()>,
    /// The background tasks that write bindings, pod statuses and evictions.
    writes: BackgroundWrites,
    /// Background writes use this channel to report their failures to the main loop.
    updates_tx: mpsc::Sender<MainLoopMessage>,
}

impl Drop for Scheduler {
    /// Sets the metrics of pending pods to zero, because a master that is no longer the leader has
    /// no pods to schedule.
    fn drop(&mut self) {
        metrics::set_pending_pod_counts(Queue::default().pod_counts_by_state());
    }
}

impl Scheduler {
    /// Creates a scheduler with an empty cache, and starts the task that writes its Events.
    fn new(client: Client, updates_tx: mpsc::Sender<MainLoopMessage>) -> Self {
        let options = RecorderOptions {
            queue: MAX_UNWRITTEN_EVENTS,
            is_rate_limited: true,
            ..RecorderOptions::default()
        };
        let (recorder, write_events) = Recorder::new(client.clone(), options);
        let write_events: writes::BoxedTask =
            Box::pin(subtask(Work::Scheduling, || "the Events".into(), write_events));
        let event_writer = AbortOnDropHandle::new(tokio::spawn(write_events));
        let binder = SchedulingDecisionWriter::new(client, recorder);

        Self {
            cluster: Cluster::default(),
            shared_specs: PodSpecDeduplicator::default(),
            placer: Placer::default(),
            decisions: RecentPodPlacements::default(),
            changes: RecentChanges::default(),
            time_slice_used: Duration::ZERO,
            evicting: HashMap::new(),
            displaced_nominees: HashSet::new(),
            waiting_for_claims: WaitingForClaims::default(),
            optional_watches: OptionalWatches::default(),
            queue: Queue::default(),
            synced: SyncedKinds::default(),
            event_writer,
            writes: BackgroundWrites::new(binder, updates_tx.clone()),
            updates_tx,
        }
    }

    /// Alternates between scheduling pods and applying updates. Returns only when the cache must be
    /// rebuilt.
    async fn run_main_loop(
        &mut self,
        mut updates_rx: mpsc::Receiver<MainLoopMessage>,
        quarantine: &ObjectsIgnoredAfterPanic,
    ) -> CacheRebuildReason {
        let mut updates = Vec::new();
        loop {
            // Schedule a batch of the pods that are ready to be scheduled.
            let next_round = match self.run_scheduling_round().await {
                Ok(next_round) => next_round,
                Err(reason) => return reason,
            };
            metrics::set_pending_pod_counts(self.queue.pod_counts_by_state());

            // Clean up after the background writes that have finished in the meantime.
            if self.writes.clean_up_finished_writes().is_err() {
                return CacheRebuildReason::OtherPanic;
            }

            // Wait for a message or for a timer. The loop does not sleep if the cache is fully
            // loaded and more pods are ready. In that case, the time `next_round` is already in the
            // past.
            let is_idle = self.synced.is_cache_complete() && !self.queue.has_active_pods();
            let next_claim_check = self.waiting_for_claims.next_check;
            tokio::select! {
                // `biased` makes `select!` check its arms from top to bottom. So frequent events
                // cannot starve the rare events at the top, and watch events are applied before
                // more pods are scheduled.
                biased;

                // The task that writes Events finishes only if it panics.
                _ = &mut self.event_writer => return CacheRebuildReason::OtherPanic,

                // An object that caused a panic is ignored for a while. Try it again when that time
                // is over, but only if no other pod is ready to be scheduled.
                () = skiff_util::clock::sleep_until(quarantine.next_object_retry_time()), if is_idle => {
                    return CacheRebuildReason::QuarantineOver;
                }

                // A pod may have reached its timeout while waiting for a volume. The scheduler
                // checks such waiting pods only after a change to storage or nodes, so record a
                // storage change to trigger the check.
                () = skiff_util::clock::sleep_until(next_claim_check.map(Into::into)) => {
                    self.waiting_for_claims.next_check = None;
                    self.changes.record(ClusterChangeKinds::STORAGE);
                }

                // The channel of updates never closes, because the scheduler itself has a sender.
                _ = updates_rx.recv_many(&mut updates, UPDATE_CHANNEL_CAPACITY) => {
                    for update in updates.drain(..) {
                        if let Err(reason) = self.apply_update_with_panic_guard(update, quarantine) {
                            return reason;
                        }
                    }
                }

                // A background write has finished. An error means that its task has panicked.
                Some(result) = self.writes.join_next() => {
                    if result.is_err() {
                        return CacheRebuildReason::OtherPanic;
                    }
                }

                () = skiff_util::clock::sleep_until(next_round.map(Into::into)) => {}
            }
        }
    }

    /// Schedules one batch of pods. The batch has the ready pods, and the unschedulable pods that
    /// may fit after recent changes in the cluster.
    ///
    /// Returns the time at which the next batch is due, or `None` if no pod is ready or waiting for
    /// a timer.
    async fn run_scheduling_round(&mut self) -> Result<Option<Instant>, CacheRebuildReason> {
        // Reactivate the pods whose retry delay is over, so that they can be scheduled again.
        let now = Instant::now();
        let next_timer = self.queue.activate_due_pods(now);

        // A decision that is based on an incomplete cache could overcommit a node.
        if !self.synced.is_cache_complete() {
            return Ok(next_timer);
        }

        // Some pods already have a chosen node, but wait for their PersistentVolumeClaims. Bind
        // these pods if their claims are bound now.
        if self.changes.kinds.intersects(ClusterChangeKinds::STORAGE | ClusterChangeKinds::NODE) {
            self.check_pods_waiting_for_claims();
        }

        // Requeue the unschedulable pods that may fit after the recent changes in the cluster. Then
        // schedule the pods that are ready.
        self.requeue_unschedulable_pods(now);
        self.schedule_active_pods().await?;

        // Requeue again, because an unschedulable pod may have an affinity to a newly placed pod.
        self.requeue_unschedulable_pods(now);
        let next_timer = self.queue.activate_due_pods(now);

        if self.queue.has_active_pods() { Ok(Some(now)) } else { Ok(next_timer) }
    }

    /// Gives another attempt to the unschedulable pods that the recent changes in the cluster may
    /// help.
    fn requeue_unschedulable_pods(&mut self, now: Instant) {
        let changes = self.changes.kinds;
        if changes == ClusterChangeKinds::NONE {
            return;
        }

        // Find the nodes that have changed since the last check. Then reset `self.changes`, so that
        // the next check sees only newer changes.
        let cluster = &self.cluster;
        let changed_nodes: Vec<usize> =
            cluster.nodes_changed_since(self.changes.checked_version).collect();
        self.changes =
            RecentChanges { kinds: ClusterChangeKinds::NONE, checked_version: cluster.version() };

        // Before retrying an unschedulable pod, check whether it may fit on a changed node. Skip
        // this check if many nodes have changed, because scheduling the pod again is then cheaper.
        let skip_check = changed_nodes.len() > MAX_CHECKED_NODES;
        let may_fit = |pod: &PodInfo| {
            skip_check || should_retry_pod_after_node_changes(pod, &changed_nodes, cluster)
        };
        self.queue.requeue_after_changes(changes, now, may_fit);
    }

    /// Takes pods from the queue and schedules them one by one, until no pod is ready or
    /// [`MAX_ROUND_DURATION`] has passed.
    async fn schedule_active_pods(&mut self) -> Result<(), CacheRebuildReason> {
        let round_start = Instant::now();
        let mut refused_replicas = UnschedulableReplicaCache::default();

        while round_start.elapsed() < MAX_ROUND_DURATION {
            let Some(pod) = self.queue.pop() else { break };
            let attempt_start = Instant::now();
            let old_nominated_node = self.cluster.nominated_node(&pod.uid).map(str::to_owned);

            // Try to schedule the pod, and catch any panic. After a panic, the scheduler rebuilds
            // its cache of the cluster without this pod.
            let describe_attempt = || PanicSuspectObject::for_placement(&pod).name;
            let attempt = || self.schedule_one(pod.clone(), &mut refused_replicas);
            let Ok(result) = catch(Work::Scheduling, describe_attempt, attempt) else {
                return Err(CacheRebuildReason::PanicOnObject(PanicSuspectObject::for_placement(
                    &pod,
                )));
            };
            if let Some(old_node) = old_nominated_node {
                self.handle_ended_node_reservation(pod, &old_node, attempt_start);
            }

            let attempt_duration = attempt_start.elapsed();
            metrics::record_attempt(result, attempt_duration);

            // Decisions never wait for I/O, so the loop must regularly let other tasks run.
            self.time_slice_used = self.time_slice_used.saturating_add(attempt_duration);
            if self.time_slice_used >= TIME_SLICE {
                metrics::set_pending_pod_counts(self.queue.pod_counts_by_state());
                tokio::task::yield_now().await;
                self.time_slice_used = Duration::ZERO;
            }
        }
        Ok(())
    }

    /// Makes one attempt to schedule `pod`. Kubernetes calls such an attempt a *scheduling cycle*.
    ///
    /// Returns the result as a label for the metrics: `scheduled` or `unschedulable`.
    fn schedule_one(
        &mut self,
        pod: Arc<PodInfo>,
        refused_replicas: &mut UnschedulableReplicaCache,
    ) -> &'static str {
        // An earlier preemption may have reserved resources for this pod on a node. Remove that
        // reservation, so that the pod does not compete with itself for these resources.
        let nominated_node = self.cluster.withdraw(&pod.uid);

        // The scheduler may have just found that an identical replica fits on no node. Then mark
        // this pod as unschedulable too, without checking the nodes again.
        if nominated_node.is_none()
            && let Some(replica) = refused_replicas.find_equivalent_unschedulable_pod(&pod)
        {
            let nomination = self.end_nomination(&pod, None);
            self.refuse_pod(&pod, &replica.reasons, replica.hint, nomination);
            return "unschedulable";
        }

        // Place: filter and score the nodes. If no node fits, try to preempt other pods.
        let placement = match self.placer.place(&pod, nominated_node.as_deref(), &self.cluster) {
            Ok(placement) => placement,
            Err(reasons) => {
                match self.try_preemption(&pod, nominated_node, reasons) {
                    PreemptionOutcome::Nominated => refused_replicas.clear(),
                    PreemptionOutcome::Impossible { reasons, hint } => {
                        refused_replicas.add(pod, reasons, hint)
                    }
                }
                return "unschedulable";
            }
        };
        // Forget which pods were found to be unschedulable. Placing this pod changes the cluster,
        // so those results may no longer be valid.
        refused_replicas.clear();

        // Add the pod to its node in the cache at once (Kubernetes calls this "assuming" the pod).
        // The next pod can then be scheduled without waiting until this pod's binding is written.
        let node = placement.node.clone();
        let volume_choices = self.reserve_node_for_pod(&pod, placement);

        // Bind the pod to its node in a background task. If the pod has unbound claims with the
        // mode `WaitForFirstConsumer`, bind these claims to volumes first.
        match volume_choices {
            None => self.start_binding(pod, node),
            Some(choices) => self.start_binding_claims(pod, node, choices),
        }
        "scheduled"
    }

    /// Frees the node resources that the scheduler's cache counts for the pod with this UID. The
    /// pod may run on the node, or the resources may only be reserved for it.
    fn free_room_of_pod(&mut self, uid: &str) {
        self.displaced_nominees.remove(uid);
        let was_nominated = self.cluster.withdraw(uid).is_some();
        let was_on_node = self.cluster.remove_pod(uid);

        if was_on_node || was_nominated {
            self.changes.record(ClusterChangeKinds::POD_GONE);
        }
    }

    /// Adds `pod` to its chosen node in the cache, before the binding is written.
    ///
    /// Returns `None` if the pod can be bound at once. If the pod must first wait for its claims,
    /// returns the volumes or nodes that were chosen for these claims.
    fn reserve_node_for_pod(&mut self, pod: &PodInfo, placement: Placement) -> Option<Vec<Choice>> {
        self.displaced_nominees.remove(&pod.uid);
        let node = placement.node.clone();

        // Keep the placement, so that the scheduler can later explain its choice to a user.
        self.decisions.add(&pod.uid, placement, jiff::Timestamp::now());

        // Reserve the volumes for the pod's claims, and then the pod's resources on the node.
        let volume_choices = self.reserve_volumes_for_pod(pod, &node);
        let assumed_pod = PodInfo { node: Some(node), ..pod.clone() };
        self.cluster.upsert_pod(Arc::new(assumed_pod));
        self.changes.record(ClusterChangeKinds::POD_PLACED);

        volume_choices
    }

    /// Starts a background task that binds `pod` to the chosen `node` through the API. If the
    /// binding fails, the task tells the main loop.
    fn start_binding(&mut self, pod: Arc<PodInfo>, node: String) {
        let updates_tx = self.updates_tx.clone();
        self.writes.start_write(WriteLane::Normal, pod, |binder, pod| async move {
            match binder.bind(&pod, &node).await {
                Ok(()) => info!(
                    pod = %pod.name,
                    namespace = %pod.namespace,
                    %node,
                    "bound a pod to its node"
                ),
                Err(error) => {
                    debug!(
                        pod = %pod.name,
                        namespace = %pod.namespace,
                        %node,
                        error = chain(&error),
                        "cannot bind a pod to its node"
                    );
                    // If the pod already has a node or was deleted, the watch will report that
                    // change, so the pod needs no further attempt.
                    if binder.is_bound_or_gone(&pod, &error).await {
                        return;
                    }
                    let note = format!("Binding to {node} rejected: {}", chain(&error));
                    binder.record_failed_scheduling(&pod, note);
                    // Sending fails only if the scheduler is stopping, so the error can be ignored.
                    let _ = updates_tx.send(MainLoopMessage::BindingFailed(pod)).await;
                }
            }
        });
    }

    /// Marks `pod` as unschedulable in the queue, and reports the `reasons` in the pod's status.
    fn refuse_pod(
        &mut self,
        pod: &Arc<PodInfo>,
        reasons: &Unschedulable,
        hint: QueueingHint,
        nomination: NominationChange,
    ) {
        self.queue.mark_unschedulable(&pod.uid, hint, Instant::now());

        // If one of the pod's claims has a problem, add its cause and its fix to the message.
        let note = match self.find_volume_claim_problem(pod) {
            Some(obstacle) => format!(" {obstacle}"),
            None => String::new(),
        };
        self.report_unschedulable_if_changed(pod, reasons.message_with_note(&note), nomination);
    }

    /// Updates the status of an unschedulable pod in the background. `message` says why the pod has
    /// no node, and `nomination` is the change to `status.nominatedNodeName`. Nothing is written if
    /// neither has changed.
    fn report_unschedulable_if_changed(
        &mut self,
        pod: &Arc<PodInfo>,
        message: String,
        nomination: NominationChange,
    ) {
        let report_kind = self.queue.record_unschedulable_message(&pod.uid, &message);
        let is_new_message = report_kind.is_some();
        if is_new_message {
            info!(pod = %pod.name, namespace = %pod.namespace, %message, "no node fits a pod");
        }

        if is_new_message || nomination != NominationChange::Keep {
            let report = RefusalReport { message, kind: report_kind, nomination };
            self.writes.report_refusal(pod, report);
        }
    }
}

/// Works out which changes in the cluster may help a pod that is unschedulable for these `reasons`.
fn queueing_hint_for(reasons: &Unschedulable) -> QueueingHint {
    let refusals = &reasons.refusals;
    let is_node_local = !refusals.is_empty() && refusals.keys().all(Refusal::is_node_local);
    QueueingHint { changes: ClusterChangeKinds::from_unschedulable_reasons(reasons), is_node_local }
}

#[cfg(test)]
mod tests;
