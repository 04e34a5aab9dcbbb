//! Tests the hollow nodes that `skiff lab up --hollow` starts, together with the real scheduler.

use std::time::Instant;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use skiff_api::{node, pod};
use tokio_util::sync::CancellationToken;

use crate::workloads::deployment;
use crate::{Cluster, eventually, preemption, statefulsets, typed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hollow_nodes_run_pods() {
    // To measure a large cluster, set the number of nodes in the environment, such as
    // `HOLLOW=5000`.
    let count = std::env::var("HOLLOW").map_or(60, |count| count.parse().unwrap());
    let cluster = Cluster::start().await;
    let client = cluster.client.clone();
    let cancel = CancellationToken::new();
    let scheduler = preemption::start_scheduler(&cluster);
    let started_at = Instant::now();
    let hollow = tokio::spawn(skiff_agent::hollow::run(client.clone(), count, cancel.clone()));
    let nodes: Api<Node> = Api::all(client.clone());
    eventually("all nodes take pods", || async {
        let nodes = nodes.list(&ListParams::default()).await.unwrap().items;
        let ready =
            nodes.iter().filter(|node| node::is_ready(node) && node::taints(node).is_empty());
        (ready.count() == count as usize).then_some(())
    })
    .await;
    println!("{count} nodes up in {:?}", started_at.elapsed());

    let deployments = Api::namespaced(client.clone(), "default");
    deployments.create(&PostParams::default(), &deployment("web", 60, "any")).await.unwrap();
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let all = ListParams::default();
    let running = eventually("all pods are ready", || async {
        let pods = pods.list(&all).await.unwrap().items;
        (pods.iter().filter(|pod| pod::is_ready(pod)).count() == 60).then_some(pods)
    })
    .await;
    let addresses: std::collections::BTreeSet<String> =
        running.iter().filter_map(|pod| pod.status.as_ref()?.pod_ip.clone()).collect();
    assert_eq!(addresses.len(), 60, "each has its own address");

    let job: Job = typed(json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": "work" },
        "spec": { "completions": 3, "template": { "spec": {
            "restartPolicy": "Never", "containers": [{ "name": "c", "image": "any" }],
        } } },
    }));
    let jobs: Api<Job> = Api::namespaced(client.clone(), "default");
    jobs.create(&PostParams::default(), &job).await.unwrap();
    eventually("the job is done", || async {
        let job = jobs.get("work").await.unwrap();
        (job.status.unwrap_or_default().succeeded == Some(3)).then_some(())
    })
    .await;

    deployments.delete("web", &DeleteParams::background()).await.unwrap();
    eventually("its pods are gone", || async {
        let remaining_pods = pods.list(&all.clone().labels("app=web")).await.unwrap();
        remaining_pods.items.is_empty().then_some(())
    })
    .await;

    // Claims are bound and their volumes are deleted, although no real agent could respond.
    let mut db = statefulsets::stateful_set("db", 2);
    db.spec.as_mut().unwrap().persistent_volume_claim_retention_policy =
        typed(json!({ "whenDeleted": "Delete" }));
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    sets.create(&PostParams::default(), &db).await.unwrap();
    statefulsets::wait_until_settled(&client, "db", 2).await;
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    assert_eq!(volumes.list(&all).await.unwrap().items.len(), 2);
    sets.delete("db", &DeleteParams::background()).await.unwrap();
    eventually("its volumes are gone", || async {
        volumes.list(&all).await.unwrap().items.is_empty().then_some(())
    })
    .await;

    // A hollow node that was deleted does not register again.
    nodes.delete("hollow-1", &DeleteParams::default()).await.unwrap();
    let remaining_nodes = nodes.list(&all).await.unwrap();
    assert!(remaining_nodes.iter().all(|node| node.name_any() != "hollow-1"));
    cancel.cancel();
    hollow.await.unwrap();
    scheduler.abort();
    cluster.stop().await;
}
