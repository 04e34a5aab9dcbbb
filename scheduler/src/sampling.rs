//! Decides which nodes a search checks, and in which order.
//!
//! In a cluster with thousands of nodes, checking every node for every pod is slow. So, as in
//! Kubernetes, a search stops when it has found enough nodes on which the pod fits. The next search
//! starts at another node, so that all nodes get pods.
//!
//! Nodes with similar names are often in the same zone. A search therefore moves through the sorted
//! list of nodes in long steps, so that its sample covers all parts of the list.

/// A search stops when it has found this many nodes on which the pod fits. Kubernetes uses the same
/// number in a cluster of 5,000 nodes.
pub(crate) const ENOUGH_FITTING_NODES: usize = 500;

/// An iterator over the indexes of the nodes to check for one pod. It returns each index at most
/// once.
pub(crate) struct Candidates {
    /// The length of the list of nodes. After the last index, the search continues at index 0.
    node_count: usize,
    /// The index of the node that the iterator returns next.
    next_index: usize,
    /// How many positions the iterator advances in the list of nodes after each node.
    step: usize,
    /// The number of candidate nodes that the iterator has not returned yet.
    unvisited_nodes: usize,
    /// The number of fitting nodes that the search must still find before it may stop.
    needed_fitting_nodes: usize,
}

impl Candidates {
    /// Creates an iterator that visits every node of the cluster, from index 0 to `node_count - 1`.
    pub(crate) fn all(node_count: usize) -> Self {
        Self {
            node_count,
            next_index: 0,
            step: 1,
            unvisited_nodes: node_count,
            needed_fitting_nodes: usize::MAX,
        }
    }

    /// Selects only the node at `index`.
    pub(crate) fn single_node(index: usize) -> Self {
        Self { next_index: index, unvisited_nodes: 1, ..Self::all(index + 1) }
    }

    /// Selects nodes from all parts of the cluster, until the pod fits on [`ENOUGH_FITTING_NODES`]
    /// of them. `seed` determines the first node.
    pub(crate) fn sample(node_count: usize, seed: u64) -> Self {
        if node_count <= ENOUGH_FITTING_NODES {
            return Self::all(node_count);
        }

        Self {
            next_index: fibonacci_hash(seed) % node_count,
            step: step_size_for_node_sampling(node_count),
            needed_fitting_nodes: ENOUGH_FITTING_NODES,
            ..Self::all(node_count)
        }
    }

    /// Records that the search has found one more node on which the pod fits.
    pub(crate) fn count_fitting_node(&mut self) {
        self.needed_fitting_nodes -= 1;
    }

    /// Returns `true` if the search has found enough fitting nodes to stop.
    pub(crate) fn has_enough_fitting_nodes(&self) -> bool {
        self.needed_fitting_nodes == 0
    }
}

impl Iterator for Candidates {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        if self.unvisited_nodes == 0 || self.has_enough_fitting_nodes() {
            return None;
        }
        let index = self.next_index;
        self.unvisited_nodes -= 1;

        // Take one step, and wrap around at the end of the list of nodes.
        self.next_index += self.step;
        if self.next_index >= self.node_count {
            self.next_index -= self.node_count;
        }
        Some(index)
    }
}

/// Returns a step size that visits each of the `node_count` nodes exactly once. The scheduler walks
/// through the list of nodes in equal steps, and wraps around at the end. The step is long, so that
/// even the first few visited nodes come from different parts of the list.
fn step_size_for_node_sampling(node_count: usize) -> usize {
    // A step of 61.8% of the list (the golden ratio) spreads the visited nodes most evenly over the
    // list.
    let ideal_step = node_count * 618 / 1000;

    // Stepping through the list of nodes reaches every node only if the step size and `node_count`
    // have no common divisor greater than 1.
    let is_coprime = |step: &usize| greatest_common_divisor(node_count, *step) == 1;
    (ideal_step..node_count).find(is_coprime).unwrap_or(1)
}

/// Computes the greatest common divisor of two numbers with Euclid's algorithm.
fn greatest_common_divisor(mut dividend: usize, mut divisor: usize) -> usize {
    while divisor > 0 {
        let remainder = dividend % divisor;
        dividend = divisor;
        divisor = remainder;
    }
    dividend
}

/// Maps consecutive numbers to numbers that are far apart, by Fibonacci hashing.
fn fibonacci_hash(number: u64) -> usize {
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
                indexes[..100].iter().map(|index| (index * 10 / count, ())).collect();
            assert_eq!(tenths.len(), 10, "{count}");
            indexes.sort_unstable();
            assert!(indexes.into_iter().eq(0..count), "{count}");
        }
    }
}
