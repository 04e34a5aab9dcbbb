//! Tables for each rule, and a comparison with a slow, plain model.

use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::place::place;
use crate::testing::{cluster, cpu, labelled, pod, typed, zone};

/// A pod with a number of cores, a priority and an age.
fn runs(name: &str, cores: i64, priority: i32, started: i64) -> PodInfo {
    PodInfo { priority, started, ..pod(name, cpu(&cores.to_string())) }
}

fn budget(app: &str, allowed: i32) -> PodDisruptionBudget {
    typed(json!({
        "metadata": {"name": app, "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": app}}},
        "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1},
    }))
}

/// The node and the names of the victims.
fn plan(pod: PodInfo, cluster: &Cluster) -> Result<(String, Vec<String>), String> {
    assert!(place(&pod, cluster).is_err(), "it fits without preemption");
    let plan = plan_preemption(&Arc::new(pod), &mut Placer::default(), cluster)?;
    Ok((plan.node, plan.victims.iter().map(|victim| victim.name.clone()).collect()))
}

#[test]
fn a_pod_that_frees_too_little_does_not_lower_the_bound() {
    let pods = vec![(runs("large", 3, 0, 5), "a"), (runs("small", 1, 0, 9), "a")];
    let cluster = cluster(&[("a", json!({}))], pods);
    let node = &cluster.nodes()[0];
    let bound = |cores| least_cost(&runs("new", cores, 1, 0), 0, node);
    let cost = |pods: &[_]| Candidate { index: 0, violations: 0, victims: pods.to_vec() }.cost();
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
    let bound = vec![(runs("x", 4, 1, 0), "a"), (daemon("old", &json!([])), "b"), (holder, "b")];
    let cluster = cluster(&[("a", json!({})), ("b", json!({}))], bound);
    assert_eq!(plan(daemon("new", &ports), &cluster), Ok(("b".into(), vec!["holder".into()])));
}

#[test]
fn one_victim_that_frees_exactly_enough_memory_is_found() {
    let takes = |name: &str, memory: &str, priority, started| {
        let container = json!({"name": "c", "resources": {"requests": {"memory": memory}}});
        PodInfo { priority, started, ..pod(name, json!({"containers": [container]})) }
    };
    let bound = vec![
        (takes("x", "8Gi", 0, 0), "a"),
        (takes("large", "7Gi", 0, 5), "b"),
        (takes("small", "1Gi", 0, 9), "b"),
    ];
    let cluster = cluster(&[("a", json!({})), ("b", json!({}))], bound);
    assert_eq!(plan(takes("p", "7Gi", 1, 0), &cluster), Ok(("b".into(), vec!["large".into()])));
}

#[test]
fn the_node_that_loses_least_is_chosen() {
    let four = |name: &str, priority, started| runs(name, 4, priority, started);
    let guarded = |name: &str| PodInfo {
        labels: [("app".to_owned(), "db".to_owned())].into(),
        ..four(name, 0, 0)
    };
    type Case = (&'static str, Vec<(PodInfo, &'static str)>, &'static str, Vec<&'static str>);
    let cases: Vec<Case> = vec![
        (
            "no budget is violated, although the victim is more important",
            vec![(guarded("x"), "a"), (four("y", 5, 0), "b")],
            "b",
            vec!["y"],
        ),
        ("lowest priority", vec![(four("x", 2, 0), "a"), (four("y", 1, 0), "b")], "b", vec!["y"]),
        (
            "lowest sum of priorities",
            vec![
                (runs("x1", 2, 1, 0), "a"),
                (runs("x2", 2, 1, 0), "a"),
                (runs("y1", 2, 1, 0), "b"),
                (runs("y2", 2, 0, 0), "b"),
            ],
            "b",
            vec!["y1", "y2"],
        ),
        (
            "fewest victims",
            vec![(runs("x1", 2, 1, 0), "a"), (runs("x2", 2, 1, 0), "a"), (four("y", 1, 0), "b")],
            "b",
            vec!["y"],
        ),
        ("youngest victim", vec![(four("x", 1, 5), "a"), (four("y", 1, 6), "b")], "b", vec!["y"]),
        (
            "first name on a tie",
            vec![(four("x", 1, 5), "a"), (four("y", 1, 5), "b")],
            "a",
            vec!["x"],
        ),
    ];
    for (name, bound, node, victims) in cases {
        let mut cluster = cluster(&[("a", json!({})), ("b", json!({}))], bound);
        cluster.budgets_mut().upsert(&budget("db", 0));
        let (chosen, evicted) = plan(runs("p", 4, 10, 0), &cluster).unwrap();
        assert_eq!(
            (&*chosen, evicted),
            (node, victims.into_iter().map(str::to_owned).collect()),
            "{name}"
        );
    }
}

#[test]
fn nobody_is_evicted_without_need() {
    let ending = |name: &str| PodInfo { terminating: true, ..runs(name, 2, 0, 0) };
    type Case = (&'static str, PodInfo, Vec<PodInfo>, Result<Vec<&'static str>, &'static str>);
    let cases: Vec<Case> = vec![
        (
            "the most important ones are spared",
            runs("p", 2, 10, 0),
            vec![runs("low", 2, 1, 0), runs("high", 2, 2, 0)],
            Ok(vec!["low"]),
        ),
        (
            "the oldest one is spared",
            runs("p", 2, 10, 0),
            vec![runs("young", 2, 1, 9), runs("old", 2, 1, 1)],
            Ok(vec!["young"]),
        ),
        (
            "a pod that is ending makes room",
            runs("p", 2, 10, 0),
            vec![ending("ending"), runs("live", 2, 0, 0)],
            Ok(vec![]),
        ),
        (
            "equal priority",
            runs("p", 2, 1, 0),
            vec![runs("a", 2, 1, 0), runs("b", 2, 1, 0)],
            Err("0/1 nodes are available: 1 No preemption victims found for incoming pod."),
        ),
        (
            "it would not fit either",
            runs("p", 3, 1, 0),
            vec![runs("a", 2, 1, 0), runs("b", 2, 0, 0)],
            Err("0/1 nodes are available: 1 Insufficient cpu."),
        ),
        (
            "larger than the node",
            runs("p", 5, 1, 0),
            vec![runs("a", 2, 0, 0)],
            Err("0/1 nodes are available: 1 Preemption is not helpful for scheduling."),
        ),
        (
            "a polite pod",
            PodInfo { may_preempt: false, ..runs("p", 4, 1, 0) },
            vec![runs("a", 2, 0, 0)],
            Err("not eligible due to preemptionPolicy=Never."),
        ),
    ];
    for (name, pod, bound, expected) in cases {
        let bound = bound.into_iter().map(|pod| (pod, "n")).collect();
        let victims = plan(pod, &cluster(&[("n", json!({}))], bound)).map(|(_, victims)| victims);
        let expected =
            expected.map(|names| names.into_iter().map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(victims, expected.map_err(str::to_owned), "{name}");
    }
}

/// Upstream's end-to-end test of preemption with topology spreading: resources need
/// one victim, the skew needs two.
#[test]
fn victims_reduce_the_skew_too() {
    let spread = json!({
        "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}],
    });
    let bound = vec![
        (runs("high", 4, 1000, 0), "a"),
        (runs("low-1", 1, 1, 1), "b"),
        (runs("low-2", 1, 1, 2), "b"),
        (runs("low-3", 2, 1, 3), "b"),
    ];
    let cluster = cluster(&[("a", zone("east")), ("b", zone("west"))], bound);
    let medium = PodInfo { priority: 100, ..pod("medium", spread) };
    let (node, victims) = plan(medium, &cluster).unwrap();
    assert_eq!((&*node, victims), ("b", vec!["low-2".to_owned(), "low-3".to_owned()]));
}

#[test]
fn a_pod_whose_anti_affinity_refuses_the_preemptor_has_to_go() {
    let apart = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}]}}});
    let guard = labelled("guard", json!({"app": "guard"}), apart);
    let cluster = cluster(&[("a", json!({}))], vec![(guard, "a"), (runs("other", 1, 0, 0), "a")]);
    let (_, victims) = plan(runs("p", 1, 1, 0), &cluster).unwrap();
    assert_eq!(victims, ["guard"]);
}

#[test]
fn room_is_kept_for_the_nominee_except_from_more_important_pods() {
    let mut cluster = cluster(&[("a", json!({}))], vec![]);
    cluster.nominate(Arc::new(runs("nominee", 3, 5, 0)), "a");
    let fits = |cluster: &Cluster, priority| place(&runs("p", 2, priority, 0), cluster).is_ok();
    assert_eq!([4, 5, 6].map(|priority| fits(&cluster, priority)), [false, false, true]);
    assert_eq!(cluster.withdraw("nominee").as_deref(), Some("a"));
    assert!(fits(&cluster, 4));
}

#[test]
fn there_is_no_second_preemption_while_victims_are_ending() {
    let victim = |preempted| PodInfo { terminating: true, preempted, ..runs("v", 4, 0, 0) };
    let cordoned = json!({"spec": {"unschedulable": true}});
    let cases = [
        ("a victim is ending", victim(true), json!({}), true),
        ("deleted by somebody else", victim(false), json!({}), false),
        ("the node is cordoned meanwhile", victim(true), cordoned, false),
        ("no lower priority", PodInfo { priority: 9, ..victim(true) }, json!({}), false),
    ];
    for (name, victim, node, expected) in cases {
        let cluster = cluster(&[("n", node)], vec![(victim, "n")]);
        assert_eq!(awaits_victims(&runs("p", 4, 9, 0), "n", &cluster), expected, "{name}");
    }
}

#[test]
fn a_pod_that_awaits_its_victims_wakes_only_where_it_fits() {
    let victim = PodInfo { terminating: true, preempted: true, ..runs("v", 4, 0, 0) };
    let nodes = ["empty", "full", "own"].map(|name| (name, json!({})));
    let mut cluster = cluster(&nodes, vec![(runs("low", 4, 0, 0), "full"), (victim, "own")]);
    let pod = Arc::new(runs("p", 4, 9, 0));
    cluster.nominate(pod.clone(), "own");
    let wakes = |cluster: &Cluster| [0, 1, 2].map(|node| may_run(&pod, &[node], cluster));
    assert_eq!(wakes(&cluster), [true, false, false]);
    cluster.remove_pod("v");
    assert_eq!(wakes(&cluster), [true, true, true]);
}

/// A pod of the plain model.
#[derive(Debug, Clone)]
struct Plain {
    name: String,
    cores: i64,
    priority: i32,
    started: i64,
    app: usize,
}

const APPS: [&str; 2] = ["web", "db"];
/// Cores of each node.
const CORES: i64 = 4;

/// Victims on one node, by the rules as upstream's documentation words them.
fn plain_victims(pod: &Plain, node: &[Plain], allowed: [i32; 2]) -> Option<(usize, Vec<Plain>)> {
    let used = |pods: &[Plain]| pods.iter().map(|pod| pod.cores).sum::<i64>();
    let mut stay: Vec<Plain> =
        node.iter().filter(|other| other.priority >= pod.priority).cloned().collect();
    let mut lower: Vec<Plain> =
        node.iter().filter(|other| other.priority < pod.priority).cloned().collect();
    if lower.is_empty() || used(&stay) + pod.cores > CORES {
        return None;
    }
    lower.sort_by(|a, b| b.priority.cmp(&a.priority).then(a.started.cmp(&b.started)));
    let mut left = allowed;
    let mut groups = [Vec::new(), Vec::new()];
    for other in lower {
        left[other.app] -= 1;
        groups[usize::from(left[other.app] >= 0)].push(other);
    }
    let mut violations = 0;
    let mut victims = Vec::new();
    for (group, others) in groups.into_iter().enumerate() {
        for other in others {
            if used(&stay) + other.cores + pod.cores <= CORES {
                stay.push(other);
            } else {
                violations += usize::from(group == 0);
                victims.push(other);
            }
        }
    }
    Some((violations, victims))
}

/// Keeps the candidates with the lowest cost.
fn keep_least<C: Ord>(
    candidates: &mut Vec<(usize, usize, Vec<Plain>)>,
    cost: impl Fn(usize, &[Plain]) -> C,
) {
    let least = candidates.iter().map(|(_, violations, victims)| cost(*violations, victims)).min();
    candidates.retain(|(_, violations, victims)| Some(cost(*violations, victims)) == least);
}

/// The index of the node and the names of the victims.
fn plain_choice(
    pod: &Plain,
    nodes: &[Vec<Plain>],
    allowed: [i32; 2],
) -> Option<(usize, Vec<String>)> {
    let victims = |(index, node): (usize, &Vec<Plain>)| {
        let (violations, victims) = plain_victims(pod, node, allowed)?;
        Some((index, violations, victims))
    };
    let mut candidates: Vec<_> = nodes.iter().enumerate().filter_map(victims).collect();
    let highest = |victims: &[Plain]| victims.iter().map(|pod| pod.priority).max();
    keep_least(&mut candidates, |violations, _| violations);
    keep_least(&mut candidates, |_, victims| highest(victims));
    keep_least(&mut candidates, |_, victims| {
        victims.iter().map(|pod| i64::from(pod.priority) + (1 << 31)).sum::<i64>()
    });
    keep_least(&mut candidates, |_, victims| victims.len());
    keep_least(&mut candidates, |_, victims| {
        let top = victims.iter().filter(|pod| Some(pod.priority) == highest(victims));
        -top.map(|pod| pod.started).min().unwrap_or(0)
    });
    let (index, _, victims) = candidates.into_iter().next()?;
    let mut names: Vec<String> = victims.into_iter().map(|pod| pod.name).collect();
    names.sort();
    Some((index, names))
}

prop_compose! {
    fn plain_pod()(cores in 1..=3i64, priority in -2..3i32, started in 0..1000i64, app in 0..2usize) -> Plain {
        Plain { name: String::new(), cores, priority, started, app }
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
        let info = |pod: &Plain| PodInfo {
            labels: [("app".to_owned(), APPS[pod.app].to_owned())].into(),
            ..runs(&pod.name, pod.cores, pod.priority, pod.started)
        };
        let names: Vec<_> = (0..nodes.len()).map(|index| format!("n{index:03}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let mut bound = Vec::new();
        for (node, &name) in nodes.iter_mut().zip(&names) {
            let mut used = 0;
            node.retain(|pod| {
                used += pod.cores;
                used <= CORES
            });
            // Another pod takes the room that would make preemption needless.
            let free = CORES - node.iter().map(|pod| pod.cores).sum::<i64>();
            if free >= pod.cores {
                node.push(Plain { cores: free, priority: 2, ..pod.clone() });
            }
            for (index, pod) in node.iter_mut().enumerate() {
                // Equal ages would leave the order open.
                pod.started = pod.started * 8 + index as i64;
                pod.name = format!("{name}{index}");
                bound.push((info(pod), name));
            }
        }
        let every: Vec<_> = names.iter().map(|name| (*name, json!({}))).collect();
        let mut cluster = cluster(&every, bound);
        for (app, allowed) in APPS.into_iter().zip(allowed) {
            cluster.budgets_mut().upsert(&budget(app, allowed));
        }
        let preemptor = info(&pod);
        let planned = plan(preemptor.clone(), &cluster).ok().map(|(node, mut victims)| {
            victims.sort();
            (names.iter().position(|name| *name == node).unwrap(), victims)
        });
        prop_assert_eq!(&planned, &plain_choice(&pod, &nodes, allowed));
        let Some((_, victims)) = planned else { return Ok(()) };
        for victim in &victims {
            cluster.remove_pod(victim);
        }
        prop_assert!(place(&preemptor, &cluster).is_ok(), "the victims make enough room");
    }
}
