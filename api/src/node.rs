//! Helpers that read the state of a Node. Controllers, the scheduler and the agent use them.

use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};

use crate::conditions;

/// Label of hollow nodes. A hollow node is a simulated node that reports its pods as running, but
/// runs nothing.
pub const HOLLOW: &str = "skiff.dev/hollow";

/// The reason that `skiff restore --new-keys` gives to each node's condition `Ready`. Such a node
/// keeps its pods until it has joined again.
pub const NEW_KEYS_REASON: &str = "ClusterHasNewKeys";

/// Whether the node is a hollow node, which only pretends to run its pods.
pub fn is_hollow(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(HOLLOW))
}

/// Whether a node with this `status.nodeInfo.kubeletVersion` runs Kubernetes' kubelet instead of
/// Skiff's agent.
pub fn is_version_of_kubelet(version: &str) -> bool {
    !version.is_empty() && !version.contains("+skiff")
}

/// Returns the node's condition with the given type, such as `Ready`.
pub fn condition<'a>(node: &'a Node, type_: &str) -> Option<&'a NodeCondition> {
    conditions::find(node.status.as_ref()?.conditions.as_ref()?, type_)
}

/// Whether the node's `Ready` condition is `True`.
pub fn is_ready(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.status == "True")
}

/// The node's taints.
pub fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

/// Whether the node is cordoned and has a `NoExecute` taint. An administrator isolates a node in
/// this way, for example if the machine was stolen. The node itself cannot remove the cordon or the
/// taint.
pub fn is_quarantined(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
        && taints(node).iter().any(|taint| taint.effect == "NoExecute")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_true_ready_condition_makes_a_node_ready() {
        assert!(!is_ready(&Node::default()) && taints(&Node::default()).is_empty());
        for (status, expected) in [("True", true), ("False", false), ("Unknown", false)] {
            let node = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
            let node: Node = serde_json::from_value(node).unwrap();
            assert_eq!(is_ready(&node), expected, "{status}");
        }
    }
}
