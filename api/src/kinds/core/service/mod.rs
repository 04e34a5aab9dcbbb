//! Defaults, validation and table columns of the Service kind, which gives a set of pods a stable
//! address.

mod spec;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{
    ClientIPConfig, Service, ServiceSpec, ServiceStatus, SessionAffinityConfig,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::catalogue::subresources::{PROXY_VERBS, new_subresource, status_subresource};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{
    Errors, IMMUTABLE, Path, SPEC, fill_text, json, list, or_default, set_default_if_none, text,
};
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
        new_subresource("proxy", "ServiceProxyOptions", "", "v1", PROXY_VERBS),
        status_subresource("Service", "", "v1"),
    ],
    behaviour: &Typed::<Service> {
        default: Some(set_defaults),
        prepare: Some(fill_family_policy_and_cluster_ips),
        rules: Rules::STATUS,
        printer: &PRINTER,
        selectable: &["spec.clusterIP", "spec.type"],
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// The default timeout of `ClientIP` session affinity, which is three hours.
const DEFAULT_AFFINITY_TIMEOUT_SECONDS: i32 = 10_800;

fn set_defaults(service: &mut Service) {
    let spec = service.spec.get_or_insert_default();
    fill_text(&mut spec.type_, "ClusterIP");
    default_session_affinity(spec);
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
    let service_type = spec.type_.clone().unwrap_or_default();
    let has_external_ips = spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty());
    if matches!(service_type.as_str(), "NodePort" | "LoadBalancer")
        || (service_type == "ClusterIP" && has_external_ips)
    {
        fill_text(&mut spec.external_traffic_policy, "Cluster");
    }
    if service_type != "ExternalName" {
        set_default_if_none(&mut spec.internal_traffic_policy, "Cluster".to_owned());
    } else {
        spec.internal_traffic_policy
            .take_if(|policy| matches!(policy.as_str(), "Cluster" | "Local"));
    }
    if service_type == "LoadBalancer" {
        set_default_if_none(&mut spec.allocate_load_balancer_node_ports, true);
        let load_balancer = service
            .status
            .iter_mut()
            .filter_map(|load_balancer| load_balancer.load_balancer.as_mut());
        for ingress in load_balancer.flat_map(|balancer| balancer.ingress.iter_mut().flatten()) {
            if ingress.ip.as_ref().is_some_and(|ip| !ip.is_empty()) {
                set_default_if_none(&mut ingress.ip_mode, "VIP".to_owned());
            }
        }
    }
}

fn default_session_affinity(spec: &mut ServiceSpec) {
    fill_text(&mut spec.session_affinity, "None");
    match spec.session_affinity.as_deref() {
        Some("None") => spec.session_affinity_config = None,
        Some("ClientIP") => {
            let config =
                spec.session_affinity_config.get_or_insert_with(SessionAffinityConfig::default);
            let client = config.client_ip.get_or_insert_with(ClientIPConfig::default);
            set_default_if_none(&mut client.timeout_seconds, DEFAULT_AFFINITY_TIMEOUT_SECONDS);
        }
        _ => {}
    }
}

/// Fills in `ipFamilyPolicy`, and copies `clusterIP` into an empty `clusterIPs`. The IP families
/// depend on the cluster, so the API server sets `ipFamilies` when it allocates the addresses.
///
/// These values are set here and not with the defaults, because no field manager owns them.
fn fill_family_policy_and_cluster_ips(service: &mut Service) {
    let Some(spec) = &mut service.spec else { return };
    if text(&spec.type_) == "ExternalName" {
        return;
    }
    if let Some(ip) = spec.cluster_ip.as_ref().filter(|ip| !ip.is_empty())
        && spec.cluster_ips.as_ref().is_none_or(Vec::is_empty)
    {
        spec.cluster_ips = Some(vec![ip.clone()]);
    }
    let is_headless_service = spec.cluster_ip.as_deref() == Some("None");
    let has_selector = spec.selector.as_ref().is_some_and(|selector| !selector.is_empty());
    let needs_both_families = is_headless_service && !has_selector;
    let policy = if needs_both_families { "RequireDualStack" } else { "SingleStack" };
    set_default_if_none(&mut spec.ip_family_policy, policy.to_owned());
}

/// Prepares an updated Service for storage. As for a new Service, `ipFamilyPolicy` and `clusterIPs`
/// are filled in. If the type is not `LoadBalancer`, the load balancer's addresses are also removed
/// from the status.
pub(crate) fn prepare_update(service: &mut Service) {
    fill_family_policy_and_cluster_ips(service);
    if text(&or_default(&service.spec).type_) != "LoadBalancer" {
        let conditions = service.status.take().and_then(|status| status.conditions);
        service.status =
            conditions.is_some().then_some(ServiceStatus { conditions, load_balancer: None });
    }
}

impl Validate for Service {
    const META: MetaRules = MetaRules::namespaced(names::service_name);

    fn validate(errors: &mut Errors, service: &Self) {
        spec::validate(errors, &or_default(&service.spec));
        validate_legacy_annotations(errors, service);
    }

    /// Checks an update of a Service. The cluster IP is immutable, unless the type changes from or
    /// to `ExternalName`, which has no cluster IP.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            validate_load_balancer_status(errors, new);
            return;
        }
        Self::validate(errors, new);
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        if type_uses_cluster_ip(&old) && type_uses_cluster_ip(&new) {
            let new_ip = text(&new.cluster_ip);
            let old_ip = text(&old.cluster_ip);
            if !old_ip.is_empty() && new_ip != old_ip {
                // Kubernetes reports the error for `clusterIPs[0]` first, and then for `clusterIP`,
                // which has the same value.
                let path = SPEC.child("clusterIPs");
                errors.invalid(&path.index(0), json(list(&new.cluster_ips)), IMMUTABLE_IP_MESSAGE);
                errors.invalid(&SPEC.child("clusterIP"), new_ip, IMMUTABLE_IP_MESSAGE);
            }
            let new_family = list(&new.ip_families).first();
            let old_family = list(&old.ip_families).first();
            if !matches!(old_ip, "" | "None") && old_family.is_some() && new_family != old_family {
                let path = SPEC.child("ipFamilies");
                let detail = "may not change once set";
                errors.invalid(&path.index(0), json(list(&new.ip_families)), detail);
            }
        }
        if text(&old.type_) == "LoadBalancer" && text(&new.type_) == "LoadBalancer" {
            let new_class = &new.load_balancer_class;
            let old_class = &old.load_balancer_class;
            if new_class != old_class {
                let detail = "may not change once set";
                errors.invalid(&SPEC.child("loadBalancerClass"), text(new_class), detail);
            }
        }
        let needs_health_check_port = |spec: &ServiceSpec| {
            text(&spec.type_) == "LoadBalancer" && text(&spec.external_traffic_policy) == "Local"
        };
        if needs_health_check_port(&new)
            && needs_health_check_port(&old)
            && new.health_check_node_port != old.health_check_node_port
        {
            errors.forbidden(&SPEC.child("healthCheckNodePort"), IMMUTABLE);
        }
    }
}

const IMMUTABLE_IP_MESSAGE: &str = "may not change once set";

fn type_uses_cluster_ip(spec: &ServiceSpec) -> bool {
    matches!(text(&spec.type_), "ClusterIP" | "NodePort" | "LoadBalancer")
}

fn is_headless(spec: &ServiceSpec) -> bool {
    type_uses_cluster_ip(spec) && text(&spec.cluster_ip) == "None"
}

/// Checks a Service's legacy annotations for topology-aware routing and for load balancer source
/// ranges.
fn validate_legacy_annotations(errors: &mut Errors, service: &Service) {
    const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
    const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    const SOURCE_RANGES: &str = crate::source_ranges::ANNOTATION;
    let annotations = or_default(&service.metadata.annotations);
    let spec = or_default(&service.spec);
    let path = Path::root("metadata.annotations");
    if let (Some(mode), Some(hints)) =
        (annotations.get(TOPOLOGY_MODE), annotations.get(TOPOLOGY_HINTS))
        && mode != hints
    {
        let detail = format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified");
        errors.invalid(&path.key(TOPOLOGY_MODE), mode.as_str(), detail);
    }
    if let Some(ranges) = annotations.get(SOURCE_RANGES)
        && list(&spec.load_balancer_source_ranges).is_empty()
    {
        if text(&spec.type_) != "LoadBalancer" {
            errors.forbidden(
                &path.key(SOURCE_RANGES),
                "may only be used when `type` is 'LoadBalancer'",
            );
        }
        if !ranges.trim().is_empty() {
            for range in ranges.split(',') {
                errors.check_format(&path.key(SOURCE_RANGES), range.trim(), names::cidr);
            }
        }
    }
}

fn validate_load_balancer_status(errors: &mut Errors, service: &Service) {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let path = Path::root("status.loadBalancer.ingress");
    let service_type = service.spec.as_ref().map(|spec| text(&spec.type_)).unwrap_or_default();
    let ingresses = balancer.map(|balancer| list(&balancer.ingress)).unwrap_or_default();
    if service_type != "LoadBalancer" && !ingresses.is_empty() {
        errors.forbidden(&path, "may only be used when `spec.type` is \"LoadBalancer\"");
        return;
    }
    for (index, ingress) in ingresses.iter().enumerate() {
        let path = path.index(index);
        let ip = text(&ingress.ip);
        errors.check_format_unless_empty(&path.child("ip"), ip, names::ip);
        if ip.is_empty() && ingress.ip_mode.is_some() {
            errors.forbidden(&path.child("ipMode"), "may not be specified when `ip` is not set");
        } else {
            errors.one_of(&path.child("ipMode"), ingress.ip_mode.as_deref(), &["Proxy", "VIP"]);
        }
        let name = text(&ingress.hostname);
        errors.check_format_unless_empty(&path.child("hostname"), name, names::dns1123_subdomain);
        if names::ip(name).is_empty() {
            errors.invalid(&path.child("hostname"), name, "must be a DNS name, not an IP address");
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
        Column::text_for_wide_output("Selector", "Labels of the pods behind the service."),
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let format_port = |port: &Value| {
            let node_port = table::integer_or_zero(&port["nodePort"]);
            let node_port_suffix =
                if node_port > 0 { format!(":{node_port}") } else { String::new() };
            format!(
                "{}{node_port_suffix}/{}",
                table::integer_or_zero(&port["port"]),
                table::text_or(&port["protocol"], "TCP")
            )
        };
        let ports: Vec<String> = items(&spec["ports"]).iter().map(format_port).collect();
        vec![
            table::name(object),
            table::text_or(&spec["type"], "ClusterIP").into(),
            table::text_or(&spec["clusterIP"], NONE).into(),
            format_external_ips(object).into(),
            table::join_at_most(&ports, usize::MAX, NONE).into(),
            table::age(object, now),
            table::format_labels(&spec["selector"]).into(),
        ]
    },
};

fn format_external_ips(service: &Value) -> String {
    let spec = &service["spec"];
    let external_ips: Vec<&str> =
        items(&spec["externalIPs"]).iter().filter_map(Value::as_str).collect();
    match table::text_or(&spec["type"], "ClusterIP") {
        "ExternalName" => table::text_or(&spec["externalName"], NONE).to_owned(),
        "LoadBalancer" => {
            let addresses: Vec<String> = table::load_balancer_addresses(service)
                .into_iter()
                .chain(external_ips.iter().map(|ip| (*ip).to_owned()))
                .collect();
            table::join_at_most(&addresses, usize::MAX, "<pending>")
        }
        _ if external_ips.is_empty() => NONE.to_owned(),
        _ => external_ips.join(","),
    }
}
