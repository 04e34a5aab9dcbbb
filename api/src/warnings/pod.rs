//! Warnings about pods and pod templates.

use std::collections::HashSet;

use serde_json::Value;

use super::ports::SeenPorts;
use super::{Warnings, address, items_with_paths, labels, storage, virtual_paths};
use crate::untyped::text;
use crate::validation::names;

/// The old pod annotations that no longer have an effect, each with its warning text.
const OLD_ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
];

const IGNORED_SECCOMP_WARNING: &str =
    r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;
/// Unlike Kubernetes, Skiff applies a profile that only an annotation names, because it ignores no
/// restriction.
const APPLIED_SECCOMP_WARNING: &str = "deprecated since v1.19; Skiff applies this profile, but \
    Kubernetes v1.27+ ignores it; use the \"seccompProfile\" field instead";
const APPARMOR_ANNOTATION_WARNING: &str =
    r#"deprecated since v1.30; use the "appArmorProfile" field instead"#;

/// The warning for a pod affinity term or a topology spread constraint that has no `labelSelector`.
const NO_SELECTOR_WARNING: &str = "a null labelSelector results in matching no pod";

/// Warns about deprecated fields and probable mistakes in a Pod, including a name that is not a DNS
/// label.
pub fn pod(pod: &Value, warnings: &mut Warnings) {
    let problems = names::dns1123_label(text(&pod["metadata"]["name"]));
    if !problems.is_empty() {
        let warning = format!(
            "this is used in the Pod's hostname, which can result in surprising behavior; a DNS \
             label is recommended: [{}]",
            problems.join(" ")
        );
        warnings.add_for_field("metadata.name", &warning);
    }
    check_pod_or_template(warnings, "", pod);
}

/// Warns about problems in the metadata and the spec of a pod or pod template. `path` is empty for
/// a pod. For a template, `path` is the template's field path, followed by a dot.
pub(super) fn check_pod_or_template(warnings: &mut Warnings, path: &str, pod: &Value) {
    let spec = &pod["spec"];
    let spec_path = format!("{path}spec");
    check_scheduling_fields(warnings, &spec_path, spec);
    warnings.check_deprecated_annotations(path, pod, OLD_ANNOTATIONS);
    for (volume_path, volume) in items_with_paths(&spec["volumes"], &format!("{spec_path}.volumes"))
    {
        storage::check_volume_plugin(warnings, &volume_path, volume);
        if let Some(claim) = volume["ephemeral"].get("volumeClaimTemplate") {
            let claim_path = format!("{volume_path}.ephemeral.volumeClaimTemplate.spec");
            storage::check_claim_spec(warnings, &claim_path, &claim["spec"]);
        }
        virtual_paths::check_overlapping_paths(warnings, volume);
    }
    check_duplicate_values(
        warnings,
        &spec["hostAliases"],
        &format!("{spec_path}.hostAliases"),
        "ip",
    );
    check_duplicate_values(
        warnings,
        &spec["imagePullSecrets"],
        &format!("{spec_path}.imagePullSecrets"),
        "name",
    );
    for (secret_path, secret) in
        items_with_paths(&spec["imagePullSecrets"], &format!("{spec_path}.imagePullSecrets"))
    {
        if text(&secret["name"]).is_empty() {
            warnings.add_for_field(&format!("{secret_path}.name"), r#"invalid empty name """#);
        }
    }
    check_byte_quantities(warnings, &format!("{spec_path}.overhead"), &spec["overhead"]);
    check_containers(warnings, path, pod);
    if spec["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0) {
        let warning = "must be >= 0; negative values are invalid and will be treated as 1";
        warnings.add_for_field(&format!("{spec_path}.terminationGracePeriodSeconds"), warning);
    }
    let nameservers = format!("{spec_path}.dnsConfig.nameservers");
    for (server_path, server) in items_with_paths(&spec["dnsConfig"]["nameservers"], &nameservers) {
        address::check_ip_address(warnings, &server_path, server.as_str().unwrap_or_default());
    }
    for (alias_path, alias) in
        items_with_paths(&spec["hostAliases"], &format!("{spec_path}.hostAliases"))
    {
        address::check_ip_address(warnings, &format!("{alias_path}.ip"), text(&alias["ip"]));
    }
}

/// Checks the fields that select a pod's node. Warns about deprecated node labels, invalid label
/// values, and missing label selectors. A missing selector matches no pods.
fn check_scheduling_fields(warnings: &mut Warnings, spec_path: &str, spec: &Value) {
    labels::check_label_map(warnings, &format!("{spec_path}.nodeSelector"), &spec["nodeSelector"]);
    let affinity = &spec["affinity"];
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    if let Some(nodes) = affinity.get("nodeAffinity") {
        let path = format!("{spec_path}.affinity.nodeAffinity");
        let terms = format!("{path}.{required}.nodeSelectorTerms");
        labels::check_node_selector_terms(warnings, &terms, &nodes[required]["nodeSelectorTerms"]);
        for (term_path, term) in items_with_paths(&nodes[preferred], &format!("{path}.{preferred}"))
        {
            let expressions_path = format!("{term_path}.preference.matchExpressions");
            labels::check_match_expressions(
                warnings,
                &expressions_path,
                &term["preference"]["matchExpressions"],
            );
            for (expression_path, expression) in
                items_with_paths(&term["preference"]["matchExpressions"], &expressions_path)
            {
                for (value_path, value) in
                    items_with_paths(&expression["values"], &format!("{expression_path}.values"))
                {
                    for problem in names::label_value(text(value)) {
                        warnings.add_for_field(
                            &value_path,
                            &format!("{} is invalid, {problem}", text(value)),
                        );
                    }
                }
            }
        }
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(pods) = affinity.get(kind) else { continue };
        let path = format!("{spec_path}.affinity.{kind}");
        for (term_path, term) in items_with_paths(&pods[required], &format!("{path}.{required}")) {
            check_label_selector_is_set(warnings, &term_path, term);
        }
        for (term_path, term) in items_with_paths(&pods[preferred], &format!("{path}.{preferred}"))
        {
            check_label_selector_is_set(
                warnings,
                &format!("{term_path}.podAffinityTerm"),
                &term["podAffinityTerm"],
            );
        }
    }
    let constraints = format!("{spec_path}.topologySpreadConstraints");
    for (constraint_path, constraint) in
        items_with_paths(&spec["topologySpreadConstraints"], &constraints)
    {
        let key = text(&constraint["topologyKey"]);
        if let Some(warning) = labels::deprecated_label_warning(key) {
            warnings.add_for_field(
                &format!("{constraint_path}.topologyKey"),
                &format!("{key} is {warning}"),
            );
        }
        check_label_selector_is_set(warnings, &constraint_path, constraint);
    }
}

fn check_label_selector_is_set(warnings: &mut Warnings, path: &str, term: &Value) {
    if term["labelSelector"].is_null() {
        warnings.add_for_field(&format!("{path}.labelSelector"), NO_SELECTOR_WARNING);
    }
}

fn check_containers(warnings: &mut Warnings, path: &str, pod: &Value) {
    let spec = &pod["spec"];
    let annotations = &pod["metadata"]["annotations"];
    let warn_if_annotated = |warnings: &mut Warnings, key: &str, warning| {
        if annotations.get(key).is_some() {
            warnings.add_for_field(&format!("{path}metadata.annotations[{key}]"), warning);
        }
    };
    let has_profile = |pod_or_container: &Value, profile: &str| {
        pod_or_container["securityContext"].get(profile).is_some()
    };
    let warn_about_seccomp = |warnings: &mut Warnings, key: &str| {
        let is_unconfined = annotations.get(key).is_some_and(|profile| profile == "unconfined");
        let is_ignored = is_unconfined || has_profile(spec, "seccompProfile");
        let warning = if is_ignored { IGNORED_SECCOMP_WARNING } else { APPLIED_SECCOMP_WARNING };
        warn_if_annotated(warnings, key, warning);
    };
    if !has_profile(spec, "seccompProfile") {
        warn_about_seccomp(warnings, "seccomp.security.alpha.kubernetes.io/pod");
    }
    let mut ports = SeenPorts::default();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (container_path, container) in
            items_with_paths(&spec[list], &format!("{path}spec.{list}"))
        {
            if !annotations.is_null() {
                let name = text(&container["name"]);
                if !has_profile(container, "seccompProfile") {
                    let key = format!("container.seccomp.security.alpha.kubernetes.io/{name}");
                    warn_about_seccomp(warnings, &key);
                }
                if !has_profile(container, "appArmorProfile")
                    && !has_profile(spec, "appArmorProfile")
                {
                    let key = format!("container.apparmor.security.beta.kubernetes.io/{name}");
                    warn_if_annotated(warnings, &key, APPARMOR_ANNOTATION_WARNING);
                }
            }
            for amounts in ["limits", "requests"] {
                let amounts_path = format!("{container_path}.resources.{amounts}");
                check_byte_quantities(warnings, &amounts_path, &container["resources"][amounts]);
            }
            check_duplicate_env_vars(warnings, &format!("{container_path}.env"), &container["env"]);
            ports.add_container_ports(warnings, &container_path, container);
        }
    }
}

fn check_byte_quantities(warnings: &mut Warnings, path: &str, amounts: &Value) {
    for resource in ["memory", "ephemeral-storage"] {
        warnings.check_whole_bytes(path, amounts, resource);
    }
}

/// Warns if an environment variable is defined twice. There is no warning if the later value uses
/// `$(NAME)` to extend the earlier value.
fn check_duplicate_env_vars(warnings: &mut Warnings, path: &str, list: &Value) {
    let mut seen = HashSet::new();
    for (variable_path, variable) in items_with_paths(list, path) {
        let name = text(&variable["name"]);
        let value = text(&variable["value"]);
        if seen.insert(name) {
            continue;
        }
        let self_reference = format!("$({name})");
        if variable.get("valueFrom").is_some()
            || value == self_reference
            || !value.contains(&self_reference)
        {
            let warning = format!(
                "hides previous definition of {name:?}, which may be dropped when using apply"
            );
            warnings.add_for_field(&variable_path, &warning);
        }
    }
}

/// Warns about each item of a list that has the same value in `field` as an earlier item.
fn check_duplicate_values(warnings: &mut Warnings, list: &Value, path: &str, field: &str) {
    let mut seen = HashSet::new();
    for (item_path, item) in items_with_paths(list, path) {
        let value = text(&item[field]);
        if !seen.insert(value) {
            warnings.add_for_field(
                &format!("{item_path}.{field}"),
                &format!("duplicate {field} {value:?}"),
            );
        }
    }
}
