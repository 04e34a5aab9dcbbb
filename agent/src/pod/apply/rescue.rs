//! Saves the files that a container has written below a claim's mount point, but not on the claim,
//! and reports the result in an Event. This happens before the container is removed. The module
//! `volume::rescue` explains why such files exist, and copies them.

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::uid;

use super::super::context::Context;
use super::containers_of;
use crate::events::Severity;
use crate::runtime::{Container, RuntimeError, labels};
use crate::volume::rescue::Rescuer;

/// Saves the files of all containers of a pod that is ending. Call this while the pod's volumes are
/// still set up. If it fails, the containers must not be removed.
pub(super) async fn save_files_of_pod(ctx: &Context, pod: &Pod) -> Result<(), RuntimeError> {
    save_files(ctx, pod, None).await
}

/// Saves the files of one container. If this fails, the container must not be removed.
pub(super) async fn save_files_of_container(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
) -> Result<(), RuntimeError> {
    save_files(ctx, pod, Some(container)).await
}

async fn save_files(
    ctx: &Context,
    pod: &Pod,
    only_container: Option<&Container>,
) -> Result<(), RuntimeError> {
    let pod_dir = ctx.config.pod_dir(uid(pod));
    let Some(rescuer) = Rescuer::new(ctx.runtime.as_ref(), pod_dir, Some(pod)) else {
        return Ok(());
    };
    let containers = containers_of(ctx, pod).await?;
    let selected = only_container.map_or(containers.as_slice(), std::slice::from_ref);
    for container in selected {
        let saved = rescuer.save_files(container, &containers).await;

        let name = Some(container.label(labels::CONTAINER));
        if let Err(RuntimeError::Refused(message)) = &saved {
            ctx.recorder.pod(pod, name, Severity::Warning, "VolumeNotOnClaim", message.clone());
        }
        for message in saved? {
            ctx.recorder.pod(pod, name, Severity::Warning, "VolumeRescued", message);
        }
    }
    Ok(())
}
