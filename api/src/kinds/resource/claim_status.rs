//! Validates the status of a ResourceClaim, which contains the claim's allocation, its consumers
//! and the state of its devices.

use std::collections::HashSet;

use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, AllocationResult, DeviceClaim, ResourceClaim, ResourceClaimStatus,
};
use serde_json::Value;
use skiff_codec::decode;

use super::resource_claim::{validate_device_request_exists, validate_request_references};
use super::{
    MAX_ITEMS, validate_dns_label, validate_driver_data, validate_opaque_config, validate_pool_name,
};
use crate::field::{Errors, Path, STATUS, json, list, or_default, text};
use crate::kinds::core::pod::scheduling::validate_node_selector;
use crate::kinds::core::pod::volume::validate_csi_driver_name;
use crate::untyped::Place as _;
use crate::validation::lists::{reject_duplicate_keys, validate_bounded_list, validate_each};
use crate::validation::{condition, names};

const MAX_CONSUMERS: usize = 256;

/// Validates an update of a ResourceClaim's status. An allocation may be added or removed, but an
/// existing allocation may not be changed.
pub(super) fn validate_status_update(
    errors: &mut Errors,
    claim: &ResourceClaim,
    old: &ResourceClaim,
) {
    let status = or_default(&claim.status);
    let old_status = or_default(&old.status);
    let consumers = list(&status.reserved_for);
    let path = STATUS.child("reservedFor");
    validate_bounded_list(errors, MAX_CONSUMERS, consumers, &path, |errors, consumer, path| {
        for (field, value) in
            [("resource", &consumer.resource), ("name", &consumer.name), ("uid", &consumer.uid)]
        {
            errors.check_not_empty(value, &path.child(field));
        }
    });
    reject_duplicate_keys(errors, consumers.iter().map(|consumer| &consumer.uid), &path, None);
    if !consumers.is_empty() && status.allocation.is_none() {
        errors.forbidden(&path, "may not be specified when `allocated` is not set");
    } else if claim.metadata.deletion_timestamp.is_some()
        && !consumers.iter().all(|consumer| list(&old_status.reserved_for).contains(consumer))
    {
        errors.forbidden(&path, "new entries may not be added while `deletionTimestamp` is set");
    }
    let path = STATUS.child("allocation");
    match (&status.allocation, &old_status.allocation) {
        (Some(new), Some(old)) => errors.immutable(&path, new, old),
        (Some(new), None) => {
            validate_allocation(errors, new, &or_default(&claim.spec.devices), &path)
        }
        (None, _) => {}
    }
    let devices = list(&status.devices);
    let path = STATUS.child("devices");
    reject_duplicate_keys(errors, devices.iter().map(device_id), &path, None);
    let allocated = allocated_device_ids(&status);
    validate_each(errors, devices, &path, |errors, device, path| {
        if !allocated.contains(&device_id(device)) {
            errors.invalid(
                path,
                device_id(device).join("/"),
                "must be an allocated device in the claim",
            );
        }
        validate_device_status(errors, device, path);
    });
}

/// Removes the entries of `status.devices` for devices that were allocated in `old`, but are no
/// longer allocated in `new`.
pub(crate) fn drop_status_of_released_devices(new: &mut Value, old: &Value) {
    let decode_status =
        |claim: &Value| decode::<ResourceClaimStatus>(&claim["status"]).unwrap_or_default();
    let mut status = decode_status(new);
    let old = decode_status(old);
    let Some(mut devices) = status.devices.take() else { return };
    let allocated_now = allocated_device_ids(&status);
    let allocated_before = allocated_device_ids(&old);
    devices.retain(|device| {
        allocated_now.contains(&device_id(device)) || !allocated_before.contains(&device_id(device))
    });
    status.devices = Some(devices).filter(|devices| !devices.is_empty());
    new.put(&["status"], json(&status));
}

/// Returns the driver, pool and name that together identify a device.
fn device_id(device: &AllocatedDeviceStatus) -> [&str; 3] {
    [&device.driver, &device.pool, &device.device]
}

fn allocated_device_ids(status: &ResourceClaimStatus) -> HashSet<[&str; 3]> {
    let devices = status.allocation.iter().flat_map(|allocation| &allocation.devices);
    let results = devices.flat_map(|devices| list(&devices.results));
    results.map(|result| [&*result.driver, &*result.pool, &*result.device]).collect()
}

fn validate_allocation(
    errors: &mut Errors,
    result: &AllocationResult,
    claim: &DeviceClaim,
    path: &Path<'_>,
) {
    let devices = or_default(&result.devices);
    let results_path = path.child("devices.results");
    validate_bounded_list(
        errors,
        MAX_ITEMS,
        list(&devices.results),
        &results_path,
        |errors, result, path| {
            validate_device_request_exists(errors, &result.request, claim, &path.child("request"));
            validate_csi_driver_name(errors, &result.driver, &path.child("driver"));
            validate_pool_name(errors, &result.pool, &path.child("pool"));
            validate_dns_label(errors, &result.device, &path.child("device"));
        },
    );
    let config_path = path.child("devices.config");
    validate_bounded_list(
        errors,
        2 * MAX_ITEMS,
        list(&devices.config),
        &config_path,
        |errors, config, path| {
            errors.required_one_of(
                &path.child("source"),
                Some(&config.source),
                &["FromClaim", "FromClass"],
            );
            validate_request_references(errors, list(&config.requests), claim, path);
            validate_opaque_config(errors, config.opaque.as_ref(), path);
        },
    );
    if let Some(selector) = &result.node_selector {
        validate_node_selector(errors, selector, &path.child("nodeSelector"));
    }
}

fn validate_device_status(errors: &mut Errors, device: &AllocatedDeviceStatus, path: &Path<'_>) {
    let conditions = list(&device.conditions);
    let conditions_path = path.child("conditions");
    errors.check_max_items(&conditions_path, conditions.len(), 8);
    condition::validate_standard_conditions(errors, conditions, &conditions_path);
    if let Some(data) = &device.data {
        validate_driver_data(errors, &data.0, &path.child("data"));
    }
    let network = or_default(&device.network_data);
    let path = path.child("networkData");
    for (field, value, max) in [
        ("interfaceName", &network.interface_name, 256),
        ("hardwareAddress", &network.hardware_address, 128),
    ] {
        errors.check_max_bytes(&path.child(field), text(value).len(), max);
    }
    validate_bounded_list(
        errors,
        16,
        list(&network.ips),
        &path.child("ips"),
        |errors, address, path| {
            errors.check_format(path, address, names::cidr);
        },
    );
    reject_duplicate_keys(errors, list(&network.ips), &path.child("ips"), None);
}
