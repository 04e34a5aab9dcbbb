//! Renders the mesh's metrics in Prometheus' text format.

use std::time::Instant;

use skiff_diagnosis::mesh::{Labels, Side};
use skiff_util::metrics::Family;

use crate::telemetry::series::{LATENCY_BUCKET_BOUNDS, SeriesTable};

pub(crate) fn render_metrics(series: &SeriesTable, dropped_spans: u64) -> String {
    let mut requests = Family::counter("skiff_mesh_requests_total", "Requests by status.");
    let mut failures = Family::counter("skiff_mesh_failures_total", "Requests that failed.");
    let mut refusals =
        Family::counter("skiff_mesh_refusals_total", "Rejected requests and connections.");
    let mut latencies =
        Family::histogram("skiff_mesh_latency_seconds", "Time until the head of the response.");
    let mut opened =
        Family::counter("skiff_mesh_tcp_connections_total", "Connections that are not HTTP.");
    let mut open =
        Family::gauge("skiff_mesh_tcp_open_connections", "Open connections that are not HTTP.");
    let mut bytes =
        Family::counter("skiff_mesh_tcp_bytes_total", "Bytes of connections that are not HTTP.");
    for (labels, counters, totals) in series.copy_counters(Instant::now()) {
        let labels = label_pairs(&labels);
        refusals.add(&labels, counters.refusals);
        for ((status, grpc), count) in counters.statuses {
            let status = status.to_string();
            let grpc = grpc.map(|grpc| grpc.to_string());
            let mut labels = [&labels[..], &[("code", &status)]].concat();
            labels.extend(grpc.as_deref().map(|grpc| ("grpc_status", grpc)));
            requests.add(&labels, count);
        }
        if totals.requests > 0 {
            failures.add(&labels, counters.failures);
            latencies.add_buckets(
                &labels,
                &LATENCY_BUCKET_BOUNDS,
                &counters.buckets,
                counters.latency_sum_seconds,
            );
        }
        if totals.connections > 0 {
            opened.add(&labels, totals.connections);
            open.add(&labels, totals.open_connections);
            let counts = [("received", totals.received_bytes), ("sent", totals.sent_bytes)];
            for (direction, count) in counts {
                bytes.add(&[&labels[..], &[("direction", direction)]].concat(), count);
            }
        }
    }
    let dropped = Family::counter(
        "skiff_mesh_spans_dropped_total",
        "Spans that could not be sent to a collector.",
    );
    let process = [dropped.with(&[], dropped_spans), skiff_util::panics::metric()];
    let traffic = [latencies, requests, failures, refusals, opened, open, bytes];
    skiff_util::metrics::page(
        traffic.into_iter().chain(process).chain(skiff_util::metrics::process()),
    )
}

/// Returns the name and value of each Prometheus label of a series. Empty labels are left out,
/// because Prometheus treats a missing label like an empty one.
fn label_pairs(labels: &Labels) -> Vec<(&'static str, &str)> {
    let side = if labels.reporter == Side::Source { "source" } else { "destination" };
    let mut pairs = vec![("reporter", side)];
    for (keys, name) in [
        (["source_namespace", "source_kind", "source"], Some(&labels.source)),
        (["destination_namespace", "destination_kind", "destination"], Some(&labels.destination)),
        (["route_namespace", "route_kind", "route"], labels.route.as_ref()),
    ] {
        let values =
            name.into_iter().flat_map(|object| [&*object.namespace, &object.kind, &object.name]);
        pairs.extend(keys.into_iter().zip(values));
    }
    for (key, id) in [
        ("source_account", &labels.source_identity),
        ("destination_account", &labels.destination_identity),
    ] {
        pairs.push((key, id.rsplit('/').next().unwrap_or_default()));
    }
    pairs.push(("security", labels.security.as_str()));
    pairs.retain(|(_, value)| !value.is_empty());
    pairs
}
