//! Validation of a pod's spec. The same rules apply to the spec in a pod template.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{
    HostAlias, PodDNSConfig, PodReadinessGate, PodResourceClaim, PodSchedulingGate, PodSpec,
    PodTemplateSpec,
};

use super::{annotations, container, os, pod_level, resources, scheduling, security, volume};
use crate::field::{Errors, Path, json, list, or_default, text};
use crate::validation::{meta, names};

const INT32_MAX: i64 = i32::MAX as i64;

/// Checks the pod template of a workload.
pub(crate) fn validate_template(errors: &mut Errors, template: &PodTemplateSpec, path: &Path<'_>) {
    // Kubernetes omits `metadata` from the field paths of these errors, for example
    // `template.labels`.
    meta::template_meta(errors, template.metadata.as_ref(), path);
    let annotations_path = path.child("annotations");
    let path = path.child("spec");
    let spec = &*or_default(&template.spec);
    validate(errors, spec, &path);
    errors.check_portability_rules(|errors| {
        let meta = or_default(&template.metadata);
        annotations::validate(errors, &meta, spec, &annotations_path);
        annotations::validate_annotations_match_security_context(errors, &meta, spec, &path);
    });
    if !list(&spec.ephemeral_containers).is_empty() {
        let detail = "ephemeral containers not allowed in pod template";
        errors.forbidden(&path.child("ephemeralContainers"), detail);
    }
}

/// Checks the spec of a pod or of a pod template.
pub(super) fn validate(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    volume::validate_volumes(errors, list(&spec.volumes), &path.child("volumes"));
    container::validate_containers(errors, spec, &path.child("containers"));
    container::validate_init_containers(errors, spec, &path.child("initContainers"));
    container::validate_ephemeral_containers(errors, spec, &path.child("ephemeralContainers"));
    errors.required_one_of(
        &path.child("restartPolicy"),
        spec.restart_policy.as_deref(),
        &["Always", "Never", "OnFailure"],
    );
    errors.required_one_of(
        &path.child("dnsPolicy"),
        spec.dns_policy.as_deref(),
        &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"],
    );
    validate_dns_config(errors, spec, &path.child("dnsConfig"));
    security::validate_pod_security_context(errors, spec, path);
    validate_scheduling_fields(errors, spec, path);
    validate_names_and_hostname(errors, spec, path);
    if let Some(seconds) = spec.active_deadline_seconds {
        errors.in_range(&path.child("activeDeadlineSeconds"), seconds, 1, INT32_MAX);
    }
    validate_host_aliases(errors, list(&spec.host_aliases), &path.child("hostAliases"));
    validate_readiness_gates(errors, list(&spec.readiness_gates), &path.child("readinessGates"));
    validate_scheduling_gates(errors, list(&spec.scheduling_gates), &path.child("schedulingGates"));
    validate_resource_claims(errors, list(&spec.resource_claims), &path.child("resourceClaims"));
    if let Some(requirements) = &spec.resources {
        resources::validate_pod_level_resources(errors, requirements, &path.child("resources"));
    }
    if let Some(overhead) = &spec.overhead {
        resources::validate_pod_overhead(errors, overhead, &path.child("overhead"));
    }
    errors.check_portability_rules(|errors| {
        os::validate(errors, spec, path);
        security::validate_user_namespace(errors, spec, path);
        pod_level::validate(errors, spec, &path.child("resources"));
        if spec.runtime_class_name.as_deref() == Some("") {
            errors.check_format(&path.child("runtimeClassName"), "", names::dns1123_subdomain);
        }
    });
}

fn validate_scheduling_fields(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    meta::labels(errors, spec.node_selector.as_ref(), &path.child("nodeSelector"));
    scheduling::validate_affinity(errors, spec.affinity.as_ref(), &path.child("affinity"));
    scheduling::validate_tolerations(errors, list(&spec.tolerations), &path.child("tolerations"));
    scheduling::validate_topology_spread(
        errors,
        list(&spec.topology_spread_constraints),
        &path.child("topologySpreadConstraints"),
    );
    errors.one_of(
        &path.child("preemptionPolicy"),
        spec.preemption_policy.as_deref(),
        &["Never", "PreemptLowerPriority"],
    );
    if let Some(os) = &spec.os {
        let path = path.child(if os.name.is_empty() { "os.name" } else { "os" });
        errors.required_one_of(&path, Some(&os.name), &["linux", "windows"]);
    }
}

/// Checks the fields of a pod spec that refer to other objects by name. Also checks the pod's
/// hostname and subdomain.
fn validate_names_and_hostname(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    for (field, name) in [
        ("serviceAccountName", &spec.service_account_name),
        ("nodeName", &spec.node_name),
        ("priorityClassName", &spec.priority_class_name),
        ("runtimeClassName", &spec.runtime_class_name),
    ] {
        errors.check_format_unless_empty(&path.child(field), text(name), names::dns1123_subdomain);
    }
    for (field, name) in [("hostname", &spec.hostname), ("subdomain", &spec.subdomain)] {
        errors.check_format_unless_empty(&path.child(field), text(name), names::dns1123_label);
    }
    if let Some(name) = &spec.hostname_override {
        let path = path.child("hostnameOverride");
        errors.check_max_bytes(&path, name.len(), 64);
        errors.check_format(&path, name, names::dns1123_subdomain);
        // These two fields also determine the hostname, so they conflict with `hostnameOverride`.
        // `setHostnameAsFQDN` uses the pod's fully qualified name, and `hostNetwork` uses the
        // node's hostname.
        for (field, is_set) in [
            ("setHostnameAsFQDN", spec.set_hostname_as_fqdn == Some(true)),
            ("hostNetwork", spec.host_network == Some(true)),
        ] {
            if is_set {
                errors.forbidden(&path, format!("may not be set when `{field}` is true"));
            }
        }
    }
}

/// Checks a pod's `dnsConfig`, which must stay within the limits of DNS resolvers.
fn validate_dns_config(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    let is_policy_none = spec.dns_policy.as_deref() == Some("None");
    let Some(config) = &spec.dns_config else {
        if is_policy_none {
            errors.required(path, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        return;
    };
    let servers_path = path.child("nameservers");
    if is_policy_none && list(&config.nameservers).is_empty() {
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        errors.required(&servers_path, detail);
    }
    validate_nameservers(errors, config, &servers_path);
    validate_search_domains(errors, config, &path.child("searches"));
    let options_path = path.child("options");
    for (index, option) in list(&config.options).iter().enumerate() {
        if text(&option.name).is_empty() {
            errors.required(&options_path.index(index), "must not be empty");
        }
    }
}

fn validate_nameservers(errors: &mut Errors, config: &PodDNSConfig, path: &Path<'_>) {
    let servers = list(&config.nameservers);
    if servers.len() > 3 {
        errors.invalid(path, json(servers), "must not have more than 3 nameservers");
    }
    for (index, server) in servers.iter().enumerate() {
        errors.check_format(&path.index(index), server, names::ip);
    }
}

fn validate_search_domains(errors: &mut Errors, config: &PodDNSConfig, path: &Path<'_>) {
    const MAX_DOMAINS: usize = 32;
    const MAX_CHARACTERS: usize = 2048;
    let searches = list(&config.searches);
    if searches.len() > MAX_DOMAINS {
        let detail = format!("must not have more than {MAX_DOMAINS} search paths");
        errors.invalid(path, json(searches), detail);
    }
    if searches.join(" ").len() > MAX_CHARACTERS {
        let detail = format!(
            "must not have more than {MAX_CHARACTERS} characters (including spaces) in the search \
             list"
        );
        errors.invalid(path, json(searches), detail);
    }
    for (index, search) in searches.iter().enumerate() {
        // Two exceptions to the subdomain format are allowed. A single dot means the root domain,
        // and service domains may contain underscores.
        let name = search.strip_suffix('.').unwrap_or(search).replace('_', "a");
        if search != "." {
            errors.invalid_each(&path.index(index), search, names::dns1123_subdomain(&name));
        }
        let has_misplaced_underscore = |label: &str| {
            label.ends_with('_') || label.starts_with("__") || label.starts_with("_-")
        };
        if search.split('.').any(has_misplaced_underscore) {
            let detail =
                "each label must start and end with a letter or digit, after an optional '_'";
            errors.check_portability_rules(|errors| {
                errors.invalid(&path.index(index), search.as_str(), detail)
            });
        }
    }
}

fn validate_host_aliases(errors: &mut Errors, aliases: &[HostAlias], path: &Path<'_>) {
    for (index, alias) in aliases.iter().enumerate() {
        let path = path.index(index);
        errors.check_format(&path.child("ip"), &alias.ip, names::ip);
        let hostnames_path = path.child("hostnames");
        for (index, name) in list(&alias.hostnames).iter().enumerate() {
            errors.check_format(&hostnames_path.index(index), name, names::dns1123_subdomain);
        }
    }
}

fn validate_readiness_gates(errors: &mut Errors, gates: &[PodReadinessGate], path: &Path<'_>) {
    for (index, gate) in gates.iter().enumerate() {
        let path = path.index(index);
        let kind = gate.condition_type.as_str();
        errors.check_format(&path.child("conditionType"), kind, names::qualified_name);
    }
}

fn validate_scheduling_gates(errors: &mut Errors, gates: &[PodSchedulingGate], path: &Path<'_>) {
    let mut seen = HashSet::new();
    for (index, gate) in gates.iter().enumerate() {
        let path = path.index(index);
        errors.check_format(&path, &gate.name, names::qualified_name);
        if !seen.insert(gate.name.as_str()) {
            errors.duplicate(&path, gate.name.as_str());
        }
    }
}

fn validate_resource_claims(errors: &mut Errors, claims: &[PodResourceClaim], path: &Path<'_>) {
    let mut seen = HashSet::new();
    for (index, claim) in claims.iter().enumerate() {
        let path = path.index(index);
        errors.check_required_format(&path.child("name"), &claim.name, names::dns1123_label);
        for (field, name) in [
            ("resourceClaimName", &claim.resource_claim_name),
            ("resourceClaimTemplateName", &claim.resource_claim_template_name),
        ] {
            let Some(name) = name else { continue };
            errors.check_portability_rules(|errors| {
                errors.check_format(&path.child(field), name, names::dns1123_subdomain)
            });
        }
        if !seen.insert(claim.name.as_str()) {
            errors.duplicate(&path.child("name"), claim.name.as_str());
        }
        match (&claim.resource_claim_name, &claim.resource_claim_template_name) {
            (Some(_), Some(_)) => {
                let detail = "at most one of `resourceClaimName` or `resourceClaimTemplateName` \
                              may be specified";
                errors.invalid(&path, json(claim), detail);
            }
            (None, None) => {
                let detail = "must specify one of: `resourceClaimName`, \
                              `resourceClaimTemplateName`";
                errors.invalid(&path, json(claim), detail);
            }
            _ => {}
        }
    }
}
