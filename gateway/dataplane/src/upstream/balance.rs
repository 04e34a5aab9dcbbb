//! Load balancing: selects a backend by weight, and then one of that backend's endpoints.
//!
//! This file also ejects endpoints that keep failing, and implements session affinity, which sends
//! a client to the same endpoint again.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use http::HeaderMap;
use http::request::Parts;

use super::pool;
use crate::message;
use crate::table::load::PoolPermit;
use crate::table::policy::{Balance, Ejection};
use crate::table::{
    Address, Affinity, Backend, Dialler, Endpoint, EndpointHealth, EndpointSnapshot, EndpointState,
    Endpoints, Route, Template,
};

/// The settings for picking a request's endpoint: the client's session, the algorithm, and the
/// ejection of failing endpoints.
#[derive(Clone, Copy, Default)]
pub(crate) struct EndpointPicker<'a> {
    pub(crate) session: Option<u64>,
    pub(crate) algorithm: BalancingAlgorithm,
    pub(crate) ejection: Option<&'a Ejection>,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum BalancingAlgorithm {
    #[default]
    RoundRobin,
    LeastRequest,
    Random,
    /// Rendezvous hashing, which always maps a key to the same endpoints. If an endpoint is added
    /// or removed, only the keys of that endpoint move.
    Hash {
        key: u64,
        subset: usize,
    },
    /// Picks the endpoint that this client used last. If there is no such endpoint, uses hashing.
    Client {
        key: u64,
    },
}

#[derive(Clone, Copy)]
pub(super) enum TrafficKind {
    Request,
    Stream,
}

/// The endpoint that load balancing has picked. The fields are a snapshot of the endpoint list, and
/// the endpoint's index in that snapshot. Until this value is dropped, it counts as one open
/// request to the endpoint.
pub(crate) struct ChosenEndpoint(Arc<EndpointSnapshot>, usize, Option<Box<PoolPermit>>);

/// Selects the route's backend for a request. A canary rule or the client's session decides first.
/// Otherwise the choice is random, by weight.
pub(crate) fn select_backend<'a>(route: &'a Route, head: &Parts) -> Option<&'a Backend> {
    let chosen = backend_from_override_or_session(route, head)
        .or_else(|| pick_backend_by_weight(&route.backends))?;
    Some(fallback_backend(route, chosen).unwrap_or(chosen))
}

/// Returns the route's first (main) backend if the request must go there instead of to `chosen`.
/// This happens if `route.falls_back` is set, and `chosen` is another backend without endpoints,
/// such as a canary.
pub(crate) fn fallback_backend<'a>(route: &'a Route, chosen: &Backend) -> Option<&'a Backend> {
    let is_empty =
        || chosen.upstream.as_ref().map_or(true, |upstream| upstream.endpoints.get().is_empty());
    route
        .backends
        .first()
        .filter(|main| route.falls_back && !std::ptr::eq(*main, chosen) && is_empty())
}

/// Returns the backend that the request must use regardless of the weights, if there is one. The
/// route can select it by a condition on a header or cookie, for example to test a new version.
/// Otherwise the client's session affinity can select it.
pub(crate) fn backend_from_override_or_session<'a>(
    route: &'a Route,
    head: &Parts,
) -> Option<&'a Backend> {
    if let Some((_, index)) = route.overrides.iter().find(|(condition, _)| condition.holds(head)) {
        return route.backends.get(*index);
    }
    let session = session_token(route, &head.headers)?;
    let has_session =
        |endpoints: &Endpoints| session_endpoint_index(&endpoints.snapshot(), session).is_some();
    route.backends.iter().find(|backend| {
        backend.upstream.as_ref().is_ok_and(|upstream| has_session(&upstream.endpoints))
    })
}

pub(crate) fn pick_backend_by_weight(backends: &[Backend]) -> Option<&Backend> {
    if let [only] = backends {
        return (only.weight > 0).then_some(only);
    }
    let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
    let point = rand::random::<u64>().checked_rem(total)?;
    let mut sum = 0;
    backends.iter().find(|backend| {
        sum += u64::from(backend.weight);
        point < sum
    })
}

/// Picks the next endpoint by round robin, for a TCP connection or a UDP flow.
pub(crate) fn pick_round_robin(endpoints: &Endpoints) -> Option<ChosenEndpoint> {
    EndpointPicker::default().pick_endpoint(endpoints, Dialler::PROCESS, &[])
}

impl BalancingAlgorithm {
    pub(crate) fn from_setting(
        balance: Option<&Balance>,
        render: &dyn Fn(&Template) -> String,
    ) -> Self {
        let hash = |key: String| message::truncated_sha256(key.as_bytes()) as u64;
        match balance {
            None | Some(Balance::RoundRobin) => Self::RoundRobin,
            Some(Balance::LeastRequest) => Self::LeastRequest,
            Some(Balance::Random) => Self::Random,
            Some(Balance::Hash(key, subset)) => match render(key) {
                // Use round robin for an empty key. Otherwise one endpoint would get all requests
                // that lack the header or cookie.
                key if key.is_empty() => Self::RoundRobin,
                key => Self::Hash { key: hash(key), subset: *subset },
            },
            Some(Balance::Client(key)) => Self::Client { key: hash(render(key)) },
        }
    }
}

impl EndpointPicker<'_> {
    /// Picks an endpoint, or returns `None` if no endpoint can be used. Avoids endpoints that are
    /// down or ejected, and the endpoints in `failed`, as long as a better endpoint exists.
    pub(crate) fn pick_endpoint(
        &self,
        endpoints: &Endpoints,
        dialler: &Dialler,
        failed: &[Address],
    ) -> Option<ChosenEndpoint> {
        if let BalancingAlgorithm::Client { key } = self.algorithm {
            let session = self.session.or(*endpoints.sessions.lock_for_client(dialler));
            let choice =
                Self { session, algorithm: BalancingAlgorithm::Hash { key, subset: 1 }, ..*self };
            let chosen = choice.pick_endpoint(endpoints, dialler, failed)?;
            *endpoints.sessions.lock_for_client(dialler) = Some(chosen.token());
            return Some(chosen);
        }
        let members = endpoints.snapshot();
        let EndpointSnapshot { list, states, pods, .. } = &*members;
        let flaws = |index: usize| {
            let address = &list[index].address;
            let is_ejected =
                self.ejection.is_some() && is_ejected(&states[index], dialler, Instant::now());
            [pool::is_down(dialler, address), failed.contains(address), is_ejected]
        };
        // A dual-stack pod may listen on only one IP family, so use its other address if the first
        // address is down.
        let address_of = |&(first, last): &(usize, usize)| {
            if first != last && pool::is_down(dialler, &list[first].address) { last } else { first }
        };
        let other_family = || {
            let failed = failed.last()?;
            pods.iter().find(|pod| pod.0 != pod.1 && list[pod.0].address == *failed).map(address_of)
        };
        let sticky = other_family().or_else(|| session_endpoint_index(&members, self.session?));
        // A retry does not advance the round-robin counter. If it did, and one of two endpoints
        // were broken, the broken endpoint would get every first attempt.
        let next = || {
            if failed.is_empty() {
                endpoints.next_turn()
            } else {
                endpoints.peek_round_robin_counter()
            }
        };
        let turn = if sticky.is_some() { 0 } else { next().checked_rem(pods.len())? };
        let mut index = sticky.unwrap_or_else(|| address_of(&pods[turn]));
        let is_first_choice = sticky.is_some()
            || match self.algorithm {
                BalancingAlgorithm::RoundRobin => true,
                BalancingAlgorithm::LeastRequest => states[index].open_requests.load(Relaxed) == 0,
                BalancingAlgorithm::Random
                | BalancingAlgorithm::Hash { .. }
                | BalancingAlgorithm::Client { .. } => false,
            };
        if !is_first_choice || flaws(index).contains(&true) {
            // Start at the round-robin position, so that ties between equally good endpoints are
            // spread evenly.
            let candidates = pods[turn..].iter().chain(&pods[..turn]).map(address_of);
            let mut best = Vec::from_iter(candidates.map(|i| (flaws(i), i)));
            if self.ejection.is_some_and(|ejection| ejection.max_percent == 100) {
                best.retain(|([.., is_ejected], _)| !is_ejected);
            }
            let fewest = best.iter().min()?.0;
            best.retain(|(flaws, _)| *flaws == fewest);
            match self.algorithm {
                BalancingAlgorithm::RoundRobin
                | BalancingAlgorithm::Random
                | BalancingAlgorithm::Client { .. } => {}
                BalancingAlgorithm::LeastRequest => {
                    best.sort_by_cached_key(|&(_, i)| states[i].open_requests.load(Relaxed));
                    best.truncate(1);
                }
                BalancingAlgorithm::Hash { key, subset } => {
                    let hasher = BuildHasherDefault::<DefaultHasher>::new();
                    best.sort_by_cached_key(|&(_, i)| hasher.hash_one((key, states[i].token)));
                    best.truncate(subset.max(1));
                }
            }
            index = best[rand::random_range(0..best.len())].1;
        }
        states[index].open_requests.fetch_add(1, Relaxed);
        Some(ChosenEndpoint(members, index, None))
    }

    /// Makes load balancing prefer the endpoint at the address `dialled`. The mesh proxy has
    /// already connected to that endpoint, before the request arrived.
    ///
    /// Otherwise round robin would advance twice: once for the connection and once for the request.
    /// With two endpoints, one would then get all connections, and the other all requests.
    pub(super) fn prefer_already_connected_endpoint(
        self,
        endpoints: &Endpoints,
        dialled: Option<SocketAddr>,
    ) -> Self {
        let may_choose_freely = !matches!(
            self.algorithm,
            BalancingAlgorithm::Hash { .. } | BalancingAlgorithm::Client { .. }
        );
        let token = || {
            let address = Address::Ip(dialled.filter(|_| may_choose_freely)?);
            endpoints
                .get()
                .iter()
                .find(|endpoint| endpoint.address == address)
                .map(Endpoint::identity_hash)
        };
        Self { session: self.session.or_else(token), ..self }
    }

    pub(super) fn is_sticky(&self) -> bool {
        self.session.is_some()
            || matches!(
                self.algorithm,
                BalancingAlgorithm::Hash { subset: 1, .. } | BalancingAlgorithm::Client { .. }
            )
    }
}

impl ChosenEndpoint {
    /// Returns the hash of this endpoint's address and pod name, which identifies the endpoint in
    /// session cookies. The hash is read from the endpoint's state, and is not computed again.
    pub(crate) fn token(&self) -> u64 {
        self.0.states[self.1].token
    }

    /// Stores the permit that counts the request against the limits of the connection pool. The
    /// request then keeps counting until this `ChosenEndpoint` is dropped.
    pub(crate) fn keep_connection_pool_permit(&mut self, ticket: Option<Box<PoolPermit>>) {
        self.2 = ticket;
    }

    /// Records the result of an attempt, and ejects the endpoint after too many failures in a row.
    pub(super) fn record_success_or_failure(
        &self,
        ejection: &Ejection,
        client: &Dialler,
        kind: TrafficKind,
        has_failed: bool,
    ) {
        let now = Instant::now();
        let states = &self.0.states;
        let health = &self.0.states[self.1].health;
        let failures = {
            let count = &mut health.lock_for_client(client).consecutive_failures[kind as usize];
            *count = if has_failed { count.saturating_add(1) } else { 0 };
            *count
        };
        let pods = self.0.pods.len();
        let max_ejected = (pods * ejection.max_percent as usize / 100).max(usize::from(pods > 1));
        if failures >= ejection.consecutive_failures.max(1)
            && states.iter().filter(|state| is_ejected(state, client, now)).count() < max_ejected
        {
            let ejected_until = Some(skiff_util::clock::after(now, ejection.duration));
            *health.lock_for_client(client) =
                EndpointHealth { ejected_until, ..EndpointHealth::default() };
        }
    }
}

/// Returns the session affinity token from the request's cookie or header. The token identifies the
/// endpoint of the client's session.
pub(crate) fn session_token(route: &Route, headers: &HeaderMap) -> Option<u64> {
    let text = match route.affinity.as_deref()? {
        Affinity::Cookie { name, .. } => message::cookie(headers, name),
        Affinity::Header(name) => message::header_text(headers, name),
    };
    u64::from_str_radix(text?, 16).ok()
}

/// Starts session affinity by adding a cookie or a header to the response. The value is a hash that
/// identifies the endpoint. The client's later requests can then go to the same endpoint.
pub(crate) fn start_session(
    affinity: &Affinity,
    endpoint: &Endpoint,
    tls: bool,
    headers: &mut HeaderMap,
) {
    let token = format!("{:016x}", endpoint.identity_hash());
    match affinity {
        Affinity::Cookie { name, attributes } => {
            let secure = if tls && !attributes.contains("; Secure") { "; Secure" } else { "" };
            headers.append(
                http::header::SET_COOKIE,
                message::header_value_or_empty(format!("{name}={token}; {attributes}{secure}")),
            );
        }
        Affinity::Header(name) => _ = headers.insert(name, message::header_value_or_empty(token)),
    }
}

fn session_endpoint_index(members: &EndpointSnapshot, session: u64) -> Option<usize> {
    members.states.iter().position(|state| state.token == session)
}

fn is_ejected(state: &EndpointState, client: &Dialler, now: Instant) -> bool {
    state.health.lock_for_client(client).ejected_until.is_some_and(|end| now < end)
}

impl std::ops::Deref for ChosenEndpoint {
    type Target = Endpoint;

    fn deref(&self) -> &Endpoint {
        &self.0.list[self.1]
    }
}

impl Drop for ChosenEndpoint {
    fn drop(&mut self) {
        self.0.states[self.1].open_requests.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    fn endpoints_named(pods: &str) -> Vec<Endpoint> {
        let endpoint =
            |pod: &str| Endpoint { address: Address::Name(pod.into(), 80), pod: pod.into() };
        pods.split(' ').map(endpoint).collect()
    }

    /// Picks an endpoint 64 times, and returns the sorted names of the pods that were picked.
    fn picked_pods(choice: EndpointPicker<'_>, endpoints: &Endpoints) -> String {
        let pod = |_| choice.pick_endpoint(endpoints, Dialler::PROCESS, &[]).unwrap().pod.clone();
        BTreeSet::from_iter((0..64).map(pod)).into_iter().collect()
    }

    #[test]
    fn open_requests_count_across_changes_of_the_list() {
        let choice = EndpointPicker {
            algorithm: BalancingAlgorithm::LeastRequest,
            ..EndpointPicker::default()
        };
        let endpoints = Endpoints::new(endpoints_named("a b"));
        let open = pick_round_robin(&endpoints);
        endpoints.set(endpoints_named("c b a"));
        assert_eq!(picked_pods(choice, &endpoints), "bc");
        drop(open);
        assert_eq!(picked_pods(choice, &endpoints), "abc");
    }

    #[test]
    fn a_dual_stack_pod_has_one_turn() {
        let addresses = ["10.0.0.1:80", "[fd00::1]:80", "10.0.0.2:80", "[fd00::2]:80"];
        let addresses = addresses.map(|text| Address::Ip(text.parse().unwrap()));
        let both = endpoints_named("a a b b").into_iter().zip(addresses.clone());
        let endpoints = Endpoints::new(
            both.map(|(endpoint, address)| Endpoint { address, ..endpoint }).collect(),
        );
        let turns = || [(); 4].map(|()| pick_round_robin(&endpoints).unwrap().1);
        assert_eq!(turns(), [0, 2, 0, 2]);
        pool::mark_down(Dialler::PROCESS, &addresses[2]);
        assert_eq!(turns(), [0, 3, 0, 3]);
        let failover =
            EndpointPicker::default().pick_endpoint(&endpoints, Dialler::PROCESS, &addresses[2..3]);
        assert_eq!(failover.unwrap().1, 3);
    }

    #[test]
    fn an_early_connection_and_its_request_have_one_turn() {
        let addresses = [1, 2].map(|last| SocketAddr::from(([10, 0, 1, last], 80)));
        let list = addresses
            .map(|address| Endpoint { address: Address::Ip(address), pod: address.to_string() });
        let endpoints = Endpoints::new(list.into());
        let requests = [(); 4].map(|()| {
            let dialled = addresses[pick_round_robin(&endpoints).unwrap().1];
            let choice = EndpointPicker::default()
                .prefer_already_connected_endpoint(&endpoints, Some(dialled));
            choice.pick_endpoint(&endpoints, Dialler::PROCESS, &[]).unwrap().1
        });
        assert_eq!(requests, [0, 1, 0, 1]);
    }

    #[test]
    fn a_key_moves_only_with_its_endpoint() {
        let before = Endpoints::new(endpoints_named("a b c d"));
        let after = Endpoints::new(endpoints_named("d b a"));
        let mut owners = BTreeSet::new();
        for key in 0..50 {
            let hash = |subset| EndpointPicker {
                algorithm: BalancingAlgorithm::Hash { key, subset },
                ..EndpointPicker::default()
            };
            let owner = picked_pods(hash(1), &before);
            assert_eq!(picked_pods(hash(1), &after) == owner, owner != "c");
            assert_eq!(picked_pods(hash(2), &before).len(), 2);
            owners.insert(owner);
        }
        assert_eq!(String::from_iter(owners), "abcd");
    }

    #[test]
    fn requests_without_the_key_are_spread() {
        let balance = Balance::Hash(Template::parse("$http_x_user").unwrap(), 1);
        let endpoints = Endpoints::new(endpoints_named("a b c"));
        for (key, pods) in [("", 3), ("jane", 1)] {
            let algorithm = BalancingAlgorithm::from_setting(Some(&balance), &|_| key.into());
            assert_eq!(
                picked_pods(EndpointPicker { algorithm, ..EndpointPicker::default() }, &endpoints)
                    .len(),
                pods
            );
        }
    }

    #[test]
    fn a_client_keeps_its_endpoint_when_others_join() {
        for key in 0..20 {
            let choice = EndpointPicker {
                algorithm: BalancingAlgorithm::Client { key },
                ..EndpointPicker::default()
            };
            let endpoints = Endpoints::new(endpoints_named("a"));
            assert_eq!(picked_pods(choice, &endpoints), "a");
            endpoints.set(endpoints_named("a b c"));
            assert_eq!(picked_pods(choice, &endpoints), "a");
            endpoints.set(endpoints_named("b c"));
            assert_eq!(picked_pods(choice, &endpoints).len(), 1);
        }
    }

    #[test]
    fn failures_in_a_row_eject_a_share_of_the_endpoints() {
        for (seconds, max_percent, expected) in
            [(3600, 50, "ad"), (3600, 10, "acd"), (3600, 100, "a"), (0, 50, "abcd")]
        {
            let ejection = Ejection {
                consecutive_failures: 2,
                duration: Duration::from_secs(seconds),
                max_percent,
                ..Ejection::default()
            };
            let endpoints = Endpoints::new(endpoints_named("a b c d"));
            for results in ["x.x", "xx", ".xx", "xxx"] {
                let chosen = pick_round_robin(&endpoints).unwrap();
                for result in results.chars() {
                    chosen.record_success_or_failure(
                        &ejection,
                        Dialler::PROCESS,
                        TrafficKind::Stream,
                        false,
                    );
                    chosen.record_success_or_failure(
                        &ejection,
                        Dialler::PROCESS,
                        TrafficKind::Request,
                        result == 'x',
                    );
                }
            }
            let choice = EndpointPicker { ejection: Some(&ejection), ..EndpointPicker::default() };
            assert_eq!(picked_pods(choice, &endpoints), expected);
            assert_eq!(picked_pods(EndpointPicker::default(), &endpoints), "abcd");
            let neighbour = Dialler::new(Dialler::default());
            let picks =
                (0..4).map(|_| choice.pick_endpoint(&endpoints, &neighbour, &[]).unwrap().1);
            assert_eq!(BTreeSet::from_iter(picks).len(), 4);
        }
    }
}
