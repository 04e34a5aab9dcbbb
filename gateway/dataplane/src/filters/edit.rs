//! Applies the route filters that need no I/O: header edits, rewrites and redirects.

use http::header::{HOST, STRICT_TRANSPORT_SECURITY};
use http::{HeaderMap, StatusCode};

use super::{client_certificate, cors, snippet};
use crate::message::RequestRefusal;
use crate::message::headers::is_editable;
use crate::request::Request;
use crate::table::{Filter, HeaderEdits, Match, PathRewrite, Redirect, Route};

/// Finds out whether the gateway answers the request itself, before it checks the client's
/// credentials. It does so for CORS preflights and redirects to HTTPS, for example.
///
/// `Ok` means that the request continues. `Err` contains the response to send, which is not
/// necessarily a failure.
pub(crate) fn answer_preflight_or_redirect(
    route: &Route,
    request: &Request,
) -> Result<(), RequestRefusal> {
    check_for_response_before_authentication(route, request).map_err(|response| {
        client_certificate::reject_unless_client_certificate_accepted(route, request, response)
    })
}

fn check_for_response_before_authentication(
    route: &Route,
    request: &Request,
) -> Result<(), RequestRefusal> {
    request.stop_if_nginx_snippet_responded()?;
    for filter in &route.filters {
        match filter {
            // ACME challenges are not redirected to HTTPS, because they are validated over plain
            // HTTP before the certificate exists.
            Filter::RequireHttps
                if !request.tls
                    && !request.target.path().starts_with("/.well-known/acme-challenge/") =>
            {
                let location = format!("https://{}{}", request.public_host(), request.sent_target);
                let status = route.edits_from_policies().find_map(|edits| edits.https_status);
                return Err(RequestRefusal::redirect(
                    status.unwrap_or(StatusCode::PERMANENT_REDIRECT),
                    location,
                ));
            }
            Filter::Cors(_) if cors::is_preflight(&request.head) => {
                return Err(RequestRefusal::new(StatusCode::NO_CONTENT, "CORS preflight"));
            }
            _ => {}
        }
    }
    Ok(())
}

pub(crate) fn apply_request_filter(
    filter: &Filter,
    matched: &Match,
    request: &mut Request,
) -> Result<(), RequestRefusal> {
    match filter {
        Filter::RequestHeaders(edits) => edit_headers(edits, &mut request.head.headers),
        Filter::RewriteHost(host) => _ = request.head.headers.insert(HOST, host.clone()),
        Filter::RewritePath(_) if request.snippets.as_ref().is_some_and(|run| run.is_final) => {}
        Filter::RewritePath(rewrite) => {
            request.set_path(rewritten_path(rewrite, matched, request))?
        }
        Filter::Redirect(redirect) => {
            return Err(RequestRefusal::redirect(
                redirect.status,
                redirect_location(redirect, matched, request),
            ));
        }
        Filter::RedirectTo(status, url) => {
            return Err(RequestRefusal::redirect(*status, request.render_url(url)));
        }
        Filter::Refuse(status, reason) => return Err(RequestRefusal::new(*status, reason)),
        Filter::ResponseHeaders(_)
        | Filter::RequireHttps
        | Filter::Cors(_)
        | Filter::Mirror(..)
        | Filter::ExternalAuth(_) => {}
    }
    Ok(())
}

/// Applies the route's header edits to a response. This also applies to responses that the gateway
/// generates itself.
pub(crate) fn finish_response_headers(
    route: &Route,
    request: &mut Request,
    status: StatusCode,
    headers: &mut HeaderMap,
) {
    // Add HSTS only if the gateway itself terminated TLS. If a proxy in front of the gateway
    // terminates TLS, that proxy decides about HSTS.
    if request.peer.tls
        && let Some(hsts) = route.edits_from_policies().find_map(|edits| edits.hsts.as_ref())
    {
        headers.insert(STRICT_TRANSPORT_SECURITY, hsts.clone());
    }
    apply_response_filters(&route.filters, request, headers);
    snippet::edit_response_headers(request, status, headers);
}

pub(crate) fn apply_response_filters(
    filters: &[Filter],
    request: &Request,
    headers: &mut HeaderMap,
) {
    for filter in filters {
        match filter {
            Filter::ResponseHeaders(edits) => edit_headers(edits, headers),
            Filter::Cors(cors) => cors::add_headers(cors, &request.head, headers),
            _ => {}
        }
    }
}

fn edit_headers(edits: &HeaderEdits, headers: &mut HeaderMap) {
    let editable = |(name, _): &&(http::HeaderName, _)| is_editable(name.as_str());
    for (name, value) in edits.set.iter().filter(editable) {
        let _ = headers.try_insert(name, value.clone());
    }
    for (name, value) in edits.add.iter().filter(editable) {
        let _ = headers.try_append(name, value.clone());
    }
    for name in &edits.remove {
        headers.remove(name);
    }
}

fn rewritten_path(rewrite: &PathRewrite, matched: &Match, request: &Request) -> String {
    let path = match rewrite {
        PathRewrite::Full(path) => path.clone(),
        PathRewrite::Template(template) => request.render_url(template),
        PathRewrite::Prefix(replacement) => [
            replacement.trim_end_matches('/'),
            matched.path.path_after_prefix(request.target.path()),
        ]
        .concat(),
    };
    if path.starts_with('/') { path } else { format!("/{path}") }
}

fn redirect_location(redirect: &Redirect, matched: &Match, request: &Request) -> String {
    let scheme = redirect.scheme.as_deref().unwrap_or(request.scheme());
    let host = redirect.hostname.as_deref().unwrap_or(request.public_host());
    // The listener's port is kept only if the redirect does not specify a scheme.
    let listener_port = redirect.scheme.is_none().then_some(request.port);
    let port = match (scheme, redirect.port.or(listener_port)) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };
    let path = redirect.path.as_ref().map_or_else(
        || request.target.path().into(),
        |path| rewritten_path(path, matched, request),
    );
    let query = request.target.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("{scheme}://{host}{port}{path}{query}")
}
