//! Tests how an update is checked against the stored object, including objects that were stored
//! before a validation rule or a default value was added.

use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::object_keys;
use skiff_apiserver::user::UserInfo;
use skiff_store::{Draft, Txn, Write};

use crate::common::{Server, deployment, pod, start};

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

#[tokio::test]
async fn only_new_mistakes_are_refused() {
    let server = start().await;
    let mut object = deployment("x");
    object["metadata"]["finalizers"] = json!(["a.b/c"]);
    object["spec"]["template"]["spec"] = pod_spec_with_env_from(&["settings"]);
    server.post(DEPLOYMENTS, object).await.expect(201);
    replace_in_stored_object(&server, "apps", "deployments", "settings", "Old_Name").await;

    let uri = format!("{DEPLOYMENTS}/x");
    for (names, code) in
        [(&["first", "Old_Name"][..], 200), (&["New_Name"], 422), (&["Old_Name", "Old_Name"], 422)]
    {
        let patch = json!({"spec": {"template": {"spec": pod_spec_with_env_from(names)}}});
        server.patch(&uri, "merge-patch", patch).await.expect(code);
    }
    for (part, field) in [("scale", "spec"), ("status", "status")] {
        let patch = json!({field: {"replicas": 3}});
        server.patch(&format!("{uri}/{part}"), "merge-patch", patch).await.expect(200);
    }
    server.delete(&uri, Value::Null).await;
    server.patch(&uri, "merge-patch", json!({"metadata": {"finalizers": null}})).await.expect(200);
    server.get(&uri).await.expect(404);
}

#[tokio::test]
async fn only_controllers_create_pods_that_break_a_portability_rule() {
    let server = start().await;
    let mut object = pod("x");
    object["spec"] = pod_spec_with_env_from(&["Old_Name"]);
    server.post(PODS, object.clone()).await.expect(422);
    let user = UserInfo::new("system:kube-controller-manager", ["system:authenticated"]);
    let headers = [("content-type", "application/json")];
    server.send_as(user, Method::POST, PODS, &headers, object.to_string()).await.expect(201);
    for (spec, code) in
        [(json!({"activeDeadlineSeconds": 5}), 200), (json!({"hostPID": true}), 422)]
    {
        server.patch(&format!("{PODS}/x"), "merge-patch", json!({"spec": spec})).await.expect(code);
    }
}

#[tokio::test]
async fn only_a_workload_of_an_earlier_release_gets_pods_that_admission_makes_invalid() {
    let server = start().await;
    let limits = json!([{"type": "Container", "default": {"memory": "256Mi"}}]);
    let range = json!({"metadata": {"name": "x"}, "spec": {"limits": limits}});
    server.post("/api/v1/namespaces/default/limitranges", range).await.expect(201);
    let owner = server.post(DEPLOYMENTS, deployment("x")).await.expect(201)["metadata"].take();
    let mut object = pod("x");
    object["spec"]["resources"] = json!({"limits": {"memory": "64Mi"}});
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "apps/v1", "kind": "Deployment", "name": "x", "uid": owner["uid"],
        "controller": true,
    }]);
    let headers = [("content-type", "application/json")];
    let create = || {
        let user = UserInfo::new("system:kube-controller-manager", ["system:authenticated"]);
        server.send_as(user, Method::POST, PODS, &headers, object.to_string())
    };
    assert!(create().await.expect(422).to_string().contains("pod limits"));
    let created = owner["creationTimestamp"].as_str().unwrap();
    replace_in_stored_object(&server, "apps", "deployments", created, "2020-01-01T00:00:00Z").await;
    create().await.expect(201);
}

#[tokio::test]
async fn a_newer_default_is_no_change_of_an_immutable_field() {
    let server = start().await;
    server.post(PODS, pod("x")).await.expect(201);
    replace_in_stored_object(&server, "", "pods", "ClusterFirst", "").await;
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    server.patch(&format!("{PODS}/x"), "merge-patch", patch).await.expect(200);
}

#[tokio::test]
async fn annotations_raise_a_deployments_generation() {
    let server = start().await;
    server.post(DEPLOYMENTS, deployment("x")).await.expect(201);
    for (part, generation) in [("/status", 1), ("", 2)] {
        let patch = json!({"metadata": {"annotations": {"a": part}}});
        let answer = server.patch(&format!("{DEPLOYMENTS}/x{part}"), "merge-patch", patch).await;
        assert_eq!(answer.expect(200)["metadata"]["generation"], generation);
    }
}

#[tokio::test]
async fn a_volume_records_its_last_change_of_phase() {
    const TIME: &str = "lastPhaseTransitionTime";
    let server = start().await;
    let uri = "/api/v1/persistentvolumes";
    let long_ago = "2020-01-01T00:00:00Z";
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": 1}, "hostPath": {"path": "/x"}});
    let created =
        server.post(uri, json!({"metadata": {"name": "x"}, "spec": spec})).await.expect(201);
    assert_eq!(created["status"][TIME], created["metadata"]["creationTimestamp"]);
    for (status, is_old) in [
        (json!({TIME: long_ago}), true),
        (json!({TIME: null}), true),
        (json!({"phase": "Available"}), false),
    ] {
        let answer = server
            .patch(&format!("{uri}/x/status"), "merge-patch", json!({"status": status}))
            .await;
        assert_eq!(answer.expect(200)["status"][TIME] == long_ago, is_old, "{status}");
    }
}

/// Builds a pod spec whose container gets its environment variables from the ConfigMaps `names`.
fn pod_spec_with_env_from(names: &[&str]) -> Value {
    let sources =
        Value::from_iter(names.iter().map(|name| json!({"configMapRef": {"name": name}})));
    json!({"containers": [{"name": "c", "image": "i", "envFrom": sources}]})
}

/// Replaces the text `from` by `to` in the stored object `default/x`. It writes directly to the
/// store, so the result is not validated.
async fn replace_in_stored_object(
    server: &Server,
    group: &str,
    plural: &str,
    from: &str,
    to: &str,
) {
    let key = object_keys::object(group, plural, "default", "x");
    let entry = server.store.snapshot().get(&key).unwrap();
    let mut object: Value =
        serde_json::from_str(&String::from_utf8_lossy(&entry.value).replace(from, to)).unwrap();
    object["metadata"]["resourceVersion"] = json!("");
    let text = object.to_string();
    let field = r#""resourceVersion":""#;
    let revision_at = text.find(field).map(|position| (position + field.len()) as u32);
    let draft = Draft { bytes: text.into(), revision_at, encrypted: false };
    server
        .store
        .commit(Txn { writes: vec![Write::Put(key.into(), draft)], ..Txn::default() })
        .await
        .unwrap();
}
