//! Validation of a pod's volumes. Each volume needs a unique name and exactly one source, and each
//! type of source has its own rules.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, HostPathVolumeSource, KeyToPath, PodSpec, Volume, VolumeProjection,
};

use super::{env, resources};
use crate::field::{Errors, Path, json, list, text};
use crate::kinds::core::pod::env::ExposedAs;
use crate::kinds::core::pod::security::{reject_parent_dir_components, validate_relative_path};
use crate::kinds::core::{persistent_volume_claim, remote_volume};
use crate::validation::{meta, names};

pub(super) fn validate_volumes(errors: &mut Errors, volumes: &[Volume], path: &Path<'_>) {
    let mut seen = HashSet::new();
    for (index, volume) in volumes.iter().enumerate() {
        let path = path.index(index);
        let name_path = path.child("name");
        errors.check_required_format(&name_path, &volume.name, names::dns1123_label);
        if !volume.name.is_empty() && !seen.insert(volume.name.as_str()) {
            errors.duplicate(&name_path, volume.name.as_str());
        }
        let Some(kind) = validate_volume_has_one_source(errors, volume, &path) else { continue };
        validate_mountable_sources(errors, volume, &path);
        if remote_volume::is_remote_volume_source(kind) {
            errors.check_portability_rules(|errors| {
                remote_volume::validate_source(
                    errors,
                    kind,
                    &json(volume)[kind],
                    &volume.name,
                    &path,
                )
            });
        }
    }
}

/// Checks the volume rules that apply only to actual pods, and not to pod templates.
pub(super) fn validate_volumes_of_pod(errors: &mut Errors, pod_name: &str, spec: &PodSpec) {
    let volumes = list(&spec.volumes);
    let path = Path::root("spec.volumes");
    let ephemeral_claim_name =
        |volume: &Volume| volume.ephemeral.as_ref().map(|_| format!("{pod_name}-{}", volume.name));
    let ephemeral_claims: HashSet<String> =
        volumes.iter().filter_map(ephemeral_claim_name).collect();
    for (index, volume) in volumes.iter().enumerate() {
        let path = path.index(index);
        if let Some(image) = &volume.image {
            errors.check_not_empty(text(&image.reference), &path.child("image.reference"));
        }
        errors.check_portability_rules(|errors| {
            if let Some(claim) = ephemeral_claim_name(volume) {
                for message in names::dns1123_subdomain(&claim) {
                    errors.invalid(
                        &path.child("name"),
                        volume.name.as_str(),
                        format!("PVC name {claim:?}: {message}"),
                    );
                }
            }
            if let Some(source) = &volume.persistent_volume_claim
                && ephemeral_claims.contains(&source.claim_name)
            {
                let detail = "must not reference a PVC that gets created for an ephemeral volume";
                errors.invalid(
                    &path.child("persistentVolumeClaim.claimName"),
                    source.claim_name.as_str(),
                    detail,
                );
            }
            let path = path.child("projected.sources");
            let sources = volume.projected.iter().flat_map(|projected| list(&projected.sources));
            for (index, source) in sources.enumerate() {
                if source.service_account_token.is_some()
                    && text(&spec.service_account_name).is_empty()
                {
                    let detail = "must not be specified when serviceAccountName is not set";
                    errors.forbidden(&path.index(index).child("serviceAccountToken"), detail);
                }
            }
        });
    }
}

/// Returns the field name of the volume's source, such as `emptyDir`. If the volume does not have
/// exactly one source, reports an error and returns `None`.
fn validate_volume_has_one_source(
    errors: &mut Errors,
    volume: &Volume,
    path: &Path<'_>,
) -> Option<&'static str> {
    let present = [
        ("emptyDir", volume.empty_dir.is_some()),
        ("hostPath", volume.host_path.is_some()),
        ("gitRepo", volume.git_repo.is_some()),
        ("gcePersistentDisk", volume.gce_persistent_disk.is_some()),
        ("awsElasticBlockStore", volume.aws_elastic_block_store.is_some()),
        ("secret", volume.secret.is_some()),
        ("nfs", volume.nfs.is_some()),
        ("iscsi", volume.iscsi.is_some()),
        ("glusterfs", volume.glusterfs.is_some()),
        ("flocker", volume.flocker.is_some()),
        ("persistentVolumeClaim", volume.persistent_volume_claim.is_some()),
        ("rbd", volume.rbd.is_some()),
        ("cinder", volume.cinder.is_some()),
        ("cephfs", volume.cephfs.is_some()),
        ("quobyte", volume.quobyte.is_some()),
        ("downwardAPI", volume.downward_api.is_some()),
        ("fc", volume.fc.is_some()),
        ("flexVolume", volume.flex_volume.is_some()),
        ("configMap", volume.config_map.is_some()),
        ("azureFile", volume.azure_file.is_some()),
        ("vsphereVolume", volume.vsphere_volume.is_some()),
        ("photonPersistentDisk", volume.photon_persistent_disk.is_some()),
        ("portworxVolume", volume.portworx_volume.is_some()),
        ("azureDisk", volume.azure_disk.is_some()),
        ("storageos", volume.storageos.is_some()),
        ("scaleIO", volume.scale_io.is_some()),
        ("projected", volume.projected.is_some()),
        ("csi", volume.csi.is_some()),
        ("ephemeral", volume.ephemeral.is_some()),
        ("image", volume.image.is_some()),
    ];
    require_single_source(
        errors,
        present.into_iter().filter_map(|(field, is_set)| is_set.then_some(field)),
        path,
    )
}

/// Returns the only item of `fields`, which lists the source fields that a volume sets. If there is
/// no item or more than one, reports an error and returns `None`.
pub(crate) fn require_single_source<'a>(
    errors: &mut Errors,
    mut fields: impl Iterator<Item = &'a str>,
    path: &Path<'_>,
) -> Option<&'a str> {
    let mut only = fields.next();
    if only.is_none() {
        errors.required(path, "must specify a volume type");
    }
    for field in fields {
        errors.forbidden(&path.child(field), "may not specify more than 1 volume type");
        only = None;
    }
    only
}

/// Checks the types of volume source that the agent mounts, such as `emptyDir`, `secret` and
/// `configMap`.
fn validate_mountable_sources(errors: &mut Errors, volume: &Volume, path: &Path<'_>) {
    if let Some(limit) = volume.empty_dir.as_ref().and_then(|source| source.size_limit.as_ref())
        && resources::is_negative(limit)
    {
        let detail = "SizeLimit field must be a valid resource quantity";
        errors.forbidden(&path.child("emptyDir.sizeLimit"), detail);
    }
    if let Some(source) = &volume.host_path {
        validate_host_path(errors, source, &path.child("hostPath"));
    }
    if let Some(source) = &volume.secret {
        let path = path.child("secret");
        errors.check_not_empty(text(&source.secret_name), &path.child("secretName"));
        validate_file_mode(errors, source.default_mode, &path.child("defaultMode"));
        validate_key_to_path_items(errors, list(&source.items), &path.child("items"));
    }
    if let Some(source) = &volume.config_map {
        let path = path.child("configMap");
        errors.check_not_empty(&source.name, &path.child("name"));
        validate_file_mode(errors, source.default_mode, &path.child("defaultMode"));
        validate_key_to_path_items(errors, list(&source.items), &path.child("items"));
    }
    if let Some(source) = &volume.downward_api {
        let path = path.child("downwardAPI");
        validate_file_mode(errors, source.default_mode, &path.child("defaultMode"));
        // Kubernetes reports these errors at the field path of `downwardAPI`, without the item's
        // index.
        for file in list(&source.items) {
            validate_downward_api_file(errors, file, &path);
        }
    }
    if let Some(source) = &volume.projected {
        let path = path.child("projected");
        validate_file_mode(errors, source.default_mode, &path.child("defaultMode"));
        validate_projected_sources(errors, list(&source.sources), &path);
    }
    if let Some(source) = &volume.persistent_volume_claim {
        let path = path.child("persistentVolumeClaim");
        errors.check_not_empty(&source.claim_name, &path.child("claimName"));
    }
    if let Some(source) = &volume.ephemeral {
        let path = path.child("ephemeral.volumeClaimTemplate");
        match &source.volume_claim_template {
            None => errors.required(&path, ""),
            Some(template) => {
                errors.check_portability_rules(|errors| {
                    meta::validate_claim_template_metadata(
                        errors,
                        template.metadata.as_ref(),
                        &path.child("metadata"),
                    )
                });
                persistent_volume_claim::validate_claim_spec(
                    errors,
                    &template.spec,
                    &path.child("spec"),
                )
            }
        }
    }
    if let Some(source) = &volume.nfs {
        validate_nfs_source(errors, &source.server, &source.path, &path.child("nfs"));
    }
    if let Some(source) = &volume.csi {
        validate_csi_driver_name(errors, &source.driver, &path.child("csi.driver"));
    }
    if let Some(source) = &volume.image {
        let path = path.child("image");

        errors.one_of(
            &path.child("pullPolicy"),
            source.pull_policy.as_deref(),
            &["Always", "IfNotPresent", "Never"],
        );
    }
}

pub(crate) fn validate_host_path(
    errors: &mut Errors,
    source: &HostPathVolumeSource,
    path: &Path<'_>,
) {
    errors.check_not_empty(&source.path, &path.child("path"));
    reject_parent_dir_components(errors, &source.path, &path.child("path"));
    let kinds = [
        "",
        "BlockDevice",
        "CharDevice",
        "Directory",
        "DirectoryOrCreate",
        "File",
        "FileOrCreate",
        "Socket",
    ];
    errors.one_of(&path.child("type"), source.type_.as_deref(), &kinds);
}

/// Checks the server and the exported path of an NFS volume.
pub(crate) fn validate_nfs_source(
    errors: &mut Errors,
    server: &str,
    export: &str,
    path: &Path<'_>,
) {
    errors.check_not_empty(server, &path.child("server"));
    errors.check_not_empty(export, &path.child("path"));
    if !export.starts_with('/') {
        errors.invalid(&path.child("path"), export, "must be an absolute path");
    }
}

pub(crate) fn validate_csi_driver_name(errors: &mut Errors, driver: &str, path: &Path<'_>) {
    if driver.is_empty() {
        errors.required(path, "");
        return;
    }
    errors.check_max_bytes(path, driver.len(), 63);
    errors.invalid_each(path, driver, names::dns1123_subdomain(&driver.to_lowercase()));
}

fn validate_file_mode(errors: &mut Errors, mode: Option<i32>, path: &Path<'_>) {
    if let Some(mode) = mode
        && !(0..=0o777).contains(&mode)
    {
        let detail = "must be a number between 0 and 0777 (octal), both inclusive";
        errors.invalid(path, mode, detail);
    }
}

fn validate_key_to_path_items(errors: &mut Errors, items: &[KeyToPath], path: &Path<'_>) {
    for (index, item) in items.iter().enumerate() {
        let path = path.index(index);
        errors.check_not_empty(&item.key, &path.child("key"));
        validate_file_path(errors, &item.path, &path.child("path"));
        validate_file_mode(errors, item.mode, &path.child("mode"));
    }
}

/// Checks the relative path of a file in a volume. The path may not start with `..`, because such
/// names are reserved for atomic updates of the volume's files.
fn validate_file_path(errors: &mut Errors, value: &str, path: &Path<'_>) {
    errors.check_not_empty(value, path);
    validate_relative_path(errors, value, path);
    if value.starts_with("..") && !value.starts_with("../") && value != ".." {
        errors.invalid(path, value, "must not start with '..'");
    }
}

fn validate_downward_api_file(errors: &mut Errors, file: &DownwardAPIVolumeFile, path: &Path<'_>) {
    validate_file_path(errors, &file.path, &path.child("path"));
    match (&file.field_ref, &file.resource_field_ref) {
        (Some(field), resource) => {
            env::validate_field_ref(errors, field, ExposedAs::File, &path.child("fieldRef"));
            if resource.is_some() {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.invalid(path, "resource", detail);
            }
        }
        (None, Some(resource)) => {
            let path = path.child("resourceFieldRef");
            env::validate_resource_field_ref(errors, resource, ExposedAs::File, &path);
        }
        (None, None) => {
            errors.required(path, "one of fieldRef and resourceFieldRef is required");
        }
    }
    validate_file_mode(errors, file.mode, &path.child("mode"));
}

fn validate_projected_sources(errors: &mut Errors, sources: &[VolumeProjection], path: &Path<'_>) {
    let sources_path = path.child("sources");
    let mut file_paths: Vec<&str> = Vec::new();
    for (index, source) in sources.iter().enumerate() {
        let path = sources_path.index(index);
        let mut source_count = 0;
        if let Some(secret) = &source.secret {
            source_count += 1;
            let path = path.child("secret");
            errors.check_not_empty(&secret.name, &path.child("name"));
            validate_key_to_path_items(errors, list(&secret.items), &path.child("items"));
            file_paths.extend(list(&secret.items).iter().map(|item| item.path.as_str()));
        }
        if let Some(map) = &source.config_map {
            source_count += 1;
            let path = path.child("configMap");
            errors.check_not_empty(&map.name, &path.child("name"));
            validate_key_to_path_items(errors, list(&map.items), &path.child("items"));
            file_paths.extend(list(&map.items).iter().map(|item| item.path.as_str()));
        }
        if let Some(downward) = &source.downward_api {
            source_count += 1;
            let path = path.child("downwardAPI");
            for file in list(&downward.items) {
                validate_downward_api_file(errors, file, &path);
                file_paths.push(&file.path);
            }
        }
        if let Some(token) = &source.service_account_token {
            source_count += 1;
            let path = path.child("serviceAccountToken");
            validate_token_expiration(errors, token.expiration_seconds, &path);
            validate_file_path(errors, &token.path, &path.child("path"));
        }
        // Each source of a projected volume may set only one type, such as `secret`. The types
        // `clusterTrustBundle` and `podCertificate` are not validated, and are not included in
        // `source_count`. Kubernetes drops these two types without validating them, and the agent
        // skips them.
        if source_count > 1 {
            errors.forbidden(&path, "may not specify more than 1 volume type per source");
        }
    }
    let mut seen = HashSet::new();
    for value in file_paths {
        if !value.is_empty() && !seen.insert(value) {
            errors.invalid(path, value, "conflicting duplicate paths");
        }
    }
}

/// Checks that the `expirationSeconds` of a requested ServiceAccount token is between 10 minutes
/// and 2^32 seconds. `path` is the field path of the request.
pub(crate) fn validate_token_expiration(
    errors: &mut Errors,
    seconds: Option<i64>,
    path: &Path<'_>,
) {
    let detail = match seconds {
        Some(..600) => "may not specify a duration less than 10 minutes",
        Some(seconds) if seconds > 1 << 32 => "may not specify a duration larger than 2^32 seconds",
        _ => return,
    };
    errors.invalid(&path.child("expirationSeconds"), seconds, detail);
}
