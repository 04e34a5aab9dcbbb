//! Topology domains, and numbers of matching pods by node and by domain.
//!
//! A change of one node changes one number and the sum of its domain, however
//! many nodes there are.

use std::collections::HashMap;
use std::sync::Arc;

use crate::cluster::NodeInfo;

/// Number of a node that does not count for a rule, as if it did not exist.
pub(crate) const IGNORED: i32 = i32::MIN;

/// Domains of one topology key: the nodes with the same value of that label.
#[derive(Debug)]
pub(crate) struct Topology {
    /// Domain by the index of the node; `None` without the label.
    of_node: Vec<Option<u32>>,
    domains: usize,
}

impl Topology {
    pub(crate) fn of(key: &str, nodes: &[NodeInfo]) -> Self {
        let mut known: HashMap<&str, u32> = HashMap::new();
        let domain = |node| {
            let value = NodeInfo::label(node, key)?;
            let next = u32::try_from(known.len()).ok()?;
            Some(*known.entry(value).or_insert(next))
        };
        let of_node = nodes.iter().map(domain).collect();
        Self { of_node, domains: known.len() }
    }
}

/// Numbers of pods that a rule counts, or sums of their weights.
#[derive(Debug, Clone)]
pub(crate) struct Counts {
    topology: Arc<Topology>,
    by_node: Vec<i32>,
    by_domain: Vec<i32>,
    /// Nodes of each domain that are not ignored.
    members: Vec<u32>,
    total: i64,
}

impl Counts {
    /// Starts with all nodes ignored.
    pub(crate) fn new(topology: Arc<Topology>) -> Self {
        let domains = topology.domains;
        Self {
            by_node: vec![IGNORED; topology.of_node.len()],
            by_domain: vec![0; domains],
            members: vec![0; domains],
            total: 0,
            topology,
        }
    }

    /// Sets the number of a node, or [`IGNORED`].
    pub(crate) fn set(&mut self, node: usize, number: i32) {
        let old = std::mem::replace(&mut self.by_node[node], number);
        let Some(domain) = self.topology.of_node[node] else { return };
        let domain = domain as usize;
        let counted = |number: i32| if number == IGNORED { 0 } else { number };
        let change = counted(number) - counted(old);
        self.total += i64::from(change);
        self.by_domain[domain] += change;
        match (old == IGNORED, number == IGNORED) {
            (true, false) => self.members[domain] += 1,
            (false, true) => self.members[domain] -= 1,
            _ => {}
        }
    }

    /// The number of pods in the node's domain; `None` without the label.
    pub(crate) fn in_domain(&self, node: usize) -> Option<i64> {
        Some(self.by_domain[self.topology.of_node[node]? as usize].into())
    }

    /// The number of domains that `nodes` are in. Those without the label make one more.
    pub(crate) fn domains_of(&self, nodes: impl Iterator<Item = usize>) -> usize {
        let mut seen = vec![false; self.topology.domains + 1];
        let places = nodes.map(|node| self.topology.of_node[node].map_or(0, |at| at as usize + 1));
        places.filter(|place| !std::mem::replace(&mut seen[*place], true)).count()
    }

    /// The number of pods in all domains.
    pub(crate) fn total(&self) -> i64 {
        self.total
    }

    /// The lowest number of pods in any domain with a node that counts, and the
    /// number of these domains.
    pub(crate) fn least(&self) -> (i64, usize) {
        let counted = self.by_domain.iter().zip(&self.members).filter(|(_, nodes)| **nodes > 0);
        let mut least = i32::MAX;
        let mut domains = 0;
        for (number, _) in counted {
            least = least.min(*number);
            domains += 1;
        }
        (if domains == 0 { 0 } else { least.into() }, domains)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cluster, zone};

    #[test]
    fn domains_sum_their_nodes() {
        let nodes =
            [("a", zone("east")), ("b", zone("east")), ("c", zone("west")), ("d", json!({}))];
        let cluster = cluster(&nodes, vec![]);
        let topology = Topology::of("topology.kubernetes.io/zone", cluster.nodes());
        let mut counts = Counts::new(Arc::new(topology));
        assert_eq!(counts.least(), (0, 0), "no node counts yet");
        for (node, number) in [(0, 2), (1, 1), (3, 7)] {
            counts.set(node, number);
        }
        assert_eq!(
            (counts.in_domain(1), counts.in_domain(2), counts.in_domain(3)),
            (Some(3), Some(0), None)
        );
        assert_eq!(counts.least(), (3, 1), "west has no node that counts");
        counts.set(2, 0);
        assert_eq!(counts.least(), (0, 2));
        counts.set(0, IGNORED);
        assert_eq!((counts.in_domain(1), counts.total()), (Some(1), 1));
    }
}
