//! Serves `/serviceTraffic`: the state of the service rules, counted packets, and the
//! requests that the node's gateway has served.

use std::net::IpAddr;
use std::time::Duration;

use axum::{Extension, Json, body::Body, extract::Query};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::gateway::ADMIN_PORT;
use skiff_hostnet::{packet_counts, passes};

/// Time that a request waits for the proxy, and for the gateway. A trace takes a second at most.
const COMPONENT_TIMEOUT: Duration = Duration::from_millis(300);

/// Greatest length of the gateway's counters in bytes, and number of reported routes.
const MAX_COUNTERS_BYTES: usize = 8 << 20;
const MAX_ROUTES: usize = 4096;

/// The address at which a client has reached the node.
#[derive(Clone, Copy)]
pub(super) struct NodeAddress(pub(super) Option<IpAddr>);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    /// Revisions to wait for, so that the caller need not ask twice.
    services: u64,
    slices: u64,
    /// Whether to count packets.
    packets: bool,
}

pub(super) async fn serve_service_traffic(
    Query(options): Query<Options>,
    node: Option<Extension<NodeAddress>>,
) -> Json<Value> {
    let Options { services, slices, packets } = options;
    // After a time-out the report shows that the rules are behind.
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
    if let Some(Extension(NodeAddress(Some(address)))) = node.filter(|_| packets) {
        // Most nodes have no gateway.
        let served =
            tokio::time::timeout(COMPONENT_TIMEOUT, fetch_gateway_route_counters(address)).await;
        routes = served.ok().flatten().unwrap_or_default();
    }
    let (passes, failed) = passes::report();
    Json(json!({"passes": passes, "failed": failed, "flows": flows, "routes": routes}))
}

/// Asks the gateway, whose connections to pods pass no service rule.
async fn fetch_gateway_route_counters(address: IpAddr) -> Option<Vec<Value>> {
    let stream = tokio::net::TcpStream::connect((address, ADMIN_PORT)).await.ok()?;
    let request = http::Request::get("/routes").header("host", "gateway").body(Body::empty());
    let response = skiff_http::send_once(stream, request.ok()?).await.ok()?;
    let body =
        axum::body::to_bytes(Body::new(response.into_body()), MAX_COUNTERS_BYTES).await.ok()?;
    let routes: Vec<Value> = serde_json::from_slice(&body).ok()?;
    let summaries = routes.iter().take(MAX_ROUTES).map(|route| {
        json!({
            "kind": route["kind"], "namespace": route["namespace"], "name": route["name"],
            "classes": route["stats"]["classes"], "recent": route["recent"],
        })
    });
    Some(summaries.collect())
}
