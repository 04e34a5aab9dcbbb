//! Status of a ResourceClaim: its allocation, its consumers and the state of its devices.

use std::collections::HashSet;

use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, AllocationResult, DeviceClaim, ResourceClaim, ResourceClaimStatus,
};
use serde_json::Value;
use skiff_codec::decode;

use super::resource_claim::{request_name, request_names};
use super::{MAX_ITEMS, driver_data, label, opaque, pool_name};
use crate::field::{Errors, Path, STATUS, json, list, or_default, text};
use crate::kinds::core::pod::scheduling::node_selector;
use crate::kinds::core::pod::volume::csi_driver;
use crate::untyped::Place as _;
use crate::validation::lists::{at_most, distinct, each};
use crate::validation::{condition, names};

const MAX_CONSUMERS: usize = 256;

/// Checks an update of the status. An allocation can come and go, but not change.
pub(super) fn validate_update(errors: &mut Errors, claim: &ResourceClaim, old: &ResourceClaim) {
    let status = or_default(&claim.status);
    let before = or_default(&old.status);
    let consumers = list(&status.reserved_for);
    let path = STATUS.child("reservedFor");
    at_most(errors, MAX_CONSUMERS, consumers, &path, |errors, it, path| {
        for (field, value) in [("resource", &it.resource), ("name", &it.name), ("uid", &it.uid)] {
            errors.non_empty(value, &path.child(field));
        }
    });
    distinct(errors, consumers.iter().map(|it| &it.uid), &path, None);
    if !consumers.is_empty() && status.allocation.is_none() {
        errors.forbidden(&path, "may not be specified when `allocated` is not set");
    } else if claim.metadata.deletion_timestamp.is_some()
        && !consumers.iter().all(|it| list(&before.reserved_for).contains(it))
    {
        errors.forbidden(&path, "new entries may not be added while `deletionTimestamp` is set");
    }
    let path = STATUS.child("allocation");
    match (&status.allocation, &before.allocation) {
        (Some(new), Some(old)) => errors.immutable(&path, new, old),
        (Some(new), None) => allocation(errors, new, &or_default(&claim.spec.devices), &path),
        (None, _) => {}
    }
    let devices = list(&status.devices);
    let path = STATUS.child("devices");
    distinct(errors, devices.iter().map(id), &path, None);
    let allocated = allocated(&status);
    each(errors, devices, &path, |errors, device, path| {
        if !allocated.contains(&id(device)) {
            errors.invalid(path, id(device).join("/"), "must be an allocated device in the claim");
        }
        device_status(errors, device, path);
    });
}

/// Removes the state of devices that an update releases.
pub(crate) fn drop_released(new: &mut Value, old: &Value) {
    let read = |claim: &Value| decode::<ResourceClaimStatus>(&claim["status"]).unwrap_or_default();
    let mut status = read(new);
    let old = read(old);
    let Some(mut devices) = status.devices.take() else { return };
    let now = allocated(&status);
    let before = allocated(&old);
    devices.retain(|device| now.contains(&id(device)) || !before.contains(&id(device)));
    status.devices = Some(devices).filter(|devices| !devices.is_empty());
    new.put(&["status"], json(&status));
}

fn id(device: &AllocatedDeviceStatus) -> [&str; 3] {
    [&device.driver, &device.pool, &device.device]
}

fn allocated(status: &ResourceClaimStatus) -> HashSet<[&str; 3]> {
    let devices = status.allocation.iter().flat_map(|allocation| &allocation.devices);
    let results = devices.flat_map(|devices| list(&devices.results));
    results.map(|it| [&*it.driver, &*it.pool, &*it.device]).collect()
}

fn allocation(
    errors: &mut Errors,
    result: &AllocationResult,
    claim: &DeviceClaim,
    path: &Path<'_>,
) {
    let devices = or_default(&result.devices);
    let at = path.child("devices.results");
    at_most(errors, MAX_ITEMS, list(&devices.results), &at, |errors, result, path| {
        request_name(errors, &result.request, claim, &path.child("request"));
        csi_driver(errors, &result.driver, &path.child("driver"));
        pool_name(errors, &result.pool, &path.child("pool"));
        label(errors, &result.device, &path.child("device"));
    });
    let at = path.child("devices.config");
    at_most(errors, 2 * MAX_ITEMS, list(&devices.config), &at, |errors, config, path| {
        errors.required_one_of(
            &path.child("source"),
            Some(&config.source),
            &["FromClaim", "FromClass"],
        );
        request_names(errors, list(&config.requests), claim, path);
        opaque(errors, config.opaque.as_ref(), path);
    });
    if let Some(selector) = &result.node_selector {
        node_selector(errors, selector, &path.child("nodeSelector"));
    }
}

fn device_status(errors: &mut Errors, device: &AllocatedDeviceStatus, path: &Path<'_>) {
    let conditions = list(&device.conditions);
    let at = path.child("conditions");
    errors.max_items(&at, conditions.len(), 8);
    condition::conditions(errors, conditions, &at);
    if let Some(data) = &device.data {
        driver_data(errors, &data.0, &path.child("data"));
    }
    let network = or_default(&device.network_data);
    let path = path.child("networkData");
    for (field, value, max) in [
        ("interfaceName", &network.interface_name, 256),
        ("hardwareAddress", &network.hardware_address, 128),
    ] {
        errors.max_bytes(&path.child(field), text(value).len(), max);
    }
    at_most(errors, 16, list(&network.ips), &path.child("ips"), |errors, address, path| {
        errors.format(path, address, names::cidr);
    });
    distinct(errors, list(&network.ips), &path.child("ips"), None);
}
