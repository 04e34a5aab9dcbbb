//! Wraps the TCP sockets of clients and backends, to save system calls and to pass on connection
//! resets.

use std::cell::RefCell;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::silence::{self, UnresponsivePeerDetector};

/// A vectored write of up to this size is copied into one buffer. The copy and a `send` cost less
/// than `writev`, which passes through the kernel's file layer.
const MAX_JOINED_BYTES: usize = 8 << 10;
/// The size of the buffer for reading ahead. Without this buffer, each of rustls's small reads of 4
/// to 18 KiB would be a system call.
const READ_AHEAD_BYTES: usize = 96 << 10;
/// The limit of a TLS connection's send buffer. It is large enough that the largest read of a
/// tunnel can be forwarded in one write.
pub(crate) const TLS_QUEUE_BYTES: usize = 132 << 10;

pub(crate) type Polled<T> = Poll<io::Result<T>>;

/// A TCP or TLS stream. Streams are boxed behind this trait, so that hyper's generic code is
/// compiled into the binary only once.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A TCP stream that saves system calls. It copies the parts of a small vectored write into one
/// buffer, and it reads ahead into a larger buffer if the peer sends fast.
pub(crate) struct Socket {
    pub(crate) stream: TcpStream,
    reset: Option<TcpResetFlag>,
    watchdog: Option<UnresponsivePeerDetector>,
    read_ahead: Bytes,
    /// Whether the last read filled its whole buffer, which suggests that more data is waiting.
    is_behind: bool,
    /// If true, a write to this socket reports success even if the peer has closed the connection.
    /// Later reads still detect that the connection is closed.
    ///
    /// This is needed because the `h2` crate stops at once after a failed write. It would then
    /// never read the responses and the GOAWAY frame that the backend sent before it closed the
    /// connection.
    pub(crate) ignores_broken_pipe: bool,
}

/// A shared flag that makes a socket close with a TCP reset. The flag can be set even if the socket
/// is wrapped in other layers, such as TLS.
#[derive(Clone, Default)]
pub(crate) struct TcpResetFlag(Arc<AtomicBool>);

impl TcpResetFlag {
    /// Makes the socket reset its connection when it is dropped, unless the socket is shut down
    /// before that.
    pub(crate) fn reset_on_drop(&self) {
        self.0.store(true, Relaxed);
    }
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            reset: None,
            watchdog: None,
            read_ahead: Bytes::new(),
            is_behind: false,
            ignores_broken_pipe: false,
        }
    }

    /// The proxy copies data between two connections. This function creates the socket for one of
    /// them. If one connection fails, the other must fail too.
    ///
    /// If this process dies, the kernel sends a TCP reset. So the peer does not mistake a truncated
    /// stream for a complete one.
    ///
    /// Reads and writes fail if the peer stops responding. This check is skipped if `is_local` is
    /// true, which means that the peer is in the same pod. Older kernels send no response while an
    /// application's receive buffer is full. A healthy application would then look lost.
    pub(crate) fn for_proxied_connection(
        stream: TcpStream,
        reset: &TcpResetFlag,
        is_local: bool,
    ) -> io::Result<Self> {
        SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        let mut socket = Self::new(stream);
        socket.reset = Some(reset.clone());
        socket.watchdog = (!is_local).then(UnresponsivePeerDetector::default);
        Ok(socket)
    }

    /// Takes the result of polling a read. If the read has to wait, this checks whether the peer
    /// still responds, and returns an error if it does not. Otherwise, the result is returned
    /// unchanged.
    fn check_peer_alive_after_read<T>(
        &mut self,
        cx: &mut Context<'_>,
        read: Polled<T>,
    ) -> Polled<T> {
        if let Some(watchdog) = self.watchdog.as_mut().filter(|_| read.is_pending()) {
            watchdog.on_read(cx, &self.stream)?;
        }
        read
    }

    fn check_peer_alive_after_write<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Polled<T>,
    ) -> Polled<T> {
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.on_write(cx, &self.stream, written.is_pending())?;
        }
        written
    }

    fn finish_write(
        &mut self,
        cx: &mut Context<'_>,
        written: Polled<usize>,
        length: usize,
    ) -> Polled<usize> {
        let is_closed = |err: &io::Error| matches!(err.kind(), BrokenPipe | ConnectionReset);
        match ready!(self.check_peer_alive_after_write(cx, written)) {
            Err(err) if self.ignores_broken_pipe && is_closed(&err) => Poll::Ready(Ok(length)),
            written => Poll::Ready(written),
        }
    }

    fn cancel_tcp_reset_on_close(&mut self) {
        if self.reset.take().is_some() {
            let _ = SockRef::from(&self.stream).set_linger(None);
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.reset.as_ref().is_some_and(|reset| !reset.0.load(Relaxed)) {
            self.cancel_tcp_reset_on_close();
        }
    }
}

/// Sets `TCP_NODELAY`, so that small writes are sent at once, and enables keep-alive probes, which
/// detect a lost peer.
pub(crate) fn set_tcp_options(socket: &socket2::Socket) -> io::Result<()> {
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(10));
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_nodelay(true)
}

/// Sets `TCP_NODELAY` and enables keep-alive probes for a peer inside the cluster. A lost peer is
/// detected sooner than with [`set_tcp_options`].
pub(crate) fn set_cluster_tcp_options(socket: &socket2::Socket) -> io::Result<()> {
    socket.set_tcp_keepalive(&silence::keepalive_settings())?;
    socket.set_tcp_nodelay(true)
}

impl AsyncWrite for Socket {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Polled<usize> {
        thread_local! {
            static JOINED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        if let [only] = parts {
            return self.poll_write(cx, only);
        }
        let length = parts.iter().map(|part| part.len()).sum();
        if length > MAX_JOINED_BYTES {
            let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
            return self.finish_write(cx, written, length);
        }
        JOINED.with_borrow_mut(|joined| {
            joined.clear();
            parts.iter().for_each(|part| joined.extend_from_slice(part));
            self.poll_write(cx, joined)
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Polled<usize> {
        let written = Pin::new(&mut self.stream).poll_write(cx, data);
        self.finish_write(cx, written, data.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.cancel_tcp_reset_on_close();
        let written = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_peer_alive_after_write(cx, written)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Polled<()> {
        if self.read_ahead.is_empty() {
            let was_behind = std::mem::take(&mut self.is_behind);
            let is_buffer_large = buffer.remaining() > READ_AHEAD_BYTES / 4;
            if !was_behind || is_buffer_large {
                let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
                ready!(self.check_peer_alive_after_read(cx, read))?;
                self.is_behind = buffer.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            let mut ahead = Vec::with_capacity(READ_AHEAD_BYTES);
            let read = pin!(self.stream.read_buf(&mut ahead)).poll(cx);
            self.is_behind =
                ready!(self.check_peer_alive_after_read(cx, read))? == READ_AHEAD_BYTES;
            self.read_ahead = ahead.into();
        }
        read_from_memory(&mut self.read_ahead, buffer)
    }
}

/// Completes a read with bytes that are already in memory: moves as many bytes as fit from `input`
/// into `buffer`.
pub(crate) fn read_from_memory(input: &mut Bytes, buffer: &mut ReadBuf<'_>) -> Polled<()> {
    buffer.put_slice(&input.split_to(input.len().min(buffer.remaining())));
    Poll::Ready(Ok(()))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_failed_upload_keeps_the_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut socket = Socket::new(stream);
        socket.ignores_broken_pipe = true;
        let mut backend = listener.accept().await.unwrap().0;
        backend.write_all(b"xxx").await.unwrap();
        drop(backend);
        for _ in 0..3 {
            socket.write_all(&[0; 32 << 10]).await.unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), b'x');
        }
    }
}
