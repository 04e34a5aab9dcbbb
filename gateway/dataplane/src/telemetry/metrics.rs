//! Requests, errors and latencies by route.
//!
//! Labels come from objects, never from requests, so clients cannot add series.
//! A route takes memory only after its first request.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skiff_metrics::Family;

use crate::stats::{BOUNDS, Stats};
use crate::table::{Protocol, Route, Serves, Source, Table};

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

/// The counters that belong to no route.
pub(crate) struct ProcessStats {
    pub(crate) open_connections: u64,
    pub(crate) refused_connections: u64,
    pub(crate) dropped_log_lines: u64,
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

    pub(crate) fn snapshot(&self, table: &Mutex<Table>) -> Vec<RouteStats> {
        self.prune(&table.lock());
        let routes = self.routes.lock().clone().into_iter();
        routes
            .map(|(Source { kind, namespace, name }, stats)| RouteStats {
                kind: kind.into(),
                namespace: namespace.to_string(),
                name: name.to_string(),
                stats: stats.lock().clone(),
            })
            .collect()
    }
}

/// Renders Prometheus' text format.
pub(crate) fn render(routes: Vec<RouteStats>, process: ProcessStats) -> String {
    let mut requests =
        Family::counter("skiff_gateway_requests_total", "Requests by route and status class.");
    let mut durations = Family::histogram(
        "skiff_gateway_request_duration_seconds",
        "Time from a request's head to the end of its response.",
    );
    for RouteStats { kind, namespace, name, stats } in routes {
        let labels = [("kind", &*kind), ("namespace", &namespace), ("route", &name)];
        for (code, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].into_iter().zip(stats.classes) {
            if count > 0 || code == "5xx" {
                requests.add(&[&labels[..], &[("code", code)]].concat(), count);
            }
        }
        durations.add_buckets(&labels, &BOUNDS, &stats.buckets, stats.seconds);
    }
    skiff_metrics::page([
        durations,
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
