//! Checks that the pods behind a Service listen on its target ports. Each port of the Service is
//! compared with the sockets of all ready pods.

use serde_json::Value;

use super::{Answers, Scope, Stage, Step, count_with_noun, join_sorted, route, selector};
use crate::facts::{Reach, Sockets, SocketsUnknown};
use crate::object::{Object, Port};
use crate::trace::correction::Correction;

/// Maximum number of ports of one Service that `skiffctl trace` checks.
pub(super) const MAX_PORTS: usize = 20;

/// A pod that the Service selects, with its listening sockets as reported by its node. The Service
/// forwards to the pod's port `number`.
struct TargetPod<'a> {
    pod: &'a Object,
    number: i64,
    sockets: &'a Sockets,
    reach: Reach,
}

/// Checks one port of a Service against the sockets of the Service's pods.
struct ServicePortCheck<'a> {
    scope: &'a Scope<'a>,
    answers: &'a Answers,
    service: &'a Object,
    port: &'a Port,
}

pub(super) fn steps(
    scope: &Scope<'_>,
    service: &Object,
    pods: &[&Object],
    answers: &Answers,
) -> Vec<Step> {
    let ports = service.spec.ports.iter().take(MAX_PORTS);
    ports
        .filter_map(|port| {
            ServicePortCheck { scope, answers, service, port }
                .check_pods_listen_on_target_port(pods)
        })
        .collect()
}

/// Returns the Service port's target port on `pod`, as a number. Returns `None` if `targetPort` is
/// a name that the pod does not declare.
pub(in crate::trace) fn target_port_number(port: &Port, pod: &Object) -> Option<i64> {
    match &port.target_port {
        Value::String(name) => named_port_number(pod, name, port.protocol()),
        number => number.as_i64().or(Some(port.port)),
    }
}

pub(super) fn named_port_number(pod: &Object, name: &str, protocol: &str) -> Option<i64> {
    let port = declared_ports(pod).find(|port| port.name == name && port.protocol() == protocol);
    port.map(|port| port.container_port)
}

fn declared_ports(pod: &Object) -> impl Iterator<Item = &Port> {
    pod.all_containers().flat_map(|container| &container.ports)
}

impl ServicePortCheck<'_> {
    fn new_step(&self, stage: Stage) -> Step {
        Step::new(stage, self.service, &format!("{}/{}", self.port.port, self.port.protocol()))
    }

    /// Checks whether the ready `pods` listen on the `targetPort` of this Service port. Returns the
    /// result as an entry for the `skiffctl trace` report.
    fn check_pods_listen_on_target_port(&self, pods: &[&Object]) -> Option<Step> {
        let protocol = self.port.protocol();
        let pods_with_port =
            || pods.iter().filter_map(|&pod| Some((pod, target_port_number(self.port, pod)?)));
        if pods_with_port().next().is_none() {
            return self.diagnose_unknown_target_port_name(pods);
        }
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        for (pod, number) in pods_with_port().filter(|(pod, _)| pod.has_true_condition("Ready")) {
            match self.answers.facts.current_sockets_of(pod) {
                _ if protocol == "SCTP" => unknown.push((pod, number, SocketsUnknown::Sctp)),
                Ok(sockets) => {
                    let reach = sockets.reach(protocol, number, self.pod_ip_in_service_family(pod));
                    known.push(TargetPod { pod, number, sockets, reach });
                }
                Err(reason) => unknown.push((pod, number, reason)),
            }
        }
        let (open, closed): (Vec<_>, Vec<_>) =
            known.iter().partition(|target| target.reach == Reach::Open);
        // Several pods may not listen on the port, but the error message names only one. Prefer a
        // pod that has finished starting, and then a pod of the workload that the user asked about.
        // This way, the other pods cannot hide a pod that is really broken.
        let is_of_other_workload =
            |pod: &Object| !self.scope.follows_pods_of(self.scope.cluster.top_level_owner(pod));
        let worst = closed
            .iter()
            .min_by_key(|target| (self.is_starting(target), is_of_other_workload(target.pod)));
        if let Some(worst) = worst {
            return Some(self.connection_refused_step(worst, &closed, &open));
        }
        match unknown.first() {
            Some(&(pod, number, reason)) => {
                Some(self.unknown_sockets_step(pod, number, reason, open.len()))
            }
            None => self.all_pods_listen_step(&open),
        }
    }

    /// Returns the pod's IP address in the Service's primary IP family.
    fn pod_ip_in_service_family<'a>(&self, pod: &'a Object) -> &'a str {
        let is_v6 = self.service.cluster_ip().map(|ip| ip.contains(':'));
        let mut pod_ips = pod.status.pod_ips.iter().map(|entry| &entry.ip);
        pod_ips.find(|ip| Some(ip.contains(':')) == is_v6).unwrap_or(&pod.status.pod_ip)
    }

    fn is_starting(&self, target: &TargetPod<'_>) -> bool {
        let facts = self.answers.facts.current_facts_of(target.pod);
        target.sockets.is_empty() && facts.is_some_and(|facts| facts.has_just_started)
    }

    /// Returns a failure for the `skiffctl trace` report if `targetPort` is a name that no selected
    /// pod declares with the right protocol.
    fn diagnose_unknown_target_port_name(&self, pods: &[&Object]) -> Option<Step> {
        let name = self.port.target_port.as_str()?;
        let protocol = self.port.protocol();
        let step = self.new_step(Stage::Endpoint);
        let ports =
            || pods.iter().flat_map(|pod| declared_ports(pod)).filter(|port| !port.name.is_empty());
        if let Some(other) = ports().find(|port| port.name == name).map(Port::protocol) {
            let message = format!(
                "The pods' port {name} uses {other}, but the Service's port uses {protocol}"
            );
            let advice = format!(
                "Change the protocol of the Service's port from {protocol} to {other}, so that \
                 both ports have the same protocol."
            );
            return Some(step.failed(&message, &advice));
        }
        let names = join_sorted(ports().map(|port| &port.name));
        let all_ports = pods.iter().flat_map(|pod| declared_ports(pod));
        let numbers = join_sorted(all_ports.map(|port| port.container_port));
        let change = match Correction::find_similar(name, ports().map(|port| port.name.as_str())) {
            Some(correction) => correction.advise("targetPort"),
            None if !names.is_empty() => {
                format!("Instead of {name}, set targetPort to a name that the pods have: {names}")
            }
            None if !numbers.is_empty() => {
                format!(
                    "Instead of {name}, set targetPort to a number that the pods have: {numbers}"
                )
            }
            None => format!("Instead of {name}, set targetPort to a number"),
        };
        let owners = join_sorted(selector::owning_workloads(self.scope, pods));
        let advice = format!("{change}. Or give the name {name} to a container port in {owners}.");
        Some(step.failed(&format!("No selected pod has a port named {name}"), &advice))
    }

    /// Returns the entry of the `skiffctl trace` report for a `pod` whose listening ports are
    /// unknown. `listening_pods` is the number of other pods that are known to listen on the target
    /// port.
    fn unknown_sockets_step(
        &self,
        pod: &Object,
        number: i64,
        reason: SocketsUnknown<'_>,
        listening_pods: usize,
    ) -> Step {
        let step = self.new_step(Stage::Socket);
        let name = pod.name();
        if self.answers.is_pending {
            return step
                .mark_as_waiting(&format!("Checking whether pod {name} listens on {number}"));
        }
        let message = format!("Not checked whether pod {name} listens on {number}: {reason}");
        // We do not know on which ports the pod listens, so use its declared `containerPort`s to
        // guess whether `targetPort` is wrong. This is not proof, because an application may listen
        // on undeclared ports.
        let declared = Vec::from_iter(declared_ports(pod).map(|port| port.container_port));
        match declared.first() {
            _ if listening_pods > 0 => step.mark_as_unchecked(&format!(
                "{message}. The port is open in {}",
                count_with_noun(listening_pods, "pod")
            )),
            Some(first) if !declared.contains(&number) => step.warning(
                &format!(
                    "{message}. The pod declares only these ports: {}",
                    join_sorted(&declared)
                ),
                &format!("Set targetPort to {first}, unless the program also listens on {number}."),
            ),
            _ => step.mark_as_unchecked(&message),
        }
    }

    /// Returns a `skiffctl trace` entry which reports that all ready pods listen on the Service's
    /// target port. Returns `None` if no pod is ready.
    fn all_pods_listen_step(&self, open: &[&TargetPod<'_>]) -> Option<Step> {
        let step = self.new_step(Stage::Socket);
        let port = self.port.port;
        let protocol = self.port.protocol();
        let &&TargetPod { pod, number, sockets, .. } = open.first()?;
        // Clients of a headless Service connect directly to the pods, so `port` is not translated
        // to `targetPort`. The only exception is a request through an Ingress or route, because the
        // gateway translates the port.
        if self.is_headless_without_route()
            && sockets.reach(protocol, port, &pod.status.pod_ip) != Reach::Open
        {
            return Some(step.warning(
                &format!(
                    "Clients of this Service connect directly to the pods. A headless Service \
                     translates no ports, so port {port} does not lead to port {number} of the \
                     pods"
                ),
                &format!(
                    "Set port to {number} and connect to that port, or remove `clusterIP: None`."
                ),
            ));
        }
        let owners = selector::owning_workloads(self.scope, &pods_of(open));
        let listeners = match open.len() {
            1 => format!("pod {} listens", pod.name()),
            pod_count => format!("all {pod_count} ready pods listen ({})", join_sorted(owners)),
        };
        let numbers = join_sorted(open.iter().map(|target| target.number));
        let mut message = format!("Port {port} leads to {numbers}/{protocol}, where {listeners}");
        if self.service.spec.cluster_ips == ["None"]
            && !self.is_headless_without_route()
            && number != port
        {
            message += &format!(
                ", but only for routes. The Service is headless, so client pods must use \
                 {numbers}"
            );
        }
        Some(step.done_with_message(&message))
    }

    /// Returns whether the Service only provides DNS names: it is headless, and no route uses this
    /// port.
    fn is_headless_without_route(&self) -> bool {
        self.service.spec.cluster_ips == ["None"]
            && route::routes_leading_to(self.scope, self.service, self.port).next().is_none()
    }

    /// Returns a `skiffctl trace` entry which reports that some pods do not listen on the Service's
    /// target port. The message describes one of these pods, `worst`.
    fn connection_refused_step(
        &self,
        worst: &TargetPod<'_>,
        closed: &[&TargetPod<'_>],
        open: &[&TargetPod<'_>],
    ) -> Step {
        let mut step = self.new_step(Stage::Socket);
        let TargetPod { pod, number, sockets, reach } = worst;
        if self.is_starting(worst) {
            return step
                .mark_as_waiting(&format!("Pod {} does not listen on {number} yet", pod.name()));
        }
        let finding = sockets.describe(self.port.protocol(), *number, *reach);
        let mut message = format!("Pod {} {finding}", pod.name());
        let total = open.len() + closed.len();
        let mut port = self.port.port.to_string();
        if self.is_fault_of_workload(worst, closed, open) {
            step = step.attributed_to(self.scope.cluster.top_level_owner(pod));
            port += &format!(" of Service {}", self.service.name());
        }
        message += &match open {
            [] => format!(": connections to port {port} are refused"),
            _ => {
                format!(
                    ": {} of {total} ready pods refuse connections to port {port}",
                    closed.len()
                )
            }
        };
        let advice = match (reach.remedy(), open) {
            (Some(remedy), _) => remedy.to_owned(),
            (None, []) => self.remedy_if_no_pod_listens(worst),
            (None, _) => self.remedy_if_some_pods_listen(worst, &pods_of(closed), &pods_of(open)),
        };
        // Report a warning instead of a failure if the port may be unused. A headless Service often
        // has a port only as a placeholder. And if the user asked about a route, only that route's
        // ports matter.
        let root = self.scope.root;
        let is_unused =
            root.kind.is_route() && !route::uses_service_port(root, self.service, self.port);
        if self.is_headless_without_route() || is_unused {
            step.warning(&message, &advice)
        } else {
            step.failed(&message, &advice)
        }
    }

    /// Decides what is at fault when some pods refuse the Service's connections. Returns true if
    /// the user must fix the pods' workload. Returns false if changing the Service's port or
    /// selector could help.
    fn is_fault_of_workload(
        &self,
        worst: &TargetPod<'_>,
        closed: &[&TargetPod<'_>],
        open: &[&TargetPod<'_>],
    ) -> bool {
        let serves_nothing =
            !worst.pod.spec.host_network && worst.sockets.ports(self.port.protocol()).is_empty();
        match worst.reach {
            Reach::Only(_) => true,
            _ if !open.is_empty() => {
                !self.belong_to_different_workloads(&pods_of(closed), &pods_of(open))
            }
            // The workload is at fault if the pod listens on no reachable port. It is also at fault
            // if `targetPort` is a name, because the pod's own spec then maps that name to the
            // wrong port number.
            Reach::Closed => serves_nothing || self.port.target_port.is_string(),
            Reach::Open | Reach::OtherProtocol => false,
        }
    }

    /// Returns whether two groups of pods have no workload in common.
    fn belong_to_different_workloads(&self, some: &[&Object], others: &[&Object]) -> bool {
        selector::owning_workloads(self.scope, some)
            .is_disjoint(&selector::owning_workloads(self.scope, others))
    }

    fn remedy_if_some_pods_listen(
        &self,
        worst: &TargetPod<'_>,
        closed: &[&Object],
        open: &[&Object],
    ) -> String {
        if self.belong_to_different_workloads(closed, open) {
            selector::advice_to_exclude_pods_from_selector(self.scope, open, closed)
        } else if worst.sockets.is_empty() {
            no_listening_socket_remedy(worst)
        } else {
            format!(
                "The Service's pods use different ports. Give the port the same name in all \
                 versions of the pods, and set targetPort in Service {} to that name.",
                self.service.name()
            )
        }
    }

    fn remedy_if_no_pod_listens(&self, worst: &TargetPod<'_>) -> String {
        let TargetPod { pod, number, sockets, reach } = worst;
        let protocol = self.port.protocol();
        let ports = || self.service.spec.ports.iter();
        // The ports of the Service that already forward to the pod's port `number`.
        let forwarding_to =
            |number: i64| ports().filter(move |port| target_port_number(port, pod) == Some(number));
        let is_taken = |number: i64| forwarding_to(number).any(|port| port.protocol() == protocol);
        let is_taken_by_other_protocol =
            forwarding_to(*number).any(|port| port.protocol() != protocol);
        if *reach == Reach::OtherProtocol && !is_taken_by_other_protocol {
            let other = if protocol == "UDP" { "TCP" } else { "UDP" };
            return format!(
                "Set the protocol of the Service's port to {other} instead of {protocol}."
            );
        }
        let open = sockets.ports(protocol);
        let unused_ports = Vec::from_iter(open.iter().filter(|&&port| !is_taken(port.into())));
        let field = match &self.port.target_port {
            Value::String(name) => format!("the containerPort named {name}"),
            _ if self.is_headless_without_route() => "port and targetPort".into(),
            _ => "targetPort".into(),
        };
        match unused_ports[..] {
            [only] => format!("Set {field} to {only}, or make the program listen on {number}."),
            [_, ..] => {
                format!("Set {field} to one of {} instead of {number}.", join_sorted(unused_ports))
            }
            [] if sockets.is_empty() => no_listening_socket_remedy(worst),
            [] if pod.spec.host_network => {
                format!("Set {field} to the port on which the program listens.")
            }
            [] if ports().len() > 1 => format!(
                "Make the program listen on 0.0.0.0:{number}, or remove port {} from Service {}.",
                self.port.port,
                self.service.name()
            ),
            [] => format!("Make the program listen on 0.0.0.0:{number}."),
        }
    }
}

/// Returns advice for a pod that does not listen on any port.
fn no_listening_socket_remedy(TargetPod { pod, number, .. }: &TargetPod<'_>) -> String {
    format!(
        "Check that the pod's command starts a server: `skiffctl logs {} -n {}`. If the server \
         only starts slowly, add a readinessProbe for port {number}.",
        pod.name(),
        pod.metadata.namespace
    )
}

fn pods_of<'a>(targets: &[&TargetPod<'a>]) -> Vec<&'a Object> {
    targets.iter().map(|target| target.pod).collect()
}
