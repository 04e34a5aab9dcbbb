//! Tests that the usage in a ResourceQuota's status is updated when objects are created or deleted,
//! and when pods finish.

use k8s_openapi::api::core::v1::{ConfigMap, Pod, ResourceQuota};
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::{Cluster, eventually, typed};

async fn wait_for_quota_usage(api: &Api<ResourceQuota>, expected: Value) {
    eventually(&format!("usage {expected}"), || async {
        let quota = serde_json::to_value(api.get("q").await.unwrap()).unwrap();
        let has_current_limits = quota["status"]["hard"] == quota["spec"]["hard"];
        (has_current_limits && quota["status"]["used"] == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_of_a_quota_follows_creations_and_deletions() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let quotas: Api<ResourceQuota> = Api::namespaced(client.clone(), "default");
    let quota: ResourceQuota = typed(json!({
        "metadata": { "name": "q" },
        "spec": { "hard": { "pods": "3", "requests.cpu": "1", "configmaps": "5", "count/leases.coordination.k8s.io": "1", "count/things.example.com": "1" } },
    }));
    quotas.create(&PostParams::default(), &quota).await.unwrap();
    // The usage includes the ConfigMap `kube-root-ca.crt`, which already exists or will soon be
    // created.
    let usage = |pods: &str, cpu: &str, maps: &str| json!({ "pods": pods, "requests.cpu": cpu, "configmaps": maps, "count/leases.coordination.k8s.io": "0" });
    wait_for_quota_usage(&quotas, usage("0", "0", "1")).await;

    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    for name in ["a", "b"] {
        let pod: Pod = typed(json!({
            "metadata": { "name": name },
            "spec": { "containers": [{ "name": "c", "image": "x", "resources": { "requests": { "cpu": "200m" } } }] },
        }));
        pods.create(&PostParams::default(), &pod).await.unwrap();
    }
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let map: ConfigMap = typed(json!({ "metadata": { "name": "m" } }));
    maps.create(&PostParams::default(), &map).await.unwrap();
    wait_for_quota_usage(&quotas, usage("2", "400m", "2")).await;

    let done = json!({ "status": { "phase": "Succeeded" } });
    pods.patch_status("a", &PatchParams::default(), &Patch::Merge(done)).await.unwrap();
    wait_for_quota_usage(&quotas, usage("1", "200m", "2")).await;
    pods.delete("b", &DeleteParams::default().grace_period(0)).await.unwrap();
    maps.delete("m", &DeleteParams::default()).await.unwrap();
    wait_for_quota_usage(&quotas, usage("0", "0", "1")).await;

    let lower_limits = json!({ "spec": { "hard": { "requests.cpu": null, "pods": "1" } } });
    quotas.patch("q", &PatchParams::default(), &Patch::Merge(lower_limits)).await.unwrap();
    let remaining_usage =
        json!({ "pods": "0", "configmaps": "1", "count/leases.coordination.k8s.io": "0" });
    wait_for_quota_usage(&quotas, remaining_usage).await;
    cluster.stop().await;
}
