//! Applies the responses of device plug-ins to a container.
//!
//! In a conflict, the pod's own variables and mounts take precedence. Among plug-ins, the first one
//! takes precedence.

use std::collections::BTreeSet;

use super::messages::Access;
use crate::devices::{Granted, VISIBLE, offer};
use crate::layout::Layout;
use crate::runtime::{ContainerSpec, DeviceRequest, Mount, Propagation, labels};

/// Prefix of annotations that list CDI devices. Docker does not read them.
const CDI_ANNOTATION: &str = "cdi.k8s.io/";

impl Access {
    /// Translates the host paths of the mounts. The translation is the same as for the `hostPath`
    /// volumes of the plug-in's own pod.
    pub(super) fn translate_host_paths(&mut self, layout: &Layout) {
        for mount in &mut self.mounts {
            mount.host_path = layout.on_host(&mount.host_path).to_string_lossy().into_owned();
        }
    }

    /// Adds the response of another plug-in. If both set a variable or an annotation, the value in
    /// `self` is kept.
    pub(super) fn merge(&mut self, mut later: Self) {
        later.envs.append(&mut self.envs);
        later.annotations.append(&mut self.annotations);
        self.envs = later.envs;
        self.annotations = later.annotations;
        self.mounts.extend(later.mounts);
        self.devices.extend(later.devices);
        self.cdi_devices.extend(later.cdi_devices);
    }

    /// Adds the plug-ins' environment variables to `env`. This must happen before variables are
    /// expanded in the container's command.
    pub(crate) fn apply_env(&self, env: &mut Vec<(String, String)>, granted: &mut Granted) {
        for (name, value) in &self.envs {
            if name == VISIBLE {
                granted.visible = Some(value.clone());
            }
            if env.iter().all(|(known, _)| known != name) {
                env.push((name.clone(), value.clone()));
            }
        }
    }

    /// Adds the plug-ins' mounts, devices and annotations to the container's `spec`.
    pub(crate) fn apply_to_spec(self, spec: &mut ContainerSpec) {
        let absolute = |path: &str| std::path::Path::new("/").join(path);
        let mut used_paths: BTreeSet<_> =
            spec.mounts.iter().map(|mount| absolute(&mount.target)).collect();
        for mount in self
            .mounts
            .into_iter()
            .filter(|mount| used_paths.insert(absolute(&mount.container_path)))
        {
            spec.mounts.push(Mount {
                source: mount.host_path,
                target: absolute(&mount.container_path).to_string_lossy().into_owned(),
                read_only: mount.read_only,
                propagation: Propagation::Private,
            });
        }
        // A device file that is also mounted still needs permission in the container's cgroup. So
        // do not skip devices whose path is used by a mount.
        used_paths.clear();
        for node in &self.devices {
            let target =
                if node.container_path.is_empty() { &node.host_path } else { &node.container_path };
            let permissions = if node.permissions.is_empty() { "rwm" } else { &node.permissions };
            if used_paths.insert(absolute(target)) {
                spec.devices.push(DeviceRequest::for_device_file(
                    &node.host_path,
                    target,
                    permissions,
                ));
            }
        }
        let mut cdi: BTreeSet<String> =
            self.cdi_devices.into_iter().map(|device| device.name).collect();
        for (key, value) in self.annotations {
            if key.starts_with(CDI_ANNOTATION) {
                cdi.extend(value.split_terminator(',').map(str::to_owned));
            } else {
                spec.labels.insert(format!("{}{key}", labels::ANNOTATION_PREFIX), value);
            }
        }
        if !cdi.is_empty() {
            spec.devices
                .push(DeviceRequest { driver: offer::CDI.into(), ids: cdi.into_iter().collect() });
        }
    }
}
