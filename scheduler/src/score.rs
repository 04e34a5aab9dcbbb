//! Scores nodes by preferences.
//!
//! Every rule gives 0 to [`MAX`] points per node; the weights are upstream's
//! defaults. Points are integers, so that decisions are reproducible.

use k8s_openapi::api::core::v1::PreferredSchedulingTerm;
use skiff_api::placement::is_tolerated;

use crate::cluster::{NodeInfo, PodInfo};
use crate::resources::{UNREQUESTED_CPU_MILLI, UNREQUESTED_MEMORY_BYTES};

/// Maximum points of one rule.
pub const MAX: i64 = 100;

/// The rules with their weights, by the names of upstream's plug-ins. The first
/// three have points of their own; the others compare the nodes that fit.
pub const RULES: [(&str, i64); 7] = [
    ("NodeResourcesFit", 1),
    ("NodeResourcesBalancedAllocation", 1),
    ("ImageLocality", 1),
    ("TaintToleration", 3),
    ("NodeAffinity", 2),
    ("InterPodAffinity", 2),
    ("PodTopologySpread", 2),
];

/// Number of rules that compare nodes.
const COMPARED: usize = 4;

/// Image sizes below which an image gives no points, and above which the points
/// stop growing (upstream's `minThreshold`, `maxContainerThreshold`).
const IMAGE_BYTES: (i64, i64) = (23 * 1024 * 1024, 1000 * 1024 * 1024);

/// The part of a node's points that does not depend on other nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Local {
    /// Free share after placing the pod, averaged over CPU and memory.
    room: i32,
    /// Points for using both evenly: a node with free cores but no memory is
    /// useless.
    balance: i32,
    image: i32,
    /// Taints with `PreferNoSchedule` that the pod does not tolerate.
    soft_taints: i32,
    /// Weights of the preferred node affinity that the node matches.
    preferred: i32,
}

impl Local {
    pub(crate) fn of(pod: &PodInfo, node: &NodeInfo) -> Self {
        let (room, balance) = room_and_balance(pod, node);
        let small = |points: i64| i32::try_from(points).unwrap_or(i32::MAX);
        Self {
            room: small(room),
            balance: small(balance),
            image: small(image_points(pod, node)),
            soft_taints: small(soft_taints(pod, node)),
            preferred: small(preferred_nodes(pod, node)),
        }
    }

    /// Raw values of the rules that compare nodes; higher is better. `affinity` and
    /// `crowding` depend on other pods.
    pub(crate) fn compared(&self, affinity: i64, crowding: i64) -> [i64; COMPARED] {
        [-i64::from(self.soft_taints), self.preferred.into(), affinity, -crowding]
    }

    /// Whether the node has a taint with `PreferNoSchedule` that the pod does not tolerate.
    pub(crate) fn is_disliked(&self) -> bool {
        self.soft_taints > 0
    }

    /// Points of the rules that look at the node alone.
    fn own(&self) -> [i64; RULES.len() - COMPARED] {
        [self.room, self.balance, self.image].map(i64::from)
    }
}

/// Scales the raw values of one rule among the nodes that fit: the best becomes
/// [`MAX`] and the worst zero. Equal ones all become zero.
#[derive(Debug, Clone, Copy)]
struct Scale {
    low: i64,
    high: i64,
    /// The last value with its points. Neighbours often have the same one, and a
    /// division takes longer than everything else.
    last: (i64, i64),
}

impl Scale {
    fn points(&mut self, raw: i64) -> i64 {
        if raw != self.last.0 {
            let points = MAX * (raw - self.low) / (self.high - self.low).max(1);
            self.last = (raw, points);
        }
        self.last.1
    }
}

/// Compares the nodes that fit.
#[derive(Debug)]
pub(crate) struct Scales([Scale; COMPARED]);

impl Scales {
    /// Starts without nodes.
    pub(crate) fn new() -> Self {
        Self([Scale { low: i64::MAX, high: i64::MIN, last: (i64::MIN, 0) }; COMPARED])
    }

    /// Takes a node into account. All must be before the first score.
    pub(crate) fn include(&mut self, raw: &[i64; COMPARED]) {
        for (scale, raw) in self.0.iter_mut().zip(raw) {
            scale.low = scale.low.min(*raw);
            scale.high = scale.high.max(*raw);
        }
    }

    /// Points of all [`RULES`].
    pub(crate) fn points(&mut self, local: &Local, raw: &[i64; COMPARED]) -> [i64; RULES.len()] {
        let [room, balance, image] = local.own();
        let [taints, nodes, pods, spread] = &mut self.0;
        [
            room,
            balance,
            image,
            taints.points(raw[0]),
            nodes.points(raw[1]),
            pods.points(raw[2]),
            spread.points(raw[3]),
        ]
    }
}

/// The weighted sum of the points.
pub(crate) fn total(points: &[i64; RULES.len()]) -> i64 {
    RULES.iter().zip(points).map(|((_, weight), points)| weight * points).sum()
}

fn room_and_balance(pod: &PodInfo, node: &NodeInfo) -> (i64, i64) {
    // Pods without requests count with default ones.
    let nominal = |amount: i64, stand_in: i64| if amount == 0 { stand_in } else { amount };
    let cpu = nominal(pod.requests.cpu_milli, UNREQUESTED_CPU_MILLI);
    let memory = nominal(pod.requests.memory_bytes, UNREQUESTED_MEMORY_BYTES);
    let free = |capacity: i64, used: i64| {
        if capacity <= 0 || used >= capacity {
            0
        } else {
            let free = capacity - used.max(0);
            // Beyond 80 petabytes some precision is lost.
            free.checked_mul(MAX).map_or(free / (capacity / MAX), |free| free / capacity)
        }
    };
    let has = &node.properties.allocatable;
    let cpu = free(has.cpu_milli, node.nominal.0.saturating_add(cpu));
    let memory = free(has.memory_bytes, node.nominal.1.saturating_add(memory));
    // The standard deviation of two values is half their difference.
    ((cpu + memory) / 2, MAX - (cpu - memory).abs() / 2)
}

fn soft_taints(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
    let disliked =
        node.properties.taints.iter().filter(|taint| {
            taint.effect == "PreferNoSchedule" && !is_tolerated(tolerations, taint)
        });
    i64::try_from(disliked.count()).unwrap_or(i64::MAX)
}

/// The terms of the pod's preferred node affinity.
pub(crate) fn node_preferences(pod: &PodInfo) -> &[PreferredSchedulingTerm] {
    (pod.spec.affinity.as_ref())
        .and_then(|affinity| affinity.node_affinity.as_ref())
        .and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_ref())
        .map_or(&[], Vec::as_slice)
}

fn preferred_nodes(pod: &PodInfo, node: &NodeInfo) -> i64 {
    (node_preferences(pod).iter())
        .filter(|term| node.view().matches_term(&term.preference))
        .map(|term| i64::from(term.weight))
        .sum()
}

fn image_points(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let containers = &pod.spec.containers;
    if node.properties.images.is_empty() {
        return 0;
    }
    let present: i64 = (containers.iter())
        .filter_map(|container| container.image.as_ref())
        .filter_map(|image| {
            let images = &node.properties.images;
            images.get(image).or_else(|| images.get(&format!("{image}:latest")))
        })
        .sum();
    let (least, per_container) = IMAGE_BYTES;
    let most =
        per_container.saturating_mul(i64::try_from(containers.len()).unwrap_or(1)).max(least + 1);
    MAX * (present.clamp(least, most) - least) / (most - least)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::place::place;
    use crate::testing::{cluster, cpu, labelled, pod};

    #[test]
    fn the_best_node_wins() {
        let siblings = |name: &str| PodInfo { owner: Some("rs".into()), ..pod(name, json!({})) };
        let ssd = json!({"metadata": {"labels": {"disk": "ssd"}}});
        let likes_ssd = json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 1, "preference": {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}}]}}});
        let likes_db = json!({"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 10, "podAffinityTerm": {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "kubernetes.io/hostname"}}]}}});
        let soft_taint =
            json!({"spec": {"taints": [{"key": "old", "effect": "PreferNoSchedule"}]}});
        let two = || vec![("a", json!({})), ("b", json!({}))];
        let cases = vec![
            ("first name on a tie", pod("p", json!({})), two(), vec![], "a"),
            ("emptier node", pod("p", json!({})), two(), vec![(pod("x", cpu("2")), "a")], "b"),
            ("away from siblings", siblings("p"), two(), vec![(siblings("x"), "a")], "b"),
            (
                "preferred label",
                pod("p", likes_ssd),
                vec![("a", json!({})), ("b", ssd)],
                vec![],
                "b",
            ),
            (
                "no soft taint",
                pod("p", json!({})),
                vec![("a", soft_taint), ("b", json!({}))],
                vec![],
                "b",
            ),
            (
                "preferred pod affinity",
                pod("p", likes_db),
                two(),
                vec![(labelled("db", json!({"app": "db"}), json!({})), "b")],
                "b",
            ),
            (
                "where the image is",
                pod("p", json!({"containers": [{"name": "c", "image": "big:1"}]})),
                vec![
                    ("a", json!({})),
                    (
                        "b",
                        json!({"status": {"images": [{"names": ["big:1"], "sizeBytes": 900_000_000}]}}),
                    ),
                ],
                vec![],
                "b",
            ),
        ];
        for (name, pod, nodes, bound, expected) in cases {
            assert_eq!(place(&pod, &cluster(&nodes, bound)), Ok(expected.into()), "{name}");
        }
    }
}
