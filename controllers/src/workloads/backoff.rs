//! Delays the replacement of failed pods with a back-off.
//!
//! A node can reject a pod, for example because of too little disk space, an unknown sysctl or a
//! port that is in use. Without a back-off, each replacement would fail again at once.
//!
//! - [`PodFailures`] delays the deletion of a failed pod that occupies a node (DaemonSet) or an
//!   ordinal (StatefulSet). Meanwhile, users can see why the pod failed.
//! - [`PodCreationAttempts`] delays the new pods of a workload while none of its new pods starts. It
//!   does not matter whether those pods fail, exit or are deleted.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// The back-off after the first failure. Each further failure doubles the back-off.
const FIRST_BACK_OFF: Duration = Duration::from_secs(1);

/// A workload may try this many times in a row to create its missing pods. Then a back-off begins.
/// The first tries have no delay, because a user may delete a pending pod a few times.
const ATTEMPTS_WITHOUT_BACK_OFF: usize = 5;
/// The longest back-off between two attempts to create a workload's pods.
const MAX_CREATION_BACK_OFF: Duration = Duration::from_secs(60);

/// The state of a workload that shows whether it makes progress. If any field changes, the back-off
/// of [`PodCreationAttempts`] is reset.
#[derive(Debug, PartialEq)]
pub(crate) struct WorkloadProgress {
    pub(crate) uid: String,
    pub(crate) generation: Option<i64>,
    /// The number of pods that the workload should have.
    pub(crate) desired: usize,
    /// The number of the workload's pods that are running.
    pub(crate) running: usize,
}

/// Counts the pods that a workload has created since it last made progress, in order to compute its
/// back-off.
///
/// The back-off grows with each *attempt*. One attempt means creating all missing pods once. For
/// example, if 3 pods are desired and 1 is running, every 2 created pods count as one attempt.
#[derive(Debug)]
pub(crate) struct PodCreationAttempts {
    progress: WorkloadProgress,
    created_pods: usize,
    next_attempt_at: Instant,
}

impl PodCreationAttempts {
    pub(crate) fn new(progress: WorkloadProgress, now: Instant) -> Self {
        Self { progress, created_pods: 0, next_attempt_at: now }
    }

    /// Returns whether the earlier attempts to create the workload's pods still count for its
    /// back-off. They count if the workload's `progress` has not changed, and the last attempt was
    /// recent.
    pub(crate) fn still_count_for_back_off(
        &self,
        progress: &WorkloadProgress,
        now: Instant,
    ) -> bool {
        let idle_time = now.saturating_duration_since(self.next_attempt_at);
        self.progress == *progress && idle_time < MAX_CREATION_BACK_OFF
    }

    /// Returns the time until the next attempt, or `None` if the workload may create pods now.
    pub(crate) fn remaining_back_off(&self, now: Instant) -> Option<Duration> {
        let remaining = self.next_attempt_at.saturating_duration_since(now);
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Records that the workload has created one pod. Starts a back-off if the workload has now
    /// created all its missing pods at least `ATTEMPTS_WITHOUT_BACK_OFF` times without making
    /// progress.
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
            self.next_attempt_at = skiff_util::clock::after(now, back_off);
        }
    }
}

/// The back-offs of pods that failed recently. The key `P` identifies the place of a pod in its
/// workload, such as the pod's node or its ordinal.
#[derive(Debug)]
pub(crate) struct PodFailures<P> {
    back_offs: HashMap<P, BackOff>,
    max_back_off: Duration,
}

/// The latest back-off for replacing the failed pod on one node (DaemonSet) or with one ordinal
/// (StatefulSet).
#[derive(Debug)]
struct BackOff {
    duration: Duration,
    ends_at: Instant,
}

impl<P: Eq + Hash> PodFailures<P> {
    /// Creates an empty record of failures. No back-off will be longer than `max_back_off`.
    pub(crate) fn new(max_back_off: Duration) -> Self {
        Self { back_offs: HashMap::new(), max_back_off }
    }

    /// Returns the time until a failed pod may be replaced, or `None` if it may be replaced now.
    /// `place` identifies the pod by its node (DaemonSet) or its ordinal (StatefulSet).
    pub(crate) fn remaining_back_off(&self, place: &P, now: Instant) -> Option<Duration> {
        let back_off = self.back_offs.get(place)?;
        let remaining = back_off.ends_at.saturating_duration_since(now);
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Records that a failed pod is being replaced, and starts a new back-off. `place` identifies
    /// the pod by its node (DaemonSet) or its ordinal (StatefulSet).
    ///
    /// The new back-off is twice as long as the previous back-off. It starts again at the shortest
    /// value if no pod with the same node or ordinal has failed for a long time.
    pub(crate) fn record_failed_pod_replacement(&mut self, place: P, now: Instant) {
        let forget_after = self.max_back_off.saturating_mul(2);
        self.back_offs
            .retain(|_, back_off| now.saturating_duration_since(back_off.ends_at) <= forget_after);

        let duration = match self.back_offs.get(&place) {
            Some(previous) => previous.duration.saturating_mul(2),
            None => FIRST_BACK_OFF,
        };
        let duration = duration.min(self.max_back_off);
        let ends_at = skiff_util::clock::after(now, duration);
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
            failures.record_failed_pod_replacement(place("a"), now);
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
        failures.record_failed_pod_replacement(place("a"), now);
        assert_eq!(
            failures.remaining_back_off(&place("a"), now),
            Some(FIRST_BACK_OFF),
            "it had run well"
        );
    }
}
