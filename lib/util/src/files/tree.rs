//! Walks directory trees that containers have created.
//!
//! A container can nest directories very deeply. A recursive walk would then overflow the stack,
//! run out of file descriptors or exceed the maximum path length. The walk is therefore a loop that
//! keeps only the current directory open. It descends into a directory by name, and never through a
//! symbolic link. It returns to the parent through `..`, and checks that it came from there.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, openat, statat};
use rustix::io::Errno;

/// A file or directory that [`walk`] has found while it traverses a directory tree.
pub struct Entry<'a> {
    /// The open directory that contains the entry.
    pub parent: BorrowedFd<'a>,
    /// The entry's name in the directory `parent`.
    pub name: &'a CStr,
    /// The metadata of this file or directory. It may be outdated, because on a network file system
    /// it comes from the local cache.
    pub stat: Stat,
}

impl Entry<'_> {
    /// Returns true if the entry is a directory.
    pub fn is_dir(&self) -> bool {
        FileType::from_raw_mode(self.stat.st_mode) == FileType::Directory
    }
}

/// A directory above the current directory. The walk continues there when it returns.
struct AncestorDir {
    /// The directory's device number and inode number.
    id: (u64, u64),
    /// The name of the subdirectory that the walk is currently in.
    entered_child: CString,
    /// The names of the subdirectories that the walk still has to visit.
    unvisited: Vec<CString>,
}

/// Visits every file and directory below `root`. Files that disappear during the walk are skipped.
///
/// `enter` is called for each entry. For a directory, it returns whether the walk should descend
/// into that directory. `leave` is called after the content of a directory has been visited, with
/// the directory's parent and name.
pub fn walk(
    root: &Path,
    enter: impl FnMut(&Entry<'_>) -> io::Result<bool>,
    leave: impl FnMut(BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    walk_from_open_dir(File::open(root)?.into(), |_, _| Ok(()), enter, leave)
}

/// Like [`walk`], but starts at an open directory. `check` is called for each subdirectory that the
/// walk opens, and can stop the walk by returning an error.
pub(crate) fn walk_from_open_dir(
    mut current_dir: OwnedFd,
    check: impl Fn(BorrowedFd<'_>, &CStr) -> io::Result<()>,
    mut enter: impl FnMut(&Entry<'_>) -> io::Result<bool>,
    mut leave: impl FnMut(BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    let mut ancestors: Vec<AncestorDir> = Vec::new();
    let mut unvisited = visit_dir_entries(&current_dir, &mut enter)?;
    loop {
        if let Some(name) = unvisited.pop() {
            let child_dir = match open_dir(&current_dir, &name) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => continue,
                opened => opened?,
            };
            check(child_dir.as_fd(), &name)?;
            ancestors.push(AncestorDir {
                id: device_and_inode(&current_dir)?,
                entered_child: name,
                unvisited,
            });
            current_dir = child_dir;
            unvisited = visit_dir_entries(&current_dir, &mut enter)?;
            continue;
        }
        let Some(ancestor) = ancestors.pop() else { return Ok(()) };
        current_dir = open_dir(&current_dir, c"..")?;
        if device_and_inode(&current_dir)? != ancestor.id {
            let message = format!(
                "the directory {:?} was moved while its content was being read",
                ancestor.entered_child
            );
            return Err(io::Error::other(message));
        }
        unvisited = ancestor.unvisited;
        leave(current_dir.as_fd(), &ancestor.entered_child)?;
    }
}

/// Calls `enter` for each entry of a directory. Returns the subdirectories that the walk should
/// visit.
fn visit_dir_entries(
    dir: &OwnedFd,
    enter: &mut impl FnMut(&Entry<'_>) -> io::Result<bool>,
) -> io::Result<Vec<CString>> {
    let mut subdirs = Vec::new();
    for dir_entry in Dir::read_from(dir)? {
        let dir_entry = dir_entry?;
        let name = dir_entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        // Read the file's metadata. The file may be the mount point of a network file system. With
        // `STATX_DONT_SYNC`, this call does not wait for that file system's server.
        let stat = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC) {
            Err(Errno::INVAL) => statat(dir, name, AtFlags::SYMLINK_NOFOLLOW),
            stat => stat,
        };
        let stat = match stat {
            Err(Errno::NOENT) => continue,
            stat => stat?,
        };
        let entry = Entry { parent: dir.as_fd(), name, stat };
        if enter(&entry)? && entry.is_dir() {
            subdirs.push(name.to_owned());
        }
    }
    Ok(subdirs)
}

pub(crate) fn open_dir(parent: impl AsFd, name: &CStr) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

fn device_and_inode(dir: &OwnedFd) -> io::Result<(u64, u64)> {
    let stat = fstat(dir)?;
    Ok((stat.st_dev, stat.st_ino))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_walk_sees_each_once_and_leaves_directories_after_what_is_in_them() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::create_dir_all(dir.path().join("skipped/c")).unwrap();
        fs::write(dir.path().join("a/file"), "").unwrap();
        let text = |name: &CStr| name.to_str().unwrap().to_owned();
        let mut entered = Vec::new();
        let mut left = Vec::new();
        let enter = |entry: &Entry<'_>| {
            entered.push(text(entry.name));
            Ok(text(entry.name) != "skipped")
        };
        let leave = |_: BorrowedFd<'_>, name: &CStr| {
            left.push(text(name));
            Ok(())
        };
        walk(dir.path(), enter, leave).unwrap();
        entered.sort();
        assert_eq!(entered, ["a", "b", "file", "skipped"]);
        assert_eq!(left, ["b", "a"]);
    }
}
