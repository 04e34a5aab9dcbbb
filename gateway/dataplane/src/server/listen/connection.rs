//! A client's HTTP connection: limits, time-outs and graceful close.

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
use skiff_panics::{Work, guard};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::admission::Ticket;
use super::hop::Session;
use super::linger::Lingering;
use super::{Config, PortRx, Role, http1, http2};
use crate::message::Refusal;
use crate::server::{Peer, Shared};
use crate::socket::Io;
use crate::table::{ClientValidation, Dialler, Port};
use crate::telemetry::observer::Observer;

/// Closing an idle HTTP/1 connection races with the client's next request. A
/// draining connection first waits this long for a response to announce the close in.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) tls: Option<Handshake>,
    /// The client's address, formatted once.
    pub(crate) client_header: HeaderValue,
    /// The port that the client dialled, if a PROXY header names one.
    pub(crate) proxied_port: Option<u16>,
    /// The client may still be sending: a body, or a first head that is too large.
    pub(crate) uploading: AtomicBool,
    pub(super) stop: CancellationToken,
    /// Mirrors `stop`, so that a response can test it without taking its lock.
    is_closing: AtomicBool,
    /// Tells the server of either HTTP version to take no further request.
    shutdown: AtomicBool,
    pub(super) role: Role,
    /// Set in a hop, once the destination is known.
    pub(super) hop_session: Option<Arc<Session>>,
    ticket: Ticket,
    requests: AtomicU32,
    busy: AtomicU32,
    /// The last time that a request began or its response advanced.
    last_progress: Mutex<Option<Instant>>,
}

pub(crate) struct Handshake {
    pub(crate) validation: Option<ClientValidation>,
    /// The client was asked for a certificate on behalf of a route.
    pub(crate) has_asked: bool,
}

/// Suspends the client's time-out while a request waits for a backend.
pub(crate) struct Busy {
    pub(crate) connection: Arc<Connection>,
    /// False for a request over the connection limit.
    admitted: bool,
    active: bool,
    /// Ends this HTTP/2 stream alone, in an inbound hop.
    pub(crate) abort: Option<AbortHandle>,
    _ticket: Option<Ticket>,
}

impl Connection {
    pub(super) fn new(
        shared: Arc<Shared>,
        role: Role,
        ticket: Ticket,
        stop: CancellationToken,
    ) -> Self {
        let client_header = crate::message::value(ticket.client.to_string());
        let is_closing = stop.is_cancelled().into();
        Self {
            shared,
            peer: Arc::new(Peer::new(ticket.client)),
            tls: None,
            client_header,
            proxied_port: None,
            shutdown: false.into(),
            stop,
            is_closing,
            role,
            hop_session: None,
            ticket,
            uploading: true.into(),
            requests: 0.into(),
            busy: 0.into(),
            last_progress: None.into(),
        }
    }

    pub(crate) fn client(&self) -> IpAddr {
        self.ticket.client
    }

    /// Treats the connection as that of the client in its PROXY header.
    pub(super) fn proxy_for(&mut self, client: IpAddr, destination: SocketAddr) -> io::Result<()> {
        let ticket = self.shared.admission.admit(client, self.shared.edge.read().trusts(client));
        self.ticket = ticket.ok_or(io::ErrorKind::QuotaExceeded)?;
        self.peer = Arc::new(Peer { destination: Some(destination), ..Peer::new(client) });
        self.client_header = crate::message::value(client.to_string());
        self.proxied_port = Some(destination.port());
        Ok(())
    }

    /// Returns `None` at the edge.
    pub(crate) fn hop_session(&self) -> Option<&Session> {
        self.hop_session.as_deref()
    }

    pub(crate) fn observer(&self) -> Option<&dyn Observer> {
        self.hop_session()?.hop.observer()
    }

    pub(crate) fn dialler(&self) -> Dialler {
        self.hop_session()
            .map_or_else(|| self.shared.dialler.read().clone(), |it| it.dialler.clone())
    }

    /// Announces another [`Self::port`]. It has yet to see every change since the socket was opened.
    pub(crate) fn changes(&self) -> Option<PortRx> {
        if let Role::Traffic(port_rx) = &self.role { Some(port_rx.clone()) } else { None }
    }

    pub(super) fn take_shutdown(&self) -> bool {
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

    /// Returns the newest configuration, or `None` on the admin port.
    pub(crate) fn config(&self) -> Option<Config> {
        match self.hop_session() {
            Some(session) => Some(Config::Destination(session.destination(&self.peer))),
            None => self.port().map(Config::Port),
        }
    }

    /// As [`Self::config`], at the edge.
    pub(super) fn port(&self) -> Option<Arc<Port>> {
        if let Role::Traffic(port_rx) = &self.role { Some(port_rx.borrow().clone()) } else { None }
    }

    /// Serves a stream from which `early` was already read.
    pub(super) async fn serve_http(self, mut io: Box<dyn Io>, mut early: Vec<u8>) {
        let this = Arc::new(self);
        // A task of its own, so that its timers are not polled with every request.
        let watching = guard(Work::Connection, || "a watchdog".into(), this.clone().watch());
        let mut watchdog = AbortOnDropHandle::new(tokio::spawn(watching));
        let detected = tokio::select! {
            detected = http2::detect(&mut io, &mut early) => detected,
            _ = &mut watchdog => return,
        };
        let io = Lingering::new(io, early.into(), this.clone());
        let mut serving = match detected {
            Ok(true) => http2::serve(&this, io).map(drop).boxed(),
            Ok(false) => http1::serve(&this, io).boxed(),
            Err(_) => return,
        };
        let Either::Right((stalled, _)) = select(&mut serving, watchdog).await else { return };
        let stalled = matches!(stalled, Ok(Ok(true)));
        this.shutdown.store(true, Relaxed);
        // A request that arrived at the last moment still finishes.
        if stalled
            && (timeout(CLOSE_DELAY, &mut serving).await.is_ok() || this.busy.load(Relaxed) == 0)
        {
            return;
        }
        tokio::select! {
            _ = serving => {}
            () = this.stalled() => {}
        }
    }

    /// Returns when the connection is to close, with `true` if the client has stalled.
    async fn watch(self: Arc<Self>) -> bool {
        let stopped = async {
            self.stop.cancelled().await;
            self.close();
            sleep(CLOSE_DELAY).await;
        };
        tokio::select! {
            () = self.stalled() => true,
            () = stopped => false,
        }
    }

    /// Returns when the client has completed no request head and read nothing for too long.
    async fn stalled(&self) {
        sleep(self.shared.options.first_request_timeout).await;
        while let Some(left) = self.time_left() {
            sleep(left).await;
        }
    }

    /// Returns the rest of the client's time-out, which pauses while a request waits for a backend.
    fn time_left(&self) -> Option<Duration> {
        let since = (*self.last_progress.lock())?;
        let limit = self.shared.options.client_timeout;
        if self.busy.load(Relaxed) > 0 { Some(limit) } else { limit.checked_sub(since.elapsed()) }
    }
}

impl Busy {
    /// Each further HTTP/2 stream counts as a connection, since it may need one to a backend.
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        let first = connection.requests.fetch_add(1, Relaxed) == 0;
        let ticket = if first { None } else { connection.ticket.another() };
        let mut busy = Self {
            connection,
            admitted: first || ticket.is_some(),
            active: false,
            abort: None,
            _ticket: ticket,
        };
        busy.set(true);
        busy
    }

    pub(crate) fn check_admitted(&self) -> Result<(), Refusal> {
        self.admitted.then_some(()).ok_or_else(|| Refusal::unavailable("too many open requests"))
    }

    /// Records progress, and whether the request now waits for a backend.
    pub(crate) fn set(&mut self, active: bool) {
        *self.connection.last_progress.lock() = Some(Instant::now());
        match (std::mem::replace(&mut self.active, active), active) {
            (false, true) => _ = self.connection.busy.fetch_add(1, Relaxed),
            (true, false) => _ = self.connection.busy.fetch_sub(1, Relaxed),
            _ => {}
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.set(false);
        self.connection.requests.fetch_sub(1, Relaxed);
    }
}
