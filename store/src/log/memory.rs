//! A Raft log that exists only in memory, for tests and in-memory stores.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, HardState};

use super::{LogError, LogPosition, LogStore, entry_bytes, truncate_to_bytes};
use crate::members::Members;

/// A Raft log that keeps its entries in a queue in memory.
#[derive(Clone, Default)]
pub(crate) struct MemoryLog {
    bootstrap: Option<Members>,
    hard_state: HardState,
    truncated: LogPosition,
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl MemoryLog {
    fn queue_offset(&self, index: u64) -> usize {
        (index - self.truncated.index - 1) as usize
    }
}

impl LogStore for MemoryLog {
    fn initial_members(&self) -> Option<Members> {
        self.bootstrap.clone()
    }

    fn initialize(&mut self, members: &Members) -> Result<(), LogError> {
        let first = super::FIRST_POSITION;
        self.bootstrap = Some(members.clone());
        self.truncated = first;
        self.hard_state.term = first.term;
        self.hard_state.commit = first.index;
        Ok(())
    }

    fn hard_state(&self) -> HardState {
        self.hard_state.clone()
    }

    fn last_truncated_entry(&self) -> LogPosition {
        self.truncated
    }

    fn last_index(&self) -> u64 {
        self.entries.back().map_or(self.truncated.index, |entry| entry.index)
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError> {
        if let Some(first) = entries.first() {
            let kept_count = self.queue_offset(first.index).min(self.entries.len());
            self.bytes -= self.entries.range(kept_count..).map(entry_bytes).sum::<u64>();
            self.entries.truncate(kept_count);
            self.entries.extend(entries.iter().cloned());
            self.bytes += entries.iter().map(entry_bytes).sum::<u64>();
        }
        self.hard_state = hard_state.clone();
        Ok(())
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries: Vec<_> =
            self.entries.range(self.queue_offset(low)..self.queue_offset(high)).cloned().collect();
        truncate_to_bytes(&mut entries, max_bytes);
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64, LogError> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        Ok(self.entries[self.queue_offset(index)].term)
    }

    fn truncate(&mut self, to: LogPosition) -> Result<(), LogError> {
        if to.index > self.truncated.index {
            let dropped_count = (self.queue_offset(to.index) + 1).min(self.entries.len());
            self.entries.drain(..dropped_count);
            self.truncated = to;
            self.bytes = self.entries.iter().map(entry_bytes).sum();
        }
        Ok(())
    }

    fn reset(&mut self, to: LogPosition, hard_state: &HardState) -> Result<(), LogError> {
        self.entries.clear();
        self.bytes = 0;
        self.truncated = to;
        self.hard_state = hard_state.clone();
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        self.bytes
    }

    fn close(&mut self) -> Result<(), LogError> {
        Ok(())
    }
}
