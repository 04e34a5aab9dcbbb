//! Lists the IP addresses of this machine's interfaces.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use skiff_util::ip::Family;

/// Returns a node's fixed address ([`Family::private`]) with a prefix length. The node offers
/// services to itself and to its pods at this address. The result is `127.0.0.115/8` for IPv4, and
/// a single address (`/128`) for IPv6.
///
/// Only this machine itself may send directly to the returned network. Pods reach it through
/// Service addresses.
pub fn loopback(family: Family) -> IpNet {
    IpNet::new_assert(family.private(), family.pick(8, 128))
}

/// Returns all IP addresses of this machine, each with the name of its interface.
pub fn addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))?;
        Some((entry.interface_name, ip))
    });
    Ok(addresses.collect())
}

/// Returns the name of the interface that has `address`, or `None` if no interface has it.
pub fn interface_with(address: IpAddr) -> io::Result<Option<String>> {
    Ok(addresses()?.into_iter().find(|(_, ip)| *ip == address).map(|(name, _)| name))
}
