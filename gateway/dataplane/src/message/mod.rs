//! HTTP messages: accessors for their parts, bodies, and the gateway's own responses.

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
pub(crate) use refusal::{CLIENT_CLOSED, MalformedMessage, Refusal, ResponseLoss};
use sha2::{Digest, Sha256};

/// Limits the head of a request.
pub(crate) const MAX_HEAD_BYTES: usize = 64 << 10;

pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Returns the first value of a header.
pub(crate) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Returns all values of a header, separated by commas.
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

/// Returns the first cookie of that name.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    split_header_values(headers, COOKIE, b';')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Returns the first query parameter of that name, decoded.
pub(crate) fn query_parameter<'a>(uri: &'a Uri, name: &str) -> Option<Cow<'a, str>> {
    form_urlencoded::parse(uri.query()?.as_bytes())
        .find(|(key, _)| key == name)
        .map(|(_, value)| value)
}

/// Returns path and query.
pub(crate) fn request_target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |target| target.as_str())
}

/// Converts text to a header value. Control characters make it empty.
pub(crate) fn header_value_or_empty(text: String) -> HeaderValue {
    text.try_into().unwrap_or(HeaderValue::from_static(""))
}

/// Tests that `chunked` is the only transfer coding.
pub(crate) fn is_chunked(headers: &HeaderMap) -> bool {
    joined_header_values(headers, &TRANSFER_ENCODING)
        .is_some_and(|coding| coding.eq_ignore_ascii_case("chunked"))
}

/// Tests for gRPC, but not gRPC-Web.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let suffix = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    suffix.is_some_and(|suffix| !suffix.starts_with(b"-"))
}

/// Returns the credentials of an `Authorization` header with that scheme.
pub(crate) fn authorization_credentials<'a>(
    headers: &'a HeaderMap,
    scheme: &str,
) -> Option<&'a str> {
    let (sent_scheme, credentials) =
        header_text(headers, http::header::AUTHORIZATION)?.split_once(' ')?;
    sent_scheme.eq_ignore_ascii_case(scheme).then(|| credentials.trim())
}

/// Follows a dotted path into JSON. A key that contains dots goes first.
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

/// Formats JSON as text: a string without quotes, null as nothing.
pub(crate) fn json_to_plain_text(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::Null => String::new(),
        serde_json::Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns half of a SHA-256 hash.
pub(crate) fn truncated_sha256(bytes: &[u8]) -> u128 {
    Sha256::digest(bytes)[..16].iter().fold(0, |digest, &byte| digest << 8 | u128::from(byte))
}

/// Returns the HTTP status for a gRPC code that reports trouble of the server.
pub(crate) fn http_status_for_grpc_failure(code: u16) -> Option<http::StatusCode> {
    match code {
        2 | 13 | 15 => Some(http::StatusCode::INTERNAL_SERVER_ERROR), // UNKNOWN, INTERNAL, DATA_LOSS
        4 => Some(http::StatusCode::GATEWAY_TIMEOUT),                 // DEADLINE_EXCEEDED
        8 => Some(http::StatusCode::TOO_MANY_REQUESTS),               // RESOURCE_EXHAUSTED
        14 => Some(http::StatusCode::SERVICE_UNAVAILABLE),            // UNAVAILABLE
        _ => None,
    }
}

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
