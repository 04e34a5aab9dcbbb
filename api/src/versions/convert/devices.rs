//! Converts ResourceClaims, ResourceClaimTemplates and ResourceSlices between the old versions of
//! `resource.k8s.io` and `v1`.
//!
//! ```text
//! v1beta1                            v1
//! requests[].deviceClassName         requests[].exactly.deviceClassName
//! devices[].basic.attributes         devices[].attributes
//! ```
//!
//! In `v1alpha3`, a device's capacity is a plain quantity. In later versions, it is an object with
//! the field `value`. `v1beta2` has the same fields as `v1`.

use serde_json::{Map, Value, json};

use super::objects_in_list_mut;

/// The JSON pointers to the device requests in a ResourceClaim and in a ResourceClaimTemplate.
const REQUEST_POINTERS: &[&str] = &["/spec/devices/requests", "/spec/spec/devices/requests"];

/// The fields of a device request that are in the same place in `v1beta1` and `v1`. In `v1`, all
/// other fields are inside `exactly`.
const COMMON_REQUEST_FIELDS: &[&str] = &["name", "firstAvailable"];

/// Converts a ResourceClaim or ResourceClaimTemplate from `v1beta1` to `v1`.
pub(crate) fn claim_to_v1(claim: &mut Value) {
    for pointer in REQUEST_POINTERS {
        for request in objects_in_list_mut(claim, pointer) {
            let (common, exactly_fields): (Map<_, _>, Map<_, _>) =
                std::mem::take(request).into_iter().partition(|(field, _)| {
                    COMMON_REQUEST_FIELDS.contains(&field.as_str()) || field == "exactly"
                });
            *request = common;
            if !exactly_fields.is_empty() {
                request.entry("exactly").or_insert_with(|| exactly_fields.into());
            }
        }
    }
}

/// Converts a ResourceClaim or ResourceClaimTemplate from `v1` to `v1beta1`.
pub(crate) fn claim_from_v1(claim: &mut Value) {
    for pointer in REQUEST_POINTERS {
        for request in objects_in_list_mut(claim, pointer) {
            if let Some(Value::Object(exactly)) = request.remove("exactly") {
                request.extend(exactly);
            }
        }
    }
}

/// Converts a ResourceSlice from `v1beta1` to `v1`.
pub(crate) fn resource_slice_v1beta1_to_v1(slice: &mut Value) {
    for device in objects_in_list_mut(slice, "/spec/devices") {
        if let Some(Value::Object(basic)) = device.remove("basic") {
            device.extend(basic);
        }
    }
}

/// Converts a ResourceSlice from `v1` to `v1beta1`.
pub(crate) fn resource_slice_v1_to_v1beta1(slice: &mut Value) {
    for device in objects_in_list_mut(slice, "/spec/devices") {
        let name = device.remove("name");
        let basic = std::mem::take(device);
        device.extend(name.map(|name| ("name".to_owned(), name)));
        device.insert("basic".to_owned(), basic.into());
    }
}

/// Converts a ResourceSlice from `v1alpha3` to `v1`.
pub(crate) fn alpha_slice_to_v1(slice: &mut Value) {
    resource_slice_v1beta1_to_v1(slice);
    for_each_capacity(slice, |capacity| {
        if !capacity.is_object() {
            *capacity = json!({"value": capacity});
        }
    });
}

/// Converts a ResourceSlice from `v1` to `v1alpha3`.
pub(crate) fn alpha_slice_from_v1(slice: &mut Value) {
    for_each_capacity(slice, |capacity| {
        if let Some(value) = capacity.get_mut("value") {
            *capacity = value.take();
        }
    });
    resource_slice_v1_to_v1beta1(slice);
}

fn for_each_capacity(slice: &mut Value, change: impl Fn(&mut Value)) {
    for device in objects_in_list_mut(slice, "/spec/devices") {
        let capacity = device.get_mut("capacity").and_then(Value::as_object_mut);
        capacity.into_iter().flat_map(|capacity| capacity.values_mut()).for_each(&change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_both_ways() {
        let old = json!([
            {"name": "one", "deviceClassName": "gpu", "count": 2},
            {"name": "any", "firstAvailable": [{"name": "a", "deviceClassName": "gpu"}]},
        ]);
        let new = json!([
            {"name": "one", "exactly": {"deviceClassName": "gpu", "count": 2}},
            {"name": "any", "firstAvailable": [{"name": "a", "deviceClassName": "gpu"}]},
        ]);
        let claim = |requests: &Value| json!({"spec": {"devices": {"requests": requests}}});
        for wrap in [|claim| claim, |claim| json!({"spec": claim})] {
            let mut converted = wrap(claim(&old));
            claim_to_v1(&mut converted);
            assert_eq!(converted, wrap(claim(&new)));
            claim_from_v1(&mut converted);
            assert_eq!(converted, wrap(claim(&old)));
        }
    }

    #[test]
    fn devices_both_ways() {
        let device = |device: Value| json!({"spec": {"devices": [device]}});
        let beta =
            device(json!({"name": "d", "basic": {"capacity": {"memory": {"value": "1Gi"}}}}));
        let alpha = device(json!({"name": "d", "basic": {"capacity": {"memory": "1Gi"}}}));
        let new = device(json!({"name": "d", "capacity": {"memory": {"value": "1Gi"}}}));
        type Convert = fn(&mut Value);
        let conversions: [(Value, Convert, Convert); 2] = [
            (beta, resource_slice_v1beta1_to_v1, resource_slice_v1_to_v1beta1),
            (alpha, alpha_slice_to_v1, alpha_slice_from_v1),
        ];
        for (old, to_v1, from_v1) in conversions {
            let mut slice = old.clone();
            to_v1(&mut slice);
            assert_eq!(slice, new);
            from_v1(&mut slice);
            assert_eq!(slice, old);
        }
    }
}
