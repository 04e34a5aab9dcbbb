//! Formats the messages of the Pod Security checks.

use crate::pod_security::Violation;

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
