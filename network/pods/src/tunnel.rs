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
    InterfaceAddress, Link, delete_link, ensure_address, ensure_neighbour, failed, link_named,
};
use super::{NetworkError, sysctl};

pub(super) const TUNNEL: &str = "skiffvx0";

/// The interface with the address of a node that lacks a family or a network.
pub const HOST_INTERFACE: &str = "skiffhost0";

/// Linux's default UDP port for VXLAN.
pub const TUNNEL_PORT: u16 = 8472;

/// The VXLAN network identifier, equal on all nodes.
pub(super) const TUNNEL_ID: u32 = 115;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TunnelEnd {
    pub(super) node: IpAddr,
    mac: [u8; 6],
}

impl TunnelEnd {
    pub(super) fn new(node: IpAddr, pod_cidr: Cidrs) -> Self {
        let mut mac = [0x0e, 0x58, 0, 0, 0, 0];
        match pod_cidr.primary().network() {
            IpAddr::V4(first) => mac[2..].copy_from_slice(&first.octets()),
            IpAddr::V6(first) => mac[1..].copy_from_slice(&Sha256::digest(first.octets())[..5]),
        }
        Self { node, mac }
    }

    /// The next hop for one of its podCIDRs. In IPv6 it is link-local, because kernels
    /// refuse a gateway within the unreachable route.
    pub(super) fn gateway(self, pod_cidr: IpNet) -> IpAddr {
        let mut link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).octets();
        link_local[10..].copy_from_slice(&self.mac);
        Family::of(pod_cidr).pick(pod_cidr.network(), link_local.into())
    }
}

/// Creates this node's end of the tunnel: `ip link add skiffvx0 type vxlan id 115 local
/// NODE_IP dstport 8472 nolearning`. Replaces an interface with another MAC, which has
/// an earlier podCIDR, or with another local address or MTU. `local` are the addresses of
/// links that are up.
pub(super) async fn ensure_tunnel(
    handle: &Handle,
    node_ip: IpAddr,
    pod_cidr: Cidrs,
    uplink_mtu: u32,
    local: &[InterfaceAddress],
) -> Result<Link, NetworkError> {
    let mac = TunnelEnd::new(node_ip, pod_cidr).mac;
    // Bytes per packet for the outer IP, UDP, VXLAN and inner Ethernet headers.
    let overhead = Family::of(node_ip).pick(50, 70);
    // Below its minimum an interface has no IPv6, so the outer packets are fragmented instead.
    let least = pod_cidr.get(Family::V6).map_or(0, |_| 1280);
    let mtu = uplink_mtu.saturating_sub(overhead).max(least);
    if let Some(link) = link_named(handle, TUNNEL).await?
        && (link.mac != mac || link.tunnel_local != Some(node_ip) || link.mtu != mtu)
    {
        delete_link(handle, &link).await?;
    }
    let vxlan = LinkMessageBuilder::<LinkVxlan>::new(TUNNEL)
        .id(TUNNEL_ID)
        .port(TUNNEL_PORT)
        .learning(false)
        .address(mac.to_vec())
        .mtu(mtu);
    let vxlan = match node_ip {
        IpAddr::V4(ip) => vxlan.local(ip),
        IpAddr::V6(ip) => vxlan.local6(ip),
    };
    ensure_interface(handle, TUNNEL, vxlan.build(), pod_cidr, local).await
}

/// Gives the node an address of its own, in place of an earlier one of that family.
pub(super) async fn ensure_host_address(
    handle: &Handle,
    address: IpAddr,
    local: &[InterfaceAddress],
) -> Result<(), NetworkError> {
    let is_earlier = |ip: IpAddr| Family::of(ip) == Family::of(address) && ip != address;
    if let Some(link) = link_named(handle, HOST_INTERFACE).await?
        && local.iter().any(|one| {
            one.link == link.index && !is_link_local(one.net) && is_earlier(one.net.addr())
        })
    {
        delete_link(handle, &link).await?;
    }
    let bridge = LinkBridge::new(HOST_INTERFACE).build();
    let net = IpNet::from(address);
    ensure_interface(handle, HOST_INTERFACE, bridge, net.into(), local).await.map(drop)
}

/// Creates a missing interface, and brings it up with the first address of each podCIDR.
async fn ensure_interface(
    handle: &Handle,
    name: &str,
    message: LinkMessage,
    pod_cidr: Cidrs,
    local: &[InterfaceAddress],
) -> Result<Link, NetworkError> {
    let mut link = link_named(handle, name).await?;
    if link.is_none() {
        handle.link().add(message).execute().await.map_err(failed(&format!("create {name}")))?;
        link = link_named(handle, name).await?;
    }
    let link = link.ok_or_else(|| NetworkError::Vanished { name: name.to_owned() })?;
    for address in pod_cidr.iter().map(|net| net.network()) {
        if local.contains(&InterfaceAddress { link: link.index, net: address.into() }) {
            continue;
        }
        if address.is_ipv6() {
            sysctl::enable_ipv6(name)?;
        }
        let up = LinkMessageBuilder::<LinkUnspec>::new().index(link.index).up().build();
        handle.link().set(up).execute().await.map_err(failed(&format!("bring {name} up")))?;
        ensure_address(handle, link.index, address).await?;
    }
    Ok(link)
}

/// Sets the remote node for a podCIDR: `ip neighbour replace GATEWAY lladdr MAC dev
/// skiffvx0 nud permanent` and `bridge fdb replace MAC dev skiffvx0 dst NODE self
/// permanent`.
pub(super) async fn ensure_remote_end(
    handle: &Handle,
    tunnel: &Link,
    end: TunnelEnd,
    pod_cidr: IpNet,
) -> Result<(), NetworkError> {
    let TunnelEnd { node, mac } = end;
    ensure_neighbour(handle, tunnel.index, end.gateway(pod_cidr), &mac).await?;
    let mut forward =
        handle.neighbours().add_bridge(tunnel.index, &mac).flags(NeighbourFlags::Own).replace();
    let message = forward.message_mut();
    message.header.family = AddressFamily::Bridge;
    message.attributes.push(NeighbourAttribute::Destination(match node {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    }));
    forward.execute().await.map_err(failed(&format!("set the tunnel's forwarding to {node}")))
}
