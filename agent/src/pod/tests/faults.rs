//! Tests of how pod workers handle faults, and changes that other clients or users make.

use super::*;

#[tokio::test]
async fn statuses_changed_by_others_are_written_again() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    let mut pod = node.wait_for_pod("Ready", is_ready).await;
    // Set the pod to not ready, as controllers do when a node stops sending heartbeats.
    for condition in pod["status"]["conditions"].as_array_mut().unwrap() {
        if condition["type"] == "Ready" {
            condition["status"] = json!("False");
        }
    }
    let writes = node.api.status_writes();
    node.runtime_hangs.send_replace(true);
    tokio::time::sleep(Duration::from_millis(5)).await;
    node.api.put(POD, pod);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(node.api.status_writes(), writes, "not while the runtime hangs");
    node.runtime_hangs.send_replace(false);
    node.wait_for_pod("Ready again", is_ready).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(node.api.status_writes(), writes + 1, "once is enough");
    node.stop_agent().await;
}

#[tokio::test]
async fn no_step_is_planned_while_the_runtime_is_down() {
    let mut node = node_with_fake_runtime().await;
    let host = "127.0.0.77";
    let served = std::net::TcpListener::bind((host, 0)).unwrap();
    let port = served.local_addr().unwrap().port();
    let probe = json!({"tcpSocket": {"host": host, "port": port},
        "periodSeconds": 1, "failureThreshold": 1});
    node.apply_pod(
        "p",
        json!({"containers": [{"name": "a", "image": "img:1", "livenessProbe": probe}]}),
    );
    node.wait_for_pod("Ready", is_ready).await;
    let app = node.latest_container("a").await;
    let sandbox = node.latest_container(labels::SANDBOX).await;
    // The failing probe asks for the container to be killed. But the container has already exited,
    // and so has the sandbox that its replacement would join.
    node.runtime.set_down(true);
    drop(served);
    node.runtime.exit(&app.id, 137);
    node.runtime.exit(&sandbox.id, 137);
    node.wait_for_event("Unhealthy").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let _served = std::net::TcpListener::bind((host, port)).unwrap();
    node.runtime.set_down(false);
    node.wait_for_pod("a restart", |pod| {
        is_ready(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    assert!(
        !node.event_reasons().iter().any(|event| event == "Killing"),
        "{:?}",
        node.event_reasons()
    );
    let calls = node.runtime.calls();
    let creations =
        calls.iter().filter(|call| call.starts_with("create ") && call.contains("_a_p_"));
    assert_eq!(creations.count(), 2, "{calls:?}");
    node.stop_agent().await;
}

#[tokio::test]
async fn probes_do_not_fail_while_the_runtime_is_down() {
    let mut node = node_with_probed_pod().await;
    let before = node.latest_container("a").await;
    node.runtime.set_down(true);
    node.wait_for_event("Unhealthy").await;
    node.runtime.set_down(false);
    // A probe that cannot run does not count as a failure. Once the runtime is back, failed probes
    // count again.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(node.latest_container("a").await.id, before.id);
    assert!(node.containers().await.iter().all(crate::runtime::Container::is_running));
    node.runtime.set_exec_code("check", 1);
    node.wait_for_pod("a restart", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    node.stop_agent().await;
}

#[tokio::test]
async fn volumes_follow_labels() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    spec["volumes"] = json!([{"name": "v", "downwardAPI": {"items": [
        {"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]);
    node.apply_pod("p", spec);
    let mut pod = node.wait_for_pod("Ready", is_ready).await;
    pod["metadata"]["labels"] = json!({"tier": "web"});
    node.api.put(POD, pod);
    let file = node.config().pod_dir("uid-p").join("volumes/v/labels");
    for _ in 0..max_polls() {
        if std::fs::read_to_string(&file).is_ok_and(|text| text.contains("tier=\"web\"")) {
            return node.stop_agent().await;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("still {:?}", std::fs::read_to_string(&file));
}

#[tokio::test]
async fn after_a_panic_the_next_worker_completes_the_sandbox() {
    let mut node = node_with_fake_runtime().await;
    node.network.panics.store(1, Ordering::Relaxed);
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    let containers = node.containers().await;
    assert_eq!(containers.len(), 2, "what the first worker made is used: {containers:?}");
    node.stop_agent().await;
}

#[tokio::test]
async fn ready_pods_keep_serving_briefly_after_deletion() {
    let mut node = node_with_fake_runtime().await;
    let service = json!({"kind": "Service", "apiVersion": "v1",
        "metadata": {"name": "s", "namespace": "ns"}, "spec": {"selector": {"app": "x"}}});
    node.api.put("/api/v1/namespaces/ns/services/s", service);
    node.apply_pod("p", one_container_spec());
    let mut pod = node.wait_for_pod("Ready", is_ready).await;
    pod["metadata"]["labels"] = json!({"app": "x"});
    node.api.put(POD, pod);
    let deleted_at = tokio::time::Instant::now();
    node.delete_pod("p").await;
    node.wait_for_pod("deletion", Value::is_null).await;
    let settle = Duration::try_from(crate::pod::plan::SETTLE).unwrap();
    assert!(deleted_at.elapsed() >= settle, "{:?}", deleted_at.elapsed());
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_missing_in_an_outdated_list_restart() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    let pod = node.wait_for_pod("Ready", is_ready).await;
    let first = node.latest_container("a").await;
    node.runtime.slow_stops(Duration::from_millis(200));
    node.api.remove(POD);
    node.wait_for_event("Killing").await;
    node.api.put(POD, pod);
    let is_new = |pod: &Value| {
        let id = pod["status"]["containerStatuses"][0]["containerID"].as_str();
        is_ready(pod) && id.is_some_and(|id| !id.ends_with(&first.id))
    };
    node.wait_for_pod("another start", is_new).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn containers_created_during_a_deletion_are_removed() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.slow_creates(Duration::from_millis(200));
    node.apply_pod("p", one_container_spec());
    let called =
        |what: &str| node.runtime.calls().iter().filter(|call| call.starts_with(what)).count();
    while called("create ") < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node.delete_pod("p").await;
    node.wait_for_pod("deletion", Value::is_null).await;
    node.wait_for_no_containers().await;
    assert_eq!(called("remove "), 2, "the sandbox and the container: {:?}", node.runtime.calls());
    node.stop_agent().await;
}

#[tokio::test]
async fn sidecars_drain_while_the_application_stops() {
    let mut node = node_with_fake_runtime().await;
    let hook = json!({"preStop": {"exec": {"command": ["drain"]}}});
    let mut spec = one_container_spec();
    spec["initContainers"] =
        json!([{"name": "s", "image": "img:1", "restartPolicy": "Always", "lifecycle": hook}]);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let app = node.latest_container("a").await.id;
    let sidecar = node.latest_container("s").await.id;
    node.runtime.slow_stops(Duration::from_millis(300));
    node.delete_pod("p").await;
    let position_of =
        |call: String| node.runtime.calls().iter().position(|recorded| *recorded == call);
    while position_of(format!("exec {sidecar}")).is_none() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(node.runtime.inspect(&app).await.unwrap().is_running(), "it still uses the proxy");
    node.wait_for_pod("deletion", Value::is_null).await;
    let ended =
        position_of(format!("inspect {app}")).max(position_of(format!("stop {app}"))).unwrap();
    assert!(position_of(format!("stop {sidecar}")).unwrap() > ended, "{:?}", node.runtime.calls());
    node.stop_agent().await;
}

#[tokio::test]
async fn removed_containers_of_finished_pods_do_not_run_again() {
    let mut node = node_with_fake_runtime().await;
    let spec = json!({"restartPolicy": "Never", "containers": [
        {"name": "a", "image": "img:1"}, {"name": "b", "image": "img:1"}]});
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let ended = |index: usize| {
        move |pod: &Value| {
            pod["status"]["containerStatuses"][index]["state"]["terminated"].is_object()
        }
    };
    let first = node.latest_container("a").await;
    node.runtime.exit(&first.id, 3);
    node.wait_for_pod("a has ended", ended(0)).await;
    node.runtime.remove(&first.id).await.unwrap();
    // After a restart, the agent knows about the removed container only from the pod's status in
    // the API.
    node.stop_agent().await;
    node.start_agent();
    node.runtime.exit(&node.latest_container("b").await.id, 0);
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"], 3);
    assert_eq!(pod["status"]["containerStatuses"][1]["state"]["terminated"]["exitCode"], 0);
    let created = node.runtime.calls().into_iter().filter(|call| call.starts_with("create "));
    assert_eq!(created.filter(|call| call.contains("_a_p_")).count(), 1);
    node.stop_agent().await;
}

#[tokio::test]
async fn the_final_status_is_reported_before_the_clean_up() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    let mut pod = node.wait_for_pod("Ready", is_ready).await;
    // A Job's finalizer keeps the Pod object until the Job has seen the final status.
    pod["metadata"]["finalizers"] = json!(["batch.kubernetes.io/job-tracking"]);
    node.api.put(POD, pod);
    node.delete_pod("p").await;
    node.wait_for_no_containers().await;
    let reported = node.api.get(POD).unwrap();
    let state = &reported["status"]["containerStatuses"][0]["state"];
    assert_eq!(reported["status"]["phase"], "Failed", "{reported:#}");
    assert!(state["terminated"].is_object(), "{state}");
    assert!(!is_ready(&reported), "{reported:#}");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_renamed_node_stops_old_pods_before_removing_their_files() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
    // The API has no such pod for the node's new name.
    node.api.remove(POD);
    node.name = "n2";
    node.start_agent();
    let dir = node.config().pod_dir("uid-p");
    for _ in 0..max_polls() {
        if !dir.exists() {
            assert!(node.containers().await.is_empty(), "a container has lost its files");
            node.stop_agent().await;
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("{} is still there", dir.display());
}

#[tokio::test]
async fn a_restored_pod_gets_its_status_again() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", json!({"containers": [{"name": "a", "image": "img:1"}]}));
    let mut saved = node.wait_for_pod("Ready", is_ready).await;
    saved["metadata"]["resourceVersion"] = json!("0");
    saved["status"] = json!({"phase": "Pending"});
    node.api.restore_old_object_version(POD, saved);
    node.wait_for_pod("Ready again", is_ready).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_worker_adopts_its_containers_after_a_panic() {
    const PATH: &str = "/api/v1/namespaces/ns/pods/unlucky";
    let plant = |part| {
        skiff_util::panics::plant(
            skiff_util::panics::Work::Pod,
            &format!("{part} of Pod ns/unlucky"),
        )
    };
    let mut node = node_with_fake_runtime().await;
    plant("job");
    node.apply_pod("unlucky", one_container_spec());
    node.wait_for_object(PATH, "Ready", is_ready).await;
    node.wait_for_event("FailedSync").await;
    let sandbox = node.latest_container(labels::SANDBOX).await.id;

    plant("worker");
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    let has_ended =
        |pod: &Value| pod["status"]["containerStatuses"][0]["lastState"]["terminated"].is_object();
    node.wait_for_object(PATH, "the end is seen", has_ended).await;
    assert_eq!(node.latest_container(labels::SANDBOX).await.id, sandbox);

    plant("job");
    node.delete_pod("unlucky").await;
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}
