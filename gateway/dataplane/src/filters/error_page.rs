//! Error pages and the default backend of an Ingress, with the headers that ingress-nginx sends them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, ACCEPT_LANGUAGE, HOST, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE,
};
use http::{HeaderMap, Response, StatusCode};

use crate::message::body::Body;
use crate::message::{self, Refusal};
use crate::request::Request;
use crate::table::template::Name;
use crate::table::traffic::Edits;
use crate::table::{Route, Upstream};
use crate::upstream;

const TIMEOUT: Duration = Duration::from_secs(10);

type Outcome = Result<Response<Body>, Refusal>;

/// Returns the default backend while it has endpoints and `own` has none, and else `own`.
pub(crate) fn upstream<'a>(
    route: &'a Arc<Route>,
    own: &'a Upstream,
    request: &mut Request,
) -> &'a Upstream {
    let Some(default) = route.edits().find_map(|edits| edits.default_backend.as_ref()) else {
        return own;
    };
    let mut traffic = route.policies.iter().flat_map(|policy| &policy.traffic);
    let waits = traffic.any(|one| one.scale_to_zero.is_some() || one.wait_for_backend.is_some());
    if waits || !own.endpoints.get().is_empty() || default.endpoints.get().is_empty() {
        return own;
    }
    let headers = describe(route, request, StatusCode::SERVICE_UNAVAILABLE);
    request.head.headers.extend(headers);
    default
}

/// Finds the settings that replace an outcome.
pub(crate) fn wanted<'a>(route: &'a Route, outcome: &Outcome) -> Option<&'a Edits> {
    route.edits().find(|edits| match outcome {
        Ok(response) => {
            !edits.keeps_backend_errors && edits.error_statuses.contains(&response.status())
        }
        Err(refusal) => edits.error_statuses.contains(&refusal.status),
    })
}

/// Answers with the default backend's page and status, or else with the gateway's plain page.
pub(crate) async fn replace(
    edits: &Edits,
    route: &Arc<Route>,
    request: &Request,
    outcome: Outcome,
) -> Refusal {
    let mut error = outcome.map_or_else(std::convert::identity, |response| {
        let kept = response
            .headers()
            .iter()
            .filter(|(name, _)| [WWW_AUTHENTICATE, RETRY_AFTER].contains(name));
        let headers = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
        Refusal {
            headers,
            ..Refusal::new(response.status(), format!("the backend answered {}", response.status()))
        }
    });
    let Some(default) = &edits.default_backend else { return error };
    if super::client_certificate::refusal(route, request).is_some() {
        return error;
    }
    match fetch(default, route, request, error.status).await {
        Ok(page) => {
            error.headers.retain(|(name, _)| !name.as_str().starts_with("content-"));
            error
                .headers
                .extend(page.headers().iter().map(|(name, value)| (name.clone(), value.clone())));
            (error.status, error.body) = (page.status(), Some(page.into_body()));
        }
        Err(failure) => error.reason = format!("{}; error page: {}", error.reason, failure.reason),
    }
    error
}

/// The request may have been refused, so neither its path nor its credentials are sent.
async fn fetch(
    default: &Upstream,
    route: &Arc<Route>,
    request: &Request,
    status: StatusCode,
) -> Result<Response<Bytes>, Refusal> {
    let mut head = upstream::get(default, "/")?;
    head.headers = describe(route, request, status);
    head.headers.insert(HOST, request.authority.clone());
    head.headers.insert("x-forwarded-for", message::value(request.client.to_string()));
    for name in [ACCEPT, ACCEPT_ENCODING, ACCEPT_LANGUAGE, USER_AGENT] {
        head.headers.extend(request.head.headers.get(&name).map(|value| (name, value.clone())));
    }
    upstream::fetch(default, &request.dialler, &head, Bytes::new(), TIMEOUT).await
}

/// The headers that describe the request to the default backend, each with its variable.
static DESCRIPTION: LazyLock<[(&str, Name); 7]> = LazyLock::new(|| {
    [
        ("x-format", "http_accept"),
        ("x-original-uri", "request_uri"),
        ("x-namespace", "namespace"),
        ("x-ingress-name", "ingress_name"),
        ("x-service-name", "service_name"),
        ("x-service-port", "service_port"),
        ("x-request-id", "req_id"),
    ]
    .map(|(header, variable)| (header, Name::of_snippet(variable)))
});

fn describe(route: &Arc<Route>, request: &Request, status: StatusCode) -> HeaderMap {
    let variables = request.variables(route);
    let mut headers = HeaderMap::new();
    headers.insert("x-code", status.as_u16().into());
    for (name, variable) in DESCRIPTION.iter() {
        headers.insert(*name, message::value(variables.value(request, variable, None)));
    }
    headers
}
