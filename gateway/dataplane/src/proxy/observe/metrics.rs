//! Requests, errors and latencies by route.
//!
//! Labels come from objects, never from requests, so clients cannot add series.
//! A route takes memory only after its first request.

use std::collections::{HashMap, HashSet};
use std::fmt::{self, Write};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::proxy::Shared;
use crate::table::{Protocol, Route, Serves, Source, Table};

/// Upper bounds of the latency buckets, in seconds.
const BOUNDS: [f64; 15] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0,
];

/// The counters of one route.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RouteStats {
    /// The object's kind; empty for requests that matched no route.
    pub kind: String,
    /// The object's namespace.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// The counters since the gateway started.
    pub stats: Stats,
}

/// Request counts and a latency histogram.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// Responses by class, from 1xx to 5xx.
    pub classes: [u64; 5],
    buckets: [u64; BOUNDS.len() + 1],
    seconds: f64,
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

    fn record(&mut self, status: StatusCode, seconds: f64) {
        self.classes[usize::from(status.as_u16() / 100).clamp(1, 5) - 1] += 1;
        self.buckets[BOUNDS.partition_point(|&bound| bound < seconds)] += 1;
        self.seconds += seconds;
    }
}

/// A route's shortcut to the counters of its source. Finding them by name takes several
/// cache misses in a large table.
#[derive(Default)]
pub struct Counters(OnceLock<Arc<Mutex<Stats>>>);

/// A copy of a route may get another source, so it looks for its counters again.
impl Clone for Counters {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[derive(Default)]
pub(crate) struct Metrics {
    routes: Mutex<HashMap<Source, Arc<Mutex<Stats>>, foldhash::fast::RandomState>>,
    /// The number of routes after the last pruning.
    kept: AtomicUsize,
}

impl Metrics {
    pub(crate) fn record(&self, source: &Source, status: StatusCode, elapsed: Duration) {
        self.stats(source).lock().record(status, elapsed.as_secs_f64());
    }

    pub(crate) fn record_route(&self, route: &Route, status: StatusCode, elapsed: Duration) {
        let stats = route.counters.0.get_or_init(|| self.stats(&route.source));
        stats.lock().record(status, elapsed.as_secs_f64());
    }

    fn stats(&self, source: &Source) -> Arc<Mutex<Stats>> {
        self.routes.lock().entry(source.clone()).or_default().clone()
    }

    /// Bounds the memory of deleted routes without a pass over the table at each change.
    pub(crate) fn prune_if_grown(&self, table: &Table) {
        if self.routes.lock().len() > 2 * self.kept.load(Relaxed) + 100 {
            self.prune(table);
        }
    }

    fn prune(&self, table: &Table) {
        let mut live = HashSet::new();
        for port in table.ports() {
            if let Protocol::Tcp(route) | Protocol::Udp(route) = &port.protocol {
                live.insert(&route.source);
            }
            for listener in port.listeners() {
                match &listener.serves {
                    Serves::Http(routes) => live.extend(routes.iter().map(|route| &route.source)),
                    Serves::Streams(routes) => {
                        live.extend(routes.iter().map(|(_, route)| &route.source))
                    }
                }
            }
        }
        let mut routes = self.routes.lock();
        // A route that has lost a conflict may return to the table with its shortcut.
        routes.retain(|source, stats| {
            source.kind.is_empty() || live.contains(source) || Arc::strong_count(stats) > 1
        });
        self.kept.store(routes.len(), Relaxed);
    }
}

pub(crate) fn snapshot(shared: &Shared) -> Vec<RouteStats> {
    shared.metrics.prune(&shared.table.lock());
    let routes = shared.metrics.routes.lock().clone().into_iter();
    routes
        .map(|(Source { kind, namespace, name }, stats)| RouteStats {
            kind: kind.into(),
            namespace: namespace.to_string(),
            name: name.to_string(),
            stats: stats.lock().clone(),
        })
        .collect()
}

/// Renders Prometheus' text format.
pub(crate) fn render(shared: &Shared) -> Result<String, fmt::Error> {
    const REQUESTS: &str = "skiff_gateway_requests_total";
    const DURATION: &str = "skiff_gateway_request_duration_seconds";
    let header = |name, kind, help| format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
    let mut requests = header(REQUESTS, "counter", "Requests by route and status class.");
    let mut text =
        header(DURATION, "histogram", "Time from a request's head to the end of its response.");
    for RouteStats { kind, namespace, name, stats } in snapshot(shared) {
        let labels = format!("kind={kind:?},namespace={namespace:?},route={name:?}");
        for (class, count) in
            (1..).zip(stats.classes).filter(|&(class, count)| count > 0 || class == 5)
        {
            writeln!(requests, "{REQUESTS}{{{labels},code=\"{class}xx\"}} {count}")?;
        }
        let mut total = 0;
        for (bound, count) in
            BOUNDS.iter().map(f64::to_string).chain(["+Inf".into()]).zip(stats.buckets)
        {
            total += count;
            writeln!(text, "{DURATION}_bucket{{{labels},le=\"{bound}\"}} {total}")?;
        }
        writeln!(
            text,
            "{DURATION}_sum{{{labels}}} {}\n{DURATION}_count{{{labels}}} {total}",
            stats.seconds
        )?;
    }
    let (open, refused) = shared.admission.open_and_refused();
    let dropped = shared.access_log.as_ref().map_or(0, |log| log.dropped.load(Relaxed));
    for (name, kind, help, value) in [
        ("skiff_gateway_connections", "gauge", "Open client connections and UDP flows.", open),
        (
            "skiff_gateway_connections_refused_total",
            "counter",
            "Connections over the limit.",
            refused,
        ),
        (
            "skiff_gateway_access_log_dropped_total",
            "counter",
            "Log lines lost to a slow reader.",
            dropped,
        ),
    ] {
        writeln!(text, "{}{name} {value}", header(name, kind, help))?;
    }
    Ok(text + &requests)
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
