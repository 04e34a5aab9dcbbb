//! The socket of an HTTP connection to a backend, and the two ways in which it is lost.
//!
//! `TCP_USER_TIMEOUT` finds a machine that has vanished. It would also cut off a backend that
//! only does not read, so a connection gives it up before it can fill the backend's window.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::socket::Socket;

const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(90);
/// A backend's kernel takes this much without its program.
const WINDOW_BYTES: usize = 32 << 10;

pub(super) struct Wire {
    socket: Socket,
    is_http2: bool,
    /// Written since the last read. `None` without the time-out.
    unanswered_bytes: Option<usize>,
}

impl Wire {
    pub(super) fn new(socket: Socket, is_http2: bool) -> io::Result<Self> {
        SockRef::from(&socket.stream).set_tcp_user_timeout(Some(ACKNOWLEDGE_TIMEOUT))?;
        Ok(Self { socket, is_http2, unanswered_bytes: Some(0) })
    }
}

impl AsyncWrite for Wire {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.unanswered_bytes = self.unanswered_bytes.map(|bytes| bytes + length);
        if self.unanswered_bytes.take_if(|bytes| *bytes > WINDOW_BYTES).is_some() {
            SockRef::from(&self.socket.stream).set_tcp_user_timeout(None)?;
        }
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, parts));
        Poll::Ready(written.or_else(|err| match err.kind() {
            // h2 would stop at once, and lose the responses and the GOAWAY that the backend
            // sent before it closed. Reading finds the end after them.
            ErrorKind::BrokenPipe | ErrorKind::ConnectionReset if self.is_http2 => Ok(length),
            _ => Err(err),
        }))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer));
        self.unanswered_bytes = self.unanswered_bytes.and(Some(0));
        Poll::Ready(read)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn an_upload_lifts_the_time_out_and_a_failed_one_keeps_the_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut wire = Wire::new(Socket::new(stream), true).unwrap();
        let mut backend = listener.accept().await.unwrap().0;
        backend.write_all(b"xxx").await.unwrap();
        drop(backend);
        for bytes in [WINDOW_BYTES, WINDOW_BYTES, WINDOW_BYTES + 1] {
            wire.write_all(&vec![0; bytes]).await.unwrap();
            assert_eq!(wire.read_u8().await.unwrap(), b'x');
            let limit = SockRef::from(&wire.socket.stream).tcp_user_timeout().unwrap();
            assert_eq!(limit.is_some(), bytes == WINDOW_BYTES);
        }
    }
}
