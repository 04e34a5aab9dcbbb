//! Finds the address ranges that the host uses for purposes other than Skiff.
//!
//! The main source is the routes of all routing tables. They include a route for each of the host's
//! addresses. However, if the host reaches a machine through the default route, that machine does
//! not appear in any route. So the name servers and the remote addresses of connected sockets also
//! count as used.

use std::fmt;
use std::io;
use std::net::{IpAddr, UdpSocket};

use ipnet::IpNet;
use nix::net::if_::if_indextoname;
use rtnetlink::packet_route::route::{RouteMessage, RouteType};
use skiff_util::ip::Family;

use crate::route;

/// The shortest prefix that counts as a real network. A route with a shorter prefix, such as a
/// VPN's `0.0.0.0/1`, is treated as part of a default route.
const MIN_PREFIX_LENGTH: u8 = 8;

/// The files that list the host's name servers. The second file lists the upstream servers of
/// systemd-resolved.
const RESOLV_CONF_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// An address range that the host uses for purposes other than Skiff.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Used {
    /// An address of the host, or the destination of one of its routes. The second field is the
    /// name of the route's interface, if the route has exactly one interface.
    Network(IpNet, Option<String>),
    /// The address of another machine that the host must be able to reach. The host either has a
    /// connection with that machine, or uses it as a name server.
    Peer(IpAddr),
}

impl Used {
    /// Returns the used addresses as a network. For a peer, the network has a single address.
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

/// Lists the IPv4 and IPv6 address ranges that the host uses. The host's networks come first,
/// followed by the remote addresses of connections and the name servers. Addresses that one of
/// Skiff's routes leads to are left out.
pub async fn used() -> io::Result<Vec<Used>> {
    let routes = route::list_all().await?;
    let skiff_networks: Vec<_> = routes
        .iter()
        .filter(|entry| route::is_ours(entry))
        .filter_map(route::destination)
        .collect();
    // The files `tcp6` and `udp6` are missing if the kernel has no IPv6, so ignore read errors.
    let sockets = ["tcp", "tcp6", "udp", "udp6"].map(|file| {
        std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default()
    });
    let peers = sockets.iter().flat_map(|listing| listing.lines()).filter_map(parse_remote_address);
    let resolvers = RESOLV_CONF_FILES.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    let servers = resolvers.iter().flat_map(|text| text.lines()).filter_map(parse_name_server);
    // Keep only the name servers that can be reached. A network namespace, such as that of a lab
    // machine, shares the host's `resolv.conf` but may have no route to the servers. Connecting a
    // UDP socket sends no packet, and only looks up the route.
    let servers = servers.filter(|ip| {
        UdpSocket::bind((Family::of(*ip).unspecified(), 0))
            .and_then(|socket| socket.connect((*ip, 53)))
            .is_ok()
    });
    let peers =
        peers.chain(servers).filter(|ip| !skiff_networks.iter().any(|net| net.contains(ip)));
    Ok(routes.iter().filter_map(network).chain(peers.map(Used::Peer)).collect())
}

/// Returns the destination network of `route`, as an address range that the host uses for purposes
/// other than Skiff. Returns `None` for Skiff's own routes and for default routes.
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

/// Returns the remote address in a line of `/proc/net/tcp`, or `None` if the socket is not
/// connected. The kernel prints the address as hexadecimal 32-bit words in the machine's byte
/// order.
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
