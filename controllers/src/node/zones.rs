//! Limits the rate at which the pods of unready nodes are evicted in each zone.
//!
//! If one node stops sending heartbeats, that node is probably broken. If many nodes stop at once,
//! the network between them and the control plane is probably broken, and their pods are still
//! running. Evicting all these pods would turn the failure of one switch into the failure of the
//! cluster.
//!
//! The nodes of a zone therefore get their `NoExecute` taint one after another. While most of a
//! zone is unready, few nodes or none get the taint. While no node of the cluster is ready, none
//! gets it. The numbers are the same as in Kubernetes.
//!
//! The deprecated labels `failure-domain.beta.kubernetes.io` are not supported.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::time::Instant;

use super::taints::{Readiness, node_readiness};
use crate::framework::meta;

/// The interval between the starts of evictions on two nodes, in a zone that is mostly healthy.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// Pods are evicted from one unready node at a time. This is the pause between two nodes in a large
/// zone where most nodes are unready.
const SLOW_EVICTION_INTERVAL: Duration = Duration::from_secs(100);
/// A zone with more nodes than this counts as large.
const LARGE_ZONE_THRESHOLD: usize = 50;
/// Up to this number of unready nodes, a zone always counts as healthy.
const MAX_HARMLESS_UNREADY_NODES: usize = 2;
/// A zone counts as unhealthy if at least this percentage of its nodes is unready.
const UNHEALTHY_ZONE_PERCENT: usize = 55;
/// Nodes with this label do not count when the health of their zone is judged by node readiness.
const EXCLUDE_DISRUPTION_LABEL: &str = "node.kubernetes.io/exclude-disruption";

/// The decision whether and when the pods of an unready node are evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EvictionDecision {
    /// The pods are evicted now.
    Now,
    /// The eviction of the pods on the unready node may start only after this delay, because of the
    /// rate limit of its zone. The node keeps the taints that it already has.
    In(Duration),
    /// The node's pods are not evicted for now, because too many nodes in its zone are unready, or
    /// because the node must first get the cluster's new keys. The decision is made again when the
    /// readiness of these nodes changes.
    Held,
    /// No node of the cluster is ready, so all evictions are turned off. Existing `NoExecute`
    /// taints are removed.
    Off,
}

/// The rate at which evictions may start on the unready nodes of a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EvictionRate {
    Every(Duration),
    Never,
}

/// Tracks the readiness of the cluster's nodes by zone, and decides when the eviction on each node
/// may start.
#[derive(Debug, Default)]
pub(crate) struct ZoneEvictionLimiter {
    /// For each node name: the node's zone, whether the node is ready, and whether it counts for
    /// the health of its zone.
    nodes: HashMap<String, (String, bool, bool)>,
    zones: HashMap<String, ZoneState>,
}

#[derive(Debug, Default)]
struct ZoneState {
    ready: usize,
    not_ready: usize,
    /// The node where the latest eviction started, and the earliest time for the next node.
    last_eviction: Option<(String, Instant)>,
}

impl ZoneState {
    fn eviction_rate(&self) -> EvictionRate {
        let total = self.ready.saturating_add(self.not_ready);
        let is_mostly_unready =
            self.not_ready.saturating_mul(100) >= total.saturating_mul(UNHEALTHY_ZONE_PERCENT);
        // A zone without any ready node is cut off completely. Evict at the normal rate, because
        // other zones can take its pods.
        if self.ready == 0 || self.not_ready <= MAX_HARMLESS_UNREADY_NODES || !is_mostly_unready {
            EvictionRate::Every(EVICTION_INTERVAL)
        } else if total > LARGE_ZONE_THRESHOLD {
            EvictionRate::Every(SLOW_EVICTION_INTERVAL)
        } else {
            EvictionRate::Never
        }
    }
}

impl ZoneEvictionLimiter {
    /// Records the current state of a node. `node` is `None` if the Node was deleted. Returns the
    /// unready nodes that the controller must check again, because the eviction rate of their zone
    /// has changed.
    ///
    /// `grace` is the time that nodes get to report again after an outage of the whole cluster.
    pub(crate) fn update_node(
        &mut self,
        name: &str,
        node: Option<&Node>,
        now: Instant,
        grace: Duration,
    ) -> Vec<String> {
        let counts = node.is_some_and(|node| {
            !meta::labels(&node.metadata).contains_key(EXCLUDE_DISRUPTION_LABEL)
        });
        let state = node
            .map(|node| (region_and_zone(node), node_readiness(node) == Readiness::Ready, counts));
        if self.nodes.get(name) == state.as_ref() {
            return Vec::new();
        }
        let was_all_unready = self.has_no_ready_node();
        let rates = self.eviction_rates_by_zone();
        let before = match &state {
            Some(state) => self.nodes.insert(name.to_owned(), state.clone()),
            None => self.nodes.remove(name),
        };
        if let Some((zone, ready, true)) = before
            && let Some(zone_state) = self.zones.get_mut(&zone)
        {
            let count = if ready { &mut zone_state.ready } else { &mut zone_state.not_ready };
            *count = count.saturating_sub(1);
            if zone_state.ready == 0 && zone_state.not_ready == 0 {
                self.zones.remove(&zone);
            }
        }
        if let Some((zone, ready, true)) = state {
            let zone_state = self.zones.entry(zone).or_default();
            let count = if ready { &mut zone_state.ready } else { &mut zone_state.not_ready };
            *count = count.saturating_add(1);
        }
        let is_all_unready = self.has_no_ready_node();
        if was_all_unready && !is_all_unready {
            // The first node is ready again after an outage of the whole cluster. Give the other
            // nodes time to come back before any eviction starts.
            for zone in self.zones.values_mut() {
                zone.last_eviction = Some((String::new(), skiff_util::clock::after(now, grace)));
            }
        }
        let rates_now = self.eviction_rates_by_zone();
        if was_all_unready == is_all_unready && rates == rates_now {
            return Vec::new();
        }
        let needs_pass = self.nodes.iter().filter(|(_, (zone, ready, _))| {
            !ready && (was_all_unready != is_all_unready || rates.get(zone) != rates_now.get(zone))
        });
        needs_pass.map(|(name, _)| name.clone()).collect()
    }

    /// Decides whether the pods of the unready node `name` may be evicted now. Each zone starts
    /// evictions on only one node per interval. So if this node may start, the other unready nodes
    /// of its zone must wait for the next interval.
    pub(crate) fn request_eviction(&mut self, name: &str, now: Instant) -> EvictionDecision {
        if self.has_no_ready_node() {
            return EvictionDecision::Off;
        }
        let Some((zone, ..)) = self.nodes.get(name) else { return EvictionDecision::Held };
        let zone = self.zones.entry(zone.clone()).or_default();
        let EvictionRate::Every(interval) = zone.eviction_rate() else {
            return EvictionDecision::Held;
        };
        match &zone.last_eviction {
            // This node was already allowed to evict its pods, but its `NoExecute` taint has not
            // been written yet. So allow it again.
            Some((last, _)) if last == name => EvictionDecision::Now,
            Some((_, next)) if *next > now => EvictionDecision::In(next.duration_since(now)),
            _ => {
                zone.last_eviction =
                    Some((name.to_owned(), skiff_util::clock::after(now, interval)));
                EvictionDecision::Now
            }
        }
    }

    /// Returns true if no node of the cluster is ready. The fault is then assumed to be on the
    /// control plane's side.
    pub(crate) fn has_no_ready_node(&self) -> bool {
        self.zones.values().all(|zone| zone.ready == 0)
    }

    fn eviction_rates_by_zone(&self) -> HashMap<String, EvictionRate> {
        self.zones.iter().map(|(name, zone)| (name.clone(), zone.eviction_rate())).collect()
    }
}

fn region_and_zone(node: &Node) -> String {
    let label = |name: &str| meta::label(&node.metadata, name).unwrap_or_default();
    format!("{}/{}", label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};

    use super::*;
    use crate::testing;

    const GRACE: Duration = Duration::from_secs(40);

    fn node_in_zone(zone: &str, ready: bool) -> Node {
        let mut node = Node { metadata: testing::meta("node"), ..Node::default() };
        node.metadata.labels = testing::labels(&[("topology.kubernetes.io/zone", zone)]);
        let condition = NodeCondition {
            type_: "Ready".into(),
            status: if ready { "True" } else { "Unknown" }.into(),
            ..NodeCondition::default()
        };
        node.status =
            Some(NodeStatus { conditions: Some(vec![condition]), ..NodeStatus::default() });
        node
    }

    /// Returns a cluster whose zone `a` has these numbers of ready and unready nodes. One more
    /// ready node is in another zone.
    fn zones_with_nodes(ready: usize, not_ready: usize, now: Instant) -> ZoneEvictionLimiter {
        let mut zones = ZoneEvictionLimiter::default();
        zones.update_node("elsewhere", Some(&node_in_zone("b", true)), now, GRACE);
        for index in 0..ready + not_ready {
            zones.update_node(
                &format!("n{index}"),
                Some(&node_in_zone("a", index >= not_ready)),
                now,
                GRACE,
            );
        }
        zones
    }

    #[test]
    fn the_eviction_rate_drops_with_the_share_of_unready_nodes() {
        let now = Instant::now();
        let next = |ready, not_ready| {
            let mut zones = zones_with_nodes(ready, not_ready, now);
            (zones.request_eviction("n0", now), zones.request_eviction("n1", now))
        };
        let held = EvictionDecision::Held;
        let wait = EvictionDecision::In;
        let cases = [
            ("two of three", 1, 2, (EvictionDecision::Now, wait(EVICTION_INTERVAL))),
            ("three of ten", 7, 3, (EvictionDecision::Now, wait(EVICTION_INTERVAL))),
            ("three of five", 2, 3, (held, held)),
            ("most of a large zone", 20, 40, (EvictionDecision::Now, wait(SLOW_EVICTION_INTERVAL))),
            ("a whole zone", 0, 5, (EvictionDecision::Now, wait(EVICTION_INTERVAL))),
        ];
        for (name, ready, not_ready, expected) in cases {
            assert_eq!(next(ready, not_ready), expected, "{name}");
        }
    }

    #[test]
    fn a_node_keeps_its_turn_until_its_taint_is_written() {
        let now = Instant::now();
        let mut zones = zones_with_nodes(8, 2, now);
        assert_eq!(zones.request_eviction("n0", now), EvictionDecision::Now);
        assert_eq!(zones.request_eviction("n0", now), EvictionDecision::Now, "its write failed");
        assert_eq!(zones.request_eviction("n1", now + EVICTION_INTERVAL), EvictionDecision::Now);
    }

    #[test]
    fn nothing_is_evicted_while_no_node_is_ready() {
        let now = Instant::now();
        let mut zones = zones_with_nodes(3, 0, now);
        let silent = node_in_zone("a", false);
        zones.update_node("elsewhere", None, now, GRACE);
        for name in ["n0", "n1"] {
            zones.update_node(name, Some(&silent), now, GRACE);
        }
        assert_eq!(zones.request_eviction("n0", now), EvictionDecision::Now);
        let mut needs_pass = zones.update_node("n2", Some(&silent), now, GRACE);
        needs_pass.sort();
        assert_eq!(needs_pass, ["n0", "n1", "n2"], "they lose their taints");
        assert_eq!(zones.request_eviction("n0", now), EvictionDecision::Off);

        let later = now + Duration::from_secs(600);
        assert_eq!(zones.update_node("n1", Some(&node_in_zone("a", true)), later, GRACE).len(), 2);
        assert_eq!(
            zones.request_eviction("n0", later),
            EvictionDecision::In(GRACE),
            "time to come back"
        );
        assert_eq!(zones.request_eviction("n0", later + GRACE), EvictionDecision::Now);
    }

    #[test]
    fn an_excluded_node_does_not_count_but_evicts() {
        let now = Instant::now();
        for (ready, expected) in [(true, EvictionDecision::Off), (false, EvictionDecision::Now)] {
            let mut excluded = node_in_zone("", ready);
            excluded.metadata.labels = testing::labels(&[(EXCLUDE_DISRUPTION_LABEL, "")]);
            let mut zones = zones_with_nodes(usize::from(!ready), 1, now);
            zones.update_node("elsewhere", Some(&excluded), now, GRACE);
            assert_eq!(zones.request_eviction("elsewhere", now), expected);
        }
    }
}
