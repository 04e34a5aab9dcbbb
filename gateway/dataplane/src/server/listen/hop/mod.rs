//! The mesh's transparent proxy, which serves the connections that netfilter redirects to it. A
//! call passes this proxy on the client's side and on the server's side. Each side is a *hop*.
//!
//! ```text
//!  client ─▶ outbound hop ═══ mutual TLS ═══▶ inbound hop ─▶ server
//!            routes                           access rules
//! ```
//!
//! `sniff` waits until the client or the server sends data, and `detect` identifies the protocol.
//! HTTP requests pass through the gateway's module `exchange`, and `stream` relays everything else
//! as opaque TCP. `session` contains the connection's state. It closes the connection if an access
//! rule rejects the client, or if the pod terminates.
//!
//! - An *access rule* is a policy that can reject a client, such as strict mutual TLS or
//!   authorization.
//! - A *trunk* is a pooled HTTP connection between two hops. It outlives the connections of the
//!   applications.
//! - A *tied* upstream connection belongs to a single client, such as a client that connected
//!   directly to a pod instead of a Service. When one of the two connections ends, the other ends
//!   too.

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
use skiff_util::panics::{Work, guard};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::server::StartHandshake;
use tokio_util::task::AbortOnDropHandle;

use self::detect::DetectedProtocol;
pub(crate) use self::session::{InFlightTraffic, MeshClientSession};
use super::linger::DrainOnCloseStream;
use super::{Connection, http2};
use crate::request::Peer;
use crate::server::tunnel::TunnelEnd;
use crate::socket::{Io, Socket, TLS_QUEUE_BYTES, TcpResetFlag};
use crate::table::policy::Guards;
use crate::table::{Destination, Dialler, MESH_HTTP, spiffe_id};
use crate::telemetry::observer::Observer;
use crate::upstream;

/// The direction of the connections that a listening socket of the mesh proxy receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The connections that an application in the pod opens.
    Outbound,
    /// The connections to an application in the pod, with or without mutual TLS.
    Inbound {
        /// Whether the client is likely to begin with a mutual TLS handshake. In that case the
        /// server must not send data first.
        expects_mesh: bool,
    },
}

/// The reason why the mesh proxy does not serve a connection.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum NotServed {
    /// The proxy has no routing table yet.
    #[error("the mesh proxy has not loaded the routes and policies yet")]
    PoliciesNotLoaded,
    /// The local pod has terminated.
    #[error("the pod has ended")]
    PodEnded,
    /// The proxy cannot tell which address the client has dialled.
    #[error("the connection's original destination is unknown")]
    UnknownDestination,
    /// An inbound connection is not addressed to the local pod.
    #[error("the connection's original destination is not an address of this pod")]
    ForeignDestination,
}

/// Provides the routes, access rules and TLS settings for the connections that are redirected to
/// the mesh proxy.
pub trait Hop: Send + Sync {
    /// Waits for a limited time until [`Self::destination`] has the information that it needs for
    /// this connection.
    fn ready<'a>(&'a self, _peer: &'a Peer) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the routes and access rules for a connection, or the reason why the connection is
    /// rejected. If the connection is already open, an error means that the local pod has
    /// terminated. The local pod is the pod whose traffic the proxy handles.
    fn destination(&self, peer: &Peer) -> Result<Arc<Destination>, NotServed>;

    /// Returns whether the client of an outbound connection connected directly to one server,
    /// instead of to a Service.
    fn is_direct(&self, _peer: &Peer) -> bool {
        false
    }

    /// Returns the [`Dialler`] that creates the sockets from the proxy to this client's servers. An
    /// inbound connection to the local pod shares its `Dialler` with no other client connection.
    fn dialler(&self, peer: &Peer) -> Dialler;

    /// Returns the TLS configuration for an inbound handshake. The configuration must verify the
    /// client's certificate.
    fn tls(&self) -> BoxFuture<'_, io::Result<Arc<ServerConfig>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Delays the removal of the local pod's network when the pod stops. The delay lasts until the
    /// caller drops the returned file descriptor.
    fn hold_network(&self) -> Option<OwnedFd> {
        None
    }

    /// Returns the [`Observer`] that records metrics about the proxied traffic, if there is one.
    /// With an observer, the gateway's own metrics for each route are not recorded.
    fn observer(&self) -> Option<&dyn Observer> {
        None
    }
}

/// The settings of one listening socket of the mesh proxy. The socket accepts a pod's inbound or
/// outbound connections.
#[derive(Clone)]
pub(crate) struct MeshProxyListener {
    pub(crate) side: Side,
    pub(crate) hop: Arc<dyn Hop>,
    pub(crate) changes: watch::Receiver<()>,
}

/// Serves a pod's connection that the kernel (netfilter) has redirected to the mesh proxy. Returns
/// when the connection ends.
pub(super) async fn serve_redirected_connection(
    listener: MeshProxyListener,
    mut connection: Connection,
    stream: TcpStream,
) -> io::Result<()> {
    // Find the address that the client connected to. Then find the routes and access rules for that
    // address.
    Arc::make_mut(&mut connection.peer).destination = Some(original_destination(&stream)?);
    let reset = TcpResetFlag::default();
    let io =
        Box::new(Socket::for_proxied_connection(stream, &reset, listener.side == Side::Outbound)?);
    listener.hop.ready(&connection.peer).await;
    let session =
        MeshClientSession::new(listener, &connection, reset.clone()).inspect_err(|reason| {
            tracing::debug!(
                client = %connection.peer.address, reason = reason.to_string(),
                "refused a redirected connection"
            );
            reset.reset_on_drop();
        });
    let session = Arc::new(session.map_err(io::Error::other)?);
    connection.hop_session = Some(session.clone());

    // Serve the connection until it ends, or until the session decides that it must be reset.
    let peer = connection.peer.clone();
    let task_session = session.clone();
    let name = || "a connection of the mesh proxy".to_owned();
    // Serve the connection in a separate task. This task waits in `wait_until_reset_needed`, and
    // would otherwise poll that future again for each request.
    let serving = Box::pin(async move {
        detect_protocol_and_serve(connection, &task_session, (io, Vec::new())).await
    });
    let mut serving = AbortOnDropHandle::new(tokio::spawn(guard(Work::Connection, name, serving)));
    tokio::select! {
        _ = &mut serving => {}
        () = session.wait_until_reset_needed(&peer) => session.reset_client_and_upstream(),
    }
    session.close_unshared_server_connections();
    Ok(())
}

/// Detects the client's protocol, and serves the connection with that protocol. After a mutual TLS
/// handshake, the detection is repeated on the decrypted stream.
async fn detect_protocol_and_serve(
    mut connection: Connection,
    session: &MeshClientSession,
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
            // Handle all other connections as raw TCP. This includes the HTTP clients that the
            // access rules do not admit. `relay_opaque_stream` then rejects these clients.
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

/// Connects to the server that the client wants to reach, and only then serves HTTP/2 to the
/// client. The order matters, because a gRPC client treats the mesh proxy's SETTINGS frame as a
/// sign that the server is ready.
async fn connect_and_serve_http2(
    connection: &Arc<Connection>,
    session: &MeshClientSession,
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
    let _ = http2::serve_http2(
        connection,
        DrainOnCloseStream::new(io, early.into(), connection.clone()),
    )
    .await;
}

/// Completes a mutual TLS handshake, and records the client's identity. A client gets an identity
/// only in this way.
async fn accept_mtls(
    connection: &mut Connection,
    session: &MeshClientSession,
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
    let identity =
        identity.ok_or_else(|| io::Error::other("the client's certificate has no SPIFFE id"))?;
    Arc::make_mut(&mut connection.peer).identity = Some(identity.into());
    session.origin.is_trunk.store(tls.alpn_protocol() == Some(MESH_HTTP.as_bytes()), Relaxed);
    Ok(Box::new(stream))
}

/// Returns the address that the client connected to before netfilter redirected the connection.
fn original_destination(stream: &TcpStream) -> io::Result<SocketAddr> {
    use rustix::net::sockopt::{ip_original_dst, ipv6_original_dst};
    let local = stream.local_addr()?;
    let original = match local {
        SocketAddr::V4(_) => ip_original_dst(stream).map(SocketAddr::V4),
        // Drop the IPv6 flow label, because it would make equal addresses compare as different.
        SocketAddr::V6(_) => {
            ipv6_original_dst(stream).map(|address| (*address.ip(), address.port()).into())
        }
    };
    Ok(original.unwrap_or(local))
}
