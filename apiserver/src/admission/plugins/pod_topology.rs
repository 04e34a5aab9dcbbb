//! PodTopologyLabels: gives a pod the zone and region of its node, for the downward API.

use serde_json::Value;
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::stored::object::ParseExtent;
use crate::stored::{Objects, object};

const TOPOLOGY_LABEL_PREFIX: &str = "topology.kubernetes.io/";

/// Labels a pod that is created with a node. Other pods get the labels with their Binding.
pub(crate) struct PodTopologyLabels;

impl Plugin for PodTopologyLabels {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if request.creates("", "pods")
            && let Some(node) = pod["spec"]["nodeName"].as_str().map(str::to_owned)
        {
            copy_topology_labels(request.objects, &node, pod);
        }
        Ok(())
    }
}

/// Copies the labels of a node, if it exists, to a pod or a Binding.
pub(crate) fn copy_topology_labels(objects: &Objects, node: &str, target: &mut Value) {
    // A node without these labels is not parsed.
    let entry = objects.entry("", "nodes", "", node);
    let entry = entry.filter(|entry| {
        memchr::memmem::find(&entry.value, TOPOLOGY_LABEL_PREFIX.as_bytes()).is_some()
    });
    let only_metadata = |part: &str| match part {
        "metadata" => ParseExtent::WithoutLists,
        _ => ParseExtent::Nothing,
    };
    let Some(Ok(node)) = entry.map(|entry| object::decode_parts(&entry.value, &only_metadata))
    else {
        return;
    };
    for key in ["zone", "region"].map(|name| format!("{TOPOLOGY_LABEL_PREFIX}{name}")) {
        if let Some(value) = node["metadata"]["labels"].get(&key) {
            target.put(&["metadata", "labels", &key], value.clone());
        }
    }
}
