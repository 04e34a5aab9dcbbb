//! Saves the applied state in a `sled` database, which is called the *state tree*.
//!
//! The tree has three kinds of rows, and the first byte of a row's key tells the kind. There are
//! entries (by key), events (by revision), and one summary with the count and the digest of all
//! entries.
//!
//! This module works around several problems of `sled` 0.34:
//! - An open tree needs tens of megabytes and up to eight threads. A closed tree needs nothing,
//!   once the allocator has returned the memory. So the tree is open only while it is read or
//!   saved, which is rare.
//! - The `flush` of `sled` does not call `fsync`. So this module syncs the tree's files after each
//!   save.
//! - A damaged tree can make `sled` panic, which stops the process. So checksums of the tree's
//!   files are kept between uses ([`checksums`]), and a tree that does not match its checksums is
//!   never opened.
//! - If a crash interrupts a save, the tree contains a mix of old and new rows. So a durable marker
//!   file exists next to the tree whenever the tree is in use. If the store finds the marker at
//!   startup, it discards the tree. The snapshot and the log contain the same data, except for the
//!   watch history.
//! - `sled` puts values that are larger than a quarter of a segment into separate files, and leaks
//!   those files. So records are split into rows of 16 KiB, and segments have 256 KiB. A page with
//!   several full rows still gets a separate file. So the checkpointer measures all files, and
//!   replaces a tree that has grown too large.
//! - `sled` deadlocks if the disk is so slow that writes occupy all seven of its worker threads.
//!   The calling thread then holds a lock that the workers need, and waits for a worker to shrink
//!   the file. So a save waits for the disk after every few rows. A save also uses no batches,
//!   because batches cause additional writes. The marker file makes the save atomic instead.
//! - After a failed write, closing the tree can block forever, while it holds a lock that all trees
//!   share. So such a tree is abandoned without being closed. That leaks its memory, so the tree is
//!   not opened again until the process restarts.

use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sled::Db;

use super::{
    StateError, StateStore, StateUpdate, UnverifiedStoreData, checksums, decode_meta, encode_meta,
};
use crate::disk_error::DiskError;
use crate::encryption::Cipher;
use crate::log::engine::write_durably;
use crate::types::{Event, Revision};
use crate::wire::{self, WireError};

const META_KEY: &[u8] = b"m";
const ENTRY_PREFIX: u8 = b'e';
const EVENT_PREFIX: u8 = b'h';

/// The maximum size in bytes of one row's value in the `sled` database. A larger entry or event is
/// split into several rows.
const ROW_BYTES: usize = 16 << 10;
const SEGMENT_BYTES: usize = 256 << 10;
const CACHE_BYTES: u64 = 1 << 20;

/// The `sled` database is flushed to disk after this many rows, or after `FLUSH_BYTES` bytes.
/// Frequent flushes prevent a deadlock that occurs if all seven of `sled`'s threads are busy
/// writing. In measurements, these limits kept at most five threads busy, including those that
/// rewrote pages. Lower limits would delay a shutdown on a slow disk.
const FLUSH_ROWS: usize = 64;
const FLUSH_BYTES: usize = 48 << 10;

/// `sled` closes a database's files in the background. This is the maximum number of times to check
/// whether it has finished.
const CLOSE_TRIES: u32 = 400;
/// The pause between two checks whether `sled` has closed its files.
const CLOSE_PAUSE: Duration = Duration::from_millis(5);

/// The saved state in a `sled` database in one directory. The database is open only during a load
/// or a save.
pub(crate) struct SledStateDatabase {
    dir: PathBuf,
    cipher: Arc<Cipher>,
    is_abandoned: Cell<bool>,
}

impl SledStateDatabase {
    /// Creates a handle for the `sled` database in `dir`, without opening it. The database does not
    /// have to exist yet.
    pub(crate) fn new(dir: &Path, cipher: Arc<Cipher>) -> Self {
        Self { dir: dir.to_path_buf(), cipher, is_abandoned: false.into() }
    }

    /// Returns the path of the marker file that exists while the `sled` database is in use.
    fn in_use_marker_file_path(&self) -> PathBuf {
        self.dir.with_extension("busy")
    }

    /// Returns the path of the file with the checksums of the `sled` database's files. The
    /// checksums are valid only while the database is closed.
    fn checksums_path(&self) -> PathBuf {
        self.dir.with_extension("sums")
    }

    fn open(&self) -> Result<Db, StateError> {
        if self.is_abandoned.get() {
            let reason = DiskError::new(
                "the tree was disabled after an earlier disk error; a restart enables it again",
            );
            return Err(StateError::Io { doing: "opened", reason });
        }
        sled::Config::new()
            .path(&self.dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .mode(sled::Mode::LowSpace)
            .open()
            .map_err(|error| database_io_error("opened", &error))
    }

    /// Opens the `sled` database, runs `work` on it, and closes it again. After a success, no
    /// thread writes to the database's files any more, and their checksums are durable.
    fn with_open_database<T>(
        &self,
        work: impl FnOnce(&Db) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let db = self.open()?;
        let result = work(&db);
        if let Err(StateError::Io { .. }) = result {
            self.leak_database_without_closing(db);
            return result;
        }
        drop(db);
        self.wait_until_closed()?;
        skiff_util::malloc::trim();
        let result = result?;
        checksums::record_checksums(&self.dir, &self.checksums_path())
            .map_err(|error| database_io_error("synced", &error))?;
        Ok(result)
    }

    fn leak_database_without_closing(&self, db: Db) {
        std::mem::forget(db);
        self.is_abandoned.set(true);
        // Truncate the database file to free its space. Deleting the file would not free the space,
        // because the database is never closed, and so keeps the file open.
        let _ = File::options().write(true).truncate(true).open(self.dir.join("db"));
    }

    /// Waits until `sled` has closed the database. `sled` holds a lock on its file while any of its
    /// threads may write to the file. So this method waits for that lock.
    fn wait_until_closed(&self) -> Result<(), StateError> {
        let file =
            File::open(self.dir.join("db")).map_err(|error| database_io_error("closed", &error))?;
        for _ in 0..CLOSE_TRIES {
            match file.try_lock() {
                // Unlock explicitly. A child process that is just starting has a copy of the file
                // descriptor, and would keep the lock if the file were only closed.
                Ok(()) => {
                    return file.unlock().map_err(|error| database_io_error("closed", &error));
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(CLOSE_PAUSE),
                Err(TryLockError::Error(error)) => return Err(database_io_error("closed", &error)),
            }
        }
        let reason = DiskError::new("its database file is still locked");
        Err(StateError::Io { doing: "closed", reason })
    }

    fn read_state(&self, db: &Db) -> Result<UnverifiedStoreData, StateError> {
        let mut state = UnverifiedStoreData::default();
        if let Some(bytes) = db.get(META_KEY).map_err(|error| database_io_error("read", &error))? {
            state.meta = Some(decode_meta(&bytes).map_err(|error| tree_damaged_error(&error))?);
        }
        read_database_records_of_kind(db, ENTRY_PREFIX, |name, bytes| {
            let entry = Arc::new(
                wire::decode_entry(bytes, &self.cipher)
                    .map_err(|error| tree_damaged_error(&error))?,
            );
            if entry.key.as_bytes() != name {
                return Err(StateError::Damaged(format!(
                    "the entry {} is stored under a different key than its own",
                    entry.key
                )));
            }
            state.entries.insert(entry.key.clone(), entry);
            Ok(())
        })?;
        read_database_records_of_kind(db, EVENT_PREFIX, |_, bytes| {
            state.events.push(
                wire::decode_event(bytes, &self.cipher)
                    .map_err(|error| tree_damaged_error(&error))?,
            );
            Ok(())
        })?;
        Ok(state)
    }

    fn write_update(&self, db: &Db, save: &StateUpdate) -> Result<(), StateError> {
        let mut writer = RowWriter { db, rows: 0, bytes: 0 };
        for change in &save.changes {
            let old_rows =
                change.old.as_ref().map_or(0, |old| row_count(wire::entry_frame_len(old)));
            match (&change.new, &change.old) {
                (Some(new), _) => {
                    let frame = wire::encode_entry(new, &self.cipher)
                        .map_err(|error| database_io_error("encrypted", &error))?;
                    writer.put_record(ENTRY_PREFIX, new.key.as_bytes(), &frame, old_rows)?;
                }
                (None, Some(old)) => {
                    writer.put_record(ENTRY_PREFIX, old.key.as_bytes(), &[], old_rows)?
                }
                (None, None) => {}
            }
        }
        for (event, index, count) in enumerate_events_per_revision(&save.events) {
            if event.revision > save.meta.floor {
                let frame = wire::encode_event(event, index, count, &self.cipher)
                    .map_err(|error| database_io_error("encrypted", &error))?;
                writer.put_record(EVENT_PREFIX, &event_name(event.revision, index), &frame, 0)?;
            }
        }
        // Delete the saved watch events that are now too old, which are those up to the revision
        // `floor`.
        let first_kept_key =
            row_key(EVENT_PREFIX, &event_name(Revision(save.meta.floor.0 + 1), 0), 0);
        for key in db.range(vec![EVENT_PREFIX]..first_kept_key).keys() {
            writer.set_row(&key.map_err(|error| database_io_error("read", &error))?, None)?;
        }
        writer.set_row(META_KEY, Some(&encode_meta(&save.meta)))?;
        writer.flush()
    }
}

impl StateStore for SledStateDatabase {
    fn load(&mut self) -> Result<UnverifiedStoreData, StateError> {
        let marker = self.in_use_marker_file_path();
        if marker.exists() {
            return Err(StateError::Damaged(
                "the store's database may be only partly written, because the tree was in use \
                 when the previous process exited"
                    .into(),
            ));
        }
        if !self.dir.exists() {
            return Ok(UnverifiedStoreData::default());
        }
        if !checksums::verify_checksums(&self.dir, &self.checksums_path())
            .map_err(|error| database_io_error("read", &error))?
        {
            return Err(StateError::Damaged(
                "the store's database has changed on disk: its files do not match their checksums"
                    .into(),
            ));
        }
        // Create the file that marks the database as in use. The file needs no sync here. It
        // survives a crash of the process anyway. If a power failure loses it, the checksums still
        // reveal any change to the database's files.
        std::fs::write(&marker, b"").map_err(|error| database_io_error("opened", &error))?;
        let state = self.with_open_database(|db| self.read_state(db))?;
        remove_file_if_exists(&marker)?;
        Ok(state)
    }

    fn save(&mut self, save: &StateUpdate) -> Result<(), StateError> {
        let marker = self.in_use_marker_file_path();
        write_durably(&marker, b"").map_err(|error| database_io_error("opened", &error))?;
        self.with_open_database(|db| self.write_update(db, save))?;
        remove_file_if_exists(&marker)
    }

    fn delete_all(&mut self) -> Result<(), StateError> {
        skiff_util::files::remove_tree(&self.dir)
            .map_err(|error| database_io_error("removed", &error))?;
        remove_file_if_exists(&self.checksums_path())?;
        remove_file_if_exists(&self.in_use_marker_file_path())
    }

    fn size_bytes(&self) -> u64 {
        let files = checksums::list_files_recursively(&self.dir).unwrap_or_default();
        let metadata = files.iter().filter_map(|file| file.metadata().ok());
        // Count the holes in sparse files too, because computing the checksums has to read them.
        metadata.map(|file| file.len().max(file.blocks() * 512)).sum()
    }
}

/// Writes rows to the `sled` database, and flushes regularly so that only little data waits for the
/// disk at any time.
struct RowWriter<'a> {
    db: &'a Db,
    /// The number of database rows that were written since the last flush.
    rows: usize,
    /// The total size of the database rows that were written since the last flush.
    bytes: usize,
}

impl RowWriter<'_> {
    /// Writes `record` in place of an old record that occupies `old_rows` rows. If `record` is
    /// empty, the old record is deleted.
    fn put_record(
        &mut self,
        kind: u8,
        name: &[u8],
        record: &[u8],
        old_rows: u32,
    ) -> Result<(), StateError> {
        let mut chunks = record.chunks(ROW_BYTES);
        for number in 0..row_count(record.len()).max(old_rows) {
            self.set_row(&row_key(kind, name, number), chunks.next())?;
        }
        Ok(())
    }

    /// Writes `value` to the row `key`, or removes the row if `value` is `None`.
    fn set_row(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StateError> {
        let replaced = match value {
            Some(value) => self.db.insert(key, value),
            None => self.db.remove(key),
        };
        let old =
            replaced.map_err(|error| database_io_error("written", &error))?.unwrap_or_default();
        self.rows += 1;
        self.bytes += value.unwrap_or_default().len().max(old.len());
        if self.rows < FLUSH_ROWS && self.bytes < FLUSH_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.rows = 0;
        self.bytes = 0;
        self.db.flush().map(drop).map_err(|error| database_io_error("flushed", &error))
    }
}

/// Reads all saved entries or all saved events from the database, as `kind` selects. A large record
/// is stored in several rows, which this function concatenates. Calls `on_record` with the name and
/// the bytes of each record.
fn read_database_records_of_kind(
    db: &Db,
    kind: u8,
    mut on_record: impl FnMut(&[u8], &[u8]) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let mut name = Vec::new();
    let mut record = Vec::new();
    for pair in db.scan_prefix([kind]) {
        let (key, chunk) = pair.map_err(|error| database_io_error("read", &error))?;
        let (body, number) = key[1..]
            .split_last_chunk::<4>()
            .ok_or_else(|| tree_damaged_error(&WireError::Length))?;
        if u32::from_be_bytes(*number) == 0 {
            if !record.is_empty() {
                on_record(&name, &record)?;
            }
            // Row number 0 starts the next record, so take the record's name from the row's key.
            // For a key-value entry, remove the zero byte that follows the name. An event's name
            // has no such byte.
            name = match body.strip_suffix(&[0]) {
                Some(entry_name) if kind == ENTRY_PREFIX => entry_name.to_vec(),
                _ => body.to_vec(),
            };
            record.clear();
        }
        record.extend_from_slice(&chunk);
    }
    if record.is_empty() { Ok(()) } else { on_record(&name, &record) }
}

/// Builds the key of one row in the `sled` database. A stored entry or watch event is split into
/// numbered rows. The key consists of `kind`, the entry's or event's `name`, and the row's
/// `number`.
///
/// An entry's name is followed by a zero byte. This keeps the rows of two entries apart even if one
/// name is a prefix of the other. It works because names contain no zero bytes. An event's name
/// needs no such byte, because it has a fixed length.
fn row_key(kind: u8, name: &[u8], number: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + name.len() + 5);
    key.push(kind);
    key.extend_from_slice(name);
    if kind == ENTRY_PREFIX {
        key.push(0);
    }
    key.extend_from_slice(&number.to_be_bytes());
    key
}

fn row_count(frame_len: usize) -> u32 {
    frame_len.div_ceil(ROW_BYTES) as u32
}

fn event_name(revision: Revision, index: u32) -> [u8; 12] {
    let mut name = [0; 12];
    name[..8].copy_from_slice(&revision.0.to_be_bytes());
    name[8..].copy_from_slice(&index.to_be_bytes());
    name
}

/// Yields each event together with its index among the events of its revision, and with the number
/// of events in that revision.
pub(super) fn enumerate_events_per_revision(
    events: &[Arc<Event>],
) -> impl Iterator<Item = (&Arc<Event>, u32, u32)> {
    events.chunk_by(|a, b| a.revision == b.revision).flat_map(|same_revision| {
        let count = same_revision.len() as u32;
        same_revision.iter().zip(0..).map(move |(event, index)| (event, index, count))
    })
}

fn remove_file_if_exists(path: &Path) -> Result<(), StateError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(database_io_error("removed", &error))
        }
        _ => Ok(()),
    }
}

fn database_io_error(doing: &'static str, error: &(dyn std::error::Error + 'static)) -> StateError {
    StateError::Io { doing, reason: DiskError::caused_by(error) }
}

fn tree_damaged_error(error: &WireError) -> StateError {
    StateError::Damaged(error.to_string())
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::scaled;

    use super::*;

    #[test]
    fn a_failed_write_returns_and_blocks_no_other_tree() {
        let dir = tempfile::tempdir().unwrap();
        let cipher = Arc::new(Cipher::new(&[1; 32]).unwrap());
        let state = |name| SledStateDatabase::new(&dir.path().join(name), cipher.clone());
        let fill = |db: &Db| {
            let mut writer = RowWriter { db, rows: 0, bytes: 0 };
            writer.put_record(ENTRY_PREFIX, b"large", &vec![1; 4 * SEGMENT_BYTES], 0)?;
            writer.flush()
        };
        let failing = state("failing");
        let other = state("other");
        let (done_tx, done_rx) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let failed = failing.with_open_database(|db| {
                // Remove the directory for large pages, so that `sled` cannot create a file there.
                // A full disk has the same effect.
                std::fs::remove_dir(failing.dir.join("blobs")).unwrap();
                fill(db)
            });
            done_tx
                .send((failed, failing.with_open_database(fill), other.with_open_database(fill)))
                .unwrap();
        });
        let (failed, again, other) = done_rx.recv_timeout(scaled(Duration::from_secs(60))).unwrap();
        assert!(matches!(failed, Err(StateError::Io { doing: "written", .. })), "{failed:?}");
        assert!(again.unwrap_err().to_string().contains("a restart enables it"));
        other.unwrap();
    }
}
