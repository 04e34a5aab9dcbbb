//! Raw connection to a pod's port. The API server's proxy uses it on machines without a
//! route to the pod network.
//!
//! Unlike port-forward, it connects to the pod's address, and only to pods of this
//! node.
//!
//! The address comes from the node's pool, because the one in a pod's status may by now belong to
//! another pod. A `hostNetwork` pod has the node's address until it has finished.

use std::net::SocketAddr;
use std::time::Duration;

use axum::{
    extract::{Path, Request, State},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use hyper_util::rt::TokioIo;

use super::SharedBackend;
use super::upgrade::spawn_connection;

const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Buffer size per direction.
const BUFFER_BYTES: usize = 32 << 10;

/// The protocol after the upgrade.
const UPGRADE_PROTOCOL: HeaderValue = HeaderValue::from_static("tcp");

pub(super) async fn serve_pod_connection(
    State(node): State<SharedBackend>,
    Path((namespace, pod, port)): Path<(String, String, u16)>,
    mut request: Request,
) -> Response {
    if request.headers().get(header::UPGRADE) != Some(&UPGRADE_PROTOCOL) {
        return (StatusCode::BAD_REQUEST, "Upgrade request required").into_response();
    }
    let address = node.address(&namespace, &pod);
    let Some(ip) = address.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()) else {
        let text = format!("pod {namespace}/{pod} has no address on this node");
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    let dial = crate::mesh::connect(SocketAddr::new(ip, port));
    let stream = match tokio::time::timeout(DIAL_TIMEOUT, dial).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
        Err(_) => return (StatusCode::BAD_GATEWAY, "timed out").into_response(),
    };
    let client = hyper::upgrade::on(&mut request);
    spawn_connection("a connection to a pod", async move {
        let tunnel = async {
            stream.set_nodelay(true)?;
            let client = client.await.map_err(std::io::Error::other)?;
            skiff_client::tunnel(TokioIo::new(client), stream, BUFFER_BYTES).await;
            Ok::<(), std::io::Error>(())
        };
        if let Err(error) = tunnel.await {
            tracing::debug!(%error, "no connection to a pod");
        }
    });
    let headers = [
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, UPGRADE_PROTOCOL),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
