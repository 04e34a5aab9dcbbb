//! Finds the pods that use a volume. Also creates the ids that identify each attempt to move,
//! import or restore a volume's files.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::pod::{is_terminal, spec};
use skiff_api::volume::claim_name;
use skiff_client::Api;

use super::claim;

/// Returns a new id for one attempt to transfer a volume. No earlier command has used this id.
pub fn attempt() -> String {
    format!("{:x}-{:x}", jiff::Timestamp::now().as_nanosecond(), std::process::id())
}

/// Lists the pods that use the volume's claim, except the pods that have succeeded or failed.
pub async fn pods_of(client: &Client, volume: &PersistentVolume) -> anyhow::Result<Vec<Pod>> {
    let Some((namespace, name)) = claim(volume) else { return Ok(Vec::new()) };
    let mut pods =
        Api::<Pod>::namespaced(client.clone(), namespace).list(&ListParams::default()).await?;
    pods.retain(|pod| {
        let mut volumes = spec(pod).volumes.iter().flatten();
        !is_terminal(pod)
            && volumes
                .any(|pod_volume| claim_name(&pod.name_any(), pod_volume).as_deref() == Some(name))
    });
    Ok(pods)
}

/// Whether at least one container or init container of the pod is running.
pub fn is_running(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let containers =
        status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let mut states = containers.filter_map(|container| container.state.as_ref());
    states.any(|state| {
        // During its first postStart hook, a container runs, although its status says that it waits.
        let message = state.waiting.as_ref().and_then(|waiting| waiting.message.as_deref());
        state.running.is_some() || message == Some(skiff_api::messages::IN_POST_START_HOOK)
    })
}
