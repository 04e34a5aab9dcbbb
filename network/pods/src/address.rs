//! Pool of the node's pod addresses.
//!
//! Tracks which pod (by a hash of its UID) has which address of one podCIDR. Pure. A
//! released address goes to the end of the queue, so that it is unused for as long as
//! possible: clients of the old pod then get no response rather than one from another
//! pod.
//!
//! The pool is not stored. After a restart it adopts the addresses of existing
//! interfaces and routes.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use ipnet::IpNet;

/// Maximum number of addresses in a pool; an IPv6 podCIDR has 2^64.
const MAX_POOL_SIZE: usize = 4096;

/// Addresses of one podCIDR: assigned ones by key, free ones in order of assignment.
#[derive(Debug)]
pub(super) struct AddressPool {
    cidr: IpNet,
    assigned: BTreeMap<String, IpAddr>,
    free: VecDeque<IpAddr>,
}

impl AddressPool {
    /// A pool over the host addresses of `cidr`, with `adopted` already held.
    ///
    /// Excludes the network address, which is the node's end of the VXLAN tunnel.
    /// Assignment starts after the highest adopted address, since lower ones were
    /// probably in use more recently.
    pub(super) fn new(cidr: IpNet, adopted: BTreeMap<String, IpAddr>) -> Self {
        let is_adopted = |ip: &IpAddr| adopted.values().any(|adopted_ip| adopted_ip == ip);
        let mut free: VecDeque<_> =
            assignable_addresses(cidr).filter(|ip| !is_adopted(ip)).collect();

        // Continue after the highest adopted address. The free addresses below it were probably
        // in use more recently, so they move to the end of the queue.
        if let Some(highest) = adopted.values().max() {
            let lower_count = free.iter().filter(|ip| *ip < highest).count();
            free.rotate_left(lower_count);
        }
        Self { cidr, assigned: adopted, free }
    }

    /// The address of `key`, or the one that has been free for longest. `None` when all
    /// are assigned.
    pub(super) fn assign(&mut self, key: &str) -> Option<IpAddr> {
        if let Some(ip) = self.assigned.get(key) {
            return Some(*ip);
        }
        let ip = self.free.pop_front()?;
        self.assigned.insert(key.to_owned(), ip);
        Some(ip)
    }

    /// The address of `key`, if it has one.
    pub(super) fn address_of(&self, key: &str) -> Option<IpAddr> {
        self.assigned.get(key).copied()
    }

    /// Releases the address of `key`, if it has one.
    pub(super) fn release(&mut self, key: &str) {
        let Some(ip) = self.assigned.remove(key) else { return };

        // An adopted address may be from the node's previous podCIDR. Never assign it again.
        if assignable_addresses(self.cidr).any(|assignable| assignable == ip) {
            self.free.push_back(ip);
        }
    }
}

fn assignable_addresses(cidr: IpNet) -> impl Iterator<Item = IpAddr> {
    cidr.hosts().filter(move |ip| *ip != cidr.network()).take(MAX_POOL_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_ip(last_byte: u8) -> IpAddr {
        IpAddr::from([10, 244, 1, last_byte])
    }

    fn pool_with_adopted(prefix: &str, adopted: &[(&str, u8)]) -> AddressPool {
        let adopted =
            adopted.iter().map(|(key, last)| ((*key).to_owned(), pod_ip(*last))).collect();
        AddressPool::new(prefix.parse().unwrap(), adopted)
    }

    #[test]
    fn released_addresses_are_reused_last() {
        let mut pool = pool_with_adopted("10.244.1.0/29", &[]);
        assert_eq!(pool.assign("a"), Some(pod_ip(1)));
        assert_eq!(pool.assign("b"), Some(pod_ip(2)));
        assert_eq!(pool.assign("a"), Some(pod_ip(1)), "same key, same address");
        pool.release("a");
        pool.release("a");
        for (key, last) in [("c", 3), ("d", 4), ("e", 5), ("f", 6), ("g", 1)] {
            assert_eq!(pool.assign(key), Some(pod_ip(last)), "{key}");
        }
        assert_eq!(pool.assign("h"), None, "all six are held");
    }

    #[test]
    fn adopted_addresses_are_never_handed_out() {
        let mut pool = pool_with_adopted("10.244.1.0/29", &[("x", 3), ("y", 2)]);
        let order: Vec<_> = ["a", "b", "c", "d"].iter().map(|key| pool.assign(key)).collect();
        assert_eq!(order, [4, 5, 6, 1].map(|last| Some(pod_ip(last))));
        assert_eq!(pool.assign("z"), None);
        assert_eq!(pool.assign("x"), Some(pod_ip(3)));
    }

    #[test]
    fn addresses_outside_the_pod_cidr_are_not_reused() {
        let mut pool = pool_with_adopted("10.244.1.8/30", &[("old", 200)]);
        pool.release("old");
        assert_eq!(pool.assign("a"), Some(pod_ip(9)));
        assert_eq!(pool.assign("b"), Some(pod_ip(10)));
        assert_eq!(pool.assign("c"), None);
    }
}
