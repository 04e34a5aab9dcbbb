//! Tests of a pod's life cycle: start, crashes, probes, restarts of the agent and the
//! sandbox, and deletion.

use skiff_test_needs::{DOCKER, scaled, skipped};

use super::*;
use crate::runtime::docker::Docker;

#[tokio::test]
async fn a_pod_starts_and_is_deleted() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    let pod = node.wait_for_pod("Ready", is_ready).await;
    assert_eq!(pod["status"]["phase"], "Running");
    assert_eq!(pod["status"]["podIP"], "10.244.0.9");
    assert_eq!(pod["status"]["observedGeneration"], 1);
    for reason in ["Pulled", "Created", "Started"] {
        node.wait_for_event(reason).await;
    }
    let hosts = std::fs::read_to_string(node.config().pod_dir("uid-p").join("etc-hosts")).unwrap();
    assert!(hosts.contains("10.244.0.9\tp"), "{hosts}");

    node.delete_pod("p").await;
    node.wait_for_pod("deletion", Value::is_null).await;
    node.wait_for_no_containers().await;
    assert!(!node.config().pod_dir("uid-p").exists(), "its files are gone");
    assert_eq!(node.network.detached.load(Ordering::Relaxed), 1);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_start_makes_no_unnecessary_calls() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    let calls: Vec<_> = node
        .runtime
        .calls()
        .iter()
        .map(|call| call.split(' ').next().unwrap().to_owned())
        .collect();
    let after_list =
        calls.iter().skip_while(|call| *call != "list").skip(1).cloned().collect::<Vec<_>>();
    let expected = ["create", "start", "inspect", "image", "create", "start", "inspect"];
    let actual_calls: Vec<_> = after_list.iter().filter(|call| *call != "inspect").collect();
    let expected_calls: Vec<_> = expected.iter().filter(|call| **call != "inspect").collect();
    assert_eq!(actual_calls, expected_calls, "{calls:?}");
    assert!(calls.iter().filter(|call| *call == "inspect").count() <= 2, "{calls:?}");
    node.stop_agent().await;
}

#[tokio::test]
async fn crashes_are_counted_and_back_off() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.runtime.exit(&node.latest_container("a").await.id, 3);
    let pod = node
        .wait_for_pod("a restart", |pod| {
            is_ready(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1
        })
        .await;
    let status = &pod["status"]["containerStatuses"][0];
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 3);
    node.runtime.exit(&node.latest_container("a").await.id, 3);
    let waiting = |pod: &Value| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    };
    node.wait_for_pod("back-off", waiting).await;
    node.wait_for_event("BackOff").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_restarted_agent_adopts_and_writes_nothing() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    node.wait_for_pod("a restart", |pod| {
        is_ready(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    node.stop_agent().await;
    let before = node.containers().await;
    let writes = node.api.status_writes();
    node.start_agent();
    // The restarted agent only connects the pod to the network again. Wait for that call.
    while node.network.attached.load(Ordering::Relaxed) < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    let ids = |containers: &[crate::runtime::Container]| {
        containers.iter().map(|container| container.id.clone()).collect::<Vec<_>>()
    };
    assert_eq!(ids(&before), ids(&node.containers().await));
    assert_eq!(node.api.status_writes(), writes, "{:#}", node.api.get(POD).unwrap());
    // The restarted agent continues the container's restart count.
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    let backing_off = |pod: &Value| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    };
    let pod = node.wait_for_pod("back-off", backing_off).await;
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 1);
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_missing_in_the_api_are_removed_after_a_full_list() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
    node.api.set_api_server_down(true);
    node.api.remove(POD);
    node.start_agent();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(node.containers().await.len(), 2, "an API that is away removes nothing");
    node.api.set_api_server_down(false);
    node.wait_for_no_containers().await;
    for _ in 0..max_polls() {
        if !node.config().pod_dir("uid-p").exists() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!node.config().pod_dir("uid-p").exists(), "its files are gone");
    node.stop_agent().await;
}

#[tokio::test]
async fn an_ended_sandbox_is_replaced() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    let sandbox = node.latest_container(labels::SANDBOX).await;
    node.runtime.exit(&sandbox.id, 137);
    node.wait_for_event("SandboxChanged").await;
    node.wait_for_pod("a restart", |pod| {
        is_ready(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    let new_sandbox = node.latest_container(labels::SANDBOX).await;
    assert_ne!(new_sandbox.id, sandbox.id);
    assert_eq!(new_sandbox.label(labels::ATTEMPT), "1");
    assert_eq!(
        node.containers()
            .await
            .iter()
            .filter(|container| container.label(labels::CONTAINER) == labels::SANDBOX)
            .count(),
        1
    );
    node.stop_agent().await;
}

#[tokio::test]
async fn missing_images_are_reported_with_a_reason() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", json!({"containers": [{"name": "a", "image": "none:1"}]}));
    let reason =
        |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].clone();
    let pod = node.wait_for_pod("ErrImagePull", |pod| reason(pod) == "ErrImagePull").await;
    let message = &pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"];
    assert_eq!(message, "manifest for none:1 not found");
    assert_eq!(pod["status"]["phase"], "Pending");
    node.wait_for_pod("ImagePullBackOff", |pod| reason(pod) == "ImagePullBackOff").await;
    node.wait_for_event("Failed").await;
    node.wait_for_event("BackOff").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_wait_for_missing_config_maps() {
    let mut node = node_with_fake_runtime().await;
    let spec = json!({"containers": [{"name": "a", "image": "img:1",
        "env": [{"name": "X", "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "x"}}}]}]});
    node.apply_pod("p", spec);
    let state = |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["waiting"].clone();
    let pod = node
        .wait_for_pod("an error", |pod| state(pod)["reason"] == "CreateContainerConfigError")
        .await;
    assert_eq!(state(&pod)["message"], "configmap \"conf\" not found");
    let map = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "conf", "namespace": "ns"}, "data": {"x": "7"}});
    node.api.put("/api/v1/namespaces/ns/configmaps/conf", map);
    node.wait_for_pod("Ready", is_ready).await;
    let app = node.latest_container("a").await;
    assert!(node.runtime.spec(&app.id).unwrap().env.contains(&"X=7".to_owned()));
    node.stop_agent().await;
}

#[tokio::test]
async fn containers_that_succeed_complete_the_pod() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["restartPolicy"] = json!("OnFailure");
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    node.runtime.exit(&node.latest_container("a").await.id, 0);
    let pod = node.wait_for_phase("Succeeded").await;
    assert_eq!(pod["status"]["containerStatuses"][0]["state"]["terminated"]["reason"], "Completed");
    assert_eq!(pod["status"]["podIP"], "10.244.0.9", "what it had stays readable");
    for _ in 0..max_polls() {
        if node.containers().await.len() == 1 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(
        node.containers().await.len(),
        1,
        "the sandbox is gone, the container stays for its log"
    );
    node.stop_agent().await;
}

#[tokio::test]
async fn a_failing_liveness_probe_restarts_its_container() {
    let mut node = node_with_probed_pod().await;
    node.runtime.set_exec_code("check", 1);
    node.wait_for_event("Unhealthy").await;
    node.wait_for_event("Killing").await;
    node.wait_for_pod("a restart", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    node.stop_agent().await;
}

#[tokio::test]
async fn readiness_follows_the_probe() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.set_exec_code("check", 1);
    let probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 1});
    node.apply_pod(
        "p",
        json!({"containers": [{"name": "a", "image": "img:1", "readinessProbe": probe}]}),
    );
    node.wait_for_phase("Running").await;
    assert!(!is_ready(&node.api.get(POD).unwrap()));
    node.runtime.set_exec_code("check", 0);
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_run_on_docker_and_restart_after_a_kill() {
    const PODS: usize = 10;
    if skipped(DOCKER) {
        return;
    }
    let docker = Arc::new(Docker::new("/var/run/docker.sock"));
    let mut node = TestNode::new(docker).await;
    // The test uses the sandbox image as its application, because that binary simply waits for
    // SIGTERM.
    let image = sandbox_image::name();
    let began = std::time::Instant::now();
    for index in 0..PODS {
        let container = json!({"name": "a", "image": image, "imagePullPolicy": "Never"});
        node.apply_pod(
            &format!("p{index}"),
            json!({"containers": [container], "terminationGracePeriodSeconds": 5}),
        );
    }
    let all_running = async {
        loop {
            let pods = node.api.objects_with_path_containing("/pods/");
            if pods.len() == PODS && pods.iter().all(is_ready) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    if tokio::time::timeout(scaled(Duration::from_secs(60)), all_running).await.is_err() {
        panic!(
            "pods do not run: {:#?} {:?}",
            node.api.objects_with_path_containing("/pods/p0"),
            node.api.objects_with_path_containing("/events/p0")
        );
    }
    let took = began.elapsed();
    let containers = node.containers().await;
    assert_eq!(containers.len(), 2 * PODS);
    eprintln!("{PODS} pods on Docker in {took:?}");

    // If a user kills a container, the container restarts, and the pod's status shows its exit
    // code.
    let victim =
        containers.iter().find(|container| container.label(labels::CONTAINER) == "a").unwrap();
    let path = format!("/api/v1/namespaces/ns/pods/{}", victim.label(labels::POD_NAME));
    node.runtime.kill(&victim.id, "SIGKILL").await.unwrap();
    for _ in 0..max_polls() {
        let pod = node.api.get(&path).unwrap();
        if is_ready(&pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let status = node.api.get(&path).unwrap()["status"]["containerStatuses"][0].clone();
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 137, "{status:#}");

    for index in 0..PODS {
        node.delete_pod(&format!("p{index}")).await;
    }
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_container_that_vanishes_has_failed() {
    for (policy, state, restarts) in [("Never", "terminated", 0), ("Always", "running", 1)] {
        let mut node = node_with_fake_runtime().await;
        node.apply_pod(
            "p",
            json!({"containers": one_container_spec()["containers"], "restartPolicy": policy}),
        );
        node.wait_for_phase("Running").await;
        node.stop_agent().await;
        node.runtime.remove(&node.latest_container("a").await.id).await.unwrap();
        node.start_agent();
        node.wait_for_pod(state, |pod| {
            let status = &pod["status"]["containerStatuses"][0];
            status["state"][state].is_object() && status["restartCount"] == restarts
        })
        .await;
        node.stop_agent().await;
    }
}

#[tokio::test]
async fn a_sidecar_whose_post_start_hook_failed_has_not_started() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.set_exec_code("hook", 1);
    let hook = json!({"postStart": {"exec": {"command": ["hook"]}}});
    let proxy =
        json!({"name": "s", "image": "img:1", "restartPolicy": "Always", "lifecycle": hook});
    node.apply_pod(
        "p",
        json!({"initContainers": [proxy], "containers": one_container_spec()["containers"]}),
    );
    node.wait_for_event("BackOff").await;
    assert!(
        node.containers().await.iter().all(|container| container.label(labels::CONTAINER) != "a")
    );
    node.stop_agent().await;
}

#[tokio::test]
async fn a_pod_deleted_while_no_agent_runs_gets_a_final_status() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    node.stop_agent().await;
    let mut pod = node.api.get(POD).unwrap();
    pod["metadata"]["finalizers"] = json!(["batch.kubernetes.io/job-tracking"]);
    node.api.put(POD, pod);
    node.delete_pod("p").await;
    node.start_agent();
    assert_eq!(node.wait_for_phase("Failed").await["status"]["podIP"], "10.244.0.9");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_crash_before_the_first_list_of_pods_is_noticed() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    node.stop_agent().await;
    let app = node.latest_container("a").await;
    let calls = node.runtime.calls().len();
    node.api.set_api_server_down(true);
    node.start_agent();
    while !node.runtime.calls()[calls..].iter().any(|call| call.starts_with("list")) {
        tokio::task::yield_now().await;
    }
    node.runtime.exit(&app.id, 1);
    node.api.set_api_server_down(false);
    node.wait_for_pod("a restart", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_vanished_container_is_not_probed() {
    let mut node = node_with_probed_pod().await;
    let old = node.latest_container("a").await.id;
    node.runtime.remove(&old).await.unwrap();
    node.wait_for_pod("a restart", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    let since = node.runtime.calls().len();
    let probes =
        || node.runtime.calls().into_iter().skip(since).filter(|call| call.starts_with("exec "));
    node.wait_for_pod("two probes", |_| probes().count() >= 2).await;
    assert!(probes().all(|call| !call.contains(&old)));
    node.stop_agent().await;
}

#[tokio::test]
async fn a_sandbox_that_a_user_restarts_is_replaced() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    let sandbox = node.latest_container(labels::SANDBOX).await.id;
    node.runtime.exit(&sandbox, 0);
    node.runtime.start(&sandbox).await.unwrap();
    node.wait_for_pod("a restart", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    assert_eq!(node.network.attached.load(Ordering::Relaxed), 2);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_container_that_a_user_restarts_does_not_run_twice() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    let old = node.latest_container("a").await.id;
    node.runtime.slow_creates(Duration::from_millis(100));
    node.runtime.exit(&old, 0);
    let creates = || node.runtime.calls().iter().filter(|call| call.starts_with("create ")).count();
    node.wait_for_pod("the successor's creation", |_| creates() == 3).await;
    node.runtime.start(&old).await.unwrap();
    node.wait_for_pod("the removal", |_| node.runtime.spec(&old).is_none()).await;
    assert!(node.latest_container("a").await.is_running());
    node.stop_agent().await;
}

#[tokio::test]
async fn an_adopted_pod_whose_setup_fails_reports_a_crash() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    node.stop_agent().await;
    node.network.fails.store(true, Ordering::Relaxed);
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    node.start_agent();
    let crashed =
        |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["terminated"].is_object();
    assert_eq!(node.wait_for_pod("the crash", crashed).await["status"]["podIP"], "10.244.0.9");
    node.stop_agent().await;
}
