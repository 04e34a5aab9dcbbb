//! Reads and writes HTTP/1 messages. Both the client for backends and the server of a mesh hop use
//! this module.
//!
//! The `httparse` crate parses heads, and `verbatim` remembers the order and case of their header
//! names. `decoder` reads bodies, and `encoder` writes whole messages.
//!
//! A request smuggling attack works only if two parsers disagree about where a message ends. The
//! following invariants prevent such attacks:
//!
//! - The *framing*, which marks the end of a body, is never copied from a received message. Each
//!   body is decoded and encoded again. The sender writes either `Content-Length` or
//!   `Transfer-Encoding`, according to the [`Framing`] that it uses. Only a response that cannot
//!   have a body, such as a response to `HEAD`, keeps its original framing headers.
//! - A `Content-Length` must consist of decimal digits. If it is repeated, all values must be
//!   equal.
//! - Chunked bodies are parsed strictly, and trailers cannot contain framing headers.
//! - No parsed name or value contains a line break, so each field is written as one line.
//!
//! Each connection owns one input buffer. Header fields are copied out of the buffer, because they
//! may outlive the request. Body data is split off the buffer without a copy.
//!
//! Requests and responses have different rules for ambiguous heads and for the reuse of a
//! connection. These rules are in `upstream/http1/` and in `server/listen/hop/`.

mod decoder;
mod encoder;
mod verbatim;

use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderMap, HeaderName, HeaderValue, Version};

pub(crate) use self::decoder::BodyDecoder;
pub(crate) use self::encoder::{Framing, MessageEncoder};
pub(crate) use self::verbatim::OriginalHeaderLayout;
use super::{MalformedMessage, NoResponseReason};

/// The maximum number of header fields in a response to the gateway, outside the mesh. It is also
/// the maximum number of trailers.
pub(crate) const MAX_FIELDS: usize = 100;
/// The maximum size of a response's status line and headers, and of trailers. The mesh proxy also
/// applies this limit while it receives the request line and headers of a request.
pub(crate) const MAX_HEAD_BYTES: usize = 128 << 10;
/// The maximum number of header fields in a request or response that passes through the mesh proxy.
pub(crate) const MAX_HOP_FIELDS: usize = 256;

/// A response header that is used on a trunk, which is a pooled connection between two mesh hops.
/// The header tells the receiving hop whether to keep the trunk open. The hops cannot use
/// `Connection` for this, because they forward that header between the applications.
pub(crate) const TRUNK_HEADER: HeaderName = HeaderName::from_static("skiff-trunk");
/// Two mesh proxies keep a pooled connection between them. This value of the header `skiff-trunk`
/// keeps that connection open, even if an application has sent `Connection: close`.
pub(crate) const TRUNK_STAYS: &str = "stays";
/// A mesh proxy uses the response header `skiff-trunk` to tell the calling proxy why the
/// application has not responded. These are the reasons, each with its header value.
pub(crate) const TRUNK_LOSSES: [(NoResponseReason, &str); 3] = [
    (NoResponseReason::Unsent, "unsent"),
    (NoResponseReason::Closed, "unanswered"),
    (NoResponseReason::Reset, "reset"),
];

/// Returns whether the version and the `Connection` header of a message allow another message on
/// the same connection.
pub(crate) fn keeps_alive(version: Version, headers: &HeaderMap) -> bool {
    let has_option = |option| {
        super::comma_separated_items(headers, CONNECTION)
            .any(|item| item.eq_ignore_ascii_case(option))
    };
    (version >= Version::HTTP_11 || has_option("keep-alive")) && !has_option("close")
}

/// Writes one header line. The name is written in title case, such as `Content-Type`, because some
/// old servers require that.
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

/// Copies parsed header fields into a map, so that no header keeps the connection's buffer
/// allocated. Returns `None` if a field is invalid.
pub(crate) fn copy_to_header_map(fields: &[httparse::Header<'_>]) -> Option<HeaderMap> {
    // Reserve one extra entry, because the gateway adds a header with the request id.
    let mut headers = HeaderMap::with_capacity(fields.len().saturating_add(1));
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
        headers.try_append(name, HeaderValue::from_bytes(field.value).ok()?).ok()?;
    }
    Some(headers)
}

/// Parses the header `Content-Length`, and returns `None` if it is missing. If the same number is
/// repeated, replaces the repetitions by a single header. Fails if the numbers differ.
pub(crate) fn parse_content_length(
    headers: &mut HeaderMap,
) -> Result<Option<u64>, MalformedMessage> {
    // Parse the digits one by one, because `str::parse` would accept a leading `+`.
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
