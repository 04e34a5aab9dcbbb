//! Packs a directory tree.
//!
//! Pods may write meanwhile. Then a file that vanishes is left out, and one that changes its
//! length is cut or filled with zeros, as by `tar`. [`Changes`] names them.

use std::collections::{HashMap, VecDeque};
use std::ffi::CStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use rustix::fs::{self, Dir, FileType, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use tar::EntryType;

use super::changes::{Change, Changes, changed_at};
use super::header::{BLOCK, Member, SECOND, padding};
use super::{Directories, at, is_kept_attribute};

/// Size of the pieces of an archive. Each one passes between threads.
const PIECE: usize = 512 << 10;
/// The kernel's limit for an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES: usize = 64 << 10;

/// Device, inode and time of change: a new file may get the inode of a deleted one.
type FileId = (u64, u64, (i64, i64));

/// The approximate length of a tree's archive; zero only for an empty tree.
pub(crate) fn measure(root: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    let add = |entry: &skiff_files::tree::Entry<'_>| {
        let data = (entry.stat.st_size as u64).min(entry.stat.st_blocks as u64 * BLOCK);
        // A file with several names is stored once.
        let data = (u128::from(data) / u128::from(entry.stat.st_nlink.max(1))) as u64;
        bytes += 3 * BLOCK + if entry.is_dir() { 0 } else { data.next_multiple_of(BLOCK) };
        Ok(true)
    };
    skiff_files::tree::walk(root, add, |_, _| Ok(())).map(|()| bytes)
}

/// Writes an archive in pieces.
pub(crate) struct Packer<'a> {
    send: &'a mut dyn FnMut(Bytes) -> io::Result<()>,
    piece: BytesMut,
    filled: usize,
    /// Pieces to use again when their receiver has dropped them; new memory costs page faults.
    sent: VecDeque<Bytes>,
    /// The first path of each file with several names.
    linked: HashMap<FileId, Vec<u8>>,
    changes: Changes,
}

impl<'a> Packer<'a> {
    pub(crate) fn new(send: &'a mut dyn FnMut(Bytes) -> io::Result<()>) -> Self {
        let piece = BytesMut::zeroed(PIECE);
        let changes = Changes::from_now();
        Self { send, piece, filled: 0, sent: VecDeque::new(), linked: HashMap::new(), changes }
    }

    /// Adds the directory `root` as `./`, and everything in it.
    pub(crate) fn add_tree(&mut self, root: &File) -> io::Result<()> {
        let mut directories = Directories::new(root);
        let mut waiting = vec![b"./".to_vec()];
        while let Some(path) = waiting.pop() {
            let opened = match directories.open(&path, false) {
                Ok(dir) => File::from(dir.try_clone_to_owned()?),
                Err(error) if is_gone(&error) => {
                    self.changes.note(Change::Vanished, &path);
                    continue;
                }
                Err(error) => return Err(at(&path, &error)),
            };
            let dir = opened.as_fd();
            let before = opened.metadata()?;
            self.add(dir, c".", &path).map_err(|error| at(&path, &error))?;
            for entry in Dir::read_from(dir)? {
                let entry = entry?;
                let name = entry.file_name();
                let path = [path.as_slice(), name.to_bytes()].concat();
                if name != c"." && name != c".." {
                    waiting.extend(self.add(dir, name, &path).map_err(|error| at(&path, &error))?);
                }
            }
            self.changes.check(&opened, &before, &path)?;
        }
        Ok(())
    }

    /// Marks the archive as whole.
    pub(crate) fn finish(mut self) -> io::Result<Changes> {
        self.write(&[0; 2 * BLOCK as usize])?;
        (self.send)(self.piece.freeze().slice(..self.filled))?;
        Ok(self.changes)
    }

    /// Adds one file, or returns the path of a subdirectory, which has to wait for its content.
    fn add(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        path: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        // A handle opens no device or pipe, and stays with its file if a pod replaces the name.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = match fs::openat(dir, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => {
                self.changes.note(Change::Vanished, path);
                return Ok(None);
            }
            opened => File::from(opened?),
        };
        let meta = handle.metadata()?;
        if meta.is_dir() && name != c"." {
            return Ok(Some([path, b"/"].concat()));
        }
        let Some(mut member) = describe(path, &meta) else { return Ok(None) };
        if !meta.is_dir() && meta.nlink() > 1 {
            let id = (meta.dev(), meta.ino(), changed_at(&meta));
            let first = self.linked.entry(id).or_insert(path.to_vec());
            if first.as_slice() != path {
                (member.kind, member.link) = (EntryType::Link, first.clone());
                return self.write(&member.encode()?).map(|()| None);
            }
        }
        let own = format!("/proc/self/fd/{}", handle.as_raw_fd());
        member.attributes = attributes(&own)?;
        if meta.is_file() {
            return self.add_data(member, &File::open(own)?, &meta).map(|()| None);
        }
        if meta.is_symlink() {
            member.link = fs::readlinkat(&handle, c"", Vec::new())?.into_bytes();
        }
        self.write(&member.encode()?).map(|()| None)
    }

    fn add_data(&mut self, mut member: Member, file: &File, meta: &Metadata) -> io::Result<()> {
        (member.size, member.extents) = (meta.len(), extents(file, meta)?);
        self.write(&member.encode()?)?;
        let mut has_shrunk = false;
        for (mut offset, length) in member.extents.iter().copied() {
            let end = offset + length;
            while offset < end {
                let room = self.room(end - offset)?;
                let mut count = file.read_at(room, offset)?;
                if count == 0 {
                    room.fill(0);
                    (count, has_shrunk) = (room.len(), true);
                }
                self.filled += count;
                offset += count as u64;
            }
        }
        match has_shrunk {
            true => self.changes.note(Change::Shrank, &member.path),
            false => self.changes.check(file, meta, &member.path)?,
        }
        self.write(&[0; BLOCK as usize][..padding(member.stored())])
    }

    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = self.room(bytes.len() as u64)?;
            let (part, rest) = bytes.split_at(room.len());
            room.copy_from_slice(part);
            self.filled += part.len();
            bytes = rest;
        }
        Ok(())
    }

    /// Room for up to `wanted` bytes. Sends the piece if it is full.
    fn room(&mut self, wanted: u64) -> io::Result<&mut [u8]> {
        if self.filled == PIECE {
            let full = std::mem::take(&mut self.piece).freeze();
            self.sent.push_back(full.clone());
            (self.send)(full)?;
            let free = self.sent.pop_front_if(|oldest| oldest.is_unique());
            self.piece = free.map_or_else(|| BytesMut::zeroed(PIECE), BytesMut::from);
            self.filled = 0;
        }
        let length = wanted.min((PIECE - self.filled) as u64) as usize;
        Ok(&mut self.piece[self.filled..][..length])
    }
}

/// Whether a directory was removed, or replaced by a file or link.
fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

/// A member without content. `None` for a socket, which ends with its process.
fn describe(path: &[u8], meta: &Metadata) -> Option<Member> {
    let nanos = |seconds: i64, nanos: i64| i128::from(seconds) * SECOND + i128::from(nanos);
    Some(Member {
        kind: match FileType::from_raw_mode(meta.mode()) {
            FileType::RegularFile => EntryType::Regular,
            FileType::Directory => EntryType::Directory,
            FileType::Symlink => EntryType::Symlink,
            FileType::Fifo => EntryType::Fifo,
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            FileType::Socket | FileType::Unknown => return None,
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
    })
}

fn attributes(path: &str) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut found = Vec::new();
    if matches!(fs::listxattr(path, &mut [0_u8; 1]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(found);
    }
    let mut names = vec![0_u8; ATTRIBUTE_BYTES];
    let mut value = vec![0_u8; ATTRIBUTE_BYTES];
    let length = fs::listxattr(path, &mut names[..])?;
    for name in names[..length].split(|byte| *byte == 0).filter(|name| is_kept_attribute(name)) {
        match fs::getxattr(path, name, &mut value[..]) {
            Err(Errno::NODATA) => {}
            length => found.push((name.to_vec(), value[..length?].to_vec())),
        }
    }
    Ok(found)
}

/// Offset and length of each part of a file that is no hole.
fn extents(file: &File, meta: &Metadata) -> io::Result<Vec<(u64, u64)>> {
    let size = meta.len();
    if meta.blocks() * BLOCK >= size {
        return Ok(vec![(0, size)]);
    }
    let seek = |to: SeekFrom| match fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(size),
        found => found.map(|offset| offset.min(size)),
    };
    let mut found = Vec::new();
    let mut start = seek(SeekFrom::Data(0))?;
    while start < size {
        let end = seek(SeekFrom::Hole(start))?;
        found.push((start, end - start));
        start = seek(SeekFrom::Data(end))?;
    }
    Ok(found)
}
