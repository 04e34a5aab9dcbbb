//! Tests of the shim groups that the agent asks the container runtime for.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::runtime::shims;

async fn node_with_pods_per_shim(pods_per_shim: usize) -> TestNode<FakeRuntime> {
    let mut node = node_with_fake_runtime().await;
    node.stop_agent().await;
    node.pods_per_shim = pods_per_shim;
    node.start_agent();
    node
}

/// Creates all of these pods at once, and waits until they are ready.
async fn run_pods(node: &TestNode<FakeRuntime>, names: &[&str]) {
    for name in names {
        node.apply_pod(name, one_container_spec());
    }
    for name in names {
        node.wait_for_object(&format!("/api/v1/namespaces/ns/pods/{name}"), name, is_ready).await;
    }
}

/// Returns the names of the pods that have a running container in each group, by the group's name.
async fn pods_by_group(node: &TestNode<FakeRuntime>) -> BTreeMap<String, BTreeSet<String>> {
    let mut groups: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for container in node.containers().await.iter().filter(|container| container.is_running()) {
        let group = shims::group_of(container).unwrap().to_owned();
        groups.entry(group).or_default().insert(container.label(labels::POD_NAME).to_owned());
    }
    groups
}

async fn group_sizes(node: &TestNode<FakeRuntime>) -> Vec<usize> {
    let mut sizes: Vec<usize> = pods_by_group(node).await.values().map(BTreeSet::len).collect();
    sizes.sort();
    sizes
}

#[tokio::test]
async fn each_pod_has_one_shim_by_default() {
    let mut node = node_with_fake_runtime().await;
    run_pods(&node, &["p"]).await;
    let sandbox = node.latest_container(labels::SANDBOX).await;
    assert_eq!(sandbox.label(labels::SHIM_GROUP), "");
    assert_eq!(node.latest_container("a").await.label(labels::SHIM_GROUP), sandbox.id);

    run_pods(&node, &["q", "r"]).await;
    assert_eq!(group_sizes(&node).await, [1, 1, 1]);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_burst_of_pods_fills_one_group_after_the_other() {
    let mut node = node_with_pods_per_shim(3).await;
    node.runtime.slow_creates(Duration::from_millis(20));
    run_pods(&node, &["a", "b", "c", "d", "e", "f", "g"]).await;
    assert_eq!(group_sizes(&node).await, [1, 3, 3]);

    // Each group is named after a sandbox that has no annotation.
    for group in pods_by_group(&node).await.keys() {
        let founder = node.runtime.inspect(group).await.unwrap();
        assert_eq!(founder.label(labels::CONTAINER), labels::SANDBOX);
        assert_eq!(founder.label(labels::SHIM_GROUP), "");
    }
    node.stop_agent().await;
}

#[tokio::test]
async fn a_group_outlives_its_founder_and_the_agent_but_not_its_last_pod() {
    let mut node = node_with_pods_per_shim(2).await;
    run_pods(&node, &["founder"]).await;
    let group = node.latest_container(labels::SANDBOX).await.id;
    run_pods(&node, &["second"]).await;
    node.delete_pod("founder").await;
    node.wait_for_container_count(2).await;

    node.stop_agent().await;
    node.start_agent();
    run_pods(&node, &["third"]).await;
    let pods = ["second", "third"].map(String::from).into();
    assert_eq!(pods_by_group(&node).await, [(group.clone(), pods)].into());

    node.delete_pod("second").await;
    node.delete_pod("third").await;
    node.wait_for_no_containers().await;
    run_pods(&node, &["fourth"]).await;
    assert!(!pods_by_group(&node).await.contains_key(&group));
    node.stop_agent().await;
}

#[tokio::test]
async fn a_sandbox_that_cannot_join_gets_its_own_shim_without_a_failure() {
    let mut node = node_with_pods_per_shim(8).await;
    run_pods(&node, &["founder"]).await;
    node.runtime.close_shim(&node.latest_container(labels::SANDBOX).await.id);

    run_pods(&node, &["p"]).await;
    assert_eq!(group_sizes(&node).await, [1, 1]);
    assert_eq!(node.containers().await.len(), 4, "the failed sandbox is removed");
    assert!(!node.event_reasons().iter().any(|reason| reason.starts_with("Failed")));
    // The failure says nothing about Skiff's seccomp filter, so the sandbox keeps that filter.
    for container in node.containers().await {
        if container.label(labels::CONTAINER) == labels::SANDBOX {
            let options = node.runtime.spec(&container.id).unwrap().security_opt;
            assert_eq!(options, [sandbox_image::SECCOMP_OPTION]);
        }
    }
    node.stop_agent().await;
}

#[tokio::test]
async fn the_last_sandbox_of_a_shim_stays_until_a_new_sandbox_has_joined() {
    let mut node = node_with_pods_per_shim(8).await;
    run_pods(&node, &["old"]).await;
    let old_sandbox = node.latest_container(labels::SANDBOX).await.id;

    // Delete the old pod while the new pod's sandbox is being created.
    let count_creations =
        || node.runtime.calls().iter().filter(|call| call.starts_with("create ")).count();
    let earlier_creations = count_creations();
    node.runtime.slow_creates(scaled(Duration::from_millis(500)));
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("the creation", |_| count_creations() > earlier_creations).await;
    node.delete_pod("old").await;
    node.wait_for_pod("Ready", is_ready).await;
    node.wait_for_container_count(2).await;

    let new_sandbox = node.latest_container(labels::SANDBOX).await;
    assert_eq!(new_sandbox.label(labels::SHIM_GROUP), old_sandbox);
    let calls = node.runtime.calls();
    let position = |wanted: String| calls.iter().position(|call| *call == wanted).unwrap();
    let joined = position(format!("start {}", new_sandbox.id));
    assert!(joined < position(format!("remove {old_sandbox}")), "{calls:?}");
    node.stop_agent().await;
}

#[tokio::test]
async fn the_replacement_of_a_dead_sandbox_avoids_the_old_shim() {
    let mut node = node_with_pods_per_shim(8).await;
    run_pods(&node, &["p"]).await;
    let first_sandbox = node.latest_container(labels::SANDBOX).await.id;
    run_pods(&node, &["neighbour"]).await;

    node.runtime.exit(&first_sandbox, 137);
    let has_restarted =
        |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"] == 1 && is_ready(pod);
    node.wait_for_pod("the restart", has_restarted).await;
    assert_eq!(group_sizes(&node).await, [1, 1]);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_pod_with_a_runtime_class_shares_no_shim() {
    let mut node = node_with_pods_per_shim(8).await;
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass",
        "metadata": {"name": "gvisor"}, "handler": "runsc"});
    node.api.put("/apis/node.k8s.io/v1/runtimeclasses/gvisor", class);
    let mut spec = one_container_spec();
    spec["runtimeClassName"] = json!("gvisor");

    run_pods(&node, &["before"]).await;
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    run_pods(&node, &["after"]).await;

    let containers = node.containers().await;
    let (special, ordinary): (Vec<_>, Vec<_>) =
        containers.iter().partition(|container| container.label(labels::POD_NAME) == "p");
    assert!(special.iter().all(|container| container.label(labels::SHIM_GROUP).is_empty()));
    let groups: BTreeSet<_> = ordinary.into_iter().map(shims::group_of).collect();
    assert_eq!((special.len(), groups.len()), (2, 1));
    node.stop_agent().await;
}
