//! The HTTPS server: accepts connections, serves them and shuts down gracefully.
//!
//! Every connection has its own task. The TLS handshake, request headers, blocked
//! writes and idle HTTP/2 connections have time-outs, so stalled clients hold no
//! resources.
//!
//! A client certificate is verified once per connection. A connection ends when its
//! certificate fails, because the next may succeed: with a renewed one or a corrected clock.
//!
//! At shutdown the listener closes first and watches end. A connection that is just
//! beginning may still send its request, because its client would not repeat a write.
//! Requests in progress have a grace period to finish. The connections of other masters
//! close last: those requests need them to commit.

pub(crate) mod handler;
pub(crate) mod header_errors;
pub(crate) mod io_timeout;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::FutureExt as _;
use http::{HeaderValue, Request, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use skiff_http::Listeners;
use skiff_panics::{Work, guard};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::Service as _;

use crate::authn::Peer;
use crate::monitoring::audit::ClientAddress;
use crate::pki::tls::PEER_PROTOCOL;
use crate::pki::{PEER_USER, Pki};
use crate::server::handler::ApiService;
use crate::server::header_errors::HeaderErrors;
use crate::server::io_timeout::{IoTimeout, Tunnel};

/// Time-out of the TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// Interval and time-out of pings on an idle HTTP/2 connection.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Grace period at shutdown for requests in progress.
const GRACE: Duration = Duration::from_secs(5);

/// Time at shutdown for the handshake of a new connection, and for its first request.
const ARRIVAL: Duration = Duration::from_secs(1);

/// Time before the expiry of a client's certificate from which HTTP/1 connections are not
/// kept alive. A client that has renewed it then never gets a 401.
const EXPIRY_MARGIN: Duration = Duration::from_secs(120);

/// Open connections. More wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 8192;

/// Concurrent streams of one HTTP/2 connection, as upstream.
const MAX_STREAMS: u32 = 250;

/// Bytes of headers in one HTTP/1.1 request, as upstream.
const MAX_HEADERS: usize = 1 << 20;

/// Bytes of URL and headers in one HTTP/2 request. The library reads no longer
/// URL and resets the stream, which Go's client repeats for a minute. It knows
/// this limit, and refuses such a request itself.
const MAX_HTTP2_HEADERS: u32 = 65_534;

/// Time-out for the first bytes of a connection.
const FIRST_READ: Duration = Duration::from_secs(30);

/// Configured time-outs of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// See [`crate::Config::header_timeout`].
    pub(crate) headers: Duration,
    /// See [`crate::Config::write_timeout`].
    pub(crate) write: Duration,
}

/// The two stages of a shutdown.
#[derive(Clone, Default)]
pub(crate) struct Shutdown {
    /// Cancelled to begin the shutdown.
    pub(crate) closing: CancellationToken,
    /// Cancelled by [`run`] after the last request.
    pub(crate) drained: CancellationToken,
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Accepts connections until cancelled, then waits for their end.
pub(crate) async fn run(
    listener: Listeners,
    tls: TlsAcceptor,
    service: ApiService,
    pki: Arc<Pki>,
    timeouts: Timeouts,
    shutdown: Shutdown,
) {
    let connections = TaskTracker::new();
    let clients = TaskTracker::new();
    let spawn = |(socket, client): (TcpStream, SocketAddr), permit: OwnedSemaphorePermit| {
        let tls = tls.clone();
        let service = service.clone();
        let pki = Arc::clone(&pki);
        let shutdown = shutdown.clone();
        let counted = clients.token();
        let name = move || format!("connection of {client}");
        connections.spawn(guard(Work::Request, name, async move {
            let accepted = Accepted { socket, client, counted };
            if let Err(error) = serve(accepted, tls, service, &pki, timeouts, shutdown).await {
                // Not an error of the server: clients disconnect at any time.
                tracing::debug!(%client, %error, "connection ended");
            }
            drop(permit);
        }));
    };
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let accepted = tokio::select! {
            () = shutdown.closing.cancelled() => break,
            accepted = async { (Arc::clone(&slots).acquire_owned().await, listener.accept().await) } => accepted,
        };
        match accepted {
            (Ok(permit), Ok(connection)) => spawn(connection, permit),
            (_, Err(error)) => {
                // Usually too many open files. The pause lets connections end.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            // Cannot happen: the semaphore is never closed.
            (Err(_), _) => break,
        }
    }
    // Closing would reset the connections in the backlog.
    for listener in listener.into_sockets().flat_map(|socket| socket.into_std()) {
        let permits = std::iter::from_fn(|| Arc::clone(&slots).try_acquire_owned().ok());
        let backlog = std::iter::from_fn(|| accept_now(&listener).ok());
        permits.zip(backlog).for_each(|(permit, connection)| spawn(connection, permit));
    }
    clients.close();
    clients.wait().await;
    shutdown.drained.cancel();
    connections.close();
    connections.wait().await;
}

/// Takes a connection from the backlog, without waiting for one.
fn accept_now(listener: &std::net::TcpListener) -> std::io::Result<(TcpStream, SocketAddr)> {
    let (socket, client) = listener.accept()?;
    socket.set_nonblocking(true)?;
    Ok((TcpStream::from_std(socket)?, client))
}

/// A new connection.
struct Accepted {
    socket: TcpStream,
    client: SocketAddr,
    /// Counts it among the clients that a shutdown waits for.
    counted: TaskTrackerToken,
}

async fn serve(
    Accepted { socket, client, counted }: Accepted,
    tls: TlsAcceptor,
    service: ApiService,
    pki: &Pki,
    timeouts: Timeouts,
    Shutdown { closing, drained }: Shutdown,
) -> Result<(), AnyError> {
    socket.set_nodelay(true)?;
    let stream = tokio::select! {
        () = closing.cancelled().then(|()| sleep(ARRIVAL)) => return Ok(()),
        accepted = timeout(HANDSHAKE, tls.accept(socket)) => accepted??,
    };
    if stream.get_ref().1.alpn_protocol() == Some(PEER_PROTOCOL) {
        drop(counted);
        return serve_peer(stream, service, pki, drained).await;
    }
    let first_read = timeouts.headers.min(FIRST_READ);
    let (stream, tunnel) = IoTimeout::new(stream, first_read, timeouts.write);
    let peer =
        Arc::new(Peer::new(pki.verifier(), stream.get_ref().get_ref().1.peer_certificates()));
    // Proxied responses of a pod may look like the HTTP library's errors.
    let foreign = Tunnel::default();
    let stream = HeaderErrors::new(stream, foreign.clone());
    let state = Arc::clone(&service.0);
    let quorum_lost = crate::masters::quorum_lost(state.registry.store.leadership());
    let requested = Arc::new(Notify::new());
    let request_seen = Arc::clone(&requested);
    let refused = CancellationToken::new();
    let refusal = refused.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        request_seen.notify_one();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(Arc::clone(&peer));
        request.extensions_mut().insert(ClientAddress(client.ip().to_canonical()));
        let is_http2 = request.version() == Version::HTTP_2;
        let now = skiff_clock::now();
        let is_last = !is_http2 && peer.is_refused_at(skiff_clock::later(now, EXPIRY_MARGIN));
        let refusal = (is_http2 && peer.is_refused_at(now)).then(|| refusal.clone());
        let answer = service.clone().call(request);
        let tunnel = tunnel.clone();
        let foreign = foreign.clone();
        async move {
            let mut response = answer.await?;
            if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            match response.status() {
                StatusCode::SWITCHING_PROTOCOLS => {
                    tunnel.begin();
                    foreign.begin();
                }
                StatusCode::URI_TOO_LONG | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => {
                    foreign.begin();
                }
                StatusCode::UNAUTHORIZED => refusal.iter().for_each(CancellationToken::cancel),
                _ => {}
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = auto::Builder::new(skiff_http::Executor(Work::Request));
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts.headers)
        .max_buf_size(MAX_HEADERS);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HTTP2_HEADERS);
    let connection = http.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => return ended,
        // Its watches would stay silent; the next connection may reach a healthy master.
        () = quorum_lost => connection.as_mut().graceful_shutdown(),
        () = state.health.stalled.notified() => connection.as_mut().graceful_shutdown(),
        () = refused.cancelled() => connection.as_mut().graceful_shutdown(),
        _ = closing.cancelled().then(|()| timeout(ARRIVAL, requested.notified())) => {
            connection.as_mut().graceful_shutdown();
        }
    }
    timeout(GRACE, connection)
        .await
        .unwrap_or_else(|_| Err("still busy at the end of the grace period".into()))
}

/// Passes the connection of another master to the store.
async fn serve_peer(
    stream: TlsStream<TcpStream>,
    service: ApiService,
    pki: &Pki,
    cancel: CancellationToken,
) -> Result<(), AnyError> {
    match Peer::new(pki.verifier(), stream.get_ref().1.peer_certificates()) {
        Peer::Certificate { user, .. } if user.name == PEER_USER => {}
        Peer::Certificate { .. } | Peer::Unknown | Peer::Refused => {
            return Err("only masters may speak to the store".into());
        }
    }
    let store = service.0.registry.store.clone();
    tokio::select! {
        () = cancel.cancelled() => Ok(()),
        ended = store.accept_peer(stream) => Ok(ended?),
    }
}
