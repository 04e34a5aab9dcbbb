//! Shared helpers of the checks: reading a pod and formatting messages.

use serde_json::Value;

use crate::pod_security::{Version, Violation};
use crate::untyped::{items, text};

/// Init containers, containers and ephemeral containers.
pub(super) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    lists.into_iter().flat_map(|key| items(&pod["spec"][key]))
}

/// The names of the containers whose security context is `bad`.
pub(super) fn containers_with<'a>(
    pod: &'a Value,
    mut bad: impl FnMut(&'a Value) -> bool,
) -> Vec<&'a str> {
    containers(pod)
        .filter(|container| bad(&container["securityContext"]))
        .map(|container| text(&container["name"]))
        .collect()
}

pub(super) fn quoted<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    format!("\"{}\"", names.into_iter().collect::<Vec<_>>().join("\", \""))
}

pub(super) fn plural(one: &'static str, many: &'static str, count: usize) -> &'static str {
    if count == 1 { one } else { many }
}

/// `container "a"` or `containers "a", "b"`.
pub(super) fn named(names: &[&str]) -> String {
    format!("{} {}", plural("container", "containers", names.len()), quoted(names.iter().copied()))
}

/// `pod and container "a"`; `None` if neither the pod nor a container is at
/// fault.
pub(super) fn setters(by_pod: bool, names: &[&str]) -> Option<String> {
    let containers = (!names.is_empty()).then(|| named(names));
    match (by_pod, containers) {
        (true, Some(containers)) => Some(format!("pod and {containers}")),
        (true, None) => Some("pod".to_owned()),
        (false, containers) => containers,
    }
}

pub(super) fn violation(reason: &'static str, detail: String) -> Option<Violation> {
    Some(Violation { reason, detail })
}

pub(super) fn is_windows(version: Version, pod: &Value) -> bool {
    version.since(25) && pod["spec"]["os"]["name"] == "windows"
}

/// Whether the pod has a user namespace, in which root has no rights on the host.
pub(super) fn has_own_users(version: Version, pod: &Value) -> bool {
    version.since(35) && pod["spec"]["hostUsers"] == false
}
