//! Chooses the node for restoring a volume, and checks that this choice loses no files.

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::{Client, ResourceExt};
use skiff_api::node::is_ready;
use skiff_api::pod::spec;
use skiff_api::volume::{claim_name, class_of_volume, home, is_home, is_shared, size_limit};
use skiff_api::volume_transfer::{COPIES, Transfer, copies};
use skiff_client::Api;

use super::objects::ClaimObjects;
use super::{REACTION_TIMEOUT, Request, node_has_files_message, wait_until_done_or_deleted};
use crate::backup::Messages;
use crate::backup::volumes::replacement::{Facts, Plan, plan_replacement};
use crate::backup::volumes::{self, Agent, home_among, node_named, pods_of, relocate, update};

/// The target node of a volume's restore, and what the restore will do with the volume's files.
pub(super) struct VolumePlacement {
    pub(super) node: Node,
    /// The nodes that are ready.
    pub(super) ready: Vec<Node>,
    /// The name of the node that had the volume until now, if the restore moves the volume to
    /// another node.
    pub(super) former: Option<String>,
    /// Whether the chosen node has no files of the volume.
    pub(super) is_empty: bool,
    /// Whether the target node already has files of the volume, which the restore will not replace.
    /// In that case, the restore only repairs the API objects.
    pub(super) keeps_files: bool,
    /// The decision whether the archive replaces the volume's files.
    pub(super) plan: Plan,
}

impl VolumePlacement {
    /// Chooses the node for the restore. Fails if the restore could lose files, or if the node has
    /// no room for `bytes`. `sibling_node` is the node that the same restore has chosen for another
    /// local volume of the same pods.
    pub(super) async fn choose_and_check_target_node(
        client: &Client,
        objects: &ClaimObjects,
        request: &Request,
        sibling_node: Option<&Node>,
        facts: Facts,
        bytes: u64,
    ) -> anyhow::Result<Self> {
        let overwrite = facts.overwrite;
        let volume = &objects.volume;
        let mut ready = volumes::nodes(client).await?;
        let requested_name = request.node.as_deref();
        let requested_node =
            requested_name.map(|name| node_named(&ready, name).cloned()).transpose()?;
        let registered_home = home_among(volume, &ready).map(Node::name_any).ok();
        ready.retain(is_ready);
        if let Ok(home) = home_among(volume, &ready)
            && volumes::names(client, home).await.is_none()
        {
            // The volume's node does not respond. A node that has just died still counts as ready
            // for a while, so wait to see whether it becomes not ready.
            let name = home.name_any();
            if wait_until_done_or_deleted(
                Api::all(client.clone()),
                &name,
                REACTION_TIMEOUT,
                &|node| !is_ready(node),
            )
            .await
            {
                ready.retain(|node| node.name_any() != name);
            }
        }
        let ready_home = home_among(volume, &ready).ok();
        let has_files = async |node| Agent::new(client, node, volume)?.has_files().await;
        let home_has_files = match ready_home {
            Some(home_node) => has_files(home_node).await.unwrap_or(true),
            None => false,
        };
        let node = match requested_node
            .as_ref()
            .or(ready_home.filter(|_| objects.existed || home_has_files))
            .or(sibling_node)
        {
            Some(node) => node,
            None => choose_node_for_volume(client, volume, &ready).await?,
        };
        relocate(&mut volume.clone(), node)?;
        Agent::new(client, node, volume)?;
        let name = volume.name_any();
        let target_name = node.name_any();
        let stays_on_home = is_home(volume, node);
        if let Some(silent) = &registered_home
            && ready_home.is_none()
            && requested_node.is_none()
            && objects.existed
        {
            bail!(
                "node {silent} is not ready, but may still run the volume's pods on newer files \
                 than the backup has; bring it back, or switch it off and run `skiff restore \
                 BACKUP {} --node {target_name}`",
                request.volume_flags()
            );
        }
        let resumes_import =
            overwrite && matches!(Transfer::of(volume), Some(Transfer::Import { .. }));
        let former = match stays_on_home {
            true => copies(volume).pop().filter(|_| resumes_import).map(str::to_owned),
            false => registered_home.or(home(volume).map(str::to_owned)),
        };

        let is_empty = match has_files(node).await {
            Ok(node_has_files) => !node_has_files,
            // The node could not report whether it has files of the volume. With `--overwrite`,
            // continue and assume that it has files.
            Err(_) if overwrite => false,
            Err(error) => return Err(error),
        };
        // Decide whether the backup may replace the volume's files. The volume counts as having
        // files if the target node or the volume's current node has any. The reason is that a
        // restore onto another node deletes the files on the current node.
        let plan =
            plan_replacement(Facts { volume_has_files: !is_empty || home_has_files, ..facts });
        let keeps_files = plan == Plan::Keep && !is_empty && (stays_on_home || !objects.existed);
        ensure!(
            !(keeps_files && objects.are_volume_and_claim_usable()),
            node_has_files_message(&target_name, facts)
        );
        // If the PersistentVolume was deleted, nothing records which of two nodes has the newer
        // files. Then the user has to choose the node.
        let is_node_certain = keeps_files && (objects.existed || requested_node.is_some());
        if !overwrite && !is_node_certain {
            let present_node = home(volume).unwrap_or_default();
            ensure!(stays_on_home || !home_has_files, node_has_files_message(present_node, facts));
            for (other, has_files) in
                volumes::query_other_nodes_for_files(client, volume, &ready).await
            {
                if has_files.unwrap_or(false) && (requested_node.is_none() || other == target_name)
                {
                    let adopt_hint = match objects.existed {
                        true => format!("`skiffctl volume move pv/{name} --to {other} --adopt`"),
                        false => format!("--node {other}"),
                    };
                    bail!(
                        "{}; {adopt_hint} uses the files of that node",
                        node_has_files_message(&other, facts)
                    );
                }
            }
        }
        if !keeps_files {
            volumes::check_room(client, node, &name, size_limit(volume).unwrap_or(bytes)).await?;
        }
        Ok(Self { node: node.clone(), ready, former, is_empty, keeps_files, plan })
    }

    /// If the restore moves the volume to another node, returns the node that stored the volume
    /// before. Fails if the volume does not move, or if that node is not ready.
    pub(super) fn former_node(&self) -> anyhow::Result<&Node> {
        node_named(&self.ready, self.former.as_deref().unwrap_or_default())
    }

    /// Warns the user if the pods of a local volume may be unable to run on the volume's new node.
    /// `restored_volumes` has the names of all volumes of the same restore.
    pub(super) async fn warn_if_pods_cannot_run_on_new_node(
        &self,
        client: &Client,
        volume: &PersistentVolume,
        restored_volumes: &[String],
        messages: Messages,
    ) -> anyhow::Result<()> {
        let pods = pods_of(client, volume).await?;
        let target_name = self.node.name_any();
        let candidates = std::slice::from_ref(&self.node);
        if volumes::targets(client, candidates, &[class_of_volume(volume)], &pods).await?.is_empty()
        {
            (messages.warn)(&format!(
                "pods may wait: node {target_name} does not accept them, or the volume's \
                 StorageClass does not allow that node"
            ));
        }
        for other in local_volumes_used_by(client, &pods).await? {
            if !restored_volumes.contains(&other.name_any()) && !is_home(&other, &self.node) {
                let other = volumes::shown(&other);
                (messages.warn)(&format!(
                    "pods wait until you also move or restore {other} to node {target_name}"
                ));
            }
        }
        Ok(())
    }

    /// Deletes the volume's directory on its previous node, after a restore has moved the volume.
    /// Either that directory is empty, or the user has asked to overwrite its files.
    pub(super) async fn remove_copy_on_former_node(
        &self,
        client: &Client,
        before: &PersistentVolume,
    ) -> anyhow::Result<()> {
        let name = before.name_any();
        let node = self.former_node()?;
        let record_copy = |copy: Option<String>| {
            update(client, &name, move |current| {
                current.annotations_mut().remove(COPIES);
                current.annotations_mut().extend(copy.clone().map(|node| (COPIES.into(), node)));
                Ok(())
            })
        };
        record_copy(Some(node.name_any())).await?;
        Agent::new(client, node, before)?.remove_copy().await?;
        record_copy(None).await.map(drop)
    }
}

/// Chooses a ready node for a volume. The first choice is the node that has the other local volumes
/// of the volume's pods. The second choice is the volume's node in the backup. Otherwise any node
/// that accepts the pods is used.
pub async fn choose_node_for_volume<'a>(
    client: &Client,
    volume: &PersistentVolume,
    ready: &'a [Node],
) -> anyhow::Result<&'a Node> {
    let pods = if is_shared(volume) { Vec::new() } else { pods_of(client, volume).await? };
    let siblings = local_volumes_used_by(client, &pods).await?;
    if let Some(node) = siblings.iter().find_map(|other| home_among(other, ready).ok()) {
        return Ok(node);
    }
    let candidates = volumes::targets(client, ready, &[class_of_volume(volume)], &pods).await?;
    let chosen =
        candidates.iter().find(|node| is_home(volume, node)).or(candidates.first()).copied();
    chosen.context("no node is ready and accepts the volume's pods; choose a node with --node")
}

async fn local_volumes_used_by(
    client: &Client,
    pods: &[Pod],
) -> anyhow::Result<Vec<PersistentVolume>> {
    let is_used_by_pods = |other: &PersistentVolume| {
        let Some((namespace, name)) = volumes::claim(other) else { return false };
        let mut pods = pods.iter().filter(|pod| pod.namespace().as_deref() == Some(namespace));
        pods.any(|pod| {
            let mut pod_volumes = spec(pod).volumes.iter().flatten();
            pod_volumes
                .any(|pod_volume| claim_name(&pod.name_any(), pod_volume).as_deref() == Some(name))
        })
    };
    let all = volumes::list(client).await?;
    Ok(all.into_iter().filter(|other| !is_shared(other)).filter(is_used_by_pods).collect())
}
