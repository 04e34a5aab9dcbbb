//! VXLAN tunnel to nodes without a direct route, and the node's own address among the pods.
//!
//! The tunnel needs neither learning nor messages between nodes. An end has the first
//! address of each podCIDR, its MAC is derived from the primary one, and the outer
//! destination is the node's InternalIP of the primary family. One tunnel carries both
//! families.
//!
//! A node without an InternalIP of the secondary family needs the first address of that
//! podCIDR to reach its own pods, even without a tunnel, and a node without a network needs
//! [`Family::offline`]. A bridge without ports holds them, because every kernel that runs Docker
//! has bridges.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::LinkMessage;
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVxlan};
use sha2::{Digest, Sha256};
use skiff_hostnet::route::is_link_local;
use skiff_ip::{Cidrs, Family};

use super::netlink::{
    InterfaceAddress, Link, delete_link, ensure_address, ensure_neighbour, find_link,
    to_network_error,
};
use super::{NetworkError, sysctl};

pub(super) const TUNNEL_INTERFACE: &str = "skiffvx0";

/// The interface with the address of a node that lacks a family or a network.
pub const HOST_INTERFACE: &str = "skiffhost0";

/// Linux's default UDP port for VXLAN.
pub const TUNNEL_PORT: u16 = 8472;

/// The VXLAN network identifier, equal on all nodes.
pub(super) const TUNNEL_ID: u32 = 115;

/// The smallest MTU with which an interface supports IPv6.
const MIN_IPV6_MTU: u32 = 1280;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TunnelEnd {
    pub(super) node_ip: IpAddr,
    mac: [u8; 6],
}

impl TunnelEnd {
    /// Returns the tunnel end of the node that has this InternalIP and these podCIDRs.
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

    /// The next hop for one of its podCIDRs. In IPv6 it is link-local, because kernels
    /// refuse a gateway within the unreachable route.
    pub(super) fn next_hop_address(self, pod_cidr: IpNet) -> IpAddr {
        match Family::of(pod_cidr) {
            Family::V4 => pod_cidr.network(),
            // In IPv6, the kernel rejects a next hop that is covered by the `unreachable` route
            // for the cluster CIDR. So use a link-local address that ends with the MAC address.
            Family::V6 => {
                let mut link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).octets();
                link_local[10..].copy_from_slice(&self.mac);
                IpAddr::from(link_local)
            }
        }
    }
}

/// Creates this node's end of the tunnel: `ip link add skiffvx0 type vxlan id 115 local
/// NODE_IP dstport 8472 nolearning`. Replaces an interface with another MAC, which has
/// an earlier podCIDR, or with another local address or MTU. `local_addresses` are the addresses of
/// links that are up.
pub(super) async fn ensure_tunnel(
    handle: &Handle,
    node_ip: IpAddr,
    pod_cidr: Cidrs,
    uplink_mtu: u32,
    local_addresses: &[InterfaceAddress],
) -> Result<Link, NetworkError> {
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

    // A smaller MTU would turn IPv6 off on the interface. Accept instead that the kernel
    // fragments the outer packets.
    let carries_ipv6 = pod_cidr.get(Family::V6).is_some();
    if carries_ipv6 { mtu.max(MIN_IPV6_MTU) } else { mtu }
}

/// Gives the node an address of its own, in place of an earlier one of that family.
pub(super) async fn ensure_host_address(
    handle: &Handle,
    address: IpAddr,
    local_addresses: &[InterfaceAddress],
) -> Result<(), NetworkError> {
    // If the interface has a previous address of this IP family, delete the whole interface.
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

    let bridge = LinkBridge::new(HOST_INTERFACE).build();
    let networks = Cidrs::from(IpNet::from(address));
    ensure_interface(handle, HOST_INTERFACE, bridge, networks, local_addresses).await?;
    Ok(())
}

/// Creates a missing interface, and brings it up with the first address of each podCIDR.
async fn ensure_interface(
    handle: &Handle,
    name: &str,
    create_message: LinkMessage,
    networks: Cidrs,
    local_addresses: &[InterfaceAddress],
) -> Result<Link, NetworkError> {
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
        let bring_up = LinkMessageBuilder::<LinkUnspec>::new().index(link.index).up().build();
        let request = handle.link().set(bring_up);
        request.execute().await.map_err(to_network_error(&format!("bring {name} up")))?;
        ensure_address(handle, link.index, address).await?;
    }
    Ok(link)
}

/// Sets the remote node for a podCIDR: `ip neighbour replace GATEWAY lladdr MAC dev
/// skiffvx0 nud permanent` and `bridge fdb replace MAC dev skiffvx0 dst NODE self
/// permanent`.
pub(super) async fn ensure_remote_tunnel_end(
    handle: &Handle,
    tunnel: &Link,
    end: TunnelEnd,
    pod_cidr: IpNet,
) -> Result<(), NetworkError> {
    let TunnelEnd { node_ip, mac } = end;

    // Map the route's next hop to the MAC address of the other end, like this command:
    // `ip neighbour replace NEXT_HOP lladdr MAC dev skiffvx0 nud permanent`
    ensure_neighbour(handle, tunnel.index, end.next_hop_address(pod_cidr), &mac).await?;

    // Map that MAC address to the other node's InternalIP, like this command:
    // `bridge fdb replace MAC dev skiffvx0 dst NODE_IP self permanent`
    let destination = match node_ip {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    };
    let mut request =
        handle.neighbours().add_bridge(tunnel.index, &mac).flags(NeighbourFlags::Own).replace();
    let message = request.message_mut();
    message.header.family = AddressFamily::Bridge;
    message.attributes.push(NeighbourAttribute::Destination(destination));
    request
        .execute()
        .await
        .map_err(to_network_error(&format!("set the tunnel's forwarding to {node_ip}")))
}
