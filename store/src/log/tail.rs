//! Distinguishes a torn end of the log from damage.
//!
//! After a crash the engine cuts its newest file at the first unreadable batch.
//! It cannot tell an unfinished batch from one that was acknowledged and
//! damaged later, and does not check whether complete batches follow. This
//! module can: every batch has a mark with its ordinal, and batch `n + 2`
//! exists only if batch `n + 1` was durable. So at most one complete mark may
//! follow a cut, and it is the successor of the last one before it.
//!
//! One case remains: after a crash, damage to the last batch looks like a torn
//! write, and the batch is dropped. After a clean close it is detected, because
//! the last ordinal is recorded.

use crate::wire::{self, Kind};

/// First bytes of every mark's body, used to find marks in raw files.
pub(super) const MAGIC: &[u8; 8] = b"skiffmrk";

/// Length of a framed mark: version, kind, magic, four numbers, checksum.
const MARKER_LEN: usize = 2 + 8 + 4 * 8 + 4;

/// Damage that a cut would hide.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Damage(pub(super) String);

/// Checks whether the newest file may be cut after batch `last_kept`.
/// `newest_removed` is the newest batch whose mark would be lost, `closed_after_batch` the
/// last one before a clean close.
pub(super) fn check_truncation(
    last_kept: u64,
    newest_removed: Option<u64>,
    closed_after_batch: Option<u64>,
) -> Result<(), Damage> {
    if let Some(closed_after_batch) = closed_after_batch {
        check_complete_after_close(closed_after_batch, last_kept)?;
    }
    match newest_removed {
        Some(newest) if newest != last_kept + 1 => Err(Damage(format!(
            "batch {} is unreadable, although batch {newest} was written after it",
            last_kept + 1
        ))),
        _ => Ok(()),
    }
}

/// Checks that a log is complete which was closed cleanly after batch
/// `closed_after_batch`.
pub(super) fn check_complete_after_close(
    closed_after_batch: u64,
    last_readable: u64,
) -> Result<(), Damage> {
    if closed_after_batch == last_readable {
        return Ok(());
    }
    Err(Damage(format!(
        "it was closed after batch {closed_after_batch}, but batch {last_readable} is the last readable one"
    )))
}

/// Highest ordinal of all complete marks in `bytes`.
pub(super) fn highest_batch_number(bytes: &[u8]) -> Option<u64> {
    markers_from_end(bytes).map(|(_, batch_number)| batch_number).max()
}

/// An offset before which a file is durable: that of its second mark from the end.
pub(super) fn durable_length(bytes: &[u8]) -> usize {
    markers_from_end(bytes).nth(1).map_or(0, |(offset, _)| offset)
}

/// Offsets and ordinals of the complete marks in `bytes`, from the end.
fn markers_from_end(bytes: &[u8]) -> impl Iterator<Item = (usize, u64)> {
    let read_marker = |offset: usize| {
        // The frame begins two bytes (version and kind) before the magic.
        let frame = bytes.get(offset.checked_sub(2)?..)?.get(..MARKER_LEN)?;
        let mut reader = wire::open_frame(Kind::HardState, frame).ok()?;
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
