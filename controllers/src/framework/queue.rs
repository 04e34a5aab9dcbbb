//! The work queue, which contains the keys of the objects that need a pass.
//!
//! Objects can change faster than a controller can reconcile them. One pass for each change would
//! waste work, and two passes for the same object at the same time would disturb each other.
//! Changes therefore only add the object's key to a queue, which follows two rules:
//!
//! - A key is in the queue at most once, so many changes lead to a single pass.
//! - The queue does not return a key while the key's pass is running. If the key is added during
//!   its pass, one more pass follows.
//!
//! A key can also be delayed, for three reasons:
//!
//! - The controller has requested a pass at a later time.
//! - The key's last pass has failed. This back-off doubles with each failure. A change of the
//!   object shortens the back-off, because the change may fix the error. But the key still waits
//!   for up to a second, because the failed pass may have caused the change itself.
//! - The key is added again and again without end, and has reached the rate limit in `pace`.
//!
//! The queue does not poll. It sleeps until a key is added or the next delayed key is due.
//!
//! Controllers compute many delays from the wall clock, for example for schedules, deadlines and
//! expiry times. If the wall clock jumps, these delays are wrong. Every delayed key then gets a
//! pass, which computes the delay again.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skiff_util::clock::WallTimer;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::framework::metrics::QueueMetrics;
use crate::framework::pace::ReconcileRateLimit;

/// The delay before the first retry, after a controller has failed to reconcile an object.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
/// The longest delay before a retry, if a controller keeps failing to reconcile an object.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// After a failed reconciliation, a change of the object may fix the error. Such a change therefore
/// shortens the delay before the retry to at most this time.
const MAX_BACKOFF_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// The longest time that the work queue postpones an object's reconciliation. If a controller asks
/// for a longer delay, the object is reconciled after this time anyway.
const MAX_DELAY: Duration = Duration::from_secs(24 * 3600);

/// A type that can identify the objects in a work queue, such as a namespace and a name.
pub(crate) trait QueueKey: Clone + Debug + Eq + Hash + Send + Sync + 'static {}

impl<K: Clone + Debug + Eq + Hash + Send + Sync + 'static> QueueKey for K {}

/// A controller's work queue. The controller's main loop takes the keys from this queue and
/// reconciles the objects that they identify. A clone refers to the same queue.
#[derive(Clone)]
pub(crate) struct Queue<K> {
    state: Arc<Mutex<QueueState<K>>>,
    /// Wakes the task that waits in [`Self::next`] when a key has been added.
    key_added: Arc<Notify>,
}

/// The keys of a work queue. A key moves from `delayed` (if it has a delay) to `ready`, and then
/// to `running`.
struct QueueState<K> {
    /// The objects that can be reconciled now, in the order in which they were added.
    ready: VecDeque<ReadyQueueItem<K>>,
    /// The objects that wait to be reconciled. These are all objects in `ready`, and the objects
    /// that were added again while they were being reconciled.
    needs_pass: HashSet<K>,
    /// The objects that the controller is reconciling at this moment.
    running: HashSet<K>,
    /// The objects that must be reconciled at a later time.
    delayed: DelayedKeys<K>,

    /// The retry back-off of each object whose last reconciliation has failed.
    backoffs: HashMap<K, FailureBackoff>,
    /// The rate limit of each object that was reconciled recently.
    rate_limits: RateLimits<K>,

    /// A timer that detects jumps of the wall clock. After a jump, the scheduled times of the
    /// objects in `delayed` may be wrong.
    wall_timer: WallTimer,
    /// The queue's Prometheus metrics. `None` until the controller's main loop has started.
    metrics: Option<QueueMetrics>,
}

/// An item of the work queue whose object can be reconciled now, without any further delay.
struct ReadyQueueItem<K> {
    key: K,
    /// Since this time, the object has been ready to be reconciled, and has only been waiting for
    /// its turn.
    ready_since: Instant,
}

/// The retry state of an object that the controller keeps failing to reconcile.
struct FailureBackoff {
    /// The number of times in a row that the object's reconciliation has failed.
    failures: u32,
    /// The reconciliation is not retried before this time, even if the object changes earlier.
    earliest_retry: Instant,
}

impl<K: QueueKey> Queue<K> {
    /// Creates an empty work queue.
    pub(crate) fn new() -> Self {
        let state = QueueState {
            ready: VecDeque::new(),
            needs_pass: HashSet::new(),
            running: HashSet::new(),
            delayed: DelayedKeys::new(),
            backoffs: HashMap::new(),
            rate_limits: RateLimits { by_key: HashMap::new(), cleanup_threshold: 0 },
            wall_timer: WallTimer::start(),
            metrics: None,
        };
        Self { state: Arc::new(Mutex::new(state)), key_added: Arc::default() }
    }

    /// Makes the work queue update `metrics` from now on. The objects that are already waiting for
    /// their turn are added to the metrics too.
    pub(crate) fn attach_metrics(&self, metrics: QueueMetrics) {
        let mut state = self.state.lock();
        metrics.adds.inc_by(state.ready.len() as u64);
        metrics.depth.add(state.ready.len() as i64);
        state.metrics = Some(metrics);
    }

    /// Adds the object identified by `key` to the work queue, so that it is reconciled as soon as
    /// possible.
    pub(crate) fn add(&self, key: K) {
        self.state.lock().enqueue(key, Instant::now());
        self.key_added.notify_one();
    }

    /// Schedules the object `key` to be reconciled after `delay`, or after one day if `delay` is
    /// longer. If the object is already scheduled for an earlier time, that time remains.
    pub(crate) fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            self.add(key);
            return;
        }

        let delay = delay.min(MAX_DELAY);
        self.state.lock().enqueue_at(key, skiff_util::clock::after(Instant::now(), delay));
        // Wake the task that sleeps in `next`, because the new delay may end before that task would
        // wake up by itself.
        self.key_added.notify_one();
    }

    /// Waits until a key is ready, and returns the key. The key's pass counts as running until the
    /// caller calls [`Self::finish_reconcile`].
    ///
    /// This method is cancel-safe: no key is lost if the future is dropped.
    pub(crate) async fn next(&self) -> K {
        loop {
            // Look for an object that can be reconciled now. The block releases the lock before the
            // task sleeps.
            let (next_due_time, wall_timer) = {
                let mut state = self.state.lock();
                state.requeue_after_clock_jump(Instant::now());
                state.enqueue_due_keys(Instant::now());
                if let Some(key) = state.start_next_reconcile(Instant::now()) {
                    return key;
                }
                (state.delayed.next_due_time(), state.wall_timer)
            };

            // There is nothing to reconcile now. Sleep until an object is added, a delay ends, or
            // the wall clock jumps.
            tokio::select! {
                () = self.key_added.notified() => {}
                () = skiff_util::clock::sleep_until(next_due_time) => {}
                () = wall_timer.jumped() => {}
            }
        }
    }

    /// Records that the pass for `key` has ended, so that the queue may return the key again.
    pub(crate) fn finish_reconcile(&self, key: &K) {
        let mut state = self.state.lock();
        state.running.remove(key);

        // If the object was added to the queue while it was being reconciled, the controller may
        // have missed a change. So queue the object again.
        let needs_another_pass = state.needs_pass.remove(key);
        if needs_another_pass {
            state.enqueue(key.clone(), Instant::now());
            drop(state);
            self.key_added.notify_one();
        }
    }

    /// Returns whether the caller should log a warning, because the reconciliations of the object
    /// `key` have been rate limited for too long. The result is `true` only once while the object
    /// stays rate limited.
    pub(crate) fn should_warn_of_reconcile_loop(&self, key: &K) -> bool {
        let mut state = self.state.lock();
        match state.rate_limits.by_key.get_mut(key) {
            Some(rate_limit) => rate_limit.should_warn(Instant::now()),
            None => false,
        }
    }

    /// Forgets the earlier failures of the object `key`. Call this method after the object was
    /// reconciled successfully.
    pub(crate) fn reset_backoff(&self, key: &K) {
        self.state.lock().backoffs.remove(key);
    }

    /// Records that the key's pass has failed, and queues the key again after a back-off. Returns
    /// the length of the back-off.
    pub(crate) fn retry_with_backoff(&self, key: &K) -> Duration {
        let delay = self.state.lock().record_failure(key, Instant::now());
        self.add_after(key.clone(), delay);
        delay
    }
}

impl<K: QueueKey> QueueState<K> {
    /// Queues the key for a pass as soon as the queue's rules allow.
    fn enqueue(&mut self, key: K, now: Instant) {
        // Postpone the object if its back-off or its rate limit does not allow a reconciliation
        // now. If the object is being reconciled at this moment, this check takes place later, when
        // `finish_reconcile` queues the object again.
        let is_running = self.running.contains(&key);
        if let Some(earliest_pass) = self.earliest_allowed_reconcile_time(&key)
            && earliest_pass > now
            && !is_running
        {
            self.enqueue_at(key, earliest_pass);
            return;
        }

        // The object will be reconciled now, so cancel any reconciliation that was scheduled for
        // later.
        self.delayed.remove(&key);

        // Do not add the object to `ready` if it is already waiting. Also do not add it while it is
        // being reconciled; `finish_reconcile` adds it afterwards.
        let is_newly_added = self.needs_pass.insert(key.clone());
        if !is_newly_added || is_running {
            return;
        }

        self.ready.push_back(ReadyQueueItem { key, ready_since: now });
        if let Some(metrics) = &self.metrics {
            metrics.adds.inc();
            metrics.depth.inc();
        }
    }

    /// Schedules the object `key` to be reconciled at the time `due_at`, unless it will be
    /// reconciled earlier anyway.
    fn enqueue_at(&mut self, key: K, due_at: Instant) {
        if self.needs_pass.contains(&key) || self.delayed.is_due_by(&key, due_at) {
            return;
        }
        self.delayed.insert(key, due_at);
    }

    /// Returns the earliest time when the object `key` may be reconciled, according to both its
    /// back-off and its rate limit. Returns `None` if the object has neither a back-off nor a rate
    /// limit.
    fn earliest_allowed_reconcile_time(&self, key: &K) -> Option<Instant> {
        let after_backoff = self.backoffs.get(key).map(|backoff| backoff.earliest_retry);
        let after_rate_limit =
            self.rate_limits.by_key.get(key).map(ReconcileRateLimit::next_pass_at);
        // `None` is less than any `Some`, so `max` chooses the later of the times that exist.
        after_backoff.max(after_rate_limit)
    }

    /// Takes the oldest ready key and records that its pass is running. Returns `None` if no key
    /// is ready.
    fn start_next_reconcile(&mut self, now: Instant) -> Option<K> {
        let ReadyQueueItem { key, ready_since } = self.ready.pop_front()?;
        if let Some(metrics) = &self.metrics {
            metrics.depth.dec();
            metrics.queue_duration.observe(now.duration_since(ready_since).as_secs_f64());
        }

        self.needs_pass.remove(&key);
        self.running.insert(key.clone());
        self.rate_limits.count_reconcile(&key, now);
        Some(key)
    }

    /// Records that the reconciliation of the object `key` has failed, and returns the delay before
    /// the retry.
    fn record_failure(&mut self, key: &K, now: Instant) -> Duration {
        if let Some(metrics) = &self.metrics {
            metrics.retries.inc();
        }
        let no_failures = FailureBackoff { failures: 0, earliest_retry: now };
        let backoff = self.backoffs.entry(key.clone()).or_insert(no_failures);

        // Double the delay for each earlier failure. The limit on the exponent avoids an overflow.
        let factor = 1 << backoff.failures.min(20);
        let delay = INITIAL_BACKOFF.saturating_mul(factor).min(MAX_BACKOFF);
        backoff.failures = backoff.failures.saturating_add(1);

        // Normally the retry comes after `delay`. But a change of the failing object may fix the
        // error. After such a change, the retry may start as early as `earliest_retry`.
        backoff.earliest_retry = skiff_util::clock::after(now, delay.min(MAX_BACKOFF_AFTER_CHANGE));
        delay
    }

    /// If the wall clock has jumped, queues every object that is scheduled for later or is being
    /// reconciled now. The controller may have computed the delays of these objects from the wrong
    /// time, so it must compute them again.
    fn requeue_after_clock_jump(&mut self, now: Instant) {
        if self.wall_timer.jump().is_zero() {
            return;
        }
        self.wall_timer = WallTimer::start();

        let delayed_keys = self.delayed.by_due_time.values();
        let affected_keys: Vec<K> = delayed_keys.chain(&self.running).cloned().collect();
        for key in affected_keys {
            self.enqueue(key, now);
        }
    }

    /// Queues the delayed keys whose delay is over.
    fn enqueue_due_keys(&mut self, now: Instant) {
        while let Some(key) = self.delayed.pop_due_key(now) {
            self.enqueue(key, now);
        }
    }
}

impl<K> Drop for QueueState<K> {
    /// Subtracts the queue's ready keys from the metric `workqueue_depth`. A master that is no
    /// longer the leader then reports no waiting keys.
    fn drop(&mut self) {
        if let Some(metrics) = &self.metrics {
            metrics.depth.sub(self.ready.len() as i64);
        }
    }
}

/// The keys that need a pass at a later time. Both maps contain the same keys, so that a lookup is
/// fast both by key and by time.
struct DelayedKeys<K> {
    /// For each postponed object, the time at which it must be reconciled.
    by_key: HashMap<K, DueTime>,
    /// The postponed objects, sorted by the time at which they must be reconciled.
    by_due_time: BTreeMap<DueTime, K>,
    /// The last number that was used for `DueTime::sequence`. It grows each time that an object is
    /// postponed.
    last_sequence: u64,
}

/// The time at which a postponed object in the work queue must be reconciled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DueTime {
    instant: Instant,
    /// A unique number that distinguishes keys that are due at the same instant.
    sequence: u64,
}

impl<K: QueueKey> DelayedKeys<K> {
    fn new() -> Self {
        Self { by_key: HashMap::new(), by_due_time: BTreeMap::new(), last_sequence: 0 }
    }

    /// Schedules the object `key` to be reconciled at the time `due_at`. This replaces any other
    /// time that was scheduled for the object.
    fn insert(&mut self, key: K, due_at: Instant) {
        self.remove(&key);
        self.last_sequence += 1;
        let due_time = DueTime { instant: due_at, sequence: self.last_sequence };
        self.by_due_time.insert(due_time, key.clone());
        self.by_key.insert(key, due_time);
    }

    /// Cancels the later reconciliation of the object `key`, if one is scheduled.
    fn remove(&mut self, key: &K) {
        if let Some(due_time) = self.by_key.remove(key) {
            self.by_due_time.remove(&due_time);
        }
    }

    /// Returns whether the object `key` is already scheduled to be reconciled at `deadline` or
    /// earlier.
    fn is_due_by(&self, key: &K, deadline: Instant) -> bool {
        self.by_key.get(key).is_some_and(|due_time| due_time.instant <= deadline)
    }

    /// Returns the earliest time at which a postponed object must be reconciled, or `None` if no
    /// object is postponed.
    fn next_due_time(&self) -> Option<Instant> {
        let (due_time, _) = self.by_due_time.first_key_value()?;
        Some(due_time.instant)
    }

    /// Removes the postponed object with the earliest scheduled time, and returns its key. Returns
    /// `None` if there is no such object, or if its time has not come yet.
    fn pop_due_key(&mut self, now: Instant) -> Option<K> {
        let first = self.by_due_time.first_entry()?;
        if first.key().instant > now {
            return None;
        }
        let key = first.remove();
        self.by_key.remove(&key);
        Some(key)
    }
}

/// The rate limit of each object that the controller has reconciled recently.
struct RateLimits<K> {
    by_key: HashMap<K, ReconcileRateLimit>,
    /// When `by_key` reaches this size, the rate limits of objects that were not reconciled
    /// recently are removed.
    cleanup_threshold: usize,
}

impl<K: QueueKey> RateLimits<K> {
    /// Records in the rate limit of the object `key` that a reconciliation of the object begins
    /// now.
    fn count_reconcile(&mut self, key: &K, now: Instant) {
        // Remove the entries of idle keys, so that the map does not grow forever. This scans the
        // whole map, so the next cleanup waits until the map has doubled in size.
        if self.by_key.len() >= self.cleanup_threshold {
            self.by_key.retain(|_, rate_limit| !rate_limit.is_token_bucket_full(now));
            self.cleanup_threshold = (2 * self.by_key.len()).max(64);
        }

        let rate_limit =
            self.by_key.entry(key.clone()).or_insert_with(|| ReconcileRateLimit::new(now));
        rate_limit.record_reconcile(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the next ready key without waiting. Returns `None` if no key is ready.
    async fn take_ready_key(queue: &Queue<&'static str>) -> Option<&'static str> {
        tokio::time::timeout(Duration::ZERO, queue.next()).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn one_pass_per_key_at_a_time() {
        let queue = Queue::new();
        queue.add("a");
        queue.add("a");
        assert_eq!(take_ready_key(&queue).await, Some("a"));
        queue.add("a");
        assert_eq!(take_ready_key(&queue).await, None, "its pass still runs");
        queue.finish_reconcile(&"a");
        assert_eq!(take_ready_key(&queue).await, Some("a"));
        queue.finish_reconcile(&"a");
        assert_eq!(take_ready_key(&queue).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_earliest_request_wins() {
        let queue = Queue::new();
        let start = Instant::now();
        queue.add_after("a", Duration::from_secs(5));
        queue.add_after("a", Duration::from_secs(2));
        queue.add_after("a", Duration::from_secs(9));
        queue.add_after("b", Duration::from_secs(3));
        assert_eq!(queue.next().await, "a");
        assert_eq!(start.elapsed(), Duration::from_secs(2));
        assert_eq!(queue.next().await, "b");
        assert_eq!(start.elapsed(), Duration::from_secs(3));
        queue.finish_reconcile(&"a");
        queue.add_after("a", Duration::from_secs(10));
        queue.add("a");
        assert_eq!(take_ready_key(&queue).await, Some("a"));
        queue.finish_reconcile(&"a");
        tokio::time::advance(Duration::from_secs(20)).await;
        assert_eq!(
            take_ready_key(&queue).await,
            None,
            "the immediate request replaced the delayed one"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_key_backs_off_though_its_own_writes_queue_it() {
        let measure_delays = |added_while_running: bool| async move {
            let queue = Queue::new();
            queue.add("a");
            let mut delays_milli = Vec::new();
            for _ in 0..9 {
                let before = Instant::now();
                let key = queue.next().await;
                delays_milli.push(before.elapsed().as_millis());
                if added_while_running {
                    queue.add("a");
                }
                queue.retry_with_backoff(&key);
                queue.finish_reconcile(&key);
                queue.add("a");
            }
            queue.next().await;
            queue.reset_backoff(&"a");
            queue.finish_reconcile(&"a");
            queue.add("a");
            assert_eq!(
                take_ready_key(&queue).await,
                Some("a"),
                "a successful pass resets the back-off"
            );
            delays_milli
        };
        let expected = [0, 10, 20, 40, 80, 160, 320, 640, 1000];
        assert_eq!(measure_delays(false).await, expected);
        assert_eq!(measure_delays(true).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_shortens_a_long_back_off() {
        let queue = Queue::new();
        queue.add("a");
        for _ in 0..20 {
            let key = queue.next().await;
            queue.retry_with_backoff(&key);
            queue.finish_reconcile(&key);
        }
        assert_eq!(take_ready_key(&queue).await, None);
        tokio::time::advance(MAX_BACKOFF_AFTER_CHANGE).await;
        assert_eq!(take_ready_key(&queue).await, None, "nothing changed");
        queue.add("a");
        assert_eq!(
            take_ready_key(&queue).await,
            Some("a"),
            "the shortest back-off is over, so a change makes the key ready"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_delays_do_not_overflow() {
        let queue = Queue::new();
        queue.add_after("a", Duration::MAX);
        queue.add_after("b", Duration::from_secs(u64::try_from(i64::MAX).unwrap()));
        assert_eq!(take_ready_key(&queue).await, None);
        tokio::time::advance(Duration::from_secs(24 * 3600)).await;
        assert!(
            take_ready_key(&queue).await.is_some(),
            "a very long delay is shortened to one day"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn endless_passes_are_slowed_down() {
        let queue = Queue::new();
        let start = Instant::now();
        let mut passes = 0;
        let mut warnings = 0;
        queue.add("a");
        while start.elapsed() < Duration::from_secs(30) {
            let key = queue.next().await;
            queue.add("a");
            queue.reset_backoff(&key);
            warnings += i32::from(queue.should_warn_of_reconcile_loop(&key));
            queue.finish_reconcile(&key);
            passes += 1;
        }
        assert!((600..800).contains(&passes), "{passes} passes");
        assert_eq!(warnings, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_and_success_forgets() {
        let queue = Queue::new();
        let delays: Vec<u128> =
            (0..4).map(|_| queue.retry_with_backoff(&"a").as_millis()).collect();
        assert_eq!(delays, [10, 20, 40, 80]);
        for _ in 0..30 {
            queue.retry_with_backoff(&"a");
        }
        assert_eq!(queue.retry_with_backoff(&"a"), MAX_BACKOFF);
        queue.reset_backoff(&"a");
        assert_eq!(queue.retry_with_backoff(&"a"), INITIAL_BACKOFF);
    }

    #[tokio::test(start_paused = true)]
    async fn a_jump_of_the_wall_clock_ends_all_delays() {
        let queue = Queue::new();
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        queue.add_after("delayed", hour);
        queue.add("running");
        queue.next().await;
        let jump = async { skiff_util::clock::move_clock(skiff_util::clock::signed(hour)) };
        assert_eq!(tokio::join!(queue.next(), jump).0, "delayed");
        assert_eq!(start.elapsed(), Duration::ZERO);
        queue.add_after("running", hour);
        queue.finish_reconcile(&"running");
        assert_eq!(take_ready_key(&queue).await, Some("running"));
        assert_eq!(take_ready_key(&queue).await, None);
    }
}
