//! Collects the gateway's metrics: the number of requests, the errors and the latencies of each
//! route.
//!
//! Metric labels come only from API objects and credentials, so anonymous clients cannot create new
//! series. A route's counters use memory only after the route's first request.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skiff_util::metrics::Family;

use super::consumers::{self, ConsumerStats};
use crate::stats::{AuthenticatedClient, LATENCY_BOUNDS, RecentResponse, RouteCounters, Stats};
use crate::table::{Protocol, Route, Serves, Source, Table};

pub(super) const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// The counters of one route.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RouteStats {
    /// The kind of the object that defines the route. It is empty for the requests that matched no
    /// route.
    pub kind: String,
    /// The namespace of the object that defines the route.
    pub namespace: String,
    /// The name of the Kubernetes object, such as an Ingress or an HTTPRoute, that defines the
    /// route.
    pub name: String,
    /// The counters since the gateway started.
    pub stats: Stats,
}

/// One route in the response of the admin port's path `/routes`.
#[derive(Serialize)]
pub(crate) struct RouteReport {
    #[serde(flatten)]
    counters: RouteStats,
    recent: Vec<RecentResponse>,
}

/// The counters of the whole process, which do not belong to any route.
pub(crate) struct ProcessStats {
    pub(crate) open_connections: u64,
    pub(crate) refused_connections: u64,
    pub(crate) dropped_log_lines: u64,
}

#[derive(Default)]
pub(crate) struct Metrics {
    routes: Mutex<HashMap<Source, Arc<Mutex<RouteCounters>>, foldhash::fast::RandomState>>,
    /// The size of the map `routes` after its last cleanup. A cleanup removes the counters of
    /// deleted routes.
    routes_after_pruning: AtomicUsize,
}

impl Metrics {
    pub(crate) fn count_request_for_route_object(
        &self,
        source: &Source,
        status: StatusCode,
        elapsed: Duration,
    ) {
        let shared_counters = self.counters_for_source(source);
        let mut counters = shared_counters.lock();
        counters.count_request(None, status, elapsed.as_secs_f64());
        let by_gateway = !status.is_success();
        counters.remember_response(RecentResponse {
            status: status.as_u16(),
            by_gateway,
            started: Instant::now(),
        });
    }

    pub(crate) fn count_request_for_route(
        &self,
        route: &Route,
        consumer: Option<AuthenticatedClient>,
        status: StatusCode,
        by_gateway: bool,
        started: Instant,
        elapsed: Duration,
    ) {
        let mut counters =
            route.counters.0.get_or_init(|| self.counters_for_source(&route.source)).lock();
        counters.count_request(consumer, status, elapsed.as_secs_f64());
        counters.remember_response(RecentResponse { status: status.as_u16(), by_gateway, started });
    }

    fn counters_for_source(&self, source: &Source) -> Arc<Mutex<RouteCounters>> {
        self.routes.lock().entry(source.clone()).or_default().clone()
    }

    /// Removes the counters of deleted routes. This happens only if the number of routes with
    /// counters has more than doubled since the last cleanup. It limits memory use without scanning
    /// the routing table after every change.
    pub(crate) fn prune_route_counters_if_grown(&self, table: &Table) {
        if self.routes.lock().len() > 2 * self.routes_after_pruning.load(Relaxed) + 100 {
            self.prune_deleted_routes(table);
        }
    }

    pub(crate) fn prune_deleted_routes(&self, table: &Table) {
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
        // A `Route` keeps a reference to its counters after its first request. Keep all counters
        // that are still referenced in this way, even if their route is not in the table. The route
        // may have lost a conflict with another route, and may return later with the same
        // reference.
        routes.retain(|source, stats| {
            source.kind.is_empty() || live.contains(source) || Arc::strong_count(stats) > 1
        });
        self.routes_after_pruning.store(routes.len(), Relaxed);
    }

    pub(crate) fn route_stats(&self, table: &Mutex<Table>) -> Vec<RouteStats> {
        self.prune_deleted_routes(&table.lock());
        let total = |(source, counters): (Source, Arc<Mutex<RouteCounters>>)| {
            RouteStats::new(&source, counters.lock().total.clone())
        };
        self.counters_by_source().into_iter().map(total).collect()
    }

    pub(crate) fn route_reports(&self, table: &Mutex<Table>) -> Vec<RouteReport> {
        self.prune_deleted_routes(&table.lock());
        let report = |(source, tally): (Source, Arc<Mutex<RouteCounters>>)| {
            let tally = tally.lock();
            let counters = RouteStats::new(&source, tally.total.clone());
            RouteReport { counters, recent: tally.recent.iter().copied().collect() }
        };
        self.counters_by_source().into_iter().map(report).collect()
    }

    pub(super) fn counters_by_source(&self) -> Vec<(Source, Arc<Mutex<RouteCounters>>)> {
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

/// Returns the labels that identify a route in each of its metric series.
pub(super) fn route_labels([kind, namespace, name]: [&str; 3]) -> [(&str, &str); 3] {
    [("kind", kind), ("namespace", namespace), ("route", name)]
}

/// Renders the metrics of routes, consumers and the process in the Prometheus text format.
pub(crate) fn render_metrics_page(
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
        let labels = route_labels([&kind, &namespace, &name]);
        for (code, count) in STATUS_CLASSES.into_iter().zip(stats.classes) {
            if count > 0 || code == "5xx" {
                requests.add(&[&labels[..], &[("code", code)]].concat(), count);
            }
        }
        durations.add_buckets(&labels, &LATENCY_BOUNDS, &stats.buckets, stats.seconds);
    }
    skiff_util::metrics::page([
        durations,
        consumers::consumer_requests_metric(by_consumer),
        skiff_util::panics::metric(),
        Family::gauge("skiff_gateway_connections", "Open client connections and UDP flows.")
            .with(&[], process.open_connections),
        Family::counter("skiff_gateway_connections_refused_total", "Connections over the limit.")
            .with(&[], process.refused_connections),
        Family::counter(
            "skiff_gateway_access_log_dropped_total",
            "Log lines dropped because the reader was too slow.",
        )
        .with(&[], process.dropped_log_lines),
        requests,
    ])
}
