//! Writes the tar file of a backup with volumes.
//!
//! Volumes may be moved, replaced or deleted while the backup runs. If a volume cannot be read, its
//! partial archive is cut from the end of the file, and the backup continues without the volume. A
//! scheduled backup does the same with a volume that does not fit on the disk.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{anyhow, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::volume::{BACKUP, home, is_excluded_from_backups};
use skiff_api::volume_transfer::{Transfer, blocked};
use skiff_client::Api;
use skiff_client::Delays;
use skiff_controllers::snapshot::{Group, Snapshot};
use skiff_util::files::output::Output;
use skiff_util::files::progress::Progress;
use skiff_util::files::room::{Guarded, Room};

use crate::backup::Messages;
use crate::backup::archive::{OBJECTS_MEMBER, volume_member_name};
use crate::backup::selection::{
    command_to_exclude_from_backups, list_claims_excluded_from_backups, sort_smallest_first,
};
use crate::backup::volumes::origin::Origin;
use crate::backup::volumes::{self, Agent, argument, home_among, shown};

/// The maximum number of attempts to save a volume whose PersistentVolume changes during each
/// attempt.
const MAX_ATTEMPTS: usize = 4;
/// The longest time that a backup waits for a running cluster restore. Some volumes need no
/// copying, because their nodes still have their files. This time is enough for the restore to
/// finish with those volumes.
const RESTORE_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether a write has failed because of a full disk, a quota, or a limit on the size of a file.
pub(crate) fn is_out_of_room(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}

/// The information that a scheduled backup needs in order to leave disk space for the later
/// backups.
pub(crate) struct SpaceForFutureBackups {
    /// The free space that backups may use on their disk.
    pub(crate) room: Room,
    /// The number of further backups that are needed to reach the configured number. No old backup
    /// is deleted before then, so each further backup needs additional disk space.
    pub(crate) missing_generations: u64,
}

pub(crate) struct BackupTarWriter<'a> {
    client: &'a Client,
    part: &'a File,
    tar: tar::Builder<Guarded<&'a File>>,
    output: &'a Output,
    /// If the backup is written to a stream, each volume is first collected in a temporary file.
    /// This is the number of bytes that have already been moved from that file to the stream.
    streamed: u64,
    /// Volumes to leave out, as `NAMESPACE/CLAIM` or `pv/NAME`.
    skipped: &'a [String],
    /// The names of the volumes that were already saved or skipped, and need no further attempt.
    done: HashSet<String>,
    /// The volumes in the file, in the order in which they were written. Each volume comes with the
    /// offset at which its tar member starts.
    saved: Vec<(PersistentVolume, u64)>,
    /// One error for each volume that is missing from the backup and gets no further attempt.
    given_up: Vec<anyhow::Error>,
    /// The disk space that must be left for future backups. It is `Some` only for a scheduled
    /// backup. If a volume does not fit, a scheduled backup skips it, but any other backup fails
    /// completely.
    rotation: Option<SpaceForFutureBackups>,
    nodes: Vec<Node>,
    messages: Messages,
}

impl<'a> BackupTarWriter<'a> {
    pub(crate) fn new(
        client: &'a Client,
        part: &'a File,
        room: Room,
        output: &'a Output,
        skipped: &'a [String],
        rotation: Option<SpaceForFutureBackups>,
        messages: Messages,
    ) -> Self {
        Self {
            client,
            part,
            tar: tar::Builder::new(room.guard(part)),
            output,
            streamed: 0,
            skipped,
            done: HashSet::new(),
            saved: Vec::new(),
            given_up: Vec::new(),
            rotation,
            nodes: Vec::new(),
            messages,
        }
    }

    /// Adds the volumes that the file does not contain yet. Returns one error for each bound volume
    /// that could not be read. The next call tries these volumes again.
    pub(crate) async fn add_volumes(&mut self) -> anyhow::Result<Vec<anyhow::Error>> {
        self.nodes = volumes::nodes(self.client).await?;
        let mut pending = self.pending_volumes().await?;
        if self.rotation.is_some() {
            pending = sort_smallest_first(self.client, pending, &self.nodes).await;
        }
        let mut failures = Vec::new();
        while let Some(volume) = pending.first() {
            match Group::find(self.client, volume, &pending[1..], &self.nodes).await? {
                Some(group) => {
                    let is_member =
                        |volume: &mut PersistentVolume| group.volumes.contains(&volume.name_any());
                    let members = pending.extract_if(.., is_member).collect();
                    self.add_group(group, members).await?;
                }
                None => failures.extend(self.add_volume(pending.remove(0), None).await?),
            }
        }
        Ok(failures)
    }

    /// Adds volumes that pods write to, from one snapshot. Each volume gets only this attempt.
    /// Another attempt would pause the pods again, and would show another instant.
    async fn add_group(
        &mut self,
        mut group: Group,
        members: Vec<PersistentVolume>,
    ) -> anyhow::Result<()> {
        self.done.extend(group.volumes.iter().cloned());
        // A snapshot on the backup's disk must share the backup's disk space.
        let room = self.tar.get_ref().room().left()?;
        let device = self.part.metadata()?.dev();
        let max_bytes = |node: &Node| volumes::stores_on_device(node, device).then_some(room);
        let snapshot = match Snapshot::take(self.client, &mut group, &max_bytes).await {
            Ok(snapshot) => snapshot,
            Err(error) => {
                let failure = |volume| anyhow!("cannot save {}: {error:#}", shown(volume));
                self.given_up.extend(members.iter().map(failure));
                return Ok(());
            }
        };
        if let Some(pause) = snapshot.as_ref().and_then(|snapshot| snapshot.pause) {
            (self.messages.say)(&group.describe_pause(pause));
        }
        let id = snapshot.as_ref().map(|snapshot| snapshot.id.clone());
        for volume in members {
            let failure = self.add_volume(volume, id.as_deref()).await?;
            self.given_up.extend(failure);
        }
        Ok(())
    }

    /// Adds one volume, from the snapshot with this ID if there is one. Returns `Some(error)` if the
    /// volume cannot be read, so that the backup can continue without it.
    async fn add_volume(
        &mut self,
        volume: PersistentVolume,
        snapshot: Option<&str>,
    ) -> anyhow::Result<Option<anyhow::Error>> {
        let failure = self.add_volume_to_backup_if_it_fits(volume, snapshot).await?;
        self.flush_volume_to_stream()?;
        Ok(failure)
    }

    /// Lists the volumes whose files are not in this backup yet and should be added. Also tells the
    /// user which volumes the backup leaves out.
    async fn pending_volumes(&mut self) -> anyhow::Result<Vec<PersistentVolume>> {
        let excluded_claims = list_claims_excluded_from_backups(self.client).await?;
        let api = Api::<PersistentVolume>::all(self.client.clone());
        let all_volumes = api.list(&ListParams::default()).await?;
        let names =
            |volume: &PersistentVolume| [argument(volume), format!("pv/{}", volume.name_any())];
        for name in self.skipped {
            let exists = all_volumes.iter().any(|volume| names(volume).contains(name));
            // Warn about each unknown name only once, by remembering it in `done`. That set also
            // contains the names of real volumes, so a leading slash keeps the two kinds of names
            // apart.
            if !exists && self.done.insert(format!("/{name}")) {
                (self.messages.warn)(&format!(
                    "cannot skip {name}: no such NAMESPACE/CLAIM or pv/NAME"
                ));
            }
        }
        let mut pending = Vec::new();
        for volume in all_volumes {
            let name = volume.name_any();
            let shown = shown(&volume);
            if self.done.contains(&name) {
                continue;
            }
            let is_excluded = is_excluded_from_backups(&volume.metadata)
                || excluded_claims.contains(&argument(&volume));
            if names(&volume).iter().any(|name| self.skipped.contains(name)) {
                (self.messages.say)(&format!("skipped {shown}"));
                self.done.insert(name);
            } else if is_excluded {
                (self.messages.say)(&format!("skipped {shown}, which has {BACKUP}=false"));
                self.done.insert(name);
            } else if home(&volume).is_some() {
                pending.push(volume);
            } else if volumes::claim(&volume).is_some() {
                (self.messages.warn)(&format!(
                    "{shown} is left out: a static, NAS or CSI volume needs a backup of its own"
                ));
                self.done.insert(name);
            }
        }
        Ok(pending)
    }

    /// Adds one volume to the tar file, and removes it again if it leaves too little disk space.
    async fn add_volume_to_backup_if_it_fits(
        &mut self,
        volume: PersistentVolume,
        snapshot: Option<&str>,
    ) -> anyhow::Result<Option<anyhow::Error>> {
        let start = self.part.stream_position()?;
        let mut result = self.add_volume_with_retries(volume.clone(), snapshot).await;
        let has_member = self.part.stream_position()? > start;
        if result.is_ok() && !has_member {
            return result;
        }
        if result.is_ok()
            && let Err(error) = self.check_room_for_future_backups(start)
        {
            result = Err(error.into());
        }
        self.saved.push((volume, start));
        result.or_else(|error| self.remove_last_volume_if_disk_is_full(error).map(|()| None))
    }

    /// Checks that the newly added volume leaves enough disk space for future backups. This volume
    /// begins at the offset `start`. The smaller volumes before that offset must also fit into each
    /// future backup.
    fn check_room_for_future_backups(&mut self, start: u64) -> io::Result<()> {
        let Some(rotation) = &self.rotation else { return Ok(()) };
        // Sync first, because a network file system may report an exceeded quota only during a
        // sync.
        self.part.sync_data()?;
        let needed_by_smaller_volumes = start.saturating_mul(rotation.missing_generations);
        // If the check below fails, the volume that was just added is removed from the backup
        // again. That frees only the volume's own size, so do not require more free space than this
        // size.
        let own_size = self.part.stream_position()? - start;
        rotation.room.check(needed_by_smaller_volumes.min(own_size))
    }

    /// Handles a failed write. If a scheduled backup has run out of disk space, this removes the
    /// last added volume. That is normally the largest volume. In any other case, this returns
    /// `error`.
    pub(crate) fn remove_last_volume_if_disk_is_full(
        &mut self,
        error: anyhow::Error,
    ) -> anyhow::Result<()> {
        let is_full = error.downcast_ref().is_some_and(is_out_of_room);
        if !is_full || self.rotation.is_none() {
            return Err(error);
        }
        let Some((volume, start)) = self.saved.pop() else { return Err(error) };
        self.truncate(start)?;
        self.done.insert(volume.name_any());
        self.given_up.push(anyhow!(
            "{} does not fit on the backup disk ({}); use a larger disk, or exclude the volume \
             with {}",
            shown(&volume),
            error.root_cause(),
            command_to_exclude_from_backups(&volume)
        ));
        Ok(())
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.part.set_len(length)?;
        self.part.seek(SeekFrom::Start(length)).map(drop)
    }

    /// Waits briefly until a cluster restore has finished with all volumes. A volume cannot be
    /// backed up while it waits for a restore. A new restore needs this time to finish with the
    /// volumes that still have their files.
    pub(crate) async fn wait_for_restore(&self) -> anyhow::Result<()> {
        let awaits_restore =
            |volume: &PersistentVolume| Transfer::of(volume) == Some(Transfer::Restore);
        let released = async {
            let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(2));
            while volumes::list(self.client).await?.iter().any(awaits_restore) {
                tokio::time::sleep(pauses.next().unwrap_or(RESTORE_RELEASE_TIMEOUT)).await;
            }
            Ok(())
        };
        tokio::time::timeout(RESTORE_RELEASE_TIMEOUT, released).await.unwrap_or(Ok(()))
    }

    /// Appends the file `objects`, which contains the API objects, and finishes the tar file.
    /// Returns the number of bytes that were already sent to the output stream, and the errors of
    /// the volumes that were given up.
    pub(crate) fn finish(mut self, mut objects: File) -> anyhow::Result<(u64, Vec<anyhow::Error>)> {
        while let Err(error) = self.tar.append_file(OBJECTS_MEMBER, &mut objects) {
            self.remove_last_volume_if_disk_is_full(error.into())?;
            objects.rewind()?;
        }
        self.tar.finish()?;
        Ok((self.streamed, self.given_up))
    }

    /// If the output is a stream, moves the finished volume from the temporary file into the
    /// stream. So `$TMPDIR` needs room for only one volume at a time.
    fn flush_volume_to_stream(&mut self) -> io::Result<()> {
        let Output::Stream(stream) = self.output else { return Ok(()) };
        self.part.rewind()?;
        // Copy through `dyn Read`, so that `io::copy` does not use `splice`. Spliced pages are
        // shared with the file, so they would change in the pipe when the file is overwritten.
        self.streamed += io::copy(&mut self.part as &mut dyn io::Read, &mut &*stream)?;
        self.part.set_len(0).and_then(|()| self.part.rewind())
    }

    /// Adds a volume, and tries again if the volume was moved or replaced during the attempt.
    /// Returns `Some(error)` if a bound volume cannot be read. A volume that was deleted in the
    /// meantime is skipped.
    async fn add_volume_with_retries(
        &mut self,
        mut volume: PersistentVolume,
        snapshot: Option<&str>,
    ) -> anyhow::Result<Option<anyhow::Error>> {
        let api = Api::<PersistentVolume>::all(self.client.clone());
        let start = self.part.stream_position()?;
        let mut attempts = 0_usize;
        let error = loop {
            let Err(error) = self.append_volume_archive(&volume, snapshot).await else {
                return Ok(None);
            };
            // An I/O error comes from the backup's own disk, so another attempt would not help.
            if error.is::<io::Error>() {
                return Err(error.context(format!("cannot write the files of {}", shown(&volume))));
            }
            self.truncate(start)?;
            let Some(current) = api.get_opt(&volume.name_any()).await? else { return Ok(None) };
            self.nodes = volumes::nodes(self.client).await?;
            attempts += 1;
            if current.resource_version() == volume.resource_version() || attempts == MAX_ATTEMPTS {
                break error.context(format!("cannot save {}", shown(&volume)));
            }
            volume = current;
        };
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
        if claim.is_some() && !matches!(phase, Some("Released" | "Failed")) {
            return Ok(Some(error));
        }
        (self.messages.warn)(&format!("a volume without a claim is left out: {error:#}"));
        self.done.insert(volume.name_any());
        Ok(None)
    }

    /// Appends the archive of a volume to the tar file. After an error, the file may end with a
    /// partial archive.
    async fn append_volume_archive(
        &mut self,
        volume: &PersistentVolume,
        snapshot: Option<&str>,
    ) -> anyhow::Result<()> {
        let name = volume.name_any();
        let shown = shown(volume);
        match Transfer::of(volume) {
            // Skip an unfinished clone. After a restore, its controller starts the cloning again.
            Some(Transfer::Clone { .. }) => {
                (self.messages.say)(&format!("skipped {shown}, which is still being cloned"));
                return Ok(());
            }
            Some(Transfer::Restore) => bail!(blocked(volume).unwrap_or_default()),
            // A restore has written this volume, but maybe not the other volumes of its pods. A
            // backup of all of them would look complete, and have files of different times.
            Some(_) if Origin::of(volume) != Origin::Present => {
                bail!("its restore is unfinished; if `skiff restore` was interrupted, repeat it")
            }
            _ => {}
        }
        let home = home_among(volume, &self.nodes).map_err(|error| {
            anyhow!(
                "{error}; join that node again, or run `skiff restore BACKUP --volume {}`",
                argument(volume)
            )
        })?;
        let agent = Agent::new(self.client, home, volume)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&self.part.metadata()?);
        let member = self.tar.append_writer(&mut header, volume_member_name(&name))?;
        let mut member = GzEncoder::new(member, Compression::fast());
        let progress = match self.messages.shows_progress {
            true => Some(Progress::on_terminal(agent.usage().await.unwrap_or(0))),
            false => None,
        };
        let bytes = agent
            .export(snapshot, &mut member, &move |bytes| {
                progress.iter().for_each(|progress| progress.show(bytes))
            })
            .await?;
        member.finish()?.finish()?;
        (self.messages.say)(&format!("saved {shown}, {bytes} bytes"));
        self.done.insert(name);
        Ok(())
    }
}
