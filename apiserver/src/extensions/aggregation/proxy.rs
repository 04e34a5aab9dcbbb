//! Forwards requests to aggregated API servers.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use super::{AggregatedApi, Aggregation};
use crate::error::ApiError;
use crate::request::user::UserInfo;
use crate::stream::proxy::{forwarded_request, forwarded_response, remove_headers_with_prefix};
use crate::stream::{Streams, is_upgrade};

/// The time-out for receiving the headers of a response. It matters only for watches and streams,
/// because other requests have a shorter time-out.
const RESPONSE_HEADERS_TIMEOUT: Duration = Duration::from_secs(120);

const USER_HEADER: HeaderName = HeaderName::from_static("x-remote-user");
const UID_HEADER: HeaderName = HeaderName::from_static("x-remote-uid");
const GROUP_HEADER: HeaderName = HeaderName::from_static("x-remote-group");
const EXTRA_HEADER_PREFIX: &str = "x-remote-extra-";

/// The characters that are percent-encoded in the name of an `X-Remote-Extra-…` header.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'!')
    .remove(b'#')
    .remove(b'$')
    .remove(b'&')
    .remove(b'\'')
    .remove(b'*')
    .remove(b'+')
    .remove(b'-')
    .remove(b'.')
    .remove(b'^')
    .remove(b'_')
    .remove(b'`')
    .remove(b'|')
    .remove(b'~');

impl Aggregation {
    /// Forwards a request of `user` to an aggregated API server. The caller must have authorized
    /// the request.
    pub(crate) async fn forward_request(
        &self,
        remote: &AggregatedApi,
        user: &UserInfo,
        streams: &Streams,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, ApiError> {
        let unreachable =
            |why: String| ApiError::unavailable(format!("error trying to reach service: {why}"));
        let client =
            self.client_for_server(remote).map_err(|error| unreachable(error.to_string()))?;
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let upgrade = is_upgrade(request.headers())
            .then(|| request.headers().get(header::UPGRADE).cloned())
            .flatten();
        let upgraded = hyper::upgrade::on(&mut request);
        let mut forwarded = forwarded_request(request, &path)?;
        set_identity_headers(forwarded.headers_mut(), user)?;
        if let Some(protocol) = upgrade {
            let headers = forwarded.headers_mut();
            headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(header::UPGRADE, protocol);
        }
        let answered = timeout(RESPONSE_HEADERS_TIMEOUT, client.send(forwarded, &path)).await;
        let mut response = answered
            .map_err(|_| unreachable("no answer in time".to_owned()))?
            .map_err(|error| unreachable(error.to_string()))?;
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(streams.join_upgraded_connections(upgraded, &mut response));
        }
        if status.is_redirection() && response.headers().contains_key(header::LOCATION) {
            // Refuse redirects. Otherwise the aggregated server could make the client send its
            // credentials to any address.
            return Err(ApiError::bad_gateway(
                "the backend attempted to redirect this request, which is not permitted",
            ));
        }
        Ok(forwarded_response(response))
    }
}

/// Sets the `X-Remote-…` headers that tell an aggregated API server who the user is. If the client
/// has sent such headers itself, they are removed first.
pub(super) fn set_identity_headers(
    headers: &mut HeaderMap,
    user: &UserInfo,
) -> Result<(), ApiError> {
    remove_headers_with_prefix(headers, "x-remote-");
    let header_value = |text: &str| {
        HeaderValue::from_bytes(text.as_bytes()).map_err(|_| {
            ApiError::bad_request(
                "the user's name or group cannot be forwarded, because it is not a valid HTTP \
                 header value",
            )
        })
    };
    headers.insert(USER_HEADER, header_value(&user.name)?);
    if !user.uid.is_empty() {
        headers.insert(UID_HEADER, header_value(&user.uid)?);
    }
    for group in &user.groups {
        headers.append(GROUP_HEADER, header_value(group)?);
    }
    for (key, values) in &user.extra {
        let name = format!("{EXTRA_HEADER_PREFIX}{}", utf8_percent_encode(key, ESCAPED))
            .to_ascii_lowercase();
        let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| {
            ApiError::bad_request(
                "the user's attributes cannot be forwarded, because a key is not a valid HTTP \
                 header name",
            )
        })?;
        for extra_value in values {
            headers.append(name.clone(), header_value(extra_value)?);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authenticated_user_is_forwarded() {
        let mut headers = HeaderMap::new();
        for name in
            ["x-remote-user", "x-remote-group", "x-remote-extra-a", "x-remote-uid", "accept"]
        {
            headers.insert(name, HeaderValue::from_static("forged"));
        }
        let mut user = UserInfo::new("jane", ["dev", "system:authenticated"]);
        user.extra.insert("example.com/scope".to_owned(), vec!["a".to_owned(), "b".to_owned()]);
        set_identity_headers(&mut headers, &user).unwrap();
        let all = |name: &str| -> Vec<&str> {
            headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect()
        };
        assert_eq!(all("x-remote-user"), ["jane"]);
        assert_eq!(all("x-remote-group"), ["dev", "system:authenticated"]);
        assert_eq!(all("x-remote-extra-example.com%2fscope"), ["a", "b"]);
        assert_eq!((all("x-remote-uid").len(), all("x-remote-extra-a").len()), (0, 0));
        assert_eq!(all("accept"), ["forged"]);
        let user = UserInfo::new("a\nb", []);
        assert_eq!(set_identity_headers(&mut headers, &user).unwrap_err().code, 400);
    }
}
