//! Decides whether an unreadable end of the log was caused by a crash or by damage.
//!
//! After a crash, the engine truncates its newest file at the first unreadable batch. That batch
//! may be *torn*, which means that its write never finished. Or it may have been acknowledged, and
//! damaged later. The engine cannot tell these cases apart. It also does not check whether complete
//! batches follow.
//!
//! This module can tell the two cases apart. Every batch has a marker with the batch's number. A
//! batch is written only after the previous batch is durable. So after a crash, the truncated part
//! contains at most one complete marker. That marker directly follows the last kept marker.
//!
//! One case cannot be detected. After a crash, damage to the last batch looks like a torn write,
//! and the batch is dropped. After a clean close, such damage is detected, because the number of
//! the last batch was recorded.

use crate::wire::{self, Kind};

/// Each write to the log includes a small record with the write's sequence number. The record's
/// body begins with these bytes, so that it can be found in raw log files.
pub(super) const MAGIC: &[u8; 8] = b"skiffmrk";

/// The length in bytes of the metadata record that is saved with each write to the log. The record
/// consists of the version, the kind, the magic bytes, four numbers and the checksum.
const MARKER_LEN: usize = 2 + 8 + 4 * 8 + 4;

/// Describes damage to the Raft log that a crash cannot explain. Such damage must be reported, and
/// must not be cut off like an incomplete last write.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct LogDamage(pub(super) String);

/// Checks whether the newest log file may be truncated. The writes to the log are numbered, and
/// `last_kept` is the last write that would remain. `newest_removed` is the highest write number
/// that is found in the removed part. If the log was closed cleanly, `closed_after_batch` is the
/// last write before the close.
pub(super) fn check_truncation(
    last_kept: u64,
    newest_removed: Option<u64>,
    closed_after_batch: Option<u64>,
) -> Result<(), LogDamage> {
    if let Some(closed_after_batch) = closed_after_batch {
        check_complete_after_close(closed_after_batch, last_kept)?;
    }
    match newest_removed {
        Some(newest) if newest != last_kept + 1 => Err(LogDamage(format!(
            "the log's write batch {} is unreadable, although batch {newest} was written after it",
            last_kept + 1
        ))),
        _ => Ok(()),
    }
}

/// Checks that no write is missing from a log that was closed cleanly. The number of the last
/// readable write must equal the number that was saved when the log was closed.
pub(super) fn check_complete_after_close(
    closed_after_batch: u64,
    last_readable: u64,
) -> Result<(), LogDamage> {
    if closed_after_batch == last_readable {
        return Ok(());
    }
    Err(LogDamage(format!(
        "the Raft log was closed after batch {closed_after_batch}, but batch {last_readable} is \
         the last readable batch"
    )))
}

/// Searches the raw content of a log file for the sequence numbers that are saved with each write.
/// Returns the highest number, or `None` if there is none.
pub(super) fn highest_log_write_number(bytes: &[u8]) -> Option<u64> {
    markers_from_end(bytes).map(|(_, batch_number)| batch_number).max()
}

/// Returns the length of the part of the log file that is certainly on disk. Each write includes a
/// metadata record, and only the last write can be unsynced. So the result is the offset of the
/// second-to-last such record, or zero if there is none.
pub(super) fn durable_length(bytes: &[u8]) -> usize {
    markers_from_end(bytes).nth(1).map_or(0, |(offset, _)| offset)
}

/// Finds the metadata record that is saved with each write to a log file. Returns the offset and
/// the write's sequence number for each complete record in `bytes`, from last to first.
fn markers_from_end(bytes: &[u8]) -> impl Iterator<Item = (usize, u64)> {
    let read_marker = |offset: usize| {
        // `offset` is where the search has found `MAGIC`. The record begins two bytes earlier, with
        // its version and its kind.
        let frame = bytes.get(offset.checked_sub(2)?..)?.get(..MARKER_LEN)?;
        let mut reader = wire::verify_frame_and_read_body(Kind::HardState, frame).ok()?;
        // Skip the magic bytes. The batch number follows them.
        reader.u64().ok()?;
        Some((offset, reader.u64().ok()?))
    };
    memchr::memmem::rfind_iter(bytes, MAGIC).filter_map(read_marker)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_damage_from_a_torn_write() {
        let cases = [
            ("zeros after the last batch", 7, None, None, true),
            ("the last batch torn, its mark complete", 7, Some(8), None, true),
            ("the first batch of all torn", 0, Some(1), None, true),
            ("a batch lost in the middle", 7, Some(9), None, false),
            ("all of the only file lost", 0, Some(9), None, false),
            ("closed cleanly, zeros after the last batch", 7, None, Some(7), true),
            ("closed cleanly, last batch lost", 7, None, Some(8), false),
            ("closed cleanly, last batch damaged", 7, Some(8), Some(8), false),
        ];
        for (name, last_kept, newest_removed, closed_after_batch, is_allowed) in cases {
            assert_eq!(
                check_truncation(last_kept, newest_removed, closed_after_batch).is_ok(),
                is_allowed,
                "{name}"
            );
        }
    }
}
