//! Warnings about pods and pod templates.

use std::collections::HashSet;

use serde_json::Value;

use super::ports::Ports;
use super::{Warnings, address, items, labels, storage, virtual_paths};
use crate::untyped::text;
use crate::validation::names;

/// Pod annotations without effect.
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

const SECCOMP: &str = r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;
const APPARMOR: &str = r#"deprecated since v1.30; use the "appArmorProfile" field instead"#;

/// Message about a missing selector.
const NO_SELECTOR: &str = "a null labelSelector results in matching no pod";

/// Warnings about a Pod.
pub fn pod(pod: &Value, warnings: &mut Warnings) {
    let broken = names::dns1123_label(text(&pod["metadata"]["name"]));
    if !broken.is_empty() {
        let warning = format!(
            "this is used in the Pod's hostname, which can result in surprising behavior; a DNS label is recommended: [{}]",
            broken.join(" ")
        );
        warnings.at("metadata.name", &warning);
    }
    pod_or_template(warnings, "", pod);
}

/// Warns about the metadata and the spec of a pod. `path` is the path of the pod
/// with a trailing dot.
pub(super) fn pod_or_template(warnings: &mut Warnings, path: &str, pod: &Value) {
    let spec = &pod["spec"];
    let at = format!("{path}spec");
    placement(warnings, &at, spec);
    warnings.annotations(path, pod, OLD_ANNOTATIONS);
    for (at, volume) in items(&spec["volumes"], &format!("{at}.volumes")) {
        storage::source(warnings, &at, volume);
        if let Some(claim) = volume["ephemeral"].get("volumeClaimTemplate") {
            let at = format!("{at}.ephemeral.volumeClaimTemplate.spec");
            storage::claim_spec(warnings, &at, &claim["spec"]);
        }
        virtual_paths::overlaps(warnings, volume);
    }
    twice(warnings, &spec["hostAliases"], &format!("{at}.hostAliases"), "ip");
    twice(warnings, &spec["imagePullSecrets"], &format!("{at}.imagePullSecrets"), "name");
    for (at, secret) in items(&spec["imagePullSecrets"], &format!("{at}.imagePullSecrets")) {
        if text(&secret["name"]).is_empty() {
            warnings.at(&format!("{at}.name"), r#"invalid empty name """#);
        }
    }
    bytes(warnings, &format!("{at}.overhead"), &spec["overhead"]);
    containers(warnings, path, pod);
    if spec["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0) {
        let warning = "must be >= 0; negative values are invalid and will be treated as 1";
        warnings.at(&format!("{at}.terminationGracePeriodSeconds"), warning);
    }
    let nameservers = format!("{at}.dnsConfig.nameservers");
    for (at, server) in items(&spec["dnsConfig"]["nameservers"], &nameservers) {
        address::address(warnings, &at, server.as_str().unwrap_or_default());
    }
    for (at, alias) in items(&spec["hostAliases"], &format!("{at}.hostAliases")) {
        address::address(warnings, &format!("{at}.ip"), text(&alias["ip"]));
    }
}

/// Warns about deprecated node labels and missing selectors, which match nothing.
fn placement(warnings: &mut Warnings, at: &str, spec: &Value) {
    labels::map(warnings, &format!("{at}.nodeSelector"), &spec["nodeSelector"]);
    let affinity = &spec["affinity"];
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    if let Some(nodes) = affinity.get("nodeAffinity") {
        let path = format!("{at}.affinity.nodeAffinity");
        let terms = format!("{path}.{required}.nodeSelectorTerms");
        labels::terms(warnings, &terms, &nodes[required]["nodeSelectorTerms"]);
        for (at, term) in items(&nodes[preferred], &format!("{path}.{preferred}")) {
            let at = format!("{at}.preference.matchExpressions");
            labels::expressions(warnings, &at, &term["preference"]["matchExpressions"]);
            for (at, expression) in items(&term["preference"]["matchExpressions"], &at) {
                for (at, value) in items(&expression["values"], &format!("{at}.values")) {
                    for why in names::label_value(text(value)) {
                        warnings.at(&at, &format!("{} is invalid, {why}", text(value)));
                    }
                }
            }
        }
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(pods) = affinity.get(kind) else { continue };
        let path = format!("{at}.affinity.{kind}");
        for (at, term) in items(&pods[required], &format!("{path}.{required}")) {
            selector(warnings, &at, term);
        }
        for (at, term) in items(&pods[preferred], &format!("{path}.{preferred}")) {
            selector(warnings, &format!("{at}.podAffinityTerm"), &term["podAffinityTerm"]);
        }
    }
    let constraints = format!("{at}.topologySpreadConstraints");
    for (at, constraint) in items(&spec["topologySpreadConstraints"], &constraints) {
        let key = text(&constraint["topologyKey"]);
        if let Some(warning) = labels::renamed(key) {
            warnings.at(&format!("{at}.topologyKey"), &format!("{key} is {warning}"));
        }
        selector(warnings, &at, constraint);
    }
}

fn selector(warnings: &mut Warnings, at: &str, term: &Value) {
    if term["labelSelector"].is_null() {
        warnings.at(&format!("{at}.labelSelector"), NO_SELECTOR);
    }
}

fn containers(warnings: &mut Warnings, path: &str, pod: &Value) {
    let spec = &pod["spec"];
    let annotations = &pod["metadata"]["annotations"];
    let annotated = |warnings: &mut Warnings, key: &str, warning| {
        if annotations.get(key).is_some() {
            warnings.at(&format!("{path}metadata.annotations[{key}]"), warning);
        }
    };
    let has = |of: &Value, profile: &str| of["securityContext"].get(profile).is_some();
    if !has(spec, "seccompProfile") {
        annotated(warnings, "seccomp.security.alpha.kubernetes.io/pod", SECCOMP);
    }
    let mut ports = Ports::default();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (at, container) in items(&spec[list], &format!("{path}spec.{list}")) {
            if !annotations.is_null() {
                let name = text(&container["name"]);
                if !has(container, "seccompProfile") {
                    let key = format!("container.seccomp.security.alpha.kubernetes.io/{name}");
                    annotated(warnings, &key, SECCOMP);
                }
                if !has(container, "appArmorProfile") && !has(spec, "appArmorProfile") {
                    let key = format!("container.apparmor.security.beta.kubernetes.io/{name}");
                    annotated(warnings, &key, APPARMOR);
                }
            }
            for amounts in ["limits", "requests"] {
                let at = format!("{at}.resources.{amounts}");
                bytes(warnings, &at, &container["resources"][amounts]);
            }
            environment(warnings, &format!("{at}.env"), &container["env"]);
            ports.add(warnings, &at, container);
        }
    }
}

fn bytes(warnings: &mut Warnings, path: &str, amounts: &Value) {
    for resource in ["memory", "ephemeral-storage"] {
        warnings.whole_bytes(path, amounts, resource);
    }
}

/// Warns about duplicate variables, unless the later one refers to the earlier.
fn environment(warnings: &mut Warnings, path: &str, list: &Value) {
    let mut seen = HashSet::new();
    for (at, variable) in items(list, path) {
        let name = text(&variable["name"]);
        let value = text(&variable["value"]);
        if seen.insert(name) {
            continue;
        }
        let before = format!("$({name})");
        if variable.get("valueFrom").is_some() || value == before || !value.contains(&before) {
            let warning = format!(
                "hides previous definition of {name:?}, which may be dropped when using apply"
            );
            warnings.at(&at, &warning);
        }
    }
}

/// Warns about items with the same value of a field that should be unique.
fn twice(warnings: &mut Warnings, list: &Value, path: &str, field: &str) {
    let mut seen = HashSet::new();
    for (at, item) in items(list, path) {
        let value = text(&item[field]);
        if !seen.insert(value) {
            warnings.at(&format!("{at}.{field}"), &format!("duplicate {field} {value:?}"));
        }
    }
}
