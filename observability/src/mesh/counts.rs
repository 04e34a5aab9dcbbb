//! The counts and latencies of a short period.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// With this resolution, a quantile is off by less than 5%.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// Traffic in a period. Counts of several periods and nodes add up, which quantiles do not.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Requests that failed.
    pub failures: u32,
    /// Requests and connections that were turned away.
    pub refusals: u32,
    /// Connections of other protocols than HTTP that were passed on.
    pub connections: u32,
    /// Requests by the logarithm of their latency in microseconds, sorted, without empty buckets.
    latencies: Vec<(u8, u32)>,
}

impl Counts {
    /// Counts a request.
    pub fn record(&mut self, latency: Duration) {
        let bucket = (latency.as_secs_f64() * 1e6).log2() * BUCKETS_PER_DOUBLING;
        self.add_to_bucket(bucket as u8, 1);
    }

    /// Adds the counts of another period or node.
    pub fn add(&mut self, other: &Self) {
        self.failures = self.failures.saturating_add(other.failures);
        self.refusals = self.refusals.saturating_add(other.refusals);
        self.connections = self.connections.saturating_add(other.connections);
        other.latencies.iter().for_each(|&(bucket, count)| self.add_to_bucket(bucket, count));
    }

    /// The number of requests.
    pub fn requests(&self) -> u64 {
        self.latencies.iter().map(|&(_, count)| u64::from(count)).sum()
    }

    /// Estimates a quantile of the latency; `None` without requests.
    pub fn quantile_millis(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.requests() as f64;
        let (bucket, _) = self.latencies.iter().find(|&&(_, count)| {
            rank -= f64::from(count);
            rank <= 0.0
        })?;
        Some(((f64::from(*bucket) + 0.5) / BUCKETS_PER_DOUBLING).exp2().round() / 1e3)
    }

    fn add_to_bucket(&mut self, bucket: u8, count: u32) {
        match self.latencies.binary_search_by_key(&bucket, |&(bucket, _)| bucket) {
            Ok(index) => self.latencies[index].1 = self.latencies[index].1.saturating_add(count),
            Err(index) => self.latencies.insert(index, (bucket, count)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_a_sum_are_within_five_percent() {
        let mut sum = Counts::default();
        let mut slow = Counts::default();
        assert_eq!(sum.quantile_millis(0.5), None);
        (0..900).for_each(|millis| sum.record(Duration::from_millis(millis)));
        (0..99).for_each(|_| slow.record(Duration::from_secs(7)));
        slow.record(Duration::MAX);
        sum.add(&slow);
        for (quantile, expected) in [(0.1, 99.0), (0.5, 499.0), (0.99, 7000.0)] {
            let estimate = sum.quantile_millis(quantile).unwrap();
            assert!((estimate / expected - 1.0).abs() < 0.05, "{quantile}: {estimate}");
        }
    }
}
