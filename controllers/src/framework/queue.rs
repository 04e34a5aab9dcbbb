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
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skiff_clock::WallTimer;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::framework::any_key::{AnyKey, QueueKey};
use crate::framework::metrics::QueueMetrics;
use crate::framework::pace::ReconcileRateLimit;

/// The back-off after the first failed pass of a key.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
/// The longest back-off for a key whose passes keep failing.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The longest back-off for a failing key that is added again because an object has changed.
const MAX_BACKOFF_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// The longest delay for a key. A key with a longer delay gets an early pass after one day.
const MAX_DELAY: Duration = Duration::from_secs(24 * 3600);

/// A controller's work queue, with keys of type `K`. A clone refers to the same queue.
pub(crate) struct Queue<K> {
    /// The implementation of the queue, which does not depend on the type of the keys.
    pub(crate) untyped: Arc<UntypedQueue>,
    key_type: PhantomData<fn(K)>,
}

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Self { untyped: Arc::clone(&self.untyped), key_type: PhantomData }
    }
}

impl<K: QueueKey> Queue<K> {
    /// Creates an empty work queue.
    pub(crate) fn new() -> Self {
        Self { untyped: UntypedQueue::new(), key_type: PhantomData }
    }

    /// Queues the key for a pass as soon as possible.
    pub(crate) fn add(&self, key: K) {
        self.untyped.add(AnyKey::new(key));
    }

    /// Queues the key for a pass after `delay`, or after one day if `delay` is longer. If the key
    /// is already due earlier, the earlier time remains.
    pub(crate) fn add_after(&self, key: K, delay: Duration) {
        self.untyped.add_after(AnyKey::new(key), delay);
    }
}

/// A work queue for keys of any type. The runner takes the keys from this queue.
pub(crate) struct UntypedQueue {
    state: Mutex<QueueState>,
    /// Wakes the task that waits in [`Self::next`] when a key has been added.
    key_added: Notify,
}

/// The keys of a work queue. A key moves from `delayed` (if it has a delay) to `ready`, and then
/// to `running`.
struct QueueState {
    /// The keys whose pass may begin now, oldest first.
    ready: VecDeque<ReadyQueueItem>,
    /// The keys that need a pass: all keys in `ready`, and the running keys that were added again.
    needs_pass: HashSet<AnyKey>,
    /// The keys whose pass is running.
    running: HashSet<AnyKey>,
    /// The keys that need a pass at a later time.
    delayed: DelayedKeys,

    /// The back-off of each key whose last pass has failed.
    backoffs: HashMap<AnyKey, FailureBackoff>,
    /// The rate limits of the keys that have had a pass recently.
    rate_limits: RateLimits,

    /// A timer that detects whether the wall clock has jumped since the delays were computed.
    wall_timer: WallTimer,
    /// The queue's metrics. `None` until the runner has started.
    metrics: Option<QueueMetrics>,
}

/// A key whose pass may begin now.
struct ReadyQueueItem {
    key: AnyKey,
    /// The time at which the key became ready.
    ready_since: Instant,
}

/// The back-off of a key whose passes keep failing.
struct FailureBackoff {
    /// The number of failed passes since the key's last successful pass.
    failures: u32,
    /// The earliest time for the key's next pass, even if an object changes before that time.
    earliest_retry: Instant,
}

impl UntypedQueue {
    fn new() -> Arc<Self> {
        let state = QueueState {
            ready: VecDeque::new(),
            needs_pass: HashSet::new(),
            running: HashSet::new(),
            delayed: DelayedKeys::default(),
            backoffs: HashMap::new(),
            rate_limits: RateLimits::default(),
            wall_timer: WallTimer::start(),
            metrics: None,
        };
        Arc::new(Self { state: Mutex::new(state), key_added: Notify::new() })
    }

    /// Makes the queue update `metrics` from now on. The keys that are already ready are counted
    /// too.
    pub(crate) fn attach_metrics(&self, metrics: QueueMetrics) {
        let mut state = self.state.lock();
        metrics.adds.inc_by(state.ready.len() as u64);
        metrics.depth.add(state.ready.len() as i64);
        state.metrics = Some(metrics);
    }

    /// Queues the key for a pass as soon as possible.
    fn add(&self, key: AnyKey) {
        self.state.lock().enqueue(key, Instant::now());
        self.key_added.notify_one();
    }

    /// Queues the key for a pass after `delay`, or after one day if `delay` is longer.
    pub(crate) fn add_after(&self, key: AnyKey, delay: Duration) {
        if delay.is_zero() {
            self.add(key);
            return;
        }

        let delay = delay.min(MAX_DELAY);
        self.state.lock().enqueue_at(key, skiff_clock::after(Instant::now(), delay));
        // The task in `next` may be sleeping until a later time than this key is due.
        self.key_added.notify_one();
    }

    /// Waits until a key is ready, and returns the key. The key's pass counts as running until the
    /// caller calls [`Self::finish_pass`].
    ///
    /// This method is cancel-safe: no key is lost if the future is dropped.
    pub(crate) async fn next(&self) -> AnyKey {
        loop {
            // Look for a ready key. The block releases the lock before the task sleeps.
            let (next_due_time, wall_timer) = {
                let mut state = self.state.lock();
                state.requeue_after_clock_jump(Instant::now());
                state.enqueue_due_keys(Instant::now());
                if let Some(key) = state.start_next_reconcile(Instant::now()) {
                    return key;
                }
                (state.delayed.next_due_time(), state.wall_timer)
            };

            // No key is ready, so sleep until something happens that could make a key ready.
            tokio::select! {
                () = self.key_added.notified() => {}
                () = skiff_clock::sleep_until(next_due_time) => {}
                () = wall_timer.jumped() => {}
            }
        }
    }

    /// Records that the pass for `key` has ended, so that the queue may return the key again.
    pub(crate) fn finish_reconcile(&self, key: &AnyKey) {
        let mut state = self.state.lock();
        state.running.remove(key);

        // If the key was added during its pass, the pass may have missed a change.
        let needs_another_pass = state.needs_pass.remove(key);
        if needs_another_pass {
            state.enqueue(key.clone(), Instant::now());
            drop(state);
            self.key_added.notify_one();
        }
    }

    /// Returns whether the key has been at its rate limit for so long that the caller should log a
    /// warning. The result is `true` only once, until the key's passes have calmed down.
    pub(crate) fn should_warn_of_reconcile_loop(&self, key: &AnyKey) -> bool {
        let mut state = self.state.lock();
        match state.rate_limits.by_key.get_mut(key) {
            Some(rate_limit) => rate_limit.should_warn(Instant::now()),
            None => false,
        }
    }

    /// Forgets the key's earlier failures. Call this method after a successful pass.
    pub(crate) fn reset_backoff(&self, key: &AnyKey) {
        self.state.lock().backoffs.remove(key);
    }

    /// Records that the key's pass has failed, and queues the key again after a back-off. Returns
    /// the length of the back-off.
    pub(crate) fn retry_with_backoff(&self, key: &AnyKey) -> Duration {
        let delay = self.state.lock().record_failure(key, Instant::now());
        self.add_after(key.clone(), delay);
        delay
    }
}

impl QueueState {
    /// Queues the key for a pass as soon as the queue's rules allow.
    fn enqueue(&mut self, key: AnyKey, now: Instant) {
        // The back-off or the rate limit may forbid a pass now. For a running key, this check
        // takes place later, when `finish_pass` enqueues the key again.
        let is_running = self.running.contains(&key);
        if let Some(earliest_pass) = self.earliest_allowed_reconcile_time(&key)
            && earliest_pass > now
            && !is_running
        {
            self.enqueue_at(key, earliest_pass);
            return;
        }

        // The pass that is requested now replaces a pass that was planned for later.
        self.delayed.remove(&key);

        // A key is queued only once, and a running key must wait until its pass has ended.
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

    /// Queues the key for a pass at the time `due_at`, unless the key gets an earlier pass anyway.
    fn enqueue_at(&mut self, key: AnyKey, due_at: Instant) {
        if self.needs_pass.contains(&key) || self.delayed.is_due_by(&key, due_at) {
            return;
        }
        self.delayed.insert(key, due_at);
    }

    /// Returns the earliest time at which both the back-off and the rate limit allow a pass for
    /// the key. Returns `None` if the key has neither a back-off nor a rate limit.
    fn earliest_allowed_reconcile_time(&self, key: &AnyKey) -> Option<Instant> {
        let after_backoff = self.backoffs.get(key).map(|backoff| backoff.earliest_retry);
        let after_rate_limit =
            self.rate_limits.by_key.get(key).map(ReconcileRateLimit::next_pass_at);
        // `None` is less than any `Some`, so `max` chooses the later of the times that exist.
        after_backoff.max(after_rate_limit)
    }

    /// Takes the oldest ready key and records that its pass is running. Returns `None` if no key
    /// is ready.
    fn start_next_reconcile(&mut self, now: Instant) -> Option<AnyKey> {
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

    /// Counts a failed pass of the key, and returns the back-off before the retry.
    fn record_failure(&mut self, key: &AnyKey, now: Instant) -> Duration {
        if let Some(metrics) = &self.metrics {
            metrics.retries.inc();
        }
        let no_failures = FailureBackoff { failures: 0, earliest_retry: now };
        let backoff = self.backoffs.entry(key.clone()).or_insert(no_failures);

        // Double the delay for each earlier failure. The limit on the exponent avoids an overflow.
        let factor = 1 << backoff.failures.min(20);
        let delay = INITIAL_BACKOFF.saturating_mul(factor).min(MAX_BACKOFF);
        backoff.failures = backoff.failures.saturating_add(1);

        // A change of the object may fix the error, so a change can shorten a long delay.
        backoff.earliest_retry = skiff_clock::after(now, delay.min(MAX_BACKOFF_AFTER_CHANGE));
        delay
    }

    /// Queues all delayed and running keys if the wall clock has jumped. The passes of these keys
    /// may have computed a delay from the time before the jump.
    fn requeue_after_clock_jump(&mut self, now: Instant) {
        if self.wall_timer.jump().is_zero() {
            return;
        }
        self.wall_timer = WallTimer::start();

        let delayed_keys = self.delayed.by_due_time.values();
        let affected_keys: Vec<AnyKey> = delayed_keys.chain(&self.running).cloned().collect();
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

impl Drop for QueueState {
    /// Subtracts the queue's ready keys from the metric `workqueue_depth`, so that a master that
    /// is no longer the leader reports no waiting keys.
    fn drop(&mut self) {
        if let Some(metrics) = &self.metrics {
            metrics.depth.sub(self.ready.len() as i64);
        }
    }
}

/// The keys that need a pass at a later time. Both maps contain the same keys, so that a lookup is
/// fast both by key and by time.
#[derive(Default)]
struct DelayedKeys {
    /// The time at which each delayed key is due.
    by_key: HashMap<AnyKey, DueTime>,
    /// The delayed keys, in the order in which they are due.
    by_due_time: BTreeMap<DueTime, AnyKey>,
    /// The sequence number of the most recently delayed key.
    last_sequence: u64,
}

/// The time at which a delayed key is due.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DueTime {
    instant: Instant,
    /// A unique number that distinguishes keys that are due at the same instant.
    sequence: u64,
}

impl DelayedKeys {
    /// Makes the key due at the time `due_at`. This replaces any other due time of the key.
    fn insert(&mut self, key: AnyKey, due_at: Instant) {
        self.remove(&key);
        self.last_sequence += 1;
        let due_time = DueTime { instant: due_at, sequence: self.last_sequence };
        self.by_due_time.insert(due_time, key.clone());
        self.by_key.insert(key, due_time);
    }

    /// Cancels the key's delayed pass, if the key has a delayed pass.
    fn remove(&mut self, key: &AnyKey) {
        if let Some(due_time) = self.by_key.remove(key) {
            self.by_due_time.remove(&due_time);
        }
    }

    /// Returns whether the key is delayed, and is due no later than `deadline`.
    fn is_due_by(&self, key: &AnyKey, deadline: Instant) -> bool {
        self.by_key.get(key).is_some_and(|due_time| due_time.instant <= deadline)
    }

    /// Returns the time at which the first key is due, or `None` if no key is delayed.
    fn next_due_time(&self) -> Option<Instant> {
        let (due_time, _) = self.by_due_time.first_key_value()?;
        Some(due_time.instant)
    }

    /// Removes and returns the first key whose delay is over, or `None` if no key is due yet.
    fn pop_due_key(&mut self, now: Instant) -> Option<AnyKey> {
        let first = self.by_due_time.first_entry()?;
        if first.key().instant > now {
            return None;
        }
        let key = first.remove();
        self.by_key.remove(&key);
        Some(key)
    }
}

/// The rate limits of the keys that have had a pass recently.
#[derive(Default)]
struct RateLimits {
    by_key: HashMap<AnyKey, ReconcileRateLimit>,
    /// The size of `by_key` at which the entries of idle keys are removed.
    cleanup_threshold: usize,
}

impl RateLimits {
    /// Counts a pass that begins now against the key's rate limit.
    fn count_reconcile(&mut self, key: &AnyKey, now: Instant) {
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

    /// The tests of all controllers use these methods to act as the runner, with typed keys.
    impl<K: QueueKey + Clone> Queue<K> {
        pub(crate) async fn next(&self) -> K {
            self.untyped.next().await.downcast::<K>().clone()
        }

        pub(crate) fn finish_pass(&self, key: &K) {
            self.untyped.finish_reconcile(&AnyKey::new(key.clone()));
        }

        fn should_warn_of_endless_passes(&self, key: &K) -> bool {
            self.untyped.should_warn_of_reconcile_loop(&AnyKey::new(key.clone()))
        }

        fn reset_backoff(&self, key: &K) {
            self.untyped.reset_backoff(&AnyKey::new(key.clone()));
        }

        fn retry_with_backoff(&self, key: &K) -> Duration {
            self.untyped.retry_with_backoff(&AnyKey::new(key.clone()))
        }
    }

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
        queue.finish_pass(&"a");
        assert_eq!(take_ready_key(&queue).await, Some("a"));
        queue.finish_pass(&"a");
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
        queue.finish_pass(&"a");
        queue.add_after("a", Duration::from_secs(10));
        queue.add("a");
        assert_eq!(take_ready_key(&queue).await, Some("a"));
        queue.finish_pass(&"a");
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
                queue.finish_pass(&key);
                queue.add("a");
            }
            queue.next().await;
            queue.reset_backoff(&"a");
            queue.finish_pass(&"a");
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
            queue.finish_pass(&key);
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
            warnings += i32::from(queue.should_warn_of_endless_passes(&key));
            queue.finish_pass(&key);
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
        let jump = async { skiff_clock::move_clock(skiff_clock::signed(hour)) };
        assert_eq!(tokio::join!(queue.next(), jump).0, "delayed");
        assert_eq!(start.elapsed(), Duration::ZERO);
        queue.add_after("running", hour);
        queue.finish_pass(&"running");
        assert_eq!(take_ready_key(&queue).await, Some("running"));
        assert_eq!(take_ready_key(&queue).await, None);
    }
}
