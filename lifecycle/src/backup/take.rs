//! Writes and verifies one backup file.
//!
//! The file gets the requested name only if the backup is complete. Writing stops before the disk
//! reaches the eviction threshold. The new backup may replace an old file. If the old file contains
//! the last copy of a volume, it is kept under another name.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use futures::AsyncReadExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};
use serde_json::Value;
use skiff_api::node::{is_hollow, is_ready};
use skiff_apiserver::scheduled_backups::{INCOMPLETE, RESERVE};
use skiff_store::Contents;
use skiff_util::files::output::{Output, readable};
use skiff_util::files::progress::Progress;
use skiff_util::files::room::Thresholds;
use tempfile::NamedTempFile;

use crate::backup::archive::{Archive, has_volumes};
use crate::backup::catalog::Catalog;
use crate::backup::writer::{BackupTarWriter, SpaceForFutureBackups};
use crate::backup::{Messages, volumes};

/// The timeout for listing the nodes, and for requesting the eviction thresholds of a node on this
/// machine.
const THRESHOLDS_TIMEOUT: Duration = Duration::from_secs(2);

/// A backup that is about to be written.
pub struct Backup {
    client: Client,
    output: Output,
    objects: NamedTempFile,
    /// The temporary tar file, and the names of the volumes to skip. `None` if the backup contains
    /// only objects.
    volumes: Option<(NamedTempFile, Vec<String>)>,
    /// For a scheduled backup, the number of further backup files for which room must remain.
    /// `None` for a backup that a user has started.
    missing_generations: Option<u64>,
    messages: Messages,
}

/// The description of a backup that has been written.
pub struct Written {
    /// A summary of the API objects in the backup.
    pub contents: Contents,
    /// The size of the backup in bytes.
    pub bytes: u64,
    /// The fingerprint of the recovery key that opens the backup.
    pub recovery_key: Option<String>,
    /// One error for each bound volume that is missing from the backup.
    pub failures: Vec<anyhow::Error>,
    /// The path of the backup file, or `None` if the backup was written to a stream. If a volume
    /// could not be saved, the name ends with `.incomplete`.
    pub file: Option<PathBuf>,
}

impl Backup {
    /// Prepares a backup of the API objects that will be written to `file`.
    pub fn open(client: Client, file: &Path, messages: Messages) -> io::Result<Self> {
        let output = Output::open(file)?;
        let is_backup = |start: &[u8]| start.starts_with(b"skiff-backup ") || has_volumes(file);
        output.refuse_other_content("a backup of Skiff", is_backup)?;
        let objects = output.part()?;
        Ok(Self { client, objects, output, volumes: None, missing_generations: None, messages })
    }

    /// Makes the backup include the files of all volumes except those in `skipped`. Each skipped
    /// volume is given as `NAMESPACE/CLAIM` or `pv/NAME`.
    pub fn with_volumes(self, skipped: Vec<String>) -> io::Result<Self> {
        // Make the temporary file for the API objects one byte long. It would otherwise stay empty
        // while the volumes are saved. If this process is killed, a later backup removes the
        // leftover file only if the file is not empty.
        self.objects.as_file().set_len(1)?;
        Ok(Self { volumes: Some((self.output.part()?, skipped)), ..self })
    }

    /// Turns this backup into a scheduled backup. No user is there to react to a full disk, so a
    /// scheduled backup skips the volumes that do not fit, and saves the other volumes.
    pub(crate) fn into_scheduled_backup(self, missing_generations: u64) -> Self {
        Self { missing_generations: Some(missing_generations), ..self }
    }

    /// Returns the paths of the temporary files, so that the process can remove them if a signal
    /// stops it.
    pub fn parts(&self) -> Vec<PathBuf> {
        let parts = self.volumes.iter().map(|(tar, _)| tar).chain([&self.objects]);
        parts.map(|part| part.path().to_owned()).collect()
    }

    /// Writes and verifies the backup. This function blocks its thread during file operations.
    pub async fn write(self, thresholds: &Thresholds) -> anyhow::Result<Written> {
        let filled = self.write_temporary_files(thresholds).await;
        self.verify_and_publish(filled)
    }

    /// Like [`Self::write`], but asks no node for its volumes. Instead, `fill` receives the empty
    /// tar file and the API objects. It writes all members, and returns one error for each missing
    /// volume.
    pub(crate) async fn write_with(
        self,
        thresholds: &Thresholds,
        fill: impl AsyncFnOnce(&NamedTempFile, File) -> anyhow::Result<Vec<anyhow::Error>>,
    ) -> anyhow::Result<Written> {
        let (tar, _) = self.volumes.as_ref().context("the backup includes no volumes")?;
        let written = self.download_objects(thresholds).await?;
        let failures = fill(tar, self.objects.reopen()?).await;
        self.verify_and_publish(failures.map(|failures| Written { failures, ..written }))
    }

    /// Verifies the temporary files, and gives the backup its name. `filled` is the result of
    /// writing these files.
    fn verify_and_publish(self, filled: anyhow::Result<Written>) -> anyhow::Result<Written> {
        let mut written = filled.map_err(|error| self.add_full_disk_advice(error))?;
        let Self { mut output, objects, volumes, messages, .. } = self;
        let part = volumes.as_ref().map_or(&objects, |(tar, _)| tar);
        written.bytes += part.as_file().metadata()?.len();
        if let Output::File(path) = &mut output {
            part.as_file().sync_all()?;
            let saved = Archive::open(readable(part))?;
            let progress = messages.shows_progress.then(|| Progress::on_terminal(written.bytes));
            for (name, member) in &saved.volumes {
                let show = |bytes| {
                    if let Some(progress) = &progress {
                        progress.show(member.start + bytes);
                    }
                };
                member.verify_checksum(&show).with_context(|| {
                    format!("the disk has damaged the saved copy of volume {name}")
                })?;
            }
            drop(progress);
            if !written.failures.is_empty() {
                path.as_mut_os_string().push(INCOMPLETE);
            }
            if has_volumes(path) {
                keep_old_backup_if_needed(
                    path,
                    &saved,
                    &Catalog::open(readable(&objects))?,
                    messages,
                )?;
            }
            written.file = Some(path.clone());
        }
        output.publish(volumes.map_or(objects, |(tar, _)| tar))?;
        Ok(written)
    }

    /// Writes the volumes, if they are included, and then the API objects into the temporary files.
    async fn write_temporary_files(&self, thresholds: &Thresholds) -> anyhow::Result<Written> {
        let Some((tar, skipped)) = &self.volumes else {
            return self.download_objects(thresholds).await;
        };
        let room = thresholds.room(tar.path())?;
        let rotation = match self.missing_generations {
            Some(missing_generations) => Some(SpaceForFutureBackups {
                room: thresholds.room(tar.path())?,
                missing_generations,
            }),
            None => None,
        };
        let part = tar.as_file();
        let mut writer = BackupTarWriter::new(
            &self.client,
            part,
            room,
            &self.output,
            skipped,
            rotation,
            self.messages,
        );
        // Save the volumes before the objects. Volumes may be moved or deleted in the meantime, and
        // the objects then show these changes.
        if !writer.add_volumes().await?.is_empty() {
            writer.wait_for_restore().await?;
        }
        let written = loop {
            match self.download_objects(thresholds).await {
                Ok(written) => break written,
                Err(error) => writer.remove_last_volume_if_disk_is_full(error)?,
            }
        };
        // Volumes may have been created before the API objects were downloaded. Add the files of
        // these new volumes to the backup now, and retry the volumes that failed before.
        let mut failures = writer.add_volumes().await?;
        let (bytes, too_large) = writer.finish(self.objects.reopen()?)?;
        failures.extend(too_large);
        Ok(Written { bytes, failures, ..written })
    }

    /// Downloads the backup of the API objects from the API server into a temporary file, and
    /// verifies it.
    async fn download_objects(&self, thresholds: &Thresholds) -> anyhow::Result<Written> {
        let request = http::Request::get(skiff_apiserver::backup::PATH).body(Vec::new())?;
        let response = self.client.request_stream(request).await;
        let mut response = response.context("cannot get a backup from the master")?;
        // Start at the beginning of the file, because an earlier attempt may have run out of disk
        // space halfway.
        let mut part = self.objects.as_file();
        part.rewind()?;
        let mut out = thresholds.room_for_objects(self.objects.path())?.guard(part);
        let mut buffer = vec![0; 64 << 10];
        let connection_error = "the connection to the master broke";
        while let count @ 1.. = response.read(&mut buffer).await.context(connection_error)? {
            out.write_all(&buffer[..count])?;
        }
        let length = part.stream_position()?;
        part.set_len(length)?;
        let file = readable(&self.objects);
        let contents =
            skiff_store::inspect(file).context("the backup was not received completely")?;
        let recovery_key = skiff_store::recovery_key_id(file)?;
        Ok(Written { contents, bytes: 0, recovery_key, failures: Vec::new(), file: None })
    }

    /// Adds advice for the user to an error that a full disk has caused. Other errors are
    /// unchanged.
    fn add_full_disk_advice(&self, error: anyhow::Error) -> anyhow::Error {
        let fix = match self.output {
            _ if io_error_kind(&error) != ErrorKind::StorageFull => return error,
            Output::File(_) => "make room, or write the backup to another disk",
            Output::Stream(_) => {
                "the backup's temporary files are written to $TMPDIR, so set that variable to a \
                 directory on a larger disk"
            }
        };
        io::Error::new(ErrorKind::StorageFull, format!("{error:#}; {fix}")).into()
    }
}

/// Returns the free space that a backup must leave on this machine's disks.
///
/// These are the eviction thresholds of the nodes on this machine. If the machine runs no node,
/// only a fixed reserve for the store is left free.
pub async fn thresholds(client: &Client, data_dir: &Path) -> Thresholds {
    let request_if_on_this_machine = |node: Node| {
        let is_here = is_on_this_machine(&node) && is_ready(&node) && !is_hollow(&node);
        let path = format!("/api/v1/nodes/{}/proxy/diskThresholds", node.name_any());
        let request = http::Request::get(path).body(Vec::new()).ok()?;
        is_here.then(|| tokio::time::timeout(THRESHOLDS_TIMEOUT, client.request_text(request)))
    };
    let nodes = tokio::time::timeout(THRESHOLDS_TIMEOUT, volumes::nodes(client)).await;
    let is_listed = matches!(nodes, Ok(Ok(_)));
    let requests = Vec::from_iter(
        nodes.into_iter().flatten().flatten().filter_map(request_if_on_this_machine),
    );
    if is_listed && requests.is_empty() && !data_dir.join("agent").exists() {
        return Thresholds::default()
            .with(data_dir, RESERVE)
            .with(&data_dir.join("store"), RESERVE);
    }
    let mut disk_thresholds = Thresholds::around(data_dir);
    for response in futures::future::join_all(requests).await.into_iter().flatten().flatten() {
        let Ok(Value::Object(disks)) = serde_json::from_str(&response) else { continue };
        for (dir, bytes) in disks.iter().filter(|(dir, _)| Path::new(dir).exists()) {
            disk_thresholds = disk_thresholds.with(Path::new(dir), bytes.as_u64().unwrap_or(0));
        }
    }
    disk_thresholds
}

/// Whether the node runs on this machine's kernel. This is true for all machines of a lab.
pub(crate) fn is_on_this_machine(node: &Node) -> bool {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| info.boot_id == boot_id.trim())
}

pub(crate) fn io_error_kind(error: &anyhow::Error) -> ErrorKind {
    error.downcast_ref().map_or(ErrorKind::Other, io::Error::kind)
}

/// A replaced backup is kept under the name `FILE.TIME`. This is the format of the timestamp in
/// that name.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// Lists the volumes whose files are in the old backup `file`, but not in the `new` backup.
///
/// Volumes that no longer exist are left out. A volume still exists if the new backup lists the
/// volume or its claim. If `file` is the backup of another cluster, no volume is left out, and each
/// is listed as `pv/NAME`.
fn list_volumes_only_in_old_backup(
    file: &Path,
    new: &Archive,
    new_catalog: &Catalog,
) -> anyhow::Result<Vec<String>> {
    let old = Archive::open(file)?;
    let old_catalog = Catalog::open(file).ok();
    let rows = new_catalog.rows();
    let is_other_cluster = old_catalog
        .as_ref()
        .is_some_and(|catalog| catalog.cluster_id() != new_catalog.cluster_id());
    let same_cluster_catalog = old_catalog.as_ref().filter(|_| !is_other_cluster);

    let mut lost = Vec::new();
    for name in old.volumes.keys() {
        let is_only_in_old =
            old.non_empty_archive_of(name).is_some() && new.non_empty_archive_of(name).is_none();
        if !is_only_in_old {
            continue;
        }
        let volume = same_cluster_catalog.and_then(|catalog| catalog.volume_named(name));
        let claim = volume.map(volumes::argument);
        let still_exists = new_catalog.volume_named(name).is_some()
            || rows.iter().any(|row| Some(&row.name) == claim.as_ref());
        if still_exists || is_other_cluster {
            lost.push(claim.unwrap_or(format!("pv/{name}")));
        }
    }
    Ok(lost)
}

/// Lists the earlier versions of the backup `file`, oldest first. Each was kept as `FILE.TIME` when
/// it was replaced.
pub(crate) fn list_kept_backups(file: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let file = std::path::absolute(file)?;
    let is_kept = |path: &PathBuf| {
        let time = path.extension().unwrap_or_default().as_encoded_bytes();
        path.with_extension("") == file
            && jiff::civil::DateTime::strptime(TIME_FORMAT, time).is_ok()
    };
    let entries = file.parent().unwrap_or(&file).read_dir()?.flatten();
    Ok(entries.map(|entry| entry.path()).filter(is_kept).collect())
}

/// Keeps the old backup `file` as `FILE.TIME` if it contains files of volumes that the `new` backup
/// lacks.
///
/// This can happen regularly, for example if an application empties its volume every night. Such
/// files must not pile up. So if several backups were kept for the same claims, only the oldest and
/// the newest remain.
fn keep_old_backup_if_needed(
    file: &Path,
    new: &Archive,
    new_catalog: &Catalog,
    messages: Messages,
) -> anyhow::Result<()> {
    let lost = list_volumes_only_in_old_backup(file, new, new_catalog)?;
    if lost.is_empty() {
        return Ok(());
    }
    let mut kept_for_same_claims = list_kept_backups(file).unwrap_or_default();
    kept_for_same_claims.retain(|older| {
        list_volumes_only_in_old_backup(older, new, new_catalog).is_ok_and(|volumes| {
            !volumes.is_empty() && volumes.iter().all(|volume| lost.contains(volume))
        })
    });
    let time = Timestamp::try_from(file.metadata()?.modified()?)?;
    let mut kept_path = file.with_added_extension(time.strftime(TIME_FORMAT).to_string());
    while kept_path.exists() {
        kept_path.add_extension("1");
    }
    // Prefer a hard link, because `file` then exists at every moment. Rename the file only if
    // linking fails, because some file systems have no hard links.
    std::fs::hard_link(file, &kept_path).or_else(|_| std::fs::rename(file, &kept_path))?;
    skiff_util::files::sync_parent(&kept_path)?;
    let names = lost.join(", ");
    (messages.warn)(&format!(
        "the former backup is kept as {}, because the new backup lacks the files of {names}",
        kept_path.display()
    ));
    let is_intact = |archive: Archive| {
        let names = archive.volumes.keys();
        let mut members = names.filter_map(|name| archive.non_empty_archive_of(name));
        members.all(|member| member.verify_checksum(&|_| {}).is_ok())
    };
    if kept_for_same_claims.len() > 1 && Archive::open(&kept_path).is_ok_and(is_intact) {
        for superseded in kept_for_same_claims.iter().skip(1) {
            std::fs::remove_file(superseded)?;
            (messages.warn)(&format!(
                "the kept backup replaces {}, which was deleted",
                superseded.display()
            ));
        }
    }
    Ok(())
}
