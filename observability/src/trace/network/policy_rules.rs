//! Asks `skiff_policy`, which enforces NetworkPolicies, whether their rules match ports and peers.
//!
//! Nodes decide with all pods and namespaces at hand. An observer may see only its own
//! namespace, so a match has a third result: unknown.

use std::net::IpAddr;

use serde_json::Value;
use skiff_policy::{Direction, Peers, Protocol, Selector};

use super::{Scope, list_in_namespace};
use crate::kind::Kind;
use crate::object::{Object, StringMap, array_items};

/// The label with its own name that every namespace has.
pub(super) const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// In this order, `max` is "or".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerMatch {
    No,
    Unknown,
    Yes,
}

impl From<bool> for PeerMatch {
    fn from(is_match: bool) -> Self {
        if is_match { Self::Yes } else { Self::No }
    }
}

/// The other end of a connection.
pub(super) struct Peer<'a> {
    pub(super) namespace: &'a str,
    pub(super) labels: &'a StringMap,
    /// `None` if unknown.
    pub(super) address: Option<IpAddr>,
}

/// The policies that isolate a pod in one direction.
pub(super) struct IsolatingPolicies<'a> {
    pub(super) policies: Vec<&'a Object>,
    pub(super) rules: Vec<Rule<'a>>,
}

pub(super) struct Rule<'a> {
    pub(super) policy: &'a Object,
    /// The entries as written, which the advice quotes. Empty for all peers.
    pub(super) peers: &'a [Value],
    enforced: skiff_policy::Rule,
}

impl<'a> IsolatingPolicies<'a> {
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

    /// The rules for a port. `resolve_port_name` resolves the server's port names.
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

pub(super) fn read_policy_rules(policy: &Object, direction: Direction) -> Vec<Rule<'_>> {
    let spec = &policy.spec;
    let list = if direction == Direction::Ingress { &spec.ingress } else { &spec.egress };
    let read = |rule| Rule {
        policy,
        peers: direction.peers(rule),
        enforced: skiff_policy::Rule::read(rule, direction, &policy.metadata.namespace),
    };
    list.iter().map(read).collect()
}

/// Whether one of the rules has `peer` among its peers.
pub(super) fn rules_admit_peer(
    scope: &Scope<'_>,
    rules: &[&Rule<'_>],
    peer: &Peer<'_>,
) -> PeerMatch {
    let match_rule = |rule: &&Rule<'_>| {
        rule.peers
            .iter()
            .map(|entry| entry_matches_peer(scope, entry, peer))
            .max()
            .unwrap_or(PeerMatch::Yes)
    };
    rules.iter().map(match_rule).max().unwrap_or(PeerMatch::No)
}

fn entry_matches_peer(scope: &Scope<'_>, entry: &Value, peer: &Peer<'_>) -> PeerMatch {
    let peers = Peers::read(std::slice::from_ref(entry), &scope.root.metadata.namespace);
    if entry.get("ipBlock").is_some() {
        return peer
            .address
            .map_or(PeerMatch::Unknown, |address| peers.has_address(address).into());
    }
    let has_pod =
        |namespace_labels| peers.has_pod(peer.namespace, namespace_labels, peer.labels).into();
    if let Some(namespace) = scope.cluster.find(Kind::Namespace, "", peer.namespace) {
        return has_pod(&namespace.metadata.labels);
    }
    // Only the name label of a hidden namespace is known.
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
        PeerMatch::Unknown
    } else {
        PeerMatch::No
    }
}

/// An absent selector matches everything.
pub(super) fn selector_matches(selector: &Value, labels: &StringMap) -> bool {
    Selector::read(selector).matches(labels)
}
