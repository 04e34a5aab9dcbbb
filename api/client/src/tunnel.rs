//! Copies bytes between two connections in both directions.
//!
//! Data from one side is delivered even if that side's connection breaks right after sending it.
//! This matters because the last data may be the end of a file or an exit code.
//! `tokio::io::copy_bidirectional` cannot be used, because it drops all buffered data as soon as
//! either side reports an error. One such error is a TLS connection that closes without
//! `close_notify`.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::future::{FutureExt, maybe_done, pending};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The client's timeout after the server has closed its side. Within this time, the client must
/// read the remaining data and close its side too.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(3600);
/// After a write to one side of the tunnel has failed, the other side has this much time to receive
/// the remaining data.
const WRITE_FAILURE_TIMEOUT: Duration = Duration::from_secs(120);

/// Copies bytes between `client` and `server` until both have closed their connections. An error
/// counts as closing the connection. A side that accepts no more data can still send data.
/// `buffer_size` is the size of the buffer for each direction, in bytes.
pub async fn tunnel<C, S>(client: C, server: S, buffer_size: usize)
where
    C: AsyncRead + AsyncWrite,
    S: AsyncRead + AsyncWrite,
{
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let server_write_failed = Notify::new();
    let client_to_server = async {
        if forward_until_closed(&mut from_client, &mut to_server, buffer_size).await.is_err() {
            server_write_failed.notify_one();
            // Keep reading from the client. Closing a connection with unread data would reset it.
            // The client would then lose data that is still on its way.
            discard_until_closed(&mut from_client).await;
        }
    };
    let mut client_to_server = pin!(maybe_done(client_to_server));
    let server_to_client_result = tokio::select! {
        result = forward_until_closed(&mut from_server, &mut to_client, buffer_size) => result,
        // Copy from the client at the same time. This branch never completes, because a client
        // that has finished sending may still want to read the server's remaining data.
        never = client_to_server.as_mut().then(|()| pending()) => never,
    };
    let time_limit =
        if server_to_client_result.is_ok() { CLIENT_CLOSE_TIMEOUT } else { WRITE_FAILURE_TIMEOUT };
    tokio::select! {
        _ = timeout(time_limit, client_to_server) => {}
        () = server_write_failed.notified().then(|()| sleep(WRITE_FAILURE_TIMEOUT)) => {}
        // Keep reading from the server, because a server that is blocked in a write might not
        // read the client's remaining data.
        () = discard_until_closed(&mut from_server).then(|()| pending()) => {}
    }
}

async fn discard_until_closed(reader: &mut (impl AsyncRead + Unpin)) {
    while let Ok(1..) = reader.read(&mut [0; 1024]).await {}
}

/// Forwards each chunk from `reader` to `writer` immediately, and shuts down `writer` at the end of
/// the stream. A read error counts as the end of the stream, so only write errors are returned.
async fn forward_until_closed(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    buffer_size: usize,
) -> io::Result<()> {
    let mut buffer = vec![0; buffer_size];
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

    /// A fake server that sends `bytes_left` bytes and then reports an error. Every write to this
    /// server fails.
    struct FailingServer {
        bytes_left: usize,
    }

    impl AsyncRead for FailingServer {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if self.bytes_left == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            let count = self.bytes_left.min(buffer.remaining()).min(1000);
            buffer.put_slice(&vec![b'x'; count]);
            self.bytes_left -= count;
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for FailingServer {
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

    async fn count_bytes_until_closed(mut stream: DuplexStream) -> usize {
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        received.len()
    }

    #[tokio::test(start_paused = true)]
    async fn data_before_a_failure_is_delivered() {
        for sent_bytes in [0, 10] {
            // The small buffer makes the client read slowly, and the server rejects the data that
            // the client sends.
            let (near, mut client) = duplex(64);
            let tunnel_task =
                tokio::spawn(tunnel(near, FailingServer { bytes_left: 100_000 }, 1000));
            client.write_all(&vec![b'y'; sent_bytes]).await.unwrap();
            assert_eq!(count_bytes_until_closed(client).await, 100_000, "after {sent_bytes}");
            tunnel_task.await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_closed_connection_still_receives() {
        let (near, mut client) = duplex(64);
        let (far, mut server) = duplex(64);
        let tunnel_task = tokio::spawn(tunnel(near, far, 1000));
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut question = String::new();
        server.read_to_string(&mut question).await.unwrap();
        assert_eq!(question, "question");
        tokio::time::sleep(2 * CLIENT_CLOSE_TIMEOUT).await;
        server.write_all(b"answer").await.unwrap();
        drop(server);
        assert_eq!(count_bytes_until_closed(client).await, 6);
        tunnel_task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_talkative_server_gets_the_rest_from_a_client_that_has_gone() {
        let (near, mut client) = duplex(9000);
        let (far, mut server) = duplex(64);
        client.write_all(&[0; 9000]).await.unwrap();
        drop(client);
        tokio::spawn(tunnel(near, far, 1000));
        server.write_all(&[0; 9000]).await.unwrap();
        assert_eq!(count_bytes_until_closed(server).await, 9000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_sends_to_a_closed_server_is_disconnected() {
        let (near, mut client) = duplex(64);
        client.write_all(b"more").await.unwrap();
        let (far, _) = duplex(64);
        timeout(2 * WRITE_FAILURE_TIMEOUT, tunnel(near, far, 1000)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_closes_times_out() {
        let (near, client) = duplex(64);
        let (far, server) = duplex(64);
        let tunnel_task = tokio::spawn(tunnel(near, far, 1000));
        drop(server);
        tunnel_task.await.unwrap();
        drop(client);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_sends_to_a_closed_client_is_disconnected() {
        let (near, client) = duplex(64);
        let (far, server) = duplex(64);
        let (_server_reader, mut server_writer) = tokio::io::split(server);
        let tunnel_task = tokio::spawn(tunnel(near, far, 1000));
        drop(client);
        let sending_task =
            tokio::spawn(async move { while server_writer.write_all(b"more").await.is_ok() {} });
        tunnel_task.await.unwrap();
        sending_task.await.unwrap();
    }
}
