//! Writes the scheduled backups that include volumes. Each backup file is called a generation.
//!
//! The API server decides when a backup is due, and chooses the file's name.

use std::collections::HashSet;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::BoxFuture;
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use skiff_apiserver::scheduled_backups::{NOT_STARTED, Nodes};
use skiff_client::Delays;
use skiff_files::room::Thresholds;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::backup::{Backup, io_error_kind, thresholds};
use crate::prune::OldBackupPruner;
use crate::{Messages, deliver, stage, volumes};

/// For this long after the master's start, a backup waits for nodes that do not respond, because
/// they may still be starting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(90);
/// After a cluster restore, a scheduled backup waits until all volumes have been sent to their
/// nodes. It stops waiting when the master has been running for this long.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(900);

const LOG_MESSAGES: Messages =
    Messages { say: |line| debug!("{line}"), warn: |line| warn!("{line}"), shows_progress: false };

/// Writes the scheduled backups of one master, and deletes the old ones. Each backup file is called
/// a generation.
pub struct Generations {
    client: Client,
    data_dir: PathBuf,
    keep: u16,
    start: Instant,
    /// One sentence for each old backup that is still needed, to tell the user why it is not
    /// deleted. For example, the backup may have the last copy of a volume.
    last_copies: Arc<Mutex<Vec<String>>>,
}

impl Generations {
    /// Sets up the scheduled backups of a master. The master keeps the `keep` most recent backups
    /// that include the files of volumes. If `keep` is zero, the master saves only the API objects.
    pub fn new(client: Client, data_dir: PathBuf, keep: u16) -> Self {
        Self { client, data_dir, keep, start: Instant::now(), last_copies: Arc::default() }
    }

    async fn write_scheduled_backup(
        &self,
        file: PathBuf,
        mut older: Vec<PathBuf>,
    ) -> anyhow::Result<()> {
        let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(5));
        while deliver::is_due(&self.data_dir) && self.start.elapsed() < DELIVERY_TIMEOUT {
            sleep(pauses.next().unwrap_or(NODE_START_TIMEOUT)).await;
        }
        let _ =
            timeout_at(self.start + NODE_START_TIMEOUT, self.wait_for_volume_nodes_to_respond())
                .await;
        let [_, staged] = stage::staging_dirs(&self.data_dir);
        let job = GenerationJob {
            client: self.client.clone(),
            keep: self.keep,
            thresholds: self.thresholds().await,
            last_copies: self.last_copies.clone(),
        };
        let work = move || async move {
            // If a restore still reads volumes from an older backup file, do not delete or shrink
            // that file.
            let source = backup_used_by_restore(&staged);
            older.retain(|file| file.canonicalize().ok() != source);
            job.write_backup_and_prune_old_backups(&file, older).await
        };
        // Run the backup on a blocking thread, so that compression and a slow disk cannot occupy a
        // thread of the API server.
        let stop = CancellationToken::new();
        let _stop_with_the_master = stop.clone().drop_guard();
        let work = move || Handle::current().block_on(stop.run_until_cancelled(work()));
        tokio::task::spawn_blocking(work).await?.unwrap_or(Ok(()))
    }

    async fn wait_for_volume_nodes_to_respond(&self) -> anyhow::Result<()> {
        let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(5));
        for volume in volumes::list(&self.client).await? {
            while let Ok(home) = volumes::home_among(&volume, &volumes::nodes(&self.client).await?)
                && volumes::names(&self.client, home).await.is_none()
            {
                sleep(pauses.next().unwrap_or(NODE_START_TIMEOUT)).await;
            }
        }
        Ok(())
    }
}

impl Nodes for Generations {
    fn thresholds(&self) -> BoxFuture<'_, Thresholds> {
        Box::pin(thresholds(&self.client, &self.data_dir))
    }

    fn saves_volumes(&self) -> bool {
        self.keep > 0
    }

    fn save(&self, file: PathBuf, older: Vec<PathBuf>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(
            async move { self.write_scheduled_backup(file, older).await.map_err(explain_failure) },
        )
    }

    fn last_copies(&self) -> Vec<String> {
        self.last_copies.lock().clone()
    }
}

/// The job of writing one scheduled backup and pruning the older backups. The job runs on its own
/// thread.
struct GenerationJob {
    client: Client,
    keep: u16,
    thresholds: Thresholds,
    last_copies: Arc<Mutex<Vec<String>>>,
}

impl GenerationJob {
    /// Writes a new backup to `file`, and prunes the old backups. `generations` lists the older
    /// backup files, newest first.
    async fn write_backup_and_prune_old_backups(
        &self,
        file: &Path,
        mut generations: Vec<PathBuf>,
    ) -> anyhow::Result<()> {
        let backup = self
            .prune_old_backups_and_open_new(file, &mut generations)
            .await
            .context(BackupNotStarted)?;
        let written = backup.write(&self.thresholds).await?;
        generations.splice(..0, written.file.clone());
        self.prune_old_backups(&mut generations, written.file.as_deref()).await?;

        let failures: Vec<String> =
            written.failures.iter().map(|error| format!("{error:#}")).collect();
        ensure!(
            failures.is_empty(),
            "the backup is incomplete, but has all other volumes: {}",
            failures.join("; ")
        );
        Ok(())
    }

    /// Prunes the old backups to free disk space, and then opens the file for the new backup.
    async fn prune_old_backups_and_open_new(
        &self,
        file: &Path,
        older: &mut Vec<PathBuf>,
    ) -> anyhow::Result<Backup> {
        self.prune_old_backups(older, None).await?;
        let missing_generations = u64::from(self.keep).saturating_sub(older.len() as u64);
        let backup =
            Backup::open(self.client.clone(), file, LOG_MESSAGES)?.with_volumes(Vec::new())?;
        Ok(backup.into_scheduled_backup(missing_generations))
    }

    async fn prune_old_backups(
        &self,
        generations: &mut Vec<PathBuf>,
        verified: Option<&Path>,
    ) -> anyhow::Result<()> {
        let mut existing = HashSet::new();
        for volume in volumes::list(&self.client).await? {
            existing.insert(volume.name_any());
            existing.insert(volumes::argument(&volume));
        }
        let pruning = OldBackupPruner {
            keep: self.keep,
            existing: &existing,
            verified,
            thresholds: &self.thresholds,
        };
        let last_copies = pruning.prune_backups(generations);
        *self.last_copies.lock() = last_copies;
        Ok(())
    }
}

/// An error context. It shows that the backup failed before it copied any volume.
#[derive(Debug)]
struct BackupNotStarted;

impl fmt::Display for BackupNotStarted {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the backup could not start")
    }
}

/// Converts the error of a backup into the I/O error that the API server's backup schedule reports.
fn explain_failure(error: anyhow::Error) -> io::Error {
    let mut message = format!("{error:#}");
    if io_error_kind(&error) == io::ErrorKind::StorageFull {
        message += "; --backup-volumes N needs room for N + 1 files, and for the last copies of \
                    volumes that those files lack";
    }
    let kind = if error.is::<BackupNotStarted>() { NOT_STARTED } else { io::ErrorKind::Other };
    io::Error::new(kind, message)
}

/// Returns the backup file that a restore still needs for its volumes, if any. The disk may have no
/// room for copies of the volumes. The restore then puts symbolic links to its backup file into the
/// directory `staged` instead.
fn backup_used_by_restore(staged: &Path) -> Option<PathBuf> {
    let mut entries = staged.read_dir().ok()?.flatten();
    entries.find_map(|entry| entry.path().read_link().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_that_has_copied_nothing_may_be_repeated_early() {
        let kinds = [io::ErrorKind::QuotaExceeded, io::ErrorKind::FileTooLarge, NOT_STARTED];
        for kind in kinds {
            let failure = || anyhow::Error::from(io::Error::from(kind));
            assert_ne!(explain_failure(failure()).kind(), NOT_STARTED);
            assert_eq!(explain_failure(failure().context(BackupNotStarted)).kind(), NOT_STARTED);
        }
    }
}
