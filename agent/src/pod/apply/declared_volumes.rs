//! Keeps the files of an image's `VOLUME` on the pod's PersistentVolumeClaim.
//!
//! An image can declare a path as a `VOLUME`. Docker mounts an *anonymous volume* at that path, and
//! deletes this volume with the container. If the path is below the mount point of a claim, the
//! user expects its files on the claim, and would lose them.
//!
//! So before a container starts, this file adds a mount that puts a directory of the claim at
//! exactly that path. A new directory first gets the files that the container would have seen
//! there. If a `VOLUME` cannot be kept on the claim, a warning Event can tell the user what to do.
//!
//! `nfs`, `hostPath` and inline `csi` volumes are treated like claims.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use skiff_api::pod::{container_named, uid};

use super::super::context::Context;
use super::{Start, containers_of, create_container};
use crate::events::Severity;
use crate::runtime::{Container, ContainerSpec, Mount, State, labels};
use crate::volume::declared::{
    ClaimDirectory, ContainerMountTable, CopySource, is_persistent_storage,
    normalize_container_path, storage_mount_at, volume_name_at,
};
use crate::volume::rescue::{has_unplaced_volumes, is_read_only, save_mounts};

/// The reason of a warning Event about a directory that the image declares as `VOLUME`. The Event
/// says that the directory's files are not stored on the pod's persistent volume, and can be lost.
const NOT_ON_CLAIM: &str = "VolumeNotOnClaim";
/// The reason of a warning Event. A directory of a persistent volume is mounted at a path where the
/// image has files too. The Event says that the container therefore does not see the image's
/// version of a file.
const IMAGE_FILES_HIDDEN: &str = "ImageFilesHidden";
/// These errors mean that a persistent volume does not let the agent write files as root. Some NFS
/// exports forbid such writes.
const WRITE_REFUSED_ERRORS: [ErrorKind; 2] =
    [ErrorKind::ReadOnlyFilesystem, ErrorKind::PermissionDenied];

/// Prepares a directory on the claim for each `VOLUME` of the image that is below a claim's mount
/// point. Returns the mounts of these directories, which the caller must add to `spec`.
pub(super) async fn prepare_mounts(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    start: &Start,
    spec: &ContainerSpec,
    image_id: &str,
) -> Result<Vec<Mount>> {
    // A container that mounts no claim needs no further mounts.
    let Some(mount_table) = ContainerMountTable::for_container(pod, desired, &spec.mounts) else {
        return Ok(Vec::new());
    };

    // Find the image's `VOLUME`s that are below the mount point of a claim.
    let declared = ctx.runtime.declared_volumes(&spec.image).await?;
    let mut paths: Vec<_> = declared.iter().map(|path| normalize_container_path(path)).collect();
    paths.retain(|path| mount_table.is_inside_mounted_claim(path));
    // Sort the paths, so that `/a` is handled before `/a/b`. Otherwise, creating the directory for
    // `/a/b` would make the directory for `/a` look as if it already had data. It would then not
    // get the image's files.
    paths.sort();
    paths.dedup();

    let container = NewContainer { ctx, pod, start, spec, image_id };
    let mut extra_mounts = Vec::new();
    for (index, path) in paths.iter().enumerate() {
        // The image declares `path` as a `VOLUME`. Prepare the directory on the persistent volume
        // that will store the files at this path.
        let old_volumes = find_old_volumes(ctx, pod, desired, path).await?;
        let directory =
            container.prepare_claim_dir_for_image_volume(&mount_table, path, &old_volumes).await?;
        container.warn_of_files_not_copied_to_claim(directory.as_ref(), path, &old_volumes).await;
        let Some(directory) = directory else { continue };

        // Bind-mount the prepared directory of the persistent volume to a path on the host. Docker
        // mounts that path into the container.
        let relative_path =
            format!("subpaths/{}/{}/declared-{index}", directory.volume, start.name);
        let host_path = ctx.config.pod_dir(uid(pod)).join(relative_path);
        let mount = directory
            .bind_for_container(&host_path, path)
            .await
            .with_context(|| error_context(path))?;
        extra_mounts.push(mount);
    }
    Ok(extra_mounts)
}

/// Returns the text that precedes an error about the image's `VOLUME` at `path`.
fn error_context(path: &Path) -> String {
    format!("cannot keep the image's VOLUME {path:?} on the pod's volume")
}

/// A container that is about to be created. Its image declares directories as `VOLUME`. Their files
/// must be stored on the pod's persistent volumes, not in Docker's temporary volumes.
struct NewContainer<'a> {
    ctx: &'a Context,
    pod: &'a Pod,
    start: &'a Start,
    /// The container's parameters for the runtime, still without the mounts for its `VOLUME`s.
    spec: &'a ContainerSpec,
    image_id: &'a str,
}

impl NewContainer<'_> {
    /// Returns the directory on the persistent volume that stores the files at `path`. The image
    /// declares `path` as a `VOLUME`. A new directory gets a copy of the files that the container
    /// would have seen at `path`.
    ///
    /// Returns `None` if the container must use Docker's anonymous volume instead.
    async fn prepare_claim_dir_for_image_volume(
        &self,
        mount_table: &ContainerMountTable,
        path: &Path,
        old_volumes: &[OldVolume],
    ) -> Result<Option<ClaimDirectory>> {
        let directory =
            mount_table.resolve_claim_directory(path).await.with_context(|| error_context(path))?;
        let Some(directory) = directory else {
            let message = format!(
                "a symbolic link leads the image's VOLUME {path:?} off the pod's volume, so files \
                 there are deleted with the container; replace the link by a directory"
            );
            self.record_warning(NOT_ON_CLAIM, message);
            return Ok(None);
        };

        // A new directory gets the files that the container would have seen at this path.
        if directory.needs_files_from_image().await.with_context(|| error_context(path))? {
            let has_files =
                self.copy_initial_files_to_claim(&directory, path, old_volumes.first()).await?;
            return Ok(has_files.then_some(directory));
        }

        // The directory on the persistent volume already has files, and keeps them. Compare them
        // with the image's files at this path, and warn if the container will miss some of those.
        // The container starts even if this comparison fails.
        if let Err(error) = self.warn_if_claim_hides_image_files(&directory, path).await {
            let error = format!("{error:#}");
            tracing::warn!(
                error,
                ?path,
                "cannot compare an image's VOLUME with its claim, so it is unknown whether the \
                 files on the persistent volume hide files of the image"
            );
        }
        Ok(Some(directory))
    }

    /// Fills a new directory on a persistent volume with its initial files. The files come from
    /// `old_volume`, the Docker volume of an earlier container. If there is no such volume, they
    /// come from the image.
    ///
    /// Returns `false` if the persistent volume cannot be written, or if a running container still
    /// uses the old volume.
    async fn copy_initial_files_to_claim(
        &self,
        directory: &ClaimDirectory,
        path: &Path,
        old_volume: Option<&OldVolume>,
    ) -> Result<bool> {
        let is_still_in_use = old_volume.is_some_and(|old| old.container.is_running());
        if directory.is_read_only() || is_still_in_use {
            return Ok(false);
        }

        // Choose the files to copy.
        let source_dir = match old_volume {
            Some(old) => old.host_dir.clone(),
            None => create_volume_from_image(self.ctx, self.start, self.spec, path).await?,
        };
        let is_image_content = old_volume.is_none();
        let image_id = if is_image_content { Some(self.image_id.to_owned()) } else { None };
        let source = CopySource { dir: source_dir.clone(), image_id };

        let security_context = skiff_api::pod::spec(self.pod).security_context.as_ref();
        let fs_group = security_context.and_then(|context| context.fs_group);
        match directory.copy_source_files_into_directory(source, fs_group).await {
            Ok(()) => Ok(true),
            Err(error) if WRITE_REFUSED_ERRORS.contains(&error.kind()) => Ok(false),
            Err(error) if is_image_content => Err(error).context(error_context(path)),
            // The old volume may contain the only copy of the user's data.
            Err(error) => Err(error).context(format!(
                "{}; save {source_dir:?} before you delete the pod",
                error_context(path)
            )),
        }
    }

    /// Warns the user about files that may get lost. The previous run of this container may have
    /// stored its files at `path` in an anonymous Docker volume. If so, records a warning Event.
    /// There is no Event if the files are known to have been copied to `directory` on the
    /// persistent volume.
    async fn warn_of_files_not_copied_to_claim(
        &self,
        directory: Option<&ClaimDirectory>,
        path: &Path,
        old_volumes: &[OldVolume],
    ) {
        for OldVolume { container, host_dir } in old_volumes {
            if container.label(labels::CONTAINER) != self.start.name {
                continue;
            }
            if let Some(directory) = directory
                && directory.is_copied_from(host_dir).await
            {
                continue;
            }
            let advice = match directory.filter(|directory| !directory.is_read_only()) {
                Some(_) => "Skiff copies them before it removes that container",
                None => "copy them before the container restarts again or the pod is deleted",
            };
            let message = format!(
                "the pod's volume may lack the previous container's files in {path:?}, which are \
                 in {host_dir:?} on the node; {advice}"
            );
            self.record_warning(NOT_ON_CLAIM, message);
        }
    }

    /// Records a warning Event if `directory` on the claim hides files that the image has at
    /// `path`.
    async fn warn_if_claim_hides_image_files(
        &self,
        directory: &ClaimDirectory,
        path: &Path,
    ) -> Result<()> {
        // To compare the image's files with those on the persistent volume, Docker must first copy
        // them out of the image. Skip this work if the directory got its files from this image.
        // Also skip it if the container only restarts with the same image.
        if directory.is_from_image(self.image_id).await {
            return Ok(());
        }
        let is_restart = containers_of(self.ctx, self.pod).await?.iter().any(|container| {
            container.label(labels::CONTAINER) == self.start.name
                && container.image_id == self.image_id
                && container.state != State::Created
        });
        if is_restart {
            return Ok(());
        }

        // Search for a file of the image that the persistent volume's mount hides from the
        // container. Skip the subdirectories of `path` where the container has other mounts.
        let image_dir = create_volume_from_image(self.ctx, self.start, self.spec, path).await?;
        let mut inner_mount_points = Vec::new();
        for mount in &self.spec.mounts {
            let mount_point = normalize_container_path(&mount.target);
            if let Ok(relative_path) = mount_point.strip_prefix(path) {
                inner_mount_points.push(relative_path.to_owned());
            }
        }
        let Some(file) = directory.find_hidden_file(image_dir, inner_mount_points).await? else {
            return Ok(());
        };

        let message = format!(
            "the container does not see its image's version of {file:?}, because the image's \
             VOLUME {path:?} is on the volume {volume:?}, which keeps the files that it already \
             has; if that directory holds data, no action is needed; if it holds program files, \
             move them to a path in the image that is not below the volume's mountPath",
            file = path.join(file),
            volume = directory.volume,
        );
        self.record_warning(IMAGE_FILES_HIDDEN, message);
        Ok(())
    }

    /// Records a Kubernetes Event of the type `Warning` about the container that is being created.
    fn record_warning(&self, reason: &str, message: String) {
        self.ctx.recorder.pod(self.pod, Some(&self.start.name), Severity::Warning, reason, message);
    }
}

/// Checks a pod that was already running when the agent started. A container may store files in a
/// temporary Docker volume, although their path is inside one of the pod's persistent volumes. If
/// so, records a warning Event. The containers keep running.
///
/// Also saves the pod's mounts, so that `skiff down` can rescue such files.
pub(super) async fn check_volumes_of_adopted_pod(ctx: &Context, pod: &Pod) {
    if !has_storage_volume(pod) {
        return;
    }
    // A failure is only logged, because the agent must adopt a pod even if the disk is full.
    if let Err(error) = save_mounts(pod, &ctx.config.pod_dir(uid(pod))).await {
        tracing::warn!(%error, "cannot save the pod's mounts, so `skiff down` rescues no files");
    }
    for container in &containers_of(ctx, pod).await.unwrap_or_default() {
        if container.is_running() {
            warn_of_anonymous_volumes(ctx, pod, container).await;
        }
    }
}

/// Records a warning Event for each of the container's anonymous volumes that hides part of a
/// storage volume of the pod. Files that the container writes there are deleted with the container.
pub(super) async fn warn_of_anonymous_volumes(ctx: &Context, pod: &Pod, container: &Container) {
    if !has_storage_volume(pod) {
        return;
    }
    let name = container.label(labels::CONTAINER);
    let Some(desired) = container_named(pod, name) else { return };

    // The file system of a running container is needed to follow the symbolic links in its image.
    let root = match container.state {
        State::Running { pid, .. } => Some(PathBuf::from(format!("/proc/{pid}/root"))),
        _ => None,
    };

    for (path, dir) in ctx.runtime.anonymous_volumes(&container.id).await.unwrap_or_default() {
        let Some(volume) = volume_name_at(&desired, root.as_deref(), &path).await else { continue };
        let hides_storage = storage_volume_names(pod).any(|storage_name| *storage_name == volume);
        if hides_storage {
            let mount = storage_mount_at(pod, &desired, &normalize_container_path(&path));
            let is_writable = mount.is_some_and(|mount| !is_read_only(pod, mount));
            let advice = if is_writable && has_unplaced_volumes(container) {
                "Skiff copies the files before it removes the container; to move them to the \
                 volume, scale the workload to 0, wait until its pods are gone, and scale it up"
                    .to_owned()
            } else {
                format!(
                    "the files are deleted with the container; to keep them, copy them, and add a \
                     writable volumeMount with a subPath at exactly {path:?}"
                )
            };
            let message = format!(
                "the image's VOLUME {path:?} is not on the volume {volume:?} but in {dir:?} on the \
                 node; {advice}"
            );
            ctx.recorder.pod(pod, Some(name), Severity::Warning, NOT_ON_CLAIM, message);
        }
    }
}

/// Whether the pod has a volume whose files are meant to outlast its containers.
fn has_storage_volume(pod: &Pod) -> bool {
    storage_volume_names(pod).next().is_some()
}

/// Returns the names of the pod's volumes whose files are meant to outlast its containers, such as
/// claims and host paths.
fn storage_volume_names(pod: &Pod) -> impl Iterator<Item = &String> {
    let volumes = skiff_api::pod::spec(pod).volumes.iter().flatten();
    volumes.filter(|volume| is_persistent_storage(volume)).map(|volume| &volume.name)
}

/// Returns the names of the pod's containers that share the files at `path` with the container
/// `desired`. These containers mount the same volume in the same way. Main
/// containers come before init containers.
fn containers_sharing_directory<'a>(pod: &'a Pod, desired: &Spec, path: &Path) -> Vec<&'a str> {
    // This closure describes how a container mounts the claim that contains `path`. Two containers
    // see the same files at `path` if their volume name, mount point, subpath and read-only flag
    // are equal.
    let mount_key = |container: &Spec| {
        let mount = storage_mount_at(pod, container, path)?.clone();
        let mount_point = normalize_container_path(&mount.mount_path);
        let is_read_only = mount.read_only == Some(true);
        Some((mount.name, mount_point, mount.sub_path, mount.sub_path_expr, is_read_only))
    };

    let pod_spec = skiff_api::pod::spec(pod);
    let containers = pod_spec.containers.iter().chain(pod_spec.init_containers.iter().flatten());
    containers
        .filter(|container| mount_key(container) == mount_key(desired))
        .map(|container| container.name.as_str())
        .collect()
}

/// An anonymous volume of an earlier container, which may contain the user's data. A container has
/// such a volume if one of its image's `VOLUME`s was not put on the claim.
struct OldVolume {
    /// The container to which the volume belongs.
    container: Container,
    /// The directory on the host that contains the volume's files.
    host_dir: PathBuf,
}

/// Finds the anonymous Docker volumes that the pod's earlier containers have at `path`. Checks the
/// most recent run of `desired`, and of each other container that mounts the same claim there.
async fn find_old_volumes(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    path: &Path,
) -> Result<Vec<OldVolume>> {
    let containers = containers_of(ctx, pod).await?;
    let mut volumes = Vec::new();
    for name in containers_sharing_directory(pod, desired, path) {
        let Some(container) = last_started_attempt(&containers, name) else { continue };
        if let Some(host_dir) = anonymous_volume_dir(ctx, &container.id, path).await? {
            volumes.push(OldVolume { container: container.clone(), host_dir });
        }
    }
    Ok(volumes)
}

/// Each restart creates a new Docker container. Returns the newest one for the pod's container
/// `name`, ignoring those that were created but never started.
fn last_started_attempt<'a>(containers: &'a [Container], name: &str) -> Option<&'a Container> {
    containers
        .iter()
        .filter(|container| container.label(labels::CONTAINER) == name)
        .filter(|container| container.state != State::Created)
        .max_by_key(|container| container.label(labels::ATTEMPT).parse::<u32>().ok())
}

/// Makes Docker copy the image's files at `path` into a new anonymous volume. Returns the volume's
/// directory on the host.
async fn create_volume_from_image(
    ctx: &Context,
    start: &Start,
    spec: &ContainerSpec,
    path: &Path,
) -> Result<PathBuf> {
    // Docker copies an image's files into an anonymous volume only when it creates a container. So
    // create a temporary container, and never start it. The real container will have the same name
    // and replace it, just as after an interrupted start.
    let id = create_container(ctx, spec, &start.shared).await?;
    anonymous_volume_dir(ctx, &id, path).await?.with_context(|| {
        format!("Docker did not create an anonymous volume for the image's VOLUME {path:?}")
    })
}

/// Returns the host directory of the container `id`'s anonymous volume at `path`. Returns `None` if
/// the container has no such volume.
async fn anonymous_volume_dir(ctx: &Context, id: &str, path: &Path) -> Result<Option<PathBuf>> {
    for (mount_point, host_dir) in ctx.runtime.anonymous_volumes(id).await? {
        if normalize_container_path(&mount_point) == path {
            return Ok(Some(host_dir));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn main_containers_with_the_same_directory_come_first() {
        let container = |name: &str, sub_path: &str| {
            let mount = json!({"name": "v", "mountPath": "/db", "subPath": sub_path});
            json!({"name": name, "volumeMounts": [mount]})
        };
        let pod = crate::pod::testing::pod(json!({
            "initContainers": [container("init", "a")],
            "containers": [{"name": "none"}, container("other", "b"), container("db", "a")],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "v"}}],
        }));
        let init = container_named(&pod, "init").unwrap();
        assert_eq!(
            containers_sharing_directory(&pod, &init, Path::new("/db/data")),
            ["db", "init"]
        );
    }
}
