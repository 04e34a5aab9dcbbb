//! Packs a directory tree into a tar archive.
//!
//! Pods may write to the tree meanwhile. Such changes are handled as in `tar`. A file that
//! disappears is left out. A file that grows is cut off, and a file that shrinks is filled with
//! zeros. [`ChangedFiles`] lists these files.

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

use super::changes::{ChangeKind, ChangedFiles, changed_at};
use super::header::{ArchiveMember, BLOCK_BYTES, NANOS_PER_SECOND, padding_length};
use super::{DirectoryOpener, error_with_path, is_preserved_attribute};

/// The size of the chunks in which an archive is passed from one thread to another.
const CHUNK_BYTES: usize = 512 << 10;
/// The kernel's size limit for the value of an extended attribute, and for the list of a file's
/// attribute names.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Identifies a file by its device, its inode number and its change time. The change time is needed
/// because a new file may get the inode number of a deleted file.
type FileId = (u64, u64, (i64, i64));

/// Estimates the size in bytes of the archive of the tree at `root`. Returns zero only if the tree
/// is empty.
pub(crate) fn estimate_archive_size(root: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    let add = |entry: &skiff_files::tree::Entry<'_>| {
        let data = (entry.stat.st_size as u64).min(entry.stat.st_blocks as u64 * BLOCK_BYTES);
        // A file with several hard links is stored only once, so each link counts for a share of
        // its size.
        let data = (u128::from(data) / u128::from(entry.stat.st_nlink.max(1))) as u64;
        bytes +=
            3 * BLOCK_BYTES + if entry.is_dir() { 0 } else { data.next_multiple_of(BLOCK_BYTES) };
        Ok(true)
    };
    skiff_files::tree::walk(root, add, |_, _| Ok(())).map(|()| bytes)
}

/// Writes a tar archive, and passes it to a callback in chunks.
pub(crate) struct TarArchiveWriter<'a> {
    send: &'a mut dyn FnMut(Bytes) -> io::Result<()>,
    chunk: BytesMut,
    filled_bytes: usize,
    /// The chunks that were sent. A chunk is reused after its receiver has dropped it, because new
    /// memory causes page faults.
    sent_chunks: VecDeque<Bytes>,
    /// The first path in the archive of each file that has several hard links.
    first_paths: HashMap<FileId, Vec<u8>>,
    changes: ChangedFiles,
}

impl<'a> TarArchiveWriter<'a> {
    pub(crate) fn new(send: &'a mut dyn FnMut(Bytes) -> io::Result<()>) -> Self {
        let chunk = BytesMut::zeroed(CHUNK_BYTES);
        let changes = ChangedFiles::starting_now();
        Self {
            send,
            chunk,
            filled_bytes: 0,
            sent_chunks: VecDeque::new(),
            first_paths: HashMap::new(),
            changes,
        }
    }

    /// Adds the directory `root` and everything in it to the archive. In the archive, `root` has
    /// the name `./`.
    pub(crate) fn add_tree(&mut self, root: &File) -> io::Result<()> {
        let mut directories = DirectoryOpener::new(root);
        let mut pending_dirs = vec![b"./".to_vec()];
        while let Some(path) = pending_dirs.pop() {
            let opened = match directories.open(&path, false) {
                Ok(dir) => File::from(dir.try_clone_to_owned()?),
                Err(error) if is_directory_gone(&error) => {
                    self.changes.record_change(ChangeKind::Vanished, &path);
                    continue;
                }
                Err(error) => return Err(error_with_path(&path, &error)),
            };
            let dir = opened.as_fd();
            let before = opened.metadata()?;
            self.add_directory_entry(dir, c".", &path)
                .map_err(|error| error_with_path(&path, &error))?;
            for entry in Dir::read_from(dir)? {
                let entry = entry?;
                let name = entry.file_name();
                let path = [path.as_slice(), name.to_bytes()].concat();
                if name != c"." && name != c".." {
                    let added = self.add_directory_entry(dir, name, &path);
                    let subdirectory = added.map_err(|error| error_with_path(&path, &error))?;
                    pending_dirs.extend(subdirectory);
                }
            }
            self.changes.record_if_modified(&opened, &before, &path)?;
        }
        Ok(())
    }

    /// Writes the two empty blocks that mark the archive as complete, and sends the last chunk.
    /// Returns the files that changed during packing.
    pub(crate) fn finish(mut self) -> io::Result<ChangedFiles> {
        self.write_bytes(&[0; 2 * BLOCK_BYTES as usize])?;
        (self.send)(self.chunk.freeze().slice(..self.filled_bytes))?;
        Ok(self.changes)
    }

    /// Adds one directory entry to the archive. A subdirectory is not added yet. Instead, its path
    /// is returned, so that the caller can add it later together with its content.
    fn add_directory_entry(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        path: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        // Use an `O_PATH` descriptor, because it does not really open a device or a pipe. It also
        // keeps referring to the same file if a pod replaces the directory entry.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = match fs::openat(dir, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => {
                self.changes.record_change(ChangeKind::Vanished, path);
                return Ok(None);
            }
            opened => File::from(opened?),
        };
        let meta = handle.metadata()?;
        if meta.is_dir() && name != c"." {
            return Ok(Some([path, b"/"].concat()));
        }
        let Some(mut member) = member_from_metadata(path, &meta) else { return Ok(None) };
        if !meta.is_dir() && meta.nlink() > 1 {
            let id = (meta.dev(), meta.ino(), changed_at(&meta));
            let first = self.first_paths.entry(id).or_insert(path.to_vec());
            if first.as_slice() != path {
                member.kind = EntryType::Link;
                member.link = first.clone();
                return self.write_bytes(&member.encode()?).map(|()| None);
            }
        }
        let descriptor_path = format!("/proc/self/fd/{}", handle.as_raw_fd());
        member.attributes = read_extended_attributes(&descriptor_path)?;
        if meta.is_file() {
            return self
                .add_regular_file(member, &File::open(descriptor_path)?, &meta)
                .map(|()| None);
        }
        if meta.is_symlink() {
            member.link = fs::readlinkat(&handle, c"", Vec::new())?.into_bytes();
        }
        self.write_bytes(&member.encode()?).map(|()| None)
    }

    fn add_regular_file(
        &mut self,
        mut member: ArchiveMember,
        file: &File,
        meta: &Metadata,
    ) -> io::Result<()> {
        member.size = meta.len();
        member.extents = find_data_extents(file, meta)?;
        self.write_bytes(&member.encode()?)?;
        let mut has_shrunk = false;
        for (mut offset, length) in member.extents.iter().copied() {
            let end = offset + length;
            while offset < end {
                let buffer = self.next_free_buffer(end - offset)?;
                let mut count = file.read_at(buffer, offset)?;
                if count == 0 {
                    buffer.fill(0);
                    count = buffer.len();
                    has_shrunk = true;
                }
                self.filled_bytes += count;
                offset += count as u64;
            }
        }
        match has_shrunk {
            true => self.changes.record_change(ChangeKind::Shrank, &member.path),
            false => self.changes.record_if_modified(file, meta, &member.path)?,
        }
        self.write_bytes(&[0; BLOCK_BYTES as usize][..padding_length(member.stored_bytes())])
    }

    fn write_bytes(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let buffer = self.next_free_buffer(bytes.len() as u64)?;
            let (part, rest) = bytes.split_at(buffer.len());
            buffer.copy_from_slice(part);
            self.filled_bytes += part.len();
            bytes = rest;
        }
        Ok(())
    }

    /// Returns the free part of the current chunk, but at most `wanted` bytes. If the chunk is
    /// full, it is sent first and a new chunk is started.
    fn next_free_buffer(&mut self, wanted: u64) -> io::Result<&mut [u8]> {
        if self.filled_bytes == CHUNK_BYTES {
            let full = std::mem::take(&mut self.chunk).freeze();
            self.sent_chunks.push_back(full.clone());
            (self.send)(full)?;
            let reusable = self.sent_chunks.pop_front_if(|oldest| oldest.is_unique());
            self.chunk = reusable.map_or_else(|| BytesMut::zeroed(CHUNK_BYTES), BytesMut::from);
            self.filled_bytes = 0;
        }
        let length = wanted.min((CHUNK_BYTES - self.filled_bytes) as u64) as usize;
        Ok(&mut self.chunk[self.filled_bytes..][..length])
    }
}

/// Returns whether the error means that a directory was removed, or was replaced with a file or a
/// symbolic link.
fn is_directory_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

/// Builds an archive member from a file's metadata, without the file's content. Returns `None` for
/// a socket, because a socket is useless without the process that listens on it.
fn member_from_metadata(path: &[u8], meta: &Metadata) -> Option<ArchiveMember> {
    let nanos =
        |seconds: i64, nanos: i64| i128::from(seconds) * NANOS_PER_SECOND + i128::from(nanos);
    Some(ArchiveMember {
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
fn find_data_extents(file: &File, meta: &Metadata) -> io::Result<Vec<(u64, u64)>> {
    let size = meta.len();
    if meta.blocks() * BLOCK_BYTES >= size {
        return Ok(vec![(0, size)]);
    }
    let seek = |to: SeekFrom| match fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(size),
        result => result.map(|offset| offset.min(size)),
    };
    let mut extents = Vec::new();
    let mut start = seek(SeekFrom::Data(0))?;
    while start < size {
        let end = seek(SeekFrom::Hole(start))?;
        extents.push((start, end - start));
        start = seek(SeekFrom::Data(end))?;
    }
    Ok(extents)
}
