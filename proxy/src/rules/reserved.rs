//! Addresses and ports that no Service may use.
//!
//! Rules for Services also apply to the host's own connections. If a Service had the
//! API server's address and port as external address, no node could reach the API
//! server, nor learn that the Service was deleted. The same applies to the agents'
//! port, by which the API server reaches nodes, and to the service range, whose
//! addresses belong to the Services with that cluster IP. With an address of the pod
//! network or the loopback, a Service would intercept connections to somebody else.
//!
//! An account's external IP on this node gets only the connections that nothing else wants. It
//! leaves the usual chains through `@source-ranges`, and is looked up after the host ports and
//! Docker's ports. Those chains run `socket transparent 0 accept; … vmap @services`.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::{Value as Json, json};
use skiff_hostnet::local;
use skiff_hostnet::nft::Table;
use skiff_hostnet::nft::expr::{matches, verdict};
use skiff_ip::Family;

use super::expr::vmap;
use super::service::NodeContext;
use super::shared::Target;
use super::{Chain, Element, Fragment, Hook, Key, MapName, Scope, TABLE, Value};
use crate::view::{ObjectName, Protocol, Rank, Ranks, View};

/// The Service of the API servers.
pub fn api_service() -> ObjectName {
    ObjectName::new("default", "kubernetes")
}

/// Addresses of the API servers, from the endpoints of that Service.
pub fn observe_masters(view: &View) -> BTreeSet<SocketAddr> {
    let Some(entry) = view.entry(&api_service()) else { return BTreeSet::new() };
    let mut masters = BTreeSet::new();
    for slice in entry.slices.values() {
        let ips = || slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        for port in slice.ports.values() {
            masters.extend(ips().map(|ip| SocketAddr::new(*ip, *port)));
        }
    }
    masters
}

/// Whether a Service must not use this frontend. `external` means that the address is
/// in its spec.
pub fn is_reserved(
    key: &Key,
    external: bool,
    node: &NodeContext,
    masters: &BTreeSet<SocketAddr>,
) -> bool {
    match key {
        Key::Address(ip, _, 53) if *ip == node.cluster_dns => true,
        Key::Address(ip, protocol, port) => {
            let is_agent = *protocol == Protocol::Tcp && *port == node.agent_port;
            let is_master =
                *protocol == Protocol::Tcp && masters.contains(&SocketAddr::new(*ip, *port));
            let inside = [node.service_cidr, node.cluster_cidr, local::loopback(node.family())];
            let is_inside = ip.is_loopback() || inside.iter().any(|net| net.contains(ip));
            external && (is_inside || is_agent || is_master)
        }
        Key::NodePort(Protocol::Tcp, port) => {
            let is_here =
                |master: &SocketAddr| master.port() == *port && node.ips.contains(&master.ip());
            *port == node.agent_port || masters.iter().any(is_here)
        }
        Key::NodePort(..) => false,
    }
}

/// Whether a frontend of this Service gets no rules.
pub(crate) fn is_withheld(view: &View, name: &ObjectName, key: &Key) -> bool {
    let (&Key::Address(ip, kind, port), Some(all)) = (key, view.ranks.get(name)) else {
        return false;
    };
    matches!(all.get(&(ip, kind, port)), Some(Rank::Served | Rank::Ignored))
}

/// Whether a Service gets its frontends after those of administrators.
pub(crate) fn comes_last(view: &View, name: &ObjectName) -> bool {
    let mut ranks = view.ranks.get(name).into_iter().flat_map(Ranks::values);
    ranks.any(|rank| matches!(rank, Rank::AfterServices | Rank::AfterNode))
}

/// Moves a Service's frontends of [`Rank::AfterNode`] to the late chains.
pub(crate) fn postpone(view: &View, name: &ObjectName, fragment: &mut Fragment) {
    let ranks = view.ranks.get(name).into_iter().flatten().filter(|it| *it.1 == Rank::AfterNode);
    let elements = &mut fragment.elements;
    for key in ranks.map(|(&(ip, protocol, port), _)| Key::Address(ip, protocol, port)) {
        // The kernel itself refuses a port without a server.
        let was_refused = elements.remove(&(MapName::Refused, key)).is_some();
        if was_refused || elements.contains_key(&(MapName::Frontends(Scope::Address), key)) {
            let value = Value::Verdict(Target::Own("postpone".into()));
            elements.insert((MapName::SourceRanges, key), Element { value, comment: None });
        }
    }
}

pub(crate) fn needs_late_chains(view: &View) -> bool {
    view.ranks.values().flat_map(Ranks::values).any(|rank| *rank == Rank::AfterNode)
}

pub(crate) fn add_late_chains(whole: &mut Fragment, family: Family) {
    whole.chains.insert("postpone".into(), Chain::regular(vec![vec![verdict("accept")].into()]));
    for hook in ["prerouting", "output"] {
        let rules =
            vec![vec![vmap(family, Scope::Address, MapName::Frontends(Scope::Address))].into()];
        let chain = Chain { hook: Some(Hook { kind: "nat", hook, priority: -90 }), rules };
        whole.chains.insert(format!("late-{hook}"), chain);
    }
}

/// The rule for servers that start later. It is a transaction of its own: `nft_socket` is optional.
pub(crate) fn plan_socket_rule(family: Family) -> Vec<Json> {
    let rule = vec![matches(json!({"socket": {"key": "transparent"}}), "==", 0), verdict("accept")];
    vec![Table::of(family, TABLE).rule("insert", "late-prerouting", &rule.into())]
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
        let at = |ip: [u8; 4], port| Key::Address(ip.into(), Protocol::Tcp, port);
        let udp = Key::Address([192, 0, 2, 10].into(), Protocol::Udp, 6443);
        // Frontend, whether it is in the spec, whether it is reserved.
        let cases = [
            ("a master", at([192, 0, 2, 10], 6443), true, true),
            ("another port of a master", at([192, 0, 2, 10], 443), true, false),
            ("another protocol", udp, true, false),
            ("any node's agent", at([192, 0, 2, 77], 10250), true, true),
            ("a cluster IP with that port", at([10, 96, 0, 7], 10250), false, false),
            ("somebody's cluster IP", at([10, 96, 0, 1], 443), true, true),
            ("a pod", at([10, 244, 1, 7], 80), true, true),
            ("the loopback", at([127, 0, 0, 1], 80), true, true),
            ("cluster DNS", at([10, 96, 0, 10], 53), false, true),
            ("its metrics", at([10, 96, 0, 10], 9153), false, false),
            ("an address outside", at([203, 0, 113, 7], 443), true, false),
            ("the agent as a node port", Key::NodePort(Protocol::Tcp, 10250), false, true),
            ("a master elsewhere", Key::NodePort(Protocol::Tcp, 30443), false, false),
            ("the master here", Key::NodePort(Protocol::Tcp, 6443), false, true),
        ];
        for (name, key, external, reserved) in cases {
            assert_eq!(is_reserved(&key, external, &node, &masters), reserved, "{name}");
        }
    }
}
