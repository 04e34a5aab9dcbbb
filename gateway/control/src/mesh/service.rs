//! Translates a Service for the mesh: its TCP ports, their protocols and their default routes.
//!
//! Left out: the mesh ignores the label `service.kubernetes.io/service-proxy-name`. Another service
//! proxy would hide the chosen endpoint, but the client must know the endpoint to verify its
//! identity. The mesh also ignores the `timeoutSeconds` of session affinity.

use std::net::IpAddr;
use std::sync::Arc;

use skiff_gateway_dataplane::table::policy::Balance;
use skiff_gateway_dataplane::table::{AppProtocol, Endpoints, Policy, Template};
use skiff_mesh_identity::directory::Workload;

use super::attachment::{Selector, selects_pod};
use super::endpoints::{EndpointFilter, EndpointLists};
use super::istio::TranslatedIstioObjects;
use crate::resources::service::{self as resource, PortRef, Service, ServiceSpec};
use crate::translation::TranslationContext;

pub(super) struct MeshService {
    /// The Service's cluster IPs. A headless Service has none.
    pub(super) cluster_ips: Vec<IpAddr>,
    /// Whether the Service has node ports or external addresses.
    pub(super) is_exposed: bool,
    pub(super) ports: Vec<Arc<ServicePort>>,
    selector: Selector,
}

pub(super) struct ServicePort {
    pub(super) number: u16,
    pub(super) node_port: Option<u16>,
    pub(super) app_protocol: AppProtocol,
    /// The policies that apply on the client's side, with the most specific policy first.
    pub(super) policies: Vec<Arc<Policy>>,
    /// The settings from the Service's Istio DestinationRule. They are used for a client that has
    /// no route for this port, and so connects directly to the Service's endpoints.
    pub(super) unrouted: Option<Arc<Policy>>,
    /// The endpoints that get a connection if no route applies to it. There is one list for each
    /// `AddressKind`: for IPv4 or IPv6, and for the cluster IP or an external address.
    pub(super) endpoints: Vec<(AddressKind, Arc<Endpoints>)>,
    /// The `targetPort`, which is the number or the name of the port in the pods.
    target: PortRef,
}

/// Describes the Service address that a client has connected to: IPv4 or IPv6, and cluster IP or
/// external address. This determines which of the Service's endpoints may be used.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct AddressKind {
    pub(super) is_ipv6: bool,
    /// Whether the client has connected to a node port or an external address, instead of the
    /// cluster IP. The Service's `internalTrafficPolicy` does not apply to such connections.
    pub(super) is_external: bool,
}

impl AddressKind {
    pub(super) fn cluster_ip(ip: IpAddr) -> Self {
        Self { is_ipv6: ip.is_ipv6(), is_external: false }
    }

    pub(super) fn external(ip: IpAddr) -> Self {
        Self { is_ipv6: ip.is_ipv6(), is_external: true }
    }
}

pub(super) fn plan_mesh_service(
    scope: TranslationContext<'_>,
    lists: &EndpointLists,
    istio: &TranslatedIstioObjects,
    service: &Service,
) -> MeshService {
    let TranslationContext { key, reader, policies, .. } = scope;
    let spec = &service.spec;
    let cluster_ips = spec.cluster_addresses();
    let is_exposed =
        matches!(spec.type_.as_str(), "NodePort" | "LoadBalancer") || !spec.external_ips.is_empty();
    let kinds = cluster_ips
        .iter()
        .flat_map(|ip| [AddressKind::cluster_ip(*ip), AddressKind::external(*ip)]);
    let kinds = kinds.filter(|kind| is_exposed || !kind.is_external);
    let ports = spec.tcp_ports().map(|port| {
        let endpoints = kinds.clone().map(|kind| {
            let mut selection = EndpointFilter::for_service_port(spec, port);
            selection.is_local &= !kind.is_external;
            // Filter the endpoints by IP family only if the Service is dual-stack. Routes build
            // their filter in the same way, and equal filters share one list of endpoints. So
            // routes and direct connections also share the statistics of load and failures.
            selection.family =
                (cluster_ips.len() > 1).then_some(if kind.is_ipv6 { "IPv6" } else { "IPv4" });
            (kind, lists.get_or_create_list(key, selection))
        });
        let mut settings = Vec::from_iter(session_affinity_policy(scope, spec));
        settings.extend(policies.client_policies_for_service(reader, key, &port.name));
        Arc::new(ServicePort {
            number: port.port,
            node_port: port.node_port.filter(|number| *number != 0),
            app_protocol: app_protocol(port),
            policies: settings,
            unrouted: istio.destination_rules_for(reader, key).policy_for_subset(port.port, ""),
            endpoints: endpoints.collect(),
            target: port.pod_port(),
        })
    });
    MeshService { ports: ports.collect(), cluster_ips, is_exposed, selector: spec.selector.clone() }
}

impl MeshService {
    /// Returns the protocols of the Service's ports that lead to `port` of `pod`. The pod must be
    /// in the Service's namespace.
    pub(super) fn declared_protocols(
        &self,
        pod: &Workload,
        port: u16,
    ) -> impl Iterator<Item = AppProtocol> {
        let is_selected = !self.selector.is_empty() && selects_pod(&self.selector, pod);
        let ports = self.ports.iter().filter(move |service_port| {
            is_selected && service_port.target.is_pod_port(port, &pod.ports)
        });
        ports.map(|service_port| service_port.app_protocol)
    }
}

/// Returns the protocol that a Service's port declares in its `appProtocol`, or else in its name.
pub(super) fn app_protocol(port: &resource::ServicePort) -> AppProtocol {
    protocol_from_name(port.app_protocol.as_deref().unwrap_or(&port.name))
}

/// Parses the value of `appProtocol`, or a port name of the form `PROTOCOL[-SUFFIX]`.
pub(super) fn protocol_from_name(name: &str) -> AppProtocol {
    let name = name.trim_start_matches("kubernetes.io/").to_ascii_lowercase();
    match name.split('-').next().unwrap_or_default() {
        "http" | "http2" | "h2c" | "grpc" | "ws" => AppProtocol::Http,
        "tcp" | "tls" | "https" | "wss" | "mysql" | "mongo" | "redis" | "smtp" => {
            AppProtocol::Opaque
        }
        _ => AppProtocol::Unknown,
    }
}

/// Returns the policy that implements `sessionAffinity: ClientIP`, if the Service has that setting.
/// A client's first endpoint is chosen by a hash, so the choice is the same after the mesh proxy
/// restarts.
fn session_affinity_policy(
    scope: TranslationContext<'_>,
    spec: &ServiceSpec,
) -> Option<Arc<Policy>> {
    if spec.session_affinity != "ClientIP" {
        return None;
    }
    let mut policy = Policy { name: scope.key.to_string(), ..Policy::default() };
    policy.delivery.balance = Some(Balance::Client(Template::parse("$remote_addr").ok()?));
    Some(Arc::new(policy))
}
