//! The SPDY transport for exec and attach. The client opens one stream each for error, stdin,
//! stdout, stderr and resize, in any order.
//!
//! Skiff differs from the kubelet in three ways. The client must use the protocol
//! `v4.channel.k8s.io`. Streams have no idle timeout. The command starts before the client has
//! opened its streams.

use std::{collections::HashMap, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};

use super::{
    byte_queue,
    exec::{Incoming, Outgoing, SessionOptions, parse_terminal_size},
    spdy::connection::{self, Gone, Stream, StreamWriter},
};

/// The longest time that the client may take to open its streams.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum length of a terminal resize message in bytes.
const MAX_RESIZE_MESSAGE_BYTES: usize = 4096;

/// Carries an exec or attach session over a SPDY connection, until both the client and the process
/// have finished.
pub(super) async fn run_spdy_transport<T>(
    transport: T,
    wanted: &SessionOptions,
    incoming: byte_queue::Sender<Incoming>,
    outgoing: mpsc::Receiver<Outgoing>,
) where
    T: AsyncRead + AsyncWrite + Send + 'static,
{
    let (accepted_tx, accepted_rx) = mpsc::channel(8);
    let (served, ()) = tokio::join!(
        connection::serve(transport, accepted_tx),
        copy_stream_data(accepted_rx, wanted, incoming, outgoing),
    );
    if let Err(error) = served {
        tracing::debug!(%error, "a SPDY connection closed with an error");
    }
}

/// Waits for the client to open its streams, and then copies data between the streams and the
/// session's queues. The SPDY connection closes when this function drops `accepted`.
async fn copy_stream_data(
    mut accepted: mpsc::Receiver<Stream>,
    wanted: &SessionOptions,
    incoming: byte_queue::Sender<Incoming>,
    mut outgoing: mpsc::Receiver<Outgoing>,
) {
    let opened =
        tokio::time::timeout(STREAM_OPEN_TIMEOUT, accept_requested_streams(&mut accepted, wanted))
            .await;
    let Ok(Some(mut streams)) = opened else {
        return tracing::debug!("the client did not open the streams that it requested");
    };
    let stdin = streams.remove("stdin");
    let resize = streams.remove("resize");
    let writers: HashMap<&str, StreamWriter> =
        streams.iter().map(|(kind, stream)| (kind.as_str(), stream.outgoing.clone())).collect();

    let read_stdin = async {
        if let Some(mut stream) = stdin {
            while let Some(bytes) = stream.incoming.recv().await {
                if incoming.send(Incoming::Stdin(bytes)).await.is_err() {
                    return;
                }
            }
            // Sending fails if the process has already exited, which is harmless.
            let _ = incoming.send(Incoming::StdinClosed).await;
        }
    };
    let read_resize = async {
        if let Some(mut stream) = resize {
            let mut buffer = BytesMut::new();
            while let Some(bytes) = stream.incoming.recv().await {
                buffer.extend_from_slice(&bytes);
                for size in take_resize_messages(&mut buffer) {
                    if incoming.send(size).await.is_err() {
                        return;
                    }
                }
            }
        }
    };
    let write = async move {
        while let Some(piece) = outgoing.recv().await {
            if write_to_matching_stream(&writers, piece).await.is_err() {
                return;
            }
        }
        for writer in writers.values() {
            if writer.finish().await.is_err() {
                return;
            }
        }
    };
    let write_until_disconnect = async move {
        tokio::select! {
            () = write => {}
            // Reject any further streams by dropping them. This channel closes when the client
            // disconnects.
            () = async { while accepted.recv().await.is_some() {} } => {}
        }
    };
    // Wait for all three tasks, so that no data is lost. Output may still be on its way after the
    // process has exited. Input may still be on its way after the client has disconnected.
    tokio::join!(write_until_disconnect, read_stdin, read_resize);
}

/// Waits until the client has opened all requested streams, and returns them by stream type.
/// Returns `None` if the client opens an unexpected stream or disconnects.
async fn accept_requested_streams(
    accepted: &mut mpsc::Receiver<Stream>,
    wanted: &SessionOptions,
) -> Option<HashMap<String, Stream>> {
    let expected: Vec<&str> = [
        ("error", true),
        ("stdin", wanted.stdin),
        ("stdout", wanted.stdout),
        ("stderr", wanted.stderr),
        ("resize", wanted.tty),
    ]
    .into_iter()
    .filter_map(|(kind, wanted)| wanted.then_some(kind))
    .collect();
    let mut streams = HashMap::new();
    while streams.len() < expected.len() {
        let stream = accepted.recv().await?;
        let kind = stream.header("streamtype").to_ascii_lowercase();
        if !expected.contains(&kind.as_str()) || streams.contains_key(&kind) {
            return None;
        }
        streams.insert(kind, stream);
    }
    Some(streams)
}

async fn write_to_matching_stream(
    writers: &HashMap<&str, StreamWriter>,
    piece: Outgoing,
) -> Result<(), Gone> {
    let (kind, bytes) = match piece {
        Outgoing::Stdout(bytes) => ("stdout", bytes),
        Outgoing::Stderr(bytes) => ("stderr", bytes),
        Outgoing::Status(status) => ("error", Bytes::from(status.to_string())),
    };
    match writers.get(kind) {
        Some(writer) => writer.send(bytes).await,
        None => Ok(()),
    }
}

/// Removes all complete resize messages from the start of `buffer`, and returns the valid messages.
/// The messages are JSON objects that follow each other directly.
fn take_resize_messages(buffer: &mut BytesMut) -> Vec<Incoming> {
    let mut messages = Vec::new();
    while let Some(end) = buffer.iter().position(|byte| *byte == b'}') {
        let message = buffer.split_to(end + 1);
        let text = message.trim_ascii();
        messages.extend(parse_terminal_size(text).map(Incoming::Resize));
    }
    if buffer.len() > MAX_RESIZE_MESSAGE_BYTES {
        buffer.clear();
    }
    messages
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;
    use crate::runtime::TerminalSize;
    use crate::server::spdy::{
        frame::{self, Frame},
        headers::Encoder,
    };

    /// Creates a connection on which the client has already sent two pieces of input. Returns the
    /// client's end, the server's end and the session's options.
    async fn connection_with_input() -> (DuplexStream, DuplexStream, SessionOptions) {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let mut encoder = Encoder::new().unwrap();
        let mut out = BytesMut::new();
        for (id, kind) in [(1, "error"), (3, "stdin")] {
            let headers = vec![("streamtype".to_owned(), kind.to_owned())];
            let block = encoder.encode(&headers).unwrap();
            frame::encode(&Frame::SynStream { id, fin: false, block }, &mut out);
        }
        for text in ["a", "b"] {
            frame::encode(&Frame::Data { id: 3, fin: false, payload: text.into() }, &mut out);
        }
        client.write_all(&out).await.unwrap();
        (client, server, SessionOptions { stdin: true, ..SessionOptions::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn unread_input_does_not_lose_the_status() {
        let (mut client, server, wanted) = connection_with_input().await;
        let (incoming_tx, _) = byte_queue::channel(1);
        let (outgoing_tx, outgoing_rx) = mpsc::channel(1);
        tokio::join!(run_spdy_transport(server, &wanted, incoming_tx, outgoing_rx), async move {
            tokio::time::sleep(STREAM_OPEN_TIMEOUT).await;
            outgoing_tx.send(Outgoing::Status("Failure".into())).await.unwrap();
        });
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(String::from_utf8_lossy(&received).contains("Failure"));
    }

    #[tokio::test(start_paused = true)]
    async fn input_outlives_its_client() {
        let (mut client, server, wanted) = connection_with_input().await;
        client.shutdown().await.unwrap();
        let (incoming_tx, mut incoming_rx) = byte_queue::channel(1);
        let (outgoing_tx, outgoing_rx) = mpsc::channel(1);
        tokio::join!(run_spdy_transport(server, &wanted, incoming_tx, outgoing_rx), async move {
            outgoing_tx.closed().await;
            for text in ["a", "b"] {
                assert_eq!(incoming_rx.recv().await, Some(Incoming::Stdin(text.into())));
            }
        });
    }

    #[test]
    fn resize_messages_may_be_split_anywhere() {
        let size = |width, height| Incoming::Resize(TerminalSize { width, height });
        let mut buffer = BytesMut::from(&b"{\"Width\":1,\"Height\":2}\n{\"Width\":3,"[..]);
        assert_eq!(take_resize_messages(&mut buffer), [size(1, 2)]);
        buffer.extend_from_slice(b"\"Height\":4}\n{}{\"Width\":5,\"Height\":6}");
        assert_eq!(take_resize_messages(&mut buffer), [size(3, 4), size(5, 6)]);
    }
}
