//! The page of a NetworkPolicy.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{Page, join, put, selector, text, text_or, time};

pub(super) fn policy(page: &mut Page, policy: &Value) {
    let spec = &policy["spec"];
    page.name(policy);
    put!(page, 0, "Created on:\t{}", time(&policy["metadata"]["creationTimestamp"]));
    page.metadata(policy);
    put!(page, 0, "Spec:");
    let mut pods = selector(&spec["podSelector"]);
    if pods == "<none>" {
        pods += " (Allowing the specific traffic to all pods in this namespace)";
    }
    put!(page, 1, "PodSelector:     {pods}");
    for (kind, side, peers) in [("Ingress", "From", "source"), ("Egress", "To", "destination")] {
        let direction = kind.to_lowercase();
        if !items(&spec["policyTypes"]).iter().any(|one| one == kind) {
            put!(page, 1, "Not affecting {direction} traffic");
            continue;
        }
        put!(page, 1, "Allowing {direction} traffic:");
        let rules = items(&spec[&direction]);
        if rules.is_empty() {
            put!(page, 2, "<none> (Selected pods are isolated for {direction} connectivity)");
        }
        for (place, rule) in rules.iter().enumerate() {
            if place > 0 {
                put!(page, 2, "----------");
            }
            ports(page, items(&rule["ports"]));
            let allowed = items(&rule[side.to_lowercase()]);
            if allowed.is_empty() {
                put!(page, 2, "{side}: <any> (traffic not restricted by {peers})");
            }
            for one in allowed {
                put!(page, 2, "{side}:");
                peer(page, one);
            }
        }
    }
    put!(page, 1, "Policy Types: {}", join(&spec["policyTypes"], ", "));
}

fn ports(page: &mut Page, ports: &[Value]) {
    if ports.is_empty() {
        put!(page, 2, "To Port: <any> (traffic allowed to all ports)");
    }
    for port in ports {
        let first = text_or(&port["port"], "<nil>");
        let protocol = text(&port["protocol"]);
        match port["endPort"].as_i64() {
            Some(last) => put!(page, 2, "To Port Range: {first}-{last}/{protocol}"),
            None => put!(page, 2, "To Port: {first}/{protocol}"),
        }
    }
}

fn peer(page: &mut Page, peer: &Value) {
    for (title, field) in
        [("NamespaceSelector", "namespaceSelector"), ("PodSelector", "podSelector")]
    {
        if let Some(labels) = peer.get(field) {
            put!(page, 3, "{title}: {}", selector(labels));
        }
    }
    if let Some(block) = peer.get("ipBlock") {
        let except: Vec<String> = items(&block["except"]).iter().map(text).collect();
        put!(page, 3, "IPBlock:");
        put!(page, 4, "CIDR: {}", text(&block["cidr"]));
        put!(page, 4, "Except: {}", except.join(", "));
    }
}
