//! Adds read and write timeouts to a connection, so that a stalled client cannot keep it open.
//!
//! A client may connect and then send nothing. The HTTP library has a timeout for headers. But that
//! timeout starts only after the library has detected the HTTP version from the first bytes. So
//! this module sets a deadline for these first bytes.
//!
//! A client may also request a large list and then stop reading. TCP has no write timeout, so such
//! a client would occupy the connection and its buffers for ever. This module therefore fails a
//! write that is blocked for too long.
//!
//! A tunnel is a connection that was upgraded to another protocol, for example by `kubectl exec`.
//! Tunnels have no write timeout, because a user may suspend a terminal for hours. Instead, a
//! tunnel's reads and writes fail when its client has lost access.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::server::handler::recheck::{Access, access_lost_error};

/// The length of the preface at the start of every HTTP/2 connection. Every HTTP/1 request is
/// longer, so this many bytes are enough to detect the HTTP version.
const HTTP2_PREFACE_BYTES: usize = 24;

/// A wrapper that adds timeouts to a connection. A read fails if the client does not send its first
/// bytes in time. A write fails if the client stops reading.
pub(crate) struct IoTimeout<S> {
    stream: S,
    /// A write may be blocked for at most this long.
    write_timeout: Duration,
    /// The timer for the client's first bytes. It is removed when the client has sent enough bytes
    /// to detect the HTTP version.
    first_read_timer: Option<Pin<Box<Sleep>>>,
    bytes_received: usize,
    /// The timer of the write that is currently blocked, or `None` if no write is blocked.
    blocked_write_timer: Option<Pin<Box<Sleep>>>,
    tunnel: Tunnel,
}

/// Tells a connection that it has become a tunnel, as for `kubectl exec`. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Tunnel(Arc<OnceLock<Option<Access>>>);

impl Tunnel {
    /// Turns off the connection's write timeout. The connection breaks when `access` is lost.
    pub(crate) fn begin(&self, access: Option<Access>) {
        self.0.get_or_init(|| access);
    }

    fn has_begun(&self) -> bool {
        self.0.get().is_some()
    }

    fn require_access(&self, context: &mut Context<'_>) -> io::Result<()> {
        match self.0.get() {
            Some(Some(access)) if access.is_lost(context) => Err(access_lost_error()),
            _ => Ok(()),
        }
    }
}

impl<S> IoTimeout<S> {
    /// Wraps `stream`. Also returns the handle with which the caller turns the connection into a
    /// tunnel.
    pub(crate) fn new(
        stream: S,
        first_read_timeout: Duration,
        write_timeout: Duration,
    ) -> (Self, Tunnel) {
        let tunnel = Tunnel::default();
        let stream = Self {
            stream,
            write_timeout,
            first_read_timer: Some(Box::pin(tokio::time::sleep(first_read_timeout))),
            bytes_received: 0,
            blocked_write_timer: None,
            tunnel: tunnel.clone(),
        };
        (stream, tunnel)
    }

    /// Returns the wrapped stream.
    pub(crate) fn get_ref(&self) -> &S {
        &self.stream
    }

    /// Passes on the `result` of a write, unless the write has been blocked for longer than the
    /// write timeout. In that case, returns an error.
    fn enforce_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() || self.tunnel.has_begun() {
            self.blocked_write_timer = None;
            return result;
        }

        // The write is blocked. Start the timer, unless an earlier poll has already started it.
        let deadline = skiff_util::clock::after(Instant::now(), self.write_timeout);
        let start_timer = || Box::pin(tokio::time::sleep_until(deadline));
        let timer = self.blocked_write_timer.get_or_insert_with(start_timer);

        // `ready!` returns `Pending` from this function until the timer has fired.
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the write timed out because the client has stopped reading",
        )))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for IoTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.tunnel.require_access(context)?;
        let filled_before = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);

        // Cancel the timeout for the client's first bytes as soon as enough bytes have arrived to
        // detect the HTTP version.
        let bytes_read = buffer.filled().len() - filled_before;
        self.bytes_received = self.bytes_received.saturating_add(bytes_read);
        if self.bytes_received >= HTTP2_PREFACE_BYTES {
            self.first_read_timer = None;
        }

        // Fail the read if the timeout expires before the client has sent the first bytes of its
        // first request.
        if result.is_pending()
            && let Some(timer) = &mut self.first_read_timer
        {
            ready!(timer.as_mut().poll(context));
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the client did not begin its first request in time",
            )));
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for IoTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.tunnel.require_access(context)?;
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.enforce_write_timeout(context, result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.enforce_write_timeout(context, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(context);
        self.enforce_write_timeout(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.tunnel.require_access(context)?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, buffers);
        self.enforce_write_timeout(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(30);
    const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn first_read_times_out() {
        for first_bytes in ["", "PRI * HTTP"] {
            let (server, mut client) = tokio::io::duplex(64);
            let (mut server, _tunnel) = IoTimeout::new(server, FIRST_READ_TIMEOUT, WRITE_TIMEOUT);
            client.write_all(first_bytes.as_bytes()).await.unwrap();
            let error = server.read_exact(&mut [0; 24]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{first_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn later_reads_have_no_time_out() {
        let (server, mut client) = tokio::io::duplex(64);
        let (mut server, _tunnel) = IoTimeout::new(server, FIRST_READ_TIMEOUT, WRITE_TIMEOUT);
        client.write_all(&[b'x'; 24]).await.unwrap();
        server.read_exact(&mut [0; 24]).await.unwrap();
        let reader = tokio::spawn(async move { server.read_u8().await });
        tokio::time::sleep(FIRST_READ_TIMEOUT * 100).await;
        assert!(!reader.is_finished());
        client.write_all(b"y").await.unwrap();
        assert_eq!(reader.await.unwrap().unwrap(), b'y');
    }

    #[tokio::test(start_paused = true)]
    async fn writes_to_a_stalled_reader_time_out() {
        let (server, _client) = tokio::io::duplex(16);
        let (mut server, _tunnel) = IoTimeout::new(server, FIRST_READ_TIMEOUT, WRITE_TIMEOUT);
        let start = Instant::now();
        let error = server.write_all(&[0; 64]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(start.elapsed() >= WRITE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_to_a_slow_reader_do_not_time_out() {
        let (server, mut client) = tokio::io::duplex(16);
        let (mut server, _tunnel) = IoTimeout::new(server, FIRST_READ_TIMEOUT, WRITE_TIMEOUT);
        let reader = tokio::spawn(async move {
            let mut received = [0; 64];
            for piece in received.chunks_mut(16) {
                tokio::time::sleep(WRITE_TIMEOUT / 2).await;
                client.read_exact(piece).await.unwrap();
            }
        });
        server.write_all(&[0; 64]).await.unwrap();
        reader.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn tunnels_have_no_write_time_out() {
        let (server, mut client) = tokio::io::duplex(16);
        let (mut server, tunnel) = IoTimeout::new(server, FIRST_READ_TIMEOUT, WRITE_TIMEOUT);
        tunnel.begin(None);
        let writer = tokio::spawn(async move { server.write_all(&[0; 64]).await });
        tokio::time::sleep(WRITE_TIMEOUT * 100).await;
        assert!(!writer.is_finished());
        client.read_exact(&mut [0; 64]).await.unwrap();
        writer.await.unwrap().unwrap();
    }
}
