//! Ages of revisions: the time for which this member has known each one.
//!
//! Only time in which this process ran and had a leader counts, because only then could a client
//! have written a later revision. A new leader's controllers continue their waits from these ages.
//! An age is too high by one election time-out for each leader that died, and too low by a
//! sixteenth at most, or by an extremely slow sync.

use std::time::Duration;

use crate::types::Revision;

/// Number of marks above which they are thinned out. Those of a year fit.
const MAX_MARKS: usize = 1024;

/// Ratio between the age of a mark and the time that it may stand for.
const PRECISION: u64 = 16;

/// The ages of a store's revisions at one moment.
#[derive(Debug, Clone, Default)]
pub struct Ages {
    /// Milliseconds that have counted so far.
    now: u64,
    /// Revisions, oldest first, each with a time at which it had been applied.
    marks: Vec<(Revision, u64)>,
}

impl Ages {
    /// The age of a revision; zero for one that this member had not seen.
    pub fn of(&self, revision: Revision) -> Duration {
        let mark = self.marks.get(self.marks.partition_point(|mark| mark.0 < revision));
        Duration::from_millis(mark.map_or(0, |(_, time)| self.now - time))
    }

    /// Counts time with a leader, after which the member has applied `newest`.
    pub(crate) fn advance(&mut self, millis: u64, newest: Revision) {
        self.now += millis;
        if self.marks.last().is_none_or(|last| last.0 < newest) {
            self.marks.push((newest, self.now));
        }
        if self.marks.len() > MAX_MARKS {
            self.thin_out();
        }
    }

    /// Drops each mark whose neighbours are close together for their age.
    fn thin_out(&mut self) {
        for mark in std::mem::take(&mut self.marks) {
            if let [.., before, _] = self.marks[..]
                && (mark.1 - before.1) * PRECISION <= self.now - mark.1
            {
                self.marks.pop();
            }
            self.marks.push(mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn a_day_of_writes_has_few_marks_and_close_ages() {
        let mut ages = Ages::default();
        let day = 864_000;
        (1..=day).for_each(|tick| ages.advance(100, Revision(tick)));
        assert!(ages.marks.len() <= MAX_MARKS);
        for ticks in [0, 1, 400, 3_000, 36_000, 863_999] {
            let age = ages.of(Revision(day - u64::from(ticks)));
            let exact = TICK * ticks;
            assert!(age <= exact && age >= exact - exact / 16, "{age:?} for {exact:?}");
        }
        assert_eq!(ages.of(Revision(day + 1)), Duration::ZERO);
    }
}
