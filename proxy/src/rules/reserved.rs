//! Protects the addresses and ports that no Service may use.
//!
//! A Service can specify any external IP, and its rules also apply to the host's own connections.
//! So a Service could take over traffic that the cluster needs. These frontends are therefore
//! reserved:
//!
//! - The address and port of an API server. If a Service used them, no node could reach the API
//!   server. No node could even learn that the Service was deleted.
//! - The agents' port, at which the API server reaches the nodes.
//! - The service range. Each address in it belongs to the Service with that cluster IP.
//! - The pod network and the loopback network. A Service with such an address would intercept
//!   connections that are meant for somebody else.
//!
//! **Fallback chains.** The Service of a `skiff user` account can have an address of this node as
//! its external IP. Such a frontend gets only the connections that nothing else on the node
//! accepts. An element in `@source-ranges` makes its packets leave the usual chains. The *fallback
//! chains* `late-prerouting` and `late-output` look up these packets with `… vmap @services`, after
//! the rules for host ports and for Docker's ports. For incoming packets, the rule
//! `socket transparent 0 accept` comes first, which leaves a connection to a server on the host if
//! there is one.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value as Json, json};
use skiff_hostnet::local;
use skiff_hostnet::nft::Table;
use skiff_hostnet::nft::expr::{matches, verdict};
use skiff_ip::Family;

use super::expr::goto_chain_for_destination;
use super::service::NodeContext;
use super::shared::Target;
use super::{Chain, Element, Fragment, Hook, Key, MapName, Rule, Scope, TABLE, Value};
use crate::view::{ExternalIpPriorities, ExternalIpPriority, ObjectName, Protocol, View};

/// Returns the name of the Service `default/kubernetes`, whose endpoints are the API servers.
pub fn api_service() -> ObjectName {
    ObjectName::new("default", "kubernetes")
}

/// Returns the addresses of the API servers, which are the endpoints of the Service
/// `default/kubernetes`.
pub fn observe_masters(view: &View) -> BTreeSet<SocketAddr> {
    let Some(entry) = view.entry(&api_service()) else { return BTreeSet::new() };
    let mut masters = BTreeSet::new();
    for slice in entry.slices.values() {
        for ip in slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses) {
            for port in slice.ports.values() {
                masters.insert(SocketAddr::new(*ip, *port));
            }
        }
    }
    masters
}

/// Returns whether `key` is reserved, so that no Service may use it. `key` is an address and port,
/// or a node port. `external` is false for a cluster IP, and true for an external IP, a load
/// balancer address or a node port.
pub fn is_reserved(
    key: &Key,
    external: bool,
    node: &NodeContext,
    masters: &BTreeSet<SocketAddr>,
) -> bool {
    match *key {
        // This node's DNS server uses port 53 of the cluster's DNS address.
        Key::Address(ip, _, 53) if ip == node.cluster_dns => true,
        // A cluster IP needs no further check, because the API server allocates it from the service
        // range. A Service therefore cannot use it to intercept another server's connections.
        Key::Address(..) if !external => false,
        Key::Address(ip, protocol, port) => {
            let is_tcp = protocol == Protocol::Tcp;
            let is_agent = is_tcp && port == node.agent_port;
            let is_api_server = is_tcp && masters.contains(&SocketAddr::new(ip, port));
            is_internal_address(ip, node) || is_agent || is_api_server
        }
        Key::NodePort(Protocol::Tcp, port) => {
            let is_local_api_server = masters
                .iter()
                .any(|master| master.port() == port && node.ips.contains(&master.ip()));
            port == node.agent_port || is_local_api_server
        }
        Key::NodePort(..) => false,
    }
}

/// Returns whether `ip` is in the service range, the pod network or the loopback network.
fn is_internal_address(ip: IpAddr, node: &NodeContext) -> bool {
    let networks = [node.service_cidr, node.cluster_cidr, local::loopback(node.family())];
    ip.is_loopback() || networks.iter().any(|network| network.contains(&ip))
}

/// Returns whether a Service gets no rules on this node for the external IP and port in `key`. This
/// happens if a server or another Service's node port already uses the port. It also happens if
/// only another node can decide whether the port is free.
pub(crate) fn is_external_ip_port_unavailable(view: &View, name: &ObjectName, key: &Key) -> bool {
    let Key::Address(ip, protocol, port) = *key else { return false };
    let Some(priorities) = view.external_ip_priorities.get(name) else { return false };
    let priority = priorities.get(&(ip, protocol, port));
    matches!(priority, Some(ExternalIpPriority::Served | ExternalIpPriority::Ignored))
}

/// Returns whether a Service must give way when a Service of an administrator requests the same
/// address and port.
pub(crate) fn service_yields_to_admin_services(view: &View, name: &ObjectName) -> bool {
    let Some(priorities) = view.external_ip_priorities.get(name) else { return false };
    priorities.values().any(|priority| {
        matches!(priority, ExternalIpPriority::AfterServices | ExternalIpPriority::AfterNode)
    })
}

/// Changes the rules of a Service for its external IPs that have the priority
/// [`ExternalIpPriority::AfterNode`]. Their packets skip the normal lookup of Services. Fallback
/// chains handle these packets later, if nothing else on this node accepts them.
pub(crate) fn move_external_ips_to_fallback_chains(
    view: &View,
    name: &ObjectName,
    fragment: &mut Fragment,
) {
    let Some(priorities) = view.external_ip_priorities.get(name) else { return };
    for (&(ip, protocol, port), priority) in priorities {
        if *priority != ExternalIpPriority::AfterNode {
            continue;
        }
        let key = Key::Address(ip, protocol, port);

        // Do not let nftables reject connections to this address and port, even if the Service has
        // no endpoints. The kernel itself rejects a connection to a local port on which no server
        // listens.
        let was_refused = fragment.elements.remove(&(MapName::Refused, key)).is_some();

        // Send packets for this address and port to the chain `postpone`, so that they skip the
        // first lookup in the map of Services.
        let has_verdict =
            fragment.elements.contains_key(&(MapName::Frontends(Scope::Address), key));
        if was_refused || has_verdict {
            let value = Value::Verdict(Target::Own("postpone".into()));
            fragment
                .elements
                .insert((MapName::SourceRanges, key), Element { value, comment: None });
        }
    }
}

/// Returns whether any Service needs the nftables chains that [`add_external_ip_fallback_chains`]
/// adds. They are needed only for some external IPs. At such an IP, the Service gets a connection
/// only if nothing else on this node accepts it.
pub(crate) fn needs_external_ip_fallback_chains(view: &View) -> bool {
    let mut all_priorities =
        view.external_ip_priorities.values().flat_map(ExternalIpPriorities::values);
    all_priorities.any(|priority| *priority == ExternalIpPriority::AfterNode)
}

/// Adds the nftables chains that look up a connection's Service a second time. They run after the
/// rules for host ports and for Docker's published ports, so these rules have priority.
pub(crate) fn add_external_ip_fallback_chains(ruleset: &mut Fragment, family: Family) {
    // The chain `postpone` ends the first lookup of a packet's Service, without changing the
    // packet's destination.
    let accept = Rule::from(vec![verdict("accept")]);
    ruleset.chains.insert("postpone".into(), Chain::regular(vec![accept]));

    // The chains `prerouting` and `output` do the first lookup of Services at the priority -100.
    // The new chains have the priority -90, so they run later.
    for hook in ["prerouting", "output"] {
        let look_up =
            goto_chain_for_destination(family, Scope::Address, MapName::Frontends(Scope::Address));
        let rules = vec![Rule::from(vec![look_up])];
        let chain = Chain { hook: Some(Hook { kind: "nat", hook, priority: -90 }), rules };
        ruleset.chains.insert(format!("late-{hook}"), chain);
    }
}

/// Plans the rule that gives servers on this host priority over the Services of `skiff user`
/// accounts. A server with the same address and port wins even if it starts later. The rule needs a
/// separate transaction, because the kernel module `nft_socket` may be missing.
pub(crate) fn plan_rule_preferring_host_servers(family: Family) -> Vec<Json> {
    let has_socket = matches(json!({"socket": {"key": "transparent"}}), "==", 0);
    let rule = Rule::from(vec![has_socket, verdict("accept")]);
    vec![Table::of(family, TABLE).rule("insert", "late-prerouting", &rule)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_cannot_use_addresses_of_api_servers_and_agents() {
        let node = NodeContext::example();
        let masters = BTreeSet::from([
            "192.0.2.10:6443".parse().unwrap(),
            "192.0.2.11:30443".parse().unwrap(),
        ]);
        let tcp = |ip: [u8; 4], port| Key::Address(ip.into(), Protocol::Tcp, port);
        let udp = Key::Address([192, 0, 2, 10].into(), Protocol::Udp, 6443);
        // Each case has a name, a frontend, whether the frontend is external, and whether the
        // frontend is expected to be reserved.
        let cases = [
            ("a master", tcp([192, 0, 2, 10], 6443), true, true),
            ("another port of a master", tcp([192, 0, 2, 10], 443), true, false),
            ("another protocol", udp, true, false),
            ("any node's agent", tcp([192, 0, 2, 77], 10250), true, true),
            ("a cluster IP with that port", tcp([10, 96, 0, 7], 10250), false, false),
            ("somebody's cluster IP", tcp([10, 96, 0, 1], 443), true, true),
            ("a pod", tcp([10, 244, 1, 7], 80), true, true),
            ("the loopback", tcp([127, 0, 0, 1], 80), true, true),
            ("cluster DNS", tcp([10, 96, 0, 10], 53), false, true),
            ("its metrics", tcp([10, 96, 0, 10], 9153), false, false),
            ("an address outside", tcp([203, 0, 113, 7], 443), true, false),
            ("the agent as a node port", Key::NodePort(Protocol::Tcp, 10250), false, true),
            ("a master elsewhere", Key::NodePort(Protocol::Tcp, 30443), false, false),
            ("the master here", Key::NodePort(Protocol::Tcp, 6443), false, true),
        ];
        for (name, key, external, reserved) in cases {
            assert_eq!(is_reserved(&key, external, &node, &masters), reserved, "{name}");
        }
    }
}
