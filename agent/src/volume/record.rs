//! Records of the volumes that drivers set up: `DATA/pods/UID/drivers/VOLUME.json`.
//!
//! A record is written before the driver is called, and removed after its tear-down. So the
//! next agent can finish either, even if the Pod object is gone.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::driver::VolumeLocation;
use super::{Prepared, data_dir_of, mounts, run_blocking};
use crate::boot::boot_id;
use crate::layout::Layout;

/// One volume of one pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The volume's name in the pod.
    pub(super) volume: String,
    pub(super) plugin: String,
    /// The name of the PersistentVolume; `None` for an inline volume.
    pub(super) persistent: Option<String>,
    pub(super) ready: Option<Ready>,
}

/// The result of the last complete set-up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ready {
    pub(super) path: PathBuf,
    pub(super) read_only: bool,
    pub(super) is_block: bool,
    pub(super) is_mount: bool,
    /// A supplementary group for the pod's containers.
    pub(super) group: Option<u32>,
    pub(super) boot_id: String,
}

impl Ready {
    /// Whether the volume is still at its path. Does not ask its server.
    pub(super) async fn is_intact(&self) -> bool {
        self.boot_id == boot_id()
            && (!self.is_mount || mounts::is_mounted(&self.path).await.unwrap_or(false))
    }

    pub(super) fn to_prepared(&self) -> Prepared {
        Prepared { path: self.path.clone(), read_only: self.read_only, of_image: false }
    }
}

impl Record {
    /// All records of a pod.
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
            // Without parents: a late write must not bring back a removed pod.
            match std::fs::create_dir(dir) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
                _ => skiff_files::ensure(&file, &text, skiff_files::Access::Private),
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

/// Whether the PersistentVolume `name` is set up for one of these pods.
pub(super) fn is_mounted_for_any_pod(name: &str, pod_dirs: &[PathBuf]) -> bool {
    let mut records = pod_dirs.iter().flat_map(|dir| Record::read_all(dir)).flatten();
    records.any(|record| record.ready.is_some() && record.persistent.as_deref() == Some(name))
}

/// The directory of a pod's records. It exists until all are torn down.
pub(super) fn records_dir(pod_dir: &Path) -> PathBuf {
    pod_dir.join("drivers")
}

/// `KUBELET/pods/UID` for `DATA/pods/UID`.
pub(super) fn kubelet_pod_dir(pod_dir: &Path) -> PathBuf {
    Layout::of(data_dir_of(pod_dir)).pod_dir(pod_uid_of(pod_dir))
}

pub(super) fn pod_uid_of(pod_dir: &Path) -> &str {
    // An empty name would stand for the directory of all pods.
    pod_dir.file_name().and_then(|name| name.to_str()).unwrap_or("unknown")
}
