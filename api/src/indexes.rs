//! Sets of completion indexes of an Indexed Job. A Job's status writes such a set as text, for
//! example `0,2-4`.
//!
//! A set is stored as a list of ranges. So its cost depends on the length of the text, and not on
//! how large the numbers are.

use std::fmt;

/// The mistake in a list of indexes. The messages are the same as in Kubernetes.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// This index is not a number.
    #[error("cannot convert string to integer for index: {0:?}")]
    NotANumber(String),
    /// This index is not less than the number of completions.
    #[error("too large index: {0:?}")]
    TooLarge(String),
    /// This range has more than one dash.
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two \
         parts separated by '-'"
    )]
    MalformedRange(String),
    /// An index is not greater than the index before it.
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    Unsorted {
        /// The earlier index.
        previous: i32,
        /// The later index.
        current: i32,
    },
}

/// Validates a list of indexes that a user wrote, and returns the number of indexes in it. The
/// indexes must be less than `end`, sorted and without duplicates.
pub fn check(text: &str, end: i32) -> Result<i32, IndexError> {
    let mut previous = None;
    let mut count = 0;
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let number = |text: &str| match text.parse::<i32>() {
            Ok(number) if number >= end => Err(IndexError::TooLarge(text.to_owned())),
            Ok(number) => Ok(number),
            Err(_) => Err(IndexError::NotANumber(text.to_owned())),
        };
        let (first, last) = match part.split_once('-') {
            Some((_, rest)) if rest.contains('-') => {
                return Err(IndexError::MalformedRange(part.to_owned()));
            }
            Some((first, last)) => {
                let first = number(first)?;
                let last = number(last)?;
                if first >= last {
                    return Err(IndexError::Unsorted { previous: first, current: last });
                }
                (first, last)
            }
            None => (number(part)?, number(part)?),
        };
        if let Some(previous) = previous.filter(|previous| *previous >= first) {
            return Err(IndexError::Unsorted { previous, current: first });
        }
        count += last - first + 1;
        previous = Some(last);
    }
    Ok(count)
}

/// A set of a Job's completion indexes. It is stored as sorted, inclusive ranges that neither
/// overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses a text such as `0,2-4`. Malformed parts, and indexes that are not less than `end`,
    /// are ignored.
    pub fn parse(text: &str, end: i32) -> Self {
        let parse_range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = first.trim().parse::<i32>().ok()?;
            let last = last.trim().parse().ok()?;
            let last = end.saturating_sub(1).min(last);
            (first >= 0 && first <= last).then_some((first, last))
        };
        Self::from_ranges(text.split(',').filter_map(parse_range).collect())
    }

    /// Sorts inclusive ranges, and merges the ranges that overlap or touch.
    fn from_ranges(mut ranges: Vec<(i32, i32)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(i32, i32)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    /// Returns a copy of this set that also contains the indexes in `more`.
    pub fn with(&self, more: impl IntoIterator<Item = i32>) -> Self {
        let more = more.into_iter().map(|index| (index, index));
        Self::from_ranges(self.0.iter().copied().chain(more).collect())
    }

    /// Returns the indexes that are in this set, in `other`, or in both.
    pub fn union(&self, other: &Self) -> Self {
        Self::from_ranges(self.0.iter().chain(&other.0).copied().collect())
    }

    /// Whether the set contains `index`.
    pub fn contains(&self, index: i32) -> bool {
        let after = self.0.partition_point(|(_, last)| *last < index);
        self.0.get(after).is_some_and(|(first, _)| *first <= index)
    }

    /// Returns the number of indexes in the set.
    pub fn count(&self) -> i32 {
        count_indexes_in_ranges(&self.0)
    }

    /// Returns the number of indexes that are both in this set and in `other`.
    pub fn count_shared(&self, other: &Self) -> i32 {
        count_indexes_in_ranges(&self.overlapping_ranges(other))
    }

    /// Returns the lowest index that is both in this set and in `other`, if there is any.
    pub(crate) fn first_shared(&self, other: &Self) -> Option<i32> {
        self.overlapping_ranges(other).first().map(|(first, _)| *first)
    }

    fn overlapping_ranges(&self, other: &Self) -> Vec<(i32, i32)> {
        let mut left_ranges = self.0.iter().peekable();
        let mut right_ranges = other.0.iter().peekable();
        let mut shared = Vec::new();
        while let Some(left) = left_ranges.peek()
            && let Some(right) = right_ranges.peek()
        {
            let first = left.0.max(right.0);
            let last = left.1.min(right.1);
            if first <= last {
                shared.push((first, last));
            }
            // Move past the range that ends first, because it cannot overlap any later range.
            if left.1 <= right.1 {
                left_ranges.next();
            } else {
                right_ranges.next();
            }
        }
        shared
    }

    /// The indexes below `end` that are not in the set, the lowest first.
    pub fn missing(&self, end: i32) -> impl Iterator<Item = i32> {
        let starts =
            std::iter::once(0).chain(self.0.iter().map(|(_, last)| last.saturating_add(1)));
        let ends = self.0.iter().map(|(first, _)| *first).chain(std::iter::once(end));
        starts.zip(ends).flat_map(move |(start, stop)| start..stop.min(end))
    }
}

fn count_indexes_in_ranges(ranges: &[(i32, i32)]) -> i32 {
    let sizes = ranges.iter().map(|(first, last)| i64::from(*last) - i64::from(*first) + 1);
    i32::try_from(sizes.sum::<i64>()).unwrap_or(i32::MAX)
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (nth, (first, last)) in self.0.iter().enumerate() {
            let comma = if nth == 0 { "" } else { "," };
            match i64::from(*last) - i64::from(*first) {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_written_as_ranges() {
        for text in ["", "0", "0,1", "0-2", "1,3-5,7,8,10-12"] {
            assert_eq!(Indexes::parse(text, 100).to_string(), text);
        }
        assert_eq!(Indexes::parse("7,x,0-2,3,-4,5-1", 100).to_string(), "0-3,7");
        assert_eq!(Indexes::parse("0-9,12", 5).to_string(), "0-4", "the job was made smaller");
    }

    #[test]
    fn users_write_sorted_indexes() {
        let interval = "the fragment \"1-2-3\" violates the requirement that an index interval";
        let cases = [
            ("", Ok(0)),
            ("0,2-4,9", Ok(5)),
            ("10", Err("too large index: \"10\"")),
            ("3-3", Err("non-increasing order, previous: 3, current: 3")),
            ("0-4,4", Err("non-increasing order, previous: 4, current: 4")),
            ("1,x", Err("cannot convert string to integer for index: \"x\"")),
            ("-1", Err("cannot convert string to integer for index: \"\"")),
            ("1-2-3", Err(interval)),
        ];
        for (text, expected) in cases {
            let got = check(text, 10);
            let same = match (&got, expected) {
                (Ok(got), Ok(expected)) => *got == expected,
                (Err(got), Err(expected)) => got.to_string().starts_with(expected),
                _ => false,
            };
            assert!(same, "{text}: {got:?}");
        }
    }

    #[test]
    fn set_operations_work_on_ranges() {
        let set = Indexes::parse("1,3-5,9", 100);
        assert_eq!((set.contains(4), set.contains(2), set.contains(10)), (true, false, false));
        assert_eq!(set.with([2, 10, 4]).to_string(), "1-5,9,10");
        assert_eq!(set.missing(8).collect::<Vec<_>>(), [0, 2, 6, 7]);
        assert_eq!(set.count_shared(&Indexes::parse("0-3,5-9", 100)), 4);
        let all = Indexes::parse("0-2147483646", i32::MAX);
        assert_eq!((all.count(), all.missing(i32::MAX).next()), (i32::MAX, None));
        assert_eq!(Indexes::default().missing(i32::MAX).take(2).collect::<Vec<_>>(), [0, 1]);
    }
}
