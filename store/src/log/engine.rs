//! Log on `raft-engine`: append-only files, one `fdatasync` per batch.
//!
//! Entries are stored as Raft creates them. Each batch also has one *mark*, a
//! checksummed record of term, vote, commit index and the batch's ordinal.
//! Ordinals have no gaps, which distinguishes damage from a crash: batch `n +
//! 1` is only written after batch `n` is durable, so a crash never leaves an
//! incomplete batch before a complete mark. See [`tail`](super::tail), and
//! [`files`](super::files) for the limits on the engine's file operations.
//!
//! The engine is configured small: files of 8 MiB, nothing preallocated beyond
//! its 2 MiB steps, no recycling, no compression (the tail check reads raw
//! marks), one recovery thread. Its metrics thread wakes twice a minute, its
//! only activity when idle.
//!
//! New space is reserved with `fallocate` and not filled with zeros. Filling
//! avoids no journal commit that costs time: on ext4, 480-byte appends with an
//! `fdatasync` each take 82 and 94 µs, with no gain for filled files, and the log
//! writes 22.7 kB per write instead of 4.5 kB. Recycled log files would overwrite
//! in the same way, so they promise no gain either.
//!
//! The newest entries stay in memory: Raft reads them right after they are
//! saved, and reading them back from the files would cost a system call and a
//! decode per write.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use raft_engine::internals::LogQueue;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};

use super::files::{self, LogFiles};
use super::tail::{self, Damage};
use super::{FIRST, LogError, LogStore, Position, entry_bytes, limit};
use crate::members::Members;
use crate::wire::{self, Kind, WireError, put_u64};

/// The engine supports many groups; the store uses one.
const GROUP: u64 = 1;

const FILE_SIZE: ReadableSize = ReadableSize::mb(8);

/// Maximum bytes of entries kept in memory beyond those of the last append.
const MAX_RECENT_BYTES: u64 = 256 << 10;

const MARK: &[u8] = b"mark";
const BOOTSTRAP: &[u8] = b"bootstrap";
const TRUNCATED: &[u8] = b"truncated";

/// File that is written when the log is closed cleanly, and removed when it is
/// opened.
const CLOSED: &str = "CLOSED";

struct RaftEntry;

impl MessageExt for RaftEntry {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// A log in a directory.
pub(crate) struct EngineLog {
    engine: Engine<LogFiles>,
    dir: PathBuf,
    bootstrap: Option<Members>,
    hard_state: HardState,
    /// Ordinal of the last batch.
    ordinal: u64,
    truncated: Position,
    last_index: u64,
    /// The newest entries, without gaps up to `last_index`.
    recent: VecDeque<Entry>,
    recent_bytes: u64,
    /// Positions of the log at its opening, with the bytes of all entries up to
    /// them.
    opened: Vec<(u64, u64)>,
}

impl EngineLog {
    /// Opens or creates the log in `dir`. A damaged one is not changed.
    pub(crate) fn open(dir: &Path) -> Result<Self, LogError> {
        // After a crash, make everything readable durable before anything relies on it.
        let closed = dir.join(CLOSED);
        let closed_at = match std::fs::read_to_string(&closed) {
            Ok(text) => Some(text.trim().parse().map_err(|error| damaged(CLOSED, &error))?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(io("read", &error)),
        };
        if closed_at.is_none() {
            files::settle(dir).map_err(|error| io("synced", &error))?;
        }

        // Recover the files, and the hard state from the last batch.
        let files = Arc::new(LogFiles::new(closed_at));
        let engine = Engine::open_with_file_system(config(dir), files).map_err(not_opened)?;
        let mark = match engine.get(GROUP, MARK) {
            Some(bytes) => {
                Mark::decode(&bytes).map_err(|error| damaged("its last mark", &error))?
            }
            None => Mark::default(),
        };
        if let Some(closed_at) = closed_at {
            tail::check_closed(closed_at, mark.ordinal)
                .map_err(|Damage(why)| LogError::Damaged(why))?;
        }

        // Find both ends of the log, and verify the entries between them.
        let bootstrap = read_record(&engine, BOOTSTRAP, Kind::Bootstrap, Members::decode)?;
        let truncated = read_record(&engine, TRUNCATED, Kind::Truncated, |reader| {
            Ok(Position { index: reader.u64()?, term: reader.u64()? })
        })?;
        let truncated =
            truncated.unwrap_or(if bootstrap.is_some() { FIRST } else { Position::default() });
        let last_index = engine.last_index(GROUP).unwrap_or(truncated.index).max(truncated.index);
        let mut log = Self {
            engine,
            dir: dir.to_path_buf(),
            bootstrap,
            hard_state: mark.hard_state,
            ordinal: mark.ordinal,
            truncated,
            last_index,
            recent: VecDeque::new(),
            recent_bytes: 0,
            opened: Vec::new(),
        };
        log.check_entries()?;
        if closed_at.is_some() {
            // From here on a crash may tear the tail again.
            std::fs::remove_file(&closed).map_err(|error| io("opened", &error))?;
            sync_dir(dir)?;
        }
        Ok(log)
    }

    /// Bytes of the entries after `index` when the log was opened. Some earlier
    /// entries may be included.
    pub(crate) fn entry_bytes_after(&self, index: u64) -> u64 {
        let all = self.opened.last().map_or(0, |place| place.1);
        let before = self.opened.iter().rev().find(|place| place.0 <= index);
        all - before.map_or(0, |place| place.1)
    }

    /// Reads every entry once, which verifies its checksum. The engine has
    /// already cut off a torn batch. Every other unreadable entry was durable,
    /// because a later write followed it.
    fn check_entries(&mut self) -> Result<(), LogError> {
        let mut next = self.truncated.index + 1;
        if self.last_index < next {
            return self.check_commit();
        }
        if self.engine.first_index(GROUP).is_none_or(|first| first > next) {
            return Err(LogError::Damaged(format!("entry {next} is missing")));
        }
        while next <= self.last_index {
            let high = (next + 1024).min(self.last_index + 1);
            let page = self.read(next, high).map_err(|error| {
                let LogError::Damaged(_) = error else { return error };
                let bad = (next..high).find(|index| self.read(*index, *index + 1).is_err());
                damaged(&format!("entry {} is unreadable", bad.unwrap_or(next)), &error)
            })?;
            if let Some((entry, index)) =
                page.iter().zip(next..).find(|(entry, index)| entry.index != *index)
            {
                let reason = format!("entry {index} has the index {}", entry.index);
                return Err(LogError::Damaged(reason));
            }
            let before = self.opened.last().map_or(0, |place| place.1);
            let bytes: u64 = page.iter().map(entry_bytes).sum();
            self.opened.push((high - 1, before + bytes));
            next = high;
        }
        self.check_commit()
    }

    /// Checks that the log holds all committed entries.
    fn check_commit(&self) -> Result<(), LogError> {
        let last = self.last_index;
        let commit = self.hard_state.commit;
        if commit <= last {
            return Ok(());
        }
        Err(LogError::Damaged(format!("it ends at entry {last}, but entry {commit} was committed")))
    }

    fn read(&self, low: u64, high: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::with_capacity((high - low) as usize);
        self.engine.fetch_entries_to::<RaftEntry>(GROUP, low, high, None, &mut entries).map_err(
            |error| match error {
                raft_engine::Error::Io(error) if error.raw_os_error().is_some() => {
                    io("read", &error)
                }
                error => LogError::Damaged(error.to_string()),
            },
        )?;
        Ok(entries)
    }

    fn first_recent(&self) -> u64 {
        self.last_index + 1 - self.recent.len() as u64
    }

    /// Adds appended entries to those in memory, in place of the ones that they replace.
    fn remember(&mut self, entries: &[Entry]) {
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

    /// Moves the start of the log after `to` and drops the entries up to
    /// `last`.
    fn compact(&mut self, to: Position, last: u64, hard_state: &HardState) -> Result<(), LogError> {
        let record = wire::frame(Kind::Truncated, |out| {
            put_u64(out, to.index);
            put_u64(out, to.term);
        });
        let mark = Mark { hard_state: hard_state.clone(), ordinal: self.ordinal + 1 };
        let mut batch = LogBatch::default();
        batch.add_command(GROUP, Command::Compact { index: last + 1 });
        put(&mut batch, TRUNCATED, record)?;
        put(&mut batch, MARK, mark.encode())?;
        self.write(&mut batch, "truncated")?;
        self.ordinal = mark.ordinal;
        self.hard_state = mark.hard_state;
        self.truncated = to;
        self.engine.purge_expired_files().map_err(|error| io("purged", &error))?;
        Ok(())
    }

    fn write(&self, batch: &mut LogBatch, doing: &'static str) -> Result<(), LogError> {
        self.engine.write(batch, true).map_err(|error| io(doing, &error))?;
        Ok(())
    }
}

impl LogStore for EngineLog {
    fn bootstrap(&self) -> Option<Members> {
        self.bootstrap.clone()
    }

    fn initialize(&mut self, members: &Members) -> Result<(), LogError> {
        let hard_state =
            HardState { term: FIRST.term, commit: FIRST.index, ..HardState::default() };
        let mark = Mark { hard_state, ordinal: self.ordinal + 1 };
        let record = wire::frame(Kind::Bootstrap, |out| members.encode(out));
        let mut batch = LogBatch::default();
        put(&mut batch, BOOTSTRAP, record)?;
        put(&mut batch, MARK, mark.encode())?;
        self.write(&mut batch, "begun")?;
        self.bootstrap = Some(members.clone());
        self.truncated = FIRST;
        self.last_index = FIRST.index;
        self.hard_state = mark.hard_state;
        self.ordinal = mark.ordinal;
        Ok(())
    }

    fn hard_state(&self) -> HardState {
        self.hard_state.clone()
    }

    fn truncated(&self) -> Position {
        self.truncated
    }

    fn last_index(&self) -> u64 {
        self.last_index
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError> {
        let mark = Mark { hard_state: hard_state.clone(), ordinal: self.ordinal + 1 };
        let mut batch = LogBatch::with_capacity(2);
        if !entries.is_empty() {
            batch
                .add_entries::<RaftEntry>(GROUP, entries)
                .map_err(|error| io("written", &error))?;
        }
        put(&mut batch, MARK, mark.encode())?;
        self.write(&mut batch, "written")?;
        self.remember(entries);
        self.hard_state = mark.hard_state;
        self.ordinal = mark.ordinal;
        Ok(())
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let first_recent = self.first_recent();
        let mut entries = if low >= first_recent {
            let from = (low - first_recent) as usize;
            let to = (high - first_recent) as usize;
            self.recent.range(from..to).cloned().collect()
        } else {
            // Limited here, because the engine allocates memory for the
            // requested number.
            self.read(low, high.min(low + 1024))?
        };
        limit(&mut entries, max_bytes);
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64, LogError> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        match index.checked_sub(self.first_recent()) {
            Some(place) if (place as usize) < self.recent.len() => {
                Ok(self.recent[place as usize].term)
            }
            _ => Ok(self.read(index, index + 1)?.first().map_or(0, |entry| entry.term)),
        }
    }

    fn truncate(&mut self, to: Position) -> Result<(), LogError> {
        if to.index <= self.truncated.index {
            return Ok(());
        }
        self.compact(to, to.index, &self.hard_state.clone())
    }

    /// The engine panics if the disk fails here, which ends the process as an error would.
    fn erase(&mut self, to: Position) -> Result<(), LogError> {
        self.truncate(to)?;
        self.engine.purge_manager().must_rewrite_rewrite_queue();
        // Start a new file with a mark, because the check of the tail needs one that stays.
        let (_, last_old) = self.engine.file_span(LogQueue::Append);
        self.engine.purge_manager().must_purge_all_stale();
        self.append(&[], &self.hard_state.clone())?;
        // Move the live records out of the old files, and delete those.
        self.engine.purge_manager().must_rewrite_append_queue(Some(last_old), None);
        sync_dir(&self.dir)
    }

    fn reset(&mut self, to: Position, hard_state: &HardState) -> Result<(), LogError> {
        self.compact(to, to.index.max(self.last_index), hard_state)?;
        self.recent.clear();
        self.recent_bytes = 0;
        self.last_index = to.index;
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }

    fn close(&mut self) -> Result<(), LogError> {
        // Every batch was synced when it was written.
        let ordinal = self.ordinal.to_string();
        write_durably(&self.dir.join(CLOSED), ordinal.as_bytes())
            .map_err(|error| io("closed", &error))
    }
}

/// Record of each batch: its ordinal and Raft's hard state.
#[derive(Default)]
struct Mark {
    hard_state: HardState,
    ordinal: u64,
}

impl Mark {
    fn encode(&self) -> Vec<u8> {
        wire::frame(Kind::HardState, |out| {
            out.extend_from_slice(tail::MAGIC);
            put_u64(out, self.ordinal);
            put_u64(out, self.hard_state.term);
            put_u64(out, self.hard_state.vote);
            put_u64(out, self.hard_state.commit);
        })
    }

    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut reader = wire::open_frame(Kind::HardState, bytes)?;
        if reader.u64()?.to_le_bytes() != *tail::MAGIC {
            return Err(WireError::Invalid("not a mark"));
        }
        let ordinal = reader.u64()?;
        let term = reader.u64()?;
        let vote = reader.u64()?;
        let commit = reader.u64()?;
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        reader.end()?;
        Ok(Self { hard_state, ordinal })
    }
}

fn config(dir: &Path) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        // `LogFiles` refuses damage that this mode would tolerate.
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        recovery_threads: 1,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: FILE_SIZE,
        purge_threshold: FILE_SIZE,
        enable_log_recycle: false,
        ..Config::default()
    }
}

fn put(batch: &mut LogBatch, key: &[u8], value: Vec<u8>) -> Result<(), LogError> {
    batch.put(GROUP, key.to_vec(), value).map_err(|error| io("written", &error))
}

fn read_record<T>(
    engine: &Engine<LogFiles>,
    key: &[u8],
    kind: Kind,
    decode: impl FnOnce(&mut wire::Reader<'_>) -> Result<T, WireError>,
) -> Result<Option<T>, LogError> {
    let Some(bytes) = engine.get(GROUP, key) else { return Ok(None) };
    wire::open_frame(kind, &bytes)
        .and_then(|mut reader| {
            let record = decode(&mut reader)?;
            reader.end()?;
            Ok(Some(record))
        })
        .map_err(|error| damaged("a record", &error))
}

fn not_opened(error: raft_engine::Error) -> LogError {
    let raft_engine::Error::Io(error) = error else { return LogError::Damaged(error.to_string()) };
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Damage(reason)) => LogError::Damaged(reason.clone()),
        None => io("opened", &error),
    }
}

fn io(doing: &'static str, error: &dyn std::fmt::Display) -> LogError {
    LogError::Io { doing, reason: error.to_string() }
}

fn damaged(what: &str, error: &dyn std::fmt::Display) -> LogError {
    LogError::Damaged(format!("{what}: {error}"))
}

/// Writes a small file atomically: after a crash it is complete or absent.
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
    std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| io("synced", &error))
}
