//! Tests of preemption. Tables of cases check each rule, and a property test compares the results
//! with a slow but simple model.

use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::testing::{
    cluster, from_json, place, pod, pod_with_labels, spec_requesting_cpu, zone_patch,
};

/// Returns a pod that requests this number of `cores`, and has this `priority` and start time.
fn pod_with_cores(name: &str, cores: i64, priority: i32, started: i64) -> PodInfo {
    PodInfo { priority, started, ..pod(name, spec_requesting_cpu(&cores.to_string())) }
}

fn budget_for_app(app: &str, allowed: i32) -> PodDisruptionBudget {
    from_json(json!({
        "metadata": {"name": app, "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": app}}},
        "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1},
    }))
}

/// Plans a preemption for `pod`, and returns the chosen node and the names of the victims.
fn plan_node_and_victims(
    pod: PodInfo,
    cluster: &Cluster,
) -> Result<(String, Vec<String>), CannotPreempt> {
    assert!(place(&pod, cluster).is_err(), "it fits without preemption");
    let plan = plan_preemption(&Arc::new(pod), &mut Placer::default(), cluster)?;
    Ok((plan.node, plan.victims.iter().map(|victim| victim.name.clone()).collect()))
}

#[test]
fn a_pod_that_frees_too_little_does_not_lower_the_bound() {
    let pods =
        vec![(pod_with_cores("large", 3, 0, 5), "a"), (pod_with_cores("small", 1, 0, 9), "a")];
    let cluster = cluster(&[("a", json!({}))], pods);
    let node = &cluster.nodes()[0];
    let bound = |cores| cost_lower_bound(&pod_with_cores("new", cores, 1, 0), 0, node);
    let cost = |pods: &[_]| {
        CandidateNode { index: 0, budget_violations: 0, victims: pods.to_vec() }
            .cost_of_evicting_victims()
    };
    assert_eq!(bound(1), cost(&node.pods[1..]));
    assert_eq!(bound(3), cost(&node.pods[..1]));
    assert_eq!(bound(4), cost(&node.pods));
}

#[test]
fn a_daemon_that_takes_over_needs_only_its_port() {
    let ports = json!([{"containerPort": 80, "hostPort": 80}]);
    let daemon = |name: &str, ports: &serde_json::Value| {
        let container = json!({"name": "mesh", "image": skiff_api::gateway::IMAGE, "ports": ports,
            "resources": {"requests": {"cpu": "4"}}});
        let namespace = skiff_api::gateway::NAMESPACE.to_owned();
        PodInfo { namespace, priority: 10, ..pod(name, json!({"containers": [container]})) }
    };
    let holder = pod("holder", json!({"containers": [{"name": "c", "ports": ports}]}));
    let bound =
        vec![(pod_with_cores("x", 4, 1, 0), "a"), (daemon("old", &json!([])), "b"), (holder, "b")];
    let cluster = cluster(&[("a", json!({})), ("b", json!({}))], bound);
    assert_eq!(
        plan_node_and_victims(daemon("new", &ports), &cluster),
        Ok(("b".into(), vec!["holder".into()]))
    );
}

#[test]
fn one_victim_that_frees_exactly_enough_memory_is_found() {
    let pod_with_memory = |name: &str, memory: &str, priority, started| {
        let container = json!({"name": "c", "resources": {"requests": {"memory": memory}}});
        PodInfo { priority, started, ..pod(name, json!({"containers": [container]})) }
    };
    let bound = vec![
        (pod_with_memory("x", "8Gi", 0, 0), "a"),
        (pod_with_memory("large", "7Gi", 0, 5), "b"),
        (pod_with_memory("small", "1Gi", 0, 9), "b"),
    ];
    let cluster = cluster(&[("a", json!({})), ("b", json!({}))], bound);
    assert_eq!(
        plan_node_and_victims(pod_with_memory("p", "7Gi", 1, 0), &cluster),
        Ok(("b".into(), vec!["large".into()]))
    );
}

#[test]
fn the_node_that_loses_least_is_chosen() {
    let four_core_pod = |name: &str, priority, started| pod_with_cores(name, 4, priority, started);
    let protected_pod = |name: &str| PodInfo {
        labels: [("app".to_owned(), "db".to_owned())].into(),
        ..four_core_pod(name, 0, 0)
    };
    type Case = (&'static str, Vec<(PodInfo, &'static str)>, &'static str, Vec<&'static str>);
    let cases: Vec<Case> = vec![
        (
            "no budget is violated, although the victim is more important",
            vec![(protected_pod("x"), "a"), (four_core_pod("y", 5, 0), "b")],
            "b",
            vec!["y"],
        ),
        (
            "lowest priority",
            vec![(four_core_pod("x", 2, 0), "a"), (four_core_pod("y", 1, 0), "b")],
            "b",
            vec!["y"],
        ),
        (
            "lowest sum of priorities",
            vec![
                (pod_with_cores("x1", 2, 1, 0), "a"),
                (pod_with_cores("x2", 2, 1, 0), "a"),
                (pod_with_cores("y1", 2, 1, 0), "b"),
                (pod_with_cores("y2", 2, 0, 0), "b"),
            ],
            "b",
            vec!["y1", "y2"],
        ),
        (
            "fewest victims",
            vec![
                (pod_with_cores("x1", 2, 1, 0), "a"),
                (pod_with_cores("x2", 2, 1, 0), "a"),
                (four_core_pod("y", 1, 0), "b"),
            ],
            "b",
            vec!["y"],
        ),
        (
            "youngest victim",
            vec![(four_core_pod("x", 1, 5), "a"), (four_core_pod("y", 1, 6), "b")],
            "b",
            vec!["y"],
        ),
        (
            "first name on a tie",
            vec![(four_core_pod("x", 1, 5), "a"), (four_core_pod("y", 1, 5), "b")],
            "a",
            vec!["x"],
        ),
    ];
    for (name, bound, node, victims) in cases {
        let mut cluster = cluster(&[("a", json!({})), ("b", json!({}))], bound);
        cluster.budgets_mut().upsert(&budget_for_app("db", 0));
        let (chosen, evicted) =
            plan_node_and_victims(pod_with_cores("p", 4, 10, 0), &cluster).unwrap();
        assert_eq!(
            (&*chosen, evicted),
            (node, victims.into_iter().map(str::to_owned).collect()),
            "{name}"
        );
    }
}

#[test]
fn nobody_is_evicted_without_need() {
    let terminating_pod =
        |name: &str| PodInfo { terminating: true, ..pod_with_cores(name, 2, 0, 0) };
    type Case = (&'static str, PodInfo, Vec<PodInfo>, Result<Vec<&'static str>, &'static str>);
    let cases: Vec<Case> = vec![
        (
            "the most important ones are spared",
            pod_with_cores("p", 2, 10, 0),
            vec![pod_with_cores("low", 2, 1, 0), pod_with_cores("high", 2, 2, 0)],
            Ok(vec!["low"]),
        ),
        (
            "the oldest one is spared",
            pod_with_cores("p", 2, 10, 0),
            vec![pod_with_cores("young", 2, 1, 9), pod_with_cores("old", 2, 1, 1)],
            Ok(vec!["young"]),
        ),
        (
            "a pod that is ending makes room",
            pod_with_cores("p", 2, 10, 0),
            vec![terminating_pod("ending"), pod_with_cores("live", 2, 0, 0)],
            Ok(vec![]),
        ),
        (
            "equal priority",
            pod_with_cores("p", 2, 1, 0),
            vec![pod_with_cores("a", 2, 1, 0), pod_with_cores("b", 2, 1, 0)],
            Err("0/1 nodes are available: 1 No preemption victims found for incoming pod."),
        ),
        (
            "it would not fit either",
            pod_with_cores("p", 3, 1, 0),
            vec![pod_with_cores("a", 2, 1, 0), pod_with_cores("b", 2, 0, 0)],
            Err("0/1 nodes are available: 1 Insufficient cpu."),
        ),
        (
            "larger than the node",
            pod_with_cores("p", 5, 1, 0),
            vec![pod_with_cores("a", 2, 0, 0)],
            Err("0/1 nodes are available: 1 Preemption is not helpful for scheduling."),
        ),
        (
            "a polite pod",
            PodInfo { may_preempt: false, ..pod_with_cores("p", 4, 1, 0) },
            vec![pod_with_cores("a", 2, 0, 0)],
            Err("not eligible due to preemptionPolicy=Never."),
        ),
    ];
    for (name, pod, bound, expected) in cases {
        let bound = bound.into_iter().map(|pod| (pod, "n")).collect();
        let victims = plan_node_and_victims(pod, &cluster(&[("n", json!({}))], bound))
            .map(|(_, victims)| victims)
            .map_err(|error| error.to_string());
        let expected =
            expected.map(|names| names.into_iter().map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(victims, expected.map_err(str::to_owned), "{name}");
    }
}

/// Follows Kubernetes' end-to-end test of preemption with topology spread constraints. One victim
/// would free enough resources, but two victims are needed to satisfy `maxSkew`.
#[test]
fn victims_reduce_the_skew_too() {
    let spread = json!({
        "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}],
    });
    let bound = vec![
        (pod_with_cores("high", 4, 1000, 0), "a"),
        (pod_with_cores("low-1", 1, 1, 1), "b"),
        (pod_with_cores("low-2", 1, 1, 2), "b"),
        (pod_with_cores("low-3", 2, 1, 3), "b"),
    ];
    let cluster = cluster(&[("a", zone_patch("east")), ("b", zone_patch("west"))], bound);
    let medium = PodInfo { priority: 100, ..pod("medium", spread) };
    let (node, victims) = plan_node_and_victims(medium, &cluster).unwrap();
    assert_eq!((&*node, victims), ("b", vec!["low-2".to_owned(), "low-3".to_owned()]));
}

#[test]
fn a_pod_whose_anti_affinity_refuses_the_preemptor_has_to_go() {
    let anti_affinity_spec = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}]}}});
    let repelling_pod = pod_with_labels("guard", json!({"app": "guard"}), anti_affinity_spec);
    let cluster = cluster(
        &[("a", json!({}))],
        vec![(repelling_pod, "a"), (pod_with_cores("other", 1, 0, 0), "a")],
    );
    let (_, victims) = plan_node_and_victims(pod_with_cores("p", 1, 1, 0), &cluster).unwrap();
    assert_eq!(victims, ["guard"]);
}

#[test]
fn room_is_kept_for_the_nominee_except_from_more_important_pods() {
    let mut cluster = cluster(&[("a", json!({}))], vec![]);
    cluster.nominate(Arc::new(pod_with_cores("nominee", 3, 5, 0)), "a");
    let fits =
        |cluster: &Cluster, priority| place(&pod_with_cores("p", 2, priority, 0), cluster).is_ok();
    assert_eq!([4, 5, 6].map(|priority| fits(&cluster, priority)), [false, false, true]);
    assert_eq!(cluster.withdraw("nominee").as_deref(), Some("a"));
    assert!(fits(&cluster, 4));
}

#[test]
fn there_is_no_second_preemption_while_victims_are_ending() {
    let victim =
        |preempted| PodInfo { terminating: true, preempted, ..pod_with_cores("v", 4, 0, 0) };
    let cordoned = json!({"spec": {"unschedulable": true}});
    let cases = [
        ("a victim is ending", victim(true), json!({}), true),
        ("deleted by somebody else", victim(false), json!({}), false),
        ("the node is cordoned meanwhile", victim(true), cordoned, false),
        ("no lower priority", PodInfo { priority: 9, ..victim(true) }, json!({}), false),
    ];
    for (name, victim, node, expected) in cases {
        let cluster = cluster(&[("n", node)], vec![(victim, "n")]);
        assert_eq!(
            awaits_victims(&pod_with_cores("p", 4, 9, 0), "n", &cluster),
            expected,
            "{name}"
        );
    }
}

#[test]
fn a_pod_that_awaits_its_victims_wakes_only_where_it_fits() {
    let victim = PodInfo { terminating: true, preempted: true, ..pod_with_cores("v", 4, 0, 0) };
    let nodes = ["empty", "full", "own"].map(|name| (name, json!({})));
    let mut cluster =
        cluster(&nodes, vec![(pod_with_cores("low", 4, 0, 0), "full"), (victim, "own")]);
    let pod = Arc::new(pod_with_cores("p", 4, 9, 0));
    cluster.nominate(pod.clone(), "own");
    let wakes = |cluster: &Cluster| {
        [0, 1, 2].map(|node| should_retry_pod_after_node_changes(&pod, &[node], cluster))
    };
    assert_eq!(wakes(&cluster), [true, false, false]);
    cluster.remove_pod("v");
    assert_eq!(wakes(&cluster), [true, true, true]);
}

/// A pod in the simple model of preemption, with which the property test compares the real code.
#[derive(Debug, Clone)]
struct ModelPod {
    name: String,
    cores: i64,
    priority: i32,
    started: i64,
    app: usize,
}

const APPS: [&str; 2] = ["web", "db"];
/// The number of CPU cores that each node has.
const CORES_PER_NODE: i64 = 4;

/// Picks the victims on one node, following the rules in the Kubernetes documentation step by step.
/// Returns the number of budget violations and the victims, or `None` if preemption cannot help on
/// the node.
fn model_victims_on_node(
    pod: &ModelPod,
    node: &[ModelPod],
    allowed: [i32; 2],
) -> Option<(usize, Vec<ModelPod>)> {
    let used_cores = |pods: &[ModelPod]| pods.iter().map(|pod| pod.cores).sum::<i64>();
    let mut remaining_pods: Vec<ModelPod> =
        node.iter().filter(|other| other.priority >= pod.priority).cloned().collect();
    let mut lower: Vec<ModelPod> =
        node.iter().filter(|other| other.priority < pod.priority).cloned().collect();
    if lower.is_empty() || used_cores(&remaining_pods) + pod.cores > CORES_PER_NODE {
        return None;
    }
    lower.sort_by(|a, b| b.priority.cmp(&a.priority).then(a.started.cmp(&b.started)));
    let mut disruptions_left = allowed;
    // The first group contains the pods whose eviction would violate a budget.
    let mut groups = [Vec::new(), Vec::new()];
    for other in lower {
        disruptions_left[other.app] -= 1;
        groups[usize::from(disruptions_left[other.app] >= 0)].push(other);
    }
    let mut violations = 0;
    let mut victims = Vec::new();
    for (group, others) in groups.into_iter().enumerate() {
        for other in others {
            if used_cores(&remaining_pods) + other.cores + pod.cores <= CORES_PER_NODE {
                remaining_pods.push(other);
            } else {
                violations += usize::from(group == 0);
                victims.push(other);
            }
        }
    }
    Some((violations, victims))
}

/// Keeps only the candidates that have the lowest `cost`. Each candidate consists of a node's
/// index, its number of budget violations and its victims.
fn retain_cheapest_candidates<C: Ord>(
    candidates: &mut Vec<(usize, usize, Vec<ModelPod>)>,
    cost: impl Fn(usize, &[ModelPod]) -> C,
) {
    let least = candidates.iter().map(|(_, violations, victims)| cost(*violations, victims)).min();
    candidates.retain(|(_, violations, victims)| Some(cost(*violations, victims)) == least);
}

/// Returns the simple model's choice for `pod`: the index of the node, and the sorted names of the
/// victims. Returns `None` if preemption cannot help on any node.
fn model_node_and_victims(
    pod: &ModelPod,
    nodes: &[Vec<ModelPod>],
    allowed: [i32; 2],
) -> Option<(usize, Vec<String>)> {
    let victims = |(index, node): (usize, &Vec<ModelPod>)| {
        let (violations, victims) = model_victims_on_node(pod, node, allowed)?;
        Some((index, violations, victims))
    };
    let mut candidates: Vec<_> = nodes.iter().enumerate().filter_map(victims).collect();
    let highest = |victims: &[ModelPod]| victims.iter().map(|pod| pod.priority).max();
    retain_cheapest_candidates(&mut candidates, |violations, _| violations);
    retain_cheapest_candidates(&mut candidates, |_, victims| highest(victims));
    retain_cheapest_candidates(&mut candidates, |_, victims| {
        victims.iter().map(|pod| i64::from(pod.priority) + (1 << 31)).sum::<i64>()
    });
    retain_cheapest_candidates(&mut candidates, |_, victims| victims.len());
    retain_cheapest_candidates(&mut candidates, |_, victims| {
        let top = victims.iter().filter(|pod| Some(pod.priority) == highest(victims));
        -top.map(|pod| pod.started).min().unwrap_or(0)
    });
    let (index, _, victims) = candidates.into_iter().next()?;
    let mut names: Vec<String> = victims.into_iter().map(|pod| pod.name).collect();
    names.sort();
    Some((index, names))
}

prop_compose! {
    fn plain_pod()(cores in 1..=3i64, priority in -2..3i32, started in 0..1000i64, app in 0..2usize) -> ModelPod {
        ModelPod { name: String::new(), cores, priority, started, app }
    }
}

proptest! {
    #[test]
    fn the_choice_is_that_of_a_plain_model(
        mut nodes in prop_oneof![15 => 1..5usize, 1 => 150..300usize]
            .prop_flat_map(|count| prop::collection::vec(prop::collection::vec(plain_pod(), 0..5), count)),
        mut pod in plain_pod(),
        allowed in [0..3i32, 0..3i32],
    ) {
        pod.priority += 2;
        let info = |pod: &ModelPod| PodInfo {
            labels: [("app".to_owned(), APPS[pod.app].to_owned())].into(),
            ..pod_with_cores(&pod.name, pod.cores, pod.priority, pod.started)
        };
        let names: Vec<_> = (0..nodes.len()).map(|index| format!("n{index:03}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let mut bound = Vec::new();
        for (node, &name) in nodes.iter_mut().zip(&names) {
            let mut used = 0;
            node.retain(|pod| {
                used += pod.cores;
                used <= CORES_PER_NODE
            });
            // If the new pod would fit without preemption, fill the node's free room with another
            // pod.
            let free = CORES_PER_NODE - node.iter().map(|pod| pod.cores).sum::<i64>();
            if free >= pod.cores {
                node.push(ModelPod { cores: free, priority: 2, ..pod.clone() });
            }
            for (index, pod) in node.iter_mut().enumerate() {
                // Give each pod on the node a different start time, so that the order of the pods
                // is unambiguous.
                pod.started = pod.started * 8 + index as i64;
                pod.name = format!("{name}{index}");
                bound.push((info(pod), name));
            }
        }
        let every: Vec<_> = names.iter().map(|name| (*name, json!({}))).collect();
        let mut cluster = cluster(&every, bound);
        for (app, allowed) in APPS.into_iter().zip(allowed) {
            cluster.budgets_mut().upsert(&budget_for_app(app, allowed));
        }
        let preemptor = info(&pod);
        let planned = plan_node_and_victims(preemptor.clone(), &cluster).ok().map(|(node, mut victims)| {
            victims.sort();
            (names.iter().position(|name| *name == node).unwrap(), victims)
        });
        prop_assert_eq!(&planned, &model_node_and_victims(&pod, &nodes, allowed));
        let Some((_, victims)) = planned else { return Ok(()) };
        for victim in &victims {
            cluster.remove_pod(victim);
        }
        prop_assert!(place(&preemptor, &cluster).is_ok(), "the victims make enough room");
    }
}
