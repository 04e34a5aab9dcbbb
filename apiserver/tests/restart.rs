//! Tests the start of a master on a store that already contains objects, which users or earlier
//! releases of Skiff wrote.

use crate::common::{DEADLINE, Server, join_on, start};
use serde_json::{Value, json};
use skiff_apiserver::Config;
use skiff_store::{Draft, Txn, Write};
use skiff_test_needs::scaled;

const WEBHOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const LOCAL_CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/local";
const DNS_SERVICE: &str = "/api/v1/namespaces/kube-system/services/kube-dns";

/// A PodDisruptionBudget as Skiff's release `6608394` stored it after an eviction. It wrongly has
/// the kind and some fields of a Pod.
const DAMAGED_BUDGET: &str = concat!(
    r#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":"1","generation":1,"#,
    r#""name":"b","namespace":"default","uid":"u"},"#,
    r#""spec":{"maxUnavailable":0,"selector":{},"containers":[]},"status":{"conditions":[{"#,
    r#""lastTransitionTime":"2026-01-01T00:00:00Z","reason":"InsufficientPods","status":"False","#,
    r#""type":"DisruptionAllowed","lastProbeTime":null}],"currentHealthy":3}}"#,
);

async fn wait_until_exists(server: &Server, path: &str) {
    let exists = async {
        while server.get(path).await.code != 200 {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(scaled(2 * DEADLINE), exists).await.expect(path);
}

#[tokio::test]
async fn a_budget_that_is_stored_as_a_pod_opens_as_a_budget() {
    let first = start().await;
    let draft = Draft { bytes: DAMAGED_BUDGET.into(), revision_at: None, encrypted: false };
    let write = Write::Put("/policy/poddisruptionbudgets/default/b".into(), draft);
    first.store.commit(Txn::default().write(write)).await.unwrap();
    first.server.shutdown().await;

    let server = join_on(first.store, |config| config).await;
    let path = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/b";
    let budget = server.get(path).await.expect(200);
    assert_eq!(budget["kind"], "PodDisruptionBudget");
    assert_eq!(budget["metadata"]["uid"], "u");
    assert_eq!(budget["spec"], json!({"maxUnavailable": 0, "selector": {}}));
    assert_eq!(budget["status"]["currentHealthy"], 3);
    server.put(&format!("{path}?fieldValidation=Strict"), budget).await.expect(200);
}

#[tokio::test]
async fn a_master_starts_although_its_writes_are_refused() {
    let first = start().await;
    first.delete(LOCAL_CLASS, Value::Null).await.expect(200);
    let address =
        first.delete(DNS_SERVICE, Value::Null).await.expect(200)["spec"]["clusterIP"].take();
    let spec = json!({"clusterIP": address, "ports": [{"port": 53}]});
    let services = "/api/v1/namespaces/default/services";
    first.post(services, json!({"metadata": {"name": "dns"}, "spec": spec})).await.expect(201);
    let all = ["*"];
    let unreachable_webhook = json!({"metadata": {"name": "dead"}, "webhooks": [{
        "name": "dead.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "uninstalled"}},
        "rules": [{"apiGroups": all, "apiVersions": all, "resources": all, "operations": all}],
    }]});
    first.post(WEBHOOKS, unreachable_webhook).await.expect(201);
    first.server.shutdown().await;

    let with_new_address = |config| Config { advertise: [192, 0, 2, 11].into(), ..config };
    let server = join_on(first.store, with_new_address).await;
    let endpoints = server.get("/api/v1/namespaces/default/endpoints/kubernetes").await.expect(200);
    assert_eq!(endpoints["subsets"][0]["addresses"], json!([{"ip": "192.0.2.11"}]));
    server.get(LOCAL_CLASS).await.expect(404);

    server.delete(&format!("{WEBHOOKS}/dead"), Value::Null).await.expect(200);
    server.delete(&format!("{services}/dns"), Value::Null).await.expect(200);
    wait_until_exists(&server, LOCAL_CLASS).await;
    wait_until_exists(&server, DNS_SERVICE).await;
}

#[tokio::test]
async fn local_comes_back_without_displacing_the_default_class() {
    let first = start().await;
    let default = skiff_api::volume::DEFAULT_CLASS;
    wait_until_exists(&first, LOCAL_CLASS).await;
    let metadata = json!({"name": "own", "annotations": {default: "true"}});
    let user_class = json!({"metadata": metadata, "provisioner": "example.com/disks"});
    first.post(&LOCAL_CLASS.replace("/local", ""), user_class).await.expect(201);
    first.delete(LOCAL_CLASS, Value::Null).await.expect(200);
    first.server.shutdown().await;

    let server = join_on(first.store, |config| config).await;
    wait_until_exists(&server, LOCAL_CLASS).await;
    assert_eq!(server.get(LOCAL_CLASS).await.expect(200)["metadata"]["annotations"], Value::Null);
}

#[tokio::test]
async fn local_learns_to_expand_and_static_volumes_keep_the_name_shared() {
    let first = start().await;
    let shared = LOCAL_CLASS.replace("local", "shared");
    wait_until_exists(&first, LOCAL_CLASS).await;
    first.delete(&shared, Value::Null).await.expect(200);
    let mut local = first.get(LOCAL_CLASS).await.expect(200);
    local["allowVolumeExpansion"] = Value::Null;
    first.put(LOCAL_CLASS, local).await.expect(200);
    let volume = json!({"metadata": {"name": "v"}, "spec": {
        "storageClassName": "shared", "accessModes": ["ReadWriteMany"],
        "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"},
    }});
    first.post("/api/v1/persistentvolumes", volume).await.expect(201);
    first.server.shutdown().await;

    let server = join_on(first.store, |config| config).await;
    let mut classes = server.watch(&LOCAL_CLASS.replace("/local", "?watch=true")).await;
    while classes.next().await.unwrap()["object"]["allowVolumeExpansion"] != true {}
    server.get(&shared).await.expect(404);
}
