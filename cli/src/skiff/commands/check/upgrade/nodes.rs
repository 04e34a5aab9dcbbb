//! Finds the nodes that get no new pods after the upgrade, because they cannot enforce the
//! cluster's NetworkPolicies.

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_agent::node::CANNOT_ENFORCE_POLICIES;
use skiff_client::Api;

use crate::skiff::commands::check::finding::Finding;

pub(super) async fn findings(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let first_only = ListParams::default().limit(1);
    let policies = Api::<NetworkPolicy>::all(client.clone()).list(&first_only).await?;
    if policies.into_iter().next().is_none() {
        return Ok(Vec::new());
    }
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await?;
    Ok(nodes.into_iter().filter_map(|node| check_node(&node)).collect())
}

fn check_node(node: &Node) -> Option<Finding> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let mut messages = conditions.iter().filter_map(|condition| condition.message.as_deref());
    messages.find(|message| message.contains(CANNOT_ENFORCE_POLICIES))?;
    Some(Finding::warning(
        format!("node {}", node.name_any()),
        "cannot enforce the cluster's NetworkPolicies, so this release starts no new pods there",
        "run `skiff check` on that node, and fix the problem that it finds",
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_listed_if_its_agent_reports_unenforced_policies() {
        for (message, is_listed) in [
            ("kubelet is posting ready status", false),
            ("ready. WARNING: this node cannot enforce NetworkPolicies; run `skiff check`", true),
        ] {
            let condition = json!({"type": "Ready", "status": "True", "message": message});
            let node = serde_json::from_value(json!({"status": {"conditions": [condition]}}));
            assert_eq!(check_node(&node.unwrap()).is_some(), is_listed, "{message}");
        }
    }
}
