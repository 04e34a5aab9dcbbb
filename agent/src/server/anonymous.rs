//! Limits how many connections without a client certificate each IP address may have.
//!
//! Every host that can reach the node can connect to port 10250. With this limit, a client cannot
//! use up the agent's file descriptors by opening many connections. So the API server can still
//! connect.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The maximum number of connections from one IP address that are still in their TLS handshake or
/// have no client certificate.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 64;

/// Counts the open connections without a client certificate for each IP address.
#[derive(Debug, Clone, Default)]
pub(super) struct AnonymousConnections(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// Represents one open connection without a client certificate. Each IP address may have only a
/// limited number of such connections. Dropping this value lowers the count for its IP address.
#[derive(Debug)]
pub(super) struct AnonymousConnection {
    anonymous: AnonymousConnections,
    address: IpAddr,
}

impl AnonymousConnections {
    /// Counts a new connection from `address`. Returns `None` if that address has reached its
    /// limit.
    pub(super) fn try_add_connection(&self, address: IpAddr) -> Option<AnonymousConnection> {
        let mut counts = self.0.lock();
        let count = counts.entry(address).or_default();
        if *count >= MAX_CONNECTIONS_PER_ADDRESS {
            return None;
        }
        *count += 1;
        Some(AnonymousConnection { anonymous: self.clone(), address })
    }
}

impl Drop for AnonymousConnection {
    fn drop(&mut self) {
        let mut counts = self.anonymous.0.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_applies_per_address() {
        let anonymous = AnonymousConnections::default();
        let [greedy, other] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse().unwrap());
        let mut open: Vec<_> = (0..MAX_CONNECTIONS_PER_ADDRESS)
            .map(|_| anonymous.try_add_connection(greedy).unwrap())
            .collect();
        assert!(anonymous.try_add_connection(greedy).is_none());
        assert!(anonymous.try_add_connection(other).is_some());
        open.pop();
        assert!(anonymous.try_add_connection(greedy).is_some(), "one has left");
        drop(open);
        assert!(anonymous.0.lock().is_empty());
    }
}
