//! Saves the files that a container has written below a claim's mount point, but not on the claim.
//! This happens before the container is removed. The module `volume::rescue` explains why such files
//! exist, and copies them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{container_named, spec, uid};

use super::super::context::Context;
use super::containers_of;
use crate::events::Severity;
use crate::runtime::{Container, RuntimeError, State, labels};
use crate::volume::declared::{claim_mount_at, is_persistent_storage, normalize_container_path};
use crate::volume::rescue::{AnonymousVolume, Destination, copy_to_claim};

/// Saves the files of all containers of a pod that is ending. Call this while the pod's volumes are
/// still set up. If it fails, the containers must not be removed.
pub(super) async fn save_files_of_pod(ctx: &Context, pod: &Pod) -> Result<(), RuntimeError> {
    if !has_storage(pod) {
        return Ok(());
    }
    let mut containers = containers_of(ctx, pod).await?;
    containers.retain(|container| container.state != State::Created);
    containers
        .sort_by_key(|container| Reverse(container.label(labels::ATTEMPT).parse::<u32>().ok()));

    // Only the last run of a main container has the files that the next pod should see.
    let main_containers = spec(pod).containers.iter();
    let mut unseen_names: BTreeSet<&str> =
        main_containers.map(|container| container.name.as_str()).collect();
    for container in &containers {
        let is_last_run = unseen_names.remove(container.label(labels::CONTAINER));
        let destination =
            if is_last_run { Destination::HiddenDirectory } else { Destination::Beside };
        save_files_of_container(ctx, pod, container, destination).await?;
    }
    Ok(())
}

/// Saves the files of one container. If this fails, the container must not be removed.
pub(super) async fn save_files_of_container(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
    destination: Destination,
) -> Result<(), RuntimeError> {
    let name = container.label(labels::CONTAINER);
    let Some(desired) = container_named(pod, name) else { return Ok(()) };
    if !has_storage(pod) || container.state == State::Created {
        return Ok(());
    }
    let anonymous_volumes = match ctx.runtime.anonymous_volumes(&container.id).await {
        Err(RuntimeError::NotFound(_)) => return Ok(()),
        result => result?,
    };

    let pod_dir = ctx.config.pod_dir(uid(pod));
    for (path, host_dir) in anonymous_volumes {
        let path = normalize_container_path(&path);
        let Some(mount) = claim_mount_at(pod, &desired, &path) else { continue };
        if mount.read_only == Some(true) || normalize_container_path(&mount.mount_path) == path {
            continue;
        }
        if container.is_running() {
            // The files must not change during the copy.
            ctx.runtime.stop(&container.id, Duration::ZERO).await?;
        }

        let volume =
            AnonymousVolume { container_id: &container.id, path: &path, host_dir: &host_dir };
        let volume_name = &mount.name;
        match copy_to_claim(volume, &pod_dir, mount, destination).await {
            Ok(None) => {}
            Ok(Some(directory)) => {
                let message = format!(
                    "the image's VOLUME {path:?} was not on the volume {volume_name:?}, so Skiff \
                     has copied its files to the directory {directory:?} of that volume"
                );
                ctx.recorder.pod(pod, Some(name), Severity::Warning, "VolumeRescued", message);
            }
            Err(error) => {
                let message = format!(
                    "cannot copy the image's VOLUME {path:?} to the volume {volume_name:?}: \
                     {error}; Skiff keeps the container until you repair the volume, or move the \
                     files out of {host_dir:?} on the node"
                );
                let reason = "VolumeNotOnClaim";
                ctx.recorder.pod(pod, Some(name), Severity::Warning, reason, message.clone());
                return Err(RuntimeError::Refused(message));
            }
        }
    }
    Ok(())
}

fn has_storage(pod: &Pod) -> bool {
    spec(pod).volumes.iter().flatten().any(is_persistent_storage)
}
