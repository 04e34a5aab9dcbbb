//! Records the age of each revision, which is the time since this member applied the revision.
//!
//! Some controllers act if an object has not changed for a certain time. When another master
//! becomes the leader, its controllers use these ages to continue such waits instead of restarting
//! them.
//!
//! Time counts only while this process runs and the group has a leader, because only then could a
//! client have written a later revision.
//!
//! The ages are approximate:
//!
//! - When a leader dies, time keeps counting until that is noticed. So each dead leader makes an
//!   age too high by one election timeout.
//! - Only some revisions are recorded. So an age can be too low by a sixteenth of its value.
//! - An age can also be too low by the duration of an extremely slow disk sync.

use std::time::Duration;

use crate::types::Revision;

/// The maximum number of revisions whose times are recorded. If there are more, the old records are
/// thinned out. Once they are thinned out, even the records of a whole year fit within this limit.
const MAX_SAMPLES: usize = 1024;

/// The times of old revisions are recorded less precisely than those of new revisions. This number
/// limits the thinning of the records. The error in a revision's age is at most that age divided by
/// this number.
const AGE_TO_GAP_RATIO: u64 = 16;

/// Tells, for each revision of the store, how long ago this member applied it. That time is called
/// the revision's age.
#[derive(Debug, Clone, Default)]
pub struct Ages {
    /// The current time, in milliseconds since the member started. Periods in which the Raft group
    /// had no leader are not counted.
    now_millis: u64,
    /// Revisions with the times at which this member had applied them, oldest first. To save
    /// memory, not every revision is listed.
    samples: Vec<RevisionSample>,
}

/// A revision, and a time at which this member had already applied it.
#[derive(Debug, Clone, Copy)]
struct RevisionSample {
    revision: Revision,
    time_millis: u64,
}

impl Ages {
    /// Returns how long ago this member applied `revision`. Returns zero if the member had not
    /// applied it yet.
    pub fn of(&self, revision: Revision) -> Duration {
        // Not every revision has a recorded time, so use the first recorded revision that is not
        // older than this one.
        let index = self.samples.partition_point(|sample| sample.revision < revision);
        match self.samples.get(index) {
            Some(sample) => Duration::from_millis(self.now_millis - sample.time_millis),
            None => Duration::ZERO,
        }
    }

    /// Makes all recorded revisions `millis` older. Also records the current time for `newest`,
    /// which is the store's newest revision, unless it is recorded already.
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

    /// Saves memory by forgetting the times of some old revisions. A record is dropped if the gap
    /// between its two neighbours is much shorter than the time since then.
    fn thin_out_samples(&mut self) {
        let all_samples = std::mem::take(&mut self.samples);
        for next in all_samples {
            // The last kept record lies between `previous` and `next`. Drop it if those two are
            // close enough in time.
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
