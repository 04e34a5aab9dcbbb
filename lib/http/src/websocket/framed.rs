//! Writes WebSocket frames so that two frames never share a TLS record. Also shuts the connection
//! down after the close frame.
//!
//! Before version 37, Python's client reads only one frame each time its socket becomes readable.
//! Ansible uses this client. A second frame in the same TLS record would wait unnoticed in the
//! client's TLS library.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const CLOSE_FRAME_FIRST_BYTE: u8 = 0x88;

/// A connection to a WebSocket client. A single write never contains parts of two frames. After a
/// close frame, the next flush shuts the connection down for writing.
pub struct Framed<S> {
    connection: S,
    position: FramePosition,
}

impl<S> Framed<S> {
    /// Wraps a connection directly after its WebSocket handshake, before any frame is written.
    pub fn new(connection: S) -> Self {
        Self { connection, position: FramePosition::default() }
    }
}

/// The current position in the stream of WebSocket frames that the server writes. A server's frames
/// are not masked (RFC 6455, section 5.2).
#[derive(Clone, Copy, Default)]
struct FramePosition {
    header: [u8; 10],
    /// The number of bytes of the current frame that have already been written.
    offset: usize,
    is_closed: bool,
}

impl FramePosition {
    /// Advances the position over `bytes`, but not beyond the end of the current frame. Returns the
    /// number of bytes by which the position advanced.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let missing_header = self.header.iter_mut().skip(self.offset);
        missing_header.zip(bytes).for_each(|(place, byte)| *place = *byte);
        // Read the frame's length from its header. The header may have been written only partly so
        // far, and its missing bytes are 0 in `self.header`. They can only make the length too
        // small, so the position never moves past the real end of the frame. With a complete
        // header, the length is exact.
        let [first, second, extended_length @ ..] = self.header;
        let length = match second & 0x7f {
            126 => 4 + u64::from(u16::from_be_bytes([extended_length[0], extended_length[1]])),
            127 => u64::from_be_bytes(extended_length).saturating_add(10),
            short => 2 + u64::from(short),
        };
        let remaining = usize::try_from(length).unwrap_or(usize::MAX) - self.offset;
        if bytes.len() < remaining {
            self.offset += bytes.len();
        } else {
            *self = Self {
                is_closed: self.is_closed || first == CLOSE_FRAME_FIRST_BYTE,
                ..Self::default()
            };
        }
        remaining.min(bytes.len())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Framed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Framed<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut next_position = self.position;
        if next_position.is_closed {
            // Discard everything after the close frame. The WebSocket library may still write a
            // pong frame.
            return Poll::Ready(Ok(bytes.len()));
        }
        let frame = &bytes[..next_position.advance(bytes)];
        let count = ready!(Pin::new(&mut self.connection).poll_write(context, frame))?;
        Poll::Ready(Ok(self.position.advance(&bytes[..count])))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.position.is_closed {
            return self.poll_shutdown(context);
        }
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio_tungstenite::tungstenite::protocol::frame::Frame;
    use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

    use super::*;

    #[tokio::test]
    async fn writes_end_with_frames_however_the_bytes_are_split() {
        let mut wire = Vec::new();
        let ends = [0, 1, 125, 126, 0, 256, 65_535, 65_536, 3].map(|length| {
            let frame = Frame::message(
                vec![CLOSE_FRAME_FIRST_BYTE; length],
                OpCode::Data(Data::Binary),
                true,
            );
            frame.format(&mut wire).unwrap();
            wire.len()
        });
        for size in [1, 2, 3, 7, 1000, wire.len()] {
            let mut framed = Framed::new(Vec::new());
            let mut cuts = Vec::new();
            for mut piece in wire.chunks(size) {
                while !piece.is_empty() {
                    piece = &piece[framed.write(piece).await.unwrap()..];
                    cuts.extend((framed.position.offset == 0).then_some(framed.connection.len()));
                }
            }
            assert_eq!(cuts, ends, "pieces of {size}");
            assert_eq!(framed.connection, wire);
        }
    }
}
