//! Detects the protocol of a connection from the first bytes that the client or the server sends
//! (protocol sniffing).
//!
//! A silent client may be waiting for the server to send first, as with MySQL. So the mesh proxy
//! soon connects to the server. If the client then sends HTTP after all, the connection is served
//! as HTTP. A client therefore cannot bypass a route or an access rule by pausing. The bytes that
//! either side has sent are kept for the code that serves the connection.

use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::detect::{self, DetectedProtocol};
use super::stream::{self, UpstreamConnection};
use super::{MeshClientSession, Side};
use crate::message::MAX_HEAD_BYTES;
use crate::server::listen::Connection;
use crate::server::tunnel::TunnelEnd;
use crate::table::policy::Guards;
use crate::table::{AppProtocol, Destination};

/// The time to wait for a client's first byte before the proxy connects to the server. Most clients
/// that send first do so within this time, and can then use a pooled connection.
const FIRST_BYTE_WAIT: Duration = Duration::from_millis(2);
/// The time limit for short waits while the mesh proxy sets up a connection, such as the wait for
/// an HTTP client's first bytes. It is used where the proxy can safely continue after a timeout.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Detects the connection's protocol. Also returns the upstream connection, if one was opened
/// during the detection. Returns `None` if reading from the client fails.
pub(super) async fn sniff_protocol(
    connection: &Connection,
    session: &MeshClientSession,
    client: &mut TunnelEnd,
) -> Option<(DetectedProtocol, Option<UpstreamConnection>)> {
    let destination = session.destination(&connection.peer);
    let may_be_mesh = session.side != Side::Outbound && connection.peer.identity.is_none();
    let is_trunk = session.origin.is_trunk.load(Relaxed);
    let may_be_http = destination.app_protocol != AppProtocol::Opaque;
    if !may_be_mesh && !may_be_http {
        return Some((DetectedProtocol::Opaque, None));
    }

    // Wait for the client's first bytes. Wait longer if the client probably uses HTTP or mutual
    // TLS, because in these protocols the client sends data before the server does.
    let long_timeout = connection.shared.options.first_request_timeout;
    let first_byte_wait = match session.side {
        Side::Inbound { expects_mesh: true } if may_be_mesh => long_timeout / 2,
        _ if is_trunk => long_timeout,
        _ if destination.app_protocol == AppProtocol::Http => SHORT_TIMEOUT,
        _ => FIRST_BYTE_WAIT,
    };
    let detection_timeout =
        if is_trunk || destination.must_parse_requests() { long_timeout } else { SHORT_TIMEOUT };
    let mut detecting = pin!(read_until_protocol_detected(client, detection_timeout, |read| {
        match if may_be_mesh { detect::detect_mesh_tls(read)? } else { DetectedProtocol::Opaque } {
            DetectedProtocol::Opaque if may_be_http => detect::detect_http(read),
            detected => Some(detected),
        }
    }));
    if let Ok(detected) = timeout(first_byte_wait, &mut detecting).await {
        return Some((detected.ok()?, None));
    }

    // The client has sent nothing, and may be waiting for the server to send first. So connect to
    // the server. If the client sends data meanwhile, still wait a little for the new connection.
    // Some servers accept only one connection, so it must not be wasted.
    let mut dialling = pin!(stream::connect_upstream(connection, session));
    let mut upstream = tokio::select! {
        upstream = &mut dialling => upstream,
        detected = &mut detecting => {
            let detected = detected.ok()?;
            let limit = if destination.routes.is_some() { FIRST_BYTE_WAIT } else { SHORT_TIMEOUT };
            return Some((detected, timeout(limit, dialling).await.ok()));
        }
    };

    // Wait until the client or the server sends data. If the server sends first, the connection is
    // treated as opaque TCP, unless the server speaks HTTP/2.
    let mut has_failed = false;
    let server_greeting = async {
        has_failed = !upstream.read_first_server_bytes().await;
        if has_failed {
            sleep(wait_after_upstream_failure(connection, &destination, &upstream)).await;
        } else if destination.app_protocol != AppProtocol::Opaque
            && detect::is_http2_server(upstream.first_server_bytes())
        {
            // The server speaks HTTP/2, as gRPC servers do, and has sent its SETTINGS frame first.
            // An HTTP/2 client sends its first bytes without waiting for that frame. So keep
            // waiting for these bytes, and detect the protocol from them.
            std::future::pending().await
        }
    };
    tokio::select! {
        biased;
        detected = detecting => Some((detected.ok()?, (!has_failed).then_some(upstream))),
        () = server_greeting => Some((DetectedProtocol::Opaque, Some(upstream))),
    }
}

/// Returns how long to keep waiting for the client's first bytes after the upstream connection has
/// failed or closed. Waiting is useful because an HTTP request could still be routed, or could get
/// an error status.
fn wait_after_upstream_failure(
    connection: &Connection,
    destination: &Destination,
    upstream: &UpstreamConnection,
) -> Duration {
    let may_pass = Guards(&destination.policies).may_admit(&connection.peer.caller()).is_ok();
    match &upstream.opened {
        _ if destination.routes.is_some() => connection.shared.options.client_timeout,
        Err(_) if may_pass && destination.must_parse_requests() => {
            connection.shared.options.first_request_timeout
        }
        Err(_) if !destination.policies.is_empty() => SHORT_TIMEOUT,
        _ => Duration::ZERO,
    }
}

/// Reads from the client until `detect` recognizes the protocol. There is no time limit for the
/// first byte. If the protocol is still unknown `detection_timeout` after the first byte, the
/// connection is treated as opaque TCP.
async fn read_until_protocol_detected(
    (io, read): &mut TunnelEnd,
    detection_timeout: Duration,
    detect: impl Fn(&[u8]) -> Option<DetectedProtocol>,
) -> io::Result<DetectedProtocol> {
    read.reserve(2 << 10);
    let mut length = io.read_buf(read).await?;
    let reading = async {
        while length > 0 {
            match detect(read) {
                Some(detected) => return Ok(detected),
                None if read.len() >= MAX_HEAD_BYTES => break,
                None => length = io.read_buf(read).await?,
            }
        }
        Ok(DetectedProtocol::Opaque)
    };
    timeout(detection_timeout, reading).await.unwrap_or(Ok(DetectedProtocol::Opaque))
}
