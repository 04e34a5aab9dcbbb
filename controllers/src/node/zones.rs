//! Zones: limit the rate at which unready nodes evict their pods.
//!
//! One node without heartbeats is most likely broken. When many stop at once, the
//! network between them and the control plane is, and their pods still run:
//! evicting them would turn a lost switch into a lost cluster. So nodes of a zone
//! get their `NoExecute` taint one after another, few or none while most of the zone
//! is unready, and none while no node of the cluster is ready. Numbers are upstream's.
//!
//! Left out: the deprecated `failure-domain.beta.kubernetes.io` labels.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::time::Instant;

use super::taints::{Readiness, readiness};
use crate::framework::meta;

/// Time between two nodes of a mostly healthy zone.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time between two nodes of a large zone that is mostly unready.
const LONG_INTERVAL: Duration = Duration::from_secs(100);
/// Zones with more nodes than this are large.
const LARGE: usize = 50;
/// Number of unready nodes that does not indicate a fault of the zone.
const FEW: usize = 2;
/// Percentage of unready nodes that indicates a fault of the zone.
const MOST_PERCENT: usize = 55;
/// Label of nodes whose readiness says nothing about their zone.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";

/// Whether an unready node evicts its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// It does.
    Now,
    /// It does after this time. Existing taints stay.
    In(Duration),
    /// It does not until other nodes of the zone change.
    Held,
    /// It does not, and existing `NoExecute` taints are removed.
    Off,
}

/// Rate at which the nodes of a zone may begin to evict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rate {
    Every(Duration),
    Never,
}

/// The nodes of the cluster by zone.
#[derive(Debug, Default)]
pub(crate) struct Zones {
    /// By name: the zone, whether the node is ready, and whether it counts there.
    nodes: HashMap<String, (String, bool, bool)>,
    zones: HashMap<String, Zone>,
}

#[derive(Debug, Default)]
struct Zone {
    ready: usize,
    not_ready: usize,
    /// The last node that began to evict, and the time at which the next one may.
    last: Option<(String, Instant)>,
}

impl Zone {
    fn rate(&self) -> Rate {
        let all = self.ready.saturating_add(self.not_ready);
        let most = self.not_ready.saturating_mul(100) >= all.saturating_mul(MOST_PERCENT);
        // A zone without a ready node is cut off; other zones can take its pods.
        if self.ready == 0 || self.not_ready <= FEW || !most {
            Rate::Every(INTERVAL)
        } else if all > LARGE {
            Rate::Every(LONG_INTERVAL)
        } else {
            Rate::Never
        }
    }
}

impl Zones {
    /// Updates a node, `None` when it is gone. Returns the unready nodes whose
    /// eviction this may change, because the rate of their zone did. `grace` is the
    /// time in which nodes may report after an outage of the whole cluster.
    pub(crate) fn update(
        &mut self,
        name: &str,
        node: Option<&Node>,
        now: Instant,
        grace: Duration,
    ) -> Vec<String> {
        let counts = node.is_some_and(|node| !meta::labels(&node.metadata).contains_key(EXCLUDED));
        let state = node.map(|node| (zone_of(node), readiness(node) == Readiness::Ready, counts));
        if self.nodes.get(name) == state.as_ref() {
            return Vec::new();
        }
        let was_off = self.is_off();
        let rates = self.rates();
        let before = match &state {
            Some(state) => self.nodes.insert(name.to_owned(), state.clone()),
            None => self.nodes.remove(name),
        };
        if let Some((zone, ready, true)) = before
            && let Some(known) = self.zones.get_mut(&zone)
        {
            let count = if ready { &mut known.ready } else { &mut known.not_ready };
            *count = count.saturating_sub(1);
            if known.ready == 0 && known.not_ready == 0 {
                self.zones.remove(&zone);
            }
        }
        if let Some((zone, ready, true)) = state {
            let known = self.zones.entry(zone).or_default();
            let count = if ready { &mut known.ready } else { &mut known.not_ready };
            *count = count.saturating_add(1);
        }
        let off = self.is_off();
        if was_off && !off {
            // The first node is back: the others get time to follow.
            for zone in self.zones.values_mut() {
                zone.last = Some((String::new(), skiff_clock::after(now, grace)));
            }
        }
        let rates_now = self.rates();
        if was_off == off && rates == rates_now {
            return Vec::new();
        }
        let concerned = self.nodes.iter().filter(|(_, (zone, ready, _))| {
            !ready && (was_off != off || rates.get(zone) != rates_now.get(zone))
        });
        concerned.map(|(name, _)| name.clone()).collect()
    }

    /// Whether an unready node may evict its pods. If so, the next node of the zone
    /// has to wait.
    pub(crate) fn take_turn(&mut self, name: &str, now: Instant) -> Eviction {
        if self.is_off() {
            return Eviction::Off;
        }
        let Some((zone, ..)) = self.nodes.get(name) else { return Eviction::Held };
        let zone = self.zones.entry(zone.clone()).or_default();
        let Rate::Every(interval) = zone.rate() else { return Eviction::Held };
        match &zone.last {
            // Its taint has not been written yet.
            Some((last, _)) if last == name => Eviction::Now,
            Some((_, next)) if *next > now => Eviction::In(next.duration_since(now)),
            _ => {
                zone.last = Some((name.to_owned(), skiff_clock::after(now, interval)));
                Eviction::Now
            }
        }
    }

    /// Whether no node of the cluster is ready. The fault is then on the control
    /// plane's side.
    pub(crate) fn is_off(&self) -> bool {
        self.zones.values().all(|zone| zone.ready == 0)
    }

    fn rates(&self) -> HashMap<String, Rate> {
        self.zones.iter().map(|(name, zone)| (name.clone(), zone.rate())).collect()
    }
}

fn zone_of(node: &Node) -> String {
    let label = |name: &str| meta::label(&node.metadata, name).unwrap_or_default();
    format!("{}/{}", label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};

    use super::*;
    use crate::testing;

    const GRACE: Duration = Duration::from_secs(40);

    fn node(zone: &str, ready: bool) -> Node {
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

    /// Zone `a` with these numbers of nodes, and one ready node elsewhere.
    fn zones(ready: usize, not_ready: usize, now: Instant) -> Zones {
        let mut zones = Zones::default();
        zones.update("elsewhere", Some(&node("b", true)), now, GRACE);
        for index in 0..ready + not_ready {
            zones.update(&format!("n{index}"), Some(&node("a", index >= not_ready)), now, GRACE);
        }
        zones
    }

    #[test]
    fn the_eviction_rate_drops_with_the_share_of_unready_nodes() {
        let now = Instant::now();
        let next = |ready, not_ready| {
            let mut zones = zones(ready, not_ready, now);
            (zones.take_turn("n0", now), zones.take_turn("n1", now))
        };
        let held = Eviction::Held;
        let wait = Eviction::In;
        let cases = [
            ("two of three", 1, 2, (Eviction::Now, wait(INTERVAL))),
            ("three of ten", 7, 3, (Eviction::Now, wait(INTERVAL))),
            ("three of five", 2, 3, (held, held)),
            ("most of a large zone", 20, 40, (Eviction::Now, wait(LONG_INTERVAL))),
            ("a whole zone", 0, 5, (Eviction::Now, wait(INTERVAL))),
        ];
        for (name, ready, not_ready, expected) in cases {
            assert_eq!(next(ready, not_ready), expected, "{name}");
        }
    }

    #[test]
    fn a_node_keeps_its_turn_until_its_taint_is_written() {
        let now = Instant::now();
        let mut zones = zones(8, 2, now);
        assert_eq!(zones.take_turn("n0", now), Eviction::Now);
        assert_eq!(zones.take_turn("n0", now), Eviction::Now, "its write failed");
        assert_eq!(zones.take_turn("n1", now + INTERVAL), Eviction::Now);
    }

    #[test]
    fn nothing_is_evicted_while_no_node_is_ready() {
        let now = Instant::now();
        let mut zones = zones(3, 0, now);
        let silent = node("a", false);
        zones.update("elsewhere", None, now, GRACE);
        for name in ["n0", "n1"] {
            zones.update(name, Some(&silent), now, GRACE);
        }
        assert_eq!(zones.take_turn("n0", now), Eviction::Now);
        let mut concerned = zones.update("n2", Some(&silent), now, GRACE);
        concerned.sort();
        assert_eq!(concerned, ["n0", "n1", "n2"], "they lose their taints");
        assert_eq!(zones.take_turn("n0", now), Eviction::Off);

        let later = now + Duration::from_secs(600);
        assert_eq!(zones.update("n1", Some(&node("a", true)), later, GRACE).len(), 2);
        assert_eq!(zones.take_turn("n0", later), Eviction::In(GRACE), "time to come back");
        assert_eq!(zones.take_turn("n0", later + GRACE), Eviction::Now);
    }

    #[test]
    fn an_excluded_node_does_not_count_but_evicts() {
        let now = Instant::now();
        for (ready, expected) in [(true, Eviction::Off), (false, Eviction::Now)] {
            let mut excluded = node("", ready);
            excluded.metadata.labels = testing::labels(&[(EXCLUDED, "")]);
            let mut zones = zones(usize::from(!ready), 1, now);
            zones.update("elsewhere", Some(&excluded), now, GRACE);
            assert_eq!(zones.take_turn("elsewhere", now), expected);
        }
    }
}
