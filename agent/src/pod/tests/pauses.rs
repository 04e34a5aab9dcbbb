//! Tests of what a pod's worker does while its pod is paused.

use super::*;
use crate::pause::{Pause, PodPauses};

async fn pause_pod(node: &TestNode<FakeRuntime>) -> Pause {
    let gates = node.pause_gates.clone();
    let cancel = CancellationToken::new();
    let pauses = PodPauses::new(node.runtime.clone(), gates, &node.config(), cancel);
    pauses.pause(&["uid-p".to_owned()], Duration::from_secs(600)).await.unwrap()
}

/// Gives the worker time to act, and checks that it has not called the runtime's method `verb`.
async fn assert_no_call(node: &TestNode<FakeRuntime>, verb: &str) {
    tokio::time::sleep(Duration::from_millis(200)).await;
    let calls = node.runtime.calls();
    assert!(!calls.iter().any(|call| call.starts_with(verb)), "{calls:?}");
}

#[tokio::test]
async fn a_paused_pod_runs_its_hook_and_stops_after_the_pause() {
    let node = node_with_fake_runtime().await;
    let lifecycle = json!({"preStop": {"exec": {"command": ["drain"]}}});
    let container = json!({"name": "a", "image": "img:1", "lifecycle": lifecycle});
    node.apply_pod("p", json!({"containers": [container]}));
    node.wait_for_pod("Ready", is_ready).await;

    let pause = pause_pod(&node).await;
    node.delete_pod("p").await;
    assert_no_call(&node, "stop ").await;
    assert!(pause.resume().await);

    node.wait_for_no_containers().await;
    assert!(node.runtime.calls().iter().any(|call| call.starts_with("exec ")));
    assert!(!node.event_reasons().iter().any(|reason| reason == "FailedPreStopHook"));
}

#[tokio::test]
async fn no_container_starts_in_a_paused_pod() {
    let node = node_with_fake_runtime().await;
    let pause = pause_pod(&node).await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_container_count(1).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(node.containers().await.len(), 1, "only the sandbox exists");

    assert!(pause.resume().await);
    node.wait_for_pod("Ready", is_ready).await;
}
