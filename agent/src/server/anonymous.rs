//! Limits connections without a client certificate per address.
//!
//! Every host that reaches the node can connect to port 10250. A client that opens many
//! connections exhausts only its own limit, not the agent's file descriptors, so the
//! API server can still connect.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Maximum number of connections per address that are in their handshake or have no
/// certificate.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 64;

/// Number of such connections by address.
#[derive(Debug, Clone, Default)]
pub(super) struct AnonymousConnections(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// A counted connection; released on drop.
#[derive(Debug)]
pub(super) struct AnonymousConnection {
    anonymous: AnonymousConnections,
    address: IpAddr,
}

impl AnonymousConnections {
    /// Counts a new connection; `None` if its address has reached the limit.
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
