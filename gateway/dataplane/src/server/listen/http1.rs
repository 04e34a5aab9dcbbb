//! Serves HTTP/1 to clients with hyper's server. A wrapper around the stream adds two features that
//! hyper lacks: request targets with unusual bytes, and interim (1xx) responses.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::FutureExt;
use http::{Request, Response, Version};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::linger::DrainOnCloseStream;
use super::request_lines::RequestLineScanner;
use super::{ActiveRequest, Connection};
use crate::message::body::{Body, BodyLimits};
use crate::message::{InterimResponseQueue, MAX_HEAD_BYTES, raw_target};
use crate::server::exchange;
use crate::socket::{Polled, read_from_memory};

/// The maximum size of hyper's buffers for one HTTP/1 connection. It limits how much of a request
/// body is read at once, and how much response data can wait for a slow client.
const MAX_BUFFER_BYTES: usize = 128 << 10;

pub(super) async fn serve_http1(connection: &Arc<Connection>, io: DrainOnCloseStream) {
    let interim = &Arc::new(InterimResponseQueue::default());
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        let active_request = ActiveRequest::new(connection.clone());
        let interim = interim.clone();
        let (mut head, body) = request.into_parts();
        raw_target::restore_hidden_bytes_in_uri(&mut head);
        let body = Body::with_limits(body, BodyLimits::default());
        let queue = (head.version == Version::HTTP_11).then(|| interim.clone());
        let responding = async move {
            let response = exchange::serve_request(active_request, head, body, queue).await;
            // Wait until `ClientStream` has taken all interim responses, because they must be sent
            // before the final response. `ClientStream` then wakes this task.
            poll_fn(|_| if interim.is_empty() { Poll::Ready(()) } else { Poll::Pending }).await;
            Ok::<_, Infallible>(response)
        };
        responding.boxed()
    });
    let stream = ClientStream {
        io,
        lines: Default::default(),
        masked: Bytes::new(),
        interim: interim.clone(),
        unsent: Bytes::new(),
    };
    let serving = hyper::server::conn::http1::Builder::new()
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .title_case_headers(true)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    let mut serving = pin!(serving.with_upgrades());
    poll_fn(|cx| {
        if connection.take_shutdown_request() {
            serving.as_mut().graceful_shutdown();
        }
        serving.as_mut().poll(cx).map(drop)
    })
    .await
}

/// Wraps a client's connection before hyper reads from it. If a request line contains bytes that
/// hyper would reject, the wrapper replaces them by placeholder characters. It also writes interim
/// (1xx) responses to the client.
struct ClientStream {
    io: DrainOnCloseStream,
    lines: RequestLineScanner,
    /// Bytes from the client that hyper has not read yet. In their request lines, placeholder
    /// characters already replace the bytes that hyper would reject.
    masked: Bytes,
    interim: Arc<InterimResponseQueue>,
    /// The bytes of interim responses that are not sent yet. They are sent before hyper's next
    /// write.
    unsent: Bytes,
}

impl ClientStream {
    fn poll_write_unsent(&mut self, cx: &mut Context<'_>) -> Polled<()> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                length => self.unsent.advance(length),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Polled<()> {
        if self.masked.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
            let Some(masked) = self.lines.mask_request_lines(&buffer.filled()[start..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(start);
            self.masked = masked.into();
        }
        read_from_memory(&mut self.masked, buffer)
    }
}

impl AsyncWrite for ClientStream {
    /// Sends the queued interim (1xx) responses, and flushes the stream.
    ///
    /// hyper calls this method after each poll of the request handler, when hyper's own write
    /// buffer is empty. So an interim response that is sent here cannot end up in the middle of
    /// hyper's output.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        ready!(self.poll_write_unsent(cx))?;
        if !self.interim.is_empty() {
            self.unsent = self.interim.take().iter().flat_map(encode_interim_response).collect();
            cx.waker().wake_by_ref();
            ready!(self.poll_write_unsent(cx))?;
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Polled<usize> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Polled<usize> {
        ready!(self.poll_write_unsent(cx))?;
        Pin::new(&mut self.io).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

pub(super) fn encode_interim_response(response: &Response<()>) -> Vec<u8> {
    let mut head = format!("HTTP/1.1 {}\r\n", response.status()).into_bytes();
    for (name, value) in response.headers() {
        head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend_from_slice(b"\r\n");
    head
}
