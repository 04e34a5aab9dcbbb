//! The socket of an HTTP/2 connection to a backend. A failed write does not end it.
//!
//! h2 would stop at once, and lose the responses and the GOAWAY that the backend sent before it
//! closed. Reading finds the end after them.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::socket::Socket;

pub(super) struct Wire(pub(super) Socket);

impl AsyncWrite for Wire {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.0).poll_write_vectored(cx, parts));
        Poll::Ready(written.or_else(|err| match err.kind() {
            ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
                Ok(parts.iter().map(|part| part.len()).sum())
            }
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
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_failed_upload_keeps_the_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut wire = Wire(Socket::new(stream));
        let mut backend = listener.accept().await.unwrap().0;
        backend.write_all(b"xxx").await.unwrap();
        drop(backend);
        for _ in 0..3 {
            wire.write_all(&[0; 32 << 10]).await.unwrap();
            assert_eq!(wire.read_u8().await.unwrap(), b'x');
        }
    }
}
