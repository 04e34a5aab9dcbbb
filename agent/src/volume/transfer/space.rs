//! Limits the disk space that a transfer of a volume's files may use. Without a limit, the transfer
//! could fill the disk, and the node would then evict pods.
//!
//! Masters retry clones and restores. If such a transfer has failed for lack of disk space, the
//! retries are rejected without writing anything. They are accepted again when the disk has more
//! free space, the PersistentVolume has changed, or [`OVERFLOW_RETRY_DELAY`] has passed.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use parking_lot::Mutex;
use rustix::fs::statvfs;
use skiff_util::files::progress::size;
use skiff_util::files::room::{self, Room};

use crate::config::thresholds::{Signal, Thresholds};
use crate::runtime::Runtime;

/// The time to wait for the container runtime to report its data directory. After that, the agent
/// copies a volume's files without checking the free space on the runtime's disk.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before retrying a volume's copy that failed because the disk was too full. After this
/// time, a retry is allowed even if no more bytes are free. The cause may have been a lack of
/// inodes.
const OVERFLOW_RETRY_DELAY: Duration = Duration::from_secs(600);
/// This many inodes must stay free while a volume's files are copied to a disk. They come on top of
/// the disk's eviction threshold.
const SPARE_INODES: u64 = 1024;

/// Decides how much disk space a volume's files may use when they are copied to this node. It knows
/// the eviction thresholds of the node's disks, and remembers the copies that have failed for lack
/// of space.
pub(crate) struct DiskSpace {
    pub(super) data_dir: PathBuf,
    thresholds: Thresholds,
    runtime: Option<Arc<dyn Runtime>>,
    overflows: Mutex<HashMap<String, Overflow>>,
}

/// Describes a copy of a volume that has failed for lack of disk space. It contains the
/// `resourceVersion` of the PersistentVolume, the number of bytes that were available, and the time
/// of the failure.
type Overflow = (Option<String>, u64, Instant);

/// The eviction thresholds of the disk that contains `dir`. The node evicts pods if fewer bytes or
/// inodes are free.
pub(crate) struct DiskThresholds {
    pub(crate) dir: PathBuf,
    pub(crate) bytes: u64,
    inodes: u64,
}

/// The disk space that one transfer may use.
pub(super) struct DiskBudget {
    pub(super) room: Room,
    /// The disk space in bytes that was available for the volume's new files when copying began.
    pub(super) available_bytes: u64,
    unpacked_bytes: u64,
    /// The eviction thresholds of the disk that receives the volume's new files.
    thresholds: Vec<DiskThresholds>,
}

impl DiskSpace {
    pub(crate) fn new(
        data_dir: &Path,
        thresholds: Thresholds,
        runtime: Option<Arc<dyn Runtime>>,
    ) -> Self {
        Self { data_dir: data_dir.to_owned(), thresholds, runtime, overflows: Mutex::default() }
    }

    /// Returns the eviction thresholds for the disk of the data directory and for the disk of the
    /// container runtime.
    pub(crate) async fn disk_thresholds(&self) -> Vec<DiskThresholds> {
        let mut disks = Vec::from_iter(self.thresholds_for_dir(
            &self.data_dir,
            Signal::Nodefs,
            Signal::NodefsInodes,
        ));
        if let Some(runtime) = &self.runtime
            && let Ok(Ok(version)) = tokio::time::timeout(RUNTIME_TIMEOUT, runtime.version()).await
        {
            let runtime_dir: &Path = version.root_dir.as_ref();
            disks.extend(self.thresholds_for_dir(
                runtime_dir,
                Signal::Imagefs,
                Signal::ImagefsInodes,
            ));
        }
        disks
    }

    /// Fails if a recent copy of this volume has failed for lack of disk space, and nothing has
    /// changed since then. `available_bytes` must have grown noticeably to count as a change.
    pub(super) fn check_retry_allowed(
        &self,
        volume: &PersistentVolume,
        available_bytes: u64,
    ) -> io::Result<()> {
        let name = volume.name_any();
        let mut overflows = self.overflows.lock();
        if let Some((revision, bytes_at_failure, failed_at)) = overflows.get(&name)
            && failed_at.elapsed() < OVERFLOW_RETRY_DELAY
            && *revision == volume.metadata.resource_version
            && available_bytes.saturating_sub(*bytes_at_failure)
                <= (bytes_at_failure / 16).min(1 << 30)
        {
            return Err(not_enough_space_error(*bytes_at_failure));
        }
        overflows.remove(&name);
        Ok(())
    }

    pub(super) fn record_lack_of_disk_space(&self, volume: &PersistentVolume, bytes: u64) {
        let name = volume.name_any();
        let overflow = (volume.resource_version(), bytes, Instant::now());
        self.overflows.lock().insert(name, overflow);
    }

    fn thresholds_for_dir(
        &self,
        dir: &Path,
        bytes: Signal,
        inodes: Signal,
    ) -> Option<DiskThresholds> {
        let highest = |signal, total| {
            let bounds = [&self.thresholds.hard, &self.thresholds.soft].map(|set| set.get(&signal));
            let active = bounds.into_iter().flatten().filter(|bound| bound.is_enabled());
            active.map(|bound| bound.of(total)).max().unwrap_or(0)
        };
        let stats = statvfs(dir).ok()?;
        Some(DiskThresholds {
            dir: std::path::absolute(dir).ok()?,
            bytes: highest(bytes, stats.f_blocks.saturating_mul(stats.f_frsize)),
            inodes: highest(inodes, stats.f_files),
        })
    }
}

impl DiskThresholds {
    fn has_enough_free_inodes(&self) -> bool {
        statvfs(&self.dir).is_ok_and(|stats| {
            stats.f_files == 0 || stats.f_favail.saturating_sub(self.inodes) > SPARE_INODES
        })
    }
}

impl DiskBudget {
    pub(super) fn for_path(path: &Path, mut disks: Vec<DiskThresholds>) -> io::Result<Self> {
        let add = |thresholds: room::Thresholds, disk: &DiskThresholds| {
            thresholds.with(&disk.dir, disk.bytes)
        };
        let room = disks.iter().fold(room::Thresholds::default(), add).room(path)?;
        let device =
            |path: &Path| path.ancestors().find_map(|dir| Some(dir.metadata().ok()?.dev()));
        disks.retain(|disk| device(&disk.dir) == device(path));
        Ok(Self { available_bytes: room.left()?, room, unpacked_bytes: 0, thresholds: disks })
    }

    /// Counts bytes that were unpacked from an archive. Fails with `StorageFull` if too few bytes
    /// or inodes are left on the disk.
    pub(super) fn count_unpacked_bytes(&mut self, bytes: u64) -> io::Result<()> {
        if !self.thresholds.iter().all(DiskThresholds::has_enough_free_inodes) {
            return Err(io::Error::new(ErrorKind::StorageFull, "too few inodes are free"));
        }
        self.unpacked_bytes += bytes;
        self.room.take(bytes)
    }

    /// Returns how many bytes were really available to a copy that failed for lack of space. Call
    /// this after the copied files were deleted.
    ///
    /// The result can be less than at the start of the copy, because other processes may have
    /// written to the disk. It is at least the number of unpacked bytes, because some file systems
    /// free deleted blocks late.
    pub(super) fn bytes_available_to_failed_copy(&self) -> u64 {
        self.room.left().unwrap_or(0).max(self.unpacked_bytes).min(self.available_bytes)
    }
}

pub(super) fn not_enough_space_error(bytes: u64) -> io::Error {
    io::Error::other(format!(
        "the volume does not fit into the {} that the node's disk can spare without evicting \
         pods; free space there, or use another node",
        size(bytes)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::thresholds::read_thresholds;
    use crate::pod::testing::from_json;

    #[tokio::test]
    async fn the_higher_threshold_counts() {
        let [hard, soft] = ["nodefs.available<5", "nodefs.available<7,nodefs.inodesFree<100%"]
            .map(|flag| read_thresholds(flag).unwrap());
        let space =
            DiskSpace::new(Path::new("/"), Thresholds { hard, soft, ..Default::default() }, None);
        assert!(matches!(
            space.disk_thresholds().await[..],
            [DiskThresholds { bytes: 7, inodes: 0, .. }]
        ));
    }

    #[test]
    fn an_overflow_is_repeated_only_after_a_change() {
        let volume =
            |revision| from_json(json!({"metadata": {"name": "v", "resourceVersion": revision}}));
        let space = DiskSpace::new(Path::new("/"), Thresholds::default(), None);
        for (revision, bytes, is_tried) in [("1", 101, false), ("1", 120, true), ("2", 100, true)] {
            space.record_lack_of_disk_space(&volume("1"), 100);
            assert_eq!(space.check_retry_allowed(&volume(revision), bytes).is_ok(), is_tried);
        }
    }
}
