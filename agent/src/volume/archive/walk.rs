//! Visits the entries of a directory tree, and reads their metadata. Pods may write to the tree
//! meanwhile, so an entry has a [`Stamp`] that shows whether it has changed.

use std::collections::HashMap;
use std::ffi::CStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{self, Dir, FileType, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use tar::EntryType;

use super::header::{ArchiveMember, NANOS_PER_SECOND};
use super::{DirectoryOpener, IfMissing, error_with_path, is_preserved_attribute};

/// The kernel's size limit for the value of an extended attribute, and for the list of a file's
/// attribute names.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Receives the entries of a tree. A directory comes before its content.
pub(super) trait Visitor {
    fn visit(&mut self, entry: &Entry<'_>) -> io::Result<()>;

    /// Called if an entry has vanished, or if a directory has changed while it was listed. The walk
    /// may then have missed a file.
    fn notice_change(&mut self) -> io::Result<()>;
}

/// A file or directory of a tree.
pub(super) struct Entry<'a> {
    /// The entry's path, which begins with `./`. The path of a directory ends with a slash.
    pub(super) path: &'a [u8],
    pub(super) meta: &'a Metadata,
    /// If the entry is a hard link to an earlier entry, the path of that entry.
    pub(super) first_path: Option<&'a [u8]>,
    handle: &'a File,
}

/// One version of a file. Every change gives a file a new stamp, because the stamp contains the
/// inode's change time (`ctime`). Unlike the modification time, no process can set that time.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Stamp {
    device: u64,
    pub(super) inode: u64,
    size: u64,
    pub(super) changed_at: SystemTime,
}

/// Shows `visitor` the directory `root` and everything in it.
pub(super) fn walk(root: &File, visitor: &mut dyn Visitor) -> io::Result<()> {
    let mut directories = DirectoryOpener::new(root);
    let mut walk =
        Walk { visitor, pending_dirs: vec![b"./".to_vec()], first_paths: HashMap::new() };
    while let Some(path) = walk.pending_dirs.pop() {
        let with_path = |error| error_with_path(&path, &error);
        match directories.open(&path, IfMissing::Fail) {
            Ok(dir) => walk.visit_directory(&File::from(dir.try_clone_to_owned()?), &path)?,
            Err(error) if is_directory_gone(&error) => {
                walk.visitor.notice_change().map_err(with_path)?;
            }
            Err(error) => return Err(with_path(error)),
        }
    }
    Ok(())
}

/// The error for a file that has changed while it had to stay the same.
pub(super) fn changed_error() -> io::Error {
    io::Error::other("the file changed while the volume was being copied")
}

/// Opens an entry of `dir` as an `O_PATH` descriptor. That does not really open a device or a pipe,
/// and it keeps referring to the same file if a pod replaces the entry.
pub(super) fn open_handle(dir: BorrowedFd<'_>, name: &[u8]) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fs::openat(dir, name, flags, Mode::empty())?.into())
}

/// Returns a path at which this process can open the file of an `O_PATH` descriptor.
pub(super) fn descriptor_path(handle: &File) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

impl Stamp {
    pub(super) fn of(meta: &Metadata) -> Self {
        let seconds = u64::try_from(meta.ctime()).unwrap_or(0);
        let since_epoch = Duration::new(seconds, meta.ctime_nsec() as u32);
        let changed_at = UNIX_EPOCH.checked_add(since_epoch).unwrap_or(UNIX_EPOCH);
        Self { device: meta.dev(), inode: meta.ino(), size: meta.len(), changed_at }
    }

    /// Whether the file has changed since `time`. A change time in the future does not count,
    /// because it only means that the clock has been set back.
    pub(super) fn has_changed_since(&self, time: SystemTime) -> bool {
        (time..=SystemTime::now()).contains(&self.changed_at)
    }
}

impl Entry<'_> {
    pub(super) fn stamp(&self) -> Stamp {
        Stamp::of(self.meta)
    }

    /// Whether the file still has the stamp with which it was found.
    pub(super) fn is_unchanged(&self) -> io::Result<bool> {
        Ok(Stamp::of(&self.handle.metadata()?) == self.stamp())
    }

    /// Returns whether an NFS client has a write delegation for the file, and asks the client to
    /// return it. This does not wait for the client.
    pub(super) fn recall_delegation(&self) -> io::Result<bool> {
        if !self.meta.is_file() {
            return Ok(false);
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match fs::open(descriptor_path(self.handle), flags, Mode::empty()) {
            Ok(_) => Ok(false),
            Err(Errno::WOULDBLOCK) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the entry's metadata for an archive. Also opens a regular file, unless it is a link to
    /// an earlier entry.
    pub(super) fn open(&self) -> io::Result<(ArchiveMember, Option<File>)> {
        let mut member = member_from_metadata(self.path, self.meta);
        if let Some(first_path) = self.first_path {
            member.kind = EntryType::Link;
            member.link = first_path.to_vec();
            return Ok((member, None));
        }
        let path = descriptor_path(self.handle);
        member.attributes = read_extended_attributes(&path)?;
        if self.meta.is_symlink() {
            member.link = fs::readlinkat(self.handle, c"", Vec::new())?.into_bytes();
        }
        if !self.meta.is_file() {
            return Ok((member, None));
        }
        let file = File::open(path)?;
        member.size = self.meta.len();
        member.extents = find_data_extents(&file, member.size)?;
        Ok((member, Some(file)))
    }
}

struct Walk<'a> {
    visitor: &'a mut dyn Visitor,
    pending_dirs: Vec<Vec<u8>>,
    /// The first path of each file that has several hard links. An inode number would not do as the
    /// key, because a new file may get the number of a deleted file.
    first_paths: HashMap<Stamp, Vec<u8>>,
}

impl Walk<'_> {
    /// Visits a directory and its files. Its subdirectories are only added to `pending_dirs`.
    fn visit_directory(&mut self, dir: &File, path: &[u8]) -> io::Result<()> {
        let with_path = |error| error_with_path(path, &error);
        let entry = Entry { path, meta: &dir.metadata()?, first_path: None, handle: dir };
        self.visitor.visit(&entry).map_err(with_path)?;
        for child in Dir::read_from(dir)? {
            let child = child?;
            let name = child.file_name();
            if name != c"." && name != c".." {
                let path = [path, name.to_bytes()].concat();
                let visited = self.visit_child(dir, name, &path);
                visited.map_err(|error| error_with_path(&path, &error))?;
            }
        }
        if !entry.is_unchanged()? {
            self.visitor.notice_change().map_err(with_path)?;
        }
        Ok(())
    }

    fn visit_child(&mut self, dir: &File, name: &CStr, path: &[u8]) -> io::Result<()> {
        let handle = match open_handle(dir.as_fd(), name.to_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return self.visitor.notice_change();
            }
            opened => opened?,
        };
        let meta = handle.metadata()?;
        if meta.is_dir() {
            self.pending_dirs.push([path, b"/"].concat());
            return Ok(());
        }
        // A socket is useless without the process that listens on it.
        if FileType::from_raw_mode(meta.mode()) == FileType::Socket {
            return Ok(());
        }
        let mut first_path = None;
        if meta.nlink() > 1 {
            let first = self.first_paths.entry(Stamp::of(&meta)).or_insert(path.to_vec());
            first_path = Some(first.as_slice()).filter(|first| *first != path);
        }
        self.visitor.visit(&Entry { path, meta: &meta, first_path, handle: &handle })
    }
}

/// Returns whether the error means that a directory was removed, or was replaced with a file or a
/// symbolic link.
fn is_directory_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

/// Builds an archive member from a file's metadata, without the file's content.
fn member_from_metadata(path: &[u8], meta: &Metadata) -> ArchiveMember {
    let nanos =
        |seconds: i64, nanos: i64| i128::from(seconds) * NANOS_PER_SECOND + i128::from(nanos);
    ArchiveMember {
        kind: match FileType::from_raw_mode(meta.mode()) {
            FileType::Directory => EntryType::Directory,
            FileType::Symlink => EntryType::Symlink,
            FileType::Fifo => EntryType::Fifo,
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            _ => EntryType::Regular,
        },
        path: path.to_vec(),
        link: Vec::new(),
        mode: meta.mode() & 0o7777,
        owner: (meta.uid(), meta.gid()),
        device: (fs::major(meta.rdev()), fs::minor(meta.rdev())),
        modified: nanos(meta.mtime(), meta.mtime_nsec()),
        accessed: nanos(meta.atime(), meta.atime_nsec()),
        attributes: Vec::new(),
        size: 0,
        extents: Vec::new(),
    }
}

fn read_extended_attributes(path: &str) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut attributes = Vec::new();
    if matches!(fs::listxattr(path, &mut [0_u8; 1]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(attributes);
    }
    let mut names = vec![0_u8; MAX_ATTRIBUTE_BYTES];
    let mut value = vec![0_u8; MAX_ATTRIBUTE_BYTES];
    let length = fs::listxattr(path, &mut names[..])?;
    for name in names[..length].split(|byte| *byte == 0).filter(|name| is_preserved_attribute(name))
    {
        match fs::getxattr(path, name, &mut value[..]) {
            Err(Errno::NODATA) => {}
            length => attributes.push((name.to_vec(), value[..length?].to_vec())),
        }
    }
    Ok(attributes)
}

/// Returns the offset and length of each part of a file that contains data. The holes of a sparse
/// file are left out.
///
/// The search also waits for a write that is in progress. That matters because a write sets the
/// file's change time when it begins, so the stamp does not show that the write goes on.
fn find_data_extents(file: &File, size: u64) -> io::Result<Vec<(u64, u64)>> {
    let seek = |to: SeekFrom| match fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(size),
        result => result.map(|offset| offset.min(size)),
    };
    let mut extents = Vec::new();
    let mut start = seek(SeekFrom::Data(0))?;
    while start < size {
        let end = seek(SeekFrom::Hole(start))?;
        // A pod may punch a hole between two searches.
        extents.extend((end > start).then(|| (start, end - start)));
        start = seek(SeekFrom::Data(end))?;
    }
    Ok(extents)
}
