//! PodTopologyLabels: copies the zone and region labels of a node to its pods, so that containers
//! can read them through the downward API.

use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::stored::object::FieldParseMode;
use crate::stored::{Objects, object};

const TOPOLOGY_LABEL_PREFIX: &str = "topology.kubernetes.io/";

/// Adds the topology labels to a pod that already has `spec.nodeName` when it is created. Other
/// pods get the labels when they are bound to a node.
pub(crate) struct PodTopologyLabels;

impl Plugin for PodTopologyLabels {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if request.creates("", "pods")
            && let Some(node) = request.pod_settings(pod)?.node_name.map(str::to_owned)
        {
            copy_topology_labels(request.objects, &node, pod);
        }
        Ok(())
    }
}

/// Copies the zone and region labels of a node to `target`, which is a pod or a Binding. Does
/// nothing if the node does not exist.
pub(crate) fn copy_topology_labels(objects: &Objects, node: &str, target: &mut Value) {
    // Search the stored bytes first, so that a Node without topology labels does not have to be
    // parsed.
    let entry = objects.entry("", "nodes", "", node);
    let entry = entry.filter(|entry| {
        memchr::memmem::find(&entry.value, TOPOLOGY_LABEL_PREFIX.as_bytes()).is_some()
    });
    let only_metadata = |part: &str| match part {
        "metadata" => FieldParseMode::WithoutLists,
        _ => FieldParseMode::Nothing,
    };
    let Some(Ok(node)) =
        entry.map(|entry| object::decode_top_level_fields(&entry.value, &only_metadata))
    else {
        return;
    };
    for key in ["zone", "region"].map(|name| format!("{TOPOLOGY_LABEL_PREFIX}{name}")) {
        if let Some(value) = meta::label(&node, &key) {
            target.put(&["metadata", "labels", &key], value);
        }
    }
}
