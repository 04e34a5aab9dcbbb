//! Builds and reads route messages in the same way for IPv4 and IPv6.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use skiff_ip::Family;

/// The request for all routes of a family.
pub fn every(family: Family) -> RouteMessage {
    builder(family).build()
}

/// `NETWORK via GATEWAY proto PROTOCOL`
pub fn to(network: IpNet, gateway: Option<IpAddr>, protocol: u8) -> RouteMessageBuilder<IpAddr> {
    let mut route = builder(Family::of(network)).protocol(RouteProtocol::Other(protocol));
    let message = route.get_mut();
    message.header.destination_prefix_length = network.prefix_len();
    message.attributes.push(RouteAttribute::Destination(network.network().into()));
    message.attributes.extend(gateway.map(|ip| RouteAttribute::Gateway(ip.into())));
    route
}

/// The destination of a route; `None` for a default route.
pub fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => ip(address),
        _ => None,
    })?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

/// The next hop of a route.
pub fn gateway(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => ip(address),
        _ => None,
    })
}

fn builder(family: Family) -> RouteMessageBuilder<IpAddr> {
    let mut route = RouteMessageBuilder::<IpAddr>::new();
    route.get_mut().header.address_family = family.pick(AddressFamily::Inet, AddressFamily::Inet6);
    route
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}
