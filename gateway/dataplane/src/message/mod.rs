//! Helpers for HTTP requests and responses. This file reads headers, cookies, query parameters and
//! JSON values.
//!
//! The submodules handle bodies, paths, the wire formats, and the responses that the gateway
//! creates itself.

pub(crate) mod body;
pub(crate) mod buffer;
pub(crate) mod headers;
pub(crate) mod http1;
pub(crate) mod http2;
mod interim;
pub(crate) mod path;
pub(crate) mod raw_target;
mod refusal;
mod spill;
pub(crate) mod xml;

use std::borrow::Cow;

use http::header::{AsHeaderName, CONTENT_TYPE, COOKIE, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
pub(crate) use interim::InterimResponseQueue;
pub(crate) use refusal::{CLIENT_CLOSED, MalformedMessage, NoResponseReason, RequestRefusal};
use sha2::{Digest, Sha256};

/// The maximum size of a request's head, which consists of the request line and the headers.
pub(crate) const MAX_HEAD_BYTES: usize = 64 << 10;

pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Returns the first value of a header, or `None` if the header is missing or is not UTF-8.
pub(crate) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Returns all values of a header joined by commas, or `None` if the header is missing.
pub(crate) fn joined_header_values<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Option<Cow<'a, str>> {
    let values =
        headers.get_all(name).into_iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    values.reduce(|mut all, next| {
        all.to_mut().extend([",", &next]);
        all
    })
}

/// Iterates over the items of a comma-separated header.
pub(crate) fn comma_separated_items(
    headers: &HeaderMap,
    name: HeaderName,
) -> impl Iterator<Item = &str> {
    split_header_values(headers, name, b',')
}

/// Returns the value of the first cookie that is called `name`.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    split_header_values(headers, COOKIE, b';')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Returns the decoded value of the first query parameter that is called `name`.
pub(crate) fn query_parameter<'a>(uri: &'a Uri, name: &str) -> Option<Cow<'a, str>> {
    form_urlencoded::parse(uri.query()?.as_bytes())
        .find(|(key, _)| key == name)
        .map(|(_, value)| value)
}

/// Returns the request target, which is the path and the query of `uri`. The default is `/`.
pub(crate) fn request_target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |target| target.as_str())
}

/// Converts text to a header value. Returns an empty value if the text contains control characters
/// that a header cannot have.
pub(crate) fn header_value_or_empty(text: String) -> HeaderValue {
    // The conversion from a string would accept only ASCII.
    text.into_bytes().try_into().unwrap_or(HeaderValue::from_static(""))
}

/// Returns whether the header `Transfer-Encoding` contains `chunked` and no other coding.
pub(crate) fn is_chunked(headers: &HeaderMap) -> bool {
    joined_header_values(headers, &TRANSFER_ENCODING)
        .is_some_and(|coding| coding.eq_ignore_ascii_case("chunked"))
}

/// Returns whether the header `Content-Type` specifies gRPC. gRPC-Web does not count as gRPC.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let suffix = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    suffix.is_some_and(|suffix| !suffix.starts_with(b"-"))
}

/// Returns the credentials from the `Authorization` header, if the header uses `scheme`, such as
/// `Basic` or `Bearer`.
pub(crate) fn authorization_credentials<'a>(
    headers: &'a HeaderMap,
    scheme: &str,
) -> Option<&'a str> {
    let (sent_scheme, credentials) =
        header_text(headers, http::header::AUTHORIZATION)?.split_once(' ')?;
    sent_scheme.eq_ignore_ascii_case(scheme).then(|| credentials.trim())
}

/// Returns the JSON value at a dotted path such as `items.0.name`, or null if there is no such
/// value. If `value` has a key that equals the whole path, including its dots, that key is used
/// instead.
pub(crate) fn json_value_at_path<'a>(
    value: &'a serde_json::Value,
    path: &str,
) -> &'a serde_json::Value {
    let step = |value: &'a serde_json::Value, key: &str| match key.parse::<usize>() {
        Ok(index) if value.is_array() => &value[index],
        _ => &value[key],
    };
    value.get(path).unwrap_or_else(|| path.split_terminator('.').fold(value, step))
}

/// Formats a JSON value as plain text. A string loses its quotes, and null becomes the empty
/// string.
pub(crate) fn json_to_plain_text(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::Null => String::new(),
        serde_json::Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns the first 128 bits of the SHA-256 hash of `bytes`.
pub(crate) fn truncated_sha256(bytes: &[u8]) -> u128 {
    Sha256::digest(bytes)[..16].iter().fold(0, |digest, &byte| digest << 8 | u128::from(byte))
}

/// Returns the equivalent HTTP status if the gRPC status code reports a problem of the server.
/// Returns `None` for all other codes.
pub(crate) fn http_status_for_grpc_failure(code: u16) -> Option<http::StatusCode> {
    match code {
        2 | 13 | 15 => Some(http::StatusCode::INTERNAL_SERVER_ERROR), // UNKNOWN, INTERNAL, DATA_LOSS
        4 => Some(http::StatusCode::GATEWAY_TIMEOUT),                 // DEADLINE_EXCEEDED
        8 => Some(http::StatusCode::TOO_MANY_REQUESTS),               // RESOURCE_EXHAUSTED
        14 => Some(http::StatusCode::SERVICE_UNAVAILABLE),            // UNAVAILABLE
        _ => None,
    }
}

/// Splits all values of a header at `separator`, and trims the items. Skips items that are empty or
/// are not UTF-8.
fn split_header_values(
    headers: &HeaderMap,
    name: HeaderName,
    separator: u8,
) -> impl Iterator<Item = &str> {
    let items = headers
        .get_all(name)
        .into_iter()
        .flat_map(move |value| value.as_bytes().split(move |&byte| byte == separator));
    items.filter_map(|item| str::from_utf8(item.trim_ascii()).ok()).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_value_may_contain_any_letters_but_no_line_break() {
        assert_eq!(header_value_or_empty("café".into()).as_bytes(), "café".as_bytes());
        assert_eq!(header_value_or_empty("a\r\nb: c".into()), "");
    }
}
