//! The `describe` output for a NetworkPolicy.

use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};

use super::format::{format_int_or_string, format_local_time, format_selector, join_or_none};
use super::page::{Page, put};
use crate::skiffctl::shared::typed::{items, text};

/// The words with which the page describes one direction of traffic.
struct Direction {
    /// The direction's name in `spec.policyTypes`.
    policy_type: &'static str,
    /// The title above each peer of a rule.
    peer_title: &'static str,
    /// The role that a peer has in a connection.
    peer_role: &'static str,
}

const INGRESS: Direction =
    Direction { policy_type: "Ingress", peer_title: "From", peer_role: "source" };
const EGRESS: Direction =
    Direction { policy_type: "Egress", peer_title: "To", peer_role: "destination" };

/// An ingress rule or an egress rule.
struct Rule<'a> {
    ports: &'a [NetworkPolicyPort],
    peers: &'a [NetworkPolicyPeer],
}

pub(super) fn describe_network_policy(page: &mut Page, policy: NetworkPolicy) {
    let metadata = policy.metadata;
    let spec = policy.spec.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    put!(page, 0, "Created on:\t{}", format_local_time(&metadata.creation_timestamp));
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Spec:");
    let mut pods = format_selector(spec.pod_selector.as_ref());
    if pods == "<none>" {
        pods += " (Allowing the specific traffic to all pods in this namespace)";
    }
    put!(page, 1, "PodSelector:     {pods}");
    let policy_types = items(&spec.policy_types);
    let ingress_rules = items(&spec.ingress)
        .iter()
        .map(|rule| Rule { ports: items(&rule.ports), peers: items(&rule.from) });
    write_direction(page, &INGRESS, policy_types, &Vec::from_iter(ingress_rules));
    let egress_rules = items(&spec.egress)
        .iter()
        .map(|rule| Rule { ports: items(&rule.ports), peers: items(&rule.to) });
    write_direction(page, &EGRESS, policy_types, &Vec::from_iter(egress_rules));
    put!(page, 1, "Policy Types: {}", join_or_none(policy_types, ", "));
}

fn write_direction(
    page: &mut Page,
    direction: &Direction,
    policy_types: &[String],
    rules: &[Rule<'_>],
) {
    let Direction { policy_type, peer_title, peer_role } = *direction;
    let name = policy_type.to_lowercase();
    if !policy_types.iter().any(|listed| listed == policy_type) {
        put!(page, 1, "Not affecting {name} traffic");
        return;
    }
    put!(page, 1, "Allowing {name} traffic:");
    if rules.is_empty() {
        put!(page, 2, "<none> (Selected pods are isolated for {name} connectivity)");
    }
    for (index, rule) in rules.iter().enumerate() {
        if index > 0 {
            put!(page, 2, "----------");
        }
        write_rule_ports(page, rule.ports);
        if rule.peers.is_empty() {
            put!(page, 2, "{peer_title}: <any> (traffic not restricted by {peer_role})");
        }
        for peer in rule.peers {
            put!(page, 2, "{peer_title}:");
            write_peer(page, peer);
        }
    }
}

fn write_rule_ports(page: &mut Page, ports: &[NetworkPolicyPort]) {
    if ports.is_empty() {
        put!(page, 2, "To Port: <any> (traffic allowed to all ports)");
    }
    for port in ports {
        let first = port.port.as_ref().map_or_else(|| "<nil>".into(), format_int_or_string);
        let protocol = text(&port.protocol);
        match port.end_port {
            Some(last) => put!(page, 2, "To Port Range: {first}-{last}/{protocol}"),
            None => put!(page, 2, "To Port: {first}/{protocol}"),
        }
    }
}

fn write_peer(page: &mut Page, peer: &NetworkPolicyPeer) {
    if let Some(selector) = &peer.namespace_selector {
        put!(page, 3, "NamespaceSelector: {}", format_selector(Some(selector)));
    }
    if let Some(selector) = &peer.pod_selector {
        put!(page, 3, "PodSelector: {}", format_selector(Some(selector)));
    }
    if let Some(block) = &peer.ip_block {
        put!(page, 3, "IPBlock:");
        put!(page, 4, "CIDR: {}", block.cidr);
        put!(page, 4, "Except: {}", items(&block.except).join(", "));
    }
}
