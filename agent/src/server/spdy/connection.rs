//! The server side of a SPDY connection, which converts frames to streams and back.
//!
//! One task reads frames, and another task writes them. All queues are bounded. If the reader of a
//! stream is slow, the connection stops reading, and TCP then slows the client down. If the client
//! is slow, the writers of the streams wait.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::{mpsc, watch},
};

use super::{
    super::byte_queue::{self, Receiver},
    SpdyError,
    frame::{self, Frame, Reset},
    headers::{Decoder, Encoder, Headers},
};

/// The number of frames that may wait to be sent to the client. When the queue is full, the senders
/// have to wait.
const FRAME_QUEUE_LEN: usize = 32;
/// The number of bytes that may wait for the reader of one stream. When the queue is full, the
/// client has to wait.
const STREAM_QUEUE_BYTES: u32 = 256 << 10;
/// The maximum number of open streams on one connection. Further streams are refused.
const MAX_STREAMS: usize = 2048;
/// The maximum payload size of the data frames that the server sends.
const MAX_SENT_PAYLOAD_BYTES: usize = 32 << 10;

/// A stream that the client opened.
pub(crate) struct Stream {
    /// The headers with which the client opened the stream.
    pub headers: Headers,
    /// The data from the client. The queue closes when the client closes its side of the stream.
    pub incoming: Receiver<Bytes>,
    /// Sends data to the client.
    pub outgoing: StreamWriter,
}

impl Stream {
    /// Returns the value of the header `name`, which must be in lower case. Returns an empty string
    /// if the header is missing.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }
}

/// A handle for sending data to the client on one SPDY stream.
#[derive(Clone)]
pub(crate) struct StreamWriter {
    id: u32,
    frames: mpsc::Sender<WriterCommand>,
    /// Signals whether the client still wants data. The matching receiver is dropped when the
    /// client resets the stream or disconnects.
    wanted_tx: watch::Sender<()>,
}

/// The error that a stream's writer gets if the client has disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the client has disconnected")]
pub(crate) struct Gone;

impl StreamWriter {
    /// Sends `bytes` to the client, split into as many data frames as needed.
    pub(crate) async fn send(&self, mut bytes: Bytes) -> Result<(), Gone> {
        while !bytes.is_empty() {
            let payload = bytes.split_to(bytes.len().min(MAX_SENT_PAYLOAD_BYTES));
            self.queue_frame(Frame::Data { id: self.id, fin: false, payload }).await?;
        }
        Ok(())
    }

    /// Closes the server's side of the stream. The client can still send data.
    pub(crate) async fn finish(&self) -> Result<(), Gone> {
        self.queue_frame(Frame::Data { id: self.id, fin: true, payload: Bytes::new() }).await
    }

    /// Closes the stream in both directions.
    pub(crate) async fn reset(&self) -> Result<(), Gone> {
        self.queue_frame(Frame::Reset { id: self.id, status: Reset::Cancel as u32 }).await
    }

    /// Waits until the client resets the stream or disconnects.
    pub(in crate::server) async fn wait_for_reset_or_disconnect(&self) {
        self.wanted_tx.closed().await;
    }

    async fn queue_frame(&self, frame: Frame) -> Result<(), Gone> {
        self.frames.send(WriterCommand::Frame(frame)).await.map_err(|_| Gone)
    }
}

/// An instruction for the task that writes frames to the client.
enum WriterCommand {
    Frame(Frame),
    /// Sends the reply that accepts the stream with this id. The writing task compresses the
    /// reply's headers itself, because header blocks must be compressed in sending order.
    Reply(u32),
}

/// Serves a SPDY connection until the client disconnects or violates the protocol. Each new stream
/// is sent to `accepted`. The connection also closes when the receiver of `accepted` is dropped.
pub(crate) async fn serve<T>(transport: T, accepted: mpsc::Sender<Stream>) -> Result<(), SpdyError>
where
    T: AsyncRead + AsyncWrite + Send + 'static,
{
    let (mut reader, writer) = tokio::io::split(transport);
    let (frames_tx, frames_rx) = mpsc::channel(FRAME_QUEUE_LEN);
    // The writing task finishes when every clone of `frames_tx` has been dropped and the queue is
    // empty. After a protocol violation, reading and writing stop immediately, and the users of
    // open streams get an error.
    let write = async {
        // Log a write error instead of returning it. Returning it would also stop the reading, and
        // lose data that the client sent before it disconnected.
        if let Err(error) = write_frames(writer, frames_rx).await {
            tracing::debug!(%error, "cannot write to a SPDY client");
        }
        Ok(())
    };
    tokio::try_join!(read_frames(&mut reader, accepted, frames_tx), write)?;
    skiff_http::websocket::linger(reader).await;
    Ok(())
}

async fn write_frames<W: AsyncWrite + Unpin>(
    mut writer: W,
    mut frames: mpsc::Receiver<WriterCommand>,
) -> Result<(), SpdyError> {
    let mut encoder = Encoder::new()?;
    let mut out = BytesMut::new();
    while let Some(command) = frames.recv().await {
        let mut next = Some(command);
        // Collect the frames that are already queued, so that they are sent with a single write.
        while let Some(command) = next {
            match command {
                WriterCommand::Frame(frame) => frame::encode(&frame, &mut out),
                WriterCommand::Reply(id) => {
                    let block = encoder.encode(&Headers::new())?;
                    frame::encode(&Frame::SynReply { id, fin: false, block }, &mut out);
                }
            }
            next = if out.len() < MAX_SENT_PAYLOAD_BYTES { frames.try_recv().ok() } else { None };
        }
        writer.write_all_buf(&mut out).await?;
        writer.flush().await?;
    }
    writer.shutdown().await?;
    Ok(())
}

async fn read_frames<R: AsyncRead + Unpin>(
    reader: &mut R,
    accepted: mpsc::Sender<Stream>,
    frames: mpsc::Sender<WriterCommand>,
) -> Result<(), SpdyError> {
    let mut decoder = Decoder::default();
    let mut buffer = BytesMut::new();
    let mut streams: HashMap<u32, byte_queue::Sender<Bytes>> = HashMap::new();
    let mut wanted: HashMap<u32, watch::Receiver<()>> = HashMap::new();
    let mut newest_stream_id = 0;
    loop {
        while let Some(frame) = frame::decode(&mut buffer)? {
            let reply = match frame {
                Frame::SynStream { id, fin, block } => {
                    let headers = decoder.decode(&block)?;
                    if id % 2 == 0 || id <= newest_stream_id {
                        return Err(SpdyError::Protocol(
                            "the client's stream ids must be odd and increasing",
                        ));
                    }
                    newest_stream_id = id;
                    if streams.len() >= MAX_STREAMS {
                        Some(WriterCommand::Frame(Frame::Reset {
                            id,
                            status: Reset::Refused as u32,
                        }))
                    } else {
                        let (incoming_tx, incoming) = byte_queue::channel(STREAM_QUEUE_BYTES);
                        if !fin {
                            streams.insert(id, incoming_tx);
                        }
                        let (wanted_tx, wanted_rx) = watch::channel(());
                        // Clean up the map `wanted`: forget each SPDY stream that no longer has a
                        // `StreamWriter`.
                        wanted.retain(|_, wanted_rx| wanted_rx.has_changed().is_ok());
                        wanted.insert(id, wanted_rx);
                        let outgoing = StreamWriter { id, frames: frames.clone(), wanted_tx };
                        // The `SYN_REPLY` frame, which accepts the new stream, must be the server's
                        // first frame on that stream. So queue it before handing the stream to the
                        // code that will write to it.
                        if frames.send(WriterCommand::Reply(id)).await.is_err()
                            || accepted.send(Stream { headers, incoming, outgoing }).await.is_err()
                        {
                            return Ok(());
                        }
                        None
                    }
                }
                Frame::Data { id, fin, payload } => match streams.get(&id) {
                    Some(stream) => {
                        // Pass the data on to the stream's reader. Forget the stream after its last
                        // frame, or if its reader was dropped. The client may still send data until
                        // it learns that the stream was reset, and that data is ignored.
                        if !payload.is_empty() && stream.send(payload).await.is_err() || fin {
                            streams.remove(&id);
                        }
                        None
                    }
                    // Ignore data for a stream that was already closed, because such data may still
                    // be in transit.
                    None if id <= newest_stream_id && id % 2 == 1 => None,
                    None => Some(WriterCommand::Frame(Frame::Reset {
                        id,
                        status: Reset::InvalidStream as u32,
                    })),
                },
                Frame::Headers { id, fin, block } => {
                    // Decode the headers even though they are not used, because all header blocks
                    // share one compression state.
                    decoder.decode(&block)?;
                    if fin {
                        streams.remove(&id);
                    }
                    None
                }
                Frame::SynReply { .. } => {
                    return Err(SpdyError::Protocol(
                        "the client replied to a stream that the server never opened; only the \
                         client opens SPDY streams",
                    ));
                }
                Frame::Reset { id, .. } => {
                    wanted.remove(&id);
                    streams.remove(&id);
                    None
                }
                Frame::Ping { id } => Some(WriterCommand::Frame(Frame::Ping { id })),
                Frame::GoAway => return Ok(()),
                Frame::Ignored => None,
            };
            if let Some(reply) = reply {
                // Sending fails only if the client has disconnected, so the error can be ignored.
                let _ = frames.send(reply).await;
            }
        }
        // Wait for more data from the client, but stop if the caller no longer accepts new streams.
        // The caller shows this by dropping the receiver of the channel `accepted`. That can happen
        // while the client sends nothing.
        tokio::select! {
            read_frames = reader.read_buf(&mut buffer) => if read_frames? == 0 { return Ok(()) },
            () = accepted.closed() => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use skiff_http::websocket::LINGER;
    use tokio::time::timeout;

    use super::*;

    /// A test client that sends and receives SPDY frames over an in-memory pipe.
    struct Client {
        transport: tokio::io::DuplexStream,
        encoder: Encoder,
        buffer: BytesMut,
    }

    impl Client {
        async fn send(&mut self, frame: Frame) {
            let mut out = BytesMut::new();
            frame::encode(&frame, &mut out);
            self.transport.write_all(&out).await.unwrap();
        }

        async fn open_stream(&mut self, id: u32, kind: &str) {
            let headers = vec![("streamtype".to_owned(), kind.to_owned())];
            let block = self.encoder.encode(&headers).unwrap();
            self.send(Frame::SynStream { id, fin: false, block }).await;
        }

        async fn next_frame(&mut self) -> Option<Frame> {
            loop {
                if let Some(frame) = frame::decode(&mut self.buffer).unwrap() {
                    return Some(frame);
                }
                if self.transport.read_buf(&mut self.buffer).await.unwrap() == 0 {
                    return None;
                }
            }
        }
    }

    type ServerTask = tokio::task::JoinHandle<Result<(), SpdyError>>;

    fn start_connection() -> (Client, mpsc::Receiver<Stream>, ServerTask) {
        let (client_end, server_end) = tokio::io::duplex(1 << 16);
        let (accepted_tx, accepted_rx) = mpsc::channel(8);
        let served = tokio::spawn(serve(server_end, accepted_tx));
        let client = Client {
            transport: client_end,
            encoder: Encoder::new().unwrap(),
            buffer: BytesMut::new(),
        };
        (client, accepted_rx, served)
    }

    #[tokio::test]
    async fn streams_carry_bytes_both_ways() {
        let (mut client, mut accepted, served) = start_connection();
        client.open_stream(1, "stdin").await;
        let mut stream = accepted.recv().await.unwrap();
        assert_eq!(stream.header("streamtype"), "stdin");
        assert!(matches!(client.next_frame().await, Some(Frame::SynReply { id: 1, .. })));

        client.send(Frame::Data { id: 1, fin: true, payload: Bytes::from_static(b"in") }).await;
        assert_eq!(stream.incoming.recv().await.unwrap(), "in");
        assert_eq!(stream.incoming.recv().await, None);

        stream.outgoing.send(Bytes::from(vec![7; MAX_SENT_PAYLOAD_BYTES + 1])).await.unwrap();
        stream.outgoing.finish().await.unwrap();
        let mut lengths = Vec::new();
        while let Some(Frame::Data { payload, fin, .. }) = client.next_frame().await {
            lengths.push(payload.len());
            if fin {
                break;
            }
        }
        assert_eq!(lengths, [MAX_SENT_PAYLOAD_BYTES, 1, 0]);

        client.send(Frame::Ping { id: 5 }).await;
        assert_eq!(client.next_frame().await, Some(Frame::Ping { id: 5 }));
        drop((stream, client));
        assert!(served.await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn protocol_violations_end_the_connection() {
        let block = || Encoder::new().unwrap().encode(&Headers::new()).unwrap();
        let cases = [
            ("even id", Frame::SynStream { id: 2, fin: false, block: block() }),
            ("reply", Frame::SynReply { id: 1, fin: false, block: block() }),
            (
                "bad headers",
                Frame::SynStream { id: 1, fin: false, block: Bytes::from_static(b"x") },
            ),
        ];
        for (name, frame) in cases {
            let (mut client, _accepted, served) = start_connection();
            client.send(frame).await;
            assert!(served.await.unwrap().is_err(), "{name}");
        }
        let (mut client, _accepted, served) = start_connection();
        client.open_stream(3, "a").await;
        client.open_stream(1, "b").await;
        assert!(served.await.unwrap().is_err(), "falling id");
    }

    #[tokio::test]
    async fn data_for_unknown_streams_is_reset() {
        let (mut client, _accepted, _served) = start_connection();
        client.send(Frame::Data { id: 9, fin: false, payload: Bytes::from_static(b"x") }).await;
        let expected = Frame::Reset { id: 9, status: Reset::InvalidStream as u32 };
        assert_eq!(client.next_frame().await, Some(expected));
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_the_receiver_ends_the_connection() {
        let (mut client, accepted, served) = start_connection();
        drop(accepted);
        assert!(served.await.unwrap().is_ok());
        assert_eq!(client.next_frame().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reset_abandons_a_stream_but_a_half_close_does_not() {
        let (mut client, mut accepted, _served) = start_connection();
        client.open_stream(1, "data").await;
        let stream = accepted.recv().await.unwrap();
        client.send(Frame::Data { id: 1, fin: true, payload: Bytes::new() }).await;
        assert!(timeout(LINGER, stream.outgoing.wait_for_reset_or_disconnect()).await.is_err());
        client.send(Frame::Reset { id: 1, status: Reset::Cancel as u32 }).await;
        timeout(LINGER, stream.outgoing.wait_for_reset_or_disconnect()).await.unwrap();
    }
}
