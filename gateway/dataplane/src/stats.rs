//! The request counters of a route.

use std::sync::{Arc, OnceLock};

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Upper bounds of the latency buckets, in seconds.
pub(crate) const BOUNDS: [f64; 15] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0,
];

/// Request counts and a latency histogram.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// Responses by class, from 1xx to 5xx.
    pub classes: [u64; 5],
    pub(crate) buckets: [u64; BOUNDS.len() + 1],
    pub(crate) seconds: f64,
}

impl Stats {
    /// Returns the number of requests.
    pub fn requests(&self) -> u64 {
        self.classes.iter().sum()
    }

    /// Adds the counters of another gateway.
    pub fn add(&mut self, other: &Self) {
        let own = self.classes.iter_mut().chain(&mut self.buckets);
        own.zip(other.classes.iter().chain(&other.buckets)).for_each(|(own, other)| *own += other);
        self.seconds += other.seconds;
    }

    /// Estimates a quantile of the latency in seconds, by interpolation within its bucket.
    pub fn quantile(&self, quantile: f64) -> f64 {
        let (mut rank, mut lower) = (quantile * self.requests() as f64, 0.0);
        for (count, upper) in self.buckets.iter().map(|&count| count as f64).zip(BOUNDS) {
            if rank <= count {
                return lower + (upper - lower) * rank / count.max(1.0);
            }
            (rank, lower) = (rank - count, upper);
        }
        lower
    }

    pub(crate) fn record(&mut self, status: StatusCode, seconds: f64) {
        self.classes[usize::from(status.as_u16() / 100).clamp(1, 5) - 1] += 1;
        self.buckets[BOUNDS.partition_point(|&bound| bound < seconds)] += 1;
        self.seconds += seconds;
    }
}

/// A route's shortcut to the counters of its source. Finding them by name takes several
/// cache misses in a large table.
#[derive(Default)]
pub struct Counters(pub(crate) OnceLock<Arc<Mutex<Stats>>>);

/// A copy of a route may get another source, so it looks for its counters again.
impl Clone for Counters {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_span_gateways() {
        let (mut fast, mut slow) = (Stats::default(), Stats::default());
        (0..90).for_each(|_| fast.record(StatusCode::OK, 0.002));
        (0..10).for_each(|_| slow.record(StatusCode::BAD_GATEWAY, 0.7));
        fast.add(&slow);
        assert_eq!(fast.classes, [0, 90, 0, 0, 10]);
        assert!((0.001..0.0025).contains(&fast.quantile(0.5)));
        assert!((0.5..1.0).contains(&fast.quantile(0.99)));
    }
}
