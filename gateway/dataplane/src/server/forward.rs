//! Passes a routed request through its policies and filters to a backend, and returns the response.
//!
//! The futures of rarely used steps are boxed, so that they do not enlarge the future of every
//! request.

use std::sync::Arc;

use http::Response;
use http_body::Body as _;

use super::StateSharedByWorkers;
use super::exchange::RequestResponseState;
use crate::filters::compress::Compressor;
use crate::filters::{self, Policies, cache, edit, error_page, grpc_web, mirror, snippet};
use crate::message::body::{Body, BodyLimits, UploadProgress};
use crate::message::{self, RequestRefusal};
use crate::request::Request;
use crate::table::{Policy, Route, Upstream};
use crate::telemetry::consumers::ClientMetricNamePolicy;
use crate::upstream::{UpstreamCall, balance};

/// The result of routing a request: the only part of the routing table that the request still
/// needs.
#[derive(Clone)]
pub(super) struct MatchedRoute {
    pub(super) route: Arc<Route>,
    /// The index of the entry in `route.matches` that matched the request.
    pub(super) position: usize,
    pub(super) gateway_policies: Vec<Arc<Policy>>,
}

/// Sends a request to its chosen backend. On the way, it applies the features that the policies
/// configure: templates, the response cache, gRPC conversion, scale to zero and the circuit
/// breaker.
struct BackendForwarder<'a> {
    shared: &'a StateSharedByWorkers,
    route: &'a Route,
    policies: Policies<'a>,
    upstream: &'a Upstream,
    upload: Option<Arc<UploadProgress>>,
}

/// The form in which a request is sent to its backend.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    Original,
    /// The request was a gRPC-Web call or a REST request.
    ConvertedToGrpc,
}

pub(super) async fn forward_request(
    shared: &StateSharedByWorkers,
    exchange: &mut RequestResponseState,
    routed: &MatchedRoute,
    body: Body,
) -> Result<Response<Body>, RequestRefusal> {
    let route = &*routed.route;
    let request = &mut exchange.request;
    let policies = Policies::new(&routed.gateway_policies, &route.policies);
    exchange.compressor = Compressor::for_request(policies, &request.head);
    exchange.naming = ClientMetricNamePolicy::from_policies(policies);
    filters::delivery::choose_dialler(policies, request);
    let backend = balance::select_backend(route, &request.head);
    let backend_filters = backend.map_or(&[][..], |backend| &backend.filters);
    edit::answer_preflight_or_redirect(route, request)?;
    let steps = ([&route.filters[..], backend_filters], &route.matches[routed.position]);
    let body_bytes = body.size_hint().lower();
    let grant = &mut exchange.grant;
    filters::apply_policies_and_filters(
        &shared.filters,
        policies,
        steps,
        body_bytes,
        request,
        grant,
    )
    .await?;
    exchange.mark_admitted(backend.filter(|_| route.backends.len() > 1));
    let request = &mut exchange.request;
    let (body, upload) = limit_request_body(shared, policies, request, body);
    snippet::edit_backend_request_headers(request);
    let policies = backend
        .iter()
        .flat_map(|backend| &backend.upstream)
        .fold(policies, Policies::with_upstream_policies);
    if let Some((policy, fault)) = policies.most_specific_setting(|policy| policy.fault.as_ref()) {
        Box::pin(filters::fault::inject_fault(policy, fault)).await?;
    }
    // Mirror the request only now, so that mirrors get the same request as the backend, and never
    // get a rejected request.
    let body = mirror::mirror_request(&routed.route, backend_filters, request, body);
    if let Some((_, fixed)) =
        policies.most_specific_setting(|policy| policy.fixed_response.as_deref())
    {
        return Box::pin(fixed.build_response(policies, request, body)).await;
    }
    let backend = backend.ok_or_else(|| RequestRefusal::internal("the route has no backend"))?;
    let route_upstream = backend.upstream.as_ref().map_err(RequestRefusal::internal)?;
    let upstream = error_page::upstream_or_default_backend(&routed.route, route_upstream, request);
    let forwarder = BackendForwarder { shared, route, policies, upstream, upload };
    let mut response = if policies.iter().any(|policy| needs_more_than_forwarding(policy)) {
        Box::pin(forwarder.send_request_with_transformations(exchange, body)).await?
    } else {
        forwarder.prepare_call(&exchange.request).send(body, &mut exchange.endpoint).await?
    };
    snippet::edit_backend_response_headers(&mut exchange.request, response.headers_mut());
    if let Some(affinity) = &route.affinity
        && let Some(endpoint) = &exchange.endpoint
        && balance::session_token(route, &exchange.request.head.headers) != Some(endpoint.token())
    {
        balance::start_session(affinity, endpoint, exchange.request.tls, response.headers_mut());
    }
    edit::apply_response_filters(backend_filters, &exchange.request, response.headers_mut());
    Ok(response)
}

/// Returns whether a policy needs more than just forwarding the request to the backend. This is
/// true for a policy with templates, a cache, gRPC conversion, scale to zero or a circuit breaker.
fn needs_more_than_forwarding(policy: &Policy) -> bool {
    policy.request.is_some()
        || policy.response.is_some()
        || policy.cache.is_some()
        || policy.grpc_web
        || policy.transcoder.is_some()
        || policy.scale_to_zero.is_some()
        || policy.circuit_breaker.is_some()
}

impl BackendForwarder<'_> {
    /// Rewrites the request with the templates of its policies, sends it, and rewrites the
    /// response.
    ///
    /// The response is rewritten only after it was stored in the cache or read from there. So data
    /// that a template adds for one user never gets into the cache.
    async fn send_request_with_transformations(
        &self,
        exchange: &mut RequestResponseState,
        body: Body,
    ) -> Result<Response<Body>, RequestRefusal> {
        let body = self.policies.transform_request(&mut exchange.request, body).await?;
        let response = self.send_through_cache(exchange, body).await?;
        self.policies.transform_response(&exchange.request, response).await
    }

    async fn send_through_cache(
        &self,
        exchange: &mut RequestResponseState,
        body: Body,
    ) -> Result<Response<Body>, RequestRefusal> {
        // Requests of mesh pods do not use the cache. Otherwise one pod could get a cached response
        // that the server's access rules allow only for another pod.
        let cache = self.policies.most_specific_setting(|policy| policy.cache.as_ref());
        let Some((_, settings)) = cache.filter(|_| !self.policies.serve_mesh_pods()) else {
            return self.send_with_grpc_conversion(exchange, body).await;
        };
        let scope = format!("{} {} {}", self.route.source, self.route.rule, self.upstream.name);
        let miss = match self.shared.filters.cache.find_cached_response(
            settings,
            scope,
            &mut exchange.request,
            &body,
        ) {
            cache::CacheLookup::Hit(response) => return Ok(response),
            cache::CacheLookup::Miss(miss) => miss,
        };
        Ok(miss.update_cache(self.send_with_grpc_conversion(exchange, body).await?))
    }

    async fn send_with_grpc_conversion(
        &self,
        exchange: &mut RequestResponseState,
        body: Body,
    ) -> Result<Response<Body>, RequestRefusal> {
        let head = &mut exchange.request.head;
        if let Some(web) = grpc_web::GrpcWebCall::from_request(head)
            .filter(|_| self.policies.iter().any(|policy| policy.grpc_web))
        {
            let body = web.convert_request(head, body).await?;
            return Ok(web.convert_response(
                self.send_with_wake_up_and_breaker(exchange, body, Form::ConvertedToGrpc).await?,
            ));
        }
        match self.policies.most_specific_setting(|policy| policy.transcoder.as_deref()) {
            Some((_, transcoder)) if !message::is_grpc(&head.headers) => {
                let (binding, body) = transcoder.transcode_request(head, body).await?;
                binding
                    .transcode_response(
                        self.send_with_wake_up_and_breaker(exchange, body, Form::ConvertedToGrpc)
                            .await?,
                    )
                    .await
            }
            _ => self.send_with_wake_up_and_breaker(exchange, body, Form::Original).await,
        }
    }

    async fn send_with_wake_up_and_breaker(
        &self,
        exchange: &mut RequestResponseState,
        body: Body,
        form: Form,
    ) -> Result<Response<Body>, RequestRefusal> {
        let state = &self.shared.filters;
        let scale_to_zero =
            self.policies.most_specific_setting(|policy| policy.scale_to_zero.as_ref());
        if let Some((_, settings)) = scale_to_zero {
            Box::pin(state.sleepers.wake_deployment(
                state,
                settings,
                self.upstream,
                &mut exchange.grant,
            ))
            .await?;
        }
        let breaker = self.policies.most_specific_setting(|policy| policy.circuit_breaker.as_ref());
        let breaker = breaker.map(|(policy, settings)| {
            let pod = self
                .policies
                .serve_mesh_pods()
                .then(|| format!(" for {}", exchange.request.client));
            (
                format!("{} of {}{}", self.upstream.name, policy.name, pod.unwrap_or_default()),
                settings,
            )
        });
        if let Some((circuit, settings)) = &breaker {
            state.check_circuit_breaker(circuit, settings, &mut exchange.grant)?;
        }
        let mut call = self.prepare_call(&exchange.request);
        if form == Form::ConvertedToGrpc {
            call.passes_resets = false;
            call.origin = None;
        }
        let sending = std::pin::pin!(call.send(body, &mut exchange.endpoint));
        let outcome = match scale_to_zero {
            Some((_, settings)) => {
                Box::pin(state.sleepers.keep_deployment_scaled_up_during(
                    state,
                    settings,
                    self.upstream,
                    sending,
                ))
                .await
            }
            None => sending.await,
        };
        let status = outcome
            .as_ref()
            .map(|response| call.effective_status(response))
            .map_err(|refusal| refusal.status);
        if let Some((circuit, settings)) = breaker
            && let Some(has_failed) = call.has_backend_failed(status)
        {
            state.circuits.record_outcome(circuit, settings, has_failed, std::time::Instant::now());
        }
        outcome
    }

    fn prepare_call<'a>(&'a self, request: &'a Request) -> UpstreamCall<'a> {
        let call =
            filters::delivery::plan_backend_call(self.route, self.policies, self.upstream, request);
        UpstreamCall { upload: self.upload.as_ref(), ..call }
    }
}

/// Applies the size limit and the idle timeout to a request body that is still arriving. Also
/// returns the progress of such an upload.
fn limit_request_body(
    shared: &StateSharedByWorkers,
    policies: Policies<'_>,
    request: &Request,
    body: Body,
) -> (Body, Option<Arc<UploadProgress>>) {
    if body.is_end_stream() {
        return (Body::empty(), None);
    }
    let max_bytes = policies.iter().filter_map(|policy| policy.max_body_bytes).min();
    if matches!(body, Body::Full(_)) {
        return (body, None);
    }
    let is_http2 = request.head.version == http::Version::HTTP_2;
    // No idle timeout applies to a gRPC stream, because it may be silent for any length of time. A
    // request in the mesh proxy has no idle timeout either.
    let may_stay_idle =
        request.origin.is_some() || (is_http2 && message::is_grpc(&request.head.headers));
    let idle = (!may_stay_idle).then_some(shared.options.client_timeout);
    let progress = Some(Arc::default());
    let limits =
        BodyLimits { max_bytes, idle, progress: progress.clone(), ..BodyLimits::default() };
    (Body::with_limits(body, limits), progress)
}
