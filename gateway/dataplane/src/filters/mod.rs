//! The steps between a request's route and its backend: policies and the route's filters.
//!
//! Settings live in the route table. Counters, cached responses and keys live in
//! one state for the process, by name, so that a new table resets none of them.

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
use crate::message::headers::dashed;
use crate::message::{Refusal, digest};
use crate::peers::Peers;
use crate::request::Request;
use crate::table::traffic::{Attribute, CircuitBreaker, Guards, Traffic};
use crate::table::{Filter, Match, Policy, RateLimit, Upstream, Variable};

#[derive(Default)]
pub(crate) struct State {
    pub(crate) peers: Peers,
    scale_tx: Option<mpsc::Sender<Scale>>,
    pub(crate) counters: rate_limit::Counters,
    pub(crate) cache: cache::Cache,
    pub(crate) circuits: breaker::Circuits,
    pub(crate) sleepers: scale::Sleepers,
    slots: slots::Slots,
    passwords: basic_auth::Verified,
    key_sets: jwt::KeySets,
    answers: external_auth::Answers,
}

/// The policies of one request.
#[derive(Clone, Copy)]
pub(crate) struct Policies<'a> {
    pub(crate) gateway: &'a [Arc<Policy>],
    /// Those of the chosen upstream.
    backend: &'a [Arc<Policy>],
    pub(crate) route: &'a [Arc<Policy>],
}

/// The resources that a request holds until its response ends, and headers for that response.
#[derive(Default)]
pub(crate) struct Grant {
    slots: Vec<slots::Slot>,
    awake: Option<scale::Awake>,
    /// The rate limit with the fewest requests left.
    quota: Option<rate_limit::Verdict>,
    /// Cookies of authentication services; `true` leaves one out of an error response.
    cookies: Vec<(HeaderValue, bool)>,
}

/// Judges a request by its policies and filters: at its start, and with each new table while it
/// is open. Only the first judgement counts against limits.
pub(crate) async fn judge(
    state: &State,
    policies: Policies<'_>,
    (filters, matched): ([&[Filter]; 2], &Match),
    body_bytes: u64,
    request: &mut Request,
    grant: &mut Grant,
) -> Result<(), Refusal> {
    snippet::input(request);
    // Rules judge the authenticated request. If authentication cannot change their verdict, they
    // give it at once, so that refused clients use up no limits.
    let guards = Guards(policies.gateway);
    let rules_wait = guards.uses(|attribute| policies.vouch_for(attribute));
    if !rules_wait {
        authorization::check(guards, request)?;
    }
    for policy in policies.iter() {
        policy.check_client(request.client)?;
        if policy.counts_or_authenticates() {
            Box::pin(admit(state, policy, request, grant)).await?;
        }
    }
    if rules_wait {
        authorization::check(guards, request)?;
    }
    if policies.iter().any(|policy| policy.max_body_bytes.is_some_and(|max| body_bytes > max)) {
        return Err(BodyError::TooLarge.into());
    }
    for filter in filters[0].iter().chain(filters[1]) {
        match filter {
            Filter::ExternalAuth(auth) => {
                let auth = (&**auth, &Default::default());
                Box::pin(external_auth::check(&state.answers, 0, auth, request, grant)).await?
            }
            _ => edit::request(filter, matched, request)?,
        }
    }
    Ok(())
}

/// Applies a policy's limits and authentication.
async fn admit(
    state: &State,
    policy: &Policy,
    request: &mut Request,
    grant: &mut Grant,
) -> Result<(), Refusal> {
    let limited = request.proofs.is_first()
        && !policy.unlimited.iter().any(|range| range.contains(&request.client));
    if let Some(limit) = policy.max_concurrent_per_client.filter(|_| limited) {
        let slot = state.slots.take(format!("{} {}", policy.name, request.client), limit);
        grant.slots.push(slot.ok_or_else(|| policy.over_limit("concurrency"))?);
    }
    // Limits that need no identity go first, so that they also slow down password guessing.
    let needs_identity = |limit: &RateLimit| {
        limit.key.variables().any(|v| matches!(v, Variable::User | Variable::Claim(_)))
    };
    rate_limit::enforce(state, policy, &|limit| limited && !needs_identity(limit), request, grant)
        .await?;
    authentication::authenticate(state, policy, request, grant).await?;
    rate_limit::enforce(state, policy, &|limit| limited && needs_identity(limit), request, grant)
        .await
}

impl Policy {
    pub(crate) fn check_valid(&self) -> Result<(), Refusal> {
        self.invalid
            .as_ref()
            .map_or(Ok(()), |cause| Err(Refusal::internal(format!("{}: {cause}", self.name))))
    }

    pub(crate) fn check_client(&self, client: IpAddr) -> Result<(), Refusal> {
        self.check_valid()?;
        let listed = |ranges: &[ipnet::IpNet]| ranges.iter().any(|range| range.contains(&client));
        if listed(&self.deny) || !(self.allow.is_empty() || listed(&self.allow)) {
            return Err(self.excludes_client());
        }
        Ok(())
    }

    pub(crate) fn counts_or_authenticates(&self) -> bool {
        !self.rate_limits.is_empty()
            || self.max_concurrent_per_client.is_some()
            || self.basic_auth.is_some()
            || self.traffic.iter().any(|it| it.authenticates() || !it.access.issuers.is_empty())
    }

    /// Lists the settings in use, for explanations.
    pub(crate) fn describe(&self) -> String {
        let has = |setting: fn(&Traffic) -> bool| self.traffic.as_deref().is_some_and(setting);
        let settings = [
            (self.invalid.is_some(), "invalid"),
            (!self.allow.is_empty() || !self.deny.is_empty(), "client addresses"),
            (self.max_concurrent_per_client.is_some(), "concurrency limit"),
            (!self.rate_limits.is_empty(), "rate limit"),
            (self.basic_auth.is_some(), "basic authentication"),
            (has(|traffic| traffic.api_keys.is_some()), "API key"),
            (has(|traffic| traffic.jwt.is_some()), "JWT"),
            (has(|traffic| traffic.access.external.is_some()), "external authentication"),
            (has(|traffic| traffic.access.satisfy_any.is_some()), "any one method suffices"),
            (has(|traffic| traffic.access.client_certificate.is_some()), "client certificate"),
            (self.max_body_bytes.is_some(), "body limit"),
            (has(|traffic| !traffic.edits.snippets.is_empty()), "nginx directives"),
            (has(|traffic| traffic.edits.hsts.is_some()), "HSTS"),
            (has(|traffic| traffic.edits.default_backend.is_some()), "default backend"),
            (has(|traffic| traffic.edits.mirror.is_some()), "mirror"),
            (
                has(|traffic| !traffic.request.is_empty() || !traffic.response.is_empty()),
                "templates",
            ),
            (has(|traffic| traffic.cache.is_some()), "cache"),
            (has(|traffic| traffic.fixed_response.is_some()), "fixed response"),
            (has(|it| it.compression.is_some() || it.edits.compression.is_some()), "compression"),
            (has(|traffic| traffic.grpc_web), "gRPC-Web"),
            (has(|traffic| traffic.transcoder.is_some()), "REST to gRPC"),
            (has(|traffic| traffic.scale_to_zero.is_some()), "scale to zero"),
            (has(|traffic| traffic.circuit_breaker.is_some()), "circuit breaker"),
            (has(|traffic| traffic.delivery.balance.is_some()), "load balancing"),
            (has(|traffic| traffic.delivery.ejection.is_some()), "outlier detection"),
            (has(|traffic| traffic.delivery.failover.is_some()), "failover"),
            (has(|traffic| traffic.delivery.buffers_requests == Some(true)), "request buffering"),
            (has(|traffic| traffic.retry.is_some()), "retries"),
            (has(|traffic| traffic.delivery.timeout.is_some()), "time-out"),
            (has(|traffic| traffic.delivery.pool.is_some()), "connection pool"),
            (has(|traffic| traffic.fault.is_some()), "fault injection"),
            (has(|traffic| traffic.wait_for_backend.is_some()), "wait for a backend"),
        ];
        settings
            .into_iter()
            .filter_map(|(used, name)| used.then_some(name))
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn excludes_client(&self) -> Refusal {
        Refusal::new(StatusCode::FORBIDDEN, format!("{} excludes the client's address", self.name))
    }

    fn over_limit(&self, kind: &str) -> Refusal {
        Refusal::new(
            self.limit_status.unwrap_or(StatusCode::TOO_MANY_REQUESTS),
            format!("{kind} limit of {}", self.name),
        )
    }
}

impl<'a> Policies<'a> {
    pub(crate) fn new(gateway: &'a [Arc<Policy>], route: &'a [Arc<Policy>]) -> Self {
        Self { gateway, backend: &[], route }
    }

    /// Adds the policies that apply only on the way to this upstream.
    pub(crate) fn towards(self, upstream: &Upstream) -> Self {
        let mut wrapped = self.traffic().filter_map(|traffic| traffic.of_upstream.as_ref());
        let own = wrapped.find(|(name, _)| *name == upstream.name);
        own.map_or(self, |(_, backend)| Self { backend, ..self })
    }

    pub(crate) fn iter(self) -> impl DoubleEndedIterator<Item = &'a Arc<Policy>> {
        self.gateway.iter().chain(self.backend).chain(self.route)
    }

    pub(crate) fn traffic(self) -> impl DoubleEndedIterator<Item = &'a Traffic> {
        self.iter().filter_map(|policy| policy.traffic.as_deref())
    }

    /// Whether authentication sets an attribute: a claim, or a header of a service's response.
    fn vouch_for(self, attribute: &Attribute) -> bool {
        let Attribute::Header(name) = attribute else { return attribute.needs_token() };
        let services = self.traffic().flat_map(|traffic| &traffic.access.external);
        let mut set = services.flat_map(|external| &external.service.response_headers);
        set.any(|other| dashed(other.as_str()).eq(dashed(name.as_str())))
    }

    /// See `Delivery::serves_pods`.
    pub(crate) fn serve_pods(self) -> bool {
        self.traffic().any(|traffic| traffic.delivery.serves_pods)
    }

    /// Finds a setting that can apply only once. The route's goes before the Gateway's.
    pub(crate) fn closest<T>(
        self,
        setting: fn(&Traffic) -> Option<&T>,
    ) -> Option<(&'a Policy, &'a T)> {
        self.route
            .iter()
            .chain(self.backend)
            .chain(self.gateway)
            .find_map(|policy| Some((&**policy, setting(policy.traffic.as_ref()?)?)))
    }
}

impl State {
    pub(crate) fn new(scale_tx: Option<mpsc::Sender<Scale>>) -> Arc<Self> {
        Arc::new(Self { scale_tx, ..Self::default() })
    }

    pub(crate) fn enter_circuit(
        &self,
        circuit: &str,
        settings: &CircuitBreaker,
        grant: &mut Grant,
    ) -> Result<(), Refusal> {
        if let Some(limit) = settings.max_concurrent {
            let slot = self.slots.take(circuit.to_owned(), limit);
            grant.slots.push(
                slot.ok_or_else(|| Refusal::unavailable(format!("circuit {circuit} is full")))?,
            );
        }
        let admitted = self.circuits.admits(circuit, settings, Instant::now());
        admitted
            .then_some(())
            .ok_or_else(|| Refusal::unavailable(format!("circuit {circuit} is open")))
    }
}

impl Grant {
    pub(crate) fn add_headers(&mut self, status: StatusCode, headers: &mut HeaderMap) {
        if let Some(quota) = &self.quota {
            quota.add_headers(headers);
        }
        let is_error = status.as_u16() >= 400;
        for (cookie, _) in self.cookies.drain(..).filter(|(_, drops)| !(is_error && *drops)) {
            headers.append(http::header::SET_COOKIE, cookie);
        }
    }
}
