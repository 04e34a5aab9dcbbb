//! Builds and reads the netlink messages that describe routes, in the same way for IPv4 and IPv6.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::{Handle, RouteMessageBuilder};
use skiff_util::ip::Family;

use crate::netlink::{self, NetlinkError};

/// The routing protocol number (`proto` in `ip route`) that marks the pod network's routes.
pub const POD_PROTOCOL: u8 = 115;
/// The routing protocol number (`proto` in `ip route`) that marks the service proxy's routes.
pub const SERVICE_PROTOCOL: u8 = 116;

/// The metric of Skiff's routes to a whole address range of the cluster. The value is very high,
/// and the route with the lowest metric wins. So if the host has a route to the same range, both
/// routes can exist, and the host's route is used.
pub const LAST_RESORT: u32 = 1_000_000;

/// Lists the routes of one IP family from all routing tables.
pub async fn list(handle: &Handle, family: Family) -> Result<Vec<RouteMessage>, rtnetlink::Error> {
    let family = address_family(family);
    netlink::dump(|| handle.route().dump().match_family(family).execute()).await
}

/// Lists the IPv4 and IPv6 routes from all routing tables.
pub(crate) async fn list_all() -> io::Result<Vec<RouteMessage>> {
    let handle = netlink::connect()?;
    let mut routes = Vec::new();
    for family in Family::ALL {
        let listed = list(&handle, family).await.map_err(NetlinkError);
        routes.extend(listed.map_err(io::Error::other)?);
    }
    Ok(routes)
}

/// Returns the value that stands for an IP family in netlink messages.
pub fn address_family(family: Family) -> AddressFamily {
    family.pick(AddressFamily::Inet, AddressFamily::Inet6)
}

/// Starts building a route to `network`, like `ip route add NETWORK via GATEWAY proto PROTOCOL`.
pub fn to(network: IpNet, gateway: Option<IpAddr>, protocol: u8) -> RouteMessageBuilder<IpAddr> {
    // `new_static` starts with a unicast route in the main table.
    let route = RouteMessageBuilder::<IpAddr>::new_static()
        .protocol(RouteProtocol::Other(protocol))
        .destination_prefix(network.network(), network.prefix_len());
    match gateway {
        Some(gateway) => route.gateway(gateway),
        None => route,
    }
}

/// Returns the destination network of a route, or `None` for a default route.
pub fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => to_ip_address(address),
        _ => None,
    })?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

/// Returns the destination network of a route. For a default route, this is `0.0.0.0/0` or `::/0`.
pub fn network(route: &RouteMessage) -> IpNet {
    let is_ipv6 = route.header.address_family == AddressFamily::Inet6;
    let family = if is_ipv6 { Family::V6 } else { Family::V4 };
    destination(route).unwrap_or(IpNet::new_assert(family.unspecified(), 0))
}

/// Returns whether `net` is an IPv6 link-local network, which means that it is in `fe80::/10`.
pub fn is_link_local(net: IpNet) -> bool {
    matches!(net.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// The next hop of a route.
pub fn gateway(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => to_ip_address(address),
        _ => None,
    })
}

/// Returns the index of the interface through which the route sends packets.
pub fn output_interface(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

/// Whether Skiff has added the route.
pub fn is_ours(route: &RouteMessage) -> bool {
    matches!(route.header.protocol, RouteProtocol::Other(POD_PROTOCOL | SERVICE_PROTOCOL))
}

/// Returns whether the route is in the kernel's main routing table.
pub fn is_main(route: &RouteMessage) -> bool {
    route.header.table == RouteHeader::RT_TABLE_MAIN
}

/// Returns whether the route is a local route, which tells the kernel that its destination is an
/// address of this machine.
pub fn is_local(route: &RouteMessage) -> bool {
    route.header.table == nix::libc::RT_TABLE_LOCAL && route.header.kind == RouteType::Local
}

/// Returns whether the route is an ordinary (unicast) route in the main routing table, unlike an
/// `unreachable` or `blackhole` route.
pub fn is_unicast(route: &RouteMessage) -> bool {
    is_main(route) && route.header.kind == RouteType::Unicast
}

/// Returns whether the route's destination includes all of `range`. The route and `range` must
/// belong to the same IP family.
pub fn covers(route: &RouteMessage, range: IpNet) -> bool {
    destination(route).is_none_or(|net| net.contains(&range))
}

fn to_ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}
