//! Gives a container access to the volumes that drivers have set up. This file checks the volumes
//! before the container starts, and adds mount flags, raw block devices and supplementary groups to
//! the container.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Container, Pod};
use skiff_api::mount_options::READ_ONLY;

use super::declared::claim_mount_at;
use super::record::{Ready, Record};
use super::{hanging, mounts, normalize_mount_path, subpath};
use crate::runtime::{ContainerSpec, DeviceRequest, Mount, Propagation};

/// The volumes that drivers have set up for a pod, by name.
pub(crate) struct VolumesSetUpByDrivers(Vec<(String, Ready)>);

impl VolumesSetUpByDrivers {
    /// Checks that the container's volumes are usable, and returns all volumes that drivers have
    /// set up for the pod.
    ///
    /// If a mount is lost, Docker would start the container on the empty mount point. If the server
    /// of a mount does not respond, Docker would hang.
    pub(crate) async fn check_volumes(
        container: &Container,
        pod_dir: &Path,
    ) -> anyhow::Result<Self> {
        let records = Record::read_all(pod_dir)?;
        let completed =
            records.into_iter().filter_map(|record| Some((record.volume, record.ready?)));
        let all = Self(completed.collect());
        for (name, ready) in &all.0 {
            let is_mounted =
                container.volume_mounts.iter().flatten().any(|mount| mount.name == *name);
            let is_device =
                container.volume_devices.iter().flatten().any(|device| device.name == *name);
            if is_mounted && ready.is_block {
                bail!(
                    "volume {name} has volumeMode Block; use volumeDevices instead of \
                     volumeMounts"
                );
            }
            if is_device && !ready.is_block {
                bail!(
                    "volume {name} has volumeMode Filesystem; use volumeMounts instead of \
                     volumeDevices"
                );
            }
            if (is_mounted || is_device) && !ready.is_volume_still_set_up().await {
                bail!("volume {name} has lost its mount, so Skiff sets the volume up again");
            }
            if is_mounted && ready.is_mount {
                let checked = hanging::check_mount_responds(&ready.path).await;
                checked.map_err(|error| {
                    anyhow!("cannot access volume {name}: {error}; check the volume's server")
                })?;
            }
        }
        Ok(all)
    }

    /// Applies the mount flags of the pod's volumes, such as `noexec`, to the container's mounts.
    /// `spec` must already have all of its mounts.
    pub(crate) async fn apply_mount_flags(
        &self,
        pod: &Pod,
        container: &Container,
        pod_dir: &Path,
        spec: &mut ContainerSpec,
    ) -> anyhow::Result<()> {
        let bind_dirs = pod_dir.join("subpaths");
        for (index, mount) in spec.mounts.iter_mut().enumerate() {
            let Some(volume) = volume_shown_by(mount, pod, container, &bind_dirs) else { continue };
            let Some((_, ready)) = self.0.iter().find(|(name, _)| *name == volume) else {
                continue;
            };
            if ready.is_block || ready.mount_flags.is_empty() {
                continue;
            }
            let bind_dir = bind_dirs.join(&volume).join(&container.name);
            let bind_target = bind_dir.join(format!("flags-{index}"));
            let bound = bind_with_flags(mount, &ready.mount_flags, &bind_target).await;
            bound.with_context(|| format!("cannot apply the mount options of volume {volume}"))?;
        }
        Ok(())
    }

    /// Adds to `spec` what the container needs to use its volumes: its `volumeDevices`, and
    /// membership in each Linux group that a volume requires. The runtime creates the container
    /// from `spec`.
    pub(crate) fn add_groups_and_devices(&self, container: &Container, spec: &mut ContainerSpec) {
        for (name, ready) in &self.0 {
            let group = ready.group.map(i64::from).filter(|group| !spec.groups.contains(group));
            spec.groups.extend(group);
            for device in
                container.volume_devices.iter().flatten().filter(|device| device.name == *name)
            {
                let source = ready.path.to_string_lossy().into_owned();
                let target = normalize_mount_path(&device.device_path);
                let read_only = ready.read_only;
                if spec.privileged {
                    // Pass the block device as a mount. A privileged container gets all devices of
                    // the host, and they would replace a device that Skiff adds at the same path,
                    // such as `/dev/xvda`. They do not replace a mount.
                    spec.mounts.push(Mount {
                        read_only,
                        ..Mount::without_propagation(&ready.path, target)
                    });
                } else {
                    let permissions = if read_only { "r" } else { "rwm" };
                    spec.devices.push(DeviceRequest::for_device_file(
                        &source,
                        &target,
                        permissions,
                    ));
                }
            }
        }
    }
}

/// Returns the name of the pod's volume whose files `mount` shows. The agent's own bind mounts of a
/// volume, such as those for an image's `VOLUME`, are in `bind_dirs/VOLUME`.
fn volume_shown_by(
    mount: &Mount,
    pod: &Pod,
    container: &Container,
    bind_dirs: &Path,
) -> Option<String> {
    if let Ok(relative_path) = Path::new(&mount.source).strip_prefix(bind_dirs) {
        return relative_path.iter().next()?.to_str().map(str::to_owned);
    }
    let volume_mount = claim_mount_at(pod, container, Path::new(&mount.target))?;
    Some(volume_mount.name.clone())
}

/// Replaces the source of `mount` with a bind mount at `bind_target` that has these flags.
///
/// Docker has no setting for such flags, but a container's mount inherits them from its source. The
/// original source keeps its flags, because the host and other pods use it too.
async fn bind_with_flags(
    mount: &mut Mount,
    flags: &[String],
    bind_target: &Path,
) -> std::io::Result<()> {
    let mut flags = flags.to_vec();
    flags.extend(mount.read_only.then(|| READ_ONLY.to_owned()));
    // Docker would clear the other flags when it makes the mount read-only.
    mount.read_only &= flags.iter().all(|flag| flag == READ_ONLY);

    let source = PathBuf::from(&mount.source);
    let is_private = mount.propagation == Propagation::Private;
    let bind = move |bind_target: &Path| {
        subpath::bind_whole_volume(&source, bind_target)?;
        if is_private {
            mounts::make_mounts_private(bind_target)?;
        }
        mounts::ensure_mount_flags(bind_target, &flags)
    };
    mounts::run_with_hang_timeout(bind_target, mounts::RESPONSE_TIMEOUT, bind).await?;
    mount.source = bind_target.to_string_lossy().into_owned();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::{StatVfsMountFlags as Flags, statvfs};
    use serde_json::json;

    use super::*;

    #[test]
    fn each_mount_belongs_to_the_volume_whose_files_it_shows() {
        let volume_mounts =
            json!([{"name": "v", "mountPath": "/db/"}, {"name": "e", "mountPath": "/db/e"}]);
        let pod = crate::pod::testing::pod(json!({
            "containers": [{"name": "c", "volumeMounts": volume_mounts}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "v"}}, {"name": "e"}],
        }));
        let container = &skiff_api::pod::spec(&pod).containers[0];
        for (source, target, expected) in [
            ("/disk", "/db", Some("v")),
            ("/pod/subpaths/v/c/declared-0", "/db/data", Some("v")),
            ("/pod/subpaths/other/c/declared-1", "/db/link", Some("other")),
            ("/pod/volumes/e", "/db/e", None),
            ("/pod/etc-hosts", "/etc/hosts", None),
        ] {
            let mount = Mount::without_propagation(Path::new(source), target.into());
            let volume = volume_shown_by(&mount, &pod, container, Path::new("/pod/subpaths"));
            assert_eq!(volume.as_deref(), expected, "{target}");
        }
    }

    #[tokio::test]
    async fn flags_apply_to_files_and_to_inner_mounts() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let inner = volume.join("inner");
        fs::create_dir_all(&inner).unwrap();
        fs::write(volume.join("file"), "").unwrap();
        mounts::ensure_tmpfs(&inner, "mode=755").unwrap();
        let flags_of = |path: &Path| {
            let stats = mounts::in_host_namespace(|| Ok(statvfs(path)?));
            stats.unwrap().f_flag & (Flags::NOEXEC | Flags::RDONLY)
        };

        for (source, target) in [(volume.join("file"), "file"), (volume.clone(), "directory")] {
            let mut mount =
                Mount { read_only: true, ..Mount::without_propagation(&source, "/data".into()) };
            let bind_target = dir.path().join(target);
            // A restarted container gets the same bind mount again.
            for mount in [&mut mount.clone(), &mut mount] {
                bind_with_flags(mount, &["noexec".to_owned()], &bind_target).await.unwrap();
            }
            assert!(!mount.read_only && Path::new(&mount.source) == bind_target, "{mount:?}");
        }
        let restricted =
            ["file", "directory", "directory/inner"].map(|path| flags_of(&dir.path().join(path)));
        let flags_of_host = flags_of(&inner);
        mounts::unmount_and_remove_tree(dir.path()).unwrap();
        assert_eq!(restricted, [Flags::NOEXEC | Flags::RDONLY; 3]);
        assert_eq!(flags_of_host, Flags::empty());
    }
}
