//! Cache of node addresses and podCIDRs for routing.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use skiff_client::{Cache, Change};
use skiff_ip::{Family, Ips};

use super::routes::{Peer, internal_ips};

/// A Node's data for routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeRoutingData {
    /// `None` until the node has a podCIDR and an address.
    peer: Option<Peer>,
    ips: Option<Ips>,
}

/// All Nodes, updated by a watch.
#[derive(Debug, Default)]
pub(super) struct NodeCache(Cache<NodeRoutingData>);

impl NodeCache {
    /// Applies a change. Returns whether routes may change, which status heartbeats, by
    /// far the most frequent events, do not cause.
    pub(super) fn apply_change(&mut self, change: Change<Node>) -> bool {
        self.0.apply(change, |node| {
            let peer = Peer::from_node(&node);
            let ips = internal_ips(&node);
            Some(NodeRoutingData { peer, ips })
        })
    }

    /// Whether all nodes are known. Until then no route may be removed.
    pub(super) fn has_all_nodes(&self) -> bool {
        self.0.objects().is_some()
    }

    /// The nodes that have routes.
    pub(super) fn peers(&self) -> BTreeSet<Peer> {
        self.0.values().filter_map(|node| node.peer).collect()
    }

    /// The addresses of all nodes in one family.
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
        // Event, whether routes may change, and the peers after it.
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
