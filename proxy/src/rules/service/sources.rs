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
//! A similar chain protects an API server that listens only on the loopback.

use skiff_hostnet::local_sets::is_local;
use skiff_hostnet::nft::expr::{comes_from, matches, meta, verdict};
use skiff_ip::Family;

use super::NodeContext;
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
    restrict_to_source_ranges(fragment, name, service, key);
    if node.has_loopback_ip() && *name == api_service() {
        restrict_to_this_machine(fragment, name, key);
    }
}

/// Restricts a load balancer address to clients in the Service's source ranges. If all ranges
/// belong to the other IP family, no client is allowed.
fn restrict_to_source_ranges(
    fragment: &mut Fragment,
    name: &ObjectName,
    service: &Service,
    key: Key,
) {
    let Key::Address(ip, ..) = key else { return };
    let Some(ranges) = &service.source_ranges else { return };
    if !service.balancer_ips.contains(&ip) {
        return;
    }

    // All load balancer addresses and ports of the Service share one chain.
    let chain_name = format!("sources/{name}");
    fragment.chains.entry(chain_name.clone()).or_insert_with(|| {
        let mut rules = Vec::new();
        for &range in ranges {
            if Family::of(range) == Family::of(ip) {
                rules.push(Rule::from(vec![comes_from(range), verdict("return")]));
            }
        }
        rules.push(Rule::from(vec![verdict("drop")]));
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
/// client's address. For this, an element is added to the nftables map `source-ranges`.
fn send_packets_through_client_check(fragment: &mut Fragment, key: Key, chain_name: String) {
    let element = Element { value: Value::Verdict(Target::Own(chain_name)), comment: None };
    fragment.elements.insert((MapName::SourceRanges, key), element);
}
