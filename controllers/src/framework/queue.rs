//! Work queue: the keys that need a pass.
//!
//! A key is queued at most once. While its pass runs it is not handed out again;
//! adding it meanwhile leads to one more pass. Keys may be due later, and a
//! failing key comes back after a delay that doubles. A change shortens
//! the delay, because it may fix the error, but only to a second, because the
//! failing pass may have made it. Keys that are queued without end are slowed
//! down (`pace`). Nothing polls: the queue sleeps until the next key is due.
//!
//! Many delays end at a time of the wall clock: schedules, deadlines, expiry. When that
//! clock jumps, every delayed key gets a pass, which computes its delay again.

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
use crate::framework::pace::Pace;

/// First delay after a failure.
const BACKOFF_START: Duration = Duration::from_millis(10);
/// Longest delay after failures in a row.
const BACKOFF_LIMIT: Duration = Duration::from_secs(60);

/// Longest delay after failures in a row when a change adds the key.
const BACKOFF_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// Keys waiting for a pass. Clones share them.
pub(crate) struct Queue<K> {
    pub(crate) untyped: Arc<AnyQueue>,
    key: PhantomData<fn(K)>,
}

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Self { untyped: Arc::clone(&self.untyped), key: PhantomData }
    }
}

impl<K: QueueKey> Queue<K> {
    pub(crate) fn new() -> Self {
        Self { untyped: AnyQueue::new(), key: PhantomData }
    }

    /// Queues the key for a pass as soon as possible.
    pub(crate) fn add(&self, key: K) {
        self.untyped.add(AnyKey::new(key));
    }

    /// Queues the key for a pass after `delay`, at most a day. An earlier due time
    /// stands.
    pub(crate) fn add_after(&self, key: K, delay: Duration) {
        self.untyped.add_after(AnyKey::new(key), delay);
    }
}

/// A queue without the type of its keys. The runner takes them from here.
pub(crate) struct AnyQueue {
    state: Mutex<State>,
    wake: Notify,
}

struct State {
    /// Keys to hand out now, in order and with their times of arrival.
    ready: VecDeque<(AnyKey, Instant)>,
    /// The same keys, plus keys to hand out once their running pass ends.
    waiting: HashSet<AnyKey>,
    /// Keys whose pass runs.
    running: HashSet<AnyKey>,
    /// When each delayed key is due, and the same in order of time. The number
    /// tells keys of one moment apart.
    due: HashMap<AnyKey, (Instant, u64)>,
    timeline: BTreeMap<(Instant, u64), AnyKey>,
    sequence: u64,
    /// Started before the delays were computed.
    timer: WallTimer,
    failures: HashMap<AnyKey, Failures>,
    /// Pace of the keys with recent passes.
    paces: HashMap<AnyKey, Pace>,
    /// The number of `paces` at which old ones are forgotten.
    paces_limit: usize,
    metrics: Option<QueueMetrics>,
}

impl Drop for State {
    /// A master that no longer leads has no waiting keys.
    fn drop(&mut self) {
        if let Some(metrics) = &self.metrics {
            metrics.depth.sub(self.ready.len() as i64);
        }
    }
}

/// The failures of a key since it last succeeded.
struct Failures {
    count: u32,
    /// Time before which no change starts a pass.
    rests_until: Instant,
}

impl AnyQueue {
    fn new() -> Arc<Self> {
        let state = State {
            ready: VecDeque::new(),
            waiting: HashSet::new(),
            running: HashSet::new(),
            due: HashMap::new(),
            timeline: BTreeMap::new(),
            sequence: 0,
            timer: WallTimer::start(),
            failures: HashMap::new(),
            paces: HashMap::new(),
            paces_limit: 0,
            metrics: None,
        };
        Arc::new(Self { state: Mutex::new(state), wake: Notify::new() })
    }

    /// Counts the queue's keys in `metrics` from now on.
    pub(crate) fn measure(&self, metrics: QueueMetrics) {
        let mut state = self.state.lock();
        metrics.adds.inc_by(state.ready.len() as u64);
        metrics.depth.add(state.ready.len() as i64);
        state.metrics = Some(metrics);
    }

    fn add(&self, key: AnyKey) {
        self.state.lock().push(key, Instant::now());
        self.wake.notify_one();
    }

    pub(crate) fn add_after(&self, key: AnyKey, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        const DAY: Duration = Duration::from_secs(24 * 3600);
        self.state.lock().delay(key, skiff_clock::after(Instant::now(), delay.min(DAY)));
        // The sleeper may have to wake earlier than it meant to.
        self.wake.notify_one();
    }

    /// Waits for the next key and marks its pass as running. Cancel-safe.
    pub(crate) async fn next(&self) -> AnyKey {
        loop {
            let (due, timer) = {
                let mut state = self.state.lock();
                state.follow_clock(Instant::now());
                state.ripen(Instant::now());
                if let Some(key) = state.pop(Instant::now()) {
                    return key;
                }
                (state.timeline.first_key_value().map(|((at, _), _)| *at), state.timer)
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = skiff_clock::sleep_until(due) => {}
                () = timer.jumped() => {}
            }
        }
    }

    /// Ends the pass of `key`: it may be handed out again.
    pub(crate) fn done(&self, key: &AnyKey) {
        let mut state = self.state.lock();
        state.running.remove(key);
        if state.waiting.remove(key) {
            state.push(key.clone(), Instant::now());
            drop(state);
            self.wake.notify_one();
        }
    }

    /// Whether the key has been queued without end for long enough to log it. True
    /// once until the key rests.
    pub(crate) fn should_warn(&self, key: &AnyKey) -> bool {
        self.state.lock().paces.get_mut(key).is_some_and(|pace| pace.should_warn(Instant::now()))
    }

    /// Forgets the key's failures.
    pub(crate) fn succeeded(&self, key: &AnyKey) {
        self.state.lock().failures.remove(key);
    }

    /// Queues the key for a pass after its back-off and returns that delay.
    pub(crate) fn failed(&self, key: &AnyKey) -> Duration {
        let delay = {
            let mut state = self.state.lock();
            let now = Instant::now();
            if let Some(metrics) = &state.metrics {
                metrics.retries.inc();
            }
            let failures = state.failures.entry(key.clone());
            let failures = failures.or_insert(Failures { count: 0, rests_until: now });
            let factor = 1 << failures.count.min(20);
            let delay = BACKOFF_START.saturating_mul(factor).min(BACKOFF_LIMIT);
            failures.count = failures.count.saturating_add(1);
            failures.rests_until = skiff_clock::after(now, delay.min(BACKOFF_AFTER_CHANGE));
            delay
        };
        self.add_after(key.clone(), delay);
        delay
    }
}

impl State {
    /// Makes the key ready: now, when its pass ends, or when it has rested.
    fn push(&mut self, key: AnyKey, now: Instant) {
        let runs = self.running.contains(&key);
        let failed = self.failures.get(&key).map(|failures| failures.rests_until);
        let rests_until = failed.max(self.paces.get(&key).map(Pace::ready_at));
        if let Some(at) = rests_until.filter(|at| *at > now && !runs) {
            return self.delay(key, at);
        }
        self.undelay(&key);
        if self.waiting.insert(key.clone()) && !runs {
            self.ready.push_back((key, now));
            if let Some(metrics) = &self.metrics {
                metrics.adds.inc();
                metrics.depth.inc();
            }
        }
    }

    fn pop(&mut self, now: Instant) -> Option<AnyKey> {
        let (key, since) = self.ready.pop_front()?;
        if let Some(metrics) = &self.metrics {
            metrics.depth.dec();
            metrics.waited.observe(now.duration_since(since).as_secs_f64());
        }
        self.waiting.remove(&key);
        self.running.insert(key.clone());
        if self.paces.len() >= self.paces_limit {
            self.paces.retain(|_, pace| !pace.is_fresh(now));
            self.paces_limit = (2 * self.paces.len()).max(64);
        }
        self.paces.entry(key.clone()).or_insert_with(|| Pace::new(now)).begin(now);
        Some(key)
    }

    fn delay(&mut self, key: AnyKey, at: Instant) {
        if self.waiting.contains(&key) || self.due.get(&key).is_some_and(|(due, _)| *due <= at) {
            return;
        }
        self.undelay(&key);
        self.sequence += 1;
        self.timeline.insert((at, self.sequence), key.clone());
        self.due.insert(key, (at, self.sequence));
    }

    fn undelay(&mut self, key: &AnyKey) {
        if let Some(entry) = self.due.remove(key) {
            self.timeline.remove(&entry);
        }
    }

    /// Queues the keys whose last pass may have read the wall clock before a jump.
    fn follow_clock(&mut self, now: Instant) {
        if !self.timer.jump().is_zero() {
            self.timer = WallTimer::start();
            let keys: Vec<AnyKey> = self.timeline.values().chain(&self.running).cloned().collect();
            keys.into_iter().for_each(|key| self.push(key, now));
        }
    }

    /// Moves the keys that have become due to the ready ones.
    fn ripen(&mut self, now: Instant) {
        while let Some(next) = self.timeline.first_entry().filter(|next| next.key().0 <= now) {
            let key = next.remove();
            self.due.remove(&key);
            self.push(key, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runner's side of the queue with typed keys, for the tests of all controllers.
    impl<K: QueueKey + Clone> Queue<K> {
        pub(crate) async fn next(&self) -> K {
            self.untyped.next().await.typed::<K>().clone()
        }

        pub(crate) fn done(&self, key: &K) {
            self.untyped.done(&AnyKey::new(key.clone()));
        }

        fn should_warn(&self, key: &K) -> bool {
            self.untyped.should_warn(&AnyKey::new(key.clone()))
        }

        fn succeeded(&self, key: &K) {
            self.untyped.succeeded(&AnyKey::new(key.clone()));
        }

        fn failed(&self, key: &K) -> Duration {
            self.untyped.failed(&AnyKey::new(key.clone()))
        }
    }

    /// Takes what is ready without waiting.
    async fn take(queue: &Queue<&'static str>) -> Option<&'static str> {
        tokio::time::timeout(Duration::ZERO, queue.next()).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn one_pass_per_key_at_a_time() {
        let queue = Queue::new();
        queue.add("a");
        queue.add("a");
        assert_eq!(take(&queue).await, Some("a"));
        queue.add("a");
        assert_eq!(take(&queue).await, None, "its pass still runs");
        queue.done(&"a");
        assert_eq!(take(&queue).await, Some("a"));
        queue.done(&"a");
        assert_eq!(take(&queue).await, None);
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
        queue.done(&"a");
        queue.add_after("a", Duration::from_secs(10));
        queue.add("a");
        assert_eq!(take(&queue).await, Some("a"));
        queue.done(&"a");
        tokio::time::advance(Duration::from_secs(20)).await;
        assert_eq!(take(&queue).await, None, "the immediate request replaced the delayed one");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_key_backs_off_though_its_own_writes_queue_it() {
        let rests = |asked_while_running: bool| async move {
            let queue = Queue::new();
            queue.add("a");
            let mut rests = Vec::new();
            for _ in 0..9 {
                let before = Instant::now();
                let key = queue.next().await;
                rests.push(before.elapsed().as_millis());
                if asked_while_running {
                    queue.add("a");
                }
                queue.failed(&key);
                queue.done(&key);
                queue.add("a");
            }
            queue.next().await;
            queue.succeeded(&"a");
            queue.done(&"a");
            queue.add("a");
            assert_eq!(take(&queue).await, Some("a"), "a success ends it");
            rests
        };
        let expected = [0, 10, 20, 40, 80, 160, 320, 640, 1000];
        assert_eq!(rests(false).await, expected);
        assert_eq!(rests(true).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_shortens_a_long_back_off() {
        let queue = Queue::new();
        queue.add("a");
        for _ in 0..20 {
            let key = queue.next().await;
            queue.failed(&key);
            queue.done(&key);
        }
        assert_eq!(take(&queue).await, None);
        tokio::time::advance(BACKOFF_AFTER_CHANGE).await;
        assert_eq!(take(&queue).await, None, "nothing changed");
        queue.add("a");
        assert_eq!(take(&queue).await, Some("a"), "it has rested, and a change adds it");
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_delays_do_not_overflow() {
        let queue = Queue::new();
        queue.add_after("a", Duration::MAX);
        queue.add_after("b", Duration::from_secs(u64::try_from(i64::MAX).unwrap()));
        assert_eq!(take(&queue).await, None);
        tokio::time::advance(Duration::from_secs(24 * 3600)).await;
        assert!(take(&queue).await.is_some(), "it may look again early");
    }

    #[tokio::test(start_paused = true)]
    async fn endless_passes_are_slowed_down() {
        let queue = Queue::new();
        let start = Instant::now();
        let mut passes = 0;
        let mut logged = 0;
        queue.add("a");
        while start.elapsed() < Duration::from_secs(30) {
            let key = queue.next().await;
            queue.add("a");
            queue.succeeded(&key);
            logged += i32::from(queue.should_warn(&key));
            queue.done(&key);
            passes += 1;
        }
        assert!((600..800).contains(&passes), "{passes} passes");
        assert_eq!(logged, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_and_success_forgets() {
        let queue = Queue::new();
        let delays: Vec<u128> = (0..4).map(|_| queue.failed(&"a").as_millis()).collect();
        assert_eq!(delays, [10, 20, 40, 80]);
        for _ in 0..30 {
            queue.failed(&"a");
        }
        assert_eq!(queue.failed(&"a"), BACKOFF_LIMIT);
        queue.succeeded(&"a");
        assert_eq!(queue.failed(&"a"), BACKOFF_START);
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
        queue.done(&"running");
        assert_eq!(take(&queue).await, Some("running"));
        assert_eq!(take(&queue).await, None);
    }
}
