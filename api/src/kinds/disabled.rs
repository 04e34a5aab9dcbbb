//! Fields of features that are off by default in Kubernetes and absent in Skiff.
//!
//! As upstream, a write drops them unless the stored object uses one.

use serde_json::Value;

/// Kind, path with `*` for all items or entries, and the names of fields there.
const FIELDS: &[(&str, &str, &str)] = &[
    ("Lease", "spec", "strategy preferredHolder"),
    ("DeviceClass", "spec", "extendedResourceName"),
    ("ResourceClaim", "spec.devices.requests.*.exactly", OF_REQUEST),
    ("ResourceClaim", "spec.devices.requests.*.firstAvailable.*", OF_REQUEST),
    ("ResourceClaim", "spec.devices.constraints.*", "distinctAttribute"),
    ("ResourceClaim", "status.allocation", "allocationTimestamp"),
    ("ResourceClaim", "status.allocation.devices.results.*", OF_BINDING),
    ("ResourceClaim", "status.allocation.devices.results.*", "shareID consumedCapacity"),
    ("ResourceClaim", "status.devices.*", "shareID"),
    ("ResourceClaimTemplate", "spec.spec.devices.requests.*.exactly", OF_REQUEST),
    ("ResourceClaimTemplate", "spec.spec.devices.requests.*.firstAvailable.*", OF_REQUEST),
    ("ResourceClaimTemplate", "spec.spec.devices.constraints.*", "distinctAttribute"),
    ("ResourceSlice", "spec", "sharedCounters perDeviceNodeSelection"),
    ("ResourceSlice", "spec.devices.*", "consumesCounters nodeName nodeSelector allNodes"),
    ("ResourceSlice", "spec.devices.*", "taints bindsToNode allowMultipleAllocations"),
    ("ResourceSlice", "spec.devices.*", OF_BINDING),
    ("ResourceSlice", "spec.devices.*.capacity.*", "requestPolicy"),
];
const OF_REQUEST: &str = "capacity tolerations";
const OF_BINDING: &str = "bindingConditions bindingFailureConditions";

/// Drops the disabled fields of a built-in kind.
pub(crate) fn drop_fields(kind: &str, new: &mut Value, old: Option<&Value>) {
    let rows = || FIELDS.iter().filter(|row| row.0 == kind);
    let strip = |object: &mut Value| -> usize {
        rows().map(|(_, path, names)| remove(object, path, names)).sum()
    };
    if rows().next().is_some() && old.is_none_or(|old| strip(&mut old.clone()) == 0) {
        strip(new);
    }
}

/// Removes fields at a path, and counts them.
fn remove(value: &mut Value, path: &str, names: &str) -> usize {
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    let below = |value| remove(value, rest, names);
    match (step, value) {
        ("", Value::Object(map)) => names.split(' ').filter_map(|name| map.remove(name)).count(),
        ("*", Value::Object(map)) => map.values_mut().map(below).sum(),
        ("*", Value::Array(items)) => items.iter_mut().map(below).sum(),
        (name, value) => value.get_mut(name).map_or(0, below),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_stored_objects_keep_their_fields() {
        let with = json!({"spec": {"devices": [{"name": "a", "taints": [{}]}]}});
        let without = json!({"spec": {"devices": [{"name": "a"}]}});
        for old in [None, Some(&without), Some(&with)] {
            let mut new = with.clone();
            drop_fields("ResourceSlice", &mut new, old);
            assert_eq!(&new, old.unwrap_or(&without));
        }
    }
}
