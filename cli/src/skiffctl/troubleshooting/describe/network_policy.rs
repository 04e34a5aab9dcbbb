//! The `describe` output for a NetworkPolicy.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{
    Page, format_local_time, format_selector, join_array_or_none, put, value_text, value_text_or,
};

pub(super) fn describe_network_policy(page: &mut Page, policy: &Value) {
    let spec = &policy["spec"];
    page.write_name_and_namespace(policy);
    put!(page, 0, "Created on:\t{}", format_local_time(&policy["metadata"]["creationTimestamp"]));
    page.write_labels_and_annotations(policy);
    put!(page, 0, "Spec:");
    let mut pods = format_selector(&spec["podSelector"]);
    if pods == "<none>" {
        pods += " (Allowing the specific traffic to all pods in this namespace)";
    }
    put!(page, 1, "PodSelector:     {pods}");
    for (kind, side, peers) in [("Ingress", "From", "source"), ("Egress", "To", "destination")] {
        let direction = kind.to_lowercase();
        if !items(&spec["policyTypes"]).iter().any(|policy_type| policy_type == kind) {
            put!(page, 1, "Not affecting {direction} traffic");
            continue;
        }
        put!(page, 1, "Allowing {direction} traffic:");
        let rules = items(&spec[&direction]);
        if rules.is_empty() {
            put!(page, 2, "<none> (Selected pods are isolated for {direction} connectivity)");
        }
        for (index, rule) in rules.iter().enumerate() {
            if index > 0 {
                put!(page, 2, "----------");
            }
            write_rule_ports(page, items(&rule["ports"]));
            let allowed = items(&rule[side.to_lowercase()]);
            if allowed.is_empty() {
                put!(page, 2, "{side}: <any> (traffic not restricted by {peers})");
            }
            for peer in allowed {
                put!(page, 2, "{side}:");
                write_peer(page, peer);
            }
        }
    }
    put!(page, 1, "Policy Types: {}", join_array_or_none(&spec["policyTypes"], ", "));
}

fn write_rule_ports(page: &mut Page, ports: &[Value]) {
    if ports.is_empty() {
        put!(page, 2, "To Port: <any> (traffic allowed to all ports)");
    }
    for port in ports {
        let first = value_text_or(&port["port"], "<nil>");
        let protocol = value_text(&port["protocol"]);
        match port["endPort"].as_i64() {
            Some(last) => put!(page, 2, "To Port Range: {first}-{last}/{protocol}"),
            None => put!(page, 2, "To Port: {first}/{protocol}"),
        }
    }
}

fn write_peer(page: &mut Page, peer: &Value) {
    for (title, field) in
        [("NamespaceSelector", "namespaceSelector"), ("PodSelector", "podSelector")]
    {
        if let Some(labels) = peer.get(field) {
            put!(page, 3, "{title}: {}", format_selector(labels));
        }
    }
    if let Some(block) = peer.get("ipBlock") {
        let except: Vec<String> = items(&block["except"]).iter().map(value_text).collect();
        put!(page, 3, "IPBlock:");
        put!(page, 4, "CIDR: {}", value_text(&block["cidr"]));
        put!(page, 4, "Except: {}", except.join(", "));
    }
}
