//! External authentication: a subrequest to another HTTP service decides whether a request may
//! pass. If the subrequest fails, the request is rejected.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::*;
use http::request::Parts;
use http::{Response, StatusCode};

use super::GrantedResources;
use crate::message::{self, RequestRefusal, headers, truncated_sha256};
use crate::request::{Request, ResultCache, percent_encode_all};
use crate::table::policy::AuthCache;
use crate::table::{AuthTarget, Dialler, ExternalAuth, Variable};
use crate::upstream;

const SUBREQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The header that counts how many nested subrequests have led to a request. It detects loops,
/// which are possible because the authentication service may be behind this gateway. If a client
/// sends this header, it can only get its own request rejected.
const DEPTH_HEADER: HeaderName = HeaderName::from_static("x-skiff-auth-depth");
const MAX_DEPTH: u16 = 3;

pub(super) type AuthResponseCache = ResultCache<Arc<Response<Bytes>>>;

/// Authenticates a request with the external authentication service. The service is not called if
/// its response is already known, from the cache or from an earlier check of the same request.
///
/// `policy_digest` is a hash of the policy's settings, or 0 if there is no such hash. The response
/// from an earlier check is reused only if the hash has not changed.
pub(super) async fn authenticate(
    response_cache: &AuthResponseCache,
    policy_digest: u128,
    auth: &ExternalAuth,
    request: &mut Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    let server = (&auth.upstream.name, auth.upstream.tls.as_ref().map(|tls| tls.fingerprint));
    let subrequest_settings =
        (&auth.target, &auth.request_headers, &auth.options.method, &auth.options.headers);
    let settings_digest =
        truncated_sha256(format!("{policy_digest}{server:?}{subrequest_settings:?}").as_bytes());
    let head = build_subrequest(auth, request)?;
    let cache_and_key = auth
        .options
        .cache
        .as_ref()
        .and_then(|cache| Some((cache, cache.cache_key(&head, request)?)));
    let earlier_response = request.auth_results.previous_auth_result(settings_digest);
    let response = match earlier_response.or_else(|| response_cache.get(cache_and_key?.1)) {
        Some(known_response) => known_response,
        None => {
            let (response, size_bytes) =
                copy_response(&send_subrequest(auth, &request.dialler, &head).await?);
            if let Some((cache, key)) = cache_and_key
                && let Some(lifetime) = cache.cache_lifetime(&response)
            {
                response_cache.insert(key, response.clone(), lifetime, size_bytes);
            }
            response
        }
    };
    request.auth_results.remember_auth_result(settings_digest, response.clone());
    apply_auth_response(auth, &response, request, grant)
}

async fn send_subrequest(
    auth: &ExternalAuth,
    dialler: &Dialler,
    head: &Parts,
) -> Result<Response<Bytes>, RequestRefusal> {
    let response = upstream::fetch_whole_response(
        &auth.upstream,
        dialler,
        head,
        Bytes::new(),
        SUBREQUEST_TIMEOUT,
    )
    .await;
    response
        .map_err(|err| RequestRefusal::internal(format!("external authentication: {}", err.reason)))
}

fn next_auth_call_nesting_depth(request: &Request) -> Result<u16, RequestRefusal> {
    let depth = message::header_text(&request.head.headers, DEPTH_HEADER)
        .and_then(|text| text.parse().ok());
    let depth: u16 = depth.unwrap_or(0);
    if depth >= MAX_DEPTH {
        let reason = "the external authentication URL leads back to a route that itself needs external \
             authentication; serve the URL's path by a route without it";
        return Err(RequestRefusal::internal(reason));
    }
    Ok(depth + 1)
}

/// Acts on the authentication service's response: rejects the request, or copies headers from the
/// response into the request.
fn apply_auth_response(
    auth: &ExternalAuth,
    response: &Response<Bytes>,
    request: &mut Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    let cookies = response.headers().get_all(SET_COOKIE).iter();
    grant
        .cookies
        .extend(cookies.map(|cookie| (cookie.clone(), auth.options.drops_cookies_on_errors)));
    if !response.status().is_success() {
        return Err(refusal_from_auth_response(auth, request, response));
    }
    // In the Gateway API's ExternalAuth filter, an empty list of response headers means that all
    // headers are copied.
    let copies_all =
        auth.response_headers.is_empty() && matches!(auth.target, AuthTarget::Prefix(_));
    let all_names =
        response.headers().keys().filter(|name| copies_all && is_for_backend(name.as_str()));
    for name in auth.response_headers.iter().chain(all_names) {
        // The backend trusts these headers, so any values that the client sent are removed.
        headers::remove_header_and_underscore_variants(&mut request.head.headers, name);
        for value in response.headers().get_all(name) {
            request.head.headers.append(name, value.clone());
        }
    }
    super::snippet::set_auth_variables(request, response.headers());
    request.user.get_or_insert_default();
    Ok(())
}

/// Returns whether a header of the authentication service's response may be copied to the backend
/// request. Headers that describe the response itself, such as `Date`, are not copied.
fn is_for_backend(name: &str) -> bool {
    !(matches!(name, "host" | "date" | "server" | "set-cookie" | "trailer")
        || name.starts_with("content-")
        || headers::is_hop_by_hop(name))
}

fn build_subrequest(auth: &ExternalAuth, request: &Request) -> Result<Parts, RequestRefusal> {
    let mut head = match &auth.target {
        AuthTarget::Fixed(target) => upstream::build_get_request(
            &auth.upstream,
            &request.render_url_with(target, Request::normalized_variable_value),
        )?,
        AuthTarget::Prefix(prefix) => {
            let mut head = upstream::build_get_request(
                &auth.upstream,
                &format!("{}{}", prefix.trim_end_matches('/'), request.original_target()),
            )?;
            head.method = request.head.method.clone();
            head.headers.insert(HOST, request.authority.clone());
            head
        }
    };
    for (name, value) in &*super::vouched::trusted_headers(request) {
        let is_wanted = name == AUTHORIZATION
            || auth.request_headers.as_ref().is_none_or(|names| names.contains(name));
        if is_wanted
            && name != HOST
            && name != CONTENT_TYPE
            && !headers::is_hop_by_hop(name.as_str())
        {
            head.headers.append(name, value.clone());
        }
    }
    // Authentication services choose their rules by `X-Forwarded-Host`. A trusted proxy may have
    // passed on a value from its client, so overwrite the header with the request's real host.
    if let Some(host) = head.headers.get_mut("x-forwarded-host") {
        *host = request.authority.clone();
    }
    // Authentication services read the original URL and method from different headers. Set all of
    // these headers, so that the client cannot forge any of them.
    for (names, value) in [
        (&["x-original-url"][..], request.original_url()),
        (&["x-original-method", "x-forwarded-method"], request.head.method.to_string()),
        (
            &["x-original-uri", "x-forwarded-uri", "x-auth-request-redirect"],
            request.original_target().to_string(),
        ),
    ] {
        for name in names.iter().copied().map(HeaderName::from_static) {
            headers::remove_header_and_underscore_variants(&mut head.headers, &name);
            head.headers.insert(name, message::header_value_or_empty(value.clone()));
        }
    }
    let mut variables = request.snippet_variables().map(Cow::Borrowed);
    for (name, text) in &auth.options.headers {
        headers::remove_header_and_underscore_variants(&mut head.headers, name);
        let value = message::header_value_or_empty(match &mut variables {
            Some(variables) if !text.0.is_literal() => {
                variables.to_mut().render(request, text, None)
            }
            _ => text.0.tail.clone(),
        });
        if !value.is_empty() && headers::is_editable(name.as_str()) {
            head.headers.insert(name, value);
        }
    }
    head.method = auth.options.method.clone().unwrap_or(head.method);
    head.headers.insert(DEPTH_HEADER, next_auth_call_nesting_depth(request)?.into());
    Ok(head)
}

/// Builds the response for the client after the authentication service did not accept its request.
fn refusal_from_auth_response(
    auth: &ExternalAuth,
    request: &Request,
    response: &Response<Bytes>,
) -> RequestRefusal {
    let status = response.status();
    let reason = format!("external authentication answered {}", response.status());
    if status == StatusCode::UNAUTHORIZED
        && let Some(signin) = &auth.signin
    {
        let mut url = request.render_url(signin);
        let name = auth.options.redirect_parameter.as_deref().unwrap_or("rd");
        if !url.contains(&format!("?{name}=")) && !url.contains(&format!("&{name}=")) {
            let separator = if url.contains('?') { '&' } else { '?' };
            let return_url = if auth.options.escapes_only_target {
                let host = request.variable_value(&Variable::Header(HOST));
                let target = request.variable_value(&Variable::EscapedTarget);
                format!("{}://{host}{target}", request.scheme())
            } else {
                percent_encode_all(&request.original_url())
            };
            url = format!("{url}{separator}{name}={return_url}");
        }
        return RequestRefusal::redirect(StatusCode::FOUND, url);
    }
    if !matches!(status.as_u16(), 302 | 303 | 307 | 401 | 403 | 429) {
        return RequestRefusal::internal(reason);
    }
    let passed_names = [WWW_AUTHENTICATE, LOCATION, RETRY_AFTER, CONTENT_TYPE, CONTENT_ENCODING];
    let headers = response.headers().iter().filter(|(name, _)| passed_names.contains(name));
    let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    RequestRefusal { loss: None, status, reason, headers, body: Some(response.body().clone()) }
}

impl AuthCache {
    /// Returns the cache key for a subrequest, or `None` if the response must not be cached.
    /// Besides the configured variables, the key always includes the host, the service's URL and
    /// the `Authorization` header.
    fn cache_key(&self, subrequest: &Parts, request: &Request) -> Option<u128> {
        let headers = &request.head.headers;
        // The cache key for an authentication response is built from nginx variables, which contain
        // header values as text. Two different values that are not valid UTF-8 could become the
        // same text. So do not use the cache for such a request.
        if headers.values().any(|value| str::from_utf8(value.as_bytes()).is_err()) {
            return None;
        }
        let variables = request.snippet_variables()?;
        let values = Vec::from_iter(
            self.key_variables.iter().map(|name| variables.variable_value(request, name, None)),
        );
        // Add every header with an underscore in its name to the cache key. Many authentication
        // services treat the header `api_key` like `api-key`, but the nginx variable
        // `$http_api_key` contains only `api-key`. Clients with different `api_key` headers would
        // otherwise share a cached response.
        let is_part_of_key =
            |name: &HeaderName| name == AUTHORIZATION || name.as_str().contains('_');
        let credentials = headers.iter().filter(|(name, _)| is_part_of_key(name));
        let credentials = Vec::from_iter(credentials.map(|(name, value)| (name, value.as_bytes())));
        let key_parts = (self.id, &request.host, &subrequest.uri, credentials, values);
        Some(truncated_sha256(format!("{key_parts:?}").as_bytes()))
    }

    /// Returns how long a response may be cached, or `None` if it must not be cached. As in nginx,
    /// the response's cache headers take precedence over the configured lifetimes.
    fn cache_lifetime(&self, response: &Response<Bytes>) -> Option<Duration> {
        let headers = response.headers();
        let cache_control = message::joined_header_values(headers, &CACHE_CONTROL)
            .unwrap_or_default()
            .to_lowercase();
        if ["no-cache", "no-store", "private"].iter().any(|rule| cache_control.contains(rule))
            || [SET_COOKIE, VARY, EXPIRES].iter().any(|name| headers.contains_key(name))
        {
            return None;
        }
        let mut listed = self.lifetimes.iter();
        let (_, default) =
            listed.find(|(only, _)| only.is_none_or(|only| only == response.status()))?;
        let directive_value =
            |name: &str| cache_control.split(',').find_map(|rule| rule.trim().strip_prefix(name));
        match directive_value("s-maxage=").or_else(|| directive_value("max-age=")) {
            Some(seconds) => seconds.parse().ok().map(Duration::from_secs),
            None => Some(*default),
        }
    }
}

/// Copies a response, so that it no longer keeps the connection's read buffer alive. Returns the
/// copy and its estimated size in bytes.
fn copy_response(response: &Response<Bytes>) -> (Arc<Response<Bytes>>, usize) {
    // Drop the body if the authentication service has accepted the request. The client sees that
    // body only if the request is rejected.
    let body = if response.status().is_success() { &[][..] } else { response.body() };
    let mut copy = Response::new(Bytes::copy_from_slice(body));
    let mut size_bytes = body.len();
    *copy.status_mut() = response.status();
    for (name, value) in response.headers() {
        size_bytes += 128 + name.as_str().len() + value.len();
        let value = HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone());
        copy.headers_mut().append(name, value);
    }
    (Arc::new(copy), size_bytes)
}
