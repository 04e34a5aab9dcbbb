//! Minimal gRPC client for etcd: one HTTP/2 connection, calls, and streams of
//! answers.
//!
//! A call is one HTTP/2 request whose body is a length and a message; the
//! trailers have its status. `hyper` implements HTTP/2, so little code is
//! needed here, and a gRPC library would add a second copy of dependencies that
//! are linked already.
//!
//! The endpoints of an etcd cluster are tried in turn: after a connection
//! breaks or its member fails, the next call connects to the next endpoint. A request that
//! may have reached a server is never sent twice.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper_util::rt::TokioTimer;
use prost::Message;
use skiff_http::{Http2Sender, Stream};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

/// Interval and time-out of keep-alive pings. Without them a watch would wait
/// forever for a dead server.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Time-out for a connection to one endpoint, before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time-out for the first answer of a member, before the next one is tried.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Length of a message's prefix: compression flag and message length.
const PREFIX: usize = 5;

/// gRPC's status codes that every member would answer: invalid argument, permission denied,
/// resource exhausted (a full database), and unauthenticated.
const REFUSALS: [u32; 4] = [3, 7, 8, 16];

#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum CallError {
    /// etcd refused the request, which had no effect.
    #[error("etcd refuses: {0}")]
    Refused(String),
    /// The call failed, or its outcome is unknown.
    #[error("etcd: {0}")]
    Failed(String),
}

fn failed(error: impl std::fmt::Display) -> CallError {
    CallError::Failed(error.to_string())
}

/// Endpoints of a cluster, and the connection to one of them.
pub(super) struct Channel {
    endpoints: Vec<String>,
    tls: Option<Arc<rustls::ClientConfig>>,
    state: Mutex<State>,
    /// Tells streams that calls have left their member.
    pub(super) moved: Notify,
}

#[derive(Default)]
struct State {
    /// Index of the endpoint to connect to next.
    at: usize,
    connection: Option<Connection>,
}

#[derive(Clone)]
struct Connection {
    sender: Http2Sender<Outgoing>,
    endpoint: usize,
    opened: Instant,
}

impl Channel {
    /// Creates a channel to `endpoints`, each `HOST:PORT`, without connecting.
    pub(super) fn new(endpoints: Vec<String>, tls: Option<Arc<rustls::ClientConfig>>) -> Self {
        Self { endpoints, tls, state: Mutex::default(), moved: Notify::new() }
    }

    /// Sends a request and returns its answer.
    pub(super) async fn call<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let response = self.send(method, Outgoing::whole(request), None).await?;
        let early = response.headers().clone();
        let body = response.into_body().collect().await.map_err(failed)?;
        let outcome = body.trailers().unwrap_or(&early).clone();
        let mut bytes = BytesMut::from(&*body.to_bytes());
        check(&outcome)?;
        let message = take(&mut bytes).ok_or_else(|| failed("an answer without a message"))?;
        A::decode(message).map_err(failed)
    }

    /// Sends a request and returns a stream of answers.
    pub(super) async fn stream<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Answers<A>, CallError> {
        // With this header a member without a leader ends the stream after some
        // election timeouts. Otherwise the stream would stay open without
        // events.
        let response = self.send(method, Outgoing::open(request), Some("hasleader")).await?;
        // A refusal without a body.
        if response.headers().contains_key("grpc-status") {
            check(response.headers())?;
        }
        Ok(Answers { body: response.into_body(), buffer: BytesMut::new(), of: Default::default() })
    }

    /// Sends a request, with an additional header of the value `true`.
    async fn send(
        &self,
        method: &str,
        body: Outgoing,
        header: Option<&'static str>,
    ) -> Result<Response<Incoming>, CallError> {
        let mut connection = self.connection().await?;
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let mut request =
            Request::post(format!("{scheme}://{}{method}", self.endpoints[connection.endpoint]))
                .header("content-type", "application/grpc")
                .header("te", "trailers");
        if let Some(name) = header {
            request = request.header(name, "true");
        }
        let request = request.body(body).map_err(failed)?;
        let response = connection.sender.send_request(request).await.map_err(failed)?;
        if response.status() != http::StatusCode::OK {
            return Err(failed(format!("HTTP status {}", response.status())));
        }
        Ok(response)
    }

    /// Returns the current connection, or a new one if it is broken.
    async fn connection(&self) -> Result<Connection, CallError> {
        let mut state = self.state.lock().await;
        if let Some(mut connection) = state.connection.take()
            && connection.sender.ready().await.is_ok()
        {
            state.connection = Some(connection.clone());
            return Ok(connection);
        }
        let mut last = failed("no endpoints");
        for _ in 0..self.endpoints.len() {
            let endpoint = state.at % self.endpoints.len();
            // Also if the caller gives up meanwhile, the next attempt goes elsewhere.
            state.at = endpoint + 1;
            match self.connect(&self.endpoints[endpoint]).await {
                Ok(sender) => {
                    let connection = Connection { sender, endpoint, opened: Instant::now() };
                    state.connection = Some(connection.clone());
                    return Ok(connection);
                }
                Err(CallError::Failed(error) | CallError::Refused(error)) => {
                    last = failed(format!("{}: {error}", self.endpoints[endpoint]));
                }
            }
        }
        Err(last)
    }

    async fn connect(&self, endpoint: &str) -> Result<Http2Sender<Outgoing>, CallError> {
        let connecting = self.connect_patiently(endpoint);
        tokio::time::timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or_else(|_| Err(failed("no connection in time")))
    }

    async fn connect_patiently(&self, endpoint: &str) -> Result<Http2Sender<Outgoing>, CallError> {
        let stream = TcpStream::connect(endpoint).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        match &self.tls {
            None => handshake(Box::new(stream)).await,
            Some(tls) => {
                let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
                let name = skiff_http::server_name(host).map_err(failed)?;
                let stream = skiff_http::connect_tls(tls.clone(), name, stream).await;
                handshake(Box::new(stream.map_err(failed)?)).await
            }
        }
    }

    /// Drops the connection, so that the next call connects to the next
    /// endpoint.
    pub(super) async fn leave(&self) {
        self.state.lock().await.connection = None;
    }

    /// Leaves the member that has failed a request which began at `asked`. Many requests fail
    /// together, and only the first one moves on.
    pub(super) fn leave_after_failure(&self, asked: Instant) {
        // A lock that is held for long means that a new connection is being made.
        if self.endpoints.len() > 1
            && let Ok(mut state) = self.state.try_lock()
            && state.connection.take_if(|connection| connection.opened <= asked).is_some()
        {
            self.moved.notify_waiters();
        }
    }

    /// Moves on until a member passes `check`, or only one is left to try.
    pub(super) async fn select<T, C>(&self, check: impl Fn() -> C) -> Result<(), CallError>
    where
        C: Future<Output = Result<T, CallError>>,
    {
        for _ in 1..self.endpoints.len() {
            let endpoint = &self.endpoints[self.connection().await?.endpoint];
            if matches!(tokio::time::timeout(CHECK_TIMEOUT, check()).await, Ok(Ok(_))) {
                break;
            }
            tracing::warn!(endpoint, "this member of etcd does not answer, trying the next");
            self.leave().await;
        }
        Ok(())
    }
}

async fn handshake(stream: Box<dyn Stream>) -> Result<Http2Sender<Outgoing>, CallError> {
    let connecting = skiff_http::connect_http2(stream, |settings| {
        settings.timer(TokioTimer::new()).adaptive_window(true).keep_alive_while_idle(true);
        settings.keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
    });
    Ok(connecting.await.map_err(failed)?.0)
}

pub(super) struct Answers<A> {
    body: Incoming,
    buffer: BytesMut,
    of: std::marker::PhantomData<A>,
}

impl<A: Message + Default> Answers<A> {
    /// Returns the next answer. An error ends the stream.
    pub(super) async fn next(&mut self) -> Result<A, CallError> {
        loop {
            if let Some(message) = take(&mut self.buffer) {
                return A::decode(message).map_err(failed);
            }
            let frame = match self.body.frame().await {
                Some(frame) => frame.map_err(failed)?,
                None => return Err(failed("the stream has ended")),
            };
            match frame.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    if let Some(trailers) = frame.trailers_ref() {
                        check(trailers)?;
                    }
                }
            }
        }
    }
}

/// Removes and returns the first complete message.
fn take(buffer: &mut BytesMut) -> Option<Bytes> {
    let prefix = buffer.get(..PREFIX)?;
    let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
    if buffer.len() < PREFIX + len {
        return None;
    }
    buffer.advance(PREFIX);
    Some(buffer.split_to(len).freeze())
}

/// Checks the status in the trailers.
fn check(trailers: &HeaderMap) -> Result<(), CallError> {
    let text = |name: &str| {
        trailers.get(name).map_or("", |value| value.to_str().unwrap_or_default()).to_owned()
    };
    match text("grpc-status").parse::<u32>() {
        Ok(0) => Ok(()),
        Ok(code) if REFUSALS.contains(&code) => Err(CallError::Refused(text("grpc-message"))),
        Ok(code) => Err(failed(format!("{} (code {code})", text("grpc-message")))),
        Err(_) => Err(failed("an answer without a status")),
    }
}

/// Body of a request: one message, after which the stream ends or stays open.
struct Outgoing {
    message: Option<Bytes>,
    open: bool,
}

impl Outgoing {
    fn whole(message: &impl Message) -> Self {
        let len = message.encoded_len();
        let mut body = BytesMut::with_capacity(PREFIX + len);
        body.put_u8(0);
        body.put_u32(len as u32);
        body.extend_from_slice(&message.encode_to_vec());
        Self { message: Some(body.freeze()), open: false }
    }

    fn open(message: &impl Message) -> Self {
        Self { open: true, ..Self::whole(message) }
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.message.take() {
            Some(message) => Poll::Ready(Some(Ok(Frame::data(message)))),
            // The stream ends only when the answer is dropped.
            None if self.open => Poll::Pending,
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.message.is_none() && !self.open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_are_taken() {
        let mut buffer = BytesMut::new();
        for byte in [0, 0, 0, 0, 2, 7] {
            assert_eq!(take(&mut buffer), None);
            buffer.put_u8(byte);
        }
        assert_eq!(take(&mut buffer), None);
        buffer.extend_from_slice(&[8, 0, 0, 0, 0, 0, 9]);
        assert_eq!(take(&mut buffer).as_deref(), Some(&[7, 8][..]));
        assert_eq!(take(&mut buffer).as_deref(), Some(&[][..]));
        assert_eq!(take(&mut buffer), None);
    }

    #[test]
    fn trailers_have_the_status() {
        let trailers = |pairs: &[(&'static str, &str)]| -> HeaderMap {
            pairs
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect()
        };
        assert!(check(&trailers(&[("grpc-status", "0")])).is_ok());
        let refused = check(&trailers(&[("grpc-status", "3"), ("grpc-message", "too large")]));
        assert!(matches!(refused, Err(CallError::Refused(why)) if why == "too large"));
        let full = check(&trailers(&[("grpc-status", "8"), ("grpc-message", "space exceeded")]));
        assert!(matches!(full, Err(CallError::Refused(_))));
        let failed = check(&trailers(&[("grpc-status", "14"), ("grpc-message", "no leader")]));
        assert!(matches!(failed, Err(CallError::Failed(why)) if why.contains("no leader")));
        assert!(matches!(check(&HeaderMap::new()), Err(CallError::Failed(_))));
    }
}
