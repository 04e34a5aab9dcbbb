//! Sends the volumes of a restored cluster back to their nodes.
//!
//! Before the master starts to serve the API, it marks each staged volume with a transfer
//! annotation, so that no pod starts on the volume. It also renames the staging directory, to
//! record that this step is done. As soon as a volume's node responds, the master sends the
//! archive, removes the annotation, and deletes the archive.
//!
//! A volume that still has files keeps them. If the files of a volume are on another node, the
//! volume waits until the user chooses a node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::{join, join_all};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Client, Resource, ResourceExt};
use skiff_api::restore::HELD_BY;
use skiff_api::volume::is_home;
use skiff_api::volume_transfer::{RESTORE_ON, Transfer};
use skiff_client::{Api, Delays, Recorder, RecorderOptions, Severity};
use skiff_store::Store;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::backup::stage::{self, staging_dirs};
use crate::backup::volumes::replacement::{Facts, Plan, plan_replacement};
use crate::backup::volumes::{self, Agent, argument, home_among, relocate, unmark, update};

/// After a cluster restore, the master sends the saved files of each volume to its node. It first
/// waits for this long, because nodes that joined after the backup need time to register again.
/// These nodes may have newer files.
const REGISTRATION_DELAY: Duration = Duration::from_secs(10);
/// Before a volume is restored, the restore asks all ready nodes, except the volume's own node,
/// whether they have newer files. This is the timeout for nodes that do not respond.
const SILENT_NODE_TIMEOUT: Duration = Duration::from_secs(120);

/// Adds a transfer annotation to each PersistentVolume that still waits for its files. This runs at
/// the first start after a restore. The annotation keeps pods from starting on the volume. The
/// function also cancels the volume transfers that were running when the backup was made.
pub async fn hold(data_dir: &Path, store: &Store) -> anyhow::Result<()> {
    let [unmarked_dir, marked_dir] = staging_dirs(data_dir);
    if store.is_etcd() && skiff_apiserver::backup::is_just_restored(store) {
        let result = skiff_apiserver::backup::reset_volumes(store, &[]).await;
        return result.context(
            "cannot mark the volumes of the restored etcd as possibly still in use by old pods",
        );
    }
    if !unmarked_dir.exists() {
        return Ok(());
    }
    // Wait until this master is the leader. It is the only member of the restored Raft group, so it
    // elects itself.
    store.leadership().wait_for(|leadership| leadership.is_leader).await?;
    let result =
        skiff_apiserver::backup::reset_volumes(store, &stage::staged_volume_names(&unmarked_dir)?)
            .await;
    result.context(
        "cannot mark the volumes for their restore, which keeps pods from using them until \
         their files are back",
    )?;
    skiff_util::files::rename(&unmarked_dir, &marked_dir)?;
    Ok(skiff_util::files::data_dir::remove_if_empty(&marked_dir)?)
}

/// Whether a restore has left files of volumes in the data directory. If so, [`run`] still has to
/// send them to their nodes.
pub fn is_due(data_dir: &Path) -> bool {
    staging_dirs(data_dir)[1].exists()
}

/// Sends the saved files of each volume to the volume's node. A restore has put these files into
/// the data directory.
///
/// The client `objects` must bypass webhooks, because the pods of a webhook may be waiting for
/// these volumes. The client `tunnels` must use real network connections, because an import needs
/// an HTTP upgrade.
pub async fn run(data_dir: &Path, objects: Client, tunnels: Client) -> std::io::Result<()> {
    let [_, dir] = staging_dirs(data_dir);
    let options = RecorderOptions { is_rate_limited: true, ..RecorderOptions::default() };
    let (events, write_events) = Recorder::new(objects.clone(), options);
    let names = stage::staged_volume_names(&dir)?;
    let start = Instant::now();
    let node_query_permits = Semaphore::new(16);
    let size_class_locks = Default::default();
    let sender = ArchiveSender {
        dir,
        objects,
        tunnels,
        events,
        start,
        node_query_permits,
        size_class_locks,
    };
    join(sender.restore_all_volumes(names), write_events).await;
    Ok(())
}

struct ArchiveSender {
    dir: PathBuf,
    objects: Client,
    tunnels: Client,
    events: Recorder,
    start: Instant,
    /// Nodes are queried for several volumes at the same time. This limits the number of these
    /// volumes.
    node_query_permits: Semaphore,
    /// One lock for each group of volume archives. Archives are in the same group if their sizes in
    /// bytes have the same number of digits. So archives of a similar size are sent one at a time,
    /// but a small archive never waits for a much larger archive.
    size_class_locks: [Mutex<()>; 20],
}

impl ArchiveSender {
    async fn restore_all_volumes(self, names: Vec<String>) {
        join_all(Vec::from_iter(names.iter().map(|name| self.restore_volume_with_retries(name))))
            .await;
        if let Err(error) = skiff_util::files::remove_tree(&self.dir) {
            warn!(
                %error,
                dir = %self.dir.display(),
                "cannot remove the staging directory of a restore"
            );
        }
    }

    async fn restore_volume_with_retries(&self, name: &str) {
        for pause in Delays::new(Duration::from_millis(500), Duration::from_secs(15)) {
            sleep(pause).await;
            let Err(error) = self.restore_volume(name).await else { return };
            warn!(
                volume = name,
                error = format!("{error:#}"),
                "cannot restore a volume yet, will try again"
            );
        }
    }

    /// Sends a volume's archive from the master's data directory to the volume's node. Then deletes
    /// the archive. If the volume was deleted or no longer waits for a restore, the archive is only
    /// deleted.
    async fn restore_volume(&self, name: &str) -> anyhow::Result<()> {
        let volume = Api::<PersistentVolume>::all(self.objects.clone()).get_opt(name).await?;
        if let Some(volume) =
            volume.filter(|volume| Transfer::of(volume) == Some(Transfer::Restore))
        {
            let sent = self.restore_files_and_unblock_volume(&volume).await;
            let (severity, reason, message) = match &sent {
                Ok(facts) => describe_restore_result(*facts, &volume),
                Err(error) => (
                    Severity::Warning,
                    "VolumeRestoreFailed",
                    format!("waits for its restore: {error:#}"),
                ),
            };
            let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
            let regarding = claim.unwrap_or_else(|| volume.object_ref(&()));
            let message = format!("volume {name} {message}");
            self.events.record("skiff-restore", &regarding, severity, reason, message.clone());
            sent?;
            info!("{message}");
        }
        Ok(stage::remove_staged_volume(&self.dir, name)?)
    }

    /// Sends the volume's files from the backup to its node, unless [`plan_replacement`] decides
    /// against that. Then lets pods use the volume again. Returns the inputs of that decision, such
    /// as whether the volume already had files.
    async fn restore_files_and_unblock_volume(
        &self,
        volume: &PersistentVolume,
    ) -> anyhow::Result<Facts> {
        sleep_until(self.start + REGISTRATION_DELAY).await;
        let query_permit = self.node_query_permits.acquire().await?;
        let nodes = volumes::nodes(&self.objects).await?;
        let has_files = match self.agent_of_home_node(volume, &nodes) {
            Ok(agent) => agent.has_files().await?,
            // The volume's node is not ready or has left the cluster. Another node may have the
            // files.
            Err(_) => false,
        };
        self.check_no_files_on_other_nodes(volume, &nodes, has_files).await?;
        let on_disk = volumes::names(&self.tunnels, home_among(volume, &nodes)?).await;
        drop(query_permit);
        let was_lost = on_disk.is_some_and(|names| !names.contains(&volume.name_any()));
        let mut facts = Facts {
            archive_has_files: self.archive_has_files(volume).await?,
            volume_has_files: has_files,
            overwrite: false,
            // Stopping a pod can cause its volume to be deleted, but a cluster restore stops no
            // pods. Also, the backup may show a claim as deleted. The volume of such a claim got
            // the reclaim policy `Retain` before the master began to serve.
            stopping_pods_erases_files: false,
        };
        let mut is_imported = false;
        if matches!(plan_replacement(facts), Plan::Write | Plan::WriteEmpty) {
            if !was_lost {
                volumes::wait_for_removed_pods(&self.objects, volume).await?;
            }
            is_imported = self.import_archive(volume).await?;
            // If the node has refused the files from the backup, a pod has written to the volume
            // since the check above.
            facts.volume_has_files = !is_imported;
        }
        // Read the node again, because it may now use another data directory than it did when the
        // backup was made.
        let nodes = volumes::nodes(&self.objects).await?;
        let home = home_among(volume, &nodes)?;
        let release = |current: &mut PersistentVolume| {
            ensure!(is_home(current, home), "the volume was moved to another node in the meantime");
            // Normally, a restored volume stays blocked while pods from before the cluster restore
            // may still be using it. If the volume's directory was lost and has just been created
            // again, no such pod can be using it. So remove the block.
            if is_imported && was_lost {
                current.annotations_mut().remove(HELD_BY);
            }
            unmark(current, &Transfer::Restore).and_then(|()| relocate(current, home))
        };
        update(&self.objects, &volume.name_any(), release).await?;
        Ok(facts)
    }

    /// Whether the staged archive of the volume contains files. An archive that cannot be read
    /// counts as having files, so that `import_archive` reports the error later.
    async fn archive_has_files(&self, volume: &PersistentVolume) -> anyhow::Result<bool> {
        let dir = self.dir.clone();
        let name = volume.name_any();
        let read = move || anyhow::Ok(stage::find_staged_archive(&dir, &name)?.has_files()?);
        Ok(tokio::task::spawn_blocking(read).await?.unwrap_or(true))
    }

    /// Sends the volume's archive to its node. Returns `false` if the node refuses the archive
    /// because the volume already has files.
    async fn import_archive(&self, volume: &PersistentVolume) -> anyhow::Result<bool> {
        let query_permit = self.node_query_permits.acquire().await?;
        let nodes = volumes::nodes(&self.objects).await?;
        let agent = self.agent_of_home_node(volume, &nodes)?;
        let dir = self.dir.clone();
        let name = volume.name_any();
        let found =
            tokio::task::spawn_blocking(move || stage::find_staged_archive(&dir, &name)).await?;
        let archive = found.map_err(|error| {
            anyhow!("{error:#}; run `skiff restore BACKUP --volume {}`", argument(volume))
        })?;
        // If the archive and the volume are both empty, skip the import, because an import would
        // wait until the volume's pods have stopped. If the volume's directory is missing on the
        // node, `usage` fails, so the import is not skipped.
        if archive.is_archive_of_empty_volume()?
            && agent.usage().await.is_ok_and(|bytes| bytes == 0)
        {
            return Ok(true);
        }
        drop(query_permit);
        let size_class = archive.length.max(1).ilog10() as usize;
        let _size_class_guard = self.size_class_locks[size_class].lock().await;
        let content = archive.open_for_import()?;
        let overwrite = false;
        let imported_bytes = agent.import(&Transfer::Restore, overwrite, content, &|_| {}).await?;
        Ok(imported_bytes.is_some())
    }

    /// Fails if another node has files of the volume, because the volume may have moved there since
    /// the backup. The check is skipped if the user has chosen the volume's node.
    async fn check_no_files_on_other_nodes(
        &self,
        volume: &PersistentVolume,
        nodes: &[Node],
        home_has_files: bool,
    ) -> anyhow::Result<()> {
        let name = volume.name_any();
        let home = home_among(volume, nodes).map(Node::name_any).ok();
        if home.is_some() && volume.annotations().get(RESTORE_ON) == home.as_ref() {
            return Ok(());
        }
        let alternative = if home_has_files {
            "the files on the volume's own node"
        } else {
            "the backup's files"
        };
        for (node, has_files) in
            volumes::query_other_nodes_for_files(&self.tunnels, volume, nodes).await
        {
            match has_files {
                Ok(true) => bail!(
                    "node {node} has files of this volume, which may be newer; keep them with \
                     `skiffctl volume move pv/{name} --to {node} \
                     --adopt`, or take {alternative} with `skiffctl volume move pv/{name} --to \
                     {}`",
                    home.as_deref().unwrap_or("NODE")
                ),
                Err(_) if !home_has_files && self.start.elapsed() < SILENT_NODE_TIMEOUT => {
                    bail!(
                        "node {node} has not reported yet whether it has newer files of this \
                         volume than the backup"
                    )
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn agent_of_home_node(
        &self,
        volume: &PersistentVolume,
        nodes: &[Node],
    ) -> anyhow::Result<Agent> {
        Agent::new(&self.tunnels, home_among(volume, nodes)?, volume)
    }
}

/// Returns the severity, the reason and the message of the Event that reports how the restore of a
/// volume ended.
fn describe_restore_result(
    facts: Facts,
    volume: &PersistentVolume,
) -> (Severity, &'static str, String) {
    match plan_replacement(facts) {
        Plan::Write => (Severity::Normal, "VolumeRestored", "has its data from the backup".into()),
        Plan::WriteEmpty | Plan::Erase => {
            let message = "has no files, because its copy in the backup is empty";
            (Severity::Warning, "VolumeRestored", message.into())
        }
        Plan::Keep | Plan::Rescue => {
            let command =
                format!("`skiff restore BACKUP --volume {} --overwrite`", argument(volume));
            let advice = facts.advice_about_kept_files(&command);
            (Severity::Warning, "VolumeKept", format!("still has files on its node; {advice}"))
        }
    }
}
