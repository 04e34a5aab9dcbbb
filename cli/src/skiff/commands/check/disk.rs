//! Checks that the disks of a node have enough free space for pods.
//!
//! The check uses the agent's hard eviction thresholds. So if the check finds a disk too full, the
//! node reports `DiskPressure` too.

use std::path::{Path, PathBuf};

use skiff_agent::config::thresholds::{Bounds, Signal};
use skiff_util::files::progress::size;

use super::finding::Finding;

/// The free space of one file system, and the amounts below which the node evicts pods.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    /// A directory on this file system.
    pub(super) path: PathBuf,
    pub(super) free_bytes: u64,
    pub(super) required_bytes: u64,
    pub(super) free_inodes: u64,
    pub(super) required_inodes: u64,
}

/// Measures the disk of the data directory, and the disk of Docker's images if `image_dir` is
/// known. A disk that cannot be measured is left out.
pub(super) fn measure_disks(
    data_dir: &Path,
    image_dir: Option<&Path>,
    thresholds: &Bounds,
) -> Vec<Disk> {
    let data_disk = measure_disk(data_dir, thresholds, Signal::Nodefs, Signal::NodefsInodes);
    let image_disk = image_dir
        .and_then(|dir| measure_disk(dir, thresholds, Signal::Imagefs, Signal::ImagefsInodes));
    data_disk.into_iter().chain(image_disk).collect()
}

/// Returns a warning about the first disk that is too full. If all disks have enough space, returns
/// the smallest amount of free space.
pub(super) fn check_disks(disks: &[Disk]) -> Finding {
    if let Some(warning) = disks.iter().find_map(warn_if_full) {
        return warning;
    }
    let Some(tightest) = disks.iter().min_by_key(|disk| disk.free_bytes) else {
        return Finding::warning("disk", "its free space is unknown", "df -h");
    };
    let mut message = format!("{} free", size(tightest.free_bytes));
    if tightest.required_bytes > 0 {
        message += &format!("; pods need at least {}", size(tightest.required_bytes));
    }
    Finding::ok("disk", message)
}

/// Returns `dir` if it exists, or else its nearest ancestor that exists.
pub(super) fn nearest_existing_dir(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."))
}

fn measure_disk(
    dir: &Path,
    thresholds: &Bounds,
    bytes_signal: Signal,
    inodes_signal: Signal,
) -> Option<Disk> {
    let required = |signal: Signal, capacity: u64| {
        let threshold = thresholds.get(&signal).filter(|threshold| threshold.is_enabled());
        threshold.map_or(0, |threshold| threshold.of(capacity))
    };
    let path = nearest_existing_dir(dir);
    let usage = nix::sys::statvfs::statvfs(path).ok()?;
    let capacity_bytes = usage.blocks().saturating_mul(usage.fragment_size());
    Some(Disk {
        path: path.to_owned(),
        free_bytes: usage.blocks_available().saturating_mul(usage.fragment_size()),
        required_bytes: required(bytes_signal, capacity_bytes),
        free_inodes: usage.files_available(),
        required_inodes: required(inodes_signal, usage.files()),
    })
}

fn warn_if_full(disk: &Disk) -> Option<Finding> {
    let (free, required) = if disk.free_bytes < disk.required_bytes {
        (size(disk.free_bytes), size(disk.required_bytes))
    } else if disk.free_inodes < disk.required_inodes {
        (format!("{} inodes", disk.free_inodes), format!("{} inodes", disk.required_inodes))
    } else {
        return None;
    };
    let message = format!(
        "the disk of {} has only {free} free; below {required}, the node evicts its pods and \
         refuses new pods",
        disk.path.display()
    );
    let fix = "delete files on that disk; `docker system df` shows how much space Docker uses";
    Some(Finding::warning("disk", message, fix))
}

#[cfg(test)]
mod tests {
    use skiff_agent::config::thresholds::{Thresholds, read_thresholds};

    use super::super::finding::Level;
    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(path: &str, free_bytes: u64, free_inodes: u64) -> Disk {
        let required_bytes = 5 * GIB;
        Disk { path: path.into(), free_bytes, required_bytes, free_inodes, required_inodes: 50 }
    }

    #[test]
    fn only_a_disk_below_the_eviction_threshold_gets_a_warning() {
        let large = disk("/data", 80 * GIB, 900);
        let cases = [
            (disk("/images", 6 * GIB, 900), Level::Ok, "6.0Gi free; pods need at least 5.0Gi"),
            (disk("/images", 4 * GIB, 900), Level::Warning, "/images has only 4.0Gi free"),
            (disk("/images", 6 * GIB, 10), Level::Warning, "only 10 inodes free; below 50 inodes"),
        ];
        for (image_disk, level, expected) in cases {
            let finding = check_disks(&[large.clone(), image_disk]);
            assert_eq!(finding.level, level, "{finding:?}");
            assert!(finding.message.contains(expected), "{finding:?}");
        }
        assert_eq!(check_disks(&[]).level, Level::Warning);
    }

    #[test]
    fn each_disk_gets_the_threshold_that_the_agent_uses() {
        let dir = std::env::temp_dir().join("a/directory/that/does/not/exist");
        let required_bytes = |thresholds: &Bounds| -> Vec<u64> {
            let disks = measure_disks(&dir, Some(&dir), thresholds);
            disks.iter().map(|disk| disk.required_bytes).collect()
        };
        let given = read_thresholds("nodefs.available<1Gi,imagefs.available<100%").unwrap();
        assert_eq!(required_bytes(&given), [GIB, 0]);

        let by_default = required_bytes(&Thresholds::default().hard);
        assert!(by_default.iter().all(|bytes| (1..=5 * GIB).contains(bytes)), "{by_default:?}");
    }
}
