//! A compact set of ids, for ids that are mostly inserted in ascending order.
//!
//! The ids are stored as ranges, so a million consecutive ids take as little memory as one id.

use std::collections::BTreeMap;

/// The maximum number of ranges of consecutive ids in an [`IdSet`]. If there are more, the two
/// lowest ranges are merged, and the set then also contains the ids between them.
const MAX_RANGES: usize = 1024;

/// A set of ids, stored as a map from the first id of each range to its last id.
#[derive(Debug, Default)]
pub(super) struct IdSet(BTreeMap<u64, u64>);

impl IdSet {
    pub(super) fn contains(&self, number: u64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, last)| *last >= number)
    }

    pub(super) fn insert(&mut self, number: u64) {
        if self.contains(number) {
            return;
        }
        // The set stores ranges of consecutive ids. If a range begins right after `number`, remove
        // that range. It becomes part of the range that contains `number`.
        let next_range_last = number.checked_add(1).and_then(|next| self.0.remove(&next));
        let last = next_range_last.unwrap_or(number);

        // Extend the previous range if it ends right before `number`. Otherwise add a range.
        match self.0.range_mut(..number).next_back() {
            Some((_, previous_last)) if *previous_last + 1 == number => *previous_last = last,
            _ => drop(self.0.insert(number, last)),
        }

        // If the set has too many ranges of ids, merge the two lowest ranges to limit its memory.
        if self.0.len() > MAX_RANGES {
            let lowest = self.0.pop_first();
            let second_lowest = self.0.pop_first();
            if let Some((first, _)) = lowest
                && let Some((_, last)) = second_lowest
            {
                self.0.insert(first, last);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_grow_together() {
        let mut numbers = IdSet::default();
        let steps: [(u64, &[(u64, u64)]); 7] = [
            (5, &[(5, 5)]),
            (6, &[(5, 6)]),
            (9, &[(5, 6), (9, 9)]),
            (9, &[(5, 6), (9, 9)]),
            (8, &[(5, 6), (8, 9)]),
            (7, &[(5, 9)]),
            (u64::MAX, &[(5, 9), (u64::MAX, u64::MAX)]),
        ];
        for (number, expected) in steps {
            numbers.insert(number);
            let ranges: Vec<_> = numbers.0.iter().map(|(first, last)| (*first, *last)).collect();
            assert_eq!(ranges, expected, "after {number}");
        }
        for (number, expected) in [(4, false), (5, true), (7, true), (9, true), (10, false)] {
            assert_eq!(numbers.contains(number), expected, "{number}");
        }
    }

    #[test]
    fn gaps_are_bounded() {
        let mut numbers = IdSet::default();
        (0..3 * MAX_RANGES as u64).for_each(|number| numbers.insert(2 * number));
        assert_eq!(numbers.0.len(), MAX_RANGES);
        assert!(numbers.contains(1), "an old gap counts as received");
        assert!(!numbers.contains(6 * MAX_RANGES as u64 - 3), "a recent one does not");
    }
}
