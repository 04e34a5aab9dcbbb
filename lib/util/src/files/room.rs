//! Stops a large write before the disk is so full that a node would evict its pods.
//!
//! A threshold is the free space that a disk must keep. A disk has a threshold only if a node or a
//! store uses it. A write may fill any other disk completely. It may fill a tmpfs as long as enough
//! memory is available.
//!
//! Scheduled backups run without a user, so they stop earlier: on a disk with a threshold, they
//! take at most half of the free space.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::files::progress::size;

/// The number of bytes that are written between two checks of the free disk space. A write that is
/// smaller than this is never rejected.
const CHECK_INTERVAL_BYTES: u64 = 1 << 20;
/// A node evicts pods when a disk's free space falls below a threshold. A large write stops a
/// little earlier, to leave a safety margin. This is the largest margin, in bytes.
///
/// If the free space is already below the threshold, a write of API objects may still use at most
/// this many bytes.
const MAX_MARGIN_BYTES: u64 = 256 << 20;
/// The memory that a write to a tmpfs must leave available. It is twice the default eviction
/// threshold for memory.
const RESERVED_MEMORY_BYTES: u64 = 200 << 20;

const EVICTION_REASON: &str = "for the store and so that no pod is evicted";
const HALF_REASON: &str = "because scheduled backups take at most half of the free space, unless \
                           --backup-dir names a separate disk";

/// The number of bytes that must remain free on each of this machine's disks.
#[derive(Debug, Clone, Default)]
pub struct Thresholds {
    /// Each entry has a directory on the disk, and the threshold in bytes, or `None` for the
    /// default threshold.
    disks: Vec<(PathBuf, Option<u64>)>,
    /// The directory of scheduled backups, and the half of the free space that they must leave on
    /// its disk.
    other_half: Option<(PathBuf, u64)>,
}

impl Thresholds {
    /// Creates the free space limits that keep a large write from causing pod evictions. The disks
    /// that contain `data_dir`, the store and Docker's data must each keep the default amount of
    /// space free.
    pub fn around(data_dir: &Path) -> Self {
        let docker = Some(PathBuf::from("/var/lib/docker")).filter(|dir| dir.exists());
        let dirs = [data_dir.to_owned(), data_dir.join("store")].into_iter().chain(docker);
        Self { disks: dirs.map(|dir| (dir, None)).collect(), other_half: None }
    }

    /// Returns these limits with one more: the disk that contains `dir` must keep `bytes` free.
    /// This value comes from a node's eviction settings, and replaces the default for that disk. If
    /// a disk has several configured values, the highest applies.
    #[must_use]
    pub fn with(mut self, dir: &Path, bytes: u64) -> Self {
        self.disks.push((dir.to_owned(), Some(bytes)));
        self
    }

    /// Returns the bytes that the scheduled backups in `dir` may take: half of the space that would
    /// be free without them. They now take `taken_bytes`. Returns `None` if they may fill the disk,
    /// because it has no threshold.
    pub fn half_of_free_space(&self, dir: &Path, taken_bytes: u64) -> io::Result<Option<u64>> {
        let disk = DiskSpace::measure_disk_of_path(dir)?;
        let has_threshold = self.disks.iter().any(|(used_dir, _)| disk.contains(used_dir));
        let is_size_known = disk.total > 0;
        Ok((has_threshold && is_size_known).then(|| disk.free.midpoint(taken_bytes)))
    }

    /// Makes [`Self::room`] keep the scheduled backups in `dir` within
    /// [`Self::half_of_free_space`]. The limit is a floor on the free space, so temporary copies on
    /// that disk count too, and deleting a backup makes room.
    pub fn limit_to_half(&mut self, dir: &Path, taken_bytes: u64) -> io::Result<()> {
        let half = self.half_of_free_space(dir, taken_bytes)?;
        self.other_half = half.map(|bytes| (dir.to_owned(), bytes));
        Ok(())
    }

    /// Returns the disk space that a write to `path` may use. The path does not have to exist yet.
    pub fn room(&self, path: &Path) -> io::Result<Room> {
        let room = self.writable_space_keeping_reserve(path, |free, threshold| {
            bytes_to_keep_free(free, threshold).max(threshold)
        })?;
        Ok(match &self.other_half {
            Some((dir, half)) if *half > room.floor && is_same_disk(dir, path) => {
                Room { floor: *half, floor_reason: HALF_REASON, ..room }
            }
            _ => room,
        })
    }

    /// Returns the disk space that may be used to write API objects to `path`. Unlike
    /// [`Self::room`], this allows a small write even if the disk is already so full that the node
    /// evicts pods.
    pub fn room_for_objects(&self, path: &Path) -> io::Result<Room> {
        self.writable_space_keeping_reserve(path, bytes_to_keep_free)
    }

    fn writable_space_keeping_reserve(
        &self,
        path: &Path,
        floor_for: fn(u64, u64) -> u64,
    ) -> io::Result<Room> {
        let disk = DiskSpace::measure_disk_of_path(path)?;
        let on_disk = self.disks.iter().filter(|(dir, _)| disk.contains(dir));
        let highest = on_disk.map(|(_, bytes)| *bytes).max();
        let threshold = match highest {
            Some(Some(configured)) => configured,
            // By default, 10% of the disk must stay free, but not more than 5 GiB.
            Some(None) => (disk.total / 10).min(5 << 30),
            // Neither a node nor a store uses the destination disk, so no space has to stay free on
            // it.
            None => 0,
        };
        // A tmpfs may report more free space than the available memory can provide.
        let beyond_memory =
            disk.usable_tmpfs_memory().map_or(0, |spare| disk.free.saturating_sub(spare));
        let floor = floor_for(disk.free, threshold).max(beyond_memory);
        Ok(Room { disk: disk.handle, floor, floor_reason: EVICTION_REASON, unchecked_bytes: 0 })
    }
}

/// Whether two paths share their free space. The paths do not have to exist yet.
pub fn is_same_disk(first: &Path, second: &Path) -> bool {
    DiskSpace::measure_disk_of_path(first).is_ok_and(|disk| disk.contains(second))
}

/// Limits the disk space for writing a large file, such as a backup. This keeps the disk from
/// becoming too full.
#[derive(Debug)]
pub struct Room {
    disk: File,
    /// The number of bytes that must remain free on the disk.
    floor: u64,
    /// The end of the sentence that tells the user why these bytes must remain free.
    floor_reason: &'static str,
    /// The number of bytes written since the last check of the disk's free space, as reported to
    /// `take`.
    unchecked_bytes: u64,
}

impl Room {
    /// Returns the number of bytes that may still be written now.
    pub fn left(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.disk)?;
        let left = (disk.f_bavail * disk.f_frsize).saturating_sub(self.floor);
        Ok(if disk.f_blocks == 0 { u64::MAX } else { left })
    }

    /// Checks that there is space for `bytes` more bytes, and fails with [`ErrorKind::StorageFull`]
    /// otherwise.
    pub fn check(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(&self.disk)?;
        let free = disk.f_bavail * disk.f_frsize;
        // Allow the write if it is small or if it fits. Also allow it if the free space is unknown:
        // some network file systems report a total size of 0.
        if bytes < CHECK_INTERVAL_BYTES
            || disk.f_blocks == 0
            || free.saturating_sub(self.floor) >= bytes
        {
            return Ok(());
        }
        let reserve_note = match self.floor {
            0 => String::new(),
            floor => format!(", and Skiff keeps {} free {}", size(floor), self.floor_reason),
        };
        let message = format!("no space: the disk has only {} free{reserve_note}", size(free));
        Err(io::Error::new(ErrorKind::StorageFull, message))
    }

    /// Records that `bytes` more bytes are about to be written. After each MiB, it checks the free
    /// space and fails if too little is left.
    pub fn take(&mut self, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES && self.floor > 0 {
            self.check(self.unchecked_bytes)?;
            self.unchecked_bytes = 0;
        }
        Ok(())
    }

    /// Wraps a writer, so that writing fails before the disk becomes too full. `inner` can also be
    /// a reader whose data will be written to this disk.
    pub fn guard<T>(self, inner: T) -> Guarded<T> {
        Guarded { inner, room: self }
    }
}

/// A writer that fails when the disk space in its [`Room`] is used up. It can also wrap a reader
/// whose data is written to the disk.
#[derive(Debug)]
pub struct Guarded<T> {
    inner: T,
    room: Room,
}

impl<T> Guarded<T> {
    /// Returns the disk space that limits this writer.
    pub fn room(&self) -> &Room {
        &self.room
    }
}

impl<T: Write> Write for Guarded<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.room.take(bytes.len() as u64)?;
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: Read> Read for Guarded<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.room.take(count as u64).map(|()| count)
    }
}

impl<T: Seek> Seek for Guarded<T> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(to)
    }
}

/// Returns how many bytes a write must leave free on a disk. Normally this is `threshold` plus a
/// safety margin.
///
/// If `free` is already below `threshold`, the result is somewhat less than `free`. This still
/// permits a small write, such as a backup that is made before the disk is repaired.
fn bytes_to_keep_free(free: u64, threshold: u64) -> u64 {
    match free.checked_sub(threshold) {
        Some(spare) => threshold + (threshold / 2).min(spare / 2).min(MAX_MARGIN_BYTES),
        None => free - (free / 2).min(MAX_MARGIN_BYTES),
    }
}

struct DiskSpace {
    handle: File,
    device: u64,
    total: u64,
    free: u64,
}

impl DiskSpace {
    /// Measures the disk that contains `path`, or its nearest existing ancestor.
    fn measure_disk_of_path(path: &Path) -> io::Result<Self> {
        use rustix::fs::{Mode, OFlags, fstatvfs, open};
        let open = |dir: &Path| open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
        let handle = std::path::absolute(path)?.ancestors().find_map(open);
        let handle = File::from(handle.ok_or(ErrorKind::NotFound)?);
        let device = handle.metadata()?.dev();
        let disk = fstatvfs(&handle)?;
        let total = disk.f_blocks * disk.f_frsize;
        let free = disk.f_bavail * disk.f_frsize;
        Ok(Self { handle, device, total, free })
    }

    fn contains(&self, path: &Path) -> bool {
        Self::measure_disk_of_path(path).is_ok_and(|other| other.shares_space_with(self))
    }

    /// Returns true if both values describe the same disk. Nearly equal free space also counts as
    /// the same disk. The reason is that subvolumes, datasets and overlays share their free space
    /// but have separate device numbers.
    fn shares_space_with(&self, other: &Self) -> bool {
        self.device == other.device || self.free.abs_diff(other.free) <= self.free >> 14
    }

    /// Returns the bytes of memory that writes to this tmpfs may use. Returns `None` if the file
    /// system is not a tmpfs, or if the available memory is unknown.
    fn usable_tmpfs_memory(&self) -> Option<u64> {
        // The constant is the kernel's `TMPFS_MAGIC`.
        rustix::fs::fstatfs(&self.handle).ok().filter(|disk| disk.f_type == 0x0102_1994)?;
        let info = std::fs::read_to_string("/proc/meminfo").ok()?;
        let kib = info.split_once("MemAvailable:")?.1.split_whitespace().next()?;
        let available = kib.parse::<u64>().ok()? << 10;
        Some(available - bytes_to_keep_free(available, RESERVED_MEMORY_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_never_crosses_the_threshold() {
        for (case, free, threshold, expected) in [
            ("a backup disk", 900, 0, 0),
            ("a small disk", 200, 30, 45),
            ("a large disk", 90_000, 5000, 5256),
            ("just above", 5010, 5000, 5005),
            ("below", 4000, 5000, 3744),
            ("nearly full", 10, 5000, 5),
        ] {
            assert_eq!(bytes_to_keep_free(free << 20, threshold << 20) >> 20, expected, "{case}");
        }
    }

    #[test]
    fn scheduled_backups_take_half_of_a_shared_disk_and_all_of_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let free = DiskSpace::measure_disk_of_path(dir.path()).unwrap().free;
        let room = |mut thresholds: Thresholds, taken_bytes| {
            thresholds.limit_to_half(dir.path(), taken_bytes).unwrap();
            thresholds.room(dir.path()).unwrap()
        };
        let shared = Thresholds::default().with(dir.path(), 0);
        // Other programs write to the disk during the test.
        assert!(room(shared.clone(), 0).floor >= free / 3);
        assert_eq!(room(shared.clone(), 2 * free).left().unwrap(), 0);
        let error = room(shared, 2 * free).check(CHECK_INTERVAL_BYTES).unwrap_err();
        assert!(error.to_string().contains("--backup-dir"), "{error}");
        assert_eq!(room(Thresholds::default(), 2 * free).floor_reason, EVICTION_REASON);
    }

    #[test]
    fn the_threshold_of_the_node_replaces_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let free = DiskSpace::measure_disk_of_path(dir.path()).unwrap().free;
        let file = dir.path().join("new/file");
        let room = |bytes| Thresholds::around(dir.path()).with(dir.path(), bytes).room(&file);
        let mut tight = room(free / 2).unwrap();
        tight.take(CHECK_INTERVAL_BYTES).unwrap();
        assert_eq!(tight.take(free / 3 * 2).unwrap_err().kind(), ErrorKind::StorageFull);
        assert!(room(0).unwrap().floor <= tight.floor);
        let below = Thresholds::default().with(dir.path(), free * 2);
        assert_eq!(below.room(&file).unwrap().left().unwrap(), 0);
        assert!(below.room_for_objects(&file).unwrap().floor < free * 2);
    }
}
