//! Removes fields that belong to disabled features. These features are off by default in
//! Kubernetes, and Skiff does not implement them.
//!
//! As in Kubernetes, a write drops these fields, unless the stored object already uses one of them.

use serde_json::Value;

/// The fields of disabled Kubernetes features. These features are off by default, and Skiff does
/// not implement them. The fields are removed when a client writes an object.
///
/// Each row has a kind, a path, and the space-separated names of the fields at that path. A `*` in
/// the path stands for all items of a list or all entries of a map.
const DISABLED_FIELDS: &[(&str, &str, &str)] = &[
    ("Lease", "spec", "strategy preferredHolder"),
    ("DeviceClass", "spec", "extendedResourceName"),
    ("ResourceClaim", "spec.devices.requests.*.exactly", DEVICE_REQUEST_FIELDS),
    ("ResourceClaim", "spec.devices.requests.*.firstAvailable.*", DEVICE_REQUEST_FIELDS),
    ("ResourceClaim", "spec.devices.constraints.*", "distinctAttribute"),
    ("ResourceClaim", "status.allocation", "allocationTimestamp"),
    ("ResourceClaim", "status.allocation.devices.results.*", DEVICE_BINDING_FIELDS),
    ("ResourceClaim", "status.allocation.devices.results.*", "shareID consumedCapacity"),
    ("ResourceClaim", "status.devices.*", "shareID"),
    ("ResourceClaimTemplate", "spec.spec.devices.requests.*.exactly", DEVICE_REQUEST_FIELDS),
    (
        "ResourceClaimTemplate",
        "spec.spec.devices.requests.*.firstAvailable.*",
        DEVICE_REQUEST_FIELDS,
    ),
    ("ResourceClaimTemplate", "spec.spec.devices.constraints.*", "distinctAttribute"),
    ("ResourceSlice", "spec", "sharedCounters perDeviceNodeSelection"),
    ("ResourceSlice", "spec.devices.*", "consumesCounters nodeName nodeSelector allNodes"),
    ("ResourceSlice", "spec.devices.*", "taints bindsToNode allowMultipleAllocations"),
    ("ResourceSlice", "spec.devices.*", DEVICE_BINDING_FIELDS),
    ("ResourceSlice", "spec.devices.*.capacity.*", "requestPolicy"),
];
const DEVICE_REQUEST_FIELDS: &str = "capacity tolerations";
const DEVICE_BINDING_FIELDS: &str = "bindingConditions bindingFailureConditions";

/// Removes the disabled fields from `new`, an object of a built-in kind. Does nothing if the stored
/// object `old` already uses a disabled field.
pub(crate) fn drop_fields_of_disabled_features(kind: &str, new: &mut Value, old: Option<&Value>) {
    let rows = || DISABLED_FIELDS.iter().filter(|row| row.0 == kind);
    if rows().next().is_none() {
        return;
    }
    let remove_disabled_fields = |object: &mut Value| -> usize {
        rows().map(|(_, path, names)| remove_fields_at_path(object, path, names)).sum()
    };
    let old_uses_disabled_field =
        old.is_some_and(|old| remove_disabled_fields(&mut old.clone()) > 0);
    if !old_uses_disabled_field {
        remove_disabled_fields(new);
    }
}

/// Removes the fields with the space-separated `names` from the objects at `path`. Returns the
/// number of removed fields.
fn remove_fields_at_path(value: &mut Value, path: &str, names: &str) -> usize {
    let (step, remaining_path) = path.split_once('.').unwrap_or((path, ""));
    let remove_from_child = |value| remove_fields_at_path(value, remaining_path, names);
    match (step, value) {
        ("", Value::Object(map)) => names.split(' ').filter_map(|name| map.remove(name)).count(),
        ("*", Value::Object(map)) => map.values_mut().map(remove_from_child).sum(),
        ("*", Value::Array(items)) => items.iter_mut().map(remove_from_child).sum(),
        (name, value) => value.get_mut(name).map_or(0, remove_from_child),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn disabled_fields_are_kept_only_if_the_stored_object_uses_them() {
        let with = json!({"spec": {"devices": [{"name": "a", "taints": [{}]}]}});
        let without = json!({"spec": {"devices": [{"name": "a"}]}});
        for old in [None, Some(&without), Some(&with)] {
            let mut new = with.clone();
            drop_fields_of_disabled_features("ResourceSlice", &mut new, old);
            assert_eq!(&new, old.unwrap_or(&without));
        }
    }
}
