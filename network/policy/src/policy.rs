//! Parses NetworkPolicy objects into small structs that keep only the selectors, address ranges and
//! ports.
//!
//! The API server has already validated the policies. If a peer or a port still cannot be parsed,
//! it matches no connection, so that the mistake never allows extra traffic. For the same reason, a
//! policy that cannot be decoded at all denies all connections of the pods in its namespace.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::Value;
use tracing::warn;

use crate::name::Name;
use crate::object::Port;
use crate::ranges::AddressRanges;
use crate::selector::{LabelMap, Selector};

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
            // Treat an empty `policyTypes` as `Ingress`. A stored policy without a `spec` can have
            // an empty list.
            Self::Ingress => types.len() == 0 || types.any(|policy_type| policy_type == "Ingress"),
            Self::Egress => types.any(|policy_type| policy_type == "Egress"),
        }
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
        Self::parse_or_tcp(Port::deserialize(port).unwrap_or_default().protocol.as_deref())
    }

    /// Parses the field `protocol` of a port, whose default is TCP.
    pub(crate) fn parse_or_tcp(name: Option<&str>) -> Option<Self> {
        name.map_or(Some(Self::Tcp), Self::parse)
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

/// A NetworkPolicy without its metadata.
#[derive(Deserialize)]
struct PolicyObject {
    spec: Option<NetworkPolicySpec>,
}

impl Policy {
    /// Reads the policy `name` from its JSON form.
    pub(crate) fn read(name: &Name, policy: &Value) -> Self {
        match PolicyObject::deserialize(policy) {
            Ok(object) => Self::new(&object.spec.unwrap_or_default(), &name.namespace),
            Err(error) => {
                warn!(
                    policy = %name,
                    %error,
                    "cannot decode a NetworkPolicy, so it denies all connections of the pods in \
                     its namespace; correct or delete the policy"
                );
                let no_rules = || Some(Box::default());
                Self { pods: Selector::default(), ingress: no_rules(), egress: no_rules() }
            }
        }
    }

    fn new(spec: &NetworkPolicySpec, namespace: &str) -> Self {
        let types = spec.policy_types.as_deref().unwrap_or_default();
        let isolates = |direction: Direction| direction.is_among(types.iter().map(String::as_str));
        let ingress = spec.ingress.iter().flatten().map(|rule| Rule::ingress(rule, namespace));
        let egress = spec.egress.iter().flatten().map(|rule| Rule::egress(rule, namespace));
        Self {
            pods: Selector::new(spec.pod_selector.as_ref()),
            ingress: isolates(Direction::Ingress).then(|| ingress.collect()),
            egress: isolates(Direction::Egress).then(|| egress.collect()),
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
    /// policy. A rule that cannot be decoded allows nothing.
    pub fn read(rule: &Value, direction: Direction, namespace: &str) -> Self {
        let decoded = match direction {
            Direction::Ingress => NetworkPolicyIngressRule::deserialize(rule)
                .map(|rule| Self::ingress(&rule, namespace)),
            Direction::Egress => NetworkPolicyEgressRule::deserialize(rule)
                .map(|rule| Self::egress(&rule, namespace)),
        };
        decoded.unwrap_or_else(|_| Self {
            peers: Some(Peers::new(&[], namespace)),
            ports: Some(Box::default()),
        })
    }

    fn ingress(rule: &NetworkPolicyIngressRule, namespace: &str) -> Self {
        let peers = rule.from.as_deref().unwrap_or_default();
        Self::new(peers, rule.ports.as_deref().unwrap_or_default(), namespace)
    }

    fn egress(rule: &NetworkPolicyEgressRule, namespace: &str) -> Self {
        let peers = rule.to.as_deref().unwrap_or_default();
        Self::new(peers, rule.ports.as_deref().unwrap_or_default(), namespace)
    }

    fn new(peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort], namespace: &str) -> Self {
        Self {
            peers: (!peers.is_empty()).then(|| Peers::new(peers, namespace)),
            ports: (!ports.is_empty()).then(|| ports.iter().filter_map(parse_port).collect()),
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
    /// rule's policy. An entry that cannot be decoded matches no peer.
    pub fn read(peers: &[Value], namespace: &str) -> Self {
        let decoded = peers.iter().filter_map(|peer| NetworkPolicyPeer::deserialize(peer).ok());
        Self::new(&Vec::from_iter(decoded), namespace)
    }

    fn new(peers: &[NetworkPolicyPeer], namespace: &str) -> Self {
        let selectors = peers.iter().filter_map(|peer| {
            let namespaces = match (&peer.namespace_selector, &peer.pod_selector) {
                (None, None) => return None,
                (None, Some(_)) => NamespaceCondition::Named(namespace.into()),
                (Some(selector), _) => NamespaceCondition::Selected(Selector::new(Some(selector))),
            };
            Some((namespaces, Selector::new(peer.pod_selector.as_ref())))
        });
        let selectors: Arc<[_]> = selectors.collect();
        let blocks = peers.iter().filter_map(|peer| parse_block(peer.ip_block.as_ref()?));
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

/// Returns the network of an `ipBlock` and its exceptions, or `None` if one of them is invalid.
fn parse_block(block: &IPBlock) -> Option<(IpNet, Vec<IpNet>)> {
    let exceptions = block.except.iter().flatten().map(|net| net.parse::<IpNet>().ok());
    Some((block.cidr.parse().ok()?, exceptions.collect::<Option<_>>()?))
}

fn parse_port(entry: &NetworkPolicyPort) -> Option<(Protocol, PolicyPort)> {
    let port = match &entry.port {
        None => PolicyPort::Numbers(0..=u16::MAX),
        Some(IntOrString::String(name)) => PolicyPort::Named(name.as_str().into()),
        Some(IntOrString::Int(number)) => {
            let first = u16::try_from(*number).ok()?;
            let last = entry.end_port.and_then(|end| u16::try_from(end).ok()).unwrap_or(first);
            PolicyPort::Numbers(first..=last.max(first))
        }
    };
    Some((Protocol::parse_or_tcp(entry.protocol.as_deref())?, port))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::{Connection, Kind, Pod, Verdict, View};

    #[test]
    fn a_policy_that_cannot_be_decoded_denies_everything_in_its_namespace() {
        let broken_rule = json!({"from": "everybody"});
        let policy = json!({
            "metadata": {"namespace": "a", "name": "broken"},
            "spec": {"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [broken_rule]},
        });
        let mut view = View::default();
        view.put(Kind::Policy, &policy);
        let decide = |namespace: &str, direction| {
            view.decide(&Connection {
                pod: &Pod::read(&json!({"metadata": {"namespace": namespace}})).unwrap(),
                direction,
                peer_address: [10, 0, 0, 1].into(),
                peer: None,
                protocol: Protocol::Tcp,
                port: 80,
            })
        };
        for direction in [Direction::Ingress, Direction::Egress] {
            assert_eq!(decide("a", direction), Verdict::Denied(vec![Name::of(&policy)]));
            assert_eq!(decide("b", direction), Verdict::NotIsolated);
        }
        let rule = Rule::read(&broken_rule, Direction::Ingress, "a");
        assert!(!rule.opens(Protocol::Tcp, 80, |_| true));
    }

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
