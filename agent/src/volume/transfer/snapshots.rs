//! Performs this node's steps of a snapshot ([`skiff_api::volume_snapshot`]).
//!
//! A snapshot exists only in memory, and only while the request that has opened it lasts. So a
//! caller that is killed leaves no pod paused and no copy behind.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use skiff_api::volume_snapshot::{Assignment, Outcome, Step};
use tokio_util::sync::CancellationToken;

use super::{VolumeTransfers, open_volume_dir};
use crate::layout::Layout;
use crate::pause::{Pause, PodPauses, Reservation};
use crate::volume::archive::{Round, TarArchiveWriter, TreeSnapshot};
use crate::volume::local::StoredVolume;
use crate::volume::mounts::{in_host_namespace, run_with_hang_timeout};
use crate::volume::{mount_points, run_blocking, shared};

/// The timeout for sending a pod's cached writes to an NFS server while the pod runs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// A longer limit for a pause is reduced to this one.
const LONGEST_PAUSE: Duration = Duration::from_hours(24);

/// The open snapshots of this node, by their IDs.
pub(super) type Snapshots = Mutex<HashMap<String, Arc<Snapshot>>>;

/// This node's part of one snapshot.
pub(super) struct Snapshot {
    assignment: Assignment,
    /// The copy of each volume, by the volume's name. Only blocking threads take this lock.
    copies: Mutex<BTreeMap<String, VolumeCopy>>,
    /// Keeps other snapshots from pausing the writers, until the pause has ended.
    reservations: Mutex<Vec<Reservation>>,
    pause: Mutex<Option<Pause>>,
    closed: CancellationToken,
}

struct VolumeCopy {
    stored: StoredVolume,
    is_shared: bool,
    tree: TreeSnapshot,
}

/// Keeps a snapshot open. Dropping this value resumes the pods and deletes the copies.
pub(crate) struct OpenSnapshot {
    transfers: Arc<VolumeTransfers>,
    id: String,
}

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        let Some(snapshot) = self.transfers.snapshots.lock().remove(&self.id) else { return };
        snapshot.closed.cancel();
        snapshot.pause.lock().take();
        snapshot.reservations.lock().clear();
        // Deleting a large copy takes a while.
        tokio::task::spawn_blocking(|| drop(snapshot));
    }
}

impl VolumeTransfers {
    /// Opens the snapshot `id`, whose copies are still empty.
    pub(crate) async fn open_snapshot(
        self: Arc<Self>,
        id: String,
        assignment: Assignment,
    ) -> anyhow::Result<OpenSnapshot> {
        let mut copies = BTreeMap::new();
        for name in &assignment.volumes {
            let (volume, stored) = self.read_exportable_volume(name).await?;
            let is_shared = skiff_api::volume::is_shared(&volume);
            let half_of_disk = self.disk_budget_for(stored.clone()).await?.available_bytes / 2;
            let max_bytes = half_of_disk.min(assignment.max_bytes.unwrap_or(u64::MAX));
            let create = move || {
                let tree = in_host_namespace(|| TreeSnapshot::new(&spool_dir(&stored), max_bytes))?;
                Ok(VolumeCopy { stored, is_shared, tree })
            };
            let copy = run_blocking(create).await.context("cannot create a temporary file")?;
            copies.insert(name.clone(), copy);
        }
        let snapshot = Snapshot {
            assignment,
            copies: Mutex::new(copies),
            reservations: Mutex::default(),
            pause: Mutex::default(),
            closed: CancellationToken::new(),
        };
        {
            let mut snapshots = self.snapshots.lock();
            ensure!(!snapshots.contains_key(&id), "snapshot {id} exists already");
            snapshots.insert(id.clone(), Arc::new(snapshot));
        }
        Ok(OpenSnapshot { transfers: self, id })
    }

    /// Performs steps of the snapshot `id`. After a failure, the pods run again.
    pub(crate) async fn step_snapshot(&self, id: &str, steps: &[Step]) -> anyhow::Result<Outcome> {
        let snapshot = self.find_snapshot(id)?;
        let mut outcome = Outcome::default();
        for step in steps {
            let result = match step {
                Step::WaitForWriters => snapshot.reserve_writers(&self.pauses).await,
                Step::Pause => snapshot.pause_writers(&self.pauses).await,
                Step::Flush => snapshot.flush_writers(&self.space.data_dir).await,
                Step::Copy => snapshot.clone().copy_changes().await.map(|copied| outcome = copied),
                Step::Resume => {
                    outcome.is_too_late = !snapshot.resume_writers().await;
                    Ok(())
                }
            };
            if let Err(error) = result {
                let is_too_late = snapshot.deadline().is_some_and(|end| end <= Instant::now());
                snapshot.resume_writers().await;
                ensure!(is_too_late, error);
                return Ok(Outcome { is_too_late, ..outcome });
            }
        }
        Ok(outcome)
    }

    pub(super) fn find_snapshot(&self, id: &str) -> anyhow::Result<Arc<Snapshot>> {
        let snapshot = self.snapshots.lock().get(id).cloned();
        snapshot.context("the agent has lost the snapshot, probably in a restart; try again")
    }
}

impl Snapshot {
    /// Adds the copy of the volume `name` to an archive.
    pub(super) fn add_to(&self, name: &str, archive: &mut TarArchiveWriter<'_>) -> io::Result<()> {
        let copies = self.copies.lock();
        let missing = || io::Error::other(format!("the snapshot does not contain volume {name}"));
        copies.get(name).ok_or_else(missing)?.tree.add_to(archive)
    }

    fn pause_limit(&self) -> Duration {
        self.assignment.pause_limit.min(LONGEST_PAUSE)
    }

    async fn reserve_writers(&self, pauses: &PodPauses) -> anyhow::Result<()> {
        let reservations = pauses.reserve(&self.assignment.writers, self.pause_limit()).await?;
        *self.reservations.lock() = reservations;
        Ok(())
    }

    async fn pause_writers(&self, pauses: &PodPauses) -> anyhow::Result<()> {
        let pause = pauses.pause(&self.assignment.writers, self.pause_limit()).await?;
        *self.pause.lock() = Some(pause);
        Ok(())
    }

    /// Returns whether the writers have stayed paused until now.
    async fn resume_writers(&self) -> bool {
        // The reservations end when this function returns.
        let _reservations = std::mem::take(&mut *self.reservations.lock());
        let Some(pause) = self.pause.lock().take() else { return false };
        pause.resume().await
    }

    /// The time at which the current pause ends by itself. `None` while the writers run.
    fn deadline(&self) -> Option<Instant> {
        self.pause.lock().as_ref().map(Pause::deadline)
    }

    async fn flush_writers(&self, data_dir: &Path) -> anyhow::Result<()> {
        let sync_shared_volumes = |dir: &Path| {
            for mount in mount_points::nfs_mounts_below(dir)? {
                rustix::fs::syncfs(File::open(mount.point)?)?;
            }
            Ok(())
        };
        let layout = Layout::of(data_dir);
        for uid in &self.assignment.writers {
            let dir = layout.pod_dir(uid).join("volumes").join(shared::PLUGIN);
            let time_left =
                self.deadline().map(|end| end.saturating_duration_since(Instant::now()));
            let flushed = run_with_hang_timeout(
                &dir,
                time_left.unwrap_or(FLUSH_TIMEOUT),
                sync_shared_volumes,
            );
            match flushed.await {
                // The pod has no shared volume, or has been removed.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                flushed => flushed.context("cannot send a pod's writes to the NFS server")?,
            }
        }
        Ok(())
    }

    async fn copy_changes(self: Arc<Self>) -> anyhow::Result<Outcome> {
        let deadline = self.deadline();
        let copy = move || {
            let check_cancelled = || {
                let is_late = deadline.is_some_and(|end| end <= Instant::now());
                match is_late || self.closed.is_cancelled() {
                    true => Err(io::Error::other("the copy was cancelled")),
                    false => Ok(()),
                }
            };
            let mut copies = self.copies.lock();
            let recall_started = Instant::now();
            for copy in copies.values_mut().filter(|copy| copy.is_shared) {
                if let Some(root) = open_volume_dir(&copy.stored)? {
                    copy.tree.recall_delegations(&root, &check_cancelled)?;
                }
            }
            let recall_time = recall_started.elapsed();

            let mut round = match deadline {
                Some(_) => Round::paused(&check_cancelled),
                None => Round::live(&check_cancelled),
            };
            for copy in copies.values_mut() {
                // A volume has no directory until its first pod starts.
                if let Some(root) = open_volume_dir(&copy.stored)? {
                    copy.tree.copy_changes(root, &mut round)?;
                }
            }
            let Round { has_changes, copy_time, .. } = round;
            let copy_time = copy_time.saturating_add(recall_time);
            Ok(Outcome { has_changes, copy_time, is_too_late: false })
        };
        Ok(run_blocking(copy).await?)
    }
}

/// Returns an existing directory on the volume's disk that is outside the volume.
fn spool_dir(stored: &StoredVolume) -> PathBuf {
    let beside_volume = stored.staging_dir();
    let existing = beside_volume.ancestors().skip(1).find(|dir| dir.is_dir());
    existing.unwrap_or(&beside_volume).to_owned()
}
