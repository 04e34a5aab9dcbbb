//! The ranges from which cluster IPs and node ports are allocated.
//!
//! Free numbers are picked at random, so that two concurrent requests seldom pick the same number.
//! The low end of a range is used last, because users request specific numbers there.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use rand::RngExt as _;

use crate::config::nth_address;

/// To find a free cluster IP or node port, the allocator tries this many random candidates. After
/// that, it searches the range in order.
const RANDOM_ATTEMPTS: usize = 32;

/// The addresses of a network, without the network and broadcast addresses.
#[derive(Debug, Clone)]
pub(super) struct AddressRange {
    network: IpNet,
}

impl AddressRange {
    pub(super) fn new(network: IpNet) -> Self {
        Self { network }
    }

    /// Number of usable addresses.
    fn size(&self) -> u32 {
        let bits = self.network.max_prefix_len() - self.network.prefix_len();
        // In a large network, only the first 2^20 addresses are used.
        let all = if bits >= 20 { 1 << 20 } else { 1u32 << bits };
        all.saturating_sub(2)
    }

    pub(super) fn pick_free_address(&self, is_free: impl Fn(&IpAddr) -> bool) -> Option<IpAddr> {
        let size = self.size();
        // As in Kubernetes, the lowest 16 to 256 addresses are reserved for Services that request a
        // specific address.
        let reserved = (size / 16).clamp(16, 256).min(size);
        pick_free_number(reserved, size, |n| is_free(&nth_address(&self.network, n + 1)))
            .map(|n| nth_address(&self.network, n + 1))
    }

    /// Checks that a requested address is inside the range and is free.
    pub(super) fn check_requested_address(
        &self,
        requested: &str,
        is_free: impl Fn(&IpAddr) -> bool,
    ) -> Result<(), AllocationError> {
        let Ok(address) = requested.parse::<IpAddr>() else {
            return Err(AllocationError::InvalidAddress);
        };
        let usable = self.network.contains(&address)
            && address != self.network.network()
            && (address.is_ipv6() || address != self.network.broadcast());
        if !usable {
            return Err(AllocationError::AddressOutOfRange(self.network));
        }
        if is_free(&address) { Ok(()) } else { Err(AllocationError::AddressTaken) }
    }
}

#[derive(Debug, Clone)]
pub(super) struct PortRange {
    range: RangeInclusive<u16>,
}

impl PortRange {
    pub(super) fn new(range: RangeInclusive<u16>) -> Self {
        Self { range }
    }

    pub(super) fn pick_free_port(&self, is_free: impl Fn(u16) -> bool) -> Option<u16> {
        let first = u32::from(*self.range.start());
        let last = u32::from(*self.range.end());
        let size = last - first + 1;
        // As in Kubernetes, the lowest 16 to 128 ports are reserved for Services that request a
        // specific node port.
        let reserved = if size < 32 { 0 } else { (size / 32).clamp(16, 128) };
        let port = |n: u32| u16::try_from(first + n).unwrap_or(*self.range.end());
        pick_free_number(reserved, size, |n| is_free(port(n))).map(port)
    }

    /// Checks that a requested port is inside the range and is free.
    pub(super) fn check_requested_port(
        &self,
        requested: i64,
        is_free: impl Fn(u16) -> bool,
    ) -> Result<(), AllocationError> {
        match u16::try_from(requested).ok().filter(|port| self.range.contains(port)) {
            None => Err(AllocationError::PortOutOfRange(*self.range.start(), *self.range.end())),
            Some(port) if is_free(port) => Ok(()),
            Some(_) => Err(AllocationError::PortTaken),
        }
    }
}

/// The reason why a requested address or port cannot be allocated.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum AllocationError {
    #[error("the provided value is not an IP address")]
    InvalidAddress,
    #[error("the provided IP is not in the valid range. The range of valid IPs is {0}")]
    AddressOutOfRange(IpNet),
    #[error("provided IP is already allocated")]
    AddressTaken,
    #[error("provided port is not in the valid range. The range of valid ports is {0}-{1}")]
    PortOutOfRange(u16, u16),
    #[error("provided port is already allocated")]
    PortTaken,
}

/// Picks a free number below `size`. The numbers below `reserved` are used last.
///
/// The function first tries random unreserved numbers. Then it searches the unreserved numbers in
/// order, and finally the reserved numbers.
fn pick_free_number(reserved: u32, size: u32, is_free: impl Fn(u32) -> bool) -> Option<u32> {
    if reserved < size {
        let mut random = rand::rng();
        for _ in 0..RANDOM_ATTEMPTS {
            let n = random.random_range(reserved..size);
            if is_free(n) {
                return Some(n);
            }
        }
    }
    (reserved..size).chain(0..reserved).find(|n| is_free(*n))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn all_usable_addresses_are_allocated() {
        let addresses = AddressRange::new("10.0.0.0/27".parse().unwrap());
        let mut taken = HashSet::new();
        while let Some(address) = addresses.pick_free_address(|address| !taken.contains(address)) {
            taken.insert(address);
        }
        assert_eq!(taken.len(), 30);
        assert!(!taken.contains(&"10.0.0.0".parse().unwrap()));
        assert!(!taken.contains(&"10.0.0.31".parse().unwrap()));
    }

    #[test]
    fn low_addresses_are_allocated_last() {
        let addresses = AddressRange::new("10.0.0.0/24".parse().unwrap());
        let lowest: IpAddr = "10.0.0.17".parse().unwrap();
        for _ in 0..200 {
            assert!(addresses.pick_free_address(|_| true).unwrap() >= lowest);
        }
    }

    #[test]
    fn requested_numbers_are_checked() {
        let addresses = AddressRange::new("10.0.0.0/24".parse().unwrap());
        assert_eq!(addresses.check_requested_address("10.0.0.9", |_| true), Ok(()));
        for (requested, free) in [
            ("10.0.0.9", false),
            ("10.0.1.9", true),
            ("10.0.0.0", true),
            ("10.0.0.255", true),
            ("x", true),
        ] {
            assert!(addresses.check_requested_address(requested, |_| free).is_err(), "{requested}");
        }
        let ports = PortRange::new(30000..=30010);
        assert_eq!(ports.check_requested_port(30010, |_| true), Ok(()));
        for (requested, free) in [(30010, false), (29999, true), (30011, true), (-1, true)] {
            assert!(ports.check_requested_port(requested, |_| free).is_err(), "{requested}");
        }
    }
}
