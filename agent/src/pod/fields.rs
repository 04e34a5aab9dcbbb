//! Reads the fields of a pod that many steps need.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

/// The pod's name; empty for remains that have none.
pub(crate) fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

/// The pod as the kubelet's messages name it: `NAME_NAMESPACE(UID)`.
pub(crate) fn kubelet_pod_reference(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), skiff_api::pod::uid(pod))
}

/// The statuses of regular, init and ephemeral containers.
pub(crate) fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let main_and_init = status.container_statuses.iter().chain(&status.init_container_statuses);
    main_and_init.chain(&status.ephemeral_container_statuses).flatten()
}
