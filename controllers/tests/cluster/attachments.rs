//! Follows a CSI volume from its claim until it is attached to a second node. The test acts as the
//! CSI driver and as the nodes.

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use serde_json::{Value, json};
use skiff_api::csi::{attachment_name, unique_name};
use skiff_apiserver::user::UserInfo;

use crate::{Cluster, eventually, hollow, preemption};

const DEFAULT_NAMESPACE_PATH: &str = "/api/v1/namespaces/default";
const STORAGE_API_PATH: &str = "/apis/storage.k8s.io/v1";

async fn send_json_request(client: &Client, method: &str, path: &str, body: Value) -> Value {
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let request = http::Request::builder().method(method).uri(path).header("content-type", media);
    client.request(request.body(body.to_string().into_bytes()).unwrap()).await.unwrap()
}

async fn wait_until_response_contains(client: &Client, path: &str, expected_text: &str) {
    eventually(&format!("{expected_text} in {path}"), || async {
        let text = client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await;
        text.ok()?.contains(expected_text).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_explained_attached_and_taken_from_a_node_out_of_service() {
    let mut cluster = Cluster::start().await;
    let client = &cluster.client.clone();
    let _scheduler = preemption::start_scheduler(&cluster);
    let post = async |path: &str, body: Value| send_json_request(client, "POST", path, body).await;
    let patch =
        async |path: &str, body: Value| send_json_request(client, "PATCH", path, body).await;
    let events = format!("{DEFAULT_NAMESPACE_PATH}/events");
    let scheduling_report = format!("{DEFAULT_NAMESPACE_PATH}/pods/first/scheduling");
    hollow::register_node(client, "a").await;
    hollow::register_node(client, "b").await;
    let status = json!({"allocatable": {"pods": "9"}, "volumesInUse": [unique_name("d", "h")]});
    patch("/api/v1/nodes/a/status", json!({"status": status})).await;
    wait_until_response_contains(
        client,
        &format!("{DEFAULT_NAMESPACE_PATH}/serviceaccounts/default"),
        "uid",
    )
    .await;

    // The pod's status and its scheduling report show the problems of its claim.
    let claims = format!("{DEFAULT_NAMESPACE_PATH}/persistentvolumeclaims");
    let size = json!({"storage": "1Gi"});
    let spec = json!({"storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "resources": {"requests": size}});
    let claim = post(&claims, json!({"metadata": {"name": "c"}, "spec": spec})).await;
    let claim = json!({"kind": "PersistentVolumeClaim", "namespace": "default", "name": "c", "uid": claim["metadata"]["uid"]});
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let pod_spec_on_node = |node: &str| {
        json!({
            "nodeName": node, "containers": [{"name": "c", "image": "any"}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
        })
    };
    preemption::add_pod(&pods, "first", pod_spec_on_node(""), &[]).await;
    wait_until_response_contains(client, &scheduling_report, "kubectl get storageclasses").await;
    let class = json!({"metadata": {"name": "disk"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
    post(&format!("{STORAGE_API_PATH}/storageclasses"), class).await;
    wait_until_response_contains(
        client,
        &format!("{DEFAULT_NAMESPACE_PATH}/pods/first"),
        "no answer from the provisioner d",
    )
    .await;
    let failed = json!({"metadata": {"name": "c.1"}, "involvedObject": claim, "type": "Warning", "reason": "ProvisioningFailed", "message": "pool is full"});
    post(&events, failed).await;
    wait_until_response_contains(client, &scheduling_report, "pool is full").await;

    // The volume is provisioned, attached and expanded.
    let spec = json!({
        "storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "capacity": size,
        "claimRef": claim, "csi": {"driver": "d", "volumeHandle": "h"},
    });
    post("/api/v1/persistentvolumes", json!({"metadata": {"name": "v"}, "spec": spec})).await;
    let [attachment_a, attachment_b] = ["a", "b"].map(|node| {
        format!("{STORAGE_API_PATH}/volumeattachments/{}", attachment_name("d", "h", node))
    });
    wait_until_response_contains(client, &attachment_a, "uid").await;
    patch(&attachment_a, json!({"metadata": {"finalizers": ["external-attacher/d"]}})).await;
    patch(&format!("{attachment_a}/status"), json!({"status": {"attached": true}})).await;
    wait_until_response_contains(client, "/api/v1/nodes/a", "devicePath").await;
    let node = cluster.server.client(UserInfo::new("system:node:a", ["system:nodes"]));
    let grown = json!({"status": {"capacity": {"storage": "2Gi"}}});
    send_json_request(&node, "PATCH", &format!("{claims}/c/status"), grown).await;

    // The next leader attaches the volume to the other node only after the driver has detached it
    // from the first node.
    cluster.change_leader().await;
    preemption::add_pod(&pods, "second", pod_spec_on_node("b"), &[]).await;
    wait_until_response_contains(client, &events, "already used by pod(s) first").await;
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    patch("/api/v1/nodes/a", json!({"spec": {"taints": [taint]}})).await;
    wait_until_response_contains(client, &events, "being detached from node a").await;
    assert!(
        client
            .request_text(http::Request::get(&attachment_b).body(Vec::new()).unwrap())
            .await
            .is_err()
    );
    patch(&attachment_a, json!({"metadata": {"finalizers": null}})).await;
    wait_until_response_contains(client, &attachment_b, "uid").await;
    cluster.stop().await;
}
