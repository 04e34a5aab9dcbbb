//! Applies policies and route filters to a request, after routing and before the backend is called.
//!
//! The settings of policies and filters are part of the routing table. Their state, such as
//! rate-limit counters, cached responses and JWT keys, is kept once for the whole process. The
//! state is looked up by name, so that a new routing table does not reset it.

mod authentication;
mod authorization;
mod basic_auth;
mod breaker;
pub(crate) mod cache;
mod client_certificate;
pub(crate) mod compress;
mod cors;
pub(crate) mod delivery;
pub(crate) mod edit;
pub(crate) mod error_page;
mod external_auth;
pub(crate) mod fault;
pub(crate) mod grpc_web;
mod issuers;
mod jwt;
pub(crate) mod mirror;
mod rate_limit;
mod scale;
mod slots;
pub(crate) mod snippet;
mod transcode;
mod transform;
mod vouched;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, HeaderValue, StatusCode};
pub use scale::Scale;
use tokio::sync::mpsc;

use crate::message::body::BodyError;
use crate::message::headers::underscores_to_dashes;
use crate::message::{RequestRefusal, truncated_sha256};
use crate::peers::Peers;
use crate::request::Request;
use crate::table::policy::{Attribute, CircuitBreaker, Guards};
use crate::table::{Filter, Match, Policy, RateLimit, Upstream, Variable};

/// The state that the proxy keeps between requests to enforce TrafficPolicies and route filters.
/// Examples are rate-limit counters, cached responses and JWT keys. This state is kept when the
/// routing table changes.
#[derive(Default)]
pub(crate) struct FilterState {
    pub(crate) peers: Peers,
    scale_tx: Option<mpsc::Sender<Scale>>,
    pub(crate) counters: rate_limit::Counters,
    pub(crate) cache: cache::Cache,
    pub(crate) circuits: breaker::CircuitBreakerStates,
    pub(crate) sleepers: scale::IdleTimers,
    slots: slots::ConcurrencySlots,
    verified_passwords: basic_auth::VerifiedPasswords,
    key_sets: jwt::DownloadedJwtKeySets,
    auth_responses: external_auth::AuthResponseCache,
}

/// The policies that apply to one request: those of its Gateway, its backend and its route.
#[derive(Clone, Copy)]
pub(crate) struct Policies<'a> {
    pub(crate) gateway: &'a [Arc<Policy>],
    /// The policies that apply only to requests for the chosen upstream.
    backend: &'a [Arc<Policy>],
    pub(crate) route: &'a [Arc<Policy>],
}

/// The resources that a request occupies until its response ends, such as concurrency slots. It
/// also contains the rate-limit headers and the cookies to add to that response.
#[derive(Default)]
pub(crate) struct GrantedResources {
    slots: Vec<slots::ConcurrencySlot>,
    awake: Option<scale::OpenRequestGuard>,
    /// The rate-limit state to report in the response headers. If several rate limits apply, it
    /// describes the limit with the fewest remaining requests.
    quota: Option<rate_limit::Verdict>,
    /// The cookies that authentication services have set. If the `bool` is `true`, the cookie is
    /// left out of error responses.
    cookies: Vec<(HeaderValue, bool)>,
}

/// Checks a request against its policies and applies its filters. An error is the response that the
/// gateway sends instead of forwarding the request.
///
/// This function runs when the request arrives. If the request stays open, the function runs again
/// for each new routing table. Only the first run counts against rate and concurrency limits.
pub(crate) async fn apply_policies_and_filters(
    state: &FilterState,
    policies: Policies<'_>,
    (filters, matched): ([&[Filter]; 2], &Match),
    body_bytes: u64,
    request: &mut Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    snippet::edit_client_headers(request);
    // Authorization rules can test values that authentication sets, such as the claims of a token.
    // They must then run after authentication. Otherwise they run first, so that rejected requests
    // do not count against the rate and concurrency limits.
    let guards = Guards(policies.gateway);
    let authenticates_first =
        guards.uses_attribute(|attribute| policies.is_set_by_authentication(attribute));
    if !authenticates_first {
        authorization::check_access_rules(guards, request)?;
    }
    for policy in policies.iter() {
        policy.check_client_address(request.client)?;
        if policy.has_limits_or_authentication() {
            Box::pin(enforce_limits_and_authenticate(state, policy, request, grant)).await?;
        }
    }
    if authenticates_first {
        authorization::check_access_rules(guards, request)?;
    }
    let is_too_large =
        policies.iter().any(|policy| policy.max_body_bytes.is_some_and(|max| body_bytes > max));
    if is_too_large {
        return Err(BodyError::TooLarge.into());
    }
    for filter in filters[0].iter().chain(filters[1]) {
        match filter {
            Filter::ExternalAuth(auth) => {
                Box::pin(external_auth::authenticate(
                    &state.auth_responses,
                    0,
                    auth,
                    request,
                    grant,
                ))
                .await?
            }
            _ => edit::apply_request_filter(filter, matched, request)?,
        }
    }
    Ok(())
}

/// Enforces a policy's concurrency and rate limits, and authenticates the client.
async fn enforce_limits_and_authenticate(
    state: &FilterState,
    policy: &Policy,
    request: &mut Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    let limits_apply = request.auth_results.is_first_check()
        && !policy.unlimited.iter().any(|range| range.contains(&request.client));
    if let Some(limit) = policy.max_concurrent_per_client.filter(|_| limits_apply) {
        let slot = state.slots.try_acquire(format!("{} {}", policy.name, request.client), limit);
        grant.slots.push(slot.ok_or_else(|| policy.over_limit_refusal("concurrency"))?);
    }
    // Rate limits that do not depend on the user are enforced before authentication, so that they
    // also slow down password guessing.
    let needs_identity = |limit: &RateLimit| {
        limit
            .key
            .variables()
            .any(|variable| matches!(variable, Variable::User | Variable::Claim(_)))
    };
    let before_login = |limit: &RateLimit| limits_apply && !needs_identity(limit);
    let after_login = |limit: &RateLimit| limits_apply && needs_identity(limit);
    rate_limit::enforce_rate_limits(state, policy, &before_login, request, grant).await?;
    authentication::authenticate(state, policy, request, grant).await?;
    rate_limit::enforce_rate_limits(state, policy, &after_login, request, grant).await
}

impl Policy {
    /// Rejects the request with status 500 if the policy is invalid and so cannot be enforced.
    pub(crate) fn check_valid(&self) -> Result<(), RequestRefusal> {
        match &self.invalid {
            Some(cause) => Err(RequestRefusal::internal(format!("{}: {cause}", self.name))),
            None => Ok(()),
        }
    }

    /// Rejects the client if the policy is invalid, or if its `allow` and `deny` lists exclude the
    /// client's address.
    pub(crate) fn check_client_address(&self, client: IpAddr) -> Result<(), RequestRefusal> {
        self.check_valid()?;
        let is_listed_in =
            |ranges: &[ipnet::IpNet]| ranges.iter().any(|range| range.contains(&client));
        if is_listed_in(&self.deny) || !(self.allow.is_empty() || is_listed_in(&self.allow)) {
            return Err(self.reject_client_address());
        }
        Ok(())
    }

    pub(crate) fn has_limits_or_authentication(&self) -> bool {
        !self.rate_limits.is_empty()
            || self.max_concurrent_per_client.is_some()
            || self.basic_auth.is_some()
            || self.authenticates()
            || !self.access.issuers.is_empty()
    }

    /// Lists the features that the policy uses, separated by commas, for the explanation of a
    /// route.
    pub(crate) fn list_enabled_policy_features(&self) -> String {
        let settings = [
            (self.invalid.is_some(), "invalid"),
            (!self.allow.is_empty() || !self.deny.is_empty(), "client addresses"),
            (self.max_concurrent_per_client.is_some(), "concurrency limit"),
            (!self.rate_limits.is_empty(), "rate limit"),
            (self.basic_auth.is_some(), "basic authentication"),
            (self.api_keys.is_some(), "API key"),
            (self.jwt.is_some(), "JWT"),
            (self.access.external.is_some(), "external authentication"),
            (self.access.satisfy_any.is_some(), "any one method suffices"),
            (self.access.client_certificate.is_some(), "client certificate"),
            (self.max_body_bytes.is_some(), "body limit"),
            (!self.edits.snippets.is_empty(), "nginx directives"),
            (self.edits.hsts.is_some(), "HSTS"),
            (self.edits.default_backend.is_some(), "default backend"),
            (self.edits.mirror.is_some(), "mirror"),
            (self.request.is_some() || self.response.is_some(), "templates"),
            (self.cache.is_some(), "cache"),
            (self.fixed_response.is_some(), "fixed response"),
            (self.compression.is_some() || self.edits.compression.is_some(), "compression"),
            (self.grpc_web, "gRPC-Web"),
            (self.transcoder.is_some(), "REST to gRPC"),
            (self.scale_to_zero.is_some(), "scale to zero"),
            (self.circuit_breaker.is_some(), "circuit breaker"),
            (self.delivery.balance.is_some(), "load balancing"),
            (self.delivery.ejection.is_some(), "outlier detection"),
            (self.delivery.failover.is_some(), "failover"),
            (self.delivery.buffers_requests == Some(true), "request buffering"),
            (self.retry.is_some(), "retries"),
            (self.delivery.timeout.is_some(), "time-out"),
            (self.delivery.pool.is_some(), "connection pool"),
            (self.fault.is_some(), "fault injection"),
            (self.wait_for_backend.is_some(), "wait for a backend"),
        ];
        settings
            .into_iter()
            .filter_map(|(used, name)| used.then_some(name))
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn reject_client_address(&self) -> RequestRefusal {
        RequestRefusal::new(
            StatusCode::FORBIDDEN,
            format!("{} excludes the client's address", self.name),
        )
    }

    fn over_limit_refusal(&self, kind: &str) -> RequestRefusal {
        RequestRefusal::new(
            self.limit_status.unwrap_or(StatusCode::TOO_MANY_REQUESTS),
            format!("the request exceeds the {kind} limit of {}", self.name),
        )
    }
}

impl<'a> Policies<'a> {
    pub(crate) fn new(gateway: &'a [Arc<Policy>], route: &'a [Arc<Policy>]) -> Self {
        Self { gateway, backend: &[], route }
    }

    /// Adds the policies that apply only to requests for `upstream`.
    pub(crate) fn with_upstream_policies(self, upstream: &Upstream) -> Self {
        let mut per_upstream = self.iter().filter_map(|policy| policy.upstream_policies.as_ref());
        match per_upstream.find(|(name, _)| *name == upstream.name) {
            Some((_, backend)) => Self { backend, ..self },
            None => self,
        }
    }

    pub(crate) fn iter(self) -> impl DoubleEndedIterator<Item = &'a Arc<Policy>> {
        self.gateway.iter().chain(self.backend).chain(self.route)
    }

    /// Returns whether authentication sets the attribute. Authentication sets the claims of a
    /// token, and the headers that are copied from the response of an authentication service.
    fn is_set_by_authentication(self, attribute: &Attribute) -> bool {
        let Attribute::Header(name) = attribute else { return attribute.needs_token() };
        let services = self.iter().flat_map(|policy| &policy.access.external);
        let mut copied_headers = services.flat_map(|external| &external.response_headers);
        copied_headers.any(|other| {
            underscores_to_dashes(other.as_str()).eq(underscores_to_dashes(name.as_str()))
        })
    }

    /// Returns true if these policies apply to calls of pods through the mesh, and not to requests
    /// through the gateway. Caching, retries and circuit breakers work differently for such calls.
    pub(crate) fn serve_mesh_pods(self) -> bool {
        self.iter().any(|policy| policy.delivery.serves_pods)
    }

    /// Some settings, such as a timeout, can have only one value for a request. This returns the
    /// value that takes effect, and the policy that contains it. A route's policy overrides a
    /// backend's policy, which overrides a Gateway's policy.
    pub(crate) fn most_specific_setting<T>(
        self,
        setting: fn(&Policy) -> Option<&T>,
    ) -> Option<(&'a Arc<Policy>, &'a T)> {
        self.route
            .iter()
            .chain(self.backend)
            .chain(self.gateway)
            .find_map(|policy| Some((policy, setting(policy)?)))
    }
}

impl FilterState {
    pub(crate) fn new(scale_tx: Option<mpsc::Sender<Scale>>) -> Arc<Self> {
        Arc::new(Self { scale_tx, ..Self::default() })
    }

    /// Checks the circuit breaker named `circuit`, which protects a backend from overload. Rejects
    /// the request with status 503 if the backend has too many concurrent requests, or if too many
    /// requests in a row have failed.
    pub(crate) fn check_circuit_breaker(
        &self,
        circuit: &str,
        settings: &CircuitBreaker,
        grant: &mut GrantedResources,
    ) -> Result<(), RequestRefusal> {
        if let Some(limit) = settings.max_concurrent {
            let slot = self.slots.try_acquire(circuit.to_owned(), limit);
            let reason = || format!("circuit {circuit} is full: it has reached maxConcurrent");
            grant.slots.push(slot.ok_or_else(|| RequestRefusal::unavailable(reason()))?);
        }
        if self.circuits.allows_request(circuit, settings, Instant::now()) {
            return Ok(());
        }
        let reason = format!("circuit {circuit} is open because earlier requests failed");
        Err(RequestRefusal::unavailable(reason))
    }
}

impl GrantedResources {
    pub(crate) fn add_response_headers(&mut self, status: StatusCode, headers: &mut HeaderMap) {
        if let Some(quota) = &self.quota {
            quota.add_headers(headers);
        }
        let is_error = status.as_u16() >= 400;
        for (cookie, _) in
            self.cookies.drain(..).filter(|(_, drop_on_error)| !(is_error && *drop_on_error))
        {
            headers.append(http::header::SET_COOKIE, cookie);
        }
    }
}
