//! Implements `volume move` and `volume cancel`.
//!
//! A move has four steps. First, it sets the transfer annotation. Second, the new node copies the
//! data. Third, one write points the PersistentVolume to the new node. Fourth, the old data is
//! deleted. The PersistentVolume always refers to a node that has all the data, and lists every
//! other copy. So any process may crash at any step, and repeating the command finishes the move.

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::{Client, ResourceExt};
use skiff_api::pod::spec;
use skiff_api::volume::{CREATED, claim_name, home, is_home, is_shared, size_limit};
use skiff_api::volume_transfer::{RESTORE_ON, TRANSFER, Transfer, copies};
use skiff_lifecycle::backup::volumes::{
    self, Agent, check_room, claim, home_among, node_named, relocate, shown, targets, unmark,
    update,
};

use super::mark::{
    Interrupted, SpareCopy, attempt, check_volume_unused, pods_of, record_spare_copy,
    run_until_ctrl_c, run_while_volume_is_blocked_for_pods,
};
use super::on_disk::{
    command_to_use_files_on_node, is_directory_lost, name_in_backups, nodes_with_volume_directory,
    require_volume_node_is_ready, warn_about_orphaned_directories,
};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::errors::Failures;
use skiff_util::files::progress::{Progress, size};

#[derive(Debug, Args)]
pub(super) struct MoveVolumesArgs {
    /// Names of the volumes' claims, or pv/NAME
    #[arg(value_name = "CLAIM", required_unless_present = "from", requires = "to")]
    claims: Vec<String>,
    /// Move all volumes of this node, in every namespace
    #[arg(long, value_name = "NODE", conflicts_with = "claims")]
    from: Option<String>,
    /// Node to move the volumes to [default with --from: the node with the most free space that can
    /// run their pods]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Use the files that the new node already has, without copying or deleting anything
    ///
    /// The new node is the node in --to. Use this flag if that node already has a copy of the
    /// volume's files, for example after you have restored an older backup.
    #[arg(long, conflicts_with = "from")]
    adopt: bool,
}

pub(super) async fn run(session: &Session, args: MoveVolumesArgs) -> anyhow::Result<()> {
    let client = session.client()?;
    let nodes = volumes::nodes(client).await?;
    let mut moving = Vec::<PersistentVolume>::new();
    let mut failures = Failures::default();
    for claim in &args.claims {
        let volume = super::find_volume(session, claim).await?;
        if !moving.contains(&volume) {
            moving.push(volume);
        }
    }
    if let Some(from) = &args.from {
        let all_volumes = volumes::list(client).await?;
        let node = match node_named(&nodes, from) {
            Err(_) if all_volumes.iter().any(|volume| home(volume) == Some(from)) => None,
            found => Some(found?),
        };
        if let Some(node) = node {
            warn_about_orphaned_directories(client, node, &all_volumes).await;
        }
        for volume in all_volumes {
            if node.map_or(home(&volume) == Some(from), |node| is_home(&volume, node)) {
                moving.push(volume);
            } else if copies(&volume).contains(&from.as_str())
                && let Err(error) = remove_leftover_volume_copies(client, &volume, &nodes).await
            {
                failures.add(error);
            }
        }
        if moving.is_empty() {
            println!("node/{from} has no volumes");
            return failures.into_result();
        }
    }
    let target = match &args.to {
        Some(name) => node_named(&nodes, name)?,
        None => choose_target_node(client, &moving, &nodes, args.from.as_deref()).await?,
    };
    for volume in &moving {
        if args.adopt {
            point_volume_to_files_on_node(client, volume, target).await?;
            continue;
        }
        let selected_by = if args.from.is_some() { SelectedBy::Node } else { SelectedBy::Name };
        let moved = move_volume_to_node(client, volume, target, &nodes, selected_by).await;
        let removed =
            run_until_ctrl_c(Box::pin(remove_leftover_volume_copies(client, volume, &nodes))).await;
        match (moved, removed) {
            (Err(error), _) | (_, Err(error)) if error.is::<Interrupted>() => return Err(error),
            (Err(error), _) => failures.add(anyhow!("cannot move {}: {error:#}", shown(volume))),
            (_, Err(error)) => failures.add(error),
            _ => {}
        }
    }
    failures.into_result()
}

/// Chooses the node to which the volumes of the node `from` are moved. This is usually the eligible
/// node with the most free space. But a node that has other local volumes of the same pods is
/// preferred, so that a pod's volumes stay together if the command is repeated.
async fn choose_target_node<'a>(
    client: &Client,
    moving: &[PersistentVolume],
    nodes: &'a [Node],
    from: Option<&str>,
) -> anyhow::Result<&'a Node> {
    let mut pods = Vec::new();
    for volume in moving.iter().filter(|volume| !is_shared(volume)) {
        pods.extend(pods_of(client, volume).await?);
    }
    let mut candidates =
        targets(client, nodes, &Vec::from_iter(moving.iter().map(storage_class_name)), &pods)
            .await?;
    candidates.retain(|node| node.metadata.name.as_deref() != from);
    let mut siblings = volumes::list(client).await?;
    siblings
        .retain(|volume| !is_shared(volume) && pods.iter().any(|pod| pod_uses_volume(pod, volume)));
    let node_with_sibling =
        candidates.iter().find(|node| siblings.iter().any(|volume| is_home(volume, node)));
    node_with_sibling.or(candidates.first()).copied().context(
        "no other node is ready, can run the volumes' pods and is allowed by their \
         StorageClasses; choose a node with --to",
    )
}

fn storage_class_name(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default()
}

fn pod_uses_volume(pod: &Pod, volume: &PersistentVolume) -> bool {
    let mut names = spec(pod)
        .volumes
        .iter()
        .flatten()
        .filter_map(|pod_volume| claim_name(&pod.name_any(), pod_volume));
    names.any(|name| claim(volume) == pod.metadata.namespace.as_deref().zip(Some(&*name)))
}

/// The way in which the user has selected a volume.
#[derive(Clone, Copy, PartialEq)]
enum SelectedBy {
    /// The user has specified this volume itself.
    Name,
    /// `--from` has selected all volumes of a node.
    Node,
}

/// Moves one volume to the node `target`.
async fn move_volume_to_node(
    client: &Client,
    volume: &PersistentVolume,
    target: &Node,
    nodes: &[Node],
    selected_by: SelectedBy,
) -> anyhow::Result<()> {
    let name = volume.name_any();
    let to = target.name_any();
    let unfinished = Transfer::of(volume);
    if unfinished == Some(Transfer::Restore) {
        let nodes_with_files = nodes_with_volume_directory(client, volume, nodes).await;
        if let Some(other) =
            nodes_with_files.first().filter(|_| !nodes_with_files.contains(&target))
        {
            let other = other.name_any();
            ensure!(
                selected_by == SelectedBy::Name,
                "the volume waits to be restored from a backup, but node {other} has files of \
                 the volume that may be newer than the backup; keep these files with {}, or use \
                 the backup's files with `skiffctl volume move pv/{name} --to {to}`",
                command_to_use_files_on_node(volume, &other)
            );
            warn(&format!(
                "the volume will be restored from the backup on another node. So the volume's \
                 files on node {other} remain there unused, although they may be newer than the \
                 backup"
            ));
        }
        change_node_of_pending_restore(client, &name, target, selected_by).await?;
        println!("{} will be restored on node/{to}", shown(volume));
        return Ok(());
    }
    if is_home(volume, target) {
        if let Some(unfinished_move @ Transfer::Move { .. }) = &unfinished {
            update(client, &name, |latest| unmark(latest, unfinished_move)).await?;
        }
        println!("{} is on node/{to}", shown(volume));
        return Ok(());
    }
    let home = require_volume_node_is_ready(client, volume, nodes, &to).await?;
    let source_agent = Agent::new(client, home, volume)?;
    let target_agent = Agent::new(client, target, volume)?;
    let inspection = futures::future::try_join3(
        source_agent.has_files(),
        target_agent.has_files(),
        check_volume_unused(client, volume),
    );
    let (source_has_files, target_has_files, ()) = run_until_ctrl_c(Box::pin(inspection)).await?;
    ensure!(
        !target_has_files || copies(volume).contains(&to.as_str()),
        "node {to} has other data in volumes/{name} of its data directory; choose another node, \
         or pass --adopt to use that data as the volume"
    );
    ensure!(
        source_has_files || !target_has_files,
        error_message_for_last_remaining_copy(&name, &to)
    );
    // Measuring the usage fails if the volume's files are lost, and that stops the move.
    let total = run_until_ctrl_c(Box::pin(source_agent.usage())).await?;
    check_room(client, target, &name, size_limit(volume).unwrap_or(total)).await?;
    let pods = pods_of(client, volume).await?;
    let only_target = std::slice::from_ref(target);
    if !is_shared(volume)
        && targets(client, only_target, &[storage_class_name(volume)], &pods).await?.is_empty()
    {
        warn(&format!(
            "the volume's pods may be unable to start: node {to} is cordoned, tainted, excluded \
             by their node selection or outside the StorageClass's allowedTopologies"
        ));
    }
    eprintln!(
        "moving {} ({}) from node/{} to node/{to}",
        shown(volume),
        size(total),
        home.name_any()
    );
    let transfer = Transfer::Move { to: to.clone(), attempt: attempt() };
    let switch = |latest: &mut PersistentVolume| {
        unmark(latest, &transfer)?;
        record_spare_copy(latest, &to, SpareCopy::Absent);
        record_spare_copy(latest, &home.name_any(), SpareCopy::Present);
        relocate(latest, target)
    };
    let work = async {
        check_volume_unused(client, volume).await?;
        let progress = Progress::new(total);
        target_agent.fetch(&transfer, &|bytes| progress.show(bytes)).await?;
        // Check again, because a pod may have been scheduled to the old node during the copy. That
        // pod has not started yet, and could never start after the volume has moved.
        if !is_shared(volume) {
            check_volume_unused(client, volume).await?;
        }
        update(client, &name, switch).await
    };
    run_while_volume_is_blocked_for_pods(client, volume, &transfer, work).await?;
    println!("{} moved to node/{to}", shown(volume));
    Ok(())
}

/// The volume `name` waits to be restored from a backup. This changes the node on which it will be
/// restored to `target`. If `target` already has files of the volume, these files are kept.
async fn change_node_of_pending_restore(
    client: &Client,
    name: &str,
    target: &Node,
    selected_by: SelectedBy,
) -> anyhow::Result<PersistentVolume> {
    let redirect = |latest: &mut PersistentVolume| {
        let is_waiting_for_restore = Transfer::of(latest) == Some(Transfer::Restore);
        ensure!(
            is_waiting_for_restore,
            "cannot change the node for the volume's restore, because the volume was restored \
             in the meantime; try again"
        );
        // With the annotation `RESTORE_ON`, the restore goes ahead even if other nodes have files
        // of the volume. So set it only if the user has named this volume explicitly instead of
        // using `--from`, or if `target` is already the volume's node.
        if selected_by == SelectedBy::Name || is_home(latest, target) {
            latest.annotations_mut().insert(RESTORE_ON.to_owned(), target.name_any());
        }
        record_spare_copy(latest, &target.name_any(), SpareCopy::Absent);
        relocate(latest, target)
    };
    update(client, name, redirect).await
}

/// Points the PersistentVolume to a node that already has the files, and copies nothing. This is
/// needed, for example, after the restore of an older backup.
async fn point_volume_to_files_on_node(
    client: &Client,
    volume: &PersistentVolume,
    target: &Node,
) -> anyhow::Result<()> {
    let name = volume.name_any();
    let to = target.name_any();
    // While the volume's node is changed, mark the volume as being imported, not as being moved. A
    // move would list the files on `target` as an extra copy, which may be deleted later.
    let transfer = Transfer::Import { attempt: attempt() };
    let switch = |latest: &mut PersistentVolume| {
        unmark(latest, &transfer)?;
        record_spare_copy(latest, &to, SpareCopy::Absent);
        relocate(latest, target)
    };
    let is_restore = Transfer::of(volume) == Some(Transfer::Restore);
    let work = async {
        check_volume_unused(client, volume).await?;
        let target_has_files = Agent::new(client, target, volume)?.has_files().await?;
        ensure!(target_has_files, "node {to} has no files of the volume");
        match is_restore {
            true => change_node_of_pending_restore(client, &name, target, SelectedBy::Name).await,
            false => update(client, &name, switch).await,
        }
    };
    let adopted = if is_restore {
        work.await
    } else {
        run_while_volume_is_blocked_for_pods(client, volume, &transfer, work).await
    };
    adopted.with_context(|| format!("cannot move {}", shown(volume)))?;
    println!("{} uses the files on node/{to}", shown(volume));
    Ok(())
}

/// A move can leave a copy of a volume's files on a second node. Returns the error message for the
/// case that only this copy on `node` has files, so that it must not be deleted or overwritten.
fn error_message_for_last_remaining_copy(name: &str, node: &str) -> String {
    format!(
        "only node {node} has files of the volume; keep these files with `skiffctl volume move \
         pv/{name} --to {node} --adopt`"
    )
}

/// Cancels an unfinished move, import or restore of a volume. Removes the annotation that keeps
/// pods from using the volume, and deletes the extra copies of its files that a move has left on
/// other nodes.
pub(super) async fn cancel_transfer(
    client: &Client,
    volume: &PersistentVolume,
) -> anyhow::Result<()> {
    let release = |latest: &mut PersistentVolume| {
        let is_clone = matches!(Transfer::of(latest), Some(Transfer::Clone { .. }));
        ensure!(
            !is_clone,
            "cannot cancel this transfer, because {} is being cloned; to stop that, delete the \
             claim",
            shown(latest)
        );
        latest.annotations_mut().remove(TRANSFER);
        latest.annotations_mut().remove(RESTORE_ON);
        Ok(())
    };
    update(client, &volume.name_any(), release).await?;
    let nodes = volumes::nodes(client).await?;
    if is_directory_lost(client, volume, &nodes).await {
        warn(&format!(
            "the files of {} are missing, so its pods cannot start; run \
             `skiff restore BACKUP --volume {}`, import the files, or start with an empty \
             volume by running `skiffctl annotate pv {} {CREATED}-`",
            shown(volume),
            name_in_backups(volume),
            volume.name_any()
        ));
    } else {
        println!("{} is available to pods", shown(volume));
    }
    remove_leftover_volume_copies(client, volume, &nodes).await
}

/// Deletes the extra copies of a volume's files that a move has left on other nodes. A copy that an
/// unfinished move still needs is kept. If a copy's node has left the cluster, that node is only
/// removed from the volume's list of copies.
async fn remove_leftover_volume_copies(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &[Node],
) -> anyhow::Result<()> {
    let name = volume.name_any();
    let volume = skiff_client::Api::<PersistentVolume>::all(client.clone()).get(&name).await?;
    let mut result = Ok(());
    for holder in copies(&volume).into_iter().filter(|holder| !is_moving_to(&volume, holder)) {
        let forget = |latest: &mut PersistentVolume| {
            let is_needed = is_moving_to(latest, holder);
            let copy = if is_needed { SpareCopy::Present } else { SpareCopy::Absent };
            record_spare_copy(latest, holder, copy);
            Ok(())
        };
        let removed = async {
            if let Ok(node) = node_named(nodes, holder) {
                // Delete this copy only if it is empty, or if the volume's own node has the files.
                // That node may have lost them. Or the files were moved away from that node, and
                // the PersistentVolume points there because an older backup was restored.
                let home_agent = Agent::new(client, home_among(&volume, nodes)?, &volume)?;
                let copy_agent = Agent::new(client, node, &volume)?;
                let is_spare = home_agent.has_files().await? || !copy_agent.has_files().await?;
                ensure!(is_spare, error_message_for_last_remaining_copy(&name, holder));
                copy_agent.remove_copy().await?;
            }
            update(client, &name, forget).await
        };
        if let Err(error) = removed.await {
            let shown = shown(&volume);
            result = Err(anyhow!(
                "cannot remove a spare copy of {shown}: {error:#}; repeat the command"
            ));
        }
    }
    result
}

fn is_moving_to(volume: &PersistentVolume, node: &str) -> bool {
    matches!(Transfer::of(volume), Some(Transfer::Move { to, .. }) if to == node)
}

/// Returns advice for a drained node that still has volumes. Returns `None` if the node has no
/// volumes, or if the user may not list them.
pub(crate) async fn drained_node_advice(session: &Session, name: &str) -> Option<String> {
    let client = session.client().ok()?;
    let node = skiff_client::Api::<Node>::all(client.clone()).get(name).await.ok()?;
    let all_volumes = volumes::list(client).await.ok()?;
    let count = all_volumes.iter().filter(|volume| is_home(volume, &node)).count();
    let fix = format!("`skiffctl volume move --from {name}` moves the volumes to another node");
    (count > 0).then(|| format!("node {name} still stores {count} volume(s) that pods need; {fix}"))
}
