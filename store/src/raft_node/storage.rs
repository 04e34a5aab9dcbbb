//! Adapters for the crate `raft`, which has its own interfaces for storage and for logging.
//!
//! `RaftStorage` lets the crate read Skiff's Raft log. `tracing_logger` turns the crate's `slog`
//! messages into `tracing` events.

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::log::{LogError, LogStore};
use crate::members::Members;

/// Implements the trait `Storage`, which the crate `raft` uses to read the log.
pub(super) struct RaftStorage<L> {
    pub(super) log: L,
    /// The group's members after the last applied entry.
    pub(super) members: Members,
    /// The index of the last applied entry.
    pub(super) applied: u64,
}

impl<L: LogStore> Storage for RaftStorage<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mut hard_state: HardState = self.log.hard_state();
        // The commit index on disk may be lower than the applied index. Every applied entry was
        // committed, so use the higher of the two.
        hard_state.commit = hard_state.commit.max(self.applied);
        Ok(RaftState { hard_state, conf_state: (&self.members).into() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.log.last_truncated_entry().index {
            return Err(StorageError::Compacted.into());
        }
        if low == high {
            return Ok(Vec::new());
        }
        self.log.entries(low, high, max_size.into().unwrap_or(u64::MAX)).map_err(to_raft_error)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.log.last_truncated_entry().index {
            return Err(StorageError::Compacted.into());
        }
        if index > self.log.last_index() {
            return Err(StorageError::Unavailable.into());
        }
        self.log.term(index).map_err(to_raft_error)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_truncated_entry().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index())
    }

    /// Raft calls this if a follower needs entries that are no longer in the log. The result only
    /// describes the position of the applied state. The data is transferred outside Raft (see
    /// [`crate::core::snapshots`]).
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if request_index > self.applied {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.applied;
        metadata.term = self.term(self.applied)?;
        metadata.set_conf_state(ConfState::from(&self.members));
        Ok(snapshot)
    }
}

fn to_raft_error(error: LogError) -> raft::Error {
    raft::Error::Store(StorageError::Other(Box::new(error)))
}

/// Returns a `slog` logger that turns the messages of the crate `raft` into `tracing` events.
pub(super) fn tracing_logger() -> slog::Logger {
    slog::Logger::root(SlogToTracingAdapter, slog::o!())
}

/// Passes each `slog` record to `tracing`. Raft's `Info` messages become debug events.
struct SlogToTracingAdapter;

impl slog::Drain for SlogToTracingAdapter {
    type Ok = ();
    type Err = slog::Never;

    fn log(
        &self,
        record: &slog::Record<'_>,
        _values: &slog::OwnedKVList,
    ) -> Result<(), slog::Never> {
        match record.level() {
            slog::Level::Critical | slog::Level::Error => {
                tracing::error!(target: "raft", "{}", record.msg())
            }
            slog::Level::Warning => tracing::warn!(target: "raft", "{}", record.msg()),
            slog::Level::Info | slog::Level::Debug => {
                tracing::debug!(target: "raft", "{}", record.msg())
            }
            slog::Level::Trace => tracing::trace!(target: "raft", "{}", record.msg()),
        }
        Ok(())
    }
}
