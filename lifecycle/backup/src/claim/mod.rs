//! Restores one claim from a backup into a running cluster.
//!
//! After its checks, the restore marks the volume with a transfer annotation, so that no pod starts
//! on the volume. Then it creates the missing API objects (`objects`), replaces the claim's pods
//! (`pods`), sends the files, and removes the annotation.
//!
//! If the command is interrupted, the annotation remains. Running the same command again takes over
//! the transfer.

mod objects;
mod place;
mod pods;

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::ListParams;
use kube::runtime::watcher::Config;
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use skiff_api::restore::HELD_BY;
use skiff_api::volume::{CREATED, is_shared, size_limit};
use skiff_api::volume_transfer::{COPIES, Transfer};
use skiff_client::{Api, Change, Delays, Reflector};
use skiff_files::progress::{Progress, size};

use crate::Messages;
use crate::archive::TarMember;
use crate::catalog::Catalog;
use crate::volumes::replacement::{Facts, Plan, plan_replacement};
use crate::volumes::{Agent, Endangered, argument, attempt, relocate, unmark, update};
use objects::ClaimObjects;
use place::VolumePlacement;
pub use place::choose_node_for_volume;

/// The longest time to wait for a controller or a node to react to a change.
const REACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Restores the files of `name`, which is `NAMESPACE/CLAIM` or `pv/NAME`, from a backup.
///
/// If `node` is given, the files are restored on that node. Otherwise they are restored on the
/// volume's own node, if that node is ready.
pub async fn restore(
    client: &Client,
    backup: &Catalog,
    name: &str,
    node: Option<&str>,
    overwrite: bool,
    messages: Messages,
) -> anyhow::Result<()> {
    // If the claim is being deleted, its files are erased as soon as its pods stop. So protect
    // these files before anything else. The protection must not wait until a large archive is
    // verified. It must also work if the archive is damaged. Besides, the error messages of later
    // checks may tell the user to stop a pod.
    let endangered = match find_volume_in_cluster(client, name).await? {
        Some(volume) => Endangered::find(client, &volume).await?,
        None => Endangered::default(),
    };
    let mut facts = Facts {
        // The archive and the nodes have not been read yet. So assume that the archive is empty and
        // the volume has files. A restore would lose the most data in this case.
        archive_has_files: false,
        volume_has_files: true,
        overwrite,
        stopping_pods_erases_files: !endangered.is_empty(),
    };
    if plan_replacement(facts) == Plan::Rescue {
        return Err(endangered.rescue(client).await);
    }

    // Before changing anything, check that the restore can succeed and loses no files. This
    // examines the backup, the claim's API objects, the nodes and the pods.
    let (saved_volume, archive) = find_volume_in_backup(backup, name)?;
    let progress = Progress::on_terminal(archive.length);
    let bytes = archive.verify_checksum(&move |bytes| progress.show(bytes));
    let bytes = bytes.map_err(|error| {
        anyhow!("the volume's files are damaged in the backup ({error}): use another backup")
    })?;
    let mut objects = ClaimObjects::read(
        client,
        backup,
        saved_volume,
        name == format!("pv/{}", saved_volume.name_any()),
    )
    .await?;
    facts.archive_has_files = archive.has_files()?;
    objects.check_not_being_deleted(name)?;
    objects.check_no_newer_files(facts, messages)?;
    let limit = size_limit(&objects.volume);
    let needed = bytes.min(size_limit(saved_volume).unwrap_or(bytes));
    ensure!(
        limit.is_none_or(|limit| limit >= needed),
        "the files in the backup need {}; expand the claim first",
        size(needed)
    );
    let place =
        VolumePlacement::choose_and_check_target_node(client, &objects, node, facts, bytes).await?;
    crate::volumes::wait_for_removed_pods(client, &objects.volume).await?;
    pods::find_pods_blocking_restore(client, &objects.volume, &place).await?;
    if place.former.is_some() && !is_shared(&objects.volume) {
        place.warn_if_pods_cannot_run_on_new_node(client, &objects.volume, messages).await?;
    }
    place.plan.warn_if_empty(name, messages).await;

    // A volume with a size limit has its own file system. The saved files were within that limit,
    // but they may not fit into a new file system of the same size. If the import's ID begins with
    // `backup-`, the agent may enlarge the file system.
    let prefix = if size_limit(saved_volume).is_some() { "backup-" } else { "" };
    let transfer = Transfer::Import { attempt: format!("{prefix}{}", attempt()) };
    objects.ensure_volume_blocked_and_claim_bound(client, &place.node, &transfer, messages).await?;
    let volume = objects.volume.name_any();
    let target_name = place.node.name_any();
    let is_filled = async {
        if place.keeps_files {
            return Ok(false);
        }
        pods::replace_pods_blocking_restore(client, &objects.volume, &place, messages).await?;
        let switch_to_target_node = |current: &mut PersistentVolume| {
            unmark(&mut current.clone(), &transfer)?;
            // Add the annotation that says that the volume's directory has already been created.
            // Then no pod can start with a new, empty volume, even if somebody cancels this
            // restore.
            current.annotations_mut().entry(CREATED.into()).or_insert("true".into());
            current.annotations_mut().remove(COPIES);
            // If the volume moves to another node, its old files stay on the previous node for now.
            // Record that node, so that `volume cancel` can report these files if this command is
            // killed. Do so only if the new node has no files, because `volume cancel` would
            // otherwise delete the old files.
            let copy = place.former_node().ok().filter(|_| place.is_empty);
            current.annotations_mut().extend(copy.map(|node| (COPIES.into(), node.name_any())));
            relocate(current, &place.node)
        };
        let agent = Agent::new(
            client,
            &place.node,
            &update(client, &volume, switch_to_target_node).await?,
        )?;
        import_with_retries(&agent, &transfer, overwrite, archive)
            .await?
            .with_context(|| node_has_files_message(&target_name, facts))?;
        anyhow::Ok(true)
    };
    let is_filled = is_filled.await;
    if is_filled.is_err()
        && let Ok(former) = place.former_node()
    {
        let switch_back = |current: &mut PersistentVolume| {
            current.annotations_mut().remove(COPIES);
            unmark(&mut current.clone(), &transfer).and_then(|()| relocate(current, former))
        };
        let _ = update(client, &volume, switch_back).await;
    }
    let is_filled = is_filled.map_err(|error| {
        anyhow!(
            "{error:#}; the restore is unfinished, so the volume's pods wait until you repeat \
             the command or run `skiffctl volume cancel pv/{volume}`"
        )
    })?;
    let release = |current: &mut PersistentVolume| {
        // The annotation `HELD_BY` blocks the volume while old pods may still be using it. If the
        // saved files were written into a new directory, no old pod can be using that directory. So
        // remove the annotation.
        if is_filled {
            current.annotations_mut().remove(HELD_BY);
        }
        unmark(current, &transfer)
    };
    update(client, &volume, release).await?;
    let result = if !is_filled {
        let advice = facts.advice_about_kept_files("--overwrite");
        format!("{name} is back with the files that node {target_name} has; {advice}")
    } else if facts.archive_has_files {
        format!("restored {name} on node {target_name}")
    } else {
        format!("restored {name} on node {target_name} with no files, because its archive is empty")
    };
    (messages.say)(&result);
    if let Some(former) = place.former.as_ref().filter(|_| objects.existed)
        && place.remove_copy_on_former_node(client, &objects.volume).await.is_err()
    {
        (messages.warn)(&format!(
            "node {former} may still have files of this volume, which stay there unused; if the \
             node returns, `skiffctl volume move pv/{volume} --to {former} --adopt` goes back \
             to those files"
        ));
    }
    Ok(())
}

/// Finds the volume that `name` (`NAMESPACE/CLAIM` or `pv/NAME`) refers to now. This looks in the
/// running cluster, not in the backup.
async fn find_volume_in_cluster(
    client: &Client,
    name: &str,
) -> anyhow::Result<Option<PersistentVolume>> {
    let all_volumes =
        Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
    let is_named = |volume: &PersistentVolume| {
        argument(volume) == name || format!("pv/{}", volume.name_any()) == name
    };
    Ok(all_volumes.into_iter().find(is_named))
}

/// Returns the message for a node that already has files of the volume. It explains that the
/// restore does not replace these files.
fn node_has_files_message(node: &str, facts: Facts) -> String {
    format!(
        "node {node} has files of this volume; {}",
        facts.advice_about_kept_files("--overwrite")
    )
}

/// Finds the PersistentVolume and the archive of `NAMESPACE/CLAIM` or `pv/NAME` in a backup.
fn find_volume_in_backup<'a>(
    backup: &'a Catalog,
    name: &str,
) -> anyhow::Result<(&'a PersistentVolume, &'a TarMember)> {
    let volume_of_row =
        backup.rows().into_iter().find(|row| row.name == name).map(|row| row.volume);
    let volume = match (&volume_of_row, name.strip_prefix("pv/")) {
        (Some(volume), _) => volume.as_deref().unwrap_or_default(),
        (None, Some(volume)) => volume,
        (None, None) => bail!(
            "the backup has no such claim; --list shows the NAMESPACE/CLAIM of each claim in \
             the backup"
        ),
    };
    let archives = &backup.archive.volumes;
    ensure!(
        !archives.is_empty(),
        "the backup has only objects; use a scheduled .volumes.tar, or a backup that includes \
         the volumes"
    );
    let found = backup.volume_named(volume).zip(archives.get(volume));
    found.context(
        "the backup lacks the files of this volume; use another one, for which --list shows a \
         size for the volume",
    )
}

/// Sends a volume's archive to an agent, and tries again after temporary errors. Returns the
/// archive's length. Returns `None` if the agent has refused the archive because the volume already
/// contains files.
async fn import_with_retries(
    agent: &Agent,
    transfer: &Transfer,
    overwrite: bool,
    archive: &TarMember,
) -> anyhow::Result<Option<u64>> {
    // The backup of a volume that was never used has no entries at all. The agent refuses such an
    // archive if the volume has existed before. So build a replacement archive that contains only
    // the root directory `./`.
    let mut empty = tar::Builder::new(Vec::new());
    let mut root = tar::Header::new_gnu();
    root.set_entry_type(tar::EntryType::Directory);
    root.set_mode(0o777);
    root.set_uid(0);
    root.set_gid(0);
    root.set_size(0);
    empty.append_data(&mut root, "./", std::io::empty())?;
    let empty = empty.into_inner()?;
    let was_unused = archive.is_archive_of_empty_volume()?
        && archive.verify_checksum(&|_| {})? < empty.len() as u64;

    let mut pauses = Delays::new(Duration::from_millis(250), Duration::from_secs(4)).take(8);
    let may_enlarge = transfer.to_string().contains("backup-");
    // Retry the import after two kinds of errors. "still uses" is temporary, because a pod's mounts
    // remain for a moment after the pod is deleted. "No space" is temporary if the agent may
    // enlarge the volume's file system.
    let is_temporary =
        |text: String| text.contains("still uses") || may_enlarge && text.contains("No space");
    loop {
        let progress = Progress::on_terminal(archive.length);
        let content: Box<dyn tokio::io::AsyncRead + Unpin> =
            if was_unused { Box::new(&empty[..]) } else { Box::new(archive.open_for_import()?) };
        let sent = agent.import(transfer, overwrite, content, &|bytes| progress.show(bytes)).await;
        match (sent, pauses.next()) {
            (Err(error), Some(pause)) if is_temporary(error.to_string()) => {
                tokio::time::sleep(pause).await;
            }
            (sent, _) => return sent,
        }
    }
}

/// Waits until `is_done` is true for the object `name`, or until the object no longer exists.
/// Returns `false` if the time `limit` has passed first.
async fn wait_until_done_or_deleted<K>(
    api: Api<K>,
    name: &str,
    limit: Duration,
    is_done: &dyn Fn(&K) -> bool,
) -> bool
where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    let mut changes =
        Reflector::new(api, Config::default().fields(&format!("metadata.name={name}")));
    let done = async {
        loop {
            let is_finished = match changes.next().await {
                Change::Listing => false,
                Change::Put(object) => is_done(&object),
                Change::Delete(_) => true,
                Change::Listed(keys) => keys.is_empty(),
            };
            if is_finished {
                break;
            }
        }
    };
    tokio::time::timeout(limit, done).await.is_ok()
}
