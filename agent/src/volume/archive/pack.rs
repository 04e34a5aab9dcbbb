//! Writes a tar archive, either of a directory tree that nobody changes or of single members.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::SystemTime;

use bytes::{Bytes, BytesMut};

use super::header::{ArchiveMember, BLOCK_BYTES, padding_length};
use super::walk::{Entry, Visitor, changed_error, walk};

/// The size of the chunks in which an archive is passed from one thread to another.
const CHUNK_BYTES: usize = 512 << 10;

/// Estimates the size in bytes of the archive of the tree at `root`. Returns zero only if the tree
/// is empty.
pub(crate) fn estimate_archive_size(root: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    let add = |entry: &skiff_util::files::tree::Entry<'_>| {
        let data = (entry.stat.st_size as u64).min(entry.stat.st_blocks as u64 * BLOCK_BYTES);
        // A file with several hard links is stored only once, so each link counts for a share of
        // its size.
        let data = (u128::from(data) / u128::from(entry.stat.st_nlink.max(1))) as u64;
        bytes +=
            3 * BLOCK_BYTES + if entry.is_dir() { 0 } else { data.next_multiple_of(BLOCK_BYTES) };
        Ok(true)
    };
    skiff_util::files::tree::walk(root, add, |_, _| Ok(())).map(|()| bytes)
}

/// Writes a tar archive, and passes it to a callback in chunks.
pub(crate) struct TarArchiveWriter<'a> {
    send: &'a mut dyn FnMut(Bytes) -> io::Result<()>,
    chunk: BytesMut,
    filled_bytes: usize,
    /// The chunks that were sent. A chunk is reused after its receiver has dropped it, because new
    /// memory causes page faults.
    sent_chunks: VecDeque<Bytes>,
}

impl<'a> TarArchiveWriter<'a> {
    pub(crate) fn new(send: &'a mut dyn FnMut(Bytes) -> io::Result<()>) -> Self {
        let chunk = BytesMut::zeroed(CHUNK_BYTES);
        Self { send, chunk, filled_bytes: 0, sent_chunks: VecDeque::new() }
    }

    /// Adds the directory `root` and everything in it, as it is at this moment. Fails if a file
    /// changes before it has been read. In the archive, `root` has the name `./`.
    pub(crate) fn add_tree(&mut self, root: &File) -> io::Result<()> {
        walk(root, &mut TreePacker { archive: self, started_at: SystemTime::now() })
    }

    /// Writes the two empty blocks that mark the archive as complete, and sends the last chunk.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.write_bytes(&[0; 2 * BLOCK_BYTES as usize])?;
        (self.send)(self.chunk.freeze().slice(..self.filled_bytes))
    }

    /// Adds a member that has no data, such as a directory.
    pub(super) fn add_header(&mut self, member: &ArchiveMember) -> io::Result<()> {
        self.write_bytes(&member.encode()?)
    }

    /// Adds a regular file. Its data is in `source`, at the given offsets and lengths.
    pub(super) fn add_file(
        &mut self,
        member: &ArchiveMember,
        source: &File,
        extents: &[(u64, u64)],
    ) -> io::Result<()> {
        self.add_header(member)?;
        for (mut offset, length) in extents.iter().copied() {
            let end = offset + length;
            while offset < end {
                let count = source.read_at(self.next_free_buffer(end - offset)?, offset)?;
                if count == 0 {
                    return Err(changed_error());
                }
                self.filled_bytes += count;
                offset += count as u64;
            }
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

/// Adds each entry of a tree to an archive, unless the entry has changed since `started_at`.
struct TreePacker<'a, 'b> {
    archive: &'a mut TarArchiveWriter<'b>,
    started_at: SystemTime,
}

impl Visitor for TreePacker<'_, '_> {
    fn visit(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        match entry.open()? {
            (member, Some(file)) => self.archive.add_file(&member, &file, &member.extents)?,
            (member, None) => self.archive.add_header(&member)?,
        }
        if entry.stamp().has_changed_since(self.started_at) || !entry.is_unchanged()? {
            return self.notice_change();
        }
        Ok(())
    }

    fn notice_change(&mut self) -> io::Result<()> {
        Err(changed_error())
    }
}
