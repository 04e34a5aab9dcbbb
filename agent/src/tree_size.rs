//! Counts the bytes and files of a directory tree.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use skiff_util::files::tree::{self, Entry};

/// Disk use of a directory tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct TreeSize {
    /// The number of bytes that the tree occupies on the disk.
    pub(crate) bytes: u64,
    /// The number of files and directories in the tree, not counting the root directory.
    pub(crate) files: u64,
}

impl TreeSize {
    /// Measures everything below `root` that is on the same file system. Symbolic links are not
    /// followed, and a file with several hard links is counted once. Files that are deleted during
    /// the measurement are ignored.
    pub(crate) fn measure(root: &Path) -> io::Result<Self> {
        let device = fs::symlink_metadata(root)?.dev();
        let mut size = Self::default();
        let mut seen_inodes = HashSet::new();
        let count = |entry: &Entry<'_>| {
            let stat = &entry.stat;
            if stat.st_dev != device || (stat.st_nlink > 1 && !seen_inodes.insert(stat.st_ino)) {
                return Ok(false);
            }
            // `st_blocks` is in units of 512 bytes on every file system.
            size.bytes += u64::try_from(stat.st_blocks).unwrap_or_default() * 512;
            size.files += 1;
            Ok(entry.is_dir())
        };
        // Visit all files below `root`. This fails if the pod moves a directory in the meantime. In
        // that case, return what has been counted so far.
        if let Err(error) = tree::walk(root, count, |_, _| Ok(())) {
            tracing::debug!(
                %error,
                root = %root.display(),
                "only a part of the directory's disk use could be measured"
            );
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_counts_each_file_once_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volume");
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::write(root.join("a/b/file"), vec![1; 1 << 20]).unwrap();
        let size = TreeSize::measure(&root).unwrap();
        assert_eq!(size.files, 3);
        assert!(size.bytes >= 1 << 20, "{size:?}");
        fs::hard_link(root.join("a/b/file"), root.join("again")).unwrap();
        assert_eq!(TreeSize::measure(&root).unwrap(), size);
        fs::write(dir.path().join("outside"), vec![1; 1 << 20]).unwrap();
        std::os::unix::fs::symlink(dir.path(), root.join("out")).unwrap();
        let linked = TreeSize::measure(&root).unwrap();
        assert_eq!(linked.files, 4);
        assert!(linked.bytes < size.bytes + (1 << 20), "{linked:?}");
        assert!(TreeSize::measure(&dir.path().join("none")).is_err());
    }
}
