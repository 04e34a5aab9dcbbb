//! Sampling of nodes: the order and the end of a search.
//!
//! In a large cluster a search ends when enough nodes fit, as upstream, and the next one
//! begins elsewhere. It takes long steps, because nodes with neighbouring names are often in
//! the same zone.

/// Number of fitting nodes that ends a search. Upstream takes as many of 5,000.
pub(crate) const ENOUGH: usize = 500;

/// The indexes of the nodes that a search looks at, each once.
pub(crate) struct Candidates {
    nodes: usize,
    next: usize,
    step: usize,
    /// Number of nodes that were not looked at yet.
    left: usize,
    /// Number of fitting nodes that are still needed to end the search.
    missing: usize,
}

impl Candidates {
    /// All of `nodes` in order.
    pub(crate) fn all(nodes: usize) -> Self {
        Self { nodes, next: 0, step: 1, left: nodes, missing: usize::MAX }
    }

    /// One node.
    pub(crate) fn only(index: usize) -> Self {
        Self { next: index, left: 1, ..Self::all(index + 1) }
    }

    /// As many of `nodes` as it takes to find [`ENOUGH`]. `seed` decides on the first one.
    pub(crate) fn sample(nodes: usize, seed: u64) -> Self {
        if nodes <= ENOUGH {
            return Self::all(nodes);
        }
        let next = scatter(seed) % nodes;
        let step = long_step(nodes);
        Self { next, step, missing: ENOUGH, ..Self::all(nodes) }
    }

    /// Counts a node that fits.
    pub(crate) fn found_one(&mut self) {
        self.missing -= 1;
    }

    /// Whether enough nodes fit.
    pub(crate) fn has_enough(&self) -> bool {
        self.missing == 0
    }
}

impl Iterator for Candidates {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        if self.left == 0 || self.has_enough() {
            return None;
        }
        self.left -= 1;
        let after = self.next + self.step;
        Some(std::mem::replace(&mut self.next, after.checked_sub(self.nodes).unwrap_or(after)))
    }
}

/// A step that reaches each of `count` indexes once, and all parts of them early.
fn long_step(count: usize) -> usize {
    let is_coprime = |step: &usize| {
        let mut one = count;
        let mut other = *step;
        while other > 0 {
            (one, other) = (other, one % other);
        }
        one == 1
    };
    // The golden ratio spreads most evenly.
    (count * 618 / 1000..count).find(is_coprime).unwrap_or(1)
}

/// Maps neighbouring numbers to distant ones (Fibonacci hashing).
fn scatter(number: u64) -> usize {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_long_walk_reaches_every_node_once_and_every_tenth_early() {
        for count in [501, 512, 1000, 2310, 5000] {
            let mut indexes: Vec<_> = Candidates::sample(count, 7).collect();
            let tenths: BTreeMap<_, _> =
                indexes[..100].iter().map(|at| (at * 10 / count, ())).collect();
            assert_eq!(tenths.len(), 10, "{count}");
            indexes.sort_unstable();
            assert!(indexes.into_iter().eq(0..count), "{count}");
        }
    }
}
