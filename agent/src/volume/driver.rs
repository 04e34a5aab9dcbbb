//! The interface of the volume drivers for local directories, NFS, the class `shared` and CSI.
//!
//! A driver makes one volume available to one pod, and later undoes that. The module `drivers` does
//! the work that all drivers have in common: it resolves claims, retries, writes records to disk
//! and applies `fsGroup`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, Pod, Volume};

use super::{Lookup, mounts};

/// Sets up and tears down the volumes of one kind of storage. If a call fails, the error becomes an
/// Event of the pod, and the call is retried.
#[async_trait]
pub(crate) trait Driver: Send + Sync {
    /// Returns the driver's unique name, such as `kubernetes.io~nfs`. It is used as a directory
    /// name.
    fn plugin_name(&self) -> &'static str;

    /// Returns whether this driver is responsible for the volume.
    fn handles(&self, source: VolumeSource<'_>) -> bool;

    /// Makes the volume available to the pod.
    ///
    /// This call must be safe to repeat. It is repeated after a restart of the agent or the
    /// machine, at the time `renew_at`, and if the mount is lost. If the pod terminates during the
    /// call, the future is dropped.
    async fn set_up(&self, request: &SetUpRequest<'_>) -> anyhow::Result<MountedVolume>;

    /// Undoes every `set_up` call that has started, even if the call failed. This must work without
    /// the Pod object. No container uses the volume any more. Afterwards, the caller unmounts and
    /// removes `place.dir`.
    async fn tear_down(&self, _place: &VolumeLocation) -> anyhow::Result<()> {
        Ok(())
    }

    /// Measures the usage of the volume that `set_up` has put at `path`. Returns `None` if the
    /// volume has no usage statistics.
    async fn usage(
        &self,
        _place: &VolumeLocation,
        path: &Path,
    ) -> anyhow::Result<Option<StorageUsage>> {
        // For a block device, `statfs` would describe the file system `/dev`, not the volume.
        if super::on_node::is_block_device(path).await? {
            return Ok(None);
        }
        Ok(Some(StorageUsage::of_file_system(path).await?))
    }
}

/// The API object that describes a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) enum VolumeSource<'a> {
    /// The pod's spec describes the volume directly.
    Inline(&'a Volume),
    /// The pod refers to a claim, which is bound to this PersistentVolume.
    Persistent(&'a PersistentVolume),
}

impl<'a> VolumeSource<'a> {
    /// Returns the spec of the PersistentVolume, or `None` for an inline volume.
    pub(crate) fn spec(self) -> Option<&'a PersistentVolumeSpec> {
        match self {
            Self::Inline(_) => None,
            Self::Persistent(volume) => volume.spec.as_ref(),
        }
    }

    /// Returns whether containers get the volume as a raw block device.
    pub(crate) fn is_block(self) -> bool {
        self.spec().is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }

    /// Returns the mount options of the PersistentVolume. An inline volume has none.
    pub(crate) fn mount_options(self) -> Vec<String> {
        match self {
            Self::Inline(_) => Vec::new(),
            Self::Persistent(volume) => skiff_api::mount_options::of_volume(volume),
        }
    }
}

/// Identifies one volume of one pod, and the directory in which its driver sets it up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeLocation {
    pub(crate) pod_uid: String,
    /// The name of the PersistentVolume, or of an inline volume.
    pub(crate) name: String,
    /// The directory `KUBELET/pods/UID/volumes/PLUGIN/NAME`, where `KUBELET` is the kubelet's
    /// directory. The driver creates this directory.
    pub(crate) dir: PathBuf,
}

/// Everything that a driver needs to set up one volume for one pod.
pub(crate) struct SetUpRequest<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) source: VolumeSource<'a>,
    pub(crate) place: &'a VolumeLocation,
    /// Whether the pod mounts the claim read-only, or the volume has the mount option `ro`. The
    /// volume's source may have a separate `readOnly` field.
    pub(crate) read_only: bool,
    pub(crate) data_dir: &'a Path,
    /// Provides the pod's Secrets and service account tokens.
    pub(crate) lookup: &'a dyn Lookup,
}

/// The result of `Driver::set_up`. It has the volume's location and the agent's remaining work,
/// such as applying `fsGroup`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MountedVolume {
    /// The volume's directory or block device, in the host's mount namespace.
    pub(crate) path: PathBuf,
    /// Whether the volume is read-only for containers, even if the pod requests write access.
    pub(crate) read_only: bool,
    /// Whether the agent must still apply the pod's `fsGroup` to the volume's files after the
    /// driver's set-up.
    pub(crate) needs_fs_group: bool,
    /// Whether the agent must still set the SELinux labels of the volume's files after the driver's
    /// set-up. This applies only on nodes whose containers need such labels.
    pub(crate) relabel: bool,
    /// The time at which `set_up` must be called again, if the driver needs that.
    pub(crate) renew_at: Option<Timestamp>,
}

/// A claim that a pod can write to, and whose capacity no file system enforces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnlimitedClaim {
    pub(crate) name: String,
    /// The name of the claim's PersistentVolume.
    pub(crate) volume: String,
    pub(crate) capacity_bytes: u64,
    /// The volume's directory, in the host's mount namespace.
    pub(crate) path: PathBuf,
}

/// The unlimited claims of a node's pods, by the pod's UID and the volume's name in the pod.
pub(crate) type UnlimitedClaims = BTreeMap<(String, String), UnlimitedClaim>;

/// The total, free and used space and inodes of a volume.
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
    /// Measures the file system that contains `path`. For a network mount, this always sends a
    /// request to the server.
    pub(crate) async fn of_file_system(path: &Path) -> std::io::Result<Self> {
        let measure = Self::of_local_file_system;
        mounts::run_with_hang_timeout(path, mounts::RESPONSE_TIMEOUT, measure).await
    }

    /// Measures the file system that contains `path`, on the calling thread. So the file system
    /// must be one that cannot hang.
    pub(crate) fn of_local_file_system(path: &Path) -> std::io::Result<Self> {
        let stats = rustix::fs::statvfs(path)?;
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
