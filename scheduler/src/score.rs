//! Scores nodes by preferences.
//!
//! Every rule gives 0 to [`MAX`] points per node; the weights are upstream's
//! defaults. Points are integers, so that decisions are reproducible.

use k8s_openapi::api::core::v1::PreferredSchedulingTerm;
use skiff_api::placement::is_tolerated;

use crate::cluster::{NodeInfo, PodInfo};
use crate::images::Shares;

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
    pub(crate) fn of(pod: &PodInfo, images: &Shares, node: &NodeInfo) -> Self {
        let small = |points: i64| i32::try_from(points).unwrap_or(i32::MAX);
        Self {
            room: small(room(pod, node)),
            balance: small(balance(pod, node)),
            image: small(images.points(node, MAX)),
            soft_taints: small(soft_taints(pod, node)),
            preferred: small(preferred_nodes(pod, node)),
        }
    }

    /// Whether the node has a taint with `PreferNoSchedule` that the pod does not tolerate.
    pub(crate) fn has_soft_taint(&self) -> bool {
        self.soft_taints > 0
    }
}

/// The values of a node that fits, before they are compared with those of the others.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Raw {
    pub(crate) local: Local,
    /// Weights of the preferred affinity between the pod and its neighbours; may be negative.
    pub(crate) affinity: i64,
    /// Cost of the pods that the pod is spread from. `None` gives no points.
    pub(crate) crowding: Option<i64>,
}

/// Points of all [`RULES`] for each of the nodes that fit.
///
/// Each rule has its own scale. Only pod affinity stretches any difference to the whole range:
/// if spreading did, one sibling would cancel the strongest preference.
pub(crate) fn points(nodes: &[Raw]) -> impl Iterator<Item = [i64; RULES.len()]> {
    let range = |value: fn(&Raw) -> Option<i64>| {
        let values = nodes.iter().filter_map(value);
        (values.clone().min().unwrap_or(0), values.max().unwrap_or(0))
    };
    let (_, most_taints) = range(|raw| Some(raw.local.soft_taints.into()));
    let (_, most_preferred) = range(|raw| Some(raw.local.preferred.into()));
    let (least_affinity, most_affinity) = range(|raw| Some(raw.affinity));
    let (least_crowding, most_crowding) = range(|raw| raw.crowding);
    let share = |part: i64, whole: i64| (MAX * part).checked_div(whole);
    nodes.iter().map(move |Raw { local, affinity, crowding }| {
        let spread =
            |own: i64| share(most_crowding + least_crowding - own, most_crowding).unwrap_or(MAX);
        [
            local.room.into(),
            local.balance.into(),
            local.image.into(),
            MAX - share(local.soft_taints.into(), most_taints).unwrap_or(0),
            share(local.preferred.into(), most_preferred).unwrap_or(0),
            share(affinity - least_affinity, most_affinity - least_affinity).unwrap_or(0),
            crowding.map_or(0, spread),
        ]
    })
}

/// The weighted sum of the points.
pub(crate) fn total(points: &[i64; RULES.len()]) -> i64 {
    RULES.iter().zip(points).map(|((_, weight), points)| weight * points).sum()
}

fn room(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let free = |has: i64, used: i64, wanted: i64| {
        let free = has.saturating_sub(used.saturating_add(wanted).max(0)).max(0);
        (has > 0).then(|| (i128::from(MAX) * i128::from(free) / i128::from(has)) as i64)
    };
    let has = &node.properties.allocatable;
    let (cpu, memory) = pod.nominal();
    match (free(has.cpu_milli, node.nominal.0, cpu), free(has.memory_bytes, node.nominal.1, memory))
    {
        (Some(cpu), Some(memory)) => (cpu + memory) / 2,
        (cpu, memory) => cpu.or(memory).unwrap_or(0),
    }
}

fn balance(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let has = &node.properties.allocatable;
    let used = &node.requested;
    let wanted = &pod.requests;
    // Such pods change no balance, so all of them would go to the same node.
    if wanted.cpu_milli == 0 && wanted.memory_bytes == 0 {
        return 0;
    }
    let share = |has: i64, used: i64, wanted: i64| {
        (has > 0).then(|| (used.saturating_add(wanted) as f64 / has as f64).min(1.0))
    };
    let cpu = share(has.cpu_milli, used.cpu_milli, wanted.cpu_milli);
    let memory = share(has.memory_bytes, used.memory_bytes, wanted.memory_bytes);
    // The standard deviation of two values is half their difference.
    let deviation = cpu.zip(memory).map_or(0.0, |(cpu, memory)| (cpu - memory).abs() / 2.0);
    ((1.0 - deviation) * MAX as f64) as i64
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use skiff_client::Change;

    use super::*;
    use crate::cluster::Cluster;
    use crate::place::{Placer, place};
    use crate::testing::{cluster, cpu, labelled, pod, typed, zone};

    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    const ZONE: &str = "topology.kubernetes.io/zone";

    fn likes_nodes(terms: &[(i32, &[&str])]) -> Value {
        let terms = terms.iter().map(|(weight, names)| {
            json!({"weight": weight, "preference": {"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": names}]}})
        });
        json!({"affinity": {"nodeAffinity": {PREFERRED: terms.collect::<Value>()}}})
    }

    fn replica(name: &str, spec: Value) -> PodInfo {
        PodInfo { owner: Some("set".into()), ..pod(name, spec) }
    }

    /// The points of one rule for the nodes in the order of their names.
    fn points_of(rule: &str, pod: PodInfo, cluster: &Cluster) -> Vec<i64> {
        let rule = RULES.iter().position(|(name, _)| *name == rule).unwrap();
        let mut ranking = Placer::default().place(&Arc::new(pod), None, cluster).unwrap().ranking;
        ranking.sort_by_key(|ranked| ranked.node.clone());
        ranking.iter().map(|ranked| ranked.points[rule]).collect()
    }

    #[test]
    fn each_rule_has_upstreams_scale() {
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
        // The rule, the pod, node a, the pod on it, and the points of a and b.
        let cases = [
            ("NodeResourcesFit", two_containers, none(), cpu("2"), [68, 95]),
            ("NodeResourcesBalancedAllocation", cpu("1"), none(), cpu("2"), [62, 87]),
            ("NodeResourcesBalancedAllocation", none(), none(), cpu("2"), [0, 0]),
            ("ImageLocality", big, has_big, none(), [48, 0]),
            ("TaintToleration", none(), tainted, none(), [0, 100]),
            (
                "NodeAffinity",
                likes_nodes(&[(90, &["a", "b"]), (10, &["b"])]),
                none(),
                none(),
                [90, 100],
            ),
            ("InterPodAffinity", towards_web("podAffinity"), none(), none(), [100, 0]),
            ("InterPodAffinity", none(), none(), towards_web("podAntiAffinity"), [0, 100]),
            ("PodTopologySpread", none(), none(), none(), [66, 100]),
            ("PodTopologySpread", over_zones, zone("east"), none(), [100, 0]),
        ];
        for (rule, spec, a, other, expected) in cases {
            let cluster = cluster(&[("a", a), ("b", none())], vec![(replica("x", other), "a")]);
            assert_eq!(
                points_of(rule, replica("p", spec.clone()), &cluster),
                expected,
                "{rule} {spec}"
            );
        }
    }

    #[test]
    fn a_preference_outweighs_siblings_and_a_tie_goes_to_the_first_name() {
        let nodes = [("a", json!({})), ("b", json!({}))];
        let spec = likes_nodes(&[(100, &["b"])]);
        let siblings = ["x", "y", "z"].map(|name| (replica(name, spec.clone()), "b"));
        assert_eq!(place(&replica("p", spec), &cluster(&nodes, siblings.into())), Ok("b".into()));
        assert_eq!(place(&pod("p", json!({})), &cluster(&nodes, vec![])), Ok("a".into()));
    }

    #[test]
    fn the_pods_of_a_service_are_spread() {
        let nodes = [("a", json!({})), ("b", json!({}))];
        let mut cluster = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        cluster.services.apply(Change::Put(typed(json!({
            "metadata": {"namespace": "default", "name": "web"}, "spec": {"selector": {"app": "web"}}}))));
        for (app, expected) in [("web", [66, 100]), ("db", [0, 0])] {
            let pod = labelled("p", json!({ "app": app }), json!({}));
            assert_eq!(points_of("PodTopologySpread", pod, &cluster), expected);
        }
    }
}
