//! The pages of services, their endpoints, and ingresses.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{Page, join, join_or_none, put, selector, text, text_or};
use super::related::Related;
use crate::skiffctl::shared::discover::encode;

/// Addresses that a line names before it only counts.
const SHOWN: usize = 3;

pub(super) async fn service(page: &mut Page, service: &Value, related: &Related<'_>) {
    let spec = &service["spec"];
    page.name(service);
    page.metadata(service);
    put!(page, 0, "Selector:\t{}", selector(&spec["selector"]));
    put!(page, 0, "Type:\t{}", text(&spec["type"]));
    page.optional(0, "IP Family Policy", spec["ipFamilyPolicy"].as_str());
    put!(page, 0, "IP Families:\t{}", join(&spec["ipFamilies"], ","));
    put!(page, 0, "IP:\t{}", text(&spec["clusterIP"]));
    put!(page, 0, "IPs:\t{}", join(&spec["clusterIPs"], ","));
    if !items(&spec["externalIPs"]).is_empty() {
        put!(page, 0, "External IPs:\t{}", join(&spec["externalIPs"], ","));
    }
    page.optional(0, "Desired LoadBalancer IP", spec["loadBalancerIP"].as_str());
    page.optional(0, "External Name", spec["externalName"].as_str());
    let ingress = balancer_addresses(service);
    if !ingress.is_empty() {
        put!(page, 0, "LoadBalancer Ingress:\t{}", ingress.join(", "));
    }
    let slices = slices(related, &text(&service["metadata"]["name"])).await;
    for port in items(&spec["ports"]) {
        let name = text_or(&port["name"], "<unset>");
        let protocol = text(&port["protocol"]);
        put!(page, 0, "Port:\t{name}\t{}/{protocol}", text(&port["port"]));
        put!(page, 0, "TargetPort:\t{}/{protocol}", text(&port["targetPort"]));
        if let Some(node_port @ 1..) = port["nodePort"].as_i64() {
            put!(page, 0, "NodePort:\t{name}\t{node_port}/{protocol}");
        }
        put!(page, 0, "Endpoints:\t{}", endpoints_of(&slices, &text(&port["name"])));
    }
    put!(page, 0, "Session Affinity:\t{}", text(&spec["sessionAffinity"]));
    let optional = [
        ("External Traffic Policy", "externalTrafficPolicy"),
        ("Internal Traffic Policy", "internalTrafficPolicy"),
        ("HealthCheck NodePort", "healthCheckNodePort"),
    ];
    for (title, field) in optional {
        page.unless_null(0, title, &spec[field]);
    }
    if !items(&spec["loadBalancerSourceRanges"]).is_empty() {
        put!(
            page,
            0,
            "LoadBalancer Source Ranges:\t{}",
            join(&spec["loadBalancerSourceRanges"], ",")
        );
    }
}

/// EndpointSlices of a service.
async fn slices(related: &Related<'_>, service: &str) -> Vec<Value> {
    let selector = encode(&format!("kubernetes.io/service-name={service}"));
    let query = format!("?labelSelector={selector}");
    related.list("endpointslices.discovery.k8s.io", &query).await.unwrap_or_default()
}

/// Addresses that serve the port of this name.
fn endpoints_of(slices: &[Value], port_name: &str) -> String {
    if slices.is_empty() {
        return "<none>".into();
    }
    let mut addresses = Vec::new();
    for slice in slices {
        let port = items(&slice["ports"]).iter().find(|port| text(&port["name"]) == port_name);
        let Some(port) = port else { continue };
        let ready = items(&slice["endpoints"])
            .iter()
            .filter(|endpoint| endpoint["conditions"]["ready"] != false);
        for address in ready.flat_map(|endpoint| items(&endpoint["addresses"])) {
            addresses.push(format!("{}:{}", text(address), text(&port["port"])));
        }
    }
    shorten(&addresses)
}

/// The first addresses, and how many more there are.
fn shorten(addresses: &[String]) -> String {
    let shown = addresses.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(",");
    match addresses.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} + {more} more..."),
    }
}

pub(super) fn endpoints(page: &mut Page, endpoints: &Value) {
    page.name(endpoints);
    page.metadata(endpoints);
    put!(page, 0, "Subsets:");
    for subset in items(&endpoints["subsets"]) {
        for (title, field) in
            [("Addresses", "addresses"), ("NotReadyAddresses", "notReadyAddresses")]
        {
            let addresses: Vec<String> =
                items(&subset[field]).iter().map(|address| text(&address["ip"])).collect();
            put!(page, 1, "{title}:\t{}", join_or_none(&addresses, ","));
        }
        let ports = items(&subset["ports"]);
        if !ports.is_empty() {
            put!(page, 1, "Ports:");
            page.header(2, "Name\tPort\tProtocol");
        }
        for port in ports {
            let name = text_or(&port["name"], "<unset>");
            put!(page, 2, "{name}\t{}\t{}", text(&port["port"]), text(&port["protocol"]));
        }
        put!(page, 0, "");
    }
}

pub(super) async fn ingress(page: &mut Page, ingress: &Value, related: &Related<'_>) {
    let spec = &ingress["spec"];
    page.name(ingress);
    page.labels("", "Labels", &ingress["metadata"]["labels"]);
    put!(page, 0, "Address:\t{}", balancer_addresses(ingress).join(","));
    put!(page, 0, "Ingress Class:\t{}", text_or(&spec["ingressClassName"], "<none>"));
    put!(page, 0, "Default backend:\t{}", backend(&spec["defaultBackend"], related).await);
    if !items(&spec["tls"]).is_empty() {
        put!(page, 0, "TLS:");
    }
    for entry in items(&spec["tls"]) {
        let hosts = join(&entry["hosts"], ",");
        match entry["secretName"].as_str() {
            Some(secret) => put!(page, 1, "{secret} terminates {hosts}"),
            None => put!(page, 1, "SNI routes {hosts}"),
        }
    }
    put!(page, 0, "Rules:");
    page.header(1, "Host\tPath\tBackends");
    for rule in items(&spec["rules"]) {
        put!(page, 1, "{}\t", text_or(&rule["host"], "*"));
        for path in items(&rule["http"]["paths"]) {
            let target = backend(&path["backend"], related).await;
            put!(page, 1, "\t{} \t{target}", text(&path["path"]));
        }
    }
    page.annotations("", "Annotations", &ingress["metadata"]["annotations"]);
}

/// `service:port (addresses)`.
async fn backend(backend: &Value, related: &Related<'_>) -> String {
    let service = &backend["service"];
    let Some(name) = service["name"].as_str() else {
        return match backend["resource"]["name"].as_str() {
            Some(name) => format!(
                "APIGroup: {}, Kind: {}, Name: {name}",
                text(&backend["resource"]["apiGroup"]),
                text(&backend["resource"]["kind"])
            ),
            None => "<default>".into(),
        };
    };
    let port = text_or(&service["port"]["name"], &text(&service["port"]["number"]));
    let query = format!("?fieldSelector={}", encode(&format!("metadata.name={name}")));
    let found = related.list("services", &query).await;
    let Some(found) = found.and_then(|services| services.into_iter().next()) else {
        return format!("{name}:{port} (<error: services {name:?} not found>)");
    };
    let of_service = items(&found["spec"]["ports"])
        .iter()
        .find(|entry| text(&entry["name"]) == port || text(&entry["port"]) == port);
    let port_name = of_service.map_or(String::new(), |entry| text(&entry["name"]));
    format!("{name}:{port} ({})", endpoints_of(&slices(related, name).await, &port_name))
}

/// The addresses or host names of the load balancer of a Service or an Ingress.
fn balancer_addresses(object: &Value) -> Vec<String> {
    let entries = items(&object["status"]["loadBalancer"]["ingress"]).iter();
    let shown = entries.map(|entry| {
        let mode = entry["ipMode"].as_str().map(|mode| format!(" ({mode})"));
        text_or(&entry["ip"], &text(&entry["hostname"])) + &mode.unwrap_or_default()
    });
    shown.collect()
}
