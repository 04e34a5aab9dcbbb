//! Scheduled backups with volumes. The API server keeps the schedule and names the files.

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
use crate::prune::PruningRound;
use crate::{Messages, deliver, stage, volumes};

/// Time after a master's start in which a backup waits for nodes, which may be starting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(90);
/// The same for volumes that a restore delivers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(900);

const LOG_MESSAGES: Messages =
    Messages { say: |line| debug!("{line}"), warn: |line| warn!("{line}"), shows_progress: false };

/// Writes and prunes the generations of one master.
pub struct Generations {
    client: Client,
    data_dir: PathBuf,
    keep: u16,
    start: Instant,
    /// A sentence about each old generation that the last pruning has kept.
    last_copies: Arc<Mutex<Vec<String>>>,
}

impl Generations {
    /// With `keep` zero, the master saves only objects.
    pub fn new(client: Client, data_dir: PathBuf, keep: u16) -> Self {
        Self { client, data_dir, keep, start: Instant::now(), last_copies: Arc::default() }
    }

    async fn write_generation(&self, file: PathBuf, mut older: Vec<PathBuf>) -> anyhow::Result<()> {
        let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(5));
        while deliver::is_due(&self.data_dir) && self.start.elapsed() < DELIVERY_TIMEOUT {
            sleep(pauses.next().unwrap_or(NODE_START_TIMEOUT)).await;
        }
        let _ = timeout_at(self.start + NODE_START_TIMEOUT, self.wait_for_nodes()).await;
        let [_, staged] = stage::staging_dirs(&self.data_dir);
        let job = GenerationJob {
            client: self.client.clone(),
            keep: self.keep,
            thresholds: self.thresholds().await,
            last_copies: self.last_copies.clone(),
        };
        let work = move || async move {
            // A restore may still read from one of the older generations.
            let source = backup_used_by_restore(&staged);
            older.retain(|file| file.canonicalize().ok() != source);
            job.write_and_prune(&file, older).await
        };
        // Compression and a slow disk must not take a thread from the API server.
        let stop = CancellationToken::new();
        let _stop_with_the_master = stop.clone().drop_guard();
        let work = move || Handle::current().block_on(stop.run_until_cancelled(work()));
        tokio::task::spawn_blocking(work).await?.unwrap_or(Ok(()))
    }

    async fn wait_for_nodes(&self) -> anyhow::Result<()> {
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
        Box::pin(async move { self.write_generation(file, older).await.map_err(explain_failure) })
    }

    fn last_copies(&self) -> Vec<String> {
        self.last_copies.lock().clone()
    }
}

/// The work for one generation. It runs on a thread of its own.
struct GenerationJob {
    client: Client,
    keep: u16,
    thresholds: Thresholds,
    last_copies: Arc<Mutex<Vec<String>>>,
}

impl GenerationJob {
    /// `generations` has the older files, of which the newest is first.
    async fn write_and_prune(
        &self,
        file: &Path,
        mut generations: Vec<PathBuf>,
    ) -> anyhow::Result<()> {
        let backup =
            self.prune_and_open_backup(file, &mut generations).await.context(BackupNotStarted)?;
        let written = backup.write(&self.thresholds).await?;
        generations.splice(..0, written.file.clone());
        self.prune_generations(&mut generations, written.file.as_deref()).await?;

        let failures: Vec<String> =
            written.failures.iter().map(|error| format!("{error:#}")).collect();
        ensure!(
            failures.is_empty(),
            "it is incomplete, but has all other volumes: {}",
            failures.join("; ")
        );
        Ok(())
    }

    /// Makes room for the new generation, and opens its file.
    async fn prune_and_open_backup(
        &self,
        file: &Path,
        older: &mut Vec<PathBuf>,
    ) -> anyhow::Result<Backup> {
        self.prune_generations(older, None).await?;
        let missing_generations = u64::from(self.keep).saturating_sub(older.len() as u64);
        let backup =
            Backup::open(self.client.clone(), file, LOG_MESSAGES)?.with_volumes(Vec::new())?;
        Ok(backup.into_scheduled(missing_generations))
    }

    async fn prune_generations(
        &self,
        generations: &mut Vec<PathBuf>,
        verified: Option<&Path>,
    ) -> anyhow::Result<()> {
        let mut existing = HashSet::new();
        for volume in volumes::list(&self.client).await? {
            existing.insert(volume.name_any());
            existing.insert(volumes::argument(&volume));
        }
        let pruning = PruningRound {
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

/// Marks the failure of a backup that has not copied any volume yet.
#[derive(Debug)]
struct BackupNotStarted;

impl fmt::Display for BackupNotStarted {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the backup could not start")
    }
}

/// Turns a failure into the error that the schedule reports.
fn explain_failure(error: anyhow::Error) -> io::Error {
    let mut message = format!("{error:#}");
    if io_error_kind(&error) == io::ErrorKind::StorageFull {
        message += "; --backup-volumes N needs room for N + 1 files, and for the last copies of \
                    volumes that those files lack";
    }
    let kind = if error.is::<BackupNotStarted>() { NOT_STARTED } else { io::ErrorKind::Other };
    io::Error::new(kind, message)
}

/// The backup from which a restore still has to deliver volumes, because it had no room for copies.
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
