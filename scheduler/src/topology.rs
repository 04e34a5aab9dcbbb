//! Groups nodes into topology domains, and counts matching pods for each node and each domain.
//!
//! A topology domain is a group of nodes that have the same value of a label, such as all nodes in
//! one zone. When a node changes, only the node's count and the sum of its domain are updated. The
//! cost of an update therefore does not depend on the number of nodes.

use std::collections::HashMap;
use std::sync::Arc;

use crate::cluster::NodeInfo;

/// A marker that is stored in place of a node's number of matching pods. It means that the
/// scheduling rule ignores the node, as if the node did not exist.
pub(crate) const IGNORED_NODE: i32 = i32::MIN;

/// The topology domains for one topology key. Each domain consists of the nodes that have the same
/// value of that label.
#[derive(Debug)]
pub(crate) struct Topology {
    /// The index of each node's domain, by the node's index. An entry is `None` if the node lacks
    /// the label.
    domain_of_node: Vec<Option<u32>>,
    domain_count: usize,
}

impl Topology {
    /// Groups `nodes` into domains by their value of the label `key`.
    pub(crate) fn for_key(key: &str, nodes: &[NodeInfo]) -> Self {
        let mut domain_by_value: HashMap<&str, u32> = HashMap::new();
        let find_or_add_domain = |node| {
            let label_value = NodeInfo::label(node, key)?;
            let next_domain = u32::try_from(domain_by_value.len()).ok()?;
            Some(*domain_by_value.entry(label_value).or_insert(next_domain))
        };
        let domain_of_node = nodes.iter().map(find_or_add_domain).collect();
        Self { domain_of_node, domain_count: domain_by_value.len() }
    }
}

/// The numbers of pods that match one pod affinity rule or topology spread constraint. There is one
/// number for each node, and one for each topology domain, such as a zone.
///
/// Some affinity rules store sums of weights instead of numbers of pods.
#[derive(Debug, Clone)]
pub(crate) struct PodCountsByTopologyDomain {
    topology: Arc<Topology>,
    by_node: Vec<i32>,
    by_domain: Vec<i32>,
    /// For each topology domain (such as a zone), the number of its nodes that are not marked as
    /// [`IGNORED_NODE`].
    counted_nodes: Vec<u32>,
    total: i64,
}

impl PodCountsByTopologyDomain {
    /// Creates empty pod counts for the nodes and domains of `topology`. Each node is ignored until
    /// [`Self::set_node_count`] sets its number of pods.
    pub(crate) fn new(topology: Arc<Topology>) -> Self {
        let domain_count = topology.domain_count;
        Self {
            by_node: vec![IGNORED_NODE; topology.domain_of_node.len()],
            by_domain: vec![0; domain_count],
            counted_nodes: vec![0; domain_count],
            total: 0,
            topology,
        }
    }

    /// Sets the number of matching pods on the node with the index `node`. Also updates the totals
    /// for the node's topology domain and for the whole cluster. Pass [`IGNORED_NODE`] to leave the
    /// node out of these totals.
    pub(crate) fn set_node_count(&mut self, node: usize, new_count: i32) {
        let old_count = std::mem::replace(&mut self.by_node[node], new_count);
        let Some(domain) = self.topology.domain_of_node[node] else { return };
        let domain = domain as usize;

        let zero_if_ignored = |count: i32| if count == IGNORED_NODE { 0 } else { count };
        let difference = zero_if_ignored(new_count) - zero_if_ignored(old_count);
        self.total += i64::from(difference);
        self.by_domain[domain] += difference;

        let was_ignored = old_count == IGNORED_NODE;
        let is_ignored = new_count == IGNORED_NODE;
        if was_ignored && !is_ignored {
            self.counted_nodes[domain] += 1;
        } else if !was_ignored && is_ignored {
            self.counted_nodes[domain] -= 1;
        }
    }

    /// Returns the number of matching pods in the domain of the node with the index `node`. Returns
    /// `None` if the node lacks the topology label.
    pub(crate) fn count_in_domain_of(&self, node: usize) -> Option<i64> {
        let domain = self.topology.domain_of_node[node]?;
        Some(i64::from(self.by_domain[domain as usize]))
    }

    /// Counts the different topology domains (such as zones) that the given nodes are in. `nodes`
    /// yields node indexes. All nodes without the topology label count together as one more domain.
    pub(crate) fn count_distinct_domains(&self, nodes: impl Iterator<Item = usize>) -> usize {
        // Keep one flag for each topology domain, starting at index 1. Index 0 is for the nodes
        // that are in no domain, because they lack the label that `topologyKey` names.
        let mut is_seen = vec![false; self.topology.domain_count + 1];
        let mut distinct_domains: usize = 0;
        for node in nodes {
            let slot = match self.topology.domain_of_node[node] {
                Some(domain) => domain as usize + 1,
                None => 0,
            };
            if !is_seen[slot] {
                is_seen[slot] = true;
                distinct_domains += 1;
            }
        }
        distinct_domains
    }

    /// Returns the total number of matching pods in all topology domains (such as zones).
    pub(crate) fn total(&self) -> i64 {
        self.total
    }

    /// Returns the lowest number of matching pods in any domain, and the number of domains. Domains
    /// in which all nodes are ignored are left out. If no domain remains, both results are 0.
    pub(crate) fn min_pod_count_and_domain_count(&self) -> (i64, usize) {
        let mut minimum = i32::MAX;
        let mut domain_count = 0;
        for (pod_count, node_count) in self.by_domain.iter().zip(&self.counted_nodes) {
            if *node_count > 0 {
                minimum = minimum.min(*pod_count);
                domain_count += 1;
            }
        }
        if domain_count == 0 {
            return (0, 0);
        }
        (i64::from(minimum), domain_count)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cluster, zone_patch};

    #[test]
    fn domains_sum_their_nodes() {
        let nodes = [
            ("a", zone_patch("east")),
            ("b", zone_patch("east")),
            ("c", zone_patch("west")),
            ("d", json!({})),
        ];
        let cluster = cluster(&nodes, vec![]);
        let topology = Topology::for_key("topology.kubernetes.io/zone", cluster.nodes());
        let mut counts = PodCountsByTopologyDomain::new(Arc::new(topology));
        assert_eq!(counts.min_pod_count_and_domain_count(), (0, 0), "no node counts yet");
        for (node, number) in [(0, 2), (1, 1), (3, 7)] {
            counts.set_node_count(node, number);
        }
        assert_eq!(
            (
                counts.count_in_domain_of(1),
                counts.count_in_domain_of(2),
                counts.count_in_domain_of(3)
            ),
            (Some(3), Some(0), None)
        );
        assert_eq!(counts.min_pod_count_and_domain_count(), (3, 1), "west has no node that counts");
        counts.set_node_count(2, 0);
        assert_eq!(counts.min_pod_count_and_domain_count(), (0, 2));
        counts.set_node_count(0, IGNORED_NODE);
        assert_eq!((counts.count_in_domain_of(1), counts.total()), (Some(1), 1));
    }
}
