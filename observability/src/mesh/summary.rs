//! Sums the series of all nodes by workload, by pair of workloads, and by route.
//!
//! Both ends report a call between members. A workload's row has the server's view. An edge has
//! the client's, which includes retries, time-outs and injected faults; the server's view stands
//! in for clients that report nothing, such as the gateway and pods outside the mesh.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Counts, Name, Security, Series, Side, Totals};

/// The answer of `/skiff/mesh/stats`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// A row for each destination.
    pub workloads: Vec<Row>,
    /// A row for each source and destination.
    pub edges: Vec<Row>,
    /// A row for each route and destination.
    pub routes: Vec<Row>,
    /// The reason for each node whose traffic is missing.
    pub warnings: Vec<String>,
}

/// A sum of series. Rates, latencies and refusals cover the window.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Row {
    /// The client of an edge, or the route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Name>,
    /// The server.
    pub destination: Name,
    /// The protection of the traffic in the window, or else of the newest.
    pub security: Security,
    /// The clients' SPIFFE ids in that traffic.
    pub source_identities: BTreeSet<String>,
    /// The servers' SPIFFE ids in that traffic.
    pub destination_identities: BTreeSet<String>,
    /// The window has no traffic, and no connection is open.
    pub idle: bool,
    /// The rate since the oldest traffic in the window.
    pub requests_per_second: f64,
    /// The share of requests that did not fail, from 0 to 1.
    pub success_rate: Option<f64>,
    /// The median latency.
    pub p50_millis: Option<f64>,
    /// The 95th percentile.
    pub p95_millis: Option<f64>,
    /// The 99th percentile.
    pub p99_millis: Option<f64>,
    /// Requests and connections that were turned away.
    pub refusals: u32,
    /// The traffic since the series began.
    pub totals: Totals,
}

type SeriesGroups<'a> = BTreeMap<(Option<&'a Name>, &'a Name), Vec<&'a Series>>;

impl Summary {
    /// Sums the series that have an end in `namespace`; all if it is empty.
    pub fn of(all: &[Series], namespace: &str) -> Self {
        let [mut workloads, mut edges, mut routes]: [SeriesGroups<'_>; 3] = Default::default();
        for series in all.iter().filter(|series| series.labels.touches(namespace)) {
            let labels = &series.labels;
            let destination = &series.labels.destination;
            edges.entry((Some(&labels.source), destination)).or_default().push(series);
            if let Some(route) = &labels.route {
                routes.entry((Some(route), destination)).or_default().push(series);
            }
            if labels.reporter == Side::Destination && destination.is_in(namespace) {
                workloads.entry((None, destination)).or_default().push(series);
            }
        }
        let [workloads, edges, routes] = [workloads, edges, routes].map(|groups| {
            groups
                .into_iter()
                .map(|((source, destination), group)| {
                    sum_series_into_row(source, destination, &group)
                })
                .collect()
        });
        Self { workloads, edges, routes, warnings: Vec::new() }
    }
}

fn sum_series_into_row(source: Option<&Name>, destination: &Name, group: &[&Series]) -> Row {
    let is_mutual_at = |series: &Series, side| {
        series.labels.security == Security::Mutual && series.labels.reporter == side
    };
    let is_active =
        |series: &Series| series.covered_seconds > 0.0 || series.totals.open_connections > 0;
    let idle = !group.iter().any(|series| is_active(series));
    let client_reports = group
        .iter()
        .any(|series| is_mutual_at(series, Side::Source) && (idle || is_active(series)));
    // A strict workload must not look mixed because of the plain connections that it turns away.
    let was_forwarded = |series: &Series| {
        series.recent.requests() > 0
            || series.recent.connections > 0
            || series.totals.open_connections > 0
    };
    let any_forwarded = group.iter().any(|series| was_forwarded(series));
    let shortest_idle_seconds =
        group.iter().map(|series| series.idle_seconds).fold(f64::MAX, f64::min);

    let mut row = Row::default();
    let mut recent = Counts::default();
    let mut earlier_requests = 0.0;
    let mut covered_seconds = 1f64;
    for &series in group {
        if client_reports && is_mutual_at(series, Side::Destination) {
            // Only the server can tell its guards' answers from the application's.
            recent.refusals = recent.refusals.saturating_add(series.recent.refusals);
        } else {
            recent.add(&series.recent);
            earlier_requests += series.earlier_requests;
            row.totals.add(&series.totals);
            covered_seconds = covered_seconds.max(series.covered_seconds);
        }
        let is_current = if any_forwarded { was_forwarded(series) } else { is_active(series) };
        if is_current || (idle && series.idle_seconds <= shortest_idle_seconds) {
            row.security = row.security.combined_with(series.labels.security);
            let non_empty = |id: &String| Some(id.clone()).filter(|id| !id.is_empty());
            row.source_identities.extend(non_empty(&series.labels.source_identity));
            row.destination_identities.extend(non_empty(&series.labels.destination_identity));
        }
    }
    let requests = recent.requests() as f64;
    Row {
        source: source.cloned(),
        destination: destination.clone(),
        idle,
        requests_per_second: (earlier_requests + requests) / covered_seconds,
        success_rate: (requests > 0.0).then(|| 1.0 - f64::from(recent.failures) / requests),
        p50_millis: recent.quantile_millis(0.5),
        p95_millis: recent.quantile_millis(0.95),
        p99_millis: recent.quantile_millis(0.99),
        refusals: recent.refusals,
        ..row
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Security::{Mixed, Mutual, Plain};
    use super::Side::{Destination, Source};
    use super::*;
    use crate::mesh::Labels;

    /// Traffic of ten seconds from `front/web` to `back/db`.
    fn web_to_db_series(reporter: Side, security: Security, requests: u32) -> Series {
        let [source, destination] = [("front", "web"), ("back", "db")]
            .map(|(namespace, name)| Name::new(namespace, "Pod", name));
        let mut recent = Counts::default();
        (0..requests).for_each(|_| recent.record(Duration::from_millis(1)));
        let labels = Labels { reporter, source, destination, security, ..Labels::default() };
        let covered_seconds = if requests > 0 { 10.0 } else { 0.0 };
        Series { labels, recent, covered_seconds, ..Series::default() }
    }

    #[test]
    fn an_edge_counts_each_request_once() {
        for (name, both, rate, security) in [
            ("retries", [(Source, Mutual, 10), (Destination, Mutual, 30)], 1.0, Mutual),
            ("two nodes", [(Source, Mutual, 10), (Source, Mutual, 30)], 4.0, Mutual),
            ("only mirrored now", [(Source, Mutual, 0), (Destination, Mutual, 30)], 3.0, Mutual),
            ("one pod outside", [(Source, Mutual, 10), (Destination, Plain, 30)], 4.0, Mixed),
            ("plain long ago", [(Source, Mutual, 10), (Source, Plain, 0)], 1.0, Mutual),
        ] {
            let edges = Summary::of(&both.map(|(a, b, c)| web_to_db_series(a, b, c)), "").edges;
            let seen =
                Vec::from_iter(edges.iter().map(|edge| (edge.requests_per_second, edge.security)));
            assert_eq!(seen, [(rate, security)], "{name}");
        }
    }

    #[test]
    fn a_workload_shows_the_failures_that_retries_hide() {
        let mut server = web_to_db_series(Destination, Mutual, 20);
        server.recent.failures = 10;
        server.recent.refusals = 3;
        let Summary { workloads, edges, .. } =
            Summary::of(&[web_to_db_series(Source, Mutual, 10), server], "");
        assert_eq!((workloads[0].success_rate, workloads[0].refusals), (Some(0.5), 3));
        assert_eq!((edges[0].success_rate, edges[0].refusals), (Some(1.0), 3));
    }

    #[test]
    fn a_namespace_sees_its_own_workloads_and_their_edges() {
        for (namespace, expected) in [("back", (1, 1)), ("front", (0, 1)), ("other", (0, 0))] {
            let summary = Summary::of(&[web_to_db_series(Destination, Mutual, 1)], namespace);
            assert_eq!((summary.workloads.len(), summary.edges.len()), expected, "{namespace}");
        }
    }
}
