//! Encodes an HTTP/1 message: writes the head, and then the body in the framing that the head
//! declares.
//!
//! Invariants:
//!
//! - The encoder never writes more than the declared length. The message fails if its body is
//!   longer or shorter than that length.
//! - If the body fails, the last chunk is not written, so the receiver sees that the body is
//!   truncated.
//! - A message that fails is abandoned. The caller must not send another message on that
//!   connection.
//! - The body is polled only while the output has room, so a slow receiver slows down the sender.
//!
//! The head and small frames are copied into one buffer, so that one write sends them all. Large
//! frames are not copied, and are sent with a vectored write.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::header::*;
use http_body::{Body as _, Frame};
use tokio::io::AsyncWrite;

use super::write_field;
use crate::message::body::{Body, BodyError};

/// A frame below this size is copied into the output buffer, after the head. When a message is
/// complete, the buffer shrinks to this size, so that idle connections need little memory.
const COPY_BYTES: usize = 8 << 10;
/// Frames that are already available are sent in one write, until their total size reaches this
/// limit.
const BATCH_BYTES: usize = 256 << 10;

/// The header fields that are never sent as trailers after the body, because RFC 9110 allows them
/// only before the body.
const HEAD_ONLY: [HeaderName; 12] = [
    AUTHORIZATION,
    CACHE_CONTROL,
    CONTENT_ENCODING,
    CONTENT_LENGTH,
    CONTENT_RANGE,
    CONTENT_TYPE,
    HOST,
    MAX_FORWARDS,
    SET_COOKIE,
    TE,
    TRAILER,
    TRANSFER_ENCODING,
];

type Writer = dyn AsyncWrite + Unpin;

/// Writes an HTTP/1 message to a connection, and stores the part of the message that has not been
/// sent yet.
#[derive(Default)]
pub(crate) struct MessageEncoder {
    output: PendingOutput,
    body: Option<(Body, Framing)>,
    state: EncoderState,
}

/// Encoded bytes that wait to be written to the socket. All `parts` are written first, and `tail`
/// is written last.
#[derive(Default)]
struct PendingOutput {
    parts: VecDeque<Bytes>,
    tail: Vec<u8>,
}

#[derive(Default, PartialEq)]
enum EncoderState {
    #[default]
    Complete,
    Sending,
    /// The message cannot be completed, because reading its body or writing to the socket has
    /// failed.
    Abandoned,
}

/// The way in which the receiver finds the end of a body.
pub(crate) enum Framing {
    /// No header declares the body's end. This is used for a request without a body, and for a
    /// response that ends when its connection closes.
    Undeclared,
    /// `Content-Length` declares the body's end. The value is the number of bytes that remain to be
    /// sent.
    Length(u64),
    /// The body is sent in chunks. The value lists the names of the allowed trailers, or is `None`
    /// if no such list restricts them.
    Chunked(Option<Vec<HeaderName>>),
}

impl MessageEncoder {
    /// Starts a new message. The callback `write_head` receives the output buffer and the body's
    /// length, if known. It writes the head, and returns the framing that the head declares.
    pub(crate) fn start(
        &mut self,
        body: Body,
        write_head: impl FnOnce(&mut Vec<u8>, Option<u64>) -> Framing,
    ) {
        let length = body.size_hint().exact();
        let framing = write_head(&mut self.output.tail, length);
        self.state = EncoderState::Sending;
        self.body = (length != Some(0)).then_some((body, framing));
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.state == EncoderState::Complete
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.state == EncoderState::Abandoned
    }

    /// Sends the message, and returns an error only if its body fails. A failed write abandons the
    /// message, but is not an error. The reason is that a backend may have responded before it
    /// closed the connection.
    pub(crate) fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut Writer,
    ) -> Poll<Result<(), BodyError>> {
        while self.state == EncoderState::Sending {
            // Encode the frames that the body has ready.
            let filled = self.encode_ready_frames(cx).inspect_err(|_| {
                self.state = EncoderState::Abandoned;
                self.body = None;
            })?;
            // Write the encoded bytes to the socket. If the write fails, give up the message. After
            // a successful write, the message is complete if its body has ended. Otherwise, the
            // loop continues with the next frames.
            if ready!(self.output.poll_drain(cx, io)).is_err() {
                *self = Self { state: EncoderState::Abandoned, ..Self::default() };
            } else if self.body.is_none() {
                self.output.tail.shrink_to(COPY_BYTES);
                self.state = EncoderState::Complete;
            } else {
                ready!(filled);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// After the body has failed, sends the bytes that were encoded before the failure.
    pub(crate) fn poll_send_buffered(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut Writer,
    ) -> Poll<io::Result<()>> {
        self.output.poll_drain(cx, io)
    }

    /// Encodes frames until the output is full or the body ends. Returns `Pending` if the body has
    /// no frame ready.
    fn encode_ready_frames(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, BodyError> {
        while let Some((body, framing)) = &mut self.body
            && self.output.has_room()
        {
            let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else {
                return Ok(Poll::Pending);
            };
            if framing.encode_frame(&mut self.output, frame.transpose()?)? {
                self.body = None;
            }
        }
        Ok(Poll::Ready(()))
    }
}

impl PendingOutput {
    fn has_room(&self) -> bool {
        self.tail.len() < COPY_BYTES
            && self.parts.iter().map(Bytes::len).sum::<usize>() < BATCH_BYTES
    }

    fn push(&mut self, data: &Bytes) {
        if data.len() < COPY_BYTES {
            return self.tail.extend_from_slice(data);
        }
        // `tail` collects small pieces of output, and is always written after `parts`. So move its
        // bytes to `parts` first, because they must be sent before this large frame.
        if !self.tail.is_empty() {
            self.parts.push_back(Bytes::copy_from_slice(&self.tail));
            self.tail.clear();
        }
        self.parts.push_back(data.clone());
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>, io: &mut Writer) -> Poll<io::Result<()>> {
        let mut io = Pin::new(io);
        while !(self.parts.is_empty() && self.tail.is_empty()) {
            let mut sent = if self.parts.is_empty() {
                ready!(io.as_mut().poll_write(cx, &self.tail))?
            } else {
                let parts = self.parts.iter().map(|part| &part[..]).chain([&self.tail[..]]);
                let slices = Vec::from_iter(parts.map(IoSlice::new));
                ready!(io.as_mut().poll_write_vectored(cx, &slices))?
            };
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // Remove the written bytes from the queued buffers. The last of the written buffers may
            // have been sent only partly.
            self.parts.retain_mut(|part| {
                let length = sent.min(part.len());
                part.advance(length);
                sent -= length;
                !part.is_empty()
            });
            self.tail.drain(..sent);
        }
        io.poll_flush(cx)
    }
}

impl Framing {
    /// Returns the header that declares this framing.
    pub(crate) fn declaring_header<'a>(
        &self,
        digits: &'a mut itoa::Buffer,
    ) -> Option<(HeaderName, &'a [u8])> {
        match self {
            Self::Undeclared => None,
            Self::Length(length) => Some((CONTENT_LENGTH, digits.format(*length).as_bytes())),
            Self::Chunked(_) => Some((TRANSFER_ENCODING, b"chunked")),
        }
    }

    /// Encodes one frame, or the end of the body if `frame` is `None`. Returns whether the message
    /// is complete.
    fn encode_frame(
        &mut self,
        output: &mut PendingOutput,
        frame: Option<Frame<Bytes>>,
    ) -> Result<bool, BodyError> {
        match (self, frame.as_ref().and_then(Frame::data_ref)) {
            (Self::Undeclared, Some(data)) => {
                output.push(data);
                Ok(false)
            }
            (Self::Undeclared, None) => Ok(true),
            (Self::Length(remaining), Some(data)) => {
                *remaining = remaining.checked_sub(data.len() as u64).ok_or(BodyError::Broken)?;
                output.push(data);
                Ok(*remaining == 0)
            }
            (Self::Length(_), None) => Err(BodyError::Broken),
            // Skip empty data, because the receiver would read an empty chunk as the end of the
            // body.
            (Self::Chunked(_), Some(data)) if data.is_empty() => Ok(false),
            (Self::Chunked(_), Some(data)) => {
                let _ = write!(output.tail, "{:X}\r\n", data.len());
                output.push(data);
                output.tail.extend_from_slice(b"\r\n");
                Ok(false)
            }
            (Self::Chunked(declared), None) => {
                let output = &mut output.tail;
                output.extend_from_slice(b"0\r\n");
                let trailers = frame.as_ref().and_then(Frame::trailers_ref).into_iter().flatten();
                let is_allowed_trailer = |name: &HeaderName| {
                    !HEAD_ONLY.contains(name)
                        && declared.as_ref().is_none_or(|names| names.contains(name))
                };
                for (name, value) in trailers.filter(|(name, _)| is_allowed_trailer(name)) {
                    write_field(output, name, value.as_bytes());
                }
                output.extend_from_slice(b"\r\n");
                Ok(true)
            }
        }
    }
}
