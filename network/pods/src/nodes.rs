//! Remembers the addresses and podCIDRs of all nodes.
//!
//! To route packets to the pods of another node, the agent needs that node's address and podCIDR. A
//! watch delivers them in Node objects, but a Node changes often for unrelated reasons. This cache
//! keeps only the data that routing needs, and reports whether that data has changed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use skiff_client::{Cache, Change};
use skiff_util::ip::{Family, Ips};

use super::routes::{Peer, internal_ips};

/// The parts of a Node object that are needed for routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeRoutingData {
    /// The data for a route to the node's pods. It is `None` until the node has both a podCIDR and
    /// an address.
    peer: Option<Peer>,
    /// The node's InternalIP addresses, which may be known before the node has a podCIDR.
    ips: Option<Ips>,
}

/// The routing data of all Nodes in the cluster. A watch keeps the data up to date.
#[derive(Debug, Default)]
pub(super) struct NodeCache(Cache<NodeRoutingData>);

impl NodeCache {
    /// Applies an event of the Node watch to the cache. Returns whether the routes may have to
    /// change. Most events are status heartbeats, and for them the result is `false`.
    pub(super) fn apply_change(&mut self, change: Change<Node>) -> bool {
        self.0.apply(change, |node| {
            let peer = Peer::from_node(&node);
            let ips = internal_ips(&node);
            Some(NodeRoutingData { peer, ips })
        })
    }

    /// Returns whether the first complete list of Nodes has arrived. Until then, no route to
    /// another node may be removed.
    pub(super) fn has_all_nodes(&self) -> bool {
        self.0.objects().is_some()
    }

    /// Returns all nodes that have a podCIDR and an address. The result includes this node.
    pub(super) fn peers(&self) -> BTreeSet<Peer> {
        self.0.values().filter_map(|node| node.peer).collect()
    }

    /// Returns the InternalIP addresses of all nodes in one IP family.
    pub(super) fn node_ips(&self, family: Family) -> BTreeSet<IpAddr> {
        self.0.values().filter_map(|node| node.ips?.get(family)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_with_pod_cidr(name: &str, pod_cidr: Option<&str>, heartbeat: u32) -> Node {
        serde_json::from_value(serde_json::json!({
            "metadata": {"name": name, "resourceVersion": heartbeat.to_string()},
            "spec": {"podCIDR": pod_cidr},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]},
        }))
        .unwrap()
    }

    #[test]
    fn only_address_changes_affect_routes() {
        let mut cache = NodeCache::default();
        let cidr = Some("10.244.1.0/24");
        // Each case has a name, a watch event, whether the routes may have to change, and the
        // number of peers after the event.
        let cases = [
            ("starts", Change::Listing, false, 0),
            ("lists one", Change::Put(node_with_pod_cidr("a", cidr, 1)), false, 0),
            ("ends the list", Change::Listed([].into()), true, 1),
            ("heartbeat", Change::Put(node_with_pod_cidr("a", cidr, 2)), false, 1),
            ("joins", Change::Put(node_with_pod_cidr("b", None, 3)), true, 1),
            (
                "is given its network",
                Change::Put(node_with_pod_cidr("b", Some("10.244.2.0/24"), 4)),
                true,
                2,
            ),
            ("leaves", Change::Delete(node_with_pod_cidr("a", cidr, 5)), true, 1),
            ("is unknown", Change::Delete(node_with_pod_cidr("c", cidr, 6)), false, 1),
            ("starts over", Change::Listing, false, 1),
            ("with nobody left", Change::Listed([].into()), true, 0),
        ];
        for (name, event, changed, peers) in cases {
            assert_eq!(
                (cache.apply_change(event), cache.peers().len()),
                (changed, peers),
                "{name}"
            );
        }
    }
}
