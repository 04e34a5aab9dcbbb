//! Chooses the node for a restored volume, and checks that no files are lost by it.

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::{Client, ResourceExt};
use skiff_api::node::is_ready;
use skiff_api::pod::spec;
use skiff_api::volume::{claim_name, class_of_volume, home, is_home, is_shared, size_limit};
use skiff_api::volume_transfer::{COPIES, Transfer, copies};
use skiff_client::Api;

use super::objects::Objects;
use super::{REACTION, has_files_message, wait};
use crate::Messages;
use crate::volumes::replacement::{Facts, Plan, plan_replacement};
use crate::volumes::{self, Agent, home_among, node_named, pods_of, relocate, update};

pub(super) struct Place {
    pub(super) node: Node,
    /// The nodes that are ready.
    pub(super) ready: Vec<Node>,
    /// The volume's node so far, if that is another one.
    pub(super) former: Option<String>,
    /// Whether the node has no files of the volume.
    pub(super) is_empty: bool,
    /// Whether the node has files that stay, so that only the objects need a repair.
    pub(super) keeps_files: bool,
    /// What happens to the volume's files.
    pub(super) plan: Plan,
}

impl Place {
    pub(super) async fn find(
        client: &Client,
        objects: &Objects,
        asked: Option<&str>,
        facts: Facts,
        bytes: u64,
    ) -> anyhow::Result<Self> {
        let overwrite = facts.overwrite;
        let volume = &objects.volume;
        let mut ready = volumes::nodes(client).await?;
        let asked = asked.map(|name| node_named(&ready, name).cloned()).transpose()?;
        let registered = home_among(volume, &ready).map(Node::name_any).ok();
        ready.retain(is_ready);
        if let Ok(home) = home_among(volume, &ready)
            && volumes::names(client, home).await.is_none()
        {
            // A node that has just died counts as ready for a while.
            let name = home.name_any();
            if wait(Api::all(client.clone()), &name, REACTION, &|node| !is_ready(node)).await {
                ready.retain(|node| node.name_any() != name);
            }
        }
        let own = home_among(volume, &ready).ok();
        let has_files = async |node| Agent::new(client, node, volume)?.has_files().await;
        let is_at_home = match own {
            Some(own) => has_files(own).await.unwrap_or(true),
            None => false,
        };
        let node = match asked.as_ref().or(own.filter(|_| objects.existed || is_at_home)) {
            Some(node) => node,
            None => choose(client, volume, &ready).await?,
        };
        relocate(&mut volume.clone(), node)?;
        Agent::new(client, node, volume)?;
        let name = volume.name_any();
        let to = node.name_any();
        let stays = is_home(volume, node);
        if let (Some(silent), None, None, true) = (&registered, own, &asked, objects.existed) {
            bail!(
                "node {silent} is not ready, but may still run its pods on newer files; bring it \
                 back, or switch it off and run `skiff restore BACKUP --volume {} --node {to}`",
                volumes::argument(volume)
            );
        }
        let resumes = overwrite && matches!(Transfer::of(volume), Some(Transfer::Import { .. }));
        let former = match stays {
            true => copies(volume).pop().filter(|_| resumes).map(str::to_owned),
            false => registered.or(home(volume).map(str::to_owned)),
        };

        let is_empty =
            !has_files(node).await.or_else(|error| overwrite.then_some(true).ok_or(error))?;
        // A restore onto another node also deletes the files on the volume's present node.
        let plan = plan_replacement(Facts { volume_has_files: !is_empty || is_at_home, ..facts });
        let keeps_files = plan == Plan::Keep && !is_empty && (stays || !objects.existed);
        ensure!(!(keeps_files && objects.are_in_order()), has_files_message(&to, facts));
        // Without the volume's object, nothing says which of two nodes has the newer files.
        let is_settled = keeps_files && (objects.existed || asked.is_some());
        if !overwrite && !is_settled {
            let present_node = home(volume).unwrap_or_default();
            ensure!(stays || !is_at_home, has_files_message(present_node, facts));
            for (other, has_files) in volumes::elsewhere(client, volume, &ready).await {
                if has_files.unwrap_or(false) && (asked.is_none() || other == to) {
                    let keep = match objects.existed {
                        true => format!("`skiffctl volume move pv/{name} --to {other} --adopt`"),
                        false => format!("--node {other}"),
                    };
                    bail!(
                        "{}; {keep} uses the files of that node",
                        has_files_message(&other, facts)
                    );
                }
            }
        }
        if !keeps_files {
            volumes::check_room(client, node, &name, size_limit(volume).unwrap_or(bytes)).await?;
        }
        Ok(Self { node: node.clone(), ready, former, is_empty, keeps_files, plan })
    }

    /// The former node, if it is ready.
    pub(super) fn former_node(&self) -> anyhow::Result<&Node> {
        node_named(&self.ready, self.former.as_deref().unwrap_or_default())
    }

    /// Names the reasons for which a local volume's pods cannot follow it.
    pub(super) async fn warn(
        &self,
        client: &Client,
        volume: &PersistentVolume,
        messages: Messages,
    ) -> anyhow::Result<()> {
        let pods = pods_of(client, volume).await?;
        let to = self.node.name_any();
        let only = std::slice::from_ref(&self.node);
        if volumes::targets(client, only, &[class_of_volume(volume)], &pods).await?.is_empty() {
            (messages.warn)(&format!("pods may wait: node {to} is closed to them or to the class"));
        }
        for other in local_volumes(client, &pods).await? {
            if other.name_any() != volume.name_any() && !is_home(&other, &self.node) {
                let other = volumes::shown(&other);
                (messages.warn)(&format!(
                    "pods wait until you also move or restore {other} to node {to}"
                ));
            }
        }
        Ok(())
    }

    /// Deletes the directory on the former node, which was empty or is to be overwritten.
    pub(super) async fn remove_former(
        &self,
        client: &Client,
        before: &PersistentVolume,
    ) -> anyhow::Result<()> {
        let name = before.name_any();
        let node = self.former_node()?;
        let note = |copy: Option<String>| {
            update(client, &name, move |now| {
                now.annotations_mut().remove(COPIES);
                now.annotations_mut().extend(copy.clone().map(|node| (COPIES.into(), node)));
                Ok(())
            })
        };
        note(Some(node.name_any())).await?;
        Agent::new(client, node, before)?.remove_copy().await?;
        note(None).await.map(drop)
    }
}

/// The node with the other volumes of its pods, else its node in the backup, else any open one.
async fn choose<'a>(
    client: &Client,
    volume: &PersistentVolume,
    ready: &'a [Node],
) -> anyhow::Result<&'a Node> {
    let pods = if is_shared(volume) { Vec::new() } else { pods_of(client, volume).await? };
    let siblings = local_volumes(client, &pods).await?;
    if let Some(node) = siblings.iter().find_map(|other| home_among(other, ready).ok()) {
        return Ok(node);
    }
    let open = volumes::targets(client, ready, &[class_of_volume(volume)], &pods).await?;
    let open = open.iter().find(|node| is_home(volume, node)).or(open.first()).copied();
    open.context("no node is ready and open to its pods; name one with --node")
}

async fn local_volumes(client: &Client, pods: &[Pod]) -> anyhow::Result<Vec<PersistentVolume>> {
    let is_sibling = |other: &PersistentVolume| {
        let Some((namespace, name)) = volumes::claim(other) else { return false };
        let mut pods = pods.iter().filter(|pod| pod.namespace().as_deref() == Some(namespace));
        pods.any(|pod| {
            let mut all = spec(pod).volumes.iter().flatten();
            all.any(|one| claim_name(&pod.name_any(), one).as_deref() == Some(name))
        })
    };
    let all = volumes::list(client).await?;
    Ok(all.into_iter().filter(|other| !is_shared(other)).filter(is_sibling).collect())
}
