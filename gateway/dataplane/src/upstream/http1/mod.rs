//! The HTTP/1.1 client that sends requests to backends.
//!
//! A connection runs in the task of the request that uses it, so waiting for the response also
//! sends the request's body. hyper's client is not used, because it has a task for each connection,
//! and its channels would add about a tenth to the gateway's CPU time. The parser is `httparse`,
//! which hyper uses too.
//!
//! A connection has one owner at a time: the pool, the client of a mesh hop, a request, or a
//! response's body. The connection returns to the pool only after a complete response, so a failed
//! or cancelled exchange closes it. If the response arrives before the upload has ended, a separate
//! task sends the rest of the upload.
//!
//! Leftover bytes would become part of the next exchange. So a connection is reused only if all of
//! these conditions are true:
//!
//! - The request was sent completely before the response's final head was read.
//! - The response ended where its framing said, and no byte followed it.
//! - The response allows keep-alive, and does not have both `Transfer-Encoding` and
//!   `Content-Length`. In a mesh hop, the request must allow keep-alive too. On a trunk, the other
//!   hop's `skiff-trunk` header decides instead.
//! - The backend has neither sent data on the connection nor closed it while it was idle.
//!
//! Left out: pipelining, and waiting for `100 Continue`.

mod request;
mod response;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use http::request::Parts;
use http::{Response, StatusCode};
use http_body::SizeHint;
use parking_lot::Mutex;
use skiff_util::panics::{Work, guard};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::pool::{self, PoolKey};
use super::{
    AttemptFailure, CLOSED_WITHOUT_RESPONSE, ConnectionInfo, OpenedStream, ProxiedClientState,
    answered,
};
use crate::message::body::{Body, BodyError, BodyLimits, PolledFrame};
use crate::message::http1::{
    BodyDecoder, MessageEncoder, OriginalHeaderLayout, TRUNK_HEADER, TRUNK_LOSSES, TRUNK_STAYS,
    keeps_alive,
};
use crate::message::{InterimResponseQueue, NoResponseReason};
use crate::socket::{Io, TcpResetFlag};

/// The initial size of a read from the socket. The size doubles each time that a read fills it
/// completely, up to `MAX_READ_BYTES`.
const MIN_READ_BYTES: usize = 8 << 10;
const MAX_READ_BYTES: usize = 128 << 10;

pub(super) struct Connection {
    pub(super) key: PoolKey,
    pub(super) link: ConnectionInfo,
    /// The state of the client that sent the latest request on this connection. It is set only in
    /// the mesh proxy, not in the gateway.
    pub(super) origin: Option<Arc<ProxiedClientState>>,
    pub(super) opened_at: Instant,
    is_half_closed: bool,
    io: Box<dyn Io>,
    reset: TcpResetFlag,
    upload: MessageEncoder,
    /// Received bytes that are not parsed yet.
    input: BytesMut,
    read_bytes: usize,
    /// Whether the backend accepts another request on this connection.
    keeps_alive: bool,
    /// The number of additional requests that a policy allows on this connection, or `None` if
    /// there is no limit.
    pub(super) requests_left: Option<u32>,
    /// If the backend responds before the request's body is fully sent, a separate task sends the
    /// rest. Dropping this sender tells that task that the response has ended.
    response_ended_tx: Option<oneshot::Sender<()>>,
}

/// The connection to a backend after a protocol upgrade, such as to WebSocket. It is stored in the
/// extensions of the 101 response, and becomes one end of a tunnel.
#[derive(Clone)]
pub(crate) struct UpgradedConnection(Arc<Mutex<Option<Box<Connection>>>>);

/// The body of a response that is still being received from the backend.
struct ResponseBody {
    /// The connection that delivers the body, or `None` after the body has ended.
    connection: Option<Box<Connection>>,
    decoder: BodyDecoder,
    /// A flag that is set if sending the request's body fails. It exists only if the response began
    /// before the request ended.
    upload_failed: Option<Arc<AtomicBool>>,
}

impl Connection {
    pub(super) fn new(
        key: PoolKey,
        OpenedStream { io, reset, link, .. }: OpenedStream,
    ) -> Box<Self> {
        Box::new(Self {
            key,
            link,
            origin: None,
            opened_at: Instant::now(),
            is_half_closed: false,
            io,
            reset,
            upload: MessageEncoder::default(),
            input: BytesMut::new(),
            read_bytes: MIN_READ_BYTES,
            keeps_alive: true,
            requests_left: None,
            response_ended_tx: None,
        })
    }

    /// Sends a request, and waits for the head of the response. The connection returns to the pool
    /// when the response's body ends.
    pub(super) fn send<'a>(
        mut self: Box<Self>,
        head: &'a Parts,
        body: Body,
        limits: BodyLimits,
        interim: Option<&'a InterimResponseQueue>,
    ) -> impl Future<Output = Result<Response<Body>, AttemptFailure>> + 'a {
        self.upload.start(body, |output, length| {
            request::write_backend_request_head(output, head, length)
        });
        if let Some(origin) = &self.origin {
            *origin.in_flight.lock() = Some(self.reset.clone());
        }
        let mut waiting = Some((self, limits));
        let mut delayed_response = None;
        poll_fn(move |cx| {
            let (this, _) = waiting.as_mut().expect("polled after the response");
            let response = match delayed_response.take() {
                Some(response) => response,
                None => match ready!(this.poll_head(cx, head, interim)) {
                    Ok(response) => response,
                    Err(failure) => {
                        let (this, _) = waiting.take().expect("present above");
                        return Poll::Ready(Err(this.end_with_failure(failure)));
                    }
                },
            };
            // A server may accept an upgrade to HTTP/2 (`h2c`) before it has read the request's
            // body. So the mesh proxy delays the `101 Switching Protocols` response until it has
            // sent the whole body.
            if response.status() == StatusCode::SWITCHING_PROTOCOLS
                && this.origin.is_some()
                && this.upload.poll_send(cx, &mut *this.io).is_pending()
            {
                delayed_response = Some(response);
                return Poll::Pending;
            }
            let (this, limits) = waiting.take().expect("present above");
            Poll::Ready(this.attach_response_body(response, limits))
        })
    }

    /// Returns whether an idle connection is still usable. It is usable if the backend has neither
    /// closed it nor sent data on it. If the backend does either later, the task of `cx` is woken.
    pub(super) fn is_idle_and_open(&mut self, cx: &mut Context<'_>) -> bool {
        // Ignore Tokio's cooperative scheduling budget. If the task has used up that budget, every
        // read returns `Pending`, even on a closed socket.
        pin!(tokio::task::unconstrained(self.io.read_u8())).poll(cx).is_pending()
    }

    /// Shuts the connection down, which sends the TLS alert `close_notify`. Does not wait if the
    /// alert cannot be sent immediately.
    pub(super) fn close(&mut self) {
        let _ = Pin::new(&mut self.io).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }

    /// Sends more of the request, and reads until the response's final head is complete.
    fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        request: &Parts,
        interim: Option<&InterimResponseQueue>,
    ) -> Poll<Result<Response<BodyDecoder>, AttemptFailure>> {
        // Send as much of the request as the socket accepts. Do not wait for the rest, because the
        // backend may respond before the request has ended.
        if let Poll::Ready(Err(err)) = self.upload.poll_send(cx, &mut *self.io) {
            return Poll::Ready(Err(AttemptFailure::Broken(
                NoResponseReason::Closed,
                err.to_string(),
            )));
        }
        let verbatim = request.extensions.get::<OriginalHeaderLayout>();
        loop {
            let parsed = response::parse_response_head(
                &mut self.input,
                &request.method,
                interim,
                verbatim.is_some(),
            );
            if let Some(mut head) = parsed.map_err(|cause| AttemptFailure::malformed(&cause.0))? {
                // If this is a pooled connection between two mesh proxies, the other proxy may
                // report in a header that its application has not responded. Remove that header and
                // check it.
                let trunk_header = if self.link.is_trunk {
                    head.response.headers_mut().remove(TRUNK_HEADER)
                } else {
                    None
                };
                let loss = trunk_header
                    .as_ref()
                    .and_then(|value| TRUNK_LOSSES.iter().find(|entry| value == entry.1));
                match loss {
                    Some((NoResponseReason::Unsent, _)) => {
                        return Poll::Ready(Err(AttemptFailure::Refused(None)));
                    }
                    Some((loss, _)) => return Poll::Ready(Err(AttemptFailure::Unanswered(*loss))),
                    None => {}
                }
                // Decide whether the connection can carry another request.
                self.keeps_alive = match trunk_header {
                    Some(value) => {
                        value == TRUNK_STAYS && *head.response.body() != BodyDecoder::UntilClose
                    }
                    None => {
                        head.keeps_alive
                            && verbatim.is_none_or(|verbatim| {
                                keeps_alive(verbatim.version, &request.headers)
                            })
                    }
                };
                return Poll::Ready(Ok(head.response));
            }
            // The head is incomplete, so read more. If the backend closes the connection now, the
            // attempt fails.
            return Poll::Ready(Err(match ready!(self.poll_input(cx)) {
                Ok(0) if self.origin.is_some() && !self.input.trim_ascii().is_empty() => {
                    AttemptFailure::malformed(
                        "the connection was closed before the headers were complete",
                    )
                }
                // The other end is a mesh proxy, which relays this connection to exactly one
                // connection of its application. So the close means that the application has closed
                // its connection without a response.
                Ok(0)
                    if self.origin.is_some()
                        && self.link.identity.is_some()
                        && !self.link.is_trunk =>
                {
                    AttemptFailure::Unanswered(NoResponseReason::Closed)
                }
                Ok(0) => AttemptFailure::Broken(
                    NoResponseReason::Closed,
                    CLOSED_WITHOUT_RESPONSE.to_owned(),
                ),
                Ok(_) => continue,
                Err(err) => AttemptFailure::Broken(
                    NoResponseReason::Reset,
                    format!("cannot read the backend's response: {err}"),
                ),
            }));
        }
    }

    /// Gives up this connection after a failed request, and returns `failure`. In the mesh proxy, a
    /// connection with an unparsable response is stored in the client's state instead of being
    /// closed. The proxy may then forward the raw bytes to the client.
    fn end_with_failure(self: Box<Self>, failure: AttemptFailure) -> AttemptFailure {
        if matches!(failure, AttemptFailure::Malformed(_))
            && let Some(origin) = self.origin.clone()
            && self.upload.is_complete()
        {
            *origin.dedicated_connection.lock() = Some(self.into_stream());
        }
        failure
    }

    /// Converts a read error into a body error. In the mesh proxy, also records whether the server
    /// has reset the connection. A close without the TLS alert `close_notify` does not count as a
    /// reset.
    fn record_read_error(&self, err: &io::Error) -> BodyError {
        if let Some(origin) = &self.origin {
            origin.is_server_reset.store(err.kind() != io::ErrorKind::UnexpectedEof, Relaxed);
        }
        BodyError::Broken
    }

    fn into_stream(self: Box<Self>) -> OpenedStream {
        let Self { io, input, reset, link, .. } = *self;
        OpenedStream { io, early: input.to_vec(), reset, link }
    }

    /// Attaches the body to a response. If the body is still arriving, it takes over the
    /// connection. After a protocol upgrade, the connection is stored in the response's extensions.
    /// Otherwise the connection is reused or closed.
    fn attach_response_body(
        mut self: Box<Self>,
        response: Response<BodyDecoder>,
        limits: BodyLimits,
    ) -> Result<Response<Body>, AttemptFailure> {
        let (mut head, decoder) = response.into_parts();
        let is_uploaded = self.upload.is_complete();
        let body = match decoder {
            // The backend has switched to another protocol, such as WebSocket. Store the connection
            // in the response, so that the caller can relay bytes between the client and the
            // backend.
            _ if head.status == StatusCode::SWITCHING_PROTOCOLS => {
                if !is_uploaded {
                    return Err(AttemptFailure::malformed(
                        "the status 101 Switching Protocols arrived before the whole request \
                         was sent",
                    ));
                }
                head.extensions.insert(UpgradedConnection(Arc::new(Mutex::new(Some(self)))));
                Body::empty()
            }
            // The whole body has arrived with the head.
            BodyDecoder::Length(length) if length <= self.input.len() as u64 => {
                let body = self.input.split_to(length as usize).freeze();
                if is_uploaded {
                    self.release_for_reuse();
                } else if self.keeps_alive || self.origin.is_some() {
                    self.finish_upload_in_background();
                }
                Body::Full(body)
            }
            // The body is still arriving, so it owns the connection until it ends.
            decoder => {
                let upload_failed = (!is_uploaded).then(|| self.finish_upload_in_background());
                Body::with_limits(
                    ResponseBody { connection: Some(self), decoder, upload_failed },
                    limits,
                )
            }
        };
        Ok(Response::from_parts(head, body))
    }

    /// Sends the rest of the request in a separate task, because the client may not read the
    /// response until it has sent everything. Returns a flag that is set if the upload fails.
    fn finish_upload_in_background(&mut self) -> Arc<AtomicBool> {
        let io = std::mem::replace(&mut self.io, Box::new(tokio::io::empty()));
        let (reader, mut writer) = tokio::io::split(io);
        self.io = Box::new(tokio::io::join(reader, tokio::io::sink()));
        self.keeps_alive = false;
        let mut upload = std::mem::take(&mut self.upload);
        let failed = Arc::new(AtomicBool::new(upload.is_abandoned()));
        let flag = failed.clone();
        let name = || "an upload".to_owned();
        let (response_ended_tx, response_ended_rx) = oneshot::channel();
        self.response_ended_tx.replace(response_ended_tx);
        let mut sending = Box::pin(async move {
            let outcome = poll_fn(|cx| upload.poll_send(cx, &mut writer)).await;
            flag.store(upload.is_abandoned(), Relaxed);
            if outcome.is_err() {
                let _ = writer.shutdown().await;
            }
        });
        tokio::spawn(guard(Work::Connection, name, async move {
            tokio::select! {
                () = sending.as_mut() => {}
                _ = response_ended_rx => answered::finish_upload_unless_stalled(sending.as_mut()).await,
            }
        }));
        failed
    }

    /// Reads from the socket into `input`, and returns the number of bytes read. A client of the
    /// mesh proxy may have closed its sending side after the request. In that case, the sending
    /// side of this connection to the backend is closed first.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.upload.is_complete()
            && self.origin.as_ref().is_some_and(|origin| origin.has_ended.load(Relaxed))
        {
            self.is_half_closed = true;
            self.origin.take_if(|_| Pin::new(&mut self.io).poll_shutdown(cx).is_ready());
        }
        self.input.reserve(self.read_bytes);
        let length = ready!(pin!(self.io.read_buf(&mut self.input)).poll(cx))?;
        if length >= self.read_bytes {
            self.read_bytes = self.read_bytes.saturating_mul(2).min(MAX_READ_BYTES);
        }
        Poll::Ready(Ok(length))
    }

    /// Makes the connection available for another request after a complete response. If it is
    /// reserved for one client of the mesh proxy, it is stored in that client's state. Otherwise it
    /// returns to the pool. A connection that cannot be reused is closed.
    fn release_for_reuse(mut self: Box<Self>) {
        self.origin.iter().for_each(|origin| *origin.in_flight.lock() = None);
        let is_spent = self.is_half_closed || self.requests_left == Some(0);
        if !self.keeps_alive || is_spent || !self.input.is_empty() {
            return;
        }
        if let Some(origin) =
            self.origin.take_if(|origin| origin.has_own_server_connection(http::Version::HTTP_11))
        {
            *origin.dedicated_connection.lock() = Some(self.into_stream());
            return;
        }
        if self.origin.is_some() && self.link.identity.is_some() && !self.link.is_trunk {
            // Close this connection instead of pooling it. The mesh proxy at the other end relays
            // it to exactly one connection of its application. If another client reused it, that
            // client would be affected when the application closes its connection.
            return self.close();
        }
        if self.read_bytes > MIN_READ_BYTES {
            self.input = BytesMut::new();
            self.read_bytes = MIN_READ_BYTES;
        }
        pool::return_idle_connection(self);
    }
}

impl UpgradedConnection {
    /// Returns the upgraded connection, including any bytes that arrived together with the 101
    /// response. Returns `None` if the connection was already taken.
    pub(crate) fn take(self) -> Option<OpenedStream> {
        self.0.lock().take().map(Connection::into_stream)
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let this = self.get_mut();
        let Some(connection) = &mut this.connection else { return Poll::Ready(None) };
        loop {
            let frame = this.decoder.decode(&mut connection.input)?;
            if this.decoder.is_done() {
                if let Some(connection) = this.connection.take() {
                    connection.release_for_reuse();
                }
                return Poll::Ready(frame.map(Ok));
            }
            if let Some(frame) = frame {
                return Poll::Ready(Some(Ok(frame)));
            }
            if ready!(connection.poll_input(cx))
                .map_err(|err| connection.record_read_error(&err))?
                == 0
            {
                // The read has returned the end of the stream, but the backend may really have
                // reset the connection. A socket reports a reset only once, and the task that sends
                // the request's body may have received that report. So treat the response as broken
                // if that task has failed.
                if this.upload_failed.as_ref().is_some_and(|failed| failed.load(Relaxed)) {
                    return Poll::Ready(Some(Err(BodyError::Broken)));
                }
                this.decoder.handle_connection_close()?;
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.decoder.is_done()
    }

    fn size_hint(&self) -> SizeHint {
        self.decoder.size_hint()
    }
}
