//! Compares each port of a Service with the sockets of all ready pods behind it.

use serde_json::Value;

use super::{Answers, Scope, Stage, Step, count, listed, route, selector};
use crate::facts::{Reach, Sockets};
use crate::object::{Object, Port};

/// Greatest number of a Service's ports that get a step.
pub(super) const MAX_PORTS: usize = 20;
/// Time in which a new container without any socket counts as starting.
const START_SECONDS: i64 = 3;

/// A pod whose sockets are known, with the port that the Service sends to.
struct Target<'a> {
    pod: &'a Object,
    number: i64,
    sockets: &'a Sockets,
    reach: Reach,
}

/// One port of a Service.
struct Check<'a> {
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
    ports.filter_map(|port| Check { scope, answers, service, port }.step(pods)).collect()
}

/// The number of a Service port's target in one pod; `None` if the pod lacks its name.
pub(super) fn target(port: &Port, pod: &Object) -> Option<i64> {
    match &port.target_port {
        Value::String(name) => named(pod, name, port.protocol()),
        number => number.as_i64().or(Some(port.port)),
    }
}

pub(super) fn named(pod: &Object, name: &str, protocol: &str) -> Option<i64> {
    let found = declared(pod).find(|own| own.name == name && own.protocol() == protocol);
    found.map(|own| own.container_port)
}

fn declared(pod: &Object) -> impl Iterator<Item = &Port> {
    pod.containers().flat_map(|container| &container.ports)
}

impl Check<'_> {
    fn begin(&self, stage: Stage) -> Step {
        Step::new(stage, self.service, &format!("{}/{}", self.port.port, self.port.protocol()))
    }

    fn step(&self, pods: &[&Object]) -> Option<Step> {
        let protocol = self.port.protocol();
        let numbered = || pods.iter().filter_map(|&pod| Some((pod, target(self.port, pod)?)));
        if numbered().next().is_none() {
            return self.unknown_name(pods);
        }
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        for (pod, number) in numbered().filter(|(pod, _)| pod.is("Ready")) {
            match self.answers.facts.sockets(pod) {
                _ if protocol == "SCTP" => unknown.push((pod, number, "SCTP sockets are not read")),
                Ok(sockets) => {
                    let reach = sockets.reach(protocol, number, self.address_of(pod));
                    known.push(Target { pod, number, sockets, reach });
                }
                Err(reason) => unknown.push((pod, number, reason)),
            }
        }
        let (open, closed): (Vec<_>, Vec<_>) = known.iter().partition(|it| it.reach == Reach::Open);
        // Neither a starting pod nor that of another workload may hide a broken one.
        let is_foreign = |pod: &Object| !self.scope.follows_pods_of(self.scope.cluster.top(pod));
        let worst = closed.iter().min_by_key(|it| (self.is_starting(it), is_foreign(it.pod)));
        if let Some(worst) = worst {
            return Some(self.refused(worst, &closed, &open));
        }
        match unknown.first() {
            Some(&(pod, number, reason)) => Some(self.unchecked(pod, number, reason, open.len())),
            None => self.accepted(&open),
        }
    }

    /// The pod's address in the Service's first family.
    fn address_of<'a>(&self, pod: &'a Object) -> &'a str {
        let is_v6 = self.service.cluster_ip().map(|ip| ip.contains(':'));
        let mut own = pod.status.pod_ips.iter().map(|one| &one.ip);
        own.find(|ip| Some(ip.contains(':')) == is_v6).unwrap_or(&pod.status.pod_ip)
    }

    fn is_starting(&self, target: &Target<'_>) -> bool {
        let age = self.answers.facts.of(target.pod).and_then(|facts| facts.age_seconds);
        target.sockets.is_empty() && age.is_some_and(|age| age < START_SECONDS)
    }

    fn unknown_name(&self, pods: &[&Object]) -> Option<Step> {
        let name = self.port.target_port.as_str()?;
        let protocol = self.port.protocol();
        let step = self.begin(Stage::Endpoint);
        let ports = || pods.iter().flat_map(|pod| declared(pod)).filter(|it| !it.name.is_empty());
        if let Some(other) = ports().find(|port| port.name == name).map(Port::protocol) {
            let message = format!("The pods' port {name} is {other}, the Service's {protocol}");
            return Some(step.failed(&message, "Give both ports the same protocol."));
        }
        let advice = match listed(ports().map(|port| &port.name)) {
            names if names.is_empty() => "a number".to_owned(),
            names => format!("a name that the pods have: {names}"),
        };
        let owners = listed(selector::owners(self.scope, pods));
        let advice =
            format!("Name a container port {name} in {owners}, or set targetPort to {advice}.");
        Some(step.failed(&format!("No selected pod has a port named {name}"), &advice))
    }

    fn unchecked(&self, pod: &Object, number: i64, reason: &str, open: usize) -> Step {
        let step = self.begin(Stage::Socket);
        let name = pod.name();
        if self.answers.is_pending {
            return step.waiting(&format!("Asking whether pod {name} listens on {number}"));
        }
        let message = format!("Not checked whether pod {name} listens on {number}: {reason}");
        // Without facts, the declarations are the best hint. Programs need not keep to them.
        let declared = Vec::from_iter(declared(pod).map(|port| port.container_port));
        match declared.first() {
            _ if open > 0 => step.unchecked(&format!("{message}. Open in {}", count(open, "pod"))),
            Some(first) if !declared.contains(&number) => step.warning(
                &format!("{message}. It declares only {}", listed(&declared)),
                &format!("Set targetPort to {first}, unless the program also listens on {number}."),
            ),
            _ => step.unchecked(&message),
        }
    }

    fn accepted(&self, open: &[&Target<'_>]) -> Option<Step> {
        let step = self.begin(Stage::Socket);
        let port = self.port.port;
        let protocol = self.port.protocol();
        let &&Target { pod, number, sockets, .. } = open.first()?;
        // Only the gateway translates the ports of a headless Service.
        if self.is_only_a_name() && sockets.reach(protocol, port, &pod.status.pod_ip) != Reach::Open
        {
            return Some(step.warning(
                &format!(
                    "A headless Service translates no ports: {port} does not lead to {number}"
                ),
                &format!("Set port to {number} and connect to that, or remove `clusterIP: None`."),
            ));
        }
        let owners = selector::owners(self.scope, &pods_of(open));
        let who = match open.len() {
            1 => format!("pod {} listens", pod.name()),
            all => format!("all {all} ready pods listen ({})", listed(owners)),
        };
        let numbers = listed(open.iter().map(|it| it.number));
        let mut message = format!("Port {port} leads to {numbers}/{protocol}, where {who}");
        if self.service.spec.cluster_ips == ["None"] && !self.is_only_a_name() && number != port {
            message += &format!(", for routes only: it is headless, so pods must use {numbers}");
        }
        Some(step.done(&message))
    }

    fn is_only_a_name(&self) -> bool {
        self.service.spec.cluster_ips == ["None"]
            && route::leading_to(self.scope, self.service, self.port).next().is_none()
    }

    fn refused(&self, worst: &Target<'_>, closed: &[&Target<'_>], open: &[&Target<'_>]) -> Step {
        let mut step = self.begin(Stage::Socket);
        let Target { pod, number, sockets, reach } = worst;
        if self.is_starting(worst) {
            return step.waiting(&format!("Pod {} does not listen on {number} yet", pod.name()));
        }
        let finding = sockets.describe(self.port.protocol(), *number, *reach);
        let mut message = format!("Pod {} {finding}", pod.name());
        let all = open.len() + closed.len();
        let mut port = self.port.port.to_string();
        if self.is_fault_of_workload(worst, closed, open) {
            step = step.about(self.scope.cluster.top(pod));
            port += &format!(" of Service {}", self.service.name());
        }
        message += &match open {
            [] => format!(": connections to port {port} are refused"),
            _ => {
                format!(": {} of {all} ready pods refuse connections to port {port}", closed.len())
            }
        };
        let advice = match (reach.remedy(), open) {
            (Some(remedy), _) => remedy.to_owned(),
            (None, []) => self.remedy_for_all(worst),
            (None, _) => self.remedy_for_some(worst, &pods_of(closed), &pods_of(open)),
        };
        // Such a Service often has a placeholder for a port, and a route uses only its own.
        let root = self.scope.root;
        let is_unused = root.kind.is_route() && !route::uses(root, self.service, self.port);
        if self.is_only_a_name() || is_unused {
            step.warning(&message, &advice)
        } else {
            step.failed(&message, &advice)
        }
    }

    /// Whether no other port or selector in the Service would help.
    fn is_fault_of_workload(
        &self,
        worst: &Target<'_>,
        closed: &[&Target<'_>],
        open: &[&Target<'_>],
    ) -> bool {
        let serves_nothing =
            !worst.pod.spec.host_network && worst.sockets.ports(self.port.protocol()).is_empty();
        match worst.reach {
            Reach::Only(_) => true,
            _ if !open.is_empty() => !self.are_apart(&pods_of(closed), &pods_of(open)),
            // The number of a named port stands in the pod.
            Reach::Closed => serves_nothing || self.port.target_port.is_string(),
            Reach::Open | Reach::OtherProtocol => false,
        }
    }

    /// Whether two sets of pods have no workload in common.
    fn are_apart(&self, some: &[&Object], others: &[&Object]) -> bool {
        selector::owners(self.scope, some).is_disjoint(&selector::owners(self.scope, others))
    }

    fn remedy_for_some(&self, worst: &Target<'_>, closed: &[&Object], open: &[&Object]) -> String {
        if self.are_apart(closed, open) {
            selector::narrower(self.scope, open, closed)
        } else if worst.sockets.is_empty() {
            silent(worst)
        } else {
            format!(
                "Its pods use different ports. Give the port one name in all versions, and set \
                 targetPort in Service {} to that name.",
                self.service.name()
            )
        }
    }

    fn remedy_for_all(&self, worst: &Target<'_>) -> String {
        let Target { pod, number, sockets, reach } = worst;
        let protocol = self.port.protocol();
        let ports = || self.service.spec.ports.iter();
        let is_taken = |number: i64, has_protocol: bool| {
            ports().any(|it| {
                (it.protocol() == protocol) == has_protocol && target(it, pod) == Some(number)
            })
        };
        if *reach == Reach::OtherProtocol && !is_taken(*number, false) {
            let other = if protocol == "UDP" { "TCP" } else { "UDP" };
            return format!("Set the protocol of the Service's port to {other}.");
        }
        let open = sockets.ports(protocol);
        let free = Vec::from_iter(open.iter().filter(|&&it| !is_taken(it.into(), true)));
        let field = match &self.port.target_port {
            Value::String(name) => format!("the containerPort named {name}"),
            _ if self.is_only_a_name() => "port and targetPort".into(),
            _ => "targetPort".into(),
        };
        match free[..] {
            [only] => format!("Set {field} to {only}, or make the program listen on {number}."),
            [_, ..] => format!("Set {field} to one of {}.", listed(free)),
            [] if sockets.is_empty() => silent(worst),
            [] if pod.spec.host_network => format!("Set {field} to the program's port."),
            [] if ports().len() > 1 => format!(
                "Make the program listen on 0.0.0.0:{number}, or remove port {} from Service {}.",
                self.port.port,
                self.service.name()
            ),
            [] => format!("Make the program listen on 0.0.0.0:{number}."),
        }
    }
}

/// The advice for a pod without any socket.
fn silent(Target { pod, number, .. }: &Target<'_>) -> String {
    format!(
        "Check that its command starts a server: `skiffctl logs {}`. If it only starts slowly, \
         add a readinessProbe for port {number}.",
        pod.name()
    )
}

fn pods_of<'a>(targets: &[&Target<'a>]) -> Vec<&'a Object> {
    targets.iter().map(|target| target.pod).collect()
}
