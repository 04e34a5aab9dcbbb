//! Measures free memory, disk space, inodes and process ids, from `/proc` and the file
//! systems. [`super::pressure_watch`] compares them with the thresholds.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::machine::parse_meminfo_bytes;
use super::pressure_watch::Reading;
use crate::config::thresholds::Signal;

/// A resource below its threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// The resource's signal.
    pub signal: Signal,
    /// The threshold.
    pub least: u64,
    /// The available amount.
    pub left: u64,
    /// Whether the threshold is a hard one.
    pub is_hard: bool,
}

/// Kinds of resources that can run short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Bytes of memory.
    Memory,
    /// Bytes of a disk.
    Disk,
    /// Inodes of a disk.
    Inodes,
    /// Process ids.
    Pids,
}

impl Kind {
    /// The resource that a signal measures.
    pub fn of(signal: Signal) -> Self {
        match signal {
            Signal::Memory => Self::Memory,
            Signal::Nodefs | Signal::Imagefs => Self::Disk,
            Signal::NodefsInodes | Signal::ImagefsInodes => Self::Inodes,
            Signal::Pids => Self::Pids,
        }
    }

    /// The resource's name in Kubernetes.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// The node condition for this kind.
    pub fn condition(self) -> &'static str {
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
    /// Whether `DiskPressure` is true, for the agent's disk or the runtime's.
    pub disk: bool,
    /// Whether `PIDPressure` is true.
    pub pids: bool,
    /// The shortage that requires an eviction now.
    pub urgent: Option<Shortage>,
}

impl Pressures {
    /// The node conditions that are true.
    pub fn conditions(&self) -> Vec<&'static str> {
        let named = [(Kind::Memory, self.memory), (Kind::Disk, self.disk), (Kind::Pids, self.pids)];
        named
            .into_iter()
            .filter(|(_, is_true)| *is_true)
            .map(|(kind, _)| kind.condition())
            .collect()
    }
}

/// Current readings. Unreadable values are left out.
pub(super) fn measure_signals(
    data_dir: &Path,
    runtime_dir: Option<&Path>,
) -> BTreeMap<Signal, Reading> {
    let lines = super::memory::read_meminfo().unwrap_or_default();
    let memory =
        parse_meminfo_bytes(&lines, "MemAvailable").zip(parse_meminfo_bytes(&lines, "MemTotal"));
    let memory = memory.map(|(left, all)| Reading { left, all });
    let nodefs = measure_disk(data_dir);
    let imagefs = runtime_dir.and_then(measure_disk);
    [
        (Signal::Memory, memory),
        (Signal::Nodefs, nodefs.map(|disk| disk.bytes)),
        (Signal::NodefsInodes, nodefs.map(|disk| disk.inodes)),
        (Signal::Imagefs, imagefs.map(|disk| disk.bytes)),
        (Signal::ImagefsInodes, imagefs.map(|disk| disk.inodes)),
        (Signal::Pids, measure_pids()),
    ]
    .into_iter()
    .filter_map(|(signal, reading)| Some((signal, reading?)))
    .collect()
}

#[derive(Clone, Copy)]
struct DiskReadings {
    bytes: Reading,
    inodes: Reading,
}

fn measure_disk(path: &Path) -> Option<DiskReadings> {
    let disk = statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Some(DiskReadings {
        bytes: Reading { left: bytes(disk.blocks_available()), all: bytes(disk.blocks()) },
        inodes: Reading { left: disk.files_available(), all: disk.files() },
    })
}

/// Free and total process ids, limited by the number of threads.
pub(crate) fn measure_pids() -> Option<Reading> {
    let limit = u64::try_from(crate::config::machine_pid_limit()?).ok()?;
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    // The fourth field is running/all.
    let threads: u64 = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
    Some(Reading { left: limit.saturating_sub(threads), all: limit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_of_this_machine_are_plausible() {
        let here = Path::new("/");
        for (signal, reading) in measure_signals(here, Some(here)) {
            // A file system without an inode count reports 0 of 0.
            assert!(reading.left <= reading.all, "{signal:?} {reading:?}");
        }
        let unknown = measure_signals(here, None);
        assert!(unknown.contains_key(&Signal::Memory) && unknown.contains_key(&Signal::Nodefs));
        assert!(!unknown.contains_key(&Signal::Imagefs));
    }
}
