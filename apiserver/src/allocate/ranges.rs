//! Ranges of addresses and ports for allocations.
//!
//! Picks are random, so that two concurrent writers seldom pick the same. The low end
//! of a range is used last, because users request specific numbers there.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use rand::Rng as _;

use crate::config::nth_address;

/// Number of random picks before the range is searched in order.
const TRIES: usize = 32;

/// The addresses of a network, without the network and broadcast addresses.
#[derive(Debug, Clone)]
pub(super) struct Addresses {
    network: IpNet,
}

impl Addresses {
    pub(super) fn new(network: IpNet) -> Self {
        Self { network }
    }

    /// Number of usable addresses.
    fn size(&self) -> u32 {
        let bits = self.network.max_prefix_len() - self.network.prefix_len();
        // Of a large network only the first 2^20 addresses are used.
        let all = if bits >= 20 { 1 << 20 } else { 1u32 << bits };
        all.saturating_sub(2)
    }

    pub(super) fn pick(&self, free: impl Fn(&IpAddr) -> bool) -> Option<IpAddr> {
        let size = self.size();
        // As upstream, 16 to 256 low addresses are reserved for explicit requests.
        let reserved = (size / 16).clamp(16, 256).min(size);
        pick(reserved, size, |n| free(&nth_address(&self.network, n + 1)))
            .map(|n| nth_address(&self.network, n + 1))
    }

    /// Checks a requested address.
    pub(super) fn check(&self, asked: &str, free: impl Fn(&IpAddr) -> bool) -> Result<(), Refusal> {
        let Ok(address) = asked.parse::<IpAddr>() else {
            return Err(Refusal::NoAddress);
        };
        let usable = self.network.contains(&address)
            && address != self.network.network()
            && (address.is_ipv6() || address != self.network.broadcast());
        if !usable {
            return Err(Refusal::AddressOutside(self.network));
        }
        if free(&address) { Ok(()) } else { Err(Refusal::AddressTaken) }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Ports {
    range: RangeInclusive<u16>,
}

impl Ports {
    pub(super) fn new(range: RangeInclusive<u16>) -> Self {
        Self { range }
    }

    pub(super) fn pick(&self, free: impl Fn(u16) -> bool) -> Option<u16> {
        let first = u32::from(*self.range.start());
        let last = u32::from(*self.range.end());
        let size = last - first + 1;
        // As upstream, 16 to 128 low ports are reserved for explicit requests.
        let reserved = if size < 32 { 0 } else { (size / 32).clamp(16, 128) };
        let port = |n: u32| u16::try_from(first + n).unwrap_or(*self.range.end());
        pick(reserved, size, |n| free(port(n))).map(port)
    }

    /// Checks a requested port.
    pub(super) fn check(&self, asked: i64, free: impl Fn(u16) -> bool) -> Result<(), Refusal> {
        match u16::try_from(asked).ok().filter(|port| self.range.contains(port)) {
            None => Err(Refusal::PortOutside(*self.range.start(), *self.range.end())),
            Some(port) if free(port) => Ok(()),
            Some(_) => Err(Refusal::PortTaken),
        }
    }
}

/// The reason why a requested address or port cannot be given.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("it is not an IP address")]
    NoAddress,
    #[error("the provided IP is not in the valid range. The range of valid IPs is {0}")]
    AddressOutside(IpNet),
    #[error("provided IP is already allocated")]
    AddressTaken,
    #[error("provided port is not in the valid range. The range of valid ports is {0}-{1}")]
    PortOutside(u16, u16),
    #[error("provided port is already allocated")]
    PortTaken,
}

/// A free number below `size`: a random one of at least `reserved`, then any such
/// number, then a reserved one.
fn pick(reserved: u32, size: u32, free: impl Fn(u32) -> bool) -> Option<u32> {
    if reserved < size {
        let mut random = rand::rng();
        for _ in 0..TRIES {
            let n = random.random_range(reserved..size);
            if free(n) {
                return Some(n);
            }
        }
    }
    (reserved..size).chain(0..reserved).find(|n| free(*n))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn all_usable_addresses_are_allocated() {
        let addresses = Addresses::new("10.0.0.0/27".parse().unwrap());
        let mut taken = HashSet::new();
        while let Some(address) = addresses.pick(|address| !taken.contains(address)) {
            taken.insert(address);
        }
        assert_eq!(taken.len(), 30);
        assert!(!taken.contains(&"10.0.0.0".parse().unwrap()));
        assert!(!taken.contains(&"10.0.0.31".parse().unwrap()));
    }

    #[test]
    fn low_addresses_are_allocated_last() {
        let addresses = Addresses::new("10.0.0.0/24".parse().unwrap());
        let lowest: IpAddr = "10.0.0.17".parse().unwrap();
        for _ in 0..200 {
            assert!(addresses.pick(|_| true).unwrap() >= lowest);
        }
    }

    #[test]
    fn requested_numbers_are_checked() {
        let addresses = Addresses::new("10.0.0.0/24".parse().unwrap());
        assert_eq!(addresses.check("10.0.0.9", |_| true), Ok(()));
        for (asked, free) in [
            ("10.0.0.9", false),
            ("10.0.1.9", true),
            ("10.0.0.0", true),
            ("10.0.0.255", true),
            ("x", true),
        ] {
            assert!(addresses.check(asked, |_| free).is_err(), "{asked}");
        }
        let ports = Ports::new(30000..=30010);
        assert_eq!(ports.check(30010, |_| true), Ok(()));
        for (asked, free) in [(30010, false), (29999, true), (30011, true), (-1, true)] {
            assert!(ports.check(asked, |_| free).is_err(), "{asked}");
        }
    }
}
