//! Routes from this node to the other nodes' pods.
//!
//! A node in the same subnet is reached directly; the next hop is its InternalIP. The
//! VXLAN tunnel serves nodes behind a router, nodes with the label `skiff.dev/tunnel=true`,
//! and subnets that drop the addresses of pods (`probe`):
//!
//! ```text
//! 10.244.2.0/24 via 192.168.56.12 dev eth1 proto 115            # direct
//! 10.244.3.0/24 via 10.244.3.0 dev skiffvx0 onlink proto 115    # tunnel
//! 10.244.3.255 via 192.168.56.13 dev eth1 proto 115             # after a failed probe
//! ```
//!
//! The last route leads later probes past the tunnel, and tells a restarted agent the verdict.
//! Each IP family has its own routes.
//!
//! The controller or an administrator sets a node's range; the node can only propose one. The next
//! hop is the address that the node reports, and is not verified.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use netlink_packet_route::route::RouteMessage;
use rtnetlink::Handle;
use skiff_hostnet::route::{destination, gateway, output_interface};
use skiff_ip::{Cidrs, Family, Ips};

use super::NetworkError;
use super::netlink::{InterfaceAddress, Link, delete_route, ensure_route, route_to};
use super::tunnel::{TUNNEL, TunnelEnd, ensure_remote_end};

/// Label of a Node. With `true`, pod traffic between it and other nodes uses the VXLAN tunnel.
const TUNNEL_LABEL: &str = "skiff.dev/tunnel";

/// Another node with its podCIDRs and addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Peer {
    pub(super) pod_cidr: Cidrs,
    pub(super) ips: Ips,
    pub(super) needs_tunnel: bool,
}

impl Peer {
    /// Reads a Node. `None` while it lacks a podCIDR or an InternalIP.
    pub(super) fn of(node: &Node) -> Option<Self> {
        let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(TUNNEL_LABEL));
        let needs_tunnel = label.is_some_and(|value| value == "true");
        Some(Self { pod_cidr: pod_cidrs(node)?, ips: internal_ips(node)?, needs_tunnel })
    }
}

/// The node's podCIDR of each family.
pub fn pod_cidrs(node: &Node) -> Option<Cidrs> {
    let spec = node.spec.as_ref()?;
    let all = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    Cidrs::first_of(all.filter_map(|cidr| cidr.parse().ok()))
}

/// The node's first InternalIP of each family.
pub fn internal_ips(node: &Node) -> Option<Ips> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let internal = addresses.iter().filter(|address| address.type_ == "InternalIP");
    Ips::first_of(internal.filter_map(|address| address.address.parse().ok()))
}

/// The next hop to a peer's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextHop {
    /// Directly, through the interface with this index.
    Direct { link: u32, address: IpAddr },
    /// Through the tunnel to this node.
    Tunnel(TunnelEnd),
}

/// The next hop to every peer's pods of one family. `own` are this node's InternalIPs,
/// `local` all its addresses. If either node needs the tunnel or has no InternalIP of the
/// family, both use the tunnel.
pub(super) fn plan_next_hops(
    family: Family,
    peers: &BTreeSet<Peer>,
    own: Ips,
    local: &[InterfaceAddress],
) -> BTreeMap<IpNet, NextHop> {
    let is_local = |ip| local.iter().any(|address| address.net.addr() == ip);
    let always = peers.iter().any(|peer| peer.needs_tunnel && peer.ips.primary() == own.primary());
    let direct = |peer: &Peer| {
        if always || peer.needs_tunnel {
            return None;
        }
        let address = own.get(family).and(peer.ips.get(family))?;
        let near = local.iter().filter(|at| at.net.contains(&address));
        Some(NextHop::Direct { link: near.max_by_key(|at| at.net.prefix_len())?.link, address })
    };
    let tunnel = |peer: &Peer| {
        Some(NextHop::Tunnel(TunnelEnd::new(peer.ips.get(own.family())?, peer.pod_cidr)))
    };
    peers
        .iter()
        .filter(|peer| !is_local(peer.ips.primary()))
        .filter_map(|peer| {
            Some((peer.pod_cidr.get(family)?, direct(peer).or_else(|| tunnel(peer))?))
        })
        .collect()
}

/// A change to the routing table.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Ensure(IpNet, NextHop),
    Delete(RouteMessage),
}

/// Steps from the observed routes (all of them ours) to the desired next hops. Routes
/// to single pods and the catch-all for `cluster_cidr` stay. `laid` are the next hops
/// that this process has set: a route through the tunnel does not show the remote node.
pub(super) fn plan_routes(
    desired: &BTreeMap<IpNet, NextHop>,
    observed: &[RouteMessage],
    laid: &BTreeMap<IpNet, NextHop>,
    cluster_cidr: IpNet,
) -> Vec<Step> {
    let is_as_desired = |net: &IpNet, next_hop: &NextHop| {
        observed.iter().filter(|route| destination(route) == Some(*net)).any(|route| match next_hop
        {
            NextHop::Direct { link, address } => {
                output_interface(route) == Some(*link) && gateway(route) == Some(*address)
            }
            NextHop::Tunnel(end) => {
                gateway(route) == Some(end.gateway(*net)) && laid.get(net) == Some(next_hop)
            }
        })
    };
    let stale = observed.iter().filter(|route| {
        destination(route).is_some_and(|net| {
            (net.prefix_len() < net.max_prefix_len() || gateway(route).is_some())
                && net != cluster_cidr.trunc()
                && !desired.contains_key(&net)
        })
    });
    let mut steps: Vec<_> = stale.map(|route| Step::Delete(route.clone())).collect();
    // A changed next hop is replaced in place, so that there is always a route.
    steps.extend(
        desired
            .iter()
            .filter(|(net, next_hop)| !is_as_desired(net, next_hop))
            .map(|(net, next_hop)| Step::Ensure(*net, *next_hop)),
    );
    steps
}

/// Applies one step. Steps through the tunnel need it to be up.
pub(super) async fn apply_step(
    handle: &Handle,
    step: Step,
    tunnel: Option<&Link>,
) -> Result<(), NetworkError> {
    match step {
        Step::Delete(route) => delete_route(handle, route).await,
        Step::Ensure(net, NextHop::Direct { link, address }) => {
            ensure_route(handle, route_to(net, Some(address)).output_interface(link).build()).await
        }
        Step::Ensure(net, NextHop::Tunnel(end)) => {
            let Some(tunnel) = tunnel else {
                return Err(NetworkError::Vanished { name: TUNNEL.to_owned() });
            };
            ensure_remote_end(handle, tunnel, end, net).await?;
            let route = route_to(net, Some(end.gateway(net))).output_interface(tunnel.index);
            ensure_route(handle, route.onlink().build()).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn peers(list: &[(&str, [u8; 4])]) -> BTreeSet<Peer> {
        list.iter()
            .map(|(cidr, ip)| Peer {
                pod_cidr: net(cidr).into(),
                ips: IpAddr::from(*ip).into(),
                needs_tunnel: false,
            })
            .collect()
    }

    fn route(cidr: &str, next_hop: [u8; 4], link: u32) -> RouteMessage {
        route_to(net(cidr), Some(next_hop.into())).output_interface(link).build()
    }

    fn tunnel(node: [u8; 4]) -> NextHop {
        NextHop::Tunnel(TunnelEnd::new(node.into(), net("10.244.3.0/24").into()))
    }

    #[test]
    fn a_family_that_either_node_lacks_takes_the_tunnel() {
        let local =
            ["192.0.2.1/24", "fd00::1/64"].map(|at| InterfaceAddress { link: 2, net: net(at) });
        let direct = NextHop::Direct { link: 2, address: "fd00::3".parse().unwrap() };
        let cases = [
            ("192.0.2.1,fd00::1", "192.0.2.3,fd00::3", direct),
            ("192.0.2.1,fd00::1", "192.0.2.3", tunnel([192, 0, 2, 3])),
            ("192.0.2.1", "192.0.2.3,fd00::3", tunnel([192, 0, 2, 3])),
        ];
        for (own, other, expected) in cases {
            let pod_cidr = "10.244.3.0/24,fd01::/64".parse().unwrap();
            let peers = BTreeSet::from([Peer {
                pod_cidr,
                ips: other.parse().unwrap(),
                needs_tunnel: false,
            }]);
            let planned = plan_next_hops(Family::V6, &peers, own.parse().unwrap(), &local);
            assert_eq!(planned, BTreeMap::from([(net("fd01::/64"), expected)]), "{own} {other}");
        }
    }

    #[test]
    fn nodes_on_the_same_network_are_routed_directly() {
        let local = [
            InterfaceAddress { link: 2, net: net("192.168.56.10/24") },
            InterfaceAddress { link: 3, net: net("192.168.0.1/16") },
        ];
        let next_hops = plan_next_hops(
            Family::V4,
            &peers(&[
                ("10.244.0.0/24", [192, 168, 56, 10]),
                ("10.244.1.0/24", [192, 168, 56, 11]),
                ("10.244.2.0/24", [192, 168, 7, 7]),
                ("10.244.3.0/24", [172, 16, 0, 9]),
            ]),
            "192.168.56.10".parse().unwrap(),
            &local,
        );
        let direct = |link, ip: [u8; 4]| NextHop::Direct { link, address: ip.into() };
        assert_eq!(
            next_hops,
            BTreeMap::from([
                (net("10.244.1.0/24"), direct(2, [192, 168, 56, 11])),
                (net("10.244.2.0/24"), direct(3, [192, 168, 7, 7])),
                (net("10.244.3.0/24"), tunnel([172, 16, 0, 9])),
            ]),
            "our own pods need no next hop"
        );
    }

    #[test]
    fn a_label_on_either_node_selects_the_tunnel() {
        let local = [InterfaceAddress { link: 2, net: net("192.0.2.1/24") }];
        for (labelled, expected) in [(1, true), (2, false), (3, true)] {
            let peers = [1, 2, 3].map(|host| {
                let address = format!("192.0.2.{host}");
                let node = serde_json::json!({
                    "metadata": {"labels": {TUNNEL_LABEL: (host == labelled).to_string()}},
                    "spec": {"podCIDR": format!("10.244.{host}.0/24")},
                    "status": {"addresses": [{"type": "InternalIP", "address": address}]},
                });
                Peer::of(&serde_json::from_value(node).unwrap()).unwrap()
            });
            let planned = plan_next_hops(Family::V4, &peers.into(), peers[0].ips, &local);
            let tunnels = planned[&net("10.244.3.0/24")] == tunnel([192, 0, 2, 3]);
            assert_eq!(tunnels, expected, "node {labelled}");
        }
    }

    #[test]
    fn only_changed_routes_are_planned() {
        let cluster = net("10.244.0.0/16");
        let direct = |ip: [u8; 4]| NextHop::Direct { link: 2, address: ip.into() };
        let desired = BTreeMap::from([
            (net("10.244.1.0/24"), direct([192, 168, 56, 11])),
            (net("10.244.2.0/24"), direct([192, 168, 56, 12])),
        ]);
        let pod = route_to(net("10.244.0.7/32"), None).output_interface(9).build();
        let catch_all = route("10.244.0.0/16", [0, 0, 0, 0], 0);
        let first = route("10.244.1.0/24", [192, 168, 56, 11], 2);
        let gone = route("10.244.9.0/24", [192, 168, 56, 19], 2);
        let observed = [pod, catch_all, first.clone(), gone.clone()];
        let second = Step::Ensure(net("10.244.2.0/24"), direct([192, 168, 56, 12]));
        let nothing = BTreeMap::new();
        let planned = plan_routes(&desired, &observed, &nothing, cluster);
        assert_eq!(planned, [Step::Delete(gone), second]);

        let moved = BTreeMap::from([(net("10.244.1.0/24"), direct([192, 168, 56, 77]))]);
        let planned = plan_routes(&moved, &[first], &nothing, cluster);
        assert_eq!(planned, [Step::Ensure(net("10.244.1.0/24"), direct([192, 168, 56, 77]))]);

        let far = BTreeMap::from([(net("10.244.3.0/24"), tunnel([9, 9, 9, 9]))]);
        let laid = [route("10.244.3.0/24", [10, 244, 3, 0], 5)];
        assert_eq!(plan_routes(&far, &laid, &far, cluster), [], "laid by us and still there");
        assert_eq!(plan_routes(&far, &laid, &nothing, cluster).len(), 1, "after a restart");
    }
}
