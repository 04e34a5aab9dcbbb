//! Writes the scheduled backups that include volumes. Each backup file is called a generation.
//!
//! The API server decides when a backup is due, and chooses the file's name.
//!
//! - `job` writes one generation, and `space` makes room for it.
//! - `fetch` takes the volumes from another master instead of from their nodes.
//! - `survey` finds the newest good copy of each volume.

mod job;

mod fetch;
mod space;
mod survey;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join};
use jiff::Timestamp;
use kube::Client;
use parking_lot::Mutex;
use skiff_apiserver::master_reports::SavedVolume;
use skiff_apiserver::scheduled_backups::{Job, NOT_STARTED, Nodes, Saved, Survey};
use skiff_client::Delays;
use skiff_util::files::room::Thresholds;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::job::{BackupNotStarted, Findings, GenerationWriter};
use self::survey::{Copies, is_on_other_disk};
use crate::backup::take::{io_error_kind, thresholds};
use crate::backup::{deliver, volumes};

/// For this long after the master's start, a backup waits for nodes that do not respond, because
/// they may still be starting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(90);
/// After a cluster restore, a scheduled backup waits until all volumes have been sent to their
/// nodes. It stops waiting when the master has been running for this long.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(900);
/// The timeout for listing the volumes and the nodes for a report.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes the scheduled backups of one master, and deletes the old ones. Each backup file is called
/// a generation.
pub struct Generations {
    client: Client,
    data_dir: PathBuf,
    keep: u16,
    start: Instant,
    findings: Arc<Mutex<Findings>>,
}

impl Generations {
    /// Sets up the scheduled backups of a master. The master keeps the `keep` most recent backups
    /// that include the files of volumes. If `keep` is zero, the master saves only the API objects.
    pub fn new(client: Client, data_dir: PathBuf, keep: u16) -> Self {
        Self { client, data_dir, keep, start: Instant::now(), findings: Arc::default() }
    }

    async fn write_scheduled_backup(&self, job: Job) -> anyhow::Result<Saved> {
        if job.source.is_none() {
            self.wait_until_volumes_are_readable().await;
        }
        let writer = GenerationWriter {
            client: self.client.clone(),
            data_dir: self.data_dir.clone(),
            keep: self.keep,
            thresholds: self.thresholds().await,
            findings: self.findings.clone(),
        };
        // Run the backup on a blocking thread, so that compression and a slow disk cannot occupy a
        // thread of the API server.
        let stop = CancellationToken::new();
        let _stop_with_the_master = stop.clone().drop_guard();
        let work = move || Handle::current().block_on(stop.run_until_cancelled(writer.write(job)));
        let saved = tokio::task::spawn_blocking(work).await?;
        saved.unwrap_or_else(|| Err(anyhow::anyhow!("the master is stopping")))
    }

    async fn wait_until_volumes_are_readable(&self) {
        let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(5));
        while deliver::is_due(&self.data_dir) && self.start.elapsed() < DELIVERY_TIMEOUT {
            sleep(pauses.next().unwrap_or(NODE_START_TIMEOUT)).await;
        }
        let _ =
            timeout_at(self.start + NODE_START_TIMEOUT, self.wait_for_volume_nodes_to_respond())
                .await;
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

    async fn survey_generations(&self, files: Vec<(Timestamp, PathBuf)>) -> Survey {
        let lists = try_join(volumes::list(&self.client), volumes::nodes(&self.client));
        let lists = timeout(LIST_TIMEOUT, lists).await.ok().and_then(Result::ok);
        let (existing, nodes) = lists.unwrap_or_default();
        let Findings { last_copies, verified } = self.findings.lock().clone();
        let read_files = move || {
            // The start of a master reads no volumes. After a backup, the few copies that remain in
            // older generations are verified again.
            let needs_check = |file: &Path| verified.as_ref().is_some_and(|newest| newest != file);
            let paths: Vec<PathBuf> = files.iter().map(|(_, file)| file.clone()).collect();
            let Copies { newest, emptied, spare } = Copies::find(&paths, needs_check);
            let time_of =
                |path: &PathBuf| files.iter().find(|(_, file)| file == path).map(|(time, _)| *time);
            let mut volumes = BTreeMap::new();
            for (name, member) in newest {
                let file = &member.path;
                let Some(time) = time_of(file) else { continue };
                let volume =
                    existing.iter().find(|volume| volumes::saved_names(volume).contains(&name));
                let copy = SavedVolume {
                    file: file.display().to_string(),
                    time,
                    empty_at: emptied.get(&name).and_then(time_of),
                    is_on_other_disk: volume
                        .is_some_and(|volume| is_on_other_disk(file, volume, &nodes)),
                };
                volumes.insert(name, copy);
            }
            Survey { volumes, spare, last_copies }
        };
        tokio::task::spawn_blocking(read_files).await.unwrap_or_default()
    }
}

impl Nodes for Generations {
    fn thresholds(&self) -> BoxFuture<'_, Thresholds> {
        Box::pin(thresholds(&self.client, &self.data_dir))
    }

    fn saves_volumes(&self) -> bool {
        self.keep > 0
    }

    fn save(&self, job: Job) -> BoxFuture<'_, io::Result<Saved>> {
        Box::pin(async move { self.write_scheduled_backup(job).await.map_err(explain_failure) })
    }

    fn survey(&self, files: Vec<(Timestamp, PathBuf)>) -> BoxFuture<'_, Survey> {
        Box::pin(self.survey_generations(files))
    }
}

/// Converts the error of a backup into the I/O error that the API server's backup schedule reports.
fn explain_failure(error: anyhow::Error) -> io::Error {
    let mut message = format!("{error:#}");
    if io_error_kind(&error) == io::ErrorKind::StorageFull {
        message += "; scheduled backups need room for two files, and for the last copies of \
                    volumes that those files lack";
    }
    let kind = if error.is::<BackupNotStarted>() { NOT_STARTED } else { io::ErrorKind::Other };
    io::Error::new(kind, message)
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
