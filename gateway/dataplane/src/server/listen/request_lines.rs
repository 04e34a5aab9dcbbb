//! Finds the request lines in an HTTP/1 stream, and masks the bytes that hyper would refuse.
//!
//! This scanner runs ahead of hyper's server at the edge. It refuses nothing: hyper alone decides
//! whether a request is valid and where it ends.
//!
//! Invariant: only request lines change. Masks lengthen a line, so a mask within a body would shift
//! the framing, and the body's end would be read as another request. The scanner therefore follows
//! lengths and chunks. At the first doubt, and after a request for an upgrade to a protocol that
//! carries no HTTP, all further bytes pass untouched.

use crate::message::MAX_HEAD_BYTES;
use crate::message::headers::protocol_carries_http;
use crate::message::raw_target::{mask_request_line, needs_mask};

#[derive(Default)]
pub(super) struct RequestLineScanner {
    /// The next line, which follows `skip` bytes of data.
    next: LineKind,
    skip: u64,
    /// The start of a line from earlier reads.
    partial: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum LineKind {
    #[default]
    Request,
    /// With the body's length so far, or `None` for chunks.
    Header(Option<u64>),
    ChunkSize,
    Trailer,
    /// The scanner has lost track, and stays in this state.
    Unknown,
}

impl RequestLineScanner {
    /// Takes the next bytes of the stream, and returns their replacement if they need one.
    pub(super) fn mask_request_lines(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::new();
        let mut copied = 0;
        let mut start = 0;
        while start < input.len() && self.next != LineKind::Unknown {
            // Skip body data, and take the next line or the part of it that has arrived.
            let skipped = self.skip.min((input.len() - start) as u64);
            self.skip -= skipped;
            start += skipped as usize;
            let end = memchr::memchr(b'\n', &input[start..])
                .map_or(input.len(), |offset| start + offset + 1);
            let piece = &input[start..end];
            // Copy only if a mask is needed. `output` replaces the input up to `copied`.
            if self.next == LineKind::Request && piece.iter().copied().any(needs_mask) {
                output.extend_from_slice(&input[copied..start]);
                mask_request_line(piece, &mut output);
                copied = end;
            }
            self.consume_line_piece(piece);
            start = end;
        }
        (copied > 0).then(|| [&output[..], &input[copied..]].concat())
    }

    /// Collects a line, and moves to the next state when it is complete.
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
    /// Returns the kind of the following line, and the bytes of data before it. Returns `None`
    /// in doubt.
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

/// Returns the value of a header line that starts with `name`, which includes the colon.
fn header_value_if_named<'a>(header: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = header.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_lines_change_however_the_bytes_arrive() {
        // Each `<` is in a request line, and no `>` is.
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
