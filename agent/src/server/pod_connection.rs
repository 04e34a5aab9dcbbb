//! Gives the API server a raw TCP connection to a pod's port. The API server's proxy uses this
//! route if its own machine has no route to the pod network.
//!
//! Unlike port-forward, this route connects to the pod's IP address instead of its loopback
//! address. It connects only to pods on this node.
//!
//! The IP address comes from the node's address pool, because the address in a pod's status may now
//! belong to another pod. A `hostNetwork` pod has the node's address until the pod has finished.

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
/// The size of the copy buffer for each direction, in bytes.
const BUFFER_BYTES: usize = 32 << 10;

/// The value of the `Upgrade` header. After the upgrade, the connection carries raw TCP data.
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
            tracing::debug!(%error, "cannot set up the tunnel to a pod");
        }
    });
    let headers = [
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, UPGRADE_PROTOCOL),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
