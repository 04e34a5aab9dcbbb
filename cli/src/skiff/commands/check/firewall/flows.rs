//! The packets that must pass a machine's firewall.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_api::gateway::ADMIN_PORT;
use skiff_api::mesh;
use skiff_api::shared_volume::NFS_PORT;
use skiff_hostnet::local;
use skiff_ip::{Cidrs, Family};
use skiff_pod_network::firewall::Packet;
use skiff_pod_network::{PROBE_PORT, TUNNEL_PORT};

/// Other machines for which all packets are followed. The rest matter for their own openings.
const PEERS: usize = 16;

/// A machine's place in its cluster.
pub(in super::super) struct Site {
    pub(in super::super) cluster: Cidrs,
    /// The node's addresses with their interfaces, the primary one first.
    pub(in super::super) addresses: Vec<(String, IpAddr)>,
    /// The other machines, as far as they are known.
    pub(in super::super) peers: Vec<IpAddr>,
    pub(in super::super) api_port: u16,
    pub(in super::super) agent_port: u16,
    pub(in super::super) may_be_master: bool,
    pub(in super::super) may_be_node: bool,
    pub(in super::super) has_gateway: bool,
    pub(in super::super) has_mesh: bool,
    pub(in super::super) exports_volumes: bool,
}

pub(super) struct Flow {
    pub(super) name: String,
    pub(super) packet: Packet,
    pub(super) opening: Opening,
    /// Whether a cluster of one machine needs it too.
    pub(super) is_local: bool,
}

/// The packets that a fix accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opening {
    Port(u16, &'static str),
    /// A port that asks for no credentials, for one machine.
    PortFrom(u16, &'static str, IpAddr),
    From(IpNet),
    To(IpNet),
    Between(IpNet, IpNet),
    /// A type of ICMPv6.
    Discovery(u16),
    Loopback,
    Replies,
}

/// An address, with the interface that leads to it; none for this machine.
type End<'a> = (Option<&'a str>, IpAddr);

/// All flows, and their replies.
pub(super) fn plan(site: &Site) -> Vec<Flow> {
    let mut flows = Vec::new();
    for (interface, own) in &site.addresses {
        let Some(pods) = site.cluster.get(Family::of(*own)) else { continue };
        let known = site.peers.iter().copied().filter(|ip| Family::of(*ip) == Family::of(*own));
        let mut peers: Vec<_> = known.collect();
        if peers.is_empty() {
            peers.push(near(*own, 1));
        }
        for (number, peer) in peers.into_iter().enumerate() {
            let own = (None, *own);
            let peer = (Some(interface.as_str()), peer);
            if pods == site.cluster.primary() {
                flows.extend(of_machines(site, own, peer).into_iter().filter(|flow| {
                    match flow.opening {
                        Opening::PortFrom(.., from) => site.peers.contains(&from),
                        _ => number < PEERS,
                    }
                }));
            }
            if number >= PEERS {
                continue;
            }
            if site.may_be_node {
                flows.extend(of_pods(pods, own, peer));
            }
            if own.1.is_ipv6() && !own.1.is_unspecified() {
                flows.extend(of_neighbours(own, peer));
            }
        }
    }
    // VXLAN and neighbour discovery answer with packets of their own.
    let answered = flows.iter().filter(|flow| {
        flow.packet.destination.port() != TUNNEL_PORT && flow.packet.protocol != "icmpv6"
    });
    let replies = answered.map(|flow| Flow {
        name: "replies".to_owned(),
        packet: flow.packet.reply(),
        opening: Opening::Replies,
        is_local: flow.is_local,
    });
    flows.extend(replies.collect::<Vec<_>>());
    flows
}

/// A pod's connection to the internet by the node's own interface.
pub(super) fn to_the_web(site: &Site) -> Option<Packet> {
    let pod = (Some("skiff0"), near(site.cluster.primary().network(), 2));
    let web = Packet::to_the_web(pod.1.is_ipv6()).destination;
    let uplink = site.addresses.first().filter(|_| site.may_be_node)?;
    Some(packet(pod, (Some(&uplink.0), web.ip()), web.port(), "tcp"))
}

/// The opening for a flow in a VPN client's rules, which must lead nowhere but to the cluster.
pub(super) fn within_cluster(site: &Site, flow: &Flow) -> Option<Opening> {
    // The host has another source in the tunnel, and on its next network.
    if flow.packet.input.is_none() && matches!(flow.opening, Opening::To(_)) {
        return Some(flow.opening);
    }
    let net = |ip: IpAddr| {
        let ranges = [site.cluster.get(Family::of(ip))?, local::loopback(Family::of(ip)).trunc()];
        let is_machine = site.peers.contains(&ip) || site.addresses.iter().any(|own| own.1 == ip);
        ranges.into_iter().find(|net| net.contains(&ip)).or(is_machine.then(|| ip.into()))
    };
    Some(Opening::Between(net(flow.packet.source.ip())?, net(flow.packet.destination.ip())?))
}

fn of_machines(site: &Site, own: End<'_>, peer: End<'_>) -> Vec<Flow> {
    let remote_pod = (peer.0, near(site.cluster.primary().network(), 4));
    let master = site.may_be_master;
    let node = site.may_be_node;
    let gateway = site.has_gateway;
    let ports = [
        (master, peer, own, site.api_port, "tcp"),
        (master, remote_pod, own, site.api_port, "tcp"),
        (node, peer, own, site.agent_port, "tcp"),
        (node, peer, own, TUNNEL_PORT, "udp"),
        (node, peer, own, PROBE_PORT, "udp"),
        (site.exports_volumes, peer, own, NFS_PORT, "tcp"),
        (gateway, peer, own, 80, "tcp"),
        (gateway, peer, own, 443, "tcp"),
        (gateway, peer, own, ADMIN_PORT, "tcp"),
        (site.has_mesh, peer, own, mesh::ADMIN_PORT, "tcp"),
        (true, own, peer, site.api_port, "tcp"),
        (true, own, peer, site.agent_port, "tcp"),
        (node, own, peer, TUNNEL_PORT, "udp"),
        (node, own, peer, PROBE_PORT, "udp"),
        (gateway, own, peer, ADMIN_PORT, "tcp"),
        (site.has_mesh, own, peer, mesh::ADMIN_PORT, "tcp"),
    ];
    let needed = ports.into_iter().filter(|row| row.0).map(|(_, from, to, port, protocol)| Flow {
        name: format!("{}{port}/{protocol}", if from == own { "outgoing " } else { "" }),
        packet: packet(from, to, port, protocol),
        opening: match port {
            TUNNEL_PORT | PROBE_PORT | NFS_PORT if to == own => {
                Opening::PortFrom(port, protocol, from.1)
            }
            _ => Opening::Port(port, protocol),
        },
        is_local: false,
    });
    let loopback = local::loopback(site.cluster.family()).addr();
    let here = (None, loopback);
    let lo = (Some("lo"), loopback);
    let inner = [(here, lo), (lo, here)].map(|(from, to)| Flow {
        name: "the loopback".to_owned(),
        packet: packet(from, to, site.api_port, "tcp"),
        opening: Opening::Loopback,
        is_local: true,
    });
    needed.chain(inner).collect()
}

/// Neighbour solicitations and advertisements. Unlike ARP, they pass the rules for IP.
fn of_neighbours(own: End<'_>, peer: End<'_>) -> [Flow; 4] {
    let messages = [(peer, own, 135), (own, peer, 136), (own, peer, 135), (peer, own, 136)];
    messages.map(|(from, to, kind)| Flow {
        name: "IPv6 neighbour discovery".to_owned(),
        packet: packet(from, to, kind, "icmpv6"),
        opening: Opening::Discovery(kind),
        is_local: false,
    })
}

fn of_pods(pods: IpNet, own: End<'_>, peer: End<'_>) -> [Flow; 9] {
    let pod = (Some("skiff0"), near(pods.network(), 2));
    let second_pod = (Some("skiff1"), near(pods.network(), 3));
    let remote_pod = (peer.0, near(pods.network(), 4));
    let inner = local::loopback(Family::of(pods));
    let loopback = (None, inner.addr());
    let to_loopback = Opening::Between(pods, inner.trunc());
    let tcp = |from, to| packet(from, to, 8080, "tcp");
    let translated = |packet: Packet| Packet { is_translated: true, ..packet };
    let from = Opening::From(pods);
    let to = Opening::To(pods);
    let flows = [
        ("cluster DNS", translated(packet(pod, loopback, 10053, "udp")), to_loopback, true),
        ("cluster DNS", translated(packet(pod, loopback, 10053, "tcp")), to_loopback, true),
        ("packets from pods", tcp(pod, second_pod), from, true),
        ("packets from pods", packet(pod, peer, 443, "tcp"), from, true),
        ("packets from pods", packet(pod, remote_pod, 8080, "udp"), from, false),
        ("packets from pods", tcp(remote_pod, pod), from, false),
        // A node sends the packets of its clients on with its own address.
        ("packets to pods", tcp(peer, pod), to, false),
        ("probes", tcp(own, pod), to, true),
        ("node ports", translated(tcp(peer, remote_pod)), to, false),
    ];
    flows.map(|(name, packet, opening, is_local)| Flow {
        name: name.into(),
        packet,
        opening,
        is_local,
    })
}

fn packet(from: End<'_>, to: End<'_>, port: u16, protocol: &'static str) -> Packet {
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

/// An address that differs in these low bits.
fn near(address: IpAddr, bits: u8) -> IpAddr {
    match address {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() ^ u32::from(bits)).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() ^ u128::from(bits)).into()),
    }
}
