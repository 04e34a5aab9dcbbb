//! Authentication by another HTTP service. If it fails, the request is refused.

use std::time::Duration;

use bytes::Bytes;
use http::header::*;
use http::request::Parts;
use http::{Response, StatusCode};

use super::Grant;
use crate::message::{self, Refusal, headers};
use crate::request::{Request, escape};
use crate::table::{AuthTarget, ExternalAuth};
use crate::upstream;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Counts the subrequests that have led to a request, since the service may be behind this
/// gateway. A client that sends it only gets itself refused.
const DEPTH: HeaderName = HeaderName::from_static("x-skiff-auth-depth");
const MAX_DEPTH: u16 = 3;

pub(crate) async fn check(
    auth: &ExternalAuth,
    request: &mut Request,
    grant: &mut Grant,
) -> Result<(), Refusal> {
    let depth = message::text(&request.head.headers, DEPTH).and_then(|text| text.parse().ok());
    let depth: u16 = depth.unwrap_or(0);
    if depth >= MAX_DEPTH {
        let reason =
            "external authentication leads to itself; serve its path by a route without it";
        return Err(Refusal::internal(reason));
    }
    let mut subrequest = subrequest(auth, request)?;
    subrequest.headers.insert(DEPTH, (depth + 1).into());
    let response = upstream::fetch(&auth.upstream, &subrequest, Bytes::new(), TIMEOUT).await;
    let response = response
        .map_err(|err| Refusal::internal(format!("external authentication: {}", err.reason)))?;
    grant.cookies.extend(response.headers().get_all(SET_COOKIE).iter().cloned());
    if !response.status().is_success() {
        return Err(denial(auth, request, response));
    }
    for name in &auth.response_headers {
        // The backend trusts these headers, so the client's own never pass.
        headers::remove_all_spellings(&mut request.head.headers, name);
        for value in response.headers().get_all(name) {
            request.head.headers.append(name, value.clone());
        }
    }
    request.user.get_or_insert_default();
    Ok(())
}

fn subrequest(auth: &ExternalAuth, request: &Request) -> Result<Parts, Refusal> {
    let mut head = match &auth.target {
        AuthTarget::Fixed(target) => upstream::get(&auth.upstream, &request.render_url(target))?,
        AuthTarget::Prefix(prefix) => {
            let mut head = upstream::get(
                &auth.upstream,
                &format!("{}{}", prefix.trim_end_matches('/'), request.target),
            )?;
            head.method = request.head.method.clone();
            head.headers.insert(HOST, request.authority.clone());
            head
        }
    };
    for (name, value) in &request.head.headers {
        let wanted = name == AUTHORIZATION
            || auth.request_headers.as_ref().is_none_or(|names| names.contains(name));
        if wanted && name != HOST && name != CONTENT_TYPE && !headers::is_hop_by_hop(name.as_str())
        {
            head.headers.append(name, value.clone());
        }
    }
    // Services differ in the names that they read. Setting all leaves none to the client.
    for (names, value) in [
        (&["x-original-url"][..], request.url()),
        (&["x-original-method", "x-forwarded-method"], request.head.method.to_string()),
        (
            &["x-original-uri", "x-forwarded-uri", "x-auth-request-redirect"],
            request.target.to_string(),
        ),
    ] {
        for name in names.iter().copied().map(HeaderName::from_static) {
            headers::remove_all_spellings(&mut head.headers, &name);
            head.headers.insert(name, message::value(value.clone()));
        }
    }
    Ok(head)
}

fn denial(auth: &ExternalAuth, request: &Request, response: Response<Bytes>) -> Refusal {
    let (status, reason) =
        (response.status(), format!("external authentication answered {}", response.status()));
    if let (StatusCode::UNAUTHORIZED, Some(signin)) = (status, &auth.signin) {
        let mut url = request.render_url(signin);
        if !url.contains("?rd=") && !url.contains("&rd=") {
            url = format!(
                "{url}{}rd={}",
                if url.contains('?') { '&' } else { '?' },
                escape(&request.url())
            );
        }
        return Refusal::redirect(StatusCode::FOUND, url);
    }
    if !matches!(status.as_u16(), 302 | 303 | 307 | 401 | 403 | 429) {
        return Refusal::internal(reason);
    }
    let passed = [WWW_AUTHENTICATE, LOCATION, RETRY_AFTER, CONTENT_TYPE, CONTENT_ENCODING];
    let headers = response.headers().iter().filter(|(name, _)| passed.contains(name));
    let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    Refusal { status, reason, headers, body: Some(response.into_body()) }
}
