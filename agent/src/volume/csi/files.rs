//! The paths of a CSI volume, and its records on disk. With these records, the agent can tear the
//! volume down without the API server.
//!
//! The paths and the records are the same as the kubelet's, because drivers and backup tools read
//! them.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use skiff_util::files::Access;

use crate::error::ignore_error_kind;
use crate::layout::Layout;
use crate::volume::driver::VolumeLocation;
use crate::volume::{mount_points, mounts, run_blocking};

pub(super) const PLUGIN: &str = "kubernetes.io~csi";
const RECORD_FILE: &str = "vol_data.json";

/// The content of a volume's `vol_data.json`. All values must be strings, because other software
/// that reads the file expects that.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    #[serde(rename = "specVolID")]
    pub(super) name: String,
    pub(super) driver_name: String,
    pub(super) volume_handle: String,
    pub(super) node_name: String,
    pub(super) volume_lifecycle_mode: String,
    /// The name of the VolumeAttachment. It is empty if the volume needs no attachment.
    #[serde(rename = "attachmentID")]
    pub(super) attachment: String,
    /// The volume's mode, which is `Block` or `Filesystem`. The kubelet does not write this key.
    #[serde(default)]
    pub(super) volume_mode: String,
}

impl Record {
    pub(super) fn read(place: &VolumeLocation) -> Result<Option<Self>> {
        let file = place.dir.join(RECORD_FILE);
        let read = match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.and_then(|bytes| Ok(Some(serde_json::from_slice::<Self>(&bytes)?))),
        };
        read.with_context(|| format!("cannot read {}; repair or remove it", file.display()))
    }

    /// Returns the name under which the volume is listed in the Node's status.
    pub(super) fn unique_name(&self) -> String {
        skiff_api::csi::unique_name(&self.driver_name, &self.volume_handle)
    }
}

/// A path at which a CSI driver mounts a volume, and the file `vol_data.json` that describes this
/// mount. As long as that file exists, the driver may have mounted the volume at the path.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct DriverMountPoint {
    pub(super) path: PathBuf,
    record_file: PathBuf,
}

impl DriverMountPoint {
    /// Returns the mount point of a CSI volume for one pod. It is inside the pod's directory. This
    /// applies to volumes with a file system, not to block devices.
    pub(super) fn in_pod(place: &VolumeLocation) -> Self {
        Self { path: place.dir.join("mount"), record_file: place.dir.join(RECORD_FILE) }
    }

    /// Returns whether the file `vol_data.json` of this mount point exists. Returns true if that
    /// cannot be checked.
    pub(super) fn has_vol_data_file(&self) -> bool {
        self.record_file.try_exists().unwrap_or(true)
    }

    /// Writes `record` to this mount point's file `vol_data.json`, so that it survives a crash.
    /// Also creates the directory `dir`, if it is given.
    pub(super) async fn write_vol_data_file(
        &self,
        record: &Record,
        dir: Option<&Path>,
    ) -> Result<()> {
        let file = self.record_file.clone();
        let dir = dir.map(Path::to_owned);
        let text = serde_json::to_vec(record)?;
        let write = move || {
            for dir in file.parent().into_iter().chain(dir.as_deref()) {
                create_dir_without_stat(dir)?;
            }
            skiff_util::files::ensure(&file, &text, Access::Public)
        };
        run_blocking(write)
            .await
            .with_context(|| format!("cannot write {}", self.record_file.display()))
    }

    /// Removes this mount point's file `vol_data.json`, and the directories that are then empty.
    pub(super) fn remove_vol_data_file(&self) -> Result<()> {
        let removed =
            ignore_error_kind(ErrorKind::NotFound, std::fs::remove_file(&self.record_file));
        removed.with_context(|| format!("cannot remove {}", self.record_file.display()))?;
        // Do not remove `volumeDevices/staging`. It is the common parent directory of all block
        // volumes that are set up on this node.
        let volume_dir = self.path.parent().filter(|dir| !dir.ends_with("volumeDevices/staging"));
        for dir in self.record_file.parent().into_iter().chain(volume_dir) {
            let _ = std::fs::remove_dir(dir);
        }
        Ok(())
    }

    /// Returns whether something is mounted at or below the path. Ceph's driver, for example,
    /// mounts below its staging path.
    pub(super) async fn is_mounted(&self) -> Result<bool> {
        self.run_in_host_namespace(|path| {
            Ok(!mount_points::outermost_mount_points(path)?.is_empty())
        })
        .await
    }

    /// Returns whether the path is a directory on the node's disk, with nothing mounted at or below
    /// it.
    pub(super) async fn is_plain_directory(&self) -> Result<bool> {
        let is_dir =
            |path: &Path| Ok(path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()));
        Ok(!self.is_mounted().await? && self.run_in_host_namespace(is_dir).await?)
    }

    pub(super) async fn exists(&self) -> Result<bool> {
        let exists =
            mounts::run_with_hang_timeout(&self.path, mounts::RESPONSE_TIMEOUT, Path::try_exists)
                .await;
        exists.with_context(|| format!("cannot check {}", self.path.display()))
    }

    /// Removes the path unless it contains data. The path must not be mounted. Returns true if the
    /// path no longer exists.
    pub(super) async fn remove_if_empty(&self) -> Result<bool> {
        self.run_in_host_namespace(|path| {
            let removed = path.symlink_metadata().and_then(|metadata| {
                if metadata.is_dir() {
                    std::fs::remove_dir(path)
                } else if metadata.is_file() && metadata.len() > 0 {
                    Err(ErrorKind::DirectoryNotEmpty.into())
                } else {
                    std::fs::remove_file(path)
                }
            });
            match ignore_error_kind(ErrorKind::NotFound, removed) {
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
                removed => removed.map(|()| true),
            }
        })
        .await
    }

    /// Calls `work` with this mount point's path, in the host's mount namespace. `work` must send
    /// no request to the volume's server.
    ///
    /// Unlike `run_with_hang_timeout`, this function does not wait for earlier operations on the
    /// same path. If the volume's server is down, such an operation may never finish, even after a
    /// lazy unmount.
    async fn run_in_host_namespace(&self, work: fn(&Path) -> io::Result<bool>) -> Result<bool> {
        let path = self.path.clone();
        let done = run_blocking(move || mounts::in_host_namespace(|| work(&path))).await;
        done.with_context(|| format!("cannot check {}", self.path.display()))
    }
}

/// One CSI volume of one pod: the content of its file `vol_data.json`, and the two paths at which
/// the driver mounts it.
#[derive(Debug, Clone)]
pub(super) struct CsiVolume {
    pub(super) record: Record,
    /// The path at which the volume is staged. All pods of this node that use the volume share this
    /// path.
    pub(super) staging: DriverMountPoint,
    /// The path at which the volume is published for this pod.
    pub(super) target: DriverMountPoint,
}

impl CsiVolume {
    pub(super) fn new(layout: &Layout, place: &VolumeLocation, record: Record) -> Self {
        let root = layout.plugins().join("kubernetes.io/csi");
        let dir = root.join(&record.driver_name).join(sha256_hex(&record.volume_handle));
        let mut staging =
            DriverMountPoint { path: dir.join("globalmount"), record_file: dir.join(RECORD_FILE) };
        let mut target = DriverMountPoint::in_pod(place);
        if record.volume_mode == "Block" {
            let device_path = |part: &str| root.join("volumeDevices").join(part).join(&place.name);
            staging = DriverMountPoint {
                path: device_path("staging"),
                record_file: device_path("data").join(RECORD_FILE),
            };
            target.path = device_path("publish").join(&place.pod_uid);
        }
        Self { record, staging, target }
    }
}

/// Saves files that a pod wrote to the node's disk because its CSI claim was not mounted. The files
/// move to `kept` in the kubelet's directory. Call this before removing a pod's directory if the
/// CSI driver has not torn down the pod's volumes.
pub(crate) async fn keep_files_of_unmounted_volumes(layout: &Layout, pod_uid: &str) -> Result<()> {
    for place in list_volume_locations(layout) {
        let target = DriverMountPoint::in_pod(&place);
        let record = Record::read(&place);
        if place.pod_uid == pod_uid
            && !matches!(record, Ok(Some(record)) if record.volume_lifecycle_mode == "Ephemeral")
            && target.is_plain_directory().await?
            && !target.remove_if_empty().await?
        {
            let rescue_dir = layout.kubelet_dir().join("kept").join(&place.name).join(pod_uid);
            let moved = create_dir_without_stat(&rescue_dir)
                .and_then(|()| std::fs::rename(&target.path, &rescue_dir));
            moved.with_context(|| {
                format!(
                    "cannot move the files in {} to a safe place; move them away by hand",
                    target.path.display()
                )
            })?;
            tracing::warn!(
                path = %rescue_dir.display(),
                "a pod's files never reached their volume, because the CSI volume was not \
                 mounted; Skiff keeps them at this path on the node"
            );
        }
    }
    Ok(())
}

/// Lists the CSI volumes of all pods, by searching the pods' directories on disk.
pub(super) fn list_volume_locations(layout: &Layout) -> Vec<VolumeLocation> {
    let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let name = |entry: &std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let mut places = Vec::new();
    for pod in entries(layout.pods()) {
        for volume in entries(pod.path().join("volumes").join(PLUGIN)) {
            places.push(VolumeLocation {
                pod_uid: name(&pod),
                name: name(&volume),
                dir: volume.path(),
            });
        }
    }
    places
}

pub(super) fn sha256_hex(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Creates `dir` and its parents. If `dir` already exists, it is not accessed, because it may be a
/// mount that is stale or hangs.
fn create_dir_without_stat(dir: &Path) -> io::Result<()> {
    dir.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let created = rustix::fs::mkdir(dir, rustix::fs::Mode::from_raw_mode(0o750));
    ignore_error_kind(ErrorKind::AlreadyExists, created.map_err(io::Error::from))
}
