//! Records the age of each revision, which is the time for which this member has known it.
//!
//! Some controllers act if an object has not changed for a certain time. When another master
//! becomes the leader, its controllers use these ages to continue such waits instead of restarting
//! them.
//!
//! Time counts only while this process runs and the group has a leader, because only then could a
//! client have written a later revision. The ages are approximate. An age is too high by one
//! election timeout for each leader that has died. It is too low by at most a sixteenth, or by the
//! duration of an extremely slow disk sync.

use std::time::Duration;

use crate::types::Revision;

/// If there are more samples than this, some are dropped. After that, the samples of a whole year
/// fit within this limit.
const MAX_SAMPLES: usize = 1024;

/// A sample is dropped only if the resulting gap between samples is at most their age divided by
/// this number.
const AGE_TO_GAP_RATIO: u64 = 16;

/// The ages of a store's revisions at one moment.
#[derive(Debug, Clone, Default)]
pub struct Ages {
    /// The clock: the number of milliseconds for which this member has run and had a leader.
    now_millis: u64,
    /// Some of the revisions with their times, oldest first.
    samples: Vec<RevisionSample>,
}

/// A revision, and a time at which this member had already applied it.
#[derive(Debug, Clone, Copy)]
struct RevisionSample {
    revision: Revision,
    time_millis: u64,
}

impl Ages {
    /// Returns the age of a revision. The age is zero if this member had not seen the revision.
    pub fn of(&self, revision: Revision) -> Duration {
        // Use the first sample that was taken at or after this revision.
        let index = self.samples.partition_point(|sample| sample.revision < revision);
        match self.samples.get(index) {
            Some(sample) => Duration::from_millis(self.now_millis - sample.time_millis),
            None => Duration::ZERO,
        }
    }

    /// Advances the clock by `millis`, and records that the revision `newest` is applied by now.
    pub(crate) fn advance_clock(&mut self, millis: u64, newest: Revision) {
        self.now_millis += millis;

        let is_new_revision = self.samples.last().is_none_or(|last| last.revision < newest);
        if is_new_revision {
            self.samples.push(RevisionSample { revision: newest, time_millis: self.now_millis });
        }
        if self.samples.len() > MAX_SAMPLES {
            self.thin_out_samples();
        }
    }

    /// Drops each sample whose two neighbours are close together, compared with their age.
    fn thin_out_samples(&mut self) {
        let all_samples = std::mem::take(&mut self.samples);
        for next in all_samples {
            // Decide about the last sample that was kept. It lies between `previous` and `next`.
            if let [.., previous, _] = self.samples[..] {
                let gap = next.time_millis - previous.time_millis;
                let age = self.now_millis - next.time_millis;
                if gap * AGE_TO_GAP_RATIO <= age {
                    self.samples.pop();
                }
            }
            self.samples.push(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn a_day_of_writes_needs_few_samples_and_has_accurate_ages() {
        let mut ages = Ages::default();
        let day = 864_000;
        (1..=day).for_each(|tick| ages.advance_clock(100, Revision(tick)));
        assert!(ages.samples.len() <= MAX_SAMPLES);
        for ticks in [0, 1, 400, 3_000, 36_000, 863_999] {
            let age = ages.of(Revision(day - u64::from(ticks)));
            let exact = TICK * ticks;
            assert!(age <= exact && age >= exact - exact / 16, "{age:?} for {exact:?}");
        }
        assert_eq!(ages.of(Revision(day + 1)), Duration::ZERO);
    }
}
