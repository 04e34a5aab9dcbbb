//! Finds the request lines in an HTTP/1 stream. If they contain bytes that hyper would reject,
//! replaces each such byte by a placeholder character, which is called a *mask*.
//!
//! In the gateway, this scanner sees the input before hyper's server does. The scanner rejects
//! nothing. Only hyper decides whether a request is valid and where it ends.
//!
//! Invariant: only request lines are changed. A mask is longer than the byte that it replaces. A
//! mask inside a body would therefore move the end of the body, and the last bytes would be read as
//! another request. To avoid this, the scanner follows content lengths and chunk sizes.
//!
//! In two cases, all further bytes pass unchanged. The first is that the scanner is unsure of its
//! position. The second is a request to upgrade to a protocol that does not carry HTTP.

use crate::message::MAX_HEAD_BYTES;
use crate::message::headers::protocol_carries_http;
use crate::message::raw_target::{mask_request_line, must_hide_byte_from_parser};

#[derive(Default)]
pub(super) struct RequestLineScanner {
    /// The kind of the next line. That line begins after `skip` more bytes of body data.
    next: LineKind,
    skip: u64,
    /// The beginning of an incomplete line, which earlier reads have delivered.
    partial: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum LineKind {
    #[default]
    Request,
    /// A header line. The value is the body's length according to the headers so far, or `None` if
    /// the body is chunked.
    Header(Option<u64>),
    ChunkSize,
    Trailer,
    /// The scanner no longer knows its position in the stream. It never leaves this state.
    Unknown,
}

impl RequestLineScanner {
    /// Scans the next bytes of the stream. Looks in request lines for bytes that hyper would
    /// reject. Returns a copy of `input` with placeholder characters instead of these bytes, or
    /// `None` if there are no such bytes.
    pub(super) fn mask_request_lines(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::new();
        let mut copied = 0;
        let mut start = 0;
        while start < input.len() && self.next != LineKind::Unknown {
            // Skip any body data. Then take the next line, or as much of the line as has arrived.
            let skipped = self.skip.min((input.len() - start) as u64);
            self.skip -= skipped;
            start += skipped as usize;
            let end = memchr::memchr(b'\n', &input[start..])
                .map_or(input.len(), |offset| start + offset + 1);
            let piece = &input[start..end];
            // Copy the input only if a request line contains a byte that hyper would reject.
            // `output` contains `input[..copied]`, with placeholder characters in place of such
            // bytes.
            if self.next == LineKind::Request
                && piece.iter().copied().any(must_hide_byte_from_parser)
            {
                output.extend_from_slice(&input[copied..start]);
                mask_request_line(piece, &mut output);
                copied = end;
            }
            self.consume_line_piece(piece);
            start = end;
        }
        (copied > 0).then(|| [&output[..], &input[copied..]].concat())
    }

    /// Adds `piece` to the current line. If the line is then complete, determines the kind of the
    /// next line.
    fn consume_line_piece(&mut self, piece: &[u8]) {
        let is_complete = piece.ends_with(b"\n");
        if !is_complete || !self.partial.is_empty() {
            self.partial.extend_from_slice(piece);
        }
        if self.partial.len() > MAX_HEAD_BYTES {
            self.next = LineKind::Unknown;
        } else if is_complete {
            let joined = std::mem::take(&mut self.partial);
            let line = if joined.is_empty() { piece } else { &joined[..] };
            (self.next, self.skip) =
                self.next.next_line_after(line).unwrap_or((LineKind::Unknown, 0));
        }
    }
}

impl LineKind {
    /// Returns the kind of the line that follows `line`, and the number of body bytes between the
    /// two lines. Returns `None` if the scanner cannot be sure what follows.
    fn next_line_after(self, line: &[u8]) -> Option<(Self, u64)> {
        Some(match (self, line.strip_suffix(b"\r\n")?) {
            (Self::Request | Self::Trailer, []) => (Self::Request, 0),
            (Self::Request, _) => (Self::Header(Some(0)), 0),
            (Self::Header(Some(length)), []) => (Self::Request, length),
            (Self::Header(None), []) => (Self::ChunkSize, 0),
            (Self::Header(mut length), header) => {
                if let Some(number) = header_value_if_named(header, b"content-length:") {
                    length = length.and(Some(str::from_utf8(number).ok()?.parse().ok()?));
                } else if header_value_if_named(header, b"transfer-encoding:").is_some() {
                    length = None;
                } else if let Some(offers) = header_value_if_named(header, b"upgrade:")
                    && !str::from_utf8(offers)
                        .ok()?
                        .split(',')
                        .map(str::trim_ascii)
                        .all(protocol_carries_http)
                {
                    return None;
                }
                (Self::Header(length), 0)
            }
            (Self::ChunkSize, _) => match httparse::parse_chunk_size(line).ok()? {
                httparse::Status::Complete((_, 0)) => (Self::Trailer, 0),
                httparse::Status::Complete((_, size)) => (Self::ChunkSize, size.checked_add(2)?),
                httparse::Status::Partial => return None,
            },
            (Self::Trailer | Self::Unknown, _) => (self, 0),
        })
    }
}

/// Returns the value of the header line if the line starts with `name`. `name` must include the
/// colon.
fn header_value_if_named<'a>(header: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = header.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_lines_change_however_the_bytes_arrive() {
        // In these inputs, `<` appears only in request lines and must be masked. `>` appears only
        // elsewhere and must not change.
        for stream in [
            "GET /<|A: >|||GET /<<|Upgrade: h2c, TLS/1.2||GET /<||",
            "PUT /<|content-LENGTH:  10 ||GET />||GET /<||",
            "PUT /|Transfer-Encoding: chunked|Content-Length: 1||6;>|0||>|0|A: >||GET /<||",
            "PUT /|Transfer-Encoding: chunked||0|\nGET />||",
            "PUT /|Content-Length: 1, 1||>GET />||",
            "GET /<|Upgrade: websocket||GET />||",
        ] {
            let stream = stream.replace('|', "\r\n");
            for size in 1..=stream.len() {
                let mut lines = RequestLineScanner::default();
                let pieces = stream.as_bytes().chunks(size);
                let output = pieces.flat_map(|piece| {
                    lines.mask_request_lines(piece).unwrap_or_else(|| piece.to_vec())
                });
                let output = String::from_utf8(output.collect()).unwrap();
                assert_eq!(output, stream.replace('<', "\u{10FE3C}"), "{size}");
            }
        }
    }
}
