//! Tests Deployments, DaemonSets, Jobs, and the endpoints of Services.

use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Event, Pod, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use skiff_test_needs::scaled;

use crate::statefulsets::image_patch;
use crate::{Cluster, eventually, hollow, typed};

pub(crate) fn deployment(name: &str, replicas: i32, image: &str) -> Deployment {
    typed(json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": { "containers": [{ "name": "main", "image": image, "ports": [{ "name": "http", "containerPort": 8080 }] }] },
            },
        },
    }))
}

pub(crate) async fn wait_for_rollout(client: &Client, name: &str) -> Deployment {
    let api: Api<Deployment> = Api::namespaced(client.clone(), "default");
    eventually(&format!("rollout of {name}"), || async {
        let deployment = api.get(name).await.unwrap();
        let desired = deployment.spec.as_ref().unwrap().replicas.unwrap();
        let status = deployment.status.clone().unwrap_or_default();
        let counts = [
            status.replicas,
            status.updated_replicas,
            status.available_replicas,
            status.ready_replicas,
        ];
        let settled = counts.iter().all(|count| count.unwrap_or(0) == desired)
            && status.observed_generation == deployment.metadata.generation
            && status.terminating_replicas == Some(0);
        settled.then_some(deployment)
    })
    .await
}

async fn patch_deployment(client: &Client, name: &str, patch: Value) {
    let api: Api<Deployment> = Api::namespaced(client.clone(), "default");
    api.patch(name, &PatchParams::default(), &Patch::Strategic(&patch)).await.unwrap();
}

fn progressing_reason(deployment: &Deployment) -> String {
    let conditions = deployment.status.as_ref().unwrap().conditions.as_ref().unwrap();
    let progressing = conditions.iter().find(|condition| condition.type_ == "Progressing");
    progressing.unwrap().reason.clone().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_rolls_out_rolls_back_and_scales() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (hollow_state, nodes) = hollow::start_two_nodes(client).await;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let sets: Api<ReplicaSet> = Api::namespaced(client.clone(), "default");

    deployments.create(&PostParams::default(), &deployment("web", 4, "web:1")).await.unwrap();
    let first = wait_for_rollout(client, "web").await;
    assert_eq!(first.annotations()["deployment.kubernetes.io/revision"], "1");
    assert_eq!(first.metadata.generation, Some(1), "that annotation is no change of the user");
    assert_eq!(progressing_reason(&first), "NewReplicaSetAvailable");
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 4, "no pod was made twice");

    // Roll out a new image. The strategy allows one extra pod, and no unavailable pod.
    hollow_state.reset_min_and_max();
    patch_deployment(client, "web", image_patch("web:2")).await;
    let second = wait_for_rollout(client, "web").await;
    assert_eq!(second.annotations()["deployment.kubernetes.io/revision"], "2");
    assert_eq!(*hollow_state.min_ready_pods.lock().unwrap(), Some(4));
    assert_eq!(*hollow_state.max_live_pods.lock().unwrap(), 5);
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 8, "each pod was replaced once");

    // Roll back by restoring the old template, as `kubectl rollout undo` does.
    patch_deployment(client, "web", image_patch("web:1")).await;
    let third = wait_for_rollout(client, "web").await;
    assert_eq!(third.annotations()["deployment.kubernetes.io/revision"], "3");
    let history: Vec<(String, i32)> = sets
        .list(&ListParams::default())
        .await
        .unwrap()
        .into_iter()
        .map(|set| {
            (
                set.annotations()["deployment.kubernetes.io/revision"].clone(),
                set.spec.unwrap().replicas.unwrap(),
            )
        })
        .collect();
    assert_eq!(history.len(), 2, "the old set came back: {history:?}");
    assert!(
        history.contains(&("3".into(), 4)) && history.contains(&("2".into(), 0)),
        "{history:?}"
    );

    patch_deployment(client, "web", json!({ "spec": { "replicas": 7 } })).await;
    wait_for_rollout(client, "web").await;
    patch_deployment(client, "web", json!({ "spec": { "replicas": 2 } })).await;
    wait_for_rollout(client, "web").await;

    let events: Api<Event> = Api::namespaced(client.clone(), "default");
    eventually("scaling events", || async {
        let messages: Vec<String> = events
            .list(&ListParams::default())
            .await
            .unwrap()
            .into_iter()
            .filter_map(|event| event.message)
            .collect();
        let has_scaling_event = |suffix: &str| {
            messages
                .iter()
                .any(|message| message.starts_with("Scaled ") && message.ends_with(suffix))
        };
        (has_scaling_event("from 0 to 4")
            && has_scaling_event("from 4 to 7")
            && has_scaling_event("from 7 to 2"))
        .then_some(())
    })
    .await;
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_rollout_keeps_the_old_pods() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (hollow_state, nodes) = hollow::start_two_nodes(client).await;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let mut web = deployment("web", 3, "web:1");
    web.spec.as_mut().unwrap().progress_deadline_seconds = Some(2);
    deployments.create(&PostParams::default(), &web).await.unwrap();
    wait_for_rollout(client, "web").await;

    hollow_state.keep_pods_pending.store(true, Ordering::Relaxed);
    hollow_state.reset_min_and_max();
    patch_deployment(client, "web", image_patch("web:broken")).await;
    let stalled = eventually("the deadline", || async {
        let web = deployments.get("web").await.unwrap();
        (progressing_reason(&web) == "ProgressDeadlineExceeded").then_some(web)
    })
    .await;
    assert_eq!(stalled.status.unwrap().available_replicas, Some(3));
    assert_eq!(*hollow_state.max_live_pods.lock().unwrap(), 4);

    hollow_state.keep_pods_pending.store(false, Ordering::Relaxed);
    patch_deployment(client, "web", image_patch("web:1")).await;
    let rolled_back = wait_for_rollout(client, "web").await;
    assert_eq!(progressing_reason(&rolled_back), "NewReplicaSetAvailable");
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_follow_the_pods() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let service: Service = typed(json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web", "labels": { "team": "shop" } },
        "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80, "targetPort": "http" }] },
    }));
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    services.create(&PostParams::default(), &service).await.unwrap();
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    deployments.create(&PostParams::default(), &deployment("web", 3, "web:1")).await.unwrap();
    wait_for_rollout(client, "web").await;

    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let web_slices = ListParams::default().labels("kubernetes.io/service-name=web");
    let slices_with_ready_endpoints = |count: usize| {
        let slices = slices.clone();
        let web_slices = web_slices.clone();
        async move {
            let slices = slices.list(&web_slices).await.unwrap().items;
            let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
            let ready = endpoints
                .filter(|endpoint| endpoint.conditions.as_ref().unwrap().ready == Some(true))
                .count();
            let has_target_port = slices
                .iter()
                .any(|slice| slice.ports.iter().flatten().any(|port| port.port == Some(8080)));
            (ready == count && (has_target_port || count == 0)).then_some(slices.len())
        }
    };
    assert_eq!(eventually("three endpoints", || slices_with_ready_endpoints(3)).await, 1);
    let endpoints: Api<Endpoints> = Api::namespaced(client.clone(), "default");
    eventually("the same in Endpoints", || async {
        let endpoints = endpoints.get_opt("web").await.unwrap()?;
        let subsets = endpoints.subsets.unwrap_or_default();
        (subsets.first()?.addresses.as_ref()?.len() == 3).then_some(())
    })
    .await;

    // A terminating pod stops being a ready endpoint before the pod has exited.
    nodes.abort();
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let victim = pods.list(&ListParams::default()).await.unwrap().items[0].name_any();
    pods.delete(&victim, &DeleteParams::default()).await.unwrap();
    eventually("two endpoints", || slices_with_ready_endpoints(2)).await;
    assert!(pods.get_opt(&victim).await.unwrap().is_some(), "it still runs");

    // The EndpointSlices are deleted together with their Service.
    services.delete("web", &DeleteParams::default()).await.unwrap();
    eventually("no slices", || async {
        slices.list(&web_slices).await.unwrap().items.is_empty().then_some(())
    })
    .await;
    eventually("no Endpoints", || async {
        endpoints.get_opt("web").await.unwrap().is_none().then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hand_made_endpoints_become_slices() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let service = json!({ "metadata": { "name": "db" }, "spec": { "ports": [{ "port": 5432 }] } });
    let service = typed(service);
    services.create(&PostParams::default(), &service).await.unwrap();
    let endpoints: Api<Endpoints> = Api::namespaced(client.clone(), "default");
    let subsets_with_address = |ip: &str| json!({ "subsets": [{ "addresses": [{ "ip": ip }], "ports": [{ "port": 5432 }] }] });
    let mut written = subsets_with_address("192.0.2.7");
    written["metadata"] = json!({ "name": "db" });
    let written = typed(written);
    endpoints.create(&PostParams::default(), &written).await.unwrap();

    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let mirrored = ListParams::default().labels(
        "kubernetes.io/service-name=db,\
         endpointslice.kubernetes.io/managed-by=endpointslicemirroring-controller.k8s.io",
    );
    let slices_have_addresses = |expected: Vec<&'static str>| {
        let slices = slices.clone();
        let mirrored = mirrored.clone();
        async move {
            let slices = slices.list(&mirrored).await.unwrap().items;
            let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
            let ips: Vec<&String> = endpoints.flat_map(|endpoint| &endpoint.addresses).collect();
            (ips == expected).then_some(())
        }
    };
    eventually("the address", || slices_have_addresses(vec!["192.0.2.7"])).await;
    let moved = Patch::Merge(subsets_with_address("192.0.2.8"));
    endpoints.patch("db", &PatchParams::default(), &moved).await.unwrap();
    eventually("the new address", || slices_have_addresses(vec!["192.0.2.8"])).await;
    services.delete("db", &DeleteParams::default()).await.unwrap();
    assert_eq!(endpoints.get_opt("db").await.unwrap(), None, "they go with their Service");
    eventually("no slice", || async {
        slices.list(&mirrored).await.unwrap().items.is_empty().then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_settled_cluster_writes_nothing() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (hollow_state, nodes) = hollow::start_two_nodes(client).await;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    deployments.create(&PostParams::default(), &deployment("web", 15, "web:1")).await.unwrap();
    wait_for_rollout(client, "web").await;
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 15, "no pod was made twice");
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "kube-public");
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-public");
    eventually("the default objects of the namespace", || async {
        let default_objects = (
            accounts.get_opt("default").await.unwrap(),
            maps.get_opt("kube-root-ca.crt").await.unwrap(),
        );
        matches!(default_objects, (Some(_), Some(_))).then_some(())
    })
    .await;
    let before = eventually("the last events", || async {
        let before = cluster.store.revision();
        tokio::time::sleep(scaled(Duration::from_secs(1))).await;
        (cluster.store.revision() == before).then_some(before)
    })
    .await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.store.revision(), before);
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_runs_on_every_node_and_is_updated() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (hollow_state, nodes) = hollow::start_two_nodes(client).await;
    let set: DaemonSet = typed(json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": "log" },
        "spec": {
            "selector": { "matchLabels": { "app": "log" } },
            "template": {
                "metadata": { "labels": { "app": "log" } },
                "spec": { "containers": [{ "name": "main", "image": "log:1" }] },
            },
        },
    }));
    let sets: Api<DaemonSet> = Api::namespaced(client.clone(), "default");
    sets.create(&PostParams::default(), &set).await.unwrap();
    let settled = |generation: i64| {
        let sets = sets.clone();
        async move {
            let set = sets.get("log").await.unwrap();
            let status = set.status?;
            let counts = [status.updated_number_scheduled, status.number_available];
            let done = counts == [Some(2); 2] && status.observed_generation == Some(generation);
            done.then_some(())
        }
    };
    eventually("a pod on each node", || settled(1)).await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let mut node_names: Vec<String> = pods
        .list(&ListParams::default())
        .await
        .unwrap()
        .into_iter()
        .filter_map(|pod| pod.spec?.node_name)
        .collect();
    node_names.sort();
    assert_eq!(node_names, ["node-1", "node-2"]);

    hollow_state.reset_min_and_max();
    let update = image_patch("log:2");
    sets.patch("log", &PatchParams::default(), &Patch::Strategic(&update)).await.unwrap();
    eventually("the update", || settled(2)).await;
    assert_eq!(*hollow_state.min_ready_pods.lock().unwrap(), Some(1), "one at a time");
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 4, "each pod was replaced once");
    let revisions: Api<ControllerRevision> = Api::namespaced(client.clone(), "default");
    assert_eq!(revisions.list(&ListParams::default()).await.unwrap().items.len(), 2);

    // Delete the DaemonSet, but orphan its pods. This is how users change a selector without losing
    // the pods.
    sets.delete("log", &DeleteParams::orphan()).await.unwrap();
    eventually("the set to go", || async {
        sets.get_opt("log").await.unwrap().is_none().then_some(())
    })
    .await;
    let mut set = set;
    set.spec.as_mut().unwrap().template.spec.as_mut().unwrap().containers[0].image =
        Some("log:2".into());
    sets.create(&PostParams::default(), &set).await.unwrap();
    eventually("the new set to take the pods over", || settled(1)).await;
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 4, "they are the same pods");
    sets.patch("log", &PatchParams::default(), &Patch::Strategic(&image_patch("log:3")))
        .await
        .unwrap();
    eventually("another update", || settled(2)).await;
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_counts_each_pod_once() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (hollow_state, nodes) = hollow::start_two_nodes(client).await;
    hollow_state.finish_pods_at_once.store(true, Ordering::Relaxed);
    let job: Job = typed(json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": "sum" },
        "spec": {
            "completions": 5, "parallelism": 2, "ttlSecondsAfterFinished": 3,
            "template": { "spec": { "restartPolicy": "Never", "containers": [{ "name": "main", "image": "sum:1" }] } },
        },
    }));
    let jobs: Api<Job> = Api::namespaced(client.clone(), "default");
    jobs.create(&PostParams::default(), &job).await.unwrap();
    let status = eventually("the job's end", || async {
        let status = jobs.get("sum").await.unwrap().status?;
        status.completion_time.is_some().then_some(status)
    })
    .await;
    assert_eq!((status.succeeded, status.failed, status.active), (Some(5), None, None));
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 5);
    eventually("the finished job to go", || async {
        jobs.get_opt("sum").await.unwrap().is_none().then_some(())
    })
    .await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    eventually("its pods to go", || async {
        pods.list(&ListParams::default()).await.unwrap().items.is_empty().then_some(())
    })
    .await;
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_a_deleted_job_are_deleted_or_orphaned() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let jobs: Api<Job> = Api::namespaced(client.clone(), "default");
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let start_job = async |name: &str| {
        let job: Job = typed(json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": name },
            "spec": { "completions": 2, "parallelism": 2, "template": {
                "spec": { "restartPolicy": "Never", "containers": [{ "name": "main", "image": "sum:1" }] },
            }},
        }));
        jobs.create(&PostParams::default(), &job).await.unwrap();
        eventually("two running pods", || async {
            let status = jobs.get(name).await.unwrap().status?;
            (status.ready == Some(2)).then_some(())
        })
        .await;
    };
    let wait_until_job_is_deleted = async |name: &str| {
        eventually("the job to go", || async {
            jobs.get_opt(name).await.unwrap().is_none().then_some(())
        })
        .await;
    };

    start_job("cut-short").await;
    jobs.delete("cut-short", &DeleteParams::background()).await.unwrap();
    wait_until_job_is_deleted("cut-short").await;
    eventually("its pods to go", || async {
        pods.list(&ListParams::default()).await.unwrap().items.is_empty().then_some(())
    })
    .await;

    // Orphaned pods lose their finalizer, so that they can be deleted.
    start_job("let-go").await;
    jobs.delete("let-go", &DeleteParams::orphan()).await.unwrap();
    wait_until_job_is_deleted("let-go").await;
    let released_pods = eventually("its pods to be free", || async {
        let remaining_pods = pods.list(&ListParams::default()).await.unwrap().items;
        remaining_pods
            .iter()
            .all(|pod| pod.finalizers().is_empty() && pod.owner_references().is_empty())
            .then_some(remaining_pods)
    })
    .await;
    assert_eq!(released_pods.len(), 2);
    nodes.abort();
    cluster.stop().await;
}
