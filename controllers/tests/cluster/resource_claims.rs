//! Tests pods that refer to ResourceClaims, with the real scheduler.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use kube::Api;
use kube::api::PostParams;
use serde_json::json;

use crate::{Cluster, eventually, preemption, typed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_waits_for_its_claims_and_templates() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let post = PostParams::default();
    let scheduler = preemption::start_scheduler(&cluster);
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let pod = typed(json!({ "metadata": { "name": "p" }, "spec": {
        "containers": [{ "name": "c", "image": "any" }],
        "resourceClaims": [
            { "name": "a", "resourceClaimName": "gpu" },
            { "name": "b", "resourceClaimTemplateName": "gpu" },
        ],
    } }));
    eventually("the pod is admitted", || async { pods.create(&post, &pod).await.ok() }).await;
    let waits_for = async |reason: &str| {
        eventually(reason, || async {
            let pod = pods.get("p").await.unwrap();
            let message = skiff_api::pod::condition(&pod, "PodScheduled")?.message.as_ref()?;
            message.contains(reason).then_some(())
        })
        .await;
    };
    waits_for("could not find ResourceClaim \"default/gpu\"").await;
    let claim: ResourceClaim = typed(json!({ "metadata": { "name": "gpu" }, "spec": {} }));
    Api::namespaced(client.clone(), "default").create(&post, &claim).await.unwrap();
    waits_for("could not find ResourceClaimTemplate").await;
    let template: ResourceClaimTemplate =
        typed(json!({ "metadata": { "name": "gpu" }, "spec": { "spec": {} } }));
    Api::namespaced(client.clone(), "default").create(&post, &template).await.unwrap();
    waits_for("no nodes available").await;
    scheduler.abort();
    cluster.stop().await;
}
