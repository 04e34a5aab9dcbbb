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
const FIRST: Duration = Duration::from_secs(1);

/// Attempts in a row without a back-off: a user may delete a pending pod a few times.
const FREE_ATTEMPTS: usize = 5;
/// Longest time between two attempts.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The state of a workload. Any change of it ends the back-off of [`Attempts`].
#[derive(Debug, PartialEq)]
pub(crate) struct Progress {
    pub(crate) uid: String,
    pub(crate) generation: Option<i64>,
    pub(crate) desired: usize,
    pub(crate) running: usize,
}

/// The pods that a workload has created without progress. One attempt creates as many pods
/// as do not run.
#[derive(Debug)]
pub(crate) struct Attempts {
    progress: Progress,
    created: usize,
    until: Instant,
}

impl Attempts {
    pub(crate) fn new(progress: Progress, now: Instant) -> Self {
        Self { progress, created: 0, until: now }
    }

    /// Whether they still count: nothing has changed, and the last one is recent.
    pub(crate) fn apply_to(&self, progress: &Progress, now: Instant) -> bool {
        self.progress == *progress && now.saturating_duration_since(self.until) < LONGEST_PAUSE
    }

    /// Time until the next attempt.
    pub(crate) fn rest(&self, now: Instant) -> Option<Duration> {
        Some(self.until.saturating_duration_since(now)).filter(|rest| !rest.is_zero())
    }

    /// Counts a created pod.
    pub(crate) fn note(&mut self, now: Instant) {
        self.created += 1;
        self.until = self.until.max(now);
        let size = self.progress.desired.saturating_sub(self.progress.running).max(1);
        if self.created.is_multiple_of(size)
            && let Some(doublings) = (self.created / size).checked_sub(FREE_ATTEMPTS)
        {
            let rest = FIRST.saturating_mul(1 << doublings.min(16)).min(LONGEST_PAUSE);
            self.until = skiff_clock::after(now, rest);
        }
    }
}

/// The recent failures of pods, by the place that the pod has in its workload.
#[derive(Debug)]
pub(crate) struct Failures<P> {
    recent: HashMap<P, Failure>,
    longest: Duration,
}

#[derive(Debug)]
struct Failure {
    rest: Duration,
    until: Instant,
}

impl<P: Eq + Hash> Failures<P> {
    /// No failures. No back-off is longer than `longest`.
    pub(crate) fn new(longest: Duration) -> Self {
        Self { recent: HashMap::new(), longest }
    }

    /// Time until the failed pod is replaced.
    pub(crate) fn rest(&self, place: &P, now: Instant) -> Option<Duration> {
        let failure = self.recent.get(place)?;
        Some(failure.until.saturating_duration_since(now)).filter(|rest| !rest.is_zero())
    }

    /// Records that a failed pod is replaced. The next back-off is longer, unless
    /// this pod has run for a while.
    pub(crate) fn note(&mut self, place: P, now: Instant) {
        let is_old = |failure: &Failure| {
            now.saturating_duration_since(failure.until) > self.longest.saturating_mul(2)
        };
        self.recent.retain(|_, failure| !is_old(failure));
        let known = self.recent.get(&place).map(|failure| failure.rest.saturating_mul(2));
        let rest = known.unwrap_or(FIRST).min(self.longest);
        self.recent.insert(place, Failure { rest, until: skiff_clock::after(now, rest) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_secs(900);

    #[test]
    fn the_back_off_doubles_with_each_failure() {
        let place = |node: &str| ("uid".to_owned(), 1, node.to_owned());
        let mut failures = Failures::new(LONGEST);
        let mut now = Instant::now();
        let mut rests = Vec::new();
        for _ in 0..12 {
            assert_eq!(failures.rest(&place("a"), now), None);
            failures.note(place("a"), now);
            let rest = failures.rest(&place("a"), now).unwrap();
            rests.push(rest.as_secs());
            now += rest;
        }
        assert_eq!(rests, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
        assert_eq!(failures.rest(&place("b"), now), None, "other nodes are not concerned");
        now += 3 * LONGEST;
        failures.note(place("a"), now);
        assert_eq!(failures.rest(&place("a"), now), Some(FIRST), "it had run well");
    }
}
