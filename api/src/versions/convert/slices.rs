//! Converts EndpointSlices between `discovery.k8s.io/v1beta1` and `v1`. In `v1beta1`, the zone and
//! the node of an endpoint are labels in the map `topology`.

use crate::untyped::Place as _;
use serde_json::{Map, Value, json};

const ZONE: &str = "topology.kubernetes.io/zone";
const HOST: &str = "kubernetes.io/hostname";

/// Converts an EndpointSlice from `v1beta1` to `v1`.
pub(crate) fn convert_endpoint_slice_to_v1(slice: &mut Value) {
    for endpoint in endpoints_mut(slice) {
        let Some(Value::Object(mut topology)) = endpoint.remove("topology") else { continue };
        if let Some(zone) = topology.remove(ZONE) {
            endpoint.insert("zone".into(), zone);
        }
        if topology.get(HOST).is_some_and(|host| endpoint.get("nodeName") == Some(host)) {
            topology.remove(HOST);
        }
        if !topology.is_empty() {
            endpoint.insert("deprecatedTopology".into(), topology.into());
        }
    }
}

/// Converts an EndpointSlice from `v1` to `v1beta1`.
pub(crate) fn convert_endpoint_slice_from_v1(slice: &mut Value) {
    for endpoint in endpoints_mut(slice) {
        let mut topology = endpoint.remove("deprecatedTopology").unwrap_or_else(|| json!({}));
        if let Some(zone) = endpoint.remove("zone") {
            topology.put(&[ZONE], zone);
        }
        if let Some(node) = endpoint.get("nodeName") {
            topology.put(&[HOST], node.clone());
        }
        if topology.as_object().is_some_and(|topology| !topology.is_empty()) {
            endpoint.insert("topology".into(), topology);
        }
    }
}

fn endpoints_mut(slice: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let list = slice.get_mut("endpoints").and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_and_node_move_and_the_rest_is_kept() {
        let old = json!({"endpoints": [
            {"nodeName": "n", "topology": {ZONE: "z", HOST: "n", "rack": "r"}},
            {"topology": {HOST: "elsewhere"}},
            {},
        ]});
        let new = json!({"endpoints": [
            {"nodeName": "n", "zone": "z", "deprecatedTopology": {"rack": "r"}},
            {"deprecatedTopology": {HOST: "elsewhere"}},
            {},
        ]});
        let mut slice = old.clone();
        convert_endpoint_slice_to_v1(&mut slice);
        assert_eq!(slice, new);
        convert_endpoint_slice_from_v1(&mut slice);
        assert_eq!(slice, old);
    }

    #[test]
    fn malformed_slices_are_left_unchanged() {
        for odd in [json!({"endpoints": [5, null]}), json!({"endpoints": {}}), json!([])] {
            let mut slice = odd.clone();
            convert_endpoint_slice_to_v1(&mut slice);
            convert_endpoint_slice_from_v1(&mut slice);
            assert_eq!(slice, odd);
        }
    }
}
