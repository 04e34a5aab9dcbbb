//! Builds the trace steps of NetworkPolicies. The steps check whether clients and the gateway may
//! connect to the traced pods, and whether these pods may reach DNS.

use std::collections::BTreeSet;

use serde_json::Value;
use skiff_api::gateway;
use skiff_network_policy::Direction::{Egress, Ingress};

use super::policy_rules::{IsolatingPolicies, NAMESPACE_NAME_LABEL, Peer, PolicyRuleMatch, Rule};
use super::policy_rules::{has_policy_type, read_policy_rules, rules_admit_peer, selector_matches};
use super::selector::{format_labels, user_defined_labels};
use super::sockets::{named_port_number, target_port_number};
use super::{
    Answers, MAX_SERVICES, Scope, Stage, Step, is_live, join_sorted, list_in_namespace,
    live_pods_selected_by, route,
};
use crate::blocked_routes::rule_for_gateway;
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Object, Port};
use crate::trace::advice::Finding;

/// The advice for a pod whose egress NetworkPolicies block DNS queries.
pub const DNS_REMEDY: &str = "Add an egress rule for port 53, UDP and TCP, to the namespace with \
                              the label kubernetes.io/metadata.name=kube-system.";

pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let is_subject_to_policies = |pod: &&Object| is_live(pod) && !pod.spec.host_network;
    let mut steps = Vec::new();
    if !scope.cluster.may_read(Kind::NetworkPolicy) {
        let message = "NetworkPolicies are not checked, because you may not list them";
        let step = |service: &&Object| {
            Step::new(Stage::Rule, service, "policies").mark_as_unchecked(message)
        };
        steps.extend(scope.services.first().map(step));
    }
    if list_in_namespace(scope, Kind::NetworkPolicy).next().is_none() {
        return steps;
    }
    // Check only one pod for each set of labels, because NetworkPolicies treat pods with the same
    // labels in the same way.
    let mut seen = BTreeSet::new();
    let pods = scope.pods.iter().copied().filter(is_subject_to_policies);
    for pod in
        pods.filter(|pod| seen.insert(format_labels(user_defined_labels(pod)))).take(MAX_SERVICES)
    {
        steps.extend(
            list_in_namespace(scope, Kind::NetworkPolicy)
                .filter_map(|policy| ineffective_policy_warning(scope, policy, pod)),
        );
        if let Some(isolation) = IsolatingPolicies::for_pod(scope, pod, Ingress) {
            steps.extend(PolicyCheck { scope, pod, isolation }.diagnose_ingress_rules());
        }
        if let Some(isolation) = IsolatingPolicies::for_pod(scope, pod, Egress) {
            let check = PolicyCheck { scope, pod, isolation };
            steps.extend(
                check
                    .check_egress_rules_allow_dns(answers)
                    .into_iter()
                    .chain(check.wrong_egress_port_warning()),
            );
        }
    }
    steps
}

/// If the egress policies of `pod` deny its DNS queries, returns the policy to change, and the
/// remedy.
pub(in crate::trace) fn blocked_dns_warning<'a>(
    scope: &'a Scope<'a>,
    pod: &'a Object,
    answers: &Answers,
) -> Option<(&'a Object, Finding)> {
    let isolation =
        IsolatingPolicies::for_pod(scope, pod, Egress).filter(|_| !pod.spec.host_network)?;
    let step = PolicyCheck { scope, pod, isolation }.check_egress_rules_allow_dns(answers)?;
    let policy = scope.object_of_trace_step(&step)?;
    let cause = format!("no egress rule in {} allows DNS", egress_policy_names(scope, pod)?);
    Some((policy, Finding::new(cause, step.advice?)))
}

/// Returns the names of the policies that limit the connections from `pod`, if there are any.
pub(in crate::trace) fn egress_policy_names(scope: &Scope<'_>, pod: &Object) -> Option<String> {
    let isolation = IsolatingPolicies::for_pod(scope, pod, Egress)?;
    Some(join_sorted(isolation.policies.iter().map(|policy| policy.name())))
}

/// Warns about a NetworkPolicy that was probably meant to restrict the pod, but has no effect on
/// it.
fn ineffective_policy_warning(scope: &Scope<'_>, policy: &Object, pod: &Object) -> Option<Step> {
    let step = Step::new(Stage::Rule, policy, pod.name());
    let selector = &policy.spec.pod_selector;
    if selector_matches(selector, &pod.metadata.labels) {
        let is_ignored = |direction: &_| {
            !has_policy_type(policy, *direction)
                && !read_policy_rules(policy, *direction).is_empty()
        };
        let direction = [Ingress, Egress].into_iter().find(is_ignored)?;
        let message = format!("The policy's {direction} rules have no effect");
        return Some(
            step.warning(&message, &format!("Add {direction:?} to the policy's policyTypes.")),
        );
    }
    let pod_label_values = || pod.metadata.labels.values().map(String::as_str);
    let mut wanted = selector["matchLabels"].as_object()?.values().filter_map(Value::as_str);
    let is_similar = wanted.all(|value| {
        pod_label_values().any(|actual| actual == value)
            || nearest(value, pod_label_values()).is_some()
    });
    (is_similar && !selects_any_pod(scope, selector)).then(|| {
        step.warning(
            &format!(
                "The podSelector {} matches no pod, so the policy has no effect",
                format_selector(selector)
            ),
            &format!(
                "If the policy is meant for pod {}, select {}.",
                pod.name(),
                format_labels(user_defined_labels(pod))
            ),
        )
    })
}

/// Checks the NetworkPolicies that isolate one pod in one direction (ingress or egress).
struct PolicyCheck<'a> {
    scope: &'a Scope<'a>,
    pod: &'a Object,
    isolation: IsolatingPolicies<'a>,
}

impl PolicyCheck<'_> {
    /// Creates an entry of the `skiffctl trace` report that names one of the pod's NetworkPolicies.
    /// It prefers a policy that has rules, because a policy that denies all traffic is rarely the
    /// mistake. `part` makes the entry's ID unique.
    fn new_step(&self, part: &str) -> Step {
        let IsolatingPolicies { policies, rules } = &self.isolation;
        let policy = rules.first().map_or(policies[0], |rule| rule.policy);
        Step::new(Stage::Rule, policy, &format!("{}/{part}", self.pod.name()))
    }

    /// Creates an entry of the `skiffctl trace` report about a Service's `port`.
    ///
    /// The entry names the NetworkPolicy that has a rule for this port, or for the matching target
    /// port of the pod `server`. If there is no such policy, the entry names another policy of the
    /// checked pod.
    fn new_trace_step_for_service_port(
        &self,
        id_suffix: &str,
        server: &Object,
        port: &Port,
    ) -> Step {
        let numbers = target_port_number(port, server).into_iter().chain([port.port]);
        match numbers.flat_map(|number| self.rules_allowing_port(server, port, number)).next() {
            Some(rule) => self.new_step(id_suffix).attributed_to(rule.policy),
            None => self.new_step(id_suffix),
        }
    }

    fn policy_names(&self) -> String {
        join_sorted(self.isolation.policies.iter().map(|policy| policy.name()))
    }

    /// Returns the rules that allow the port `number` of the pod `server`, with the protocol of
    /// `port`.
    fn rules_allowing_port(&self, server: &Object, port: &Port, number: i64) -> Vec<&Rule<'_>> {
        self.isolation.rules_allowing_port(port.protocol(), number, &|name| {
            named_port_number(server, name, port.protocol())
        })
    }

    /// Checks whether the ingress rules let clients reach the ports of the pod's Services.
    fn diagnose_ingress_rules(&self) -> Option<Step> {
        let step = self.new_step("ingress");
        let pod = self.pod.name();
        let names = self.policy_names();
        let services = Vec::from_iter(
            self.scope.services.iter().filter(|service| service.selects_pod(self.pod)),
        );
        services.first()?;
        let ports = || {
            services
                .iter()
                .flat_map(|service| service.spec.ports.iter().map(move |port| (service, port)))
        };
        if let Some(step) =
            ports().find_map(|(service, port)| self.blocked_gateway_warning(service, port))
        {
            return Some(step);
        }
        if self.isolation.rules.is_empty() {
            return Some(step.warning(
                &format!(
                    "Only its own node may connect to pod {pod}, because no rule in {names} \
                     allows other clients"
                ),
                "Add an ingress rule for the pod's clients; \
                 `skiffctl why connect POD HOST:PORT` checks a specific client.",
            ));
        }
        let fault = ports().find_map(|(service, port)| {
            Some((
                port,
                self.explain_blocked_port(port)
                    .or_else(|| self.explain_blocked_external_clients(service, port))?,
            ))
        });
        Some(match fault {
            Some((port, (message, advice))) => self
                .new_trace_step_for_service_port("ingress", self.pod, port)
                .warning(&message, &advice),
            None => step.mark_as_unchecked(&format!(
                "Clients of pod {pod} need a rule in {names}; \
                 `skiffctl why connect POD HOST:PORT` checks a specific client"
            )),
        })
    }

    /// A Service's `port` forwards to a target port of the pod. Returns a message and advice if the
    /// ingress rules let no client at all connect to that target port.
    fn explain_blocked_port(&self, port: &Port) -> Option<(String, String)> {
        let number = target_port_number(port, self.pod)?;
        let protocol = port.protocol();
        let pod = self.pod.name();
        let rules = self.rules_allowing_port(self.pod, port, number);
        if rules.is_empty() {
            let names = self.policy_names();
            let advice = if self.rules_allowing_port(self.pod, port, port.port).is_empty() {
                format!("Add port {number} with protocol {protocol} to an ingress rule.")
            } else {
                advice_to_use_target_port(port.port, number)
            };
            let message = format!("No rule in {names} opens port {number}/{protocol} of pod {pod}");
            return Some((message, advice));
        }
        if rules.iter().any(|rule| rule.peers.is_empty()) {
            return None;
        }
        // Each entry in a rule's `from` list selects the clients that may connect. The port is
        // blocked only if none of these entries, in any rule, matches an existing pod or namespace.
        let entries = rules.iter().flat_map(|rule| rule.peers);
        let reasons: Option<Vec<_>> =
            entries.map(|entry| explain_unmatched_peer(self.scope, entry)).collect();
        let (reason, advice) = reasons?.into_iter().next()?;
        Some((format!("Port {number} of pod {pod} is open to nobody: {reason}"), advice))
    }

    /// Returns a message and advice if a NodePort or LoadBalancer Service publishes the port
    /// outside the cluster, but the ingress rules admit only pods.
    fn explain_blocked_external_clients(
        &self,
        service: &Object,
        port: &Port,
    ) -> Option<(String, String)> {
        let number = target_port_number(port, self.pod)?;
        let kind = &*service.spec.r#type;
        let is_published = matches!(kind, "NodePort" | "LoadBalancer")
            && route::routes_leading_to(self.scope, service, port).next().is_none();
        let admits_addresses =
            self.rules_allowing_port(self.pod, port, number).iter().any(|rule| {
                rule.peers.is_empty() || rule.peers.iter().any(|peer| peer.get("ipBlock").is_some())
            });
        (is_published && !admits_addresses).then(|| {
            let message = format!(
                "Service {} is a {kind}, but the rules in {} admit only pods to port {number}",
                service.name(),
                self.policy_names()
            );
            (
                message,
                format!(
                    "To admit clients outside the cluster, add a rule for port {number} without \
                     `from`."
                ),
            )
        })
    }

    /// Warns if a route leads to this port of the Service, but the ingress rules do not admit the
    /// gateway.
    fn blocked_gateway_warning(&self, service: &Object, port: &Port) -> Option<Step> {
        let Self { scope, pod, .. } = self;
        let route = route::routes_leading_to(scope, service, port)
            .find(|route| route::is_served_by_skiff_gateway(route))?;
        let number = target_port_number(port, pod)?;
        let labels = &[(gateway::POD_LABEL.into(), gateway::NAME.into())].into();
        let peer = Peer { namespace: gateway::NAMESPACE, labels, address: None };
        let admits = |number| {
            rules_admit_peer(scope, &self.rules_allowing_port(pod, port, number), &peer)
                != PolicyRuleMatch::No
        };
        if admits(number) {
            return None;
        }
        let message = format!(
            "No rule in {} admits the gateway to port {number} of pod {}, so requests for {} \
             time out",
            self.policy_names(),
            pod.name(),
            route.kind_and_name()
        );
        let advice = if admits(port.port) {
            advice_to_use_target_port(port.port, number)
        } else {
            let rule = rule_for_gateway(port.protocol(), number);
            format!("Add this rule to the policy's spec.ingress: {rule}")
        };
        Some(self.new_trace_step_for_service_port("ingress", pod, port).warning(&message, &advice))
    }

    /// Checks whether the egress rules let the pod query the cluster's DNS.
    fn check_egress_rules_allow_dns(&self, answers: &Answers) -> Option<Step> {
        if matches!(&*self.pod.spec.dns_policy, "Default" | "None") {
            return None;
        }
        let step = self.new_step("dns");
        let pod = self.pod.name();
        let names = self.policy_names();
        let labels = &[("k8s-app".into(), "kube-dns".into())].into();
        let peer = Peer { namespace: "kube-system", labels, address: answers.dns };
        let allows = |protocol, name: &str| {
            let rules = self
                .isolation
                .rules_allowing_port(protocol, 53, &|port_name| (port_name == name).then_some(53));
            rules_admit_peer(self.scope, &rules, &peer)
        };
        let denied =
            format!("Pod {pod} cannot resolve names: no egress rule in {names} allows DNS");
        Some(match allows("UDP", "dns") {
            PolicyRuleMatch::Yes => step.done_with_message(&format!(
                "Pod {pod} may query DNS; its other connections need an egress rule in {names}"
            )),
            PolicyRuleMatch::Unknown => step.mark_as_unchecked(&format!(
                "Not checked whether pod {pod} may query DNS, because you may not list namespaces"
            )),
            PolicyRuleMatch::No if allows("TCP", "dns-tcp") == PolicyRuleMatch::Yes => step
                .warning(
                    &format!("{denied} over UDP"),
                    "Add port 53 with protocol UDP to the rule; a port without a protocol is TCP.",
                ),
            PolicyRuleMatch::No => step.warning(&denied, DNS_REMEDY),
        })
    }

    /// Warns about an egress rule that selects a Service's pods, but allows the Service's port
    /// instead of the pods' target port.
    fn wrong_egress_port_warning(&self) -> Option<Step> {
        // Searching the pods of every Service is slow in a large namespace. So first find the
        // Services that the user probably wanted to allow. This step uses only the NetworkPolicies'
        // egress rules.
        let may_be_meant = |service: &&Object| {
            service.spec.ports.iter().any(|port| {
                let rules_for =
                    |number| self.isolation.rules_allowing_port(port.protocol(), number, &|_| None);
                // Find the rules that allow the Service's port, but not its target port.
                let target_port_rules = rules_for(port.target_port.as_i64().unwrap_or_default());
                let mut suspect_rules = rules_for(port.port);
                suspect_rules.retain(|rule| {
                    !target_port_rules.iter().any(|other| std::ptr::eq(*other, *rule))
                });
                // A rule in `suspect_rules` is probably meant for this Service if the rule's
                // `podSelector` does not contradict the Service's selector.
                let peers = suspect_rules.iter().flat_map(|rule| rule.peers);
                peers.filter_map(|peer| peer["podSelector"]["matchLabels"].as_object()).any(
                    |labels| {
                        service
                            .selector_labels()
                            .all(|(key, value)| labels.get(key).is_none_or(|label| label == value))
                    },
                )
            })
        };
        list_in_namespace(self.scope, Kind::Service).filter(may_be_meant).find_map(|service| {
            let server = live_pods_selected_by(self.scope, service).next()?;
            let namespace = &server.metadata.namespace;
            let labels = &server.metadata.labels;
            let peer = Peer { namespace, labels, address: None };
            service.spec.ports.iter().find_map(|port| {
                let number = target_port_number(port, server)?;
                let mut suspect_rules = self.rules_allowing_port(server, port, port.port);
                suspect_rules.retain(|rule| {
                    rule.peers.iter().any(|entry| entry["podSelector"]["matchLabels"].is_object())
                });
                let target_port_rules = self.rules_allowing_port(server, port, number);
                let admits_server =
                    |rules: &[&Rule<'_>]| rules_admit_peer(self.scope, rules, &peer);
                let has_wrong_port = admits_server(&target_port_rules) == PolicyRuleMatch::No
                    && admits_server(&suspect_rules) == PolicyRuleMatch::Yes;
                has_wrong_port.then(|| {
                    let message = format!(
                        "Pod {} may not connect to Service {}: no egress rule allows port \
                         {number}",
                        self.pod.name(),
                        service.name()
                    );
                    self.new_trace_step_for_service_port("egress", server, port)
                        .warning(&message, &advice_to_use_target_port(port.port, number))
                })
            })
        })
    }
}

pub(super) fn advice_to_use_target_port(service_port: i64, target_port: i64) -> String {
    format!(
        "Policies see the pod's port, not the Service's port: replace {service_port} with \
         {target_port}."
    )
}

/// Returns a reason and advice if one `from` entry of a rule certainly matches no namespace or no
/// pod.
fn explain_unmatched_peer(scope: &Scope<'_>, entry: &Value) -> Option<(String, String)> {
    if let Some(selector) = entry.get("namespaceSelector") {
        let mut namespaces = scope.cluster.list(Kind::Namespace, "");
        let is_used =
            namespaces.any(|namespace| selector_matches(selector, &namespace.metadata.labels));
        return (scope.cluster.may_read(Kind::Namespace) && !is_used).then(|| {
            let advice = format!(
                "Label the clients' namespace, or select that namespace by the label \
                 {NAMESPACE_NAME_LABEL}."
            );
            (format!("no namespace has {}", format_selector(selector)), advice)
        });
    }
    let selector = entry.get("podSelector").filter(|selector| !selects_any_pod(scope, selector))?;
    let advice = "Make the rule match the clients' labels. Clients in another namespace also need \
                  a namespaceSelector.";
    Some((format!("no pod in this namespace has {}", format_selector(selector)), advice.into()))
}

fn selects_any_pod(scope: &Scope<'_>, selector: &Value) -> bool {
    list_in_namespace(scope, Kind::Pod).any(|pod| selector_matches(selector, &pod.metadata.labels))
}

pub(super) fn format_selector(selector: &Value) -> String {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
    Vec::from_iter(labels.chain(selector.get("matchExpressions").map(Value::to_string))).join(",")
}
