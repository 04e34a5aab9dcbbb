//! Tests of changes to running pods: ephemeral containers, resizes, and volume images.

use std::time::Duration;

use serde_json::{Value, json};

use super::{POD, TestNode, find_condition, is_ready, node_with_fake_runtime, one_container_spec};
use crate::runtime::fake::FakeRuntime;

/// Changes the pod `p` in the API as a user would, which also increases its generation.
fn edit_pod(node: &TestNode<FakeRuntime>, change: impl FnOnce(&mut Value)) {
    let mut pod = node.api.get(POD).unwrap();
    change(&mut pod);
    pod["metadata"]["generation"] = json!(pod["metadata"]["generation"].as_i64().unwrap() + 1);
    node.api.put(POD, pod);
}

#[tokio::test]
async fn ephemeral_containers_run_once() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_pod("Ready", is_ready).await;
    let target = node.latest_container("a").await.id;
    let debug = |name: &str, target: &str| json!({"name": name, "image": "img:1", "targetContainerName": target});
    edit_pod(&node, |pod| pod["spec"]["ephemeralContainers"] = json!([debug("d", "a")]));
    let state = |pod: &Value, index: usize| {
        pod["status"]["ephemeralContainerStatuses"][index]["state"].clone()
    };
    node.wait_for_pod("running", |pod| state(pod, 0)["running"].is_object()).await;
    let ephemeral = node.latest_container("d").await;
    assert_eq!(node.runtime.spec(&ephemeral.id).unwrap().pid, format!("container:{target}"));
    // If the target container does not exist, the agent reports this and retries.
    edit_pod(&node, |pod| {
        pod["spec"]["ephemeralContainers"] = json!([debug("d", "a"), debug("e", "none")]);
    });
    let pod =
        node.wait_for_pod("refused", |pod| state(pod, 1)["waiting"]["message"].is_string()).await;
    assert_eq!(
        state(&pod, 1)["waiting"],
        json!({"reason": "CreateContainerConfigError", "message": "unable to find target container none"})
    );
    node.runtime.exit(&ephemeral.id, 1);
    let pod = node.wait_for_pod("ended", |pod| state(pod, 0)["terminated"].is_object()).await;
    assert_eq!(state(&pod, 0)["terminated"]["exitCode"], 1);
    assert_eq!(pod["status"]["phase"], "Running");
    assert!(is_ready(&pod), "who looks into a pod has no say in its readiness");
    assert_eq!(node.latest_container("d").await.id, ephemeral.id, "never started again");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_refused_pod_fails_and_starts_nothing() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["securityContext"] = json!({"sysctls": [{"name": "kernel.msgmax", "value": "1"}]});
    node.apply_pod("p", spec);
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "SysctlForbidden");
    assert_eq!(
        pod["status"]["message"],
        "Pod was rejected: forbidden sysctl: \"kernel.msgmax\" not allowlisted"
    );
    node.wait_for_event("SysctlForbidden").await;
    assert!(node.containers().await.is_empty());
    // Later status updates add no container statuses, not even after a restart of the agent.
    for generation in [2, 3] {
        edit_pod(&node, |pod| pod["metadata"]["generation"] = json!(generation - 1));
        let pod = node
            .wait_for_pod("a later report", |pod| pod["status"]["observedGeneration"] == generation)
            .await;
        assert_eq!(pod["status"]["containerStatuses"], Value::Null);
        node.stop_agent().await;
        node.start_agent();
    }
    node.stop_agent().await;
}

#[tokio::test]
async fn a_resize_changes_the_running_container() {
    let mut node = node_with_fake_runtime().await;
    let resources_with = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
    let mut spec = one_container_spec();
    spec["containers"][0]["resources"] = resources_with("1");
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let before = node.latest_container("a").await;
    assert_eq!(before.limits.cpu_quota_us, Some(100_000));

    let resize = |cpu: &str| {
        edit_pod(&node, |pod| pod["spec"]["containers"][0]["resources"] = resources_with(cpu));
    };
    let has_cpu = |pod: &Value, cpu: &str| {
        let status = &pod["status"]["containerStatuses"][0];
        status["resources"] == resources_with(cpu) && status["allocatedResources"]["cpu"] == cpu
    };
    resize("2");
    let pod = node.wait_for_pod("resized", |pod| has_cpu(pod, "2")).await;
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
    assert_eq!(find_condition(&pod, "PodResizeInProgress"), &Value::Null);
    let after = node.latest_container("a").await;
    assert_eq!((after.id, after.limits.cpu_quota_us), (before.id.clone(), Some(200_000)));
    node.wait_for_event("ResizeCompleted").await;

    // Request more CPU than the node has. The resize stays pending, and the pod keeps its
    // resources.
    resize("9");
    let pod = node
        .wait_for_pod("refused", |pod| find_condition(pod, "PodResizePending")["status"] == "True")
        .await;
    assert_eq!(find_condition(&pod, "PodResizePending")["reason"], "Infeasible");
    assert!(has_cpu(&pod, "2"), "{pod:#}");
    assert_eq!(node.latest_container("a").await.limits.cpu_quota_us, Some(200_000));

    // Request resources that fit again, while the runtime fails to apply them at first.
    node.runtime.fail_updates(Some("device or resource busy"));
    resize("3");
    let pod = node
        .wait_for_pod("failed", |pod| {
            find_condition(pod, "PodResizeInProgress")["reason"] == "Error"
        })
        .await;
    assert_eq!(find_condition(&pod, "PodResizePending"), &Value::Null);
    assert_eq!(find_condition(&pod, "PodResizeInProgress")["message"], "device or resource busy");
    assert_eq!(pod["status"]["containerStatuses"][0]["resources"], resources_with("2"));
    node.runtime.fail_updates(None);
    resize("4");
    node.wait_for_pod("resized", |pod| has_cpu(pod, "4")).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn memory_limits_never_fall_below_usage() {
    let mut node = node_with_fake_runtime().await;
    let resources_with =
        |memory: &str| json!({"requests": {"memory": "1Ki"}, "limits": {"memory": memory}});
    let mut spec = one_container_spec();
    spec["containers"][0]["resources"] = resources_with("40Mi");
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let id = node.latest_container("a").await.id;
    node.runtime.set_memory_use(&id, 1 << 20);
    let resize = |memory: &str| {
        edit_pod(&node, |pod| pod["spec"]["containers"][0]["resources"] = resources_with(memory));
    };
    // This limit is also below the runtime's minimum, but the comparison with the usage comes
    // first.
    resize("10Ki");
    let pod = node
        .wait_for_pod("failed", |pod| {
            find_condition(pod, "PodResizeInProgress")["reason"] == "Error"
        })
        .await;
    assert_eq!(
        find_condition(&pod, "PodResizeInProgress")["message"],
        "attempting to set container \"a\" memory limit (10240) below current usage (1048576)"
    );
    assert_eq!(pod["status"]["containerStatuses"][0]["resources"]["limits"]["memory"], "40Mi");
    assert_eq!(node.latest_container("a").await.limits.memory_bytes, Some(40 << 20));
    resize("20Mi");
    let done = |pod: &Value| find_condition(pod, "PodResizeInProgress").is_null();
    node.wait_for_pod("resized", done).await;
    assert_eq!(node.latest_container("a").await.limits.memory_bytes, Some(20 << 20));
    node.stop_agent().await;
}

#[tokio::test]
async fn a_deferred_resize_happens_when_resources_are_free() {
    let mut node = node_with_fake_runtime().await;
    let spec_requesting = |cpu: &str| {
        let mut spec = one_container_spec();
        spec["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        spec
    };
    node.apply_pod("other", spec_requesting("3"));
    node.apply_pod("p", spec_requesting("1"));
    node.wait_for_pod("Ready", is_ready).await;
    edit_pod(&node, |pod| {
        pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("2")
    });
    let reason = |pod: &Value| find_condition(pod, "PodResizePending")["reason"].clone();
    node.wait_for_pod("deferred", |pod| reason(pod) == "Deferred").await;
    node.api.remove("/api/v1/namespaces/ns/pods/other");
    let is_allocated =
        |pod: &Value| pod["status"]["containerStatuses"][0]["allocatedResources"]["cpu"] == "2";
    node.wait_for_pod("resized", |pod| reason(pod).is_null() && is_allocated(pod)).await;
    assert_eq!(node.latest_container("a").await.limits.cpu_shares, Some(2048));
    node.stop_agent().await;
}

#[tokio::test]
async fn the_resize_policy_may_restart_containers() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["containers"][0]["resources"] = json!({"limits": {"memory": "64Mi"}});
    spec["containers"][0]["resizePolicy"] =
        json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    edit_pod(&node, |pod| {
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "128Mi"}});
    });
    let restarts = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"].clone();
    node.wait_for_pod("restarted", |pod| restarts(pod) == 1 && is_ready(pod)).await;
    assert_eq!(node.latest_container("a").await.limits.memory_bytes, Some(128 << 20));

    // A new memory request changes no limit, but it too takes effect only after a restart.
    node.runtime.slow_stops(Duration::from_millis(300));
    edit_pod(&node, |pod| {
        pod["spec"]["containers"][0]["resources"]["requests"] = json!({"memory": "32Mi"});
    });
    let in_progress = |pod: &Value| find_condition(pod, "PodResizeInProgress")["status"] == "True";
    let pod = node.wait_for_pod("restarting", in_progress).await;
    assert_eq!(restarts(&pod), 1);
    let done = |pod: &Value| restarts(pod) == 2 && is_ready(pod) && !in_progress(pod);
    node.wait_for_pod("restarted again", done).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn image_volumes_contain_the_images_files() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["volumes"] = json!([{"name": "v", "image": {"reference": "tool:1"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/tool"}]);
    node.apply_pod("p", spec);
    let waiting =
        |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].clone();
    node.wait_for_pod("the image is nowhere", |pod| waiting(pod) == "ErrImagePull").await;
    node.wait_for_event("Failed").await;
    assert!(
        !node.event_reasons().contains(&"ErrImagePull".to_owned()),
        "said once, in the usual words"
    );
    let mut later = node.api.get(POD).unwrap();
    node.runtime.add_image("tool:1");
    // Now that the image exists, create a second pod that uses it.
    later["metadata"] = json!({"name": "q", "namespace": "ns", "uid": "uid-q", "generation": 1});
    later["status"] = Value::Null;
    let path = "/api/v1/namespaces/ns/pods/q";
    node.api.put(path, later);
    node.wait_for_object(path, "Ready", is_ready).await;
    let container = node.containers().await.into_iter().find(|candidate| {
        candidate.label(crate::runtime::labels::POD_NAME) == "q"
            && candidate.label(crate::runtime::labels::CONTAINER) == "a"
    });
    let mounts = node.runtime.spec(&container.unwrap().id).unwrap().mounts;
    let tool = mounts.iter().find(|mount| mount.target == "/tool").unwrap();
    assert!(tool.read_only);
    // Each image of the fake runtime contains one file, whose content is the image's name.
    let file = std::path::Path::new(&tool.source).join("pause");
    assert_eq!(std::fs::read_to_string(file).unwrap(), "sha256:tool:1");
    node.stop_agent().await;
}

#[tokio::test]
async fn unmounted_image_volumes_are_not_pulled() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["volumes"] = json!([{"name": "v", "image": {"reference": "tool:1"}}]);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    // Add an ephemeral container that mounts the image volume.
    node.runtime.add_image("tool:1");
    edit_pod(&node, |pod| {
        pod["spec"]["ephemeralContainers"] = json!([{
            "name": "d", "image": "img:1", "volumeMounts": [{"name": "v", "mountPath": "/tool"}],
        }]);
    });
    node.wait_for_pod("it is there", |pod| {
        pod["status"]["ephemeralContainerStatuses"][0]["state"]["running"].is_object()
    })
    .await;
    let mounts = node.runtime.spec(&node.latest_container("d").await.id).unwrap().mounts;
    assert!(mounts.iter().any(|mount| mount.target == "/tool"));
    node.stop_agent().await;
}

#[tokio::test]
async fn long_termination_messages_are_truncated() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["restartPolicy"] = json!("Never");
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let dir = node.config().pod_dir("uid-p");
    std::fs::write(dir.join("containers/a/0.message"), vec![b'x'; 1 << 20]).unwrap();
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    let pod = node.wait_for_phase("Failed").await;
    let message = &pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"];
    assert_eq!(message.as_str().map(str::len), Some(4096));
    node.stop_agent().await;
}
