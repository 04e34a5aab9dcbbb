//! Ends a TLS record with each frame, and the connection with the close frame.
//!
//! Python's client before version 37, and so Ansible, reads one frame each time that its socket
//! is readable. A second frame in the same record would wait unseen in its TLS library.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const CLOSE_FRAME_FIRST_BYTE: u8 = 0x88;

/// A connection to a WebSocket client. No write to it spans two frames, and the flush after a
/// close frame shuts it down for writing.
pub struct Framed<S> {
    connection: S,
    position: FramePosition,
}

impl<S> Framed<S> {
    /// Wraps a connection right after its handshake.
    pub fn new(connection: S) -> Self {
        Self { connection, position: FramePosition::default() }
    }
}

/// A position in a server's frames, which have no masks (RFC 6455, section 5.2).
#[derive(Clone, Copy, Default)]
struct FramePosition {
    header: [u8; 10],
    /// Bytes of the current frame that have passed.
    offset: usize,
    is_closed: bool,
}

impl FramePosition {
    /// Moves over `bytes`, but not beyond the end of a frame. Returns the distance.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let missing_header = self.header.iter_mut().skip(self.offset);
        missing_header.zip(bytes).for_each(|(place, byte)| *place = *byte);
        // Bytes that have not come yet are zero, so the length is never too great, and it is
        // exact once the header has passed.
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
            // The library may add a pong.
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
