//! Cache of node addresses and podCIDRs for routing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;
use skiff_ip::{Family, Ips};

use super::routes::{Peer, internal_ips};

/// A Node's data for routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    /// `None` until the node has a podCIDR and an address.
    peer: Option<Peer>,
    ips: Option<Ips>,
}

/// All Nodes, updated by a watch.
#[derive(Debug, Default)]
pub(super) struct NodeView {
    nodes: BTreeMap<String, Seen>,
    /// Nodes received so far while the watch lists them again.
    relisted: Option<BTreeMap<String, Seen>>,
    /// Whether a list was received completely.
    listed: bool,
}

impl NodeView {
    /// Applies an event. Returns whether routes may change, which status heartbeats, by
    /// far the most frequent events, do not cause.
    pub(super) fn observe(&mut self, event: Event<Node>) -> bool {
        let entry = |node: &Node| {
            let name = node.metadata.name.clone().unwrap_or_default();
            (name, Seen { peer: Peer::of(node), ips: internal_ips(node) })
        };
        match event {
            Event::Init => {
                self.relisted = Some(BTreeMap::new());
                false
            }
            Event::InitApply(node) => {
                self.relisted.get_or_insert_default().extend([entry(&node)]);
                false
            }
            Event::InitDone => {
                self.nodes = self.relisted.take().unwrap_or_default();
                self.listed = true;
                true
            }
            Event::Apply(node) => {
                let (name, seen) = entry(&node);
                self.nodes.insert(name, seen) != Some(seen)
            }
            Event::Delete(node) => self.nodes.remove(&entry(&node).0).is_some(),
        }
    }

    /// Whether all nodes are known. Until then no route may be removed.
    pub(super) fn is_listed(&self) -> bool {
        self.listed
    }

    /// The nodes that have routes.
    pub(super) fn peers(&self) -> BTreeSet<Peer> {
        self.nodes.values().filter_map(|seen| seen.peer).collect()
    }

    /// The addresses of all nodes in one family.
    pub(super) fn addresses(&self, family: Family) -> BTreeSet<IpAddr> {
        self.nodes.values().filter_map(|seen| seen.ips?.get(family)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, pod_cidr: Option<&str>, heartbeat: u32) -> Node {
        serde_json::from_value(serde_json::json!({
            "metadata": {"name": name, "resourceVersion": heartbeat.to_string()},
            "spec": {"podCIDR": pod_cidr},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]},
        }))
        .unwrap()
    }

    #[test]
    fn only_address_changes_affect_routes() {
        let mut view = NodeView::default();
        let cidr = Some("10.244.1.0/24");
        // Event, whether routes may change, and the peers after it.
        let cases = [
            ("starts", Event::Init, false, 0),
            ("lists one", Event::InitApply(node("a", cidr, 1)), false, 0),
            ("ends the list", Event::InitDone, true, 1),
            ("heartbeat", Event::Apply(node("a", cidr, 2)), false, 1),
            ("joins", Event::Apply(node("b", None, 3)), true, 1),
            ("is given its network", Event::Apply(node("b", Some("10.244.2.0/24"), 4)), true, 2),
            ("leaves", Event::Delete(node("a", cidr, 5)), true, 1),
            ("is unknown", Event::Delete(node("c", cidr, 6)), false, 1),
            ("starts over", Event::Init, false, 1),
            ("with nobody left", Event::InitDone, true, 0),
        ];
        for (name, event, changed, peers) in cases {
            assert_eq!((view.observe(event), view.peers().len()), (changed, peers), "{name}");
        }
    }
}
