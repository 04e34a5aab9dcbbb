//! Warnings about Services, endpoints, Ingresses, NetworkPolicies,
//! ServiceAccounts and APIServices.

use serde_json::Value;

use super::{Warnings, address, items};
use crate::catalogue;
use crate::untyped::text;

/// Warnings about a Service.
pub fn service(service: &Value, warnings: &mut Warnings) {
    let spec = &service["spec"];
    if annotated(service, "service.kubernetes.io/topology-aware-hints") {
        warnings.add(
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use service.kubernetes.io/topology-mode instead"
                .to_owned(),
        );
    }
    let external = spec["externalIPs"].as_array().is_some_and(|list| !list.is_empty());
    if text(&spec["type"]) == "ClusterIP" && text(&spec["clusterIP"]) == "None" {
        let ignored = [
            ("spec.loadBalancerIP", !text(&spec["loadBalancerIP"]).is_empty()),
            ("spec.externalIPs", external),
            ("spec.SessionAffinity", text(&spec["sessionAffinity"]) == "ClientIP"),
        ];
        for (field, given) in ignored {
            if given {
                warnings.add(format!("{field} is ignored for headless services"));
            }
        }
    }
    for (path, value) in items(&spec["externalIPs"], "spec.externalIPs") {
        address::address(warnings, &path, value.as_str().unwrap_or_default());
    }
    address::address(warnings, "spec.loadBalancerIP", text(&spec["loadBalancerIP"]));
    for (path, value) in items(&spec["loadBalancerSourceRanges"], "spec.loadBalancerSourceRanges") {
        address::range(warnings, &path, value.as_str().unwrap_or_default());
    }
    if spec["trafficDistribution"] == "PreferClose" {
        let warning = r#""PreferClose" is deprecated; use "PreferSameZone""#;
        warnings.at("spec.trafficDistribution", warning);
    }
    let by_name = text(&spec["type"]) == "ExternalName";
    if by_name && external {
        let warning = r#"spec.externalIPs is ignored when spec.type is "ExternalName""#;
        warnings.add(warning.to_owned());
    }
    if !by_name && !text(&spec["externalName"]).is_empty() {
        let warning = r#"spec.externalName is ignored when spec.type is not "ExternalName""#;
        warnings.add(warning.to_owned());
    }
}

/// Warnings about Endpoints that no controller manages.
pub fn endpoints(endpoints: &Value, warnings: &mut Warnings) {
    if !text(&endpoints["metadata"]["labels"]["endpoints.kubernetes.io/managed-by"]).is_empty() {
        return;
    }
    for (at, subset) in items(&endpoints["subsets"], "subsets") {
        for field in ["addresses", "notReadyAddresses"] {
            for (at, entry) in items(&subset[field], &format!("{at}.{field}")) {
                address::address(warnings, &format!("{at}.ip"), text(&entry["ip"]));
            }
        }
    }
}

/// Warnings about an EndpointSlice that no controller manages.
pub fn endpoint_slice(slice: &Value, warnings: &mut Warnings) {
    let labels = &slice["metadata"]["labels"];
    let by_controller = text(&labels["endpointslice.kubernetes.io/managed-by"]);
    if slice["addressType"] == "FQDN" {
        return warnings.at("spec.addressType", "FQDN endpoints are deprecated");
    }
    if by_controller.ends_with(".k8s.io") {
        return;
    }
    for (at, endpoint) in items(&slice["endpoints"], "endpoints") {
        for (at, value) in items(&endpoint["addresses"], &format!("{at}.addresses")) {
            address::address(warnings, &at, value.as_str().unwrap_or_default());
        }
    }
}

/// Warnings about an Ingress.
pub fn ingress(ingress: &Value, warnings: &mut Warnings) {
    const CLASS: &str = "kubernetes.io/ingress.class";
    if annotated(ingress, CLASS) && ingress["spec"].get("ingressClassName").is_none() {
        warnings.add(format!(
            "annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"
        ));
    }
}

/// Warnings about a NetworkPolicy.
pub fn network_policy(policy: &Value, warnings: &mut Warnings) {
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (at, rule) in items(&policy["spec"][direction], &format!("spec.{direction}")) {
            for (at, peer) in items(&rule[peers], &format!("{at}.{peers}")) {
                let block = &peer["ipBlock"];
                address::range(warnings, &format!("{at}.ipBlock.cidr"), text(&block["cidr"]));
                for (at, except) in items(&block["except"], &format!("{at}.ipBlock.except")) {
                    address::range(warnings, &at, except.as_str().unwrap_or_default());
                }
            }
        }
    }
}

/// Warnings about a ServiceAccount.
pub fn service_account(account: &Value, warnings: &mut Warnings) {
    let old = [(
        "kubernetes.io/enforce-mountable-secrets",
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets",
    )];
    warnings.annotations("", account, &old);
}

/// Warnings about an APIService that names a service for a group version of the cluster
/// itself.
pub fn api_service(service: &Value, warnings: &mut Warnings) {
    let spec = &service["spec"];
    let group = text(&spec["group"]);
    let version = text(&spec["version"]);
    let mut served = catalogue::groups().iter();
    let is_served = served.any(|(name, versions)| *name == group && versions.contains(&version));
    if let Some(behind) = spec.get("service").filter(|service| service.is_object() && is_served) {
        warnings.add(format!(
            "the cluster serves {group}/{version} itself; requests are not forwarded to the service {}/{}",
            text(&behind["namespace"]),
            text(&behind["name"]),
        ));
    }
}

fn annotated(object: &Value, key: &str) -> bool {
    object["metadata"]["annotations"].get(key).is_some()
}
