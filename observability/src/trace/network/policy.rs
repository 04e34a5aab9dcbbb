//! Steps of NetworkPolicies: the way of clients and of the gateway to the traced pods, and
//! the pods' own way to DNS.

use std::collections::BTreeSet;

use serde_json::Value;
use skiff_api::gateway;
use skiff_policy::Direction::{Egress, Ingress};

use super::policy_rules::{Isolation, Match, NAME_LABEL, Peer, Rule};
use super::policy_rules::{admit, has_type, rules, selects};
use super::selector::{own_labels, pairs};
use super::sockets::{named, target};
use super::{Answers, MAX_SERVICES, Scope, Stage, Step, all, is_live, listed, route, selected};
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Object, Port};

/// The rule that an egress policy needs for names.
pub const DNS_REMEDY: &str = "Add an egress rule for port 53, UDP and TCP, to the namespace with \
                              the label kubernetes.io/metadata.name=kube-system.";

pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let is_subject = |pod: &&Object| is_live(pod) && !pod.spec.host_network;
    let mut steps = Vec::new();
    if !scope.cluster.may_read(Kind::NetworkPolicy) {
        let message = "NetworkPolicies are not checked: you may not list them";
        let step = |it: &&Object| Step::new(Stage::Rule, it, "policies").unchecked(message);
        steps.extend(scope.services.first().map(step));
    }
    if all(scope, Kind::NetworkPolicy).next().is_none() {
        return steps;
    }
    // Policies treat pods with the same labels alike.
    let mut seen = BTreeSet::new();
    let pods = scope.pods.iter().copied().filter(is_subject);
    for pod in pods.filter(|pod| seen.insert(pairs(own_labels(pod)))).take(MAX_SERVICES) {
        steps.extend(
            all(scope, Kind::NetworkPolicy).filter_map(|it| without_effect(scope, it, pod)),
        );
        if let Some(isolation) = Isolation::of(scope, pod, Ingress) {
            steps.extend(Check { scope, pod, isolation }.ingress());
        }
        if let Some(isolation) = Isolation::of(scope, pod, Egress) {
            let check = Check { scope, pod, isolation };
            steps.extend(check.dns(answers).into_iter().chain(check.egress_ports()));
        }
    }
    steps
}

/// Warns of a policy that was probably meant to restrict the pod, and does not.
fn without_effect(scope: &Scope<'_>, policy: &Object, pod: &Object) -> Option<Step> {
    let step = Step::new(Stage::Rule, policy, pod.name());
    let selector = &policy.spec.pod_selector;
    if selects(selector, &pod.metadata.labels) {
        let is_ignored = |it: &_| !has_type(policy, *it) && !rules(policy, *it).is_empty();
        let direction = [Ingress, Egress].into_iter().find(is_ignored)?;
        let message = format!("Its {direction} rules have no effect");
        return Some(step.warning(&message, &format!("Add {direction:?} to its policyTypes.")));
    }
    let own = || pod.metadata.labels.values().map(String::as_str);
    let mut wanted = selector["matchLabels"].as_object()?.values().filter_map(Value::as_str);
    let is_near =
        wanted.all(|value| own().any(|it| it == value) || nearest(value, own()).is_some());
    (is_near && !selects_a_pod(scope, selector)).then(|| {
        step.warning(
            &format!("Its podSelector {} matches no pod, so it has no effect", show(selector)),
            &format!("If it is meant for pod {}, select {}.", pod.name(), pairs(own_labels(pod))),
        )
    })
}

/// One direction of one pod.
struct Check<'a> {
    scope: &'a Scope<'a>,
    pod: &'a Object,
    isolation: Isolation<'a>,
}

impl Check<'_> {
    /// Begins a step about a policy with rules. One that denies everything is rarely the mistake.
    fn begin(&self, part: &str) -> Step {
        let Isolation { policies, rules } = &self.isolation;
        let policy = rules.first().map_or(policies[0], |rule| rule.policy);
        Step::new(Stage::Rule, policy, &format!("{}/{part}", self.pod.name()))
    }

    /// Begins a step about the policy with a rule for a Service's port or for its target.
    fn begin_for(&self, part: &str, server: &Object, port: &Port) -> Step {
        let numbers = target(port, server).into_iter().chain([port.port]);
        match numbers.flat_map(|number| self.opening(server, port, number)).next() {
            Some(rule) => self.begin(part).about(rule.policy),
            None => self.begin(part),
        }
    }

    fn names(&self) -> String {
        listed(self.isolation.policies.iter().map(|policy| policy.name()))
    }

    fn opening(&self, server: &Object, port: &Port, number: i64) -> Vec<&Rule<'_>> {
        self.isolation
            .opening(port.protocol(), number, &|name| named(server, name, port.protocol()))
    }

    fn ingress(&self) -> Option<Step> {
        let step = self.begin("ingress");
        let pod = self.pod.name();
        let names = self.names();
        let services = Vec::from_iter(self.scope.services.iter().filter(|it| it.selects(self.pod)));
        services.first()?;
        let ports =
            || services.iter().flat_map(|it| it.spec.ports.iter().map(move |port| (it, port)));
        if let Some(step) = ports().find_map(|(service, port)| self.gateway(service, port)) {
            return Some(step);
        }
        if self.isolation.rules.is_empty() {
            return Some(step.warning(
                &format!("Only its own node may connect to pod {pod}: no rule in {names} allows more"),
                "Add an ingress rule for its clients; `skiffctl why connect POD HOST:PORT` checks one.",
            ));
        }
        let fault = ports().find_map(|(service, port)| {
            Some((port, self.closed(port).or_else(|| self.inner(service, port))?))
        });
        Some(match fault {
            Some((port, (message, advice))) => {
                self.begin_for("ingress", self.pod, port).warning(&message, &advice)
            }
            None => step.unchecked(&format!(
                "Clients of pod {pod} need a rule in {names}; `skiffctl why connect POD HOST:PORT` \
                 checks one"
            )),
        })
    }

    /// The reason why no client may use a port, with advice.
    fn closed(&self, port: &Port) -> Option<(String, String)> {
        let number = target(port, self.pod)?;
        let protocol = port.protocol();
        let pod = self.pod.name();
        let rules = self.opening(self.pod, port, number);
        if rules.is_empty() {
            let names = self.names();
            let advice = if self.opening(self.pod, port, port.port).is_empty() {
                format!("Add port {number} with protocol {protocol} to an ingress rule.")
            } else {
                after_translation(port, number)
            };
            let message = format!("No rule in {names} opens port {number}/{protocol} of pod {pod}");
            return Some((message, advice));
        }
        if rules.iter().any(|rule| rule.peers.is_empty()) {
            return None;
        }
        let entries = rules.iter().flat_map(|rule| rule.peers);
        let reasons: Option<Vec<_>> = entries.map(|entry| nobody(self.scope, entry)).collect();
        let (reason, advice) = reasons?.into_iter().next()?;
        Some((format!("Port {number} of pod {pod} is open to nobody: {reason}"), advice))
    }

    /// The reason why a port that is published outside the cluster admits only pods, with advice.
    fn inner(&self, service: &Object, port: &Port) -> Option<(String, String)> {
        let number = target(port, self.pod)?;
        let kind = &*service.spec.r#type;
        let is_published = matches!(kind, "NodePort" | "LoadBalancer")
            && route::leading_to(self.scope, service, port).next().is_none();
        let admits_addresses = self.opening(self.pod, port, number).iter().any(|rule| {
            rule.peers.is_empty() || rule.peers.iter().any(|it| it.get("ipBlock").is_some())
        });
        (is_published && !admits_addresses).then(|| {
            let message = format!(
                "Service {} is a {kind}, but the rules in {} admit only pods to port {number}",
                service.name(),
                self.names()
            );
            (message, format!("For clients outside, add a rule for port {number} without `from`."))
        })
    }

    /// Warns if a route leads to the port and the gateway is not admitted.
    fn gateway(&self, service: &Object, port: &Port) -> Option<Step> {
        let Self { scope, pod, .. } = self;
        let route = route::leading_to(scope, service, port).find(|it| route::is_of_gateway(it))?;
        let number = target(port, pod)?;
        let labels = &[(gateway::POD_LABEL.into(), gateway::NAME.into())].into();
        let peer = Peer { namespace: gateway::NAMESPACE, labels, address: None };
        let admits = |number| admit(scope, &self.opening(pod, port, number), &peer) != Match::No;
        // A pod's own node always reaches it.
        if admits(number) || scope.cluster.agents().count() == 1 {
            return None;
        }
        let message = format!(
            "No rule in {} admits the gateway to port {number} of pod {}: requests for {} time \
             out unless they enter on the pod's node",
            self.names(),
            pod.name(),
            route.title()
        );
        let advice = if admits(port.port) {
            after_translation(port, number)
        } else {
            format!(
                "Add an ingress rule with one peer that has the namespaceSelector {NAME_LABEL}={} \
                 and the podSelector {}.",
                peer.namespace,
                pairs(labels.iter())
            )
        };
        Some(self.begin_for("ingress", pod, port).warning(&message, &advice))
    }

    fn dns(&self, answers: &Answers) -> Option<Step> {
        if matches!(&*self.pod.spec.dns_policy, "Default" | "None") {
            return None;
        }
        let step = self.begin("dns");
        let pod = self.pod.name();
        let names = self.names();
        let labels = &[("k8s-app".into(), "kube-dns".into())].into();
        let peer = Peer { namespace: "kube-system", labels, address: answers.dns };
        let allows = |protocol, name: &str| {
            let rules = self.isolation.opening(protocol, 53, &|own| (own == name).then_some(53));
            admit(self.scope, &rules, &peer)
        };
        let denied =
            format!("Pod {pod} cannot resolve names: no egress rule in {names} allows DNS");
        Some(match allows("UDP", "dns") {
            Match::Yes => step.done(&format!(
                "Pod {pod} may ask DNS; its other connections need an egress rule in {names}"
            )),
            Match::Unknown => step.unchecked(&format!(
                "Not checked whether pod {pod} may ask DNS: you may not list namespaces"
            )),
            Match::No if allows("TCP", "dns-tcp") == Match::Yes => step.warning(
                &format!("{denied} over UDP"),
                "Add port 53 with protocol UDP to the rule; a port without a protocol is TCP.",
            ),
            Match::No => step.warning(&denied, DNS_REMEDY),
        })
    }

    /// Warns of an egress rule that selects a Service's pods but names the Service's port.
    fn egress_ports(&self) -> Option<Step> {
        // Finding a pod of each Service is slow in a large namespace.
        let may_be_meant = |service: &&Object| {
            service.spec.ports.iter().any(|port| {
                let opening = |number| self.isolation.opening(port.protocol(), number, &|_| None);
                let of_target = opening(port.target_port.as_i64().unwrap_or_default());
                let mut meant = opening(port.port);
                meant.retain(|rule| !of_target.iter().any(|other| std::ptr::eq(*other, *rule)));
                let peers = meant.iter().flat_map(|rule| rule.peers);
                peers.filter_map(|it| it["podSelector"]["matchLabels"].as_object()).any(|labels| {
                    service.selector().all(|(key, own)| labels.get(key).is_none_or(|it| it == own))
                })
            })
        };
        all(self.scope, Kind::Service).filter(may_be_meant).find_map(|service| {
            let server = selected(self.scope, service).next()?;
            let namespace = &server.metadata.namespace;
            let labels = &server.metadata.labels;
            let peer = Peer { namespace, labels, address: None };
            service.spec.ports.iter().find_map(|port| {
                let number = target(port, server)?;
                let mut meant = self.opening(server, port, port.port);
                meant.retain(|rule| {
                    rule.peers.iter().any(|it| it["podSelector"]["matchLabels"].is_object())
                });
                let is_denied =
                    admit(self.scope, &self.opening(server, port, number), &peer) == Match::No;
                (is_denied && admit(self.scope, &meant, &peer) == Match::Yes).then(|| {
                    let message = format!(
                        "Pod {} may not connect to Service {}: no egress rule allows port {number}",
                        self.pod.name(),
                        service.name()
                    );
                    self.begin_for("egress", server, port)
                        .warning(&message, &after_translation(port, number))
                })
            })
        })
    }
}

fn after_translation(port: &Port, target: i64) -> String {
    format!("Policies see the pod's port, not the Service's: replace {} with {target}.", port.port)
}

/// The reason why a rule's peer certainly matches nothing, with advice.
fn nobody(scope: &Scope<'_>, entry: &Value) -> Option<(String, String)> {
    if let Some(selector) = entry.get("namespaceSelector") {
        let mut namespaces = scope.cluster.list(Kind::Namespace, "");
        let is_used = namespaces.any(|namespace| selects(selector, &namespace.metadata.labels));
        return (scope.cluster.may_read(Kind::Namespace) && !is_used).then(|| {
            let advice = format!("Label the clients' namespace, or select it by {NAME_LABEL}.");
            (format!("no namespace has {}", show(selector)), advice)
        });
    }
    let selector = entry.get("podSelector").filter(|it| !selects_a_pod(scope, it))?;
    let advice = "Make the rule match the clients' labels. Clients in another namespace also need \
                  a namespaceSelector.";
    Some((format!("no pod in this namespace has {}", show(selector)), advice.into()))
}

fn selects_a_pod(scope: &Scope<'_>, selector: &Value) -> bool {
    all(scope, Kind::Pod).any(|pod| selects(selector, &pod.metadata.labels))
}

fn show(selector: &Value) -> String {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
    Vec::from_iter(labels.chain(selector.get("matchExpressions").map(Value::to_string))).join(",")
}
