//! Measures the free memory, disk space, inodes and process IDs, using `/proc` and the file
//! systems. [`super::pressure_watch`] compares the results with the eviction thresholds.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::machine::parse_meminfo_bytes;
use super::pressure_watch::ResourceMeasurement;
use crate::config::thresholds::Signal;

/// Describes a resource whose available amount is below an eviction threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// The eviction signal whose threshold was crossed.
    pub signal: Signal,
    /// The eviction threshold of the resource, as an absolute amount such as a number of bytes. At
    /// least this much should be available.
    pub least: u64,
    /// The amount of the resource that is still available.
    pub left: u64,
    /// Whether the crossed threshold is a hard threshold, which has no grace period.
    pub is_hard: bool,
}

/// The kinds of resources that a node can run short of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Memory, measured in bytes.
    Memory,
    /// Disk space, measured in bytes.
    Disk,
    /// Inodes of a disk.
    Inodes,
    /// Process ids.
    Pids,
}

impl Kind {
    /// Returns the kind of resource that `signal` measures.
    pub(crate) fn of(signal: Signal) -> Self {
        match signal {
            Signal::Memory => Self::Memory,
            Signal::Nodefs | Signal::Imagefs => Self::Disk,
            Signal::NodefsInodes | Signal::ImagefsInodes => Self::Inodes,
            Signal::Pids => Self::Pids,
        }
    }

    /// The resource's name in Kubernetes.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// Returns the type of the node condition that reports a shortage of this resource.
    pub(crate) fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk | Self::Inodes => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }
}

/// Resource pressure of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pressures {
    /// Whether `MemoryPressure` is true.
    pub memory: bool,
    /// Whether `DiskPressure` is true, either for the disk of the data directory or for the
    /// container runtime's disk.
    pub disk: bool,
    /// Whether `PIDPressure` is true.
    pub pids: bool,
    /// The most urgent shortage that requires an eviction now, if there is one.
    pub urgent: Option<Shortage>,
}

impl Pressures {
    /// Returns the types of the pressure conditions that are currently true.
    pub fn conditions(&self) -> Vec<&'static str> {
        let named = [(Kind::Memory, self.memory), (Kind::Disk, self.disk), (Kind::Pids, self.pids)];
        named
            .into_iter()
            .filter(|(_, is_true)| *is_true)
            .map(|(kind, _)| kind.condition())
            .collect()
    }
}

/// Measures the available and the total amount for each eviction signal. A signal that cannot be
/// measured is left out.
pub(super) fn measure_eviction_signals(
    data_dir: &Path,
    runtime_dir: Option<&Path>,
) -> BTreeMap<Signal, ResourceMeasurement> {
    let lines = super::memory::read_meminfo().unwrap_or_default();
    let memory =
        parse_meminfo_bytes(&lines, "MemAvailable").zip(parse_meminfo_bytes(&lines, "MemTotal"));
    let memory = memory.map(|(left, all)| ResourceMeasurement { left, all });
    let nodefs = measure_disk(data_dir);
    let imagefs = runtime_dir.and_then(measure_disk);
    [
        (Signal::Memory, memory),
        (Signal::Nodefs, nodefs.map(|disk| disk.bytes)),
        (Signal::NodefsInodes, nodefs.map(|disk| disk.inodes)),
        (Signal::Imagefs, imagefs.map(|disk| disk.bytes)),
        (Signal::ImagefsInodes, imagefs.map(|disk| disk.inodes)),
        (Signal::Pids, count_free_process_ids()),
    ]
    .into_iter()
    .filter_map(|(signal, reading)| Some((signal, reading?)))
    .collect()
}

#[derive(Clone, Copy)]
struct DiskReadings {
    bytes: ResourceMeasurement,
    inodes: ResourceMeasurement,
}

fn measure_disk(path: &Path) -> Option<DiskReadings> {
    let disk = statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Some(DiskReadings {
        bytes: ResourceMeasurement {
            left: bytes(disk.blocks_available()),
            all: bytes(disk.blocks()),
        },
        inodes: ResourceMeasurement { left: disk.files_available(), all: disk.files() },
    })
}

/// Returns the machine's limit on process IDs, and how many of these IDs are still free. Each
/// thread uses one ID, so threads are counted as well as processes.
pub(crate) fn count_free_process_ids() -> Option<ResourceMeasurement> {
    let limit = u64::try_from(crate::config::machine_pid_limit()?).ok()?;
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    // The fourth field of `/proc/loadavg` is the number of running threads, a slash, and the number
    // of all threads.
    let threads: u64 = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
    Some(ResourceMeasurement { left: limit.saturating_sub(threads), all: limit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_of_this_machine_are_plausible() {
        let here = Path::new("/");
        for (signal, reading) in measure_eviction_signals(here, Some(here)) {
            // A file system without an inode count reports 0 of 0.
            assert!(reading.left <= reading.all, "{signal:?} {reading:?}");
        }
        let unknown = measure_eviction_signals(here, None);
        assert!(unknown.contains_key(&Signal::Memory) && unknown.contains_key(&Signal::Nodefs));
        assert!(!unknown.contains_key(&Signal::Imagefs));
    }
}
