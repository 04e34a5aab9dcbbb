//! Serves `/serviceTraffic`. It reports the state of the node's Service rules, the counted packets,
//! and the requests that the node's gateway has served.

use std::time::Duration;

use axum::{Json, extract::Query};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::gateway::ROUTES_SOCKET;
use skiff_network_host::{packet_counts, passes};

use super::proxy_reports::read_report;

/// The longest time that a request waits for the Service proxy, and again for the gateway. It is
/// short because `skiffctl trace` should take at most a second.
const COMPONENT_TIMEOUT: Duration = Duration::from_millis(300);

/// The maximum number of the gateway's routes that are reported.
const MAX_ROUTES: usize = 4096;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    /// A `resourceVersion` of Services. Before the agent answers `/serviceTraffic`, it waits
    /// briefly until the node's Service proxy has applied the Services up to this version. That
    /// saves the caller a second request.
    services: u64,
    /// A `resourceVersion` of EndpointSlices. Before the agent answers `/serviceTraffic`, it waits
    /// briefly until the node's Service proxy has applied the EndpointSlices up to this version.
    slices: u64,
    /// Whether to count packets.
    packets: bool,
}

pub(super) async fn serve_service_traffic(Query(options): Query<Options>) -> Json<Value> {
    let Options { services, slices, packets } = options;
    // Wait until the Service proxy has applied the requested revisions. A timeout is not an error:
    // this route's response then shows that the node's rules for Services are out of date.
    let _ = tokio::time::timeout(
        COMPONENT_TIMEOUT,
        passes::reached(passes::Revisions { services, slices }),
    )
    .await;
    let mut flows = None;
    if packets {
        let read = packet_counts::read().await;
        flows = read.inspect_err(|error| tracing::debug!(%error, "cannot count packets")).ok();
    }
    let mut routes = Vec::new();
    if packets {
        // Most nodes run no gateway, so a failed request only gives an empty list.
        let served = tokio::time::timeout(COMPONENT_TIMEOUT, fetch_gateway_route_counters()).await;
        routes = served.ok().flatten().unwrap_or_default();
    }
    let (passes, failed) = passes::report();
    Json(json!({"passes": passes, "failed": failed, "flows": flows, "routes": routes}))
}

/// Requests the counters of each route from the node's gateway. They are needed because the gateway
/// connects to pods directly, without passing through a Service rule.
async fn fetch_gateway_route_counters() -> Option<Vec<Value>> {
    let body = read_report(ROUTES_SOCKET).await.ok()?;
    let routes: Vec<Value> = serde_json::from_slice(&body).ok()?;
    let summaries = routes.iter().take(MAX_ROUTES).map(|route| {
        json!({
            "kind": route["kind"], "namespace": route["namespace"], "name": route["name"],
            "classes": route["stats"]["classes"], "recent": route["recent"],
        })
    });
    Some(summaries.collect())
}
