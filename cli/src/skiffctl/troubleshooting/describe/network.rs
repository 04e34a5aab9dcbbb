//! The `describe` output for Services, Endpoints and Ingresses.

use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, LoadBalancerIngress, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressServiceBackend};

use super::format::{format_int_or_string, join_or_none, key_value_pairs, or_unset};
use super::page::{Page, put};
use super::related::{Filter, RelatedObjects};
use crate::skiffctl::shared::typed::{items, non_empty, text};

/// The maximum number of addresses that one line shows. Further addresses are only counted.
const MAX_SHOWN_ADDRESSES: usize = 3;

pub(super) async fn describe_service(
    page: &mut Page,
    service: Service,
    related: &RelatedObjects<'_>,
) {
    let metadata = service.metadata;
    let spec = service.spec.unwrap_or_default();
    let load_balancer = service.status.and_then(|status| status.load_balancer).unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Selector:\t{}", join_or_none(&key_value_pairs(&spec.selector), ","));
    put!(page, 0, "Type:\t{}", text(&spec.type_));
    page.write_if_some(0, "IP Family Policy", spec.ip_family_policy.as_ref());
    put!(page, 0, "IP Families:\t{}", join_or_none(items(&spec.ip_families), ","));
    put!(page, 0, "IP:\t{}", text(&spec.cluster_ip));
    put!(page, 0, "IPs:\t{}", join_or_none(items(&spec.cluster_ips), ","));
    let external_ips = items(&spec.external_ips);
    if !external_ips.is_empty() {
        put!(page, 0, "External IPs:\t{}", external_ips.join(","));
    }
    page.write_if_some(0, "Desired LoadBalancer IP", spec.load_balancer_ip.as_ref());
    page.write_if_some(0, "External Name", spec.external_name.as_ref());
    let addresses: Vec<String> =
        items(&load_balancer.ingress).iter().map(format_load_balancer_address).collect();
    if !addresses.is_empty() {
        put!(page, 0, "LoadBalancer Ingress:\t{}", addresses.join(", "));
    }
    let slices = fetch_endpoint_slices(related, text(&metadata.name)).await;
    for port in items(&spec.ports) {
        let name = or_unset(non_empty(&port.name));
        let protocol = text(&port.protocol);
        let target_port = port.target_port.as_ref().map(format_int_or_string).unwrap_or_default();
        put!(page, 0, "Port:\t{name}\t{}/{protocol}", port.port);
        put!(page, 0, "TargetPort:\t{target_port}/{protocol}");
        if let Some(node_port @ 1..) = port.node_port {
            put!(page, 0, "NodePort:\t{name}\t{node_port}/{protocol}");
        }
        put!(page, 0, "Endpoints:\t{}", format_ready_endpoints(&slices, text(&port.name)));
    }
    put!(page, 0, "Session Affinity:\t{}", text(&spec.session_affinity));
    page.write_if_some(0, "External Traffic Policy", spec.external_traffic_policy.as_ref());
    page.write_if_some(0, "Internal Traffic Policy", spec.internal_traffic_policy.as_ref());
    page.write_if_some(0, "HealthCheck NodePort", spec.health_check_node_port);
    let source_ranges = items(&spec.load_balancer_source_ranges);
    if !source_ranges.is_empty() {
        put!(page, 0, "LoadBalancer Source Ranges:\t{}", source_ranges.join(","));
    }
}

fn format_load_balancer_address(entry: &LoadBalancerIngress) -> String {
    let address = non_empty(&entry.ip).unwrap_or(text(&entry.hostname));
    match &entry.ip_mode {
        Some(mode) => format!("{address} ({mode})"),
        None => address.to_owned(),
    }
}

/// Fetches the EndpointSlices of a Service. The list is empty if they cannot be read.
async fn fetch_endpoint_slices(related: &RelatedObjects<'_>, service: &str) -> Vec<EndpointSlice> {
    let selector = format!("kubernetes.io/service-name={service}");
    related.list(Filter::Labels(&selector)).await.unwrap_or_default()
}

/// Formats the addresses of the ready endpoints for the Service port `port_name`.
fn format_ready_endpoints(slices: &[EndpointSlice], port_name: &str) -> String {
    if slices.is_empty() {
        return "<none>".into();
    }
    let mut addresses = Vec::new();
    for slice in slices {
        let port = items(&slice.ports).iter().find(|port| text(&port.name) == port_name);
        let Some(port) = port else { continue };
        let number = port.port.map(|number| number.to_string()).unwrap_or_default();
        // An endpoint whose readiness is unknown counts as ready.
        let ready = slice.endpoints.iter().filter(|endpoint| {
            endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false))
        });
        for address in ready.flat_map(|endpoint| &endpoint.addresses) {
            addresses.push(format!("{address}:{number}"));
        }
    }
    format_first_addresses(&addresses)
}

/// Joins the first few addresses with commas, and appends the number of omitted addresses.
fn format_first_addresses(addresses: &[String]) -> String {
    let shown = addresses.iter().take(MAX_SHOWN_ADDRESSES).cloned().collect::<Vec<_>>().join(",");
    match addresses.len().saturating_sub(MAX_SHOWN_ADDRESSES) {
        0 => shown,
        more => format!("{shown} + {more} more..."),
    }
}

pub(super) fn describe_endpoints(page: &mut Page, endpoints: Endpoints) {
    page.write_name_and_namespace(&endpoints.metadata);
    page.write_labels_and_annotations(&endpoints.metadata);
    put!(page, 0, "Subsets:");
    for subset in items(&endpoints.subsets) {
        put!(page, 1, "Addresses:\t{}", format_ips(items(&subset.addresses)));
        put!(page, 1, "NotReadyAddresses:\t{}", format_ips(items(&subset.not_ready_addresses)));
        let ports = items(&subset.ports);
        if !ports.is_empty() {
            put!(page, 1, "Ports:");
            page.write_table_header(2, "Name\tPort\tProtocol");
        }
        for port in ports {
            let name = or_unset(non_empty(&port.name));
            put!(page, 2, "{name}\t{}\t{}", port.port, text(&port.protocol));
        }
        put!(page, 0, "");
    }
}

fn format_ips(addresses: &[EndpointAddress]) -> String {
    let ips: Vec<String> = addresses.iter().map(|address| address.ip.clone()).collect();
    join_or_none(&ips, ",")
}

pub(super) async fn describe_ingress(
    page: &mut Page,
    ingress: Ingress,
    related: &RelatedObjects<'_>,
) {
    let metadata = ingress.metadata;
    let spec = ingress.spec.unwrap_or_default();
    let load_balancer = ingress.status.and_then(|status| status.load_balancer).unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_labels("", "Labels", &metadata.labels);
    let addresses = items(&load_balancer.ingress)
        .iter()
        .map(|entry| non_empty(&entry.ip).unwrap_or(text(&entry.hostname)));
    put!(page, 0, "Address:\t{}", Vec::from_iter(addresses).join(","));
    put!(page, 0, "Ingress Class:\t{}", non_empty(&spec.ingress_class_name).unwrap_or("<none>"));
    let default_backend = spec.default_backend.unwrap_or_default();
    let default_backend = format_ingress_backend(&default_backend, related).await;
    put!(page, 0, "Default backend:\t{default_backend}");
    if !items(&spec.tls).is_empty() {
        put!(page, 0, "TLS:");
    }
    for entry in items(&spec.tls) {
        let hosts = join_or_none(items(&entry.hosts), ",");
        match &entry.secret_name {
            Some(secret) => put!(page, 1, "{secret} terminates {hosts}"),
            None => put!(page, 1, "SNI routes {hosts}"),
        }
    }
    put!(page, 0, "Rules:");
    page.write_table_header(1, "Host\tPath\tBackends");
    for rule in spec.rules.unwrap_or_default() {
        put!(page, 1, "{}\t", non_empty(&rule.host).unwrap_or("*"));
        for path in rule.http.unwrap_or_default().paths {
            let backend = format_ingress_backend(&path.backend, related).await;
            put!(page, 1, "\t{} \t{backend}", text(&path.path));
        }
    }
    page.write_annotations("", &metadata.annotations);
}

async fn format_ingress_backend(backend: &IngressBackend, related: &RelatedObjects<'_>) -> String {
    match (&backend.service, &backend.resource) {
        (Some(service), _) => format_service_backend(service, related).await,
        (None, Some(resource)) => {
            let group = text(&resource.api_group);
            format!("APIGroup: {group}, Kind: {}, Name: {}", resource.kind, resource.name)
        }
        (None, None) => "<default>".into(),
    }
}

/// Formats a backend of an Ingress as `service:port (addresses)`.
async fn format_service_backend(
    backend: &IngressServiceBackend,
    related: &RelatedObjects<'_>,
) -> String {
    let name = &backend.name;
    let port = backend.port.clone().unwrap_or_default();
    let number = port.number.map(|number| number.to_string());
    let port = non_empty(&port.name).unwrap_or(text(&number));

    let selector = format!("metadata.name={name}");
    let services: Vec<Service> = related.list(Filter::Fields(&selector)).await.unwrap_or_default();
    let Some(service) = services.into_iter().next() else {
        return format!("{name}:{port} (<error: services {name:?} not found>)");
    };
    let service_ports = service.spec.and_then(|spec| spec.ports).unwrap_or_default();
    let service_port = service_ports
        .iter()
        .find(|entry| text(&entry.name) == port || entry.port.to_string() == port);
    let port_name = service_port.map_or("", |entry| text(&entry.name));
    let slices = fetch_endpoint_slices(related, name).await;
    format!("{name}:{port} ({})", format_ready_endpoints(&slices, port_name))
}
