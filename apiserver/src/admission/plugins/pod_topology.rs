//! PodTopologyLabels: gives a pod the zone and region of its node, for the downward API.

use serde_json::Value;
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::stored::object::Wanted;
use crate::stored::{Objects, object};

const PREFIX: &str = "topology.kubernetes.io/";

/// Labels a pod that is created with a node. Other pods get the labels with their Binding.
pub(crate) struct PodTopologyLabels;

impl Plugin for PodTopologyLabels {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if request.creates("", "pods")
            && let Some(node) = pod["spec"]["nodeName"].as_str().map(str::to_owned)
        {
            copy_labels(request.objects, &node, pod);
        }
        Ok(())
    }
}

/// Copies the labels of a node, if it exists, to a pod or a Binding.
pub(crate) fn copy_labels(objects: &Objects, node: &str, to: &mut Value) {
    // A node without these labels is not parsed.
    let entry = objects.entry("", "nodes", "", node);
    let entry = entry.filter(|it| memchr::memmem::find(&it.value, PREFIX.as_bytes()).is_some());
    let metadata = |part: &str| match part {
        "metadata" => Wanted::WithoutLists,
        _ => Wanted::Nothing,
    };
    let Some(Ok(node)) = entry.map(|it| object::decode_parts(&it.value, &metadata)) else { return };
    for key in ["zone", "region"].map(|name| format!("{PREFIX}{name}")) {
        if let Some(value) = node["metadata"]["labels"].get(&key) {
            to.put(&["metadata", "labels", &key], value.clone());
        }
    }
}
