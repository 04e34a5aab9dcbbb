//! The list of a backend's endpoints, with the open requests and the failures of each endpoint.
//!
//! The list is updated in place, without a new routing table. An endpoint keeps its state for as
//! long as it is in the list.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use tokio::sync::watch;

use super::load::PoolLimitersByClient;
use super::per_client::PerClient;
use super::{Address, Endpoint, Fence};

/// The endpoints of one Service port. All routes to that port share this list.
#[derive(Default)]
pub struct Endpoints {
    members: watch::Sender<Arc<EndpointSnapshot>>,
    round_robin_counter: AtomicUsize,
    address_check: OnceLock<Fence>,
    pub(crate) retry_debts: PerClient<RetryBudgetUsage>,
    /// For each client, the hash that identifies its last used endpoint. Only the load-balancing
    /// method `Balance::Client` needs this.
    pub(crate) sessions: PerClient<Option<u64>>,
    pub(crate) loads: PoolLimitersByClient,
}

/// A snapshot of the endpoint list. Each update of the list creates a new snapshot.
#[derive(Default)]
pub(crate) struct EndpointSnapshot {
    pub(crate) list: Arc<[Endpoint]>,
    /// The state of each endpoint, in the same order as `list`.
    pub(crate) states: Vec<Arc<EndpointState>>,
    /// For each pod, the indexes of its first and its last address in `list`. A dual-stack pod has
    /// two consecutive elements in `list`, one for IPv4 and one for IPv6. Load balancing counts
    /// that pod only once.
    pub(crate) pods: Vec<(usize, usize)>,
    has_ready: bool,
    /// The endpoints that exist but are not ready. This list is filled only while no endpoint is
    /// ready or serving.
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
    /// The number of failures in a row: first for HTTP requests, then for TCP streams. They are
    /// counted separately, because an endpoint that fails all requests may still accept
    /// connections.
    pub(crate) consecutive_failures: [u32; 2],
    pub(crate) ejected_until: Option<Instant>,
}

/// The part of a retry budget that one client has used up.
#[derive(Default)]
pub(crate) struct RetryBudgetUsage {
    /// The used part of the retry budget, in hundredths of a retry. Each retry adds 100. If the
    /// budget allows retries for 20% of the requests, for example, each later request subtracts 20.
    pub(crate) hundredths: u32,
    /// If a retry budget sets no percentage, a client also gets a few extra retries. They become
    /// available again over time. This is the time when all extra retries are available again.
    pub(crate) allowance_refilled_at: Option<Instant>,
}

impl Endpoints {
    /// Creates an endpoint list that several routes can share.
    pub fn new(list: Vec<Endpoint>) -> Arc<Self> {
        let endpoints = Self::default();
        endpoints.set(list);
        Arc::new(endpoints)
    }

    /// Creates an endpoint list whose only endpoint is `address`. The endpoint does not belong to a
    /// pod.
    pub fn single(address: Address) -> Arc<Self> {
        Self::new(vec![Endpoint { address, pod: String::new() }])
    }

    /// Replaces the list and wakes the requests that wait for an endpoint.
    pub fn set(&self, list: Vec<Endpoint>) {
        self.replace_snapshot(!list.is_empty(), list, Vec::new());
    }

    /// Replaces all endpoints by those in `list`, and marks them as terminating. Terminating
    /// endpoints are no longer ready, but they still serve requests.
    pub fn set_terminating(&self, list: Vec<Endpoint>) {
        self.replace_snapshot(false, list, Vec::new());
    }

    /// Empties the list, because no endpoint is ready. An open connection through the mesh proxy
    /// keeps using its endpoint if that endpoint is in `unready`.
    pub fn set_unready(&self, unready: Vec<Endpoint>) {
        self.replace_snapshot(false, Vec::new(), unready);
    }

    /// Sets the address check for these endpoints. The check decides which IP addresses the proxy
    /// may connect to. Call this right after creating the `Endpoints`. If a check is already set,
    /// the call has no effect.
    pub fn restrict(&self, fence: Fence) {
        let _ = self.address_check.set(fence);
    }

    /// Returns the address check for these endpoints, if there is one. The check decides which IP
    /// addresses the proxy may connect to. Each new connection must pass it.
    pub fn fence(&self) -> Option<&Fence> {
        self.address_check.get()
    }

    /// Returns the current list of endpoints.
    pub fn get(&self) -> Arc<[Endpoint]> {
        self.members.borrow().list.clone()
    }

    /// Returns whether the list has a ready endpoint. Terminating endpoints do not count.
    pub(crate) fn has_ready(&self) -> bool {
        self.members.borrow().has_ready
    }

    /// Waits until the backend has at least one ready endpoint. Terminating endpoints do not count.
    pub async fn ready(&self) {
        self.wait_for(|members| members.has_ready).await;
    }

    /// Increments the round-robin counter, and returns its previous value.
    pub(crate) fn next_turn(&self) -> usize {
        self.round_robin_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the value of the round-robin counter without incrementing it.
    pub(crate) fn peek_round_robin_counter(&self) -> usize {
        self.round_robin_counter.load(Ordering::Relaxed)
    }

    /// Waits until no endpoint is ready.
    pub(crate) async fn wait_until_no_endpoint_ready(&self) {
        self.wait_for(|members| !members.has_ready).await;
    }

    /// Waits until the backend has at least one endpoint that serves requests. That endpoint may be
    /// ready or terminating.
    pub(crate) async fn wait_until_serving(&self) {
        self.wait_for(|members| !members.list.is_empty()).await;
    }

    /// Searches the unready endpoints for the endpoint with the identifying hash `token`. Unready
    /// endpoints are recorded only while no endpoint is ready or serving.
    pub(crate) fn find_unready_endpoint_by_hash(&self, token: u64) -> Option<Endpoint> {
        self.members
            .borrow()
            .unready
            .iter()
            .find(|endpoint| endpoint.identity_hash() == token)
            .cloned()
    }

    /// Waits until a client has no endpoint left to use. This is the case when no endpoint serves
    /// requests, and the endpoint that the client last used no longer exists. `token` is the hash
    /// that identifies that last endpoint.
    pub(crate) async fn wait_until_no_endpoint_usable(&self, token: &AtomicU64) {
        let is_other =
            |endpoint: &Endpoint| endpoint.identity_hash() != token.load(Ordering::Relaxed);
        self.wait_for(|members| members.list.is_empty() && members.unready.iter().all(is_other))
            .await;
    }

    pub(crate) fn snapshot(&self) -> Arc<EndpointSnapshot> {
        self.members.borrow().clone()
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
        let states = list.iter().map(Endpoint::identity_hash).map(state).collect();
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
    /// Returns a hash that identifies the endpoint. The hash is the same on all gateways. Clients
    /// store this token in their session cookies.
    pub(crate) fn identity_hash(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one((&self.address, &self.pod))
    }

    /// Returns whether `self` and `next` are the IPv4 and the IPv6 address of the same pod, in this
    /// order.
    fn is_dual_stack_pair(&self, next: &Self) -> bool {
        let Address::Ip(first) = &self.address else { return false };
        let Address::Ip(second) = &next.address else { return false };
        first.is_ipv4() && second.is_ipv6() && self.pod == next.pod && !self.pod.is_empty()
    }
}
