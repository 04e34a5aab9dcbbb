//! The rules of RFC 9111 for a shared HTTP cache. They decide whether a response may be stored, how
//! long it is fresh, and how conditional requests are answered.

use std::time::{Duration, SystemTime};

use http::StatusCode;
use http::header::*;

use crate::message;

/// Returns how long a response is fresh, or `None` if the response must not be stored.
pub(super) fn freshness_lifetime(
    status: StatusCode,
    headers: &HeaderMap,
    authenticated: bool,
    default: Option<Duration>,
) -> Option<Duration> {
    let has_directive = |name| cache_control_directive(headers, name).is_some();
    let is_private =
        has_directive("no-store") || has_directive("private") || headers.contains_key(SET_COOKIE);
    if is_private
        || (authenticated && !has_directive("public") && !has_directive("s-maxage"))
        || message::comma_separated_items(headers, VARY).any(|name| name == "*")
        || !matches!(status.as_u16(), 200 | 203 | 204 | 300 | 301 | 308 | 404 | 410)
    {
        return None;
    }
    let expires = headers.contains_key(EXPIRES).then(|| {
        let sent = date_header(headers, DATE).unwrap_or_else(SystemTime::now);
        date_header(headers, EXPIRES)
            .and_then(|end| end.duration_since(sent).ok())
            .unwrap_or_default()
    });
    let lifetime = cache_control_directive(headers, "s-maxage")
        .or(cache_control_directive(headers, "max-age"))
        .or(expires)
        .or(default);
    let can_validate = headers.contains_key(ETAG) || headers.contains_key(LAST_MODIFIED);
    match lifetime {
        Some(lifetime) if !lifetime.is_zero() && !has_directive("no-cache") => Some(lifetime),
        // This response may not be reused without asking the backend first. Cache it only if it has
        // an `ETag` or `Last-Modified` header. The backend needs such a header to confirm that the
        // response is still valid.
        _ => can_validate.then_some(Duration::ZERO),
    }
}

/// Returns whether the request's cookies allow a response to be stored, or to be served from the
/// cache.
///
/// A response to a request with a cookie may contain one user's data without being marked as
/// private. Its `ETag` may even be the same for all users. So such a response is cached only if it
/// states a lifetime explicitly.
pub(super) fn cookies_allow_caching(request: &HeaderMap, response: &HeaderMap) -> bool {
    !request.contains_key(COOKIE)
        || freshness_lifetime(StatusCode::OK, response, false, None)
            .is_some_and(|stated| !stated.is_zero())
}

/// Returns whether a stored response may be sent for this request without asking the backend to
/// validate it.
pub(super) fn is_fresh(request: &HeaderMap, age: Duration, lifetime: Duration) -> bool {
    cache_control_directive(request, "no-cache").is_none()
        && !message::comma_separated_items(request, PRAGMA).any(|item| item == "no-cache")
        && cache_control_directive(request, "max-age").is_none_or(|limit| age < limit)
        && age.saturating_add(cache_control_directive(request, "min-fresh").unwrap_or_default())
            < lifetime
}

/// Returns whether the request's conditional headers show that the client already has the stored
/// response.
pub(super) fn is_unmodified(request: &HeaderMap, stored: &HeaderMap) -> bool {
    if request.contains_key(IF_NONE_MATCH) {
        let stored_tag = message::header_text(stored, ETAG).map(|tag| tag.trim_start_matches("W/"));
        return message::comma_separated_items(request, IF_NONE_MATCH)
            .any(|tag| tag == "*" || Some(tag.trim_start_matches("W/")) == stored_tag);
    }
    date_header(stored, LAST_MODIFIED)
        .zip(date_header(request, IF_MODIFIED_SINCE))
        .is_some_and(|(modified, since)| modified <= since)
}

/// Returns the argument of a `Cache-Control` directive as a duration, or `None` if the directive is
/// absent. A missing or invalid argument counts as zero seconds.
pub(super) fn cache_control_directive(headers: &HeaderMap, name: &str) -> Option<Duration> {
    let mut directives = message::comma_separated_items(headers, CACHE_CONTROL)
        .map(|item| item.split_once('=').unwrap_or((item, "")));
    directives
        .find(|(given, _)| given.eq_ignore_ascii_case(name))
        .map(|(_, argument)| parse_seconds(argument))
}

pub(super) fn parse_seconds(text: &str) -> Duration {
    Duration::from_secs(text.trim_matches('"').parse().unwrap_or(0).min(1 << 31))
}

fn date_header(headers: &HeaderMap, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(message::header_text(headers, name)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_follow_the_response() {
        for (lines, authenticated, expected) in [
            ("", false, Some(7)),
            ("cache-control: max-age=5, S-MaxAge=9", false, Some(9)),
            ("cache-control: max-age=5", true, None),
            ("cache-control: public, max-age=5", true, Some(5)),
            ("cache-control: private, max-age=5", false, None),
            ("cache-control: no-cache\netag: \"1\"", false, Some(0)),
            (
                "date: Thu, 01 Jan 2026 00:00:00 GMT\nexpires: Thu, 01 Jan 2026 00:01:00 GMT",
                false,
                Some(60),
            ),
            ("expires: 0", false, None),
            ("set-cookie: a=b", false, None),
            ("vary: *", false, None),
        ] {
            let pairs = lines.lines().filter_map(|line| line.split_once(": "));
            let headers = pairs
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            let actual = freshness_lifetime(
                StatusCode::OK,
                &headers,
                authenticated,
                Some(Duration::from_secs(7)),
            );
            assert_eq!(actual, expected.map(Duration::from_secs), "{lines}");
        }
    }
}
