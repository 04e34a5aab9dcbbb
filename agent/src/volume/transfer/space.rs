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
const RETRY: Duration = Duration::from_secs(600);
/// Inodes that stay free above their threshold.
const SPARE_INODES: u64 = 1024;

/// The disks of a node.
pub(crate) struct Space {
    pub(super) data_dir: PathBuf,
    thresholds: Thresholds,
    runtime: Option<Arc<dyn Runtime>>,
    too_small: Mutex<HashMap<String, Overflow>>,
}

/// The revision of a volume's object, the bytes that were too few for it, and the time.
type Overflow = (Option<String>, u64, Instant);

/// The free bytes and inodes at which the disk of `dir` evicts pods.
pub(crate) struct Disk {
    pub(crate) dir: PathBuf,
    pub(crate) bytes: u64,
    inodes: u64,
}

/// The room for one transfer.
pub(super) struct Budget {
    pub(super) room: Room,
    /// The bytes that fit at its start.
    pub(super) bytes: u64,
    unpacked: u64,
    /// The thresholds on its disk.
    counted: Vec<Disk>,
}

impl Space {
    pub(crate) fn new(
        data_dir: &Path,
        thresholds: Thresholds,
        runtime: Option<Arc<dyn Runtime>>,
    ) -> Self {
        Self { data_dir: data_dir.to_owned(), thresholds, runtime, too_small: Mutex::default() }
    }

    /// The disks whose shortage evicts pods.
    pub(crate) async fn disks(&self) -> Vec<Disk> {
        let mut disks =
            Vec::from_iter(self.disk(&self.data_dir, Signal::Nodefs, Signal::NodefsInodes));
        if let Some(runtime) = &self.runtime
            && let Ok(Ok(version)) = tokio::time::timeout(RUNTIME_TIMEOUT, runtime.version()).await
        {
            disks.extend(self.disk(
                version.root_dir.as_ref(),
                Signal::Imagefs,
                Signal::ImagefsInodes,
            ));
        }
        disks
    }

    /// Refuses content that did not fit before. Small changes of the room are noise.
    pub(super) fn check_retry(&self, volume: &PersistentVolume, bytes: u64) -> io::Result<()> {
        let name = volume.name_any();
        let mut too_small = self.too_small.lock();
        if let Some((revision, tried, since)) = too_small.get(&name)
            && since.elapsed() < RETRY
            && *revision == volume.metadata.resource_version
            && bytes.saturating_sub(*tried) <= (tried / 16).min(1 << 30)
        {
            return Err(no_room(*tried));
        }
        too_small.remove(&name);
        Ok(())
    }

    pub(super) fn note_overflow(&self, volume: &PersistentVolume, bytes: u64) {
        self.too_small
            .lock()
            .insert(volume.name_any(), (volume.resource_version(), bytes, Instant::now()));
    }

    fn disk(&self, dir: &Path, bytes: Signal, inodes: Signal) -> Option<Disk> {
        let highest = |signal, all| {
            let bounds = [&self.thresholds.hard, &self.thresholds.soft].map(|set| set.get(&signal));
            let active = bounds.into_iter().flatten().filter(|bound| bound.is_real());
            active.map(|bound| bound.of(all)).max().unwrap_or(0)
        };
        let found = statvfs(dir).ok()?;
        Some(Disk {
            dir: std::path::absolute(dir).ok()?,
            bytes: highest(bytes, found.f_blocks.saturating_mul(found.f_frsize)),
            inodes: highest(inodes, found.f_files),
        })
    }
}

impl Disk {
    fn has_inodes(&self) -> bool {
        statvfs(&self.dir).is_ok_and(|now| {
            now.f_files == 0 || now.f_favail.saturating_sub(self.inodes) > SPARE_INODES
        })
    }
}

impl Budget {
    pub(super) fn at(path: &Path, mut disks: Vec<Disk>) -> io::Result<Self> {
        let add = |all: room::Thresholds, disk: &Disk| all.with(&disk.dir, disk.bytes);
        let room = disks.iter().fold(room::Thresholds::default(), add).room(path)?;
        let device =
            |path: &Path| path.ancestors().find_map(|dir| Some(dir.metadata().ok()?.dev()));
        disks.retain(|disk| device(&disk.dir) == device(path));
        Ok(Self { bytes: room.left()?, room, unpacked: 0, counted: disks })
    }

    /// Counts bytes of an archive that were unpacked.
    pub(super) fn take(&mut self, bytes: u64) -> io::Result<()> {
        if !self.counted.iter().all(Disk::has_inodes) {
            return Err(io::Error::new(ErrorKind::StorageFull, "too few inodes are free"));
        }
        self.unpacked += bytes;
        self.room.take(bytes)
    }

    /// The room that discarded content really had: others may have written meanwhile. Some file
    /// systems free its blocks late.
    pub(super) fn too_few(&self) -> u64 {
        self.room.left().unwrap_or(0).max(self.unpacked).min(self.bytes)
    }
}

pub(super) fn no_room(bytes: u64) -> io::Error {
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
    use crate::pod::testing::typed;

    #[tokio::test]
    async fn the_higher_threshold_counts() {
        let [hard, soft] = ["nodefs.available<5", "nodefs.available<7,nodefs.inodesFree<100%"]
            .map(|flag| read_thresholds(flag).unwrap());
        let space =
            Space::new(Path::new("/"), Thresholds { hard, soft, ..Default::default() }, None);
        assert!(matches!(space.disks().await[..], [Disk { bytes: 7, inodes: 0, .. }]));
    }

    #[test]
    fn an_overflow_is_repeated_only_after_a_change() {
        let volume =
            |revision| typed(json!({"metadata": {"name": "v", "resourceVersion": revision}}));
        let space = Space::new(Path::new("/"), Thresholds::default(), None);
        for (revision, bytes, is_tried) in [("1", 101, false), ("1", 120, true), ("2", 100, true)] {
            space.note_overflow(&volume("1"), 100);
            assert_eq!(space.check_retry(&volume(revision), bytes).is_ok(), is_tried);
        }
    }
}
