//! Assigns IP addresses to the pods of one node.
//!
//! No two pods may have the same address. The pool therefore records which pod has which address of
//! the node's podCIDR. A pod is identified by a key, which is a hash of its UID. The pool only
//! keeps this record, and does no I/O.
//!
//! Clients may still send packets to a pod after the pod was deleted. These clients should get no
//! response, rather than a response from a different pod. So the free addresses form a queue. A
//! released address goes to the end, and remains unused for as long as possible.
//!
//! The pool is not saved to disk. After a restart, it adopts the addresses that the agent finds on
//! the existing interfaces and routes.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use ipnet::IpNet;

/// The maximum number of addresses in a pool. A limit is needed because an IPv6 podCIDR has 2^64
/// addresses.
const MAX_POOL_SIZE: usize = 4096;

/// The assigned and the free IP addresses of one podCIDR.
#[derive(Debug)]
pub(super) struct AddressPool {
    /// The address range from which pods get their addresses.
    cidr: IpNet,
    /// The address of each pod, by the key of the pod's veth pair.
    assigned: BTreeMap<String, IpAddr>,
    /// The free addresses, in the order in which they will be assigned.
    free: VecDeque<IpAddr>,
}

impl AddressPool {
    /// Creates a pool for the addresses of `cidr`. `adopted` contains the addresses that existing
    /// pods already have, by the key of each pod's veth pair.
    pub(super) fn new(cidr: IpNet, adopted: BTreeMap<String, IpAddr>) -> Self {
        let is_adopted = |ip: &IpAddr| adopted.values().any(|adopted_ip| adopted_ip == ip);
        let mut free: VecDeque<_> =
            assignable_addresses(cidr).filter(|ip| !is_adopted(ip)).collect();

        // First hand out the addresses above the highest address of any existing pod. The lower
        // free addresses were probably in use more recently, so move them to the end of the `free`
        // queue.
        if let Some(highest) = adopted.values().max() {
            let lower_count = free.iter().filter(|ip| *ip < highest).count();
            free.rotate_left(lower_count);
        }
        Self { cidr, assigned: adopted, free }
    }

    /// Returns the address of the pod with this key. If the pod has no address yet, it gets the
    /// address that has been free for the longest time. Returns `None` if no address is free.
    pub(super) fn assign(&mut self, key: &str) -> Option<IpAddr> {
        if let Some(ip) = self.assigned.get(key) {
            return Some(*ip);
        }
        let ip = self.free.pop_front()?;
        self.assigned.insert(key.to_owned(), ip);
        Some(ip)
    }

    /// Returns the address of the pod with this key, or `None` if the pod has no address.
    pub(super) fn address_of(&self, key: &str) -> Option<IpAddr> {
        self.assigned.get(key).copied()
    }

    /// Returns the address of each pod, by the key of the pod's veth pair.
    pub(super) fn assigned(&self) -> &BTreeMap<String, IpAddr> {
        &self.assigned
    }

    /// Releases the address of the pod with this key, so that the address can be assigned again.
    /// Does nothing if the pod has no address.
    pub(super) fn release(&mut self, key: &str) {
        let Some(ip) = self.assigned.remove(key) else { return };

        // A pod from before the agent's restart may have an address from the node's previous
        // podCIDR. Do not add such an address to the free addresses.
        if assignable_addresses(self.cidr).any(|assignable| assignable == ip) {
            self.free.push_back(ip);
        }
    }
}

/// Returns the addresses of `cidr` that pods may get. The first address of the range is excluded,
/// because the node's end of the VXLAN tunnel has that address.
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
