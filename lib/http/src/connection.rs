//! HTTP on an open stream, or on a pool of them. A task drives each connection until nothing uses it.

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
use skiff_panics::{Work, subtask};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;

use crate::body::AnyBody;
use crate::executor::Executor;

const EXECUTOR: Executor = Executor(Work::Connection);

/// Time for which a pool keeps an unused connection open.
pub const IDLE: Duration = Duration::from_secs(90);

/// A connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Sends one HTTP/1.1 request. The stream closes with the response's body or the tunnel of
/// an upgrade, or when the caller stops waiting.
pub async fn send_once<B>(
    stream: impl Stream,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    send_boxed(Box::new(stream), request.map(|body| AnyBody(Box::pin(body)))).await
}

/// Compiles hyper's client once. The body of an `async fn` is compiled in each caller's crate.
#[inline(never)]
fn send_boxed(
    stream: Box<dyn Stream>,
    request: Request<AnyBody>,
) -> Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>> {
    Box::pin(async move {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Queued first, so that the caller gets the error of a connection that fails at once.
        let response = sender.send_request(request);
        EXECUTOR.execute(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "HTTP connection ended");
            }
        });
        response.await
    })
}

/// A client that opens streams with `connector`, and keeps them for further requests.
pub fn pool<C: Connect + Clone, B: Body<Data: Send> + Send>(connector: C) -> Pool<C, B> {
    let mut builder = Pool::builder(EXECUTOR);
    builder.pool_idle_timeout(IDLE).pool_timer(TokioTimer::new()).build(connector)
}

/// Starts HTTP/2, with the settings that `configure` makes. Requests report its errors.
/// The returned task outlives its senders while the server allows no stream; abort it to give up.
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
