//! Adds up the mesh's measurements from all nodes: by workload, by pair of workloads (an edge), and
//! by route.
//!
//! If one mesh member calls another, both sides report the call. The row of a workload uses the
//! server's report. The row of an edge uses the client's report, which includes the effects of
//! retries, timeouts and injected faults. Some clients report nothing, such as the gateway and pods
//! outside the mesh. For these clients, the edge uses the server's report instead.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Counts, Name, Security, Series, Side, Totals};

/// The response of `/skiff/mesh/stats`, which contains the mesh's traffic statistics.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// One row for each workload that receives traffic.
    pub workloads: Vec<Row>,
    /// One row for each pair of a client workload and a server workload.
    pub edges: Vec<Row>,
    /// Traffic statistics by route. There is one row for each pair of a route and a workload that
    /// receives its traffic.
    pub routes: Vec<Row>,
    /// One message for each node whose measurements are missing, with the reason.
    pub warnings: Vec<String>,
}

/// One row in a table of the mesh's traffic statistics, added up over all nodes. Some values cover
/// only the recent period that the user has asked for. These are the request rate, the latencies
/// and the number of rejected requests.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Row {
    /// Where the traffic comes from: the client workload in [`Summary::edges`], or the route in
    /// [`Summary::routes`]. It is `None` in [`Summary::workloads`], which adds up all clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Name>,
    /// The workload that receives the traffic.
    pub destination: Name,
    /// Says whether the traffic in the time window was encrypted. If the window contains no
    /// traffic, this describes the most recent traffic.
    pub security: Security,
    /// The SPIFFE IDs of the clients, taken from the same traffic as the field `security`.
    pub source_identities: BTreeSet<String>,
    /// The SPIFFE IDs of the servers that received traffic in the measured period. If that period
    /// had no traffic, these are the IDs from the most recent traffic.
    pub destination_identities: BTreeSet<String>,
    /// True if there was no traffic in the recent period that the statistics cover, and no
    /// connection is open.
    pub idle: bool,
    /// The average number of requests per second. The average runs from the first traffic in the
    /// measured period until now.
    pub requests_per_second: f64,
    /// The share of requests that did not fail, from 0 to 1.
    pub success_rate: Option<f64>,
    /// The median latency.
    pub p50_millis: Option<f64>,
    /// The 95th percentile of the latency.
    pub p95_millis: Option<f64>,
    /// The 99th percentile of the latency.
    pub p99_millis: Option<f64>,
    /// The number of requests and connections that the mesh rejected.
    pub refusals: u32,
    /// The counts of all traffic since the mesh proxies began to measure it, not only of the recent
    /// traffic.
    pub totals: Totals,
}

/// Traffic measurements of the mesh proxies, grouped by their source (a client or a route) and
/// their destination.
type SeriesGroups<'a> = BTreeMap<(Option<&'a Name>, &'a Name), Vec<&'a Series>>;

impl Summary {
    /// Adds up the mesh proxies' traffic measurements whose client or server is in `namespace`. If
    /// `namespace` is empty, all measurements are included.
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
    // The row's field `security` says whether the traffic was encrypted. If any traffic was
    // forwarded, compute this field from the forwarded traffic only. Otherwise a workload that
    // requires mutual TLS would appear as `Mixed`, because of the unencrypted connections that it
    // rejects.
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
            // The mesh proxies of the client and of the server have both counted these requests,
            // and the client's counts are used. From the server's counts, take only the number of
            // rejected requests. Only the server's proxy can tell a rejection by an access rule
            // from an error response of the application.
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

    /// Builds a series with ten seconds of traffic from `front/web` to `back/db`.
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
