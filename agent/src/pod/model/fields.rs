//! Helper functions that read frequently used fields of a pod.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

/// Returns the pod's name. The name is empty if the agent found only leftovers of the pod, and they
/// do not reveal the name.
pub(crate) fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

/// Formats the pod as `NAME_NAMESPACE(UID)`, which is how the kubelet's messages refer to a pod.
pub(crate) fn kubelet_pod_reference(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), skiff_api::pod::uid(pod))
}

/// Returns the statuses of the pod's main, init and ephemeral containers, in this order.
pub(crate) fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let main_and_init = status.container_statuses.iter().chain(&status.init_container_statuses);
    main_and_init.chain(&status.ephemeral_container_statuses).flatten()
}
