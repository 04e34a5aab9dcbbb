//! Questions that controllers, the scheduler and the agent ask about a Node.

use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};

use crate::conditions;

/// Label of hollow nodes, which report their pods as running but run nothing.
pub const HOLLOW: &str = "skiff.dev/hollow";

/// Whether the node is a hollow one.
pub fn is_hollow(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(HOLLOW))
}

/// The node's condition of this type.
pub fn condition<'a>(node: &'a Node, type_: &str) -> Option<&'a NodeCondition> {
    conditions::find(node.status.as_ref()?.conditions.as_ref()?, type_)
}

/// Whether the node reports that it takes pods.
pub fn is_ready(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.status == "True")
}

/// The node's taints.
pub fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

/// Whether the node is cordoned and has a `NoExecute` taint, as after a theft. It can undo neither.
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
