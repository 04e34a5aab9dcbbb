//! Main loop: updates the cache from watches, runs the scheduling cycle for the queue's active
//! pods, and passes the decisions to [`crate::bind`].
//!
//! Invariants:
//!
//! - One task owns the cache and the queue, and no update is applied during an attempt. So each
//!   decision sees a consistent state, and no event is lost between a refusal and the pod's return
//!   to the queue.
//! - No pod is scheduled while a list of pods, nodes, budgets or storage is incomplete.
//! - A pod is *assumed* before it is bound: the cache counts it on its node while another task
//!   writes the binding. An assumed pod is in both the cache and the queue. The watch confirms it
//!   and removes it from the queue; a failed binding frees its resources and makes it back off.
//! - A pod that preempts others is *nominated* for their node (`nominees`). Its room there counts
//!   as taken for pods of the same or a lower priority. No pod is both nominated and assumed.
//! - Decisions and updates take turns in rounds of limited length, so neither starves the other.
//!
//! `events` applies the updates, `claims` holds assumed pods until their volumes are bound,
//! `writes` runs the API calls, and `quarantine` leaves out objects that have caused a panic.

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
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Client;
use skiff_client::{Change, Recorder, RecorderOptions, chain};
use skiff_panics::{Work, catch, subtask};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info};

use self::claims::WaitingForClaims;
use self::nominees::PreemptionOutcome;
use self::quarantine::{Quarantine, QuarantineSubject};
use self::questions::Question;
use self::refused_replicas::RefusedReplicas;
use self::start::OptionalWatches;
use self::writes::{BackgroundWrites, WriteLane};
use crate::bind::{Binder, NominationChange, RefusalReport};
use crate::changes::Changes;
use crate::cluster::{Cluster, PodInfo};
use crate::explain::RecentDecisions;
use crate::filter::Refusal;
use crate::metrics;
use crate::place::{Placement, Placer, Unschedulable};
use crate::pod_info::SharedSpecs;
use crate::preempt::may_run_on_changed_nodes;
use crate::queue::{Queue, QueueingHint};
use crate::volumes::csi::CsiChange;
use crate::volumes::{Choice, ClaimKey};

/// Capacity of the event queue. When it is full, the watches wait.
const UPDATE_CHANNEL_CAPACITY: usize = 1024;
/// Number of Events that may wait behind a burst of bindings. Further ones are dropped.
const MAX_UNWRITTEN_EVENTS: usize = 16_384;
/// Time spent on decisions before other tasks of the program may run. In a burst on 5,000 nodes
/// their turn takes some 25 ms, so with a shorter slice pods arrive faster than they are placed.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// Time spent on decisions before the updates are read again.
const MAX_ROUND_DURATION: Duration = Duration::from_millis(50);
/// Number of changed nodes that are compared with every unschedulable pod.
const MAX_CHECKED_NODES: usize = 256;

/// Updates from watches and from failed writes.
enum Update {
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
    ResourceClaim(Box<Change<ResourceClaim>>),
    ClaimTemplate(Box<Change<ResourceClaimTemplate>>),
    /// Somebody asks about a pod.
    Question(Question),
    /// The choice for a pod's claims was not written.
    VolumeChoiceFailed(Arc<PodInfo>, Vec<ClaimKey>),
    /// The reason why a pod has no node was not written.
    ReportFailed(Arc<PodInfo>),
    /// A binding failed and may be tried again.
    BindingFailed(Arc<PodInfo>),
    /// A victim of this pod was not evicted.
    EvictionFailed(Arc<PodInfo>, Arc<PodInfo>),
}

/// Reasons to discard the cached state.
#[derive(Debug)]
enum RebuildReason {
    /// Work on this object panicked.
    PanicOnObject(QuarantineSubject),
    /// The quarantine of an object is over.
    QuarantineOver,
    /// Pods are listed again, and the list may miss bindings that are under way.
    RelistDuringBindings,
    /// Something else panicked.
    OtherPanic,
}

/// Kinds whose initial list is complete. Decisions wait for all of them.
#[derive(Default)]
struct SyncedKinds {
    pods: bool,
    nodes: bool,
    namespaces: bool,
    claims: bool,
    volumes: bool,
    classes: bool,
    budgets: bool,
    /// Whether the kinds of CSI are watched and not yet listed.
    lacks_csi: bool,
}

impl SyncedKinds {
    fn are_all_listed(&self) -> bool {
        let storage_is_listed = self.claims && self.volumes && self.classes && !self.lacks_csi;
        self.pods && self.nodes && self.namespaces && storage_is_listed && self.budgets
    }
}

/// The changes in the cluster since the unschedulable pods were last checked.
#[derive(Default)]
struct RecentChanges {
    /// The kinds of changes that have happened since the last check.
    kinds: Changes,
    /// The cluster's version at the last check. Nodes with a higher version have changed since.
    checked_version: u64,
}

impl RecentChanges {
    /// Records that changes of these `kinds` have happened in the cluster.
    fn record(&mut self, kinds: Changes) {
        self.kinds = self.kinds | kinds;
    }
}

/// The complete state of a running scheduler. Only the main loop's task accesses this state.
struct Scheduler {
    /// The cached nodes, pods and storage objects, on which all decisions are based.
    cluster: Cluster,
    /// Lets replicas share one copy of their spec, to save memory.
    shared_specs: SharedSpecs,
    /// Chooses the node for each pod.
    placer: Placer,
    /// The most recent placements, which are kept so that they can be explained to users.
    decisions: RecentDecisions,

    /// The changes in the cluster that may have made unschedulable pods schedulable.
    changes: RecentChanges,
    /// The time spent on decisions since other tasks were last allowed to run. It is not reset
    /// after a round, because the next round may follow at once.
    time_slice_used: Duration,

    /// The victims of preemptions whose deletion the watch has not shown yet, by UID.
    evicting: HashMap<String, Arc<PodInfo>>,
    /// The UIDs of the nominees that lost their reserved room to a pod with a higher priority.
    /// The next attempt for such a pod corrects the nominated node in the pod's status.
    displaced_nominees: HashSet<String>,

    /// The assumed pods that cannot be bound until their claims are bound.
    waiting_for_claims: WaitingForClaims,
    /// Starts the watches that only some clusters need.
    optional_watches: OptionalWatches,
    /// The pods that wait for a node, including the assumed pods.
    queue: Queue,
    /// Shows which kinds of objects the cache contains completely.
    synced: SyncedKinds,

    /// The background task that writes Events. It is aborted when the scheduler is dropped.
    event_writer: AbortOnDropHandle<()>,
    /// The background tasks that write bindings, pod statuses and evictions.
    writes: BackgroundWrites,
    /// The channel through which background writes report their failures to the main loop.
    updates_tx: mpsc::Sender<Update>,
}

impl Drop for Scheduler {
    /// A master that no longer leads has no pending pods.
    fn drop(&mut self) {
        metrics::set_pending_pod_counts(Queue::default().pod_counts_by_state());
    }
}

impl Scheduler {
    fn new(client: Client, updates_tx: mpsc::Sender<Update>) -> Self {
        let options = RecorderOptions {
            queue: MAX_UNWRITTEN_EVENTS,
            is_rate_limited: true,
            ..RecorderOptions::default()
        };
        let (recorder, write_events) = Recorder::new(client.clone(), options);
        let write_events: writes::BoxedTask =
            Box::pin(subtask(Work::Scheduling, || "the Events".into(), write_events));
        let event_writer = AbortOnDropHandle::new(tokio::spawn(write_events));
        let binder = Binder::new(client, recorder);

        Self {
            cluster: Cluster::default(),
            shared_specs: SharedSpecs::default(),
            placer: Placer::default(),
            decisions: RecentDecisions::default(),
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

    /// Alternates between rounds and updates, until the cache has to be rebuilt.
    async fn run_main_loop(
        &mut self,
        mut updates_rx: mpsc::Receiver<Update>,
        quarantine: &Quarantine,
    ) -> RebuildReason {
        let mut updates = Vec::new();
        loop {
            // Schedule the active pods for one round.
            let next_round = match self.run_round().await {
                Ok(next_round) => next_round,
                Err(reason) => return reason,
            };
            metrics::set_pending_pod_counts(self.queue.pod_counts_by_state());

            // Clean up after the background writes that have finished in the meantime.
            if self.writes.collect_finished().is_err() {
                return RebuildReason::OtherPanic;
            }

            // Wait for updates or for a timer. If all lists are complete and some pods are still
            // active, `next_round` is in the past, so the loop does not sleep.
            let is_idle = self.synced.are_all_listed() && !self.queue.has_active_pods();
            let next_claim_check = self.waiting_for_claims.next_check;
            tokio::select! {
                // Poll the branches in order, so that rare events are not starved, and so that
                // updates are applied before the next round.
                biased;

                // The task that writes Events finishes only if it panics.
                _ = &mut self.event_writer => return RebuildReason::OtherPanic,

                // Retry a quarantined object only after all other pods have had their attempt.
                () = skiff_clock::sleep_until(quarantine.next_release()), if is_idle => {
                    return RebuildReason::QuarantineOver;
                }

                // A pod may have waited too long for its claims. Recording a storage change
                // makes the next round check the waiting pods.
                () = skiff_clock::sleep_until(next_claim_check.map(Into::into)) => {
                    self.waiting_for_claims.next_check = None;
                    self.changes.record(Changes::STORAGE);
                }

                // The channel of updates never closes, because the scheduler itself has a sender.
                _ = updates_rx.recv_many(&mut updates, UPDATE_CHANNEL_CAPACITY) => {
                    for update in updates.drain(..) {
                        if let Err(reason) = self.apply_unless_quarantined(update, quarantine) {
                            return reason;
                        }
                    }
                }

                // A background write has finished. An error means that its task has panicked.
                Some(result) = self.writes.join_next() => {
                    if result.is_err() {
                        return RebuildReason::OtherPanic;
                    }
                }

                () = skiff_clock::sleep_until(next_round.map(Into::into)) => {}
            }
        }
    }

    /// One round: schedules the active pods, and those that recent changes may help.
    /// Returns the time at which the next round is due.
    async fn run_round(&mut self) -> Result<Option<Instant>, RebuildReason> {
        // Activate the pods whose timers have expired.
        let now = Instant::now();
        let next_timer = self.queue.activate_due_pods(now);

        // A decision that is based on an incomplete cache could overcommit a node.
        if !self.synced.are_all_listed() {
            return Ok(next_timer);
        }

        // Bind the assumed pods whose claims have been bound in the meantime.
        if self.changes.kinds.intersects(Changes::STORAGE | Changes::NODE) {
            self.check_pods_waiting_for_claims();
        }

        // Requeue the pods that the updates may help, and schedule the active pods.
        self.requeue_unschedulable_pods(now);
        self.schedule_active_pods().await?;

        // Requeue again, because an unschedulable pod may have an affinity to a newly placed pod.
        self.requeue_unschedulable_pods(now);
        let next_timer = self.queue.activate_due_pods(now);

        if self.queue.has_active_pods() { Ok(Some(now)) } else { Ok(next_timer) }
    }

    /// Requeues the unschedulable pods that the recent changes may help.
    fn requeue_unschedulable_pods(&mut self, now: Instant) {
        let changes = self.changes.kinds;
        if changes == Changes::NONE {
            return;
        }

        // Find the nodes that have changed since the last check, and start a new record of changes.
        let cluster = &self.cluster;
        let changed_nodes: Vec<usize> =
            cluster.nodes_changed_since(self.changes.checked_version).collect();
        self.changes = RecentChanges { kinds: Changes::NONE, checked_version: cluster.version() };

        // If many nodes have changed, a new attempt is cheaper than a check of each changed node.
        let skip_check = changed_nodes.len() > MAX_CHECKED_NODES;
        let may_fit =
            |pod: &PodInfo| skip_check || may_run_on_changed_nodes(pod, &changed_nodes, cluster);
        self.queue.requeue_after_changes(changes, now, may_fit);
    }

    /// Schedules active pods until none is left or the round is over.
    async fn schedule_active_pods(&mut self) -> Result<(), RebuildReason> {
        let round_start = Instant::now();
        let mut refused_replicas = RefusedReplicas::default();

        while round_start.elapsed() < MAX_ROUND_DURATION {
            let Some(pod) = self.queue.pop() else { break };
            let attempt_start = Instant::now();
            let old_nominated_node = self.cluster.nominated_node(&pod.uid).map(str::to_owned);

            // Make one attempt. If it panics, the cache is rebuilt without this pod.
            let describe_attempt = || QuarantineSubject::for_placement(&pod).name;
            let attempt = || self.schedule_one(pod.clone(), &mut refused_replicas);
            let Ok(result) = catch(Work::Scheduling, describe_attempt, attempt) else {
                return Err(RebuildReason::PanicOnObject(QuarantineSubject::for_placement(&pod)));
            };
            if let Some(old_node) = old_nominated_node {
                self.handle_ended_nomination(pod, &old_node, attempt_start);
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

    /// The scheduling cycle for the most important pod. Returns its result for the metrics.
    fn schedule_one(
        &mut self,
        pod: Arc<PodInfo>,
        refused_replicas: &mut RefusedReplicas,
    ) -> &'static str {
        // If room is reserved for the pod, free that room, so that the pod itself can use it.
        let nominated_node = self.cluster.withdraw(&pod.uid);

        // If an equal replica was just refused, refuse this pod too, without another search.
        if nominated_node.is_none()
            && let Some(replica) = refused_replicas.find_equivalent(&pod)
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
        // Placing the pod changes the cluster, so the earlier refusals may no longer be valid.
        refused_replicas.clear();

        // Assume: count the pod on its node at once, so that the next decision need not wait until
        // the binding is written.
        let node = placement.node.clone();
        let volume_choices = self.assume_pod(&pod, placement);

        // Bind: write the binding in the background. If the pod has claims that wait for their
        // first pod, these claims must be bound before the pod.
        match volume_choices {
            None => self.start_binding(pod, node),
            Some(choices) => self.start_binding_claims(pod, node, choices),
        }
        "scheduled"
    }

    /// Removes a bound or assumed pod from the cache, and ends its nomination.
    fn free_room_of_pod(&mut self, uid: &str) {
        self.displaced_nominees.remove(uid);
        let was_nominated = self.cluster.withdraw(uid).is_some();
        let was_on_node = self.cluster.remove_pod(uid);

        if was_on_node || was_nominated {
            self.changes.record(Changes::POD_GONE);
        }
    }

    /// Puts the pod on its node in the cache. Returns the choices for its claims, if it must
    /// wait for those.
    fn assume_pod(&mut self, pod: &PodInfo, placement: Placement) -> Option<Vec<Choice>> {
        self.displaced_nominees.remove(&pod.uid);
        let node = placement.node.clone();

        // Keep the placement, so that the scheduler can later explain its choice to a user.
        self.decisions.add(&pod.uid, placement, jiff::Timestamp::now());

        // Reserve the volumes for the pod's claims, and then the pod's resources on the node.
        let volume_choices = self.assume_volumes(pod, &node);
        let assumed_pod = PodInfo { node: Some(node), ..pod.clone() };
        self.cluster.upsert_pod(Arc::new(assumed_pod));
        self.changes.record(Changes::POD_PLACED);

        volume_choices
    }

    /// Writes the binding of an assumed pod in the background.
    fn start_binding(&mut self, pod: Arc<PodInfo>, node: String) {
        let updates_tx = self.updates_tx.clone();
        self.writes.start_write(WriteLane::Normal, pod, |binder, pod| async move {
            match binder.bind(&pod, &node).await {
                Ok(()) => info!(pod = %pod.name, namespace = %pod.namespace, %node, "bound"),
                Err(error) => {
                    debug!(pod = %pod.name, namespace = %pod.namespace, %node, error = chain(&error), "binding refused");
                    // The watch reports its node or its deletion.
                    if binder.is_bound_or_gone(&pod, &error).await {
                        return;
                    }
                    let note = format!("Binding to {node} rejected: {}", chain(&error));
                    binder.record_failed_scheduling(&pod, note);
                    // A closed channel means that the scheduler is stopping.
                    let _ = updates_tx.send(Update::BindingFailed(pod)).await;
                }
            }
        });
    }

    /// Marks the pod as unschedulable, and reports why.
    fn refuse_pod(
        &mut self,
        pod: &Arc<PodInfo>,
        reasons: &Unschedulable,
        hint: QueueingHint,
        nomination: NominationChange,
    ) {
        self.queue.mark_unschedulable(&pod.uid, hint, Instant::now());

        // If one of the pod's claims has a problem, add its cause and its fix to the message.
        let note = match self.claim_obstacle(pod) {
            Some(obstacle) => format!(" {obstacle}"),
            None => String::new(),
        };
        self.report_if_changed(pod, reasons.message_with_note(&note), nomination);
    }

    /// Writes a new message or nomination to the pod.
    fn report_if_changed(
        &mut self,
        pod: &Arc<PodInfo>,
        message: String,
        nomination: NominationChange,
    ) {
        let report_kind = self.queue.record_report(&pod.uid, &message);
        let is_new_message = report_kind.is_some();
        if is_new_message {
            info!(pod = %pod.name, namespace = %pod.namespace, %message, "no node fits");
        }

        if is_new_message || nomination != NominationChange::Keep {
            let report = RefusalReport { message, kind: report_kind, nomination };
            self.writes.report_refusal(pod, report);
        }
    }
}

/// Changes that may make a refused pod schedulable.
fn queueing_hint_for(reasons: &Unschedulable) -> QueueingHint {
    let refusals = &reasons.refusals;
    let is_node_local = !refusals.is_empty() && refusals.keys().all(Refusal::is_node_local);
    QueueingHint { changes: Changes::that_may_help_pod(reasons), is_node_local }
}

#[cfg(test)]
mod tests;
