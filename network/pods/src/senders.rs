//! Records who sends packets through each interface, and drops the packets whose source address a
//! pod has forged.
//!
//! NetworkPolicies, NFS servers and many applications identify a client by its address. So a pod
//! may send only from the addresses that the node routes to it. The nftables expression `fib` could
//! check this, but minimal kernels do not have it. The addresses are therefore copied into the
//! table:
//!
//! ```text
//! set pod-addresses { type ifname . ipv4_addr; elements = { "skiff0a1b2c3d4e" . 10.244.1.7 } }
//! set pod-links     { type ifname; elements = { "skiff0a1b2c3d4e" } }
//! chain source-check {
//!     type filter hook prerouting priority raw; policy accept;
//!     iifname . ip saddr @pod-addresses return
//!     iifname @pod-links goto routed-sources
//! }
//! chain routed-sources { iifname "skiff0a1b2c3d4e" ip saddr 10.8.0.0/24 return; drop }
//! ```
//!
//! The chain `routed-sources` allows the networks that an administrator has routed to a pod, for
//! example to a VPN server. The sets `account-links` and `docker-bridges` list interfaces for the
//! modules `accounts` and `strangers`.
//!
//! A pod enters the sets before its interface exists. It leaves them with the next change after its
//! interface was deleted, so that stopping a pod needs no run of `nft`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::route::RouteMessage;
use serde_json::{Value, json};
use skiff_network_host::nft::expr::{comes_from, goto, ip, matches, meta, prefix, verdict};
use skiff_network_host::nft::{self, Hook, Rule, Table};
use skiff_network_host::route;
use skiff_util::ip::Family;

use super::veth::VethPair;

/// The set with the interface and the address of each pod.
const POD_ADDRESSES_SET: &str = "pod-addresses";
/// The set with the interfaces of all pods.
pub(super) const POD_LINKS_SET: &str = "pod-links";
/// The set with the interfaces of the pods that belong to accounts.
pub(super) const ACCOUNT_LINKS_SET: &str = "account-links";
/// The set with the interfaces that lead to the user's own containers.
pub(super) const DOCKER_BRIDGES_SET: &str = "docker-bridges";

const ROUTED_SOURCES_CHAIN: &str = "routed-sources";

/// The pods and containers of this machine, in one IP family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Senders {
    /// The address of each pod, by the key of the pod's veth pair.
    pub(super) pod_ips: BTreeMap<String, IpAddr>,
    /// The keys of the pods that belong to accounts.
    pub(super) account_pods: BTreeSet<String>,
    pub(super) routed: RoutedSenders,
}

/// The senders that are known only from the host's routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RoutedSenders {
    /// One rule for each network that an administrator has routed to a pod.
    source_rules: Vec<Rule>,
    docker_bridges: BTreeSet<String>,
}

impl Senders {
    /// Returns the commands that add the sets and the chains to an empty table.
    pub(super) fn plan_add(&self, table: Table<'_>, family: Family) -> Vec<Value> {
        let mut commands = Vec::new();
        let link_and_address = ["ifname", family.nft_address()];
        let pod_addresses = json!({"name": POD_ADDRESSES_SET, "type": link_and_address});
        commands.push(table.command("add", "set", pod_addresses));
        for name in [POD_LINKS_SET, ACCOUNT_LINKS_SET, DOCKER_BRIDGES_SET] {
            commands.push(table.command("add", "set", json!({"name": name, "type": "ifname"})));
        }
        commands.extend(self.plan_set_changes(table, &Self::default()));

        commands.push(table.add_chain(ROUTED_SOURCES_CHAIN, None));
        commands.extend(self.routed.plan_source_rules(table));

        // The chain runs before conntrack, so that a forged packet cannot change the state of
        // another pod's connection.
        let hook = Hook { kind: "filter", hook: "prerouting", priority: -300 };
        commands.push(table.add_chain("source-check", Some(hook)));
        let source = json!({"concat": [meta("iifname"), ip(family, "saddr")]});
        let rules = [
            vec![matches(source, "==", format!("@{POD_ADDRESSES_SET}")), verdict("return")],
            vec![arrives_through(POD_LINKS_SET), goto(ROUTED_SOURCES_CHAIN)],
        ];
        commands.extend(rules.map(|rule| table.rule("add", "source-check", &rule.into())));
        commands
    }

    /// Returns the commands that turn a table with the `observed` senders into a table with `self`.
    pub(super) fn plan_changes(&self, table: Table<'_>, observed: &Self) -> Vec<Value> {
        let mut commands = self.plan_set_changes(table, observed);
        if self.routed.source_rules != observed.routed.source_rules {
            commands.push(table.named("flush", "chain", ROUTED_SOURCES_CHAIN));
            commands.extend(self.routed.plan_source_rules(table));
        }
        commands
    }

    /// Returns the commands that add and delete single elements. Flushing and refilling the sets
    /// would delay each pod's start, because `nft` waits for the kernel after any deletion.
    fn plan_set_changes(&self, table: Table<'_>, observed: &Self) -> Vec<Value> {
        let mut commands = Vec::new();
        for (verb, from, without) in [("delete", observed, self), ("add", self, observed)] {
            for (set, elements) in from.elements_missing_in(without) {
                if !elements.is_empty() {
                    commands.push(table.elements(verb, set, elements));
                }
            }
        }
        commands
    }

    /// Returns the name of each set, with the elements that `self` has and `other` lacks.
    fn elements_missing_in(&self, other: &Self) -> [(&'static str, Vec<Value>); 4] {
        let link = |key: &String| Value::from(VethPair::name_for_key(key));

        let mut addresses = Vec::new();
        let mut links = Vec::new();
        for (key, pod_ip) in &self.pod_ips {
            if other.pod_ips.get(key) != Some(pod_ip) {
                addresses.push(json!({"concat": [link(key), pod_ip.to_string()]}));
            }
            if !other.pod_ips.contains_key(key) {
                links.push(link(key));
            }
        }
        let account_pods = self.account_pods.difference(&other.account_pods);
        let bridges = self.routed.docker_bridges.difference(&other.routed.docker_bridges);
        [
            (POD_ADDRESSES_SET, addresses),
            (POD_LINKS_SET, links),
            (ACCOUNT_LINKS_SET, account_pods.map(link).collect()),
            (DOCKER_BRIDGES_SET, bridges.map(|name| Value::from(name.as_str())).collect()),
        ]
    }
}

impl RoutedSenders {
    /// Reads the senders from `routes`, which must all belong to one IP family.
    pub(super) fn of(routes: &[RouteMessage]) -> Self {
        // If several routes have the same destination, only the first counts, as in the kernel.
        // Local routes come first, followed by the main table's routes from the lowest metric up.
        let local_routes = routes.iter().filter(|entry| route::is_local(entry));
        let main_routes = routes.iter().filter(|entry| route::is_main(entry));
        let mut links = BTreeMap::new();
        for entry in local_routes.chain(main_routes) {
            let network = route::network(entry);
            if route::is_link_local(network) {
                continue;
            }
            let is_from_user = route::is_unicast(entry) && !route::is_ours(entry);
            let index = route::output_interface(entry).filter(|_| is_from_user);
            links.entry(network).or_insert_with(|| index.and_then(nft::interface_name));
        }
        Self::from_links(&links)
    }

    /// `links` has the destination of each route. If another program has added the route, the
    /// destination comes with the name of the route's interface.
    fn from_links(links: &BTreeMap<IpNet, Option<String>>) -> Self {
        let mut senders = Self::default();
        for (&network, link) in links {
            let Some(link) = link else { continue };
            if is_docker_bridge(link) {
                senders.docker_bridges.insert(link.clone());
            } else if VethPair::key_in_interface_name(link).is_some() {
                senders.source_rules.push(rule_for_routed_network(link, network, links));
            }
        }
        senders
    }

    /// Returns the commands that fill the empty chain `routed-sources`.
    fn plan_source_rules(&self, table: Table<'_>) -> Vec<Value> {
        let drop_others = Rule::from(vec![verdict("drop")]);
        let rules = self.source_rules.iter().chain([&drop_others]);
        rules.map(|rule| table.rule("add", ROUTED_SOURCES_CHAIN, rule)).collect()
    }
}

/// Builds the match `iifname @SET`.
pub(super) fn arrives_through(set: &str) -> Value {
    matches(meta("iifname"), "==", format!("@{set}"))
}

/// Builds the rule that lets the pod behind `link` send from `network`. More specific routes may
/// lead parts of that network to other interfaces, so the rule leaves out these parts.
fn rule_for_routed_network(
    link: &str,
    network: IpNet,
    links: &BTreeMap<IpNet, Option<String>>,
) -> Rule {
    let mut elsewhere = Vec::new();
    for (part, part_link) in links {
        if network.contains(part) && part_link.as_deref() != Some(link) {
            elsewhere.push(*part);
        }
    }

    let mut statements = vec![matches(meta("iifname"), "==", link), comes_from(network)];
    if !elsewhere.is_empty() {
        let parts = Vec::from_iter(IpNet::aggregate(&elsewhere).into_iter().map(prefix));
        statements.push(matches(ip(Family::of(network), "saddr"), "!=", json!({"set": parts})));
    }
    statements.push(verdict("return"));
    statements.into()
}

/// Returns whether Docker gives this name to the bridge of a network. The prefix `br-` is not
/// enough, because a bridge such as `br-lan` leads to other machines.
fn is_docker_bridge(name: &str) -> bool {
    let is_network_id =
        |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.starts_with("docker") || name.strip_prefix("br-").is_some_and(is_network_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "skiff0a1b2c3d4e";

    #[test]
    fn routes_show_networks_behind_pods_and_dockers_bridges() {
        let routes = [
            ("0.0.0.0/0", Some("br-lan")),
            ("10.0.0.0/8", Some(POD)),
            ("10.244.0.0/16", None),
            ("10.244.1.4/32", None),
            ("172.17.0.0/16", Some("docker0")),
            ("172.18.0.0/16", Some("br-0123456789ab")),
            ("192.0.2.0/24", Some("skiff")),
        ];
        let links =
            routes.map(|(network, link)| (network.parse().unwrap(), link.map(String::from)));
        let senders = RoutedSenders::from_links(&BTreeMap::from(links));

        assert_eq!(Vec::from_iter(&senders.docker_bridges), ["br-0123456789ab", "docker0"]);
        let pod_range = prefix("10.244.0.0/16".parse().unwrap());
        let expected = vec![
            matches(meta("iifname"), "==", POD),
            comes_from("10.0.0.0/8".parse().unwrap()),
            matches(ip(Family::V4, "saddr"), "!=", json!({"set": [pod_range]})),
            verdict("return"),
        ];
        assert_eq!(senders.source_rules, [Rule::from(expected)]);
    }

    #[test]
    fn a_pod_with_a_new_address_loses_only_its_old_address() {
        let table = Table::of(Family::V4, "test");
        let senders = |host: u8| Senders {
            pod_ips: [("0a1b2c3d4e".to_owned(), IpAddr::from([10, 244, 1, host]))].into(),
            ..Senders::default()
        };
        let change = |verb: &str, address: &str| {
            table.elements(verb, POD_ADDRESSES_SET, vec![json!({"concat": [POD, address]})])
        };
        assert_eq!(
            senders(2).plan_changes(table, &senders(1)),
            [change("delete", "10.244.1.1"), change("add", "10.244.1.2")]
        );
        assert!(senders(1).plan_changes(table, &senders(1)).is_empty());
    }
}
