//! Chooses the target node for moving or restoring volumes.
//!
//! The choice depends on the StorageClasses of the volumes, and on the free disk space of the
//! nodes.

use std::cmp::Reverse;

use anyhow::ensure;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::{Client, ResourceExt};
use skiff_api::volume_transfer::url;
use skiff_client::Api;
use skiff_util::files::progress::size;

use super::nodes::{accepts_volumes_and_pods, get_text_with_timeout};

/// Returns the nodes that accept `pods` and are allowed by all StorageClasses in `classes`. The
/// node with the most free disk space comes first. Nodes that do not report their free space come
/// last.
pub async fn targets<'a>(
    client: &Client,
    nodes: &'a [Node],
    classes: &[&str],
    pods: &[Pod],
) -> anyhow::Result<Vec<&'a Node>> {
    let mut candidates =
        Vec::from_iter(nodes.iter().filter(|node| accepts_volumes_and_pods(node, pods)));
    for name in classes.iter().filter(|name| !name.is_empty()) {
        match Api::<StorageClass>::all(client.clone()).get(name).await {
            Ok(class) => candidates.retain(|node| class_allows_node(&class, node)),
            // Ignore a StorageClass that is missing or forbidden. A volume can outlive its class,
            // and a user may move a volume without permission to read the class.
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let rooms = join_all(candidates.iter().map(|node| query_free_bytes(client, node, "new"))).await;
    let mut ranked = std::collections::BTreeMap::new();
    for (node, room) in candidates.into_iter().zip(rooms) {
        // Compare the free space in steps of 4 MiB. Nodes that share one disk, as in a lab, report
        // slightly different values, because the disk is written between their responses.
        ranked.insert((Reverse(room.map(|bytes| bytes >> 22)), node.name_any()), node);
    }
    Ok(ranked.into_values().collect())
}

/// Fails if the node's disk has no room for `bytes` bytes of the volume's new content.
pub async fn check_room(
    client: &Client,
    node: &Node,
    volume: &str,
    bytes: u64,
) -> anyhow::Result<()> {
    let left = query_free_bytes(client, node, volume).await.unwrap_or(u64::MAX);
    ensure!(
        // New content of up to 1 MiB always passes this check. The agent accepts so little data
        // even on a full disk, because the data may replace large files.
        bytes <= left.max(1 << 20),
        "No space left on node {}: the files need {}, and its disk can spare {} without evicting \
         pods; free space there, or use another node",
        node.name_any(),
        size(bytes),
        size(left)
    );
    Ok(())
}

async fn query_free_bytes(client: &Client, node: &Node, volume: &str) -> Option<u64> {
    get_text_with_timeout(client, url(&node.name_any(), volume, "/room", None)).await?.parse().ok()
}

fn class_allows_node(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().any(|term| {
            let mut rules = term.match_label_expressions.iter().flatten();
            rules.all(|rule| {
                node.labels().get(&rule.key).is_some_and(|value| rule.values.contains(value))
            })
        })
}
