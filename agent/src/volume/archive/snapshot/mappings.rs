//! Makes writes through a memory mapping visible.
//!
//! Such a write changes a file's stamp only if it hits a clean page. Further writes to the dirty
//! page leave no trace. Syncing the file makes all its pages clean, so the next write changes the
//! stamp again. A tmpfs has no clean pages, so a file that is mapped there always counts as changed.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;

use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};

/// The files that some process can write to through a mapping.
#[derive(Default)]
pub(super) struct Mappings {
    /// The files are known only by their inode numbers, because on Btrfs and overlayfs the kernel
    /// reports other devices for mappings than for files. A false match only causes needless work.
    inodes: HashSet<u64>,
    is_tmpfs: bool,
}

impl Mappings {
    /// Finds the mappings that may refer to files of the tree `root`.
    pub(super) fn all(root: &File) -> io::Result<Self> {
        let is_tmpfs = is_tmpfs(root)?;
        let device = rustix::fs::fstat(root)?.st_dev;
        let device = format!("{:02x}:{:02x}", rustix::fs::major(device), rustix::fs::minor(device));
        let mut inodes = HashSet::new();
        for process in fs::read_dir("/proc")?.flatten() {
            // The process may have exited, and many entries of `/proc` are not processes.
            let maps = fs::read(process.path().join("maps")).unwrap_or_default();
            let maps = String::from_utf8_lossy(&maps);
            let mapped = maps.lines().filter_map(parse_shared_mapping);
            // On a tmpfs, a false match would cause a needless pause, and the devices are reliable.
            let mapped = mapped.filter(|(mapped_device, _)| !is_tmpfs || *mapped_device == device);
            inodes.extend(mapped.map(|(_, inode)| inode));
        }
        Ok(Self { inodes, is_tmpfs })
    }

    /// Finds only the mappings whose writes cannot be made visible.
    pub(super) fn without_stamps(root: &File) -> io::Result<Self> {
        if is_tmpfs(root)? { Self::all(root) } else { Ok(Self::default()) }
    }

    /// Whether the file can change without getting a new stamp.
    pub(super) fn hides_writes_to(&self, inode: u64) -> bool {
        self.is_tmpfs && self.inodes.contains(&inode)
    }

    /// Ensures that the next write through a mapping gives the file a new stamp.
    pub(super) fn reveal_next_write_to(&self, file: &File, inode: u64) -> io::Result<()> {
        if self.inodes.contains(&inode) { file.sync_data() } else { Ok(()) }
    }
}

fn is_tmpfs(file: &File) -> io::Result<bool> {
    Ok(fstatfs(file)?.filesystem_type() == TMPFS_MAGIC)
}

/// Returns the device and the inode number in a line of `/proc/PID/maps`, if the mapping is shared.
/// A read-only mapping counts too, because its process may make it writable for each write.
fn parse_shared_mapping(line: &str) -> Option<(&str, u64)> {
    let mut fields = line.split(' ');
    let permissions = fields.nth(1)?;
    let device = fields.nth(1)?;
    let inode = fields.next()?.parse().ok()?;
    permissions.ends_with('s').then_some((device, inode))
}
