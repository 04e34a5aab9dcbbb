//! The HTTPS server, which accepts connections, serves them and shuts down gracefully.
//!
//! The API server has many clients, and some of them stall or disappear. One such client must not
//! delay the others, or occupy resources for ever. So every connection has its own task. There are
//! also timeouts for the TLS handshake, for request headers, for blocked writes and for idle HTTP/2
//! connections. This file deals only with connections. The module `handler` responds to the
//! requests that arrive on them.
//!
//! A client certificate is verified once per connection. If the certificate is invalid, revoked or
//! expired, the server closes the connection. The client's next connection may then succeed, for
//! example with a renewed certificate or a corrected clock.
//!
//! A shutdown should not lose any request, so it has these stages:
//!
//! 1. The listener and all watches are closed.
//! 2. A connection that was just opened may still send its first request, because its client would
//!    not repeat a failed write.
//! 3. Requests in progress get a grace period in which they can finish.
//! 4. The connections of other masters are closed last, because the requests in progress need these
//!    connections to commit their writes.

pub(crate) mod handler;
pub(crate) mod io_timeout;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use skiff_http::Listeners;
use skiff_util::panics::{Work, guard};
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
use crate::error::ApiError;
use crate::monitoring::audit::ClientAddress;
use crate::pki::tls::PEER_PROTOCOL;
use crate::pki::{PEER_USER, Pki};
use crate::server::handler::ApiService;
use crate::server::io_timeout::{IoTimeout, Tunnel};

/// The maximum time that a new connection may take for its TLS handshake with the API server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The server pings an idle HTTP/2 connection at this interval, and waits equally long for the
/// reply.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// When the server closes a connection, its requests in progress get this much time to finish.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// During a shutdown, a new connection gets this much time to complete its TLS handshake. It gets
/// the same time to send its first request.
const NEW_CONNECTION_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// If a client's certificate expires within this time, its HTTP/1 connection is closed after each
/// response. A client that has renewed its certificate then reconnects, and never gets a 401.
const CERTIFICATE_EXPIRY_MARGIN: Duration = Duration::from_secs(120);

/// The maximum number of open connections. Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 8192;

/// The maximum number of concurrent streams on one HTTP/2 connection. Kubernetes has the same
/// limit.
const MAX_STREAMS: u32 = 250;

/// The maximum size of the headers of one HTTP/1.1 request. Kubernetes has the same limit.
const MAX_HTTP1_HEADER_BYTES: usize = 1 << 20;

/// The maximum size of the URL and the headers of one HTTP/2 request.
///
/// The HTTP library cannot read a longer URL, and resets the stream instead. Go's HTTP client would
/// then retry the request for a minute. The server announces this limit, so that the client rejects
/// such a request without sending it.
const MAX_HTTP2_HEADER_BYTES: u32 = 65_534;

/// After the TLS handshake, a client must send its first bytes within this time.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeouts of a connection that come from the server's configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// A client must send a request's headers within this time. See
    /// [`crate::Config::header_timeout`].
    pub(crate) headers: Duration,
    /// A write to a client may be blocked for at most this long. See
    /// [`crate::Config::write_timeout`].
    pub(crate) write: Duration,
}

/// The two signals that coordinate the server's shutdown.
#[derive(Clone, Default)]
pub(crate) struct ShutdownSignals {
    /// The server's owner cancels this token to begin the shutdown.
    pub(crate) closing: CancellationToken,
    /// [`run`] cancels this token when all client connections have been closed.
    pub(crate) drained: CancellationToken,
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Runs the server. Accepts connections until the shutdown begins, and then waits until all
/// connections have been closed.
pub(crate) async fn run(
    listener: Listeners,
    tls: TlsAcceptor,
    service: ApiService,
    pki: Arc<Pki>,
    timeouts: Timeouts,
    shutdown: ShutdownSignals,
) {
    let server = Server {
        context: ConnectionContext { tls, service, pki, timeouts, shutdown },
        free_slots: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        connection_tasks: TaskTracker::new(),
        client_connections: TaskTracker::new(),
    };
    server.accept_until_shutdown(&listener).await;

    // The shutdown has begun. Accept no new connections, and let the clients finish.
    server.accept_backlog_and_close(listener);
    server.client_connections.close();
    server.client_connections.wait().await;

    // The Raft connections from other masters stayed open, so that the clients' last writes could
    // be committed. All clients have finished now, so close the Raft connections too.
    server.context.shutdown.drained.cancel();
    server.connection_tasks.close();
    server.connection_tasks.wait().await;
}

/// Accepts connections, and keeps track of the tasks that serve them.
struct Server {
    context: ConnectionContext,
    /// This semaphore has one permit for each further connection that may be opened.
    free_slots: Arc<Semaphore>,
    /// The tasks that serve this server's open TCP connections, both from API clients and from
    /// other masters.
    connection_tasks: TaskTracker,
    /// Counts the open connections, except for the Raft connections of other masters.
    client_connections: TaskTracker,
}

/// Everything that a task needs to serve a connection. Each task gets its own clone.
#[derive(Clone)]
struct ConnectionContext {
    /// Performs the server's side of the TLS handshake.
    tls: TlsAcceptor,
    /// Responds to requests.
    service: ApiService,
    /// The cluster's certificate authority. Client certificates are verified against it.
    pki: Arc<Pki>,
    timeouts: Timeouts,
    shutdown: ShutdownSignals,
}

impl Server {
    /// Starts a task for each new connection, until the shutdown begins.
    async fn accept_until_shutdown(&self, listener: &Listeners) {
        loop {
            // The number of open connections is limited. Wait until there is room for another
            // connection before accepting it. Until then, new connections wait in the kernel's
            // listen queue.
            let next_connection = async {
                let slot = Arc::clone(&self.free_slots).acquire_owned().await;
                let accepted = listener.accept().await;
                (slot, accepted)
            };
            let (slot, accepted) = tokio::select! {
                () = self.context.shutdown.closing.cancelled() => return,
                next = next_connection => next,
            };

            // Acquiring a slot cannot fail, because the semaphore is never closed.
            let Ok(slot) = slot else { return };
            match accepted {
                Ok((socket, client)) => self.spawn_connection_task(socket, client, slot),
                Err(error) => {
                    // The usual cause is too many open files. Pause, so that other connections
                    // have time to close.
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Accepts the connections that are waiting in the kernel's backlog, and closes the listener.
    /// If the listener were closed first, the kernel would reset these connections.
    fn accept_backlog_and_close(&self, listener: Listeners) {
        for listening_socket in listener.into_sockets() {
            let Ok(listening_socket) = listening_socket.into_std() else { continue };
            while let Ok(slot) = Arc::clone(&self.free_slots).try_acquire_owned() {
                let Ok((socket, client)) = accept_without_waiting(&listening_socket) else { break };
                self.spawn_connection_task(socket, client, slot);
            }
        }
    }

    /// Starts the task that serves one connection. The task releases `slot` when it finishes.
    fn spawn_connection_task(
        &self,
        socket: TcpStream,
        client: SocketAddr,
        slot: OwnedSemaphorePermit,
    ) {
        let context = self.context.clone();
        let client_token = self.client_connections.token();
        let describe_task = move || format!("connection of {client}");

        // `guard` catches a panic, so that a bug closes only this connection.
        self.connection_tasks.spawn(guard(Work::Request, describe_task, async move {
            let connection = AcceptedConnection { socket, client, client_token };
            if let Err(error) = serve_connection(connection, context).await {
                // Clients may disconnect at any time, so this is not a fault of the server.
                tracing::debug!(%client, %error, "connection ended");
            }
            drop(slot);
        }));
    }
}

/// Accepts a connection from the kernel's backlog. Fails at once if the backlog is empty.
fn accept_without_waiting(
    listener: &std::net::TcpListener,
) -> std::io::Result<(TcpStream, SocketAddr)> {
    let (socket, client) = listener.accept()?;
    socket.set_nonblocking(true)?;
    Ok((TcpStream::from_std(socket)?, client))
}

/// A TCP connection that was just accepted, and has not done its TLS handshake yet.
struct AcceptedConnection {
    socket: TcpStream,
    /// The IP address and port of the client.
    client: SocketAddr,
    /// While this token exists, the connection counts as a client, and a shutdown waits for it.
    client_token: TaskTrackerToken,
}

/// Serves one connection, from its TLS handshake until it is closed.
async fn serve_connection(
    accepted: AcceptedConnection,
    context: ConnectionContext,
) -> Result<(), AnyError> {
    let AcceptedConnection { socket, client, client_token } = accepted;
    let ConnectionContext { tls, service, pki, timeouts, shutdown } = context;
    let ShutdownSignals { closing, drained } = shutdown;
    socket.set_nodelay(true)?;

    // Perform the TLS handshake. If a shutdown begins, the handshake gets only a little more time.
    let shutdown_deadline = async {
        closing.cancelled().await;
        sleep(NEW_CONNECTION_GRACE_PERIOD).await;
    };
    let stream = tokio::select! {
        () = shutdown_deadline => return Ok(()),
        handshake = timeout(HANDSHAKE_TIMEOUT, tls.accept(socket)) => handshake??,
    };

    // Other masters send their Raft messages to the same port. They request a separate protocol
    // in the handshake (ALPN), and their connections do not count as clients.
    let (_, tls_session) = stream.get_ref();
    if tls_session.alpn_protocol() == Some(PEER_PROTOCOL) {
        drop(client_token);
        return serve_master_connection(stream, service, &pki, drained).await;
    }

    // Limit how long the client may stall.
    let first_read_timeout = timeouts.headers.min(FIRST_READ_TIMEOUT);
    let (stream, tunnel) = IoTimeout::new(stream, first_read_timeout, timeouts.write);

    // Verify the client's certificate once, for all requests on this connection.
    let (_, tls_session) = stream.get_ref().get_ref();
    let peer = Arc::new(Peer::new(pki.verifier(), tls_session.peer_certificates()));

    // Let the HTTP library read requests, and pass each request to the API service.
    let state = Arc::clone(&service.0);
    let quorum_lost = crate::masters::wait_for_quorum_loss(state.registry.store.leadership());
    let request_arrived = Arc::new(Notify::new());
    let certificate_rejected = CancellationToken::new();
    let handler = ConnectionHandler {
        service,
        peer,
        client,
        tunnel,
        request_arrived: Arc::clone(&request_arrived),
        certificate_rejected: certificate_rejected.clone(),
    };
    let http_service = hyper::service::service_fn(move |request: Request<Incoming>| {
        handler.handle_request(request)
    });
    let http = configure_http(timeouts.headers);
    let connection = http.serve_connection_with_upgrades(TokioIo::new(stream), http_service);
    tokio::pin!(connection);

    // During a shutdown, a connection without any request gets a moment to send its first one.
    let shutting_down = async {
        closing.cancelled().await;
        let _ = timeout(NEW_CONNECTION_GRACE_PERIOD, request_arrived.notified()).await;
    };

    // Serve requests until the connection ends, or until the server has a reason to close it.
    tokio::select! {
        result = connection.as_mut() => return result,
        // Without a quorum, or with a stalled store, the client's watches would get no events.
        // The client's next connection may reach a healthy master.
        () = quorum_lost => {}
        () = state.health.stalled.notified() => {}
        () = certificate_rejected.cancelled() => {}
        () = shutting_down => {}
    }

    // Accept no more requests, and give the requests in progress time to finish.
    connection.as_mut().graceful_shutdown();
    timeout(GRACE_PERIOD, connection).await.unwrap_or_else(|_| {
        Err("requests were still running at the end of the grace period".into())
    })
}

/// Configures the timeouts and limits of the HTTP library, for both HTTP/1 and HTTP/2.
fn configure_http(header_timeout: Duration) -> auto::Builder<skiff_http::Executor> {
    let mut http = auto::Builder::new(skiff_http::Executor(Work::Request));
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(MAX_HTTP1_HEADER_BYTES);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HTTP2_HEADER_BYTES);
    http
}

/// Passes the requests of one connection to the API service. Depending on a response, it may also
/// close the connection or mark it as a tunnel.
struct ConnectionHandler {
    service: ApiService,
    /// The result of verifying the client's certificate.
    peer: Arc<Peer>,
    /// The IP address and port of the client.
    client: SocketAddr,
    /// A tunnel has no write timeout, and ends when its client loses access.
    tunnel: Tunnel,
    /// The handler notifies the connection's task here whenever a request arrives.
    request_arrived: Arc<Notify>,
    /// Cancelling this token closes the connection because of a bad client certificate.
    certificate_rejected: CancellationToken,
}

impl ConnectionHandler {
    /// Starts to handle one request, and returns the future of its response.
    fn handle_request(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> + Send + use<> {
        self.request_arrived.notify_one();

        // Attach the client's identity for authentication, and its address for the audit log.
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(Arc::clone(&self.peer));
        request.extensions_mut().insert(ClientAddress(self.client.ip().to_canonical()));

        // A client can present a new certificate only on a new connection. So an HTTP/1
        // connection is closed if its certificate is invalid or expires soon. An HTTP/2
        // connection is closed when its invalid or expired certificate has caused a 401.
        let is_http2 = request.version() == Version::HTTP_2;
        let now = skiff_util::clock::now();
        let soon = skiff_util::clock::later(now, CERTIFICATE_EXPIRY_MARGIN);
        let authenticator = &self.service.0.authenticator;
        let is_last_request = !is_http2 && authenticator.refuses_certificate(&self.peer, soon);
        let cancel_if_unauthorized =
            if is_http2 && authenticator.refuses_certificate(&self.peer, now) {
                Some(self.certificate_rejected.clone())
            } else {
                None
            };

        let pending_response =
            check_header_bytes(request.headers()).map(|()| self.service.clone().call(request));
        let tunnel = self.tunnel.clone();
        async move {
            let mut response = match pending_response {
                Ok(response) => response.await?,
                Err(refusal) => return Ok(refusal.into_response()),
            };
            let status = response.status();

            if status == StatusCode::SWITCHING_PROTOCOLS {
                // The connection now carries another protocol, for example for `kubectl exec`.
                tunnel.begin(response.extensions_mut().remove());
            } else if is_last_request {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(header::CONNECTION, close);
            }

            if status == StatusCode::UNAUTHORIZED
                && let Some(certificate_rejected) = &cancel_if_unauthorized
            {
                certificate_rejected.cancel();
            }
            Ok::<_, Infallible>(response)
        }
    }
}

/// Refuses headers whose names and values have more than [`MAX_HTTP1_HEADER_BYTES`] in total.
///
/// The HTTP library responds with a 431 itself if the headers exceed its buffer. But one read can
/// put more into that buffer than the limit. So without this check, the result would depend on how
/// the network divides the request.
fn check_header_bytes(headers: &HeaderMap) -> Result<(), ApiError> {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    if sizes.sum::<usize>() <= MAX_HTTP1_HEADER_BYTES {
        return Ok(());
    }
    Err(ApiError::new(
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        "RequestHeaderFieldsTooLarge",
        "the headers of the request are too many or too long: the limit is 100 headers with a \
         total size of 1 MiB",
    ))
}

/// Checks that a Raft connection comes from another master, and passes the connection to the store.
/// The connection is closed when `cancel` is cancelled.
async fn serve_master_connection(
    stream: TlsStream<TcpStream>,
    service: ApiService,
    pki: &Pki,
    cancel: CancellationToken,
) -> Result<(), AnyError> {
    let (_, tls_session) = stream.get_ref();
    match Peer::new(pki.verifier(), tls_session.peer_certificates()) {
        Peer::Certificate(certificate) if certificate.user.name == PEER_USER => {}
        Peer::Certificate(_) | Peer::Unknown | Peer::Refused => {
            return Err("a valid master certificate is required to connect to the store".into());
        }
    }
    let store = service.0.registry.store.clone();
    tokio::select! {
        () = cancel.cancelled() => Ok(()),
        result = store.accept_peer(stream) => Ok(result?),
    }
}
