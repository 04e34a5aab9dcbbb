//! Addresses of this machine.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use skiff_ip::Family;

/// [`Family::private`] with the network that only the machine itself may address. Pods reach
/// it through service addresses.
pub fn loopback(family: Family) -> IpNet {
    IpNet::new_assert(family.private(), family.pick(8, 128))
}

/// All addresses, each with the name of its interface.
pub fn addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))?;
        Some((entry.interface_name, ip))
    });
    Ok(addresses.collect())
}

/// The name of the interface that has this address.
pub fn interface_with(address: IpAddr) -> io::Result<Option<String>> {
    Ok(addresses()?.into_iter().find(|(_, ip)| *ip == address).map(|(name, _)| name))
}
