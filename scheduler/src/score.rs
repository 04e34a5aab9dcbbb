//! Scores the nodes on which a pod fits, so that the scheduler can take the best node.
//!
//! A pod usually fits on many nodes, but some of them suit it better. For example, a node may have
//! more free resources, already have the pod's image, or run fewer replicas of the same
//! application.
//!
//! Each of the [`RULES`] gives a node between 0 and [`MAX`] points. The node's score is the
//! weighted sum of these points, with the default weights of Kubernetes. Points are integers, so
//! that decisions are reproducible.
//!
//! Scoring has two steps. First, the values of each node are measured (`RawScores`). Then
//! `node_scores_per_scoring_rule` compares the values of all fitting nodes, and converts them into
//! points.

use k8s_openapi::api::core::v1::PreferredSchedulingTerm;
use skiff_api::placement::is_tolerated;

use crate::cluster::{NodeInfo, PodInfo};
use crate::images::ImageShares;

/// The maximum number of points that one scoring rule gives to a node.
pub(crate) const MAX: i64 = 100;

/// The scoring rules, each with the name of the corresponding plug-in in Kubernetes, and with its
/// weight.
///
/// The first three rules compute a node's points from that node alone. The other rules compare the
/// node with the other nodes on which the pod fits.
pub(crate) const RULES: [(&str, i64); 7] = [
    ("NodeResourcesFit", 1),
    ("NodeResourcesBalancedAllocation", 1),
    ("ImageLocality", 1),
    ("TaintToleration", 3),
    ("NodeAffinity", 2),
    ("InterPodAffinity", 2),
    ("PodTopologySpread", 2),
];

/// Numbers that show how well one node suits a pod. Each number can be calculated without comparing
/// the node with other nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SingleNodeScores {
    /// The node's score for free resources. It is higher if a larger fraction of the node's CPU and
    /// memory remains free after the pod is added.
    free_resources: i32,
    /// The node's score for balanced resource use. It is highest if the same fraction of the node's
    /// CPU and of its memory is in use. This matters because a node with free CPU but no free
    /// memory cannot take more pods.
    balance: i32,
    /// The score that the node gets for already having the pod's container images.
    image_locality: i32,
    /// The number of the node's `PreferNoSchedule` taints that the pod does not tolerate.
    soft_taints: i32,
    /// The total weight of the pod's preferred node affinity terms that the node matches.
    node_affinity: i32,
}

impl SingleNodeScores {
    /// Measures how well `node` suits `pod`, without looking at other nodes.
    pub(crate) fn for_node(pod: &PodInfo, images: &ImageShares, node: &NodeInfo) -> Self {
        let to_i32 = |value: i64| i32::try_from(value).unwrap_or(i32::MAX);
        Self {
            free_resources: to_i32(score_node_by_free_resources(pod, node)),
            balance: to_i32(score_cpu_and_memory_balance(pod, node)),
            image_locality: to_i32(images.image_locality_score(node, MAX)),
            soft_taints: to_i32(count_untolerated_soft_taints(pod, node)),
            node_affinity: to_i32(matching_node_affinity_weight(pod, node)),
        }
    }

    /// Returns `true` if the node has a `PreferNoSchedule` taint that the pod does not tolerate.
    pub(crate) fn has_soft_taint(&self) -> bool {
        self.soft_taints > 0
    }
}

/// Numbers that show how well a node suits a pod that fits on it. The scheduler later compares them
/// with the numbers of the other nodes, to calculate the node's final score.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RawScores {
    /// The inputs to the node's score that depend only on this node and its pods, such as its free
    /// resources.
    pub(crate) local: SingleNodeScores,
    /// How strongly pod affinity favours this node. It is the sum of the weights of the affinity
    /// terms that match between the new pod and nearby pods, such as pods in the same zone.
    /// Anti-affinity terms are subtracted, so the sum may be negative.
    pub(crate) affinity: i64,
    /// The node's penalty from topology spread constraints. It grows with the number of matching
    /// pods on or near the node. `None` means that the node's score for topology spreading is zero.
    pub(crate) crowding: Option<i64>,
}

/// Calculates the scores of all `nodes` on which a pod fits. For each node, the iterator returns
/// one score for each of the [`RULES`], in the same order.
///
/// Each rule scales its scores differently. With pod affinity, the worst node gets 0 and the best
/// node gets the maximum, even if they differ only a little. Topology spreading is not scaled in
/// this way. Otherwise, a single replica on a node would cancel the pod's strongest preference for
/// that node.
pub(crate) fn node_scores_per_scoring_rule(
    nodes: &[RawScores],
) -> impl Iterator<Item = [i64; RULES.len()]> {
    // The scores for taints, node affinity, pod affinity and topology spreading are relative to the
    // other nodes. So first find the lowest and the highest value of each among all nodes.
    let soft_taints =
        ValueRange::from_node_values(nodes, |node| Some(node.local.soft_taints.into()));
    let node_affinity =
        ValueRange::from_node_values(nodes, |node| Some(node.local.node_affinity.into()));
    let pod_affinity = ValueRange::from_node_values(nodes, |node| Some(node.affinity));
    let spread_cost = ValueRange::from_node_values(nodes, |node| node.crowding);

    nodes.iter().map(move |node| {
        // The node with the most untolerated taints gets no points.
        let taint_penalty = fraction_to_score(node.local.soft_taints.into(), soft_taints.max);
        let taint_points = MAX - taint_penalty.unwrap_or(0);

        // The node that best matches the pod's preferred node affinity gets all points.
        let node_affinity_points =
            fraction_to_score(node.local.node_affinity.into(), node_affinity.max).unwrap_or(0);

        // Scale the node's sum of pod affinity weights to a score. The node with the lowest sum
        // gets 0, and the node with the highest sum gets `MAX`.
        let above_lowest = node.affinity - pod_affinity.min;
        let pod_affinity_points =
            fraction_to_score(above_lowest, pod_affinity.max - pod_affinity.min).unwrap_or(0);

        // `crowding` is a penalty for matching pods on or near the node, because the new pod should
        // be placed away from them. The node with the lowest penalty gets the score `MAX`, and a
        // higher penalty gives a lower score.
        let spread_points = match node.crowding {
            Some(cost) => {
                let inverted_cost = spread_cost.max + spread_cost.min - cost;
                fraction_to_score(inverted_cost, spread_cost.max).unwrap_or(MAX)
            }
            None => 0,
        };

        [
            node.local.free_resources.into(),
            node.local.balance.into(),
            node.local.image_locality.into(),
            taint_points,
            node_affinity_points,
            pod_affinity_points,
            spread_points,
        ]
    })
}

/// The lowest and the highest value that the fitting nodes have for one scoring rule.
struct ValueRange {
    min: i64,
    max: i64,
}

impl ValueRange {
    /// Finds the range of the values that `value_of` returns for `nodes`. If no node has a value,
    /// both ends of the range are 0.
    fn from_node_values(nodes: &[RawScores], value_of: fn(&RawScores) -> Option<i64>) -> Self {
        let values = nodes.iter().filter_map(value_of);
        let min = values.clone().min().unwrap_or(0);
        let max = values.max().unwrap_or(0);
        Self { min, max }
    }
}

/// Converts the fraction `part / whole` into points, where the whole is worth [`MAX`] points.
/// Returns `None` if `whole` is 0.
fn fraction_to_score(part: i64, whole: i64) -> Option<i64> {
    (MAX * part).checked_div(whole)
}

/// Returns a node's score: the sum of the `points` from all rules, each multiplied by the rule's
/// weight.
pub(crate) fn weighted_total(points: &[i64; RULES.len()]) -> i64 {
    let mut total = 0;
    for (&(_name, weight), &rule_points) in RULES.iter().zip(points) {
        total += weight * rule_points;
    }
    total
}

/// Gives points for the share of the node's CPU and memory that remains free after `pod` is added.
fn score_node_by_free_resources(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let allocatable = &node.properties.allocatable;
    let (used_cpu, used_memory) = node.nominal;
    let (pod_cpu, pod_memory) = pod.requests_for_scoring();

    let cpu_points = score_free_fraction_of_resource(allocatable.cpu_milli, used_cpu, pod_cpu);
    let memory_points =
        score_free_fraction_of_resource(allocatable.memory_bytes, used_memory, pod_memory);

    // Take the average over the resources that the node has.
    match (cpu_points, memory_points) {
        (Some(cpu_points), Some(memory_points)) => (cpu_points + memory_points) / 2,
        (Some(points), None) | (None, Some(points)) => points,
        (None, None) => 0,
    }
}

/// Gives points for the share of one resource that remains free after the `requested` amount is
/// added to the `used` amount. Returns `None` if the node has none of this resource.
fn score_free_fraction_of_resource(allocatable: i64, used: i64, requested: i64) -> Option<i64> {
    if allocatable <= 0 {
        return None;
    }

    let used_with_pod = used.saturating_add(requested).max(0);
    let free = allocatable.saturating_sub(used_with_pod).max(0);
    // Calculate with 128 bits, so that the multiplication cannot overflow.
    let points = i128::from(MAX) * i128::from(free) / i128::from(allocatable);
    Some(points as i64)
}

/// Gives points if the used shares of the node's CPU and memory are similar after `pod` is added.
fn score_cpu_and_memory_balance(pod: &PodInfo, node: &NodeInfo) -> i64 {
    // Give every node the score 0 for a pod without CPU and memory requests. Such a pod does not
    // change how evenly a node's CPU and memory are used. So the same node would always win, and
    // would get all such pods.
    let requested = &pod.requests;
    if requested.cpu_milli == 0 && requested.memory_bytes == 0 {
        return 0;
    }

    let allocatable = &node.properties.allocatable;
    let used = &node.requested;
    let cpu_share =
        used_fraction_of_resource(allocatable.cpu_milli, used.cpu_milli, requested.cpu_milli);
    let memory_share = used_fraction_of_resource(
        allocatable.memory_bytes,
        used.memory_bytes,
        requested.memory_bytes,
    );

    // Measure the imbalance as the standard deviation of the used fractions of CPU and of memory.
    // For two values, this is half of their difference.
    let deviation = match (cpu_share, memory_share) {
        (Some(cpu_share), Some(memory_share)) => (cpu_share - memory_share).abs() / 2.0,
        _ => 0.0,
    };
    ((1.0 - deviation) * MAX as f64) as i64
}

/// Returns the fraction of a node's CPU or memory that is in use after a pod is added:
/// `(used + requested) / allocatable`, but at most 1. Returns `None` if the node has none of this
/// resource.
fn used_fraction_of_resource(allocatable: i64, used: i64, requested: i64) -> Option<f64> {
    if allocatable <= 0 {
        return None;
    }

    let share = used.saturating_add(requested) as f64 / allocatable as f64;
    Some(share.min(1.0))
}

/// Counts the node's taints with the effect `PreferNoSchedule` that `pod` does not tolerate.
fn count_untolerated_soft_taints(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();

    let mut count = 0;
    for taint in &node.properties.taints {
        if taint.effect == "PreferNoSchedule" && !is_tolerated(tolerations, taint) {
            count += 1;
        }
    }
    count
}

/// Returns the terms of the pod's preferred node affinity.
pub(crate) fn preferred_node_affinity(pod: &PodInfo) -> &[PreferredSchedulingTerm] {
    let Some(affinity) = &pod.spec.affinity else { return &[] };
    let Some(node_affinity) = &affinity.node_affinity else { return &[] };
    let terms = &node_affinity.preferred_during_scheduling_ignored_during_execution;
    terms.as_deref().unwrap_or_default()
}

/// Adds up the weights of the pod's preferred node affinity terms that `node` matches.
fn matching_node_affinity_weight(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let mut total_weight = 0;
    for term in preferred_node_affinity(pod) {
        if node.view().matches_term(&term.preference) {
            total_weight += i64::from(term.weight);
        }
    }
    total_weight
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use skiff_client::Change;

    use super::*;
    use crate::cluster::Cluster;
    use crate::place::Placer;
    use crate::testing::{
        cluster, from_json, place, pod, pod_with_labels, spec_requesting_cpu, zone_patch,
    };

    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    const ZONE: &str = "topology.kubernetes.io/zone";

    fn spec_preferring_nodes(terms: &[(i32, &[&str])]) -> Value {
        let terms = terms.iter().map(|(weight, names)| {
            json!({"weight": weight, "preference": {"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": names}]}})
        });
        json!({"affinity": {"nodeAffinity": {PREFERRED: terms.collect::<Value>()}}})
    }

    fn replica(name: &str, spec: Value) -> PodInfo {
        PodInfo { owner: Some("set".into()), ..pod(name, spec) }
    }

    /// Returns the points that `rule` gives to each node for `pod`, in the order of the nodes'
    /// names.
    fn points_from_rule(rule: &str, pod: PodInfo, cluster: &Cluster) -> Vec<i64> {
        let rule = RULES.iter().position(|(name, _)| *name == rule).unwrap();
        let mut ranking = Placer::default().place(&Arc::new(pod), None, cluster).unwrap().ranking;
        ranking.sort_by_key(|ranked| ranked.node.clone());
        ranking.iter().map(|ranked| ranked.points[rule]).collect()
    }

    #[test]
    fn each_rule_has_the_same_scale_as_in_kubernetes() {
        let none = || json!({});
        let towards_web = |kind: &str| {
            json!({"affinity": {kind: {PREFERRED: [{"weight": 10, "podAffinityTerm": {
                "labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}}]}}})
        };
        let over_zones = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": ZONE,
            "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {"matchLabels": {"app": "web"}}}]});
        let two_containers = json!({"containers": [{"name": "c"}, {"name": "d"}]});
        let big = json!({"containers": [{"name": "c", "image": "host:5000/big"}]});
        let has_big = json!({"status": {"images": [{"names": ["host:5000/big:latest"], "sizeBytes": 1000 << 20}]}});
        let tainted = json!({"spec": {"taints": [{"key": "old", "effect": "PreferNoSchedule"}]}});
        // Each case has the rule, the new pod's spec, a patch for node "a", the spec of a pod that
        // is already on node "a", and the expected points of the nodes "a" and "b".
        let cases = [
            ("NodeResourcesFit", two_containers, none(), spec_requesting_cpu("2"), [68, 95]),
            (
                "NodeResourcesBalancedAllocation",
                spec_requesting_cpu("1"),
                none(),
                spec_requesting_cpu("2"),
                [62, 87],
            ),
            ("NodeResourcesBalancedAllocation", none(), none(), spec_requesting_cpu("2"), [0, 0]),
            ("ImageLocality", big, has_big, none(), [48, 0]),
            ("TaintToleration", none(), tainted, none(), [0, 100]),
            (
                "NodeAffinity",
                spec_preferring_nodes(&[(90, &["a", "b"]), (10, &["b"])]),
                none(),
                none(),
                [90, 100],
            ),
            ("InterPodAffinity", towards_web("podAffinity"), none(), none(), [100, 0]),
            ("InterPodAffinity", none(), none(), towards_web("podAntiAffinity"), [0, 100]),
            ("PodTopologySpread", none(), none(), none(), [66, 100]),
            ("PodTopologySpread", over_zones, zone_patch("east"), none(), [100, 0]),
        ];
        for (rule, spec, node_a_patch, existing_spec, expected) in cases {
            let cluster = cluster(
                &[("a", node_a_patch), ("b", none())],
                vec![(replica("x", existing_spec), "a")],
            );
            assert_eq!(
                points_from_rule(rule, replica("p", spec.clone()), &cluster),
                expected,
                "{rule} {spec}"
            );
        }
    }

    #[test]
    fn a_preference_outweighs_siblings_and_a_tie_goes_to_the_first_name() {
        let nodes = [("a", json!({})), ("b", json!({}))];
        let spec = spec_preferring_nodes(&[(100, &["b"])]);
        let siblings = ["x", "y", "z"].map(|name| (replica(name, spec.clone()), "b"));
        assert_eq!(place(&replica("p", spec), &cluster(&nodes, siblings.into())), Ok("b".into()));
        assert_eq!(place(&pod("p", json!({})), &cluster(&nodes, vec![])), Ok("a".into()));
    }

    #[test]
    fn the_pods_of_a_service_are_spread() {
        let nodes = [("a", json!({})), ("b", json!({}))];
        let mut cluster = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        cluster.services.apply(Change::Put(from_json(json!({
            "metadata": {"namespace": "default", "name": "web"}, "spec": {"selector": {"app": "web"}}}))));
        for (app, expected) in [("web", [66, 100]), ("db", [0, 0])] {
            let pod = pod_with_labels("p", json!({ "app": app }), json!({}));
            assert_eq!(points_from_rule("PodTopologySpread", pod, &cluster), expected);
        }
    }
}
