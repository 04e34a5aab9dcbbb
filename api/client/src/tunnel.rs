//! Copies bytes between two connections in both directions.
//!
//! Data that one side has sent is delivered even if its connection breaks right
//! after: it may be the end of a file or an exit code.
//! `tokio::io::copy_bidirectional` drops all buffered data as soon as either side
//! reports an error, such as a TLS connection closed without `close_notify`.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::future::{FutureExt, maybe_done, pending};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// Time for the client to read the rest and close its side after the server has closed.
const LINGER: Duration = Duration::from_secs(3600);
/// Time for one side to take the rest after a write to the other has failed.
const ABANDONED: Duration = Duration::from_secs(120);

/// Copies bytes between `client` and `server` until both have closed. An error
/// counts as a close, and a side that accepts no more data may still be read.
/// `held` is the size of the buffer for each direction, in bytes.
pub async fn tunnel<C, S>(client: C, server: S, held: usize)
where
    C: AsyncRead + AsyncWrite,
    S: AsyncRead + AsyncWrite,
{
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let refused = Notify::new();
    let there = async {
        if pass(&mut from_client, &mut to_server, held).await.is_err() {
            refused.notify_one();
            // Closing a connection with unread data resets it, and the client
            // would lose data that is still in flight.
            discard(&mut from_client).await;
        }
    };
    let mut there = pin!(maybe_done(there));
    let back = tokio::select! {
        back = pass(&mut from_server, &mut to_client, held) => back,
        // The client may or may not read the rest.
        never = there.as_mut().then(|()| pending()) => never,
    };
    tokio::select! {
        _ = timeout(if back.is_ok() { LINGER } else { ABANDONED }, there) => {}
        () = refused.notified().then(|()| sleep(ABANDONED)) => {}
        // A server that cannot send may not read either.
        () = discard(&mut from_server).then(|()| pending()) => {}
    }
}

async fn discard(reader: &mut (impl AsyncRead + Unpin)) {
    while let Ok(1..) = reader.read(&mut [0; 1024]).await {}
}

/// Forwards each chunk at once, and the end of the stream. Returns errors of
/// `writer` only.
async fn pass(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    held: usize,
) -> io::Result<()> {
    let mut buffer = vec![0; held];
    while let Ok(count @ 1..) = reader.read(&mut buffer).await {
        writer.write_all(&buffer[..count]).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{DuplexStream, ReadBuf, duplex};

    use super::*;

    /// A server that sends `left` bytes, then fails, and refuses all writes.
    struct BreaksOff {
        left: usize,
    }

    impl AsyncRead for BreaksOff {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if self.left == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            let count = self.left.min(buffer.remaining()).min(1000);
            buffer.put_slice(&vec![b'x'; count]);
            self.left -= count;
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for BreaksOff {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &[u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    async fn all(mut stream: DuplexStream) -> usize {
        let mut heard = Vec::new();
        stream.read_to_end(&mut heard).await.unwrap();
        heard.len()
    }

    #[tokio::test(start_paused = true)]
    async fn data_before_a_failure_is_delivered() {
        for says in [0, 10] {
            // The client reads slowly, and the server refuses its data.
            let (near, mut client) = duplex(64);
            let moving = tokio::spawn(tunnel(near, BreaksOff { left: 100_000 }, 1000));
            client.write_all(&vec![b'y'; says]).await.unwrap();
            assert_eq!(all(client).await, 100_000, "after {says}");
            moving.await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_closed_connection_still_receives() {
        let (near, mut client) = duplex(64);
        let (far, mut server) = duplex(64);
        let moving = tokio::spawn(tunnel(near, far, 1000));
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut question = String::new();
        server.read_to_string(&mut question).await.unwrap();
        assert_eq!(question, "question");
        tokio::time::sleep(2 * LINGER).await;
        server.write_all(b"answer").await.unwrap();
        drop(server);
        assert_eq!(all(client).await, 6);
        moving.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_talkative_server_gets_the_rest_from_a_client_that_has_gone() {
        let (near, mut client) = duplex(9000);
        let (far, mut server) = duplex(64);
        client.write_all(&[0; 9000]).await.unwrap();
        drop(client);
        tokio::spawn(tunnel(near, far, 1000));
        server.write_all(&[0; 9000]).await.unwrap();
        assert_eq!(all(server).await, 9000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_sends_to_a_closed_server_is_disconnected() {
        let (near, mut client) = duplex(64);
        client.write_all(b"more").await.unwrap();
        let (far, _) = duplex(64);
        timeout(2 * ABANDONED, tunnel(near, far, 1000)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_closes_times_out() {
        let (near, client) = duplex(64);
        let (far, server) = duplex(64);
        let moving = tokio::spawn(tunnel(near, far, 1000));
        drop(server);
        moving.await.unwrap();
        drop(client);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_sends_to_a_closed_client_is_disconnected() {
        let (near, client) = duplex(64);
        let (far, server) = duplex(64);
        let (_hears_nothing, mut says) = tokio::io::split(server);
        let moving = tokio::spawn(tunnel(near, far, 1000));
        drop(client);
        let says = tokio::spawn(async move { while says.write_all(b"more").await.is_ok() {} });
        moving.await.unwrap();
        says.await.unwrap();
    }
}
