//! File helpers for `skiff lab save` and `skiff lab reset`. They copy and move the data of a test
//! cluster's machines, and flush that data to disk.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, Mode, OFlags, SeekFrom, fallocate, fsync, openat, seek, syncfs};
use rustix::io::Errno;
use skiff_util::files::tree;

/// The largest number of files that are synced one by one. For more files, one sync of the whole
/// file system is cheaper.
const MAX_SINGLE_FILE_SYNCS: usize = 300;

/// Copies `files` into a directory with `cp -a`, which preserves the owners, links and attributes
/// in volumes. The `cp` process inherits `lock`, so the lock is held until `cp` exits.
pub(crate) fn copy_files_recursively(
    files: &[&PathBuf],
    into: &Path,
    lock: &File,
) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let mut cp = Command::new("cp");
    cp.arg("-a").args(files).arg(into).stdin(lock.try_clone()?);
    let output = cp.output()?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = stderr.lines().next().unwrap_or("cp was interrupted");
    Err(io::Error::other(reason))
}

/// Says whether the holes in the copy of a file take disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holes {
    /// The holes stay holes, so the copy is small.
    Keep,
    /// Disk space is allocated for the whole copy, so that later writes cannot run out of space.
    Allocate,
}

/// Copies a volume's image file, which may have holes (ranges that were never written). Only the
/// ranges that contain data are copied, whereas `cp` would also copy reserved but unwritten ranges.
pub(crate) fn copy_volume_image(from: &Path, to: &Path, holes: Holes) -> io::Result<()> {
    let source = File::open(from)?;
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    let length = source.metadata()?.len();
    copy.set_len(length)?;
    if holes == Holes::Allocate {
        match fallocate(&copy, FallocateFlags::empty(), 0, length) {
            Ok(()) | Err(Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // The source file has ranges with data, and holes between them. Find all data ranges before
    // copying any of them. Copying makes the kernel read ahead into the holes, and the kernel then
    // reports those holes as data, too.
    let mut parts = Vec::new();
    let mut end = 0;
    loop {
        let start = match seek(&source, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            start => start?,
        };
        end = seek(&source, SeekFrom::Hole(start))?;
        parts.push((start, end - start));
    }
    for (start, length) in parts {
        seek(&source, SeekFrom::Start(start))?;
        seek(&copy, SeekFrom::Start(start))?;
        io::copy(&mut (&source).take(length), &mut copy)?;
    }
    Ok(())
}

/// Moves the entries of the directory `from` into `to`. If a directory already exists in `to`, the
/// two directories are merged. The existing directory contains files of the user, which must be
/// kept.
pub(crate) fn move_entries_into(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        let target = to.join(entry.file_name());
        match target.is_dir() {
            true => move_entries_into(&entry.path(), &target)?,
            false => fs::rename(entry.path(), target)?,
        }
    }
    File::open(to)?.sync_all()
}

/// Syncs a directory tree to disk. A small tree is synced file by file, so that the sync does not
/// wait for the writes of other processes.
pub(crate) fn sync_tree(root: &Path) -> io::Result<()> {
    let mut count = 0;
    let sync = |entry: &tree::Entry<'_>| {
        count += 1;
        let is_file = rustix::fs::FileType::from_raw_mode(entry.stat.st_mode).is_file();
        if count <= MAX_SINGLE_FILE_SYNCS && (is_file || entry.is_dir()) {
            fsync(openat(entry.parent, entry.name, OFlags::CLOEXEC, Mode::empty())?)?;
        }
        Ok(count <= MAX_SINGLE_FILE_SYNCS)
    };
    tree::walk(root, sync, |_, _| Ok(()))?;
    let root = File::open(root)?;
    Ok(if count > MAX_SINGLE_FILE_SYNCS { syncfs(root) } else { fsync(root) }?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    #[test]
    fn an_image_is_saved_without_its_reserved_space() {
        let dir = tempfile::tempdir().unwrap();
        let [image, saved, restored] = ["image", "saved", "back"].map(|name| dir.path().join(name));
        let file = File::create(&image).unwrap();
        fallocate(&file, FallocateFlags::empty(), 0, 32 << 20).unwrap();
        for offset in [0, 9_000_000] {
            file.write_all_at(b"data", offset).unwrap();
        }
        copy_volume_image(&image, &saved, Holes::Keep).unwrap();
        copy_volume_image(&saved, &restored, Holes::Allocate).unwrap();
        let disk_usage = |file: &Path| file.metadata().unwrap().blocks() * 512;
        assert!(disk_usage(&saved) < 8 << 20 && disk_usage(&restored) >= 32 << 20);
        assert!(fs::read(image).unwrap() == fs::read(restored).unwrap());
    }
}
