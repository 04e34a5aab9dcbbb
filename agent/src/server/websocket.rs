//! The WebSocket transports. One carries exec and attach on numbered channels. The other turns a
//! WebSocket into a byte stream that tunnels another protocol.
//!
//! ```text
//! client → server   0 stdin    4 resize   255 closes a channel (v5)
//! server → client   1 stdout   2 stderr   3 error: the final status
//! ```
//!
//! The subprotocols differ in how they encode frames, and in the last message on the error channel.
//! The constants in Kubernetes' package `remotecommand` list the subprotocols.

use std::future::ready;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, sink, stream};
use skiff_http::websocket::{Message, Socket};
use tokio::{
    io::{AsyncWriteExt, duplex},
    sync::mpsc,
};
use tokio_util::io::ReaderStream;

use super::byte_queue;
use super::exec::{Incoming, Outgoing, parse_terminal_size};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
pub(super) const CLOSE: u8 = 255;

/// The size in bytes of the buffer for each direction of a byte stream.
const PIPE_BYTES: usize = 64 << 10;

/// The way in which a WebSocket message encodes its channel number and its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChannelEncoding {
    /// A binary message that has the channel number as its first byte, followed by the data.
    Binary,
    /// A text message that has the channel number as a digit, followed by the data in base64. Old
    /// browsers need this form.
    Base64,
}

impl ChannelEncoding {
    /// Returns the encoding that the subprotocol `protocol` uses.
    pub(super) fn for_subprotocol(protocol: &str) -> Self {
        if protocol.contains("base64.") { Self::Base64 } else { Self::Binary }
    }

    /// Builds the WebSocket message that carries `payload` on `channel`.
    pub(super) fn encode_message(self, channel: u8, payload: &[u8]) -> Message {
        match self {
            Self::Binary => {
                let mut frame = BytesMut::with_capacity(1 + payload.len());
                frame.extend_from_slice(&[channel]);
                frame.extend_from_slice(payload);
                Message::Binary(frame.freeze())
            }
            Self::Base64 => {
                let mut frame = String::from(char::from(b'0'.wrapping_add(channel)));
                BASE64_STANDARD.encode_string(payload, &mut frame);
                Message::Text(frame.into())
            }
        }
    }

    /// Decodes a WebSocket message into its channel number and its data. Returns `None` for an
    /// empty message, which old clients send to open the channels.
    pub(super) fn decode_message(
        self,
        bytes: Bytes,
    ) -> Result<Option<(u8, Bytes)>, base64::DecodeError> {
        let Some(&first) = bytes.first() else { return Ok(None) };
        let payload = bytes.slice(1..);
        match self {
            Self::Binary => Ok(Some((first, payload))),
            Self::Base64 => {
                let payload = BASE64_STANDARD.decode(payload)?;
                Ok(Some((first.wrapping_sub(b'0'), payload.into())))
            }
        }
    }
}

/// The reason in the WebSocket close frame if a client's message is not valid base64.
pub(super) const NOT_BASE64: &str = "a message is not base64";

/// One version of the WebSocket subprotocol for exec and attach.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExecSubprotocol {
    framing: ChannelEncoding,
    /// Whether the client can close one channel of the session, such as standard input, and keep
    /// the WebSocket open.
    can_close: bool,
    /// Whether the error channel carries a whole `Status` object. In the oldest versions, it
    /// carries only the error's message.
    sends_status: bool,
}

impl ExecSubprotocol {
    /// The names of the supported subprotocols, in order of preference. The empty name at the end
    /// matches a client that requests no subprotocol.
    pub(super) const NAMES: [&str; 6] = [
        "v5.channel.k8s.io",
        "v4.channel.k8s.io",
        "v4.base64.channel.k8s.io",
        "channel.k8s.io",
        "base64.channel.k8s.io",
        "",
    ];

    /// Returns the subprotocol version for `name`, which is one of [`Self::NAMES`].
    pub(super) fn from_name(name: &str) -> Self {
        Self {
            framing: ChannelEncoding::for_subprotocol(name),
            can_close: name.starts_with("v5."),
            sends_status: name.starts_with('v'),
        }
    }

    fn interpret_client_message(self, message: Bytes) -> ReactionToClientMessage {
        let (channel, payload) = match self.framing.decode_message(message) {
            Ok(Some(read)) => read,
            Ok(None) => return ReactionToClientMessage::Ignore,
            Err(_) => return ReactionToClientMessage::CloseWithError(NOT_BASE64),
        };
        match channel {
            STDIN => ReactionToClientMessage::Forward(Incoming::Stdin(payload)),
            RESIZE => parse_terminal_size(&payload)
                .map_or(ReactionToClientMessage::Ignore, |size| {
                    ReactionToClientMessage::Forward(Incoming::Resize(size))
                }),
            CLOSE if self.can_close => match payload[..] {
                [STDIN] => ReactionToClientMessage::Forward(Incoming::StdinClosed),
                [STDOUT | STDERR | ERROR | RESIZE] => ReactionToClientMessage::Ignore,
                _ => ReactionToClientMessage::CloseWithError("the close signal names no channel"),
            },
            // Ignore messages on other channels, because some clients send them to keep the
            // connection alive.
            _ => ReactionToClientMessage::Ignore,
        }
    }

    /// Encodes an outgoing message. Returns `None` for a successful status in an old protocol
    /// version, which reports only errors.
    fn encode_message_to_client(self, piece: Outgoing) -> Option<Message> {
        let (channel, payload) = match piece {
            Outgoing::Stdout(bytes) => (STDOUT, bytes),
            Outgoing::Stderr(bytes) => (STDERR, bytes),
            Outgoing::Status(status) if self.sends_status => (ERROR, status.to_string().into()),
            Outgoing::Status(status) if status["status"] == "Success" => return None,
            Outgoing::Status(status) => {
                let why = status["message"].as_str().unwrap_or_default();
                (ERROR, Bytes::copy_from_slice(why.as_bytes()))
            }
        };
        Some(self.framing.encode_message(channel, &payload))
    }

    /// Copies messages between the WebSocket and the session's queues, until the process has exited
    /// or the client disconnects.
    pub(super) async fn run_transport(
        self,
        socket: Socket,
        incoming: byte_queue::Sender<Incoming>,
        mut outgoing: mpsc::Receiver<Outgoing>,
    ) {
        let incoming = sink::unfold(incoming, move |incoming, message| async move {
            match self.interpret_client_message(message) {
                // Sending fails if the process has exited. Ignore that error, because the process's
                // output may still have to be sent.
                ReactionToClientMessage::Forward(piece) => _ = incoming.send(piece).await,
                ReactionToClientMessage::Ignore => {}
                ReactionToClientMessage::CloseWithError(why) => return Err(why),
            }
            Ok(incoming)
        });
        let outgoing = stream::poll_fn(move |context| outgoing.poll_recv(context));
        let outgoing =
            outgoing.filter_map(move |piece| ready(self.encode_message_to_client(piece)));
        socket.run(outgoing.boxed(), Box::pin(incoming)).await;
    }
}

/// What the server must do with a message that it has received from the client.
#[derive(Debug, PartialEq, Eq)]
enum ReactionToClientMessage {
    Forward(Incoming),
    Ignore,
    CloseWithError(&'static str),
}

/// Sends a byte stream, such as a log, as WebSocket messages without channel numbers.
pub(super) async fn send_byte_stream<E: std::fmt::Display>(
    socket: Socket,
    framing: ChannelEncoding,
    pieces: impl Stream<Item = Result<Bytes, E>> + Send,
) {
    let messages = pieces.scan((), move |(), piece| {
        let piece = piece.inspect_err(|error| {
            tracing::debug!(
                %error,
                "cannot read the rest of a stream for a WebSocket client"
            )
        });
        ready(piece.ok().map(|piece| match framing {
            ChannelEncoding::Binary => Message::Binary(piece),
            ChannelEncoding::Base64 => Message::text(BASE64_STANDARD.encode(piece)),
        }))
    });
    socket.send_all(messages.boxed()).await;
}

/// Turns a WebSocket into a plain byte stream. Returns the stream, and a future that copies the
/// data between the stream and the WebSocket. The caller must keep polling that future.
pub(super) fn websocket_to_byte_stream(
    socket: Socket,
) -> (impl skiff_http::Stream, impl Future<Output = ()>) {
    let (incoming, reader) = duplex(PIPE_BYTES);
    let (outgoing, writer) = duplex(PIPE_BYTES);
    let incoming = sink::unfold(incoming, |mut incoming, bytes: Bytes| async move {
        // Writing fails if the stream's reader was dropped. The data is then discarded.
        let _ = incoming.write_all(&bytes).await;
        Ok(incoming)
    });
    let outgoing = ReaderStream::with_capacity(outgoing, PIPE_BYTES);
    let outgoing = outgoing.map(|piece| Message::Binary(piece.unwrap_or_default()));
    (tokio::io::join(reader, writer), socket.run(outgoing.boxed(), Box::pin(incoming)))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::runtime::TerminalSize;

    const V5: &str = "v5.channel.k8s.io";
    const V4: &str = "v4.channel.k8s.io";
    const V1: &str = "channel.k8s.io";

    #[test]
    fn invalid_messages_close_the_connection() {
        let binary = |bytes: &'static [u8]| Message::Binary(Bytes::from_static(bytes));
        let stdin =
            |text: &'static str| ReactionToClientMessage::Forward(Incoming::Stdin(text.into()));
        let size = TerminalSize { width: 2, height: 3 };
        let cases = [
            ("stdin", binary(b"\0hi"), V5, stdin("hi")),
            ("empty stdin", binary(b"\0"), V5, stdin("")),
            ("nothing", binary(b""), V5, ReactionToClientMessage::Ignore),
            (
                "resize",
                binary(b"\x04{\"Width\":2,\"Height\":3}"),
                V5,
                ReactionToClientMessage::Forward(Incoming::Resize(size)),
            ),
            (
                "lower case",
                binary(b"\x04{\"width\":2,\"height\":3}"),
                V4,
                ReactionToClientMessage::Forward(Incoming::Resize(size)),
            ),
            ("bad size", binary(b"\x04{}"), V5, ReactionToClientMessage::Ignore),
            ("stdout from a client", binary(b"\x01x"), V5, ReactionToClientMessage::Ignore),
            ("unknown channel", binary(b"\x09x"), V5, ReactionToClientMessage::Ignore),
            ("close in v4", binary(b"\xff\0"), V4, ReactionToClientMessage::Ignore),
            (
                "close of stdin",
                binary(b"\xff\0"),
                V5,
                ReactionToClientMessage::Forward(Incoming::StdinClosed),
            ),
            ("stdin of old", binary(b"\0hi"), V1, stdin("hi")),
            ("in base64", Message::text("0aGk="), "v4.base64.channel.k8s.io", stdin("hi")),
            ("in base64, of old", Message::text("0"), "base64.channel.k8s.io", stdin("")),
        ];
        for (name, message, protocol, expected) in cases {
            assert_eq!(
                ExecSubprotocol::from_name(protocol).interpret_client_message(message.into_data()),
                expected,
                "{name}"
            );
        }
        let broken = [
            ("close of nothing", binary(b"\xff"), V5),
            ("close of an unknown channel", binary(b"\xff\x09"), V5),
            ("not base64", Message::text("0!"), "base64.channel.k8s.io"),
        ];
        for (name, message, protocol) in broken {
            let found =
                ExecSubprotocol::from_name(protocol).interpret_client_message(message.into_data());
            assert!(
                matches!(found, ReactionToClientMessage::CloseWithError(_)),
                "{name}: {found:?}"
            );
        }
    }

    #[test]
    fn output_has_channel_numbers() {
        let binary = |bytes: &'static str| Some(Message::Binary(bytes.into()));
        let encode =
            |protocol, piece| ExecSubprotocol::from_name(protocol).encode_message_to_client(piece);
        assert_eq!(encode(V5, Outgoing::Stdout("a".into())), binary("\x01a"));
        assert_eq!(encode(V4, Outgoing::Stderr("b".into())), binary("\x02b"));
        assert_eq!(encode("", Outgoing::Stdout("a".into())), binary("\x01a"));
        let in_base64 = encode("base64.channel.k8s.io", Outgoing::Stdout("hi".into()));
        assert_eq!(in_base64, Some(Message::text("1aGk=")));
    }

    #[test]
    fn the_result_is_a_status_or_only_an_error_for_old_clients() {
        let success = serde_json::json!({"status": "Success"});
        let failure = serde_json::json!({"status": "Failure", "message": "no"});
        let encode = |protocol, end: &Value| {
            let message = ExecSubprotocol::from_name(protocol)
                .encode_message_to_client(Outgoing::Status(end.clone()));
            message.map(|message| message.into_data())
        };
        for protocol in [V5, V4] {
            assert_eq!(encode(protocol, &success), Some("\x03{\"status\":\"Success\"}".into()));
        }
        for protocol in [V1, ""] {
            assert_eq!(encode(protocol, &success), None);
            assert_eq!(encode(protocol, &failure), Some("\x03no".into()));
        }
    }
}
