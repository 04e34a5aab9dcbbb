//! Serves error pages from the default backend of an Ingress. The default backend gets the same
//! request headers as with ingress-nginx.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, ACCEPT_LANGUAGE, HOST, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE,
};
use http::{HeaderMap, Response, StatusCode};

use crate::message::body::Body;
use crate::message::{self, RequestRefusal};
use crate::request::Request;
use crate::table::policy::Edits;
use crate::table::template::TemplateVariable;
use crate::table::{Route, Upstream};
use crate::upstream;

const ERROR_PAGE_TIMEOUT: Duration = Duration::from_secs(10);

type ResponseOrRefusal = Result<Response<Body>, RequestRefusal>;

/// Chooses the backend for a request. Normally this is the route's own backend, `route_upstream`.
/// The default backend of the Ingress is used instead if all of these conditions are true:
/// - The route's own backend has no endpoints.
/// - The default backend has endpoints.
/// - No policy makes the request wait for an endpoint.
pub(crate) fn upstream_or_default_backend<'a>(
    route: &'a Arc<Route>,
    route_upstream: &'a Upstream,
    request: &mut Request,
) -> &'a Upstream {
    let Some(default) =
        route.edits_from_policies().find_map(|edits| edits.default_backend.as_ref())
    else {
        return route_upstream;
    };
    let waits_for_endpoint = route
        .policies
        .iter()
        .any(|policy| policy.scale_to_zero.is_some() || policy.wait_for_backend.is_some());
    if waits_for_endpoint
        || !route_upstream.endpoints.get().is_empty()
        || default.endpoints.get().is_empty()
    {
        return route_upstream;
    }
    let headers = headers_for_default_backend(route, request, StatusCode::SERVICE_UNAVAILABLE);
    request.head.headers.extend(headers);
    default
}

/// Checks whether the route has a custom error page for the status of `outcome`. `outcome` is
/// either the backend's response or an error that the gateway has generated. If there is such a
/// page, returns the settings that configure it.
pub(crate) fn find_error_page_settings<'a>(
    route: &'a Route,
    outcome: &ResponseOrRefusal,
) -> Option<&'a Edits> {
    route.edits_from_policies().find(|edits| match outcome {
        Ok(response) => {
            !edits.keeps_backend_errors && edits.error_statuses.contains(&response.status())
        }
        Err(refusal) => edits.error_statuses.contains(&refusal.status),
    })
}

/// Replaces an error response by the page and the status that the default backend returns. If that
/// page is not available, the gateway's plain error page is used.
pub(crate) async fn replace_with_error_page(
    edits: &Edits,
    route: &Arc<Route>,
    request: &Request,
    outcome: ResponseOrRefusal,
) -> RequestRefusal {
    let mut error = match outcome {
        Err(refusal) => refusal,
        Ok(response) => {
            let kept_headers = response
                .headers()
                .iter()
                .filter(|(name, _)| [WWW_AUTHENTICATE, RETRY_AFTER].contains(name));
            let headers = kept_headers.map(|(name, value)| (name.clone(), value.clone())).collect();
            let reason = format!("the backend answered {}", response.status());
            RequestRefusal { headers, ..RequestRefusal::new(response.status(), reason) }
        }
    };
    let Some(default) = &edits.default_backend else { return error };
    if super::client_certificate::certificate_refusal(route, request).is_some() {
        return error;
    }
    match fetch_error_page(default, route, request, error.status).await {
        Ok(page) => {
            error.headers.retain(|(name, _)| !name.as_str().starts_with("content-"));
            error
                .headers
                .extend(page.headers().iter().map(|(name, value)| (name.clone(), value.clone())));
            error.status = page.status();
            error.body = Some(page.into_body());
        }
        Err(failure) => {
            error.reason =
                format!("{}; cannot fetch the error page: {}", error.reason, failure.reason)
        }
    }
    error
}

/// Requests the error page from the default backend. The client's request may have been rejected,
/// so the page is always requested as `/`, and without the client's credentials.
async fn fetch_error_page(
    default: &Upstream,
    route: &Arc<Route>,
    request: &Request,
    status: StatusCode,
) -> Result<Response<Bytes>, RequestRefusal> {
    let mut head = upstream::build_get_request(default, "/")?;
    head.headers = headers_for_default_backend(route, request, status);
    head.headers.insert(HOST, request.authority.clone());
    head.headers
        .insert("x-forwarded-for", message::header_value_or_empty(request.client.to_string()));
    for name in [ACCEPT, ACCEPT_ENCODING, ACCEPT_LANGUAGE, USER_AGENT] {
        head.headers.extend(request.head.headers.get(&name).map(|value| (name, value.clone())));
    }
    upstream::fetch_whole_response(
        default,
        &request.dialler,
        &head,
        Bytes::new(),
        ERROR_PAGE_TIMEOUT,
    )
    .await
}

/// The headers that describe the request to the default backend. Each header is paired with the
/// nginx variable that provides its value.
static DESCRIBING_HEADERS: LazyLock<[(&str, TemplateVariable); 7]> = LazyLock::new(|| {
    [
        ("x-format", "http_accept"),
        ("x-original-uri", "request_uri"),
        ("x-namespace", "namespace"),
        ("x-ingress-name", "ingress_name"),
        ("x-service-name", "service_name"),
        ("x-service-port", "service_port"),
        ("x-request-id", "req_id"),
    ]
    .map(|(header, variable)| (header, TemplateVariable::from_nginx_variable_name(variable)))
});

fn headers_for_default_backend(
    route: &Arc<Route>,
    request: &Request,
    status: StatusCode,
) -> HeaderMap {
    let variables = request.snippet_variables_or_new(route);
    let mut headers = HeaderMap::new();
    headers.insert("x-code", status.as_u16().into());
    for (name, variable) in DESCRIBING_HEADERS.iter() {
        headers.insert(
            *name,
            message::header_value_or_empty(variables.variable_value(request, variable, None)),
        );
    }
    headers
}
