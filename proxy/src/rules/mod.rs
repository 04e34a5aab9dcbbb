//! Describes the proxy's nftables ruleset as data, and plans the commands that change it.
//!
//! A client connects to a *frontend* of a Service: an address with a protocol and port, or a node
//! port. The kernel must redirect that connection to one of the Service's endpoints. With one rule
//! for each Service, every new connection would have to pass a long list of rules. So the Services
//! are elements of nftables maps instead. A lookup costs the same with ten Services as with ten
//! thousand, and a change of a Service affects only the elements of that Service.
//!
//! Each IP family of the cluster has one table: `ip skiff-proxy` or `ip6 skiff-proxy`. The same
//! code plans both tables. This is a Service with three endpoints in the syntax of `nft`:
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
//!         goto service-endpoint-0          # used only while the rule above is replaced
//!     }
//!     chain service-endpoint-0 {           # shared by all frontends with an endpoint
//!         meta l4proto { tcp, udp, sctp } dnat to
//!             ip daddr . meta l4proto . th dport map @service-address-0 :
//!             ip daddr . meta l4proto . th dport map @service-port-0
//!     }
//! }
//! ```
//!
//! A Service normally has no chain of its own, because `nft` reads the names of all chains and sets
//! before each change. In a measurement with ten thousand chains, one change took 50 ms and the
//! first load took 9 s. With map elements instead of chains, they took 2 ms and 0.3 s.
//!
//! The submodules plan the parts of the ruleset:
//!
//! - [`base`] plans the chains that always exist.
//! - [`shared`] plans the chains in the example. Their number grows with the largest Service.
//! - [`service`] plans the map elements of one Service.
//! - [`reserved`] defines the frontends that no Service may use.
//!
//! The code here only plans. [`skiff_network_host::nft`] sends the commands to the kernel.

pub mod base;
mod expr;
pub(crate) mod reserved;
pub mod service;
pub(crate) mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value as Json, json};
use skiff_network_host::nft::{self, Hook, Rule, Table};
use skiff_util::ip::Family;

use crate::view::Protocol;

/// The maximum number of clients that session affinity tracks for each endpoint. Further clients
/// are served without affinity. A set of this size needs 8 MiB of kernel memory.
const MAX_AFFINITY_CLIENTS: u32 = 65_536;

/// The name of the proxy's nftables table in each IP family.
pub(crate) const TABLE: &str = "skiff-proxy";

/// The bit of the packet mark that requests masquerading. Kubernetes uses the same bit.
pub(crate) const MASQUERADE_MARK: u32 = skiff_network_host::nft::expr::SERVICE_MARK;

/// The type of a frontend. Clients reach a Service either at a specific address, or at a port that
/// is open on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// Clients reach the Service at a port of a cluster IP, an external IP or a load balancer
    /// address.
    Address,
    /// Clients reach the Service at a node port, which is open on every node.
    NodePort,
}

impl Scope {
    /// Returns the prefix for the names of nftables maps and chains. Service addresses and node
    /// ports have separate maps and chains, so their prefixes differ.
    fn name_prefix(self) -> &'static str {
        match self {
            Self::Address => "service",
            Self::NodePort => "node-port",
        }
    }
}

/// Identifies an nftables map or set whose elements the proxy derives from Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum MapName {
    /// The map from each Service address or node port to the nftables chain that handles its
    /// packets.
    Frontends(Scope),
    /// The map from each Service address or node port to the IP address of one of its endpoints.
    /// The `u16` is that endpoint's position in the list of endpoints.
    EndpointAddress(Scope, u16),
    /// The map from each Service address or node port to the port of one of its endpoints. The
    /// `u16` is that endpoint's position in the list of endpoints.
    EndpointPort(Scope, u16),
    /// The set of external Service addresses and ports that have no endpoint. Connections to them
    /// are rejected.
    Refused,
    /// The map from a Service address or node port to the chain that checks the client's address,
    /// for example against `loadBalancerSourceRanges`.
    SourceRanges(Scope),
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
            Self::SourceRanges(Scope::Address) => f.write_str("source-ranges"),
            Self::SourceRanges(Scope::NodePort) => f.write_str("node-port-source-ranges"),
        }
    }
}

/// A destination at which clients reach a Service: an address and port, or a node port. The
/// nftables maps and sets use this destination as their lookup key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// A destination address, protocol and port: `ip daddr . meta l4proto . th dport`.
    Address(IpAddr, Protocol, u16),
    /// A protocol and node port: `meta l4proto . th dport`.
    NodePort(Protocol, u16),
}

impl Key {
    /// Returns whether clients reach this destination at a specific address or at a node port.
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

/// The value of an element in an nftables map or set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// The verdict `goto CHAIN`, which continues with the given chain.
    Verdict(shared::Target),
    /// An endpoint's address.
    Address(IpAddr),
    /// An endpoint's port.
    Port(u16),
    /// The element belongs to a set, so it has no value.
    Member,
}

/// An element of an nftables map or set, without its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Element {
    /// The value that the nftables map stores for this element's key.
    pub value: Value,
    /// The comment that `nft list` shows. It usually says to which Service the element belongs.
    pub comment: Option<String>,
}

/// The types of the keys and values in an nftables set or map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetType {
    /// A map from Service addresses or node ports to `goto` statements, which select the next chain
    /// for a packet.
    Verdicts(Scope),
    /// A map from Service addresses or node ports to the IP addresses of endpoints.
    Addresses(Scope),
    /// A map from Service addresses or node ports to the ports of endpoints.
    Ports(Scope),
    /// A set of destinations at which clients reach Services. Each has an address, a protocol and a
    /// port.
    Frontends,
    /// A set of client addresses for session affinity. An address expires the given number of
    /// seconds after the client's last connection.
    Clients(u32),
}

impl SetType {
    /// Returns the command that creates an empty set or map of this type.
    fn plan_create_set_or_map(self, family: Family, name: &str) -> Json {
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

/// An nftables chain, which is a list of rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// The netfilter hook at which the kernel runs this chain. Without a hook, packets reach the
    /// chain only through `jump` or `goto`.
    pub hook: Option<Hook>,
    /// The rules of the chain, in the order in which the kernel evaluates them.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Creates a chain without a hook, which nftables calls a regular chain.
    pub fn regular(rules: Vec<Rule>) -> Self {
        Self { hook: None, rules }
    }
}

/// A part of the ruleset, such as the rules of one Service. Fragments can be merged into the
/// complete ruleset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Fragment {
    /// Sets and maps by name.
    pub sets: BTreeMap<String, SetType>,
    /// Chains by name.
    pub chains: BTreeMap<String, Chain>,
    /// The elements of all maps and sets, keyed by the map's name and the element's key.
    pub elements: BTreeMap<(MapName, Key), Element>,
    /// The endpoints of each UDP Service address and node port, even if there are none. This data
    /// does not become a rule. The proxy compares conntrack entries with it, to find outdated UDP
    /// flows.
    pub datagrams: BTreeMap<Key, BTreeSet<SocketAddr>>,
}

impl Fragment {
    /// Adds the whole content of `other` to this part of the ruleset.
    pub(crate) fn merge(&mut self, other: Fragment) {
        self.sets.extend(other.sets);
        self.chains.extend(other.chains);
        self.elements.extend(other.elements);
        self.datagrams.extend(other.datagrams);
    }

    /// Returns the target chains of the map elements in this part of the ruleset.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &shared::Target> {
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

/// Plans the commands that fill an empty table with `desired`. The sets for the host's addresses
/// are created too, but they stay empty.
pub(crate) fn plan_table_content(family: Family, desired: &Fragment) -> Vec<Json> {
    let mut commands = base::plan_host_sets(family);
    commands.extend(plan_changes(family, &Fragment::default(), desired));
    commands
}

/// Plans the commands that change `observed` into `desired`. Parts that are equal in both get no
/// command.
///
/// The order of the commands keeps all references valid. A set or chain is created before anything
/// refers to it. It is deleted only when nothing refers to it any more.
pub(crate) fn plan_changes(family: Family, observed: &Fragment, desired: &Fragment) -> Vec<Json> {
    let table = Table::of(family, TABLE);
    let mut commands = Vec::new();

    // Create the new sets, maps and chains. They are still empty.
    for (name, set) in &desired.sets {
        if !observed.sets.contains_key(name) {
            commands.push(set.plan_create_set_or_map(family, name));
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

    plan_map_and_set_element_changes(&mut commands, table, observed, desired);
    plan_deleting_unused_chains_and_sets(&mut commands, table, observed, desired);
    commands
}

/// Appends the commands that change the elements of maps and sets from `observed` to `desired`.
///
/// An element whose value changes is deleted and added again. Each map gets at most one command
/// for all deletions, and one command for all additions.
fn plan_map_and_set_element_changes(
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
fn plan_deleting_unused_chains_and_sets(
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

/// Converts an element of an nftables map or set, together with its key, into the JSON format of
/// `nft`.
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
