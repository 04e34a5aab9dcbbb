//! Tests StatefulSets: the order of pods, updates during a change of the leader, claims, and
//! adoption.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use crate::{Cluster, eventually, hollow, typed};

const REVISION_LABEL: &str = "controller-revision-hash";

pub(crate) fn stateful_set(name: &str, replicas: i32) -> StatefulSet {
    typed(json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": name },
        "spec": {
            "replicas": replicas,
            "serviceName": name,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": { "containers": [{ "name": "main", "image": "db:1" }] },
            },
            "volumeClaimTemplates": [{
                "metadata": { "name": "data" },
                "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
            }],
        },
    }))
}

pub(crate) async fn patch_stateful_set(client: &Client, name: &str, patch: Value) {
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    api.patch(name, &PatchParams::default(), &Patch::Strategic(&patch)).await.unwrap();
}

pub(crate) fn image_patch(image: &str) -> Value {
    json!({ "spec": { "template": { "spec": { "containers": [{ "name": "main", "image": image }] } } } })
}

/// Waits until all pods of the StatefulSet are available, and `updated` of these pods have the
/// newest template.
pub(crate) async fn wait_until_settled(client: &Client, name: &str, updated: i32) -> StatefulSet {
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    eventually(&format!("{updated} updated pods of {name}"), || async {
        let set = api.get(name).await.unwrap();
        let replicas = set.spec.as_ref().unwrap().replicas;
        let status = set.status.clone().unwrap_or_default();
        let is_settled = status.observed_generation == set.metadata.generation
            && Some(status.replicas) == replicas
            && status.available_replicas == replicas
            && status.updated_replicas == Some(updated);
        is_settled.then_some(set)
    })
    .await
}

/// Returns the UID and the image of each pod of a StatefulSet. The key is the pod's name.
async fn pod_uids_and_images(client: &Client, set: &str) -> BTreeMap<String, (String, String)> {
    let api: Api<Pod> = Api::namespaced(client.clone(), "default");
    let listed = api.list(&ListParams::default().labels(&format!("app={set}"))).await.unwrap();
    let to_entry = |pod: Pod| {
        let image = pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        (pod.name_any(), (pod.uid().unwrap(), image))
    };
    listed.into_iter().map(to_entry).collect()
}

async fn list_claim_names(client: &Client) -> Vec<String> {
    let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), "default");
    api.list(&ListParams::default()).await.unwrap().iter().map(ResourceExt::name_any).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateful_set_updates_rolls_back_and_scales() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client.clone();
    let (hollow_state, nodes) = hollow::start_two_nodes(&client).await;
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");

    sets.create(&PostParams::default(), &stateful_set("db", 3)).await.unwrap();
    let first = wait_until_settled(&client, "db", 3).await.status.unwrap();
    assert_eq!(first.current_revision, first.update_revision);
    assert_eq!(list_claim_names(&client).await, ["data-db-0", "data-db-1", "data-db-2"]);
    let api: Api<Pod> = Api::namespaced(client.clone(), "default");
    let second = api.get("db-1").await.unwrap();
    assert_eq!(second.labels()["apps.kubernetes.io/pod-index"], "1");
    assert_eq!(Some(&second.labels()[REVISION_LABEL]), first.current_revision.as_ref());

    // First update only one canary pod. Then update the other pods while the leader changes.
    patch_stateful_set(
        &client,
        "db",
        json!({ "spec": { "updateStrategy": { "rollingUpdate": { "partition": 2 } } } }),
    )
    .await;
    patch_stateful_set(&client, "db", image_patch("db:2")).await;
    let canary = wait_until_settled(&client, "db", 1).await.status.unwrap();
    assert_eq!(
        (canary.current_revision, canary.current_replicas),
        (first.current_revision, Some(2))
    );
    let images = |pods: &BTreeMap<String, (String, String)>| {
        pods.values().map(|(_, image)| image.clone()).collect::<Vec<_>>()
    };
    assert_eq!(images(&pod_uids_and_images(&client, "db").await), ["db:1", "db:1", "db:2"]);
    hollow_state.reset_min_and_max();
    patch_stateful_set(
        &client,
        "db",
        json!({ "spec": { "updateStrategy": { "rollingUpdate": { "partition": 0 } } } }),
    )
    .await;
    cluster.change_leader().await;
    wait_until_settled(&client, "db", 3).await;
    assert_eq!(images(&pod_uids_and_images(&client, "db").await), ["db:2"; 3]);
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 6, "each pod was replaced once");
    assert_eq!(*hollow_state.min_ready_pods.lock().unwrap(), Some(2), "one at a time");

    // Roll back by restoring the old template, as `kubectl rollout undo` does.
    patch_stateful_set(&client, "db", image_patch("db:1")).await;
    let rolled_back = wait_until_settled(&client, "db", 3).await;
    let revisions: Api<ControllerRevision> = Api::namespaced(client.clone(), "default");
    let history = revisions.list(&ListParams::default()).await.unwrap();
    let mut numbers: Vec<i64> = history.iter().map(|revision| revision.revision).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [2, 3], "the first one came back");
    let newest = history.iter().find(|revision| revision.revision == 3).unwrap();
    assert_eq!(rolled_back.status.unwrap().current_revision, Some(newest.name_any()));

    let retention = json!({ "whenScaled": "Delete", "whenDeleted": "Retain" });
    patch_stateful_set(
        &client,
        "db",
        json!({ "spec": { "replicas": 1, "persistentVolumeClaimRetentionPolicy": retention } }),
    )
    .await;
    wait_until_settled(&client, "db", 1).await;
    eventually("the claims of surplus pods go with them", || async {
        (list_claim_names(&client).await == ["data-db-0"]).then_some(())
    })
    .await;

    let events: Api<Event> = Api::namespaced(client.clone(), "default");
    let events = events.list(&ListParams::default()).await.unwrap();
    let assert_event = |reason: &str, message: &str| {
        let is_expected_event = |event: &Event| {
            event.reason.as_deref() == Some(reason) && event.message.as_deref() == Some(message)
        };
        assert!(events.iter().any(is_expected_event), "{reason}: {message}");
    };
    assert_event("SuccessfulCreate", "Create Claim data-db-0 Pod db-0 in StatefulSet db success");
    assert_event("SuccessfulCreate", "Create Pod db-0 in StatefulSet db successful");
    assert_event("SuccessfulDelete", "Delete Pod db-2 in StatefulSet db successful");
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateful_set_adopts_pods_and_replaces_evicted_ones() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    let mut parallel = stateful_set("db", 2);
    parallel.spec.as_mut().unwrap().pod_management_policy = Some("Parallel".into());
    sets.create(&PostParams::default(), &parallel).await.unwrap();
    wait_until_settled(client, "db", 2).await;

    let before = pod_uids_and_images(client, "db").await;
    let orphan = DeleteParams {
        propagation_policy: Some(kube::api::PropagationPolicy::Orphan),
        ..DeleteParams::default()
    };
    sets.delete("db", &orphan).await.unwrap();
    eventually("the set is gone", || async {
        sets.get_opt("db").await.unwrap().is_none().then_some(())
    })
    .await;
    sets.create(&PostParams::default(), &parallel).await.unwrap();
    wait_until_settled(client, "db", 2).await;
    assert_eq!(pod_uids_and_images(client, "db").await, before, "the new set has the old pods");

    // Report the pod as evicted, in the same way as a node would.
    let api: Api<Pod> = Api::namespaced(client.clone(), "default");
    let evicted = json!({ "status": { "phase": "Failed", "reason": "Evicted" } });
    api.patch_status("db-1", &PatchParams::default(), &Patch::Merge(&evicted)).await.unwrap();
    eventually("another pod takes its place", || async {
        let current_pods = pod_uids_and_images(client, "db").await;
        let replaced = current_pods.get("db-1").is_some_and(|pod| *pod != before["db-1"]);
        (replaced && current_pods["db-0"] == before["db-0"]).then_some(())
    })
    .await;
    wait_until_settled(client, "db", 2).await;
    nodes.abort();
    cluster.stop().await;
}
