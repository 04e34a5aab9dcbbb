//! Tests of restarts: what the status shows meanwhile, and what survives a restart of the agent.

use super::*;

fn container_status(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

fn is_ready_after_one_restart(pod: &Value) -> bool {
    is_ready(pod) && container_status(pod)["restartCount"] == 1
}

/// Starts a node with a ready pod that has the restart policy `OnFailure`. The container's liveness
/// probe runs the command `check`.
async fn node_with_probed_job() -> TestNode<FakeRuntime> {
    let node = node_with_fake_runtime().await;
    let probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 1});
    let container = json!({"name": "a", "image": "img:1", "livenessProbe": probe});
    node.apply_pod("p", json!({"restartPolicy": "OnFailure", "containers": [container]}));
    node.wait_for_pod("Ready", is_ready).await;
    node
}

/// Lets the liveness probe fail, and stops the agent while it waits for the container to exit.
/// Afterwards the probe succeeds again, so only the earlier decision can cause a restart.
async fn stop_agent_during_a_kill(node: &mut TestNode<FakeRuntime>) {
    node.runtime.slow_stops(Duration::from_secs(3600));
    node.runtime.set_exec_code("check", 1);
    node.wait_for_event("Killing").await;
    node.stop_agent().await;
    node.runtime.slow_stops(Duration::ZERO);
    node.runtime.set_exec_code("check", 0);
}

#[tokio::test]
async fn the_back_off_event_appears_while_the_status_shows_the_cause() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.runtime.exit(&node.latest_container("a").await.id, 3);
    node.wait_for_pod("a restart", is_ready_after_one_restart).await;

    node.runtime.exit(&node.latest_container("a").await.id, 4);
    node.wait_for_event("BackOff").await;
    let pod = node.wait_for_pod("the exit", |pod| !is_ready(pod)).await;
    assert_eq!(container_status(&pod)["state"]["terminated"]["exitCode"], 4, "{pod:#}");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_restart_after_a_failed_probe_never_shows_a_waiting_container() {
    let mut node = node_with_probed_job().await;
    node.runtime.set_exec_code("check", 1);
    node.runtime.slow_creates(Duration::from_millis(300));
    node.wait_for_pod("a restart", |pod| {
        assert!(container_status(pod)["state"]["running"].is_object(), "{pod:#}");
        container_status(pod)["restartCount"] == 1
    })
    .await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_killed_container_restarts_although_it_exits_with_0_while_the_agent_is_down() {
    let mut node = node_with_probed_job().await;
    stop_agent_during_a_kill(&mut node).await;
    node.runtime.exit(&node.latest_container("a").await.id, 0);
    node.start_agent();
    node.wait_for_pod("a restart", is_ready_after_one_restart).await;

    // The record is about the first run, so the second run can finish the pod.
    node.stop_agent().await;
    node.runtime.exit(&node.latest_container("a").await.id, 0);
    node.start_agent();
    node.wait_for_phase("Succeeded").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_restarted_agent_completes_an_interrupted_kill() {
    let mut node = node_with_probed_job().await;
    stop_agent_during_a_kill(&mut node).await;
    assert!(node.latest_container("a").await.is_running());
    node.start_agent();
    node.wait_for_pod("a restart", is_ready_after_one_restart).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_restart_that_only_the_status_shows_is_completed() {
    let mut node = node_with_probed_job().await;
    node.stop_agent().await;
    let id = node.latest_container("a").await.id;
    node.runtime.exit(&id, 0);

    // There is no record of the stop on the disk, but only this status.
    let mut pod = node.api.get(POD).unwrap();
    let status = &mut pod["status"]["containerStatuses"][0];
    let terminated = json!({"exitCode": 0, "containerID": format!("docker://{id}")});
    status["state"] = json!({"waiting": {"reason": "ContainerCreating"}});
    status["lastState"] = json!({"terminated": terminated});
    node.api.put(POD, pod);

    node.runtime.slow_creates(Duration::from_millis(300));
    node.start_agent();
    node.wait_for_pod("a restart", is_ready_after_one_restart).await;
    node.stop_agent().await;
}
