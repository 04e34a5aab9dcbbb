//! The steps from a route to a backend's response, in their order.
//!
//! Rare steps are boxed, so that they do not enlarge the future of every request.

use std::sync::Arc;

use http::Response;
use http_body::Body as _;

use super::Shared;
use super::exchange::Exchange;
use crate::filters::compress::Compressor;
use crate::filters::{self, Policies, cache, edit, error_page, grpc_web, mirror, snippet};
use crate::message::body::{Body, Limits, Progress};
use crate::message::{self, Refusal};
use crate::request::Request;
use crate::table::traffic::Traffic;
use crate::table::{Policy, Route, Upstream};
use crate::telemetry::consumers::Naming;
use crate::upstream::{Call, balance};

/// The part of the table that a request needs.
#[derive(Clone)]
pub(super) struct Routed {
    pub(super) route: Arc<Route>,
    /// The position of the match that the request satisfies.
    pub(super) position: usize,
    pub(super) gateway_policies: Vec<Arc<Policy>>,
}

/// The stretch of a request after its backend is chosen.
struct Leg<'a> {
    shared: &'a Shared,
    route: &'a Route,
    policies: Policies<'a>,
    upstream: &'a Upstream,
    upload: Option<Arc<Progress>>,
}

pub(super) async fn forward(
    shared: &Shared,
    exchange: &mut Exchange,
    routed: &Routed,
    body: Body,
) -> Result<Response<Body>, Refusal> {
    let route = &*routed.route;
    let request = &mut exchange.request;
    let policies = Policies::new(&routed.gateway_policies, &route.policies);
    exchange.compressor = Compressor::of(policies, &request.head);
    exchange.naming = Naming::of(policies);
    filters::delivery::choose_dialler(policies, request);
    let backend = balance::backend(route, &request.head);
    let backend_filters = backend.map_or(&[][..], |backend| &backend.filters);
    edit::before_policies(route, request)?;
    let steps = ([&route.filters[..], backend_filters], &route.matches[routed.position]);
    let body_bytes = body.size_hint().lower();
    let grant = &mut exchange.grant;
    filters::judge(&shared.filters, policies, steps, body_bytes, request, grant).await?;
    exchange.admit(backend.filter(|_| route.backends.len() > 1));
    let request = &mut exchange.request;
    let (body, upload) = limit(shared, policies, request, body);
    snippet::request(request);
    let policies = backend.iter().flat_map(|it| &it.upstream).fold(policies, Policies::towards);
    if let Some((policy, fault)) = policies.closest(|traffic| traffic.fault.as_ref()) {
        Box::pin(filters::fault::inject(policy, fault)).await?;
    }
    // Mirrors get the request as the backend does, and none that was refused.
    let body = mirror::tee(&routed.route, backend_filters, request, body);
    if let Some((_, fixed)) = policies.closest(|traffic| traffic.fixed_response.as_ref()) {
        return Box::pin(fixed.answer(policies, request, body)).await;
    }
    let backend = backend.ok_or_else(|| Refusal::internal("the route has no backend"))?;
    let own = backend.upstream.as_ref().map_err(Refusal::internal)?;
    let upstream = error_page::upstream(&routed.route, own, request);
    let leg = Leg { shared, route, policies, upstream, upload };
    let mut response = if policies.traffic().any(has_steps) {
        Box::pin(leg.transformed(exchange, body)).await?
    } else {
        leg.call(&exchange.request).send(body, &mut exchange.endpoint).await?
    };
    snippet::backend_response(&mut exchange.request, response.headers_mut());
    if let (Some(affinity), Some(endpoint)) = (&route.affinity, &exchange.endpoint)
        && balance::session(route, &exchange.request.head.headers) != Some(endpoint.token())
    {
        balance::start_session(affinity, endpoint, exchange.request.tls, response.headers_mut());
    }
    edit::response(backend_filters, &exchange.request, response.headers_mut());
    Ok(response)
}

/// Tests whether [`Leg::transformed`] would do more than send the request.
fn has_steps(traffic: &Traffic) -> bool {
    !(traffic.request.is_empty() && traffic.response.is_empty())
        || traffic.cache.is_some()
        || traffic.grpc_web
        || traffic.transcoder.is_some()
        || traffic.scale_to_zero.is_some()
        || traffic.circuit_breaker.is_some()
}

impl Leg<'_> {
    /// Applies templates around everything else, so that the cache holds nothing of one user.
    async fn transformed(
        &self,
        exchange: &mut Exchange,
        body: Body,
    ) -> Result<Response<Body>, Refusal> {
        let body = self.policies.transform_request(&mut exchange.request, body).await?;
        let response = self.cached(exchange, body).await?;
        self.policies.transform_response(&exchange.request, response).await
    }

    async fn cached(&self, exchange: &mut Exchange, body: Body) -> Result<Response<Body>, Refusal> {
        // A pod would get answers that the server's guards allow only to its neighbour.
        let cache = self.policies.closest(|traffic| traffic.cache.as_ref());
        let Some((_, settings)) = cache.filter(|_| !self.policies.serve_pods()) else {
            return self.converted(exchange, body).await;
        };
        let scope = format!("{} {} {}", self.route.source, self.route.rule, self.upstream.name);
        let miss = match self.shared.filters.cache.look_up(
            settings,
            scope,
            &mut exchange.request,
            &body,
        ) {
            cache::Lookup::Hit(response) => return Ok(response),
            cache::Lookup::Miss(miss) => miss,
        };
        Ok(miss.complete(self.converted(exchange, body).await?))
    }

    async fn converted(
        &self,
        exchange: &mut Exchange,
        body: Body,
    ) -> Result<Response<Body>, Refusal> {
        let head = &mut exchange.request.head;
        if let Some(web) = grpc_web::Call::of(head)
            .filter(|_| self.policies.traffic().any(|traffic| traffic.grpc_web))
        {
            let body = web.request(head, body).await?;
            return Ok(web.response(self.guarded(exchange, body, true).await?));
        }
        match self.policies.closest(|traffic| traffic.transcoder.as_ref()) {
            Some((_, transcoder)) if !message::is_grpc(&head.headers) => {
                let (binding, body) = transcoder.request(head, body).await?;
                binding.response(self.guarded(exchange, body, true).await?).await
            }
            _ => self.guarded(exchange, body, false).await,
        }
    }

    async fn guarded(
        &self,
        exchange: &mut Exchange,
        body: Body,
        is_converted: bool,
    ) -> Result<Response<Body>, Refusal> {
        let state = &self.shared.filters;
        let sleeps = self.policies.closest(|traffic| traffic.scale_to_zero.as_ref());
        if let Some((_, settings)) = sleeps {
            Box::pin(state.sleepers.wake(state, settings, self.upstream, &mut exchange.grant))
                .await?;
        }
        let breaker = self.policies.closest(|traffic| traffic.circuit_breaker.as_ref());
        let breaker = breaker.map(|(policy, settings)| {
            let pod =
                self.policies.serve_pods().then(|| format!(" for {}", exchange.request.client));
            (
                format!("{} of {}{}", self.upstream.name, policy.name, pod.unwrap_or_default()),
                settings,
            )
        });
        if let Some((circuit, settings)) = &breaker {
            state.enter_circuit(circuit, settings, &mut exchange.grant)?;
        }
        let mut call = self.call(&exchange.request);
        if is_converted {
            (call.passes_resets, call.origin) = (false, None);
        }
        let sending = std::pin::pin!(call.send(body, &mut exchange.endpoint));
        let outcome = match sleeps {
            Some((_, settings)) => {
                Box::pin(state.sleepers.awake_during(state, settings, self.upstream, sending)).await
            }
            None => sending.await,
        };
        let status = outcome
            .as_ref()
            .map(|response| call.status(response))
            .map_err(|refusal| refusal.status);
        if let Some((circuit, settings)) = breaker
            && let Some(has_failed) = call.has_failed(status)
        {
            state.circuits.record(circuit, settings, has_failed, std::time::Instant::now());
        }
        outcome
    }

    fn call<'a>(&'a self, request: &'a Request) -> Call<'a> {
        let call = filters::delivery::call(self.route, self.policies, self.upstream, request);
        Call { upload: self.upload.as_ref(), ..call }
    }
}

fn limit(
    shared: &Shared,
    policies: Policies<'_>,
    request: &Request,
    body: Body,
) -> (Body, Option<Arc<Progress>>) {
    if body.is_end_stream() {
        return (Body::empty(), None);
    }
    let max_bytes = policies.iter().filter_map(|policy| policy.max_body_bytes).min();
    if matches!(body, Body::Full(_)) {
        return (body, None);
    }
    let is_http2 = request.head.version == http::Version::HTTP_2;
    // A gRPC stream may be silent for as long as it likes, and a hop sets no limits.
    let streams = request.origin.is_some() || (is_http2 && message::is_grpc(&request.head.headers));
    let idle = (!streams).then_some(shared.options.client_timeout);
    let progress = Some(Arc::default());
    let limits = Limits { max_bytes, idle, progress: progress.clone(), ..Limits::default() };
    (Body::limited(body, limits), progress)
}
