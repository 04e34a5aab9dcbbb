//! Explains how a request would be routed, without sending the request.
//!
//! An explanation uses the same routing table and functions as real requests. Policies are listed
//! but not run, so an explanation does not count against a rate limit, and does not test a
//! password.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::filters::{Policies, edit};
use crate::message::{self, RequestRefusal};
use crate::request::Request;
use crate::table::*;
use crate::upstream::balance;

/// The HTTP request whose routing should be explained.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Question {
    /// The HTTP method, such as `GET`.
    pub method: String,
    /// An `http` or `https` URL.
    pub url: String,
    /// The request's headers, as pairs of name and value.
    pub headers: Vec<(String, String)>,
}

/// Describes what one listener of the gateway would do with a request that the user asks about. The
/// request is only simulated with the current routing table, and is not sent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Explanation {
    /// The steps of the request. Each is a pair of a stage, such as `Route` or `Endpoint`, and a
    /// description.
    pub steps: Vec<(String, String)>,
    /// A description of what finally happens to the request, such as the status of its rejection.
    pub outcome: String,
}

/// Explains how the request would be routed, with one explanation for each Gateway that has a
/// matching route. If no Gateway has such a route, there is an explanation for each Gateway that
/// has a listener for the URL's host and port.
pub fn explain(table: &Table, question: &Question) -> http::Result<Vec<Explanation>> {
    let builder = http::Request::builder().method(question.method.as_str()).uri(&question.url);
    let builder = question
        .headers
        .iter()
        .take(100)
        .fold(builder, |builder, (name, value)| builder.header(name, value.as_bytes()));
    let (mut head, ()) = builder.body(())?.into_parts();
    let tls = head.uri.scheme_str() == Some("https");
    let port_number = head.uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
    if head.headers.contains_key(http::header::HOST) {
        head.uri = message::request_target(&head.uri).parse()?;
    }
    let mut explanations = Vec::new();
    for port in table.ports().filter(|port| {
        port.number == port_number && matches!(port.protocol, Protocol::Tls(_)) == tls
    }) {
        let mut explanation = Explanation::default();
        let mut request =
            Request::new(head.clone(), Ipv4Addr::UNSPECIFIED.into(), tls, port_number);
        explanation.outcome =
            explanation.trace_request(port, &mut request).unwrap_or_else(|refusal| {
                let location =
                    refusal.headers.iter().filter_map(|(_, value)| value.to_str().ok()).next();
                format!("{}: {}", refusal.status, location.unwrap_or(&refusal.reason))
            });
        // Skip duplicate explanations. The listeners of a Gateway, or of the Ingresses, are in the
        // routing table twice: once under their own port, and once under the shared port of the
        // node.
        if !explanations.contains(&explanation) {
            explanations.push(explanation);
        }
    }
    // Keep only the explanations that found a listener and a route, which are their first two
    // steps. If there are none, keep those that found at least a listener. If there are none of
    // those either, keep all.
    let furthest = explanations.iter().map(|explanation| explanation.steps.len().min(2)).max();
    explanations.retain(|explanation| Some(explanation.steps.len()) >= furthest);
    if explanations.is_empty() {
        let protocol = if tls { "HTTPS" } else { "HTTP" };
        explanations.push(Explanation {
            steps: Vec::new(),
            outcome: format!("no listener serves {protocol} on port {port_number}"),
        });
    }
    Ok(explanations)
}

impl Explanation {
    fn trace_request(
        &mut self,
        port: &Port,
        request: &mut Request,
    ) -> Result<String, RequestRefusal> {
        request.normalize()?;
        let Some(listener) = port.listener(&request.host) else {
            return Ok(format!("no listener on port {} serves {}", port.number, request.host));
        };
        self.add_explanation_step("Listener", format!("{}, port {}", listener.name, port.number));
        if let Serves::Streams(routes) = &listener.serves {
            let found = most_specific_for_host(routes, &request.host, |(host, _)| host);
            let Some((_, route)) = found.filter(|(_, route)| !route.is_placeholder()) else {
                return Ok("no route matches; the connection is closed".into());
            };
            self.add_explanation_step("Route", route.source.to_string());
            self.explain_backends_and_endpoints(&route.backends, None, None, |_| None)?;
            return Ok("the connection is forwarded".into());
        }
        let Found { route, matched, .. } = request.find_route_and_run_nginx_snippets(listener)?;
        self.add_explanation_step("Route", format!("{}, rule {}", route.source, route.rule));
        self.add_explanation_step("Match", describe_match(matched));
        edit::answer_preflight_or_redirect(route, request)?;
        for policy in listener.policies.iter().chain(&route.policies) {
            self.add_explanation_step(
                "Policy",
                format!("{}: {}", policy.name, policy.list_enabled_policy_features()),
            );
            policy.check_valid()?;
        }
        let pinned = balance::backend_from_override_or_session(route, &request.head);
        for filter in &route.filters {
            self.add_explanation_step("Filter", describe_filter(filter));
            edit::apply_request_filter(filter, matched, request)?;
        }
        let policies = Policies::new(&listener.policies, &route.policies);
        if let Some((policy, fixed)) =
            policies.most_specific_setting(|policy| policy.fixed_response.as_ref())
        {
            return Ok(format!("{}: the fixed response of {}", fixed.status, policy.name));
        }
        crate::filters::snippet::edit_backend_request_headers(request);
        let session = balance::session_token(route, &request.head.headers);
        let ready =
            self.explain_backends_and_endpoints(&route.backends, pinned, session, |backend| {
                balance::fallback_backend(route, backend)
            });
        if ready.is_err() && policies.iter().any(|policy| policy.scale_to_zero.is_some()) {
            return Ok("the request waits while the Deployment scales up from zero".into());
        }
        let host =
            message::header_text(&request.head.headers, http::header::HOST).unwrap_or_default();
        ready.map(|()| {
            format!("forwarded as {} {} with host {host}", request.head.method, request.head.uri)
        })
    }

    /// Adds a line to the explanation for each backend and endpoint that could receive the request.
    /// Returns an error if none of them can respond.
    fn explain_backends_and_endpoints<'a>(
        &mut self,
        backends: &'a [Backend],
        pinned: Option<&Backend>,
        session: Option<u64>,
        fallback: impl Fn(&Backend) -> Option<&'a Backend>,
    ) -> Result<(), RequestRefusal> {
        let total: f64 = backends.iter().map(|backend| f64::from(backend.weight)).sum();
        let mut outcome = Err(RequestRefusal::internal("the route has no valid backend"));
        let is_candidate = |backend: &Backend| match pinned {
            Some(pinned) => std::ptr::eq(backend, pinned),
            None => backend.weight > 0,
        };
        for backend in backends.iter().filter(|backend| is_candidate(backend)) {
            let share = match pinned {
                Some(_) => "selected by header or cookie".to_owned(),
                None => format!(
                    "{}% of requests",
                    (f64::from(backend.weight) * 1000.0 / total).round() / 10.0
                ),
            };
            let (backend, share) = match fallback(backend) {
                Some(main) => {
                    let canary = describe_backend(backend);
                    (main, format!("{share}, in place of {canary}, which has no ready endpoint"))
                }
                None => (backend, share),
            };
            let name = describe_backend(backend);
            self.add_explanation_step("Backend", format!("{name}, {share}"));
            backend
                .filters
                .iter()
                .for_each(|filter| self.add_explanation_step("Filter", describe_filter(filter)));
            let Ok(upstream) = &backend.upstream else { continue };
            outcome = outcome
                .map_err(|_| RequestRefusal::unavailable(format!("{name} has no ready endpoint")));
            let endpoints = upstream.endpoints.get();
            let sticky =
                endpoints.iter().find(|endpoint| Some(endpoint.identity_hash()) == session);
            for Endpoint { address, pod } in sticky.map_or(&*endpoints, std::slice::from_ref) {
                self.add_explanation_step(
                    "Endpoint",
                    if pod.is_empty() {
                        address.to_string()
                    } else {
                        format!("{address}, pod {pod}")
                    },
                );
                outcome = Ok(());
            }
        }
        outcome
    }

    fn add_explanation_step(&mut self, stage: &str, description: String) {
        self.steps.push((stage.to_owned(), description));
    }
}

fn describe_backend(backend: &Backend) -> String {
    backend
        .upstream
        .as_ref()
        .map_or_else(|cause| format!("invalid ({cause})"), |upstream| upstream.name.clone())
}

fn describe_match(matched: &Match) -> String {
    let mut parts = vec![match &matched.path {
        PathMatch::Any => "any path".to_owned(),
        PathMatch::Exact(path) => format!("path {path}"),
        PathMatch::Prefix(prefix) => format!("path prefix {prefix}"),
        PathMatch::Regex(pattern) => format!("path expression {}", pattern.regex),
    }];
    parts.extend(matched.method.iter().map(|method| format!("method {method}")));
    parts.extend(matched.conditions.iter().map(|condition| match condition {
        Condition::Header(name, _) => format!("header {name}"),
        Condition::Query(name, _) => format!("query parameter {name}"),
        Condition::Cookie(name, _) => format!("cookie {name}"),
    }));
    parts.join(", ")
}

fn describe_filter(filter: &Filter) -> String {
    let names = |edits: &HeaderEdits| {
        let names = edits.set.iter().chain(&edits.add).map(|(name, _)| name).chain(&edits.remove);
        names.map(http::HeaderName::as_str).collect::<Vec<_>>().join(", ")
    };
    match filter {
        Filter::RequestHeaders(edits) => format!("edit request headers {}", names(edits)),
        Filter::ResponseHeaders(edits) => format!("edit response headers {}", names(edits)),
        Filter::Redirect(_) | Filter::RedirectTo(..) => "redirect".into(),
        Filter::RequireHttps => "require HTTPS".into(),
        Filter::RewriteHost(_) => "rewrite the host".into(),
        Filter::RewritePath(_) => "rewrite the path".into(),
        Filter::Mirror(upstream, fraction) => {
            format!("mirror {:.0}% to {}", fraction * 100.0, upstream.name)
        }
        Filter::Cors(cors) => format!("CORS for {}", cors.origins.join(", ")),
        Filter::ExternalAuth(auth) => format!("external authentication by {}", auth.upstream.name),
        Filter::Refuse(..) => "refuse".into(),
    }
}
