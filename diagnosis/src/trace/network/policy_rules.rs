//! Decides for a trace whether the rules of NetworkPolicies match a port and a peer. It uses the
//! crate `skiff_network_policy`, which also enforces the policies on the nodes.
//!
//! A node knows all pods and namespaces when it decides. The user of a trace may see only one
//! namespace, so a match has a third possible result here: unknown.

use std::net::IpAddr;

use serde_json::Value;
use skiff_network_policy::{Direction, Peers, Protocol, Selector};

use super::{Scope, list_in_namespace};
use crate::kind::Kind;
use crate::object::{Object, StringMap, array_items};

/// The label that every namespace has. Its value is the namespace's name.
pub(super) const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Says whether a rule matches a peer. The variants are ordered so that the `max` of several
/// results is their logical "or".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PolicyRuleMatch {
    No,
    Unknown,
    Yes,
}

impl From<bool> for PolicyRuleMatch {
    fn from(is_match: bool) -> Self {
        if is_match { Self::Yes } else { Self::No }
    }
}

/// The other end of a pod's connection: the client for ingress, or the server for egress.
pub(super) struct Peer<'a> {
    pub(super) namespace: &'a str,
    pub(super) labels: &'a StringMap,
    /// The peer's IP address, or `None` if it is unknown.
    pub(super) address: Option<IpAddr>,
}

/// The NetworkPolicies that isolate a pod in one direction (ingress or egress), and all their
/// rules.
pub(super) struct IsolatingPolicies<'a> {
    pub(super) policies: Vec<&'a Object>,
    pub(super) rules: Vec<Rule<'a>>,
}

/// One ingress or egress rule of a NetworkPolicy.
pub(super) struct Rule<'a> {
    pub(super) policy: &'a Object,
    /// The rule's `from` or `to` entries as the user wrote them, so that the advice can quote them.
    /// An empty list allows all peers.
    pub(super) peers: &'a [Value],
    /// The rule's `ports` as the user wrote them.
    pub(super) ports: &'a Value,
    enforced: skiff_network_policy::Rule,
}

impl<'a> IsolatingPolicies<'a> {
    /// Collects the policies that isolate `pod` in `direction`. Returns `None` if there are none.
    pub(super) fn for_pod(scope: &Scope<'a>, pod: &Object, direction: Direction) -> Option<Self> {
        let policies =
            Vec::from_iter(list_in_namespace(scope, Kind::NetworkPolicy).filter(|policy| {
                has_policy_type(policy, direction)
                    && selector_matches(&policy.spec.pod_selector, &pod.metadata.labels)
            }));
        let rules =
            policies.iter().flat_map(|policy| read_policy_rules(policy, direction)).collect();
        (!policies.is_empty()).then_some(Self { policies, rules })
    }

    /// Returns the rules that allow the port `number`. The function `resolve_port_name` converts
    /// the name of one of the server's ports to its number.
    pub(super) fn rules_allowing_port(
        &self,
        protocol: &str,
        number: i64,
        resolve_port_name: &dyn Fn(&str) -> Option<i64>,
    ) -> Vec<&Rule<'a>> {
        let port = Protocol::parse(protocol).zip(u16::try_from(number).ok());
        let opens = |rule: &&Rule<'_>| {
            port.is_some_and(|(protocol, port)| {
                rule.enforced.opens(protocol, port, |name| resolve_port_name(name) == Some(number))
            })
        };
        self.rules.iter().filter(opens).collect()
    }
}

pub(super) fn has_policy_type(policy: &Object, direction: Direction) -> bool {
    direction.is_among(policy.spec.policy_types.iter().map(String::as_str))
}

pub(super) fn read_policy_rules<'a>(policy: &'a Object, direction: Direction) -> Vec<Rule<'a>> {
    let spec = &policy.spec;
    let list = if direction == Direction::Ingress { &spec.ingress } else { &spec.egress };
    let peers_field = if direction == Direction::Ingress { "from" } else { "to" };
    let read = |rule: &'a Value| Rule {
        policy,
        peers: rule[peers_field].as_array().map(Vec::as_slice).unwrap_or_default(),
        ports: &rule["ports"],
        enforced: skiff_network_policy::Rule::read(rule, direction, &policy.metadata.namespace),
    };
    list.iter().map(read).collect()
}

/// Decides whether at least one of the `rules` allows connections with `peer`.
pub(super) fn rules_admit_peer(
    scope: &Scope<'_>,
    rules: &[&Rule<'_>],
    peer: &Peer<'_>,
) -> PolicyRuleMatch {
    let match_rule = |rule: &&Rule<'_>| {
        rule.peers
            .iter()
            .map(|entry| from_or_to_entry_matches_peer(scope, entry, peer))
            .max()
            .unwrap_or(PolicyRuleMatch::Yes)
    };
    rules.iter().map(match_rule).max().unwrap_or(PolicyRuleMatch::No)
}

fn from_or_to_entry_matches_peer(
    scope: &Scope<'_>,
    entry: &Value,
    peer: &Peer<'_>,
) -> PolicyRuleMatch {
    let peers = Peers::read(std::slice::from_ref(entry), &scope.root.metadata.namespace);
    if entry.get("ipBlock").is_some() {
        return peer
            .address
            .map_or(PolicyRuleMatch::Unknown, |address| peers.has_address(address).into());
    }
    let has_pod =
        |namespace_labels| peers.has_pod(peer.namespace, namespace_labels, peer.labels).into();
    if let Some(namespace) = scope.cluster.get_by_kind_and_name(Kind::Namespace, "", peer.namespace)
    {
        return has_pod(&namespace.metadata.labels);
    }
    // The pod at the other end of the connection is `peer`, and the user cannot read its namespace.
    // We know only one label of that namespace: the automatic label with its name. If the
    // `namespaceSelector` uses any other label, we cannot tell whether it matches.
    let selector = &entry["namespaceSelector"];
    let match_labels = selector["matchLabels"].as_object().into_iter().flatten();
    let label_keys = match_labels.map(|(key, _)| key.as_str());
    let expression_keys = array_items(&selector["matchExpressions"])
        .filter_map(|expression| expression["key"].as_str());
    let mut keys = label_keys.chain(expression_keys);
    if keys.all(|key| key == NAMESPACE_NAME_LABEL) {
        return has_pod(&[(NAMESPACE_NAME_LABEL.into(), peer.namespace.into())].into());
    }
    if selector_matches(&entry["podSelector"], peer.labels) {
        PolicyRuleMatch::Unknown
    } else {
        PolicyRuleMatch::No
    }
}

/// Returns whether a label selector matches `labels`. An absent selector matches all labels.
pub(super) fn selector_matches(selector: &Value, labels: &StringMap) -> bool {
    Selector::read(selector).matches(labels)
}
