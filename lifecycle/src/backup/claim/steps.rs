//! The steps that restore one claim. The parent module decides their order.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Client, ResourceExt};
use skiff_api::restore::HELD_BY;
use skiff_api::volume::{CREATED, is_shared, size_limit};
use skiff_api::volume_transfer::{COPIES, TRANSFER, Transfer};
use skiff_client::Delays;
use skiff_util::files::progress::{Progress, size};

use super::objects::ClaimObjects;
use super::place::VolumePlacement;
use super::{Request, node_has_files_message, pods};
use crate::backup::Messages;
use crate::backup::archive::TarMember;
use crate::backup::catalog::{Catalog, volume_name_of_claim};
use crate::backup::volumes::origin::Origin;
use crate::backup::volumes::replacement::Facts;
use crate::backup::volumes::{
    self, Agent, RESTORED_FROM, TransferFailure, attempt, relocate, unmark, update,
};

/// The restore of one claim that has passed all checks.
pub(super) struct ClaimRestore<'a> {
    /// The name that the user has given, which is `NAMESPACE/CLAIM` or `pv/NAME`.
    pub(super) name: &'a str,
    pub(super) place: VolumePlacement,
    /// The name of the PersistentVolume in the backup.
    saved_name: String,
    archive: &'a TarMember,
    /// The unpacked size of the archive.
    bytes: u64,
    objects: ClaimObjects,
    facts: Facts,
    /// The transfer that keeps pods from starting on the volume.
    transfer: Transfer,
}

impl<'a> ClaimRestore<'a> {
    /// Checks that the restore of `name` can succeed and loses no files. This examines the backup,
    /// the claim's API objects, the nodes and the pods, and changes nothing. `earlier` has the
    /// other claims of the request that have been checked so far.
    pub(super) async fn check(
        client: &Client,
        backup: &'a Catalog,
        request: &Request,
        name: &'a str,
        earlier: &[Self],
        messages: Messages,
    ) -> anyhow::Result<Self> {
        let (saved_volume, archive) = find_volume_in_backup(backup, name)?;
        let saved_name = saved_volume.name_any();
        let progress = Progress::on_terminal(archive.length);
        let bytes = archive.verify_checksum(&move |bytes| progress.show(bytes));
        let bytes = bytes.map_err(|error| {
            anyhow!("the volume's files are damaged in the backup ({error}): use another backup")
        })?;
        let facts = Facts {
            archive_has_files: archive.has_files()?,
            // The nodes have not been asked yet.
            volume_has_files: true,
            overwrite: request.overwrite,
            stopping_pods_erases_files: false,
        };

        let is_named = name == format!("pv/{saved_name}");
        let objects = ClaimObjects::read(client, backup, saved_volume, is_named).await?;
        for other in earlier {
            ensure!(
                other.saved_name != saved_name && other.volume_name() != objects.volume.name_any(),
                "{} names the same volume; give only one of the two names",
                other.name
            );
        }
        objects.check_not_being_deleted(&request.volume_flags())?;
        objects.check_no_newer_files(facts, messages)?;
        let limit = size_limit(&objects.volume);
        let needed = bytes.min(size_limit(saved_volume).unwrap_or(bytes));
        ensure!(
            limit.is_none_or(|limit| limit >= needed),
            "the files in the backup need {}; expand the claim first",
            size(needed)
        );

        // All local volumes of a pod must be on the same node.
        let related = backup.claims_of_same_pods(&saved_name);
        let sibling = earlier.iter().find(|other| {
            let mut related_volumes = related.iter().copied().filter_map(volume_name_of_claim);
            !is_shared(&other.objects.volume)
                && related_volumes.any(|volume| volume == other.saved_name)
        });
        let sibling_node = sibling.map(|sibling| &sibling.place.node);
        let place = VolumePlacement::choose_and_check_target_node(
            client,
            &objects,
            request,
            sibling_node,
            facts,
            bytes,
        )
        .await?;
        volumes::wait_for_removed_pods(client, &objects.volume).await?;
        pods::find_pods_blocking_restore(client, &objects.volume, &place).await?;
        objects.check_can_be_prepared(client).await?;

        // A volume with a size limit has its own file system. The saved files were within that
        // limit, but they may not fit into a new file system of the same size. If the import's ID
        // begins with `backup-`, the agent may enlarge the file system.
        let prefix = if size_limit(saved_volume).is_some() { "backup-" } else { "" };
        let transfer = Origin::of(&objects.volume).to_transfer(&format!("{prefix}{}", attempt()));
        let restore = Self { name, place, saved_name, archive, bytes, objects, facts, transfer };
        restore.check_room_beside(client, earlier).await?;
        Ok(restore)
    }

    /// Fails if the node has no room for this claim's files together with the `earlier` claims.
    async fn check_room_beside(&self, client: &Client, earlier: &[Self]) -> anyhow::Result<()> {
        let node = &self.place.node;
        let mut added_bytes = 0;
        for other in earlier {
            // A volume that has files gives their space back when they are replaced.
            if other.place.is_empty && other.place.node.name_any() == node.name_any() {
                added_bytes += other.bytes;
            }
        }
        if added_bytes == 0 || self.place.keeps_files {
            return Ok(());
        }
        volumes::check_room(client, node, &self.volume_name(), added_bytes + self.bytes).await
    }

    pub(super) fn volume_name(&self) -> String {
        self.objects.volume.name_any()
    }

    /// Returns the origin of the files that the volume will have after the restore. Returns `None`
    /// if the volume will have no files.
    pub(super) fn final_origin(&self, backup: &Catalog) -> Option<Origin> {
        if self.place.keeps_files {
            return Some(Origin::of(&self.objects.volume));
        }
        self.facts.archive_has_files.then_some(Origin::Backup { revision: backup.revision })
    }

    /// Warns if pods may be unable to start after the restore, or if the archive is empty.
    /// `restored_volumes` has the names of all volumes of the request.
    pub(super) async fn warn_about_consequences(
        &self,
        client: &Client,
        restored_volumes: &[String],
        messages: Messages,
    ) -> anyhow::Result<()> {
        let volume = &self.objects.volume;
        let place = &self.place;
        if place.former.is_some() && !is_shared(volume) {
            place
                .warn_if_pods_cannot_run_on_new_node(client, volume, restored_volumes, messages)
                .await?;
        }
        place.plan.warn_if_empty(self.name, messages).await;
        Ok(())
    }

    /// Keeps pods from starting on the volume, and creates the missing API objects.
    pub(super) async fn block_volume(
        &mut self,
        client: &Client,
        messages: Messages,
    ) -> anyhow::Result<()> {
        let node = &self.place.node;
        self.objects
            .ensure_volume_blocked_and_claim_bound(client, node, &self.transfer, messages)
            .await
    }

    pub(super) async fn replace_pods(
        &self,
        client: &Client,
        messages: Messages,
    ) -> anyhow::Result<()> {
        if self.place.keeps_files {
            return Ok(());
        }
        pods::replace_pods_blocking_restore(client, &self.objects.volume, &self.place, messages)
            .await
    }

    /// Replaces the volume's files, and records where they come from. The volume stays blocked.
    pub(super) async fn send_files(
        &mut self,
        client: &Client,
        backup: &Catalog,
    ) -> anyhow::Result<()> {
        if self.place.keeps_files {
            return Ok(());
        }
        let volume = self.volume_name();
        let imported = self.import_on_target_node(client).await;
        if imported.is_err()
            && let Ok(former) = self.place.former_node()
        {
            let switch_back = |current: &mut PersistentVolume| {
                current.annotations_mut().remove(COPIES);
                unmark(&mut current.clone(), &self.transfer)
                    .and_then(|()| relocate(current, former))
            };
            let _ = update(client, &volume, switch_back).await;
        }
        imported?;

        let filled = Origin::Backup { revision: backup.revision }.to_transfer(&attempt());
        let record_origin = |current: &mut PersistentVolume| {
            unmark(current, &self.transfer)?;
            let annotations = current.annotations_mut();
            annotations.insert(TRANSFER.into(), filled.to_string());
            if self.saved_name != volume {
                annotations.insert(RESTORED_FROM.into(), self.saved_name.clone());
            }
            // The annotation `HELD_BY` blocks the volume while old pods may still be using it. The
            // saved files were written into a new directory, which no old pod can be using.
            annotations.remove(HELD_BY);
            Ok(())
        };
        update(client, &volume, record_origin).await?;
        self.transfer = filled;
        Ok(())
    }

    async fn import_on_target_node(&self, client: &Client) -> anyhow::Result<()> {
        let place = &self.place;
        let switch_to_target_node = |current: &mut PersistentVolume| {
            unmark(&mut current.clone(), &self.transfer)?;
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
        let volume = update(client, &self.volume_name(), switch_to_target_node).await?;
        let agent = Agent::new(client, &place.node, &volume)?;
        import_with_retries(&agent, &self.transfer, self.facts.overwrite, self.archive)
            .await?
            .with_context(|| node_has_files_message(&place.node.name_any(), self.facts))?;
        Ok(())
    }

    /// Lets pods use the volume again, and reports the result.
    pub(super) async fn release_volume(
        &self,
        client: &Client,
        messages: Messages,
    ) -> anyhow::Result<()> {
        let release = |current: &mut PersistentVolume| unmark(current, &self.transfer);
        update(client, &self.volume_name(), release).await?;

        let name = self.name;
        let node = self.place.node.name_any();
        let was_written_earlier = Origin::of(&self.objects.volume) != Origin::Present;
        let result = if self.place.keeps_files && was_written_earlier {
            format!("restored {name} on node {node}, with the files of the interrupted restore")
        } else if self.place.keeps_files {
            let advice = self.facts.advice_about_kept_files("--overwrite");
            format!("{name} is back with the files that node {node} has; {advice}")
        } else if self.facts.archive_has_files {
            format!("restored {name} on node {node}")
        } else {
            format!("restored {name} on node {node} with no files, because its archive is empty")
        };
        (messages.say)(&result);
        Ok(())
    }

    /// Deletes the volume's directory on its former node, if the restore has moved the volume.
    pub(super) async fn remove_former_copy(&self, client: &Client, messages: Messages) {
        if let Some(former) = self.place.former.as_ref().filter(|_| self.objects.existed)
            && self.place.remove_copy_on_former_node(client, &self.objects.volume).await.is_err()
        {
            (messages.warn)(&format!(
                "node {former} may still have files of this volume, which stay there unused; if \
                 the node returns, `skiffctl volume move pv/{} --to {former} --adopt` goes back \
                 to those files",
                self.volume_name()
            ));
        }
    }
}

/// Finds the PersistentVolume and the archive of `NAMESPACE/CLAIM` or `pv/NAME` in a backup.
fn find_volume_in_backup<'a>(
    backup: &'a Catalog,
    name: &str,
) -> anyhow::Result<(&'a PersistentVolume, &'a TarMember)> {
    let is_listed = backup.rows().iter().any(|row| row.name == name);
    ensure!(
        is_listed || name.starts_with("pv/"),
        "the backup has no such claim; --list shows the NAMESPACE/CLAIM of each claim in the backup"
    );
    let volume = backup.volume_name_for(name).unwrap_or_default();
    let archives = &backup.archive.volumes;
    ensure!(
        !archives.is_empty(),
        "the backup has only objects; use a scheduled .volumes.tar, or a backup that includes \
         the volumes"
    );
    let found = backup.volume_named(&volume).zip(archives.get(&volume));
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
    let may_enlarge =
        matches!(transfer, Transfer::Import { attempt } if attempt.starts_with("backup-"));
    // Retry the import after two kinds of failures. A pod's mounts remain for a moment after the
    // pod is deleted. A lack of space is temporary if the agent may enlarge the volume's file
    // system.
    let is_temporary = |error: &anyhow::Error| {
        let Some(failure) = error.downcast_ref::<TransferFailure>() else { return false };
        failure.is_volume_in_use() || (may_enlarge && failure.is_lack_of_space())
    };
    loop {
        let progress = Progress::on_terminal(archive.length);
        let content: Box<dyn tokio::io::AsyncRead + Unpin> =
            if was_unused { Box::new(&empty[..]) } else { Box::new(archive.open_for_import()?) };
        let sent = agent.import(transfer, overwrite, content, &|bytes| progress.show(bytes)).await;
        match (sent, pauses.next()) {
            (Err(error), Some(pause)) if is_temporary(&error) => {
                tokio::time::sleep(pause).await;
            }
            (sent, _) => return sent,
        }
    }
}
