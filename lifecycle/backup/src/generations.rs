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
use tracing::{debug, info, warn};

use crate::archive::Archive;
use crate::backup::{Backup, kind, thresholds};
use crate::{Messages, volumes};

/// Time after a master's start in which a backup waits for nodes, which may be starting too.
const START: Duration = Duration::from_secs(90);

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

    async fn add(&self, file: PathBuf, older: Vec<PathBuf>) -> anyhow::Result<()> {
        let _ = timeout_at(self.start + START, self.wait_for_nodes()).await;
        let (client, keep, thresholds) = (self.client.clone(), self.keep, self.thresholds().await);
        let work = async move || {
            let backup = Backup::open(client.clone(), &file, LOG)?.with_volumes(Vec::new())?;
            let written = backup.write(&thresholds).await?;
            let existing = volumes::list(&client).await?.iter().map(|it| it.name_any()).collect();
            prune(written.file.into_iter().chain(older), keep, existing);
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
        let failed = |error| io::Error::new(kind(&error), format!("{error:#}"));
        Box::pin(async move { self.add(file, older).await.map_err(failed) })
    }
}

/// Deletes all but the first `keep` files, and those with the newest copy of an `unsaved` volume.
fn prune(files: impl Iterator<Item = PathBuf>, keep: u16, mut unsaved: HashSet<String>) {
    for (age, path) in files.enumerate() {
        let (before, file) = (unsaved.len(), path.display());
        let pruned = Archive::open(&path).and_then(|archive| {
            // The newest was just verified. An older copy may have decayed since.
            unsaved.retain(|name| {
                archive.volumes.get(name).is_none_or(|it| age > 0 && it.verify(&|_| {}).is_err())
            });
            match (age < keep.into(), unsaved.len() < before) {
                (true, _) => {}
                (_, true) => info!(%file, "an old backup stays: it has the last copy of a volume"),
                _ => std::fs::remove_file(&path)?,
            }
            Ok(())
        });
        if let Err(error) = pruned {
            warn!(%error, %file, "cannot delete an old backup");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_spares_the_last_intact_copy_of_an_existing_volume() {
        let dir = tempfile::tempdir().unwrap();
        let generations = [
            ("healthy", "", true),
            ("healthy", "", true),
            ("deleted", "", false),
            ("lost", "no gzip", false),
            ("lost", "", true),
            ("lost", "", false),
        ];
        let path = |age: usize| dir.path().join(age.to_string());
        for (age, (volume, content, _)) in generations.iter().enumerate() {
            let mut tar = tar::Builder::new(std::fs::File::create(path(age)).unwrap());
            let (mut header, name) = (tar::Header::new_gnu(), format!("volumes/{volume}.tar.gz"));
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        prune((0..6).map(path), 2, ["healthy".into(), "lost".into()].into());
        assert_eq!(std::array::from_fn(|age| path(age).exists()), generations.map(|one| one.2));
    }
}
