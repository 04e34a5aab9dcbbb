//! Checks one connection between two pods against the NetworkPolicies of both pods. If a policy
//! denies the connection, this module finds the part of a rule that is wrong.

use k8s_openapi::api::networking::v1::NetworkPolicyPort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;
use skiff_network_policy::Direction;

use super::policy::{advice_to_use_target_port, format_selector};
use super::policy_rules::{IsolatingPolicies, NAMESPACE_NAME_LABEL, Peer, PolicyRuleMatch, Rule};
use super::policy_rules::{rules_admit_peer, selector_matches};
use super::selector::{format_labels, user_defined_labels};
use super::sockets::named_port_number;
use super::{Scope, join_sorted, list_in_namespace};
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::Object;
use crate::trace::advice::Finding;

/// Up to this result of `Denial::distance_to_pod`, a rule was almost certainly meant for the pod.
const MAX_DISTANCE_OF_MISTAKE: u8 = 1;
const DNS_PORT: i32 = 53;

/// One end of a connection: a pod, and a scope in the pod's namespace.
#[derive(Clone, Copy)]
pub(in crate::trace) struct End<'a> {
    pub(in crate::trace) scope: &'a Scope<'a>,
    pub(in crate::trace) pod: &'a Object,
}

/// A connection from one pod to a port of another pod.
pub(in crate::trace) struct Connection<'a> {
    pub(in crate::trace) client: End<'a>,
    pub(in crate::trace) server: End<'a>,
    pub(in crate::trace) protocol: &'a str,
    /// The port that the client calls, which is usually the port of a Service.
    pub(in crate::trace) called_port: i64,
    /// The port of the server's pod. NetworkPolicies see only this port.
    pub(in crate::trace) pod_port: i64,
}

/// The decision of the NetworkPolicies about a connection.
pub(in crate::trace) enum PolicyVerdict<'a> {
    Allowed,
    /// The decision depends on policies or namespaces that the user may not read.
    Unknown,
    /// The connection is denied. `policy` is the policy that the user should probably change.
    Denied {
        policy: &'a Object,
        finding: Finding,
    },
}

impl PolicyVerdict<'_> {
    /// Ranks the verdicts from the best to the worst.
    pub(in crate::trace) fn severity(&self) -> u8 {
        match self {
            Self::Allowed => 0,
            Self::Unknown => 1,
            Self::Denied { .. } => 2,
        }
    }
}

impl<'a> Connection<'a> {
    /// Checks the client's egress rules, and then the server's ingress rules.
    pub(in crate::trace) fn check_policies(&self) -> PolicyVerdict<'a> {
        // A pod may always connect to itself. And the traffic of a pod in the host's network counts
        // as traffic of its node, to which other rules apply.
        if std::ptr::eq(self.client.pod, self.server.pod) {
            return PolicyVerdict::Allowed;
        }
        if self.client.pod.spec.host_network || self.server.pod.spec.host_network {
            return PolicyVerdict::Unknown;
        }
        let egress = self.check_direction(Direction::Egress, self.client, self.server.pod);
        let ingress = self.check_direction(Direction::Ingress, self.server, self.client.pod);
        if ingress.severity() > egress.severity() { ingress } else { egress }
    }

    /// Checks the policies that isolate the pod at the end `isolated`. `other_pod` is at the other
    /// end of the connection.
    fn check_direction(
        &self,
        direction: Direction,
        isolated: End<'a>,
        other_pod: &Object,
    ) -> PolicyVerdict<'a> {
        let scope = isolated.scope;
        if !scope.cluster.may_read(Kind::NetworkPolicy) {
            return PolicyVerdict::Unknown;
        }
        let Some(isolation) = IsolatingPolicies::for_pod(scope, isolated.pod, direction) else {
            return PolicyVerdict::Allowed;
        };
        let rules = self.rules_for_port(&isolation, self.protocol, self.pod_port);
        match rules_admit_peer(scope, &rules, &peer_of(other_pod)) {
            PolicyRuleMatch::Yes => PolicyVerdict::Allowed,
            PolicyRuleMatch::Unknown => PolicyVerdict::Unknown,
            PolicyRuleMatch::No => {
                let denial = Denial { connection: self, direction, scope, isolation, other_pod };
                denial.explain()
            }
        }
    }

    fn rules_for_port<'r>(
        &self,
        isolation: &'r IsolatingPolicies<'a>,
        protocol: &str,
        port: i64,
    ) -> Vec<&'r Rule<'a>> {
        let resolve_name = |name: &str| named_port_number(self.server.pod, name, protocol);
        isolation.rules_allowing_port(protocol, port, &resolve_name)
    }
}

/// A connection that the policies of one pod deny.
struct Denial<'a, 'c> {
    connection: &'c Connection<'a>,
    direction: Direction,
    /// A scope in the namespace of the policies.
    scope: &'a Scope<'a>,
    isolation: IsolatingPolicies<'a>,
    /// The pod that the rules would have to admit.
    other_pod: &'c Object,
}

impl<'a> Denial<'a, '_> {
    /// Finds the rule that comes closest to allowing the connection, and says what is wrong in it.
    fn explain(&self) -> PolicyVerdict<'a> {
        let (policy, finding) = self
            .find_rule_with_wrong_port()
            .or_else(|| self.find_rule_with_wrong_peer(MAX_DISTANCE_OF_MISTAKE))
            .or_else(|| self.find_rule_without_port())
            .or_else(|| self.find_rule_with_wrong_peer(u8::MAX))
            .unwrap_or_else(|| self.explain_missing_rule());
        PolicyVerdict::Denied { policy, finding }
    }

    /// Finds a rule that admits the other pod, but to the Service's port or with another protocol.
    fn find_rule_with_wrong_port(&self) -> Option<(&'a Object, Finding)> {
        let Connection { protocol, called_port, pod_port, .. } = *self.connection;
        let rule_for = |protocol, port| {
            let rules = self.connection.rules_for_port(&self.isolation, protocol, port);
            rules.into_iter().find(|rule| self.admits_pod(rule))
        };
        if let Some(rule) = rule_for(protocol, called_port) {
            return Some(
                self.explain_ports(rule, advice_to_use_target_port(called_port, pod_port)),
            );
        }
        let other_protocol = if protocol == "TCP" { "UDP" } else { "TCP" };
        let remedy = format!("Change the protocol of port {pod_port} to {protocol}.");
        Some(self.explain_ports(rule_for(other_protocol, pod_port)?, remedy))
    }

    /// Finds a rule that admits the other pod, but only to other ports.
    fn find_rule_without_port(&self) -> Option<(&'a Object, Finding)> {
        // A rule for DNS, or a rule without peers, admits many pods. Adding a port to such a rule
        // would allow much more than the user wants.
        let is_specific = |rule: &Rule<'_>| {
            !rule.peers.is_empty()
                && !ports_of(rule).any(|item| item.port == Some(IntOrString::Int(DNS_PORT)))
        };
        let rule =
            self.isolation.rules.iter().find(|rule| is_specific(rule) && self.admits_pod(rule))?;
        let Connection { protocol, pod_port, .. } = *self.connection;
        let remedy = format!("Add port {pod_port} with protocol {protocol} to this rule.");
        Some(self.explain_ports(rule, remedy))
    }

    fn admits_pod(&self, rule: &Rule<'_>) -> bool {
        rules_admit_peer(self.scope, &[rule], &peer_of(self.other_pod)) == PolicyRuleMatch::Yes
    }

    fn explain_ports(&self, rule: &Rule<'a>, remedy: String) -> (&'a Object, Finding) {
        let cause = format!(
            "the {} rule in {} opens {}, but the server's pod has port {}/{}",
            self.direction,
            rule.policy.name(),
            join_sorted(ports_of(rule).map(format_policy_port)),
            self.connection.pod_port,
            self.connection.protocol
        );
        (rule.policy, Finding::new(cause, remedy))
    }

    /// Finds a rule that opens the right port, but does not admit the other pod. The rule must have
    /// a peer whose distance to the pod is at most `max_distance`.
    fn find_rule_with_wrong_peer(&self, max_distance: u8) -> Option<(&'a Object, Finding)> {
        let Connection { protocol, pod_port, .. } = *self.connection;
        let rules = self.connection.rules_for_port(&self.isolation, protocol, pod_port);
        let entries = rules.iter().flat_map(|rule| rule.peers.iter().map(move |peer| (rule, peer)));
        let selecting_entries = entries.filter(|(_, peer)| {
            peer.get("ipBlock").is_none() && self.distance_to_pod(peer) <= max_distance
        });
        let (rule, peer) = selecting_entries.min_by_key(|(_, peer)| self.distance_to_pod(peer))?;

        let pod_name = self.other_pod.name();
        let namespace = &self.other_pod.metadata.namespace;
        let namespace_label = format!("{NAMESPACE_NAME_LABEL}={namespace}");
        let (problem, remedy) = if !self.selects_labels_of_pod(peer) {
            let wanted = format_selector(pod_selector_of(peer));
            let actual = format_labels(user_defined_labels(self.other_pod));
            let remedy = if self.has_similar_labels(peer) {
                format!("In the rule's podSelector, replace {wanted} with {actual}.")
            } else {
                format!("Add a peer with {} to this rule.", self.selectors_for_pod())
            };
            (format!("pods with {wanted}, but pod {pod_name} has {actual}"), remedy)
        } else if let Some(selector) = peer.get("namespaceSelector") {
            let wanted = format_selector(selector);
            let problem = format!("namespaces with {wanted}, which namespace {namespace} lacks");
            (problem, format!("Select the namespace with the label {namespace_label}."))
        } else {
            let problem = format!(
                "pods of the policy's own namespace, but pod {pod_name} is in namespace {namespace}"
            );
            let remedy = format!(
                "Add the namespaceSelector {namespace_label} beside the podSelector, in the same \
                 item of the list."
            );
            (problem, remedy)
        };
        let cause =
            format!("the {} rule in {} admits only {problem}", self.direction, rule.policy.name());
        Some((rule.policy, Finding::new(cause, remedy)))
    }

    fn explain_missing_rule(&self) -> (&'a Object, Finding) {
        let Self { direction, isolation, connection, .. } = self;
        let policy = isolation.rules.first().map_or(isolation.policies[0], |rule| rule.policy);
        let names = join_sorted(isolation.policies.iter().map(|policy| policy.name()));
        let cause = format!("no {direction} rule in {names} allows this connection");
        let field = if *direction == Direction::Ingress { "from" } else { "to" };
        let remedy = format!(
            "Add an {direction} rule for port {}/{}, with {} in `{field}`.",
            connection.pod_port,
            connection.protocol,
            self.selectors_for_pod()
        );
        (policy, Finding::new(cause, remedy))
    }

    /// Ranks an entry of a rule's `from` or `to` list. The lower the number, the more likely it is
    /// that the user meant the entry for the other pod.
    fn distance_to_pod(&self, peer: &Value) -> u8 {
        match self.selects_labels_of_pod(peer) {
            true if peer.get("podSelector").is_some() => 0,
            false if self.has_similar_labels(peer) => 1,
            true => 2,
            false => 3,
        }
    }

    fn selects_labels_of_pod(&self, peer: &Value) -> bool {
        selector_matches(pod_selector_of(peer), &self.other_pod.metadata.labels)
    }

    /// Returns whether the entry's `podSelector` looks like a mistyped form of the pod's labels.
    /// A selector that matches another pod is no mistake, because that pod needs the rule.
    fn has_similar_labels(&self, peer: &Value) -> bool {
        let selector = pod_selector_of(peer);
        let ends = [self.connection.client, self.connection.server].into_iter();
        let mut pods = ends.flat_map(|end| list_in_namespace(end.scope, Kind::Pod));
        if pods.any(|pod| selector_matches(selector, &pod.metadata.labels)) {
            return false;
        }
        let actual_values = || self.other_pod.metadata.labels.values().map(String::as_str);
        let wanted_labels = selector["matchLabels"].as_object().into_iter().flatten();
        wanted_labels.filter_map(|(_, value)| value.as_str()).any(|wanted| {
            actual_values().any(|actual| actual == wanted)
                || nearest(wanted, actual_values()).is_some()
        })
    }

    /// Describes the selectors that a rule needs to admit the other pod.
    fn selectors_for_pod(&self) -> String {
        let labels = format_labels(user_defined_labels(self.other_pod));
        let namespace = &self.other_pod.metadata.namespace;
        if *namespace == self.scope.root.metadata.namespace {
            return format!("the podSelector {labels}");
        }
        format!(
            "the podSelector {labels} and the namespaceSelector {NAMESPACE_NAME_LABEL}={namespace}"
        )
    }
}

fn peer_of(pod: &Object) -> Peer<'_> {
    let address = pod.status.pod_ip.parse().ok();
    Peer { namespace: &pod.metadata.namespace, labels: &pod.metadata.labels, address }
}

/// Formats an item of a rule's `ports`, such as `80/TCP`.
fn format_policy_port(item: NetworkPolicyPort) -> String {
    let protocol = item.protocol.as_deref().unwrap_or("TCP");
    match (item.port, item.end_port) {
        (None, _) => format!("all {protocol} ports"),
        (Some(IntOrString::String(name)), _) => format!("{name}/{protocol}"),
        (Some(IntOrString::Int(port)), None) => format!("{port}/{protocol}"),
        (Some(IntOrString::Int(first)), Some(last)) => format!("{first}-{last}/{protocol}"),
    }
}

fn ports_of(rule: &Rule<'_>) -> impl Iterator<Item = NetworkPolicyPort> {
    skiff_codec::decode::<Vec<NetworkPolicyPort>>(rule.ports).unwrap_or_default().into_iter()
}

/// Returns the `podSelector` of an entry in a rule's `from` or `to` list.
fn pod_selector_of(peer: &Value) -> &Value {
    &peer["podSelector"]
}
