//! The temporary file that has the data of all files of a snapshot.
//!
//! The file has no name, so the kernel deletes it even if the agent is killed. It is sparse, so the
//! gaps between its slots need no disk space.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use skiff_util::files::progress::size;

use super::super::header::ArchiveMember;
use super::super::pack::TarArchiveWriter;
use super::Round;

/// Each slot begins at a multiple of this size, so that XFS and Btrfs can share the original's
/// blocks instead of copying them.
const ALIGNMENT_BYTES: u64 = 4096;
/// The number of bytes that are copied between two checks for cancellation and for free space.
const PIECE_BYTES: u64 = 8 << 20;
/// The spool may always grow to this size, so that a full disk does not prevent the backup of a
/// few changing files.
const MIN_BYTES: u64 = 8 << 20;

pub(super) struct Spool {
    file: File,
    /// The offset of the next new slot.
    end: u64,
    /// The number of bytes that must stay free on the spool's disk.
    floor: u64,
    max_bytes: u64,
}

/// The part of the spool that has the data of one file.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    offset: u64,
    capacity: u64,
    /// The number of bytes at the slot's start that already use disk space.
    used: u64,
}

impl Spool {
    /// Creates a spool in `dir`. The limit also counts what others write to the same disk, so
    /// spools that are created together share it.
    pub(super) fn create(dir: &Path, max_bytes: u64) -> io::Result<Self> {
        let mut spool = Self { file: tempfile::tempfile_in(dir)?, end: 0, floor: 0, max_bytes };
        spool.floor = spool.free_bytes()?.saturating_sub(max_bytes);
        Ok(spool)
    }

    /// The number of bytes by which the spool may still grow.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        let disk = fstatvfs(&self.file)?;
        Ok((disk.f_bavail * disk.f_frsize).saturating_sub(self.floor))
    }

    /// Copies the data of `member` from `source`. Overwrites the `old` slot if it is large enough.
    /// If the file shrinks meanwhile, the slot has wrong data, and the file's stamp shows that.
    pub(super) fn store(
        &mut self,
        mut source: &File,
        member: &ArchiveMember,
        old: Option<Slot>,
        round: &Round<'_>,
    ) -> io::Result<Slot> {
        let mut slot = self.slot_for(member.stored_bytes(), old);
        let mut stored = 0;
        for (start, length) in member.extents.iter().copied() {
            for offset in (start..start + length).step_by(PIECE_BYTES as usize) {
                (round.check_cancelled)()?;
                let bytes = PIECE_BYTES.min(start + length - offset);
                self.check_room((stored + bytes).saturating_sub(slot.used))?;
                source.seek(SeekFrom::Start(offset))?;
                self.file.seek(SeekFrom::Start(slot.offset + stored))?;
                io::copy(&mut source.take(bytes), &mut self.file)?;
                stored += bytes;
                slot.used = slot.used.max(stored);
            }
        }
        Ok(slot)
    }

    /// Frees the disk space of a slot, if the file system can do that.
    pub(super) fn release(&self, slot: Option<Slot>) {
        let Some(slot) = slot else { return };
        let punch_hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = fallocate(&self.file, punch_hole, slot.offset, slot.capacity);
    }

    /// Adds `member` to an archive, with the data in its slot.
    pub(super) fn add_to(
        &self,
        archive: &mut TarArchiveWriter<'_>,
        member: &ArchiveMember,
        slot: Slot,
    ) -> io::Result<()> {
        archive.add_file(member, &self.file, &[(slot.offset, member.stored_bytes())])
    }

    fn slot_for(&mut self, bytes: u64, old: Option<Slot>) -> Slot {
        if let Some(old) = old.filter(|old| old.capacity >= bytes) {
            return old;
        }
        self.release(old);
        // Leave room for the file to grow.
        let capacity = (bytes + bytes / 4).next_multiple_of(ALIGNMENT_BYTES);
        let slot = Slot { offset: self.end, capacity, used: 0 };
        self.end += capacity;
        slot
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if self.end <= MIN_BYTES || bytes <= self.free_bytes()? {
            return Ok(());
        }
        let message = format!(
            "the node's disk has only {} for a temporary copy of the files that change; make room \
             on that disk",
            size(self.max_bytes)
        );
        Err(io::Error::new(ErrorKind::StorageFull, message))
    }
}
