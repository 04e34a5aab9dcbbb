//! Address ranges that the host uses for other purposes than Skiff.
//!
//! Reads the routes of all tables, which include one for each address of the host. A client
//! behind the default route has no route of its own, so connected sockets and name servers
//! count as well.

use std::fmt;
use std::io;
use std::net::{IpAddr, UdpSocket};

use ipnet::IpNet;
use nix::net::if_::if_indextoname;
use rtnetlink::packet_route::route::{RouteMessage, RouteType};
use skiff_ip::Family;

use crate::route;

/// Routes with a shorter prefix are parts of a default route, such as a VPN's 0.0.0.0/1.
const MIN_PREFIX_LENGTH: u8 = 8;

/// Files that list name servers. The second has those behind systemd-resolved.
const RESOLV_CONF_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// A range that the host uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Used {
    /// An address or the destination of a route, with the interface if there is just one.
    Network(IpNet, Option<String>),
    /// The other end of a connection, or a name server.
    Peer(IpAddr),
}

impl Used {
    /// The addresses.
    pub fn net(&self) -> IpNet {
        match self {
            Self::Network(net, _) => *net,
            Self::Peer(ip) => (*ip).into(),
        }
    }
}

impl fmt::Display for Used {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(net, Some(interface)) => write!(f, "network {net} on {interface}"),
            Self::Network(net, None) => write!(f, "route to {net}"),
            Self::Peer(ip) => write!(f, "connection with {ip}"),
        }
    }
}

/// Whether two ranges share an address.
pub fn overlap(first: IpNet, second: IpNet) -> bool {
    first.contains(&second) || second.contains(&first)
}

/// The host's networks, then its peers outside of Skiff's routes, in both families.
pub async fn used() -> io::Result<Vec<Used>> {
    let routes = route::list_all().await?;
    let skiff_networks: Vec<_> = routes
        .iter()
        .filter(|entry| route::is_ours(entry))
        .filter_map(route::destination)
        .collect();
    // The files of IPv6 are missing if the kernel lacks it.
    let sockets = ["tcp", "tcp6", "udp", "udp6"].map(|file| {
        std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default()
    });
    let peers = sockets.iter().flat_map(|listing| listing.lines()).filter_map(parse_remote_address);
    let resolvers = RESOLV_CONF_FILES.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    let servers = resolvers.iter().flat_map(|text| text.lines()).filter_map(parse_name_server);
    // A network namespace, such as a lab's, shares the files but may not reach the servers.
    // Connecting a UDP socket only looks up the route.
    let servers = servers.filter(|ip| {
        UdpSocket::bind((Family::of(*ip).unspecified(), 0))
            .and_then(|socket| socket.connect((*ip, 53)))
            .is_ok()
    });
    let peers =
        peers.chain(servers).filter(|ip| !skiff_networks.iter().any(|net| net.contains(ip)));
    Ok(routes.iter().filter_map(network).chain(peers.map(Used::Peer)).collect())
}

/// The network of the host that a route leads to; `None` for Skiff's and for default routes.
pub fn network(route: &RouteMessage) -> Option<Used> {
    let net = route::destination(route).filter(|net| net.prefix_len() >= MIN_PREFIX_LENGTH)?;
    if route::is_ours(route) || !matches!(route.header.kind, RouteType::Unicast | RouteType::Local)
    {
        return None;
    }
    let name = route::output_interface(route).and_then(|index| if_indextoname(index).ok());
    let name = name.map(|name| name.to_string_lossy().into_owned());
    let is_ours = name.as_ref().is_some_and(|name| name.starts_with("skiff"));
    (!is_ours).then_some(Used::Network(net, name))
}

fn parse_name_server(line: &str) -> Option<IpAddr> {
    line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
}

/// The remote address in a line of `/proc/net/tcp`, if the socket is connected. The kernel
/// prints it as 32-bit words in the machine's byte order.
fn parse_remote_address(line: &str) -> Option<IpAddr> {
    let words: Vec<_> = line.split_whitespace().collect();
    let [_, _, remote, "01", ..] = words[..] else { return None };
    let (hex, _port) = remote.split_once(':')?;
    let mut bytes = Vec::new();
    for offset in (0..hex.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(hex.get(offset..offset + 8)?, 16).ok()?.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(ip.to_canonical())
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn name_servers_are_read() {
        let text = "#nameserver 10.0.0.1\nnameserver\t10.96.0.10 # ours\nnameserver\nsearch lan";
        let servers: Vec<_> = text.lines().filter_map(parse_name_server).collect();
        assert_eq!(servers, [IpAddr::from([10, 96, 0, 10])]);
    }

    #[test]
    fn peers_of_connected_sockets_are_read() {
        let cases = [
            ("0200640A:D431 01", Some("10.100.0.2")),
            ("0000000000000000FFFF00000200640A:D431 01", Some("10.100.0.2")),
            ("000000FD000000000000000001000000:D431 01", Some("fd00::1")),
            ("0200640A:D431 06", None),
            ("rem_address st", None),
        ];
        for (remote, expected) in cases {
            let peer = parse_remote_address(&format!("0: 0100007F:0016 {remote} 0"));
            assert_eq!(peer, expected.map(|ip| ip.parse().unwrap()), "{remote}");
        }
    }
}
