//! Implements the Raft log on disk with the crate `raft-engine`. The engine appends batches to
//! files, with one `fdatasync` per batch.
//!
//! Entries are stored as Raft creates them. Each batch also has one *marker*. This is a checksummed
//! record with the batch's number and Raft's hard state (term, vote and commit index). The numbers
//! have no gaps, which helps to distinguish damage from a crash. A batch is written only after the
//! previous batch is durable. So a crash never leaves an incomplete batch before a complete marker.
//! The module [`tail`](super::tail) has this check, and [`files`](super::files) applies it to the
//! engine's file operations.
//!
//! The engine is configured to use few resources. Its files have 8 MiB, and it preallocates space
//! only in steps of 2 MiB. It recycles no files, and has one recovery thread. Compression is off,
//! because the check for damage searches the raw files for markers. When the store is idle, the
//! engine's only activity is its metrics thread, which wakes twice a minute.
//!
//! New space is reserved with `fallocate`, and is not filled with zeros. Filling saves no time on
//! the file system's journal commits. On ext4, an append of 480 bytes with an `fdatasync` takes 82
//! and 94 µs in the two variants, with no gain for filled files. With filling, the log also writes
//! 22.7 kB per write instead of 4.5 kB. Recycled log files would be overwritten in the same way, so
//! they would bring no gain either.
//!
//! The newest entries are also kept in memory, because Raft reads them right after they are saved.
//! Reading them from the files would cost a system call and a decoding step for each write.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use raft_engine::internals::LogQueue;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};

use super::files::{self, LogFiles};
use super::tail::{self, LogDamage};
use super::{FIRST_POSITION, LogError, LogPosition, LogStore, entry_bytes, truncate_to_bytes};
use crate::disk_error::DiskError;
use crate::members::Members;
use crate::wire::{self, Kind, WireError, put_u64};

/// `raft-engine` can store the logs of many Raft groups. The store has only one group, with this
/// id.
const RAFT_GROUP_ID: u64 = 1;

const FILE_SIZE: ReadableSize = ReadableSize::mb(8);

/// The maximum bytes of recent entries that are cached in memory. The entries of the last append
/// are always cached, even if they exceed this limit.
const MAX_RECENT_BYTES: u64 = 256 << 10;

const MARKER_KEY: &[u8] = b"mark";
const BOOTSTRAP_KEY: &[u8] = b"bootstrap";
const TRUNCATED_KEY: &[u8] = b"truncated";

/// The name of the file that marks a cleanly closed log. It is written at a clean close, and
/// removed when the log is opened. It contains the number of the last batch.
const CLOSED_FILE: &str = "CLOSED";

struct RaftEntry;

impl MessageExt for RaftEntry {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// A Raft log that `raft-engine` stores in the files of one directory.
pub(crate) struct EngineLog {
    engine: Engine<LogFiles>,
    dir: PathBuf,
    bootstrap: Option<Members>,
    hard_state: HardState,
    /// The number of the last batch that was written to the log.
    last_batch_number: u64,
    truncated: LogPosition,
    last_index: u64,
    /// A cache of the newest entries. They are consecutive, and end at `last_index`.
    recent: VecDeque<Entry>,
    recent_bytes: u64,
    /// The size of the log when it was opened. Each pair has an entry's index, and the total bytes
    /// of all entries up to that index.
    sizes_at_open: Vec<(u64, u64)>,
}

impl EngineLog {
    /// Opens or creates the log in `dir`. If the log is damaged, returns an error and leaves the
    /// log unchanged.
    pub(crate) fn open(dir: &Path) -> Result<Self, LogError> {
        // Find out whether the log was closed cleanly. After a crash, the last writes may exist
        // only in the page cache. Make them durable before anything relies on them.
        let closed_file = dir.join(CLOSED_FILE);
        let closed_after_batch = match std::fs::read_to_string(&closed_file) {
            Ok(text) => {
                Some(text.trim().parse().map_err(|error| log_damaged_error(CLOSED_FILE, &error))?)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(log_io_error("read", &error)),
        };
        if closed_after_batch.is_none() {
            files::make_last_writes_durable(dir).map_err(|error| log_io_error("synced", &error))?;
        }

        // Open the log files with `raft-engine`, which repairs them after a crash. Then read Raft's
        // term, vote and commit index from the record that is saved with every write.
        let files = Arc::new(LogFiles::new(closed_after_batch));
        let engine = Engine::open_with_file_system(raft_engine_config(dir), files)
            .map_err(open_failure_to_log_error)?;
        let marker = match engine.get(RAFT_GROUP_ID, MARKER_KEY) {
            Some(bytes) => LogWriteMetadata::decode(&bytes).map_err(|error| {
                log_damaged_error("the marker of its last batch is unreadable", &error)
            })?,
            None => LogWriteMetadata::default(),
        };
        if let Some(closed_after_batch) = closed_after_batch {
            tail::check_complete_after_close(closed_after_batch, marker.batch_number)
                .map_err(|LogDamage(why)| LogError::Damaged(why))?;
        }

        // Find both ends of the log, and verify the entries between them.
        let bootstrap =
            read_log_metadata(&engine, BOOTSTRAP_KEY, Kind::Bootstrap, Members::decode)?;
        let truncated = read_log_metadata(&engine, TRUNCATED_KEY, Kind::Truncated, |reader| {
            Ok(LogPosition { index: reader.u64()?, term: reader.u64()? })
        })?;
        let log_start = if bootstrap.is_some() { FIRST_POSITION } else { LogPosition::default() };
        let truncated = truncated.unwrap_or(log_start);
        let last_index =
            engine.last_index(RAFT_GROUP_ID).unwrap_or(truncated.index).max(truncated.index);
        let mut log = Self {
            engine,
            dir: dir.to_path_buf(),
            bootstrap,
            hard_state: marker.hard_state,
            last_batch_number: marker.batch_number,
            truncated,
            last_index,
            recent: VecDeque::new(),
            recent_bytes: 0,
            sizes_at_open: Vec::new(),
        };
        log.check_entries()?;
        if closed_after_batch.is_some() {
            // Remove the file that marks the log as cleanly closed. The log is in use again, so
            // from now on a crash can leave its last write incomplete.
            std::fs::remove_file(&closed_file).map_err(|error| log_io_error("opened", &error))?;
            sync_dir(dir)?;
        }
        Ok(log)
    }

    /// Returns the total size of the log entries after `index`. Only entries that existed when the
    /// log was opened are counted. The result may be a little too large, because sizes are recorded
    /// only for groups of entries.
    pub(crate) fn log_size_after_index(&self, index: u64) -> u64 {
        let total_bytes = self.sizes_at_open.last().map_or(0, |&(_, bytes)| bytes);
        let earlier_page =
            self.sizes_at_open.iter().rev().find(|&&(last_index, _)| last_index <= index);
        let earlier_bytes = earlier_page.map_or(0, |&(_, bytes)| bytes);
        total_bytes - earlier_bytes
    }

    /// Reads every log entry once, which verifies its checksum. If a crash has left the last write
    /// incomplete, `raft-engine` has already removed that write. All remaining entries were written
    /// completely, so an unreadable entry means that the log is damaged.
    fn check_entries(&mut self) -> Result<(), LogError> {
        let mut next = self.truncated.index + 1;
        if self.last_index < next {
            return self.check_commit_index();
        }
        if self.engine.first_index(RAFT_GROUP_ID).is_none_or(|first| first > next) {
            return Err(LogError::Damaged(format!("the Raft log's entry {next} is missing")));
        }
        while next <= self.last_index {
            let high = (next + 1024).min(self.last_index + 1);
            let page = self.read_entries_from_files(next, high).map_err(|error| {
                let LogError::Damaged(_) = error else { return error };
                let unreadable_index = (next..high)
                    .find(|index| self.read_entries_from_files(*index, *index + 1).is_err());
                log_damaged_error(
                    &format!("entry {} is unreadable", unreadable_index.unwrap_or(next)),
                    &error,
                )
            })?;
            if let Some((entry, index)) =
                page.iter().zip(next..).find(|(entry, index)| entry.index != *index)
            {
                let reason =
                    format!("the entry at position {index} has the wrong index {}", entry.index);
                return Err(LogError::Damaged(reason));
            }
            let earlier_bytes = self.sizes_at_open.last().map_or(0, |&(_, bytes)| bytes);
            let page_bytes: u64 = page.iter().map(entry_bytes).sum();
            self.sizes_at_open.push((high - 1, earlier_bytes + page_bytes));
            next = high;
        }
        self.check_commit_index()
    }

    /// Checks that the log contains all committed entries.
    fn check_commit_index(&self) -> Result<(), LogError> {
        let last = self.last_index;
        let commit = self.hard_state.commit;
        if commit <= last {
            return Ok(());
        }
        Err(LogError::Damaged(format!(
            "the last log entry is {last}, but entry {commit} was already committed"
        )))
    }

    fn read_entries_from_files(&self, low: u64, high: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::with_capacity((high - low) as usize);
        self.engine
            .fetch_entries_to::<RaftEntry>(RAFT_GROUP_ID, low, high, None, &mut entries)
            .map_err(|error| match error {
                raft_engine::Error::Io(error) if error.raw_os_error().is_some() => {
                    log_io_error("read", &error)
                }
                error => LogError::Damaged(error.to_string()),
            })?;
        Ok(entries)
    }

    fn first_cached_index(&self) -> u64 {
        self.last_index + 1 - self.recent.len() as u64
    }

    /// Adds newly appended entries to the cache in memory. Cached entries at the same or later
    /// indexes are removed first.
    fn cache_entries(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self.recent.back().is_some_and(|last| last.index >= first.index) {
            self.recent_bytes -= self.recent.pop_back().as_ref().map_or(0, entry_bytes);
        }
        for entry in entries {
            self.recent_bytes += entry_bytes(entry);
            self.recent.push_back(entry.clone());
            self.last_index = entry.index;
        }
        while self.recent_bytes > MAX_RECENT_BYTES && self.recent.len() > entries.len() {
            self.recent_bytes -= self.recent.pop_front().as_ref().map_or(0, entry_bytes);
        }
    }

    /// Records that the log now begins after `to`, and deletes the entries up to and including the
    /// index `last`.
    fn compact(
        &mut self,
        to: LogPosition,
        last: u64,
        hard_state: &HardState,
    ) -> Result<(), LogError> {
        let record = wire::frame(Kind::Truncated, |out| {
            put_u64(out, to.index);
            put_u64(out, to.term);
        });
        let marker = LogWriteMetadata {
            hard_state: hard_state.clone(),
            batch_number: self.last_batch_number + 1,
        };
        let mut batch = LogBatch::default();
        batch.add_command(RAFT_GROUP_ID, Command::Compact { index: last + 1 });
        put_record(&mut batch, TRUNCATED_KEY, record)?;
        put_record(&mut batch, MARKER_KEY, marker.encode())?;
        self.write_and_sync(&mut batch, "truncated")?;
        self.last_batch_number = marker.batch_number;
        self.hard_state = marker.hard_state;
        self.truncated = to;
        self.engine.purge_expired_files().map_err(|error| log_io_error("purged", &error))?;
        Ok(())
    }

    fn write_and_sync(&self, batch: &mut LogBatch, doing: &'static str) -> Result<(), LogError> {
        self.engine.write(batch, true).map_err(|error| log_io_error(doing, &error))?;
        Ok(())
    }
}

impl LogStore for EngineLog {
    fn initial_members(&self) -> Option<Members> {
        self.bootstrap.clone()
    }

    fn initialize(&mut self, members: &Members) -> Result<(), LogError> {
        let hard_state = HardState {
            term: FIRST_POSITION.term,
            commit: FIRST_POSITION.index,
            ..HardState::default()
        };
        let marker = LogWriteMetadata { hard_state, batch_number: self.last_batch_number + 1 };
        let record = wire::frame(Kind::Bootstrap, |out| members.encode(out));
        let mut batch = LogBatch::default();
        put_record(&mut batch, BOOTSTRAP_KEY, record)?;
        put_record(&mut batch, MARKER_KEY, marker.encode())?;
        self.write_and_sync(&mut batch, "initialized")?;
        self.bootstrap = Some(members.clone());
        self.truncated = FIRST_POSITION;
        self.last_index = FIRST_POSITION.index;
        self.hard_state = marker.hard_state;
        self.last_batch_number = marker.batch_number;
        Ok(())
    }

    fn hard_state(&self) -> HardState {
        self.hard_state.clone()
    }

    fn last_truncated_entry(&self) -> LogPosition {
        self.truncated
    }

    fn last_index(&self) -> u64 {
        self.last_index
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError> {
        let marker = LogWriteMetadata {
            hard_state: hard_state.clone(),
            batch_number: self.last_batch_number + 1,
        };
        let mut batch = LogBatch::with_capacity(2);
        if !entries.is_empty() {
            batch
                .add_entries::<RaftEntry>(RAFT_GROUP_ID, entries)
                .map_err(|error| log_io_error("written", &error))?;
        }
        put_record(&mut batch, MARKER_KEY, marker.encode())?;
        self.write_and_sync(&mut batch, "written")?;
        self.cache_entries(entries);
        self.hard_state = marker.hard_state;
        self.last_batch_number = marker.batch_number;
        Ok(())
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let first_recent = self.first_cached_index();
        let mut entries = if low >= first_recent {
            let from = (low - first_recent) as usize;
            let to = (high - first_recent) as usize;
            self.recent.range(from..to).cloned().collect()
        } else {
            // Read at most 1024 entries, because the engine allocates memory for all requested
            // entries in advance.
            self.read_entries_from_files(low, high.min(low + 1024))?
        };
        truncate_to_bytes(&mut entries, max_bytes);
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64, LogError> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        match index.checked_sub(self.first_cached_index()) {
            Some(offset) if (offset as usize) < self.recent.len() => {
                Ok(self.recent[offset as usize].term)
            }
            _ => Ok(self
                .read_entries_from_files(index, index + 1)?
                .first()
                .map_or(0, |entry| entry.term)),
        }
    }

    fn truncate(&mut self, to: LogPosition) -> Result<(), LogError> {
        if to.index <= self.truncated.index {
            return Ok(());
        }
        self.compact(to, to.index, &self.hard_state.clone())
    }

    /// If the disk fails during this call, the `raft-engine` library panics. That stops the
    /// process, as a returned error would.
    fn erase(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.truncate(to)?;
        self.engine.purge_manager().must_rewrite_rewrite_queue();
        // Start a new log file, and make one write without entries to it. Every write carries a
        // sequence number, which the check for damage at startup needs. The new file keeps such a
        // number when the old files are deleted below.
        let (_, last_old_file) = self.engine.file_span(LogQueue::Append);
        self.engine.purge_manager().must_purge_all_stale();
        self.append(&[], &self.hard_state.clone())?;
        // Move the records that are still needed out of the old files, and delete the old files.
        self.engine.purge_manager().must_rewrite_append_queue(Some(last_old_file), None);
        sync_dir(&self.dir)
    }

    fn reset(&mut self, to: LogPosition, hard_state: &HardState) -> Result<(), LogError> {
        self.compact(to, to.index.max(self.last_index), hard_state)?;
        self.recent.clear();
        self.recent_bytes = 0;
        self.last_index = to.index;
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }

    fn close(&mut self) -> Result<(), LogError> {
        // Save the sequence number of the last write, so that the next start can check that the log
        // is complete. Nothing else must be saved, because every write was already synced.
        let ordinal = self.last_batch_number.to_string();
        write_durably(&self.dir.join(CLOSED_FILE), ordinal.as_bytes())
            .map_err(|error| log_io_error("closed", &error))
    }
}

/// The record that is written with every batch. It has the batch's number and Raft's hard state.
#[derive(Default)]
struct LogWriteMetadata {
    hard_state: HardState,
    batch_number: u64,
}

impl LogWriteMetadata {
    fn encode(&self) -> Vec<u8> {
        wire::frame(Kind::HardState, |out| {
            out.extend_from_slice(tail::MAGIC);
            put_u64(out, self.batch_number);
            put_u64(out, self.hard_state.term);
            put_u64(out, self.hard_state.vote);
            put_u64(out, self.hard_state.commit);
        })
    }

    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut reader = wire::verify_frame_and_read_body(Kind::HardState, bytes)?;
        if reader.u64()?.to_le_bytes() != *tail::MAGIC {
            return Err(WireError::Invalid(
                "it is not a batch marker, because its magic bytes are missing",
            ));
        }
        let batch_number = reader.u64()?;
        let term = reader.u64()?;
        let vote = reader.u64()?;
        let commit = reader.u64()?;
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        reader.expect_end()?;
        Ok(Self { hard_state, batch_number })
    }
}

fn raft_engine_config(dir: &Path) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        // Let `raft-engine` cut off an unreadable end of the log, which is normal after a crash.
        // `LogFiles` checks each cut, and refuses it if complete writes would be lost.
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        recovery_threads: 1,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: FILE_SIZE,
        purge_threshold: FILE_SIZE,
        enable_log_recycle: false,
        ..Config::default()
    }
}

fn put_record(batch: &mut LogBatch, key: &[u8], value: Vec<u8>) -> Result<(), LogError> {
    batch.put(RAFT_GROUP_ID, key.to_vec(), value).map_err(|error| log_io_error("written", &error))
}

fn read_log_metadata<T>(
    engine: &Engine<LogFiles>,
    key: &[u8],
    kind: Kind,
    decode: impl FnOnce(&mut wire::Reader<'_>) -> Result<T, WireError>,
) -> Result<Option<T>, LogError> {
    let Some(bytes) = engine.get(RAFT_GROUP_ID, key) else { return Ok(None) };
    wire::verify_frame_and_read_body(kind, &bytes)
        .and_then(|mut reader| {
            let record = decode(&mut reader)?;
            reader.expect_end()?;
            Ok(Some(record))
        })
        .map_err(|error| log_damaged_error("cannot read its metadata", &error))
}

fn open_failure_to_log_error(error: raft_engine::Error) -> LogError {
    let raft_engine::Error::Io(error) = error else { return LogError::Damaged(error.to_string()) };
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(LogDamage(reason)) => LogError::Damaged(reason.clone()),
        None => log_io_error("opened", &error),
    }
}

fn log_io_error(doing: &'static str, error: &(dyn std::error::Error + 'static)) -> LogError {
    LogError::Io { doing, reason: DiskError::caused_by(error) }
}

fn log_damaged_error(what: &str, error: &dyn std::fmt::Display) -> LogError {
    LogError::Damaged(format!("{what}: {error}"))
}

/// Writes a small file atomically and durably. A crash never leaves a partly written file at
/// `path`.
pub(crate) fn write_durably(path: &Path, content: &[u8]) -> std::io::Result<()> {
    use std::io::Write;
    let temporary = path.with_extension("tmp");
    let mut file = std::fs::File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    match path.parent() {
        Some(dir) => std::fs::File::open(dir)?.sync_all(),
        None => Ok(()),
    }
}

fn sync_dir(dir: &Path) -> Result<(), LogError> {
    std::fs::File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| log_io_error("synced", &error))
}
