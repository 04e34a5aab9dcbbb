//! Sizes the file system for the copy of a volume that has a limit.
//!
//! A full volume need not fit a new file system of its size: one that was expanded has kept its
//! small journal and inode tables. So a copy that overflows gets more room at its next attempt.
//! An import gets none.

use std::collections::HashMap;

use parking_lot::Mutex;

const MIB: u64 = 1 << 20;
/// Two steps cover the largest difference. The others serve a copy that was filled again.
const MAX_STEPS: u64 = 4;

/// The steps of extra room that unfinished copies have got, by volume.
#[derive(Default)]
pub(super) struct ExtraSpace(Mutex<HashMap<String, u64>>);

impl ExtraSpace {
    /// The bytes for the next attempt.
    pub(super) fn enlarged_size(&self, name: &str, limit: u64) -> u64 {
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

    pub(super) fn reset_steps(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_grows_with_each_overflow_up_to_a_bound() {
        let room = ExtraSpace::default();
        for expected in [128, 148, 168, 188, 208, 208] {
            assert_eq!(room.enlarged_size("v", 128 * MIB), expected * MIB);
            room.add_step("v");
        }
        room.reset_steps("v");
        assert_eq!(room.enlarged_size("v", 128 * MIB), 128 * MIB);
    }
}
