//! The hop: the mesh's transparent proxy for connections that netfilter redirects to it.
//!
//! ```text
//!  client ─▶ outbound hop ═══ mutual TLS ═══▶ inbound hop ─▶ server
//!            routes                           guards
//! ```
//!
//! `sniff` waits until either end speaks, and `detect` names the protocol. HTTP requests go through
//! the gateway's `exchange`; `stream` relays everything else as opaque TCP. `session` holds the
//! connection's state, and ends it when a guard refuses it or its pod ends.
//!
//! - A *guard* is a policy that can refuse a client, such as strict mutual TLS or authorization.
//! - A *trunk* is a pooled HTTP connection between two hops. It outlives the connections of their
//!   applications.
//! - A *tied* upstream connection belongs to one client, such as one that has dialled a pod and no
//!   Service. When either connection ends, so does the other.

mod detect;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod http1;
mod requests;
mod session;
mod sniff;
mod stream;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::BoxFuture;
use rustls::ServerConfig;
use rustls::server::Accepted;
use skiff_panics::{Work, guard};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::server::StartHandshake;
use tokio_util::task::AbortOnDropHandle;

use self::detect::DetectedProtocol;
pub(crate) use self::session::{HopSession, InFlightTraffic};
use super::linger::LingeringStream;
use super::{Connection, http2};
use crate::request::Peer;
use crate::server::tunnel::TunnelEnd;
use crate::socket::{Io, ResetSwitch, Socket, TLS_QUEUE_BYTES};
use crate::table::traffic::Guards;
use crate::table::{Destination, Dialler, MESH_HTTP, spiffe_id};
use crate::telemetry::observer::Observer;
use crate::upstream;

/// The connections that a socket gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Those that an application opens.
    Outbound,
    /// Those for an application, with mutual TLS or without.
    Inbound {
        /// The client is likely to begin with mutual TLS, so the server must not speak first.
        expects_mesh: bool,
    },
}

/// The decisions about redirected connections.
pub trait Hop: Send + Sync {
    /// Waits, for a limited time, until [`Self::destination`] knows its answer.
    fn ready<'a>(&'a self, _peer: &'a Peer) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the routes and guards of a connection, or the reason to refuse it. For an open
    /// connection an error means that the hop's pod has ended.
    fn destination(&self, peer: &Peer) -> Result<Arc<Destination>, String>;

    /// Whether the client of an outbound connection has dialled one server, and no Service.
    fn is_direct(&self, _peer: &Peer) -> bool {
        false
    }

    /// Returns the origin of onward connections. An inbound one serves only this connection.
    fn dialler(&self, peer: &Peer) -> Dialler;

    /// Returns the settings for an inbound handshake. They must verify the client's certificate.
    fn tls(&self) -> BoxFuture<'_, io::Result<Arc<ServerConfig>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Asks that a stopping pod keep its network until the result is dropped.
    fn hold_network(&self) -> Option<OwnedFd> {
        None
    }

    /// Returns the observer that takes the place of the metrics by route.
    fn observer(&self) -> Option<&dyn Observer> {
        None
    }
}

/// The settings of one listening socket of a hop.
#[derive(Clone)]
pub(crate) struct HopListener {
    pub(crate) side: Side,
    pub(crate) hop: Arc<dyn Hop>,
    pub(crate) changes: watch::Receiver<()>,
}

/// Serves a redirected connection until it ends.
pub(super) async fn serve_redirected_connection(
    listener: HopListener,
    mut connection: Connection,
    stream: TcpStream,
) -> io::Result<()> {
    // Find the address that the client has dialled, and its routes and guards.
    Arc::make_mut(&mut connection.peer).destination = Some(original_destination(&stream)?);
    let reset = ResetSwitch::default();
    let io = Box::new(Socket::for_relay(stream, &reset, listener.side == Side::Outbound)?);
    listener.hop.ready(&connection.peer).await;
    let session = HopSession::new(listener, &connection, reset.clone()).inspect_err(|reason| {
        tracing::debug!(client = %connection.peer.address, reason, "refused");
        reset.reset_on_drop();
    });
    let session = Arc::new(session.map_err(io::Error::other)?);
    connection.hop_session = Some(session.clone());

    // Serve the connection until it ends, or until the session demands a reset.
    let peer = connection.peer.clone();
    let task_session = session.clone();
    let name = || "a connection of a hop".to_owned();
    // A task of its own, so that no request polls the other branch.
    let serving = Box::pin(async move {
        detect_protocol_and_serve(connection, &task_session, (io, Vec::new())).await
    });
    let mut serving = AbortOnDropHandle::new(tokio::spawn(guard(Work::Connection, name, serving)));
    tokio::select! {
        _ = &mut serving => {}
        () = session.wait_until_reset_needed(&peer) => session.reset_client_and_upstream(),
    }
    session.close_private_upstreams();
    Ok(())
}

/// Detects the protocol and starts its server. After a TLS handshake it detects again, inside.
async fn detect_protocol_and_serve(
    mut connection: Connection,
    session: &HopSession,
    mut client: TunnelEnd,
) -> Option<()> {
    loop {
        let (detected, upstream) =
            Box::pin(sniff::sniff_protocol(&connection, session, &mut client)).await?;
        let destination = session.destination(&connection.peer);
        let is_admitted =
            Guards(&destination.policies).admit_connection(&connection.peer.caller()).is_ok();
        match detected {
            DetectedProtocol::Mesh(hello) => {
                drop(upstream);
                let accepted =
                    Box::pin(accept_mtls(&mut connection, session, *hello, client.0)).await;
                let refuse = |error: &io::Error| {
                    stream::report_refusal(
                        &connection,
                        session,
                        &format!("mutual TLS failed: {error}"),
                    );
                };
                client = (accepted.inspect_err(refuse).ok()?, Vec::new());
                continue;
            }
            DetectedProtocol::Http1 if is_admitted => {
                *session.origin.dedicated_connection.lock() =
                    upstream.and_then(|upstream| upstream.opened.ok());
                Box::pin(http1::serve_http1(&Arc::new(connection), session, client)).await;
            }
            DetectedProtocol::Http2 if is_admitted => {
                drop(upstream);
                Box::pin(connect_and_serve_http2(&Arc::new(connection), session, client)).await;
            }
            // This also refuses the HTTP clients that are not admitted.
            _ => {
                Box::pin(stream::relay_opaque_stream(
                    &Arc::new(connection),
                    session,
                    client,
                    upstream,
                ))
                .await
            }
        }
        return Some(());
    }
}

/// Reaches a server first: a gRPC client takes the hop's settings for a sign that it is ready.
async fn connect_and_serve_http2(
    connection: &Arc<Connection>,
    session: &HopSession,
    (io, early): TunnelEnd,
) {
    let destination = session.destination(&connection.peer);
    let origin = &session.origin;
    let may_pass = Guards(&destination.policies).may_admit(&connection.peer.caller()).is_ok();
    if let Some(upstream) =
        destination.required_upstream().filter(|_| may_pass && !origin.is_trunk.load(Relaxed))
    {
        let long_timeout = connection.shared.options.first_request_timeout;
        let limit = if origin.is_direct { long_timeout } else { sniff::SHORT_TIMEOUT };
        let connecting = upstream::ensure_http2_connection(upstream, &session.dialler, origin);
        if let Ok(Err(error)) = timeout(limit, connecting).await {
            let reason = format!("cannot reach {}: {error}", upstream.name);
            stream::report_refusal(connection, session, &reason);
            return session.reset.reset_on_drop();
        }
    }
    let _ =
        http2::serve_http2(connection, LingeringStream::new(io, early.into(), connection.clone()))
            .await;
}

/// Completes a handshake of mutual TLS, which alone gives a client an identity.
async fn accept_mtls(
    connection: &mut Connection,
    session: &HopSession,
    hello: Accepted,
    io: Box<dyn Io>,
) -> io::Result<Box<dyn Io>> {
    let handshake = async {
        let config = session.hop.tls().await?;
        StartHandshake::from_parts(hello, io).into_stream(config).await
    };
    let mut stream = timeout(connection.shared.options.first_request_timeout, handshake).await??;
    let tls = stream.get_mut().1;
    tls.set_buffer_limit(Some(TLS_QUEUE_BYTES));
    let identity = tls.peer_certificates().and_then(|chain| spiffe_id(chain.first()?));
    let identity = identity.ok_or_else(|| io::Error::other("the client has no SPIFFE id"))?;
    Arc::make_mut(&mut connection.peer).identity = Some(identity.into());
    session.origin.is_trunk.store(tls.alpn_protocol() == Some(MESH_HTTP.as_bytes()), Relaxed);
    Ok(Box::new(stream))
}

/// Returns the address that the client dialled before netfilter redirected it.
fn original_destination(stream: &TcpStream) -> io::Result<SocketAddr> {
    use rustix::net::sockopt::{ip_original_dst, ipv6_original_dst};
    let local = stream.local_addr()?;
    let original = match local {
        SocketAddr::V4(_) => ip_original_dst(stream).map(SocketAddr::V4),
        // Without the flow label, which would make equal addresses differ.
        SocketAddr::V6(_) => {
            ipv6_original_dst(stream).map(|address| (*address.ip(), address.port()).into())
        }
    };
    Ok(original.unwrap_or(local))
}
