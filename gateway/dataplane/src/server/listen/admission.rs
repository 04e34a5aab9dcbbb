//! Limits the number of connections, so that one client cannot use up the capacity of the proxy.
//!
//! Any client may use the first half of the capacity, because many users can share one address. The
//! second half is reserved for addresses that have few connections, and for trusted proxies.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) struct ConnectionLimiter {
    capacity: usize,
    counts: Mutex<ConnectionCounts>,
}

#[derive(Default)]
struct ConnectionCounts {
    by_client: HashMap<IpAddr, usize>,
    open: usize,
    refused: u64,
}

/// The permission for one connection. It counts against the connection limit until it is dropped.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    pub(super) client: IpAddr,
    is_proxy: bool,
}

impl ConnectionLimiter {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        // Allow three file descriptors for each client. A client may also need a backend
        // connection, and idle backend connections use descriptors too.
        let affordable =
            getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize / 3);
        Arc::new(Self { capacity: capacity.min(affordable), counts: Mutex::default() })
    }

    /// Counts a new connection of `client`. Returns `None` if the connection would exceed a limit.
    pub(super) fn try_admit(
        self: &Arc<Self>,
        client: IpAddr,
        is_proxy: bool,
    ) -> Option<ConnectionPermit> {
        let mut counts = self.counts.lock();
        let client_connections = counts.by_client.get(&client).copied().unwrap_or(0);
        let is_full = counts.open >= self.capacity;
        let is_half_full = counts.open >= self.capacity / 2;
        let may_use_reserve = is_proxy || client_connections <= self.capacity / 128;
        if is_full || (is_half_full && !may_use_reserve) {
            counts.refused += 1;
            return None;
        }
        counts.open += 1;
        counts.by_client.insert(client, client_connections + 1);
        Some(ConnectionPermit { limiter: self.clone(), client, is_proxy })
    }

    pub(crate) fn open_and_refused_counts(&self) -> (u64, u64) {
        let counts = self.counts.lock();
        (counts.open as u64, counts.refused)
    }
}

impl ConnectionPermit {
    /// Counts one more connection of the same client, and returns the permit for it. Returns `None`
    /// if that would exceed the proxy's connection limit, in total or for this client.
    pub(super) fn try_admit_again(&self) -> Option<Self> {
        self.limiter.try_admit(self.client, self.is_proxy)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock();
        counts.open -= 1;
        if let Some(client_connections @ 2..) = counts.by_client.remove(&self.client) {
            counts.by_client.insert(self.client, client_connections - 1);
        }
    }
}
