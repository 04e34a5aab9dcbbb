//! Back-off for replacing failed pods. A pod that its node rejects (too little disk,
//! an unknown sysctl, a port in use) would fail again at once.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// Back-off after the first failure, doubled for each further one.
const FIRST: Duration = Duration::from_secs(1);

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
        let (mut failures, mut now) = (Failures::new(LONGEST), Instant::now());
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
