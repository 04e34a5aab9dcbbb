//! Tests of pods on a machine whose clock jumps forwards or backwards.

use super::*;

#[tokio::test]
async fn tokens_and_deadlines_follow_the_wall_clock() {
    const TOKEN: &str = "/api/v1/namespaces/ns/serviceaccounts/default/token";
    // The test needs root, because the agent mounts a file system for the token's volume.
    if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
        return;
    }
    let move_hours = |hours| skiff_util::clock::move_clock(jiff::SignedDuration::from_hours(hours));
    let node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    let sources = json!([{"serviceAccountToken": {"path": "token"}}]);
    spec["volumes"] = json!([{"name": "t", "projected": {"sources": sources}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "t", "mountPath": "/t"}]);
    spec["activeDeadlineSeconds"] = json!(24 * 3600);
    node.apply_pod("p", spec);
    node.wait_for_pod("readiness", is_ready).await;
    for hours in [-2, 4] {
        let old = node.api.get(TOKEN).unwrap();
        move_hours(hours);
        node.wait_for_object(TOKEN, "a new token", |token| *token != old).await;
    }
    move_hours(24);
    assert_eq!(node.wait_for_phase("Failed").await["status"]["reason"], "DeadlineExceeded");
    node.delete_pod("p").await;
    node.wait_for_pod("the deletion", Value::is_null).await;
}
