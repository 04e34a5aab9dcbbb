//! The pool of reusable connections to backends. Each worker thread has its own pool, which also
//! remembers the endpoints that are down.

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use skiff_util::clock::after;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{ConnectionInfo, http1, http2, run_until_deadline};
use crate::table::{Address, Dialler, Upstream};

/// The time for which an endpoint is avoided after a connection to it has failed.
const DOWN_PERIOD: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle timeout for connections from the mesh proxy to an application. It is short for two
/// reasons. The application may serve only one connection at a time. It may also close an idle
/// connection just when a request arrives.
const HOP_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum age of a connection from the mesh proxy to an application. The proxy does not reuse
/// an older connection, and closes it between two requests. Some applications serve only one
/// connection at a time, so their other clients must get a turn too.
const HOP_TURN: Duration = Duration::from_millis(300);
/// The mesh proxy closes connections to an application when they reach a maximum age (`HOP_TURN`).
/// It closes at most this many connections to one server in each period of that length. Without
/// this limit, reopening a large pool could use up the local ports.
const MAX_CLOSES: u8 = 8;
/// The pause after each cleanup of the connection pool, which removes closed and expired
/// connections. A cleanup is expensive, because it checks every connection.
const SWEEP_PAUSE: Duration = Duration::from_millis(200);
/// A request may wait while another request opens an HTTP/2 connection. This is the timeout for
/// that wait.
const OPENING_PATIENCE: Duration = Duration::from_millis(250);
const MAX_IDLE_PER_ENDPOINT: usize = 512;

/// The key of a connection in the pool. Requests with equal keys may use the same connection.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct PoolKey {
    pub(super) address: Address,
    pub(super) http2: bool,
    dialler: Dialler,
    tls_fingerprint: Option<u64>,
    fence_id: Option<u128>,
}

pub(super) enum Connection {
    Http1(Box<http1::Connection>),
    Http2(http2::Connection),
}

#[derive(Default)]
struct Pool {
    connections: HashMap<PoolKey, Vec<PooledConnection>, foldhash::fast::RandomState>,
    /// The HTTP/2 connections that are being opened. Each token is cancelled when its connection is
    /// open or has failed.
    opening: HashMap<PoolKey, CancellationToken>,
    down_since: HashMap<(Dialler, Address), Instant>,
    /// Limits how quickly the mesh proxy closes connections that have reached their maximum age.
    /// For each server, this stores when the current period began, and how many such connections
    /// were closed in it. A period lasts for [`HOP_TURN`].
    turns: HashMap<Address, (Instant, u8), foldhash::fast::RandomState>,
    last_change: Option<Instant>,
    /// Signals that this connection pool has changed. It wakes the background task that removes
    /// closed and expired connections.
    changed: Rc<Notify>,
}

struct PooledConnection {
    connection: Connection,
    last_use: Instant,
}

thread_local! {
    static POOL: RefCell<Pool> = RefCell::default();
}

pub(crate) fn is_down(dialler: &Dialler, address: &Address) -> bool {
    POOL.with_borrow(|pool| {
        let since = pool.down_since.get(&(dialler.clone(), address.clone()));
        since.is_some_and(|since| since.elapsed() < DOWN_PERIOD)
    })
}

pub(crate) fn mark_down(dialler: &Dialler, address: &Address) {
    edit_pool_and_wake_sweeper(|pool, now| {
        _ = pool.down_since.insert((dialler.clone(), address.clone()), now)
    });
}

/// Returns a usable connection from the pool, if there is one. For HTTP/1, removes the most
/// recently used connection from the pool. An HTTP/2 connection remains in the pool, because
/// requests share it.
pub(super) fn take_connection(key: &PoolKey) -> Option<Connection> {
    POOL.with_borrow_mut(|pool| {
        let list = pool.connections.get_mut(key)?;
        let cx = &mut Context::from_waker(Waker::noop());
        let mut is_usable = |connection: &mut Connection| {
            connection.is_open(cx) && connection.connection_info().is_current(&key.dialler)
        };
        if !key.http2 {
            return std::iter::from_fn(|| list.pop())
                .find_map(|mut last| is_usable(&mut last.connection).then_some(last.connection));
        }
        list.retain_mut(|pooled| is_usable(&mut pooled.connection));
        list.iter_mut().find_map(|pooled| match &pooled.connection {
            Connection::Http2(shared) if shared.has_room_for_stream() => {
                pooled.last_use = Instant::now();
                Some(Connection::Http2(shared.clone()))
            }
            _ => None,
        })
    })
}

/// Records that an HTTP/2 connection is being opened, so that a burst of requests opens only one
/// connection. The other requests wait until the returned guard is dropped.
pub(super) fn mark_http2_connection_as_opening(key: &PoolKey) -> DropGuard {
    let opened = CancellationToken::new();
    edit_pool_and_wake_sweeper(|pool, _| _ = pool.opening.insert(key.clone(), opened.clone()));
    opened.drop_guard()
}

/// Waits while another request opens an HTTP/2 connection. Returns that connection if it has room
/// for another stream. Returns `None` if no such connection becomes available in time.
pub(super) async fn wait_for_opening_http2_connection(key: &PoolKey) -> Option<Connection> {
    let waiting = async {
        loop {
            let opening = POOL.with_borrow(|pool| pool.opening.get(key).cloned());
            opening.filter(|opened| !opened.is_cancelled())?.cancelled().await;
            if let Some(shared) = take_connection(key) {
                return Some(shared);
            }
        }
    };
    timeout(OPENING_PATIENCE, waiting).await.ok()?
}

/// Returns an idle HTTP/1 connection to the pool. A connection from the mesh proxy to an
/// application may be closed instead, if it has reached its maximum age (`HOP_TURN`).
pub(super) fn return_idle_connection(mut connection: Box<http1::Connection>) {
    let address = &connection.key.address;
    let is_over = |since: &Instant| since.elapsed() >= HOP_TURN;
    let has_room = |(since, closes): &(Instant, u8)| is_over(since) || *closes < MAX_CLOSES;
    if connection.origin.is_some()
        && !connection.link.is_trunk
        && is_over(&connection.opened_at)
        && POOL.with_borrow(|pool| pool.turns.get(address).is_none_or(has_room))
    {
        edit_pool_and_wake_sweeper(|pool, now| {
            let (since, closes) = pool.turns.entry(address.clone()).or_insert((now, 0));
            if is_over(since) {
                *since = now;
                *closes = 1;
            } else {
                *closes = closes.saturating_add(1);
            }
        });
        return connection.close();
    }
    add_to_pool(connection.key.clone(), Connection::Http1(connection));
}

/// Adds a new HTTP/2 connection to the pool, so that other requests can share it.
pub(super) fn share_http2_connection(key: &PoolKey, connection: &http2::Connection) {
    add_to_pool(key.clone(), Connection::Http2(connection.clone()));
}

/// Closes the pooled connections that `dialler` has opened. Call this when the dialler is no longer
/// used.
pub(crate) fn remove_connections_of(dialler: &Dialler) {
    POOL.with_borrow_mut(|pool| pool.connections.retain(|key, _| key.dialler != *dialler));
}

/// Removes closed and expired connections from this thread's pool, and never returns. A sweep runs
/// when the pool changes, when a connection closes, or when an entry expires.
pub(crate) async fn run_connection_pool_cleanup() {
    let changed = POOL.with_borrow(|pool| pool.changed.clone());
    loop {
        let next_expiry = POOL.with_borrow_mut(|pool| pool.remove_expired(Instant::now()));
        if next_expiry.is_none() {
            skiff_util::malloc::trim();
        }
        tokio::select! {
            biased;
            () = poll_fn(|cx| POOL.with_borrow_mut(|pool| pool.poll_closed(cx))) => {}
            _ = run_until_deadline(next_expiry, changed.notified()) => {}
        }
        sleep(SWEEP_PAUSE).await;
    }
}

fn add_to_pool(key: PoolKey, connection: Connection) {
    edit_pool_and_wake_sweeper(|pool, last_use| {
        let list = pool.connections.entry(key).or_default();
        if list.len() < MAX_IDLE_PER_ENDPOINT {
            list.push(PooledConnection { connection, last_use });
        }
    });
}

fn edit_pool_and_wake_sweeper(edit: impl FnOnce(&mut Pool, Instant)) {
    POOL.with_borrow_mut(|pool| {
        let now = *pool.last_change.insert(Instant::now());
        edit(pool, now);
        pool.changed.notify_one();
    });
}

impl PoolKey {
    pub(super) fn new(
        upstream: &Upstream,
        address: &Address,
        dialler: &Dialler,
        http2: bool,
    ) -> Self {
        Self {
            address: address.clone(),
            http2,
            dialler: dialler.clone(),
            fence_id: upstream.endpoints.fence().map(|fence| fence.id()),
            tls_fingerprint: upstream.tls.as_ref().map(|tls| tls.fingerprint),
        }
    }
}

impl PooledConnection {
    fn expiry(&self) -> Option<Instant> {
        let limit = match &self.connection {
            Connection::Http1(exclusive)
                if exclusive.origin.is_some() && !exclusive.link.is_trunk =>
            {
                HOP_IDLE_TIMEOUT
            }
            Connection::Http2(shared) if shared.is_reserved_for_open_client() => return None,
            _ => IDLE_TIMEOUT,
        };
        Some(after(self.last_use, limit))
    }
}

impl Connection {
    pub(super) fn connection_info(&self) -> ConnectionInfo {
        match self {
            Self::Http1(connection) => connection.link,
            Self::Http2(connection) => connection.link,
        }
    }

    /// Returns whether the connection is still usable. If an idle HTTP/1 connection closes later,
    /// the task of `cx` is woken. An HTTP/2 connection has its own task, which notices the close.
    fn is_open(&mut self, cx: &mut Context<'_>) -> bool {
        match self {
            Self::Http1(connection) => connection.is_idle_and_open(cx),
            Self::Http2(connection) => connection.is_open(cx),
        }
    }
}

impl Pool {
    /// Removes the closed connections from the pool. Returns `Pending` if no connection was closed.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut closed = 0;
        for list in self.connections.values_mut() {
            closed += list.extract_if(.., |pooled| !pooled.connection.is_open(cx)).count();
        }
        if closed > 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Removes the connections that were idle for too long, and all other expired entries. Returns
    /// the time of the next sweep, or `None` if the pool has not changed recently and no connection
    /// is waiting to expire.
    fn remove_expired(&mut self, now: Instant) -> Option<Instant> {
        self.connections.retain(|_, list| {
            for idle in list.extract_if(.., |pooled| pooled.expiry().is_some_and(|end| end <= now))
            {
                if let Connection::Http1(mut connection) = idle.connection {
                    connection.close();
                }
            }
            !list.is_empty()
        });
        self.turns.retain(|_, (since, _)| now < after(*since, HOP_TURN));
        self.opening.retain(|_, opened| !opened.is_cancelled());
        self.down_since.retain(|_, since| now < after(*since, DOWN_PERIOD));
        let expiries = self.connections.values().flatten().filter_map(PooledConnection::expiry);
        let expiries = expiries.chain(self.last_change.map(|time| after(time, IDLE_TIMEOUT)));
        expiries.filter(|expiry| now < *expiry).min()
    }
}
