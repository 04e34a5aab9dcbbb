//! Countdowns before a deletion, which run only while this master does.
//!
//! A node cannot report to a master that is switched off, suspended or stopped, so that
//! time must not count against its pods. Stored timestamps and the wall clock include it,
//! and the monotonic clock includes a stopped process and some paused virtual machines.
//! So a countdown lives in memory and advances in short steps, and a long gap between two
//! steps counts as one.
//!
//! A new leader has watched the cluster as a follower. Its countdowns begin with that time
//! ([`Watched`]), or a cluster whose leader changes often would never finish one.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time between two steps.
const STEP: Duration = Duration::from_secs(2);
/// Most time that one step counts.
const LONGEST_STEP: Duration = Duration::from_secs(3);

/// The time for which this master had watched each revision when its controllers started.
/// By default it is zero, as with etcd as the store.
#[derive(Clone, Default)]
pub struct Watched(Option<Arc<dyn Fn(u64) -> Duration + Send + Sync>>);

impl Watched {
    /// Takes the time from `age`, which counts only while the cluster could be written to.
    pub fn new(age: impl Fn(u64) -> Duration + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(age)))
    }

    /// The time for which an object had been as it is.
    pub(crate) fn unchanged(&self, object: &ObjectMeta) -> Duration {
        let revision = object.resource_version.as_ref().and_then(|text| text.parse().ok());
        self.0.as_ref().zip(revision).map_or(Duration::ZERO, |(age, revision)| age(revision))
    }
}

/// The running countdowns of one controller, by object and reason.
pub(crate) struct Countdowns<K>(Mutex<HashMap<K, Observed>>);

/// Time for which each reason has held for one object.
struct Observed {
    uid: String,
    at: Instant,
    lasted: HashMap<String, Duration>,
}

impl<K: Clone + Eq + Hash> Countdowns<K> {
    /// No countdown runs.
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Advances the countdowns of an object. `limits` has the reasons that hold now, each
    /// with the time that it may last; all others begin anew when they return. Returns the
    /// time until the next step, or `None` if a limit is reached.
    pub(crate) fn step(&self, key: &K, uid: &str, limits: &[(&str, Duration)]) -> Option<Duration> {
        self.step_from(Duration::ZERO, key, uid, limits)
    }

    /// Like [`Self::step`], for reasons that are known to have held for the time `watched`.
    pub(crate) fn step_from(
        &self,
        watched: Duration,
        key: &K,
        uid: &str,
        limits: &[(&str, Duration)],
    ) -> Option<Duration> {
        let mut all = self.0.lock();
        let before = all.remove(key).filter(|before| before.uid == uid);
        let mut now = Observed { uid: uid.to_owned(), at: Instant::now(), lasted: HashMap::new() };
        let mut wait = STEP;
        for &(reason, limit) in limits {
            let lasted = before.as_ref().and_then(|before| {
                let gap = now.at.duration_since(before.at).min(LONGEST_STEP);
                Some(before.lasted.get(reason)?.saturating_add(gap))
            });
            let lasted = lasted.unwrap_or(watched);
            wait = wait.min(limit.saturating_sub(lasted));
            now.lasted.insert(reason.to_owned(), lasted);
        }
        all.insert(key.clone(), now);
        (!wait.is_zero()).then_some(wait)
    }

    /// Ends the countdowns of an object.
    pub(crate) fn forget(&self, key: &K) {
        self.0.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN: Duration = Duration::from_secs(10);

    /// Seconds until a limit is reached.
    async fn run_down(countdowns: &Countdowns<()>, uid: &str, limits: &[(&str, Duration)]) -> u64 {
        let begun = Instant::now();
        while let Some(wait) = countdowns.step(&(), uid, limits) {
            tokio::time::advance(wait).await;
        }
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn each_object_and_reason_has_its_own_time() {
        let countdowns = Countdowns::new();
        let seconds = async |uid, limits| run_down(&countdowns, uid, limits).await;
        assert_eq!(seconds("1", &[("a", TEN)][..]).await, 10);
        assert_eq!(seconds("1", &[("a", TEN)]).await, 0, "it stays over");
        assert_eq!(seconds("1", &[("a", Duration::MAX), ("b", TEN)]).await, 10, "a second reason");
        assert_eq!(seconds("2", &[("b", TEN)]).await, 10, "another object of this name");
        countdowns.forget(&());
        assert_eq!(seconds("2", &[("b", TEN)]).await, 10, "the second time");
        assert_eq!(seconds("3", &[("b", Duration::ZERO)]).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_night_without_steps_counts_as_one_step() {
        let countdowns = Countdowns::new();
        countdowns.step(&(), "1", &[("a", TEN)]);
        tokio::time::advance(Duration::from_secs(8 * 3600)).await;
        assert_eq!(run_down(&countdowns, "1", &[("a", TEN)]).await, 7);
    }
}
