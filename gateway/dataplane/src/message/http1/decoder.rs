//! Decodes the body of an HTTP/1 message: turns received bytes into data frames and trailers. The
//! decoder does no I/O. A chunked body passes through these states:
//!
//! ```text
//! ChunkSize ──▶ ChunkData(n) ──▶ ChunkData(0) ── CRLF ──▶ ChunkSize
//! ChunkSize ── size 0 ──▶ Trailers ──▶ Length(0), the end of every body
//! ```
//!
//! Invariants:
//!
//! - The decoder consumes no byte after the end of the body, because the rest of the input belongs
//!   to the next message.
//! - The decoded body does not depend on how the input is split into reads.
//! - Every line of a chunked body ends with CRLF and has a limited length. A line feed without a
//!   carriage return is an error, because parsers disagree about its meaning.
//! - If the connection closes, only an `UntilClose` body is complete. Any other body is truncated.

use bytes::{Buf, Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use httparse::Status;

use super::{MAX_FIELDS, MAX_HEAD_BYTES, copy_to_header_map};
use crate::message::body::BodyError;

/// The maximum length of the line that contains a chunk's size and extensions.
const MAX_LINE_BYTES: usize = 16 << 10;

/// The state of decoding an HTTP/1 body. The number in a variant is the count of bytes that remain
/// in the body or in the current chunk.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum BodyDecoder {
    Length(u64),
    UntilClose,
    ChunkSize,
    ChunkData(u64),
    Trailers,
}

impl BodyDecoder {
    const DONE: Self = Self::Length(0);

    pub(crate) fn is_done(self) -> bool {
        self == Self::DONE
    }

    pub(crate) fn size_hint(self) -> SizeHint {
        match self {
            Self::Length(length) => SizeHint::with_exact(length),
            _ => SizeHint::default(),
        }
    }

    /// Takes the next frame from `input`. Returns `None` if the body has ended, or if more input is
    /// needed. Use `is_done` to tell these cases apart.
    pub(crate) fn decode(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<Frame<Bytes>>, BodyError> {
        while !input.is_empty() && !self.is_done() {
            match self {
                // A line break must follow the chunk's data.
                Self::ChunkData(0) => match input.first_chunk() {
                    None => break,
                    Some(b"\r\n") => {
                        input.advance(2);
                        *self = Self::ChunkSize;
                    }
                    Some(_) => return Err(BodyError::Broken),
                },
                // Return the data that has arrived so far, without waiting for the rest.
                Self::Length(remaining) | Self::ChunkData(remaining) => {
                    let length = (*remaining).min(input.len() as u64);
                    *remaining = remaining.saturating_sub(length);
                    return Ok(Some(Frame::data(input.split_to(length as usize).freeze())));
                }
                Self::UntilClose => return Ok(Some(Frame::data(input.split().freeze()))),
                // Start the next chunk. A chunk of size zero is the last chunk.
                Self::ChunkSize => match take_chunk_size(input)? {
                    None => break,
                    Some(0) => *self = Self::Trailers,
                    Some(size) => *self = Self::ChunkData(size),
                },
                // The body ends with optional trailers and an empty line.
                Self::Trailers => {
                    let Some(trailers) = take_trailers(input)? else { break };
                    *self = Self::DONE;
                    return Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)));
                }
            }
        }
        Ok(None)
    }

    /// Handles a connection that closes while the body is being read. Fails unless the close of the
    /// connection marks the end of this body.
    pub(crate) fn handle_connection_close(&mut self) -> Result<(), BodyError> {
        if *self != Self::UntilClose {
            return Err(BodyError::Broken);
        }
        *self = Self::DONE;
        Ok(())
    }
}

/// Removes a chunk's size line from `input`, and returns the size. Chunk extensions are ignored.
/// Returns `None` if the line is still incomplete.
fn take_chunk_size(input: &mut BytesMut) -> Result<Option<u64>, BodyError> {
    let line = input.iter().take(MAX_LINE_BYTES).position(|&byte| byte == b'\n');
    let Some(line) = line.map(|end| &input[..=end]) else {
        return if input.len() < MAX_LINE_BYTES { Ok(None) } else { Err(BodyError::Broken) };
    };
    match httparse::parse_chunk_size(line) {
        // Require at least one digit, because `httparse` would treat a line without digits as the
        // last chunk.
        Ok(Status::Complete((length, size))) if line[0].is_ascii_hexdigit() => {
            input.advance(length);
            Ok(Some(size))
        }
        _ => Err(BodyError::Broken),
    }
}

/// Removes the trailers and the final empty line from `input`, and returns the trailers. Returns
/// `None` if they are still incomplete.
fn take_trailers(input: &mut BytesMut) -> Result<Option<http::HeaderMap>, BodyError> {
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    let allowed = &input[..input.len().min(MAX_HEAD_BYTES)];
    match httparse::parse_headers(allowed, &mut fields) {
        Ok(Status::Complete((length, fields))) if !has_bare_line_feed(&allowed[..length]) => {
            let trailers = copy_to_header_map(fields).ok_or(BodyError::Broken)?;
            input.advance(length);
            Ok(Some(trailers))
        }
        Ok(Status::Partial) if allowed.len() < MAX_HEAD_BYTES => Ok(None),
        _ => Err(BodyError::Broken),
    }
}

/// Returns true if any line ends without CRLF. `httparse` accepts a single line feed as the end of
/// a line, which could end the body too early.
fn has_bare_line_feed(text: &[u8]) -> bool {
    text.split_inclusive(|&byte| byte == b'\n').any(|line| !line.ends_with(b"\r\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `text` as if it arrived in pieces of `piece_bytes`, after which the connection
    /// closes. Returns the string `body|trailers|unread input`, or `None` on an error.
    fn decode_in_pieces(
        mut decoder: BodyDecoder,
        text: &str,
        piece_bytes: usize,
    ) -> Option<String> {
        let mut pieces = text.as_bytes().chunks(piece_bytes);
        let mut input = BytesMut::new();
        let mut body = Vec::new();
        let mut trailers = String::new();
        while !decoder.is_done() {
            match decoder.decode(&mut input).ok()?.map(Frame::into_data) {
                Some(Ok(data)) => body.extend(data),
                Some(Err(frame)) => trailers = format!("{:?}", frame.trailers_ref()?),
                None if decoder.is_done() => {}
                None => match pieces.next() {
                    Some(piece) => input.extend(piece),
                    None => decoder.handle_connection_close().ok()?,
                },
            }
        }
        input.extend(pieces.flatten());
        Some(format!("{}|{trailers}|{}", body.escape_ascii(), input.escape_ascii()))
    }

    #[test]
    fn the_result_is_the_same_however_the_input_is_split() {
        use BodyDecoder::*;
        for (decoder, text, expected) in [
            (Length(3), "abcd", Some("abc||d")),
            (Length(3), "ab", None),
            (UntilClose, "abc", Some("abc||")),
            (ChunkSize, "1\r\na\r\n0A;x=y\r\n0123456789\r\n0\r\n\r\nz", Some("a0123456789||z")),
            (ChunkSize, "1 \r\na\r\n000\r\nSum: 1\r\n\r\n", Some(r#"a|{"sum": "1"}|"#)),
            (ChunkSize, "1\r\na\r\n", None),
            (ChunkSize, "1\r\na\r\n0\r\n", None),
            (ChunkSize, "1\r\nabc0\r\n\r\n", None),
            (ChunkSize, "1\na\r\n0\r\n\r\n", None),
            (ChunkSize, "1;x\ny\r\na\r\n0\r\n\r\n", None),
            (ChunkSize, "\r\n\r\n", None),
            (ChunkSize, ";x\r\n\r\n", None),
            (ChunkSize, "-1\r\na\r\n0\r\n\r\n", None),
            (ChunkSize, "10000000000000000\r\n\r\n", None),
            (ChunkSize, "0\r\n\nA: b\r\n\r\n", None),
            (ChunkSize, "0\r\nno colon\r\n\r\n", None),
        ] {
            for piece_bytes in 1..=text.len() {
                let decoded = decode_in_pieces(decoder, text, piece_bytes);
                assert_eq!(decoded.as_deref(), expected, "{text:?} in pieces of {piece_bytes}");
            }
        }
    }

    #[test]
    fn endless_lines_are_refused() {
        for start in ["1;", "0\r\nA: "] {
            let mut input = BytesMut::from(&*format!("{start}{}", "b".repeat(MAX_HEAD_BYTES)));
            assert!(BodyDecoder::ChunkSize.decode(&mut input).is_err(), "{start:?}");
        }
    }
}
