//! Tests node failures: a node becomes unreachable, its pods are evicted, and the node returns or
//! is deleted.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use skiff_api::node::condition;
use skiff_test_needs::scaled;

use crate::workloads::deployment;
use crate::{Cluster, eventually, fast_forward, hollow, typed};

fn ready_condition_status(node: &Node) -> Option<&str> {
    condition(node, "Ready").map(|ready| ready.status.as_str())
}

fn taint_keys_and_effects(node: &Node) -> Vec<String> {
    let taints = skiff_api::node::taints(node).iter();
    taints.map(|taint| format!("{}:{}", taint.key, taint.effect)).collect()
}

#[tokio::test]
async fn pods_of_an_unreachable_node_are_replaced() {
    let config = skiff_controllers::Config {
        node_monitor_grace: scaled(Duration::from_secs(5)),
        ..Default::default()
    };
    let cluster = Cluster::start_with_config(config).await;
    let client = &cluster.client;
    let (_, hollow_nodes) = hollow::start_two_nodes(client).await;
    let nodes: Api<Node> = Api::all(client.clone());
    let pod_cidrs = eventually("pod addresses", || async {
        let nodes = nodes.list(&ListParams::default()).await.unwrap().items;
        let pod_cidrs: Vec<String> =
            nodes.into_iter().filter_map(|node| node.spec?.pod_cidr).collect();
        (pod_cidrs.len() == 2).then_some(pod_cidrs)
    })
    .await;
    assert_ne!(pod_cidrs[0], pod_cidrs[1]);

    let heartbeats = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                hollow::send_heartbeat(&client, "node-2").await;
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        }
    });
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let mut web = deployment("web", 2, "web:1");
    let spec = web.spec.as_mut().unwrap().template.spec.as_mut().unwrap();
    spec.tolerations = typed(json!([
        { "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1 },
        { "key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1 },
    ]));
    hollow::send_heartbeat(client, "node-1").await;
    deployments.create(&PostParams::default(), &web).await.unwrap();

    let unreachable_node = eventually("the unreachable node", || async {
        let node = nodes.get("node-1").await.unwrap();
        (ready_condition_status(&node) == Some("Unknown")
            && taint_keys_and_effects(&node).len() == 2)
            .then_some(node)
    })
    .await;
    assert_eq!(
        taint_keys_and_effects(&unreachable_node),
        ["node.kubernetes.io/unreachable:NoSchedule", "node.kubernetes.io/unreachable:NoExecute"]
    );
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let count_pods_on = |pods: &[Pod], node: &str, is_terminating: bool| {
        let pods_on_node =
            pods.iter().filter(|pod| pod.spec.as_ref().unwrap().node_name.as_deref() == Some(node));
        pods_on_node
            .filter(|pod| pod.metadata.deletion_timestamp.is_some() == is_terminating)
            .count()
    };
    eventually("replacements", || async {
        let pods = pods.list(&ListParams::default()).await.unwrap().items;
        (count_pods_on(&pods, "node-2", false) == 2 && count_pods_on(&pods, "node-1", true) == 2)
            .then_some(())
    })
    .await;

    // The old pods are kept until 40 seconds after their node was deleted.
    nodes.delete("node-1", &DeleteParams::default()).await.unwrap();
    // Stop the heartbeats before Tokio's clock is advanced, because they use the wall clock. The
    // last remaining node keeps its pods even without heartbeats.
    heartbeats.abort();
    fast_forward(Duration::from_secs(30)).await;
    assert_eq!(pods.list(&ListParams::default()).await.unwrap().items.len(), 4);
    fast_forward(Duration::from_secs(10)).await;
    eventually("the lost pods to go", || async {
        (pods.list(&ListParams::default()).await.unwrap().items.len() == 2).then_some(())
    })
    .await;
    hollow_nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_loses_its_taints() {
    let config = skiff_controllers::Config {
        node_monitor_grace: scaled(Duration::from_millis(500)),
        ..Default::default()
    };
    let cluster = Cluster::start_with_config(config).await;
    let client = &cluster.client;
    let nodes: Api<Node> = Api::all(client.clone());
    hollow::register_node(client, "node-1").await;
    eventually("the missing heartbeat", || async {
        (ready_condition_status(&nodes.get("node-1").await.unwrap()) == Some("Unknown"))
            .then_some(())
    })
    .await;
    // No other node is ready, so the fault may not be on this node. The node therefore gets no
    // `NoExecute` taint, and nothing is evicted.
    eventually("its taint", || async {
        let taints = taint_keys_and_effects(&nodes.get("node-1").await.unwrap());
        (taints == ["node.kubernetes.io/unreachable:NoSchedule"]).then_some(())
    })
    .await;
    let returned_node = eventually("the taints to go", || async {
        let node = nodes.get("node-1").await.unwrap();
        // On a busy machine, the node's grace period may expire again before the taints are
        // removed.
        if ready_condition_status(&node) != Some("True") {
            hollow::send_heartbeat(client, "node-1").await;
        }
        (ready_condition_status(&node) == Some("True") && taint_keys_and_effects(&node).is_empty())
            .then_some(node)
    })
    .await;
    assert_eq!(returned_node.name_any(), "node-1");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pods_are_evicted_when_all_nodes_are_unreachable() {
    let config = skiff_controllers::Config {
        node_monitor_grace: scaled(Duration::from_secs(4)),
        ..Default::default()
    };
    let cluster = Cluster::start_with_config(config).await;
    let client = &cluster.client;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    deployments.create(&PostParams::default(), &deployment("web", 2, "web:1")).await.unwrap();
    let (_, hollow_nodes) = hollow::start_two_nodes(client).await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    eventually("two pods on nodes", || async {
        let pods = pods.list(&ListParams::default()).await.unwrap().items;
        let placed = pods.iter().filter(|pod| pod.spec.as_ref().unwrap().node_name.is_some());
        (placed.count() == 2).then_some(())
    })
    .await;
    // Without heartbeats, both nodes become unreachable, one after the other.
    let nodes: Api<Node> = Api::all(client.clone());
    eventually("two unreachable nodes that keep their pods", || async {
        let nodes = nodes.list(&ListParams::default()).await.unwrap().items;
        let is_unreachable_without_eviction = |node: &Node| {
            ready_condition_status(node) == Some("Unknown")
                && taint_keys_and_effects(node) == ["node.kubernetes.io/unreachable:NoSchedule"]
        };
        nodes.iter().all(is_unreachable_without_eviction).then_some(())
    })
    .await;
    let remaining_pods = pods.list(&ListParams::default()).await.unwrap().items;
    assert!(remaining_pods.iter().all(|pod| pod.metadata.deletion_timestamp.is_none()));
    hollow_nodes.abort();
    cluster.stop().await;
}
