//! Helpers for HTTP clients. They send requests over a connection that the caller has already
//! opened, or over a pool of reusable connections.
//!
//! A background task reads and writes each connection until the connection is no longer used.

use std::error::Error;
use std::pin::Pin;
use std::time::Duration;

use hyper::body::{Body, Incoming};
pub use hyper::client::conn::http2::SendRequest as Http2Sender;
use hyper::client::conn::{http1, http2};
use hyper::rt::Executor as _;
use hyper::{Request, Response};
pub use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::Connect;
use hyper_util::rt::{TokioIo, TokioTimer};
use skiff_util::panics::{Work, subtask};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;

use crate::body::AnyBody;
use crate::executor::Executor;

const EXECUTOR: Executor = Executor(Work::Connection);

/// The time for which a pool keeps an unused connection open.
pub const IDLE: Duration = Duration::from_secs(90);

/// A byte stream that can carry HTTP, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Sends a single HTTP/1.1 request over `stream`. The stream is closed when the response body ends,
/// when the tunnel of a protocol upgrade ends, or when the caller stops waiting.
pub async fn send_once<B>(
    stream: impl Stream,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    send_boxed(Box::new(stream), request.map(|body| AnyBody(Box::pin(body)))).await
}

/// Does the work of [`send_once`] without generics, so that hyper's client is compiled only once.
/// It is not an `async fn`, because the body of an `async fn` is compiled in each caller's crate.
#[inline(never)]
fn send_boxed(
    stream: Box<dyn Stream>,
    request: Request<AnyBody>,
) -> Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>> {
    Box::pin(async move {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Queue the request before the connection task starts. If the connection fails immediately,
        // the caller then receives the connection's error.
        let response = sender.send_request(request);
        EXECUTOR.execute(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "HTTP connection ended");
            }
        });
        response.await
    })
}

/// Creates an HTTP client that opens connections with `connector`, and keeps them open for further
/// requests. It keeps at most `max_idle` unused connections to each server. The number of
/// connections in use has no limit.
pub fn pool<C: Connect + Clone, B: Body<Data: Send> + Send>(
    connector: C,
    max_idle: usize,
) -> Pool<C, B> {
    let mut builder = Pool::builder(EXECUTOR);
    builder.pool_max_idle_per_host(max_idle);
    builder.pool_idle_timeout(IDLE).pool_timer(TokioTimer::new()).build(connector)
}

/// Starts an HTTP/2 connection on `stream`, with the settings that `configure` chooses. Returns the
/// sender for requests, and the task that drives the connection. Errors of the connection are
/// reported by the requests.
///
/// While the server allows no new streams, the task keeps running even after all senders are
/// dropped. Abort the task to give up the connection.
pub async fn connect_http2<B>(
    stream: impl Stream,
    configure: impl FnOnce(&mut http2::Builder<Executor>),
) -> hyper::Result<(Http2Sender<B>, JoinHandle<hyper::Result<()>>)>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
{
    let mut builder = http2::Builder::new(EXECUTOR);
    configure(&mut builder);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    Ok((sender, tokio::spawn(subtask(Work::Connection, || "HTTP/2".into(), connection))))
}
