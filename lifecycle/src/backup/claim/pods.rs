//! Replaces the pods that would block the restore of a volume.
//!
//! These pods use the volume's former directory, or they are bound to a dead node.

use std::time::Duration;

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::api::{DeleteParams, ObjectMeta, PostParams, Preconditions};
use kube::{Client, ResourceExt};
use skiff_api::pod::spec;
use skiff_client::Api;

use super::place::VolumePlacement;
use super::{REACTION_TIMEOUT, wait_until_done_or_deleted};
use crate::backup::Messages;
use crate::backup::volumes::{self, is_running, pods_of};

/// Returns the pods that must be deleted before the volume is restored. Each pod comes with a
/// `bool`, which is true if the pod has started on a ready node. Only such a pod needs a grace
/// period.
///
/// Fails if such a started pod has no controller that would create it again.
pub(super) async fn find_pods_blocking_restore(
    client: &Client,
    volume: &PersistentVolume,
    place: &VolumePlacement,
) -> anyhow::Result<Vec<(Pod, bool)>> {
    let on_disk = volumes::names(client, &place.node).await;
    let is_lost = on_disk.is_some_and(|names| !names.contains(&volume.name_any()));
    let mut blocking = Vec::new();
    for pod in pods_of(client, volume).await?.into_iter().filter(|_| !place.keeps_files) {
        let Some(node) = spec(&pod).node_name.clone().filter(|name| !name.is_empty()) else {
            continue;
        };
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let has_started = is_running(&pod) || phase != Some("Pending");
        let is_alive =
            has_started && place.ready.iter().any(|ready_node| ready_node.name_any() == node);
        let name = pod.name_any();
        let namespace = pod.namespace().unwrap_or_default();
        ensure!(
            !(is_alive && is_unmanaged(&pod)),
            "pod {name} uses the volume, and no controller would create that pod again; delete \
             it with `skiffctl delete pod {name} -n {namespace}`, and repeat this command"
        );
        // Replace the pod, unless it can simply start when the volume is restored. That requires
        // three things: the pod has not started, it is on the target node, and the volume's
        // directory is missing there.
        if has_started || !is_lost || node != place.node.name_any() {
            blocking.push((pod, is_alive));
        }
    }
    Ok(blocking)
}

/// Deletes the pods that would block the restore of `volume`, and waits until they no longer exist.
/// The pods that replace them do not start yet, because the volume is annotated as being restored.
pub(super) async fn replace_pods_blocking_restore(
    client: &Client,
    volume: &PersistentVolume,
    place: &VolumePlacement,
    messages: Messages,
) -> anyhow::Result<()> {
    let replace_pod = async |(pod, is_alive): (Pod, bool)| {
        let name = pod.name_any();
        let namespace = pod.namespace().unwrap_or_default();
        (messages.say)(&format!("replacing pod {namespace}/{name}"));
        let mut manifest = None;
        if is_unmanaged(&pod) {
            let (file, path) = tempfile::NamedTempFile::with_suffix(".json")?.keep()?;
            serde_json::to_writer(file, &pod_for_recreation(pod.clone()))?;
            (messages.say)(&format!(
                "until the pod is created again, its manifest is in {}",
                path.display()
            ));
            manifest = Some(path);
        }
        let api = || Api::<Pod>::namespaced(client.clone(), &namespace);
        let params = DeleteParams {
            grace_period_seconds: (!is_alive).then_some(0),
            preconditions: Some(Preconditions { uid: pod.uid(), resource_version: None }),
            ..DeleteParams::default()
        };
        match api().delete(&name, &params).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => return Ok(()),
            deleted => deleted?,
        }
        let grace = spec(&pod).termination_grace_period_seconds.unwrap_or(0).unsigned_abs();
        let limit = REACTION_TIMEOUT.saturating_add(Duration::from_secs(grace));
        let has_ended =
            wait_until_done_or_deleted(api(), &name, limit, &|current| current.uid() != pod.uid())
                .await;
        ensure!(has_ended, "pod {name} did not terminate in time");
        if let Some(manifest) = manifest {
            let created = api().create(&PostParams::default(), &pod_for_recreation(pod)).await;
            created.with_context(|| format!("cannot create pod {name} again"))?;
            std::fs::remove_file(manifest)?;
        }
        Ok(())
    };
    let pods = find_pods_blocking_restore(client, volume, place).await?;
    futures::future::join_all(pods.into_iter().map(replace_pod)).await.into_iter().collect()
}

fn is_unmanaged(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none()
        && pod.owner_references().iter().all(|owner| owner.controller != Some(true))
}

fn pod_for_recreation(pod: Pod) -> Pod {
    let mut spec = pod.spec.unwrap_or_default();
    spec.node_name = None;
    spec.ephemeral_containers = None;
    let metadata = ObjectMeta { uid: None, resource_version: None, ..pod.metadata };
    Pod { metadata, spec: Some(spec), status: None }
}
