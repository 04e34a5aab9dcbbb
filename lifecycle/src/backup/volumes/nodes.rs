//! Looks up nodes, and asks them which volumes they have on their disks.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::Context;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::{Client, ResourceExt};
use skiff_api::node::{is_hollow, is_ready, taints};
use skiff_api::placement::NodeView;
use skiff_api::pod::spec;
use skiff_api::volume::{LOCAL_VOLUMES_DIR, is_home};

use super::Agent;

/// The timeout for a short request to a node, such as listing one directory.
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the node can store volumes, accepts new pods, and is a suitable node for all `pods`.
pub(super) fn accepts_volumes_and_pods(node: &Node, pods: &[Pod]) -> bool {
    let view = NodeView { name: &node.name_any(), labels: node.labels() };
    is_ready(node)
        && !is_hollow(node)
        && node.annotations().contains_key(LOCAL_VOLUMES_DIR)
        && node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
        && taints(node).iter().all(|taint| taint.effect == "PreferNoSchedule")
        && pods.iter().all(|pod| view.suits(spec(pod)))
}

/// Finds the node with the name that the user has given. Fails if there is no such node.
pub fn node_named<'a>(nodes: &'a [Node], name: &str) -> anyhow::Result<&'a Node> {
    let found = nodes.iter().find(|node| node.name_any() == name);
    found.with_context(|| format!("there is no node {name:?}"))
}

/// Returns the names of the volumes on a node's disk. Returns `None` if the node does not respond.
pub async fn names(client: &Client, node: &Node) -> Option<Vec<String>> {
    if !is_ready(node) || is_hollow(node) {
        return None;
    }
    let path = format!("/api/v1/nodes/{}/proxy/localVolumes", node.name_any());
    serde_json::from_str(&get_text_with_timeout(client, path).await?).ok()
}

/// Asks each ready node whether it has files of the volume. Skips the node that stores the volume
/// according to the PersistentVolume. Returns each node's name with its response.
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

/// Whether the node runs on this machine, and stores its volumes on the file system `device`.
pub(crate) fn stores_on_device(node: &Node, device: u64) -> bool {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    let dir = node.annotations().get(LOCAL_VOLUMES_DIR);
    info.is_some_and(|info| info.boot_id == boot_id.trim())
        && dir.is_some_and(|dir| std::fs::metadata(dir).is_ok_and(|dir| dir.dev() == device))
}
