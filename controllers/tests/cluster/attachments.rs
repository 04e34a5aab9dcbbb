//! A CSI volume from its claim to a second node. The test plays the driver and the nodes.

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use serde_json::{Value, json};
use skiff_api::csi::{attachment_name, unique_name};
use skiff_apiserver::user::UserInfo;

use crate::{Cluster, eventually, hollow, preemption};

const DEFAULT: &str = "/api/v1/namespaces/default";
const STORAGE: &str = "/apis/storage.k8s.io/v1";

async fn send(client: &Client, method: &str, path: &str, body: Value) -> Value {
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let request = http::Request::builder().method(method).uri(path).header("content-type", media);
    client.request(request.body(body.to_string().into_bytes()).unwrap()).await.unwrap()
}

async fn shows(client: &Client, path: &str, part: &str) {
    eventually(&format!("{part} in {path}"), || async {
        let text = client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await;
        text.ok()?.contains(part).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_explained_attached_and_taken_from_a_node_out_of_service() {
    let mut cluster = Cluster::start().await;
    let client = &cluster.client.clone();
    let _scheduler = preemption::schedule(&cluster);
    let post = async |path: &str, body: Value| send(client, "POST", path, body).await;
    let patch = async |path: &str, body: Value| send(client, "PATCH", path, body).await;
    let events = format!("{DEFAULT}/events");
    let why = format!("{DEFAULT}/pods/first/scheduling");
    hollow::join(client, "a").await;
    hollow::join(client, "b").await;
    let status = json!({"allocatable": {"pods": "9"}, "volumesInUse": [unique_name("d", "h")]});
    patch("/api/v1/nodes/a/status", json!({"status": status})).await;
    shows(client, &format!("{DEFAULT}/serviceaccounts/default"), "uid").await;

    // The pod repeats the troubles of its claim.
    let claims = format!("{DEFAULT}/persistentvolumeclaims");
    let size = json!({"storage": "1Gi"});
    let spec = json!({"storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "resources": {"requests": size}});
    let claim = post(&claims, json!({"metadata": {"name": "c"}, "spec": spec})).await;
    let claim = json!({"kind": "PersistentVolumeClaim", "namespace": "default", "name": "c", "uid": claim["metadata"]["uid"]});
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let on = |node: &str| {
        json!({
            "nodeName": node, "containers": [{"name": "c", "image": "any"}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
        })
    };
    preemption::add_pod(&pods, "first", on(""), &[]).await;
    shows(client, &why, "kubectl get storageclasses").await;
    let class = json!({"metadata": {"name": "disk"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
    post(&format!("{STORAGE}/storageclasses"), class).await;
    shows(client, &format!("{DEFAULT}/pods/first"), "no answer from the provisioner d").await;
    let failed = json!({"metadata": {"name": "c.1"}, "involvedObject": claim, "type": "Warning", "reason": "ProvisioningFailed", "message": "pool is full"});
    post(&events, failed).await;
    shows(client, &why, "pool is full").await;

    // The volume is provisioned, attached and expanded.
    let spec = json!({
        "storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "capacity": size,
        "claimRef": claim, "csi": {"driver": "d", "volumeHandle": "h"},
    });
    post("/api/v1/persistentvolumes", json!({"metadata": {"name": "v"}, "spec": spec})).await;
    let [a, b] = ["a", "b"]
        .map(|node| format!("{STORAGE}/volumeattachments/{}", attachment_name("d", "h", node)));
    shows(client, &a, "uid").await;
    patch(&a, json!({"metadata": {"finalizers": ["external-attacher/d"]}})).await;
    patch(&format!("{a}/status"), json!({"status": {"attached": true}})).await;
    shows(client, "/api/v1/nodes/a", "devicePath").await;
    let node = cluster.server.client(UserInfo::new("system:node:a", ["system:nodes"]));
    let grown = json!({"status": {"capacity": {"storage": "2Gi"}}});
    send(&node, "PATCH", &format!("{claims}/c/status"), grown).await;

    // The next leader gives it to the other node only when the driver has detached it.
    cluster.change_leader().await;
    preemption::add_pod(&pods, "second", on("b"), &[]).await;
    shows(client, &events, "already used by pod(s) first").await;
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    patch("/api/v1/nodes/a", json!({"spec": {"taints": [taint]}})).await;
    shows(client, &events, "being detached from node a").await;
    assert!(client.request_text(http::Request::get(&b).body(Vec::new()).unwrap()).await.is_err());
    patch(&a, json!({"metadata": {"finalizers": null}})).await;
    shows(client, &b, "uid").await;
    cluster.stop().await;
}
