//! The scheduling queue, which decides which pending pod is scheduled next.
//!
//! Important pods must be scheduled first. A pod that fits on no node must be tried again later,
//! but not so often that it delays the other pods. As in Kubernetes, a waiting pod is therefore
//! *active*, *unschedulable* or in *back-off*. While the scheduler works on a pod, the pod is *in
//! flight*.
//!
//! | State | Meaning | The pod leaves this state |
//! |---|---|---|
//! | active | The pod is ready for an attempt. Active pods are sorted by priority, and then by arrival. | when the scheduler takes the pod |
//! | in flight | The pod is being scheduled, or is assumed. | when the attempt fails, or the watch shows the binding |
//! | unschedulable | No node fits the pod. | after a change that could help ([`QueueingHint`]), after a change to the pod itself, or after [`RETRY_AFTER`] |
//! | back-off | The pod waits for a delay that doubles with each attempt. | when the delay is over |
//!
//! Invariants:
//!
//! - Each pod has one [`QueuedPodState`], and this state alone decides which indexes list the pod. A pod's
//!   sort key changes only while no index lists the pod.
//! - A pod remains in the queue until the watch shows that the pod needs no node from this
//!   scheduler. So the queue still knows the pod's number of attempts when a binding fails.
//! - Every pod that is unschedulable or in back-off has a timer. A lost event therefore delays a
//!   pod by at most [`RETRY_AFTER`]. An empty queue has no timer.
//! - A pod that was unschedulable is queued behind the active pods of the same priority, so that
//!   pods which fit nowhere do not starve the other pods.
//! - The queue reads no clock and does no I/O. Callers pass the current time.
//!
//! After a change that could help, an unschedulable pod usually waits for its back-off first.
//! Otherwise, a cluster with many short-lived pods would retry all unschedulable pods after every
//! change. In two cases, the pod becomes active at once:
//!
//! - A node has changed, which is rare.
//! - Only node-local rules refused the pod, and a cheap check of the changed nodes shows that
//!   another attempt can succeed.
//!
//! In Kubernetes, the first back-off is one second, but it is cut short while no other pod waits.
//!
//! A nominated pod waits in this queue like any other pod. [`crate::cluster::Cluster`] reserves the
//! room for it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_util::clock::after;

use crate::changes::ClusterChangeKinds;
use crate::cluster::PodInfo;

/// The delay before a pod is scheduled again after its first failure. Examples of failures are a
/// failed binding, a failed eviction of a victim, and the loss of the room that a preemption had
/// reserved for the pod.
const FIRST_FAILURE_BACKOFF: Duration = Duration::from_millis(200);
/// The back-off after the first attempt in which no node fits a pod.
const FIRST_REFUSAL_BACKOFF: Duration = Duration::from_millis(100);
/// The longest back-off, both after a failed binding and after an attempt in which no node fits.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// The time after which an unschedulable pod is tried again, even if nothing has changed.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// A pod's position in the queue. Pods with a higher priority come first, and pods with the same
/// priority are sorted by their arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    /// The pod's priority. It is reversed so that the highest priority is the smallest key.
    priority: Reverse<i32>,
    /// The sequence number of the pod's arrival in the queue.
    arrival: u64,
}

/// The pods that wait for a node from this scheduler.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// All pods in the queue, by UID. The other collections are indexes that contain only UIDs.
    pods: HashMap<String, QueuedPod>,
    /// The UIDs of the active pods, in the order in which the pods will be scheduled.
    active: BTreeMap<SortKey, String>,
    /// The UIDs of the pods that fit on no node and wait for a change in the cluster.
    unschedulable: BTreeMap<SortKey, String>,
    /// The UIDs of the pods that are unschedulable or in back-off, sorted by the time at which each
    /// pod becomes active if nothing changes before then.
    timers: BTreeSet<(Instant, String)>,
    /// The number of times that a pod has arrived in the queue. This counter makes each
    /// [`SortKey`] unique.
    arrivals: u64,
}

/// A pod in the queue, with the history of the attempts to schedule it.
#[derive(Debug)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    sort_key: SortKey,
    state: QueuedPodState,
    /// The number of failed attempts to place the pod. An attempt fails if the pod or its claims
    /// cannot be bound, if an eviction fails, or if the pod loses the room that a preemption had
    /// reserved for it.
    failures: u32,
    /// The number of attempts in which no node fitted the pod.
    refusals: u32,
    /// The last reported reason why the pod has no node. It is stored so that the same message is
    /// not reported twice in a row.
    last_message: Option<String>,
    /// Whether the pod's status already shows that the pod is unschedulable.
    was_reported: bool,
}

/// The state of a pod in the scheduling queue.
#[derive(Debug, Clone, Copy, PartialEq)]
enum QueuedPodState {
    /// The pod is ready for its next scheduling attempt.
    Active,
    /// The scheduler is working on the pod. This state lasts until the scheduling attempt fails, or
    /// until the watch shows that the pod is bound. Meanwhile, the pod is in none of the queue's
    /// collections `active`, `unschedulable` and `timers`.
    InFlight,
    /// No node fits the pod, so the pod waits for a change in the cluster.
    Unschedulable {
        /// The time at which the scheduler may try the pod again, even if nothing in the cluster
        /// has changed.
        due: Instant,
        /// The end of the pod's back-off. The scheduler usually does not retry the pod before this
        /// time, even if a change in the cluster may make the pod fit.
        backoff_until: Instant,
        /// The changes in the cluster that may make the pod schedulable.
        hint: QueueingHint,
    },
    /// The pod becomes active at the given time. Changes in the cluster do not shorten the wait.
    Backoff(Instant),
}

/// Tells the queue which changes in the cluster may make an unschedulable pod schedulable.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct QueueingHint {
    /// The kinds of changes after which the pod should be tried again.
    pub(crate) changes: ClusterChangeKinds,
    /// Whether only node-local rules refused the pod. If so, a check of the changed nodes is enough
    /// to find out whether the pod may fit now.
    pub(crate) is_node_local: bool,
}

/// Distinguishes the first report that a pod is unschedulable from the later reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReportKind {
    /// The first report that the pod is unschedulable. It sets the condition's transition time.
    First,
    /// The pod was already reported as unschedulable before. Only the message in its condition
    /// `PodScheduled` changes.
    Again,
}

impl Queue {
    /// Adds a new pod to the queue, or replaces the queue's copy of a known pod. A new or changed
    /// pod is ready to be scheduled at once. However, a pod in back-off still waits for its delay.
    pub(crate) fn upsert(&mut self, pod: Arc<PodInfo>) {
        let Some(queued) = self.pods.get(&pod.uid) else {
            self.add_new_pod(pod);
            return;
        };
        if queued.pod == pod {
            return;
        }

        // The pod has been updated, and may now fit on a node. So make it ready to be scheduled,
        // unless it is in back-off.
        let new_state = match queued.state {
            QueuedPodState::Backoff(due) => QueuedPodState::Backoff(due),
            _ => QueuedPodState::Active,
        };

        // Take the pod out of all indexes while its sort key changes.
        let uid = pod.uid.clone();
        self.set_state(&uid, QueuedPodState::InFlight);
        let Some(queued) = self.pods.get_mut(&uid) else { return };
        queued.sort_key.priority = Reverse(pod.priority);
        queued.pod = pod;
        self.set_state(&uid, new_state);
    }

    /// Adds a pod that is not in the queue yet, behind the active pods of the same priority.
    fn add_new_pod(&mut self, pod: Arc<PodInfo>) {
        self.arrivals += 1;
        let sort_key = SortKey { priority: Reverse(pod.priority), arrival: self.arrivals };

        let uid = pod.uid.clone();
        self.active.insert(sort_key, uid.clone());
        let queued = QueuedPod {
            pod,
            sort_key,
            state: QueuedPodState::Active,
            failures: 0,
            refusals: 0,
            last_message: None,
            was_reported: false,
        };
        self.pods.insert(uid, queued);
    }

    /// Records that the pod's status already shows that the pod is unschedulable.
    pub(crate) fn mark_reported(&mut self, uid: &str) {
        if let Some(queued) = self.pods.get_mut(uid) {
            queued.was_reported = true;
        }
    }

    /// Stores the newest version of a pod that the scheduler is currently scheduling or binding.
    /// The pod's state in the queue does not change. If the binding fails, the scheduler uses this
    /// version for its next try.
    pub(crate) fn update_in_flight_pod(&mut self, pod: Arc<PodInfo>) {
        if let Some(queued) = self.pods.get_mut(&pod.uid) {
            queued.pod = pod;
        }
    }

    /// Forgets that the pod was reported as unschedulable. Call this if writing the pod's status
    /// failed. If the pod is still unschedulable at the next try, the scheduler then writes the
    /// status again.
    pub(crate) fn forget_report(&mut self, uid: &str) {
        if let Some(queued) = self.pods.get_mut(uid) {
            queued.last_message = None;
            queued.was_reported = false;
        }
    }

    /// Removes a pod that no longer needs a node, for example because the pod is bound or deleted.
    pub(crate) fn remove(&mut self, uid: &str) {
        // Setting the state `InFlight` removes the pod from the collections `active`,
        // `unschedulable` and `timers`.
        self.set_state(uid, QueuedPodState::InFlight);
        self.pods.remove(uid);
    }

    /// Returns `true` if at least one pod is ready for a scheduling attempt.
    pub(crate) fn has_active_pods(&self) -> bool {
        !self.active.is_empty()
    }

    /// Returns the first pod that is ready to be scheduled. The queue still keeps the pod, and
    /// marks it as being scheduled (`InFlight`).
    pub(crate) fn pop(&mut self) -> Option<Arc<PodInfo>> {
        let (_, uid) = self.active.pop_first()?;
        let queued = self.pods.get_mut(&uid)?;
        queued.state = QueuedPodState::InFlight;
        Some(queued.pod.clone())
    }

    /// Records that no node fits the pod. The pod then waits for a change that matches `hint`.
    pub(crate) fn mark_unschedulable(&mut self, uid: &str, hint: QueueingHint, now: Instant) {
        let Some(queued) = self.pods.get_mut(uid) else { return };

        let backoff = exponential_backoff(FIRST_REFUSAL_BACKOFF, queued.refusals);
        queued.refusals = queued.refusals.saturating_add(1);

        let backoff_until = after(now, backoff);
        let due = after(now, RETRY_AFTER);
        self.set_state(uid, QueuedPodState::Unschedulable { due, backoff_until, hint });
    }

    /// Finds the unschedulable pods that may fit after these `changes` in the cluster. Each such
    /// pod becomes ready to be scheduled again, either at once or after its back-off.
    ///
    /// `may_fit` returns `true` if a pod may now run on one of the changed nodes.
    pub(crate) fn requeue_after_changes(
        &mut self,
        changes: ClusterChangeKinds,
        now: Instant,
        may_fit: impl Fn(&PodInfo) -> bool,
    ) {
        // Collect the new states first, because `set_state` changes the index that this loop reads.
        let mut new_states = Vec::new();
        for uid in self.unschedulable.values() {
            if let Some(state) = self.state_after_changes(uid, changes, now, &may_fit) {
                new_states.push((uid.clone(), state));
            }
        }

        for (uid, state) in new_states {
            self.set_state(&uid, state);
        }
    }

    /// Decides which state an unschedulable pod gets after `changes` in the cluster. Returns `None`
    /// if the pod keeps its current state.
    fn state_after_changes(
        &self,
        uid: &str,
        changes: ClusterChangeKinds,
        now: Instant,
        may_fit: impl Fn(&PodInfo) -> bool,
    ) -> Option<QueuedPodState> {
        let queued = self.pods.get(uid)?;
        let QueuedPodState::Unschedulable { due, backoff_until, hint } = queued.state else {
            return None;
        };

        // The pod keeps waiting if this kind of change cannot remove any of the reasons why the pod
        // is unschedulable.
        if !hint.changes.intersects(changes) {
            return None;
        }

        // The pod remains unschedulable if it fits on none of the changed nodes, and no other nodes
        // need to be checked.
        if hint.is_node_local && !may_fit(&queued.pod) {
            // After the change, a shortage of resources may be the only reason why the pod does not
            // fit on a node. An example is a full node that has just lost a taint. So from now on,
            // also retry the pod when another pod is deleted.
            let wider_hint =
                QueueingHint { changes: hint.changes | ClusterChangeKinds::POD_GONE, ..hint };
            if wider_hint == hint {
                return None;
            }
            return Some(QueuedPodState::Unschedulable { due, backoff_until, hint: wider_hint });
        }

        // The pod will be scheduled again. It skips its back-off if `may_fit` has found a node
        // where it may fit. It also skips the back-off if a Node object has changed, which is rare.
        let skips_backoff = hint.is_node_local || changes.intersects(ClusterChangeKinds::NODE);
        if skips_backoff || backoff_until <= now {
            Some(QueuedPodState::Active)
        } else {
            Some(QueuedPodState::Backoff(backoff_until))
        }
    }

    /// Puts a pod into back-off after a failure. For example, the pod's binding failed, its claims
    /// could not be bound, or its nomination was lost. The delay doubles with each failure.
    pub(crate) fn back_off(&mut self, pod: Arc<PodInfo>, now: Instant) {
        let uid = pod.uid.clone();
        if !self.pods.contains_key(&uid) {
            self.upsert(pod);
        }
        let Some(queued) = self.pods.get_mut(&uid) else { return };

        let backoff = exponential_backoff(FIRST_FAILURE_BACKOFF, queued.failures);
        queued.failures = queued.failures.saturating_add(1);
        self.set_state(&uid, QueuedPodState::Backoff(after(now, backoff)));
    }

    /// Activates the pods whose timers have expired. Returns the time at which the next timer
    /// expires, or `None` if no timer is left.
    pub(crate) fn activate_due_pods(&mut self, now: Instant) -> Option<Instant> {
        while let Some((due, uid)) = self.timers.first().cloned() {
            if due > now {
                return Some(due);
            }
            self.set_state(&uid, QueuedPodState::Active);
        }
        None
    }

    /// Remembers `message`, which explains why the pod is unschedulable. The result tells the
    /// caller how to report the message:
    ///
    /// - `Some(First)`: the pod is reported as unschedulable for the first time.
    /// - `Some(Again)`: the pod was reported as unschedulable before.
    /// - `None`: do not report it, because the message has not changed or the pod is not in the
    ///   queue.
    pub(crate) fn record_unschedulable_message(
        &mut self,
        uid: &str,
        message: &str,
    ) -> Option<ReportKind> {
        let queued = self.pods.get_mut(uid)?;
        if queued.last_message.as_deref() == Some(message) {
            return None;
        }

        let kind = if queued.was_reported { ReportKind::Again } else { ReportKind::First };
        queued.last_message = Some(message.to_owned());
        queued.was_reported = true;
        Some(kind)
    }

    /// Returns the number of pods that are active, in back-off and unschedulable. Each number comes
    /// with the name that Kubernetes' metrics use for this part of the queue.
    pub(crate) fn pod_counts_by_state(&self) -> [(&'static str, usize); 3] {
        let unschedulable = self.unschedulable.len();
        let backoff = self.timers.len().saturating_sub(unschedulable);
        [("active", self.active.len()), ("backoff", backoff), ("unschedulable", unschedulable)]
    }

    /// Returns the pod with this UID, if the pod is in the queue in any state.
    pub(crate) fn get(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid).map(|queued| &queued.pod)
    }

    /// Returns `true` if the pod with this UID is in the queue in any state.
    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.get(uid).is_some()
    }

    /// Returns the last reported message about why the pod with this UID has no node.
    pub(crate) fn last_reported_message(&self, uid: &str) -> Option<&str> {
        self.pods.get(uid)?.last_message.as_deref()
    }

    /// Ends the wait of the pod with this UID, so that the pod is ready to be scheduled at once.
    /// Does nothing if the scheduler is already working on the pod.
    pub(crate) fn make_pod_ready_for_scheduling(&mut self, uid: &str) {
        if self.pods.get(uid).is_some_and(|queued| queued.state != QueuedPodState::InFlight) {
            self.set_state(uid, QueuedPodState::Active);
        }
    }

    /// Changes a pod's state in the queue, and updates the collections `active`, `unschedulable`
    /// and `timers` to match the new state.
    fn set_state(&mut self, uid: &str, new_state: QueuedPodState) {
        let Some(queued) = self.pods.get_mut(uid) else { return };

        // Remove the pod from the indexes of its old state.
        match queued.state {
            QueuedPodState::Active => {
                self.active.remove(&queued.sort_key);
            }
            QueuedPodState::Unschedulable { due, .. } => {
                self.unschedulable.remove(&queued.sort_key);
                self.timers.remove(&(due, uid.to_owned()));
            }
            QueuedPodState::Backoff(due) => {
                self.timers.remove(&(due, uid.to_owned()));
            }
            QueuedPodState::InFlight => {}
        }

        // Store the new state, and add the pod to `active`, `unschedulable` or `timers`, as that
        // state requires.
        queued.state = new_state;
        match new_state {
            QueuedPodState::Active => {
                // Put a pod that was unschedulable behind all other pods of the same priority.
                // Otherwise, a pod that never fits would be tried first again and again, and would
                // delay the other pods.
                if queued.refusals > 0 {
                    self.arrivals += 1;
                    queued.sort_key.arrival = self.arrivals;
                }
                self.active.insert(queued.sort_key, uid.to_owned());
            }
            QueuedPodState::Unschedulable { due, .. } => {
                self.unschedulable.insert(queued.sort_key, uid.to_owned());
                self.timers.insert((due, uid.to_owned()));
            }
            QueuedPodState::Backoff(due) => {
                self.timers.insert((due, uid.to_owned()));
            }
            QueuedPodState::InFlight => {}
        }
    }
}

/// Returns `first_backoff`, doubled once for each earlier attempt, but at most [`MAX_BACKOFF`].
fn exponential_backoff(first_backoff: Duration, earlier_attempts: u32) -> Duration {
    // Limit the exponent so that the shift cannot overflow.
    let factor = 1 << earlier_attempts.min(10);
    first_backoff.saturating_mul(factor).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::pod;

    fn pod_with_priority(name: &str, priority: i32) -> Arc<PodInfo> {
        Arc::new(PodInfo { priority, ..pod(name, json!({})) })
    }

    /// Takes all active pods from the queue, and marks them as unschedulable. Returns the names of
    /// the pods in the order in which they were taken.
    fn refuse_all_active_pods(
        queue: &mut Queue,
        changes: ClusterChangeKinds,
        now: Instant,
    ) -> Vec<String> {
        let taken: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        let hint = QueueingHint { changes, is_node_local: false };
        taken.iter().for_each(|pod| queue.mark_unschedulable(&pod.uid, hint, now));
        taken.iter().map(|pod| pod.name.clone()).collect()
    }

    #[test]
    fn priority_then_arrival() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for (name, priority) in [("a", 0), ("b", 0), ("urgent", 10)] {
            queue.upsert(pod_with_priority(name, priority));
        }
        assert_eq!(
            refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now),
            ["urgent", "a", "b"]
        );
        assert!(queue.pop().is_none());
        queue.requeue_after_changes(ClusterChangeKinds::NODE, now, |_| true);
        queue.remove("a");
        assert_eq!(
            refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now),
            ["urgent", "b"]
        );
    }

    #[test]
    fn an_unchanged_pod_stays_unschedulable() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(pod_with_priority("a", 0));
        refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now);
        queue.upsert(pod_with_priority("a", 0));
        assert!(queue.pop().is_none());
        queue.upsert(pod_with_priority("a", 5));
        assert_eq!(refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now), ["a"]);
    }

    #[test]
    fn changes_do_not_affect_a_pod_during_its_binding() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(pod_with_priority("a", 0));
        let taken = queue.pop().unwrap();
        queue.requeue_after_changes(ClusterChangeKinds::ALL, now, |_| true);
        assert!(queue.pop().is_none());
        queue.back_off(taken, now);
        assert_eq!(queue.activate_due_pods(now), Some(now + FIRST_FAILURE_BACKOFF));
    }

    #[test]
    fn only_helpful_changes_make_a_pod_ready() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(pod_with_priority("a", 0));
        refuse_all_active_pods(&mut queue, ClusterChangeKinds::POD_GONE, now);
        let later = now + MAX_BACKOFF;
        queue.requeue_after_changes(
            ClusterChangeKinds::POD_PLACED | ClusterChangeKinds::STORAGE,
            later,
            |_| true,
        );
        assert!(queue.pop().is_none());
        queue.requeue_after_changes(ClusterChangeKinds::POD_GONE, later, |_| true);
        assert_eq!(refuse_all_active_pods(&mut queue, ClusterChangeKinds::POD_GONE, later), ["a"]);
    }

    #[test]
    fn a_pod_refused_by_nodes_alone_waits_for_one_that_fits() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(pod_with_priority("a", 0));
        let pod = queue.pop().unwrap();
        let hint = QueueingHint { changes: ClusterChangeKinds::POD_GONE, is_node_local: true };
        queue.mark_unschedulable(&pod.uid, hint, now);
        queue.requeue_after_changes(ClusterChangeKinds::POD_GONE, now, |_| false);
        assert!(queue.pop().is_none());
        queue.requeue_after_changes(ClusterChangeKinds::POD_GONE, now, |pod| pod.name == "a");
        assert!(queue.pop().is_some(), "the pod must become active without a back-off");
    }

    #[test]
    fn pods_that_are_tried_again_queue_behind_new_ones() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(pod_with_priority("old", 0));
        refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now);
        queue.upsert(pod_with_priority("new", 0));
        queue.requeue_after_changes(ClusterChangeKinds::NODE, now, |_| true);
        assert_eq!(
            refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now),
            ["new", "old"]
        );
    }

    #[test]
    fn the_back_off_grows_with_each_refusal() {
        let mut queue = Queue::default();
        let mut now = Instant::now();
        queue.upsert(pod_with_priority("a", 0));
        let mut backoffs_ms = Vec::new();
        for _ in 0..9 {
            assert_eq!(refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now), ["a"]);
            queue.requeue_after_changes(ClusterChangeKinds::POD_GONE, now, |_| true);
            assert!(queue.pop().is_none(), "the pod must be in back-off");
            let due = queue.activate_due_pods(now).unwrap();
            backoffs_ms.push((due - now).as_millis());
            now = due;
            queue.activate_due_pods(now);
        }
        assert_eq!(backoffs_ms, [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now);
        queue.requeue_after_changes(ClusterChangeKinds::NODE, now, |_| true);
        assert_eq!(
            refuse_all_active_pods(&mut queue, ClusterChangeKinds::ALL, now),
            ["a"],
            "a change to a node must activate the pod without a back-off"
        );
    }

    #[test]
    fn an_unschedulable_pod_is_retried_after_minutes() {
        let mut queue = Queue::default();
        let now = Instant::now();
        assert_eq!(queue.activate_due_pods(now), None, "an empty queue must have no timer");
        queue.upsert(pod_with_priority("a", 0));
        refuse_all_active_pods(&mut queue, ClusterChangeKinds::NODE, now);
        assert_eq!(queue.activate_due_pods(now), Some(now + RETRY_AFTER));
        assert_eq!(queue.activate_due_pods(now + RETRY_AFTER), None);
        assert_eq!(refuse_all_active_pods(&mut queue, ClusterChangeKinds::NODE, now), ["a"]);
    }

    #[test]
    fn the_delay_grows_with_each_failed_binding() {
        let mut queue = Queue::default();
        let start = Instant::now();
        queue.back_off(pod_with_priority("a", 0), start);
        queue.requeue_after_changes(ClusterChangeKinds::ALL, start, |_| true);
        assert!(queue.pop().is_none(), "changes in the cluster must not shorten the back-off");
        assert_eq!(queue.activate_due_pods(start), Some(start + FIRST_FAILURE_BACKOFF));
        assert_eq!(queue.activate_due_pods(start + FIRST_FAILURE_BACKOFF), None);
        assert!(queue.pop().is_some());
        queue.back_off(pod_with_priority("a", 0), start);
        assert_eq!(queue.activate_due_pods(start), Some(start + 2 * FIRST_FAILURE_BACKOFF));
    }

    #[test]
    fn a_refusal_is_reported_once() {
        let mut queue = Queue::default();
        queue.upsert(pod_with_priority("a", 0));
        assert_eq!(queue.record_unschedulable_message("a", "no room"), Some(ReportKind::First));
        assert_eq!(queue.record_unschedulable_message("a", "no room"), None);
        assert_eq!(
            queue.record_unschedulable_message("a", "no room on 2"),
            Some(ReportKind::Again)
        );
        assert_eq!(queue.record_unschedulable_message("gone", "no room"), None);
        // The status of pod "b" shows that an earlier scheduler has already reported the pod as
        // unschedulable.
        queue.upsert(pod_with_priority("b", 0));
        queue.mark_reported("b");
        assert_eq!(queue.record_unschedulable_message("b", "no room"), Some(ReportKind::Again));
    }
}
