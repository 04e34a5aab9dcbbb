//! Tests that workloads get their pods even if they have the longest names that the API accepts.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::statefulsets::{image_patch, patch_stateful_set, stateful_set, wait_until_settled};
use crate::workloads::{deployment, wait_for_rollout};
use crate::{Cluster, eventually, hollow, typed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workloads_with_long_names_get_pods() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let post = PostParams::default();
    let (_, nodes) = hollow::start_two_nodes(client).await;
    for name in ["a".repeat(57), "a".repeat(63)] {
        Api::namespaced(client.clone(), "default")
            .create(&post, &stateful_set(&name, 2))
            .await
            .unwrap();
        wait_until_settled(client, &name, 2).await;
        patch_stateful_set(client, &name, image_patch("db:2")).await;
        wait_until_settled(client, &name, 2).await;
    }

    let name = "b".repeat(253);
    let mut web = deployment("web", 1, "web:1");
    web.metadata.name = Some(name.clone());
    Api::namespaced(client.clone(), "default").create(&post, &web).await.unwrap();
    wait_for_rollout(client, &name).await;

    let spec = deployment("log", 1, "log:1").spec.unwrap();
    let log: DaemonSet = typed(json!({
        "metadata": { "name": name, "annotations": { "deprecated.daemonset.template.generation": "1" } },
        "spec": { "selector": spec.selector, "template": spec.template },
    }));
    Api::namespaced(client.clone(), "default").create(&post, &log).await.unwrap();
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let pod = eventually("a daemon's pod", || async {
        pods.list(&ListParams::default().labels("app=log")).await.unwrap().items.pop()
    })
    .await;
    assert_eq!(pod.labels()["pod-template-generation"], "1");
    nodes.abort();
    cluster.stop().await;
}
