//! Deletes directory trees without entering mounts. Lints forbid all other functions that delete
//! trees.
//!
//! Pods mount volumes and host directories below Skiff's directories, so a deletion that enters a
//! mount would erase other people's data. A path cannot show reliably whether a directory is a
//! mount, because of symbolic links. A device number cannot show it either, because a bind mount
//! has the same device number as its source. So this module opens each directory, asks the kernel
//! for its mount ID, and only then reads the directory.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{AtFlags, StatxFlags, statx, unlinkat};
use rustix::io::Errno;

use crate::files::parent_dir_of;
use crate::files::tree::{Entry, open_dir, walk_from_open_dir};

/// Removes the file, symbolic link or directory at `path`, including content of any depth. It is
/// not an error if `path` does not exist.
///
/// This function never follows a symbolic link at or below `path`, and never enters a mount there.
/// It stops at the first mount, and fails with [`ErrorKind::ResourceBusy`].
pub fn remove_tree(path: &Path) -> io::Result<()> {
    remove_tree_checking_mounts(path, mount_id)
}

fn remove_tree_checking_mounts(
    path: &Path,
    mount_id: fn(BorrowedFd<'_>) -> io::Result<u64>,
) -> io::Result<()> {
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            format!("cannot remove {path:?}, because the path does not end with a file name"),
        ));
    };
    let name = std::ffi::CString::new(name.as_encoded_bytes())?;
    let parent = match File::open(parent_dir_of(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let mount_error = |name: &CStr| {
        let message = format!("something is mounted at {name:?} in {}; unmount it", path.display());
        io::Error::new(ErrorKind::ResourceBusy, message)
    };
    let unlink = |parent: BorrowedFd<'_>, name: &CStr, flags| match unlinkat(parent, name, flags) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::BUSY) => Err(mount_error(name)),
        Err(error) => Err(error.into()),
    };
    let root = match open_dir(&parent, &name) {
        Err(Errno::NOENT) => return Ok(()),
        Err(Errno::NOTDIR | Errno::LOOP) => return unlink(parent.as_fd(), &name, AtFlags::empty()),
        opened => opened?,
    };
    let parent_mount = mount_id(parent.as_fd())?;
    let check_same_mount = |dir: BorrowedFd<'_>, name: &CStr| {
        if mount_id(dir)? == parent_mount { Ok(()) } else { Err(mount_error(name)) }
    };
    let enter = |entry: &Entry<'_>| {
        if !entry.is_dir() {
            unlink(entry.parent, entry.name, AtFlags::empty())?;
        }
        Ok(true)
    };
    check_same_mount(root.as_fd(), &name)?;
    walk_from_open_dir(root, check_same_mount, enter, |parent, name| {
        unlink(parent, name, AtFlags::REMOVEDIR)
    })?;
    unlink(parent.as_fd(), &name, AtFlags::REMOVEDIR)
}

/// Returns the ID of the mount that contains an open file.
pub(crate) fn mount_id(file: BorrowedFd<'_>) -> io::Result<u64> {
    match statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID) {
        Ok(status) if status.stx_mask & StatxFlags::MNT_ID.bits() != 0 => Ok(status.stx_mnt_id),
        _ => mount_id_from_proc(file),
    }
}

/// Reads the mount ID of an open file from `/proc`. This is needed before Linux 5.8, where `statx`
/// does not report mount IDs.
fn mount_id_from_proc(file: BorrowedFd<'_>) -> io::Result<u64> {
    let info = std::fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd()));
    let parse_mount_id = |line: &str| line.strip_prefix("mnt_id:")?.trim().parse().ok();
    info.ok().and_then(|info| info.lines().find_map(parse_mount_id)).ok_or_else(|| {
        io::Error::other("the kernel does not report mount IDs; make sure that /proc is mounted")
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;

    /// A bind mount that is unmounted when this value is dropped.
    pub(crate) struct BindMount(PathBuf);

    pub(crate) fn bind_mount(from: &Path, to: &Path) -> BindMount {
        let mounted = Command::new("mount").arg("--bind").args([from, to]).status().unwrap();
        assert!(mounted.success(), "mounts need root");
        BindMount(to.to_owned())
    }

    impl Drop for BindMount {
        fn drop(&mut self) {
            Command::new("umount").arg("--lazy").arg(&self.0).status().unwrap();
        }
    }

    /// Creates a file, and its parent directories if they are missing.
    pub(crate) fn touch(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "text").unwrap();
    }

    fn remove_with_shell_script(path: &Path) -> bool {
        let script = Command::new("bash")
            .args(["-c", r#". ../../scripts/lib.sh; remove_tree "$0""#])
            .arg(path)
            .output();
        script.unwrap().status.success()
    }

    /// The three implementations that remove a tree: for new kernels, for old kernels, and for
    /// shell scripts.
    const REMOVE_IMPLEMENTATIONS: [fn(&Path) -> bool; 3] = [
        |path| remove_tree(path).is_ok(),
        |path| remove_tree_checking_mounts(path, mount_id_from_proc).is_ok(),
        remove_with_shell_script,
    ];

    #[test]
    fn removing_a_tree_keeps_mounted_files() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let cases = [("host", "a tree"), ("host", "a tree/a/b"), ("host/file", "a tree/a/b/file")];
        for (implementation, remove) in REMOVE_IMPLEMENTATIONS.iter().enumerate() {
            for (from, to) in cases {
                let dir = tempfile::tempdir().unwrap();
                let path_of = |name| dir.path().join(name);
                touch(&path_of("host/file"));
                touch(&path_of("a tree/a/b/file"));
                symlink(".", path_of("link")).unwrap();
                let bound = bind_mount(&path_of(from), &path_of(to));
                assert!(!remove(&path_of("link/host/../a tree/")), "{implementation}: {to}");
                drop(bound);
                assert!(remove(&path_of("link/a tree")), "{implementation}: {to}");
                assert!(
                    path_of("host/file").exists() && !path_of("a tree").exists(),
                    "{implementation}: {to}"
                );
            }
        }
    }

    #[test]
    fn removing_a_tree_keeps_symlink_targets() {
        for (implementation, remove) in REMOVE_IMPLEMENTATIONS.iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let path_of = |name| dir.path().join(name);
            touch(&path_of("host/file"));
            touch(&path_of("tree/file"));
            symlink(path_of("host"), path_of("tree/link")).unwrap();
            symlink(path_of("host"), path_of("link")).unwrap();
            assert!(!remove(&path_of("tree/..")), "{implementation}");
            for name in ["link/", "tree", "tree", "tree/file"] {
                assert!(
                    remove(&path_of(name)) && !path_of(name).exists(),
                    "{implementation}: {name}"
                );
            }
            assert!(path_of("host/file").exists(), "{implementation}");
        }
    }

    #[test]
    fn a_tree_deeper_than_the_stack_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut here = File::open(dir.path()).unwrap().into();
        for _ in 0..5_000 {
            rustix::fs::mkdirat(&here, c"d", rustix::fs::Mode::RWXU).unwrap();
            here = open_dir(&here, c"d").unwrap();
        }
        drop(here);
        let root = dir.path().join("d");
        let thread = std::thread::Builder::new().stack_size(256 << 10);
        thread.spawn(move || remove_tree(&root)).unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
