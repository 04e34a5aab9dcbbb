//! The ruleset: which packets go where, as data.
//!
//! One table for each IP family of the cluster: `ip skiff-proxy` and `ip6 skiff-proxy`.
//! The same code plans both. A packet for a Service costs the same with ten
//! services or ten thousand, and a change to a Service touches that Service's
//! elements and nothing else. In `nft` words, for a Service with three
//! endpoints:
//!
//! ```text
//! table ip skiff-proxy {
//!     map services {                       # the next chain for each frontend
//!         type ipv4_addr . inet_proto . inet_service : verdict
//!         elements = { 10.96.0.7 . tcp . 80 : goto service-pick-0-3 }
//!     }
//!     map service-address-0 {              # the first endpoint of each frontend
//!         type ipv4_addr . inet_proto . inet_service : ipv4_addr
//!         elements = { 10.96.0.7 . tcp . 80 : 10.244.1.5 }
//!     }
//!     map service-port-0 { … : 8080 }      # the maps for endpoints 1 and 2 are similar
//!
//!     chain service-pick-0-3 {             # shared by all frontends with three endpoints
//!         jhash meta random mod 3 vmap { 0 : goto service-endpoint-0, … }
//!     }
//!     chain service-endpoint-0 {           # shared by all frontends with an endpoint
//!         meta l4proto { tcp, udp, sctp } dnat to
//!             ip daddr . meta l4proto . th dport map @service-address-0 :
//!             ip daddr . meta l4proto . th dport map @service-port-0
//!     }
//! }
//! ```
//!
//! There is no chain per Service, because `nft` reads the names of all chains and sets
//! before each change. With ten thousand chains one change took 50 ms and the first
//! load 9 s; with elements only, 2 ms and 0.3 s.
//!
//! [`base`] contains the chains that always exist, [`shared`] the chains above, which
//! grow with the largest Service, [`service`] the elements of one Service, and
//! [`reserved`] the frontends that no Service may have. Everything here is pure;
//! [`skiff_hostnet::nft`] applies it.

pub mod base;
mod expr;
pub mod reserved;
pub mod service;
pub mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value as Json, json};
use skiff_hostnet::nft::{self, Table};
use skiff_ip::Family;

use crate::view::Protocol;
pub use skiff_hostnet::nft::{Hook, Rule};

/// Maximum number of clients that session affinity tracks per endpoint. Further ones
/// are served without affinity. Needs 8 MiB of kernel memory.
const MAX_AFFINITY_CLIENTS: u32 = 65_536;

/// The name of our tables.
pub const TABLE: &str = "skiff-proxy";

/// Bit of the packet mark that requests masquerading; the same as in Kubernetes.
pub const MASQUERADE_MARK: u32 = skiff_hostnet::nft::expr::SERVICE_MARK;

/// Type of a frontend: its own address, or a port of every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// Cluster IP, external IP or load balancer address.
    Address,
    /// Node port.
    NodePort,
}

impl Scope {
    fn name_prefix(self) -> &'static str {
        match self {
            Self::Address => "service",
            Self::NodePort => "node-port",
        }
    }
}

/// Maps and sets whose elements are managed here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MapName {
    /// Verdicts by frontend.
    Frontends(Scope),
    /// Address of the n-th endpoint by frontend.
    EndpointAddress(Scope, u16),
    /// Port of the n-th endpoint by frontend.
    EndpointPort(Scope, u16),
    /// Frontends outside the service range that have no endpoint.
    Refused,
    /// Chains that check the clients of load balancer addresses, by frontend.
    SourceRanges,
}

impl std::fmt::Display for MapName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Frontends(Scope::Address) => f.write_str("services"),
            Self::Frontends(Scope::NodePort) => f.write_str("node-ports"),
            Self::EndpointAddress(scope, index) => {
                write!(f, "{}-address-{index}", scope.name_prefix())
            }
            Self::EndpointPort(scope, index) => write!(f, "{}-port-{index}", scope.name_prefix()),
            Self::Refused => f.write_str("refused"),
            Self::SourceRanges => f.write_str("source-ranges"),
        }
    }
}

/// Key of an element.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// `ip daddr . meta l4proto . th dport`
    Address(IpAddr, Protocol, u16),
    /// `meta l4proto . th dport`
    NodePort(Protocol, u16),
}

impl Key {
    /// The scope of the key.
    pub fn scope(&self) -> Scope {
        match self {
            Self::Address(..) => Scope::Address,
            Self::NodePort(..) => Scope::NodePort,
        }
    }

    fn to_json(self) -> Json {
        match self {
            Self::Address(ip, protocol, port) => {
                json!({"concat": [ip.to_string(), protocol.as_str(), port]})
            }
            Self::NodePort(protocol, port) => json!({"concat": [protocol.as_str(), port]}),
        }
    }
}

/// Value of an element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// `goto CHAIN`
    Verdict(shared::Target),
    /// An endpoint's address.
    Address(IpAddr),
    /// An endpoint's port.
    Port(u16),
    /// Member of a set, without a value.
    Member,
}

/// An element with a comment for `nft list`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// Its value.
    pub value: Value,
    /// The Service to which it belongs.
    pub comment: Option<String>,
}

/// Type of a set or map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetType {
    /// Frontends of this scope to verdicts.
    Verdicts(Scope),
    /// Frontends of this scope to addresses.
    Addresses(Scope),
    /// Frontends of this scope to ports.
    Ports(Scope),
    /// Frontends by address.
    Frontends,
    /// Client addresses, which expire this many seconds after their last connection.
    Clients(u32),
}

impl SetType {
    fn plan_add(self, family: Family, name: &str) -> Json {
        let table = Table::of(family, TABLE);
        let key_type = |scope| match scope {
            Scope::Address => json!([family.nft_address(), "inet_proto", "inet_service"]),
            Scope::NodePort => json!(["inet_proto", "inet_service"]),
        };
        let add_map = |scope, value_type| {
            let fields = json!({"name": name, "type": key_type(scope), "map": value_type});
            table.command("add", "map", fields)
        };

        match self {
            Self::Verdicts(scope) => add_map(scope, "verdict"),
            Self::Addresses(scope) => add_map(scope, family.nft_address()),
            Self::Ports(scope) => add_map(scope, "inet_service"),
            Self::Frontends => {
                let fields = json!({"name": name, "type": key_type(Scope::Address)});
                table.command("add", "set", fields)
            }
            Self::Clients(seconds) => {
                let fields = json!({
                    "name": name, "type": family.nft_address(),
                    "flags": ["timeout"], "timeout": seconds, "size": MAX_AFFINITY_CLIENTS,
                });
                table.command("add", "set", fields)
            }
        }
    }
}

/// A chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// Set for base chains.
    pub hook: Option<Hook>,
    /// Its rules in order.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// A chain without a hook.
    pub fn regular(rules: Vec<Rule>) -> Self {
        Self { hook: None, rules }
    }
}

/// A part of the ruleset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fragment {
    /// Sets and maps by name.
    pub sets: BTreeMap<String, SetType>,
    /// Chains by name.
    pub chains: BTreeMap<String, Chain>,
    /// Elements by map and key.
    pub elements: BTreeMap<(MapName, Key), Element>,
    /// Endpoints of every UDP frontend, including those without any. This is not a
    /// rule: conntrack entries are compared with it.
    pub datagrams: BTreeMap<Key, BTreeSet<SocketAddr>>,
}

impl Fragment {
    /// Adds all of `other`.
    pub fn merge(&mut self, other: Fragment) {
        self.sets.extend(other.sets);
        self.chains.extend(other.chains);
        self.elements.extend(other.elements);
        self.datagrams.extend(other.datagrams);
    }

    /// The shared chains to which these elements refer.
    pub fn targets(&self) -> impl Iterator<Item = &shared::Target> {
        self.elements.values().filter_map(|element| match &element.value {
            Value::Verdict(target) => Some(target),
            _ => None,
        })
    }

    /// Returns whether `map` has an element with this key and value. Comments are not compared.
    fn has_element(&self, map: MapName, key: Key, value: &Value) -> bool {
        self.elements.get(&(map, key)).is_some_and(|element| element.value == *value)
    }
}

/// Commands that replace our table.
pub fn plan_replacement(family: Family, desired: &Fragment) -> Vec<Json> {
    let mut commands = Table::of(family, TABLE).renew();
    commands.extend(base::plan_host_sets(family));
    commands.extend(plan_changes(family, &Fragment::default(), desired));
    commands
}

/// Commands that replace our table but keep the clients of session affinity. `listing`
/// is the current table in nft's JSON.
pub fn plan_reload(family: Family, desired: &Fragment, listing: &Json) -> Vec<Json> {
    let table = Table::of(family, TABLE);
    let mut commands = Vec::new();

    // nftables cannot delete an object that is still in use. Rules refer to sets and maps, so
    // delete all rules first.
    let old_chains: Vec<&str> = names_in_listing(listing, "chain").collect();
    for name in &old_chains {
        commands.push(table.named("flush", "chain", name));
    }

    // Delete the sets, except for the sets of clients that session affinity still needs.
    let mut observed = Fragment::default();
    for name in names_in_listing(listing, "set") {
        if let Some(&SetType::Clients(seconds)) = desired.sets.get(name) {
            observed.sets.insert(name.to_owned(), SetType::Clients(seconds));
        } else {
            commands.push(table.named("delete", "set", name));
        }
    }

    // The elements of maps refer to chains, so delete the maps before the chains.
    for name in names_in_listing(listing, "map") {
        commands.push(table.named("delete", "map", name));
    }
    for name in &old_chains {
        commands.push(table.named("delete", "chain", name));
    }

    // Create everything that is missing now.
    commands.extend(base::plan_host_sets(family));
    commands.extend(plan_changes(family, &observed, desired));
    commands
}

/// Returns the names of all objects of one kind, such as `chain`, in a JSON listing of `nft`.
fn names_in_listing<'a>(listing: &'a Json, kind: &'a str) -> impl Iterator<Item = &'a str> {
    nft::objects(listing).filter_map(move |object| object[kind]["name"].as_str())
}

/// Commands that change `observed` to `desired`, ordered so that references are always
/// valid. Equal parts need no command.
pub fn plan_changes(family: Family, observed: &Fragment, desired: &Fragment) -> Vec<Json> {
    let table = Table::of(family, TABLE);
    let mut commands = Vec::new();

    // Create the new sets, maps and chains. They are still empty.
    for (name, set) in &desired.sets {
        if !observed.sets.contains_key(name) {
            commands.push(set.plan_add(family, name));
        }
    }
    for (name, chain) in &desired.chains {
        if !observed.chains.contains_key(name) {
            commands.push(table.add_chain(name, chain.hook));
        }
    }

    // Write the rules of each new or changed chain.
    for (name, chain) in &desired.chains {
        let observed_chain = observed.chains.get(name);
        if observed_chain == Some(chain) {
            continue;
        }
        if observed_chain.is_some() {
            commands.push(table.named("flush", "chain", name));
        }
        for rule in &chain.rules {
            commands.push(table.rule("add", name, rule));
        }
    }

    plan_element_changes(&mut commands, table, observed, desired);
    plan_deletion_of_unused(&mut commands, table, observed, desired);
    commands
}

/// Appends the commands that change the elements of maps and sets from `observed` to `desired`.
///
/// An element whose value changes is deleted and added again. Each map gets at most one command
/// for all deletions, and one command for all additions.
fn plan_element_changes(
    commands: &mut Vec<Json>,
    table: Table<'_>,
    observed: &Fragment,
    desired: &Fragment,
) {
    let mut deletions: BTreeMap<MapName, Vec<Json>> = BTreeMap::new();
    for (&(map, key), element) in &observed.elements {
        if !desired.has_element(map, key, &element.value) {
            deletions.entry(map).or_default().push(key.to_json());
        }
    }
    for (map, keys) in deletions {
        commands.push(table.elements("delete", &map.to_string(), keys));
    }

    let mut additions: BTreeMap<MapName, Vec<Json>> = BTreeMap::new();
    for (&(map, key), element) in &desired.elements {
        if !observed.has_element(map, key, &element.value) {
            additions.entry(map).or_default().push(element_json(&key, element));
        }
    }
    for (map, elements) in additions {
        commands.push(table.elements("add", &map.to_string(), elements));
    }
}

/// Appends the commands that delete the chains and sets that are in `observed`, but not in
/// `desired`.
fn plan_deletion_of_unused(
    commands: &mut Vec<Json>,
    table: Table<'_>,
    observed: &Fragment,
    desired: &Fragment,
) {
    // The unused chains may refer to each other, so flush all of them before deleting any.
    let unused_chains: Vec<_> =
        observed.chains.keys().filter(|name| !desired.chains.contains_key(*name)).collect();
    for name in &unused_chains {
        commands.push(table.named("flush", "chain", name));
    }
    for name in &unused_chains {
        commands.push(table.named("delete", "chain", name));
    }

    for name in observed.sets.keys() {
        if !desired.sets.contains_key(name) {
            commands.push(table.named("delete", "set", name));
        }
    }
}

fn element_json(key: &Key, element: &Element) -> Json {
    let key = match &element.comment {
        Some(comment) => json!({"elem": {"val": key.to_json(), "comment": comment}}),
        None => key.to_json(),
    };
    match &element.value {
        Value::Verdict(target) => json!([key, nft::expr::goto(&target.to_string())]),
        Value::Address(ip) => json!([key, ip.to_string()]),
        Value::Port(port) => json!([key, port]),
        Value::Member => key,
    }
}

#[cfg(test)]
mod tests {
    use super::shared::Target;
    use super::*;

    fn frontend_in_services_map(last_byte: u8) -> (MapName, Key) {
        let key = Key::Address(IpAddr::from([10, 96, 0, last_byte]), Protocol::Tcp, 80);
        (MapName::Frontends(Scope::Address), key)
    }

    fn goto_element(target: &str) -> Element {
        Element { value: Value::Verdict(Target::Own(target.into())), comment: None }
    }

    fn summarize_commands(commands: &[Json]) -> Vec<String> {
        commands
            .iter()
            .map(|command| {
                let (verb, object) = command.as_object().unwrap().iter().next().unwrap();
                let (kind, body) = object.as_object().unwrap().iter().next().unwrap();
                let name = body.get("name").or(body.get("chain")).unwrap().as_str().unwrap();
                format!("{verb} {kind} {name}")
            })
            .collect()
    }

    #[test]
    fn equal_rulesets_need_no_commands() {
        let fragment = Fragment {
            elements: BTreeMap::from([(frontend_in_services_map(1), goto_element("a"))]),
            ..Fragment::default()
        };
        assert_eq!(plan_changes(Family::V4, &fragment, &fragment), Vec::<Json>::new());
    }

    #[test]
    fn commands_are_ordered_by_references() {
        let rule = |target: &str| Rule::from(vec![json!({"goto": {"target": target}})]);
        let observed = Fragment {
            sets: BTreeMap::from([("old-set".into(), SetType::Clients(9))]),
            chains: BTreeMap::from([
                ("kept".into(), Chain::regular(vec![rule("old")])),
                ("old".into(), Chain::default()),
            ]),
            elements: BTreeMap::from([
                (frontend_in_services_map(1), goto_element("old")),
                (frontend_in_services_map(2), goto_element("kept")),
            ]),
            ..Fragment::default()
        };
        let desired = Fragment {
            sets: BTreeMap::from([("new-set".into(), SetType::Clients(9))]),
            chains: BTreeMap::from([
                ("kept".into(), Chain::regular(vec![rule("new")])),
                ("new".into(), Chain::default()),
            ]),
            elements: BTreeMap::from([
                (frontend_in_services_map(1), goto_element("new")),
                (frontend_in_services_map(2), goto_element("kept")),
            ]),
            ..Fragment::default()
        };
        assert_eq!(
            summarize_commands(&plan_changes(Family::V4, &observed, &desired)),
            [
                "add set new-set",
                "add chain new",
                "flush chain kept",
                "add rule kept",
                "delete element services",
                "add element services",
                "flush chain old",
                "delete chain old",
                "delete set old-set",
            ]
        );
    }

    #[test]
    fn elements_of_one_map_share_a_command() {
        let desired = Fragment {
            elements: BTreeMap::from([
                (frontend_in_services_map(1), goto_element("a")),
                (frontend_in_services_map(2), goto_element("b")),
            ]),
            ..Fragment::default()
        };
        let commands = plan_changes(Family::V4, &Fragment::default(), &desired);
        assert_eq!(commands.len(), 1);
        assert_eq!(commands[0]["add"]["element"]["elem"].as_array().unwrap().len(), 2);
    }
}
