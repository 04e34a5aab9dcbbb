//! Tests of faults and of interference by other clients and users.

use super::*;

#[tokio::test]
async fn statuses_changed_by_others_are_written_again() {
    let mut node = hollow().await;
    node.apply("p", one());
    let mut pod = node.until("Ready", ready).await;
    // As controllers do while a node is silent.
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
    node.until("Ready again", ready).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(node.api.status_writes(), writes + 1, "once is enough");
    node.stop().await;
}

#[tokio::test]
async fn no_step_is_planned_while_the_runtime_is_down() {
    let mut node = hollow().await;
    let host = "127.0.0.77";
    let served = std::net::TcpListener::bind((host, 0)).unwrap();
    let port = served.local_addr().unwrap().port();
    let probe = json!({"tcpSocket": {"host": host, "port": port},
        "periodSeconds": 1, "failureThreshold": 1});
    node.apply(
        "p",
        json!({"containers": [{"name": "a", "image": "img:1", "livenessProbe": probe}]}),
    );
    node.until("Ready", ready).await;
    let app = node.app("a").await;
    let sandbox = node.app(labels::SANDBOX).await;
    // A probe requests the end of a container that no longer exists, nor does the
    // sandbox that the next one would join.
    node.runtime.set_down(true);
    drop(served);
    node.runtime.exit(&app.id, 137);
    node.runtime.exit(&sandbox.id, 137);
    node.until_event("Unhealthy").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let _served = std::net::TcpListener::bind((host, port)).unwrap();
    node.runtime.set_down(false);
    node.until("a restart", |pod| {
        ready(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    assert!(!node.events().iter().any(|event| event == "Killing"), "{:?}", node.events());
    let calls = node.runtime.calls();
    let made = calls.iter().filter(|call| call.starts_with("create ") && call.contains("_a_p_"));
    assert_eq!(made.count(), 2, "{calls:?}");
    node.stop().await;
}

#[tokio::test]
async fn probes_do_not_fail_while_the_runtime_is_down() {
    let mut node = probed().await;
    let before = node.app("a").await;
    node.runtime.set_down(true);
    node.until_event("Unhealthy").await;
    node.runtime.set_down(false);
    // Probes that cannot run do not count; later ones do.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(node.app("a").await.id, before.id);
    assert!(node.containers().await.iter().all(crate::runtime::Container::is_running));
    node.runtime.set_exec_code("check", 1);
    node.until("a restart", |pod| pod["status"]["containerStatuses"][0]["restartCount"] == 1).await;
    node.stop().await;
}

#[tokio::test]
async fn volumes_follow_labels() {
    let mut node = hollow().await;
    let mut spec = one();
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    spec["volumes"] = json!([{"name": "v", "downwardAPI": {"items": [
        {"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]);
    node.apply("p", spec);
    let mut pod = node.until("Ready", ready).await;
    pod["metadata"]["labels"] = json!({"tier": "web"});
    node.api.put(POD, pod);
    let file = node.config().pod_dir("uid-p").join("volumes/v/labels");
    for _ in 0..polls() {
        if std::fs::read_to_string(&file).is_ok_and(|text| text.contains("tier=\"web\"")) {
            return node.stop().await;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("still {:?}", std::fs::read_to_string(&file));
}

#[tokio::test]
async fn after_a_panic_the_next_worker_completes_the_sandbox() {
    let mut node = hollow().await;
    node.network.panics.store(1, Ordering::Relaxed);
    node.apply("p", one());
    node.until("Ready", ready).await;
    let found = node.containers().await;
    assert_eq!(found.len(), 2, "what the first worker made is used: {found:?}");
    node.stop().await;
}

#[tokio::test]
async fn ready_pods_keep_serving_briefly_after_deletion() {
    let mut node = hollow().await;
    let service = json!({"kind": "Service", "apiVersion": "v1",
        "metadata": {"name": "s", "namespace": "ns"}, "spec": {"selector": {"app": "x"}}});
    node.api.put("/api/v1/namespaces/ns/services/s", service);
    node.apply("p", one());
    let mut pod = node.until("Ready", ready).await;
    pod["metadata"]["labels"] = json!({"app": "x"});
    node.api.put(POD, pod);
    let asked = tokio::time::Instant::now();
    node.delete("p").await;
    node.until("deletion", Value::is_null).await;
    let settle = Duration::try_from(crate::pod::plan::SETTLE).unwrap();
    assert!(asked.elapsed() >= settle, "{:?}", asked.elapsed());
    node.stop().await;
}

#[tokio::test]
async fn pods_missing_in_an_outdated_list_restart() {
    let mut node = hollow().await;
    node.apply("p", one());
    let pod = node.until("Ready", ready).await;
    let first = node.app("a").await;
    node.runtime.slow_stops(Duration::from_millis(200));
    node.api.remove(POD);
    node.until_event("Killing").await;
    node.api.put(POD, pod);
    let is_new = |pod: &Value| {
        let id = pod["status"]["containerStatuses"][0]["containerID"].as_str();
        ready(pod) && id.is_some_and(|id| !id.ends_with(&first.id))
    };
    node.until("another start", is_new).await;
    node.stop().await;
}

#[tokio::test]
async fn containers_created_during_a_deletion_are_removed() {
    let mut node = hollow().await;
    node.runtime.slow_creates(Duration::from_millis(200));
    node.apply("p", one());
    let called =
        |what: &str| node.runtime.calls().iter().filter(|call| call.starts_with(what)).count();
    while called("create ") < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node.delete("p").await;
    node.until("deletion", Value::is_null).await;
    node.until_empty().await;
    assert_eq!(called("remove "), 2, "the sandbox and the container: {:?}", node.runtime.calls());
    node.stop().await;
}

#[tokio::test]
async fn sidecars_drain_while_the_application_stops() {
    let mut node = hollow().await;
    let hook = json!({"preStop": {"exec": {"command": ["drain"]}}});
    let mut spec = one();
    spec["initContainers"] =
        json!([{"name": "s", "image": "img:1", "restartPolicy": "Always", "lifecycle": hook}]);
    node.apply("p", spec);
    node.until("Ready", ready).await;
    let app = node.app("a").await.id;
    let sidecar = node.app("s").await.id;
    node.runtime.slow_stops(Duration::from_millis(300));
    node.delete("p").await;
    let at = |call: String| node.runtime.calls().iter().position(|known| *known == call);
    while at(format!("exec {sidecar}")).is_none() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(node.runtime.inspect(&app).await.unwrap().is_running(), "it still uses the proxy");
    node.until("deletion", Value::is_null).await;
    let ended = at(format!("inspect {app}")).max(at(format!("stop {app}"))).unwrap();
    assert!(at(format!("stop {sidecar}")).unwrap() > ended, "{:?}", node.runtime.calls());
    node.stop().await;
}

#[tokio::test]
async fn removed_containers_of_finished_pods_do_not_run_again() {
    let mut node = hollow().await;
    let spec = json!({"restartPolicy": "Never", "containers": [
        {"name": "a", "image": "img:1"}, {"name": "b", "image": "img:1"}]});
    node.apply("p", spec);
    node.until("Ready", ready).await;
    let ended = |index: usize| {
        move |pod: &Value| {
            pod["status"]["containerStatuses"][index]["state"]["terminated"].is_object()
        }
    };
    let first = node.app("a").await;
    node.runtime.exit(&first.id, 3);
    node.until("a has ended", ended(0)).await;
    node.runtime.remove(&first.id).await.unwrap();
    // A restarted agent knows of it only through the API.
    node.stop().await;
    node.start();
    node.runtime.exit(&node.app("b").await.id, 0);
    let pod = node.until_phase("Failed").await;
    assert_eq!(pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"], 3);
    assert_eq!(pod["status"]["containerStatuses"][1]["state"]["terminated"]["exitCode"], 0);
    let created = node.runtime.calls().into_iter().filter(|call| call.starts_with("create "));
    assert_eq!(created.filter(|call| call.contains("_a_p_")).count(), 1);
    node.stop().await;
}

#[tokio::test]
async fn the_final_status_is_reported_before_the_clean_up() {
    let mut node = hollow().await;
    node.apply("p", one());
    let mut pod = node.until("Ready", ready).await;
    // The finalizer waits for the final status, as a Job does.
    pod["metadata"]["finalizers"] = json!(["batch.kubernetes.io/job-tracking"]);
    node.api.put(POD, pod);
    node.delete("p").await;
    node.until_empty().await;
    let told = node.api.get(POD).unwrap();
    let state = &told["status"]["containerStatuses"][0]["state"];
    assert_eq!(told["status"]["phase"], "Failed", "{told:#}");
    assert!(state["terminated"].is_object(), "{state}");
    assert!(!ready(&told), "{told:#}");
    node.stop().await;
}

#[tokio::test]
async fn a_renamed_node_stops_old_pods_before_removing_their_files() {
    let mut node = hollow().await;
    node.apply("p", one());
    node.until("Ready", ready).await;
    node.stop().await;
    // Under the new name the node has no such pod.
    node.api.remove(POD);
    node.name = "n2";
    node.start();
    let dir = node.config().pod_dir("uid-p");
    for _ in 0..polls() {
        if !dir.exists() {
            assert!(node.containers().await.is_empty(), "a container has lost its files");
            node.stop().await;
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("{} is still there", dir.display());
}

#[tokio::test]
async fn a_restored_pod_gets_its_status_again() {
    let mut node = hollow().await;
    node.apply("p", json!({"containers": [{"name": "a", "image": "img:1"}]}));
    let mut saved = node.until("Ready", ready).await;
    saved["metadata"]["resourceVersion"] = json!("0");
    saved["status"] = json!({"phase": "Pending"});
    node.api.restore(POD, saved);
    node.until("Ready again", ready).await;
    node.stop().await;
}

#[tokio::test]
async fn a_worker_adopts_its_containers_after_a_panic() {
    const PATH: &str = "/api/v1/namespaces/ns/pods/unlucky";
    let plant =
        |part| skiff_panics::plant(skiff_panics::Work::Pod, &format!("{part} of Pod ns/unlucky"));
    let mut node = hollow().await;
    plant("job");
    node.apply("unlucky", one());
    node.until_at(PATH, "Ready", ready).await;
    node.until_event("FailedSync").await;
    let sandbox = node.app(labels::SANDBOX).await.id;

    plant("worker");
    node.runtime.exit(&node.app("a").await.id, 1);
    let has_ended =
        |pod: &Value| pod["status"]["containerStatuses"][0]["lastState"]["terminated"].is_object();
    node.until_at(PATH, "the end is seen", has_ended).await;
    assert_eq!(node.app(labels::SANDBOX).await.id, sandbox);

    plant("job");
    node.delete("unlucky").await;
    node.until_empty().await;
    node.stop().await;
}
