//! Default values for the volumes of a pod.

use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, Volume, VolumeProjection};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::image;
use crate::field::{fill_text, set_default_if_none};
use crate::kinds::core::persistent_volume_claim;

/// The default permissions of the files in a volume. JSON shows this mode in decimal, as 420.
const DEFAULT_FILE_MODE: i32 = 0o644;

/// Fills in the defaults of the volume sources that both pods and PersistentVolumes support. This
/// is a macro because the two kinds use different Rust types for the same fields.
macro_rules! shared_source_defaults {
    ($volume:ident) => {
        if let Some(source) = &mut $volume.host_path {
            set_default_if_none(&mut source.type_, String::new());
        }
        if let Some(source) = &mut $volume.iscsi {
            fill_text(&mut source.iscsi_interface, "default");
        }
        if let Some(source) = &mut $volume.rbd {
            fill_text(&mut source.pool, "rbd");
            fill_text(&mut source.user, "admin");
            fill_text(&mut source.keyring, "/etc/ceph/keyring");
        }
        if let Some(source) = &mut $volume.azure_disk {
            set_default_if_none(&mut source.caching_mode, "ReadWrite".to_owned());
            set_default_if_none(&mut source.kind, "Shared".to_owned());
            set_default_if_none(&mut source.fs_type, "ext4".to_owned());
            set_default_if_none(&mut source.read_only, false);
        }
        if let Some(source) = &mut $volume.scale_io {
            fill_text(&mut source.storage_mode, "ThinProvisioned");
            fill_text(&mut source.fs_type, "xfs");
        }
    };
}
pub(crate) use shared_source_defaults;

/// Fills in the defaults of a pod's volume. A volume without a source becomes an `emptyDir`.
pub(super) fn fill_volume_defaults(volume: &mut Volume) {
    // The volume has no source if every field except its name is unset.
    if *volume == (Volume { name: volume.name.clone(), ..Volume::default() }) {
        volume.empty_dir = Some(Default::default());
    }
    if let Some(source) = &mut volume.config_map {
        set_default_if_none(&mut source.default_mode, DEFAULT_FILE_MODE);
    }
    if let Some(source) = &mut volume.secret {
        set_default_if_none(&mut source.default_mode, DEFAULT_FILE_MODE);
    }
    if let Some(source) = &mut volume.downward_api {
        set_default_if_none(&mut source.default_mode, DEFAULT_FILE_MODE);
        source.items.iter_mut().flatten().for_each(fill_downward_api_file_defaults);
    }
    if let Some(source) = &mut volume.projected {
        set_default_if_none(&mut source.default_mode, DEFAULT_FILE_MODE);
        source.sources.iter_mut().flatten().for_each(fill_projection_defaults);
    }
    shared_source_defaults!(volume);
    if let Some(source) = &mut volume.image {
        let policy = image::default_pull_policy(source.reference.as_deref().unwrap_or_default());
        fill_text(&mut source.pull_policy, policy);
    }
    if let Some(template) =
        volume.ephemeral.as_mut().and_then(|source| source.volume_claim_template.as_mut())
    {
        persistent_volume_claim::default_spec(&mut template.spec);
    }
}

fn fill_projection_defaults(source: &mut VolumeProjection) {
    if let Some(token) = &mut source.service_account_token {
        set_default_if_none(&mut token.expiration_seconds, 3600);
    }
    if let Some(downward) = &mut source.downward_api {
        downward.items.iter_mut().flatten().for_each(fill_downward_api_file_defaults);
    }
}

fn fill_downward_api_file_defaults(file: &mut DownwardAPIVolumeFile) {
    if let Some(field) = &mut file.field_ref {
        fill_text(&mut field.api_version, "v1");
    }
    if let Some(resource) = &mut file.resource_field_ref {
        set_default_if_none(&mut resource.divisor, Quantity("0".to_owned()));
    }
}
