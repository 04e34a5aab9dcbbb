//! The standard library's stable sort, compiled once.
//!
//! Each call of `sort_by` in the source adds a copy of the algorithm, about 7 kB. [`Order`] has
//! the same results with one copy, which sorts positions. That costs an allocation and an indirect
//! call for each comparison, so code that runs for every request keeps `sort_by`.
//!
//! `collect` into a `BTreeMap` or a JSON map sorts, too, with a copy for each call in the source.
//! [`CollectByInsert`] needs none.

use std::cmp::Ordering;

/// Stable sorts of a slice.
pub trait Order<T> {
    /// As [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// As [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }

    /// As [`slice::sort_by_cached_key`].
    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_positions(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }

    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        let sources = sorted_positions(self.len(), &mut |a, b| keys[a].cmp(&keys[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }
}

/// Collects an iterator without sorting it first.
pub trait CollectByInsert: Iterator + Sized {
    /// As [`Iterator::collect`], by inserting each item. The last value of a key wins in both.
    fn collect_by_insert<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectByInsert for I {}

fn sorted_positions(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut positions = Vec::from_iter(0..len);
    positions.sort_by(|a, b| compare(*a, *b));
    positions
}

/// Moves the item at `sources[i]` to `i`, cycle by cycle. A filled place becomes its own source.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut place = start;
        while sources[place] != start {
            swap(place, sources[place]);
            place = std::mem::replace(&mut sources[place], place);
        }
        sources[place] = place;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn inserting_yields_the_same_map_as_collecting() {
        let pairs = [("b", 1), ("a", 2), ("b", 3)];
        assert_eq!(pairs.into_iter().collect_by_insert::<BTreeMap<_, _>>(), BTreeMap::from(pairs));
    }

    #[test]
    fn every_short_list_is_ordered_as_by_the_stable_sort() {
        for len in 0..=6_u32 {
            for number in 0..len.pow(len) {
                let digits = Vec::from_iter((0..len).map(|at| (number / len.pow(at) % len, at)));
                let (mut sorted, mut plain, mut cached) = (digits.clone(), digits.clone(), digits);
                sorted.sort_by_key(|(digit, _)| *digit);
                plain.order_by_key(|(digit, _)| *digit);
                cached.order_by_cached_key(|(digit, _)| *digit);
                assert_eq!((&plain, &cached), (&sorted, &sorted));
            }
        }
    }
}
