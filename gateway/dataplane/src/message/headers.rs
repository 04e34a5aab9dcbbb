//! Hop-by-hop headers, request ids, and the spellings of a name.

use http::header::*;

use crate::message::{self, MalformedMessage};

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Removes the headers that concern one connection only. Fails on framing that cannot be forwarded.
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

/// Routes share connections, so none may change the framing.
pub(crate) fn is_editable(name: &str) -> bool {
    name != "content-length" && !is_hop_by_hop(name)
}

/// Removes a header in all spellings that CGI-style servers confuse, such as `X_User` for `X-User`.
pub(crate) fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    remove_where(headers, |other| {
        underscores_to_dashes(other).eq(underscores_to_dashes(name.as_str()))
    });
}

/// Cleans a client's headers. Keeps an upgrade, and `TE: trailers`.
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
        return Err("several Authorization headers".into());
    }
    // HTTP/2 may split the cookies, while HTTP/1 allows one header.
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<_> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        let joined = cookies.join(&b"; "[..]).try_into().map_err(|_| "invalid cookies")?;
        headers.insert(COOKIE, joined);
    }
    Ok(())
}

/// After such an upgrade, the client could send requests that no route has checked.
pub(crate) fn protocol_carries_http(protocol: &str) -> bool {
    // By words, since a lenient server also finds `h2c` in `"h2c"` or `h2c-14`.
    let mut words = protocol.split(|character: char| !character.is_ascii_alphanumeric());
    let name = protocol.split('/').next().unwrap_or_default();
    words.any(|word| word.eq_ignore_ascii_case("h2c"))
        || ["h2", "http", "tls"].iter().any(|known| name.eq_ignore_ascii_case(known))
}

/// Keeps the client's request id if it is plausible, or makes one.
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
    // Keeps it out of HPACK's table, where it would displace the values that do repeat.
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
