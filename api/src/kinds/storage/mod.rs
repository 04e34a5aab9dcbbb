//! The API group `storage.k8s.io`, which contains StorageClasses, CSI drivers and volume
//! attachments.

mod csi_driver;
mod csi_node;
mod csi_storage_capacity;
mod storage_class;
mod volume_attachment;
mod volume_attributes_class;

use std::collections::BTreeMap;

use crate::catalogue::Resource;
use crate::field::{Errors, Path};
use crate::validation::{MetaRules, names};

const META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// The settings that all resources of the API group `storage.k8s.io` share. The definition of each
/// resource starts from these values.
const STORAGE: Resource =
    Resource { group: "storage.k8s.io", returns_deleted: true, ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    csi_driver::ENTRY,
    csi_node::ENTRY,
    csi_storage_capacity::ENTRY,
    storage_class::ENTRY,
    volume_attachment::ENTRY,
    volume_attributes_class::ENTRY,
];

/// Validates the name of a provisioner or driver, and the `parameters` that are passed to it.
/// `field` is the name of the field that contains `driver`.
fn validate_driver_and_parameters(
    errors: &mut Errors,
    field: &str,
    driver: &str,
    parameters: &BTreeMap<String, String>,
) {
    const MAX_PARAMETERS: usize = 512;
    errors.check_required_format(&Path::root(field), &driver.to_lowercase(), names::qualified_name);
    let path = Path::root("parameters");
    if parameters.len() > MAX_PARAMETERS {
        errors.too_long(&path, MAX_PARAMETERS);
    }
    if parameters.contains_key("") {
        errors.invalid(&path, "", "field can not be empty.");
    }
    validate_map_size(errors, parameters, &path);
}

fn validate_map_size(errors: &mut Errors, map: &BTreeMap<String, String>, path: &Path<'_>) {
    const MAX_BYTES: usize = 256 << 10;
    errors.check_max_bytes(
        path,
        map.iter().map(|(key, value)| key.len() + value.len()).sum(),
        MAX_BYTES,
    );
}

/// Reports a `Forbidden` error if an update changes the given field of a StorageClass or
/// VolumeAttributesClass.
fn forbid_field_change<T: PartialEq>(errors: &mut Errors, field: &str, new: &T, old: &T) {
    if new != old {
        errors.forbidden(&Path::root(field), format!("updates to {field} are forbidden."));
    }
}
