//! Tests HorizontalPodAutoscalers on a cluster without agents. The minimum and the maximum are
//! enforced, and the conditions report that there are no metrics.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use crate::workloads::deployment;
use crate::{Cluster, eventually, hollow, typed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_autoscaler_keeps_its_target_within_bounds() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let autoscalers: Api<HorizontalPodAutoscaler> = Api::namespaced(client.clone(), "default");
    deployments.create(&PostParams::default(), &deployment("web", 1, "web:1")).await.unwrap();
    let autoscaler: HorizontalPodAutoscaler = typed(json!({
        "metadata": { "name": "web" },
        "spec": { "minReplicas": 2, "maxReplicas": 4,
            "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "web" } },
    }));
    autoscalers.create(&PostParams::default(), &autoscaler).await.unwrap();
    let wait_for_replicas = async |expected| {
        eventually(&format!("{expected} replicas"), || async {
            let spec = deployments.get("web").await.unwrap().spec.unwrap();
            (spec.replicas == Some(expected)).then_some(())
        })
        .await;
    };
    let wait_for_condition = async |type_: &str, expected: &str| {
        eventually(&format!("{type_}: {expected}"), || async {
            let conditions = autoscalers.get("web").await.unwrap().status?.conditions?;
            let condition = conditions.into_iter().find(|condition| condition.type_ == type_)?;
            (condition.reason.as_deref() == Some(expected)).then_some(())
        })
        .await;
    };
    wait_for_replicas(2).await;
    wait_for_condition("AbleToScale", "SucceededRescale").await;

    // A change of the spec queues a pass at once, without waiting for the sync period.
    let params = PatchParams::default();
    let patch = async |patch| {
        autoscalers.patch("web", &params, &Patch::Merge(patch)).await.unwrap();
    };
    patch(json!({ "spec": { "maxReplicas": 5 } })).await;
    wait_for_condition("ScalingActive", "FailedGetResourceMetric").await;
    patch(json!({ "spec": { "minReplicas": 1, "maxReplicas": 1 } })).await;
    wait_for_replicas(1).await;
    patch(json!({ "spec": { "scaleTargetRef": { "name": "other" } } })).await;
    wait_for_condition("AbleToScale", "FailedGetScale").await;
    nodes.abort();
    cluster.stop().await;
}
