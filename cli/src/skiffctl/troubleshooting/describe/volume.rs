//! The `describe` output for the source of a pod's volume or of a PersistentVolume, such as a host
//! path or a CSI driver.

use k8s_openapi::api::core::v1::{
    CSIVolumeSource, DownwardAPIVolumeSource, EphemeralVolumeSource, HostPathVolumeSource,
    NFSVolumeSource, PersistentVolumeClaimSpec, PersistentVolumeSpec, PodSpec,
    ProjectedVolumeSource, Volume,
};

use super::format::{join_or_none, or_unset, quantity_of};
use super::page::{Page, put};
use crate::skiffctl::shared::typed::{items, text};

/// Writes the volumes of a pod spec, each with its source.
pub(super) fn write_volumes(page: &mut Page, indent: &str, spec: &PodSpec) {
    let volumes = items(&spec.volumes);
    if volumes.is_empty() {
        put!(page, 0, "{indent}Volumes:\t<none>");
        return;
    }
    put!(page, 0, "{indent}Volumes:");
    let offset = if indent.is_empty() { "" } else { " " };
    for volume in volumes {
        put!(page, 1, "{offset}{}:", volume.name);
        write_pod_volume_source(page, volume);
    }
}

pub(super) fn write_persistent_volume_source(page: &mut Page, spec: PersistentVolumeSpec) {
    if let Some(host_path) = &spec.host_path {
        write_host_path(page, host_path);
    } else if let Some(nfs) = &spec.nfs {
        write_nfs(page, nfs);
    } else if let Some(local) = &spec.local {
        write_type(page, "LocalVolume", "a persistent volume backed by local storage on a node");
        put!(page, 2, "Path:\t{}", local.path);
    } else if let Some(csi) = spec.csi {
        let common_fields = CSIVolumeSource {
            driver: csi.driver,
            fs_type: csi.fs_type,
            read_only: csi.read_only,
            volume_attributes: csi.volume_attributes,
            ..Default::default()
        };
        write_csi(page, &common_fields, Some(&csi.volume_handle));
    } else {
        put!(page, 1, "<unknown>");
    }
}

/// Returns the size that a claim requests, such as `1Gi`.
pub(super) fn requested_storage(claim: &PersistentVolumeClaimSpec) -> Option<&str> {
    quantity_of(&claim.resources.as_ref()?.requests, "storage")
}

fn write_pod_volume_source(page: &mut Page, volume: &Volume) {
    if let Some(host_path) = &volume.host_path {
        write_host_path(page, host_path);
    } else if let Some(directory) = &volume.empty_dir {
        write_type(page, "EmptyDir", "a temporary directory that shares a pod's lifetime");
        put!(page, 2, "Medium:\t{}", text(&directory.medium));
        let limit = directory.size_limit.as_ref().map(|limit| &limit.0);
        put!(page, 2, "SizeLimit:\t{}", or_unset(limit));
    } else if let Some(claim) = &volume.persistent_volume_claim {
        let explanation = "a reference to a PersistentVolumeClaim in the same namespace";
        write_type(page, "PersistentVolumeClaim", explanation);
        put!(page, 2, "ClaimName:\t{}", claim.claim_name);
        put!(page, 2, "ReadOnly:\t{}", claim.read_only.unwrap_or(false));
    } else if let Some(nfs) = &volume.nfs {
        write_nfs(page, nfs);
    } else if let Some(image) = &volume.image {
        write_type(page, "Image", "a container image or OCI artifact");
        put!(page, 2, "Reference:\t{}", text(&image.reference));
        put!(page, 2, "PullPolicy:\t{}", text(&image.pull_policy));
    } else if let Some(secret) = &volume.secret {
        write_type(page, "Secret", "a volume populated by a Secret");
        put!(page, 2, "SecretName:\t{}", text(&secret.secret_name));
        put!(page, 2, "Optional:\t{}", secret.optional.unwrap_or(false));
    } else if let Some(map) = &volume.config_map {
        write_type(page, "ConfigMap", "a volume populated by a ConfigMap");
        put!(page, 2, "Name:\t{}", map.name);
        put!(page, 2, "Optional:\t{}", map.optional.unwrap_or(false));
    } else if let Some(downward_api) = &volume.downward_api {
        write_downward_api(page, downward_api);
    } else if let Some(projected) = &volume.projected {
        write_projected(page, projected);
    } else if let Some(csi) = &volume.csi {
        write_csi(page, csi, None);
    } else if let Some(ephemeral) = &volume.ephemeral {
        write_ephemeral(page, ephemeral);
    } else {
        put!(page, 1, "<unknown>");
    }
}

fn write_type(page: &mut Page, name: &str, explanation: &str) {
    put!(page, 2, "Type:\t{name} ({explanation})");
}

fn write_host_path(page: &mut Page, host_path: &HostPathVolumeSource) {
    write_type(page, "HostPath", "bare host directory volume");
    put!(page, 2, "Path:\t{}", host_path.path);
    put!(page, 2, "HostPathType:\t{}", text(&host_path.type_));
}

fn write_nfs(page: &mut Page, nfs: &NFSVolumeSource) {
    write_type(page, "NFS", "an NFS mount that lasts the lifetime of a pod");
    put!(page, 2, "Server:\t{}", nfs.server);
    put!(page, 2, "Path:\t{}", nfs.path);
    put!(page, 2, "ReadOnly:\t{}", nfs.read_only.unwrap_or(false));
}

fn write_downward_api(page: &mut Page, downward_api: &DownwardAPIVolumeSource) {
    write_type(page, "DownwardAPI", "a volume populated by information about the pod");
    put!(page, 2, "Items:");
    for file in items(&downward_api.items) {
        let pod_field = file.field_ref.as_ref().map(|field| field.field_path.as_str());
        let resource = file.resource_field_ref.as_ref().map(|field| field.resource.as_str());
        put!(page, 3, "{} -> {}", pod_field.or(resource).unwrap_or_default(), file.path);
    }
}

fn write_projected(page: &mut Page, projected: &ProjectedVolumeSource) {
    write_type(page, "Projected", "a volume that contains injected data from multiple sources");
    for source in items(&projected.sources) {
        if let Some(secret) = &source.secret {
            put!(page, 2, "SecretName:\t{}", secret.name);
            put!(page, 2, "Optional:\t{}", secret.optional.unwrap_or(false));
        } else if let Some(map) = &source.config_map {
            put!(page, 2, "ConfigMapName:\t{}", map.name);
            put!(page, 2, "Optional:\t{}", map.optional.unwrap_or(false));
        } else if source.downward_api.is_some() {
            put!(page, 2, "DownwardAPI:\ttrue");
        } else if let Some(token) = &source.service_account_token {
            put!(page, 2, "TokenExpirationSeconds:\t{}", token.expiration_seconds.unwrap_or(3600));
        }
    }
}

/// Writes a CSI source. Only the source of a PersistentVolume has a `volume_handle`.
fn write_csi(page: &mut Page, csi: &CSIVolumeSource, volume_handle: Option<&str>) {
    write_type(page, "CSI", "a Container Storage Interface (CSI) volume source");
    put!(page, 2, "Driver:\t{}", csi.driver);
    put!(page, 2, "FSType:\t{}", text(&csi.fs_type));
    page.write_if_some(2, "VolumeHandle", volume_handle);
    put!(page, 2, "ReadOnly:\t{}", csi.read_only.unwrap_or(false));
    page.write_labels("    ", "VolumeAttributes", &csi.volume_attributes);
}

fn write_ephemeral(page: &mut Page, ephemeral: &EphemeralVolumeSource) {
    let explanation =
        "an inline specification for a volume that gets created and deleted with the pod";
    write_type(page, "EphemeralVolume", explanation);
    let claim = ephemeral.volume_claim_template.clone().unwrap_or_default().spec;
    put!(page, 2, "StorageClass:\t{}", text(&claim.storage_class_name));
    put!(page, 2, "Capacity:\t{}", requested_storage(&claim).unwrap_or_default());
    put!(page, 2, "Access Modes:\t{}", join_or_none(items(&claim.access_modes), ","));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_csi_volume_shows_its_driver() {
        let mut page = Page::default();
        let csi = json!({"driver": "d", "volumeHandle": "h", "volumeAttributes": {"a": "b"}});
        let spec = skiff_codec::decode(&json!({"csi": csi})).unwrap();
        write_persistent_volume_source(&mut page, spec);
        let words = Vec::from_iter(page.finish().split_whitespace()).join(" ");
        let end = "Driver: d FSType: VolumeHandle: h ReadOnly: false VolumeAttributes: a=b";
        assert!(words.ends_with(end), "{words}");
    }
}
