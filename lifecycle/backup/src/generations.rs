//! Scheduled backups with volumes. The API server keeps the schedule and names the files.

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use futures::future::BoxFuture;
use kube::{Client, ResourceExt};
use skiff_apiserver::scheduled_backups::Nodes;
use skiff_client::Delays;
use skiff_files::room::Thresholds;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::backup::{Backup, kind, thresholds};
use crate::prune::prune;
use crate::{Messages, deliver, stage, volumes};

/// Time after a master's start in which a backup waits for nodes, which may be starting too.
const START: Duration = Duration::from_secs(90);
/// The same for volumes that a restore delivers.
const DELIVERY: Duration = Duration::from_secs(900);

const LOG: Messages =
    Messages { say: |line| debug!("{line}"), warn: |line| warn!("{line}"), shows_progress: false };

/// Writes and prunes the generations of one master.
pub struct Generations {
    client: Client,
    data_dir: PathBuf,
    keep: u16,
    start: Instant,
}

impl Generations {
    /// With `keep` zero, the master saves only objects.
    pub fn new(client: Client, data_dir: PathBuf, keep: u16) -> Self {
        Self { client, data_dir, keep, start: Instant::now() }
    }

    async fn add(&self, file: PathBuf, mut older: Vec<PathBuf>) -> anyhow::Result<()> {
        let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(5));
        while deliver::is_due(&self.data_dir) && self.start.elapsed() < DELIVERY {
            sleep(pauses.next().unwrap_or(START)).await;
        }
        let [_, staged] = stage::dirs(&self.data_dir);
        let _ = timeout_at(self.start + START, self.wait_for_nodes()).await;
        let (client, keep, thresholds) = (self.client.clone(), self.keep, self.thresholds().await);
        let mut work = async move || {
            // A restore may still read from one.
            let source = staged
                .read_dir()
                .into_iter()
                .flatten()
                .flatten()
                .find_map(|it| it.path().read_link().ok());
            older.retain(|file| file.canonicalize().ok() != source);
            let existing = async || {
                let all = volumes::list(&client).await?;
                anyhow::Ok(
                    all.iter()
                        .flat_map(|it| [it.name_any(), volumes::argument(it)])
                        .collect::<HashSet<_>>(),
                )
            };
            prune(&mut older, keep, &existing().await?, None);
            let backup = Backup::open(client.clone(), &file, LOG)?.with_volumes(Vec::new())?;
            let written = backup.write(&thresholds).await?;
            older.splice(..0, written.file.clone());
            prune(&mut older, keep, &existing().await?, written.file.as_deref());
            let failures =
                Vec::from_iter(written.failures.iter().map(|error| format!("{error:#}")));
            ensure!(failures.is_empty(), "it is incomplete: {}", failures.join("; "));
            Ok(())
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
                sleep(pauses.next().unwrap_or(START)).await;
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
        let failed = |error| {
            let is_full = kind(&error) == io::ErrorKind::StorageFull;
            let hint = if is_full {
                "; --backup-volumes N needs room for N + 1 files, and for older ones that hold the last copy of a volume"
            } else {
                ""
            };
            io::Error::new(kind(&error), format!("{error:#}{hint}"))
        };
        Box::pin(async move { self.add(file, older).await.map_err(failed) })
    }
}
