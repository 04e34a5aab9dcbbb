//! The labels and taints of the Node object. The agent checks pods against them before it admits
//! the pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Taint};

/// The labels and taints that the Node currently has in the API.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeFacts {
    /// The Node's `metadata.labels`.
    pub labels: BTreeMap<String, String>,
    /// The Node's `spec.taints`.
    pub taints: Vec<Taint>,
}

impl From<&Node> for NodeFacts {
    fn from(node: &Node) -> Self {
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.clone());
        Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: taints.unwrap_or_default(),
        }
    }
}
