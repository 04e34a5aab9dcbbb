//! Warnings about Services, endpoints, Ingresses, NetworkPolicies,
//! ServiceAccounts and APIServices.

use serde_json::Value;

use super::{Warnings, address, items_with_paths};
use crate::catalogue;
use crate::untyped::text;

/// Warns about deprecated settings, ignored fields and non-canonical IP addresses in a Service.
pub fn service(service: &Value, warnings: &mut Warnings) {
    let spec = &service["spec"];
    if has_annotation(service, "service.kubernetes.io/topology-aware-hints") {
        warnings.add(
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
             service.kubernetes.io/topology-mode instead"
                .to_owned(),
        );
    }
    let has_external_ips = spec["externalIPs"].as_array().is_some_and(|list| !list.is_empty());
    if text(&spec["type"]) == "ClusterIP" && text(&spec["clusterIP"]) == "None" {
        let ignored = [
            ("spec.loadBalancerIP", !text(&spec["loadBalancerIP"]).is_empty()),
            ("spec.externalIPs", has_external_ips),
            ("spec.SessionAffinity", text(&spec["sessionAffinity"]) == "ClientIP"),
        ];
        for (field, given) in ignored {
            if given {
                warnings.add(format!("{field} is ignored for headless services"));
            }
        }
    }
    for (path, value) in items_with_paths(&spec["externalIPs"], "spec.externalIPs") {
        address::check_ip_address(warnings, &path, value.as_str().unwrap_or_default());
    }
    address::check_ip_address(warnings, "spec.loadBalancerIP", text(&spec["loadBalancerIP"]));
    for (path, value) in
        items_with_paths(&spec["loadBalancerSourceRanges"], "spec.loadBalancerSourceRanges")
    {
        address::check_cidr(warnings, &path, value.as_str().unwrap_or_default());
    }
    if spec["trafficDistribution"] == "PreferClose" {
        let warning = r#""PreferClose" is deprecated; use "PreferSameZone""#;
        warnings.add_for_field("spec.trafficDistribution", warning);
    }
    let is_external_name = text(&spec["type"]) == "ExternalName";
    if is_external_name && has_external_ips {
        let warning = r#"spec.externalIPs is ignored when spec.type is "ExternalName""#;
        warnings.add(warning.to_owned());
    }
    if !is_external_name && !text(&spec["externalName"]).is_empty() {
        let warning = r#"spec.externalName is ignored when spec.type is not "ExternalName""#;
        warnings.add(warning.to_owned());
    }
}

/// Warns about non-canonical IP addresses in an Endpoints object, unless a controller manages the
/// object.
pub(crate) fn endpoints(endpoints: &Value, warnings: &mut Warnings) {
    if !text(&endpoints["metadata"]["labels"]["endpoints.kubernetes.io/managed-by"]).is_empty() {
        return;
    }
    for (subset_path, subset) in items_with_paths(&endpoints["subsets"], "subsets") {
        for field in ["addresses", "notReadyAddresses"] {
            for (entry_path, entry) in
                items_with_paths(&subset[field], &format!("{subset_path}.{field}"))
            {
                address::check_ip_address(
                    warnings,
                    &format!("{entry_path}.ip"),
                    text(&entry["ip"]),
                );
            }
        }
    }
}

/// Warns about the deprecated address type `FQDN` and about non-canonical IP addresses in an
/// EndpointSlice. Addresses are not checked if a built-in controller manages the slice.
pub(crate) fn endpoint_slice(slice: &Value, warnings: &mut Warnings) {
    let labels = &slice["metadata"]["labels"];
    let managed_by = text(&labels["endpointslice.kubernetes.io/managed-by"]);
    if slice["addressType"] == "FQDN" {
        return warnings.add_for_field("spec.addressType", "FQDN endpoints are deprecated");
    }
    if managed_by.ends_with(".k8s.io") {
        return;
    }
    for (endpoint_path, endpoint) in items_with_paths(&slice["endpoints"], "endpoints") {
        for (address_path, value) in
            items_with_paths(&endpoint["addresses"], &format!("{endpoint_path}.addresses"))
        {
            address::check_ip_address(warnings, &address_path, value.as_str().unwrap_or_default());
        }
    }
}

/// Warns if an Ingress selects its class with the deprecated annotation instead of
/// `spec.ingressClassName`.
pub(crate) fn ingress(ingress: &Value, warnings: &mut Warnings) {
    const CLASS: &str = "kubernetes.io/ingress.class";
    if has_annotation(ingress, CLASS) && ingress["spec"].get("ingressClassName").is_none() {
        warnings.add(format!(
            "annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"
        ));
    }
}

/// Warns about ambiguous and non-canonical CIDRs in a NetworkPolicy.
pub(crate) fn network_policy(policy: &Value, warnings: &mut Warnings) {
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (rule_path, rule) in
            items_with_paths(&policy["spec"][direction], &format!("spec.{direction}"))
        {
            for (peer_path, peer) in items_with_paths(&rule[peers], &format!("{rule_path}.{peers}"))
            {
                let block = &peer["ipBlock"];
                address::check_cidr(
                    warnings,
                    &format!("{peer_path}.ipBlock.cidr"),
                    text(&block["cidr"]),
                );
                for (except_path, except) in
                    items_with_paths(&block["except"], &format!("{peer_path}.ipBlock.except"))
                {
                    address::check_cidr(
                        warnings,
                        &except_path,
                        except.as_str().unwrap_or_default(),
                    );
                }
            }
        }
    }
}

/// Warns if a ServiceAccount has the deprecated annotation
/// `kubernetes.io/enforce-mountable-secrets`.
pub(crate) fn service_account(account: &Value, warnings: &mut Warnings) {
    let deprecated = [(
        "kubernetes.io/enforce-mountable-secrets",
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets",
    )];
    warnings.check_deprecated_annotations("", account, &deprecated);
}

/// Warns if an APIService refers to a Service, although the API server serves the group version
/// itself. Requests are not forwarded to that Service.
pub fn api_service(service: &Value, warnings: &mut Warnings) {
    let spec = &service["spec"];
    let group = text(&spec["group"]);
    let version = text(&spec["version"]);
    let mut served = catalogue::groups().iter();
    let is_served = served.any(|(name, versions)| *name == group && versions.contains(&version));
    if let Some(backend) = spec.get("service").filter(|service| service.is_object() && is_served) {
        warnings.add(format!(
            "the cluster serves {group}/{version} itself; requests are not forwarded to the \
             service {}/{}",
            text(&backend["namespace"]),
            text(&backend["name"]),
        ));
    }
}

fn has_annotation(object: &Value, key: &str) -> bool {
    object["metadata"]["annotations"].get(key).is_some()
}
