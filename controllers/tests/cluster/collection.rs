//! Tests of garbage collection: deleting owners and their dependents, and deleting namespaces.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod, ServiceAccount};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use skiff_api::upgrade::VALIDATED_SINCE;

use crate::workloads::deployment;
use crate::{Cluster, eventually, hollow, typed};

async fn wait_for_pod_count(client: &Client, namespace: &str, expected_count: usize) {
    let api: Api<Pod> = Api::namespaced(client.clone(), namespace);
    eventually("pods", || async {
        (api.list(&ListParams::default()).await.unwrap().items.len() == expected_count)
            .then_some(())
    })
    .await;
}

async fn list_replica_sets(client: &Client) -> Vec<ReplicaSet> {
    let api: Api<ReplicaSet> = Api::namespaced(client.clone(), "default");
    api.list(&ListParams::default()).await.unwrap().items
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dependents_are_deleted_with_their_owner() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    for (name, params) in
        [("back", DeleteParams::background()), ("fore", DeleteParams::foreground())]
    {
        deployments.create(&PostParams::default(), &deployment(name, 2, "web:1")).await.unwrap();
        wait_for_pod_count(client, "default", 2).await;
        deployments.delete(name, &params).await.unwrap();
        eventually(name, || async {
            let gone = deployments.get_opt(name).await.unwrap().is_none()
                && list_replica_sets(client).await.is_empty();
            gone.then_some(())
        })
        .await;
        wait_for_pod_count(client, "default", 0).await;
    }
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphans_stay_and_are_adopted() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    deployments.create(&PostParams::default(), &deployment("web", 2, "web:1")).await.unwrap();
    wait_for_pod_count(client, "default", 2).await;
    deployments.delete("web", &DeleteParams::orphan()).await.unwrap();
    eventually("the orphaned set", || async {
        let gone = deployments.get_opt("web").await.unwrap().is_none();
        let sets = list_replica_sets(client).await;
        (gone && sets.len() == 1 && sets[0].owner_references().is_empty()).then_some(())
    })
    .await;
    wait_for_pod_count(client, "default", 2).await;

    let adopter =
        deployments.create(&PostParams::default(), &deployment("web", 2, "web:1")).await.unwrap();
    eventually("adoption", || async {
        let sets = list_replica_sets(client).await;
        let adopted = sets.len() == 1
            && sets[0]
                .owner_references()
                .iter()
                .any(|owner| Some(&owner.uid) == adopter.metadata.uid.as_ref());
        adopted.then_some(())
    })
    .await;
    wait_for_pod_count(client, "default", 2).await;
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn references_to_missing_owners_are_removed() {
    let cluster = Cluster::start().await;
    let maps: Api<ConfigMap> = Api::namespaced(cluster.client.clone(), "default");
    let create = |name: &'static str, owners: serde_json::Value| {
        let map = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name, "ownerReferences": owners } });
        let maps = maps.clone();
        let map = serde_json::from_value::<ConfigMap>(map).unwrap();
        async move { maps.create(&PostParams::default(), &map).await.unwrap() }
    };
    let owner = create("owner", json!([])).await;
    let existing_owner = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid });
    let missing_owner = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": "00000000-0000-0000-0000-000000000000" });
    let lower_case = json!({ "apiVersion": "v1", "kind": "configmap", "name": "x", "uid": "1" });
    create("both", json!([existing_owner, missing_owner, lower_case])).await;
    create("only-lost", json!([missing_owner])).await;
    eventually("the object without an owner to go", || async {
        maps.get_opt("only-lost").await.unwrap().is_none().then_some(())
    })
    .await;
    eventually("the useless reference to go", || async {
        (maps.get("both").await.unwrap().owner_references().len() == 1).then_some(())
    })
    .await;

    // The dependent is deleted first, although its remaining reference does not set
    // `blockOwnerDeletion`. A finalizer keeps the owner from being removed meanwhile.
    let add_finalizer = Patch::Merge(json!({ "metadata": { "finalizers": ["example.com/hold"] } }));
    maps.patch("owner", &PatchParams::default(), &add_finalizer).await.unwrap();
    maps.delete("owner", &DeleteParams::foreground()).await.unwrap();
    eventually("the dependent to go before its owner", || async {
        maps.get_opt("both").await.unwrap().is_none().then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_deleted_after_its_content() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let (_, nodes) = hollow::start_two_nodes(client).await;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let shop: Namespace =
        typed(json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "shop" } }));
    namespaces.create(&PostParams::default(), &shop).await.unwrap();
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "shop");
    deployments.create(&PostParams::default(), &deployment("web", 3, "web:1")).await.unwrap();
    wait_for_pod_count(client, "shop", 3).await;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "shop");
    let map_with_finalizer: ConfigMap = typed(json!({ "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": { "name": "held", "finalizers": ["example.com/hold"] } }));
    maps.create(&PostParams::default(), &map_with_finalizer).await.unwrap();

    namespaces.delete("shop", &DeleteParams::default()).await.unwrap();
    eventually("the condition that names the finalizer", || async {
        let shop = namespaces.get("shop").await.unwrap();
        let conditions = shop.status.and_then(|status| status.conditions).unwrap_or_default();
        let remaining = conditions
            .iter()
            .find(|condition| condition.type_ == "NamespaceFinalizersRemaining")?;
        remaining
            .message
            .as_ref()?
            .contains("example.com/hold in 1 resource instances")
            .then_some(())
    })
    .await;
    assert!(deployments.list(&ListParams::default()).await.unwrap().items.is_empty());
    let patch = json!({ "metadata": { "finalizers": null } });
    maps.patch("held", &PatchParams::default(), &Patch::Merge(&patch)).await.unwrap();
    eventually("the namespace to go", || async {
        namespaces.get_opt("shop").await.unwrap().is_none().then_some(())
    })
    .await;
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inherited_object_outlives_a_missing_owner_with_a_lower_case_kind() {
    let cluster = Cluster::start().await;
    let maps: Api<ConfigMap> = Api::namespaced(cluster.client.clone(), "default");
    let create = async |name: &str, kind: &str, owner: &str, owner_uid: &str| {
        let owner = json!({ "apiVersion": "v1", "kind": kind, "name": owner, "uid": owner_uid });
        let map: ConfigMap =
            typed(json!({ "metadata": { "name": name, "ownerReferences": [owner] } }));
        maps.create(&PostParams::default(), &map).await.unwrap();
    };
    let wait_until_deleted = async |name: &str| {
        eventually(name, || async { maps.get_opt(name).await.unwrap().is_none().then_some(()) })
            .await;
    };
    create("new", "configmap", "missing", "1").await;
    wait_until_deleted("new").await;

    // Move the upgrade into the future, so that all objects count as inherited. The controllers
    // have seen this change when they have filled a namespace that was created after it.
    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    let upgrade =
        json!({ "metadata": { "annotations": { VALIDATED_SINCE: "9000-01-01T00:00:00Z" } } });
    namespaces.patch("kube-system", &PatchParams::default(), &Patch::Merge(upgrade)).await.unwrap();
    let later: Namespace = typed(json!({ "metadata": { "name": "later" } }));
    namespaces.create(&PostParams::default(), &later).await.unwrap();
    let accounts: Api<ServiceAccount> = Api::namespaced(cluster.client.clone(), "later");
    eventually("the default account", || async { accounts.get_opt("default").await.unwrap() })
        .await;

    let owner: ConfigMap = typed(json!({ "metadata": { "name": "owner" } }));
    let owner = maps.create(&PostParams::default(), &owner).await.unwrap();
    create("inherited", "configmap", "missing", "1").await;
    create("owned", "configmap", "owner", &owner.uid().unwrap()).await;
    create("well-spelled", "ConfigMap", "missing", "1").await;
    wait_until_deleted("well-spelled").await;

    // An owner that is deleted after the upgrade takes its dependents along.
    maps.delete("owner", &DeleteParams::background()).await.unwrap();
    wait_until_deleted("owned").await;
    assert!(maps.get_opt("inherited").await.unwrap().is_some());
    cluster.stop().await;
}
