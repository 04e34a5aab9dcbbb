//! Validation of a Service's spec.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::is_headless;
use crate::field::{Errors, Path, SPEC, json, list, text};
use crate::kinds::discovery::validate_endpoint_ip;
use crate::validation::meta::labels;
use crate::validation::names;

const SERVICE_TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
/// The longest allowed timeout of session affinity, which is one day.
const AFFINITY_MAX_SECONDS: i32 = 86_400;

pub(super) fn validate(errors: &mut Errors, spec: &ServiceSpec) {
    errors.required_one_of(&SPEC.child("type"), spec.type_.as_deref(), &SERVICE_TYPES);
    validate_type_specific_fields(errors, spec);
    validate_ports(errors, spec);
    labels(errors, spec.selector.as_ref(), &SPEC.child("selector"));
    validate_session_affinity(errors, spec);
    validate_cluster_ips_and_families(errors, spec);
    for (index, ip) in list(&spec.external_ips).iter().enumerate() {
        validate_endpoint_ip(errors, ip, &SPEC.child("externalIPs").index(index));
    }
    validate_traffic_policies(errors, spec);
    validate_load_balancer_fields(errors, spec);
    errors.one_of(
        &SPEC.child("trafficDistribution"),
        spec.traffic_distribution.as_deref(),
        &["PreferClose", "PreferSameNode", "PreferSameZone"],
    );
}

fn validate_type_specific_fields(errors: &mut Errors, spec: &ServiceSpec) {
    let ip = text(&spec.cluster_ip);
    match text(&spec.type_) {
        "LoadBalancer" | "NodePort" if ip == "None" => {
            let detail = format!("may not be set to 'None' for {} services", text(&spec.type_));
            errors.invalid(&SPEC.child("clusterIPs").index(0), "None", detail);
        }
        "ExternalName" => {
            for (field, is_set) in [
                ("clusterIPs", !ip.is_empty() || !list(&spec.cluster_ips).is_empty()),
                ("ipFamilies", !list(&spec.ip_families).is_empty()),
                ("ipFamilyPolicy", spec.ip_family_policy.is_some()),
            ] {
                if is_set {
                    errors
                        .forbidden(&SPEC.child(field), "may not be set for ExternalName services");
                }
            }
            let name = text(&spec.external_name);
            let path = SPEC.child("externalName");
            // An absolute DNS name ends with a dot, and that is allowed.
            let without_final_dot = name.strip_suffix('.').unwrap_or(name);
            if without_final_dot.is_empty() {
                errors.required(&path, "");
            } else {
                errors.invalid_each(&path, name, names::dns1123_subdomain(without_final_dot));
            }
        }
        _ => {}
    }
}

fn validate_ports(errors: &mut Errors, spec: &ServiceSpec) {
    let ports = list(&spec.ports);
    let path = SPEC.child("ports");
    if ports.is_empty() && !is_headless(spec) && text(&spec.type_) != "ExternalName" {
        errors.required(&path, "");
    }
    let mut port_names = BTreeSet::new();
    let mut port_numbers = HashSet::new();
    let mut node_ports = HashSet::new();
    for (index, port) in ports.iter().enumerate() {
        let port_path = path.index(index);
        validate_port(errors, port, ports.len() > 1, &mut port_names, spec, &port_path);
        if !port_numbers.insert((text(&port.protocol), port.port)) {
            let value = serde_json::json!({"port": port.port, "protocol": text(&port.protocol)});
            errors.duplicate(&port_path, value);
        }
        let node_port = port.node_port.unwrap_or_default();
        if node_port != 0 && !node_ports.insert((text(&port.protocol), node_port)) {
            errors.duplicate(&port_path.child("nodePort"), node_port);
        }
    }
}

fn validate_port<'a>(
    errors: &mut Errors,
    port: &'a ServicePort,
    needs_name: bool,
    port_names: &mut BTreeSet<&'a str>,
    spec: &ServiceSpec,
    path: &Path<'_>,
) {
    let name = text(&port.name);
    let name_path = path.child("name");
    if name.is_empty() {
        if needs_name {
            errors.required(&name_path, "");
        }
    } else {
        errors.check_format(&name_path, name, names::dns1123_label);
        if !port_names.insert(name) {
            errors.duplicate(&name_path, name);
        }
    }
    errors.in_range(&path.child("port"), port.port, 1, 65535);
    let protocol = port.protocol.as_deref();
    errors.required_one_of(&path.child("protocol"), protocol, &["SCTP", "TCP", "UDP"]);
    let target_path = path.child("targetPort");
    match &port.target_port {
        Some(IntOrString::Int(number)) => errors.in_range(&target_path, *number, 1, 65535),
        Some(IntOrString::String(name)) => {
            errors.check_format(&target_path, name, names::port_name);
        }
        None => errors.in_range(&target_path, 0, 1, 65535),
    }
    if let Some(name) = port.app_protocol.as_deref() {
        errors.check_format(&path.child("appProtocol"), name, names::qualified_name);
    }
    let node_port = port.node_port.unwrap_or_default();
    if node_port != 0 && text(&spec.type_) != "ExternalName" {
        let path = path.child("nodePort");
        if text(&spec.type_) == "ClusterIP" {
            errors.forbidden(&path, "may not be used when `type` is 'ClusterIP'");
        } else {
            errors.in_range(&path, node_port, 1, 65535);
        }
    }
}

fn validate_session_affinity(errors: &mut Errors, spec: &ServiceSpec) {
    let affinity = spec.session_affinity.as_deref();
    errors.required_one_of(&SPEC.child("sessionAffinity"), affinity, &["ClientIP", "None"]);
    let path = SPEC.child("sessionAffinityConfig");
    if affinity == Some("None") && spec.session_affinity_config.is_some() {
        let detail = "must not be set when session affinity is None";
        errors.forbidden(&path, detail);
    }
    if affinity != Some("ClientIP") {
        return;
    }
    let client = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
    let path = path.child("clientIP.timeoutSeconds");
    match client.and_then(|client| client.timeout_seconds) {
        None => {
            let detail = "when session affinity type is ClientIP";
            errors.required(&SPEC.child("sessionAffinityConfig"), detail);
        }
        Some(seconds) if !(1..=AFFINITY_MAX_SECONDS).contains(&seconds) => {
            let detail = format!("must be greater than 0 and less than {AFFINITY_MAX_SECONDS}");
            errors.invalid(&path, seconds, detail);
        }
        Some(_) => {}
    }
}

fn validate_cluster_ips_and_families(errors: &mut Errors, spec: &ServiceSpec) {
    if text(&spec.type_) == "ExternalName" {
        return;
    }
    let ips = list(&spec.cluster_ips);
    let path = SPEC.child("clusterIPs");
    let primary_ip = text(&spec.cluster_ip);
    if primary_ip.is_empty() {
        if !ips.is_empty() {
            errors.invalid(&path, json(ips), "must be empty when `clusterIP` is not specified");
        }
    } else if ips.first().is_some_and(|ip| ip != primary_ip) {
        let detail = "first value must match `clusterIP`";
        errors.invalid(&path, json(ips), detail);
    }

    let headless = ips.iter().any(|ip| ip == "None");
    if headless && ips.len() > 1 {
        errors.invalid(&path.index(0), json(ips), "'None' must be the first and only value");
    }
    if ips.len() > 2 {
        errors.invalid(&path, json(ips), "may only hold up to 2 values");
    }
    for (index, ip) in ips.iter().enumerate() {
        if ip != "None" {
            errors.check_format(&path.index(index), ip, names::ip);
        }
    }
    let families = list(&spec.ip_families);
    let families_path = SPEC.child("ipFamilies");
    let mut seen = HashSet::new();
    for (index, family) in families.iter().enumerate() {
        let path = families_path.index(index);
        errors.one_of(&path, Some(family), &["IPv4", "IPv6"]);
        if !seen.insert(family) {
            errors.duplicate(&path, family.as_str());
        }
    }
    errors.one_of(
        &SPEC.child("ipFamilyPolicy"),
        spec.ip_family_policy.as_deref(),
        &["PreferDualStack", "RequireDualStack", "SingleStack"],
    );
}

fn validate_traffic_policies(errors: &mut Errors, spec: &ServiceSpec) {
    let external_policy = text(&spec.external_traffic_policy);
    let path = SPEC.child("externalTrafficPolicy");
    let is_externally_accessible = matches!(text(&spec.type_), "NodePort" | "LoadBalancer")
        || (text(&spec.type_) == "ClusterIP" && !list(&spec.external_ips).is_empty());
    if is_externally_accessible {
        errors.required_one_of(&path, Some(external_policy), &["Cluster", "Local"]);
    } else if !external_policy.is_empty() {
        let detail = "may only be set for externally-accessible services";
        errors.invalid(&path, external_policy, detail);
    }
    let internal_policy = spec.internal_traffic_policy.as_deref();
    errors.one_of(&SPEC.child("internalTrafficPolicy"), internal_policy, &["Cluster", "Local"]);
    let health_check_port = spec.health_check_node_port.unwrap_or_default();
    if health_check_port != 0 {
        let path = SPEC.child("healthCheckNodePort");
        if text(&spec.type_) == "LoadBalancer" && external_policy == "Local" {
            errors.in_range(&path, health_check_port, 1, 65535);
        } else {
            let detail = "may only be set when `type` is 'LoadBalancer' and \
                          `externalTrafficPolicy` is 'Local'";
            errors.invalid(&path, health_check_port, detail);
        }
    }
}

fn validate_load_balancer_fields(errors: &mut Errors, spec: &ServiceSpec) {
    let is_load_balancer = text(&spec.type_) == "LoadBalancer";
    let ranges = list(&spec.load_balancer_source_ranges);
    let path = SPEC.child("loadBalancerSourceRanges");
    if !is_load_balancer && !ranges.is_empty() {
        errors.forbidden(&path, "may only be used when `type` is 'LoadBalancer'");
    }
    for (index, range) in ranges.iter().enumerate() {
        errors.invalid_each(&path.index(index), range, names::cidr(range.trim()));
    }
    if !is_load_balancer && spec.allocate_load_balancer_node_ports.is_some() {
        let path = SPEC.child("allocateLoadBalancerNodePorts");
        errors.forbidden(&path, "may only be used when `type` is 'LoadBalancer'");
    }
    if let Some(class) = &spec.load_balancer_class {
        let path = SPEC.child("loadBalancerClass");
        if !is_load_balancer {
            errors.forbidden(&path, "may only be used when `type` is 'LoadBalancer'");
        } else {
            errors.check_format(&path, class, names::qualified_name);
        }
    }
}
