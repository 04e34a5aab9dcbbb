//! Wrappers around the standard library's `sort_by` and `collect`. Skiff itself does not use them.
//! They remain only because released versions of this crate export them.

use std::cmp::Ordering;

/// Methods that sort a slice and keep equal items in their original order.
pub trait Order<T> {
    /// Sorts the slice in the same way as [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts the slice in the same way as [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Sorts the slice in the same way as [`slice::sort_by_cached_key`].
    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering) {
        self.sort_by(compare);
    }

    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        self.sort_by_cached_key(key);
    }
}

/// Collects an iterator into any collection that implements `Extend`.
pub trait CollectByInsert: Iterator + Sized {
    /// Like [`Iterator::collect`], but inserts the items one by one. With both methods, a map keeps
    /// the last value of a repeated key.
    fn collect_by_insert<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectByInsert for I {}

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
                let digits = Vec::from_iter(
                    (0..len).map(|position| (number / len.pow(position) % len, position)),
                );
                let mut sorted = digits.clone();
                let mut plain = digits.clone();
                let mut cached = digits;
                sorted.sort_by_key(|(digit, _)| *digit);
                plain.order_by_key(|(digit, _)| *digit);
                cached.order_by_cached_key(|(digit, _)| *digit);
                assert_eq!((&plain, &cached), (&sorted, &sorted));
            }
        }
    }
}
