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
mod start;
mod writes;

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
use skiff_api::scheduling::Explanation;
use skiff_client::{Change, Recorder, RecorderOptions, chain};
use skiff_panics::{Work, catch, subtask};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info};

use self::claims::WaitingPod;
use self::quarantine::{Quarantine, Subject};
use self::writes::{Lane, Writes};
use crate::bind::{Binder, Nomination, Refused};
use crate::changes::Changes;
use crate::cluster::{Cluster, PodInfo};
use crate::explain::Decisions;
use crate::filter::Refusal;
use crate::metrics;
use crate::place::{Placement, Placer, Unschedulable};
use crate::pod_info::SharedSpecs;
use crate::preempt::may_run;
use crate::queue::{Queue, QueueingHint};
use crate::volumes::csi::CsiChange;
use crate::volumes::{Choice, ClaimKey};

/// Capacity of the event queue. When it is full, the watches wait.
const EVENT_QUEUE: usize = 1024;
/// Number of Events that may wait behind a burst of bindings. Further ones are dropped.
const UNWRITTEN_EVENTS: usize = 16_384;
/// Time spent on decisions before other tasks of the program may run. In a burst on 5,000 nodes
/// their turn takes some 25 ms, so with a shorter slice pods arrive faster than they are placed.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// Time spent on decisions before the updates are read again.
const ROUND: Duration = Duration::from_millis(50);
/// Number of changed nodes that are compared with every unschedulable pod.
const MAX_CHECKED_NODES: usize = 256;
/// Number of questions that wait for an answer. When it is reached, callers wait.
const QUESTIONS: usize = 16;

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
    NotChosen(Arc<PodInfo>, Vec<ClaimKey>),
    /// The reason why a pod has no node was not written.
    NotReported(Arc<PodInfo>),
    /// A binding failed and may be tried again.
    NotBound(Arc<PodInfo>),
    /// A victim of this pod was not evicted.
    NotEvicted(Arc<PodInfo>, Arc<PodInfo>),
}

/// Reasons to discard the cached state.
#[derive(Debug)]
enum Rebuild {
    /// Work on this object panicked.
    Without(Subject),
    /// The quarantine of an object is over.
    WithReleased,
    /// Pods are listed again, and the list may miss bindings that are under way.
    AfterWrites,
    /// Something else panicked.
    AfterPause,
}

/// A question why a pod has its node, or none.
struct Question {
    pod: Box<Pod>,
    answer_tx: oneshot::Sender<Explanation>,
}

/// Asks a running scheduler about its decisions. Cheap to clone.
#[derive(Clone)]
pub struct Explainer(mpsc::Sender<Question>);

/// Questions of [`Explainer`]s, for the scheduler.
pub struct Questions(mpsc::Receiver<Question>);

impl Explainer {
    /// Creates both ends.
    pub fn new() -> (Self, Questions) {
        let (questions_tx, questions_rx) = mpsc::channel(QUESTIONS);
        (Self(questions_tx), Questions(questions_rx))
    }

    /// Explains why `pod` has its node, or none. `None` if the scheduler has ended.
    pub async fn explain(&self, pod: Pod) -> Option<Explanation> {
        let (answer_tx, answer_rx) = oneshot::channel();
        self.0.send(Question { pod: Box::new(pod), answer_tx }).await.ok()?;
        answer_rx.await.ok()
    }
}

/// Kinds whose initial list is complete. Decisions wait for all of them.
#[derive(Default)]
struct Synced {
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

impl Synced {
    fn all(&self) -> bool {
        let storage = self.claims && self.volumes && self.classes && !self.lacks_csi;
        self.pods && self.nodes && self.namespaces && storage && self.budgets
    }
}

struct Scheduler {
    cluster: Cluster,
    specs: SharedSpecs,
    placer: Placer,
    decisions: Decisions,
    /// Changes since unschedulable pods were last checked, and the version of the
    /// cluster then.
    changes: Changes,
    checked: u64,
    /// The used part of the time slice. It outlasts a round, since the next may follow at once.
    spent: Duration,
    /// Victims by uid whose deletion is being written.
    evicting: HashMap<String, Arc<PodInfo>>,
    /// Uids of pods that lost their room to more important ones. The next attempt
    /// corrects their status.
    displaced: HashSet<String>,
    /// Assumed pods that wait for their claims, by uid.
    waiting: HashMap<String, WaitingPod>,
    /// The next time at which such a pod may have waited too long.
    next_check: Option<Instant>,
    /// Starts the watches of CSI's kinds, with the first class or volume of a driver.
    needs_csi: CancellationToken,
    /// Starts the watch of claims' Events, with the first unbound claim.
    needs_events: CancellationToken,
    queue: Queue,
    synced: Synced,
    event_writer: AbortOnDropHandle<()>,
    writes: Writes,
    updates_tx: mpsc::Sender<Update>,
}

impl Drop for Scheduler {
    /// A master that no longer leads has no pending pods.
    fn drop(&mut self) {
        metrics::pending(Queue::default().lengths());
    }
}

impl Scheduler {
    fn new(client: Client, updates_tx: mpsc::Sender<Update>) -> Self {
        let options = RecorderOptions {
            queue: UNWRITTEN_EVENTS,
            is_rate_limited: true,
            ..RecorderOptions::default()
        };
        let (recorder, write_events) = Recorder::new(client.clone(), options);
        let write_events: writes::Task =
            Box::pin(subtask(Work::Scheduling, || "the Events".into(), write_events));
        Self {
            cluster: Cluster::default(),
            specs: SharedSpecs::default(),
            placer: Placer::default(),
            decisions: Decisions::default(),
            changes: Changes::NONE,
            checked: 0,
            spent: Duration::ZERO,
            evicting: HashMap::new(),
            displaced: HashSet::new(),
            waiting: HashMap::new(),
            next_check: None,
            needs_csi: CancellationToken::new(),
            needs_events: CancellationToken::new(),
            queue: Queue::default(),
            synced: Synced::default(),
            event_writer: AbortOnDropHandle::new(tokio::spawn(write_events)),
            writes: Writes::new(Binder::new(client, recorder), updates_tx.clone()),
            updates_tx,
        }
    }

    /// Alternates between rounds and updates, until the cache has to be rebuilt.
    async fn work(
        &mut self,
        mut updates_rx: mpsc::Receiver<Update>,
        quarantine: &Quarantine,
    ) -> Rebuild {
        let mut batch = Vec::new();
        loop {
            // Schedule for one round, and collect the writes that have ended.
            let next_due = match self.run_round().await {
                Ok(next_due) => next_due,
                Err(rebuild) => return rebuild,
            };
            metrics::pending(self.queue.lengths());
            if self.writes.collect().is_err() {
                return Rebuild::AfterPause;
            }

            // Wait for updates or a timer. If pods are still active and all lists are complete,
            // `next_due` has passed.
            let is_idle = self.synced.all() && !self.queue.has_active();
            tokio::select! {
                // Rare events first, and updates before the next round.
                biased;
                _ = &mut self.event_writer => return Rebuild::AfterPause,
                // Only after the other pods have had their turn.
                () = skiff_clock::sleep_until(quarantine.next_release()), if is_idle => {
                    return Rebuild::WithReleased;
                }
                () = skiff_clock::sleep_until(self.next_check.map(Into::into)) => {
                    (self.next_check, self.changes) = (None, self.changes | Changes::STORAGE);
                }
                // Never closed: the scheduler has a sender itself.
                _ = updates_rx.recv_many(&mut batch, EVENT_QUEUE) => {
                    let handle = |update| self.handle_guarded(update, quarantine);
                    if let Err(rebuild) = batch.drain(..).try_for_each(handle) {
                        return rebuild;
                    }
                }
                Some(finished) = self.writes.join_next() => {
                    if finished.is_err() {
                        return Rebuild::AfterPause;
                    }
                }
                () = skiff_clock::sleep_until(next_due.map(Into::into)) => {}
            }
        }
    }

    /// One round: schedules the active pods, and those that recent changes may help.
    /// Returns the time at which the next round is due.
    async fn run_round(&mut self) -> Result<Option<Instant>, Rebuild> {
        // Activate the pods whose timers have expired.
        let now = Instant::now();
        let next_due = self.queue.flush(now);
        if !self.synced.all() {
            return Ok(next_due);
        }
        // Bind the assumed pods whose claims have been bound.
        if self.changes.intersects(Changes::STORAGE | Changes::NODE) {
            self.bind_waiting();
        }
        // Requeue the pods that the updates may help, and schedule the active ones.
        self.wake(now);
        self.schedule_active().await?;
        // An unschedulable pod may need one that was just placed (affinity).
        self.wake(now);
        let next_due = self.queue.flush(now);
        Ok(if self.queue.has_active() { Some(now) } else { next_due })
    }

    /// Requeues the unschedulable pods that the recent changes may help.
    fn wake(&mut self, now: Instant) {
        let changes = std::mem::take(&mut self.changes);
        if changes == Changes::NONE {
            return;
        }
        let cluster = &self.cluster;
        let changed: Vec<_> = cluster.changed_since(self.checked).collect();
        self.checked = cluster.version();
        // After large changes an attempt is cheaper than a look at each node.
        let many = changed.len() > MAX_CHECKED_NODES;
        self.queue.wake(changes, now, |pod| many || may_run(pod, &changed, cluster));
    }

    /// Schedules active pods until none is left or the round is over.
    async fn schedule_active(&mut self) -> Result<(), Rebuild> {
        let round = Instant::now();
        let mut refused = RefusedReplicas::default();
        while round.elapsed() < ROUND
            && let Some(pod) = self.queue.pop()
        {
            // Attempt the pod. After a panic the cache is rebuilt without it.
            let attempted = Instant::now();
            let before = self.cluster.nominated_node(&pod.uid).map(str::to_owned);
            let decide = || self.schedule_one(pod.clone(), &mut refused);
            let result = catch(Work::Scheduling, || Subject::pending(&pod).name, decide)
                .map_err(|_| Rebuild::Without(Subject::pending(&pod)))?;
            // Check whether it has left its nominated node, or has been assumed.
            if before.is_some() && before.as_deref() != self.cluster.nominated_node(&pod.uid) {
                // Others may take the room that was kept for it.
                self.changes = self.changes | Changes::POD_GONE;
                // Nominees that drive each other off their nodes must slow down.
                if self.cluster.pods_by_uid(&pod.uid).is_none() {
                    self.queue.back_off(pod, attempted);
                }
            }
            let took = attempted.elapsed();
            metrics::attempt(result, took);
            self.spent = self.spent.saturating_add(took);
            if self.spent >= TIME_SLICE {
                metrics::pending(self.queue.lengths());
                tokio::task::yield_now().await;
                self.spent = Duration::ZERO;
            }
        }
        Ok(())
    }

    /// The scheduling cycle for the most important pod. Returns its result for the metrics.
    fn schedule_one(&mut self, pod: Arc<PodInfo>, refused: &mut RefusedReplicas) -> &'static str {
        // Room that was kept for the pod is free for this attempt.
        let nominated = self.cluster.withdraw(&pod.uid);
        // A replica like one that was just refused gets the same answer, without a search.
        if let Some((why, hint)) = refused.like(&pod).filter(|_| nominated.is_none()) {
            let nomination = self.lost_nomination(&pod, None);
            self.refuse(&pod, why, hint, nomination);
            return "unschedulable";
        }

        // Place: filter and score the nodes. If none fits, try to preempt other pods.
        let placement = match self.placer.place(&pod, nominated.as_deref(), &self.cluster) {
            Ok(placement) => placement,
            Err(why) => {
                match self.preempt(&pod, nominated, why) {
                    Some((why, hint)) => refused.add(pod, why, hint),
                    None => refused.clear(),
                }
                return "unschedulable";
            }
        };
        refused.clear();

        // Assume: the pod uses the node from now on, so the next one need not wait for a write.
        let node = placement.node.clone();
        let claims = self.assume(&pod, placement);

        // Bind in the background. Claims that wait for their first pod are bound before it.
        match claims {
            None => self.bind(pod, node),
            Some(choices) => self.pre_bind(pod, node, choices),
        }
        "scheduled"
    }

    /// Removes a bound or assumed pod from the cache, and ends its nomination.
    fn free(&mut self, uid: &str) {
        self.displaced.remove(uid);
        let was_nominated = self.cluster.withdraw(uid).is_some();
        if self.cluster.remove_pod(uid) || was_nominated {
            self.changes = self.changes | Changes::POD_GONE;
        }
    }

    /// Puts the pod on its node in the cache. Returns the choices for its claims, if it must
    /// wait for those.
    fn assume(&mut self, pod: &PodInfo, placement: Placement) -> Option<Vec<Choice>> {
        self.displaced.remove(&pod.uid);
        let node = placement.node.clone();
        self.decisions.add(&pod.uid, placement, jiff::Timestamp::now());
        let assumed = Arc::new(PodInfo { node: Some(node.clone()), ..pod.clone() });
        let volumes = self.cluster.volumes();
        let wants = self.cluster.wants(pod).unwrap_or_default();
        let must_wait = wants.must_wait();
        let choices = (self.cluster.node(&node))
            .and_then(|node| volumes.choose(&wants, node).ok())
            .unwrap_or_default();
        self.cluster.volumes_mut().assume(&node, &choices);
        self.cluster.upsert_pod(assumed);
        self.changes = self.changes | Changes::POD_PLACED;
        must_wait.then_some(choices)
    }

    /// Writes the binding of an assumed pod in the background.
    fn bind(&mut self, pod: Arc<PodInfo>, node: String) {
        let updates_tx = self.updates_tx.clone();
        self.writes.start(Lane::Usual, pod, |binder, pod| async move {
            match binder.bind(&pod, &node).await {
                Ok(()) => info!(pod = %pod.name, namespace = %pod.namespace, %node, "bound"),
                Err(error) => {
                    debug!(pod = %pod.name, namespace = %pod.namespace, %node, error = chain(&error), "binding refused");
                    // The watch reports its node or its deletion.
                    if binder.is_bound_or_gone(&pod, &error).await {
                        return;
                    }
                    let note = format!("Binding to {node} rejected: {}", chain(&error));
                    binder.record_failure(&pod, note);
                    // A closed channel means that the scheduler is stopping.
                    let _ = updates_tx.send(Update::NotBound(pod)).await;
                }
            }
        });
    }

    /// Marks the pod as unschedulable, and reports why.
    fn refuse(
        &mut self,
        pod: &Arc<PodInfo>,
        why: &Unschedulable,
        hint: QueueingHint,
        nomination: Nomination,
    ) {
        self.queue.mark_unschedulable(&pod.uid, hint, Instant::now());
        let note = self.obstacle(pod).map(|obstacle| format!(" {obstacle}")).unwrap_or_default();
        self.report(pod, why.message(&note), nomination);
    }

    /// Writes a new message or nomination to the pod.
    fn report(&mut self, pod: &Arc<PodInfo>, message: String, nomination: Nomination) {
        let report = self.queue.report(&pod.uid, &message);
        if report.is_some() {
            info!(pod = %pod.name, namespace = %pod.namespace, %message, "no node fits");
        }
        if report.is_some() || nomination != Nomination::Keep {
            self.writes.refuse(pod, Refused { message, report, nomination });
        }
    }
}

/// The last refused pod of each shared spec, by its address, until a pod is placed or
/// preempted: equal replicas get the same result.
#[derive(Default)]
struct RefusedReplicas(HashMap<usize, (Arc<PodInfo>, Unschedulable, QueueingHint)>);

impl RefusedReplicas {
    fn like(&self, pod: &PodInfo) -> Option<(&Unschedulable, QueueingHint)> {
        let (sibling, why, hint) = self.0.get(&Arc::as_ptr(&pod.spec).addr())?;
        (sibling.labels == pod.labels && sibling.is_equivalent(pod)).then_some((why, *hint))
    }

    fn add(&mut self, pod: Arc<PodInfo>, why: Unschedulable, hint: QueueingHint) {
        self.0.insert(Arc::as_ptr(&pod.spec).addr(), (pod, why, hint));
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// Changes that may make a refused pod schedulable.
fn hint(why: &Unschedulable) -> QueueingHint {
    let is_local = !why.refusals.is_empty() && why.refusals.keys().all(Refusal::is_local);
    QueueingHint { changes: Changes::that_help(why), is_local }
}

#[cfg(test)]
mod tests;
