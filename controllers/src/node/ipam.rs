//! Node IPAM (IP address management), which gives each node a pod CIDR from the cluster CIDR of
//! each IP family.
//!
//! The controller reads and writes only `spec.podCIDR` and `spec.podCIDRs` of Nodes.
//!
//! The Nodes are the only record of the CIDRs in use, so no second record can disagree with them.
//! Each pass handles all nodes, so two passes never assign CIDRs at the same time. A new assignment
//! is remembered until the cache shows it.
//!
//! If the result of a write is unknown, the write is repeated with the same CIDR. If another CIDR
//! were tried, the node could keep the first CIDR, and a second node would then get that CIDR too.
//!
//! A node that registers again specifies the CIDR of its running pods in an annotation. The node
//! gets that CIDR if it is still free.

use std::collections::HashMap;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::node::is_hollow;
use skiff_api::pod::PREFERRED_POD_CIDRS;
use skiff_util::ip::{Cidrs, Family};
use tracing::info;

use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The maximum number of subnets that are examined in the search for a free pod CIDR. An IPv6 CIDR
/// can have billions of subnets.
const MAX_SUBNETS_SEARCHED: usize = 1 << 16;

/// The node IPAM controller.
pub(crate) struct NodeIpamController {
    context: Context,
    /// The pod CIDRs that were assigned to nodes, but that the Node cache does not show yet. The
    /// map's key is the node's uid.
    pending_assignments: Mutex<HashMap<String, CidrAssignment>>,
}

/// The pod CIDRs that were chosen for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CidrAssignment {
    block: Cidrs,
    /// True if the API server has confirmed that these CIDRs were written to the Node.
    written: bool,
}

impl NodeIpamController {
    /// Creates the controller and its work queue. The queue has only one key, because each pass
    /// handles all nodes.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<()>) {
        let queue = Queue::new();
        let cluster = context.config.cluster_cidr;
        queue.watches(&context.caches.nodes, move |old, new| match new {
            Some(node) => lacks_pod_cidr(node, cluster).then_some(()),
            // The deleted Node's CIDR is free now, and another node may be waiting for one.
            None => old.map(|_| ()),
        });
        (Arc::new(Self { context: context.clone(), pending_assignments: Mutex::default() }), queue)
    }

    async fn assign_pod_cidrs(&self, node: &Node, block: Cidrs) -> Result<(), Error> {
        let name = meta::name(&node.metadata);
        let uid = meta::uid(&node.metadata);
        self.pending_assignments
            .lock()
            .insert(uid.to_owned(), CidrAssignment { block, written: false });
        let cidrs: Vec<_> = block.iter().map(|net| net.to_string()).collect();
        let patch = json!({
            "metadata": { "uid": uid },
            "spec": { "podCIDR": block.primary().to_string(), "podCIDRs": cidrs },
        });
        let api = self.context.api::<Node>();
        let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        if matches!(&patched, Err(kube::Error::Api(status)) if status.code == 422) {
            // Another client has set the node's CIDR first, so the API server would always reject
            // this CIDR. Forget the assignment.
            self.pending_assignments.lock().remove(uid);
        }
        ignore_not_found(patched)
            .with_action_context(|| format!("assign pod CIDR {block} to node {name}"))?;
        self.pending_assignments
            .lock()
            .insert(uid.to_owned(), CidrAssignment { block, written: true });
        info!(node = name, %block, "assigned pod CIDRs to the node");
        Ok(())
    }
}

impl Controller for NodeIpamController {
    type Key = ();
    const NAME: &'static str = "node-addresses";

    async fn pass(&self, (): &()) -> Result<NextReconcile, Error> {
        let nodes = self.context.caches.nodes.all();
        let pending = {
            let mut pending = self.pending_assignments.lock();
            pending.retain(|uid, _| {
                nodes.iter().any(|node| {
                    meta::uid(&node.metadata) == uid
                        && lacks_pod_cidr(node, self.context.config.cluster_cidr)
                })
            });
            pending.clone()
        };
        let config = &self.context.config;
        let plan = plan_pod_cidrs(config.cluster_cidr, config.node_cidr_mask, &nodes, &pending);
        let mut outcome = Ok(NextReconcile::OnChange);
        for (node, block) in plan {
            let Some(block) = block else {
                let name = meta::name(&node.metadata);
                let message = format!("Node {name} status is now: CIDRNotAvailable");
                self.context.record_event(
                    "cidrAllocator",
                    &*node,
                    Warning,
                    "CIDRNotAvailable",
                    message,
                );
                continue;
            };
            // If one write fails, the other nodes must still get their CIDRs.
            if let Err(err) = self.assign_pod_cidrs(&node, block).await {
                outcome = Err(err);
            }
        }
        outcome
    }
}

fn node_pod_cidrs(node: &Node) -> Option<Cidrs> {
    let spec = node.spec.as_ref()?;
    let cidrs = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    Cidrs::first_of(cidrs.filter_map(|cidr| cidr.parse().ok()))
}

/// Returns true if the node lacks a pod CIDR for one of the cluster's IP families. A hollow
/// (simulated) node is an exception, and needs only one CIDR. That CIDR already gives it all the
/// addresses that it uses.
fn lacks_pod_cidr(node: &Node, cluster: Cidrs) -> bool {
    let lacks = |block: Cidrs| cluster.families().any(|family| block.get(family).is_none());
    node_pod_cidrs(node).is_none_or(|block| lacks(block) && !is_hollow(node))
}

/// Yields the free subnets of a cluster CIDR in ascending order. An IPv6 subnet is a /64. If the
/// cluster CIDR is smaller than a /56, it is split into 256 subnets instead.
fn free_subnets(cluster: IpNet, ipv4_prefix: u8, used: &[Cidrs]) -> impl Iterator<Item = IpNet> {
    let prefix = Family::of(cluster).pick(ipv4_prefix, (cluster.prefix_len() + 8).max(64));
    let mut used = Vec::from_iter(used.iter().flat_map(|block| block.iter()));
    used.sort_by_key(IpNet::network);
    let mut used = used.into_iter().peekable();
    // If the subnet's prefix is shorter than the prefix of the cluster CIDR, there are no subnets.
    let subnets = cluster.subnets(prefix).into_iter().flatten().take(MAX_SUBNETS_SEARCHED);
    // The subnets and the used CIDRs are both sorted, so one walk through each list is enough.
    subnets.filter(move |subnet| {
        while used.next_if(|used| used.broadcast() < subnet.network()).is_some() {}
        used.peek().is_none_or(|used| used.network() > subnet.broadcast())
    })
}

/// A node can ask for specific pod CIDRs in an annotation. Returns the requested CIDRs that are
/// still unused. The IP families are checked in order, primary family first. The check stops as
/// soon as a family has no requested CIDR, or its CIDR is not available.
fn requested_cidrs_if_unused(
    node: &Node,
    cluster: Cidrs,
    prefix: u8,
    used: &[Cidrs],
) -> Option<Cidrs> {
    let preferred: Cidrs = meta::annotation(&node.metadata, PREFERRED_POD_CIDRS)?.parse().ok()?;
    Cidrs::first_of(cluster.iter().map_while(|net| {
        let wanted = preferred.get(Family::of(net))?;
        free_subnets(net, prefix, used).find(|subnet| *subnet == wanted)
    }))
}

/// Chooses pod CIDRs from the cluster CIDR `cluster` for each node that lacks them. The oldest node
/// gets the lowest unused CIDR. A node gets `None` if no CIDR is left.
///
/// If the API server has not confirmed an earlier write of a node's CIDRs, the node gets the same
/// CIDRs again.
fn plan_pod_cidrs(
    cluster: Cidrs,
    prefix: u8,
    nodes: &[Arc<Node>],
    pending: &HashMap<String, CidrAssignment>,
) -> Vec<(Arc<Node>, Option<Cidrs>)> {
    let mut used: Vec<Cidrs> = nodes.iter().filter_map(|node| node_pod_cidrs(node)).collect();
    used.extend(pending.values().map(|assignment| assignment.block));
    let pending_for = |node: &Node| pending.get(meta::uid(&node.metadata)).copied();
    let mut nodes_without_cidr: Vec<&Arc<Node>> = nodes
        .iter()
        .filter(|node| lacks_pod_cidr(node, cluster) && !meta::is_deleting(&node.metadata))
        .filter(|node| pending_for(node).is_none_or(|assignment| !assignment.written))
        .collect();
    nodes_without_cidr.sort_by_key(|node| node.metadata.creation_timestamp.clone());
    // A node that registers again asks, in an annotation, for the CIDRs that its running pods
    // already use. Handle these requests first, so that no new node gets those addresses.
    let mut preferred = HashMap::new();
    for node in nodes_without_cidr
        .iter()
        .filter(|node| pending_for(node).is_none() && node_pod_cidrs(node).is_none())
    {
        if let Some(block) = requested_cidrs_if_unused(node, cluster, prefix, &used) {
            used.push(block);
            preferred.insert(meta::uid(&node.metadata).to_owned(), block);
        }
    }
    let mut free: Vec<_> =
        cluster.iter().map(|net| (Family::of(net), free_subnets(net, prefix, &used))).collect();
    // A node keeps the CIDR that it already has, and gets a CIDR for each missing IP family.
    let mut add_missing_families = |existing: Option<Cidrs>| {
        let mut cidrs: Vec<_> = existing.into_iter().flat_map(Cidrs::iter).collect();
        for (family, subnets) in &mut free {
            if existing.and_then(|existing| existing.get(*family)).is_none() {
                cidrs.push(subnets.next()?);
            }
        }
        Cidrs::first_of(cidrs)
    };
    let mut block = |node: &Arc<Node>| {
        let existing =
            node_pod_cidrs(node).or_else(|| preferred.get(meta::uid(&node.metadata)).copied());
        pending_for(node)
            .map(|assignment| assignment.block)
            .or_else(|| add_missing_families(existing))
    };
    nodes_without_cidr.into_iter().map(|node| (Arc::clone(node), block(node))).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeSpec;

    use super::*;
    use crate::testing;

    fn node_with_cidr(name: &str, block: Option<&str>) -> Arc<Node> {
        Arc::new(Node {
            metadata: testing::meta(name),
            spec: Some(NodeSpec { pod_cidr: block.map(str::to_owned), ..NodeSpec::default() }),
            status: None,
        })
    }

    #[test]
    fn every_node_gets_its_own_block() {
        let none = HashMap::new();
        let given = |written| {
            let block = "10.244.0.0/24".parse().unwrap();
            HashMap::from([("uid-b".to_owned(), CidrAssignment { block, written })])
        };
        let written = given(true);
        let unwritten = given(false);
        let cases = [
            (
                "first",
                "10.244.0.0/16",
                vec![node_with_cidr("a", None)],
                &none,
                vec![("a", Some("10.244.0.0/24"))],
            ),
            (
                "the gap first",
                "10.244.0.0/16",
                vec![
                    node_with_cidr("a", Some("10.244.0.0/24")),
                    node_with_cidr("b", Some("10.244.2.0/24")),
                    node_with_cidr("c", None),
                    node_with_cidr("d", None),
                ],
                &none,
                vec![("c", Some("10.244.1.0/24")), ("d", Some("10.244.3.0/24"))],
            ),
            (
                "a larger block of another time is not cut",
                "10.244.0.0/16",
                vec![node_with_cidr("a", Some("10.244.0.0/23")), node_with_cidr("b", None)],
                &none,
                vec![("b", Some("10.244.2.0/24"))],
            ),
            (
                "given and not seen yet",
                "10.244.0.0/16",
                vec![node_with_cidr("a", None), node_with_cidr("b", None)],
                &written,
                vec![("a", Some("10.244.1.0/24"))],
            ),
            (
                "given and perhaps not written",
                "10.244.0.0/16",
                vec![node_with_cidr("a", None), node_with_cidr("b", None)],
                &unwritten,
                vec![("a", Some("10.244.1.0/24")), ("b", Some("10.244.0.0/24"))],
            ),
            (
                "a second family",
                "10.244.0.0/16,fd00::/56",
                vec![node_with_cidr("a", Some("10.244.0.0/24")), node_with_cidr("b", None)],
                &none,
                vec![
                    ("a", Some("10.244.0.0/24,fd00::/64")),
                    ("b", Some("10.244.1.0/24,fd00:0:0:1::/64")),
                ],
            ),
            (
                "a small IPv6 range",
                "fd00::/64",
                vec![node_with_cidr("a", None)],
                &none,
                vec![("a", Some("fd00::/72"))],
            ),
            (
                "none left",
                "10.244.0.0/24",
                vec![node_with_cidr("a", Some("10.244.0.0/24")), node_with_cidr("b", None)],
                &none,
                vec![("b", None)],
            ),
        ];
        for (name, cluster, nodes, given, expected) in cases {
            let plan = plan_pod_cidrs(cluster.parse().unwrap(), 24, &nodes, given);
            let seen: Vec<(String, Option<String>)> = plan
                .into_iter()
                .map(|(node, block)| {
                    let name = meta::name(&node.metadata).to_owned();
                    (name, block.map(|block| block.to_string()))
                })
                .collect();
            let expected: Vec<(String, Option<String>)> = expected
                .into_iter()
                .map(|(node, block)| (node.to_owned(), block.map(str::to_owned)))
                .collect();
            assert_eq!(seen, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn a_node_gets_its_block_after_a_failed_write() {
        let (client, requests) = testing::fake_server([500, 200]);
        let context = testing::context(client);
        let (controller, _queue) = NodeIpamController::new(&context);
        context.caches.nodes.apply(Arc::unwrap_or_clone(node_with_cidr("a", None)));
        assert!(controller.pass(&()).await.is_err());
        assert_eq!(controller.pass(&()).await.unwrap(), NextReconcile::OnChange);
        let blocks: Vec<_> = requests.lock().iter().map(|request| request.1.clone()).collect();
        assert_eq!(blocks.len(), 2);
        assert_eq!(blocks[0]["spec"]["podCIDR"], "10.244.0.0/24");
        assert_eq!(blocks[0], blocks[1]);
        controller.pass(&()).await.unwrap();
        assert_eq!(requests.lock().len(), 2, "it is not written a third time");
    }

    #[test]
    fn a_preferred_block_is_given_only_if_it_is_free() {
        let cases = [
            ("10.244.1.0/24", [2, 1, 3]),
            ("10.244.9.0/24", [1, 9, 2]),
            ("10.244.0.0/24", [1, 2, 3]),
            ("10.244.128.0/17", [1, 2, 3]),
            ("10.0.0.0/24", [1, 2, 3]),
            ("", [1, 2, 3]),
        ];
        for (preferred, expected) in cases {
            let mut nodes = [
                node_with_cidr("a", Some("10.244.0.0/24")),
                node_with_cidr("new", None),
                node_with_cidr("b", None),
                node_with_cidr("c", None),
            ];
            for node in &mut nodes[2..] {
                let annotation = (PREFERRED_POD_CIDRS.to_owned(), preferred.to_owned());
                Arc::make_mut(node).metadata.annotations = Some([annotation].into());
            }
            let plan =
                plan_pod_cidrs("10.244.0.0/16".parse().unwrap(), 24, &nodes, &HashMap::new());
            let blocks: Vec<_> = plan.iter().map(|(_, block)| block.unwrap().to_string()).collect();
            assert_eq!(blocks, expected.map(|n| format!("10.244.{n}.0/24")), "{preferred}");
        }
    }

    #[tokio::test]
    async fn a_refused_block_is_not_tried_again() {
        let (client, requests) = testing::fake_server([422, 200]);
        let context = testing::context(client);
        let (controller, _queue) = NodeIpamController::new(&context);
        context.caches.nodes.apply(Arc::unwrap_or_clone(node_with_cidr("a", None)));
        assert!(controller.pass(&()).await.is_err());
        context
            .caches
            .nodes
            .apply(Arc::unwrap_or_clone(node_with_cidr("b", Some("10.244.0.0/24"))));
        controller.pass(&()).await.unwrap();
        assert_eq!(requests.lock()[1].1["spec"]["podCIDR"], "10.244.1.0/24");
    }
}
