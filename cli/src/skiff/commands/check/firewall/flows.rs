//! Lists the flows of packets that a machine's firewall must let through for the cluster to work.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_api::gateway::ADMIN_PORT;
use skiff_api::mesh;
use skiff_api::shared_volume::NFS_PORT;
use skiff_network_host::local;
use skiff_network_pods::firewall::Packet;
use skiff_network_pods::{PROBE_PORT, TUNNEL_PORT};
use skiff_util::ip::{Cidrs, Family};

/// The firewall check tests all kinds of traffic for at most this many other machines of the
/// cluster. For the remaining machines, it tests only the ports that need a separate firewall rule
/// for each machine.
const MAX_FULLY_CHECKED_PEERS: usize = 16;

/// A machine's addresses, ports and roles in its cluster. They determine which packets its firewall
/// must let through.
pub(in super::super) struct MachineNetwork {
    pub(in super::super) cluster: Cidrs,
    /// The node's IP addresses, each with the name of its interface. The primary address comes
    /// first.
    pub(in super::super) addresses: Vec<(String, IpAddr)>,
    /// The addresses of the cluster's other machines, as far as they are known.
    pub(in super::super) peers: Vec<IpAddr>,
    /// The peers that are known to be masters without a Node. They are not in the pod network.
    pub(in super::super) masters_without_node: Vec<IpAddr>,
    pub(in super::super) api_port: u16,
    pub(in super::super) agent_port: u16,
    pub(in super::super) may_be_master: bool,
    pub(in super::super) may_be_node: bool,
    pub(in super::super) has_gateway: bool,
    pub(in super::super) has_mesh: bool,
    pub(in super::super) exports_volumes: bool,
}

/// One kind of traffic that the cluster needs, with a sample packet to test the firewall's rules.
pub(super) struct RequiredTraffic {
    pub(super) name: String,
    pub(super) packet: Packet,
    pub(super) opening: AcceptRule,
    /// Whether the firewall must allow this traffic even if the cluster has only one machine.
    pub(super) is_needed_alone: bool,
}

/// Describes which packets a new firewall rule must accept to let a flow through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AcceptRule {
    Port(u16, &'static str),
    /// Accepts packets to a port only from one machine. This is for ports that require no
    /// credentials.
    PortFrom(u16, &'static str, IpAddr),
    From(IpNet),
    To(IpNet),
    Between(IpNet, IpNet),
    /// Accepts one ICMPv6 message type of IPv6 neighbour discovery.
    Discovery(u16),
    Loopback,
    Replies,
}

/// The source or destination of a packet, as an interface and an address. The interface leads to
/// the address, and is `None` if the address belongs to this machine.
type PacketEnd<'a> = (Option<&'a str>, IpAddr);

/// Lists all flows that this machine needs, including their replies.
pub(super) fn plan_required_traffic(site: &MachineNetwork) -> Vec<RequiredTraffic> {
    let mut flows = Vec::new();
    for (interface, node_ip) in &site.addresses {
        let Some(pods) = site.cluster.get(Family::of(*node_ip)) else { continue };
        let known = site.peers.iter().copied().filter(|ip| Family::of(*ip) == Family::of(*node_ip));
        let mut peers: Vec<_> = known.collect();
        if peers.is_empty() {
            peers.push(made_up_address_in_same_subnet(*node_ip, 1));
        }
        for (number, peer) in peers.into_iter().enumerate() {
            let this_host = (None, *node_ip);
            let peer = (Some(interface.as_str()), peer);
            if pods == site.cluster.primary() {
                let is_checked = |flow: &RequiredTraffic| match flow.opening {
                    AcceptRule::PortFrom(.., from) => site.peers.contains(&from),
                    _ => number < MAX_FULLY_CHECKED_PEERS,
                };
                flows.extend(
                    traffic_between_machines(site, this_host, peer).into_iter().filter(is_checked),
                );
            }
            if number >= MAX_FULLY_CHECKED_PEERS {
                continue;
            }
            if site.may_be_node {
                flows.extend(pod_traffic(pods, this_host, peer));
            }
            if this_host.1.is_ipv6() && !this_host.1.is_unspecified() {
                flows.extend(ipv6_neighbour_discovery_traffic(this_host, peer));
            }
        }
    }
    // The firewall must also allow the replies to the packets above, so add a reply packet for
    // each. Skip VXLAN and IPv6 neighbour discovery, because both of their directions are already
    // in the list.
    let answered = flows.iter().filter(|flow| {
        flow.packet.destination.port() != TUNNEL_PORT && flow.packet.protocol != "icmpv6"
    });
    let replies = answered.map(|flow| RequiredTraffic {
        name: "replies".to_owned(),
        packet: flow.packet.reply(),
        opening: AcceptRule::Replies,
        is_needed_alone: flow.is_needed_alone,
    });
    flows.extend(replies.collect::<Vec<_>>());
    flows
}

/// Builds a sample packet from a pod to the internet, which leaves through the node's primary
/// interface. Returns `None` if this machine runs no pods.
pub(super) fn pod_to_internet_packet(site: &MachineNetwork) -> Option<Packet> {
    let pod = (Some("skiff0"), made_up_address_in_same_subnet(site.cluster.primary().network(), 2));
    let web = Packet::to_the_web(Family::of(pod.1)).destination;
    let uplink = site.addresses.first().filter(|_| site.may_be_node)?;
    Some(build_test_packet(pod, (Some(&uplink.0), web.ip()), web.port(), "tcp"))
}

/// Returns the rule that accepts `flow` in a VPN client's firewall. The rule must not let packets
/// bypass the VPN, so it covers only the cluster's addresses. Returns `None` if the flow leaves the
/// cluster.
pub(super) fn accept_rule_for_vpn_firewall(
    site: &MachineNetwork,
    flow: &RequiredTraffic,
) -> Option<AcceptRule> {
    // For packets from the host to pods, keep the rule that accepts any source address. The host
    // uses a different source address in the VXLAN tunnel, and also after it moves to another
    // network.
    if flow.packet.input.is_none() && matches!(flow.opening, AcceptRule::To(_)) {
        return Some(flow.opening);
    }
    let cluster_net_of = |ip: IpAddr| {
        let ranges = [site.cluster.get(Family::of(ip))?, local::loopback(Family::of(ip)).trunc()];
        let is_machine =
            site.peers.contains(&ip) || site.addresses.iter().any(|(_, node_ip)| *node_ip == ip);
        ranges.into_iter().find(|net| net.contains(&ip)).or(is_machine.then(|| ip.into()))
    };
    Some(AcceptRule::Between(
        cluster_net_of(flow.packet.source.ip())?,
        cluster_net_of(flow.packet.destination.ip())?,
    ))
}

fn traffic_between_machines(
    site: &MachineNetwork,
    this_host: PacketEnd<'_>,
    peer: PacketEnd<'_>,
) -> Vec<RequiredTraffic> {
    let remote_pod = (peer.0, made_up_address_in_same_subnet(site.cluster.primary().network(), 4));
    let master = site.may_be_master;
    let node = site.may_be_node;
    let both_are_nodes = node && !site.masters_without_node.contains(&peer.1);
    let gateway = site.has_gateway;
    let ports = [
        (master, peer, this_host, site.api_port, "tcp"),
        (master, remote_pod, this_host, site.api_port, "tcp"),
        (node, peer, this_host, site.agent_port, "tcp"),
        (both_are_nodes, peer, this_host, TUNNEL_PORT, "udp"),
        (both_are_nodes, peer, this_host, PROBE_PORT, "udp"),
        (site.exports_volumes, peer, this_host, NFS_PORT, "tcp"),
        (gateway, peer, this_host, 80, "tcp"),
        (gateway, peer, this_host, 443, "tcp"),
        (gateway, peer, this_host, ADMIN_PORT, "tcp"),
        (site.has_mesh, peer, this_host, mesh::ADMIN_PORT, "tcp"),
        (true, this_host, peer, site.api_port, "tcp"),
        (true, this_host, peer, site.agent_port, "tcp"),
        (both_are_nodes, this_host, peer, TUNNEL_PORT, "udp"),
        (both_are_nodes, this_host, peer, PROBE_PORT, "udp"),
        (gateway, this_host, peer, ADMIN_PORT, "tcp"),
        (site.has_mesh, this_host, peer, mesh::ADMIN_PORT, "tcp"),
    ];
    let needed = ports.into_iter().filter(|row| row.0).map(|(_, from, to, port, protocol)| {
        RequiredTraffic {
            name: format!("{}{port}/{protocol}", if from == this_host { "outgoing " } else { "" }),
            packet: build_test_packet(from, to, port, protocol),
            opening: match port {
                TUNNEL_PORT | PROBE_PORT | NFS_PORT if to == this_host => {
                    AcceptRule::PortFrom(port, protocol, from.1)
                }
                _ => AcceptRule::Port(port, protocol),
            },
            is_needed_alone: false,
        }
    });
    let loopback = local::loopback(site.cluster.family()).addr();
    let here = (None, loopback);
    let lo = (Some("lo"), loopback);
    let inner = [(here, lo), (lo, here)].map(|(from, to)| RequiredTraffic {
        name: "the loopback".to_owned(),
        packet: build_test_packet(from, to, site.api_port, "tcp"),
        opening: AcceptRule::Loopback,
        is_needed_alone: true,
    });
    needed.chain(inner).collect()
}

/// Lists the ICMPv6 packets of neighbour discovery that the firewall must allow. These are
/// solicitations (type 135) and advertisements (type 136), in both directions. Unlike IPv4's ARP
/// packets, they are filtered by the firewall's IP rules.
fn ipv6_neighbour_discovery_traffic(
    this_host: PacketEnd<'_>,
    peer: PacketEnd<'_>,
) -> [RequiredTraffic; 4] {
    let messages = [
        (peer, this_host, 135),
        (this_host, peer, 136),
        (this_host, peer, 135),
        (peer, this_host, 136),
    ];
    messages.map(|(from, to, kind)| RequiredTraffic {
        name: "IPv6 neighbour discovery".to_owned(),
        packet: build_test_packet(from, to, kind, "icmpv6"),
        opening: AcceptRule::Discovery(kind),
        is_needed_alone: false,
    })
}

fn pod_traffic(pods: IpNet, this_host: PacketEnd<'_>, peer: PacketEnd<'_>) -> [RequiredTraffic; 9] {
    let pod = (Some("skiff0"), made_up_address_in_same_subnet(pods.network(), 2));
    let second_pod = (Some("skiff1"), made_up_address_in_same_subnet(pods.network(), 3));
    let remote_pod = (peer.0, made_up_address_in_same_subnet(pods.network(), 4));
    let inner = local::loopback(Family::of(pods));
    let loopback = (None, inner.addr());
    let to_loopback = AcceptRule::Between(pods, inner.trunc());
    let tcp = |from, to| build_test_packet(from, to, 8080, "tcp");
    let translated = |packet: Packet| Packet { is_translated: true, ..packet };
    let from = AcceptRule::From(pods);
    let to = AcceptRule::To(pods);
    let flows = [
        (
            "cluster DNS",
            translated(build_test_packet(pod, loopback, 10053, "udp")),
            to_loopback,
            true,
        ),
        (
            "cluster DNS",
            translated(build_test_packet(pod, loopback, 10053, "tcp")),
            to_loopback,
            true,
        ),
        ("packets from pods", tcp(pod, second_pod), from, true),
        ("packets from pods", build_test_packet(pod, peer, 443, "tcp"), from, true),
        ("packets from pods", build_test_packet(pod, remote_pod, 8080, "udp"), from, false),
        ("packets from pods", tcp(remote_pod, pod), from, false),
        // When another node forwards a client's packet to a pod, the source is that node's address.
        ("packets to pods", tcp(peer, pod), to, false),
        ("probes", tcp(this_host, pod), to, true),
        ("node ports", translated(tcp(peer, remote_pod)), to, false),
    ];
    flows.map(|(name, packet, opening, is_local)| RequiredTraffic {
        name: name.into(),
        packet,
        opening,
        is_needed_alone: is_local,
    })
}

fn build_test_packet(
    from: PacketEnd<'_>,
    to: PacketEnd<'_>,
    port: u16,
    protocol: &'static str,
) -> Packet {
    Packet {
        input: from.0.map(str::to_owned),
        output: to.0.map(str::to_owned),
        protocol,
        source: SocketAddr::new(from.1, 45678),
        destination: SocketAddr::new(to.1, port),
        is_translated: false,
        is_reply: false,
    }
}

/// Makes up another IP address in the same subnet as `address`, by flipping the given low `bits`.
/// The firewall check uses such addresses for imaginary pods and machines.
fn made_up_address_in_same_subnet(address: IpAddr, bits: u8) -> IpAddr {
    match address {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() ^ u32::from(bits)).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() ^ u128::from(bits)).into()),
    }
}
