//! Service: a stable address for a set of pods.

mod spec;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{ClientIPConfig, Service, ServiceSpec, SessionAffinityConfig};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::catalogue::subresources::{PROXY_VERBS, status, sub};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill, fill_text, json, list, or_default, text};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::untyped::items;
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Service",
    plural: "services",
    singular: "service",
    created_by_update: true,
    returns_deleted: true,
    warn: Some(warnings::service),
    short_names: &["svc"],
    categories: &["all"],
    subresources: &[
        sub("proxy", "ServiceProxyOptions", "", "v1", PROXY_VERBS),
        status("Service", "", "v1"),
    ],
    behaviour: &Typed::<Service> {
        default: Some(default),
        rules: Rules::STATUS,
        printer: &PRINTER,
        selectable: &["spec.clusterIP", "spec.type"],
        ..Typed::validated()
    },
    ..Resource::BASE
};

/// Default time-out of session affinity: three hours.
const AFFINITY_SECONDS: i32 = 10_800;

fn default(service: &mut Service) {
    let Some(spec) = &mut service.spec else { return };
    fill_text(&mut spec.type_, "ClusterIP");
    session_affinity(spec);
    for port in spec.ports.iter_mut().flatten() {
        fill_text(&mut port.protocol, "TCP");
        match &port.target_port {
            None | Some(IntOrString::Int(0)) => {
                port.target_port = Some(IntOrString::Int(port.port))
            }
            Some(IntOrString::String(name)) if name.is_empty() => {
                port.target_port = Some(IntOrString::Int(port.port));
            }
            Some(_) => {}
        }
    }
    let kind = spec.type_.clone().unwrap_or_default();
    let external_ips = spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty());
    if matches!(kind.as_str(), "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && external_ips)
    {
        fill_text(&mut spec.external_traffic_policy, "Cluster");
    }
    if kind != "ExternalName" {
        fill(&mut spec.internal_traffic_policy, "Cluster".to_owned());
        default_addresses(spec);
    }
    if kind == "LoadBalancer" {
        fill(&mut spec.allocate_load_balancer_node_ports, true);
        let status = service.status.iter_mut().filter_map(|status| status.load_balancer.as_mut());
        for ingress in status.flat_map(|balancer| balancer.ingress.iter_mut().flatten()) {
            if ingress.ip.as_ref().is_some_and(|ip| !ip.is_empty()) {
                fill(&mut ingress.ip_mode, "VIP".to_owned());
            }
        }
    }
}

fn session_affinity(spec: &mut ServiceSpec) {
    fill_text(&mut spec.session_affinity, "None");
    match spec.session_affinity.as_deref() {
        Some("None") => spec.session_affinity_config = None,
        Some("ClientIP") => {
            let config =
                spec.session_affinity_config.get_or_insert_with(SessionAffinityConfig::default);
            let client = config.client_ip.get_or_insert_with(ClientIPConfig::default);
            fill(&mut client.timeout_seconds, AFFINITY_SECONDS);
        }
        _ => {}
    }
}

/// Fills in the IP family policy, and `clusterIPs` from `clusterIP`. The families
/// depend on the cluster, so the API server fills them in with the addresses.
fn default_addresses(spec: &mut ServiceSpec) {
    if let Some(ip) = spec.cluster_ip.as_ref().filter(|ip| !ip.is_empty())
        && spec.cluster_ips.as_ref().is_none_or(Vec::is_empty)
    {
        spec.cluster_ips = Some(vec![ip.clone()]);
    }
    let headless = spec.cluster_ip.as_deref() == Some("None");
    let selects = spec.selector.as_ref().is_some_and(|selector| !selector.is_empty());
    let both = headless && !selects;
    fill_text(&mut spec.ip_family_policy, if both { "RequireDualStack" } else { "SingleStack" });
}

impl Validate for Service {
    const META: MetaRules = MetaRules::namespaced(names::service_name);

    fn validate(errors: &mut Errors, service: &Self) {
        spec::validate(errors, &or_default(&service.spec));
    }

    /// Checks an update of a Service. Its address is immutable, except when the type
    /// changes from or to `ExternalName`, which has no address.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            status_rules(errors, new);
            return;
        }
        let (new, old) = (or_default(&new.spec), or_default(&old.spec));
        let (had, has) = (has_address(&old), has_address(&new));
        if had && has {
            let (new_ip, old_ip) = (text(&new.cluster_ip), text(&old.cluster_ip));
            if !old_ip.is_empty() && new_ip != old_ip {
                // Upstream reports the list first, then the field that mirrors it.
                let path = SPEC.child("clusterIPs");
                errors.invalid(&path.index(0), json(list(&new.cluster_ips)), IMMUTABLE_IP);
                errors.invalid(&SPEC.child("clusterIP"), new_ip, IMMUTABLE_IP);
            }
            let (new_family, old_family) =
                (list(&new.ip_families).first(), list(&old.ip_families).first());
            if !old_ip.is_empty() && old_family.is_some() && new_family != old_family {
                let path = SPEC.child("ipFamilies");
                let detail = "may not change once set";
                errors.invalid(&path.index(0), json(list(&new.ip_families)), detail);
            }
        }
        if text(&old.type_) == "LoadBalancer" && text(&new.type_) == "LoadBalancer" {
            let (new, old) = (&new.load_balancer_class, &old.load_balancer_class);
            if new != old {
                let detail = "may not change once set";
                errors.invalid(&SPEC.child("loadBalancerClass"), text(new), detail);
            }
        }
        spec::validate(errors, &new);
    }
}

const IMMUTABLE_IP: &str = "may not change once set";

fn has_address(spec: &ServiceSpec) -> bool {
    matches!(text(&spec.type_), "ClusterIP" | "NodePort" | "LoadBalancer")
}

fn is_headless(spec: &ServiceSpec) -> bool {
    has_address(spec) && text(&spec.cluster_ip) == "None"
}

fn status_rules(errors: &mut Errors, service: &Service) {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let path = Path::root("status.loadBalancer.ingress");
    let kind = service.spec.as_ref().map(|spec| text(&spec.type_)).unwrap_or_default();
    let ingresses = balancer.map(|balancer| list(&balancer.ingress)).unwrap_or_default();
    if kind != "LoadBalancer" && !ingresses.is_empty() {
        errors.forbidden(&path, "may only be used when `spec.type` is \"LoadBalancer\"");
        return;
    }
    for (index, ingress) in ingresses.iter().enumerate() {
        let path = path.index(index);
        let ip = text(&ingress.ip);
        if !ip.is_empty() {
            errors.invalid_each(&path.child("ip"), ip, names::ip(ip));
        }
        let name = text(&ingress.hostname);
        if !name.is_empty() {
            errors.invalid_each(&path.child("hostname"), name, names::dns1123_subdomain(name));
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Type", "How the service is reached."),
        Column::text("Cluster-IP", "Address inside the cluster."),
        Column::text("External-IP", "Addresses outside the cluster."),
        Column::text("Port(s)", "Ports, with the node's port after a colon."),
        AGE,
        Column::wide("Selector", "Labels of the pods behind the service."),
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let ports = |port: &Value| {
            let node = table::number(&port["nodePort"]);
            let node = if node > 0 { format!(":{node}") } else { String::new() };
            format!(
                "{}{node}/{}",
                table::number(&port["port"]),
                table::text_or(&port["protocol"], "TCP")
            )
        };
        let ports: Vec<String> = items(&spec["ports"]).iter().map(ports).collect();
        vec![
            table::name(object),
            table::text_or(&spec["type"], "ClusterIP").into(),
            table::text_or(&spec["clusterIP"], NONE).into(),
            external_ip(object).into(),
            table::some_of(&ports, usize::MAX, NONE).into(),
            table::age(object, now),
            table::labels(&spec["selector"]).into(),
        ]
    },
};

fn external_ip(service: &Value) -> String {
    let spec = &service["spec"];
    let own: Vec<&str> = items(&spec["externalIPs"]).iter().filter_map(Value::as_str).collect();
    match table::text_or(&spec["type"], "ClusterIP") {
        "ExternalName" => table::text_or(&spec["externalName"], NONE).to_owned(),
        "LoadBalancer" => {
            let all: Vec<String> = table::balancer(service)
                .into_iter()
                .chain(own.iter().map(|ip| (*ip).to_owned()))
                .collect();
            table::some_of(&all, usize::MAX, "<pending>")
        }
        _ if own.is_empty() => NONE.to_owned(),
        _ => own.join(","),
    }
}
