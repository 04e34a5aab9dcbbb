//! Reads the reports of the gateway and the mesh proxy on this node, and serves their metrics at
//! `/metrics/gateway` and `/metrics/mesh`.
//!
//! The metrics show the traffic of all namespaces. So the two proxies give them only to root,
//! through abstract Unix sockets, and the agent checks the reader's permission.

use std::io;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use skiff_api::gateway::{MESH_METRICS_SOCKET, METRICS_SOCKET};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;

const MAX_REPORT_BYTES: usize = 64 << 20;
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn serve_gateway_metrics() -> Response {
    serve_metrics("gateway", METRICS_SOCKET).await
}

pub(super) async fn serve_mesh_metrics() -> Response {
    serve_metrics("mesh proxy", MESH_METRICS_SOCKET).await
}

/// Reads the report at the Unix socket `name`. The report is empty if nothing listens there,
/// because the proxies run only while the cluster needs them.
pub(super) async fn read_report(name: &str) -> io::Result<Vec<u8>> {
    let stream = match UnixStream::connect(name).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(Vec::new()),
        connected => connected?,
    };
    // Every user can bind an abstract name that is free.
    let uid = stream.peer_cred()?.uid();
    if uid != 0 {
        let name = name.trim_start_matches('\0');
        let message = format!("the socket @{name} belongs to the user {uid} instead of root");
        return Err(io::Error::other(message));
    }
    let mut report = Vec::new();
    if stream.take(MAX_REPORT_BYTES as u64).read_to_end(&mut report).await? == MAX_REPORT_BYTES {
        return Err(io::Error::other("the report is too large"));
    }
    Ok(report)
}

async fn serve_metrics(proxy: &str, socket: &str) -> Response {
    let report = tokio::time::timeout(METRICS_TIMEOUT, read_report(socket)).await;
    match report.map_err(io::Error::from).flatten() {
        Ok(page) => {
            ([(header::CONTENT_TYPE, skiff_util::metrics::CONTENT_TYPE)], page).into_response()
        }
        Err(error) => {
            let message = format!("cannot read the metrics of the {proxy}: {error}");
            (StatusCode::BAD_GATEWAY, message).into_response()
        }
    }
}
