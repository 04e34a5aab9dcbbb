//! The HTTP/1 wire format, shared by the client for backends and the server of a hop.
//!
//! httparse reads heads, and `verbatim` remembers their spelling. `decoder` reads bodies, and
//! `encoder` writes whole messages.
//!
//! Request smuggling needs two parsers that disagree about the end of a message. These invariants
//! guard against it:
//!
//! - Framing is never copied. A body is decoded and encoded again, and the sender writes
//!   `Content-Length` or `Transfer-Encoding` from the [`Framing`] that it uses, never both. Only a
//!   response that cannot have a body, such as one to `HEAD`, keeps the headers that it came with.
//! - A length consists of decimal digits, and all its repetitions agree.
//! - Chunked bodies are parsed strictly, and trailers cannot carry framing headers.
//! - No parsed name or value contains a line break, so each field is written as one line.
//!
//! Buffers: each connection owns one input buffer. Header fields are copied out of it, since they
//! may outlive the request. Body data is split off it without a copy.
//!
//! The rules for ambiguous heads and for the reuse of a connection differ by direction. They are
//! in `upstream/http1/` and in `server/listen/hop/`.

mod decoder;
mod encoder;
mod verbatim;

use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderMap, HeaderName, HeaderValue, Version};

pub(crate) use self::decoder::BodyDecoder;
pub(crate) use self::encoder::{Framing, MessageEncoder};
pub(crate) use self::verbatim::VerbatimHead;
use super::{MalformedMessage, ResponseLoss};

/// Limits the fields of a response's head at the edge, and of trailers.
pub(crate) const MAX_FIELDS: usize = 100;
/// Limits a response's head, trailers, and an incomplete request head in a hop.
pub(crate) const MAX_HEAD_BYTES: usize = 128 << 10;
/// Limits the fields of request and response heads in a hop.
pub(crate) const MAX_HOP_FIELDS: usize = 256;

/// A response header on a trunk, which is a pooled connection between two hops. It tells the other
/// hop whether to keep the connection, since `Connection` belongs to the applications.
pub(crate) const TRUNK_HEADER: HeaderName = HeaderName::from_static("skiff-trunk");
/// The connection stays open, whatever the applications say.
pub(crate) const TRUNK_STAYS: &str = "stays";
/// The application has not answered, for one of these reasons.
pub(crate) const TRUNK_LOSSES: [(ResponseLoss, &str); 3] = [
    (ResponseLoss::Unsent, "unsent"),
    (ResponseLoss::Closed, "unanswered"),
    (ResponseLoss::Reset, "reset"),
];

/// Tests whether a message allows another one on its connection.
pub(crate) fn keeps_alive(version: Version, headers: &HeaderMap) -> bool {
    let has_option = |option| {
        super::comma_separated_items(headers, CONNECTION)
            .any(|item| item.eq_ignore_ascii_case(option))
    };
    (version >= Version::HTTP_11 || has_option("keep-alive")) && !has_option("close")
}

/// Writes the name in title case, which some old servers require.
pub(crate) fn write_field(output: &mut Vec<u8>, name: &HeaderName, value: &[u8]) {
    let mut previous = b'-';
    output.extend(name.as_str().bytes().map(|byte| {
        let starts_word = std::mem::replace(&mut previous, byte) == b'-';
        if starts_word { byte.to_ascii_uppercase() } else { byte }
    }));
    output.extend_from_slice(b": ");
    output.extend_from_slice(value);
    output.extend_from_slice(b"\r\n");
}

/// Copies fields, so that none keeps the connection's buffer alive.
pub(crate) fn copy_to_header_map(fields: &[httparse::Header<'_>]) -> Option<HeaderMap> {
    // The gateway adds the request's id.
    let mut headers = HeaderMap::with_capacity(fields.len().saturating_add(1));
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
        headers.try_append(name, HeaderValue::from_bytes(field.value).ok()?).ok()?;
    }
    Some(headers)
}

/// Parses `Content-Length`. Repetitions of one number become a single header, and different
/// numbers are an error.
pub(crate) fn parse_content_length(
    headers: &mut HeaderMap,
) -> Result<Option<u64>, MalformedMessage> {
    // `str::parse` would accept a leading `+`.
    let parse_number = |text: &[u8]| {
        let append = |number: u64, digit: &u8| {
            number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
        };
        text.trim_ascii().iter().try_fold(0, append).filter(|_| !text.trim_ascii().is_empty())
    };
    let mut length = None;
    let mut is_repeated = false;
    for value in headers.get_all(CONTENT_LENGTH) {
        for item in value.as_bytes().split(|&byte| byte == b',') {
            let number = parse_number(item);
            let number = number.filter(|number| length.is_none_or(|earlier| earlier == *number));
            let number = number.ok_or("invalid Content-Length")?;
            is_repeated = length.is_some();
            length = Some(number);
        }
    }
    if let Some(length) = length.filter(|_| is_repeated) {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    Ok(length)
}
