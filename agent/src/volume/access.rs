//! Gives a container access to the volumes that drivers have set up. This file checks the volumes
//! before the container starts, and adds raw block devices and supplementary groups to the
//! container.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Container;

use super::record::{Ready, Record};
use super::{hanging, mounts, normalize_mount_path, run_blocking, subpath};
use crate::error::AgentStepError;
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
    ) -> Result<Self, AgentStepError> {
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
                return Err(format!(
                    "volume {name} has volumeMode Block; use volumeDevices instead of \
                     volumeMounts"
                )
                .into());
            }
            if is_device && !ready.is_block {
                return Err(format!(
                    "volume {name} has volumeMode Filesystem; use volumeMounts instead of \
                     volumeDevices"
                )
                .into());
            }
            if (is_mounted || is_device) && !ready.is_volume_still_set_up().await {
                return Err(format!(
                    "volume {name} has lost its mount, so Skiff sets the volume up again"
                )
                .into());
            }
            if is_mounted && ready.is_mount {
                let checked = hanging::check_mount_responds(&ready.path).await;
                checked.map_err(|error| {
                    format!("cannot access volume {name}: {error}; check the volume's server")
                })?;
            }
        }
        Ok(all)
    }

    /// Makes flags such as `noexec` hold for the container's read-only mounts too.
    ///
    /// A container's mount inherits the flags of its source. But Docker clears them when it makes
    /// the mount read-only. So Docker gets a source that is already read-only, and leaves it alone.
    pub(crate) async fn keep_mount_flags(
        &self,
        container: &Container,
        pod_dir: &Path,
        spec: &mut ContainerSpec,
    ) -> std::io::Result<()> {
        for (index, wanted) in container.volume_mounts.iter().flatten().enumerate() {
            if !self.0.iter().any(|(name, ready)| *name == wanted.name && ready.has_mount_flags) {
                continue;
            }
            let target = normalize_mount_path(&wanted.mount_path);
            let mut read_only_mounts = spec.mounts.iter_mut().filter(|mount| mount.read_only);
            let Some(mount) = read_only_mounts.find(|mount| mount.target == target) else {
                continue;
            };
            let source = PathBuf::from(&mount.source);
            let bind_dir = pod_dir.join("subpaths").join(&wanted.name).join(&container.name);
            let read_only_source = bind_dir.join(format!("{index}-read-only"));
            mount.source = read_only_source.to_string_lossy().into_owned();
            mount.read_only = false;
            let is_private = mount.propagation == Propagation::Private;
            run_blocking(move || {
                subpath::bind_whole_volume(&source, &read_only_source)?;
                if is_private {
                    mounts::make_mounts_read_only(&read_only_source)
                } else {
                    // A private source would not receive the later mounts of the host.
                    mounts::ensure_mount_flags(&read_only_source, &["ro"])
                }
            })
            .await?;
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
                    spec.mounts.push(Mount::without_propagation(&ready.path, target, read_only));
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
