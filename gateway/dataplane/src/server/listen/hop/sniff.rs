//! Protocol sniffing: the end that speaks first decides the protocol of a connection.
//!
//! A silent client may wait for the server's greeting, as with MySQL, so the hop soon dials the
//! server. If the client then speaks HTTP after all, it is served as HTTP: a pause bypasses no
//! route or guard. The bytes that either end has sent are kept for the code that serves it.

use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::detect::{self, DetectedProtocol};
use super::stream::{self, UpstreamConnection};
use super::{HopSession, Side};
use crate::message::MAX_HEAD_BYTES;
use crate::server::listen::Connection;
use crate::server::tunnel::TunnelEnd;
use crate::table::traffic::Guards;
use crate::table::{AppProtocol, Destination};

/// Most clients that speak first have done so by then, and can use a pooled connection.
const FIRST_BYTE_WAIT: Duration = Duration::from_millis(2);
/// For bytes that are likely to come, if their absence does no harm.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the protocol and the upstream connection, if any. Returns `None` if the client is gone.
pub(super) async fn sniff_protocol(
    connection: &Connection,
    session: &HopSession,
    client: &mut TunnelEnd,
) -> Option<(DetectedProtocol, Option<UpstreamConnection>)> {
    let destination = session.destination(&connection.peer);
    let may_be_mesh = session.side != Side::Outbound && connection.peer.identity.is_none();
    let is_trunk = session.origin.is_trunk.load(Relaxed);
    let may_be_http = destination.speaks != AppProtocol::Opaque;
    if !may_be_mesh && !may_be_http {
        return Some((DetectedProtocol::Opaque, None));
    }

    // Let the client speak first. It gets longer if it is expected to.
    let long_timeout = connection.shared.options.first_request_timeout;
    let first_byte_wait = match session.side {
        Side::Inbound { expects_mesh: true } if may_be_mesh => long_timeout / 2,
        _ if is_trunk => long_timeout,
        _ if destination.speaks == AppProtocol::Http => SHORT_TIMEOUT,
        _ => FIRST_BYTE_WAIT,
    };
    let detection_timeout =
        if is_trunk || destination.must_parse_requests() { long_timeout } else { SHORT_TIMEOUT };
    let mut detecting = pin!(read_and_detect(client, detection_timeout, |read| {
        match if may_be_mesh { detect::detect_mesh_tls(read)? } else { DetectedProtocol::Opaque } {
            DetectedProtocol::Opaque if may_be_http => detect::detect_http(read),
            detected => Some(detected),
        }
    }));
    if let Ok(detected) = timeout(first_byte_wait, &mut detecting).await {
        return Some((detected.ok()?, None));
    }

    // The client is silent, so dial the server. A server that accepts only one connection must not
    // lose it, so dialling gets some time to finish even if the client speaks meanwhile.
    let mut dialling = pin!(stream::connect_upstream(connection, session));
    let mut upstream = tokio::select! {
        upstream = &mut dialling => upstream,
        detected = &mut detecting => {
            let detected = detected.ok()?;
            let limit = if destination.routes.is_some() { FIRST_BYTE_WAIT } else { SHORT_TIMEOUT };
            return Some((detected, timeout(limit, dialling).await.ok()));
        }
    };

    // Wait for either end. A server's greeting makes the connection opaque, unless it is HTTP/2.
    let mut has_failed = false;
    let server_greeting = async {
        has_failed = !upstream.read_greeting().await;
        if has_failed {
            sleep(wait_after_upstream_failure(connection, &destination, &upstream)).await;
        } else if destination.speaks != AppProtocol::Opaque
            && detect::is_http2_server(upstream.greeting())
        {
            // gRPC servers send their settings unasked, and no client waits for them.
            std::future::pending().await
        }
    };
    tokio::select! {
        biased;
        detected = detecting => Some((detected.ok()?, (!has_failed).then_some(upstream))),
        () = server_greeting => Some((DetectedProtocol::Opaque, Some(upstream))),
    }
}

/// The time that a client gets after its upstream connection has failed or closed. An HTTP request
/// could still be routed, or be answered with a status.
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

/// Reads until `detect` knows the protocol. The first byte may take for ever, the others `detection_timeout`.
async fn read_and_detect(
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
