//! Tests garbage collection, namespace deletion and disruption budgets while CRDs change or their
//! conversion webhooks fail.

use std::time::Duration;

use serde_json::{Value, json};
use skiff_test_needs::scaled;

use crate::{Cluster, eventually, fast_forward};

const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const NAMESPACE_PATH: &str = "/api/v1/namespaces/shop";

fn config_map_path(name: &str) -> String {
    format!("{NAMESPACE_PATH}/configmaps/{name}")
}

fn database_path(version: &str, name: &str) -> String {
    format!("/apis/example.com/{version}/namespaces/shop/databases/{name}")
}

fn metadata_owned_by(owner: &Value) -> Value {
    json!({"ownerReferences": [{
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "controller": true,
        "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"],
    }]})
}

/// Returns the conversion settings for a webhook whose Service does not exist.
fn unreachable_webhook_conversion() -> Value {
    json!({"strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "uninstalled"}},
    }})
}

impl Cluster {
    async fn start_with_shop_namespace() -> Self {
        let cluster = Self::start().await;
        cluster
            .apply_object(NAMESPACE_PATH, json!({"apiVersion": "v1", "kind": "Namespace"}))
            .await;
        cluster
    }

    async fn apply_object(&self, path: &str, mut object: Value) -> Value {
        object["metadata"]["name"] = json!(path.rsplit('/').next());
        let request = http::Request::patch(format!("{path}?fieldManager=test"))
            .header("content-type", "application/apply-patch+yaml");
        self.client.request(request.body(object.to_string().into()).unwrap()).await.unwrap()
    }

    async fn get_object(&self, path: &str) -> Option<Value> {
        match self.client.request(http::Request::get(path).body(vec![]).unwrap()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => None,
            result => Some(result.unwrap()),
        }
    }

    async fn delete_object(&self, path: &str) {
        self.client.request_text(http::Request::delete(path).body(vec![]).unwrap()).await.unwrap();
    }

    async fn wait_until_deleted(&self, path: &str) {
        eventually(path, || async { self.get_object(path).await.is_none().then_some(()) }).await;
    }

    /// Applies a CRD for `kind`. Each entry of `versions` is a version's name and whether the
    /// version is served. The first version is the storage version.
    async fn apply_crd(&self, kind: &str, versions: &[(&str, bool)], conversion: Option<Value>) {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
        let version = |(name, served): &(&str, bool)| {
            json!({
                "name": name, "served": served, "storage": *name == versions[0].0,
                "schema": {"openAPIV3Schema": schema}, "subresources": {"scale": scale},
            })
        };
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "spec": {
                "group": "example.com", "scope": "Namespaced",
                "names": {"plural": plural, "kind": kind},
                "versions": Vec::from_iter(versions.iter().map(version)),
                "conversion": conversion.unwrap_or(json!({"strategy": "None"})),
            },
        });
        self.apply_object(&format!("{CRDS_PATH}/{plural}.example.com"), definition).await;
    }

    /// Creates a Database, and a ConfigMap with the same name that the Database owns. Returns the
    /// Database.
    async fn add_database_with_dependent(&self, version: &str, name: &str) -> Value {
        let api_version = format!("example.com/{version}");
        let owner = json!({"apiVersion": api_version, "kind": "Database", "spec": {"size": 3}});
        let owner = self.apply_object(&database_path(version, name), owner).await;
        self.add_config_map(name, metadata_owned_by(&owner)).await;
        owner
    }

    async fn add_config_map(&self, name: &str, metadata: Value) -> Value {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        self.apply_object(&config_map_path(name), object).await
    }

    /// Waits until the garbage collector knows the CRDs. Then checks that it works, by letting it
    /// delete an unrelated ConfigMap.
    async fn wait_for_garbage_collector(&self) {
        tokio::time::sleep(scaled(Duration::from_secs(1))).await;
        let owner = self.add_config_map("probe-owner", json!({})).await;
        self.add_config_map("probe", metadata_owned_by(&owner)).await;
        self.delete_object(&config_map_path("probe-owner")).await;
        self.wait_until_deleted(&config_map_path("probe")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dependents_stay_while_versions_are_retired_and_go_with_their_owner() {
    let cluster = Cluster::start_with_shop_namespace().await;
    let mut versions = Vec::new();
    for version in ["v1alpha1", "v1", "v2"] {
        versions.insert(0, (version, true));
        cluster.apply_crd("Database", &versions, None).await;
        cluster.add_database_with_dependent(version, version).await;
        cluster.wait_for_garbage_collector().await;
        versions[0].1 = false;
    }
    // For a while, the CRD has no served version at all.
    cluster.apply_crd("Database", &versions, None).await;
    cluster.wait_for_garbage_collector().await;
    versions[0].1 = true;
    cluster.apply_crd("Database", &versions, None).await;
    cluster.wait_for_garbage_collector().await;
    for (name, _) in versions {
        assert!(cluster.get_object(&config_map_path(name)).await.is_some(), "{name}");
    }

    cluster.delete_object(&database_path("v2", "v1alpha1")).await;
    cluster.wait_until_deleted(&config_map_path("v1alpha1")).await;
    cluster.delete_object(&format!("{CRDS_PATH}/databases.example.com")).await;
    cluster.wait_until_deleted(&config_map_path("v1")).await;
    cluster.wait_until_deleted(&config_map_path("v2")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kind_that_the_preferred_version_lacks_is_collected() {
    let cluster = Cluster::start_with_shop_namespace().await;
    cluster.apply_crd("Table", &[("v1", true)], None).await;
    cluster.apply_crd("Database", &[("v1alpha1", true)], None).await;
    cluster.add_database_with_dependent("v1alpha1", "a").await;
    cluster.add_database_with_dependent("v1alpha1", "b").await;
    cluster.delete_object(&database_path("v1alpha1", "a")).await;
    cluster.wait_until_deleted(&config_map_path("a")).await;
    cluster.delete_object(NAMESPACE_PATH).await;
    cluster.wait_until_deleted(NAMESPACE_PATH).await;
    assert_eq!(cluster.get_object(&database_path("v1alpha1", "b")).await, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_conversion_webhook_holds_up_neither_garbage_nor_a_namespace() {
    let mut cluster = Cluster::start_with_shop_namespace().await;
    cluster
        .apply_crd(
            "Database",
            &[("v1beta1", true), ("v1", true)],
            Some(unreachable_webhook_conversion()),
        )
        .await;
    cluster.add_database_with_dependent("v1beta1", "a").await;
    // Once objects are stored in both versions, every list needs the broken webhook and fails.
    cluster
        .apply_crd(
            "Database",
            &[("v1", true), ("v1beta1", true)],
            Some(unreachable_webhook_conversion()),
        )
        .await;
    cluster.add_database_with_dependent("v1", "b").await;
    cluster.change_leader().await;
    cluster.wait_for_garbage_collector().await;
    assert!(cluster.get_object(&config_map_path("a")).await.is_some(), "its owner lives");
    cluster.add_config_map("parent", json!({})).await;
    cluster.delete_object(&format!("{}?propagationPolicy=Orphan", config_map_path("parent"))).await;
    eventually("the reason for the wait", || async {
        let events = cluster.get_object(&format!("{NAMESPACE_PATH}/events")).await?.to_string();
        events.contains("Database.example.com cannot be listed").then_some(())
    })
    .await;
    assert!(
        cluster.get_object(&config_map_path("parent")).await.is_some(),
        "it may own a Database"
    );
    let elsewhere = "/api/v1/namespaces/default/configmaps/parent";
    cluster.apply_object(elsewhere, json!({"apiVersion": "v1", "kind": "ConfigMap"})).await;
    cluster.delete_object(&format!("{elsewhere}?propagationPolicy=Orphan")).await;
    cluster.wait_until_deleted(elsewhere).await;
    cluster.delete_object(&database_path("v1", "b")).await;
    cluster.wait_until_deleted(&config_map_path("b")).await;
    cluster.delete_object(NAMESPACE_PATH).await;
    cluster.wait_until_deleted(NAMESPACE_PATH).await;
    assert_eq!(cluster.get_object(&database_path("v1beta1", "a")).await, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_end_when_a_conversion_webhook_dies_after_the_first_list() {
    let cluster = Cluster::start_with_shop_namespace().await;
    let versions = [("v1beta1", true), ("v1", true)];
    cluster.apply_crd("Database", &versions, None).await;
    let policies = [("orphan", "Orphan"), ("foreground", "Foreground")];
    for (name, _) in policies {
        let mut metadata = metadata_owned_by(&cluster.add_config_map(name, json!({})).await);
        metadata["ownerReferences"][0]["blockOwnerDeletion"] = json!(true);
        let dependent =
            json!({"apiVersion": "example.com/v1beta1", "kind": "Database", "metadata": metadata});
        cluster.apply_object(&database_path("v1beta1", name), dependent).await;
    }
    cluster.wait_for_garbage_collector().await;
    cluster.apply_crd("Database", &versions, Some(unreachable_webhook_conversion())).await;
    for (name, policy) in policies {
        cluster
            .delete_object(&format!("{}?propagationPolicy={policy}", config_map_path(name)))
            .await;
        cluster.wait_until_deleted(&config_map_path(name)).await;
    }
    assert_eq!(cluster.get_object(&database_path("v1beta1", "foreground")).await, None);
    let orphan = cluster.get_object(&database_path("v1beta1", "orphan")).await.unwrap();
    assert!(orphan["metadata"]["ownerReferences"][0].is_null(), "{orphan}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_namespace_waits_for_a_dead_aggregated_server_only_for_a_while() {
    let cluster = Cluster::start_with_shop_namespace().await;
    let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "spec": {
        "group": "dead.example.com", "version": "v1", "insecureSkipTLSVerify": true,
        "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "uninstalled"},
    }});
    cluster
        .apply_object("/apis/apiregistration.k8s.io/v1/apiservices/v1.dead.example.com", service)
        .await;
    cluster.wait_for_garbage_collector().await;
    cluster.delete_object(NAMESPACE_PATH).await;
    fast_forward(Duration::from_secs(35)).await;
    let condition =
        cluster.get_object(NAMESPACE_PATH).await.unwrap()["status"]["conditions"][0].take();
    assert!(condition["message"].as_str().unwrap().ends_with("dead.example.com"), "{condition}");
    fast_forward(Duration::from_secs(5)).await;
    cluster.wait_until_deleted(NAMESPACE_PATH).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_budget_uses_the_scale_of_a_custom_owner_or_allows_no_disruption() {
    let cluster = Cluster::start_with_shop_namespace().await;
    cluster.apply_crd("Database", &[("v1", true)], None).await;
    let account = format!("{NAMESPACE_PATH}/serviceaccounts/default");
    eventually("the account", || cluster.get_object(&account)).await;
    let add_pod = async |name: &str, owner: &Value| {
        let spec = json!({"containers": [{"name": "c", "image": "x"}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata_owned_by(owner), "spec": spec});
        cluster.apply_object(&format!("{NAMESPACE_PATH}/pods/{name}"), pod).await;
    };
    add_pod("one-of-three", &cluster.add_database_with_dependent("v1", "a").await).await;
    let path = "/apis/policy/v1/namespaces/shop/poddisruptionbudgets/b";
    let spec = json!({"maxUnavailable": 1, "selector": {}});
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "spec": spec});
    cluster.apply_object(path, budget).await;
    let status_with = async |reason: &str| {
        let status = cluster.get_object(path).await?["status"].take();
        (status["conditions"][0]["reason"] == reason).then_some(status)
    };
    eventually("three expected pods", || async {
        let status = status_with("InsufficientPods").await?;
        (status["expectedPods"] == 3 && status["desiredHealthy"] == 2).then_some(())
    })
    .await;

    add_pod("without-scale", &cluster.add_config_map("m", json!({})).await).await;
    let failed_status = eventually("the closed budget", || status_with("SyncFailed")).await;
    assert_eq!(failed_status["disruptionsAllowed"], 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_name_with_slashes_is_not_used_as_a_url_path() {
    let cluster = Cluster::start_with_shop_namespace().await;
    // If the garbage collector put this name into a URL, it would read the Service `kubernetes`,
    // see another UID, and delete the dependent.
    let metadata = json!({"name": "default/services/kubernetes", "uid": "u"});
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    cluster.add_config_map("a", metadata_owned_by(&owner)).await;
    cluster.wait_for_garbage_collector().await;
    assert!(cluster.get_object(&config_map_path("a")).await.is_some());
    cluster.stop().await;
}
