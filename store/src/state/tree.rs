//! Saved state in a `sled` tree.
//!
//! The tree has three kinds of rows, marked by their first byte: entries by
//! key, events by revision, and one record with count and digest of all
//! entries.
//!
//! Peculiarities of `sled` 0.34 that this module works around:
//! - An open tree takes tens of megabytes and up to eight threads. A closed one
//!   takes nothing, once the allocator has returned the memory. So it is open
//!   only while it is read or saved, which is rare.
//! - Its `flush` is not an `fsync`; its file is synced here after each save.
//! - A damaged tree may make it panic, which ends the
//!   process. So checksums of its files are kept between uses ([`checksums`]),
//!   and a tree that does not match them is never opened.
//! - A save interrupted by a crash leaves old and new rows. So a marker file
//!   exists beside the tree, durably, whenever the tree is in use. If a start
//!   finds the marker, it discards the tree: snapshot and log hold everything
//!   except the history window.
//! - Values above a quarter of a segment go to separate files that leak, so
//!   records are split into rows of 16 KiB, with segments of 256 KiB. A page
//!   of several full rows still gets such a file, so the checkpointer measures
//!   all files and replaces a tree that has grown too large.
//! - It deadlocks if a slow disk lets writes occupy all seven of its threads: the
//!   caller holds a lock that they need, and waits for one of them to shrink the
//!   file. So a save waits for the disk after every few rows. It uses no batches,
//!   which add writes of their own; the marker makes it atomic.
//! - After a failed write, closing the tree may wait forever, and hold a lock
//!   that all trees share. So such a tree is abandoned. That leaks its memory,
//!   so no further tree is opened until the next start.

use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sled::Db;

use super::{Raw, Save, StateError, StateStore, checksums, decode_meta, encode_meta};
use crate::encryption::Cipher;
use crate::log::engine::write_durably;
use crate::types::{Event, Revision};
use crate::wire::{self, WireError};

const META: &[u8] = b"m";
const ENTRY: u8 = b'e';
const EVENT: u8 = b'h';

/// Bytes of a record in one row.
const ROW_BYTES: usize = 16 << 10;
const SEGMENT_BYTES: usize = 256 << 10;
const CACHE_BYTES: u64 = 1 << 20;

/// Rows and their bytes between two flushes. With the pages that they cause to be rewritten, they
/// were measured to occupy up to five threads. Lower limits would delay a stop on a slow disk.
const FLUSH_ROWS: usize = 64;
const FLUSH_BYTES: usize = 48 << 10;

/// A dropped tree closes its files in the background. Number of checks for
/// that, and pause between them.
const CLOSE_TRIES: u32 = 400;
const CLOSE_PAUSE: Duration = Duration::from_millis(5);

/// A tree in a directory. It is open only during a load or save.
pub(crate) struct TreeState {
    dir: PathBuf,
    cipher: Arc<Cipher>,
    is_abandoned: Cell<bool>,
}

impl TreeState {
    /// Uses the tree in `dir`, which may not exist yet.
    pub(crate) fn new(dir: &Path, cipher: Arc<Cipher>) -> Self {
        Self { dir: dir.to_path_buf(), cipher, is_abandoned: false.into() }
    }

    /// Marker file that exists while the tree is in use.
    fn marker(&self) -> PathBuf {
        self.dir.with_extension("busy")
    }

    /// List of checksums that is valid while the tree is not in use.
    fn sums(&self) -> PathBuf {
        self.dir.with_extension("sums")
    }

    fn open(&self) -> Result<Db, StateError> {
        if self.is_abandoned.get() {
            return Err(failure("opened", &"it failed earlier; a restart enables it again"));
        }
        sled::Config::new()
            .path(&self.dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .mode(sled::Mode::LowSpace)
            .open()
            .map_err(|error| failure("opened", &error))
    }

    /// Opens the tree for `work`. Returns when the tree is closed, no thread
    /// writes to its files any more, and their checksums are durable.
    fn with<T>(&self, work: impl FnOnce(&Db) -> Result<T, StateError>) -> Result<T, StateError> {
        let db = self.open()?;
        let result = work(&db);
        if let Err(StateError::Io { .. }) = result {
            self.abandon(db);
            return result;
        }
        drop(db);
        self.wait_closed()?;
        skiff_malloc::trim();
        let result = result?;
        checksums::record(&self.dir, &self.sums()).map_err(|error| failure("synced", &error))?;
        Ok(result)
    }

    fn abandon(&self, db: Db) {
        std::mem::forget(db);
        self.is_abandoned.set(true);
        // The file stays open, so deleting it would not free its space.
        let _ = File::options().write(true).truncate(true).open(self.dir.join("db"));
    }

    /// `sled` holds a lock on its file for as long as any of its threads may
    /// write to it.
    fn wait_closed(&self) -> Result<(), StateError> {
        let file = File::open(self.dir.join("db")).map_err(|error| failure("closed", &error))?;
        for _ in 0..CLOSE_TRIES {
            match file.try_lock() {
                // Closing the file would leave the lock with a child process that is just starting.
                Ok(()) => return file.unlock().map_err(|error| failure("closed", &error)),
                Err(TryLockError::WouldBlock) => std::thread::sleep(CLOSE_PAUSE),
                Err(TryLockError::Error(error)) => return Err(failure("closed", &error)),
            }
        }
        Err(failure("closed", &"it stays in use"))
    }

    fn read(&self, db: &Db) -> Result<Raw, StateError> {
        let mut raw = Raw::default();
        if let Some(bytes) = db.get(META).map_err(|error| failure("read", &error))? {
            raw.meta = Some(decode_meta(&bytes).map_err(|error| damaged(&error))?);
        }
        read_records(db, ENTRY, |name, bytes| {
            let entry =
                Arc::new(wire::decode_entry(bytes, &self.cipher).map_err(|error| damaged(&error))?);
            if entry.key.as_bytes() != name {
                return Err(StateError::Damaged(format!(
                    "{} lies in the place of another key",
                    entry.key
                )));
            }
            raw.entries.insert(entry.key.clone(), entry);
            Ok(())
        })?;
        read_records(db, EVENT, |_, bytes| {
            raw.events
                .push(wire::decode_event(bytes, &self.cipher).map_err(|error| damaged(&error))?);
            Ok(())
        })?;
        Ok(raw)
    }

    fn write(&self, db: &Db, save: &Save) -> Result<(), StateError> {
        let mut writer = Writer { db, rows: 0, bytes: 0 };
        for change in &save.changes {
            let rows = change.old.as_ref().map_or(0, |old| row_count(wire::entry_frame_len(old)));
            match (&change.new, &change.old) {
                (Some(new), _) => {
                    let frame = wire::encode_entry(new, &self.cipher)
                        .map_err(|error| failure("encrypted", &error))?;
                    writer.put(ENTRY, new.key.as_bytes(), &frame, rows)?;
                }
                (None, Some(old)) => writer.put(ENTRY, old.key.as_bytes(), &[], rows)?,
                (None, None) => {}
            }
        }
        for (event, nth, of) in places(&save.events) {
            if event.revision > save.meta.floor {
                let frame = wire::encode_event(event, nth, of, &self.cipher)
                    .map_err(|error| failure("encrypted", &error))?;
                writer.put(EVENT, &event_name(event.revision, nth), &frame, 0)?;
            }
        }
        // Events that left the history window since the last save.
        let past = row(EVENT, &event_name(Revision(save.meta.floor.0 + 1), 0), 0);
        for key in db.range(vec![EVENT]..past).keys() {
            writer.set(&key.map_err(|error| failure("read", &error))?, None)?;
        }
        writer.set(META, Some(&encode_meta(&save.meta)))?;
        writer.flush()
    }
}

impl StateStore for TreeState {
    fn load(&mut self) -> Result<Raw, StateError> {
        let marker = self.marker();
        if marker.exists() {
            return Err(StateError::Damaged("it was in use when the last run ended".into()));
        }
        if !self.dir.exists() {
            return Ok(Raw::default());
        }
        if !checksums::verify(&self.dir, &self.sums()).map_err(|error| failure("read", &error))? {
            return Err(StateError::Damaged("its files do not match their checksums".into()));
        }
        // After a crash of the process the marker remains; after a power cut
        // the files do not match their checksums. So the marker needs no sync.
        std::fs::write(&marker, b"").map_err(|error| failure("opened", &error))?;
        let raw = self.with(|db| self.read(db))?;
        remove(&marker)?;
        Ok(raw)
    }

    fn save(&mut self, save: &Save) -> Result<(), StateError> {
        let marker = self.marker();
        write_durably(&marker, b"").map_err(|error| failure("opened", &error))?;
        self.with(|db| self.write(db, save))?;
        remove(&marker)
    }

    fn wipe(&mut self) -> Result<(), StateError> {
        skiff_files::remove_tree(&self.dir).map_err(|error| failure("removed", &error))?;
        remove(&self.sums())?;
        remove(&self.marker())
    }

    fn bytes(&self) -> u64 {
        let files = checksums::files(&self.dir).unwrap_or_default();
        let found = files.iter().filter_map(|file| file.metadata().ok());
        // Holes count too: the checksums read them.
        found.map(|file| file.len().max(file.blocks() * 512)).sum()
    }
}

/// Writes rows, no faster than the disk takes them.
struct Writer<'a> {
    db: &'a Db,
    /// Rows since the last flush, and their size.
    rows: usize,
    bytes: usize,
}

impl Writer<'_> {
    /// Replaces a record of `old_rows` rows; an empty record deletes it.
    fn put(
        &mut self,
        kind: u8,
        name: &[u8],
        record: &[u8],
        old_rows: u32,
    ) -> Result<(), StateError> {
        let mut chunks = record.chunks(ROW_BYTES);
        for number in 0..row_count(record.len()).max(old_rows) {
            self.set(&row(kind, name, number), chunks.next())?;
        }
        Ok(())
    }

    /// Replaces or removes a row.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StateError> {
        let replaced = match value {
            Some(value) => self.db.insert(key, value),
            None => self.db.remove(key),
        };
        let old = replaced.map_err(|error| failure("written", &error))?.unwrap_or_default();
        self.rows += 1;
        self.bytes += value.unwrap_or_default().len().max(old.len());
        if self.rows < FLUSH_ROWS && self.bytes < FLUSH_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), StateError> {
        (self.rows, self.bytes) = (0, 0);
        self.db.flush().map(drop).map_err(|error| failure("flushed", &error))
    }
}

/// Joins the rows of each record of `kind`.
fn read_records(
    db: &Db,
    kind: u8,
    mut each: impl FnMut(&[u8], &[u8]) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let mut name = Vec::new();
    let mut record = Vec::new();
    for pair in db.scan_prefix([kind]) {
        let (key, chunk) = pair.map_err(|error| failure("read", &error))?;
        let (body, number) =
            key[1..].split_last_chunk::<4>().ok_or_else(|| damaged(&WireError::Length))?;
        if u32::from_be_bytes(*number) == 0 {
            if !record.is_empty() {
                each(&name, &record)?;
            }
            name =
                if kind == ENTRY { body.strip_suffix(&[0]).unwrap_or(body) } else { body }.to_vec();
            record.clear();
        }
        record.extend_from_slice(&chunk);
    }
    if record.is_empty() { Ok(()) } else { each(&name, &record) }
}

/// Returns the key of a row. A zero byte ends the name, so that no name is a
/// prefix of another row's key. Names with text have no zero bytes, and names
/// of events have a fixed length.
fn row(kind: u8, name: &[u8], number: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + name.len() + 5);
    key.push(kind);
    key.extend_from_slice(name);
    if kind == ENTRY {
        key.push(0);
    }
    key.extend_from_slice(&number.to_be_bytes());
    key
}

fn row_count(frame_len: usize) -> u32 {
    frame_len.div_ceil(ROW_BYTES) as u32
}

fn event_name(revision: Revision, nth: u32) -> [u8; 12] {
    let mut name = [0; 12];
    name[..8].copy_from_slice(&revision.0.to_be_bytes());
    name[8..].copy_from_slice(&nth.to_be_bytes());
    name
}

/// Each event with its place among those of its revision, and their number.
pub(super) fn places(events: &[Arc<Event>]) -> impl Iterator<Item = (&Arc<Event>, u32, u32)> {
    events.chunk_by(|a, b| a.revision == b.revision).flat_map(|same| {
        let of = same.len() as u32;
        same.iter().zip(0..).map(move |(event, nth)| (event, nth, of))
    })
}

fn remove(path: &Path) -> Result<(), StateError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failure("removed", &error)),
        _ => Ok(()),
    }
}

fn failure(doing: &'static str, error: &dyn std::fmt::Display) -> StateError {
    StateError::Io { doing, reason: error.to_string() }
}

fn damaged(error: &WireError) -> StateError {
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
        let state = |name| TreeState::new(&dir.path().join(name), cipher.clone());
        let fill = |db: &Db| {
            let mut writer = Writer { db, rows: 0, bytes: 0 };
            writer.put(ENTRY, b"large", &vec![1; 4 * SEGMENT_BYTES], 0)?;
            writer.flush()
        };
        let failing = state("failing");
        let other = state("other");
        let (done_tx, done_rx) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let failed = failing.with(|db| {
                // As on a full disk, `sled` cannot create the file of a large page.
                std::fs::remove_dir(failing.dir.join("blobs")).unwrap();
                fill(db)
            });
            done_tx.send((failed, failing.with(fill), other.with(fill))).unwrap();
        });
        let (failed, again, other) = done_rx.recv_timeout(scaled(Duration::from_secs(60))).unwrap();
        assert!(matches!(failed, Err(StateError::Io { doing: "written", .. })), "{failed:?}");
        assert!(again.unwrap_err().to_string().contains("a restart enables it"));
        other.unwrap();
    }
}
