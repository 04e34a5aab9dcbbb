//! Counts the requests of each route, in total and for each consumer (an authenticated client).

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit};

/// One route counts the requests of at most this many authenticated clients separately. All further
/// clients share the counters named `<other>`.
const MAX_CONSUMERS: usize = 500;
/// Limits how many authenticated clients get their own request counters, over all routes together.
static ALL_CONSUMERS: Semaphore = Semaphore::const_new(10_000);
const MAX_NAME_BYTES: usize = 253;
/// The number of recent responses that are remembered for each route.
const MAX_RECENT_RESPONSES: usize = 16;

/// Upper bounds of the latency buckets, in seconds.
pub(crate) const LATENCY_BOUNDS: [f64; 15] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0,
];

/// Request counts and a latency histogram.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// The number of responses in each status class, from 1xx to 5xx.
    pub classes: [u64; 5],
    pub(crate) buckets: [u64; LATENCY_BOUNDS.len() + 1],
    pub(crate) seconds: f64,
}

impl Stats {
    /// Returns the number of requests.
    pub fn requests(&self) -> u64 {
        self.classes.iter().sum()
    }

    /// Adds the counters of another gateway.
    pub fn add(&mut self, other: &Self) {
        let counters = self.classes.iter_mut().chain(&mut self.buckets);
        let other_counters = other.classes.iter().chain(&other.buckets);
        for (counter, other_counter) in counters.zip(other_counters) {
            *counter += other_counter;
        }
        self.seconds += other.seconds;
    }

    /// Estimates a quantile of the latency, in seconds. The value is interpolated within the
    /// histogram bucket that contains the quantile.
    pub fn quantile(&self, quantile: f64) -> f64 {
        let mut rank = quantile * self.requests() as f64;
        let mut lower = 0.0;
        for (count, upper) in self.buckets.iter().map(|&count| count as f64).zip(LATENCY_BOUNDS) {
            if rank <= count {
                return lower + (upper - lower) * rank / count.max(1.0);
            }
            rank -= count;
            lower = upper;
        }
        lower
    }

    pub(crate) fn record(&mut self, status: StatusCode, seconds: f64) {
        self.classes[usize::from(status.as_u16() / 100).clamp(1, 5) - 1] += 1;
        self.buckets[LATENCY_BOUNDS.partition_point(|&bound| bound < seconds)] += 1;
        self.seconds += seconds;
    }
}

#[derive(PartialEq, Eq, Hash)]
pub(crate) struct AuthenticatedClient {
    pub(crate) name: String,
    /// Whether the admin port shows this client's name even to callers who do not have the admin
    /// token.
    pub(crate) is_public: bool,
}

/// A summary of one recent response, for `skiffctl trace`. It contains no details of the request,
/// because callers without the admin token can read it.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RecentResponse {
    pub(crate) status: u16,
    /// Whether the gateway produced the response itself, because it rejected the request or got no
    /// response from the backend.
    pub(crate) by_gateway: bool,
    #[serde(rename = "ageMillis", serialize_with = "age_millis")]
    pub(crate) started: Instant,
}

fn age_millis<S: serde::Serializer>(time: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(time.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
}

/// The request counters of a route: in total, and for each authenticated client.
#[derive(Default)]
pub(crate) struct RouteCounters {
    pub(crate) total: Stats,
    /// The route's most recent responses, oldest first.
    pub(crate) recent: VecDeque<RecentResponse>,
    consumers: HashMap<AuthenticatedClient, (Stats, Option<SemaphorePermit<'static>>)>,
}

impl RouteCounters {
    pub(crate) fn remember_response(&mut self, response: RecentResponse) {
        if self.recent.len() == MAX_RECENT_RESPONSES {
            self.recent.pop_front();
        }
        self.recent.push_back(response);
    }

    pub(crate) fn count_request(
        &mut self,
        consumer: Option<AuthenticatedClient>,
        status: StatusCode,
        seconds: f64,
    ) {
        self.total.record(status, seconds);
        let Some(mut consumer) = consumer else { return };
        if let Some((stats, _)) = self.consumers.get_mut(&consumer) {
            return stats.record(status, seconds);
        }
        let fits = self.consumers.len() < MAX_CONSUMERS && consumer.name.len() <= MAX_NAME_BYTES;
        let permit = ALL_CONSUMERS.try_acquire().ok().filter(|_| fits);
        if permit.is_none() {
            consumer = AuthenticatedClient { name: "<other>".into(), is_public: true };
        }
        let (stats, _) = self.consumers.entry(consumer).or_insert((Stats::default(), permit));
        stats.record(status, seconds);
    }

    pub(crate) fn stats_by_consumer(&self) -> impl Iterator<Item = (&AuthenticatedClient, &Stats)> {
        self.consumers.iter().map(|(consumer, (stats, _))| (consumer, stats))
    }
}

/// A shortcut from a route to its request counters, which is set on first use. The counters belong
/// to the Ingress or route object that defines the route. Looking them up by name for each request
/// would cause several CPU cache misses in a large routing table.
#[derive(Default)]
pub struct Counters(pub(crate) OnceLock<Arc<Mutex<RouteCounters>>>);

/// When a route is cloned, the clone does not keep the reference to the request counters. The clone
/// may be used for a different Ingress or route object, so it must look up its counters again.
impl Clone for Counters {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_beyond_the_limit_are_counted_together() {
        let mut tally = RouteCounters::default();
        for name in (0..MAX_CONSUMERS + 3).chain([0]).map(|number| number.to_string()) {
            tally.count_request(
                Some(AuthenticatedClient { name, is_public: false }),
                StatusCode::OK,
                0.0,
            );
        }
        let counts =
            tally.stats_by_consumer().map(|(consumer, stats)| (&*consumer.name, stats.requests()));
        let counts: HashMap<_, _> = counts.collect();
        assert_eq!((counts.len(), counts["0"], counts["<other>"]), (MAX_CONSUMERS + 1, 2, 3));
    }

    #[test]
    fn quantiles_span_gateways() {
        let mut fast = Stats::default();
        let mut slow = Stats::default();
        (0..90).for_each(|_| fast.record(StatusCode::OK, 0.002));
        (0..10).for_each(|_| slow.record(StatusCode::BAD_GATEWAY, 0.7));
        fast.add(&slow);
        assert_eq!(fast.classes, [0, 90, 0, 0, 10]);
        assert!((0.001..0.0025).contains(&fast.quantile(0.5)));
        assert!((0.5..1.0).contains(&fast.quantile(0.99)));
    }
}
