//! Defines the interface of the Raft log, which stores the list of writes durably.
//!
//! There are two implementations, which pass the same tests. [`engine::EngineLog`] uses the crate
//! `raft-engine`, for stores on disk. [`memory::MemoryLog`] keeps the entries in memory. A log only
//! stores entries, and Raft makes all decisions.
//!
//! ```text
//!  in a snapshot │ committed │ not committed yet
//! ───────────────┼───────────┼──────────────────┤
//!            truncated     commit           last_index
//! ```
//!
//! Invariants:
//!
//! - Indexes have no gaps, and terms never decrease along the log.
//! - If two logs have the same term at an index, they are equal up to that index.
//! - A committed entry never changes. A new leader may replace uncommitted entries.
//! - Every write is durable when the call returns. A crash loses only the write that was under way.
//! - The saved commit index may be lower than the real commit index, and is never beyond the last
//!   entry.

pub(crate) mod engine;
mod files;
pub(crate) mod memory;
mod tail;

use raft::eraftpb::{Entry, HardState};

use crate::disk_error::DiskError;
use crate::members::Members;

/// Identifies a log entry by its index, and by the term of the leader that created the entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LogPosition {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// The starting log position of every group. It is not zero, so a new member's empty log is always
/// behind the start of the group's log. A new member therefore always receives a snapshot first.
pub(crate) const FIRST_POSITION: LogPosition = LogPosition { index: 1, term: 1 };

#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// The disk failed.
    #[error("the log cannot be {doing}: {reason}")]
    Io {
        doing: &'static str,
        #[source]
        reason: DiskError,
    },
    /// The log's files do not contain the data that was written to them.
    #[error("the log is damaged: {0}")]
    Damaged(String),
}

/// An ordered, durable list of entries, with Raft's term, vote and commit
/// index.
pub(crate) trait LogStore: Send + 'static {
    /// Returns the members that the group was bootstrapped with, or `None` if this log was never
    /// initialized.
    fn initial_members(&self) -> Option<Members>;

    /// Initializes a new log with the group's first members. The log's entries begin after
    /// [`FIRST_POSITION`]. The change is durable when this method returns.
    fn initialize(&mut self, members: &Members) -> Result<(), LogError>;

    /// Returns Raft's hard state (the term, the vote and the commit index) as it was last saved.
    fn hard_state(&self) -> HardState;

    /// Returns the position of the last truncated entry. The first entry in the log follows this
    /// position.
    fn last_truncated_entry(&self) -> LogPosition;

    /// Returns the index of the last entry. If the log is empty, returns the index of
    /// [`LogStore::last_truncated_entry`].
    fn last_index(&self) -> u64;

    /// Saves `entries` and the hard state. The new entries replace all existing entries at the same
    /// or later indexes. **The data is durable when this method returns.** The caller must not send
    /// acknowledgements, votes or other messages that rely on the data before then.
    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError>;

    /// Returns the entries with the indexes `low..high`, which must be inside the log. The result
    /// is limited to `max_bytes`, but always has at least one entry.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError>;

    /// Returns the term of the entry at `index`. The index must be inside the log, or be that of
    /// the last truncated entry.
    fn term(&self, index: u64) -> Result<u64, LogError>;

    /// Deletes the entries up to and including `to`. A durable snapshot must already include those
    /// entries.
    fn truncate(&mut self, to: LogPosition) -> Result<(), LogError>;

    /// Deletes entries like [`LogStore::truncate`], and also ensures that no file still contains
    /// the deleted entries.
    fn erase(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.truncate(to)
    }

    /// Deletes all entries, so that the log continues after `to`, which is the position of a
    /// received snapshot. The change is durable when this method returns.
    fn reset(&mut self, to: LogPosition, hard_state: &HardState) -> Result<(), LogError>;

    /// Returns the size of the log on disk, in bytes.
    fn size_bytes(&self) -> u64;

    /// Records that the log was closed cleanly. The next start then treats an incomplete end of the
    /// log as damage, and not as the result of a crash.
    fn close(&mut self) -> Result<(), LogError>;
}

/// Shortens `entries` to a total size of at most `max_bytes`, but keeps at least one entry.
fn truncate_to_bytes(entries: &mut Vec<Entry>, max_bytes: u64) {
    let mut bytes = 0u64;
    let fitting_count = entries
        .iter()
        .take_while(|entry| {
            bytes = bytes.saturating_add(entry_bytes(entry));
            bytes <= max_bytes
        })
        .count();
    entries.truncate(fitting_count.max(1));
}

/// Returns the approximate size of a log entry in bytes, which is exact enough for size limits.
fn entry_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + 32) as u64
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn entry(index: u64, term: u64, len: usize) -> Entry {
        Entry { index, term, data: Bytes::from(vec![index as u8; len]), ..Entry::default() }
    }

    fn hard_state(term: u64, commit: u64) -> HardState {
        HardState { term, vote: 1, commit, ..HardState::default() }
    }

    fn assert_log_entries(kind: &str, log: &dyn LogStore, expected: &[(u64, u64)]) {
        let low = log.last_truncated_entry().index + 1;
        assert_eq!(log.last_index(), expected.last().map_or(low - 1, |last| last.0), "{kind}");
        let Some((high, _)) = expected.last() else { return };
        let entries = log.entries(low, high + 1, u64::MAX).unwrap();
        let observed: Vec<_> = entries.iter().map(|entry| (entry.index, entry.term)).collect();
        assert_eq!(observed, expected, "{kind}");
        for (index, term) in expected {
            assert_eq!(log.term(*index).unwrap(), *term, "{kind}: {index}");
        }
    }
    /// Tests one implementation of the log. `reopen` simulates a restart by opening the log again.
    fn test_log_implementation<L: LogStore>(kind: &str, mut log: L, reopen: impl Fn(L) -> L) {
        assert_eq!(log.initial_members(), None, "{kind}: new");
        let members = Members::with_single_voter(3);
        log.initialize(&members).unwrap();
        assert_log_entries(kind, &log, &[]);
        log = reopen(log);
        assert_eq!(log.initial_members(), Some(members), "{kind}");
        assert_eq!(
            (log.last_truncated_entry(), log.hard_state().commit),
            (FIRST_POSITION, FIRST_POSITION.index),
            "{kind}"
        );

        log.append(&[entry(2, 2, 10), entry(3, 2, 0), entry(4, 2, 10)], &hard_state(2, 1)).unwrap();
        assert_log_entries(kind, &log, &[(2, 2), (3, 2), (4, 2)]);
        // Save a new term and vote without appending any entries.
        log.append(&[], &hard_state(3, 2)).unwrap();
        log = reopen(log);
        assert_eq!(log.hard_state(), hard_state(3, 2), "{kind}");
        assert_log_entries(kind, &log, &[(2, 2), (3, 2), (4, 2)]);

        // A new leader replaces uncommitted entries.
        log.append(&[entry(3, 3, 5), entry(4, 3, 5)], &hard_state(3, 2)).unwrap();
        assert_log_entries(kind, &log, &[(2, 2), (3, 3), (4, 3)]);
        log.append(&[entry(4, 4, 5)], &hard_state(4, 2)).unwrap();
        log = reopen(log);
        assert_log_entries(kind, &log, &[(2, 2), (3, 3), (4, 4)]);
        assert_eq!(log.entries(2, 5, 1).unwrap().len(), 1, "{kind}: at least one");
        assert_eq!(log.entries(2, 5, 90).unwrap().len(), 2, "{kind}: as many as fit");

        log.truncate(LogPosition { index: 3, term: 3 }).unwrap();
        assert_log_entries(kind, &log, &[(4, 4)]);
        log = reopen(log);
        assert_log_entries(kind, &log, &[(4, 4)]);
        assert_eq!(log.term(3).unwrap(), 3, "{kind}: the term before the first entry is known");
        log.truncate(LogPosition { index: 2, term: 2 }).unwrap();
        assert_eq!(log.last_truncated_entry().index, 3, "{kind}: never backwards");
        log.truncate(LogPosition { index: 4, term: 4 }).unwrap();
        assert_log_entries(kind, &log, &[]);
        log = reopen(log);
        assert_log_entries(kind, &log, &[]);
        log.append(&[entry(5, 4, 3)], &hard_state(4, 4)).unwrap();
        log = reopen(log);
        assert_log_entries(kind, &log, &[(5, 4)]);

        // Reset the log as for a received snapshot: first to a position after the end of the log,
        // and then to a position inside the log.
        log.reset(LogPosition { index: 20, term: 5 }, &hard_state(6, 20)).unwrap();
        assert_log_entries(kind, &log, &[]);
        log = reopen(log);
        assert_eq!((log.last_truncated_entry().index, log.term(20).unwrap()), (20, 5), "{kind}");
        assert_eq!(log.hard_state(), hard_state(6, 20), "{kind}");
        log.append(&[entry(21, 6, 3), entry(22, 6, 3), entry(23, 6, 3)], &hard_state(6, 20))
            .unwrap();
        log.reset(LogPosition { index: 21, term: 7 }, &hard_state(7, 21)).unwrap();
        assert_log_entries(kind, &log, &[]);
        log.append(&[entry(22, 7, 9)], &hard_state(7, 21)).unwrap();
        assert_log_entries(kind, &log, &[(22, 7)]);
        log = reopen(log);
        assert_log_entries(kind, &log, &[(22, 7)]);
    }

    #[test]
    fn both_logs_pass_the_same_tests() {
        test_log_implementation("memory", memory::MemoryLog::default(), |log| log);
        let dir = tempfile::tempdir().unwrap();
        test_log_implementation(
            "closed",
            engine::EngineLog::open(dir.path()).unwrap(),
            |mut log| {
                log.close().unwrap();
                drop(log);
                engine::EngineLog::open(dir.path()).unwrap()
            },
        );
        let dir = tempfile::tempdir().unwrap();
        test_log_implementation("dropped", engine::EngineLog::open(dir.path()).unwrap(), |log| {
            drop(log);
            engine::EngineLog::open(dir.path()).unwrap()
        });
    }

    /// Returns the path of the newest log file in `dir`.
    fn newest_file(dir: &std::path::Path) -> std::path::PathBuf {
        let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|end| end == "raftlog")).max().unwrap()
    }

    #[test]
    fn damage_before_later_entries_is_not_a_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = engine::EngineLog::open(dir.path()).unwrap();
        log.initialize(&Members::with_single_voter(1)).unwrap();
        // Keep the commit index low, like a follower that has acknowledged entries but does not
        // know yet that they are committed.
        for index in 2..10u64 {
            log.append(&[entry(index, 2, 500)], &hard_state(2, 1)).unwrap();
        }
        drop(log);
        let file = newest_file(dir.path());
        let mut content = std::fs::read(&file).unwrap();
        let offset_in_entry_5 = content.windows(100).position(|bytes| bytes == [5; 100]).unwrap();
        content[offset_in_entry_5] ^= 1;
        std::fs::write(&file, &content).unwrap();
        for start in 1..=3 {
            let error = engine::EngineLog::open(dir.path()).map(drop).unwrap_err().to_string();
            assert!(error.contains("entry 5 is unreadable"), "start {start}: {error}");
        }
        assert!(std::fs::read(&file).unwrap().starts_with(&content), "the file is unchanged");
    }

    #[test]
    fn the_end_of_the_newest_file_is_rewritten_after_an_unclean_end() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = engine::EngineLog::open(dir.path()).unwrap();
        log.initialize(&Members::with_single_voter(1)).unwrap();
        log.append(&[entry(2, 2, 10)], &hard_state(2, 1)).unwrap();
        let is_written_by_a_start = || {
            let file = std::fs::File::open(newest_file(dir.path())).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            files::make_last_writes_durable(dir.path()).unwrap();
            file.metadata().unwrap().modified().unwrap() != std::time::UNIX_EPOCH
        };
        log.append(&[entry(3, 2, 100_000)], &hard_state(2, 1)).unwrap();
        log.append(&[entry(4, 2, 10)], &hard_state(2, 1)).unwrap();
        // Drop the log without closing it, as in a crash. The data that is read next may then exist
        // only in the page cache.
        drop(log);
        let content = std::fs::read(newest_file(dir.path())).unwrap();
        assert!(is_written_by_a_start(), "in place");
        assert_eq!(std::fs::read(newest_file(dir.path())).unwrap(), content);
        assert!(tail::durable_length(&content) > 100_000, "earlier batches are left alone");
        assert_log_entries(
            "killed",
            &engine::EngineLog::open(dir.path()).unwrap(),
            &[(2, 2), (3, 2), (4, 2)],
        );
    }

    #[test]
    fn an_opened_log_knows_the_size_of_its_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = engine::EngineLog::open(dir.path()).unwrap();
        log.initialize(&Members::with_single_voter(1)).unwrap();
        assert_eq!(log.log_size_after_index(0), 0, "nothing was there when it was opened");
        // The log counts its size in pages of 1024 entries, so write enough entries for several
        // pages.
        let entries: Vec<_> = (2..=3000).map(|index| entry(index, 2, 10)).collect();
        log.append(&entries, &hard_state(2, 3000)).unwrap();
        drop(log);
        let log = engine::EngineLog::open(dir.path()).unwrap();
        let bytes_per_entry = entry_bytes(&entries[0]);
        assert_eq!(log.log_size_after_index(0), 2999 * bytes_per_entry);
        assert_eq!(log.log_size_after_index(1025), (3000 - 1025) * bytes_per_entry);
        assert_eq!(
            log.log_size_after_index(1026),
            (3000 - 1025) * bytes_per_entry,
            "a few too many"
        );
        assert_eq!(log.log_size_after_index(3000), 0);
    }

    #[test]
    fn truncation_frees_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = engine::EngineLog::open(dir.path()).unwrap();
        log.initialize(&Members::with_single_voter(1)).unwrap();
        let mut largest = 0;
        for index in 2..400u64 {
            log.append(&[entry(index, 2, 300_000)], &hard_state(2, index - 1)).unwrap();
            if index % 20 == 0 {
                log.truncate(LogPosition { index: index - 5, term: 2 }).unwrap();
            }
            largest = largest.max(log.size_bytes());
        }
        assert!(largest < 40 << 20, "{largest} bytes");
    }
}
