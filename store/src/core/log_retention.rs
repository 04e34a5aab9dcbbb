//! Decides how many old log entries a member keeps for slow followers.
//!
//! After a checkpoint, a member no longer needs the log entries before it. But if those entries
//! were deleted, a follower that is only slightly behind would need a whole snapshot instead of a
//! few entries. So each member keeps the entries just before the checkpoint, up to a limit in
//! bytes. All members do this, because any member may become the leader. A follower that is further
//! behind gets a snapshot.
//!
//! The size of an entry is known when the entry is applied. This module remembers a few log
//! positions as *cut points*, each with the total bytes that were applied up to that position. The
//! log is truncated at one of these cut points.

use std::collections::VecDeque;

use crate::log::LogPosition;

/// The log is truncated only at positions that were remembered for this purpose. This many
/// positions are spread over the part of the log that is kept for slow followers.
const CUT_POINTS_IN_KEPT_LOG: u64 = 16;

/// A position at which the log can be truncated.
#[derive(Debug, Clone, Copy)]
struct LogTruncationPoint {
    position: LogPosition,
    /// The total size of the entries that were applied up to `position`.
    applied_bytes: u64,
}

/// Tracks the size of the applied log, in order to choose where the log is truncated.
#[derive(Debug)]
pub(super) struct LogRetention {
    /// The maximum size of the old log entries that are kept for slow followers. Their data is
    /// already saved in a snapshot.
    max_kept_bytes: u64,
    /// The positions at which the log can be truncated, oldest first.
    cut_points: VecDeque<LogTruncationPoint>,
    /// The position of the last applied entry.
    last_applied: LogTruncationPoint,
}

impl LogRetention {
    /// Starts to count the sizes of log entries, in order to choose later where to truncate the
    /// log. `applied` is the position of the last applied entry. No entries before that position
    /// will be kept.
    pub(super) fn new(max_kept_bytes: u64, applied: LogPosition) -> Self {
        let last_applied = LogTruncationPoint { position: applied, applied_bytes: 0 };
        Self { max_kept_bytes, cut_points: VecDeque::from([last_applied]), last_applied }
    }

    /// Records that the log entry at `position`, whose size is `bytes`, has been applied.
    pub(super) fn record_applied_entry(&mut self, position: LogPosition, bytes: u64) {
        let applied_bytes = self.last_applied.applied_bytes + bytes;
        self.last_applied = LogTruncationPoint { position, applied_bytes };

        let bytes_at_last_point = self.cut_points.back().map_or(0, |point| point.applied_bytes);
        let min_distance = (self.max_kept_bytes / CUT_POINTS_IN_KEPT_LOG).max(1);
        if applied_bytes - bytes_at_last_point >= min_distance {
            self.cut_points.push_back(self.last_applied);
        }
    }

    /// Forgets the recorded sizes of all log entries, because the log was replaced and now begins
    /// after `position`.
    pub(super) fn reset_to_log_start(&mut self, position: LogPosition) {
        *self = Self::new(self.max_kept_bytes, position);
    }

    /// Returns the position of the last old log entry that should be deleted. A snapshot contains
    /// all entries up to `covered`. Also forgets the possible truncation positions before the
    /// result.
    pub(super) fn choose_truncation_position(&mut self, covered: LogPosition) -> LogPosition {
        // Estimate the log's size up to the snapshot's position, `covered`. Sizes were recorded
        // only at some positions, so use the first such position at or after `covered`.
        let next_point = self.cut_points.iter().find(|point| point.position.index >= covered.index);
        let covered_bytes = next_point.unwrap_or(&self.last_applied).applied_bytes;

        // Keep as many old log entries as fit into `max_kept_bytes`, so choose the oldest
        // truncation position within that size.
        let oldest_within_limit = self.cut_points.iter().find(|point| {
            point.position.index <= covered.index
                && covered_bytes - point.applied_bytes <= self.max_kept_bytes
        });
        let Some(&LogTruncationPoint { position, .. }) = oldest_within_limit else {
            return covered;
        };
        self.cut_points.retain(|point| point.position.index >= position.index);
        position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position_at(index: u64) -> LogPosition {
        LogPosition { index, term: 2 }
    }

    /// Returns a `LogRetention` with a limit of `bytes`, after the entries 11 to 100 were applied.
    /// Each entry has ten bytes.
    fn retention_after_applying_entries(bytes: u64) -> LogRetention {
        let mut retention = LogRetention::new(bytes, position_at(10));
        (11..=100).for_each(|index| retention.record_applied_entry(position_at(index), 10));
        retention
    }

    #[test]
    fn keeps_up_to_the_byte_limit() {
        let cases = [
            ("nothing is kept", 0, 60, 60),
            ("less than an entry", 5, 60, 60),
            ("ten entries", 100, 60, 50),
            ("up to the end", 100, 100, 90),
            ("never what was not there at the start", 10_000, 60, 10),
            ("a state from before the start", 100, 5, 5),
            // With this limit, the cut points are 40 bytes apart. So the log may keep less than the
            // limit, but never more.
            ("between two marks", 640, 100, 38),
        ];
        for (name, bytes, covered, expected) in cases {
            let cut = retention_after_applying_entries(bytes)
                .choose_truncation_position(position_at(covered));
            assert_eq!(cut, position_at(expected), "{name}");
            assert!((covered - cut.index) * 10 <= bytes.max(10), "{name}: no more than allowed");
        }
    }

    #[test]
    fn forgets_old_positions() {
        let mut retention = retention_after_applying_entries(100);
        assert_eq!(retention.choose_truncation_position(position_at(60)), position_at(50));
        assert_eq!(retention.choose_truncation_position(position_at(60)), position_at(50), "again");
        let oldest_point = retention.cut_points.front();
        assert_eq!(oldest_point.map(|point| point.position), Some(position_at(50)));
        retention.reset_to_log_start(position_at(500));
        retention.record_applied_entry(position_at(501), 10);
        assert_eq!(retention.choose_truncation_position(position_at(501)), position_at(500));
        assert!(retention.cut_points.len() <= 2);
    }
}
