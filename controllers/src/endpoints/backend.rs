//! Converts the pods of a Service into backends.
//!
//! EndpointSlices and Endpoints list the same pods in two different formats. A [`Backend`] contains
//! the facts about one pod that the two formats need, such as the pod's addresses, ports and
//! readiness. Both controllers start from these backends.

use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerPort, Node, ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointHints;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use skiff_util::ip::Family;

use crate::framework::meta;
use crate::framework::pods;

/// The node label that specifies the node's failure zone.
pub(super) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// A port of a Service, together with the port number that it has on one backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BackendPort {
    /// The name of the Service's port. The name may be empty if the Service has only one port.
    pub(crate) name: String,
    /// The transport protocol, which is `TCP`, `UDP` or `SCTP`.
    pub(crate) protocol: String,
    /// The port number on which the pod receives the traffic.
    pub(crate) number: i32,
    /// The `appProtocol` of the Service's port, such as `http`.
    pub(crate) app_protocol: Option<String>,
}

/// A pod that a Service selects and that has an IP address.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Backend {
    /// The pod's IP addresses, each with its IP family.
    pub(crate) addresses: Vec<(Family, String)>,
    /// The Service's ports with their numbers on this pod, in sorted order.
    pub(crate) ports: Vec<BackendPort>,
    /// True if the pod's `Ready` condition is true. A terminating pod can still be serving.
    pub(crate) serving: bool,
    /// The time of the last status change of the pod's `Ready` condition.
    pub(crate) readiness_changed: Option<Timestamp>,
    /// True if the deletion of the pod was requested.
    pub(crate) terminating: bool,
    /// The pod's host name in DNS, where it is published as `HOSTNAME.SERVICE`.
    pub(crate) hostname: Option<String>,
    /// The name of the pod's node.
    pub(crate) node: Option<String>,
    /// The failure zone of the pod's node.
    pub(crate) zone: Option<String>,
    /// The topology hints, which say which clients should prefer this backend.
    pub(crate) hints: Option<EndpointHints>,
    /// The reference to the pod, which becomes the endpoint's `targetRef`.
    pub(crate) target: ObjectReference,
}

impl Backend {
    /// Returns true if new connections to the Service may be sent to this backend.
    pub(crate) fn is_ready(&self, service: &Service) -> bool {
        publishes_not_ready_addresses(service) || (self.serving && !self.terminating)
    }

    /// Returns the pod's address in this IP family, if the pod has such an address.
    pub(crate) fn address(&self, family: Family) -> Option<&str> {
        let (_, address) = self.addresses.iter().find(|(candidate, _)| *candidate == family)?;
        Some(address.as_str())
    }
}

/// Converts the pods that `service` selects into backends. The caller passes `pods` in the order of
/// their names, and the backends keep this order. `find_node` looks up a node by its name.
pub(crate) fn plan_backends(
    service: &Service,
    pods: &[Arc<Pod>],
    find_node: impl Fn(&str) -> Option<Arc<Node>>,
) -> Vec<Backend> {
    pods.iter().filter_map(|pod| backend_for_pod(service, pod, &find_node)).collect()
}

/// Converts one pod into a backend. Returns `None` if the pod cannot receive traffic, because it
/// has finished or has no IP address yet.
fn backend_for_pod(
    service: &Service,
    pod: &Pod,
    find_node: impl Fn(&str) -> Option<Arc<Node>>,
) -> Option<Backend> {
    if pods::is_terminal(pod) {
        return None;
    }
    let addresses = pod_addresses(pod);
    if addresses.is_empty() {
        return None;
    }
    let spec = pod.spec.as_ref()?;

    // The pod's host name is published only if the pod's `subdomain` is the Service's name.
    let in_subdomain = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    let hostname = spec.hostname.clone().filter(|hostname| in_subdomain && !hostname.is_empty());

    // The zone is not a field of the pod. It is a label of the pod's node.
    let node = spec.node_name.as_deref().and_then(find_node);
    let zone = node.and_then(|node| meta::labels(&node.metadata).get(ZONE_LABEL).cloned());

    let ready_condition = skiff_api::pod::condition(pod, "Ready");
    let last_transition = ready_condition.and_then(|ready| ready.last_transition_time.as_ref());

    Some(Backend {
        addresses,
        ports: resolve_service_ports(service, pod),
        serving: pods::is_ready(pod),
        readiness_changed: last_transition.map(|time| time.0),
        terminating: meta::is_deleting(&pod.metadata),
        hostname,
        node: spec.node_name.clone(),
        zone,
        hints: None,
        target: ObjectReference {
            kind: Some("Pod".into()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..ObjectReference::default()
        },
    })
}

/// Returns the IP family of `address`, or `None` if the text is not an IP address.
fn ip_family_of(address: &str) -> Option<Family> {
    address.parse::<IpAddr>().ok().map(Family::of)
}

/// Returns the pod's valid IP addresses, each with its IP family.
fn pod_addresses(pod: &Pod) -> Vec<(Family, String)> {
    let Some(status) = &pod.status else { return Vec::new() };

    // Prefer the list `podIPs`, because `podIP` contains only the pod's first address.
    let ips: Vec<&str> = match &status.pod_ips {
        Some(entries) if !entries.is_empty() => {
            entries.iter().map(|entry| entry.ip.as_str()).collect()
        }
        _ => status.pod_ip.iter().map(String::as_str).collect(),
    };

    let mut addresses = Vec::new();
    for ip in ips {
        if let Some(family) = ip_family_of(ip) {
            addresses.push((family, ip.to_owned()));
        }
    }
    addresses
}

/// Returns the Service's ports with their numbers on this pod, in sorted order.
///
/// A `targetPort` can be a name, and each pod can give this name a different number. If the pod has
/// no port with the name, the result omits the Service's port.
fn resolve_service_ports(service: &Service, pod: &Pod) -> Vec<BackendPort> {
    let service_ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());

    let mut ports = Vec::new();
    for service_port in service_ports {
        let Some(number) = resolve_target_port(service_port, pod) else { continue };
        ports.push(BackendPort {
            name: service_port.name.clone().unwrap_or_default(),
            protocol: protocol_or_tcp(service_port.protocol.as_deref()).to_owned(),
            number,
            app_protocol: service_port.app_protocol.clone(),
        });
    }
    ports.sort();
    ports
}

/// Returns the port number on `pod` that receives the traffic for `service_port`. Returns `None`
/// if the `targetPort` is a name that the pod does not define.
fn resolve_target_port(service_port: &ServicePort, pod: &Pod) -> Option<i32> {
    match &service_port.target_port {
        // Without a `targetPort`, the pod uses the same port number as the Service.
        None | Some(IntOrString::Int(0)) => Some(service_port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let protocol = protocol_or_tcp(service_port.protocol.as_deref());
            let container_port = find_named_port(pod, name, protocol)?;
            Some(container_port.container_port)
        }
    }
}

/// Finds the port with this name and protocol in the pod's main containers or sidecars.
fn find_named_port<'a>(pod: &'a Pod, name: &str, protocol: &str) -> Option<&'a ContainerPort> {
    let spec = pod.spec.as_ref()?;
    let init_containers = spec.init_containers.iter().flatten();
    let sidecars = init_containers.filter(|container| pods::is_sidecar(container));
    let containers = spec.containers.iter().chain(sidecars);

    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.find(|port| {
        port.name.as_deref() == Some(name) && protocol_or_tcp(port.protocol.as_deref()) == protocol
    })
}

/// Returns a port's protocol, or the default `TCP` if the port specifies no protocol.
fn protocol_or_tcp(protocol: Option<&str>) -> &str {
    protocol.filter(|protocol| !protocol.is_empty()).unwrap_or("TCP")
}

/// Returns the IP families for which the Service needs endpoints.
pub(crate) fn service_ip_families(service: &Service) -> Vec<Family> {
    let Some(spec) = &service.spec else { return Vec::new() };

    let family_names = spec.ip_families.iter().flatten();
    let listed_families: Vec<Family> =
        family_names.map(|name| if name == "IPv6" { Family::V6 } else { Family::V4 }).collect();
    if !listed_families.is_empty() {
        return listed_families;
    }

    // If the Service lists no `ipFamilies`, use the family of the cluster IP, or else IPv4.
    let cluster_ip_family = spec.cluster_ip.as_deref().and_then(ip_family_of);
    vec![cluster_ip_family.unwrap_or(Family::V4)]
}

/// Returns true if the Service is headless, which means that it has no cluster IP.
pub(crate) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None")
}

/// Returns true if the Service sets `publishNotReadyAddresses`. Such a Service lists a pod as ready
/// as soon as the pod has an address.
pub(crate) fn publishes_not_ready_addresses(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Container, PodSpec};

    use super::*;
    use crate::endpoints::fixtures::{self, service};

    fn pod_with_http_port(number: i32) -> Pod {
        let mut pod = fixtures::pod("a", "10.0.0.1");
        pod.spec = Some(PodSpec {
            containers: vec![Container {
                ports: Some(vec![ContainerPort {
                    name: Some("http".into()),
                    container_port: number,
                    ..ContainerPort::default()
                }]),
                ..Container::default()
            }],
            ..PodSpec::default()
        });
        pod
    }

    #[test]
    fn target_ports_are_resolved_per_pod() {
        let named = |name: &str| service(80, Some(IntOrString::String(name.into())));
        let cases = [
            ("left out", service(80, None), pod_with_http_port(8080), vec![80]),
            (
                "a number",
                service(80, Some(IntOrString::Int(9090))),
                pod_with_http_port(8080),
                vec![9090],
            ),
            ("a name", named("http"), pod_with_http_port(8080), vec![8080]),
            ("a name on another pod", named("http"), pod_with_http_port(8081), vec![8081]),
            ("a missing name", named("grpc"), pod_with_http_port(8080), vec![]),
        ];
        for (name, service, pod, expected) in cases {
            let numbers: Vec<i32> =
                resolve_service_ports(&service, &pod).iter().map(|port| port.number).collect();
            assert_eq!(numbers, expected, "{name}");
        }
    }

    #[test]
    fn running_pods_with_an_address_are_backends() {
        let service = service(80, None);
        let mut ended = fixtures::pod("ended", "10.0.0.2");
        ended.status.as_mut().unwrap().phase = Some("Succeeded".into());
        let mut deleting = fixtures::pod("deleting", "10.0.0.3");
        deleting.metadata.deletion_timestamp = Some(meta::time(meta::now()));
        let pods = [
            fixtures::pod("plain", "10.0.0.1"),
            ended,
            deleting,
            crate::testing::pod("no-address"),
        ];
        let pods: Vec<Arc<Pod>> = pods.into_iter().map(Arc::new).collect();
        let backends = plan_backends(&service, &pods, |_| None);
        let readiness: Vec<_> = backends
            .iter()
            .map(|backend| {
                (
                    backend.target.name.as_deref().unwrap(),
                    backend.is_ready(&service),
                    backend.serving,
                )
            })
            .collect();
        assert_eq!(readiness, [("plain", true, true), ("deleting", false, true)]);
    }
}
