//! Deletes directory trees. Lints ban every other way.
//!
//! Pods mount volumes and host directories below Skiff's own, so a deletion that enters
//! a mount erases other people's data. Paths cannot tell a mount, because of symbolic
//! links, and neither can device numbers, which bind mounts share. So the kernel is
//! asked for the mount id of every directory after it is opened and before it is read.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{AtFlags, StatxFlags, statx, unlinkat};
use rustix::io::Errno;

use crate::parent_of;
use crate::tree::{Entry, open_dir, walk_from};

/// Removes the file, link or directory at `path`, with content of any depth. A missing
/// one is fine.
///
/// Never follows a symbolic link at or below `path`, and never enters a mount there: at
/// the first one it stops with [`ErrorKind::ResourceBusy`].
pub fn remove_tree(path: &Path) -> io::Result<()> {
    remove_with(path, mount_id)
}

fn remove_with(path: &Path, mount_id: fn(BorrowedFd<'_>) -> io::Result<u64>) -> io::Result<()> {
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(ErrorKind::InvalidInput, format!("{path:?} names no file")));
    };
    let name = std::ffi::CString::new(name.as_encoded_bytes())?;
    let parent = match File::open(parent_of(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let mounted = |name: &CStr| {
        let message = format!("something is mounted at {name:?} in {}; unmount it", path.display());
        io::Error::new(ErrorKind::ResourceBusy, message)
    };
    let unlink = |parent: BorrowedFd<'_>, name: &CStr, flags| match unlinkat(parent, name, flags) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::BUSY) => Err(mounted(name)),
        Err(error) => Err(error.into()),
    };
    let root = match open_dir(&parent, &name) {
        Err(Errno::NOENT) => return Ok(()),
        Err(Errno::NOTDIR | Errno::LOOP) => return unlink(parent.as_fd(), &name, AtFlags::empty()),
        opened => opened?,
    };
    let own = mount_id(parent.as_fd())?;
    let check = |dir: BorrowedFd<'_>, name: &CStr| {
        if mount_id(dir)? == own { Ok(()) } else { Err(mounted(name)) }
    };
    let enter = |entry: &Entry<'_>| {
        if !entry.is_dir() {
            unlink(entry.parent, entry.name, AtFlags::empty())?;
        }
        Ok(true)
    };
    check(root.as_fd(), &name)?;
    walk_from(root, check, enter, |parent, name| unlink(parent, name, AtFlags::REMOVEDIR))?;
    unlink(parent.as_fd(), &name, AtFlags::REMOVEDIR)
}

/// The id of the mount that an open file is on.
pub(crate) fn mount_id(file: BorrowedFd<'_>) -> io::Result<u64> {
    match statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID) {
        Ok(found) if found.stx_mask & StatxFlags::MNT_ID.bits() != 0 => Ok(found.stx_mnt_id),
        _ => mount_id_in_proc(file),
    }
}

/// The same before Linux 5.8, whose `statx` lacks it.
fn mount_id_in_proc(file: BorrowedFd<'_>) -> io::Result<u64> {
    let info = std::fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd()));
    let id = |line: &str| line.strip_prefix("mnt_id:")?.trim().parse().ok();
    info.ok()
        .and_then(|info| info.lines().find_map(id))
        .ok_or_else(|| io::Error::other("the kernel does not report mounts; mount /proc"))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;

    /// A bind mount, until it is dropped.
    pub(crate) struct Bound(PathBuf);

    pub(crate) fn bind(from: &Path, to: &Path) -> Bound {
        let mounted = Command::new("mount").arg("--bind").args([from, to]).status().unwrap();
        assert!(mounted.success(), "mounts need root");
        Bound(to.to_owned())
    }

    impl Drop for Bound {
        fn drop(&mut self) {
            Command::new("umount").arg("--lazy").arg(&self.0).status().unwrap();
        }
    }

    /// Creates a file with its directories.
    pub(crate) fn touch(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "text").unwrap();
    }

    fn by_script(path: &Path) -> bool {
        let script = Command::new("bash")
            .args(["-c", r#". ../../scripts/lib.sh; remove_tree "$0""#])
            .arg(path)
            .output();
        script.unwrap().status.success()
    }

    /// New kernels, old kernels, and shell scripts.
    const WAYS: [fn(&Path) -> bool; 3] = [
        |path| remove_tree(path).is_ok(),
        |path| remove_with(path, mount_id_in_proc).is_ok(),
        by_script,
    ];

    #[test]
    fn no_mount_is_entered() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let cases = [("host", "a tree"), ("host", "a tree/a/b"), ("host/file", "a tree/a/b/file")];
        for (way, remove) in WAYS.iter().enumerate() {
            for (from, to) in cases {
                let dir = tempfile::tempdir().unwrap();
                let at = |name| dir.path().join(name);
                touch(&at("host/file"));
                touch(&at("a tree/a/b/file"));
                symlink(".", at("link")).unwrap();
                let bound = bind(&at(from), &at(to));
                assert!(!remove(&at("link/host/../a tree/")), "{way}: {to}");
                drop(bound);
                assert!(remove(&at("link/a tree")), "{way}: {to}");
                assert!(at("host/file").exists() && !at("a tree").exists(), "{way}: {to}");
            }
        }
    }

    #[test]
    fn no_link_is_followed() {
        for (way, remove) in WAYS.iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let at = |name| dir.path().join(name);
            touch(&at("host/file"));
            touch(&at("tree/file"));
            symlink(at("host"), at("tree/link")).unwrap();
            symlink(at("host"), at("link")).unwrap();
            assert!(!remove(&at("tree/..")), "{way}");
            for name in ["link/", "tree", "tree", "tree/file"] {
                assert!(remove(&at(name)) && !at(name).exists(), "{way}: {name}");
            }
            assert!(at("host/file").exists(), "{way}");
        }
    }

    #[test]
    fn a_tree_deeper_than_the_stack_goes() {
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
