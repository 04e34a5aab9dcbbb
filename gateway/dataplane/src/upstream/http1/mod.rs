//! HTTP/1.1 client for backends.
//!
//! A connection runs in the task of the request that uses it: waiting for the response
//! also sends the request's body. hyper's client has a task for each connection, and its
//! channels would add about a tenth to the gateway's CPU time. The parser is hyper's, httparse.
//!
//! A connection has one owner at a time: the pool, a hop's client, a request, or a response's body.
//! Only a complete response returns it to the pool, so a failed or cancelled exchange closes it.
//! If the response precedes the end of the upload, a task takes over the sending half.
//!
//! Leftover bytes would become part of the next exchange. So a connection is reused only if:
//!
//! - the request was sent completely before the response's final head was read;
//! - the response ended where its framing said, and no byte followed it;
//! - the response allows it, and does not have both `Transfer-Encoding` and a length. In a hop the
//!   request must allow it too. On a trunk, the other hop's header overrides these wishes;
//! - the backend has neither sent on it nor closed it while it was idle.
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
use skiff_panics::{Work, guard};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::pool::{self, PoolKey};
use super::{
    AttemptFailure, CLOSED_WITHOUT_RESPONSE, ConnectionInfo, HopClientState, OpenedStream, answered,
};
use crate::message::body::{Body, BodyError, BodyLimits, PolledFrame};
use crate::message::http1::{
    BodyDecoder, MessageEncoder, TRUNK_HEADER, TRUNK_LOSSES, TRUNK_STAYS, VerbatimHead, keeps_alive,
};
use crate::message::{InterimResponseQueue, ResponseLoss};
use crate::socket::{Io, ResetSwitch};

/// The size of a read doubles between these limits while the backend fills it.
const MIN_READ_BYTES: usize = 8 << 10;
const MAX_READ_BYTES: usize = 128 << 10;

pub(super) struct Connection {
    pub(super) key: PoolKey,
    pub(super) link: ConnectionInfo,
    /// The client of the last request, in a hop.
    pub(super) origin: Option<Arc<HopClientState>>,
    pub(super) opened_at: Instant,
    is_half_closed: bool,
    io: Box<dyn Io>,
    reset: ResetSwitch,
    upload: MessageEncoder,
    /// Received bytes that are not parsed yet.
    input: BytesMut,
    read_bytes: usize,
    /// The backend will accept another request.
    keeps_alive: bool,
    /// The further requests that a policy allows.
    pub(super) requests_left: Option<u32>,
    /// Dropping it tells a detached upload that the response is over.
    response_ended_tx: Option<oneshot::Sender<()>>,
}

/// The backend's side of a tunnel, in the extensions of a 101 response.
#[derive(Clone)]
pub(crate) struct UpgradedConnection(Arc<Mutex<Option<Box<Connection>>>>);

/// A response's body that is still arriving.
struct ResponseBody {
    /// `None` after the end.
    connection: Option<Box<Connection>>,
    decoder: BodyDecoder,
    /// Present if the response began before the request ended.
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

    /// Sends a request. The end of the response's body returns the connection to the pool.
    pub(super) fn send<'a>(
        mut self: Box<Self>,
        head: &'a Parts,
        body: Body,
        limits: BodyLimits,
        interim: Option<&'a InterimResponseQueue>,
    ) -> impl Future<Output = Result<Response<Body>, AttemptFailure>> + 'a {
        self.upload.start(body, |output, length| request::write_head(output, head, length));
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
            // A server may accept `h2c` before it reads the request's body.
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

    /// Tests that the backend has neither closed an idle connection nor sent on it.
    /// Either of these wakes the task of `cx` later.
    pub(super) fn is_idle_and_open(&mut self, cx: &mut Context<'_>) -> bool {
        // Every socket looks quiet to a task that has used up its cooperative budget.
        pin!(tokio::task::unconstrained(self.io.read_u8())).poll(cx).is_pending()
    }

    /// Sends TLS's `close_notify`, if that needs no waiting.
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
        // Send what the socket takes. The backend may answer before the request has ended.
        if let Poll::Ready(Err(err)) = self.upload.poll_send(cx, &mut *self.io) {
            return Poll::Ready(Err(AttemptFailure::Broken(ResponseLoss::Closed, err.to_string())));
        }
        let verbatim = request.extensions.get::<VerbatimHead>();
        loop {
            let parsed = response::parse_response_head(
                &mut self.input,
                &request.method,
                interim,
                verbatim.is_some(),
            );
            if let Some(mut head) = parsed.map_err(|cause| AttemptFailure::malformed(&cause.0))? {
                // On a trunk, the other hop may report that its application has not answered.
                let trunk_header = if self.link.is_trunk {
                    head.response.headers_mut().remove(TRUNK_HEADER)
                } else {
                    None
                };
                let loss = trunk_header
                    .as_ref()
                    .and_then(|value| TRUNK_LOSSES.iter().find(|entry| value == entry.1));
                match loss {
                    Some((ResponseLoss::Unsent, _)) => {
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
            // The head is incomplete, so read more. The end of the stream is a failure here.
            return Poll::Ready(Err(match ready!(self.poll_input(cx)) {
                Ok(0) if self.origin.is_some() && !self.input.trim_ascii().is_empty() => {
                    AttemptFailure::malformed("it ends within its head")
                }
                // Outside of a trunk, the endpoint's hop passes its application's close on.
                Ok(0)
                    if self.origin.is_some()
                        && self.link.identity.is_some()
                        && !self.link.is_trunk =>
                {
                    AttemptFailure::Unanswered(ResponseLoss::Closed)
                }
                Ok(0) => {
                    AttemptFailure::Broken(ResponseLoss::Closed, CLOSED_WITHOUT_RESPONSE.to_owned())
                }
                Ok(_) => continue,
                Err(err) => AttemptFailure::Broken(
                    ResponseLoss::Reset,
                    format!("cannot read the backend's response: {err}"),
                ),
            }));
        }
    }

    /// Hands a connection with an unreadable response to the hop, which may pass it on unread.
    fn end_with_failure(self: Box<Self>, failure: AttemptFailure) -> AttemptFailure {
        if let (AttemptFailure::Malformed(_), Some(origin)) = (&failure, self.origin.clone())
            && self.upload.is_complete()
        {
            *origin.dedicated_connection.lock() = Some(self.into_stream());
        }
        failure
    }

    /// Tells a hop whether a body has ended in a reset. A missing `close_notify` is no reset.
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

    /// Attaches the body to a response, and hands the connection to its next owner.
    fn attach_response_body(
        mut self: Box<Self>,
        response: Response<BodyDecoder>,
        limits: BodyLimits,
    ) -> Result<Response<Body>, AttemptFailure> {
        let (mut head, decoder) = response.into_parts();
        let is_uploaded = self.upload.is_complete();
        let body = match decoder {
            // After an upgrade, the connection belongs to the tunnel.
            _ if head.status == StatusCode::SWITCHING_PROTOCOLS => {
                if !is_uploaded {
                    return Err(AttemptFailure::malformed(
                        "it switches protocols within the request",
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
                    self.detach_upload();
                }
                Body::Full(body)
            }
            // The body keeps the connection until its end.
            decoder => {
                let upload_failed = (!is_uploaded).then(|| self.detach_upload());
                Body::with_limits(
                    ResponseBody { connection: Some(self), decoder, upload_failed },
                    limits,
                )
            }
        };
        Ok(Response::from_parts(head, body))
    }

    /// Moves the rest of the request to a task, because the client may not read the
    /// response before it has sent everything. Returns a flag for the upload's failure.
    fn detach_upload(&mut self) -> Arc<AtomicBool> {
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
                _ = response_ended_rx => answered::finish_unless_stalled(sending.as_mut()).await,
            }
        }));
        failed
    }

    /// Reads into `input`. In a hop, first passes on the client's half-close after its request.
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

    /// Returns the connection to the pool, or to its one client, after a complete response.
    fn release_for_reuse(mut self: Box<Self>) {
        self.origin.iter().for_each(|origin| *origin.in_flight.lock() = None);
        let is_spent = self.is_half_closed || self.requests_left == Some(0);
        if !self.keeps_alive || is_spent || !self.input.is_empty() {
            return;
        }
        if let Some(origin) = self.origin.take_if(|origin| origin.is_tied(false)) {
            *origin.dedicated_connection.lock() = Some(self.into_stream());
            return;
        }
        if self.origin.is_some() && self.link.identity.is_some() && !self.link.is_trunk {
            // The other hop has tied it to its application, whose close would hit another client.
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
    /// Returns the stream, with the bytes that arrived with the response.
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
                // A failed write may have taken the error of a reset.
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
