//! Cross-origin resource sharing (CORS): recognizes preflight requests, and sets the CORS headers
//! of responses.

use http::Method;
use http::header::*;
use http::request::Parts;

use crate::message;
use crate::table::Cors;

pub(super) fn is_preflight(request: &Parts) -> bool {
    request.method == Method::OPTIONS
        && request.headers.contains_key(ORIGIN)
        && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Replaces the CORS headers in the backend's response by the headers that the route's settings
/// allow.
pub(super) fn add_headers(cors: &Cors, request: &Parts, response: &mut HeaderMap) {
    response.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
    response.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
    response.append(VARY, HeaderValue::from_static("Origin"));
    let is_allowed =
        |origin: &&str| cors.origins.iter().any(|pattern| matches_origin(pattern, origin));
    let Some(origin) = message::header_text(&request.headers, ORIGIN).filter(is_allowed) else {
        return;
    };
    let is_wildcard = |list: &[String]| list.iter().any(|item| item == "*");
    // In a request with credentials, browsers do not treat `*` as a wildcard. So the actual names
    // are listed instead of `*`.
    let exposed = if cors.credentials && is_wildcard(&cors.expose) {
        response.keys().map(HeaderName::as_str).collect::<Vec<_>>().join(", ")
    } else {
        cors.expose.join(", ")
    };
    let granted = |list: &[String], request_header| {
        if is_wildcard(list) {
            message::joined_header_values(&request.headers, &request_header)
                .unwrap_or_default()
                .into()
        } else {
            list.join(", ")
        }
    };
    let mut set = |name: HeaderName, value: String| {
        if !value.is_empty() {
            response.insert(name, message::header_value_or_empty(value));
        }
    };
    let allows_any_origin = is_wildcard(&cors.origins) && !cors.credentials;
    let allowed_origin = if allows_any_origin { "*" } else { origin };
    set(ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin.into());
    set(ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    if cors.credentials {
        set(ACCESS_CONTROL_ALLOW_CREDENTIALS, "true".into());
    }
    if is_preflight(request) {
        set(ACCESS_CONTROL_ALLOW_METHODS, granted(&cors.methods, ACCESS_CONTROL_REQUEST_METHOD));
        set(ACCESS_CONTROL_ALLOW_HEADERS, granted(&cors.headers, ACCESS_CONTROL_REQUEST_HEADERS));
        set(ACCESS_CONTROL_MAX_AGE, cors.max_age_seconds.to_string());
    }
}

fn matches_origin(pattern: &str, origin: &str) -> bool {
    let default_port = if pattern.starts_with("https:") { ":443" } else { ":80" };
    let pattern = pattern.strip_suffix(default_port).unwrap_or(pattern);
    let Some((before, after)) = pattern.split_once('*') else {
        return pattern.eq_ignore_ascii_case(origin);
    };
    let labels = origin.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
    pattern == "*"
        || labels.is_some_and(|labels| !labels.is_empty() && !labels.contains([':', '/']))
}
