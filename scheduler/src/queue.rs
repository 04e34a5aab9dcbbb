//! Scheduling queue: pods that wait for a node, in upstream's three queues.
//!
//! | state | the pod | leaves the state |
//! |---|---|---|
//! | active | waits for its turn, by priority and then by arrival | when it is popped |
//! | in flight | is being scheduled, or is assumed | when that fails, or its binding is seen |
//! | unschedulable | fits no node | after a change that could help ([`QueueingHint`]), its own change, or [`RETRY_AFTER`] |
//! | back-off | waits for a delay that doubles with each attempt | when the delay ends |
//!
//! Invariants:
//!
//! - Each pod has one [`State`], which alone decides the indexes that list it. Its sort key changes
//!   only while no index lists it.
//! - A pod stays in the queue until the watch shows that it needs no node from this scheduler. So
//!   its attempts are still counted when a binding fails.
//! - Every unschedulable or backing-off pod has a timer. A lost event therefore delays a pod by at
//!   most [`RETRY_AFTER`]. An empty queue has no timer.
//! - A pod that was unschedulable queues behind the active pods of its priority, so pods that fit
//!   nowhere do not starve the others.
//! - The queue reads no clock and does no I/O. Callers pass the time.
//!
//! A change that could help usually sends a pod to the back-off first: in a cluster with many
//! short-lived pods, every change would otherwise retry all unschedulable pods. There are two
//! exceptions. A change of nodes is rare, and activates the pod at once. And if only node-local
//! rules refused the pod, the changed nodes show cheaply whether another attempt can succeed.
//! Upstream's first back-off is a second, which it cuts short while no other pod waits.
//!
//! A nominated pod waits here like any other. [`crate::cluster::Cluster`] keeps its room.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_clock::after;

use crate::changes::Changes;
use crate::cluster::PodInfo;

/// First delay after a failed binding.
const FIRST_DELAY: Duration = Duration::from_millis(200);
/// First back-off after a refusal.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum delay and back-off.
const LONGEST_DELAY: Duration = Duration::from_secs(10);
/// Time after which an unschedulable pod is tried again without any change.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// Higher priority first, then in order of arrival.
type Order = (Reverse<i32>, u64);

#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// All pods by uid. The other collections are indexes, and hold uids.
    pods: HashMap<String, QueuedPod>,
    active: BTreeMap<Order, String>,
    unschedulable: BTreeMap<Order, String>,
    /// The unschedulable and backing-off pods, by the time at which they become active.
    timers: BTreeSet<(Instant, String)>,
    /// The number of arrivals so far, which makes each [`Order`] unique.
    arrivals: u64,
}

#[derive(Debug)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    order: Order,
    state: State,
    /// Failed bindings and nominations.
    failures: u32,
    /// Attempts in which no node fitted.
    refusals: u32,
    /// Last reported refusal, so that it is reported once.
    last_message: Option<String>,
    /// Whether its status already shows that it has no node.
    was_reported: bool,
}

/// State of a pod in the queue.
#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Active,
    /// Taken by the scheduler, until the attempt fails or the watch shows the binding. No index
    /// lists it.
    InFlight,
    /// No node fits. It becomes active at `due`, or after a change that matches `hint`, but then
    /// usually not before `backoff_until`.
    Unschedulable {
        due: Instant,
        backoff_until: Instant,
        hint: QueueingHint,
    },
    /// It becomes active at that time. Changes in the cluster do not shorten the wait.
    Backoff(Instant),
}

/// Changes that may make an unschedulable pod schedulable.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct QueueingHint {
    pub(crate) changes: Changes,
    /// Whether each node alone refused the pod, so that a changed node alone shows
    /// if the pod now fits.
    pub(crate) is_local: bool,
}

/// Kind of report of a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    /// The first report for the pod.
    First,
    /// A later report, which changes only the message.
    Again,
}

impl Queue {
    /// Adds a pod as active. A known pod that has changed is replaced, and becomes active unless
    /// it backs off.
    pub(crate) fn upsert(&mut self, pod: Arc<PodInfo>) {
        let Some(queued) = self.pods.get_mut(&pod.uid) else {
            self.arrivals += 1;
            let uid = pod.uid.clone();
            let order = (Reverse(pod.priority), self.arrivals);
            self.active.insert(order, uid.clone());
            let queued = QueuedPod {
                pod,
                order,
                state: State::Active,
                failures: 0,
                refusals: 0,
                last_message: None,
                was_reported: false,
            };
            self.pods.insert(uid, queued);
            return;
        };
        if queued.pod == pod {
            return;
        }
        let uid = pod.uid.clone();
        let state = match queued.state {
            State::Backoff(due) => State::Backoff(due),
            _ => State::Active,
        };
        // Take the pod out of its index while its sort key changes.
        self.set_state(&uid, State::InFlight);
        let Some(queued) = self.pods.get_mut(&uid) else { return };
        queued.order.0 = Reverse(pod.priority);
        queued.pod = pod;
        self.set_state(&uid, state);
    }

    /// Notes that the pod's status already shows that it has no node.
    pub(crate) fn mark_reported(&mut self, uid: &str) {
        if let Some(queued) = self.pods.get_mut(uid) {
            queued.was_reported = true;
        }
    }

    /// Replaces a pod that is in flight, in case it needs another attempt.
    pub(crate) fn refresh(&mut self, pod: Arc<PodInfo>) {
        if let Some(queued) = self.pods.get_mut(&pod.uid) {
            queued.pod = pod;
        }
    }

    /// Notes that a report was not written, so that the next attempt repeats it.
    pub(crate) fn forget_report(&mut self, uid: &str) {
        if let Some(queued) = self.pods.get_mut(uid) {
            (queued.last_message, queued.was_reported) = (None, false);
        }
    }

    /// Removes a pod that has a node or is deleted.
    pub(crate) fn remove(&mut self, uid: &str) {
        self.set_state(uid, State::InFlight);
        self.pods.remove(uid);
    }

    pub(crate) fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Takes the first active pod, which is in flight from now on.
    pub(crate) fn pop(&mut self) -> Option<Arc<PodInfo>> {
        let (_, uid) = self.active.pop_first()?;
        let queued = self.pods.get_mut(&uid)?;
        queued.state = State::InFlight;
        Some(queued.pod.clone())
    }

    /// Notes that no node fits the pod. It waits for a change that matches `hint`.
    pub(crate) fn mark_unschedulable(&mut self, uid: &str, hint: QueueingHint, now: Instant) {
        let Some(queued) = self.pods.get_mut(uid) else { return };
        let backoff_until = after(now, doubled(FIRST_BACKOFF, queued.refusals));
        queued.refusals = queued.refusals.saturating_add(1);
        let due = after(now, RETRY_AFTER);
        self.set_state(uid, State::Unschedulable { due, backoff_until, hint });
    }

    /// Moves the unschedulable pods that these changes may help to the active or the back-off
    /// queue. `fits` tells whether a pod may now run on one of the changed nodes.
    pub(crate) fn wake(&mut self, changes: Changes, now: Instant, fits: impl Fn(&PodInfo) -> bool) {
        let state = |uid: &String| {
            let queued = self.pods.get(uid)?;
            let State::Unschedulable { due, backoff_until, hint } = queued.state else {
                return None;
            };
            // Skip the pod if this kind of change cannot resolve its refusals.
            if !hint.changes.intersects(changes) {
                return None;
            }
            // Skip it if the changed nodes still refuse it.
            if hint.is_local && !fits(&queued.pod) {
                // A node that is new, or has lost a taint, may lack nothing but room.
                let widened = QueueingHint { changes: hint.changes | Changes::POD_GONE, ..hint };
                let state = State::Unschedulable { due, backoff_until, hint: widened };
                return (widened != hint).then_some(state);
            }
            // Otherwise it gets another attempt, now or after its back-off.
            let at_once =
                hint.is_local || backoff_until <= now || changes.intersects(Changes::NODE);
            Some(if at_once { State::Active } else { State::Backoff(backoff_until) })
        };
        let woken: Vec<(String, State)> = (self.unschedulable.values())
            .filter_map(|uid| Some((uid.clone(), state(uid)?)))
            .collect();
        for (uid, state) in woken {
            self.set_state(&uid, state);
        }
    }

    /// Delays a pod whose binding or nomination failed, twice as long each time.
    pub(crate) fn back_off(&mut self, pod: Arc<PodInfo>, now: Instant) {
        let uid = pod.uid.clone();
        if !self.pods.contains_key(&uid) {
            self.upsert(pod);
        }
        let Some(queued) = self.pods.get_mut(&uid) else { return };
        let due = after(now, doubled(FIRST_DELAY, queued.failures));
        queued.failures = queued.failures.saturating_add(1);
        self.set_state(&uid, State::Backoff(due));
    }

    /// Activates the pods whose timers have expired, and returns the time of the next timer.
    pub(crate) fn flush(&mut self, now: Instant) -> Option<Instant> {
        while let Some((due, uid)) = self.timers.first().cloned() {
            if due > now {
                return Some(due);
            }
            self.set_state(&uid, State::Active);
        }
        None
    }

    /// Notes that `message` is reported for the pod; `None` if it is the same
    /// as the last one.
    pub(crate) fn report(&mut self, uid: &str, message: &str) -> Option<Report> {
        let queued = self.pods.get_mut(uid)?;
        if queued.last_message.as_deref() == Some(message) {
            return None;
        }
        queued.last_message = Some(message.to_owned());
        let before = std::mem::replace(&mut queued.was_reported, true);
        Some(if before { Report::Again } else { Report::First })
    }

    /// The number of pods in each of upstream's queues, with the queue's name.
    pub(crate) fn lengths(&self) -> [(&'static str, usize); 3] {
        let unschedulable = self.unschedulable.len();
        let backoff = self.timers.len().saturating_sub(unschedulable);
        [("active", self.active.len()), ("backoff", backoff), ("unschedulable", unschedulable)]
    }

    /// The pod with this uid, if it waits.
    pub(crate) fn get(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid).map(|queued| &queued.pod)
    }

    /// The refusal that was last reported for a pod.
    pub(crate) fn reported(&self, uid: &str) -> Option<&str> {
        self.pods.get(uid)?.last_message.as_deref()
    }

    /// Makes a pod active at once, unless it is in flight.
    pub(crate) fn activate(&mut self, uid: &str) {
        if self.pods.get(uid).is_some_and(|queued| queued.state != State::InFlight) {
            self.set_state(uid, State::Active);
        }
    }

    /// Changes the state of a pod, and keeps the indexes in step.
    fn set_state(&mut self, uid: &str, state: State) {
        let Some(queued) = self.pods.get_mut(uid) else { return };
        // Leave the indexes of the old state.
        match std::mem::replace(&mut queued.state, state) {
            State::Active => drop(self.active.remove(&queued.order)),
            State::Unschedulable { due, .. } => {
                self.unschedulable.remove(&queued.order);
                self.timers.remove(&(due, uid.to_owned()));
            }
            State::Backoff(due) => drop(self.timers.remove(&(due, uid.to_owned()))),
            State::InFlight => {}
        }
        // Enter those of the new one.
        match state {
            State::Active => {
                // A pod that was unschedulable counts as a new arrival.
                if queued.refusals > 0 {
                    self.arrivals += 1;
                    queued.order.1 = self.arrivals;
                }
                self.active.insert(queued.order, uid.to_owned());
            }
            State::Unschedulable { due, .. } => {
                self.unschedulable.insert(queued.order, uid.to_owned());
                self.timers.insert((due, uid.to_owned()));
            }
            State::Backoff(due) => drop(self.timers.insert((due, uid.to_owned()))),
            State::InFlight => {}
        }
    }
}

/// Doubles `first` for each earlier attempt, up to the maximum.
fn doubled(first: Duration, earlier: u32) -> Duration {
    first.saturating_mul(1 << earlier.min(10)).min(LONGEST_DELAY)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::pod;

    fn waiting(name: &str, priority: i32) -> Arc<PodInfo> {
        Arc::new(PodInfo { priority, ..pod(name, json!({})) })
    }

    /// Takes all active pods and marks them as unschedulable.
    fn refuse_all(queue: &mut Queue, changes: Changes, now: Instant) -> Vec<String> {
        let taken: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        let hint = QueueingHint { changes, is_local: false };
        taken.iter().for_each(|pod| queue.mark_unschedulable(&pod.uid, hint, now));
        taken.iter().map(|pod| pod.name.clone()).collect()
    }

    #[test]
    fn priority_then_arrival() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for (name, priority) in [("a", 0), ("b", 0), ("urgent", 10)] {
            queue.upsert(waiting(name, priority));
        }
        assert_eq!(refuse_all(&mut queue, Changes::ALL, now), ["urgent", "a", "b"]);
        assert!(queue.pop().is_none());
        queue.wake(Changes::NODE, now, |_| true);
        queue.remove("a");
        assert_eq!(refuse_all(&mut queue, Changes::ALL, now), ["urgent", "b"]);
    }

    #[test]
    fn an_unchanged_pod_stays_unschedulable() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(waiting("a", 0));
        refuse_all(&mut queue, Changes::ALL, now);
        queue.upsert(waiting("a", 0));
        assert!(queue.pop().is_none());
        queue.upsert(waiting("a", 5));
        assert_eq!(refuse_all(&mut queue, Changes::ALL, now), ["a"]);
    }

    #[test]
    fn changes_do_not_affect_a_pod_during_its_binding() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(waiting("a", 0));
        let taken = queue.pop().unwrap();
        queue.wake(Changes::ALL, now, |_| true);
        assert!(queue.pop().is_none());
        queue.back_off(taken, now);
        assert_eq!(queue.flush(now), Some(now + FIRST_DELAY));
    }

    #[test]
    fn only_helpful_changes_make_a_pod_ready() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(waiting("a", 0));
        refuse_all(&mut queue, Changes::POD_GONE, now);
        let later = now + LONGEST_DELAY;
        queue.wake(Changes::POD_PLACED | Changes::STORAGE, later, |_| true);
        assert!(queue.pop().is_none());
        queue.wake(Changes::POD_GONE, later, |_| true);
        assert_eq!(refuse_all(&mut queue, Changes::POD_GONE, later), ["a"]);
    }

    #[test]
    fn a_pod_refused_by_nodes_alone_waits_for_one_that_fits() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(waiting("a", 0));
        let pod = queue.pop().unwrap();
        let hint = QueueingHint { changes: Changes::POD_GONE, is_local: true };
        queue.mark_unschedulable(&pod.uid, hint, now);
        queue.wake(Changes::POD_GONE, now, |_| false);
        assert!(queue.pop().is_none());
        queue.wake(Changes::POD_GONE, now, |pod| pod.name == "a");
        assert!(queue.pop().is_some(), "it need not back off");
    }

    #[test]
    fn pods_that_are_tried_again_queue_behind_new_ones() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.upsert(waiting("old", 0));
        refuse_all(&mut queue, Changes::ALL, now);
        queue.upsert(waiting("new", 0));
        queue.wake(Changes::NODE, now, |_| true);
        assert_eq!(refuse_all(&mut queue, Changes::ALL, now), ["new", "old"]);
    }

    #[test]
    fn the_back_off_grows_with_each_refusal() {
        let mut queue = Queue::default();
        let mut now = Instant::now();
        queue.upsert(waiting("a", 0));
        let mut is_backing_off = Vec::new();
        for _ in 0..9 {
            assert_eq!(refuse_all(&mut queue, Changes::ALL, now), ["a"]);
            queue.wake(Changes::POD_GONE, now, |_| true);
            assert!(queue.pop().is_none(), "it backs off");
            let due = queue.flush(now).unwrap();
            is_backing_off.push((due - now).as_millis());
            now = due;
            queue.flush(now);
        }
        assert_eq!(is_backing_off, [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        refuse_all(&mut queue, Changes::ALL, now);
        queue.wake(Changes::NODE, now, |_| true);
        assert_eq!(
            refuse_all(&mut queue, Changes::ALL, now),
            ["a"],
            "a change of nodes ends the back-off"
        );
    }

    #[test]
    fn an_unschedulable_pod_is_retried_after_minutes() {
        let mut queue = Queue::default();
        let now = Instant::now();
        assert_eq!(queue.flush(now), None, "no timer without pods");
        queue.upsert(waiting("a", 0));
        refuse_all(&mut queue, Changes::NODE, now);
        assert_eq!(queue.flush(now), Some(now + RETRY_AFTER));
        assert_eq!(queue.flush(now + RETRY_AFTER), None);
        assert_eq!(refuse_all(&mut queue, Changes::NODE, now), ["a"]);
    }

    #[test]
    fn the_delay_grows_with_each_failed_binding() {
        let mut queue = Queue::default();
        let start = Instant::now();
        queue.back_off(waiting("a", 0), start);
        queue.wake(Changes::ALL, start, |_| true);
        assert!(queue.pop().is_none(), "changes do not end the delay");
        assert_eq!(queue.flush(start), Some(start + FIRST_DELAY));
        assert_eq!(queue.flush(start + FIRST_DELAY), None);
        assert!(queue.pop().is_some());
        queue.back_off(waiting("a", 0), start);
        assert_eq!(queue.flush(start), Some(start + 2 * FIRST_DELAY));
    }

    #[test]
    fn a_refusal_is_reported_once() {
        let mut queue = Queue::default();
        queue.upsert(waiting("a", 0));
        assert_eq!(queue.report("a", "no room"), Some(Report::First));
        assert_eq!(queue.report("a", "no room"), None);
        assert_eq!(queue.report("a", "no room on 2"), Some(Report::Again));
        assert_eq!(queue.report("gone", "no room"), None);
        // An earlier scheduler has reported it.
        queue.upsert(waiting("b", 0));
        queue.mark_reported("b");
        assert_eq!(queue.report("b", "no room"), Some(Report::Again));
    }
}
