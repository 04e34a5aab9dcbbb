//! Tests of individual fields of a pod's spec, such as `runtimeClassName` and
//! `activeDeadlineSeconds`.

use super::*;

#[tokio::test]
async fn unsupported_fields_are_reported() {
    let mut node = node_with_fake_runtime().await;
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass",
                       "metadata": {"name": "safe"}, "handler": "runsc"});
    node.api.put("/apis/node.k8s.io/v1/runtimeclasses/safe", class);
    let mut safe = one_container_spec();
    safe["runtimeClassName"] = json!("safe");
    node.apply_pod("p", safe);
    node.wait_for_pod("Ready", is_ready).await;
    for name in [labels::SANDBOX, "a"] {
        let runtime_spec = node.runtime.spec(&node.latest_container(name).await.id).unwrap();
        assert_eq!(runtime_spec.handler.as_deref(), Some("runsc"), "{name}");
        assert!(runtime_spec.security_opt.is_empty(), "{name}");
    }
    let mut mapped = one_container_spec();
    mapped["hostUsers"] = json!(false);
    node.apply_pod("mapped", mapped);
    let mut unknown = one_container_spec();
    unknown["runtimeClassName"] = json!("gone");
    node.apply_pod("unknown", unknown);
    for words in ["hostUsers: false", "RuntimeClass \"gone\""] {
        let is_failure_event = |event: &Value| {
            event["reason"] == "FailedCreatePodSandBox"
                && event["message"].as_str().is_some_and(|text| text.contains(words))
        };
        let mut poll_count = 0;
        while !node.api.objects_with_path_containing("/events/").iter().any(is_failure_event) {
            poll_count += 1;
            assert!(
                poll_count < max_polls(),
                "nobody said {words}: {:?}",
                node.api.objects_with_path_containing("/events/")
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    assert_eq!(node.containers().await.len(), 2, "only the first runs");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_variable_comes_from_a_file_that_an_init_container_wrote() {
    let mut node = node_with_fake_runtime().await;
    let key = json!({"volumeName": "v", "path": "x.env", "key": "K"});
    let spec = json!({
        "volumes": [{"name": "v", "emptyDir": {}}],
        "initContainers": [{"name": "i", "image": "img:1"}],
        "containers": [{"name": "a", "image": "img:1",
                        "env": [{"name": "A", "valueFrom": {"fileKeyRef": key}}]}],
    });
    node.apply_pod("p", spec);
    node.wait_for_pod("the init container", |pod| {
        pod["status"]["initContainerStatuses"][0]["state"]["running"].is_object()
    })
    .await;
    let file = node.config().pod_dir("uid-p").join("volumes/v/x.env");
    std::fs::write(file, "K='from the file'\n").unwrap();
    node.runtime.exit(&node.latest_container("i").await.id, 0);
    node.wait_for_pod("Ready", is_ready).await;
    let env = node.runtime.spec(&node.latest_container("a").await.id).unwrap().env;
    assert!(env.contains(&"A=from the file".to_owned()), "{env:?}");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_pod_on_the_nodes_network_knows_its_address() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["hostNetwork"] = json!(true);
    spec["containers"][0]["env"] =
        json!([{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}]);
    node.apply_pod("p", spec);
    let pod = node.wait_for_pod("Ready", is_ready).await;
    let env = node.runtime.spec(&node.latest_container("a").await.id).unwrap().env;
    let address = pod["status"]["podIP"].as_str().unwrap();
    assert!(env.contains(&format!("IP={address}")), "{env:?}");
    node.stop_agent().await;
}

#[tokio::test]
async fn the_status_shows_the_containers_user() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.set_file("img:1", "/etc/passwd", "app:x:1000:1001::/:\n");
    node.runtime.set_file("img:1", "/etc/group", "extra:x:50000:app\n");
    let user = |pod: &Value| pod["status"]["containerStatuses"][0]["user"]["linux"].clone();
    let mut spec = one_container_spec();
    spec["securityContext"] = json!({"runAsUser": 1000, "supplementalGroupsPolicy": "Strict",
        "supplementalGroups": [60000]});
    node.apply_pod("p", spec.clone());
    let pod = node.wait_for_pod("Ready", is_ready).await;
    assert_eq!(user(&pod), json!({"uid": 1000, "gid": 1001, "supplementalGroups": [1001, 60000]}));

    spec["securityContext"]["supplementalGroupsPolicy"] = json!("Merge");
    spec["securityContext"]["runAsGroup"] = json!(3000);
    spec["containers"][0]["name"] = json!("b");
    node.apply_pod("other", spec);
    let other = node.wait_for_object("/api/v1/namespaces/ns/pods/other", "Ready", is_ready).await;
    let merged = json!({"uid": 1000, "gid": 3000, "supplementalGroups": [3000, 50000, 60000]});
    assert_eq!(user(&other), merged);

    // The status keeps the user that was reported first, even if the process later changes its
    // user.
    let first_user = json!({"uid": 5, "gid": 5, "supplementalGroups": [5]});
    node.stop_agent().await;
    let mut edited = node.api.get(POD).unwrap();
    edited["status"]["containerStatuses"][0]["user"]["linux"] = first_user.clone();
    edited["metadata"]["generation"] = json!(2);
    node.api.put(POD, edited);
    node.start_agent();
    let again = |pod: &Value| pod["status"]["observedGeneration"] == 2 && is_ready(pod);
    assert_eq!(user(&node.wait_for_pod("told again", again).await), first_user);
    node.stop_agent().await;
}

#[tokio::test]
async fn exceeding_the_active_deadline_is_reported_once() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = one_container_spec();
    spec["activeDeadlineSeconds"] = json!(1);
    node.apply_pod("p", spec);
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "DeadlineExceeded");
    node.wait_for_event("DeadlineExceeded").await;
    let events = node.api.objects_with_path_containing("/events/").into_iter();
    let deadline_events: Vec<_> =
        events.filter(|event| event["reason"] == "DeadlineExceeded").collect();
    assert_eq!(
        (deadline_events.len(), &deadline_events[0]["count"], &deadline_events[0]["type"]),
        (1, &json!(1), &json!("Normal"))
    );
    assert_eq!(deadline_events[0]["message"], pod["status"]["message"]);
    node.stop_agent().await;
}

#[tokio::test]
async fn missing_pull_secrets_are_reported() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.add_remote_image("private:1");
    let mut spec = one_container_spec();
    spec["containers"][0]["image"] = json!("private:1");
    spec["imagePullSecrets"] = json!([{"name": "absent"}]);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    node.wait_for_event("FailedToRetrieveImagePullSecret").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn sidecars_start_before_main_containers() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.set_exec_code("ask", 1);
    let probe = json!({"exec": {"command": ["ask"]}, "periodSeconds": 1, "failureThreshold": 100});
    let spec = json!({
        "initContainers": [{"name": "s", "image": "img:1", "restartPolicy": "Always",
                            "startupProbe": probe}],
        "containers": [{"name": "a", "image": "img:1"}],
    });
    node.apply_pod("p", spec);
    let was_probed = || node.runtime.calls().iter().any(|call| call.starts_with("exec "));
    while !was_probed() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let names = |containers: Vec<crate::runtime::Container>| {
        let all = containers.iter().map(|container| container.label(labels::CONTAINER).to_owned());
        all.collect::<std::collections::BTreeSet<_>>()
    };
    let before = [labels::SANDBOX, "s"].map(str::to_owned).into();
    assert_eq!(names(node.containers().await), before);
    node.runtime.set_exec_code("ask", 0);
    node.wait_for_pod("Ready", is_ready).await;
    node.latest_container("a").await;
    node.stop_agent().await;
}
