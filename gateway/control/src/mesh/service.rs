//! Translates a Service: its TCP ports, their protocols and their default routes.
//!
//! Left out: the label `service.kubernetes.io/service-proxy-name`, because another service proxy
//! would hide the endpoint whose identity the client must verify. Session affinity ignores its
//! `timeoutSeconds`.

use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;
use skiff_gateway::table::traffic::Balance;
use skiff_gateway::table::{AppProtocol, Endpoints, Policy, Template};
use skiff_mesh_identity::directory::Workload;

use super::attachment::{Selector, parse_selector, selects_pod};
use super::endpoints::{EndpointFilter, EndpointLists};
use super::istio::IstioTranslations;
use crate::json::Json as _;
use crate::services::{cluster_ips, tcp_ports};
use crate::translation::Scope;

pub(super) struct MeshService {
    /// Empty for a headless Service.
    pub(super) cluster_ips: Vec<IpAddr>,
    /// Whether it has node ports or external addresses.
    pub(super) is_exposed: bool,
    pub(super) ports: Vec<Arc<ServicePort>>,
    selector: Selector,
}

pub(super) struct ServicePort {
    pub(super) number: u16,
    pub(super) node_port: Option<u16>,
    pub(super) app_protocol: AppProtocol,
    /// The settings of clients, closest first.
    pub(super) policies: Vec<Arc<Policy>>,
    /// A DestinationRule's settings for the clients without routes.
    pub(super) unrouted: Option<Arc<Policy>>,
    /// The endpoints of connections that no route takes.
    pub(super) endpoints: Vec<(AddressKind, Arc<Endpoints>)>,
    /// The number or name of the pods' port.
    target: Value,
}

/// The kind of address that a client has dialled. It decides which endpoints count.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct AddressKind {
    pub(super) is_ipv6: bool,
    /// It is not a cluster IP, so `internalTrafficPolicy` does not apply.
    pub(super) is_external: bool,
}

impl AddressKind {
    pub(super) fn new(ip: IpAddr, is_external: bool) -> Self {
        Self { is_ipv6: ip.is_ipv6(), is_external }
    }
}

pub(super) fn plan_mesh_service(
    scope: Scope<'_>,
    lists: &EndpointLists,
    istio: &IstioTranslations,
    service: &Value,
) -> MeshService {
    let Scope { key, reader, policies, .. } = scope;
    let spec = &service["spec"];
    let cluster_ips = cluster_ips(service);
    let is_exposed = matches!(spec["type"].text(), "NodePort" | "LoadBalancer")
        || !spec["externalIPs"].list().is_empty();
    let kinds = cluster_ips
        .iter()
        .flat_map(|ip| [false, true].map(|is_external| AddressKind::new(*ip, is_external)));
    let kinds = kinds.filter(|kind| is_exposed || !kind.is_external);
    let ports = tcp_ports(spec).map(|(number, port)| {
        let endpoints = kinds.clone().map(|kind| {
            let mut selection = EndpointFilter::for_service_port(spec, port);
            selection.is_local &= !kind.is_external;
            // Routes share the list of the first family, and so its loads and failures.
            selection.family =
                (cluster_ips.len() > 1).then_some(if kind.is_ipv6 { "IPv6" } else { "IPv4" });
            (kind, lists.get_or_create_list(key, selection))
        });
        let mut settings = Vec::from_iter(session_affinity_policy(scope, spec));
        settings.extend(policies.client_policies_for_service(reader, key, port["name"].text()));
        Arc::new(ServicePort {
            number,
            node_port: port["nodePort"].number().filter(|number| *number != 0),
            app_protocol: app_protocol(port),
            policies: settings,
            unrouted: istio.destination_rules_for(reader, key).policy_for_subset(number, ""),
            endpoints: endpoints.collect(),
            target: port.get("targetPort").unwrap_or(&port["port"]).clone(),
        })
    });
    MeshService {
        ports: ports.collect(),
        cluster_ips,
        is_exposed,
        selector: parse_selector(&spec["selector"]),
    }
}

impl MeshService {
    /// The protocols of its ports that lead to this port of a pod in its namespace.
    pub(super) fn declared_protocols(
        &self,
        pod: &Workload,
        port: u16,
    ) -> impl Iterator<Item = AppProtocol> {
        let is_selected = !self.selector.is_empty() && selects_pod(&self.selector, pod);
        let is_same_port = move |target: &Value| {
            *target == port
                || pod.ports.iter().any(|(name, number)| *number == port && target == name)
        };
        let ports = self
            .ports
            .iter()
            .filter(move |service_port| is_selected && is_same_port(&service_port.target));
        ports.map(|service_port| service_port.app_protocol)
    }
}

/// The protocol that a Service's port declares.
pub(super) fn app_protocol(port: &Value) -> AppProtocol {
    protocol_from_name(port["appProtocol"].as_str().unwrap_or(port["name"].text()))
}

/// Reads an `appProtocol`, or a port's name of the form `PROTOCOL[-SUFFIX]`.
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

/// `sessionAffinity: ClientIP`. The first choice is a hash, which outlasts a restart of the process.
fn session_affinity_policy(scope: Scope<'_>, spec: &Value) -> Option<Arc<Policy>> {
    if spec["sessionAffinity"] != "ClientIP" {
        return None;
    }
    let mut policy = Policy { name: scope.key.to_string(), ..Policy::default() };
    policy.traffic_mut().delivery.balance =
        Some(Balance::Client(Template::parse("$remote_addr").ok()?));
    Some(Arc::new(policy))
}
