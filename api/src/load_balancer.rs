//! Names and helpers that the load balancer controller and the nodes share.
//!
//! The controller writes a condition into each `LoadBalancer` Service. The condition says where the
//! Service's address comes from. If the address comes from the address pool, the nodes announce it.
//! Otherwise the nodes reserve the Service's ports on their own addresses, and list these ports in
//! an annotation of their Node.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::conditions;

/// The type of a condition on each `LoadBalancer` Service that Skiff serves. The condition says
/// where the Service's address comes from, or why the Service has no address.
pub const CONDITION: &str = "skiff.dev/AddressAssigned";
/// The reason in a Service's [`CONDITION`] if the Service gets its address from the address pool.
pub const FROM_POOL: &str = "AddressPool";
/// The reason in a Service's [`CONDITION`] if the Service uses the addresses of the nodes.
pub const FROM_NODES: &str = "NodeAddresses";
/// Annotation of a Node that lists the addresses and ports that the node reserves for
/// `LoadBalancer` Services, separated by commas. An entry ends with `unavailable` if the
/// reservation has failed.
pub const RESERVED: &str = "skiff.dev/load-balancer-ports";
/// Marks an address and port that a node could not reserve for a `LoadBalancer` Service. The node
/// appends this suffix to the address and port in its annotation [`RESERVED`].
pub const UNAVAILABLE: &str = " unavailable";

/// Skiff's `loadBalancerClass`.
const CLASS: &str = "skiff.dev/load-balancer";
const EXCLUDE_NODE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Address, port and protocol at which clients reach a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frontend {
    /// Clients connect to this IP address and port.
    pub socket: SocketAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
}

impl std::fmt::Display for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.socket, self.protocol)
    }
}

/// Returns where clients can reach the Service on the IP `address`. For each port of the Service,
/// the result has the address, the port number and the protocol.
pub fn frontends(service: &Service, address: IpAddr) -> Vec<Frontend> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let frontends = ports.filter_map(|port| {
        let socket = SocketAddr::new(address, port.port.try_into().ok()?);
        Some(Frontend { socket, protocol: port.protocol.as_deref().unwrap_or("TCP").to_owned() })
    });
    frontends.collect()
}

/// The Service's condition of type [`CONDITION`].
pub fn condition(service: &Service) -> Option<&Condition> {
    conditions::find(service.status.as_ref()?.conditions.as_ref()?, CONDITION)
}

/// Whether another controller provides the Service's load balancer. A Service without a class
/// belongs to the controller that assigns an address first.
pub fn has_foreign_controller(service: &Service) -> bool {
    if let Some(class) = service.spec.as_ref().and_then(|spec| spec.load_balancer_class.as_ref()) {
        return class != CLASS;
    }
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let entries = status.and_then(|status| status.ingress.as_deref()).unwrap_or_default();
    !entries.is_empty() && condition(service).is_none()
}

/// Returns the IP addresses that have been assigned to a `LoadBalancer` Service. They are read from
/// `status.loadBalancer.ingress`.
pub fn assigned(service: &Service) -> Vec<IpAddr> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let entries = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
    entries.filter_map(|entry| entry.ip.as_ref()?.parse().ok()).collect()
}

/// Returns the address that the Service requests in `spec.loadBalancerIP`, if that field contains a
/// valid IP address.
pub fn requested(service: &Service) -> Option<IpAddr> {
    service.spec.as_ref()?.load_balancer_ip.as_ref()?.parse().ok()
}

/// Whether `ipFamilies` and `loadBalancerIP` of the Service permit `address`.
pub fn accepts(service: &Service, address: IpAddr) -> bool {
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref());
    let has_family = match families {
        Some(families) => families.iter().any(|listed| listed == family),
        None => address.is_ipv4(),
    };
    // If the Service requests an IP in `spec.loadBalancerIP`, `address` must be that IP. This does
    // not apply if one is IPv4 and the other is IPv6.
    has_family
        && requested(service).is_none_or(|ip| ip == address || ip.is_ipv4() != address.is_ipv4())
}

/// Whether the Service has `externalTrafficPolicy: Local`.
pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local")
}

/// Whether a label excludes the node from load balancers.
pub fn is_excluded(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDE_NODE_LABEL))
}

/// Returns the addresses of type `InternalIP` in the node's status.
pub fn node_addresses(node: &Node) -> Vec<IpAddr> {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let internal = entries.filter(|entry| entry.type_ == "InternalIP");
    internal.filter_map(|entry| entry.address.parse().ok()).collect()
}

/// Returns the value of the node's annotation [`RESERVED`], or `""` if the annotation is missing.
pub fn reserved(node: &Node) -> &str {
    node.metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(RESERVED))
        .map_or("", String::as_str)
}
