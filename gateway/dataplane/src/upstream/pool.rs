//! Connections to backends, pooled for each worker thread.

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::{connect, http1, http2};
use crate::table::{Address, ClientTls};

/// An endpoint that cannot be reached is avoided this long.
const DOWN_PERIOD: Duration = Duration::from_secs(5);
/// A connection is closed when it was not used between two sweeps.
const SWEEP_PERIOD: Duration = Duration::from_secs(25);
/// The sweeper finds a closed connection by testing all, at most this often.
const SCAN_PAUSE: Duration = Duration::from_millis(200);
const MAX_IDLE_PER_ENDPOINT: usize = 512;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) address: Address,
    pub(super) tls_fingerprint: Option<u64>,
    pub(super) http2: bool,
}

pub(super) enum Connection {
    Http1(Box<http1::Connection>),
    Http2(http2::Connection),
}

#[derive(Default)]
struct Pool {
    connections: HashMap<Key, Vec<Pooled>, foldhash::fast::RandomState>,
    down_since: HashMap<Address, Instant>,
    /// Wakes the sweeper.
    added: Rc<Notify>,
}

struct Pooled {
    connection: Connection,
    used: bool,
}

thread_local! {
    static POOL: RefCell<Pool> = RefCell::default();
}

pub(crate) fn is_down(address: &Address) -> bool {
    POOL.with_borrow(|pool| {
        pool.down_since.get(address).is_some_and(|since| since.elapsed() < DOWN_PERIOD)
    })
}

pub(crate) fn mark_down(address: &Address) {
    POOL.with_borrow_mut(|pool| {
        pool.down_since.insert(address.clone(), Instant::now());
        pool.added.notify_one();
    });
}

/// Takes the HTTP/1 connection that was used last, or shares an HTTP/2 connection.
pub(super) fn take(key: &Key) -> Option<Connection> {
    POOL.with_borrow_mut(|pool| {
        let (list, cx) = (pool.connections.get_mut(key)?, &mut Context::from_waker(Waker::noop()));
        if !key.http2 {
            return std::iter::from_fn(|| list.pop())
                .find_map(|mut last| last.connection.is_open(cx).then_some(last.connection));
        }
        list.retain_mut(|pooled| pooled.connection.is_open(cx));
        list.iter_mut().find_map(|pooled| match &pooled.connection {
            Connection::Http2(shared) if shared.has_room() => {
                pooled.used = true;
                Some(Connection::Http2(shared.clone()))
            }
            _ => None,
        })
    })
}

/// Keeps an idle HTTP/1 connection.
pub(super) fn put(connection: Box<http1::Connection>) {
    POOL.with_borrow_mut(|pool| pool.add(connection.key.clone(), Connection::Http1(connection)));
}

/// Opens a connection. Other requests can use it at once if it speaks HTTP/2.
pub(super) async fn open(
    key: Key,
    tls: Option<&ClientTls>,
    limit: Option<Duration>,
) -> io::Result<Connection> {
    let alpn = if key.http2 { "h2" } else { "http/1.1" };
    let io = connect(&key.address, tls, Some(alpn), limit).await?;
    if !key.http2 {
        return Ok(Connection::Http1(http1::Connection::new(key, io)));
    }
    let shared = http2::Connection::handshake(io, tls.is_some()).await?;
    POOL.with_borrow_mut(|pool| pool.add(key, Connection::Http2(shared.clone())));
    Ok(Connection::Http2(shared))
}

/// Sweeps this thread's pool while it holds something.
pub(crate) async fn run_sweeper() {
    let added = POOL.with_borrow(|pool| pool.added.clone());
    loop {
        added.notified().await;
        let mut is_in_use = true;
        while is_in_use {
            let _ = tokio::time::timeout(SWEEP_PERIOD, watch_idle(&added)).await;
            is_in_use = POOL.with_borrow_mut(Pool::sweep);
        }
        skiff_malloc::trim();
    }
}

/// Drops idle connections that their backends close.
async fn watch_idle(added: &Notify) {
    loop {
        tokio::select! {
            biased;
            () = poll_fn(|cx| POOL.with_borrow_mut(|pool| pool.poll_closed(cx))) => {}
            () = added.notified() => {}
        }
        tokio::time::sleep(SCAN_PAUSE).await;
    }
}

impl Connection {
    /// The end of an idle HTTP/1 connection wakes the task of `cx`. HTTP/2 has a task for that.
    fn is_open(&mut self, cx: &mut Context<'_>) -> bool {
        match self {
            Self::Http1(connection) => connection.is_quiet(cx),
            Self::Http2(connection) => connection.is_open(),
        }
    }
}

impl Pool {
    fn add(&mut self, key: Key, connection: Connection) {
        let list = self.connections.entry(key).or_default();
        if list.len() < MAX_IDLE_PER_ENDPOINT {
            list.push(Pooled { connection, used: true });
            self.added.notify_one();
        }
    }

    /// Drops the closed connections. Is pending while there are none.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut closed = 0;
        for list in self.connections.values_mut() {
            closed += list.extract_if(.., |pooled| !pooled.connection.is_open(cx)).count();
        }
        if closed > 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Drops unused connections and old failures. Returns whether anything is left.
    fn sweep(&mut self) -> bool {
        self.connections.retain(|_, list| {
            for unused in list.extract_if(.., |pooled| !std::mem::take(&mut pooled.used)) {
                if let Connection::Http1(mut connection) = unused.connection {
                    connection.close();
                }
            }
            !list.is_empty()
        });
        self.down_since.retain(|_, since| since.elapsed() < DOWN_PERIOD);
        !self.connections.is_empty() || !self.down_since.is_empty()
    }
}
