//! The interface of volume drivers: local directories, NFS, the class `shared` and CSI.
//!
//! A driver makes one volume available to one pod, and takes it away again. Everything
//! that all drivers need is in `drivers`: claims, retries, records on disk, `fsGroup`.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, Pod, Volume};

use super::{Lookup, mounts};
use crate::error::StepError;

/// One kind of storage. Errors become Events of the pod, and the call is repeated.
#[async_trait]
pub(crate) trait Driver: Send + Sync {
    /// The driver's unique directory name, such as `kubernetes.io~nfs`.
    fn plugin_name(&self) -> &'static str;

    /// Whether the volume is of this kind.
    fn handles(&self, source: VolumeSource<'_>) -> bool;

    /// Makes the volume available. Must be repeatable: it is called again after a restart of
    /// agent or machine, at `renew_at`, and if the mount is lost. The pod's end drops the call.
    async fn set_up(&self, request: &SetUpRequest<'_>) -> Result<MountedVolume, StepError>;

    /// Undoes every `set_up` that began, even a failed one, without the Pod object. No
    /// container uses the volume. Afterwards the caller unmounts and removes `place.dir`.
    async fn tear_down(&self, _place: &VolumeLocation) -> Result<(), StepError> {
        Ok(())
    }

    /// The usage of the volume that `set_up` put at `path`; `None` if it has no figures.
    async fn usage(
        &self,
        _place: &VolumeLocation,
        path: &Path,
    ) -> Result<Option<StorageUsage>, StepError> {
        // `statfs` of a device would describe `/dev`.
        if super::on_node::is_block_device(path).await? {
            return Ok(None);
        }
        Ok(Some(StorageUsage::of_file_system(path).await?))
    }
}

/// The description of a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) enum VolumeSource<'a> {
    /// The pod describes it.
    Inline(&'a Volume),
    /// The pod has a claim that is bound to it.
    Persistent(&'a PersistentVolume),
}

impl<'a> VolumeSource<'a> {
    /// The spec of a PersistentVolume.
    pub(crate) fn spec(self) -> Option<&'a PersistentVolumeSpec> {
        match self {
            Self::Inline(_) => None,
            Self::Persistent(volume) => volume.spec.as_ref(),
        }
    }

    /// Whether containers get a raw block device.
    pub(crate) fn is_block(self) -> bool {
        self.spec().is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }

    /// The `mountOptions` of a PersistentVolume.
    pub(crate) fn mount_options(self) -> &'a [String] {
        self.spec().and_then(|spec| spec.mount_options.as_deref()).unwrap_or_default()
    }
}

/// The place of one volume of one pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeLocation {
    pub(crate) pod_uid: String,
    /// The name of the PersistentVolume, or of an inline volume.
    pub(crate) name: String,
    /// `KUBELET/pods/UID/volumes/PLUGIN/NAME`. The driver creates it.
    pub(crate) dir: PathBuf,
}

/// A pod's request for a volume.
pub(crate) struct SetUpRequest<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) source: VolumeSource<'a>,
    pub(crate) place: &'a VolumeLocation,
    /// Whether the pod asks for its claim read-only. The source may have its own flag.
    pub(crate) read_only: bool,
    pub(crate) data_dir: &'a Path,
    /// Secrets and tokens of the pod.
    pub(crate) lookup: &'a dyn Lookup,
}

/// A volume that is set up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MountedVolume {
    /// The directory or block device, in the machine's mount namespace.
    pub(crate) path: PathBuf,
    /// Whether containers may only read it, whatever the pod asks.
    pub(crate) read_only: bool,
    /// Whether the caller applies the pod's `fsGroup`.
    pub(crate) needs_fs_group: bool,
    /// Whether the caller gives the files SELinux labels, where containers need them.
    pub(crate) relabel: bool,
    /// Time of the next `set_up`.
    pub(crate) renew_at: Option<Timestamp>,
}

/// Space and inodes of a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StorageUsage {
    pub(crate) capacity_bytes: u64,
    pub(crate) available_bytes: u64,
    pub(crate) used_bytes: u64,
    pub(crate) inodes: u64,
    pub(crate) inodes_free: u64,
    pub(crate) inodes_used: u64,
}

impl StorageUsage {
    /// Asks the file system of `path`. That always reaches the server of a network mount.
    pub(crate) async fn of_file_system(path: &Path) -> std::io::Result<Self> {
        let read_stats = |path: &Path| Ok(rustix::fs::statvfs(path)?);
        let stats =
            mounts::run_with_hang_timeout(path, mounts::RESPONSE_TIMEOUT, read_stats).await?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Ok(Self {
            capacity_bytes: bytes(stats.f_blocks),
            available_bytes: bytes(stats.f_bavail),
            used_bytes: bytes(stats.f_blocks.saturating_sub(stats.f_bfree)),
            inodes: stats.f_files,
            inodes_free: stats.f_ffree,
            inodes_used: stats.f_files.saturating_sub(stats.f_ffree),
        })
    }
}
