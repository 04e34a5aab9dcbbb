//! The driver for `local` and `hostPath` PersistentVolumes, which are directories and disks of this
//! node.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail};
use async_trait::async_trait;
use skiff_api::mount_options;

use super::driver::{Driver, MountedVolume, SetUpRequest, VolumeSource};
use super::mounts::{self, RESPONSE_TIMEOUT, run_on_host, run_with_hang_timeout};
use super::{Lookup, persistent};

/// The timeout for slow work on a disk, such as creating a file system or replaying its journal.
const DISK_OPERATION_TIMEOUT: Duration = Duration::from_secs(1800);

/// The driver for volumes whose files are stored on this node.
pub(super) struct NodeLocalDriver;

#[async_trait]
impl Driver for NodeLocalDriver {
    fn plugin_name(&self) -> &'static str {
        "kubernetes.io~local-volume"
    }

    fn handles(&self, source: VolumeSource<'_>) -> bool {
        source.spec().is_some_and(|spec| spec.local.is_some() || spec.host_path.is_some())
    }

    async fn set_up(&self, request: &SetUpRequest<'_>) -> anyhow::Result<MountedVolume> {
        if let Some(local) = request.source.spec().and_then(|spec| spec.local.as_ref())
            && is_block_device(Path::new(&local.path)).await?
        {
            if request.source.is_block() {
                return Ok(MountedVolume {
                    path: local.path.clone().into(),
                    ..MountedVolume::default()
                });
            }
            let kind = local.fs_type.as_deref().filter(|kind| !kind.is_empty());
            mount_disk(request, &local.path, kind).await?;
            let path = request.place.dir.clone();
            let relabel = !request.read_only;
            return Ok(MountedVolume {
                path,
                needs_fs_group: true,
                relabel,
                ..MountedVolume::default()
            });
        }
        let volume = match request.source {
            VolumeSource::Persistent(volume) if !request.source.is_block() => volume,
            _ => {
                bail!("volumeMode is Block, but local.path is not a block device on this node");
            }
        };
        if let Some(option) =
            mount_options::unsupported_for_directory(&request.source.mount_options())
        {
            bail!(
                "the mount option {option:?} cannot be applied, because the volume is a directory; \
                 remove the option from PersistentVolume {}",
                request.place.name
            );
        }
        let source =
            persistent::locate_on_node(volume, &persistent::volumes_dir(request.data_dir))?;
        // As in the kubelet, the files of a `hostPath` volume get neither `fsGroup` nor SELinux
        // labels.
        let is_managed = !matches!(source, persistent::NodeVolumeSource::HostPath(..));
        let is_created_by_user = matches!(source, persistent::NodeVolumeSource::Local(..));
        let path = persistent::ensure_volume_exists(source).await?;
        // Only backup tools need this bind mount, because they look for volumes in the kubelet's
        // directory.
        if is_managed
            && let Err(error) = mounts::bind_mount_with_timeout(&path, &request.place.dir).await
        {
            tracing::warn!(
                %error,
                dir = ?request.place.dir,
                "cannot mount the volume in the kubelet's directory, so add-ons will not find it"
            );
        }
        let relabel = is_managed && !(is_created_by_user && request.read_only);
        Ok(MountedVolume { path, needs_fs_group: is_managed, relabel, ..MountedVolume::default() })
    }
}

/// Returns whether `path` is a block device, or a symbolic link to a block device.
pub(super) async fn is_block_device(path: &Path) -> io::Result<bool> {
    let check_type = |path: &Path| {
        Ok(path.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device()))
    };
    run_with_hang_timeout(path, RESPONSE_TIMEOUT, check_type).await
}

/// Mounts a block device. As in the kubelet, a blank disk is formatted first, and any other disk is
/// checked with `fsck`. A disk is blank if it has no signature, such as that of a file system or a
/// partition table.
async fn mount_disk(
    request: &SetUpRequest<'_>,
    device: &str,
    kind: Option<&str>,
) -> anyhow::Result<()> {
    // Without this lock, two pods could both see a blank disk, and both would format it.
    static FORMATTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let target = &request.place.dir;
    if mounts::is_mounted(target).await? {
        return Ok(());
    }
    let formatting = FORMATTING.lock().await;
    // With `--no-act`, `wipefs` only lists the signatures. Unlike `blkid`, it distinguishes a blank
    // disk from a disk that it cannot open.
    let signatures = run_on_host("wipefs", &["--no-act", "--", device], RESPONSE_TIMEOUT).await?;
    if signatures.trim().is_empty() && !request.read_only {
        check_formatting_is_allowed(request.source, request.lookup, device).await?;
        let mkfs = format!("mkfs.{}", kind.unwrap_or("ext4"));
        run_on_host(&mkfs, &["--", device], DISK_OPERATION_TIMEOUT).await?;
    } else if !request.read_only
        // `-M` skips a disk that another pod has mounted.
        && let Err(error) = run_on_host("fsck", &["-M", "-a", device], DISK_OPERATION_TIMEOUT).await
    {
        request.lookup.warn(
            "FileSystemCheck",
            format!("the file system check of disk {device} reported a problem: {error}"),
        );
    }
    drop(formatting);
    let options = request.source.mount_options().join(",");
    mounts::run_mount_command(
        kind.unwrap_or("auto"),
        device,
        &options,
        target,
        DISK_OPERATION_TIMEOUT,
    )
    .await?;
    Ok(())
}

/// Fails if the volume dates from Skiff 0.1.0. That release never writes to a disk, so the author
/// of the volume has not asked for a file system. A disk without a signature can still contain
/// data, for example if it is encrypted.
async fn check_formatting_is_allowed(
    source: VolumeSource<'_>,
    lookup: &dyn Lookup,
    device: &str,
) -> anyhow::Result<()> {
    let VolumeSource::Persistent(volume) = source else { return Ok(()) };
    if !lookup.is_inherited(volume).await? {
        return Ok(());
    }
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    Err(anyhow!(
        "the disk {device} has no file system, and Skiff does not format it, because \
         PersistentVolume {name} dates from Skiff 0.1.0, which does not format disks; if you need \
         no data from the disk, create a file system on it yourself"
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::{
        ConfigMap, ImageVolumeSource, PersistentVolume, Secret, ServiceAccountTokenProjection,
    };

    use super::*;
    use crate::runtime::Tar;
    use crate::volume::{NoImage, Token};

    /// A cluster in which either all volumes date from Skiff 0.1.0, or none.
    struct Cluster {
        has_inherited_volumes: bool,
    }

    #[async_trait]
    impl Lookup for Cluster {
        async fn config_map(&self, _: &str) -> anyhow::Result<Option<Arc<ConfigMap>>> {
            unreachable!()
        }
        async fn secret(&self, _: &str) -> anyhow::Result<Option<Arc<Secret>>> {
            unreachable!()
        }
        async fn token(&self, _: &ServiceAccountTokenProjection) -> anyhow::Result<Token> {
            unreachable!()
        }
        async fn claimed_volume(&self, _: &str, _: bool) -> anyhow::Result<PersistentVolume> {
            unreachable!()
        }
        async fn image(&self, _: &ImageVolumeSource) -> Result<Tar, NoImage> {
            unreachable!()
        }
        async fn is_inherited(&self, _: &PersistentVolume) -> Result<bool, kube::Error> {
            Ok(self.has_inherited_volumes)
        }
    }

    #[tokio::test]
    async fn the_disk_of_an_inherited_volume_is_not_formatted() {
        let volume = PersistentVolume::default();
        let source = VolumeSource::Persistent(&volume);
        for has_inherited_volumes in [false, true] {
            let cluster = Cluster { has_inherited_volumes };
            let checked = check_formatting_is_allowed(source, &cluster, "/dev/example").await;
            assert_eq!(checked.is_err(), has_inherited_volumes, "{checked:?}");
        }
    }
}
