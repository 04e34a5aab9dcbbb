//! Connections to backends, pooled for each worker thread.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::proxy::MAX_HEAD_BYTES;
use crate::proxy::body::Body;
use crate::proxy::socket::{Io, Socket, tune};
use crate::table::{Address, ClientTls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a request to a vanished pod even if its route has no time-out.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(90);
/// An endpoint that cannot be reached is avoided this long.
const DOWN_PERIOD: Duration = Duration::from_secs(5);
/// A connection is closed when it was not used between two sweeps.
const SWEEP_PERIOD: Duration = Duration::from_secs(25);
const MAX_IDLE_PER_ENDPOINT: usize = 512;
/// The number of streams that RFC 9113 recommends every server to allow.
const MAX_STREAMS: usize = 100;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) address: Address,
    pub(super) tls_fingerprint: Option<u64>,
    pub(super) http2: bool,
}

pub(super) enum Sender {
    Http1(http1::SendRequest<Body>),
    /// The reference count is the number of open streams, plus one for the pool.
    Http2(http2::SendRequest<Body>, Arc<()>),
}

#[derive(Default)]
struct Pool {
    connections: HashMap<Key, Vec<Pooled>, foldhash::fast::RandomState>,
    down_since: HashMap<Address, Instant>,
    sweeping: bool,
}

struct Pooled {
    sender: Sender,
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
        pool.ensure_sweeper();
    });
}

/// Opens a TCP or TLS stream.
pub(in crate::proxy) async fn connect(
    address: &Address,
    tls: Option<&ClientTls>,
    alpn: Option<&str>,
    limit: Option<Duration>,
) -> io::Result<Box<dyn Io>> {
    let opening = async {
        let stream = TcpStream::connect(&*super::resolve::resolve(address).await?).await?;
        let socket = socket2::SockRef::from(&stream);
        tune(&socket)?;
        // Not for TCP routes, whose backends may stop reading for any time.
        socket.set_tcp_user_timeout(alpn.map(|_| ACKNOWLEDGE_TIMEOUT))?;
        let stream = Socket(stream);
        let Some(tls) = tls else { return Ok(Box::new(stream) as Box<dyn Io>) };
        let name = match (&tls.server_name, address) {
            (Some(name), _) => name.clone(),
            (None, Address::Ip(address)) => address.ip().into(),
            (None, Address::Name(host, _)) => {
                host.to_string().try_into().map_err(io::Error::other)?
            }
        };
        let mut config = tls.config.clone();
        config.alpn_protocols.extend(alpn.map(Vec::from));
        Ok(Box::new(
            tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await?,
        ))
    };
    let opened = tokio::time::timeout(limit.unwrap_or(CONNECT_TIMEOUT), opening).await;
    opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).inspect_err(|err: &io::Error| {
        // A TLS error may concern only the settings of one route.
        if err.kind() != io::ErrorKind::InvalidData {
            mark_down(address);
        }
    })
}

impl Sender {
    /// Takes the HTTP/1 connection that was used last, or shares an HTTP/2 connection.
    pub(super) fn pooled(key: &Key) -> Option<Self> {
        POOL.with_borrow_mut(|pool| {
            let list = pool.connections.get_mut(key)?;
            if !key.http2 {
                return std::iter::from_fn(|| list.pop())
                    .map(|pooled| pooled.sender)
                    .find(Self::is_open);
            }
            list.retain(|pooled| pooled.sender.is_open());
            list.iter_mut().find_map(|pooled| match &pooled.sender {
                Self::Http2(sender, streams) if Arc::strong_count(streams) <= MAX_STREAMS => {
                    pooled.used = true;
                    Some(Self::Http2(sender.clone(), streams.clone()))
                }
                _ => None,
            })
        })
    }

    pub(super) async fn open(
        key: &Key,
        tls: Option<&ClientTls>,
        limit: Option<Duration>,
    ) -> io::Result<Self> {
        let io = TokioIo::new(
            connect(&key.address, tls, Some(if key.http2 { "h2" } else { "http/1.1" }), limit)
                .await?,
        );
        if key.http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            // The connection's window holds all streams' windows, so a slow client stalls no other.
            builder.initial_stream_window_size(256 << 10).initial_connection_window_size(32 << 20);
            builder.max_header_list_size(MAX_HEAD_BYTES as u32);
            let (sender, connection) = builder.handshake(io).await.map_err(io::Error::other)?;
            tokio::spawn(connection);
            let streams = Arc::new(());
            Self::Http2(sender.clone(), streams.clone()).put(key.clone());
            return Ok(Self::Http2(sender, streams));
        }
        let mut builder = http1::Builder::new();
        builder.title_case_headers(true).max_buf_size(2 * MAX_HEAD_BYTES);
        let (sender, connection) = builder.handshake(io).await.map_err(io::Error::other)?;
        tokio::spawn(connection.with_upgrades());
        Ok(Self::Http1(sender))
    }

    pub(super) fn send(
        &mut self,
        request: Request<Body>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Body>>>> {
        match self {
            Self::Http1(sender) => futures::future::Either::Left(sender.try_send_request(request)),
            Self::Http2(sender, _) => {
                futures::future::Either::Right(sender.try_send_request(request))
            }
        }
    }

    /// Returns an HTTP/1 connection to the pool once both bodies are through.
    /// For HTTP/2, returns the stream's count for the response body to hold.
    pub(super) fn release(self, key: Key) -> Option<Arc<()>> {
        match self {
            Self::Http2(_, stream) => return Some(stream),
            Self::Http1(ref sender) if sender.is_ready() => self.put(key),
            Self::Http1(mut sender) => {
                tokio::spawn(
                    async move { sender.ready().await.map(|()| Self::Http1(sender).put(key)) },
                );
            }
        }
        None
    }

    fn is_open(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender, _) => sender.is_ready(),
        }
    }

    fn put(self, key: Key) {
        POOL.with_borrow_mut(|pool| {
            let list = pool.connections.entry(key).or_default();
            if list.len() < MAX_IDLE_PER_ENDPOINT {
                list.push(Pooled { sender: self, used: true });
            }
            pool.ensure_sweeper();
        });
    }
}

impl Pool {
    /// The sweeper runs only while the pool holds something.
    fn ensure_sweeper(&mut self) {
        if !std::mem::replace(&mut self.sweeping, true) {
            tokio::spawn(async {
                while POOL.with_borrow(|pool| pool.sweeping) {
                    tokio::time::sleep(SWEEP_PERIOD).await;
                    POOL.with_borrow_mut(Self::sweep);
                }
                skiff_malloc::trim();
            });
        }
    }

    fn sweep(&mut self) {
        self.connections.retain(|_, list| {
            list.retain_mut(|pooled| std::mem::take(&mut pooled.used));
            !list.is_empty()
        });
        self.down_since.retain(|_, since| since.elapsed() < DOWN_PERIOD);
        self.sweeping = !self.connections.is_empty() || !self.down_since.is_empty();
    }
}
