//! Back-off for replacing failed pods. A pod that its node rejects (too little disk,
//! an unknown sysctl, a port in use) would fail again at once.
//!
//! [`Failures`] delays the deletion of a failed pod that holds a node or an ordinal, so its
//! reason stays visible. [`Attempts`] delays a workload's new pods while none of them starts,
//! whether they fail, end or are deleted.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// Back-off after the first failure, doubled for each further one.
const FIRST_BACK_OFF: Duration = Duration::from_secs(1);

/// Attempts in a row without a back-off: a user may delete a pending pod a few times.
const ATTEMPTS_WITHOUT_BACK_OFF: usize = 5;
/// Longest time between two attempts.
const MAX_CREATION_BACK_OFF: Duration = Duration::from_secs(60);

/// The state of a workload. Any change of it ends the back-off of [`Attempts`].
#[derive(Debug, PartialEq)]
pub(crate) struct WorkloadProgress {
    pub(crate) uid: String,
    pub(crate) generation: Option<i64>,
    pub(crate) desired: usize,
    pub(crate) running: usize,
}

/// The pods that a workload has created without progress. One attempt creates as many pods
/// as do not run.
#[derive(Debug)]
pub(crate) struct CreationAttempts {
    progress: WorkloadProgress,
    created_pods: usize,
    next_attempt_at: Instant,
}

impl CreationAttempts {
    pub(crate) fn new(progress: WorkloadProgress, now: Instant) -> Self {
        Self { progress, created_pods: 0, next_attempt_at: now }
    }

    /// Whether they still count: nothing has changed, and the last one is recent.
    pub(crate) fn are_still_relevant(&self, progress: &WorkloadProgress, now: Instant) -> bool {
        let idle_time = now.saturating_duration_since(self.next_attempt_at);
        self.progress == *progress && idle_time < MAX_CREATION_BACK_OFF
    }

    /// Time until the next attempt.
    pub(crate) fn remaining_back_off(&self, now: Instant) -> Option<Duration> {
        let remaining = self.next_attempt_at.saturating_duration_since(now);
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Counts a created pod.
    pub(crate) fn record_created_pod(&mut self, now: Instant) {
        self.created_pods += 1;
        self.next_attempt_at = self.next_attempt_at.max(now);
        let pods_per_attempt = self.progress.desired.saturating_sub(self.progress.running).max(1);
        let completes_attempt = self.created_pods.is_multiple_of(pods_per_attempt);
        let attempts = self.created_pods / pods_per_attempt;
        if completes_attempt
            && let Some(doublings) = attempts.checked_sub(ATTEMPTS_WITHOUT_BACK_OFF)
        {
            let factor = 1 << doublings.min(16);
            let back_off = FIRST_BACK_OFF.saturating_mul(factor).min(MAX_CREATION_BACK_OFF);
            self.next_attempt_at = skiff_clock::after(now, back_off);
        }
    }
}

/// The recent failures of pods, by the place that the pod has in its workload.
#[derive(Debug)]
pub(crate) struct PodFailures<P> {
    back_offs: HashMap<P, BackOff>,
    max_back_off: Duration,
}

#[derive(Debug)]
struct BackOff {
    duration: Duration,
    ends_at: Instant,
}

impl<P: Eq + Hash> PodFailures<P> {
    /// No failures. No back-off is longer than `max_back_off`.
    pub(crate) fn new(max_back_off: Duration) -> Self {
        Self { back_offs: HashMap::new(), max_back_off }
    }

    /// Time until the failed pod is replaced.
    pub(crate) fn remaining_back_off(&self, place: &P, now: Instant) -> Option<Duration> {
        let back_off = self.back_offs.get(place)?;
        let remaining = back_off.ends_at.saturating_duration_since(now);
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Records that a failed pod is replaced. The next back-off is longer, unless
    /// this pod has run for a while.
    pub(crate) fn record_replacement(&mut self, place: P, now: Instant) {
        let forget_after = self.max_back_off.saturating_mul(2);
        self.back_offs
            .retain(|_, back_off| now.saturating_duration_since(back_off.ends_at) <= forget_after);

        let duration = match self.back_offs.get(&place) {
            Some(previous) => previous.duration.saturating_mul(2),
            None => FIRST_BACK_OFF,
        };
        let duration = duration.min(self.max_back_off);
        let ends_at = skiff_clock::after(now, duration);
        self.back_offs.insert(place, BackOff { duration, ends_at });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_BACK_OFF: Duration = Duration::from_secs(900);

    #[test]
    fn the_back_off_doubles_with_each_failure() {
        let place = |node: &str| ("uid".to_owned(), 1, node.to_owned());
        let mut failures = PodFailures::new(MAX_BACK_OFF);
        let mut now = Instant::now();
        let mut back_off_seconds = Vec::new();
        for _ in 0..12 {
            assert_eq!(failures.remaining_back_off(&place("a"), now), None);
            failures.record_replacement(place("a"), now);
            let back_off = failures.remaining_back_off(&place("a"), now).unwrap();
            back_off_seconds.push(back_off.as_secs());
            now += back_off;
        }
        assert_eq!(back_off_seconds, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
        assert_eq!(
            failures.remaining_back_off(&place("b"), now),
            None,
            "other nodes are not concerned"
        );
        now += 3 * MAX_BACK_OFF;
        failures.record_replacement(place("a"), now);
        assert_eq!(
            failures.remaining_back_off(&place("a"), now),
            Some(FIRST_BACK_OFF),
            "it had run well"
        );
    }
}
