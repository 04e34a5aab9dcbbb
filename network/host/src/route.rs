//! Builds and reads route messages in the same way for IPv4 and IPv6.

use std::net::IpAddr;

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::{Handle, RouteMessageBuilder};
use skiff_ip::Family;

/// Protocol number of the pod network's routes.
pub const POD_PROTOCOL: u8 = 115;
/// Protocol number of the proxy's routes.
pub const SERVICE_PROTOCOL: u8 = 116;

/// Metric of routes for a whole range of the cluster. A route of the host to the same range has
/// a lower one, so it can exist beside ours and wins.
pub const LAST_RESORT: u32 = 1_000_000;

/// The routes of a family, from all tables.
pub async fn list(handle: &Handle, family: Family) -> Result<Vec<RouteMessage>, rtnetlink::Error> {
    let mut routes: Vec<RouteMessage> =
        handle.route().get(every(family)).execute().try_collect().await?;
    // A kernel that lacks the family answers with the others.
    let wanted = every(family).header.address_family;
    routes.retain(|route| route.header.address_family == wanted);
    Ok(routes)
}

/// The routes of both families, from all tables.
pub async fn list_all() -> std::io::Result<Vec<RouteMessage>> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    tokio::spawn(connection);
    let mut routes = Vec::new();
    for family in Family::ALL {
        routes.extend(list(&handle, family).await.map_err(std::io::Error::other)?);
    }
    Ok(routes)
}

/// The request for all routes of a family.
pub fn every(family: Family) -> RouteMessage {
    new_route_builder(family).build()
}

/// `NETWORK via GATEWAY proto PROTOCOL`
pub fn to(network: IpNet, gateway: Option<IpAddr>, protocol: u8) -> RouteMessageBuilder<IpAddr> {
    let mut route = new_route_builder(Family::of(network)).protocol(RouteProtocol::Other(protocol));
    let message = route.get_mut();
    message.header.destination_prefix_length = network.prefix_len();
    message.attributes.push(RouteAttribute::Destination(network.network().into()));
    message.attributes.extend(gateway.map(|ip| RouteAttribute::Gateway(ip.into())));
    route
}

/// The destination of a route; `None` for a default route.
pub fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => to_ip_address(address),
        _ => None,
    })?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

/// The destination of a route; all addresses of its family for a default route.
pub fn network(route: &RouteMessage) -> IpNet {
    let is_ipv6 = route.header.address_family == AddressFamily::Inet6;
    let family = if is_ipv6 { Family::V6 } else { Family::V4 };
    destination(route).unwrap_or(IpNet::new_assert(family.unspecified(), 0))
}

/// Whether a network is within `fe80::/10`.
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

/// The index of a route's interface.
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

/// Whether the route is in the main table.
pub fn is_main(route: &RouteMessage) -> bool {
    route.header.table == RouteHeader::RT_TABLE_MAIN
}

/// Whether the route makes its destination an address of this machine.
pub fn is_local(route: &RouteMessage) -> bool {
    route.header.table == nix::libc::RT_TABLE_LOCAL && route.header.kind == RouteType::Local
}

/// Whether the route is in the main table and leads somewhere.
pub fn is_unicast(route: &RouteMessage) -> bool {
    is_main(route) && route.header.kind == RouteType::Unicast
}

/// Whether the route's destination includes all of `range`, which is of its family.
pub fn covers(route: &RouteMessage, range: IpNet) -> bool {
    destination(route).is_none_or(|net| net.contains(&range))
}

fn new_route_builder(family: Family) -> RouteMessageBuilder<IpAddr> {
    let mut route = RouteMessageBuilder::<IpAddr>::new();
    route.get_mut().header.address_family = family.pick(AddressFamily::Inet, AddressFamily::Inet6);
    route
}

fn to_ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}
