//! Closes pod addresses and cluster IPs to machines outside the cluster.
//!
//! A node is a router. So any machine in its subnet could add a route through the node, and then
//! reach every pod and Service. These rules drop the new connections of such a *stranger*:
//!
//! ```text
//! chain client-check {
//!     ip saddr 10.244.0.0/16 return
//!     ip saddr @all-nodes return
//!     iifname @pod-links return
//!     iifname @docker-bridges return
//!     ip saddr TRUSTED_NETWORK return      # for each network of --trusted-networks
//!     drop
//! }
//! chain service-guard {
//!     type filter hook prerouting priority filter; policy accept;
//!     ct status confirmed return
//!     ct status dnat ct mark & 0x4000 == 0x4000 goto client-check
//! }
//! chain pod-guard {
//!     type filter hook forward priority filter; policy accept;
//!     ct status confirmed,dnat return
//!     ip daddr 10.244.0.0/16 oifname "skiff*" goto client-check
//!     ip daddr 10.244.0.0/16 rt ip nexthop @all-nodes goto client-check
//! }
//! chain node-source {
//!     type nat hook postrouting priority srcnat - 1; policy accept;
//!     ip daddr 10.244.0.0/16 rt ip nexthop @all-nodes meta mark & 0x4000 == 0x4000 snat to NODE_IP fully-random
//!     ip daddr 10.244.0.0/16 rt ip nexthop @all-nodes ip saddr != 10.244.0.0/16 ip saddr != NODE_IP snat to NODE_IP fully-random
//! }
//! ```
//!
//! A connection is *confirmed* once its first packet has passed, so open connections and replies
//! are never checked.
//!
//! **`service-guard`.** At this hook, a new connection has the mark only if the proxy has set it.
//! The proxy marks a connection to a cluster IP that does not come from a pod. It also marks a
//! connection to a node port that does not come from the Service's source ranges.
//!
//! **`pod-guard`.** Node ports, host ports and the external addresses of Services lead to pods
//! through DNAT, so they stay open. The other rules match only packets that this node routes to a
//! pod, because another network of the host may use the same address range.
//!
//! **`node-source`.** Other nodes know only this node's InternalIP. But the kernel may choose
//! another address of the interface as the source, such as a temporary IPv6 address. So this chain
//! sets the source of the node's connections to their pods. Its first rule handles the connections
//! that the proxy would masquerade. A client from a trusted network gets that source too, so only
//! the node at which the client arrives must trust it.
//!
//! Masters need no exception, because they reach a pod through the agent of its node.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use skiff_network_host::nft::expr::{
    comes_from, goto, has_service_mark, ip, matches, meta, prefix, translated, verdict,
};
use skiff_network_host::nft::{Hook, Table};
use skiff_util::ip::Family;

use super::senders::{DOCKER_BRIDGES_SET, POD_LINKS_SET, arrives_through};

/// The set with the InternalIPs of all nodes.
pub(super) const ALL_NODES_SET: &str = "all-nodes";

const CLIENT_CHECK_CHAIN: &str = "client-check";

/// Returns the commands that add the chains. `node_ip` is this node's InternalIP in the IP family
/// of `cluster_cidr`.
pub(super) fn plan_chains(
    table: Table<'_>,
    cluster_cidr: IpNet,
    node_ip: Option<IpAddr>,
    trusted_networks: &[IpNet],
) -> Vec<Value> {
    let mut commands = Vec::new();
    let mut add_chain = |name: &str, hook: Option<Hook>, rules: Vec<Vec<Value>>| {
        commands.push(table.add_chain(name, hook));
        for rule in rules {
            commands.push(table.rule("add", name, &rule.into()));
        }
    };
    let hook = |kind, hook, priority| Some(Hook { kind, hook, priority });

    add_chain(CLIENT_CHECK_CHAIN, None, client_check_rules(cluster_cidr, trusted_networks));
    add_chain("service-guard", hook("filter", "prerouting", 0), service_guard_rules());
    add_chain("pod-guard", hook("filter", "forward", 0), pod_guard_rules(cluster_cidr));

    // A node without an address of this IP family reaches all other nodes through the tunnel.
    if let Some(node_ip) = node_ip {
        let rules = node_source_rules(cluster_cidr, node_ip);
        add_chain("node-source", hook("nat", "postrouting", 99), rules);
    }
    commands
}

fn client_check_rules(cluster_cidr: IpNet, trusted_networks: &[IpNet]) -> Vec<Vec<Value>> {
    let family = Family::of(cluster_cidr);
    let from_node = matches(ip(family, "saddr"), "==", all_nodes());
    let mut rules = vec![
        vec![comes_from(cluster_cidr), verdict("return")],
        vec![from_node, verdict("return")],
        vec![arrives_through(POD_LINKS_SET), verdict("return")],
        vec![arrives_through(DOCKER_BRIDGES_SET), verdict("return")],
    ];
    for &network in trusted_networks {
        if Family::of(network) == family {
            rules.push(vec![comes_from(network), verdict("return")]);
        }
    }
    rules.push(vec![verdict("drop")]);
    rules
}

fn service_guard_rules() -> Vec<Vec<Value>> {
    vec![
        vec![matches(conntrack("status"), "in", "confirmed"), verdict("return")],
        vec![translated(), has_service_mark(conntrack("mark")), goto(CLIENT_CHECK_CHAIN)],
    ]
}

fn pod_guard_rules(cluster_cidr: IpNet) -> Vec<Vec<Value>> {
    let is_open_or_published = matches(conntrack("status"), "in", json!(["confirmed", "dnat"]));
    let to_pod_or_tunnel = matches(meta("oifname"), "==", "skiff*");
    let to_node = next_hop_is_node(Family::of(cluster_cidr));
    vec![
        vec![is_open_or_published, verdict("return")],
        vec![goes_to(cluster_cidr), to_pod_or_tunnel, goto(CLIENT_CHECK_CHAIN)],
        vec![goes_to(cluster_cidr), to_node, goto(CLIENT_CHECK_CHAIN)],
    ]
}

fn node_source_rules(cluster_cidr: IpNet, node_ip: IpAddr) -> Vec<Vec<Value>> {
    let family = Family::of(cluster_cidr);
    let set_source_if = |conditions: &[Value]| {
        let mut statements = vec![goes_to(cluster_cidr), next_hop_is_node(family)];
        statements.extend_from_slice(conditions);
        statements.push(json!({"snat": {"addr": node_ip.to_string(), "flags": "fully-random"}}));
        statements
    };
    let from_other_address = [
        matches(ip(family, "saddr"), "!=", prefix(cluster_cidr)),
        matches(ip(family, "saddr"), "!=", node_ip.to_string()),
    ];
    vec![set_source_if(&[has_service_mark(meta("mark"))]), set_source_if(&from_other_address)]
}

/// Builds the reference `@all-nodes`.
pub(super) fn all_nodes() -> String {
    format!("@{ALL_NODES_SET}")
}

/// Builds the match `rt ip nexthop @all-nodes`, for packets that take a direct route to a node.
fn next_hop_is_node(family: Family) -> Value {
    matches(json!({"rt": {"key": "nexthop", "family": family.nft()}}), "==", all_nodes())
}

/// Builds the match `ip daddr NETWORK`.
fn goes_to(network: IpNet) -> Value {
    matches(ip(Family::of(network), "daddr"), "==", prefix(network))
}

/// Builds the expression `ct KEY`.
fn conntrack(key: &str) -> Value {
    json!({"ct": {"key": key}})
}
