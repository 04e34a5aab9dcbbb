//! Validation of a container's volume mounts and block devices.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::{Container, VolumeMount};

use crate::field::{Errors, Path, list, text};
use crate::kinds::core::pod::container::PodContext;
use crate::kinds::core::pod::security::{reject_parent_dir_components, validate_relative_path};

pub(super) fn validate_volume_mounts(
    errors: &mut Errors,
    container: &Container,
    pod: &PodContext<'_>,
    path: &Path<'_>,
) {
    let devices = || list(&container.volume_devices).iter();
    let device_names: HashSet<&str> = devices().map(|device| device.name.as_str()).collect();
    let device_paths: HashSet<&str> = devices().map(|device| device.device_path.as_str()).collect();
    let mut seen = BTreeSet::new();
    for (index, mount) in list(&container.volume_mounts).iter().enumerate() {
        let path = path.index(index);
        if mount.name.is_empty() {
            errors.required(&path.child("name"), "");
        } else if pod.volume_named(&mount.name).is_none() {
            errors.not_found(&path.child("name"), mount.name.as_str());
        }
        let mount_path = mount.mount_path.as_str();
        errors.check_not_empty(mount_path, &path.child("mountPath"));
        if !seen.insert(mount_path) {
            errors.invalid(&path.child("mountPath"), mount_path, "must be unique");
        }
        if device_names.contains(mount.name.as_str()) {
            let detail = "must not already exist in volumeDevices";
            errors.invalid(&path.child("name"), mount.name.as_str(), detail);
        }
        if device_paths.contains(mount_path) {
            let detail = "must not already exist as a path in volumeDevices";
            errors.invalid(&path.child("mountPath"), mount_path, detail);
        }
        validate_mount_options(errors, container, mount, &path);
    }
}

fn validate_mount_options(
    errors: &mut Errors,
    container: &Container,
    mount: &VolumeMount,
    path: &Path<'_>,
) {
    let sub_path = text(&mount.sub_path);
    let expression = text(&mount.sub_path_expr);
    validate_relative_path(errors, sub_path, &path.child("subPath"));
    validate_relative_path(errors, expression, &path.child("subPathExpr"));
    if !sub_path.is_empty() && !expression.is_empty() {
        let detail = "subPathExpr and subPath are mutually exclusive";
        errors.invalid(&path.child("subPathExpr"), expression, detail);
    }
    let propagation = mount.mount_propagation.as_deref();
    let propagation_path = path.child("mountPropagation");
    errors.one_of(&propagation_path, propagation, &["Bidirectional", "HostToContainer", "None"]);
    let privileged =
        container.security_context.as_ref().is_some_and(|context| context.privileged == Some(true));
    if propagation == Some("Bidirectional") && !privileged {
        let detail = "Bidirectional mount propagation is available only to privileged containers";
        errors.forbidden(&propagation_path, detail);
    }
    let recursive = mount.recursive_read_only.as_deref();
    let recursive_path = path.child("recursiveReadOnly");
    errors.one_of(&recursive_path, recursive, &["Disabled", "IfPossible", "Enabled"]);
    if matches!(recursive, Some("IfPossible" | "Enabled")) {
        if mount.read_only != Some(true) {
            errors.forbidden(&recursive_path, "may only be specified when readOnly is true");
        }
        if !matches!(propagation, None | Some("None")) {
            let detail = "may only be specified when mountPropagation is None or not specified";
            errors.forbidden(&recursive_path, detail);
        }
    }
}

pub(super) fn validate_volume_devices(
    errors: &mut Errors,
    container: &Container,
    pod: &PodContext<'_>,
    path: &Path<'_>,
) {
    let mounts = list(&container.volume_mounts).iter();
    let mount_paths: HashSet<&str> = mounts.map(|mount| mount.mount_path.as_str()).collect();
    let mut names = HashSet::new();
    let mut paths = HashSet::new();
    for (index, device) in list(&container.volume_devices).iter().enumerate() {
        let path = path.index(index);
        let name_path = path.child("name");
        if device.name.is_empty() {
            errors.required(&name_path, "");
        } else if !names.insert(device.name.as_str()) {
            errors.invalid(&name_path, device.name.as_str(), "must be unique");
        }
        validate_device_volume(errors, pod, &device.name, &name_path);
        let device_path_field = path.child("devicePath");
        let target = device.device_path.as_str();
        if target.is_empty() {
            errors.required(&device_path_field, "");
            continue;
        }
        errors.check_portability_rules(|errors| {
            reject_parent_dir_components(errors, target, &device_path_field)
        });
        if !paths.insert(target) {
            errors.invalid(&device_path_field, target, "must be unique");
        }
        if mount_paths.contains(target) {
            let detail = "must not already exist as a path in volumeMounts";
            errors.invalid(&device_path_field, target, detail);
        }
    }
}

/// Checks that the volume behind a block device exists, and that its type supports block mode.
fn validate_device_volume(errors: &mut Errors, pod: &PodContext<'_>, name: &str, path: &Path<'_>) {
    match pod.volume_named(name) {
        None if !name.is_empty() => errors.not_found(path, name),
        Some(volume) if volume.persistent_volume_claim.is_none() && volume.ephemeral.is_none() => {
            let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral \
                          for block mode";
            errors.invalid(path, name, detail);
        }
        _ => {}
    }
}
