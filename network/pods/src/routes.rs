//! Routes from this node to the pods of other nodes.
//!
//! A packet for a pod on another node must first get to that node. Each node owns one address
//! range, its podCIDR, so one route for each node is enough. This module chooses the *next hop* of
//! each route, which is the address to which the kernel hands the packet.
//!
//! A node in the same subnet is reached directly, and the next hop is that node's InternalIP. The
//! VXLAN tunnel is used instead if the node is behind a router, if either node has the label
//! `skiff.dev/tunnel=true`, or if the subnet drops packets with the addresses of pods (see
//! `probe`):
//!
//! ```text
//! 10.244.2.0/24 via 192.168.56.12 dev eth1 proto 115            # direct
//! 10.244.3.0/24 via 10.244.3.0 dev skiffvx0 onlink proto 115    # tunnel
//! 10.244.3.255 via 192.168.56.13 dev eth1 proto 115             # after a failed probe
//! ```
//!
//! The last route lets later probes bypass the tunnel. It also tells a restarted agent that the
//! probe has failed. Each IP family has its own routes.
//!
//! A node's podCIDR is set by the controller or by an administrator, and the node itself can only
//! propose a range. The next hop, however, is the address that the node reports, and it is not
//! verified.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use netlink_packet_route::route::RouteMessage;
use rtnetlink::Handle;
use skiff_network_host::route::{destination, gateway, output_interface};
use skiff_util::ip::{Cidrs, Family, Ips};

use super::NetworkError;
use super::netlink::{InterfaceAddress, NetworkInterface, delete_route, ensure_route, route_to};
use super::tunnel::{TUNNEL_INTERFACE, TunnelEnd, ensure_remote_tunnel_end};

/// If a Node has this label with the value `true`, all pod traffic between that node and other
/// nodes uses the VXLAN tunnel.
const TUNNEL_LABEL: &str = "skiff.dev/tunnel";

/// A node of the cluster, with the data that is needed to route packets to its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Peer {
    /// The address ranges of the node's pods.
    pub(super) pod_cidr: Cidrs,
    /// The node's InternalIP addresses.
    pub(super) ips: Ips,
    /// Whether the node's pods must be reached through the tunnel, even within one subnet.
    pub(super) needs_tunnel: bool,
}

impl Peer {
    /// Reads the routing data from a Node object. Returns `None` if the Node has no podCIDR or no
    /// InternalIP yet.
    pub(super) fn from_node(node: &Node) -> Option<Self> {
        let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(TUNNEL_LABEL));
        let needs_tunnel = label.is_some_and(|value| value == "true");
        let pod_cidr = pod_cidrs(node)?;
        let ips = internal_ips(node)?;
        Some(Self { pod_cidr, ips, needs_tunnel })
    }
}

/// Returns the node's podCIDR of each IP family, or `None` if the node has no podCIDR yet.
pub fn pod_cidrs(node: &Node) -> Option<Cidrs> {
    let spec = node.spec.as_ref()?;
    // The field `podCIDR` contains the primary range, and `podCIDRs` lists all ranges.
    let cidr_texts = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    Cidrs::first_of(cidr_texts.filter_map(|text| text.parse().ok()))
}

/// Returns the node's first InternalIP of each IP family, or `None` if the node reports no
/// InternalIP.
pub fn internal_ips(node: &Node) -> Option<Ips> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let internal = addresses.iter().filter(|address| address.type_ == "InternalIP");
    Ips::first_of(internal.filter_map(|address| address.address.parse().ok()))
}

/// The way in which this node sends packets to the pods of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextHop {
    /// Packets go directly to the other node's `address`, through the interface with the index
    /// `link`.
    Direct { link: u32, address: IpAddr },
    /// Packets go through the VXLAN tunnel to the other node's end of the tunnel.
    Tunnel(TunnelEnd),
}

/// Chooses the next hop for the podCIDR of each other node, in one IP family. `node_ips` are this
/// node's InternalIPs, and `local_addresses` are the addresses of this node's interfaces.
///
/// Two nodes use the tunnel in both directions if either node needs the tunnel, or if either node
/// has no InternalIP of this family.
pub(super) fn plan_next_hops(
    family: Family,
    peers: &BTreeSet<Peer>,
    node_ips: Ips,
    local_addresses: &[InterfaceAddress],
) -> BTreeMap<IpNet, NextHop> {
    // A Node with the label `skiff.dev/tunnel=true` must use the VXLAN tunnel to all other nodes.
    // Check whether this node has that label. `peers` includes this node too.
    let this_node_needs_tunnel =
        peers.iter().any(|peer| peer.needs_tunnel && peer.ips.primary() == node_ips.primary());
    let allows_direct_routes = !this_node_needs_tunnel && node_ips.get(family).is_some();

    let mut next_hops = BTreeMap::new();
    for peer in peers {
        // The pods of this node need no next hop, because each has a route to its veth pair.
        let is_this_node =
            local_addresses.iter().any(|address| address.net.addr() == peer.ips.primary());
        if is_this_node {
            continue;
        }
        let Some(pod_cidr) = peer.pod_cidr.get(family) else { continue };

        // Prefer a direct route. Otherwise use the tunnel, which runs in the primary IP family.
        if allows_direct_routes
            && !peer.needs_tunnel
            && let Some(next_hop) = direct_next_hop(family, peer, local_addresses)
        {
            next_hops.insert(pod_cidr, next_hop);
        } else if let Some(peer_ip) = peer.ips.get(node_ips.family()) {
            let tunnel_end = TunnelEnd::new(peer_ip, peer.pod_cidr);
            next_hops.insert(pod_cidr, NextHop::Tunnel(tunnel_end));
        }
    }
    next_hops
}

/// Returns the next hop of a direct route to `peer`. Returns `None` if the peer has no address of
/// this IP family in one of this node's subnets.
fn direct_next_hop(
    family: Family,
    peer: &Peer,
    local_addresses: &[InterfaceAddress],
) -> Option<NextHop> {
    let peer_ip = peer.ips.get(family)?;

    // If several subnets contain the peer's address, use the interface of the smallest subnet.
    let shared_subnets = local_addresses.iter().filter(|address| address.net.contains(&peer_ip));
    let smallest_subnet = shared_subnets.max_by_key(|address| address.net.prefix_len())?;
    Some(NextHop::Direct { link: smallest_subnet.link, address: peer_ip })
}

/// One change to the kernel's routing table.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RouteStep {
    /// Adds the route to this network, or replaces the next hop of the existing route.
    Ensure(IpNet, NextHop),
    /// Deletes a route that is no longer needed.
    Delete(RouteMessage),
}

/// Returns the steps that turn the pod network's `observed` routes into the `desired` routes. The
/// routes to this node's own pods and the catch-all route for `cluster_cidr` are kept.
///
/// `applied_next_hops` contains the next hops that this process has set earlier.
pub(super) fn plan_routes(
    desired: &BTreeMap<IpNet, NextHop>,
    observed: &[RouteMessage],
    applied_next_hops: &BTreeMap<IpNet, NextHop>,
    cluster_cidr: IpNet,
) -> Vec<RouteStep> {
    let mut steps = Vec::new();

    // Delete the routes that are no longer desired, for example because their node has left.
    for route in observed {
        let Some(net) = destination(route) else { continue };
        let is_single_address = net.prefix_len() == net.max_prefix_len();
        let leads_to_local_pod = is_single_address && gateway(route).is_none();
        let is_catch_all = net == cluster_cidr.trunc();
        if !leads_to_local_pod && !is_catch_all && !desired.contains_key(&net) {
            steps.push(RouteStep::Delete(route.clone()));
        }
    }

    // Add the missing routes. A route with the wrong next hop is replaced in a single step, so
    // that the network is never without a route.
    for (&net, &next_hop) in desired {
        let is_up_to_date =
            observed.iter().any(|route| is_desired_route(route, net, next_hop, applied_next_hops));
        if !is_up_to_date {
            steps.push(RouteStep::Ensure(net, next_hop));
        }
    }
    steps
}

/// Returns whether the existing `route` leads to the network `net` through `next_hop`.
fn is_desired_route(
    route: &RouteMessage,
    net: IpNet,
    next_hop: NextHop,
    applied_next_hops: &BTreeMap<IpNet, NextHop>,
) -> bool {
    if destination(route) != Some(net) {
        return false;
    }
    match next_hop {
        NextHop::Direct { link, address } => {
            output_interface(route) == Some(link) && gateway(route) == Some(address)
        }
        // The kernel's route through the tunnel does not show which node receives the packets. So
        // also check in `applied_next_hops` that this process has set up the route for the desired
        // node.
        NextHop::Tunnel(end) => {
            gateway(route) == Some(end.next_hop_address(net))
                && applied_next_hops.get(&net) == Some(&next_hop)
        }
    }
}

/// Applies one change to the kernel's routing table. A route through the tunnel needs the `tunnel`
/// interface, which must be up.
pub(super) async fn apply_route_step(
    handle: &Handle,
    step: RouteStep,
    tunnel: Option<&NetworkInterface>,
) -> Result<(), NetworkError> {
    match step {
        RouteStep::Delete(route) => delete_route(handle, route).await,
        RouteStep::Ensure(net, NextHop::Direct { link, address }) => {
            let route = route_to(net, Some(address)).output_interface(link);
            ensure_route(handle, route.build()).await
        }
        RouteStep::Ensure(net, NextHop::Tunnel(end)) => {
            let Some(tunnel) = tunnel else {
                return Err(NetworkError::Vanished { name: TUNNEL_INTERFACE.to_owned() });
            };

            // Configure the VXLAN interface to send the packets for this route to the other node's
            // IP address.
            ensure_remote_tunnel_end(handle, tunnel, end, net).await?;

            // `onlink` makes the kernel accept a next hop that is outside the interface's subnets.
            let next_hop_address = end.next_hop_address(net);
            let route = route_to(net, Some(next_hop_address)).output_interface(tunnel.index);
            ensure_route(handle, route.onlink().build()).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_cidr(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn peers_without_label(list: &[(&str, [u8; 4])]) -> BTreeSet<Peer> {
        list.iter()
            .map(|(cidr, ip)| Peer {
                pod_cidr: parse_cidr(cidr).into(),
                ips: IpAddr::from(*ip).into(),
                needs_tunnel: false,
            })
            .collect()
    }

    fn route_via(cidr: &str, next_hop: [u8; 4], link: u32) -> RouteMessage {
        route_to(parse_cidr(cidr), Some(next_hop.into())).output_interface(link).build()
    }

    fn tunnel_to(node_ip: [u8; 4]) -> NextHop {
        NextHop::Tunnel(TunnelEnd::new(node_ip.into(), parse_cidr("10.244.3.0/24").into()))
    }

    #[test]
    fn a_family_that_either_node_lacks_takes_the_tunnel() {
        let local = ["192.0.2.1/24", "fd00::1/64"]
            .map(|cidr| InterfaceAddress { link: 2, net: parse_cidr(cidr) });
        let direct = NextHop::Direct { link: 2, address: "fd00::3".parse().unwrap() };
        let cases = [
            ("192.0.2.1,fd00::1", "192.0.2.3,fd00::3", direct),
            ("192.0.2.1,fd00::1", "192.0.2.3", tunnel_to([192, 0, 2, 3])),
            ("192.0.2.1", "192.0.2.3,fd00::3", tunnel_to([192, 0, 2, 3])),
        ];
        for (node_ips, peer_ips, expected) in cases {
            let pod_cidr = "10.244.3.0/24,fd01::/64".parse().unwrap();
            let peers = BTreeSet::from([Peer {
                pod_cidr,
                ips: peer_ips.parse().unwrap(),
                needs_tunnel: false,
            }]);
            let planned = plan_next_hops(Family::V6, &peers, node_ips.parse().unwrap(), &local);
            assert_eq!(
                planned,
                BTreeMap::from([(parse_cidr("fd01::/64"), expected)]),
                "{node_ips} {peer_ips}"
            );
        }
    }

    #[test]
    fn nodes_on_the_same_network_are_routed_directly() {
        let local = [
            InterfaceAddress { link: 2, net: parse_cidr("192.168.56.10/24") },
            InterfaceAddress { link: 3, net: parse_cidr("192.168.0.1/16") },
        ];
        let next_hops = plan_next_hops(
            Family::V4,
            &peers_without_label(&[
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
                (parse_cidr("10.244.1.0/24"), direct(2, [192, 168, 56, 11])),
                (parse_cidr("10.244.2.0/24"), direct(3, [192, 168, 7, 7])),
                (parse_cidr("10.244.3.0/24"), tunnel_to([172, 16, 0, 9])),
            ]),
            "our own pods need no next hop"
        );
    }

    #[test]
    fn a_label_on_either_node_selects_the_tunnel() {
        let local = [InterfaceAddress { link: 2, net: parse_cidr("192.0.2.1/24") }];
        for (labelled, expected) in [(1, true), (2, false), (3, true)] {
            let peers = [1, 2, 3].map(|host| {
                let address = format!("192.0.2.{host}");
                let node = serde_json::json!({
                    "metadata": {"labels": {TUNNEL_LABEL: (host == labelled).to_string()}},
                    "spec": {"podCIDR": format!("10.244.{host}.0/24")},
                    "status": {"addresses": [{"type": "InternalIP", "address": address}]},
                });
                Peer::from_node(&serde_json::from_value(node).unwrap()).unwrap()
            });
            let planned = plan_next_hops(Family::V4, &peers.into(), peers[0].ips, &local);
            let uses_tunnel = planned[&parse_cidr("10.244.3.0/24")] == tunnel_to([192, 0, 2, 3]);
            assert_eq!(uses_tunnel, expected, "node {labelled}");
        }
    }

    #[test]
    fn only_changed_routes_are_planned() {
        let cluster = parse_cidr("10.244.0.0/16");
        let direct = |ip: [u8; 4]| NextHop::Direct { link: 2, address: ip.into() };
        let desired = BTreeMap::from([
            (parse_cidr("10.244.1.0/24"), direct([192, 168, 56, 11])),
            (parse_cidr("10.244.2.0/24"), direct([192, 168, 56, 12])),
        ]);
        let pod = route_to(parse_cidr("10.244.0.7/32"), None).output_interface(9).build();
        let catch_all = route_via("10.244.0.0/16", [0, 0, 0, 0], 0);
        let first = route_via("10.244.1.0/24", [192, 168, 56, 11], 2);
        let obsolete = route_via("10.244.9.0/24", [192, 168, 56, 19], 2);
        let observed = [pod, catch_all, first.clone(), obsolete.clone()];
        let second = RouteStep::Ensure(parse_cidr("10.244.2.0/24"), direct([192, 168, 56, 12]));
        let none_applied = BTreeMap::new();
        let planned = plan_routes(&desired, &observed, &none_applied, cluster);
        assert_eq!(planned, [RouteStep::Delete(obsolete), second]);

        let moved = BTreeMap::from([(parse_cidr("10.244.1.0/24"), direct([192, 168, 56, 77]))]);
        let planned = plan_routes(&moved, &[first], &none_applied, cluster);
        assert_eq!(
            planned,
            [RouteStep::Ensure(parse_cidr("10.244.1.0/24"), direct([192, 168, 56, 77]))]
        );

        let through_tunnel =
            BTreeMap::from([(parse_cidr("10.244.3.0/24"), tunnel_to([9, 9, 9, 9]))]);
        let tunnel_routes = [route_via("10.244.3.0/24", [10, 244, 3, 0], 5)];
        assert_eq!(
            plan_routes(&through_tunnel, &tunnel_routes, &through_tunnel, cluster),
            [],
            "this process has set the route, and the route still exists"
        );
        assert_eq!(
            plan_routes(&through_tunnel, &tunnel_routes, &none_applied, cluster).len(),
            1,
            "after a restart"
        );
    }
}
