//! Table-driven tests of the DaemonSet plans, for different combinations of nodes and pods.

use k8s_openapi::api::apps::v1::{DaemonSetSpec, DaemonSetUpdateStrategy, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::*;
use crate::testing;
use crate::testing::at;

fn daemon_set(max_unavailable: i32) -> DaemonSet {
    DaemonSet {
        metadata: testing::meta("log"),
        spec: Some(DaemonSetSpec {
            template: testing::template("log:2"),
            update_strategy: Some(DaemonSetUpdateStrategy {
                type_: Some("RollingUpdate".into()),
                rolling_update: Some(RollingUpdateDaemonSet {
                    max_unavailable: Some(IntOrString::Int(max_unavailable)),
                    max_surge: None,
                }),
            }),
            ..DaemonSetSpec::default()
        }),
        status: None,
    }
}

fn daemon_set_with_surge() -> DaemonSet {
    let mut set = daemon_set(0);
    let strategy = set.spec.as_mut().unwrap().update_strategy.as_mut().unwrap();
    strategy.rolling_update.as_mut().unwrap().max_surge = Some(IntOrString::String("10%".into()));
    set
}

/// Returns the plan as a short text: `+node-1` creates a pod on `node-1`, and `-log-1` deletes the
/// pod `log-1`.
fn plan_summary(set: &DaemonSet, nodes: &[Arc<Node>], observed: [Pod; 2]) -> String {
    let (plan, _, _) =
        plan_pods_and_status(set, nodes, &observed.map(Arc::new), "new", |_| None, at(100));
    let deleted = plan.delete.iter().flat_map(|pod| ["-", meta::name(&pod.metadata)]);
    plan.create.iter().flat_map(|node| ["+", node.as_str()]).chain(deleted).collect()
}

fn mark_terminating(mut pod: Pod) -> Pod {
    pod.metadata.deletion_timestamp = Some(meta::time(at(1)));
    pod
}

fn numbered_nodes(count: usize) -> Vec<Arc<Node>> {
    (1..=count)
        .map(|number| {
            Arc::new(Node { metadata: testing::meta(&format!("node-{number}")), ..Node::default() })
        })
        .collect()
}

fn pod_on_node(node: usize, hash: &str, ready: bool) -> Pod {
    let name = format!("log-{node}");
    let mut pod = if ready { testing::ready_pod(&name, at(0)) } else { testing::pod(&name) };
    pod.spec.as_mut().unwrap().node_name = Some(format!("node-{node}"));
    pod.metadata.labels.as_mut().unwrap().insert(REVISION_LABEL.into(), hash.into());
    pod
}

#[test]
fn every_node_has_one_pod() {
    let deleting = mark_terminating(pod_on_node(1, "new", true));
    let mut failed = pod_on_node(1, "new", false);
    failed.status.as_mut().unwrap().phase = Some("Failed".into());
    type Case = (&'static str, Vec<Pod>, Vec<&'static str>, Vec<&'static str>);
    let cases: [Case; 6] = [
        ("none yet", vec![], vec!["node-1", "node-2"], vec![]),
        ("one missing", vec![pod_on_node(1, "new", true)], vec!["node-2"], vec![]),
        (
            "waits for the old one to end",
            vec![deleting, pod_on_node(2, "new", true)],
            vec![],
            vec![],
        ),
        (
            "a failed one is cleared first",
            vec![failed, pod_on_node(2, "new", true)],
            vec![],
            vec!["log-1"],
        ),
        (
            "old pods go one by one",
            vec![pod_on_node(1, "old", true), pod_on_node(2, "old", true)],
            vec![],
            vec!["log-1"],
        ),
        (
            "idle old pods need no permission",
            vec![pod_on_node(1, "old", true), pod_on_node(2, "old", false)],
            vec![],
            vec!["log-2"],
        ),
    ];
    for (name, observed, create, delete) in cases {
        let observed: Vec<Arc<Pod>> = observed.into_iter().map(Arc::new).collect();
        let (plan, _, _) = plan_pods_and_status(
            &daemon_set(1),
            &numbered_nodes(2),
            &observed,
            "new",
            |_| None,
            at(100),
        );
        let deleted: Vec<&str> = plan.delete.iter().map(|pod| meta::name(&pod.metadata)).collect();
        assert_eq!(
            (plan.create, deleted),
            (create.into_iter().map(str::to_owned).collect(), delete),
            "{name}"
        );
    }
}

#[test]
fn a_surge_keeps_the_old_pod_until_the_new_one_is_available() {
    let set = daemon_set_with_surge();
    let second_pod = |hash, ready, phase: &str| {
        let mut pod = pod_on_node(1, hash, ready);
        pod.metadata.name = Some("second".into());
        pod.metadata.creation_timestamp = Some(meta::time(at(i32::MAX.into())));
        pod.status.as_mut().unwrap().phase = Some(phase.into());
        Some(pod)
    };
    let cases = [
        ("one node at a time", true, None, "node-1", ""),
        ("the new pod starts", true, second_pod("new", false, "Pending"), "", ""),
        ("it is available", true, second_pod("new", true, "Running"), "node-2", "log-1"),
        ("it has failed", true, second_pod("new", false, "Failed"), "", "second"),
        ("it is outdated too", true, second_pod("newer", false, "Pending"), "node-1", "second"),
        ("the old pod does not serve", false, None, "node-1node-2", ""),
        ("and has a successor", false, second_pod("new", false, "Pending"), "", "log-1"),
    ];
    for (name, is_ready, second, create, delete) in cases {
        let observed = [pod_on_node(1, "old", is_ready), pod_on_node(2, "old", true)]
            .into_iter()
            .chain(second);
        let observed: Vec<_> = observed.map(Arc::new).collect();
        let (plan, _, _) =
            plan_pods_and_status(&set, &numbered_nodes(2), &observed, "new", |_| None, at(100));
        let deleted: String = plan.delete.iter().map(|pod| meta::name(&pod.metadata)).collect();
        assert_eq!((&*plan.create.concat(), &*deleted), (create, delete), "{name}");
    }
}

#[test]
fn an_update_clears_a_tainted_node_and_waits_for_a_lost_one() {
    let lost = Taint { key: "lost".into(), effect: "NoSchedule".into(), ..Taint::default() };
    let mut nodes = numbered_nodes(2);
    nodes[0] = Arc::new(testing::node(vec![lost]));
    let mut failed = pod_on_node(1, "new", false);
    failed.status.as_mut().unwrap().phase = Some("Failed".into());
    let old = |node, ready| pod_on_node(node, "old", ready);
    let new = |node, ready| pod_on_node(node, "new", ready);
    for (name, observed, expected) in [
        ("lost with the new version", [new(1, false), old(2, true)], ["", ""]),
        (
            "lost as the old one ends",
            [mark_terminating(old(1, false)), old(2, true)],
            ["", "+node-2"],
        ),
        ("the new version serves", [new(1, true), old(2, true)], ["-log-2", "+node-2"]),
        ("the old one is broken", [old(1, false), old(2, true)], ["-log-1", "+node-2-log-1"]),
        ("the old one is the last", [old(1, true), new(2, true)], ["-log-1", "-log-1"]),
        ("the old one alone serves", [old(1, true), new(2, false)], ["", ""]),
        ("failed", [failed, new(2, true)], ["-log-1", "-log-1"]),
    ] {
        let planned = [daemon_set(1), daemon_set_with_surge()]
            .map(|set| plan_summary(&set, &nodes, observed.clone()));
        assert_eq!(planned, expected, "{name}");
    }
}

#[test]
fn a_surge_starts_pods_beside_young_and_terminating_ones() {
    let mut set = daemon_set_with_surge();
    set.spec.as_mut().unwrap().min_ready_seconds = Some(500);
    let observed = [mark_terminating(pod_on_node(1, "old", true)), pod_on_node(2, "old", true)];
    assert_eq!(plan_summary(&set, &numbered_nodes(2), observed), "+node-1+node-2");
}

#[test]
fn status_counts_nodes() {
    let observed: Vec<Arc<Pod>> =
        [pod_on_node(1, "new", true), mark_terminating(pod_on_node(2, "old", true))]
            .into_iter()
            .map(Arc::new)
            .collect();
    let (_, status, _) = plan_pods_and_status(
        &daemon_set(1),
        &numbered_nodes(3),
        &observed,
        "new",
        |_| None,
        at(100),
    );
    assert_eq!(status.desired_number_scheduled, 3);
    assert_eq!(status.current_number_scheduled, 2);
    assert_eq!(status.updated_number_scheduled, Some(1));
    assert_eq!(status.number_available, Some(2));
    assert_eq!(status.number_unavailable, Some(1));
}

#[test]
fn a_failed_pod_is_replaced_after_its_back_off() {
    let mut failed = pod_on_node(1, "new", false);
    failed.status.as_mut().unwrap().phase = Some("Failed".into());
    let observed = [Arc::new(failed)];
    let back_off = Duration::from_secs(4);
    let nodes = numbered_nodes(1);
    let plan = |remaining| {
        plan_pods_and_status(&daemon_set(1), &nodes, &observed, "new", |_| remaining, at(100))
    };
    let (waiting_plan, _, next) = plan(Some(back_off));
    assert_eq!((waiting_plan, next), (DaemonSetPlan::default(), Some(back_off)));
    let (retried, _, _) = plan(None);
    assert_eq!((retried.delete.len(), retried.retried_nodes), (1, vec!["node-1".to_owned()]));
}

#[test]
fn unbound_pods_of_deleted_nodes_are_deleted() {
    let mut waiting = testing::pod("log-9");
    placement::pin_to_node(waiting.spec.as_mut().unwrap(), "node-9");
    let observed = [Arc::new(waiting), Arc::new(pod_on_node(8, "new", true))];
    let (plan, _, _) = plan_pods_and_status(
        &daemon_set(1),
        &numbered_nodes(0),
        &observed,
        "new",
        |_| None,
        at(100),
    );
    let deleted: Vec<&str> = plan.delete.iter().map(|pod| meta::name(&pod.metadata)).collect();
    assert_eq!(deleted, ["log-9"]);
}

#[test]
fn the_largest_numbers_do_not_overflow() {
    let observed = [Arc::new(pod_on_node(1, "old", true)), Arc::new(pod_on_node(2, "new", true))];
    let percent = |text: &str| IntOrString::String(text.into());
    for bound in [IntOrString::Int(i32::MAX), percent("2147483647%"), percent("0%")] {
        let mut set = daemon_set(1);
        let spec = set.spec.as_mut().unwrap();
        spec.min_ready_seconds = Some(i32::MAX);
        let strategy = spec.update_strategy.as_mut().unwrap();
        strategy.rolling_update.as_mut().unwrap().max_unavailable = Some(bound);
        let (plan, status, next) =
            plan_pods_and_status(&set, &numbered_nodes(2), &observed, "new", |_| None, at(100));
        assert!(plan.create.is_empty());
        assert_eq!((status.number_ready, status.number_available), (2, None));
        assert!(next > Some(Duration::from_secs(1 << 30)), "a pod is available in 68 years");
    }
}

#[test]
fn a_protected_pod_is_kept_only_on_a_tainted_node() {
    let taint = Taint { key: "reserved".into(), effect: "NoSchedule".into(), ..Taint::default() };
    let mut nodes = numbered_nodes(2);
    nodes[0] = Arc::new(testing::node(vec![taint]));
    let set = daemon_set(1);
    let observed = [pod_on_node(1, "old", false), pod_on_node(2, "old", false)].map(Arc::new);
    for (is_protected, expected) in [(true, "log-2"), (false, "log-1log-2")] {
        let (mut plan, _, _) =
            plan_pods_and_status(&set, &nodes, &observed, "new", |_| None, at(100));
        plan.keep_pods_on_tainted_nodes(&set, &nodes, |_| is_protected);
        let deleted: String = plan.delete.iter().map(|pod| meta::name(&pod.metadata)).collect();
        assert_eq!(deleted, expected);
    }
}
