//! Tests of static pods and their mirrors.

use std::time::Duration;

use serde_json::Value;

use super::{TestNode, hollow, polls, ready};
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
    let mut node = hollow().await;
    node.stop().await;
    std::fs::create_dir(node.static_dir()).unwrap();
    let file = node.static_dir().join("web.yaml");
    std::fs::write(&file, MANIFEST).unwrap();
    node.start();
    let mirror = node.until_at(MIRROR, "a ready mirror", ready).await;
    let first = node.app("a").await;
    let hash = mirror["metadata"]["annotations"]["kubernetes.io/config.mirror"].clone();
    assert_eq!(first.label(crate::runtime::labels::POD_UID), hash.as_str().unwrap());

    // A deleted mirror is recreated without affecting the pod.
    let pods: skiff_client::Api<k8s_openapi::api::core::v1::Pod> =
        skiff_client::Api::namespaced(node.api.client(), "ns");
    pods.delete("web-n1", &Default::default()).await.unwrap();
    let fresh = |known: &Value| {
        known["metadata"]["resourceVersion"] != mirror["metadata"]["resourceVersion"]
            && known["metadata"]["deletionTimestamp"].is_null()
            && ready(known)
    };
    node.until_at(MIRROR, "another mirror", fresh).await;
    assert_eq!(node.app("a").await.id, first.id);

    // A restarted agent adopts the pod; a changed file is a new pod.
    node.stop().await;
    node.start();
    std::fs::write(&file, MANIFEST.replace("name: a", "name: b")).unwrap();
    let changed = |known: &Value| {
        known["spec"]["containers"][0]["name"] == "b"
            && known["metadata"]["annotations"]["kubernetes.io/config.mirror"] != hash
            && ready(known)
    };
    node.until_at(MIRROR, "the new pod's mirror", changed).await;

    std::fs::remove_file(&file).unwrap();
    node.until_at(MIRROR, "no mirror", Value::is_null).await;
    node.until_empty().await;
    node.stop().await;
}

#[tokio::test]
async fn mirrors_without_a_static_pod_are_removed() {
    let mut node = hollow().await;
    let mut pod = serde_json::json!({"kind": "Pod", "apiVersion": "v1",
        "metadata": {"name": "old-n1", "namespace": "ns", "uid": "m",
                     "annotations": {"kubernetes.io/config.mirror": "gone"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "a", "image": "img:1"}]}});
    pod["status"] = serde_json::json!({"phase": "Running"});
    node.api.put("/api/v1/namespaces/ns/pods/old-n1", pod);
    node.until_at("/api/v1/namespaces/ns/pods/old-n1", "no mirror", Value::is_null).await;
    assert!(node.containers().await.is_empty(), "a mirror is not run");
    node.stop().await;
}

/// A node with a running static pod whose containers end slowly.
async fn slowly_ending() -> TestNode<FakeRuntime> {
    let mut node = hollow().await;
    node.stop().await;
    std::fs::create_dir(node.static_dir()).unwrap();
    std::fs::write(node.static_dir().join("web.yaml"), MANIFEST).unwrap();
    node.start();
    node.until_at(MIRROR, "a ready mirror", ready).await;
    node.runtime.slow_stops(Duration::from_millis(300));
    node
}

/// Waits until another container than `old` is running.
async fn until_replaced(node: &TestNode<FakeRuntime>, old: &str) {
    for _ in 0..polls() {
        let found = node.containers().await;
        let apps = found.iter().filter(|one| ["a", "b"].contains(&one.label("skiff.container")));
        let running: Vec<_> = apps.filter(|one| one.is_running()).collect();
        assert!(running.len() < 2, "two run at once: {running:?}");
        if running.iter().any(|one| one.id != old) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("nothing came after {old}: {:?}", node.containers().await);
}

#[tokio::test]
async fn a_static_pod_restored_while_it_ends_restarts() {
    let mut node = slowly_ending().await;
    let first = node.app("a").await;
    let file = node.static_dir().join("web.yaml");
    let aside = node.dir.path().join("web.yaml");
    std::fs::rename(&file, &aside).unwrap();
    node.until_event("Killing").await;
    std::fs::rename(&aside, &file).unwrap();
    until_replaced(&node, &first.id).await;
    node.until_at(MIRROR, "its mirror", ready).await;
    node.stop().await;
}

#[tokio::test]
async fn a_changed_static_pod_waits_for_the_old_one() {
    let mut node = slowly_ending().await;
    let first = node.app("a").await;
    let file = node.static_dir().join("web.yaml");
    std::fs::write(&file, MANIFEST.replace("name: a", "name: b")).unwrap();
    until_replaced(&node, &first.id).await;
    let shows = |known: &Value| known["spec"]["containers"][0]["name"] == "b" && ready(known);
    node.until_at(MIRROR, "the new pod's mirror", shows).await;

    // Also if it was changed while no agent was running.
    let second = node.app("b").await;
    node.stop().await;
    std::fs::write(&file, MANIFEST).unwrap();
    node.start();
    until_replaced(&node, &second.id).await;
    node.stop().await;
}

#[tokio::test]
async fn a_pod_of_another_name_does_not_replace_a_mirror() {
    let mut node = slowly_ending().await;
    let mut forged = node.api.get(MIRROR).unwrap();
    let path = "/api/v1/namespaces/ns/pods/forged";
    forged["metadata"]["name"] = "forged".into();
    forged["metadata"]["uid"] = "uid-forged".into();
    node.api.put(path, forged);
    node.until_at(path, "no second mirror", Value::is_null).await;
    assert!(ready(&node.api.get(MIRROR).unwrap()));
    node.stop().await;
}
