//! Tests of evictions because of resource pressure or disk limits.

use super::*;
use crate::config::thresholds::Signal;
use crate::node::Shortage;

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";

/// Switches memory pressure on the node on or off.
fn set_memory_pressure(node: &TestNode<FakeRuntime>, has_pressure: bool) {
    let shortage =
        Shortage { signal: Signal::Memory, least: 2 << 20, left: 1 << 20, is_hard: true };
    let urgent = has_pressure.then_some(shortage);
    node.pressures.send_replace(Pressures { memory: has_pressure, urgent, ..Pressures::default() });
}

/// Runs the pod `p` with a limit of 1 MiB for ephemeral storage.
async fn run_pod_with_storage_limit(node: &TestNode<FakeRuntime>) {
    let mut spec = one_container_spec();
    spec["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": "1Mi"}});
    node.apply_pod("p", spec);
    node.wait_for_phase("Running").await;
}

#[tokio::test]
async fn the_pod_that_exceeds_its_request_most_is_evicted() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.runtime.set_memory_use(&node.latest_container("a").await.id, 20 << 20);
    let mut spec = one_container_spec();
    spec["containers"][0]["name"] = json!("b");
    spec["containers"][0]["resources"] = json!({"requests": {"memory": "1Gi"}});
    node.apply_pod("other", spec);
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    node.runtime.set_memory_use(&node.latest_container("b").await.id, 500 << 20);

    set_memory_pressure(&node, true);
    let pod = node.wait_for_phase("Failed").await;
    let expected_message = "The node was low on resource: memory. Threshold quantity: 2Mi, available: 1Mi. \
                Container a was using 20Mi, request is 0, has larger consumption of memory. ";
    assert_eq!(
        (&pod["status"]["reason"], &pod["status"]["message"]),
        (&json!("Evicted"), &json!(expected_message))
    );
    let target = find_condition(&pod, "DisruptionTarget");
    assert_eq!(
        (&target["status"], &target["reason"]),
        (&json!("True"), &json!("TerminationByKubelet"))
    );
    assert!(pod["status"]["containerStatuses"][0]["state"]["terminated"].is_object(), "{pod:#}");
    node.wait_for_event("Evicted").await;
    let dir = node.config().pod_dir("uid-p");
    node.wait_for_container_count(2).await;
    while dir.exists() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let other = node.api.get(OTHER).unwrap();
    assert_eq!(other["status"]["phase"], "Running", "{other:#}");

    // While the memory pressure lasts, a new pod without resource requests is rejected.
    node.apply_pod("late", one_container_spec());
    let late = "/api/v1/namespaces/ns/pods/late";
    let late =
        node.wait_for_object(late, "refused", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(late["status"]["reason"], "Evicted");
    assert_eq!(
        late["status"]["message"],
        "Pod was rejected: The node had condition: [MemoryPressure]. "
    );

    // The evicted pod can still be deleted after a restart of the agent.
    set_memory_pressure(&node, false);
    node.stop_agent().await;
    node.start_agent();
    node.delete_pod("p").await;
    node.wait_for_pod("deletion", Value::is_null).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_hard_threshold_ends_the_grace_period_of_a_soft_eviction() {
    let mut node = node_with_fake_runtime().await;
    node.soft_pod_grace = -1;
    node.stop_agent().await;
    node.start_agent();
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    let id = node.latest_container("a").await.id;
    node.runtime.set_memory_use(&id, 20 << 20);
    node.runtime.slow_stops(Duration::from_secs(3600));
    let wait_for_stops = async |count: usize| {
        let wanted = format!("stop {id}");
        while node.runtime.calls().iter().filter(|call| **call == wanted).count() < count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let report_shortage = |is_hard| {
        let urgent = Shortage { signal: Signal::Memory, least: 2 << 20, left: 1 << 20, is_hard };
        let urgent = Some(urgent);
        node.pressures.send_replace(Pressures { memory: true, urgent, ..Pressures::default() });
    };
    report_shortage(false);
    wait_for_stops(1).await;
    node.runtime.slow_stops(Duration::ZERO);
    report_shortage(true);
    wait_for_stops(2).await;
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    let message = pod["status"]["message"].as_str().unwrap();
    assert!(message.contains("Container a was using 20Mi"), "{message}");
    node.stop_agent().await;
}

#[tokio::test]
async fn evictions_free_disk_space_without_the_api() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let file = node.config().pod_dir("uid-p").join("volumes/v/file");
    std::fs::write(&file, vec![1; 2 << 20]).unwrap();
    node.api.set_api_server_down(true);
    let shortage =
        Shortage { signal: Signal::Nodefs, least: 2 << 20, left: 1 << 20, is_hard: true };
    // During a real shortage, the pressure is reported again with each heartbeat.
    while file.exists() {
        node.pressures.send_replace(Pressures {
            disk: true,
            urgent: Some(shortage),
            ..Pressures::default()
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!node.latest_container("a").await.is_running());
    node.pressures.send_replace(Pressures::default());
    node.api.set_api_server_down(false);
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    assert!(pod["status"]["containerStatuses"][0]["state"]["terminated"].is_object(), "{pod:#}");
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn unused_containers_and_images_are_removed_before_evictions() {
    let mut node = node_with_fake_runtime().await;
    let mut once = one_container_spec();
    once["restartPolicy"] = json!("Never");
    node.apply_pod("p", once);
    node.wait_for_pod("Ready", is_ready).await;
    let ended = node.latest_container("a").await.id;
    node.runtime.exit(&ended, 0);
    node.wait_for_phase("Succeeded").await;
    let mut spec = one_container_spec();
    spec["containers"][0]["name"] = json!("b");
    node.apply_pod("other", spec);
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    let shortage = Shortage { signal: Signal::Imagefs, least: 2, left: 1, is_hard: true };
    let report_shortage = || {
        let urgent = Some(shortage);
        node.pressures.send_replace(Pressures { disk: true, urgent, ..Pressures::default() });
    };
    report_shortage();
    while node.runtime.spec(&ended).is_some() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let phase = |path: &str| node.api.get(path).unwrap()["status"]["phase"].clone();
    assert_eq!((phase(POD), phase(OTHER)), (json!("Succeeded"), json!("Running")));
    node.wait_for_object(OTHER, "the other goes", |pod| {
        report_shortage();
        pod["status"]["phase"] == "Failed"
    })
    .await;
    assert_eq!(phase(POD), "Succeeded");
    node.stop_agent().await;
}

#[tokio::test(start_paused = true)]
async fn pods_beyond_their_disk_limit_are_evicted() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": "1Mi"}});
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    spec["volumes"] = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]);
    node.apply_pod("p", spec.clone());
    node.apply_pod("other", spec);
    node.wait_for_phase("Running").await;
    node.wait_for_object(OTHER, "the other runs", |pod| pod["status"]["phase"] == "Running").await;
    let file = node.config().pod_dir("uid-p").join("volumes/v/file");
    std::fs::write(&file, vec![1; 2 << 20]).unwrap();
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    let expected_message = "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ";
    assert_eq!(pod["status"]["message"], expected_message);
    assert!(find_condition(&pod, "DisruptionTarget").is_null(), "{pod:#}");

    let other = node.latest_container("a").await;
    let used = crate::runtime::DiskUse { layer_bytes: 1 << 20, log_bytes: 1 };
    node.runtime.set_disk_use(&other.id, used);
    let other = node
        .wait_for_object(OTHER, "the other goes", |pod| pod["status"]["phase"] == "Failed")
        .await;
    let expected_message =
        "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. ";
    assert_eq!(other["status"]["message"], expected_message);
    node.stop_agent().await;
}

#[tokio::test(start_paused = true)]
async fn ended_containers_do_not_count_against_disk_limits() {
    let mut node = node_with_fake_runtime().await;
    run_pod_with_storage_limit(&node).await;
    let first = node.latest_container("a").await.id;
    node.runtime.exit(&first, 1);
    node.runtime
        .set_disk_use(&first, crate::runtime::DiskUse { layer_bytes: 2 << 20, log_bytes: 0 });
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert_eq!(node.api.get(POD).unwrap()["status"]["phase"], "Running");
    node.stop_agent().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_is_measured_again_and_delays_no_eviction() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.slow_disk_use(Duration::from_secs(100));
    run_pod_with_storage_limit(&node).await;
    // The first measurement of the sandbox and the container takes 200 s. The second measurement
    // begins 120 s later.
    tokio::time::sleep(Duration::from_secs(350)).await;
    assert_eq!(node.runtime.calls().iter().filter(|call| call.starts_with("disk_use")).count(), 3);
    set_memory_pressure(&node, true);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(node.api.get(POD).unwrap()["status"]["reason"], "Evicted");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_shortage_ends_the_grace_period_of_a_deleted_pod() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    let stop = format!("stop {}", node.latest_container("a").await.id);
    node.runtime.slow_stops(Duration::from_secs(3600));
    node.delete_pod("p").await;
    node.wait_for_pod("the stop", |_| node.runtime.calls().contains(&stop)).await;
    node.runtime.slow_stops(Duration::ZERO);
    set_memory_pressure(&node, true);
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}

#[tokio::test(start_paused = true)]
async fn without_the_api_the_layer_of_an_evicted_pod_goes_before_another_pod() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    let large = node.latest_container("a").await.id;
    node.runtime
        .set_disk_use(&large, crate::runtime::DiskUse { layer_bytes: 9 << 20, log_bytes: 0 });
    let mut spec = one_container_spec();
    spec["containers"][0]["name"] = json!("b");
    node.apply_pod("other", spec);
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    node.api.set_api_server_down(true);
    let urgent = Some(Shortage { signal: Signal::Imagefs, least: 2, left: 1, is_hard: true });
    while node.runtime.spec(&large).is_some() {
        node.pressures.send_replace(Pressures { disk: true, urgent, ..Pressures::default() });
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(node.latest_container("b").await.is_running());
    }
    node.api.set_api_server_down(false);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.wait_for_phase("Failed").await["status"]["reason"], "Evicted");
    node.stop_agent().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_measurement_of_an_ended_pod_evicts_no_other() {
    let pause = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
    let mut node = node_with_fake_runtime().await;
    node.runtime.slow_disk_use(Duration::from_secs(100));
    run_pod_with_storage_limit(&node).await;
    for container in node.containers().await {
        let used = crate::runtime::DiskUse { layer_bytes: 2 << 20, log_bytes: 0 };
        node.runtime.set_disk_use(&container.id, used);
    }
    pause(195).await; // The measurement of p is complete at 215 s.
    set_memory_pressure(&node, true);
    node.wait_for_phase("Failed").await;
    set_memory_pressure(&node, false);
    for name in ["b", "c"] {
        let mut spec = one_container_spec();
        spec["containers"][0]["name"] = json!(name);
        node.apply_pod(name, spec);
    }
    pause(10).await;
    let stop = format!("stop {}", node.latest_container("c").await.id);
    node.runtime.slow_stops(Duration::from_secs(25));
    set_memory_pressure(&node, true); // This evicts b. The evictor waits up to 31 s for it.
    pause(15).await;
    set_memory_pressure(&node, true);
    pause(2).await;
    assert!(!node.runtime.calls().contains(&stop), "c is evicted while b still ends");
    node.stop_agent().await;
}

/// Runs pods whose volumes exceed their limits, and then causes a shortage while the API is down.
/// Returns whether an unrelated pod was evicted, and the number of full volumes that are left.
async fn overfill_volumes_without_api(names: &[&str], signal: Signal) -> (bool, usize) {
    let pause = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
    let mut node = node_with_fake_runtime().await;
    for name in names {
        let mut spec = one_container_spec();
        spec["volumes"] = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        node.apply_pod(name, spec);
        node.wait_for_object(&format!("/api/v1/namespaces/ns/pods/{name}"), "Ready", is_ready)
            .await;
    }
    let mut spec = one_container_spec();
    spec["containers"][0]["name"] = json!("b");
    node.apply_pod("other", spec);
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    let stop = format!("stop {}", node.latest_container("b").await.id);
    node.api.set_api_server_down(true);
    let mut files = Vec::new();
    for name in names {
        let dir = crate::volume::volume_path(&node.config().pod_dir(&format!("uid-{name}")), "v");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("big"), vec![1; 2 << 20]).unwrap();
        files.push(dir.join("big"));
    }
    pause(60).await;
    let left = || files.iter().filter(|file| file.exists()).count();
    let memory = signal == Signal::Memory;
    let urgent = Some(Shortage { signal, least: 2, left: 1, is_hard: true });
    for _ in 0..30 {
        if memory || left() > 0 {
            node.pressures.send_replace(Pressures {
                memory,
                disk: !memory,
                urgent,
                ..Pressures::default()
            });
        }
        pause(10).await;
    }
    let result = (node.runtime.calls().contains(&stop), left());
    node.api.set_api_server_down(false);
    node.stop_agent().await;
    result
}

#[tokio::test(start_paused = true)]
async fn without_the_api_a_full_volume_delays_no_eviction() {
    assert!(overfill_volumes_without_api(&["p"], Signal::Memory).await.0);
}

#[tokio::test(start_paused = true)]
async fn without_the_api_the_files_of_all_evicted_pods_go_first() {
    assert_eq!(overfill_volumes_without_api(&["p", "q"], Signal::Nodefs).await, (false, 0));
}
