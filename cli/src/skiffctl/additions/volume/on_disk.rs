//! Compares the volume directories on the nodes' disks with the PersistentVolume objects.

use anyhow::bail;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Client, ResourceExt};
use skiff_api::node::is_ready;
use skiff_api::volume::{LOCAL_VOLUMES_DIR, home, is_home, was_created};
use skiff_api::volume_transfer::copies;
use skiff_lifecycle::backup::volumes::{Agent, claim, home_among, names, shown};

use crate::skiffctl::shared::connect::warn;

/// Whether the volume's directory was created earlier, and its home node confirms that the
/// directory no longer exists.
pub(super) async fn is_directory_lost(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &[Node],
) -> bool {
    let Ok(home) = home_among(volume, nodes) else { return false };
    was_created(volume)
        && names(client, home).await.is_some_and(|names| !names.contains(&volume.name_any()))
}

/// Returns the ready nodes that have a directory for the volume on their disk.
pub(super) async fn nodes_with_volume_directory<'a>(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &'a [Node],
) -> Vec<&'a Node> {
    let lists = futures::future::join_all(nodes.iter().map(|node| names(client, node))).await;
    let has_volume =
        |list: Option<Vec<String>>| list.unwrap_or_default().contains(&volume.name_any());
    nodes.iter().zip(lists).filter_map(|(node, list)| has_volume(list).then_some(node)).collect()
}

/// Returns the volume's home node if that node is ready. Otherwise the error explains how to
/// recover the volume on the node `to`.
pub(super) async fn require_volume_node_is_ready<'a>(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &'a [Node],
    to: &str,
) -> anyhow::Result<&'a Node> {
    let state = match home_among(volume, nodes) {
        Ok(node) if is_ready(node) => return Ok(node),
        Ok(_) => "is not ready",
        Err(_) => "has left the cluster",
    };
    let mut fix =
        format!("run `skiff restore BACKUP --volume {} --node {to}`", name_in_backups(volume));
    for other in nodes_with_volume_directory(client, volume, nodes).await {
        if Agent::new(client, other, volume)?.has_files().await.unwrap_or(false) {
            let adopt = command_to_use_files_on_node(volume, &other.name_any());
            fix = format!("{fix}, or use another node's copy, which may be outdated, with {adopt}");
        }
    }
    let home = home(volume).unwrap_or_default();
    bail!(
        "node {home} {state}, and stores {}; bring the node back, or if the node is lost, {fix}",
        shown(volume)
    )
}

/// Returns the command, in backticks, that makes the volume use the files on `node`.
pub(super) fn command_to_use_files_on_node(volume: &PersistentVolume, node: &str) -> String {
    format!("`skiffctl volume move pv/{} --to {node} --adopt`", volume.name_any())
}

/// Returns the volume's name in the form that `skiff restore --volume` expects: `NAMESPACE/CLAIM`.
pub(super) fn name_in_backups(volume: &PersistentVolume) -> String {
    let (namespace, claim_name) = claim(volume).unwrap_or(("NAMESPACE", "CLAIM"));
    format!("{namespace}/{claim_name}")
}

/// Warns about each volume directory on `node` that no PersistentVolume in `all_volumes` refers to.
/// A restore can leave such directories behind.
pub(super) async fn warn_about_orphaned_directories(
    client: &Client,
    node: &Node,
    all_volumes: &[PersistentVolume],
) {
    let Some(dir) = node.annotations().get(LOCAL_VOLUMES_DIR) else { return };
    let node_name = node.name_any();
    for name in names(client, node).await.unwrap_or_default() {
        let is_known = all_volumes.iter().any(|volume| {
            volume.metadata.name.as_ref() == Some(&name)
                && (is_home(volume, node) || copies(volume).contains(&node_name.as_str()))
        });
        if name.starts_with("pvc-") && !is_known {
            warn(&format!(
                "node {node_name} has {dir}/{name}, which no volume uses. Therefore this \
                 directory is neither moved nor backed up. If you want to keep its files, pack \
                 them into a tar and load that with `skiffctl volume import`"
            ));
        }
    }
}
