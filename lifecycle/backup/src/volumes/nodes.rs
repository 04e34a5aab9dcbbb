//! Finds the node for a volume, and the volumes on a node.

use std::time::Duration;

use anyhow::Context;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::{Client, ResourceExt};
use skiff_api::node::{is_hollow, is_ready, taints};
use skiff_api::placement::NodeView;
use skiff_api::pod::spec;
use skiff_api::volume::{LOCAL_VOLUMES_DIR, is_home};

use super::Agent;

/// Time for a node to list one directory.
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the node keeps volumes, takes new pods, and suits all `pods`.
pub(super) fn accepts_volumes_and_pods(node: &Node, pods: &[Pod]) -> bool {
    let view = NodeView { name: &node.name_any(), labels: node.labels() };
    is_ready(node)
        && !is_hollow(node)
        && node.annotations().contains_key(LOCAL_VOLUMES_DIR)
        && node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
        && taints(node).iter().all(|taint| taint.effect == "PreferNoSchedule")
        && pods.iter().all(|pod| view.suits(spec(pod)))
}

/// The node that a user has named.
pub fn node_named<'a>(nodes: &'a [Node], name: &str) -> anyhow::Result<&'a Node> {
    let found = nodes.iter().find(|node| node.name_any() == name);
    found.with_context(|| format!("there is no node {name:?}"))
}

/// The volumes on a node's disk. `None` if it does not answer, or is too old to tell.
pub async fn names(client: &Client, node: &Node) -> Option<Vec<String>> {
    if !is_ready(node) || is_hollow(node) {
        return None;
    }
    let path = format!("/api/v1/nodes/{}/proxy/localVolumes", node.name_any());
    serde_json::from_str(&get_text_with_timeout(client, path).await?).ok()
}

/// Asks each ready node but the volume's own whether it has files of it.
pub(crate) async fn query_other_nodes_for_files(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &[Node],
) -> Vec<(String, anyhow::Result<bool>)> {
    let mut requests = Vec::new();
    for node in nodes.iter().filter(|node| !is_hollow(node) && !is_home(volume, node)) {
        if node.annotations().contains_key(LOCAL_VOLUMES_DIR)
            && let Ok(agent) = Agent::new(client, node, volume)
        {
            requests.push(async move { (node.name_any(), agent.has_files().await) });
        }
    }
    futures::future::join_all(requests).await
}

pub(super) async fn get_text_with_timeout(client: &Client, path: String) -> Option<String> {
    let response = client.request_text(http::Request::get(path).body(Vec::new()).ok()?);
    tokio::time::timeout(NODE_REQUEST_TIMEOUT, response).await.ok()?.ok()
}
