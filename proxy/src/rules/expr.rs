//! Builds the nftables expressions that look up the proxy's maps, and that set or test its packet
//! mark.
//!
//! `nft` receives rules as JSON, which is hard to read. Each function here gives one expression a
//! name, and its comment shows the expression in the normal syntax of `nft`, for IPv4.

use serde_json::{Value as Json, json};
use skiff_network_host::nft::expr::{goto, has_service_mark, header, ip, meta, random};
use skiff_util::ip::Family;

use super::{MASQUERADE_MARK, MapName, Rule, Scope};

/// Returns the expression that combines a packet's destination address, protocol and port:
/// `ip daddr . meta l4proto . th dport`. The nftables maps of Services use this combination as
/// their key. The key for a node port does not include the address.
pub(super) fn packet_destination_key(family: Family, scope: Scope) -> Json {
    let dport = header("th", "dport");
    match scope {
        Scope::Address => json!({"concat": [ip(family, "daddr"), meta("l4proto"), dport]}),
        Scope::NodePort => json!({"concat": [meta("l4proto"), dport]}),
    }
}

/// Looks up the packet's destination in `map`, and continues with the chain that the map specifies:
/// `DESTINATION vmap @MAP`.
pub(super) fn goto_chain_for_destination(family: Family, scope: Scope, map: MapName) -> Json {
    json!({"vmap": {"key": packet_destination_key(family, scope), "data": format!("@{map}")}})
}

/// Redirects a connection to an endpoint (DNAT). The packet's destination is the key for two maps:
/// `addresses` gives the endpoint's address, and `ports` gives its port. In `nft` syntax: `dnat to
/// DESTINATION map @ADDRESSES : DESTINATION map @PORTS`.
pub(super) fn dnat_to_endpoint_from_maps(
    family: Family,
    scope: Scope,
    addresses: MapName,
    ports: MapName,
) -> Json {
    let key = || packet_destination_key(family, scope);
    let look_up = |map: MapName| json!({"map": {"key": key(), "data": format!("@{map}")}});
    json!({"dnat": {"addr": look_up(addresses), "port": look_up(ports)}})
}

/// Marks the packet for masquerading: `meta mark set meta mark | 0x4000`.
pub(super) fn mark_packet() -> Json {
    json!({"mangle": {"key": meta("mark"), "value": {"|": [meta("mark"), MASQUERADE_MARK]}}})
}

/// Tests whether the packet is marked for masquerading: `meta mark & 0x4000 == 0x4000`.
pub(super) fn match_packet_masquerade_mark() -> Json {
    has_service_mark(meta("mark"))
}

/// Marks the connection for masquerading in conntrack: `ct mark set ct mark | 0x4000`.
pub(super) fn mark_connection() -> Json {
    let mark = json!({"ct": {"key": "mark"}});
    json!({"mangle": {"key": mark, "value": {"|": [mark, MASQUERADE_MARK]}}})
}

/// Tests whether the connection is marked for masquerading: `ct mark & 0x4000 == 0x4000`.
pub(super) fn match_connection_masquerade_mark() -> Json {
    has_service_mark(json!({"ct": {"key": "mark"}}))
}

/// Returns the connection's state in conntrack, such as `new` or `established`: `ct state`.
pub(super) fn connection_state() -> Json {
    json!({"ct": {"key": "state"}})
}

/// Builds the rules that send a packet to one of `chains`, chosen at random:
///
/// ```text
/// jhash meta random mod 3 vmap { 0 : goto A, 1 : goto B, 2 : goto C }
/// goto A
/// ```
///
/// The second rule is for a packet that passes at the moment when these rules are replaced. The
/// first rule contains an *anonymous map*, which has no name and belongs to that rule. The kernel
/// empties this map when the rule is deleted, so the packet finds no element. Without the second
/// rule, its connection would be refused.
pub(super) fn rules_for_random_choice(chains: &[String]) -> Vec<Rule> {
    let mut rules = vec![Rule::from(vec![random(chains)])];
    if let [first, _, ..] = chains {
        rules.push(Rule::from(vec![goto(first)]));
    }
    rules
}
