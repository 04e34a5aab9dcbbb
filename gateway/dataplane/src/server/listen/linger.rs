//! Implements a lingering close, which is needed if a response is sent before the client's upload
//! has ended.
//!
//! If a socket with unread data is closed, the kernel sends a reset. The client would then see the
//! reset instead of the response, such as a 401 or 413. So the proxy keeps reading for a while
//! before it closes the socket.
//!
//! The mesh proxy always lingers, because a slow HTTP/2 client sends window updates while it reads
//! the end of a response.

use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::Connection;
use crate::socket::{Io, Polled, read_from_memory};

const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const HOP_LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// A stream that reads and discards input during its shutdown. It stops when the client closes the
/// connection or a timeout expires.
pub(super) struct DrainOnCloseStream {
    io: Pin<Box<dyn Io>>,
    /// The bytes that were read to detect the protocol. The next reads return them again.
    early: Bytes,
    connection: Arc<Connection>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl DrainOnCloseStream {
    pub(super) fn new(io: Box<dyn Io>, early: Bytes, connection: Arc<Connection>) -> Self {
        Self { io: Box::into_pin(io), early, connection, deadline: None }
    }
}

impl AsyncWrite for DrainOnCloseStream {
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        let Self { io, connection, deadline, .. } = self.get_mut();
        if deadline.is_none() {
            ready!(io.as_mut().poll_shutdown(cx))?;
        }
        let hop_limit = connection.mesh_proxy_session().map(|_| HOP_LINGER_TIMEOUT);
        if let Some(limit) =
            hop_limit.or(connection.uploading.load(Relaxed).then_some(LINGER_TIMEOUT))
        {
            let deadline = deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(limit)));
            let mut buffer = [0; 16 << 10];
            while deadline.as_mut().poll(cx).is_pending() {
                let mut buffer = ReadBuf::new(&mut buffer);
                if ready!(io.as_mut().poll_read(cx, &mut buffer)).is_err()
                    || buffer.filled().is_empty()
                {
                    break;
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Polled<usize> {
        self.io.as_mut().poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Polled<usize> {
        self.io.as_mut().poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.io.as_mut().poll_flush(cx)
    }
}

impl AsyncRead for DrainOnCloseStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Polled<()> {
        if !self.early.is_empty() {
            return read_from_memory(&mut self.early, buffer);
        }
        self.io.as_mut().poll_read(cx, buffer)
    }
}
