//! Countdowns that delay a deletion, and that advance only while this master is running.
//!
//! Some controllers delete an object after a problem has lasted for some time. For example, the
//! pods of a silent node are evicted. But a node cannot report to a master that is switched off,
//! suspended or stopped, so such time must not count against the node's pods.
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

/// The usual time between two steps of a countdown.
const STEP_INTERVAL: Duration = Duration::from_secs(2);
/// The most that a countdown advances in one step, even if more time has passed.
const LONGEST_STEP: Duration = Duration::from_secs(3);

/// Tells how long this master had already watched each revision when its controllers started.
///
/// The default value reports zero for every revision. It is used, for example, when etcd is the
/// store.
#[derive(Clone, Default)]
pub struct Watched(Option<Arc<dyn Fn(u64) -> Duration + Send + Sync>>);

impl Watched {
    /// Wraps the function `age`, which returns the watched time for a revision. `age` must count
    /// only the time during which the cluster accepted writes.
    pub fn new(age: impl Fn(u64) -> Duration + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(age)))
    }

    /// Returns how long this master had seen the object unchanged when the controllers started.
    /// Returns zero if that time is unknown.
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

/// The countdowns of one object, as they were at the last step.
struct ObjectDeletionCountdowns {
    /// The object's uid, which distinguishes the object from a later object with the same name.
    uid: String,
    /// The time of the last step.
    last_step: Instant,
    /// How long each reason for the deletion has lasted.
    elapsed_by_reason: HashMap<String, Duration>,
}

impl<K: Clone + Eq + Hash> DeletionCountdowns<K> {
    /// Creates an empty set of countdowns.
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Advances the countdowns of an object by one step.
    ///
    /// `limits` lists the reasons that apply now, each with the time that the reason may last. The
    /// countdown of any other reason is dropped, and starts again if that reason returns.
    ///
    /// Returns the time until the next step, or `None` if a reason has reached its limit.
    pub(crate) fn advance_countdowns(
        &self,
        key: &K,
        uid: &str,
        limits: &[(&str, Duration)],
    ) -> Option<Duration> {
        self.advance_countdowns_with_initial_time(Duration::ZERO, key, uid, limits)
    }

    /// Works like [`Self::advance_countdowns`], but a new countdown starts at `head_start` instead of zero.
    /// Use it if the reasons are known to have lasted that long already.
    pub(crate) fn advance_countdowns_with_initial_time(
        &self,
        head_start: Duration,
        key: &K,
        uid: &str,
        limits: &[(&str, Duration)],
    ) -> Option<Duration> {
        // Ignore the countdowns of an earlier object that had the same name.
        let mut countdowns = self.0.lock();
        let previous = countdowns.remove(key).filter(|previous| previous.uid == uid);

        // Advance the countdown of each reason, and find out how soon the first limit is reached.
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

        // Save the countdowns for the next step.
        let current =
            ObjectDeletionCountdowns { uid: uid.to_owned(), last_step: now, elapsed_by_reason };
        countdowns.insert(key.clone(), current);

        if until_next_step.is_zero() { None } else { Some(until_next_step) }
    }

    /// Removes all countdowns of an object.
    pub(crate) fn forget(&self, key: &K) {
        self.0.lock().remove(key);
    }
}

impl ObjectDeletionCountdowns {
    /// Returns how long `reason` has lasted at the time `now`, or `None` if the reason did not
    /// apply at the last step.
    fn elapsed_at(&self, reason: &str, now: Instant) -> Option<Duration> {
        let elapsed_before = self.elapsed_by_reason.get(reason)?;
        // After a long gap, assume that this master was not running, and count only one step.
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
