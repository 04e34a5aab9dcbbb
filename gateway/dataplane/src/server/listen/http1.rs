//! HTTP/1 for clients: hyper's server, on a stream that adds raw targets and interim responses.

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

use super::linger::Lingering;
use super::request_lines::RequestLines;
use super::{Busy, Connection};
use crate::message::body::{Body, Limits};
use crate::message::{Interim, MAX_HEAD_BYTES, raw_target};
use crate::server::exchange;
use crate::socket::{Polled, replay};

/// Limits one read of an upload, and the queue for a slow reader.
const MAX_BUFFER_BYTES: usize = 128 << 10;

pub(super) async fn serve(connection: &Arc<Connection>, io: Lingering) {
    let interim = &Arc::new(Interim::default());
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        let busy = Busy::new(connection.clone());
        let interim = interim.clone();
        let (mut head, body) = request.into_parts();
        raw_target::unmask(&mut head);
        let body = Body::limited(body, Limits::default());
        let queue = (head.version == Version::HTTP_11).then(|| interim.clone());
        let answer = async move {
            let response = exchange::serve(busy, head, body, queue).await;
            // `Wire` wakes this task when it has taken them.
            poll_fn(|_| if interim.is_empty() { Poll::Ready(()) } else { Poll::Pending }).await;
            Ok::<_, Infallible>(response)
        };
        answer.boxed()
    });
    let (lines, masked, unsent) = Default::default();
    let wire = Wire { io, lines, masked, interim: interim.clone(), unsent };
    let serving = hyper::server::conn::http1::Builder::new()
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .title_case_headers(true)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(wire), service);
    let mut serving = pin!(serving.with_upgrades());
    poll_fn(|cx| {
        if connection.take_shutdown() {
            serving.as_mut().graceful_shutdown();
        }
        serving.as_mut().poll(cx).map(drop)
    })
    .await
}

struct Wire {
    io: Lingering,
    lines: RequestLines,
    /// Input that hyper has yet to read.
    masked: Bytes,
    interim: Arc<Interim>,
    /// The rest of an interim response, which precedes hyper's next write.
    unsent: Bytes,
}

impl Wire {
    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Polled<()> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                length => self.unsent.advance(length),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Polled<()> {
        if self.masked.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
            let Some(masked) = self.lines.mask(&buffer.filled()[start..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(start);
            self.masked = masked.into();
        }
        replay(&mut self.masked, buffer)
    }
}

impl AsyncWrite for Wire {
    /// hyper flushes after each poll of the service, once its own buffer is empty.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        ready!(self.poll_unsent(cx))?;
        if !self.interim.is_empty() {
            self.unsent = self.interim.take().iter().flat_map(encode_interim).collect();
            cx.waker().wake_by_ref();
            ready!(self.poll_unsent(cx))?;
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
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.io).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

pub(super) fn encode_interim(response: &Response<()>) -> Vec<u8> {
    let mut head = format!("HTTP/1.1 {}\r\n", response.status()).into_bytes();
    for (name, value) in response.headers() {
        head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend_from_slice(b"\r\n");
    head
}
