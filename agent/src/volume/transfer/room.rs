//! Chooses the size of the file system for the copy of a volume that has a size limit.
//!
//! The files of a full volume may not fit into a new file system of the same size. A file system
//! uses some space for its journal and inode tables. These stay small if a small volume is
//! expanded. They are larger if the file system is created at the full size.
//!
//! So if a copy does not fit, its next attempt gets a larger file system. An ordinary import gets
//! no extra space.

use std::collections::HashMap;

use parking_lot::Mutex;

const MIB: u64 = 1 << 20;
/// The maximum number of times that a copy's file system is enlarged. If the copied files do not
/// fit, the next attempt gets a larger file system. Two enlargements cover the largest difference
/// between an expanded and a new file system. The others are for a volume that is itself an
/// enlarged copy, and was filled up again.
const MAX_STEPS: u64 = 4;

/// Counts for each volume how often a copy of its files did not fit into the new file system. Each
/// such failure makes the file system of the next attempt larger.
#[derive(Default)]
pub(super) struct FileSystemEnlargements(Mutex<HashMap<String, u64>>);

impl FileSystemEnlargements {
    /// Returns the size in bytes of the file system for the next attempt to copy the volume.
    pub(super) fn size_for_next_copy_attempt(&self, name: &str, limit: u64) -> u64 {
        let step = (limit / 8).next_multiple_of(MIB).saturating_add(4 * MIB);
        limit.saturating_add(step.saturating_mul(self.step_count(name)))
    }

    pub(super) fn step_count(&self, name: &str) -> u64 {
        self.0.lock().get(name).copied().unwrap_or_default()
    }

    pub(super) fn add_step(&self, name: &str) {
        let steps = self.step_count(name).saturating_add(1).min(MAX_STEPS);
        self.0.lock().insert(name.to_owned(), steps);
    }

    pub(super) fn forget_enlargements(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_grows_with_each_overflow_up_to_a_bound() {
        let room = FileSystemEnlargements::default();
        for expected in [128, 148, 168, 188, 208, 208] {
            assert_eq!(room.size_for_next_copy_attempt("v", 128 * MIB), expected * MIB);
            room.add_step("v");
        }
        room.forget_enlargements("v");
        assert_eq!(room.size_for_next_copy_attempt("v", 128 * MIB), 128 * MIB);
    }
}
