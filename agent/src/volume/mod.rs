//! Volumes: prepares the directories of a pod's `volumes` and the mounts of its containers.
//!
//! This module reads ConfigMaps, Secrets, claims and tokens through [`Lookup`]. It writes only
//! below `DATA/pods/UID/` and `DATA/volumes/`, where `DATA` is the data directory. As an exception,
//! it creates the directories that `hostPath` volumes require. It is safe to prepare a volume
//! again. If an API object has changed meanwhile, this updates the volume's files.
//!
//! Secret data is kept in memory (tmpfs), never on disk. Mounts are created in the host's mount
//! namespace, because Docker uses that namespace.
//!
//! Volumes that no container uses are skipped. An image volume is a copy of the image's files,
//! which is created once for the pod (module `image`).
//!
//! Claims and network storage are set up by a volume driver (module `driver`), which mounts them in
//! the kubelet's directory.

mod access;
mod archive;
mod atomic;
pub mod claims;
mod container;
pub(crate) mod csi;
pub(crate) mod declared;
pub(crate) mod driver;
mod drivers;
mod empty_dir;
mod first_copy;
pub(crate) mod for_add_ons;
mod hanging;
mod hidden_files;
mod host_path;
mod image;
mod lab_mounts;
pub(crate) mod local;
mod marks;
mod mount_points;
pub(crate) mod mounts;
pub(crate) mod nfs;
mod on_node;
pub(crate) mod overfilled;
mod ownership;
pub(crate) mod payload;
pub(crate) mod persistent;
mod record;
#[cfg(test)]
mod release_tests;
pub(crate) mod rescue;
pub(crate) mod shared;
mod subpath;
pub(crate) mod transfer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ConfigMap, ImageVolumeSource, PersistentVolume, Pod, Secret, ServiceAccountTokenProjection,
    Volume,
};
use skiff_util::panics::{self, Work};
use tokio::io::{AsyncReadExt, AsyncSeekExt};

use drivers::WantedVolume;
use marks::{is_set_up_for_any_pod, mark_volume_as_prepared, prepared_volume_marker_path};
use skiff_api::messages::{self, UNSUPPORTED_VOLUME};
use skiff_api::pod::{all_containers, spec};
use skiff_api::reasons;

use crate::env::Sources;
use crate::error::describe;
use crate::runtime::Tar;

pub(crate) use access::VolumesSetUpByDrivers;
pub(crate) use container::container_mounts;
pub(crate) use container::{is_recursive_read_only, normalize_mount_path};
pub(crate) use drivers::Drivers;
pub(crate) use host_path::restore_host_paths;

/// The timeout for reading a volume's API objects. It applies only if the pod can keep using the
/// volume's existing files.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Reasons why a volume cannot be prepared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    /// An API object or a path that the volume needs is missing or invalid.
    #[error("{}", messages::volume_failed("MountVolume.SetUp", .volume, .message))]
    Mount {
        /// The volume's name.
        volume: String,
        /// The message that explains why the volume cannot be prepared.
        message: String,
    },
    /// The image of an image volume is unavailable.
    #[error(transparent)]
    Image(#[from] NoImage),
}

/// The error for an image volume whose image is unavailable. It has the same reason that a
/// container with this image would show.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct NoImage {
    /// The reason as Kubernetes spells it, such as `ErrImagePull`.
    pub reason: &'static str,
    /// The error message.
    pub message: String,
}

impl VolumeError {
    /// Returns the reason to show in the Event and in the waiting state of the pod's containers.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Mount { .. } => reasons::FAILED_MOUNT,
            Self::Image(error) => error.reason,
        }
    }
}

/// Provides what a pod's volumes need from outside, such as API objects, tokens and images.
#[async_trait]
pub(crate) trait Lookup: Send + Sync {
    /// Reads a ConfigMap in the pod's namespace. Returns `Ok(None)` if the ConfigMap does not
    /// exist.
    async fn config_map(&self, name: &str) -> anyhow::Result<Option<Arc<ConfigMap>>>;
    /// Reads a Secret in the pod's namespace. Returns `Ok(None)` if the Secret does not exist.
    async fn secret(&self, name: &str) -> anyhow::Result<Option<Arc<Secret>>>;
    /// Returns a token for the pod's service account, and the time at which to renew the token.
    async fn token(&self, projection: &ServiceAccountTokenProjection) -> anyhow::Result<Token>;
    /// Returns the PersistentVolume that a claim is bound to. If `owned` is true, the pod must be
    /// the owner of the claim.
    async fn claimed_volume(&self, claim: &str, owned: bool) -> anyhow::Result<PersistentVolume>;
    /// Returns the image as a tar archive. Pulls the image first if its pull policy requires that.
    async fn image(&self, source: &ImageVolumeSource) -> Result<Tar, NoImage>;
    /// Returns the directories of all pods on this node that have not finished yet.
    fn active_pod_dirs(&self) -> Vec<PathBuf> {
        Vec::new()
    }
    /// Returns whether the files of volumes need SELinux labels on this node.
    async fn needs_labels(&self) -> anyhow::Result<bool> {
        Ok(false)
    }
    /// Returns whether the PersistentVolume dates from Skiff 0.1.0. See [`skiff_api::upgrade`].
    async fn is_inherited(&self, _volume: &PersistentVolume) -> Result<bool, kube::Error> {
        Ok(false)
    }
    /// Records a warning Event for the pod.
    fn warn(&self, _reason: &str, _message: String) {}
}

/// A service account's token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The token itself.
    pub token: String,
    /// The time at which the token must be renewed.
    pub renew_at: Timestamp,
}

/// The prepared volumes of a pod.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    /// The prepared volumes with their paths on the host, by volume name.
    pub paths: BTreeMap<String, Prepared>,
    /// The earliest time at which one of the volumes must be prepared again.
    pub renew_at: Option<Timestamp>,
    /// The first error that occurred while a volume was updated. That volume keeps its earlier
    /// content, so the pod can still use it.
    pub failed: Option<VolumeError>,
}

impl Volumes {
    /// Moves the next renewal to `deadline`, unless an earlier renewal is already planned.
    fn schedule_refresh_no_later_than(&mut self, deadline: Timestamp) {
        if deadline < self.renew_at.unwrap_or(Timestamp::MAX) {
            self.renew_at = Some(deadline);
        }
    }
}

/// A volume that is prepared on the host, so that containers can mount it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Prepared {
    /// The volume's directory or file on the host.
    pub path: PathBuf,
    /// Whether the volume is read-only for containers.
    pub read_only: bool,
    /// Whether the volume is an image volume.
    pub of_image: bool,
}

/// The error for a container whose volume mounts cannot be prepared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct NoMount {
    /// The container's waiting reason: `CreateContainerConfigError`, or
    /// `CreateContainerError` for errors that the kubelet gets from its runtime.
    pub reason: &'static str,
    /// The message that explains why the mount cannot be prepared.
    pub message: String,
}

/// The directory of a volume within the pod's directory.
pub(crate) fn volume_path(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumes").join(volume)
}

/// Prepares the volumes of `pod`, or updates them if they already exist.
///
/// `known` contains the volumes that an earlier call has prepared. Each call updates the volumes
/// that are made from API objects, such as ConfigMaps. As in the kubelet, other volumes are set up
/// only once.
///
/// This function fails only for a volume that has no content yet. If an update fails, the volume
/// keeps its old content and does not delay the other volumes. So a pod keeps running while the API
/// server is unavailable or an object is missing. It can also start again after a restart of the
/// container runtime.
pub(crate) async fn prepare(
    drivers: &Drivers,
    pod: &Pod,
    pod_dir: &Path,
    sources: &Sources,
    lookup: &dyn Lookup,
    known: &Volumes,
) -> Result<Volumes, VolumeError> {
    let mut volumes = Volumes::default();
    let (driver_volumes, plain_volumes): (Vec<&Volume>, Vec<&Volume>) = spec(pod)
        .volumes
        .iter()
        .flatten()
        .filter(|volume| is_used_by_any_container(pod, &volume.name))
        .partition(|volume| needs_volume_driver(volume));
    for volume in plain_volumes {
        let is_set_up_once = !payload::is_made_from_api_objects(volume);
        if is_set_up_once && let Some(prepared) = known.paths.get(&volume.name) {
            volumes.paths.insert(volume.name.clone(), prepared.clone());
            continue;
        }
        let wanted = WantedVolume { pod, volume, pod_dir, lookup };
        let prepared = match prepare_volume_without_driver(wanted, sources, &mut volumes).await {
            Ok(prepared) => prepared,
            Err(error) => {
                let Some(earlier) = find_previously_prepared(volume, pod_dir) else {
                    // This volume may have failed because its Secret does not exist yet. The
                    // secrets-store CSI driver creates Secrets only after the pod has mounted that
                    // driver's volume. So mount the pod's CSI volumes before returning the error.
                    for &volume in &driver_volumes {
                        if volume.csi.is_some() {
                            let wanted = WantedVolume { pod, volume, pod_dir, lookup };
                            Box::pin(drivers.prepare(wanted, false, &mut volumes)).await?;
                        }
                    }
                    return Err(error);
                };
                volumes.failed.get_or_insert(error);
                earlier
            }
        };
        volumes.paths.insert(volume.name.clone(), prepared);
    }
    // Prepare the volumes that need a driver last, because a driver's error ends this function. The
    // volumes with service account tokens have then already been renewed.
    for volume in driver_volumes {
        let wanted = WantedVolume { pod, volume, pod_dir, lookup };
        let is_known = known.paths.contains_key(&volume.name);
        let prepared = Box::pin(drivers.prepare(wanted, is_known, &mut volumes)).await?;
        if !is_known {
            host_path::warn_if_not_shared(&prepared.path, pod_dir, lookup).await;
        }
        volumes.paths.insert(volume.name.clone(), prepared);
    }
    Ok(volumes)
}

fn needs_volume_driver(volume: &Volume) -> bool {
    let is_plain =
        volume.empty_dir.is_some() || volume.host_path.is_some() || volume.image.is_some();
    !is_plain && !payload::is_made_from_api_objects(volume)
}

/// Returns the volume as it was prepared earlier for this pod, or `None` if it was never prepared.
fn find_previously_prepared(volume: &Volume, pod_dir: &Path) -> Option<Prepared> {
    if payload::is_made_from_api_objects(volume) {
        let path = volume_path(pod_dir, &volume.name);
        let has_files = atomic::has_complete_set_of_files(&path);
        return has_files.then_some(Prepared { path, read_only: true, of_image: false });
    }
    let path = std::fs::read_link(prepared_volume_marker_path(pod_dir, &volume.name)).ok()?;
    Some(Prepared { path, read_only: is_read_only_claim(volume), of_image: false })
}

/// Returns whether the volume refers to a claim and sets `readOnly`.
fn is_read_only_claim(volume: &Volume) -> bool {
    let claim = volume.persistent_volume_claim.as_ref();
    claim.is_some_and(|claim| claim.read_only == Some(true))
}

async fn prepare_volume_without_driver(
    wanted: WantedVolume<'_>,
    sources: &Sources,
    volumes: &mut Volumes,
) -> Result<Prepared, VolumeError> {
    let WantedVolume { volume, pod_dir, lookup, .. } = wanted;
    let failed = |error: anyhow::Error| VolumeError::Mount {
        volume: volume.name.clone(),
        message: describe(&error),
    };
    if let Some(source) = &volume.image {
        let path = match image::find_unpacked_volume(pod_dir, &volume.name) {
            Ok(path) => path,
            Err(image::ImageVolumeNotUnpacked { destination: path }) => {
                let tar = lookup.image(source).await?;
                image::unpack_image(tar, &path).await.map_err(|error| failed(error.into()))?;
                path
            }
        };
        return Ok(Prepared { path, read_only: true, of_image: true });
    }
    prepare_non_image_volume(wanted, sources, volumes).await.map_err(failed)
}

/// Prepares an `emptyDir` volume, a `hostPath` volume, or a volume that is made from API objects.
async fn prepare_non_image_volume(
    wanted: WantedVolume<'_>,
    sources: &Sources,
    volumes: &mut Volumes,
) -> anyhow::Result<Prepared> {
    let WantedVolume { pod, volume, pod_dir, lookup } = wanted;
    let fs_group = spec(pod).security_context.as_ref().and_then(|context| context.fs_group);
    let dir = volume_path(pod_dir, &volume.name);
    let owned_pod_dir = pod_dir.to_owned();
    let name = volume.name.clone();
    if let Some(source) = &volume.empty_dir {
        let medium = empty_dir::resolve_medium(pod, source, &sources.allocatable)?;
        let group = fs_group.and_then(|group| u32::try_from(group).ok());
        let target = dir.clone();
        let create_dir = move || {
            empty_dir::ensure_empty_dir(&target, &medium, group)
                .map(|()| expose_empty_dir_to_add_ons(&owned_pod_dir, &name))
        };
        run_blocking(create_dir).await?;
        return Ok(Prepared { path: dir, ..Prepared::default() });
    }
    if let Some(host) = &volume.host_path {
        let path = host_path::prepare(host, pod_dir).await?;
        // This volume is prepared again while another volume of the pod fails. Warn only once.
        if find_previously_prepared(volume, pod_dir).is_none() {
            host_path::warn_if_not_shared(&path, pod_dir, lookup).await;
        }
        mark_volume_as_prepared(pod_dir, &name, &path)?;
        return Ok(Prepared { path, ..Prepared::default() });
    }
    let timeout =
        if atomic::has_complete_set_of_files(&dir) { LOOKUP_TIMEOUT } else { Duration::MAX };
    let gathered =
        tokio::time::timeout(timeout, payload::collect_payload(pod, volume, sources, lookup)).await;
    let content = gathered.map_err(|_| anyhow!("the API server did not respond in time"))??;
    let content =
        content.with_context(|| format!("this kind of volume is {UNSUPPORTED_VOLUME}"))?;
    if let Some(renew_at) = content.renew_at {
        volumes.schedule_refresh_no_later_than(renew_at);
    }
    let target = dir.clone();
    run_blocking(move || {
        mounts::ensure_dir(&target, 0o755)?;
        if content.secret {
            mounts::ensure_tmpfs(&target, "mode=755")?;
        }
        atomic::write_atomically(&target, &content.files, fs_group)
    })
    .await?;
    Ok(Prepared { path: dir, read_only: true, of_image: false })
}

/// Whether any container of the pod refers to the volume.
fn is_used_by_any_container(pod: &Pod, volume: &str) -> bool {
    all_containers(pod).iter().any(|container| {
        let sources =
            container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
        container.volume_mounts.iter().flatten().any(|mount| mount.name == volume)
            || container.volume_devices.iter().flatten().any(|device| device.name == volume)
            || sources
                .filter_map(|from| from.file_key_ref.as_ref())
                .any(|key| key.volume_name == volume)
    })
}

/// Returns the data directory `DATA`, given a pod's directory `DATA/pods/UID`.
fn data_dir_of(pod_dir: &Path) -> &Path {
    pod_dir.ancestors().nth(2).unwrap_or(pod_dir)
}

/// Creates the pod's two directories: one in the data directory, and one in the kubelet's
/// directory, where add-ons look for pods.
pub(crate) fn ensure_pod_dirs(pod_dir: &Path) -> std::io::Result<()> {
    mounts::ensure_dir(pod_dir, 0o700)?;
    // Failures are only logged, because the agent must adopt a running pod even if the disk is
    // full.
    if let Err(error) = marks::mark_volumes_as_temporary(pod_dir) {
        tracing::warn!(%error, "cannot mark the pod's volumes, so they stay until it is deleted");
    }
    if let Err(error) = mounts::ensure_dir(&record::kubelet_pod_dir(pod_dir), 0o750) {
        tracing::warn!(
            %error,
            "cannot create the pod's entry in the kubelet's directory, so add-ons will not find it"
        );
    }
    Ok(())
}

/// Bind-mounts an `emptyDir` volume into the kubelet's directory, where backup tools look for it. A
/// failure is only logged, because the pod does not need this mount.
fn expose_empty_dir_to_add_ons(pod_dir: &Path, name: &str) {
    let kubelet_dir = record::kubelet_pod_dir(pod_dir);
    let target = kubelet_dir.join("volumes/kubernetes.io~empty-dir").join(name);
    if kubelet_dir.exists()
        && let Err(error) = mounts::ensure_bind_mount(&volume_path(pod_dir, name), &target)
    {
        tracing::warn!(
            %error,
            ?target,
            "cannot mount the volume in the kubelet's directory, so add-ons will not find it"
        );
    }
}

/// Returns whether the pod has a volume that its driver still has to tear down.
pub(crate) fn has_volumes_to_tear_down(pod_dir: &Path) -> bool {
    record::records_dir(pod_dir).exists()
}

/// Removes a pod's files to free disk space, but keeps the records that drivers need for the
/// teardown. Returns false if only these records were left, so that nothing was removed.
pub(crate) async fn remove_files_except_teardown_info(pod_dir: &Path) -> std::io::Result<bool> {
    if !has_volumes_to_tear_down(pod_dir) {
        return remove(pod_dir).await.map(|()| true);
    }
    let mut parts: Vec<_> =
        std::fs::read_dir(pod_dir)?.flatten().map(|entry| entry.path()).collect();
    parts.retain(|part| *part != record::records_dir(pod_dir));
    for part in &parts {
        mounts::detach_and_remove_tree(part).await?;
    }
    Ok(!parts.is_empty())
}

/// Removes the volumes in the directory of a finished pod. The containers' termination messages are
/// kept. So are the `emptyDir` volumes unless they are marked as temporary (see `marks.rs`).
pub(crate) async fn remove_volumes_of_finished_pod(pod_dir: &Path) -> std::io::Result<()> {
    let mut parts = vec![pod_dir.join("subpaths")];
    if marks::are_volumes_temporary(pod_dir) {
        parts.push(pod_dir.join("volumes"));
    }
    parts.extend([pod_dir.join("set-up"), record::kubelet_pod_dir(pod_dir)]);
    for part in parts {
        run_blocking(move || mounts::unmount_and_remove_tree(&part)).await?;
    }
    Ok(())
}

/// Removes a pod's directory and unmounts everything below it. If a driver has not torn down its
/// volume yet, the volume is only unmounted, without a call to the driver.
pub(crate) async fn remove(pod_dir: &Path) -> std::io::Result<()> {
    if has_volumes_to_tear_down(pod_dir) {
        mounts::detach_and_remove_tree(&pod_dir.join("subpaths")).await?;
        let layout = crate::layout::Layout::of(data_dir_of(pod_dir));
        let rescued =
            Box::pin(csi::keep_files_of_unmounted_volumes(&layout, record::pod_uid_of(pod_dir)))
                .await;
        rescued.map_err(|error| std::io::Error::other(format!("{error:#}")))?;
        mounts::detach_and_remove_tree(&record::kubelet_pod_dir(pod_dir)).await?;
    }
    let dir = pod_dir.to_path_buf();
    run_blocking(move || {
        mounts::unmount_and_remove_tree(&record::kubelet_pod_dir(&dir))?;
        mounts::unmount_and_remove_tree(&dir)
    })
    .await
}

/// Reads at most the last `bytes` bytes of a file. The limit matters because a container can write
/// to the file, and can make it arbitrarily long.
pub(crate) async fn read_file_tail(path: &Path, bytes: usize) -> std::io::Result<Vec<u8>> {
    let mut file = tokio::fs::File::open(path).await?;
    let start = file.metadata().await?.len().saturating_sub(bytes as u64);
    file.seek(std::io::SeekFrom::Start(start)).await?;
    let mut tail = Vec::new();
    file.take(bytes as u64).read_to_end(&mut tail).await?;
    Ok(tail)
}

/// Reads at most the first `bytes` bytes of the file `sub` in the volume at `root`. Containers can
/// write to the volume. So this function reads only regular files, and follows no symbolic link
/// that leaves the volume.
pub(crate) async fn read_file_in_volume(
    root: &Path,
    sub: &str,
    bytes: usize,
) -> std::io::Result<String> {
    let root = root.to_owned();
    let sub = sub.to_owned();
    let content =
        run_blocking(move || subpath::read_file_start(&root, Path::new(&sub), bytes)).await?;
    String::from_utf8(content).map_err(std::io::Error::other)
}

/// Opens the file or directory `sub` inside `root`. Other processes can write to `root`. So this
/// function rejects all other file types, and follows no symbolic link that leaves `root`.
pub(crate) async fn open_inside_directory(
    root: &Path,
    sub: &str,
) -> std::io::Result<std::fs::File> {
    let root = root.to_owned();
    let sub = sub.to_owned();
    run_blocking(move || subpath::open_to_read(&root, Path::new(&sub))).await
}

/// Runs blocking file operations on a separate thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    let done = panics::spawn_blocking(Work::Pod, "files of a volume", work);
    done.await.map_err(std::io::Error::other)?
}
