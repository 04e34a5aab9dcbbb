//! Stores a record for each volume that a driver sets up, in `DATA/pods/UID/drivers/VOLUME.json`.
//!
//! The record is written before the driver is called, and removed after the volume's teardown. So
//! after a restart, the agent can finish an interrupted set-up or teardown, even if the Pod object
//! no longer exists.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::driver::VolumeLocation;
use super::{Prepared, data_dir_of, mounts, run_blocking};
use crate::boot::boot_id;
use crate::layout::Layout;

/// The record on disk for one volume of one pod. It tells the agent which driver must tear the
/// volume down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The volume's name in the pod.
    pub(super) volume: String,
    /// The name of the driver that sets the volume up.
    pub(super) plugin: String,
    /// The name of the PersistentVolume, or `None` for an inline volume.
    pub(super) persistent: Option<String>,
    pub(super) ready: Option<Ready>,
}

/// Describes where and how a driver has provided a volume to a pod. It is saved after each
/// successful set-up of the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ready {
    pub(super) path: PathBuf,
    pub(super) read_only: bool,
    pub(super) is_block: bool,
    pub(super) is_mount: bool,
    /// The restrictions in the volume's mount options, such as `noexec` and `ro`. They are applied
    /// to the mounts of each container, and not to `path`.
    #[serde(default)]
    pub(super) mount_flags: Vec<String>,
    /// A supplementary group for the pod's containers.
    pub(super) group: Option<u32>,
    pub(super) boot_id: String,
}

impl Ready {
    /// Returns whether the volume is still at its path. The result is false after a reboot, or if
    /// the mount was lost. Sends no request to the volume's server.
    pub(super) async fn is_volume_still_set_up(&self) -> bool {
        self.boot_id == boot_id()
            && (!self.is_mount || mounts::is_mounted(&self.path).await.unwrap_or(false))
    }

    pub(super) fn to_prepared_volume(&self) -> Prepared {
        Prepared { path: self.path.clone(), read_only: self.read_only, of_image: false }
    }
}

impl Record {
    /// Reads the JSON files in `pod_dir` that tell which driver has set up each of the pod's
    /// volumes.
    pub(super) fn read_all(pod_dir: &Path) -> io::Result<Vec<Self>> {
        let entries = match std::fs::read_dir(records_dir(pod_dir)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut records = Vec::new();
        for entry in entries {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                let parsed = serde_json::from_slice(&std::fs::read(&path)?);
                let record = parsed.map_err(|error| {
                    io::Error::other(format!("{} is damaged: {error}; remove it", path.display()))
                })?;
                records.push(record);
            }
        }
        Ok(records)
    }

    pub(super) async fn write(&self, pod_dir: &Path) -> io::Result<()> {
        let dir = records_dir(pod_dir);
        let file = self.file_path(pod_dir);
        let text = serde_json::to_vec(self)?;
        run_blocking(move || {
            // Do not create parent directories. If the pod's directory was already removed, a late
            // write must not create it again.
            match std::fs::create_dir(dir) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
                _ => skiff_util::files::ensure(&file, &text, skiff_util::files::Access::Private),
            }
        })
        .await
    }

    pub(super) fn file_path(&self, pod_dir: &Path) -> PathBuf {
        records_dir(pod_dir).join(format!("{}.json", self.volume))
    }

    pub(super) fn volume_location(&self, pod_dir: &Path) -> VolumeLocation {
        let name = self.persistent.as_ref().unwrap_or(&self.volume).clone();
        let dir = kubelet_pod_dir(pod_dir).join("volumes").join(&self.plugin).join(&name);
        VolumeLocation { pod_uid: pod_uid_of(pod_dir).to_owned(), name, dir }
    }
}

/// Returns whether a driver has set up the PersistentVolume `name` for any of the pods in
/// `pod_dirs`.
pub(super) fn is_mounted_for_any_pod(name: &str, pod_dirs: &[PathBuf]) -> bool {
    let mut records = pod_dirs.iter().flat_map(|dir| Record::read_all(dir)).flatten();
    records.any(|record| record.ready.is_some() && record.persistent.as_deref() == Some(name))
}

/// Returns the directory that contains a pod's volume records. It exists until all of these volumes
/// are torn down.
pub(super) fn records_dir(pod_dir: &Path) -> PathBuf {
    pod_dir.join("drivers")
}

/// Returns the pod's directory within the kubelet's directory (`KUBELET/pods/UID`), given the pod's
/// directory `DATA/pods/UID`.
pub(super) fn kubelet_pod_dir(pod_dir: &Path) -> PathBuf {
    Layout::of(data_dir_of(pod_dir)).pod_dir(pod_uid_of(pod_dir))
}

pub(super) fn pod_uid_of(pod_dir: &Path) -> &str {
    // If the directory has no valid name, return `unknown` and not an empty string. A path with an
    // empty UID would refer to the directory of all pods.
    pod_dir.file_name().and_then(|name| name.to_str()).unwrap_or("unknown")
}
