//! Serves `/serviceTraffic`: the state of the service rules, and counted packets.

use std::time::Duration;

use axum::{Json, extract::Query};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_hostnet::{packet_counts, passes};

/// Time that a request waits for the proxy.
const PATIENCE: Duration = Duration::from_millis(500);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    /// Revisions to wait for, so that the caller need not ask twice.
    services: u64,
    slices: u64,
    /// Whether to count packets.
    packets: bool,
}

pub(super) async fn serve(Query(options): Query<Options>) -> Json<Value> {
    let Options { services, slices, packets } = options;
    // After a time-out the report shows that the rules are behind.
    let _ = tokio::time::timeout(PATIENCE, passes::reached(passes::Revisions { services, slices }))
        .await;
    let mut flows = None;
    if packets {
        let read = packet_counts::read().await;
        flows = read.inspect_err(|error| tracing::debug!(%error, "cannot count packets")).ok();
    }
    let (passes, failed) = passes::report();
    Json(json!({"passes": passes, "failed": failed, "flows": flows}))
}
