//! The API group `resource.k8s.io`, whose kinds describe devices, such as GPUs, and claims that
//! request devices. Kubernetes calls this feature Dynamic Resource Allocation.

pub(crate) mod claim_status;
mod device_class;
mod resource_claim;
mod resource_claim_template;
mod resource_slice;

use k8s_openapi::api::resource::v1::{DeviceSelector, OpaqueDeviceConfiguration};
use serde_json::Value;
use skiff_cel::Type;

use crate::catalogue::Resource;
use crate::expressions;
use crate::field::{Errors, Path};
use crate::kinds::core::pod::volume::validate_csi_driver_name;
use crate::validation::lists::validate_bounded_list;
use crate::validation::{MetaRules, names};

/// The maximum number of items in most lists of this API group.
const MAX_ITEMS: usize = 32;

/// The maximum size in bytes of a CEL expression, and of the JSON data for a driver.
const MAX_BYTES: usize = 10 << 10;

const CLUSTER_META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// The settings that all resources of the API group `resource.k8s.io` share. The definition of each
/// resource starts from these values.
const RESOURCE: Resource =
    Resource { group: "resource.k8s.io", returns_deleted: true, ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    device_class::ENTRY,
    resource_claim::ENTRY,
    resource_claim_template::ENTRY,
    resource_slice::ENTRY,
];

/// Checks that the name of a device or of a device request is a DNS label.
fn validate_dns_label(errors: &mut Errors, name: &str, path: &Path<'_>) {
    errors.check_format(path, name, names::dns1123_label);
}

fn validate_pool_name(errors: &mut Errors, name: &str, path: &Path<'_>) {
    if name.len() > 253 {
        return errors.too_long(path, 253);
    }
    errors.check_required_format(path, name, |name| {
        name.split('/').flat_map(names::dns1123_subdomain).collect()
    });
}

/// Validates the name of a device's attribute or capacity. The name has the form
/// `[DRIVER/]IDENTIFIER`.
fn validate_attribute_name(errors: &mut Errors, name: &str, path: &Path<'_>) {
    let id = match name.split_once('/') {
        None => name,
        // A name with more than one slash is accepted, because Kubernetes has no rule for such
        // names.
        Some((_, id)) if id.contains('/') => return,
        Some((driver, id)) => {
            validate_csi_driver_name(errors, driver, path);
            id
        }
    };
    errors.check_max_bytes(path, id.len(), 32);
    if id.bytes().next().is_none_or(|first| first.is_ascii_digit())
        || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    {
        let detail = "a valid C identifier must start with alphabetic character or '_', followed \
                      by a string of alphanumeric characters or '_'";
        errors.invalid(path, id, detail);
    }
}

/// Validates the driver-specific configuration in the field `opaque` below `path`.
fn validate_opaque_config(
    errors: &mut Errors,
    config: Option<&OpaqueDeviceConfiguration>,
    path: &Path<'_>,
) {
    let path = path.child("opaque");
    let Some(config) = config else { return errors.required(&path, "") };
    validate_csi_driver_name(errors, &config.driver, &path.child("driver"));
    validate_driver_data(errors, &config.parameters.0, &path.child("parameters"));
}

fn validate_driver_data(errors: &mut Errors, data: &Value, path: &Path<'_>) {
    match data {
        Value::Null => errors.required(path, ""),
        _ if data.to_string().len() > MAX_BYTES => errors.too_long(path, MAX_BYTES),
        Value::Object(_) => {}
        _ => errors.invalid(path, "<value omitted>", "must be a valid JSON object"),
    }
}

fn validate_device_selectors(errors: &mut Errors, selectors: &[DeviceSelector], path: &Path<'_>) {
    validate_bounded_list(
        errors,
        MAX_ITEMS,
        selectors,
        &path.child("selectors"),
        |errors, selector, path| {
            let Some(cel) = &selector.cel else { return errors.required(&path.child("cel"), "") };
            let source = cel.expression.as_str();
            let path = path.child("cel.expression");
            if source.len() > MAX_BYTES {
                errors.too_long(&path, MAX_BYTES);
            } else if let Err(err) =
                expressions::compile(&expressions::device_env(), source, &[Type::Bool])
            {
                errors.invalid(&path, source, err.to_string());
            }
        },
    );
}
