//! Saves *stranded files* before their container is removed. Such files are below the mount point
//! of a claim, but not on the claim. As in [`super::declared`], a claim also stands for `nfs`,
//! `hostPath` and inline `csi` volumes.
//!
//! A container that lacks the label `skiff.volumes-placed` can keep an image's `VOLUME` in an
//! anonymous volume, even if its path is below the mount point of a claim. Docker deletes that
//! volume with its container, although the user expects the files on the claim. A rescue never
//! overwrites a file, and is safe to repeat.
//!
//! The rescue needs the pod's mounts, but `skiff down` cannot ask the API server for them. So the
//! agent saves the mounts in `DATA/pods/UID/mounts.json` when it adopts a pod.

mod copy;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{self as v1, Pod, PodSpec};
use skiff_api::pod::{container_named, spec};
use skiff_util::files::Access;

use super::container::bind_dir_of;
use super::declared::{is_persistent_storage, normalize_container_path, storage_mount_at};
use super::marks::prepared_volume_marker_path;
use super::{is_read_only_claim, mounts, run_blocking};
use crate::runtime::{Container, Runtime, RuntimeError, State, labels};
use copy::{AnonymousVolume, Destination, Saved};

const MOUNTS_FILE: &str = "mounts.json";

/// Saves the stranded files of one pod's containers. The pod's volumes must still be set up.
pub(crate) struct Rescuer<'a> {
    runtime: &'a dyn Runtime,
    pod_dir: PathBuf,
    pod: Pod,
}

impl<'a> Rescuer<'a> {
    /// Takes the mounts from the pod's directory, or else from `pod`. Returns `None` if the pod has
    /// no claim, or if its mounts are unknown.
    pub(crate) fn new(
        runtime: &'a dyn Runtime,
        pod_dir: PathBuf,
        pod: Option<&Pod>,
    ) -> Option<Self> {
        // The saved mounts come first, because a pod that has vanished from the API has no mounts.
        let pod = read_saved_mounts(&pod_dir).or_else(|| pod.map(copy_mounts))?;
        let has_claim = spec(&pod).volumes.iter().flatten().any(is_persistent_storage);
        has_claim.then_some(Self { runtime, pod_dir, pod })
    }

    /// Saves the stranded files of `container`, and stops it if it has any. `containers` must
    /// include all containers of the pod. Returns a message for each directory that was saved.
    ///
    /// If this fails, the container must not be removed.
    pub(crate) async fn save_files(
        &self,
        container: &Container,
        containers: &[Container],
    ) -> Result<Vec<String>, RuntimeError> {
        let mut messages = Vec::new();
        for volume in self.find_anonymous_volumes(container).await? {
            if container.is_running() {
                // The files must not change during the copy.
                self.runtime.stop(&container.id, Duration::ZERO).await?;
            }

            let AnonymousVolume { path, host_dir, claim_mount, .. } = &volume;
            let volume_name = &claim_mount.name;
            let destination = self.choose_destination(container, containers);
            let saved = volume.save(&self.pod_dir, destination).await.map_err(|error| {
                RuntimeError::Refused(format!(
                    "cannot copy the image's VOLUME {path:?} to the volume {volume_name:?}: \
                     {error}; Skiff keeps the container until you repair the volume, or move the \
                     files out of {host_dir:?} on the node"
                ))
            })?;
            let place = match saved {
                None => continue,
                Some(Saved::OnClaim(dir)) => format!("the directory {dir:?} of that volume"),
                Some(Saved::OnNode(dir)) => format!(
                    "{dir:?} on the node, because it cannot write to that volume; move or delete \
                     the files there"
                ),
            };
            let message = format!(
                "the image's VOLUME {path:?} was not on the volume {volume_name:?}, so Skiff has \
                 copied its files to {place}"
            );
            tracing::warn!(pod = container.label(labels::POD_NAME), "{message}");
            messages.push(message);
        }
        Ok(messages)
    }

    /// Returns whether `container` may have stranded files. This does not touch the pod's claims.
    pub(crate) async fn may_have_files(&self, container: &Container) -> bool {
        let Ok(volumes) = self.find_anonymous_volumes(container).await else { return true };
        for volume in volumes {
            if volume.has_files().await.unwrap_or(true) {
                return true;
            }
        }
        false
    }

    /// Finds the container's anonymous volumes that hide a part of a claim.
    async fn find_anonymous_volumes(
        &self,
        container: &Container,
    ) -> Result<Vec<AnonymousVolume>, RuntimeError> {
        let mut found = Vec::new();
        let desired = container_named(&self.pod, container.label(labels::CONTAINER));
        let Some(desired) = desired.filter(|_| container.state != State::Created) else {
            return Ok(found);
        };
        let anonymous_volumes = match self.runtime.anonymous_volumes(&container.id).await {
            Err(RuntimeError::NotFound(_)) => return Ok(found),
            result => result?,
        };

        for (path, host_dir) in anonymous_volumes {
            let path = normalize_container_path(&path);
            let Some(mount) = storage_mount_at(&self.pod, &desired, &path) else { continue };
            let is_mount_point = normalize_container_path(&mount.mount_path) == path;
            // The marker goes with the volume's teardown, which follows a successful rescue.
            let is_set_up = prepared_volume_marker_path(&self.pod_dir, &mount.name).is_symlink();
            if is_read_only(&self.pod, mount) || is_mount_point || !is_set_up {
                continue;
            }
            let expanded_sub_path = self.find_expanded_sub_path(&desired, mount).await;
            found.push(AnonymousVolume {
                container_id: container.id.clone(),
                path,
                host_dir,
                claim_mount: mount.clone(),
                expanded_sub_path,
                has_unplaced_volumes: has_unplaced_volumes(container),
            });
        }
        Ok(found)
    }

    /// Returns the bind mount through which the container got the directory of a `subPathExpr`.
    async fn find_expanded_sub_path(
        &self,
        desired: &v1::Container,
        mount: &v1::VolumeMount,
    ) -> Option<PathBuf> {
        if mount.sub_path_expr.as_deref().is_none_or(str::is_empty) {
            return None;
        }
        let index = desired.volume_mounts.as_ref()?.iter().rposition(|other| other == mount)?;
        let path = bind_dir_of(&self.pod_dir, &mount.name, &desired.name).join(index.to_string());
        mounts::is_mounted(&path).await.unwrap_or(false).then_some(path)
    }

    /// Only the last run of a main container has the files that the next container should see.
    fn choose_destination(&self, container: &Container, containers: &[Container]) -> Destination {
        let name = container.label(labels::CONTAINER);
        let attempt_of = |run: &Container| run.label(labels::ATTEMPT).parse::<u32>().ok();
        let is_later_run = |run: &Container| {
            run.label(labels::POD_UID) == container.label(labels::POD_UID)
                && run.label(labels::CONTAINER) == name
                && run.state != State::Created
                && attempt_of(run) > attempt_of(container)
        };
        let is_main = spec(&self.pod).containers.iter().any(|desired| desired.name == name);
        if is_main && !containers.iter().any(is_later_run) {
            Destination::HiddenDirectory
        } else {
            Destination::Beside
        }
    }
}

/// Whether `container` was created without an attempt to put its image's `VOLUME`s on the pod's
/// volumes, as by Skiff 0.1.6. Only the files of such a container are kept on the node, because
/// each restart of a new container would add another copy there.
pub(crate) fn has_unplaced_volumes(container: &Container) -> bool {
    container.label(labels::VOLUMES_PLACED).is_empty()
}

/// Whether the pod asks for a read-only volume. It then expects no files there, so none are saved.
pub(crate) fn is_read_only(pod: &Pod, mount: &v1::VolumeMount) -> bool {
    let mut volumes = spec(pod).volumes.iter().flatten();
    let volume = volumes.find(|volume| volume.name == mount.name);
    let nfs = volume.and_then(|volume| volume.nfs.as_ref());
    mount.read_only == Some(true)
        || volume.is_some_and(is_read_only_claim)
        || nfs.is_some_and(|nfs| nfs.read_only == Some(true))
}

/// Saves the pod's volumes and mounts in its directory, for a later [`Rescuer`].
pub(crate) async fn save_mounts(pod: &Pod, pod_dir: &Path) -> io::Result<()> {
    let text = serde_json::json!(copy_mounts(pod)).to_string();
    let file = pod_dir.join(MOUNTS_FILE);
    run_blocking(move || skiff_util::files::ensure(&file, text.as_bytes(), Access::Private)).await
}

fn read_saved_mounts(pod_dir: &Path) -> Option<Pod> {
    let bytes = std::fs::read(pod_dir.join(MOUNTS_FILE)).ok()?;
    skiff_codec::decode(&serde_json::from_slice(&bytes).ok()?).ok()
}

/// Returns a copy of the pod that has only its volumes and its containers' mounts.
fn copy_mounts(pod: &Pod) -> Pod {
    let reduce_container = |container: &v1::Container| v1::Container {
        name: container.name.clone(),
        volume_mounts: container.volume_mounts.clone(),
        ..Default::default()
    };
    let full_spec = spec(pod);
    let init_containers = full_spec.init_containers.iter().flatten();
    let reduced_spec = PodSpec {
        containers: full_spec.containers.iter().map(reduce_container).collect(),
        init_containers: Some(init_containers.map(reduce_container).collect()),
        volumes: full_spec.volumes.clone(),
        ..PodSpec::default()
    };
    Pod { spec: Some(reduced_spec), ..Pod::default() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::pod::testing;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;
    use crate::volume::marks::mark_volume_as_prepared;

    #[tokio::test]
    async fn the_saved_mounts_suffice_for_a_rescue() {
        let claim = json!({"name": "v", "persistentVolumeClaim": {"claimName": "v"}});
        let system_dir = json!({"name": "v", "hostPath": {"path": "/var/lib"}});
        for (source, is_saved) in [(claim, true), (system_dir, false)] {
            let pod_dir = tempfile::tempdir().unwrap();
            let volume = tempfile::tempdir().unwrap();
            let anonymous = tempfile::tempdir().unwrap();
            fs::write(anonymous.path().join("table"), "rows").unwrap();
            mark_volume_as_prepared(pod_dir.path(), "v", volume.path()).unwrap();
            // The fake runtime puts the anonymous volume at `/data`.
            let pod = testing::pod(json!({
                "containers": [{"name": "db", "volumeMounts": [{"name": "v", "mountPath": "/"}]}],
                "volumes": [source],
            }));
            save_mounts(&pod, pod_dir.path()).await.unwrap();

            let runtime = FakeRuntime::new();
            runtime.add_image("img:1");
            runtime.add_anonymous_volume(anonymous.path());
            let container_spec = ContainerSpec {
                image: "img:1".into(),
                labels: [(labels::CONTAINER.to_owned(), "db".to_owned())].into(),
                ..ContainerSpec::default()
            };
            let id = runtime.create(&container_spec).await.unwrap();
            runtime.start(&id).await.unwrap();
            let container = runtime.inspect(&id).await.unwrap();

            let rescuer = Rescuer::new(&runtime, pod_dir.path().to_owned(), None).unwrap();
            assert_eq!(rescuer.may_have_files(&container).await, is_saved, "{source}");
            rescuer.save_files(&container, &[]).await.unwrap();
            assert_eq!(volume.path().join("data/table").exists(), is_saved, "{source}");
            assert_eq!(runtime.inspect(&id).await.unwrap().is_running(), !is_saved, "{source}");
        }
    }
}
