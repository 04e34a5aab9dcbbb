//! Volumes: prepares the directories of a pod's `volumes` and the mounts of its
//! containers.
//!
//! Reads config maps, secrets, claims and tokens through [`Lookup`]. Writes only below
//! `DATA/pods/UID/` and `DATA/volumes/`, except for directories that a `hostPath` asks
//! to create. Preparing is repeatable; repeating it after an object has changed updates
//! the volume.
//!
//! Secret data is kept in memory (tmpfs), never on disk. Mounts are created in the
//! machine's mount namespace, which Docker uses.
//!
//! Volumes that no container uses are skipped. An image volume is a copy (`image`),
//! created once for the pod.
//!
//! Claims and network storage go through a `driver`, which mounts in the kubelet's directory.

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
pub(crate) mod local;
mod marks;
mod mount_points;
pub mod mounts;
pub(crate) mod nfs;
mod on_node;
mod ownership;
pub mod payload;
pub mod persistent;
mod record;
pub mod shared;
mod subpath;
pub(crate) mod transfer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ConfigMap, ImageVolumeSource, PersistentVolume, Pod, Secret, ServiceAccountTokenProjection,
    Volume,
};
use tokio::io::{AsyncReadExt, AsyncSeekExt};

use drivers::WantedVolume;
use marks::{is_set_up_for_any_pod, set_up_marker_path, write_set_up_marker};
use skiff_api::messages::{self, UNSUPPORTED_VOLUME};
use skiff_api::pod::{all_containers, spec};
use skiff_api::reasons;

use crate::env::Sources;
use crate::error::StepError;
use crate::runtime::Tar;

pub(crate) use access::DriverVolumeAccess;
pub use container::container_mounts;
pub(crate) use container::{is_recursive_read_only, normalize_mount_path};
pub(crate) use drivers::Drivers;
pub(crate) use host_path::restore_host_paths;

/// Time-out for reading the objects of a volume that already has content.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Reasons why a volume cannot be prepared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    /// An object or path is missing or invalid.
    #[error("{}", messages::volume_failed("MountVolume.SetUp", .volume, .message))]
    Mount {
        /// The volume's name.
        volume: String,
        /// The cause.
        message: String,
    },
    /// The image is unavailable.
    #[error(transparent)]
    Image(#[from] NoImage),
}

/// An unavailable image, with the reason that a container would show.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct NoImage {
    /// Reason in Kubernetes' spelling, such as `ErrImagePull`.
    pub reason: &'static str,
    /// The error message.
    pub message: String,
}

impl VolumeError {
    /// Reason for the event and for the pod's waiting state.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Mount { .. } => reasons::FAILED_MOUNT,
            Self::Image(error) => error.reason,
        }
    }
}

/// API objects that volumes need.
#[async_trait]
pub trait Lookup: Send + Sync {
    /// A config map of the pod's namespace; `Ok(None)` if it is missing.
    async fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, String>;
    /// A secret of the pod's namespace.
    async fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, String>;
    /// A token for the pod's service account, with its renewal time.
    async fn token(&self, projection: &ServiceAccountTokenProjection) -> Result<Token, String>;
    /// The volume to which a claim is bound. With `owned`, the claim must belong to the
    /// pod.
    async fn claimed_volume(&self, claim: &str, owned: bool) -> Result<PersistentVolume, String>;
    /// The image as a tar, pulled by its policy.
    async fn image(&self, source: &ImageVolumeSource) -> Result<Tar, NoImage>;
    /// Directories of the node's pods that have not ended.
    fn active_pod_dirs(&self) -> Vec<PathBuf> {
        Vec::new()
    }
    /// Whether volumes need SELinux labels.
    async fn needs_labels(&self) -> Result<bool, String> {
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
    /// Renewal time.
    pub renew_at: Timestamp,
}

/// The prepared volumes of a pod.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    /// Paths on the host by volume name.
    pub paths: BTreeMap<String, Prepared>,
    /// Time at which a volume must be prepared again.
    pub renew_at: Option<Timestamp>,
    /// The first error of a volume that keeps its earlier content.
    pub failed: Option<VolumeError>,
}

impl Volumes {
    fn renew_no_later_than(&mut self, deadline: Timestamp) {
        if deadline < self.renew_at.unwrap_or(Timestamp::MAX) {
            self.renew_at = Some(deadline);
        }
    }
}

/// One volume on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Prepared {
    /// Its directory or file.
    pub path: PathBuf,
    /// Whether containers may only read it.
    pub read_only: bool,
    /// Whether it is an image volume.
    pub of_image: bool,
}

/// Reasons why a container cannot have its mounts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct NoMount {
    /// The container's waiting reason: `CreateContainerConfigError`, or
    /// `CreateContainerError` for errors that the kubelet gets from its runtime.
    pub reason: &'static str,
    /// The cause.
    pub message: String,
}

/// The directory of a volume within the pod's directory.
pub(crate) fn volume_path(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumes").join(volume)
}

/// Prepares the volumes of `pod`. Of the `known` ones, only those made from API objects
/// are updated; as in the kubelet, the others are set up once.
///
/// If a volume with earlier content cannot be updated, it keeps that content and does
/// not delay others. So a pod keeps running, and restarts after the runtime did, while
/// the API is unavailable or an object is missing. Only a volume without content is an
/// error.
pub async fn prepare(
    pod: &Pod,
    pod_dir: &Path,
    sources: &Sources,
    lookup: &dyn Lookup,
    known: &Volumes,
) -> Result<Volumes, VolumeError> {
    prepare_with_drivers(&Drivers::default(), pod, pod_dir, sources, lookup, known).await
}

/// Like [`prepare`], with the node's drivers.
pub(crate) async fn prepare_with_drivers(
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
        .partition(|volume| needs_driver(volume));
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
                    // The secrets-store driver creates a Secret once its own volume is mounted.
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
    // Last, so that tokens are renewed while a driver fails.
    for volume in driver_volumes {
        let wanted = WantedVolume { pod, volume, pod_dir, lookup };
        let is_known = known.paths.contains_key(&volume.name);
        let prepared = Box::pin(drivers.prepare(wanted, is_known, &mut volumes)).await?;
        volumes.paths.insert(volume.name.clone(), prepared);
    }
    Ok(volumes)
}

fn needs_driver(volume: &Volume) -> bool {
    let is_plain =
        volume.empty_dir.is_some() || volume.host_path.is_some() || volume.image.is_some();
    !is_plain && !payload::is_made_from_api_objects(volume)
}

/// The volume as prepared earlier for this pod; `None` if it was not.
fn find_previously_prepared(volume: &Volume, pod_dir: &Path) -> Option<Prepared> {
    if payload::is_made_from_api_objects(volume) {
        let path = volume_path(pod_dir, &volume.name);
        let has_files = atomic::has_current_version(&path);
        return has_files.then_some(Prepared { path, read_only: true, of_image: false });
    }
    let path = std::fs::read_link(set_up_marker_path(pod_dir, &volume.name)).ok()?;
    Some(Prepared { path, read_only: is_read_only_claim(volume), of_image: false })
}

/// Whether the pod mounts its claim read-only.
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
    let failed = |error: StepError| VolumeError::Mount {
        volume: volume.name.clone(),
        message: error.into(),
    };
    if let Some(source) = &volume.image {
        let path = match image::find_unpacked_volume(pod_dir, &volume.name) {
            Ok(path) => path,
            Err(image::NotUnpacked { destination: path }) => {
                let tar = lookup.image(source).await?;
                image::unpack_image(tar, &path).await.map_err(|error| failed(error.into()))?;
                path
            }
        };
        return Ok(Prepared { path, read_only: true, of_image: true });
    }
    prepare_non_image_volume(wanted, sources, volumes).await.map_err(failed)
}

async fn prepare_non_image_volume(
    wanted: WantedVolume<'_>,
    sources: &Sources,
    volumes: &mut Volumes,
) -> Result<Prepared, StepError> {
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
        let path = host_path::resolve_host_path(pod_dir, &host.path);
        let kind = host.type_.clone();
        let check_or_create = move |path: &Path| host_path::ensure_host_path(path, kind.as_deref());
        mounts::run_with_hang_timeout(&path, mounts::RESPONSE_TIMEOUT, check_or_create).await?;
        write_set_up_marker(pod_dir, &name, &path)?;
        return Ok(Prepared { path, ..Prepared::default() });
    }
    let timeout = if atomic::has_current_version(&dir) { LOOKUP_TIMEOUT } else { Duration::MAX };
    let gathered =
        tokio::time::timeout(timeout, payload::collect_payload(pod, volume, sources, lookup)).await;
    let content = gathered.map_err(|_| "the API does not answer")??;
    let content = content.ok_or_else(|| format!("this kind of volume is {UNSUPPORTED_VOLUME}"))?;
    if let Some(renew_at) = content.renew_at {
        volumes.renew_no_later_than(renew_at);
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

/// `DATA`, given a pod's `DATA/pods/UID`.
fn data_dir_of(pod_dir: &Path) -> &Path {
    pod_dir.ancestors().nth(2).unwrap_or(pod_dir)
}

/// Creates the pod's own directory and the one in the kubelet's.
pub(crate) fn ensure_pod_dirs(pod_dir: &Path) -> std::io::Result<()> {
    mounts::ensure_dir(pod_dir, 0o700)?;
    // A running pod must be adopted on a full disk too.
    if let Err(error) = mounts::ensure_dir(&record::kubelet_pod_dir(pod_dir), 0o750) {
        tracing::warn!(%error, "pod not shown to add-ons");
    }
    Ok(())
}

/// Binds an emptyDir where backup tools look for it. The pod does not depend on that.
fn expose_empty_dir_to_add_ons(pod_dir: &Path, name: &str) {
    let kubelet_dir = record::kubelet_pod_dir(pod_dir);
    let target = kubelet_dir.join("volumes/kubernetes.io~empty-dir").join(name);
    if kubelet_dir.exists()
        && let Err(error) = mounts::ensure_bind_mount(&volume_path(pod_dir, name), &target)
    {
        tracing::warn!(%error, ?target, "volume not shown to add-ons");
    }
}

/// Whether a driver has yet to tear down a volume of the pod.
pub(crate) fn has_driver_records(pod_dir: &Path) -> bool {
    record::records_dir(pod_dir).exists()
}

/// Removes a pod's files, except for the records that drivers need. Returns whether there
/// were any.
pub(crate) async fn remove_files_except_records(pod_dir: &Path) -> std::io::Result<bool> {
    if !has_driver_records(pod_dir) {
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

/// Removes the volumes in the directory of a finished pod; termination messages stay.
pub(crate) async fn release(pod_dir: &Path) -> std::io::Result<()> {
    let parts = ["subpaths", "volumes", "set-up"].map(|part| pod_dir.join(part));
    for part in parts.into_iter().chain([record::kubelet_pod_dir(pod_dir)]) {
        run_blocking(move || mounts::unmount_and_remove_tree(&part)).await?;
    }
    Ok(())
}

/// Removes a pod's directory and unmounts everything below it. Volumes that their drivers
/// have not torn down are only unmounted.
pub async fn remove(pod_dir: &Path) -> std::io::Result<()> {
    if has_driver_records(pod_dir) {
        mounts::detach_and_remove_tree(&pod_dir.join("subpaths")).await?;
        let layout = crate::layout::Layout::of(data_dir_of(pod_dir));
        let rescued =
            Box::pin(csi::rescue_files_outside_volumes(&layout, record::pod_uid_of(pod_dir))).await;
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

/// The last bytes of a file that a container can write and therefore make arbitrarily
/// long.
pub(crate) async fn read_file_tail(path: &Path, bytes: usize) -> std::io::Result<Vec<u8>> {
    let mut file = tokio::fs::File::open(path).await?;
    let start = file.metadata().await?.len().saturating_sub(bytes as u64);
    file.seek(std::io::SeekFrom::Start(start)).await?;
    let mut tail = Vec::new();
    file.take(bytes as u64).read_to_end(&mut tail).await?;
    Ok(tail)
}

/// The first bytes of the file `sub` in the volume at `root`, which containers can
/// write to. Does not follow symbolic links out of the volume, and reads only regular
/// files.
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

/// Opens the file or directory `sub` in `root`, which others can write to. Does not
/// follow symbolic links out of `root`, and refuses other file types.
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
    let done =
        crate::blocking::spawn_catching_panics(skiff_panics::Work::Pod, "files of a volume", work);
    done.await.map_err(std::io::Error::other)?
}
