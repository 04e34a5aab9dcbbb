//! Restricts which clients may connect to an address of a Service.
//!
//! A Service can limit its load balancer to some client networks with `loadBalancerSourceRanges`.
//! Such a Service gets a chain that checks the client's address. The map `source-ranges` sends a
//! new connection through that chain before an endpoint is selected:
//!
//! ```text
//! chain sources/shop/web { ip saddr 192.0.2.0/24 return; drop }
//! ```
//!
//! Skiff's own load balancers often have the addresses of the nodes, so a rejected client could
//! simply use the node port. The node ports therefore get a chain too:
//!
//! ```text
//! chain node-port-sources/shop/web { ip saddr 192.0.2.0/24 return; ct mark set ct mark | 0x4000 }
//! ```
//!
//! This chain does not drop the connection, because pods and nodes may still use the node port, and
//! only the pod network knows all nodes. Instead, the chain sets the same mark as for an outside
//! client of a cluster IP. The pod network then drops the connection unless the client may use
//! cluster IPs.
//!
//! The node ports of another controller's load balancer stay open. That load balancer may forward
//! its clients to the node ports, from addresses that are not in the ranges.
//!
//! A similar chain protects an API server that listens only on the loopback.

use skiff_network_host::local_sets::is_local;
use skiff_network_host::nft::expr::{comes_from, matches, meta, verdict};
use skiff_util::ip::Family;

use super::NodeContext;
use crate::rules::expr::mark_connection;
use crate::rules::reserved::api_service;
use crate::rules::shared::Target;
use crate::rules::{Chain, Element, Fragment, Key, MapName, Rule, Value};
use crate::view::{ObjectName, Service};

/// If only some clients may connect to the Service address `key`, adds rules that check the
/// client's address.
pub(super) fn restrict_clients(
    fragment: &mut Fragment,
    name: &ObjectName,
    service: &Service,
    key: Key,
    node: &NodeContext,
) {
    restrict_to_source_ranges(fragment, name, service, key, node.family());
    if node.has_loopback_ip() && *name == api_service() {
        restrict_to_this_machine(fragment, name, key);
    }
}

/// Restricts a load balancer address or a node port to clients in the Service's source ranges. If
/// all ranges belong to the other IP family, no client is in the ranges.
fn restrict_to_source_ranges(
    fragment: &mut Fragment,
    name: &ObjectName,
    service: &Service,
    key: Key,
    family: Family,
) {
    let Some(ranges) = &service.source_ranges else { return };
    let (chain_name, for_other_clients) = match key {
        Key::Address(ip, ..) if service.balancer_ips.contains(&ip) => {
            (format!("sources/{name}"), verdict("drop"))
        }
        Key::NodePort(..) if !service.foreign_balancer => {
            (format!("node-port-sources/{name}"), mark_connection())
        }
        Key::Address(..) | Key::NodePort(..) => return,
    };

    // All load balancer addresses of the Service share one chain, and so do all its node ports.
    fragment.chains.entry(chain_name.clone()).or_insert_with(|| {
        let mut rules = Vec::new();
        for &range in ranges {
            if Family::of(range) == family {
                rules.push(Rule::from(vec![comes_from(range), verdict("return")]));
            }
        }
        rules.push(Rule::from(vec![for_other_clients]));
        Chain::regular(rules)
    });
    send_packets_through_client_check(fragment, key, chain_name);
}

/// Allows only this machine and its pods to connect to the Service address `key`. Without this
/// check, other machines could reach an API server that listens only on a loopback address.
fn restrict_to_this_machine(fragment: &mut Fragment, name: &ObjectName, key: Key) {
    let Key::Address(ip, ..) = key else { return };

    let from_pod = matches(meta("iifname"), "==", "skiff*");
    let from_this_host = is_local(Family::of(ip), "saddr", "==");
    let rules = vec![
        Rule::from(vec![from_pod, verdict("return")]),
        Rule::from(vec![from_this_host, verdict("return")]),
        Rule::from(vec![verdict("drop")]),
    ];

    let chain_name = format!("sources/{name}");
    fragment.chains.insert(chain_name.clone(), Chain::regular(rules));
    send_packets_through_client_check(fragment, key, chain_name);
}

/// Sends packets for the Service address `key` through the chain `chain_name`, which checks the
/// client's address. For this, an element is added to an nftables map such as `source-ranges`.
fn send_packets_through_client_check(fragment: &mut Fragment, key: Key, chain_name: String) {
    let element = Element { value: Value::Verdict(Target::Own(chain_name)), comment: None };
    fragment.elements.insert((MapName::SourceRanges(key.scope()), key), element);
}
