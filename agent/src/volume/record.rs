//! Records of the volumes that drivers set up: `DATA/pods/UID/drivers/VOLUME.json`.
//!
//! A record is written before the driver is called, and removed after its tear-down. So the
//! next agent can finish either, even if the Pod object is gone.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::driver::Place;
use super::{Prepared, blocking, data_dir_of, mounts};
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

    pub(super) fn prepared(&self) -> Prepared {
        Prepared { path: self.path.clone(), read_only: self.read_only, of_image: false }
    }
}

impl Record {
    /// All records of a pod.
    pub(super) fn all(pod_dir: &Path) -> io::Result<Vec<Self>> {
        let entries = match std::fs::read_dir(dir(pod_dir)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut records = Vec::new();
        for entry in entries {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                records.push(serde_json::from_slice(&std::fs::read(&path)?).map_err(|error| {
                    io::Error::other(format!("{} is damaged: {error}; remove it", path.display()))
                })?);
            }
        }
        Ok(records)
    }

    pub(super) async fn write(&self, pod_dir: &Path) -> io::Result<()> {
        let dir = dir(pod_dir);
        let file = self.file(pod_dir);
        let text = serde_json::to_vec(self)?;
        blocking(move || {
            // Without parents: a late write must not bring back a removed pod.
            match std::fs::create_dir(dir) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
                _ => skiff_files::ensure(&file, &text, skiff_files::Access::Private),
            }
        })
        .await
    }

    pub(super) fn file(&self, pod_dir: &Path) -> PathBuf {
        dir(pod_dir).join(format!("{}.json", self.volume))
    }

    pub(super) fn place(&self, pod_dir: &Path) -> Place {
        let name = self.persistent.as_ref().unwrap_or(&self.volume).clone();
        let dir = kubelet_dir(pod_dir).join("volumes").join(&self.plugin).join(&name);
        Place { pod_uid: uid_of(pod_dir).to_owned(), name, dir }
    }
}

/// Whether the PersistentVolume `name` is set up for one of these pods.
pub(super) fn is_mounted_for(name: &str, pod_dirs: &[PathBuf]) -> bool {
    let mut records = pod_dirs.iter().flat_map(|dir| Record::all(dir)).flatten();
    records.any(|one| one.ready.is_some() && one.persistent.as_deref() == Some(name))
}

/// The directory of a pod's records. It exists until all are torn down.
pub(super) fn dir(pod_dir: &Path) -> PathBuf {
    pod_dir.join("drivers")
}

/// `KUBELET/pods/UID` for `DATA/pods/UID`.
pub(super) fn kubelet_dir(pod_dir: &Path) -> PathBuf {
    Layout::of(data_dir_of(pod_dir)).pod_dir(uid_of(pod_dir))
}

pub(super) fn uid_of(pod_dir: &Path) -> &str {
    // An empty name would stand for the directory of all pods.
    pod_dir.file_name().and_then(|name| name.to_str()).unwrap_or("unknown")
}
