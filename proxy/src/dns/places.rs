//! Limits how many pending queries and open sockets the clients of cluster DNS can cause.
//!
//! A query uses memory while it waits. Each TCP connection and each socket to another name server
//! uses an open file, and the rest of the agent needs open files too. There is a total limit and a
//! limit per client. The limit per client keeps a single pod from blocking DNS for all other pods.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

/// The maximum number of pending queries of all clients together.
const MAX_PENDING_QUERIES: usize = 1024;

/// The maximum number of pending queries of one client.
const MAX_PENDING_QUERIES_PER_CLIENT: usize = 256;

/// The maximum number of sockets that one limiter allows. It is four times the limit for queries,
/// because a pending query may wait for four name servers at once.
const MAX_SOCKETS: usize = 4 * MAX_PENDING_QUERIES;

/// Limits how many queries or sockets the clients may have, both in total and per client. Clones of
/// a limiter share the same counts.
#[derive(Debug, Clone)]
pub(super) struct PerClientLimiter {
    total_limit: usize,
    per_client_limit: usize,
    /// The number of permits that each client has now. The lock is never held across an `await`.
    permits_by_client: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A client's permission for one pending query or one open socket. Dropping the permit returns it
/// to its limiter.
#[derive(Debug)]
pub(super) struct ClientPermit {
    limiter: PerClientLimiter,
    client: IpAddr,
}

/// One DNS client's handle to a shared limiter. It gives the client permits for pending queries or
/// open sockets.
#[derive(Debug, Clone)]
pub(super) struct ClientQuota {
    limiter: PerClientLimiter,
    client: IpAddr,
}

impl Default for PerClientLimiter {
    fn default() -> Self {
        Self::new(MAX_PENDING_QUERIES, MAX_PENDING_QUERIES_PER_CLIENT)
    }
}

impl PerClientLimiter {
    pub(super) fn new(total_limit: usize, per_client_limit: usize) -> Self {
        Self { total_limit, per_client_limit, permits_by_client: Arc::default() }
    }

    /// Creates a limiter for open sockets: either TCP connections from DNS clients, or sockets to
    /// other name servers. Its limits are derived from the process's limit on open files.
    pub(super) fn for_sockets() -> Self {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self::for_open_file_limit(usize::try_from(open_files).unwrap_or(usize::MAX))
    }

    /// Creates a limiter for one kind of socket, in a process that may have this number of
    /// `open_files`.
    ///
    /// A DNS server has two kinds of sockets: TCP connections from clients, and sockets to other
    /// name servers. A master may also run a second server for kubelets. Each kind gets an eighth
    /// of the open files, so that at least half of them remain for other work.
    fn for_open_file_limit(open_files: usize) -> Self {
        let total_limit = (open_files / 8).min(MAX_SOCKETS);
        let per_client_limit = total_limit.div_ceil(4);
        Self::new(total_limit, per_client_limit)
    }

    pub(super) fn quota_for(&self, client: IpAddr) -> ClientQuota {
        ClientQuota { limiter: self.clone(), client }
    }

    /// Acquires a permit for one query or socket of `client`. Returns `None` if the client's limit
    /// or the total limit is reached.
    pub(super) fn try_acquire(&self, client: IpAddr) -> Option<ClientPermit> {
        let mut permits_by_client = self.permits_by_client.lock();
        let client_count = permits_by_client.get(&client).copied().unwrap_or_default();
        if client_count >= self.per_client_limit {
            return None;
        }
        let total_count: usize = permits_by_client.values().sum();
        if total_count >= self.total_limit {
            return None;
        }
        permits_by_client.insert(client, client_count + 1);
        Some(ClientPermit { limiter: self.clone(), client })
    }
}

impl ClientQuota {
    /// Acquires a permit for one more pending query or open socket of this DNS client. Returns
    /// `None` if the client's limit or the total limit is reached.
    pub(super) fn try_acquire(&self) -> Option<ClientPermit> {
        self.limiter.try_acquire(self.client)
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        let mut permits_by_client = self.limiter.permits_by_client.lock();
        let Some(count) = permits_by_client.get_mut(&self.client) else { return };
        *count -= 1;
        if *count == 0 {
            permits_by_client.remove(&self.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_applies_per_client() {
        let limiter = PerClientLimiter::new(3, 2);
        let [flood, other, late] = [1, 2, 3].map(|last| IpAddr::from([10, 244, 0, last]));
        let first = limiter.try_acquire(flood);
        let _second = limiter.try_acquire(flood).unwrap();
        assert!(first.is_some() && limiter.try_acquire(flood).is_none(), "its share is used up");
        let _third = limiter.try_acquire(other).unwrap();
        assert!(limiter.try_acquire(late).is_none(), "all are taken");
        drop(first);
        assert!(limiter.try_acquire(late).is_some(), "one was given back");
    }

    #[test]
    fn sockets_take_only_a_part_of_the_open_files() {
        for (open_files, expected) in [(256, (32, 8)), (1024, (128, 32)), (1 << 20, (4096, 1024))] {
            let limiter = PerClientLimiter::for_open_file_limit(open_files);
            assert_eq!((limiter.total_limit, limiter.per_client_limit), expected, "{open_files}");
        }
    }
}
