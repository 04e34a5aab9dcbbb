//! Copies a directory tree as it is at one instant, although pods write to the tree.
//!
//! The copy is made in *rounds*. The first round copies everything, and each later round copies
//! only what has changed. The copy shows one instant after either of these rounds:
//!
//! - A round that finds no change. Every file was then unchanged between this round and the
//!   previous round.
//! - A round during which the writers are paused. The copy then has the files that `kill -9` would
//!   leave behind, from which a database recovers.
//!
//! The metadata is kept in memory, and the data in a [`Spool`]. If the spool is too small for the
//! whole tree, the files that have been unchanged for longest stay in their place. If such a file
//! changes before the archive is written, writing the archive fails.

mod delegations;
mod mappings;
mod spool;

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use super::header::ArchiveMember;
use super::pack::TarArchiveWriter;
use super::walk::{Entry, Stamp, Visitor, changed_error, descriptor_path, open_handle, walk};
use super::{DirectoryOpener, IfMissing, error_with_path};
use mappings::Mappings;
use spool::{Slot, Spool};

/// The kernel takes the times of files from a clock that advances in steps of up to 10 ms. So two
/// changes may get the same time, unless they are this far apart.
const CLOCK_STEP: Duration = Duration::from_millis(20);
/// The choices for [`TreeSnapshot::max_spooled_age`], from the safest to the smallest.
const SPOOLED_AGES: [Duration; 3] =
    [Duration::MAX, Duration::from_hours(7 * 24), Duration::from_hours(1)];

/// A temporary copy of one directory tree.
pub(crate) struct TreeSnapshot {
    root: Option<File>,
    /// The tree's entries, in the order in which an archive needs them.
    records: Vec<Record>,
    spool: Spool,
    /// A file that has been unchanged for longer than this stays in its place. The first round
    /// chooses the value.
    max_spooled_age: Option<Duration>,
}

/// The conditions and the result of one round.
pub(crate) struct Round<'a> {
    is_paused: bool,
    /// Called regularly. The round ends if this fails.
    check_cancelled: &'a dyn Fn() -> io::Result<()>,
    started_at: SystemTime,
    pub(crate) has_changes: bool,
    /// The time that the round would have taken during a pause.
    pub(crate) copy_time: Duration,
}

/// The copy of one entry of the tree.
struct Record {
    member: ArchiveMember,
    stamp: Stamp,
    /// Whether the copy is right for as long as the entry has this stamp.
    is_reliable: bool,
    /// Where the file's data is in the spool. `None` if the data stays in its place.
    slot: Option<Slot>,
}

impl<'a> Round<'a> {
    /// Begins a round while the writers run.
    pub(crate) fn live(check_cancelled: &'a dyn Fn() -> io::Result<()>) -> Self {
        let round = Self { is_paused: false, ..Self::paused(check_cancelled) };
        // After this wait, every further change gets a time after `started_at`.
        std::thread::sleep(CLOCK_STEP);
        round
    }

    /// Begins a round while the writers are paused. Such a round fails if it notices a change.
    pub(crate) fn paused(check_cancelled: &'a dyn Fn() -> io::Result<()>) -> Self {
        let started_at = SystemTime::now();
        let copy_time = Duration::ZERO;
        Self { is_paused: true, check_cancelled, started_at, has_changes: false, copy_time }
    }

    /// Whether the next change of a file might leave its stamp the same, because the last change is
    /// so recent.
    fn is_recent(&self, stamp: &Stamp) -> bool {
        // Some file systems store only whole seconds.
        let nanos = stamp.changed_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let is_coarse = nanos.subsec_nanos() == 0 && !self.is_paused;
        let since = self.started_at.checked_sub(Duration::from_secs(is_coarse.into()));
        stamp.has_changed_since(since.unwrap_or(SystemTime::UNIX_EPOCH))
    }
}

impl TreeSnapshot {
    /// Creates an empty snapshot, which may use `max_bytes` on the disk of `spool_dir`.
    pub(crate) fn new(spool_dir: &Path, max_bytes: u64) -> io::Result<Self> {
        let spool = Spool::create(spool_dir, max_bytes)?;
        Ok(Self { root: None, records: Vec::new(), spool, max_spooled_age: None })
    }

    /// Makes the next round see all writes that NFS clients have sent to the tree `root`. Call this
    /// before the round begins, because it can give files a new stamp.
    pub(crate) fn recall_delegations(
        &mut self,
        root: &File,
        check_cancelled: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let inodes = delegations::recall_all(root, check_cancelled)?;
        // A file may keep its stamp if the client's clock is slow, so copy the file in any case.
        for record in &mut self.records {
            record.is_reliable &= !inodes.contains(&record.stamp.inode);
        }
        Ok(())
    }

    /// Copies the entries of the tree `root` that have changed since the previous round.
    pub(crate) fn copy_changes(&mut self, root: File, round: &mut Round<'_>) -> io::Result<()> {
        let max_spooled_age = match self.max_spooled_age {
            Some(age) => age,
            None => choose_max_spooled_age(&root, self.spool.free_bytes()?)?,
        };
        self.max_spooled_age = Some(max_spooled_age);
        let mappings = match round.is_paused {
            true => Mappings::without_stamps(&root)?,
            false => Mappings::all(&root)?,
        };

        let started = Instant::now();
        let previous = std::mem::take(&mut self.records).into_iter();
        let mut copier = Copier {
            previous: previous.map(|record| (record.member.path.clone(), record)).collect(),
            records: &mut self.records,
            spool: &mut self.spool,
            max_spooled_age,
            mappings,
            round,
            sync_time: Duration::ZERO,
        };
        walk(&root, &mut copier)?;

        // The walk has not seen the remaining records, so their files are gone.
        for vanished in copier.previous.into_values() {
            copier.round.has_changes = true;
            copier.spool.release(vanished.slot);
        }
        let copy_time = started.elapsed().saturating_sub(copier.sync_time);
        copier.round.copy_time = copier.round.copy_time.saturating_add(copy_time);
        self.root = Some(root);
        Ok(())
    }

    /// Adds the copy of the tree to an archive.
    pub(crate) fn add_to(&self, archive: &mut TarArchiveWriter<'_>) -> io::Result<()> {
        let Some(root) = &self.root else { return Ok(()) };
        let mut directories = DirectoryOpener::new(root);
        for record in &self.records {
            let member = &record.member;
            let added = match record.slot {
                Some(slot) => self.spool.add_to(archive, member, slot),
                None if member.extents.is_empty() => archive.add_header(member),
                None => record.add_from_its_place(archive, &mut directories),
            };
            added.map_err(|error| error_with_path(&member.path, &error))?;
        }
        Ok(())
    }
}

impl Record {
    /// Adds a file whose data is not in the spool to an archive. Fails if the file has changed.
    fn add_from_its_place(
        &self,
        archive: &mut TarArchiveWriter<'_>,
        directories: &mut DirectoryOpener<'_>,
    ) -> io::Result<()> {
        let no_room_error = || {
            io::Error::other(
                "the file changed, and the node's disk had no room for a temporary copy of it; \
                 make room on that disk",
            )
        };
        let path = &self.member.path;
        let name_start = path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let (dir, name) = path.split_at(name_start);
        let handle = directories.open(dir, IfMissing::Fail).and_then(|dir| open_handle(dir, name));
        let handle = handle.map_err(|_| no_room_error())?;
        let check_unchanged = || match Stamp::of(&handle.metadata()?) == self.stamp {
            true => Ok(()),
            false => Err(no_room_error()),
        };
        check_unchanged()?;
        let file = File::open(descriptor_path(&handle))?;
        let added = archive.add_file(&self.member, &file, &self.member.extents);
        check_unchanged().and(added)
    }
}

/// Brings the records of a snapshot up to date, in one round.
struct Copier<'a, 'b> {
    /// The records of the previous round that this round has not visited yet, by their paths.
    previous: HashMap<Vec<u8>, Record>,
    records: &'a mut Vec<Record>,
    spool: &'a mut Spool,
    max_spooled_age: Duration,
    mappings: Mappings,
    round: &'a mut Round<'b>,
    /// The time spent on writing the changed pages of mapped files to their disk.
    sync_time: Duration,
}

impl Visitor for Copier<'_, '_> {
    fn visit(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        (self.round.check_cancelled)()?;
        let record = match self.previous.remove(entry.path) {
            Some(record) if self.is_up_to_date(&record, entry) => record,
            outdated => self.copy(entry, outdated.and_then(|record| record.slot))?,
        };
        self.records.push(record);
        Ok(())
    }

    fn notice_change(&mut self) -> io::Result<()> {
        self.round.has_changes = true;
        if self.round.is_paused { Err(changed_error()) } else { Ok(()) }
    }
}

impl Copier<'_, '_> {
    fn is_up_to_date(&self, record: &Record, entry: &Entry<'_>) -> bool {
        // If a directory is renamed, another hard link of an unchanged file may become its first.
        let first_path = record.member.kind.is_hard_link().then_some(record.member.link.as_slice());
        record.is_reliable
            && record.stamp == entry.stamp()
            && first_path == entry.first_path
            && !self.mappings.hides_writes_to(entry.meta.ino())
    }

    /// Copies an entry. `old_slot` has the entry's data from an earlier round.
    fn copy(&mut self, entry: &Entry<'_>, old_slot: Option<Slot>) -> io::Result<Record> {
        self.round.has_changes = true;
        let stamp = entry.stamp();
        let is_recent = self.round.is_recent(&stamp);
        let is_hidden = self.mappings.hides_writes_to(entry.meta.ino());
        let (member, file) = entry.open()?;
        let file = file.filter(|_| !member.extents.is_empty());

        if let Some(file) = file.as_ref().filter(|_| !is_recent) {
            let started = Instant::now();
            self.mappings.reveal_next_write_to(file, entry.meta.ino())?;
            self.sync_time = self.sync_time.saturating_add(started.elapsed());
        }

        let is_active = is_recent || is_hidden || self.round.is_paused || old_slot.is_some();
        let slot = match file.filter(|_| is_active || age(&stamp) < self.max_spooled_age) {
            Some(file) => Some(self.spool.store(&file, &member, old_slot, self.round)?),
            None => {
                self.spool.release(old_slot);
                None
            }
        };

        let is_stable = !is_recent && entry.is_unchanged()?;
        if !is_stable {
            self.notice_change()?;
        }
        Ok(Record { member, stamp, is_reliable: is_stable && !is_hidden, slot })
    }
}

/// Chooses the largest age for which all younger files fit into half of the spool. The other half
/// remains for files that grow or begin to change.
fn choose_max_spooled_age(root: &File, spool_bytes: u64) -> io::Result<Duration> {
    /// The size of the files that are younger than each of the [`SPOOLED_AGES`].
    struct Sizes([u64; SPOOLED_AGES.len()]);

    impl Visitor for Sizes {
        fn visit(&mut self, entry: &Entry<'_>) -> io::Result<()> {
            let has_data = entry.meta.is_file() && entry.first_path.is_none();
            for (size, max_age) in self.0.iter_mut().zip(SPOOLED_AGES) {
                if has_data && age(&entry.stamp()) < max_age {
                    *size += entry.meta.blocks() * 512;
                }
            }
            Ok(())
        }

        fn notice_change(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut sizes = Sizes([0; _]);
    walk(root, &mut sizes)?;
    let fitting = SPOOLED_AGES.into_iter().zip(sizes.0).find(|(_, size)| *size <= spool_bytes / 2);
    Ok(fitting.map_or(Duration::ZERO, |(age, _)| age))
}

fn age(stamp: &Stamp) -> Duration {
    stamp.changed_at.elapsed().unwrap_or_default()
}

#[cfg(test)]
mod tests;
