//! Tests of pod-level limits and of the cgroups that enforce them.

use super::*;
use crate::cgroup::PodCgroups as _;
use crate::cgroup::controllers::Controller;
use crate::runtime::Limits;

fn spec_with_pod_memory_limit() -> Value {
    let mut spec = one_container_spec();
    spec["resources"] = json!({"limits": {"memory": "64Mi"}});
    spec
}

#[tokio::test]
async fn pods_with_pod_level_limits_have_a_cgroup() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", spec_with_pod_memory_limit());
    node.wait_for_pod("Ready", is_ready).await;
    for name in [labels::SANDBOX, "a"] {
        let runtime_spec = node.runtime.spec(&node.latest_container(name).await.id).unwrap();
        assert_eq!(runtime_spec.cgroup_parent.as_deref(), Some("/pod/uid-p"), "{name}");
    }
    let expected =
        Limits { cpu_shares: Some(2), memory_bytes: Some(64 << 20), ..Limits::default() };
    assert_eq!(node.cgroups.limits("uid-p"), Some(expected));
    // After a restart, the agent neither changes the cgroup nor restarts the containers.
    let before = node.latest_container("a").await.id;
    node.stop_agent().await;
    node.cgroups.fail(Some("nobody asks"));
    node.start_agent();
    node.wait_for_pod("Ready", is_ready).await;
    assert_eq!(node.latest_container("a").await.id, before);
    node.runtime.exit(&before, 0);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_limit_without_its_controller_is_reported_and_is_no_resize() {
    let mut node = node_with_fake_runtime().await;
    node.cgroups.disable(Controller::Memory);
    node.apply_pod("p", spec_with_pod_memory_limit());
    node.wait_for_pod("Ready", is_ready).await;
    node.wait_for_event("LimitNotEnforced").await;
    node.stop_agent().await;
    // Without the memory controller, Docker discards the memory limit. Simulate this.
    let app = node.latest_container("a").await;
    let discarded = Limits { memory_bytes: None, ..app.limits };
    assert_eq!(discarded.to_string(), "cpu limit none, cpu shares 2, memory limit none");
    node.runtime.update(&app.id, &discarded).await.unwrap();
    let mut resized = spec_with_pod_memory_limit();
    resized["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
    node.apply_pod("p", resized);
    node.start_agent();
    let cpu =
        |pod: &Value| pod["status"]["containerStatuses"][0]["resources"]["requests"]["cpu"] == "1";
    node.wait_for_pod("resized", |pod| {
        cpu(pod) && find_condition(pod, "PodResizeInProgress").is_null()
    })
    .await;
    let limits = node.latest_container("a").await.limits;
    assert_eq!((limits.cpu_shares, limits.memory_bytes), (Some(1024), None));
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_without_pod_level_limits_have_no_cgroup() {
    let mut node = node_with_fake_runtime().await;
    node.cgroups.fail(Some("nobody asks"));
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    let runtime_spec = node.runtime.spec(&node.latest_container("a").await.id).unwrap();
    assert_eq!((runtime_spec.cgroup_parent, node.cgroups.pods().len()), (None, 0));
    node.stop_agent().await;
}

#[tokio::test]
async fn the_process_limit_applies_to_the_pod() {
    let mut node = node_with_fake_runtime().await;
    node.stop_agent().await;
    node.pod_pids = Some(40);
    node.start_agent();
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    assert_eq!(node.cgroups.limits("uid-p").and_then(|limits| limits.pids), Some(40));
    node.delete_pod("p").await;
    node.wait_for_no_containers().await;
    node.wait_for_no_cgroups().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn cgroups_of_deleted_pods_are_removed() {
    let mut node = node_with_fake_runtime().await;
    node.stop_agent().await;
    node.cgroups.ensure("uid-gone", &Limits::default()).await.unwrap();
    node.start_agent();
    node.wait_for_no_cgroups().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_do_not_start_without_their_limits() {
    let mut node = node_with_fake_runtime().await;
    node.cgroups.fail(Some("read-only file system"));
    node.apply_pod("p", spec_with_pod_memory_limit());
    let is_failure_event = |event: &Value| {
        event["reason"] == "FailedCreatePodContainer"
            && event["message"].as_str().is_some_and(|text| text.contains("read-only file system"))
    };
    let mut poll_count = 0;
    while !node.api.objects_with_path_containing("/events/").iter().any(is_failure_event) {
        poll_count += 1;
        assert!(
            poll_count < 2000,
            "nobody said so: {:?}",
            node.api.objects_with_path_containing("/events/")
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(node.containers().await.len(), 0);
    node.cgroups.fail(None);
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
}

impl<R: Runtime> TestNode<R> {
    async fn wait_for_no_cgroups(&self) {
        let mut poll_count = 0;
        while !self.cgroups.pods().is_empty() {
            poll_count += 1;
            assert!(poll_count < 2000, "still there: {:?}", self.cgroups.pods());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
