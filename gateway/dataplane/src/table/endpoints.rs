//! The endpoints of a backend, with the load and the failures of each.
//!
//! The list changes in place. An endpoint keeps its state while it stays in the list.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use tokio::sync::watch;

use super::load::LoadsByClient;
use super::per_client::PerClient;
use super::{Address, Endpoint, Fence, Policy};

/// The endpoints of a Service port, shared by all its routes.
#[derive(Default)]
pub struct Endpoints {
    members: watch::Sender<Arc<EndpointSnapshot>>,
    round_robin_counter: AtomicUsize,
    address_check: OnceLock<Fence>,
    /// See `StreamRoute::guarded`.
    pub(super) stream_policies: Vec<Arc<Policy>>,
    pub(crate) retry_debts: PerClient<RetryDebt>,
    /// The token of each client's endpoint, for `Balance::Client`.
    pub(crate) sessions: PerClient<Option<u64>>,
    pub(crate) loads: LoadsByClient,
}

/// One version of the list.
#[derive(Default)]
pub(crate) struct EndpointSnapshot {
    pub(crate) list: Arc<[Endpoint]>,
    /// One for each endpoint.
    pub(crate) states: Vec<Arc<EndpointState>>,
    /// The positions of each pod's first address and of its last. A dual-stack pod has two
    /// neighbouring endpoints, but one turn.
    pub(crate) pods: Vec<(usize, usize)>,
    has_ready: bool,
    /// The endpoints that exist, while none of them is ready or serving.
    unready: Vec<Endpoint>,
}

#[derive(Default)]
pub(crate) struct EndpointState {
    pub(crate) token: u64,
    pub(crate) open_requests: AtomicU32,
    pub(crate) health: PerClient<EndpointHealth>,
}

#[derive(Default)]
pub(crate) struct EndpointHealth {
    /// Of requests, and of streams. An endpoint that fails all requests still accepts connections.
    pub(crate) consecutive_failures: [u32; 2],
    pub(crate) ejected_until: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct RetryDebt {
    /// Hundredths of retries that later requests have not paid for yet.
    pub(crate) hundredths: u32,
    /// The time at which the allowance of free retries is whole again.
    pub(crate) allowance_refilled_at: Option<Instant>,
}

impl Endpoints {
    /// Creates a shared list.
    pub fn new(list: Vec<Endpoint>) -> Arc<Self> {
        let endpoints = Self::default();
        endpoints.set(list);
        Arc::new(endpoints)
    }

    /// Creates a list of one server that is not a pod.
    pub fn single(address: Address) -> Arc<Self> {
        Self::new(vec![Endpoint { address, pod: String::new() }])
    }

    /// Replaces the list and wakes the requests that wait for an endpoint.
    pub fn set(&self, list: Vec<Endpoint>) {
        self.replace_snapshot(!list.is_empty(), list, Vec::new());
    }

    /// Replaces the list with endpoints that are not ready, but serve while they terminate.
    pub fn set_terminating(&self, list: Vec<Endpoint>) {
        self.replace_snapshot(false, list, Vec::new());
    }

    /// Empties the list. A hop's open connections keep their endpoint if it is among `unready`.
    pub fn set_unready(&self, unready: Vec<Endpoint>) {
        self.replace_snapshot(false, Vec::new(), unready);
    }

    /// Puts a fence around a new list. The first one stays.
    pub fn restrict(&self, fence: Fence) {
        let _ = self.address_check.set(fence);
    }

    /// Returns the fence that each connection has to pass.
    pub fn fence(&self) -> Option<&Fence> {
        self.address_check.get()
    }

    /// Returns the current list.
    pub fn get(&self) -> Arc<[Endpoint]> {
        self.members.borrow().list.clone()
    }

    /// Tests for an endpoint that is not terminating.
    pub fn has_ready(&self) -> bool {
        self.members.borrow().has_ready
    }

    /// Waits until the list has an endpoint that is not terminating.
    pub async fn ready(&self) {
        self.wait_for(|members| members.has_ready).await;
    }

    /// Advances the round-robin counter.
    pub fn next_turn(&self) -> usize {
        self.round_robin_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the next turn without taking it.
    pub(crate) fn peek_round_robin_counter(&self) -> usize {
        self.round_robin_counter.load(Ordering::Relaxed)
    }

    /// Waits until no endpoint is ready.
    pub(crate) async fn wait_until_none_ready(&self) {
        self.wait_for(|members| !members.has_ready).await;
    }

    /// Waits for any endpoint, ready or terminating.
    pub(crate) async fn wait_until_serving(&self) {
        self.wait_for(|members| !members.list.is_empty()).await;
    }

    /// Returns the endpoint with this token, if it exists while none is ready.
    pub(crate) fn find_unready_by_token(&self, token: u64) -> Option<Endpoint> {
        self.members.borrow().unready.iter().find(|endpoint| endpoint.token() == token).cloned()
    }

    /// Waits until nothing is left for a client whose last endpoint has this token.
    pub(crate) async fn wait_until_none_usable(&self, token: &AtomicU64) {
        let is_other = |endpoint: &Endpoint| endpoint.token() != token.load(Ordering::Relaxed);
        self.wait_for(|members| members.list.is_empty() && members.unready.iter().all(is_other))
            .await;
    }

    pub(crate) fn snapshot(&self) -> Arc<EndpointSnapshot> {
        self.members.borrow().clone()
    }

    pub(super) fn with_stream_policies(policies: &[Arc<Policy>]) -> Arc<Self> {
        Arc::new(Self { stream_policies: policies.to_vec(), ..Self::default() })
    }

    async fn wait_for(&self, condition: impl Fn(&EndpointSnapshot) -> bool) {
        let _ = self.members.subscribe().wait_for(|members| condition(members)).await;
    }

    fn replace_snapshot(&self, has_ready: bool, list: Vec<Endpoint>, unready: Vec<Endpoint>) {
        let previous = self.snapshot();
        let states_by_token: HashMap<_, _> =
            previous.states.iter().map(|state| (state.token, state)).collect();
        let state = |token: u64| match states_by_token.get(&token) {
            Some(&state) => state.clone(),
            None => Arc::new(EndpointState { token, ..EndpointState::default() }),
        };
        let states = list.iter().map(Endpoint::token).map(state).collect();
        let mut pods: Vec<(usize, usize)> = Vec::new();
        for (index, endpoint) in list.iter().enumerate() {
            match pods.last_mut() {
                Some((_, last)) if list[*last].is_dual_stack_pair(endpoint) => *last = index,
                _ => pods.push((index, index)),
            }
        }
        self.members.send_replace(Arc::new(EndpointSnapshot {
            list: list.into(),
            states,
            pods,
            has_ready,
            unready,
        }));
    }
}

impl Endpoint {
    /// Returns a hash on which all gateways agree. Clients keep it in their session cookies.
    pub(crate) fn token(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one((&self.address, &self.pod))
    }

    fn is_dual_stack_pair(&self, next: &Self) -> bool {
        let Address::Ip(first) = &self.address else { return false };
        let Address::Ip(second) = &next.address else { return false };
        first.is_ipv4() && second.is_ipv6() && self.pod == next.pod && !self.pod.is_empty()
    }
}
