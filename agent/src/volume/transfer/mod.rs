//! Performs this node's part of moving, cloning, importing, exporting and restoring volumes.
//!
//! This module reads PersistentVolumes and Nodes, but writes neither. The caller marks the
//! PersistentVolume before a transfer, and updates it afterwards ([`skiff_api::volume_transfer`]).
//!
//! A request alone does not authorize anything. Every change of data is checked against the
//! PersistentVolume while the volume's lock is held. So a late or repeated request destroys
//! nothing.

mod room;
mod snapshots;
mod space;
mod stream;

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, BufRead};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, bail, ensure};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::ResourceExt;
use kube::api::ListParams;
use parking_lot::Mutex;
use skiff_api::volume::{is_home, size_limit, was_created};
use skiff_api::volume_transfer::{RESTORE_ON, Report, Transfer, blocked, copies};
use skiff_client::Api;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedMutexGuard};

use super::archive::TarArchiveWriter;
use super::local::{self, StoredVolume};
use super::mounts::in_host_namespace;
use super::{archive, claims, mount_points, persistent, run_blocking};
use crate::images::peers::ClusterPeers;
use crate::pause::PodPauses;

pub(crate) use space::DiskSpace;
use space::{DiskBudget, not_enough_space_error};
pub(crate) use stream::{ArchiveStream, ReceivedBytes};

const VOLUME_IN_USE_ERROR: &str =
    "a pod still uses the volume; delete the pod, and wait until it has terminated";
const SOURCE_FILES_MISSING_ERROR: &str = "the volume's files are missing on that node; mount \
    their disk, or run `skiff restore BACKUP --volume NAMESPACE/CLAIM`";
const EMPTY_ARCHIVE_ERROR: &str = "the archive is empty or is not a tar archive, so the volume \
    keeps its files; to delete them, import the tar archive of an empty directory";

/// Sends the content of this node's volumes to others, and receives new content for them.
pub(crate) struct VolumeTransfers {
    client: kube::Client,
    peers: ClusterPeers,
    node: String,
    volumes_dir: PathBuf,
    /// A lock for each volume whose data is being changed, by volume name.
    locks: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// This lock is held from the check for free space until the new file system has reserved that
    /// space.
    allocating: Mutex<()>,
    extra_space: room::FileSystemEnlargements,
    pub(crate) space: DiskSpace,
    snapshots: snapshots::Snapshots,
    pauses: PodPauses,
    /// Notified when a new volume may have appeared on the disk, so that its claim is recorded.
    changed: Notify,
}

/// A permit for the agent to replace a volume's content. To get it, the agent first takes the
/// volume's lock. Then it checks that the PersistentVolume announces the requested transfer.
struct TransferPermit {
    volume: PersistentVolume,
    transfer: Transfer,
    lock: OwnedMutexGuard<()>,
}

impl VolumeTransfers {
    pub(crate) fn new(
        client: kube::Client,
        node: &str,
        ca_pem: &str,
        space: DiskSpace,
        pauses: PodPauses,
    ) -> Self {
        Self {
            peers: ClusterPeers::new(client.clone(), node, ca_pem),
            client,
            node: node.to_owned(),
            volumes_dir: persistent::volumes_dir(&space.data_dir),
            locks: Mutex::default(),
            allocating: Mutex::default(),
            extra_space: room::FileSystemEnlargements::default(),
            space,
            snapshots: Mutex::default(),
            pauses,
            changed: Notify::new(),
        }
    }

    /// Keeps a file on disk up to date. The file maps this node's volumes to their claims. This
    /// function never returns.
    pub(crate) async fn keep_saving_claim_names(&self) {
        claims::keep_saving_claim_names(&self.client, &self.space.data_dir, &self.changed).await;
    }

    /// Returns the number of bytes that are available on the disk for new content of the volume.
    pub(crate) async fn available_bytes_for(&self, name: &str) -> io::Result<u64> {
        Ok(self.disk_budget_for(self.stored_volume(name)?).await?.available_bytes)
    }

    /// Returns the names of the volumes on this node's disk, including volumes that have no
    /// PersistentVolume.
    pub(crate) async fn list_volumes_on_disk(&self) -> io::Result<BTreeSet<String>> {
        // Wake the task that saves the claim name of each volume on disk. A controller calls this
        // method after each creation of a volume, so there may be a new volume now.
        self.changed.notify_one();
        let dir = self.volumes_dir.clone();
        run_blocking(move || in_host_namespace(|| local::list_volume_names(&dir))).await
    }

    /// Estimates the size in bytes of the volume on this node. Returns zero only if the volume has
    /// no files.
    pub(crate) async fn estimate_volume_size(&self, name: &str) -> anyhow::Result<u64> {
        let content_dir = match self.read_volume_of_this_node(name).await {
            Ok(volume) => {
                let stored = StoredVolume::from_object(&volume, &self.volumes_dir)?;
                run_blocking(move || stored.content_dir()).await?
            }
            // The API does not say that this node stores the volume. The node's disk may still have
            // files for it: an old copy from before a move, or a volume that has no
            // PersistentVolume.
            Err(_) => {
                let stored = self.stored_volume(name)?;
                run_blocking(move || stored.find_and_mount()).await?
            }
        };
        let Some(path) = content_dir else { return Ok(0) };
        Ok(run_blocking(move || in_host_namespace(|| archive::estimate_archive_size(&path)))
            .await?)
    }

    /// Whether the volume has any file on this node.
    pub(crate) async fn has_files(&self, name: &str) -> anyhow::Result<bool> {
        let stored = self.stored_volume(name)?;
        Ok(run_blocking(move || has_files(&stored)).await?)
    }

    /// Returns the content of a volume of this node as a streamed tar archive. The content comes
    /// from the snapshot with this ID. Without a snapshot, the stream fails if a file changes.
    pub(crate) async fn export_archive(
        self: &Arc<Self>,
        name: &str,
        snapshot: Option<&str>,
    ) -> anyhow::Result<ArchiveStream> {
        let (volume, stored) = self.read_exportable_volume(name).await?;
        let snapshot = snapshot.map(|id| self.find_snapshot(id)).transpose()?;
        let opened = stored.clone();
        let root = run_blocking(move || open_volume_dir(&opened)).await?;
        let this = self.clone();
        let identity_before = device_and_inode(root.as_ref())?;
        // After the archive is written, check that the volume was not removed or replaced in the
        // meantime. Otherwise the archive would lack files, and the receiver would think that a pod
        // had deleted them.
        let confirm = move || {
            let current =
                Handle::current().block_on(this.read_volume_of_this_node(&volume.name_any()))?;
            // The volume's directory must be the same directory as before. Skip that comparison if
            // there was no directory before, because the volume's first pod may have created it
            // meanwhile.
            let is_same = is_released(&current) == is_released(&volume)
                && (identity_before.is_none()
                    || device_and_inode(open_volume_dir(&stored)?.as_ref())? == identity_before);
            ensure!(is_same, "the volume was replaced or released while its files were being read");
            Ok(())
        };
        let name = name.to_owned();
        Ok(stream::pack_into_stream(move |archive: &mut TarArchiveWriter<'_>| {
            match (snapshot, root) {
                (Some(snapshot), _) => snapshot.add_to(&name, archive)?,
                (None, Some(root)) => archive.add_tree(&root)?,
                (None, None) => {}
            }
            confirm()
        }))
    }

    /// Reads the PersistentVolume, and fails unless this node has the volume's complete content.
    async fn read_exportable_volume(
        &self,
        name: &str,
    ) -> anyhow::Result<(PersistentVolume, StoredVolume)> {
        let volume = self.read_volume_of_this_node(name).await?;
        let stored = StoredVolume::from_object(&volume, &self.volumes_dir)?;
        if matches!(Transfer::of(&volume), Some(Transfer::Clone { .. } | Transfer::Restore)) {
            bail!(blocked(&volume).unwrap_or_default());
        }
        if let Some(local) = volume.spec.as_ref().and_then(|spec| spec.local.as_ref()) {
            let is_here = skiff_util::files::is_same_place(Path::new(&local.path), stored.path());
            ensure!(
                is_here,
                "the volume's path is {}, which is outside the node's data directory",
                local.path
            );
        }
        Ok((volume, stored))
    }

    /// Checks that `node` may read the volume `name` in order to fill the volume `target`. For a
    /// move, also checks that no pod uses the volume.
    pub(crate) async fn authorize_reading_node(
        &self,
        name: &str,
        target: &str,
        node: &str,
    ) -> anyhow::Result<()> {
        let target = self.read_volume(target).await?;
        let source = copy_source_for(&target, &self.read_node(node).await?);
        ensure!(
            source.as_deref() == Some(name),
            "volume {name} is not being moved or cloned to node {node}"
        );
        if target.name_any() == name {
            let stored = self.stored_volume(name)?;
            run_blocking(move || check_not_used_by_pod(&stored)).await?;
        }
        Ok(())
    }

    /// Copies the data of a volume that is being moved or cloned to this node. If the data does not
    /// fit into the new file system, tries again with a larger one. The source of a clone may be in
    /// a snapshot.
    pub(crate) async fn fetch_volume(
        self: &Arc<Self>,
        name: &str,
        transfer: &str,
        snapshot: Option<&str>,
        progress: &ReceivedBytes,
    ) -> anyhow::Result<Report> {
        loop {
            let steps = self.extra_space.step_count(name);
            let fetched = self.try_fetch_volume(name, transfer, snapshot, progress).await;
            if fetched.is_ok() || self.extra_space.step_count(name) <= steps {
                return fetched;
            }
            progress.store(0, Ordering::Relaxed);
        }
    }

    async fn try_fetch_volume(
        self: &Arc<Self>,
        name: &str,
        transfer: &str,
        snapshot: Option<&str>,
        progress: &ReceivedBytes,
    ) -> anyhow::Result<Report> {
        let permit = self.acquire_permit(name, transfer).await?;
        let source = copy_source_for(&permit.volume, &self.read_node(&self.node).await?);
        let source = source
            .with_context(|| format!("volume {name} is not being moved or cloned to this node"))?;
        // If the clone already has files here, or has moved to another node, report success without
        // copying. Existing files are never a partial copy, because a clone appears in one step.
        // Copying again could destroy data. The request may be repeated after a restore of the
        // cluster, when pods may already have written to the clone.
        let stored = self.stored_volume(name)?;
        let is_already_cloned =
            move || Ok(has_files(&stored)? || stored.moved_to_node()?.is_some());
        if source != name && run_blocking(is_already_cloned).await? {
            return Ok(Report::Done(0));
        }
        let original = self.read_volume(&source).await?;
        let nodes = Api::<Node>::all(self.client.clone()).list(&ListParams::default()).await?;
        let home = nodes.iter().find(|node| is_home(&original, node));
        let home =
            home.with_context(|| format!("the node that stores volume {source} no longer exists"))?;
        let copy = async {
            let chunks = match home.name_any() == self.node {
                true => self.export_archive(&source, snapshot).await?,
                false => self.download_archive(home, &source, name, snapshot).await?,
            };
            self.replace_content_from_archive(permit, Some(&original), chunks, progress).await
        };
        copy.await.with_context(|| format!("cannot copy from node {}", home.name_any()))
    }

    /// Replaces the content of a volume of this node with the files of an archive. Keeps existing
    /// files unless `overwrite` is true.
    pub(crate) async fn import_archive(
        self: &Arc<Self>,
        name: &str,
        transfer: &str,
        overwrite: bool,
        chunks: ArchiveStream,
        progress: &ReceivedBytes,
    ) -> anyhow::Result<Report> {
        let permit = self.acquire_permit(name, transfer).await?;
        let is_import = matches!(permit.transfer, Transfer::Import { .. } | Transfer::Restore);
        ensure!(
            is_import,
            "volume {name} is not marked for an import: its PersistentVolume announces another \
             kind of transfer"
        );
        self.read_volume_of_this_node(name).await?;
        if !overwrite && self.has_files(name).await? {
            return Ok(Report::Kept);
        }
        let is_restore = permit.transfer == Transfer::Restore;
        let here = &self.node;
        if is_restore && permit.volume.annotations().get(RESTORE_ON) != Some(here) {
            let stored = self.stored_volume(name)?;
            if let Some(node) = run_blocking(move || stored.moved_to_node()).await? {
                bail!(
                    "the volume's files were moved to node {node} after the backup; keep these \
                     files with `skiffctl volume move pv/{name} --to {node} \
                     --adopt`, or use the backup's files with `skiffctl volume move pv/{name} \
                     --to {here}`"
                );
            }
        }
        self.replace_content_from_archive(permit, None, chunks, progress).await
    }

    /// Deletes the old copy of a volume that has moved from this node to another node.
    pub(crate) async fn remove_old_copy_of_moved_volume(&self, name: &str) -> anyhow::Result<()> {
        let stored = self.stored_volume(name)?;
        let lock = self.lock_volume(name).await;
        let volume = self.read_volume(name).await?;
        let node = self.read_node(&self.node).await?;
        ensure!(
            is_unneeded_copy_of_volume(&volume, &node),
            "cannot delete the data of volume {name} on this node, because it is not a spare \
             copy left behind by a move"
        );
        let remove = move || {
            let _lock = lock;
            // Refuse only if a pod is set up to use this node's copy of the volume. Do not check
            // whether a pod has mounted the volume at all. This node's pods may already use a
            // shared volume from its new node.
            if stored.is_set_up_for_pod() {
                return Err(io::Error::other(VOLUME_IN_USE_ERROR));
            }
            stored.remove_volume_moved_to(skiff_api::volume::home(&volume).unwrap_or_default())
        };
        Ok(run_blocking(remove).await?)
    }

    /// Unpacks an archive beside the volume, and then replaces the volume's content. The content is
    /// not replaced if another command has cancelled or taken over the transfer, according to the
    /// PersistentVolume. For a move or a clone, `original` is the volume that is copied.
    async fn replace_content_from_archive(
        self: &Arc<Self>,
        TransferPermit { volume, transfer, lock }: TransferPermit,
        original: Option<&PersistentVolume>,
        chunks: ArchiveStream,
        progress: &ReceivedBytes,
    ) -> anyhow::Result<Report> {
        let this = self.clone();
        let stored = StoredVolume::from_object(&volume, &self.volumes_dir)?;
        // Decide whether the new file system may be larger than the volume's size limit. That is
        // allowed for content from a backup, or from a volume with a size limit. Copying such
        // content must not fail for lack of space. Each further attempt gets more space. For a
        // restore, the master starts those attempts.
        let is_backup =
            matches!(&transfer, Transfer::Import { attempt } if attempt.starts_with("backup-"));
        let must_fit =
            is_backup || transfer == Transfer::Restore || original.and_then(size_limit).is_some();
        let had_directory = original.is_some_and(was_created);
        let mut budget = self.disk_budget_for(stored.clone()).await?;
        self.space.check_retry_allowed(&volume, budget.available_bytes)?;
        // If the source of a clone is on this node, its size is known, so check the free space
        // before copying.
        if let Transfer::Clone { source } = &transfer
            && size_limit(&volume).is_none()
            && budget.room.check(self.estimate_volume_size(source).await.unwrap_or(0)).is_err()
        {
            bail!(not_enough_space_error(budget.available_bytes));
        }
        let unpack_and_commit = move |archive: &mut dyn BufRead| -> anyhow::Result<()> {
            let _lock = lock;
            check_not_used_by_pod(&stored)?;
            let name = volume.name_any();
            let limit = size_limit(&volume);
            let enlarged_limit = limit
                .filter(|_| must_fit)
                .map(|limit| this.extra_space.size_for_next_copy_attempt(&name, limit));
            let allocating = this.allocating.lock();
            budget
                .room
                .check(enlarged_limit.or(limit).unwrap_or(0))
                .map_err(|_| not_enough_space_error(budget.available_bytes))?;
            let staged = stored.stage_new_content(enlarged_limit.or(limit))?;
            drop(allocating);
            let path = staged.path();
            let root = in_host_namespace(|| File::open(path))?;
            inherit_owner_and_mode(&stored, &root)?;
            // A volume with a size limit has already reserved its space, so count the unpacked
            // bytes only for other volumes.
            let mut count_bytes =
                |bytes| if limit.is_some() { Ok(()) } else { budget.count_unpacked_bytes(bytes) };
            // Unpack the archive, and note whether it contains anything. An empty archive is
            // probably a mistake. `tar` writes one if the user mistypes a path. A disk image also
            // reads as empty if it is sent instead of an archive.
            let has_members = match archive::unpack(archive, &root, &mut count_bytes) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    if limit.is_none() {
                        drop((root, staged));
                        let bytes = budget.bytes_available_to_failed_copy();
                        this.space.record_lack_of_disk_space(&volume, bytes);
                        bail!("{error}; {}", not_enough_space_error(bytes));
                    }
                    if enlarged_limit.is_some() {
                        this.extra_space.add_step(&name);
                    }
                    bail!(error)
                }
                unpacked => unpacked?,
            };
            this.extra_space.forget_enlargements(&name);
            // An archive may have no entry at all, not even `./`. If the source volume once had a
            // directory, this means that its files are lost. Such an archive must not replace the
            // volume.
            ensure!(has_members || !had_directory, SOURCE_FILES_MISSING_ERROR);
            ensure!(has_members || !has_files(&stored)?, EMPTY_ARCHIVE_ERROR);
            if !has_members && matches!(transfer, Transfer::Import { .. }) {
                stored.content_dir().context("the archive is empty or is not a tar archive")?;
            }
            // Sync through `root`, which was opened before the unpacking. Linux is sure to report a
            // failed write only to a descriptor that was opened before the failure.
            rustix::fs::syncfs(root)?;
            Handle::current().block_on(this.read_marked_volume(&name, &transfer.to_string()))?;
            check_not_used_by_pod(&stored)?;
            Ok(staged.commit()?)
        };
        stream::read_in_blocking_thread(chunks, progress, unpack_and_commit).await?;
        self.changed.notify_one();
        Ok(Report::Done(progress.load(Ordering::Relaxed)))
    }

    async fn disk_budget_for(&self, stored: StoredVolume) -> io::Result<DiskBudget> {
        let disks = self.space.disk_thresholds().await;
        run_blocking(move || {
            in_host_namespace(|| DiskBudget::for_path(&stored.staging_dir(), disks))
        })
        .await
    }

    async fn download_archive(
        &self,
        home: &Node,
        name: &str,
        target: &str,
        snapshot: Option<&str>,
    ) -> anyhow::Result<ArchiveStream> {
        let snapshot = snapshot.map(|id| format!("&snapshot={id}")).unwrap_or_default();
        let path = format!("/localVolumes/{name}/tar?target={target}{snapshot}");
        let (head, body) = self.peers.get_from_agent(home, &path).await?.into_parts();
        if head.status.is_success() {
            return Ok(stream::stream_from_response(body));
        }
        ensure!(
            head.status != http::StatusCode::NOT_FOUND,
            "the Skiff version on that node is too old; upgrade it"
        );
        let refusal =
            tokio::time::timeout(stream::IDLE_TIMEOUT, Limited::new(body, 4096).collect()).await?;
        let refusal = refusal.map(|refusal| refusal.to_bytes()).unwrap_or_default();
        bail!("{}", String::from_utf8_lossy(&refusal))
    }

    async fn acquire_permit(&self, name: &str, transfer: &str) -> anyhow::Result<TransferPermit> {
        let lock = self.lock_volume(name).await;
        let (volume, transfer) = self.read_marked_volume(name, transfer).await?;
        Ok(TransferPermit { volume, transfer, lock })
    }

    /// Reads the PersistentVolume, and the transfer in its annotation, such as a move, clone or
    /// import. Fails unless that is the `requested` transfer.
    async fn read_marked_volume(
        &self,
        name: &str,
        requested: &str,
    ) -> anyhow::Result<(PersistentVolume, Transfer)> {
        let volume = self.read_volume(name).await?;
        let transfer = Transfer::of(&volume).filter(|current| current.to_string() == requested);
        Ok((volume, transfer.context("another command has cancelled or taken over the transfer")?))
    }

    async fn lock_volume(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(name.to_owned()).or_default().clone()
        };
        lock.lock_owned().await
    }

    /// Reads the PersistentVolume, and fails unless the volume is stored on this node.
    async fn read_volume_of_this_node(&self, name: &str) -> anyhow::Result<PersistentVolume> {
        let volume = self.read_volume(name).await?;
        let node = self.read_node(&self.node).await?;
        ensure!(is_home(&volume, &node), "volume {name} is not on node {}", self.node);
        Ok(volume)
    }

    async fn read_volume(&self, name: &str) -> anyhow::Result<PersistentVolume> {
        // Reject an invalid volume name before it is used in a request.
        self.stored_volume(name)?;
        let volumes = Api::<PersistentVolume>::all(self.client.clone());
        volumes.get(name).await.with_context(|| format!("cannot read volume {name}"))
    }

    async fn read_node(&self, name: &str) -> anyhow::Result<Node> {
        let nodes = Api::<Node>::all(self.client.clone());
        nodes.get(name).await.with_context(|| format!("cannot read node {name}"))
    }

    fn stored_volume(&self, name: &str) -> io::Result<StoredVolume> {
        StoredVolume::from_name(name, &self.volumes_dir)
    }
}

/// Returns the name of the volume whose data `node` may copy into `volume`. Returns `None` unless
/// `volume` is being moved or cloned to that node.
fn copy_source_for(volume: &PersistentVolume, node: &Node) -> Option<String> {
    match (Transfer::of(volume)?, is_home(volume, node)) {
        (Transfer::Move { to, .. }, false) if to == node.name_any() => Some(volume.name_any()),
        (Transfer::Clone { source }, true) => Some(source),
        _ => None,
    }
}

/// Returns whether the volume's data on `node` is a spare copy that is no longer needed.
fn is_unneeded_copy_of_volume(volume: &PersistentVolume, node: &Node) -> bool {
    let is_needed = is_home(volume, node) || copy_source_for(volume, node).is_some();
    !is_needed && copies(volume).contains(&node.name_any().as_str())
}

/// Fails if the volume is set up for a pod, even if that pod was deleted by force.
fn check_not_used_by_pod(stored: &StoredVolume) -> io::Result<()> {
    if fs::exists(stored.path())? && (stored.is_set_up_for_pod() || stored.is_mounted_for_pod()) {
        return Err(io::Error::other(VOLUME_IN_USE_ERROR));
    }
    Ok(())
}

fn is_released(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Released" | "Failed"))
}

/// Copies the owner and mode of the volume's current directory to `root`. The volume's new files
/// will be unpacked into `root`. The copy matters if the archive has no entry `./` that sets the
/// owner and mode.
fn inherit_owner_and_mode(stored: &StoredVolume, root: &File) -> io::Result<()> {
    // Ignore errors, because an import must also be able to replace a file system that is lost or
    // cannot be mounted.
    let Ok(Some(path)) = stored.content_dir() else { return Ok(()) };
    let old = in_host_namespace(|| path.metadata())?;
    std::os::unix::fs::fchown(root, Some(old.uid()), Some(old.gid()))?;
    root.set_permissions(old.permissions())
}

fn has_files(stored: &StoredVolume) -> io::Result<bool> {
    let Some(path) = stored.find_and_mount()? else { return Ok(false) };
    in_host_namespace(|| fs::read_dir(&path)?.next().transpose().map(|first| first.is_some()))
}

/// Opens the directory of a volume. Returns `None` if no pod has used the volume yet. Fails if
/// something is mounted below the directory.
fn open_volume_dir(stored: &StoredVolume) -> io::Result<Option<File>> {
    let Some(path) = stored.content_dir()? else { return Ok(None) };
    in_host_namespace(|| {
        let path = path.canonicalize()?;
        let mounts = mount_points::mounts_below(&path)?;
        match mounts.into_iter().find(|(point, _)| *point != path) {
            Some((point, _)) => Err(io::Error::other(format!(
                "something is mounted inside the volume; unmount {} first",
                point.display()
            ))),
            None => File::open(path).map(Some),
        }
    })
}

fn device_and_inode(dir: Option<&File>) -> io::Result<Option<(u64, u64)>> {
    dir.map(|dir| dir.metadata().map(|meta| (meta.dev(), meta.ino()))).transpose()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};
    use skiff_api::volume_transfer::{COPIES, TRANSFER};

    use super::*;
    use crate::pod::testing::from_json;

    #[test]
    fn the_volume_decides_which_node_reads_and_deletes() {
        for (transfer, node, source, may_delete) in [
            ("", "home", None, false),
            ("", "listed", None, true),
            ("", "other", None, false),
            ("move:listed:1", "listed", Some("v"), false),
            ("move:other:1", "listed", None, true),
            ("move:home:1", "home", None, false),
            ("clone:old", "home", Some("old"), false),
            ("clone:old", "other", None, false),
            ("import:1", "home", None, false),
        ] {
            let volume: PersistentVolume = from_json(
                json!({"metadata": {"name": "v", "annotations": {
                    PROVISIONED_BY: SHARED_PROVISIONER, HOME: "home", COPIES: "home,listed", TRANSFER: transfer,
                }}}),
            );
            let object: Node = from_json(json!({"metadata": {"name": node}}));
            assert_eq!(copy_source_for(&volume, &object).as_deref(), source, "{transfer} {node}");
            assert_eq!(
                is_unneeded_copy_of_volume(&volume, &object),
                may_delete,
                "{transfer} {node}"
            );
        }
    }
}
