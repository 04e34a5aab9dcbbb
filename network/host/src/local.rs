//! Addresses of this machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use skiff_ip::Family;

/// The address and network at which pods reach servers of their own node, after the
/// translation of a service address.
///
/// For IPv4 this is the loopback. IPv6 has no `route_localnet`, and `::1` works on `lo`
/// only. A unique local address with a `local` route takes its place; its prefix spells
/// "skiff".
pub fn loopback(family: Family) -> IpNet {
    let substitute = Ipv6Addr::new(0xfd73, 0x6b69, 0x6666, 0, 0, 0, 0, 1);
    family.pick(IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8), IpAddr::V6(substitute).into())
}

/// All addresses, each with the name of its interface.
pub fn addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let all = nix::ifaddrs::getifaddrs()?.filter_map(|one| {
        let address = one.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))?;
        Some((one.interface_name, ip))
    });
    Ok(all.collect())
}

/// The name of the interface that has this address.
pub fn interface_with(address: IpAddr) -> io::Result<Option<String>> {
    Ok(addresses()?.into_iter().find(|(_, ip)| *ip == address).map(|(name, _)| name))
}
