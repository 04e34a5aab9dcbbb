//! Exchanges messages with a WebSocket client, and closes the connection so that neither side loses
//! a message.

use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, maybe_done};
use futures::{Sink, SinkExt, StreamExt, sink, stream::BoxStream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use crate::websocket::{Framed, Message};

/// How long a connection is kept open after one side has finished. A slow reader, such as a pager,
/// needs this time to read the megabytes that may still be in socket buffers.
pub const LINGER: Duration = Duration::from_secs(3600);

const READ_BUFFER_BYTES: usize = 64 << 10;

/// An open WebSocket connection to a client.
pub struct Socket(WebSocketStream<Framed<Box<dyn crate::Stream>>>);

impl Socket {
    pub(crate) async fn new(connection: Box<dyn crate::Stream>, max_bytes: usize) -> Self {
        let config = WebSocketConfig::default().read_buffer_size(max_bytes.min(READ_BUFFER_BYTES));
        let config = Some(config.max_frame_size(Some(max_bytes)).max_message_size(Some(max_bytes)));
        Self(WebSocketStream::from_raw_socket(Framed::new(connection), Role::Server, config).await)
    }

    /// Sends the messages from `outgoing` to the client, and passes the client's messages to
    /// `incoming`, until either side finishes.
    ///
    /// `outgoing` and `incoming` are each dropped as soon as their direction has finished. If
    /// `incoming` rejects a message, its error is sent to the client as the reason for closing.
    pub async fn run(
        self,
        outgoing: BoxStream<'_, Message>,
        incoming: Pin<Box<dyn Sink<Bytes, Error = &'static str> + Send + '_>>,
    ) {
        let (mut sink, mut stream) = self.0.split();
        {
            let mut read = pin!(maybe_done(async {
                let mut incoming = incoming;
                while let Some(Ok(message)) = stream.next().await {
                    match message {
                        Message::Binary(bytes) => incoming.send(bytes).await?,
                        Message::Text(text) => incoming.send(text.into()).await?,
                        Message::Close(_) => break,
                        _ => {}
                    }
                }
                Ok::<(), &str>(())
            }));
            let write = async {
                let mut outgoing = outgoing;
                while let Some(message) = outgoing.next().await
                    && sink.send(message).await.is_ok()
                {}
            };
            tokio::select! {
                () = &mut read => {}
                () = write => {}
            }
            let (code, reason) = match read.as_mut().output_mut() {
                Some(Err(reason)) => (CloseCode::Protocol, (*reason).into()),
                _ => (CloseCode::Normal, "".into()),
            };
            // Keep reading while the close frame is sent. Messages in transit are then still
            // delivered, even if the client has disconnected.
            let close = sink.send(Message::Close(Some(CloseFrame { code, reason })));
            if timeout(LINGER, join(close, read)).await.is_err() {
                return;
            }
        }
        let Ok(mut socket) = sink.reunite(stream) else { return };
        let finish = async {
            // The flush sends the response to the client's close frame. The flush and the shutdown
            // both fail if the client has disconnected.
            let _ = socket.flush().await;
            let _ = socket.get_mut().shutdown().await;
            linger(socket.into_inner()).await;
        };
        let _ = timeout(LINGER, finish).await;
    }

    /// Like [`Socket::run`], but ignores the client's messages.
    pub async fn send_all(self, outgoing: BoxStream<'_, Message>) {
        self.run(outgoing, Box::pin(sink::drain().sink_map_err(|never| match never {}))).await;
    }
}

/// Reads and discards input until the peer disconnects, for at most [`LINGER`]. Input that arrives
/// at a closed socket would reset the connection. The peer would then lose its unread output.
pub async fn linger(mut peer: impl AsyncRead + Unpin) {
    let discard = async { while let Ok(1..) = peer.read(&mut [0; 1024]).await {} };
    let _ = timeout(LINGER, discard).await;
}

#[cfg(test)]
mod tests {
    use futures::{channel::mpsc, stream};
    use tokio::io::DuplexStream;
    use tokio::time::{Instant, sleep};

    use super::*;

    async fn start_server_and_client(
        outgoing: BoxStream<'static, Message>,
    ) -> (WebSocketStream<DuplexStream>, mpsc::Receiver<Bytes>) {
        let (client, server) = tokio::io::duplex(64);
        let (incoming_tx, incoming_rx) = mpsc::channel(0);
        let incoming = Box::pin(incoming_tx.sink_map_err(|_| "no"));
        tokio::spawn(Socket::new(Box::new(server), 99).await.run(outgoing, incoming));
        (WebSocketStream::from_raw_socket(client, Role::Client, None).await, incoming_rx)
    }

    /// Reads all remaining bytes. Asserts that the server closes the connection immediately,
    /// without waiting for a response from the client.
    async fn read_until_closed(client: &mut WebSocketStream<DuplexStream>) -> Vec<u8> {
        let mut bytes = Vec::new();
        let started_at = Instant::now();
        client.get_mut().read_to_end(&mut bytes).await.unwrap();
        assert_eq!(started_at.elapsed(), Duration::ZERO);
        bytes
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_all_messages_the_code_1000_and_the_end() {
        let (mut client, mut incoming) =
            start_server_and_client(stream::repeat("a".into()).take(99).boxed()).await;
        sleep(2 * LINGER).await;
        let expected = [&b"\x81\x01a".repeat(99)[..], b"\x88\x02\x03\xe8"].concat();
        assert_eq!(read_until_closed(&mut client).await, expected);
        client.send("late".into()).await.unwrap();
        assert_eq!(incoming.next().await.unwrap(), "late");
    }

    #[tokio::test(start_paused = true)]
    async fn messages_outlive_their_client() {
        let (mut client, incoming) =
            start_server_and_client(stream::repeat("unread".into()).boxed()).await;
        for text in ["a", "b", "c"] {
            client.send(text.into()).await.unwrap();
        }
        drop(client);
        sleep(LINGER / 2).await;
        assert_eq!(incoming.collect::<Vec<_>>().await, ["a", "b", "c"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_close_and_a_refused_message_are_answered() {
        let cases = [(Message::Close(None), &b"\x88\0"[..]), ("a".into(), b"\x88\x04\x03\xeano")];
        for (message, expected) in cases {
            let (mut client, _) = start_server_and_client(stream::pending().boxed()).await;
            client.send(message).await.unwrap();
            assert_eq!(read_until_closed(&mut client).await, expected);
        }
    }
}
