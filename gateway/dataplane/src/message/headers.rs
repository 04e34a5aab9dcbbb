//! Cleans up the headers of a message before the message is forwarded.
//!
//! This file removes hop-by-hop headers, which apply to one connection only, and creates request
//! ids. It also removes a header in all spellings of its name.

use http::header::*;

use crate::message::{self, MalformedMessage};

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Removes the hop-by-hop headers, which apply to one connection only. Fails if the message has a
/// `Transfer-Encoding` other than `chunked`, because such a body cannot be forwarded.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) -> Result<(), MalformedMessage> {
    if !headers.keys().any(|name| is_hop_by_hop(name.as_str())) {
        return Ok(());
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        if !message::is_chunked(headers) {
            return Err("unsupported Transfer-Encoding".into());
        }
        headers.remove(CONTENT_LENGTH);
    }
    let listed = message::comma_separated_items(headers, CONNECTION)
        .filter(|item| !item.eq_ignore_ascii_case("keep-alive"));
    let listed: Vec<HeaderName> =
        listed.filter_map(|item| item.parse().ok()).filter(|name| name != HOST).collect();
    for name in listed {
        headers.remove(name);
    }
    remove_where(headers, is_hop_by_hop);
    Ok(())
}

pub(crate) fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
            | "http2-settings"
    )
}

/// Returns whether a route may edit this header. Routes share their backend connections, so no
/// route may edit `Content-Length` or a hop-by-hop header. Such an edit could change where a
/// message ends.
pub(crate) fn is_editable(name: &str) -> bool {
    name != "content-length" && !is_hop_by_hop(name)
}

/// Removes a header, and also every header whose name differs only in `_` and `-`. CGI-style
/// servers treat such names as equal, for example `X_User` and `X-User`.
pub(crate) fn remove_header_and_underscore_variants(headers: &mut HeaderMap, name: &HeaderName) {
    remove_where(headers, |other| {
        underscores_to_dashes(other).eq(underscores_to_dashes(name.as_str()))
    });
}

/// Prepares the headers of a client's request for forwarding. Removes the hop-by-hop headers, but
/// keeps `TE: trailers`. It also keeps an upgrade if the new protocol does not carry HTTP. Joins
/// all cookies into one header, and rejects a request with several `Authorization` headers.
pub(crate) fn sanitize_request_headers(headers: &mut HeaderMap) -> Result<(), MalformedMessage> {
    let has_repeated_names = headers.len() > headers.keys_len();
    if !has_repeated_names && !headers.keys().any(|name| is_hop_by_hop(name.as_str())) {
        return Ok(());
    }
    let offers: Vec<_> = message::comma_separated_items(headers, UPGRADE)
        .filter(|protocol| !protocol_carries_http(protocol))
        .collect();
    let upgrade = (!offers.is_empty()).then(|| message::header_value_or_empty(offers.join(", ")));
    let accepts_trailers = message::comma_separated_items(headers, TE)
        .any(|item| item.eq_ignore_ascii_case("trailers"));
    remove_hop_by_hop(headers)?;
    if let Some(protocol) = upgrade {
        headers.insert(UPGRADE, protocol);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if headers.get_all(AUTHORIZATION).iter().nth(1).is_some() {
        return Err("the request has several Authorization headers, but only one is allowed".into());
    }
    // HTTP/2 may split the cookies into several headers, but HTTP/1 allows only one `Cookie`
    // header.
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<_> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        let joined = cookies
            .join(&b"; "[..])
            .try_into()
            .map_err(|_| "cannot join the request's Cookie headers into one valid header")?;
        headers.insert(COOKIE, joined);
    }
    Ok(())
}

/// Returns whether a protocol from the `Upgrade` header can carry HTTP requests. After an upgrade
/// to such a protocol, the client could send requests that no route has checked.
pub(crate) fn protocol_carries_http(protocol: &str) -> bool {
    // Compare each word of the value, because a lenient server also accepts `"h2c"` with quotes, or
    // `h2c-14`, as `h2c`.
    let mut words = protocol.split(|character: char| !character.is_ascii_alphanumeric());
    let name = protocol.split('/').next().unwrap_or_default();
    words.any(|word| word.eq_ignore_ascii_case("h2c"))
        || ["h2", "http", "tls"].iter().any(|known| name.eq_ignore_ascii_case(known))
}

/// Returns the client's request id if it consists of 1 to 128 visible ASCII characters. Otherwise
/// generates a random id.
pub(crate) fn request_id(headers: &HeaderMap) -> HeaderValue {
    let plausible = |id: &&HeaderValue| {
        (1..=128).contains(&id.len()) && id.as_bytes().iter().all(u8::is_ascii_graphic)
    };
    let mut id = headers.get(REQUEST_ID).filter(plausible).cloned().unwrap_or_else(|| {
        let random: u128 = rand::random();
        let digits: [u8; 32] =
            std::array::from_fn(|place| b"0123456789abcdef"[(random >> (4 * place)) as usize & 15]);
        HeaderValue::from_bytes(&digits).expect("hexadecimal digits are valid in a header")
    });
    // Mark the request id as sensitive, so that HTTP/2's header compression (HPACK) does not add it
    // to its table. Each request id is unique, so it would only push out values that do repeat.
    id.set_sensitive(true);
    id
}

pub(crate) fn underscores_to_dashes(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().map(|byte| if byte == b'_' { b'-' } else { byte })
}

pub(crate) fn remove_where(headers: &mut HeaderMap, unwanted: impl Fn(&str) -> bool) {
    let names: Vec<_> = headers.keys().filter(|name| unwanted(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}
