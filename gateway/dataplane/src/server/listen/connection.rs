//! Manages a client's HTTP connection: enforces its limits and timeouts, and closes it gracefully.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{AbortHandle, Either, select};
use http::HeaderValue;
use parking_lot::Mutex;
use skiff_util::panics::{Work, guard};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::admission::ConnectionPermit;
use super::hop::MeshClientSession;
use super::linger::DrainOnCloseStream;
use super::{ConnectionConfig, PortRx, SocketRole, http1, http2};
use crate::message::RequestRefusal;
use crate::server::{Peer, StateSharedByWorkers};
use crate::socket::Io;
use crate::table::{ClientValidation, Dialler, Port};
use crate::telemetry::observer::Observer;

/// The time that a connection waits before it begins a graceful shutdown.
///
/// If the proxy closes an idle HTTP/1 connection, the client may be sending its next request at the
/// same moment. During this delay, a response can announce the close with `Connection: close`.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Connection {
    pub(crate) shared: Arc<StateSharedByWorkers>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) tls: Option<TlsHandshakeSettings>,
    /// The client's address as a header value. It is formatted only once for all requests.
    pub(crate) client_header: HeaderValue,
    /// The port that the client connected to, if a PROXY protocol header specifies it.
    pub(crate) proxied_port: Option<u16>,
    /// Whether the client may still be sending data: either a request body, or a first request head
    /// that is too large.
    pub(crate) uploading: AtomicBool,
    pub(super) stop: CancellationToken,
    /// Whether `stop` was cancelled. This copy lets each response check the state without taking
    /// the lock inside `stop`.
    is_closing: AtomicBool,
    /// Tells the HTTP/1 or HTTP/2 server to accept no further requests on this connection.
    shutdown: AtomicBool,
    pub(super) role: SocketRole,
    /// The connection's state in the mesh proxy. It is set when the destination is known, and is
    /// always `None` in the gateway.
    pub(super) hop_session: Option<Arc<MeshClientSession>>,
    permit: ConnectionPermit,
    /// The address that the connection comes from, even if a PROXY protocol header names another
    /// client.
    source: IpAddr,
    open_requests: AtomicU32,
    waiting_requests: AtomicU32,
    /// The last time when a request began or a response made progress.
    last_progress: Mutex<Option<Instant>>,
}

pub(crate) struct TlsHandshakeSettings {
    pub(crate) validation: Option<ClientValidation>,
    /// Whether the TLS handshake requested a client certificate because a route needs one.
    pub(crate) has_requested_certificate: bool,
}

/// A guard that counts as one open request of a connection. The proxy normally disconnects a client
/// that is inactive for too long. It does not do so while this request waits for a backend, because
/// that delay is not the client's fault.
pub(crate) struct ActiveRequest {
    pub(crate) connection: Arc<Connection>,
    /// Whether the request is within the connection limit.
    is_within_limit: bool,
    is_waiting: bool,
    /// Aborts only this HTTP/2 stream, not the whole connection. It is set only in the mesh proxy,
    /// for requests that enter a pod.
    pub(crate) abort: Option<AbortHandle>,
    _permit: Option<ConnectionPermit>,
}

impl Connection {
    pub(super) fn new(
        shared: Arc<StateSharedByWorkers>,
        role: SocketRole,
        permit: ConnectionPermit,
        stop: CancellationToken,
    ) -> Self {
        let client_header = crate::message::header_value_or_empty(permit.client.to_string());
        let is_closing = stop.is_cancelled().into();
        Self {
            shared,
            peer: Arc::new(Peer::new(permit.client)),
            tls: None,
            client_header,
            proxied_port: None,
            shutdown: false.into(),
            stop,
            is_closing,
            role,
            hop_session: None,
            source: permit.client,
            permit,
            uploading: true.into(),
            open_requests: 0.into(),
            waiting_requests: 0.into(),
            last_progress: None.into(),
        }
    }

    pub(crate) fn client(&self) -> IpAddr {
        self.permit.client
    }

    /// Returns whether `port` accepts the machine that this connection comes from.
    pub(crate) fn may_use(&self, port: &Port) -> bool {
        port.clients.contains(self.source)
    }

    /// Replaces the proxy's address with the client and destination from the PROXY protocol header.
    /// Fails if that client would exceed the connection limit.
    pub(super) fn set_proxied_client(
        &mut self,
        client: IpAddr,
        destination: SocketAddr,
    ) -> io::Result<()> {
        let permit = self
            .shared
            .connection_limiter
            .try_admit(client, self.shared.edge.read().is_trusted_proxy(client));
        self.permit = permit.ok_or(io::ErrorKind::QuotaExceeded)?;
        self.peer = Arc::new(Peer { destination: Some(destination), ..Peer::new(client) });
        self.client_header = crate::message::header_value_or_empty(client.to_string());
        self.proxied_port = Some(destination.port());
        Ok(())
    }

    /// Returns the extra state that the mesh proxy keeps for this connection, such as its
    /// destination. Returns `None` for a connection of the gateway.
    pub(crate) fn mesh_proxy_session(&self) -> Option<&MeshClientSession> {
        self.hop_session.as_deref()
    }

    pub(crate) fn observer(&self) -> Option<&dyn Observer> {
        self.mesh_proxy_session()?.hop.observer()
    }

    pub(crate) fn dialler(&self) -> Dialler {
        self.mesh_proxy_session()
            .map_or_else(|| self.shared.dialler.read().clone(), |session| session.dialler.clone())
    }

    /// Returns a receiver that signals each change of the port's settings, which [`Self::port`]
    /// returns. If the settings have already changed since the listening socket was opened, the
    /// receiver signals at once. Returns `None` if the socket is not in the routing table.
    pub(crate) fn port_changes(&self) -> Option<PortRx> {
        if let SocketRole::Traffic(port_rx) = &self.role { Some(port_rx.clone()) } else { None }
    }

    pub(super) fn take_shutdown_request(&self) -> bool {
        self.shutdown.load(Relaxed) && self.shutdown.swap(false, Relaxed)
    }

    /// Closes the connection gracefully.
    pub(crate) fn close(&self) {
        self.is_closing.store(true, Relaxed);
        self.stop.cancel();
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Relaxed)
    }

    /// Returns the newest configuration for this connection, or `None` for a connection to the
    /// admin port.
    pub(crate) fn config(&self) -> Option<ConnectionConfig> {
        match self.mesh_proxy_session() {
            Some(session) => Some(ConnectionConfig::Destination(session.destination(&self.peer))),
            None => self.port().map(ConnectionConfig::Port),
        }
    }

    /// Returns the current listeners and routes of the gateway port that accepted this connection.
    /// Returns `None` if the connection belongs to the mesh proxy or to the admin port.
    pub(super) fn port(&self) -> Option<Arc<Port>> {
        if let SocketRole::Traffic(port_rx) = &self.role {
            Some(port_rx.borrow().clone())
        } else {
            None
        }
    }

    /// Serves HTTP/1 or HTTP/2 on the stream `io`. `early` contains the bytes that were already
    /// read from the stream.
    pub(super) async fn serve_http(self, mut io: Box<dyn Io>, mut early: Vec<u8>) {
        let this = Arc::new(self);
        // Start a watchdog. It detects when the client is inactive for too long, or when the
        // connection must stop. The watchdog runs in a separate task, so that its timers are not
        // polled for every request.
        let watching = guard(
            Work::Connection,
            || "the timeout watchdog of a connection".into(),
            this.clone().wait_for_stall_or_stop(),
        );
        let mut watchdog = AbortOnDropHandle::new(tokio::spawn(watching));
        let detected = tokio::select! {
            detected = http2::detect_http2(&mut io, &mut early) => detected,
            _ = &mut watchdog => return,
        };
        let io = DrainOnCloseStream::new(io, early.into(), this.clone());
        let mut serving = match detected {
            Ok(true) => http2::serve_http2(&this, io).map(drop).boxed(),
            Ok(false) => http1::serve_http1(&this, io).boxed(),
            Err(_) => return,
        };
        let Either::Right((watchdog_result, _)) = select(&mut serving, watchdog).await else {
            return;
        };
        let has_stalled = matches!(watchdog_result, Ok(Ok(true)));
        this.shutdown.store(true, Relaxed);
        // If the client was inactive for too long, close the connection after a short delay. A new
        // request may have arrived just as the timeout expired. If that request is waiting for a
        // backend, let it finish first.
        if has_stalled
            && (timeout(CLOSE_DELAY, &mut serving).await.is_ok()
                || this.waiting_requests.load(Relaxed) == 0)
        {
            return;
        }
        tokio::select! {
            _ = serving => {}
            () = this.wait_until_stalled() => {}
        }
    }

    /// Waits until the connection should close. Returns `true` if the client has stalled, and
    /// `false` if the connection was told to stop.
    async fn wait_for_stall_or_stop(self: Arc<Self>) -> bool {
        let stopped = async {
            self.stop.cancelled().await;
            self.close();
            sleep(CLOSE_DELAY).await;
        };
        tokio::select! {
            () = self.wait_until_stalled() => true,
            () = stopped => false,
        }
    }

    /// Waits until the client has stalled. A stalled client has sent no complete request head and
    /// read no data for too long.
    async fn wait_until_stalled(&self) {
        sleep(self.shared.options.first_request_timeout).await;
        while let Some(left) = self.time_until_timeout() {
            sleep(left).await;
        }
    }

    /// Returns the time until the client's timeout expires. Returns `None` if it has expired, or if
    /// the client has sent no request yet. The timeout is paused while a request waits for a
    /// backend.
    fn time_until_timeout(&self) -> Option<Duration> {
        let last_progress = (*self.last_progress.lock())?;
        let limit = self.shared.options.client_timeout;
        if self.waiting_requests.load(Relaxed) > 0 {
            Some(limit)
        } else {
            limit.checked_sub(last_progress.elapsed())
        }
    }
}

impl ActiveRequest {
    /// Registers a new request on the connection. Each additional concurrent HTTP/2 stream counts
    /// against the connection limit, because it may need its own connection to a backend.
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        let is_only_request = connection.open_requests.fetch_add(1, Relaxed) == 0;
        let permit = if is_only_request { None } else { connection.permit.try_admit_again() };
        let mut request = Self {
            connection,
            is_within_limit: is_only_request || permit.is_some(),
            is_waiting: false,
            abort: None,
            _permit: permit,
        };
        request.record_request_activity(true);
        request
    }

    pub(crate) fn check_within_limit(&self) -> Result<(), RequestRefusal> {
        self.is_within_limit.then_some(()).ok_or_else(|| {
            RequestRefusal::unavailable(
                "too many open requests; the proxy has reached its connection limit",
            )
        })
    }

    /// Records that the request has made progress, and whether it now waits for a backend.
    pub(crate) fn record_request_activity(&mut self, is_waiting: bool) {
        *self.connection.last_progress.lock() = Some(Instant::now());
        match (std::mem::replace(&mut self.is_waiting, is_waiting), is_waiting) {
            (false, true) => _ = self.connection.waiting_requests.fetch_add(1, Relaxed),
            (true, false) => _ = self.connection.waiting_requests.fetch_sub(1, Relaxed),
            _ => {}
        }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.record_request_activity(false);
        self.connection.open_requests.fetch_sub(1, Relaxed);
    }
}
