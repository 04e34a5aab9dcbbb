//! Finds the port of a Service that a call leads to, and explains a wrong port.

use super::collect::Call;
use crate::facts::Reach;
use crate::object::{Object, Port};
use crate::trace::Answers;
use crate::trace::advice::{Finding, join_as_truncated_list};
use crate::trace::network::target_port_number;

/// A way from the port that a pod calls to the pods behind a Service.
#[derive(Clone, Copy)]
pub(super) enum CalledPort<'a> {
    /// A port of the Service, which forwards to its target port.
    OfService(&'a Port),
    /// A port of the pods themselves. Clients of a headless Service connect directly to the pods.
    OfPods { number: i64, protocol: &'a str },
}

impl<'a> CalledPort<'a> {
    /// Returns the ports that `call` may lead to. These are all ports of the Service, if the port of
    /// the call is not known. Fails if the Service does not have the called port.
    pub(super) fn candidates(call: &Call<'_>, service: &'a Object) -> Result<Vec<Self>, Finding> {
        let ports = &service.spec.ports;
        let Some(number) = call.port else {
            return Ok(ports.iter().map(Self::OfService).collect());
        };
        let with_number = || ports.iter().filter(|port| port.port == number);

        // The node observes only TCP connections. The configuration does not tell the protocol.
        let is_tcp = call.connection.is_some();
        let port = with_number().find(|port| port.protocol() == "TCP");
        let port = port.or(with_number().next().filter(|_| !is_tcp));
        if service.cluster_ip().is_none() {
            let protocol = port.map_or("TCP", Port::protocol);
            return Ok(vec![Self::OfPods { number, protocol }]);
        }

        let name = service.name();
        match (port, with_number().next()) {
            (Some(_), _) if !is_tcp => Ok(with_number().map(Self::OfService).collect()),
            (Some(port), _) => Ok(vec![Self::OfService(port)]),
            (None, Some(port)) => Err(Finding::new(
                format!(
                    "the pod uses TCP, but this port of Service {name} uses {}",
                    port.protocol()
                ),
                format!("Set the protocol of port {number} in Service {name} to TCP."),
            )),
            (None, None) => Err(Finding::new(
                format!("Service {name} has no port {number}"),
                wrong_port_remedy(service, number),
            )),
        }
    }

    pub(super) fn number(self) -> i64 {
        match self {
            Self::OfService(port) => port.port,
            Self::OfPods { number, .. } => number,
        }
    }

    pub(super) fn protocol(self) -> &'a str {
        match self {
            Self::OfService(port) => port.protocol(),
            Self::OfPods { protocol, .. } => protocol,
        }
    }

    /// Returns the port at which the connection arrives at `pod`, if the pod has such a port.
    pub(super) fn number_at(self, pod: &Object) -> Option<i64> {
        match self {
            Self::OfService(port) => target_port_number(port, pod),
            Self::OfPods { number, .. } => Some(number),
        }
    }

    /// Returns a finding if the call goes directly to the `pods`, and none of them listens on the
    /// port. The trace of a Service does not notice this, because it knows only the Service's ports.
    pub(super) fn find_closed_pod_port(
        self,
        pods: &[&Object],
        answers: &Answers,
    ) -> Option<Finding> {
        let Self::OfPods { number, protocol } = self else { return None };
        let explain_closed_port = |pod: &&Object| {
            let sockets = answers.facts.current_sockets_of(pod).ok()?;
            let reach = sockets.reach(protocol, number, &pod.status.pod_ip);
            // A pod without any socket may still be starting.
            if reach == Reach::Open || sockets.is_empty() {
                return None;
            }
            let cause = format!("pod {} {}", pod.name(), sockets.describe(protocol, number, reach));
            let open_ports = join_as_truncated_list(sockets.ports(protocol), " or ");
            let remedy = match reach.remedy() {
                Some(remedy) => remedy.to_owned(),
                None if open_ports.is_empty() => format!("Make the server listen on {number}."),
                None => format!(
                    "Use port {open_ports}, because a headless Service does not translate ports."
                ),
            };
            Some(Finding::new(cause, remedy))
        };
        let findings: Option<Vec<Finding>> = pods.iter().map(explain_closed_port).collect();
        findings?.into_iter().next()
    }
}

/// Returns advice for a client that calls the port `number`, which the Service does not have.
pub(in crate::trace) fn wrong_port_remedy(service: &Object, number: i64) -> String {
    let ports = &service.spec.ports;
    if let Some(port) = ports.iter().find(|port| port.target_port == number) {
        return format!(
            "Use the Service's port {}, because {number} is its targetPort.",
            port.port
        );
    }
    if let Some(port) = ports.iter().find(|port| port.node_port == number) {
        return format!("Use the Service's port {}, because {number} is its nodePort.", port.port);
    }
    let numbers = ports.iter().map(|port| port.port);
    format!("Use the Service's port {}.", join_as_truncated_list(numbers, " or "))
}
