//! Tests of graceful node shutdown with a fake logind.

use skiff_test_needs::{DBUS, skipped};

use super::*;
use crate::config::grace_periods::GracePeriods;
use crate::shutdown::fake_logind::FakeLogind;

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";
const LATE: &str = "/api/v1/namespaces/ns/pods/late";

/// Starts a node whose logind delays shutdowns by at most `delay` seconds. The pods have two
/// seconds to stop, and one of these seconds is reserved for critical pods.
async fn node_with_logind(delay: u64) -> TestNode<FakeRuntime> {
    let mut node = node_with_fake_runtime().await;
    node.stop_agent().await;
    let dir = node.dir.path();
    let conf_dir = node.config().logind_conf_dir;
    node.logind = Some(FakeLogind::start(dir, &conf_dir, Duration::from_secs(delay)).await);
    node.shutdown_grace =
        GracePeriods::new(Duration::from_secs(2), Duration::from_secs(1)).unwrap();
    node.start_agent();
    node
}

/// Returns the spec of a pod that needs one second to stop, because of its `preStop` hook.
fn slowly_stopping_spec() -> Value {
    let mut spec = one_container_spec();
    spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 1}}});
    spec
}

fn critical_spec() -> Value {
    json!({"containers": [{"name": "b", "image": "img:1"}], "priority": 2_000_000_000})
}

fn logind(node: &TestNode<FakeRuntime>) -> &FakeLogind {
    node.logind.as_ref().unwrap()
}

fn assert_terminated(pod: &Value) {
    let expected_message = "Pod was terminated in response to imminent node shutdown.";
    let status = &pod["status"];
    assert_eq!((&status["phase"], &status["reason"]), (&json!("Failed"), &json!("Terminated")));
    assert_eq!(status["message"], expected_message);
    let conditions = status["conditions"].as_array().unwrap();
    let target =
        conditions.iter().find(|condition| condition["type"] == "DisruptionTarget").unwrap();
    assert_eq!((&target["status"], &target["message"]), (&json!("True"), &json!(expected_message)));
    assert_eq!(target["reason"], "TerminationByKubelet");
    assert!(status["containerStatuses"][0]["state"]["terminated"].is_object(), "{pod:#}");
}

#[tokio::test]
async fn pods_end_in_order_before_the_shutdown_continues() {
    if skipped(DBUS) {
        return;
    }
    let mut node = node_with_logind(60).await;
    logind(&node).until_locks(1).await;
    node.stop_agent().await;
    logind(&node).until_locks(0).await;
    node.shutdown_grace =
        GracePeriods::new(Duration::from_secs(50), Duration::from_secs(10)).unwrap();
    node.start_agent();
    logind(&node).until_locks(1).await;
    node.apply_pod("p", slowly_stopping_spec());
    node.apply_pod("other", critical_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;

    logind(&node).prepare_for_shutdown(true).await;
    node.wait_for_event("NodeShutdown").await;
    node.apply_pod("late", one_container_spec());
    let refused = |pod: &Value| pod["status"]["reason"] == "NodeShutdown";
    let late = node.wait_for_object(LATE, "a pod that comes is refused", refused).await;
    let expected_message = "Pod was rejected: Pod was rejected as the node is shutting down.";
    assert_eq!(
        (&late["status"]["phase"], &late["status"]["message"]),
        (&json!("Failed"), &json!(expected_message))
    );

    logind(&node).until_locks(0).await;
    assert_terminated(&node.api.get(POD).unwrap());
    assert_terminated(&node.api.get(OTHER).unwrap());
    let plain = node.latest_container("a").await.id;
    let critical = node.latest_container("b").await.id;
    let calls = node.runtime.calls();
    let stopped = |id: &str| calls.iter().position(|call| *call == format!("stop {id}")).unwrap();
    assert!(stopped(&plain) < stopped(&critical), "{calls:?}");

    // Cancel the shutdown. The node then accepts pods again.
    logind(&node).prepare_for_shutdown(false).await;
    logind(&node).until_locks(1).await;
    node.apply_pod("again", one_container_spec());
    node.wait_for_object("/api/v1/namespaces/ns/pods/again", "pods come again", is_ready).await;

    // The terminated pods do not run again when the agent restarts, as it would after a boot.
    node.stop_agent().await;
    logind(&node).until_locks(0).await;
    node.start_agent();
    logind(&node).until_locks(1).await;
    assert_terminated(&node.api.get(POD).unwrap());
    node.stop_agent().await;
}

#[tokio::test]
async fn an_agent_started_during_a_shutdown_ends_its_pods() {
    if skipped(DBUS) {
        return;
    }
    let mut node = node_with_logind(60).await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
    assert_eq!(node.containers().await.len(), 2, "a plain stop leaves them running");
    logind(&node).prepare_for_shutdown(true).await;
    node.start_agent();
    assert_terminated(&node.wait_for_phase("Failed").await);
    assert_eq!(logind(&node).locks(), 0);
    node.stop_agent().await;
}

#[tokio::test]
async fn the_shutdown_delay_equals_the_grace_periods() {
    if skipped(DBUS) {
        return;
    }
    let mut node = node_with_logind(1).await;
    let conf_dir = node.config().logind_conf_dir;
    logind(&node).until_locks(1).await;
    assert_eq!(logind(&node).delay(), Duration::from_secs(4));
    node.stop_agent().await;
    logind(&node).until_locks(0).await;
    assert!(conf_dir.exists(), "it counts for the shutdown of a machine without an agent, too");
    node.shutdown_grace = GracePeriods::new(Duration::from_secs(1), Duration::ZERO).unwrap();
    node.start_agent();
    logind(&node).until_locks(1).await;
    assert_eq!(logind(&node).delay(), Duration::from_secs(3));
    node.stop_agent().await;
    logind(&node).until_locks(0).await;
    node.shutdown_grace = GracePeriods::default();
    node.start_agent();
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    while conf_dir.exists() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(logind(&node).locks(), 0);
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_run_without_logind() {
    if skipped(DBUS) {
        return;
    }
    let mut node = node_with_logind(60).await;
    node.stop_agent().await;
    // Dropping the fake logind also stops its D-Bus, but the socket file remains.
    let address = logind(&node).address.clone();
    node.logind = None;
    assert!(crate::shutdown::logind::Logind::connect(Some(&address)).await.is_err());
    node.bus_address = Some(address);
    node.start_agent();
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
}
