//! Keeps new content of a volume from filling a disk to the node's eviction thresholds.
//!
//! Masters repeat clones and restores. One that did not fit is refused without a write until the
//! disk has more room, the volume's object has changed, or [`RETRY`] has passed.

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
use skiff_files::progress::size;
use skiff_files::room::{self, Room};

use crate::config::thresholds::{Signal, Thresholds};
use crate::runtime::Runtime;

/// Time for the runtime to name its directory. Volumes move without it too.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which content that did not fit is tried again. Inodes may have been short.
const OVERFLOW_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Inodes that stay free above their threshold.
const SPARE_INODES: u64 = 1024;

/// The disks of a node.
pub(crate) struct DiskSpace {
    pub(super) data_dir: PathBuf,
    thresholds: Thresholds,
    runtime: Option<Arc<dyn Runtime>>,
    overflows: Mutex<HashMap<String, Overflow>>,
}

/// The revision of a volume's object, the bytes that were too few for it, and the time.
type Overflow = (Option<String>, u64, Instant);

/// The free bytes and inodes at which the disk of `dir` evicts pods.
pub(crate) struct DiskThresholds {
    pub(crate) dir: PathBuf,
    pub(crate) bytes: u64,
    inodes: u64,
}

/// The room for one transfer.
pub(super) struct DiskBudget {
    pub(super) room: Room,
    /// The bytes that fit at its start.
    pub(super) available_bytes: u64,
    unpacked_bytes: u64,
    /// The thresholds on its disk.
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

    /// The disks whose shortage evicts pods.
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

    /// Refuses content that did not fit before. Small changes of the room are noise.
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

    pub(super) fn record_overflow(&self, volume: &PersistentVolume, bytes: u64) {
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

    /// Counts bytes of an archive that were unpacked.
    pub(super) fn count_unpacked(&mut self, bytes: u64) -> io::Result<()> {
        if !self.thresholds.iter().all(DiskThresholds::has_enough_free_inodes) {
            return Err(io::Error::new(ErrorKind::StorageFull, "too few inodes are free"));
        }
        self.unpacked_bytes += bytes;
        self.room.take(bytes)
    }

    /// The room that discarded content really had: others may have written meanwhile. Some file
    /// systems free its blocks late.
    pub(super) fn bytes_available_at_overflow(&self) -> u64 {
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
            space.record_overflow(&volume("1"), 100);
            assert_eq!(space.check_retry_allowed(&volume(revision), bytes).is_ok(), is_tried);
        }
    }
}
