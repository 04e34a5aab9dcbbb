//! Tests of pod-level limits.

use super::*;
use crate::cgroup::PodCgroups as _;
use crate::cgroup::controllers::Controller;
use crate::runtime::Limits;

fn limited() -> Value {
    let mut pod = one();
    pod["resources"] = json!({"limits": {"memory": "64Mi"}});
    pod
}

#[tokio::test]
async fn pods_with_pod_level_limits_have_a_cgroup() {
    let mut node = hollow().await;
    node.apply("p", limited());
    node.until("Ready", ready).await;
    for name in [labels::SANDBOX, "a"] {
        let made = node.runtime.spec(&node.app(name).await.id).unwrap();
        assert_eq!(made.cgroup_parent.as_deref(), Some("/pod/uid-p"), "{name}");
    }
    let expected =
        Limits { cpu_shares: Some(2), memory_bytes: Some(64 << 20), ..Limits::default() };
    assert_eq!(node.cgroups.limits("uid-p"), Some(expected));
    // The next agent neither changes the cgroup nor restarts containers.
    let before = node.app("a").await.id;
    node.stop().await;
    node.cgroups.fail(Some("nobody asks"));
    node.start();
    node.until("Ready", ready).await;
    assert_eq!(node.app("a").await.id, before);
    node.runtime.exit(&before, 0);
    node.stop().await;
}

#[tokio::test]
async fn a_limit_without_its_controller_is_reported_and_is_no_resize() {
    let mut node = hollow().await;
    node.cgroups.disable(Controller::Memory);
    node.apply("p", limited());
    node.until("Ready", ready).await;
    node.until_event("LimitNotEnforced").await;
    node.stop().await;
    // Docker discards the limit.
    let app = node.app("a").await;
    let discarded = Limits { memory_bytes: None, ..app.limits };
    assert_eq!(discarded.to_string(), "cpu limit none, cpu shares 2, memory limit none");
    node.runtime.update(&app.id, &discarded).await.unwrap();
    let mut resized = limited();
    resized["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
    node.apply("p", resized);
    node.start();
    let cpu =
        |pod: &Value| pod["status"]["containerStatuses"][0]["resources"]["requests"]["cpu"] == "1";
    node.until("resized", |pod| cpu(pod) && condition(pod, "PodResizeInProgress").is_null()).await;
    let limits = node.app("a").await.limits;
    assert_eq!((limits.cpu_shares, limits.memory_bytes), (Some(1024), None));
    node.stop().await;
}

#[tokio::test]
async fn pods_without_pod_level_limits_have_no_cgroup() {
    let mut node = hollow().await;
    node.cgroups.fail(Some("nobody asks"));
    node.apply("p", one());
    node.until("Ready", ready).await;
    let made = node.runtime.spec(&node.app("a").await.id).unwrap();
    assert_eq!((made.cgroup_parent, node.cgroups.pods().len()), (None, 0));
    node.stop().await;
}

#[tokio::test]
async fn the_process_limit_applies_to_the_pod() {
    let mut node = hollow().await;
    node.stop().await;
    node.pod_pids = Some(40);
    node.start();
    node.apply("p", one());
    node.until("Ready", ready).await;
    assert_eq!(node.cgroups.limits("uid-p").and_then(|limits| limits.pids), Some(40));
    node.delete("p").await;
    node.until_empty().await;
    node.until_no_cgroup().await;
    node.stop().await;
}

#[tokio::test]
async fn cgroups_of_deleted_pods_are_removed() {
    let mut node = hollow().await;
    node.stop().await;
    node.cgroups.ensure("uid-gone", &Limits::default()).await.unwrap();
    node.start();
    node.until_no_cgroup().await;
    node.stop().await;
}

#[tokio::test]
async fn pods_do_not_start_without_their_limits() {
    let mut node = hollow().await;
    node.cgroups.fail(Some("read-only file system"));
    node.apply("p", limited());
    let said = |event: &Value| {
        event["reason"] == "FailedCreatePodContainer"
            && event["message"].as_str().is_some_and(|text| text.contains("read-only file system"))
    };
    let mut looks = 0;
    while !node.api.all("/events/").iter().any(said) {
        looks += 1;
        assert!(looks < 2000, "nobody said so: {:?}", node.api.all("/events/"));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(node.containers().await.len(), 0);
    node.cgroups.fail(None);
    node.until("Ready", ready).await;
    node.stop().await;
}

impl<R: Runtime> TestNode<R> {
    async fn until_no_cgroup(&self) {
        let mut looks = 0;
        while !self.cgroups.pods().is_empty() {
            looks += 1;
            assert!(looks < 2000, "still there: {:?}", self.cgroups.pods());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
