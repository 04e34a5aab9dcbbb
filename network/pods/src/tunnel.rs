//! The VXLAN tunnel, which carries the packets of pods to nodes that have no direct route.
//!
//! The routers between two nodes do not know the addresses of pods, so they cannot deliver the
//! pods' packets. VXLAN solves this by wrapping each packet in a UDP datagram from one node's
//! address to the other's. The receiving node unwraps the packet, and routes it to the pod.
//!
//! The nodes exchange no messages to set up the tunnel, and the tunnel does not learn addresses
//! from traffic. Everything follows from the Node objects:
//!
//! - A node's end of the tunnel has the first address of each of the node's podCIDRs.
//! - The MAC address of that end is derived from the node's primary podCIDR.
//! - The UDP datagrams are sent to the node's InternalIP of the primary IP family. One tunnel
//!   carries the packets of both families.
//!
//! This module also gives the node substitute addresses, even if there is no tunnel. A node without
//! an InternalIP of the secondary family needs the first address of that family's podCIDR to reach
//! its own pods. A node without any network needs the address [`Family::offline`]. These addresses
//! are put on a bridge without ports, because every kernel that runs Docker supports bridges.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::LinkMessage;
use netlink_packet_route::neighbour::NeighbourFlags;
use rtnetlink::{
    Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVxlan, NeighbourMessageBuilder,
};
use sha2::{Digest, Sha256};
use skiff_network_host::route::is_link_local;
use skiff_util::ip::{Cidrs, Family};

use super::netlink::{
    InterfaceAddress, NetworkInterface, delete_link, ensure_address, ensure_neighbour, find_link,
    to_network_error,
};
use super::{NetworkError, sysctl};

/// The name of the VXLAN interface, which is this node's end of the tunnel.
pub(super) const TUNNEL_INTERFACE: &str = "skiffvx0";

/// The name of the interface that holds the node's fallback IP address. A node needs such an
/// address if it has no network, or no InternalIP in one IP family. The address lets it reach its
/// own pods.
pub const HOST_INTERFACE: &str = "skiffhost0";

/// The UDP port of the tunnel, which is Linux's default port for VXLAN.
pub const TUNNEL_PORT: u16 = 8472;

/// The VXLAN network identifier (VNI) of the tunnel. All nodes use the same identifier.
pub(super) const TUNNEL_ID: u32 = 115;

/// The smallest MTU that an interface needs to support IPv6.
const MIN_IPV6_MTU: u32 = 1280;

/// The addresses of one node's end of the VXLAN tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TunnelEnd {
    /// The node's InternalIP, which receives the tunnel's UDP datagrams.
    pub(super) node_ip: IpAddr,
    /// The MAC address of the node's VXLAN interface.
    mac: [u8; 6],
}

impl TunnelEnd {
    /// Computes the addresses of a node's VXLAN interface from the node's InternalIP and podCIDRs.
    pub(super) fn new(node_ip: IpAddr, pod_cidr: Cidrs) -> Self {
        // Derive the MAC address from the podCIDR, so that every node computes the same address.
        let mut mac = [0x0e, 0x58, 0, 0, 0, 0];
        match pod_cidr.primary().network() {
            IpAddr::V4(first_ip) => mac[2..].copy_from_slice(&first_ip.octets()),
            IpAddr::V6(first_ip) => {
                // An IPv6 address does not fit into a MAC address, so use a part of its hash.
                let hash = Sha256::digest(first_ip.octets());
                mac[1..].copy_from_slice(&hash[..5]);
            }
        }
        Self { node_ip, mac }
    }

    /// Returns the next-hop address for a route through the tunnel to `pod_cidr`, which is one of
    /// the other node's podCIDRs.
    pub(super) fn next_hop_address(self, pod_cidr: IpNet) -> IpAddr {
        match Family::of(pod_cidr) {
            Family::V4 => pod_cidr.network(),
            // Skiff has an `unreachable` route for the whole cluster CIDR. Because of that route,
            // the kernel rejects an IPv6 next hop from this range. So build a link-local address
            // from the other node's MAC address, and use it as the next hop.
            Family::V6 => {
                let mut link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).octets();
                link_local[10..].copy_from_slice(&self.mac);
                IpAddr::from(link_local)
            }
        }
    }
}

/// Creates this node's end of the tunnel, and returns its interface. `local_addresses` are the
/// addresses of the node's interfaces that are up.
///
/// The equivalent command is `ip link add skiffvx0 type vxlan id 115 local NODE_IP dstport 8472
/// nolearning`.
pub(super) async fn ensure_tunnel(
    handle: &Handle,
    node_ip: IpAddr,
    pod_cidr: Cidrs,
    uplink_mtu: u32,
    local_addresses: &[InterfaceAddress],
) -> Result<NetworkInterface, NetworkError> {
    let mac = TunnelEnd::new(node_ip, pod_cidr).mac;
    let mtu = tunnel_mtu(node_ip, pod_cidr, uplink_mtu);

    // Delete an existing interface that is out of date. A different MAC address means that the
    // interface was created for a previous podCIDR.
    if let Some(link) = find_link(handle, TUNNEL_INTERFACE).await? {
        let is_up_to_date =
            link.mac == mac && link.tunnel_local == Some(node_ip) && link.mtu == mtu;
        if !is_up_to_date {
            delete_link(handle, &link).await?;
        }
    }

    // Create the interface, unless it exists.
    let vxlan = LinkMessageBuilder::<LinkVxlan>::new(TUNNEL_INTERFACE)
        .id(TUNNEL_ID)
        .port(TUNNEL_PORT)
        .learning(false)
        .address(mac.to_vec())
        .mtu(mtu);
    let vxlan = match node_ip {
        IpAddr::V4(ip) => vxlan.local(ip),
        IpAddr::V6(ip) => vxlan.local6(ip),
    };
    ensure_interface(handle, TUNNEL_INTERFACE, vxlan.build(), pod_cidr, local_addresses).await
}

/// Returns the MTU of the tunnel, which is the size of the largest packet that it can wrap.
fn tunnel_mtu(node_ip: IpAddr, pod_cidr: Cidrs, uplink_mtu: u32) -> u32 {
    // Wrapping a packet adds an outer IP header, and headers for UDP, VXLAN and Ethernet.
    let header_bytes = Family::of(node_ip).pick(50, 70);
    let mtu = uplink_mtu.saturating_sub(header_bytes);

    // The kernel turns IPv6 off on an interface whose MTU is below 1280 bytes. So a tunnel for IPv6
    // gets at least that MTU, even if the kernel must then fragment the tunnel's UDP datagrams.
    let carries_ipv6 = pod_cidr.get(Family::V6).is_some();
    if carries_ipv6 { mtu.max(MIN_IPV6_MTU) } else { mtu }
}

/// Adds `address` to the interface `skiffhost0`, so that a node without a usable InternalIP can
/// still reach its own pods. The address replaces the interface's previous address of the same IP
/// family.
pub(super) async fn ensure_host_address(
    handle: &Handle,
    address: IpAddr,
    local_addresses: &[InterfaceAddress],
) -> Result<(), NetworkError> {
    // If `skiffhost0` has an outdated address of this IP family, get rid of that address by
    // deleting the interface. The interface is created again below.
    if let Some(link) = find_link(handle, HOST_INTERFACE).await? {
        let has_previous_address = local_addresses.iter().any(|existing| {
            let existing_ip = existing.net.addr();
            existing.link == link.index
                && !is_link_local(existing.net)
                && Family::of(existing_ip) == Family::of(address)
                && existing_ip != address
        });
        if has_previous_address {
            delete_link(handle, &link).await?;
        }
    }

    let bridge = LinkBridge::new(HOST_INTERFACE).up().build();
    let networks = Cidrs::from(IpNet::from(address));
    ensure_interface(handle, HOST_INTERFACE, bridge, networks, local_addresses).await?;
    Ok(())
}

/// Creates the interface `name` from `create_message`, unless the interface exists. Then brings the
/// interface up, and gives it the first address of each network in `networks`.
async fn ensure_interface(
    handle: &Handle,
    name: &str,
    create_message: LinkMessage,
    networks: Cidrs,
    local_addresses: &[InterfaceAddress],
) -> Result<NetworkInterface, NetworkError> {
    let mut link = find_link(handle, name).await?;
    if link.is_none() {
        let request = handle.link().add(create_message);
        request.execute().await.map_err(to_network_error(&format!("create {name}")))?;
        link = find_link(handle, name).await?;
    }
    let Some(link) = link else {
        return Err(NetworkError::Vanished { name: name.to_owned() });
    };

    for net in networks.iter() {
        // `local_addresses` lists only the addresses of interfaces that are up. If the address is
        // listed, nothing needs to be done.
        let address = net.network();
        let desired = InterfaceAddress { link: link.index, net: address.into() };
        if local_addresses.contains(&desired) {
            continue;
        }

        if address.is_ipv6() {
            sysctl::enable_ipv6(name)?;
        }
        let bring_up = LinkUnspec::new_with_ifindex(link.index).up().build();
        let request = handle.link().set(bring_up);
        request.execute().await.map_err(to_network_error(&format!("bring {name} up")))?;
        ensure_address(handle, link.index, address).await?;
    }
    Ok(link)
}

/// Configures the VXLAN interface `tunnel` to send the packets for another node's `pod_cidr` to
/// that node. `end` contains that node's IP address and MAC address.
pub(super) async fn ensure_remote_tunnel_end(
    handle: &Handle,
    tunnel: &NetworkInterface,
    end: TunnelEnd,
    pod_cidr: IpNet,
) -> Result<(), NetworkError> {
    let TunnelEnd { node_ip, mac } = end;

    // Map the route's next hop to the MAC address of the other end, like this command:
    // `ip neighbour replace NEXT_HOP lladdr MAC dev skiffvx0 nud permanent`
    ensure_neighbour(handle, tunnel.index, end.next_hop_address(pod_cidr), &mac).await?;

    // Map the MAC address of the other node's VXLAN interface to that node's InternalIP. The
    // equivalent command is `bridge fdb replace MAC dev skiffvx0 dst NODE_IP self permanent`.
    let entry = NeighbourMessageBuilder::new()
        .family(AddressFamily::Bridge)
        .ifindex(tunnel.index)
        .link_layer_address(&mac)
        .destination(node_ip)
        .flags(NeighbourFlags::Own);
    let request = handle.neighbour().replace(entry.build());
    request
        .execute()
        .await
        .map_err(to_network_error(&format!("set the tunnel's forwarding entry for node {node_ip}")))
}
