//! Tests of static pods and their mirror pods.

use std::time::Duration;

use serde_json::Value;

use super::{TestNode, is_ready, max_polls, node_with_fake_runtime};
use crate::runtime::fake::FakeRuntime;

const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: ns}
spec: {containers: [{name: a, image: 'img:1'}]}
";
const MIRROR: &str = "/api/v1/namespaces/ns/pods/web-n1";

#[tokio::test]
async fn static_pods_run_independently_of_their_mirror() {
    let mut node = node_with_fake_runtime().await;
    node.stop_agent().await;
    std::fs::create_dir(node.static_dir()).unwrap();
    let file = node.static_dir().join("web.yaml");
    std::fs::write(&file, MANIFEST).unwrap();
    node.start_agent();
    let mirror = node.wait_for_object(MIRROR, "a ready mirror", is_ready).await;
    let first = node.latest_container("a").await;
    let hash = mirror["metadata"]["annotations"]["kubernetes.io/config.mirror"].clone();
    assert_eq!(first.label(crate::runtime::labels::POD_UID), hash.as_str().unwrap());

    // If the mirror pod is deleted, the agent creates it again, and the static pod is not affected.
    let pods: skiff_client::Api<k8s_openapi::api::core::v1::Pod> =
        skiff_client::Api::namespaced(node.api.client(), "ns");
    pods.delete("web-n1", &Default::default()).await.unwrap();
    let is_recreated = |pod: &Value| {
        pod["metadata"]["resourceVersion"] != mirror["metadata"]["resourceVersion"]
            && pod["metadata"]["deletionTimestamp"].is_null()
            && is_ready(pod)
    };
    node.wait_for_object(MIRROR, "another mirror", is_recreated).await;
    assert_eq!(node.latest_container("a").await.id, first.id);

    // A restarted agent adopts the static pod. An edited manifest then defines a new pod.
    node.stop_agent().await;
    node.start_agent();
    std::fs::write(&file, MANIFEST.replace("name: a", "name: b")).unwrap();
    let changed = |pod: &Value| {
        pod["spec"]["containers"][0]["name"] == "b"
            && pod["metadata"]["annotations"]["kubernetes.io/config.mirror"] != hash
            && is_ready(pod)
    };
    node.wait_for_object(MIRROR, "the new pod's mirror", changed).await;

    std::fs::remove_file(&file).unwrap();
    node.wait_for_object(MIRROR, "no mirror", Value::is_null).await;
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn mirrors_without_a_static_pod_are_removed() {
    let mut node = node_with_fake_runtime().await;
    let mut pod = serde_json::json!({"kind": "Pod", "apiVersion": "v1",
        "metadata": {"name": "old-n1", "namespace": "ns", "uid": "m",
                     "annotations": {"kubernetes.io/config.mirror": "gone"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "a", "image": "img:1"}]}});
    pod["status"] = serde_json::json!({"phase": "Running"});
    node.api.put("/api/v1/namespaces/ns/pods/old-n1", pod);
    node.wait_for_object("/api/v1/namespaces/ns/pods/old-n1", "no mirror", Value::is_null).await;
    assert!(node.containers().await.is_empty(), "a mirror is not run");
    node.stop_agent().await;
}

/// Starts a node with a running static pod whose containers stop slowly.
async fn node_with_slow_static_pod() -> TestNode<FakeRuntime> {
    let mut node = node_with_fake_runtime().await;
    node.stop_agent().await;
    std::fs::create_dir(node.static_dir()).unwrap();
    std::fs::write(node.static_dir().join("web.yaml"), MANIFEST).unwrap();
    node.start_agent();
    node.wait_for_object(MIRROR, "a ready mirror", is_ready).await;
    node.runtime.slow_stops(Duration::from_millis(300));
    node
}

/// Waits until a container other than `old` is running. Fails if two of the pod's containers run at
/// the same time.
async fn wait_for_replacement(node: &TestNode<FakeRuntime>, old: &str) {
    for _ in 0..max_polls() {
        let containers = node.containers().await;
        let apps = containers
            .iter()
            .filter(|container| ["a", "b"].contains(&container.label("skiff.container")));
        let running: Vec<_> = apps.filter(|container| container.is_running()).collect();
        assert!(running.len() < 2, "two run at once: {running:?}");
        if running.iter().any(|container| container.id != old) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("nothing came after {old}: {:?}", node.containers().await);
}

#[tokio::test]
async fn a_static_pod_restored_while_it_ends_restarts() {
    let mut node = node_with_slow_static_pod().await;
    let first = node.latest_container("a").await;
    let file = node.static_dir().join("web.yaml");
    let aside = node.dir.path().join("web.yaml");
    std::fs::rename(&file, &aside).unwrap();
    node.wait_for_event("Killing").await;
    std::fs::rename(&aside, &file).unwrap();
    wait_for_replacement(&node, &first.id).await;
    node.wait_for_object(MIRROR, "its mirror", is_ready).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_changed_static_pod_waits_for_the_old_one() {
    let mut node = node_with_slow_static_pod().await;
    let first = node.latest_container("a").await;
    let file = node.static_dir().join("web.yaml");
    std::fs::write(&file, MANIFEST.replace("name: a", "name: b")).unwrap();
    wait_for_replacement(&node, &first.id).await;
    let shows_new_pod = |pod: &Value| pod["spec"]["containers"][0]["name"] == "b" && is_ready(pod);
    node.wait_for_object(MIRROR, "the new pod's mirror", shows_new_pod).await;

    // The new pod also waits for the old pod if the manifest was edited while no agent was running.
    let second = node.latest_container("b").await;
    node.stop_agent().await;
    std::fs::write(&file, MANIFEST).unwrap();
    node.start_agent();
    wait_for_replacement(&node, &second.id).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_pod_of_another_name_does_not_replace_a_mirror() {
    let mut node = node_with_slow_static_pod().await;
    let mut forged = node.api.get(MIRROR).unwrap();
    let path = "/api/v1/namespaces/ns/pods/forged";
    forged["metadata"]["name"] = "forged".into();
    forged["metadata"]["uid"] = "uid-forged".into();
    node.api.put(path, forged);
    node.wait_for_object(path, "no second mirror", Value::is_null).await;
    assert!(is_ready(&node.api.get(MIRROR).unwrap()));
    node.stop_agent().await;
}
