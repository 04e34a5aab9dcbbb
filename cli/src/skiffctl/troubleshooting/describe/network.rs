//! The `describe` output for Services, Endpoints and Ingresses.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{
    Page, format_selector, join_array_or_none, join_or_none, put, value_text, value_text_or,
};
use super::related::RelatedObjects;
use crate::skiffctl::shared::discover::percent_encode;

/// The maximum number of addresses that one line shows. Further addresses are only counted.
const MAX_SHOWN_ADDRESSES: usize = 3;

pub(super) async fn describe_service(
    page: &mut Page,
    service: &Value,
    related: &RelatedObjects<'_>,
) {
    let spec = &service["spec"];
    page.write_name_and_namespace(service);
    page.write_labels_and_annotations(service);
    put!(page, 0, "Selector:\t{}", format_selector(&spec["selector"]));
    put!(page, 0, "Type:\t{}", value_text(&spec["type"]));
    page.write_if_some(0, "IP Family Policy", spec["ipFamilyPolicy"].as_str());
    put!(page, 0, "IP Families:\t{}", join_array_or_none(&spec["ipFamilies"], ","));
    put!(page, 0, "IP:\t{}", value_text(&spec["clusterIP"]));
    put!(page, 0, "IPs:\t{}", join_array_or_none(&spec["clusterIPs"], ","));
    if !items(&spec["externalIPs"]).is_empty() {
        put!(page, 0, "External IPs:\t{}", join_array_or_none(&spec["externalIPs"], ","));
    }
    page.write_if_some(0, "Desired LoadBalancer IP", spec["loadBalancerIP"].as_str());
    page.write_if_some(0, "External Name", spec["externalName"].as_str());
    let ingress = load_balancer_addresses(service);
    if !ingress.is_empty() {
        put!(page, 0, "LoadBalancer Ingress:\t{}", ingress.join(", "));
    }
    let slices = fetch_endpoint_slices(related, &value_text(&service["metadata"]["name"])).await;
    for port in items(&spec["ports"]) {
        let name = value_text_or(&port["name"], "<unset>");
        let protocol = value_text(&port["protocol"]);
        put!(page, 0, "Port:\t{name}\t{}/{protocol}", value_text(&port["port"]));
        put!(page, 0, "TargetPort:\t{}/{protocol}", value_text(&port["targetPort"]));
        if let Some(node_port @ 1..) = port["nodePort"].as_i64() {
            put!(page, 0, "NodePort:\t{name}\t{node_port}/{protocol}");
        }
        put!(
            page,
            0,
            "Endpoints:\t{}",
            format_ready_endpoints(&slices, &value_text(&port["name"]))
        );
    }
    put!(page, 0, "Session Affinity:\t{}", value_text(&spec["sessionAffinity"]));
    let optional = [
        ("External Traffic Policy", "externalTrafficPolicy"),
        ("Internal Traffic Policy", "internalTrafficPolicy"),
        ("HealthCheck NodePort", "healthCheckNodePort"),
    ];
    for (title, field) in optional {
        page.write_unless_null(0, title, &spec[field]);
    }
    if !items(&spec["loadBalancerSourceRanges"]).is_empty() {
        put!(
            page,
            0,
            "LoadBalancer Source Ranges:\t{}",
            join_array_or_none(&spec["loadBalancerSourceRanges"], ",")
        );
    }
}

/// Fetches the EndpointSlices of a Service. The list is empty if they cannot be read.
async fn fetch_endpoint_slices(related: &RelatedObjects<'_>, service: &str) -> Vec<Value> {
    let selector = percent_encode(&format!("kubernetes.io/service-name={service}"));
    let query = format!("?labelSelector={selector}");
    related.list("endpointslices.discovery.k8s.io", &query).await.unwrap_or_default()
}

/// Formats the addresses of the ready endpoints for the Service port `port_name`.
fn format_ready_endpoints(slices: &[Value], port_name: &str) -> String {
    if slices.is_empty() {
        return "<none>".into();
    }
    let mut addresses = Vec::new();
    for slice in slices {
        let port =
            items(&slice["ports"]).iter().find(|port| value_text(&port["name"]) == port_name);
        let Some(port) = port else { continue };
        let ready = items(&slice["endpoints"])
            .iter()
            .filter(|endpoint| endpoint["conditions"]["ready"] != false);
        for address in ready.flat_map(|endpoint| items(&endpoint["addresses"])) {
            addresses.push(format!("{}:{}", value_text(address), value_text(&port["port"])));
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

pub(super) fn describe_endpoints(page: &mut Page, endpoints: &Value) {
    page.write_name_and_namespace(endpoints);
    page.write_labels_and_annotations(endpoints);
    put!(page, 0, "Subsets:");
    for subset in items(&endpoints["subsets"]) {
        for (title, field) in
            [("Addresses", "addresses"), ("NotReadyAddresses", "notReadyAddresses")]
        {
            let addresses: Vec<String> =
                items(&subset[field]).iter().map(|address| value_text(&address["ip"])).collect();
            put!(page, 1, "{title}:\t{}", join_or_none(&addresses, ","));
        }
        let ports = items(&subset["ports"]);
        if !ports.is_empty() {
            put!(page, 1, "Ports:");
            page.write_table_header(2, "Name\tPort\tProtocol");
        }
        for port in ports {
            let name = value_text_or(&port["name"], "<unset>");
            put!(
                page,
                2,
                "{name}\t{}\t{}",
                value_text(&port["port"]),
                value_text(&port["protocol"])
            );
        }
        put!(page, 0, "");
    }
}

pub(super) async fn describe_ingress(
    page: &mut Page,
    ingress: &Value,
    related: &RelatedObjects<'_>,
) {
    let spec = &ingress["spec"];
    page.write_name_and_namespace(ingress);
    page.write_labels("", "Labels", &ingress["metadata"]["labels"]);
    put!(page, 0, "Address:\t{}", load_balancer_addresses(ingress).join(","));
    put!(page, 0, "Ingress Class:\t{}", value_text_or(&spec["ingressClassName"], "<none>"));
    put!(
        page,
        0,
        "Default backend:\t{}",
        format_ingress_backend(&spec["defaultBackend"], related).await
    );
    if !items(&spec["tls"]).is_empty() {
        put!(page, 0, "TLS:");
    }
    for entry in items(&spec["tls"]) {
        let hosts = join_array_or_none(&entry["hosts"], ",");
        match entry["secretName"].as_str() {
            Some(secret) => put!(page, 1, "{secret} terminates {hosts}"),
            None => put!(page, 1, "SNI routes {hosts}"),
        }
    }
    put!(page, 0, "Rules:");
    page.write_table_header(1, "Host\tPath\tBackends");
    for rule in items(&spec["rules"]) {
        put!(page, 1, "{}\t", value_text_or(&rule["host"], "*"));
        for path in items(&rule["http"]["paths"]) {
            let target = format_ingress_backend(&path["backend"], related).await;
            put!(page, 1, "\t{} \t{target}", value_text(&path["path"]));
        }
    }
    page.write_annotations("", "Annotations", &ingress["metadata"]["annotations"]);
}

/// Formats the backend of an Ingress. A Service backend has the form `service:port (addresses)`.
async fn format_ingress_backend(backend: &Value, related: &RelatedObjects<'_>) -> String {
    let service = &backend["service"];
    let Some(name) = service["name"].as_str() else {
        return match backend["resource"]["name"].as_str() {
            Some(name) => format!(
                "APIGroup: {}, Kind: {}, Name: {name}",
                value_text(&backend["resource"]["apiGroup"]),
                value_text(&backend["resource"]["kind"])
            ),
            None => "<default>".into(),
        };
    };
    let port = value_text_or(&service["port"]["name"], &value_text(&service["port"]["number"]));
    let query = format!("?fieldSelector={}", percent_encode(&format!("metadata.name={name}")));
    let found = related.list("services", &query).await;
    let Some(found) = found.and_then(|services| services.into_iter().next()) else {
        return format!("{name}:{port} (<error: services {name:?} not found>)");
    };
    let service_port = items(&found["spec"]["ports"])
        .iter()
        .find(|entry| value_text(&entry["name"]) == port || value_text(&entry["port"]) == port);
    let port_name = service_port.map_or(String::new(), |entry| value_text(&entry["name"]));
    format!(
        "{name}:{port} ({})",
        format_ready_endpoints(&fetch_endpoint_slices(related, name).await, &port_name)
    )
}

/// The addresses or host names of the load balancer of a Service or an Ingress.
fn load_balancer_addresses(object: &Value) -> Vec<String> {
    let entries = items(&object["status"]["loadBalancer"]["ingress"]).iter();
    let shown = entries.map(|entry| {
        let mode = entry["ipMode"].as_str().map(|mode| format!(" ({mode})"));
        value_text_or(&entry["ip"], &value_text(&entry["hostname"])) + &mode.unwrap_or_default()
    });
    shown.collect()
}
