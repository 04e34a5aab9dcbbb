//! Helper functions for the Pod Security checks. They read a pod and format the checks' messages.

use serde_json::Value;

use crate::pod_security::{Version, Violation};
use crate::untyped::{items, text};

/// Returns the pod's init, regular and ephemeral containers, in that order.
pub(super) fn all_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    lists.into_iter().flat_map(|key| items(&pod["spec"][key]))
}

/// Returns the names of the containers whose security context makes `violates` return `true`.
pub(super) fn violating_container_names<'a>(
    pod: &'a Value,
    mut violates: impl FnMut(&'a Value) -> bool,
) -> Vec<&'a str> {
    all_containers(pod)
        .filter(|container| violates(&container["securityContext"]))
        .map(|container| text(&container["name"]))
        .collect()
}

pub(super) fn quote_and_join<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    format!("\"{}\"", names.into_iter().collect::<Vec<_>>().join("\", \""))
}

pub(super) fn singular_or_plural(
    singular: &'static str,
    plural: &'static str,
    count: usize,
) -> &'static str {
    if count == 1 { singular } else { plural }
}

/// Formats container names for a message, as in `container "a"` or `containers "a", "b"`.
pub(super) fn format_container_names(names: &[&str]) -> String {
    format!(
        "{} {}",
        singular_or_plural("container", "containers", names.len()),
        quote_and_join(names.iter().copied())
    )
}

/// Describes who violates a check, as in `pod and container "a"`. Returns `None` if neither the pod
/// nor any container violates the check.
pub(super) fn describe_violating_pod_and_containers(
    pod_violates: bool,
    container_names: &[&str],
) -> Option<String> {
    let containers = (!container_names.is_empty()).then(|| format_container_names(container_names));
    match (pod_violates, containers) {
        (true, Some(containers)) => Some(format!("pod and {containers}")),
        (true, None) => Some("pod".to_owned()),
        (false, containers) => containers,
    }
}

pub(super) fn report_violation(reason: &'static str, detail: String) -> Option<Violation> {
    Some(Violation { reason, detail })
}

/// Whether the pod is a Windows pod, which is exempt from some checks since Kubernetes 1.25.
pub(super) fn is_exempt_windows_pod(version: Version, pod: &Value) -> bool {
    version.is_at_least_minor_version(25) && pod["spec"]["os"]["name"] == "windows"
}

/// Whether the pod has its own user namespace, where root has no privileges on the host. The checks
/// take this into account only since Kubernetes 1.35.
pub(super) fn has_user_namespace(version: Version, pod: &Value) -> bool {
    version.is_at_least_minor_version(35) && pod["spec"]["hostUsers"] == false
}
