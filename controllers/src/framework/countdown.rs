//! Countdowns that delay a deletion, and that advance only while this master is running.
//!
//! Some controllers delete an object after a problem has lasted for some time. For example, the
//! pods of a silent node are evicted. But a node cannot report to a master that is switched off,
//! suspended or stopped. Such time must not count against the node's pods.
//!
//! No clock measures the right time. Stored timestamps and the wall clock include every outage. The
//! monotonic clock also keeps running while the process is stopped, and in some paused virtual
//! machines. A countdown is therefore kept in memory, and advances in short steps. A long gap
//! between two steps counts as only one step.
//!
//! If every new leader started its countdowns at zero, a cluster whose leader changes often would
//! never finish a countdown. A new leader has already watched the cluster as a follower, so its
//! countdowns start with that time ([`Watched`]).

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A controller usually updates the countdown to an object's deletion at this interval.
const STEP_INTERVAL: Duration = Duration::from_secs(2);
/// The most time that one update adds to the countdown to an object's deletion. If more time has
/// passed since the last update, this master was probably not running, and the extra time is
/// ignored.
const LONGEST_STEP: Duration = Duration::from_secs(3);

/// A master watches the cluster even before it becomes the leader and starts its controllers. This
/// type tells how long the master had known a given revision (`resourceVersion`) of an object at
/// that start.
///
/// The default value reports zero for every revision. It is used, for example, when etcd is the
/// store.
#[derive(Clone, Default)]
pub struct Watched(Option<Arc<dyn Fn(u64) -> Duration + Send + Sync>>);

impl Watched {
    /// Wraps the function `age`. It takes a store revision, and returns how long this master had
    /// already known that revision when its controllers started. `age` must count time only while
    /// the cluster accepted writes.
    pub fn new(age: impl Fn(u64) -> Duration + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(age)))
    }

    /// A master watches objects even before it becomes the leader and starts its controllers.
    /// Returns how long the master saw this version of `object` before that start. Returns zero if
    /// that time is unknown.
    pub(crate) fn time_unchanged(&self, object: &ObjectMeta) -> Duration {
        let revision: Option<u64> =
            object.resource_version.as_ref().and_then(|text| text.parse().ok());
        match (&self.0, revision) {
            (Some(age_of), Some(revision)) => age_of(revision),
            _ => Duration::ZERO,
        }
    }
}

/// The running countdowns of one controller. An object has one countdown for each reason to delete
/// the object, such as a taint of its node.
pub(crate) struct DeletionCountdowns<K>(Mutex<HashMap<K, ObjectDeletionCountdowns>>);

/// The timers that count down to the deletion of one object, with the values from their last
/// update.
struct ObjectDeletionCountdowns {
    /// The object's uid, which distinguishes the object from a later object with the same name.
    uid: String,
    /// The time at which `elapsed_by_reason` was last updated.
    last_step: Instant,
    /// The time that each problem has existed. A problem is something that can lead to the object's
    /// deletion, such as a taint on a pod's node.
    elapsed_by_reason: HashMap<String, Duration>,
}

impl<K: Clone + Eq + Hash> DeletionCountdowns<K> {
    /// Creates an empty set of countdowns.
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Updates the timers that count down to the deletion of the object `key`.
    ///
    /// An object is deleted if a problem, such as a taint on a pod's node, lasts too long. `limits`
    /// lists the object's current problems, each with the time that the problem may last. The timer
    /// of any other problem is dropped, and starts again if that problem returns.
    ///
    /// Returns the time after which the caller must call this method again. Returns `None` if a
    /// problem has lasted too long.
    pub(crate) fn advance_countdowns(
        &self,
        key: &K,
        uid: &str,
        limits: &[(&str, Duration)],
    ) -> Option<Duration> {
        self.advance_countdowns_with_initial_time(Duration::ZERO, key, uid, limits)
    }

    /// Updates the timers that count down to an object's deletion, like
    /// [`Self::advance_countdowns`]. But a new timer starts with `head_start` already elapsed,
    /// instead of zero. Use this method if the problems in `limits` are known to have existed for
    /// that long.
    pub(crate) fn advance_countdowns_with_initial_time(
        &self,
        head_start: Duration,
        key: &K,
        uid: &str,
        limits: &[(&str, Duration)],
    ) -> Option<Duration> {
        // Look up the object's deletion timers. Ignore them if they belong to an earlier object
        // that had the same name but another uid.
        let mut countdowns = self.0.lock();
        let previous = countdowns.remove(key).filter(|previous| previous.uid == uid);

        // Update how long each problem in `limits` has lasted, and find out how soon the first
        // problem reaches its time limit.
        let now = Instant::now();
        let mut elapsed_by_reason = HashMap::new();
        let mut until_next_step = STEP_INTERVAL;
        for &(reason, limit) in limits {
            let continued = previous.as_ref().and_then(|previous| previous.elapsed_at(reason, now));
            let elapsed = continued.unwrap_or(head_start);
            let remaining = limit.saturating_sub(elapsed);
            until_next_step = until_next_step.min(remaining);
            elapsed_by_reason.insert(reason.to_owned(), elapsed);
        }

        // Save the elapsed times, so that the next call can continue from them.
        let current =
            ObjectDeletionCountdowns { uid: uid.to_owned(), last_step: now, elapsed_by_reason };
        countdowns.insert(key.clone(), current);

        if until_next_step.is_zero() { None } else { Some(until_next_step) }
    }

    /// Cancels all timers that count down to the deletion of the object `key`.
    pub(crate) fn forget(&self, key: &K) {
        self.0.lock().remove(key);
    }
}

impl ObjectDeletionCountdowns {
    /// Returns how long the problem `reason`, such as a node's taint, has lasted at the time `now`.
    /// Returns `None` if the object did not have this problem when its timers were last updated.
    fn elapsed_at(&self, reason: &str, now: Instant) -> Option<Duration> {
        let elapsed_before = self.elapsed_by_reason.get(reason)?;
        // If the last update was long ago, assume that this master was not running in the meantime.
        // So add at most `LONGEST_STEP` to the elapsed time.
        let step_length = now.duration_since(self.last_step).min(LONGEST_STEP);
        Some(elapsed_before.saturating_add(step_length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN_SECONDS: Duration = Duration::from_secs(10);

    /// Advances the countdowns until a limit is reached, and returns how many seconds that took.
    async fn seconds_until_limit(
        countdowns: &DeletionCountdowns<()>,
        uid: &str,
        limits: &[(&str, Duration)],
    ) -> u64 {
        let begun = Instant::now();
        while let Some(wait) = countdowns.advance_countdowns(&(), uid, limits) {
            tokio::time::advance(wait).await;
        }
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn each_object_and_reason_has_its_own_time() {
        let countdowns = DeletionCountdowns::new();
        let seconds = async |uid, limits| seconds_until_limit(&countdowns, uid, limits).await;
        assert_eq!(seconds("1", &[("a", TEN_SECONDS)][..]).await, 10);
        assert_eq!(
            seconds("1", &[("a", TEN_SECONDS)]).await,
            0,
            "a finished countdown remains finished"
        );
        assert_eq!(
            seconds("1", &[("a", Duration::MAX), ("b", TEN_SECONDS)]).await,
            10,
            "a second reason"
        );
        assert_eq!(seconds("2", &[("b", TEN_SECONDS)]).await, 10, "another object of this name");
        countdowns.forget(&());
        assert_eq!(seconds("2", &[("b", TEN_SECONDS)]).await, 10, "the second time");
        assert_eq!(seconds("3", &[("b", Duration::ZERO)]).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_night_without_steps_counts_as_one_step() {
        let countdowns = DeletionCountdowns::new();
        countdowns.advance_countdowns(&(), "1", &[("a", TEN_SECONDS)]);
        tokio::time::advance(Duration::from_secs(8 * 3600)).await;
        assert_eq!(seconds_until_limit(&countdowns, "1", &[("a", TEN_SECONDS)]).await, 7);
    }
}
