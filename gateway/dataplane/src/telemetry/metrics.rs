//! Requests, errors and latencies by route.
//!
//! Labels come from objects and credentials, so strangers cannot add series.
//! A route takes memory only after its first request.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skiff_metrics::Family;

use super::consumers::{self, ConsumerStats};
use crate::stats::{Answer, BOUNDS, Consumer, Stats, Tally};
use crate::table::{Protocol, Route, Serves, Source, Table};

pub(super) const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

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

/// An entry of `/routes`.
#[derive(Serialize)]
pub(crate) struct RouteReport {
    #[serde(flatten)]
    counters: RouteStats,
    recent: Vec<Answer>,
}

/// The counters that belong to no route.
pub(crate) struct ProcessStats {
    pub(crate) open_connections: u64,
    pub(crate) refused_connections: u64,
    pub(crate) dropped_log_lines: u64,
}

#[derive(Default)]
pub(crate) struct Metrics {
    routes: Mutex<HashMap<Source, Arc<Mutex<Tally>>, foldhash::fast::RandomState>>,
    /// The number of routes after the last pruning.
    kept: AtomicUsize,
}

impl Metrics {
    pub(crate) fn record(&self, source: &Source, status: StatusCode, elapsed: Duration) {
        let stats = self.stats(source);
        let mut tally = stats.lock();
        tally.record(None, status, elapsed.as_secs_f64());
        let by_gateway = !status.is_success();
        tally.remember(Answer { status: status.as_u16(), by_gateway, started: Instant::now() });
    }

    pub(crate) fn record_route(
        &self,
        route: &Route,
        consumer: Option<Consumer>,
        status: StatusCode,
        by_gateway: bool,
        started: Instant,
        elapsed: Duration,
    ) {
        let mut tally = route.counters.0.get_or_init(|| self.stats(&route.source)).lock();
        tally.record(consumer, status, elapsed.as_secs_f64());
        tally.remember(Answer { status: status.as_u16(), by_gateway, started });
    }

    fn stats(&self, source: &Source) -> Arc<Mutex<Tally>> {
        self.routes.lock().entry(source.clone()).or_default().clone()
    }

    /// Bounds the memory of deleted routes without a pass over the table at each change.
    pub(crate) fn prune_if_grown(&self, table: &Table) {
        if self.routes.lock().len() > 2 * self.kept.load(Relaxed) + 100 {
            self.prune(table);
        }
    }

    pub(crate) fn prune(&self, table: &Table) {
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

    pub(crate) fn snapshot(&self, table: &Mutex<Table>) -> Vec<RouteStats> {
        self.prune(&table.lock());
        let total = |(source, tally): (Source, Arc<Mutex<Tally>>)| {
            RouteStats::new(&source, tally.lock().total.clone())
        };
        self.tallies().into_iter().map(total).collect()
    }

    pub(crate) fn report(&self, table: &Mutex<Table>) -> Vec<RouteReport> {
        self.prune(&table.lock());
        let report = |(source, tally): (Source, Arc<Mutex<Tally>>)| {
            let tally = tally.lock();
            let counters = RouteStats::new(&source, tally.total.clone());
            RouteReport { counters, recent: tally.recent.iter().copied().collect() }
        };
        self.tallies().into_iter().map(report).collect()
    }

    pub(super) fn tallies(&self) -> Vec<(Source, Arc<Mutex<Tally>>)> {
        self.routes.lock().clone().into_iter().collect()
    }
}

impl RouteStats {
    pub(super) fn new(source: &Source, stats: Stats) -> Self {
        let namespace = source.namespace.to_string();
        let name = source.name.to_string();
        Self { kind: source.kind.into(), namespace, name, stats }
    }
}

/// The labels that identify a route in each of its series.
pub(super) fn labels([kind, namespace, name]: [&str; 3]) -> [(&str, &str); 3] {
    [("kind", kind), ("namespace", namespace), ("route", name)]
}

/// Renders Prometheus' text format.
pub(crate) fn render(
    routes: Vec<RouteStats>,
    by_consumer: Vec<ConsumerStats>,
    process: ProcessStats,
) -> String {
    let mut requests =
        Family::counter("skiff_gateway_requests_total", "Requests or connections by status class.");
    let mut durations = Family::histogram(
        "skiff_gateway_request_duration_seconds",
        "Time from a request's head to the end of its response, or to connect a stream.",
    );
    for RouteStats { kind, namespace, name, stats } in routes {
        let labels = labels([&kind, &namespace, &name]);
        for (code, count) in CLASSES.into_iter().zip(stats.classes) {
            if count > 0 || code == "5xx" {
                requests.add(&[&labels[..], &[("code", code)]].concat(), count);
            }
        }
        durations.add_buckets(&labels, &BOUNDS, &stats.buckets, stats.seconds);
    }
    skiff_metrics::page([
        durations,
        consumers::family(by_consumer),
        skiff_panics::metric(),
        Family::gauge("skiff_gateway_connections", "Open client connections and UDP flows.")
            .with(&[], process.open_connections),
        Family::counter("skiff_gateway_connections_refused_total", "Connections over the limit.")
            .with(&[], process.refused_connections),
        Family::counter(
            "skiff_gateway_access_log_dropped_total",
            "Log lines lost to a slow reader.",
        )
        .with(&[], process.dropped_log_lines),
        requests,
    ])
}
