//! Connections to backends, pooled for each worker thread.

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use skiff_clock::after;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{ConnectionInfo, http1, http2, run_until_deadline};
use crate::table::{Address, Dialler, Upstream};

/// An endpoint that cannot be reached is avoided this long.
const DOWN_PERIOD: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A hop soon lets go of an application: it may serve one connection at a time, or close idle
/// ones just as a request arrives.
const HOP_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// For such a server's other clients, a hop also closes a busy connection of this age.
const HOP_TURN: Duration = Duration::from_millis(300);
/// Most closes for one server in a turn, so that a large pool does not use up the ports.
const MAX_CLOSES: u8 = 8;
/// A sweep tests all connections, so a pause follows it.
const SWEEP_PAUSE: Duration = Duration::from_millis(200);
/// A request waits this long for an HTTP/2 connection that another one is opening.
const OPENING_PATIENCE: Duration = Duration::from_millis(250);
const MAX_IDLE_PER_ENDPOINT: usize = 512;

/// Requests with equal keys may use the same connection.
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
    /// Each is cancelled when its HTTP/2 connection is open or has failed.
    opening: HashMap<PoolKey, CancellationToken>,
    down_since: HashMap<(Dialler, Address), Instant>,
    /// The start of each server's [`HOP_TURN`], and the closes in it.
    turns: HashMap<Address, (Instant, u8), foldhash::fast::RandomState>,
    last_change: Option<Instant>,
    /// Wakes the sweeper.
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

/// Takes the HTTP/1 connection that was used last, or shares an HTTP/2 connection.
pub(super) fn take_connection(key: &PoolKey) -> Option<Connection> {
    POOL.with_borrow_mut(|pool| {
        let list = pool.connections.get_mut(key)?;
        let cx = &mut Context::from_waker(Waker::noop());
        let mut is_usable = |connection: &mut Connection| {
            connection.is_open(cx) && connection.link().is_current(&key.dialler)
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

/// Announces a new HTTP/2 connection, so that a burst of requests opens only one.
pub(super) fn announce_opening(key: &PoolKey) -> DropGuard {
    let opened = CancellationToken::new();
    edit_pool_and_wake_sweeper(|pool, _| _ = pool.opening.insert(key.clone(), opened.clone()));
    opened.drop_guard()
}

/// Waits for an announced connection with room for a stream.
pub(super) async fn take_when_open(key: &PoolKey) -> Option<Connection> {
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

/// Keeps an idle HTTP/1 connection.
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

/// Offers a new HTTP/2 connection to other requests.
pub(super) fn share_http2_connection(key: &PoolKey, connection: &http2::Connection) {
    add_to_pool(key.clone(), Connection::Http2(connection.clone()));
}

/// Closes the idle connections of a dialler that is out of use.
pub(crate) fn remove_connections_of(dialler: &Dialler) {
    POOL.with_borrow_mut(|pool| pool.connections.retain(|key, _| key.dialler != *dialler));
}

/// Sweeps this thread's pool when it changes, a connection closes, or something expires.
pub(crate) async fn run_sweeper() {
    let changed = POOL.with_borrow(|pool| pool.changed.clone());
    loop {
        let next_expiry = POOL.with_borrow_mut(|pool| pool.remove_expired(Instant::now()));
        if next_expiry.is_none() {
            skiff_malloc::trim();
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
            Connection::Http2(shared) if shared.is_tied() => return None,
            _ => IDLE_TIMEOUT,
        };
        Some(after(self.last_use, limit))
    }
}

impl Connection {
    pub(super) fn link(&self) -> ConnectionInfo {
        match self {
            Self::Http1(connection) => connection.link,
            Self::Http2(connection) => connection.link,
        }
    }

    /// The end of an idle HTTP/1 connection wakes the task of `cx`. HTTP/2 has a task for that.
    fn is_open(&mut self, cx: &mut Context<'_>) -> bool {
        match self {
            Self::Http1(connection) => connection.is_idle_and_open(cx),
            Self::Http2(connection) => connection.is_open(cx),
        }
    }
}

impl Pool {
    /// Drops the closed connections. Is pending while there are none.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut closed = 0;
        for list in self.connections.values_mut() {
            closed += list.extract_if(.., |pooled| !pooled.connection.is_open(cx)).count();
        }
        if closed > 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Drops idle connections and old failures. Returns the time of the next sweep, unless
    /// the pool is out of use.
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
