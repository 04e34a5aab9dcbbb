//! Parses NetworkPolicy objects into small structs that keep only the selectors, address ranges and
//! ports.
//!
//! The API server has already validated the policies. If a peer or a port still cannot be parsed,
//! it matches no connection, so that the mistake never allows extra traffic.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;
use serde_json::Value;

use crate::ranges::AddressRanges;
use crate::selector::{LabelMap, Selector};
use crate::{items_or_empty, port_number, str_or_empty};

/// Direction of a connection, seen from the pod that a policy selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// The pod is the server.
    Ingress,
    /// The pod is the client.
    Egress,
}

impl Direction {
    /// Whether a policy with these `policyTypes` isolates its pods in this direction.
    pub fn is_among<'a>(self, mut types: impl ExactSizeIterator<Item = &'a str>) -> bool {
        match self {
            // Treat an empty `policyTypes` as `Ingress`. The list can be empty because Skiff's
            // first release did not fill it in for a policy without a `spec`.
            Self::Ingress => types.len() == 0 || types.any(|policy_type| policy_type == "Ingress"),
            Self::Egress => types.any(|policy_type| policy_type == "Egress"),
        }
    }

    /// Returns the entries of a rule's `from` (for ingress) or `to` (for egress). A rule without
    /// entries allows all peers.
    pub fn peers(self, rule: &Value) -> &[Value] {
        items_or_empty(&rule[if self == Self::Ingress { "from" } else { "to" }])
    }
}

impl std::fmt::Display for Direction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

/// A transport protocol that has port numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP, the default.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Parses a protocol name such as `TCP`, in upper or lower case.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.nft_keyword().eq_ignore_ascii_case(name))
    }

    /// Reads the protocol of a port in a policy, container, Service or EndpointSlice. The default
    /// is TCP. Returns `None` if the protocol is unknown.
    pub fn of_port(port: &Value) -> Option<Self> {
        port["protocol"].as_str().map_or(Some(Self::Tcp), Self::parse)
    }

    pub(crate) fn nft_keyword(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(crate) pods: Selector,
    ingress: Option<Box<[Rule]>>,
    egress: Option<Box<[Rule]>>,
}

/// One ingress or egress rule of a NetworkPolicy. It allows connections that match at least one of
/// its peers and at least one of its ports.
#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    /// The peers that the rule allows. `None` allows all peers.
    pub(crate) peers: Option<Peers>,
    /// The ports that the rule allows. `None` allows all ports and protocols.
    pub(crate) ports: Option<Box<[(Protocol, PolicyPort)]>>,
}

/// The pods and IP blocks that a NetworkPolicy rule lists in `from` or `to`.
#[derive(Debug, PartialEq, Eq)]
pub struct Peers {
    pub(crate) pods: Option<PodGroup>,
    pub(crate) blocks: AddressRanges,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PolicyPort {
    Numbers(RangeInclusive<u16>),
    Named(Arc<str>),
}

/// A group of pods that a rule refers to. Rules with equal groups share the same nftables sets.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PodGroup {
    /// The pods that a rule's `from` or `to` entries select. Each pair stands for one entry: it
    /// says which namespaces are searched, and which labels a pod must have. A pod needs to match
    /// only one pair.
    Selected(Arc<[(NamespaceCondition, Selector)]>),
    /// The pods that have a container port with this protocol and name.
    WithPort(Protocol, Arc<str>),
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) enum NamespaceCondition {
    Named(Box<str>),
    Selected(Selector),
}

impl Policy {
    pub(crate) fn read(policy: &Value) -> Self {
        let spec = &policy["spec"];
        let namespace = str_or_empty(&policy["metadata"]["namespace"]);
        let rules = |direction: Direction, list: &str| {
            let rules = items_or_empty(&spec[list])
                .iter()
                .map(|rule| Rule::read(rule, direction, namespace));
            direction
                .is_among(items_or_empty(&spec["policyTypes"]).iter().map(str_or_empty))
                .then(|| rules.collect())
        };
        Self {
            pods: Selector::read(&spec["podSelector"]),
            ingress: rules(Direction::Ingress, "ingress"),
            egress: rules(Direction::Egress, "egress"),
        }
    }

    /// Returns the policy's rules for `direction`, or `None` if the policy does not isolate pods in
    /// that direction.
    pub(crate) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Rule {
    /// Reads one ingress or egress rule from JSON. `namespace` is the namespace of the rule's
    /// policy.
    pub fn read(rule: &Value, direction: Direction, namespace: &str) -> Self {
        let peers = direction.peers(rule);
        let ports = items_or_empty(&rule["ports"]);
        Self {
            peers: (!peers.is_empty()).then(|| Peers::read(peers, namespace)),
            ports: (!ports.is_empty()).then(|| ports.iter().filter_map(read_port).collect()),
        }
    }

    /// Returns whether the rule allows `port`. For a named port in the rule, `has_name` must say
    /// whether the server pod has given that name to `port`.
    pub fn opens(&self, protocol: Protocol, port: u16, has_name: impl Fn(&str) -> bool) -> bool {
        let covers = |(rule_protocol, rule_port): &(Protocol, PolicyPort)| match rule_port {
            _ if *rule_protocol != protocol => false,
            PolicyPort::Numbers(numbers) => numbers.contains(&port),
            PolicyPort::Named(name) => has_name(name),
        };
        self.ports.as_ref().is_none_or(|ports| ports.iter().any(covers))
    }
}

impl Peers {
    /// Reads the entries of a rule's `from` or `to` list. `namespace` is the namespace of the
    /// rule's policy.
    pub fn read(peers: &[Value], namespace: &str) -> Self {
        let selectors = peers.iter().filter_map(|peer| {
            let namespaces = match (&peer["namespaceSelector"], &peer["podSelector"]) {
                (Value::Null, Value::Null) => return None,
                (Value::Null, _) => NamespaceCondition::Named(namespace.into()),
                (selector, _) => NamespaceCondition::Selected(Selector::read(selector)),
            };
            Some((namespaces, Selector::read(&peer["podSelector"])))
        });
        let selectors: Arc<[_]> = selectors.collect();
        let net = |net: &Value| str_or_empty(net).parse::<IpNet>().ok();
        let blocks = peers.iter().filter_map(|peer| {
            let except = items_or_empty(&peer["ipBlock"]["except"])
                .iter()
                .map(net)
                .collect::<Option<_>>()?;
            Some((net(&peer["ipBlock"]["cidr"])?, except))
        });
        let pods = (!selectors.is_empty()).then_some(PodGroup::Selected(selectors));
        Self { pods, blocks: AddressRanges::new(blocks) }
    }

    /// Returns whether one of the `ipBlock` entries contains `address`.
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.blocks.contains(address)
    }

    /// Returns whether the selectors match a pod that has `labels` and is in `namespace`.
    /// `namespace_labels` are the labels of that namespace.
    pub fn has_pod<L: LabelMap>(&self, namespace: &str, namespace_labels: &L, labels: &L) -> bool {
        let Some(PodGroup::Selected(pairs)) = &self.pods else { return false };
        selects_pod(pairs, namespace, || Some(namespace_labels), labels)
    }
}

/// Returns whether a pod matches at least one pair of a namespace condition and a pod selector. If
/// the labels of the pod's namespace are unknown, no namespace selector matches.
pub(crate) fn selects_pod<'a, L: LabelMap + 'a>(
    pairs: &[(NamespaceCondition, Selector)],
    namespace: &str,
    namespace_labels: impl Fn() -> Option<&'a L>,
    labels: &L,
) -> bool {
    let is_in = |namespaces: &NamespaceCondition| match namespaces {
        NamespaceCondition::Named(name) => **name == *namespace,
        NamespaceCondition::Selected(selector) => {
            namespace_labels().is_some_and(|known_labels| selector.matches(known_labels))
        }
    };
    pairs.iter().any(|(namespaces, pods)| is_in(namespaces) && pods.matches(labels))
}

fn read_port(entry: &Value) -> Option<(Protocol, PolicyPort)> {
    let port = match &entry["port"] {
        Value::Null => PolicyPort::Numbers(0..=u16::MAX),
        Value::String(name) => PolicyPort::Named(name.as_str().into()),
        number => {
            let first = port_number(number)?;
            PolicyPort::Numbers(first..=port_number(&entry["endPort"]).unwrap_or(first).max(first))
        }
    };
    Some((Protocol::of_port(entry)?, port))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::{Connection, Kind, Pod, Verdict, View};

    #[test]
    fn a_single_rule_decides_as_the_view_does() {
        let pod = |namespace: &str| {
            let metadata = json!({"namespace": namespace, "name": "p", "labels": {"app": "web"}});
            Pod::read(&json!({"metadata": metadata})).unwrap()
        };
        let labels = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        let server = pod("a");
        let client = pod("b");
        let address = "10.0.0.1".parse().unwrap();
        let blue = json!({"matchLabels": {"team": "blue"}});
        let cases = [
            (json!({"podSelector": {}}), false),
            (json!({"namespaceSelector": blue}), true),
            (json!({"namespaceSelector": blue, "podSelector": blue}), false),
            (json!({"ipBlock": {"cidr": "10.0.0.0/8"}}), true),
            (json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.0.0.0/24"]}}), false),
        ];
        for (entry, expected) in cases {
            let mut view = View::default();
            let spec = json!({"ingress": [{"from": [entry]}]});
            view.put(Kind::Policy, &json!({"metadata": {"namespace": "a"}, "spec": spec}));
            let namespace = json!({"metadata": {"name": "b", "labels": blue["matchLabels"]}});
            view.put(Kind::Namespace, &namespace);
            let verdict = view.decide(&Connection {
                pod: &server,
                direction: Direction::Ingress,
                peer_address: address,
                peer: Some(&client),
                protocol: Protocol::Tcp,
                port: 80,
            });
            assert_eq!(matches!(verdict, Verdict::Allowed(..)), expected, "{entry}");
            let peers = Peers::read(std::slice::from_ref(&entry), "a");
            let has_pod = peers.has_pod("b", &labels("team", "blue"), &labels("app", "web"));
            assert_eq!(has_pod || peers.has_address(address), expected, "{entry}");
        }
    }
}
