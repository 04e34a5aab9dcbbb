//! The hop: a proxy for redirected connections, which applications do not notice.
//!
//! ```text
//!  client ─▶ outbound hop ═══ mutual TLS ═══▶ inbound hop ─▶ server
//!            routes                           guards
//! ```
//!
//! `opening` waits until either end speaks, and `detect` names the protocol. Requests take the
//! gateway's way through `exchange`; all else goes through `stream`. A *trunk* is a pooled HTTP
//! connection between two proxies, which outlives the connections of their applications.

mod detect;
mod http1;
mod opening;
mod requests;
mod stream;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::Accepted;
use skiff_panics::{Work, guard};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tokio_rustls::server::StartHandshake;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::detect::Start;
use super::Connection;
use crate::request::Peer;
use crate::server::tunnel::End;
use crate::socket::{Io, Reset, Socket, TLS_QUEUE_BYTES};
use crate::table::traffic::Guards;
use crate::table::{Destination, Dialler, MESH_HTTP, Policy, spiffe_id};
use crate::telemetry::observer::Observer;
use crate::upstream::{Origin, pool};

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

    /// Returns the routes and guards of a connection, or the reason to refuse it.
    fn destination(&self, peer: &Peer) -> Result<Arc<Destination>, String>;

    /// Returns the origin of onward connections. An inbound one serves only this connection.
    fn dialler(&self, peer: &Peer) -> Dialler;

    /// Returns the settings for an inbound handshake. They must verify the client's certificate.
    fn tls(&self) -> BoxFuture<'_, io::Result<Arc<ServerConfig>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Returns the observer that takes the place of the metrics by route.
    fn observer(&self) -> Option<&dyn Observer> {
        None
    }
}

/// A socket of a hop.
#[derive(Clone)]
pub(crate) struct Entrance {
    pub(crate) side: Side,
    pub(crate) hop: Arc<dyn Hop>,
    pub(crate) changes: watch::Receiver<()>,
}

/// One connection through a hop.
pub(crate) struct Passage {
    pub(crate) hop: Arc<dyn Hop>,
    pub(crate) dialler: Dialler,
    pub(crate) origin: Arc<Origin>,
    side: Side,
    reset: Reset,
    destination: Mutex<(watch::Receiver<()>, Arc<Destination>)>,
    upgraded_rx: Mutex<Option<oneshot::Receiver<End>>>,
}

pub(super) async fn serve(
    Entrance { side, hop, mut changes }: Entrance,
    mut connection: Connection,
    stream: TcpStream,
) -> io::Result<()> {
    Arc::make_mut(&mut connection.peer).destination = Some(original_destination(&stream)?);
    let reset = Reset::default();
    let io = Box::new(Socket::resettable(stream, &reset)?);
    hop.ready(&connection.peer).await;
    changes.mark_unchanged();
    let passage = Arc::new(Passage {
        dialler: hop.dialler(&connection.peer),
        destination: Mutex::new((changes, look_up(&*hop, &connection.peer))),
        origin: Arc::default(),
        upgraded_rx: Mutex::default(),
        hop,
        side,
        reset,
    });
    connection.passage = Some(passage.clone());
    let (peer, stop, shared) = (connection.peer.clone(), connection.stop.clone(), passage.clone());
    let name = || "a connection of a hop".to_owned();
    // A task of its own, so that no request polls the other branch.
    let passing = Box::pin(async move { pass(connection, &shared, (io, Vec::new())).await });
    let mut passing = AbortOnDropHandle::new(tokio::spawn(guard(Work::Connection, name, passing)));
    tokio::select! {
    _ = &mut passing => {}
    Some(()) = passage.orphaned(&peer, stop) => passage.reset.arm(),
    }
    if side != Side::Outbound {
        pool::forget(&passage.dialler);
    }
    Ok(())
}

async fn pass(mut connection: Connection, passage: &Passage, mut client: End) -> Option<()> {
    loop {
        let (start, onward) = Box::pin(opening::wait(&connection, passage, &mut client)).await?;
        let to = passage.destination(&connection.peer);
        let is_admitted = Guards(&to.policies).admit_connection(&connection.peer.caller()).is_ok();
        match start {
            Start::Mesh(hello) => {
                drop(onward);
                let accepted = Box::pin(accept(&mut connection, passage, *hello, client.0)).await;
                let refuse = |error: &io::Error| {
                    stream::refuse(&connection, passage, &format!("mutual TLS failed: {error}"));
                };
                client = (accepted.inspect_err(refuse).ok()?, Vec::new());
                continue;
            }
            Start::Http1 if is_admitted => {
                *passage.origin.spare.lock() = onward.and_then(|onward| onward.opened.ok());
                let connection = Arc::new(connection);
                let rest = Box::pin(http1::serve(&connection, passage, client)).await?;
                passage.origin.spare.lock().take();
                Box::pin(stream::forward(&connection, passage, rest, None)).await;
            }
            Start::Http2 if is_admitted => {
                drop(onward);
                Box::pin(connection.serve_http(client.0, client.1)).await;
            }
            _ => Box::pin(stream::forward(&connection, passage, client, onward)).await,
        }
        return Some(());
    }
}

/// Completes a handshake of mutual TLS, which alone gives a client an identity.
async fn accept(
    connection: &mut Connection,
    passage: &Passage,
    hello: Accepted,
    io: Box<dyn Io>,
) -> io::Result<Box<dyn Io>> {
    let handshake = async {
        let config = passage.hop.tls().await?;
        StartHandshake::from_parts(hello, io).into_stream(config).await
    };
    let mut stream = timeout(connection.shared.options.first_request_timeout, handshake).await??;
    let session = stream.get_mut().1;
    session.set_buffer_limit(Some(TLS_QUEUE_BYTES));
    let identity = session.peer_certificates().and_then(|chain| spiffe_id(chain.first()?));
    let identity = identity.ok_or_else(|| io::Error::other("the client has no SPIFFE id"))?;
    Arc::make_mut(&mut connection.peer).identity = Some(identity.into());
    passage.origin.is_trunk.store(session.alpn_protocol() == Some(MESH_HTTP.as_bytes()), Relaxed);
    Ok(Box::new(stream))
}

impl Passage {
    /// Returns the newest routes and guards.
    pub(crate) fn destination(&self, peer: &Peer) -> Arc<Destination> {
        let (changes, known) = &mut *self.destination.lock();
        if changes.has_changed().unwrap_or(true) {
            changes.mark_unchanged();
            *known = look_up(&*self.hop, peer);
        }
        known.clone()
    }

    /// Returns the client's stream once it has got the response 101.
    pub(crate) async fn upgraded(&self) -> Option<End> {
        let upgraded_rx = self.upgraded_rx.lock().take();
        upgraded_rx?.await.ok()
    }

    /// Waits until socket and destination are gone, as with a deleted pod. A graceful close
    /// would wait for a peer that nothing reaches any more.
    async fn orphaned(&self, peer: &Peer, stop: CancellationToken) -> Option<()> {
        stop.cancelled().await;
        let mut changes = self.destination.lock().0.clone();
        while self.hop.destination(peer).is_ok() {
            changes.changed().await.ok()?;
        }
        Some(())
    }
}

/// A refusal becomes a guard that nothing passes.
fn look_up(hop: &dyn Hop, peer: &Peer) -> Arc<Destination> {
    hop.destination(peer).unwrap_or_else(|reason| {
        let closed = Policy { name: "the mesh".into(), invalid: Some(reason), ..Policy::default() };
        Arc::new(Destination { policies: vec![closed.into()], ..Destination::default() })
    })
}

/// Returns the address that the client dialled before netfilter redirected it.
fn original_destination(stream: &TcpStream) -> io::Result<SocketAddr> {
    use rustix::net::sockopt::{ip_original_dst, ipv6_original_dst};
    let local = stream.local_addr()?;
    let original = match local {
        SocketAddr::V4(_) => ip_original_dst(stream).map(SocketAddr::V4),
        // Without the flow label, which would make equal addresses differ.
        SocketAddr::V6(_) => ipv6_original_dst(stream).map(|to| (*to.ip(), to.port()).into()),
    };
    Ok(original.unwrap_or(local))
}
