//! Counts the mesh's requests, failures and connections in a short period, and estimates their
//! latency from a histogram.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Number of histogram buckets between a latency and twice that latency. With this resolution, the
/// error of an estimated quantile is less than 5%.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// The counts of the traffic in one period. Latencies are kept as a histogram, because histograms
/// of several periods and nodes can be added up, while quantiles cannot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// The number of requests that failed.
    pub failures: u32,
    /// The number of requests and connections that the mesh rejected.
    pub refusals: u32,
    /// The number of non-HTTP connections that the mesh proxy forwarded.
    pub connections: u32,
    /// The latency histogram, as sorted pairs of a bucket and its number of requests. The bucket is
    /// a logarithm of the latency in microseconds. Empty buckets are left out.
    latencies: Vec<(u8, u32)>,
}

impl Counts {
    /// Counts one request with the given latency.
    pub fn record(&mut self, latency: Duration) {
        let bucket = (latency.as_secs_f64() * 1e6).log2() * BUCKETS_PER_DOUBLING;
        self.add_to_bucket(bucket as u8, 1);
    }

    /// Adds the counts of requests, failures, refusals and connections from `other` to `self`.
    /// `other` comes from another period or node.
    pub fn add(&mut self, other: &Self) {
        self.failures = self.failures.saturating_add(other.failures);
        self.refusals = self.refusals.saturating_add(other.refusals);
        self.connections = self.connections.saturating_add(other.connections);
        other.latencies.iter().for_each(|&(bucket, count)| self.add_to_bucket(bucket, count));
    }

    /// Returns the number of counted requests.
    pub fn requests(&self) -> u64 {
        self.latencies.iter().map(|&(_, count)| u64::from(count)).sum()
    }

    /// Estimates a quantile of the latency in milliseconds. Returns `None` if no request was
    /// counted.
    pub(crate) fn quantile_millis(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.requests() as f64;
        let (bucket, _) = self.latencies.iter().find(|&&(_, count)| {
            rank -= f64::from(count);
            rank <= 0.0
        })?;
        // `bucket` is the histogram bucket that contains the quantile, and its number is a
        // logarithm of the latency. Convert the middle of this bucket back to microseconds, and
        // then to milliseconds.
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
