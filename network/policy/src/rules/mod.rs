//! Translates the NetworkPolicies that select this node's pods into nftables chains and sets.
//!
//! Each isolated pod has a chain for each isolated direction. The base chains in `base.nft` find
//! that chain by the name of the pod's interface, because the name is known before the pod has an
//! address:
//!
//! ```text
//! map ingress-pods { "skiff0a1b2c3d4e" : goto ingress-pod/skiff0a1b2c3d4e }
//! chain ingress-pod/skiff0a1b2c3d4e {
//!     jump clear
//!     meta l4proto tcp jump ingress/shop/db
//!     meta mark & 0x8000 != 0 goto clear
//!     iifname "skiff0a1b2c3d4e" oifname "skiff0a1b2c3d4e" return
//!     counter goto deny comment "shop/db-0 ingress denied"
//! }
//! chain ingress/shop/db {
//!     ct original ip saddr @pods-1-ip meta l4proto tcp ct reply proto-src 5432 counter goto allow comment "shop/db ingress[0]"
//! }
//! ```
//!
//! The rules match the packet's conntrack entry instead of its header. The client is the source of
//! the entry's original direction, and the server is the source of its reply direction. So the
//! rules see the real pod behind a Service, and one rule handles the packets of both directions.
//!
//! Most packets skip these rules, because their flow is in the `cache` of allowed flows. A change
//! of the rules empties that cache, so an open connection is stopped as soon as it is forbidden.

pub(crate) mod cache;
mod gateway;
mod groups;
mod jumps;

use std::collections::BTreeMap;
use std::net::IpAddr;

use sha2::{Digest, Sha256};
use skiff_network_host::local::loopback;
use skiff_util::ip::Family;

use crate::explain::{Connection, Verdict};
use crate::name::Name;
use crate::pod::Pod;
use crate::policy::{Direction, Peers, PodGroup, Policy, PolicyPort, Protocol, Rule};
use crate::view::View;
pub(crate) use groups::{PodGroupCache, SetsByName};

/// The family and the name of the policy table, as `nft` commands need them.
pub(crate) const TABLE: &str = "inet skiff-policy";

/// The name of the policy table, without its family.
pub(crate) const TABLE_NAME: &str = "skiff-policy";

/// The script that deletes the policy table. It first adds the table, because `delete` would fail
/// if the table did not exist.
pub(crate) const DELETE_TABLE_SCRIPT: &str =
    "add table inet skiff-policy\ndelete table inet skiff-policy\n";

/// The script that creates the table with the objects that are the same for all policies.
pub(crate) const BASE_TABLE_SCRIPT: &str = include_str!("base.nft");

/// The nftables match for a packet that a policy's rule has allowed. The chain `allow` sets this
/// bit in the packet mark.
const IS_ALLOWED: &str = "meta mark & 0x8000 != 0";

/// The maximum length of an object's name in a rule's comment. nftables limits comments to 128
/// bytes.
const MAX_NAME_LENGTH: usize = 100;

/// The node on which NetworkPolicies are enforced.
#[derive(Debug, Clone)]
pub struct Node {
    /// The name of the node.
    pub name: String,
    /// The IP addresses of the node.
    pub addresses: Vec<IpAddr>,
    /// The cluster IP that receives the pods' DNS queries.
    pub cluster_dns: IpAddr,
    /// Returns the name of a pod's interface on the node, given the pod's UID.
    pub interface: fn(&str) -> String,
}

/// The content of the policy table in `nft` syntax, without the fixed base chains.
#[derive(Debug, Default)]
pub(crate) struct Ruleset {
    /// The rules of each chain, one per line.
    pub(crate) chains: BTreeMap<String, String>,
    pub(crate) sets: SetsByName,
    /// The name of the chain for each isolated pod. The key is the direction and the pod's
    /// interface.
    pub(crate) pods: BTreeMap<(Direction, String), String>,
}

/// Returns the name of the counter for the packets that rule number `index` of `policy` has
/// allowed.
pub fn rule_counter(policy: &Name, direction: Direction, index: usize) -> String {
    format!("{} {direction}[{index}]", nft_safe_name(policy))
}

/// Returns the name of the counter for a pod's denied packets in one direction.
pub fn denied_counter(pod: &Name, direction: Direction) -> String {
    format!("{} {direction} denied", nft_safe_name(pod))
}

/// Plans the chains and sets for all pods of `node` that a policy isolates.
pub(crate) fn plan_ruleset(view: &View, node: &Node, groups: &mut PodGroupCache) -> Ruleset {
    let mut planner = RulesetPlanner { view, node, groups, ruleset: Ruleset::default() };
    let mut ingress_chains = Vec::new();
    for pod in view.local_pods(&node.name) {
        let policies = view.policies_selecting(pod);
        for direction in [Direction::Ingress, Direction::Egress] {
            if policies.iter().any(|(_, policy)| policy.rules(direction).is_some()) {
                let chain = planner.add_pod_chain(pod, direction, &policies);
                if direction == Direction::Ingress {
                    let addresses = pod.addresses.iter();
                    ingress_chains.extend(addresses.map(|address| (*address, chain.clone())));
                }
            }
        }
    }
    let jumps = gateway::plan_jumps_by_address(&ingress_chains);
    planner.ruleset.chains.insert(gateway::REDIRECTED_CHAIN.to_owned(), jumps);
    Ruleset { sets: planner.groups.collect_used_sets_and_prune_cache(), ..planner.ruleset }
}

struct RulesetPlanner<'a> {
    view: &'a View,
    node: &'a Node,
    groups: &'a mut PodGroupCache,
    ruleset: Ruleset,
}

impl RulesetPlanner<'_> {
    /// Adds the chain that checks a pod's packets in one direction, and returns the chain's name.
    fn add_pod_chain(
        &mut self,
        pod: &Pod,
        direction: Direction,
        policies: &[(&Name, &Policy)],
    ) -> String {
        let interface = (self.node.interface)(&pod.uid);
        let mut lines = vec!["jump clear".to_owned()];
        if direction == Direction::Egress {
            let protocols = [Protocol::Udp, Protocol::Tcp];
            lines.extend(protocols.map(|protocol| self.plan_dns_rule(pod, protocol, policies)));
        }
        let mut chains = Vec::new();
        for (name, policy) in policies {
            let Some(rules @ [_, ..]) = policy.rules(direction) else { continue };
            let chain = format!("{direction}/{}", nft_safe_name(name));
            chains.push((chain.clone(), rules));
            if !self.ruleset.chains.contains_key(&chain) {
                self.add_policy_chain(chain, name, direction, rules);
            }
        }
        for jump in jumps::plan_jumps_to_policy_chains(&chains) {
            lines.extend([jump, format!("{IS_ALLOWED} goto clear")]);
        }
        // A pod may always connect to itself, even through a Service.
        lines.push(format!("iifname \"{interface}\" oifname \"{interface}\" return"));
        lines.push(nft_statement_to_deny_packet(&pod.name, direction));
        let chain = format!("{direction}-pod/{interface}");
        self.ruleset.chains.insert(chain.clone(), lines.join("\n"));
        self.ruleset.pods.insert((direction, interface), chain.clone());
        chain
    }

    /// Returns the nftables rule that allows or denies a pod's queries to cluster DNS.
    ///
    /// DNS needs its own rule, because the service proxy redirects the queries to an address and
    /// port of the node. The normal rules of the policies would not match that destination. So this
    /// function evaluates the policies itself, and puts the fixed result into the rule.
    fn plan_dns_rule(
        &self,
        pod: &Pod,
        protocol: Protocol,
        policies: &[(&Name, &Policy)],
    ) -> String {
        let direction = Direction::Egress;
        let peer_address = self.node.cluster_dns;
        let dns = Pod::cluster_dns();
        let query =
            Connection { pod, direction, peer_address, peer: Some(&dns), protocol, port: 53 };
        let verdict = match self.view.check_connection_against_policies(policies, &query) {
            Verdict::Allowed(policy, index) => {
                nft_statement_to_allow_packet(&policy, direction, index, "return")
            }
            Verdict::Denied(_) | Verdict::NotIsolated => {
                nft_statement_to_deny_packet(&pod.name, direction)
            }
        };
        format!(
            "ct original {} daddr {peer_address} meta l4proto {} ct original proto-dst 53 \
             {verdict}",
            Family::of(peer_address).nft(),
            protocol.nft_keyword(),
        )
    }

    fn add_policy_chain(
        &mut self,
        chain: String,
        name: &Name,
        direction: Direction,
        rules: &[Rule],
    ) {
        let mut lines = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            let match_everything = || vec![String::new()];
            let peers = rule
                .peers
                .as_ref()
                .map_or_else(match_everything, |peers| self.plan_peer_matches(peers, direction));
            let ports = rule
                .ports
                .as_ref()
                .map_or_else(match_everything, |ports| self.plan_port_matches(ports));
            let allow = nft_statement_to_allow_packet(name, direction, index, "goto allow");
            let mut endings: Vec<_> = ports.iter().map(|port| format!("{port} {allow}")).collect();
            // If the policy rule has several ports, check them in a separate chain. Each peer's
            // nftables rule jumps to that chain. Otherwise every combination of a peer and a port
            // would need its own nftables rule.
            //
            // Named ports also need the separate chain. They are matched with sets of pod
            // addresses, whose IP family may differ from the peer's.
            if ports.len() > 1 || ports.iter().any(|port| port.contains('@')) {
                let ports_chain = format!("{chain}/{index}");
                let jump = vec![format!("jump {ports_chain}\n{IS_ALLOWED} return")];
                let rules = std::mem::replace(&mut endings, jump).join("\n");
                self.ruleset.chains.insert(ports_chain, rules);
            }
            for ending in endings {
                lines.extend(peers.iter().map(|peer| format!("{peer} {ending}")));
            }
        }
        self.ruleset.chains.insert(chain, lines.join("\n"));
    }

    /// Returns the nftables matches for a rule's peers. A connection has an allowed peer if at
    /// least one of the matches applies.
    fn plan_peer_matches(&mut self, peers: &Peers, direction: Direction) -> Vec<String> {
        let conntrack_direction =
            if direction == Direction::Ingress { "original" } else { "reply" };
        let peer = |family: Family| format!("ct {conntrack_direction} {} saddr", family.nft());
        let mut matches = Vec::new();
        if let Some(group) = &peers.pods {
            let sets = self.groups.nft_set_names_for_pod_group(self.view, group);
            matches.extend(sets.map(|(family, set)| format!("{} @{set}", peer(family))));
            if direction == Direction::Ingress
                && self.view.is_group_member(group, &Pod::imaginary_gateway_pod())
            {
                matches.extend(gateway::plan_gateway_matches(&self.view.gateway_addresses()));
            }
        }
        for family in Family::ALL {
            let Some(ranges) = peers.blocks.to_nft_expression(family) else { continue };
            let peer = peer(family);
            let mut node_addresses =
                self.node.addresses.iter().filter(|address| Family::of(**address) == family);
            let contains_node = node_addresses.any(|address| peers.blocks.contains_node(*address));
            if direction == Direction::Ingress {
                matches.push(format!("{peer} {ranges}"));
                // A pod's interface has no address on the node. So the kernel may give the packets
                // of this node's gateway the address of any other interface.
                matches.extend(contains_node.then(|| gateway::match_local_gateway(family)));
                continue;
            }
            // Two special destinations stand for this node, so an `ipBlock` must match them only if
            // it contains the node's address:
            // - Loopback addresses. The service proxy redirects connections to this node's API
            //   server to them.
            // - The placeholder address that a node gets while it has no network. The node keeps
            //   that address when the network returns.
            let loopback = loopback(family).trunc();
            let offline = family.offline();
            matches.push(format!("{peer} {ranges} {peer} != {loopback} {peer} != {offline}"));
            if contains_node {
                matches.push(format!("{peer} {{ {loopback}, {offline} }}"));
            }
        }
        matches
    }

    /// Returns the nftables matches for a rule's ports. A connection has an allowed port if at
    /// least one of the matches applies.
    fn plan_port_matches(&mut self, ports: &[(Protocol, PolicyPort)]) -> Vec<String> {
        let mut matches = Vec::new();
        for (protocol, port) in ports {
            let protocol_match = format!("meta l4proto {}", protocol.nft_keyword());
            match port {
                PolicyPort::Numbers(numbers) => {
                    matches.push(match (*numbers.start(), *numbers.end()) {
                        (0, u16::MAX) => protocol_match,
                        (first, last) if first == last => {
                            format!("{protocol_match} ct reply proto-src {first}")
                        }
                        (first, last) => {
                            format!("{protocol_match} ct reply proto-src {first}-{last}")
                        }
                    })
                }
                PolicyPort::Named(name) => {
                    let group = PodGroup::WithPort(*protocol, name.clone());
                    matches.extend(self.groups.nft_set_names_for_pod_group(self.view, &group).map(
                        |(family, set)| {
                            let ip = family.nft();
                            format!(
                                "{protocol_match} ct reply {ip} saddr . ct reply proto-src @{set}"
                            )
                        },
                    ));
                }
            }
        }
        matches
    }
}

fn nft_statement_to_allow_packet(
    policy: &Name,
    direction: Direction,
    index: usize,
    verdict: &str,
) -> String {
    format!("counter {verdict} comment \"{}\"", rule_counter(policy, direction, index))
}

fn nft_statement_to_deny_packet(pod: &Name, direction: Direction) -> String {
    format!("counter goto deny comment \"{}\"", denied_counter(pod, direction))
}

/// Converts an object's name into text that is safe in chain names and comments. These names are
/// the only text from users in the table.
///
/// If a name is too long or has special characters, it is shortened and cleaned. Its hash is then
/// appended, so that different names stay different.
fn nft_safe_name(name: &Name) -> String {
    let is_plain = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '/');
    let name = name.to_string();
    if name.len() <= MAX_NAME_LENGTH && name.chars().all(|c| is_plain(&c)) {
        return name;
    }
    let start: String = name.chars().filter(is_plain).take(MAX_NAME_LENGTH - 33).collect();
    format!("{start}_{}", hex::encode(&Sha256::digest(&name)[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_short_distinct_and_free_of_syntax() {
        let safe_name =
            |name: &str| nft_safe_name(&Name { namespace: "shop".into(), name: name.into() });
        assert_eq!(safe_name("db.v1-a"), "shop/db.v1-a");
        assert_eq!(safe_name(&"a".repeat(253)).len(), MAX_NAME_LENGTH);
        assert_ne!(safe_name(&"a".repeat(253)), safe_name(&"a".repeat(252)));
        assert!(safe_name("a\"; b\n").starts_with("shop/ab_"));
    }
}
