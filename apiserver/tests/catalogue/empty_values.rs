//! Tests empty values, such as `""`, `0` and `[]`. Writing an empty value explicitly must not
//! change an object. Responses must contain the same empty values as the responses of Kubernetes.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use skiff_api::shape::{Shape, Struct};
use skiff_apiserver::object_keys;
use skiff_store::{Draft, Txn, Write};

use super::findings::Findings;
use super::samples::{Sample, load_samples, version_and_kind};
use crate::common::{Server, deployment, start};

const APPLY: &str = "application/apply-patch+yaml";

#[tokio::test]
async fn explicit_empty_values_are_no_change() {
    let server = start().await;
    let mut findings = Findings::default();
    for sample in load_samples() {
        findings.set_kind(version_and_kind(sample.resource));
        let shape = Shape::Struct(sample.resource.behaviour.shape().unwrap());
        let collection = Sample::collection_path(sample.resource);
        let uri = format!("{collection}/{}", sample.name());
        let apply = async |config: &Value| {
            let uri = format!("{uri}?fieldManager=me");
            server.send(Method::PATCH, &uri, &[("content-type", APPLY)], config.to_string()).await
        };
        let mut config = sample.object.clone();
        // Add a label, so that the first apply sets at least one field. An apply without fields
        // creates no field manager. The second apply would then record a manager for the existing
        // fields, which changes the object, as it does in Kubernetes.
        config["metadata"]["labels"]["applied"] = json!("yes");
        let created = apply(&config).await;
        findings.check_equal("apply", created.code, 201);
        if sample.resource.kind == "Node" {
            // Admission has added a taint to the Node. Copy the taint into the configuration,
            // because an apply replaces the whole list of taints.
            config["spec"]["taints"] = created.body["spec"]["taints"].clone();
        }
        add_empty_values(&mut config, &created.body, shape);
        let again =
            findings.check_status("apply with explicit empty values", apply(&config).await, 200);
        findings.check_equal("applied", again, created.body.clone());

        let mut updated = created.body.clone();
        remove_empty_values(&mut updated, shape);
        let put = findings.check_status(
            "update without empty values",
            server.put(&uri, updated.clone()).await,
            200,
        );
        findings.check_equal(
            "object after the update without empty values",
            put,
            created.body.clone(),
        );
        add_empty_values(&mut updated, &created.body, shape);
        let put =
            findings.check_status("update with empty values", server.put(&uri, updated).await, 200);
        findings.check_equal("object after the update with empty values", put, created.body);
    }
    findings.assert_no_failures();
}

/// Adds the missing optional fields to `value` with explicit empty values, as some clients do.
/// Skips the fields that the server has filled in, as shown by its response `served`.
fn add_empty_values(value: &mut Value, served: &Value, shape: Shape) {
    for_each_struct(value, served, shape, &|object, served, shape| {
        let is_empty_on_server = |name: &str| served.get(name).is_none_or(is_empty);
        for field in
            shape.fields.iter().filter(|field| !field.pointer && is_empty_on_server(field.name))
        {
            let empty_value = match field.shape() {
                Shape::String => json!(""),
                Shape::Bool => json!(false),
                Shape::Int32 | Shape::Int64 => json!(0),
                Shape::List(_) => json!([]),
                Shape::Map(_) => json!({}),
                _ => continue,
            };
            if field.name != "managedFields" {
                object.entry(field.name).or_insert(empty_value);
            }
        }
    });
}

/// Removes each empty value that means the same as a missing field. Required fields and fields that
/// are pointers in Go are kept.
fn remove_empty_values(value: &mut Value, shape: Shape) {
    for_each_struct(value, &Value::Null, shape, &|object, _, shape| {
        object.retain(|name, value| {
            let field = shape.field(name).unwrap();
            field.required || field.pointer || !is_empty(value)
        });
    });
}

fn is_empty(value: &Value) -> bool {
    [json!(null), json!(""), json!(false), json!(0), json!([]), json!({})].contains(value)
}

type JsonObject = serde_json::Map<String, Value>;

/// Calls `change` for every struct inside `value`. `change` also gets the matching part of the
/// server's response `served`, and the struct's shape.
fn for_each_struct(
    value: &mut Value,
    served: &Value,
    shape: Shape,
    change: &dyn Fn(&mut JsonObject, &Value, &Struct),
) {
    match (shape, value) {
        (Shape::Struct(shape), Value::Object(object)) => {
            for (name, value) in object.iter_mut().filter(|(name, _)| *name != "managedFields") {
                for_each_struct(value, &served[name], shape.field(name).unwrap().shape(), change);
            }
            change(object, served, shape);
        }
        (Shape::List(item), Value::Array(items)) => {
            for (index, value) in items.iter_mut().enumerate() {
                for_each_struct(value, &served[index], item.shape(), change);
            }
        }
        (Shape::Map(item), Value::Object(object)) => {
            for (key, value) in object {
                for_each_struct(value, &served[key], item.shape(), change);
            }
        }
        _ => {}
    }
}

#[tokio::test]
async fn responses_have_upstreams_empty_values() {
    let server = start().await;
    let root = "/api/v1/namespaces/default";
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    let created = server.post(&format!("{root}/events"), event).await.expect(201);
    for field in ["firstTimestamp", "lastTimestamp", "eventTime"] {
        assert_eq!(created.get(field), Some(&Value::Null), "{field}");
    }
    assert_eq!(created["source"], json!({}));
    assert_eq!(created["reportingComponent"], "");
    let newer = "/apis/events.k8s.io/v1/namespaces/default/events/e";
    let newer = server.get(newer).await.expect(200);
    assert_eq!(newer.get("deprecatedLastTimestamp"), Some(&Value::Null));
    assert_eq!(newer["deprecatedSource"], json!({}));

    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    let created = server.post(&format!("{root}/services"), service).await.expect(201);
    assert_eq!(created["status"], json!({"loadBalancer": {}}));
    let add = json!([{"op": "add", "path": "/status/loadBalancer/ingress", "value": [{"ip": "192.0.2.1"}]}]);
    let uri = format!("{root}/services/s/status");
    let patched = server.patch(&uri, "json-patch", add).await.expect(200);
    assert_eq!(patched["status"]["loadBalancer"]["ingress"][0]["ip"], "192.0.2.1");
    // Go clients send `null` for a timestamp that is not set, so the server must accept it.
    let condition = json!({"status": {"conditions": [{"type": "A", "status": "True", "reason": "R", "message": "", "lastTransitionTime": null}]}});
    let patched = server.patch(&uri, "merge-patch", condition).await.expect(200);
    assert_eq!(patched["status"]["conditions"][0]["type"], "A");
}

#[tokio::test]
async fn base64_may_contain_newlines() {
    let server = start().await;
    let uri = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "s"}, "data": {"a": "aGVs\nbG8=\n"}});
    let created = server.post(uri, secret.clone()).await.expect(201);
    assert_eq!(created["data"]["a"], "aGVsbG8=");
    let uri = format!("{uri}/s");
    let patched = server.patch(&uri, "merge-patch", json!({"data": {"b": "aGVs\r\nbG8="}})).await;
    assert_eq!(patched.expect(200)["data"]["b"], "aGVsbG8=");
    let mut config = secret;
    config["apiVersion"] = json!("v1");
    config["kind"] = json!("Secret");
    let headers = [("content-type", APPLY)];
    let applied = format!("{uri}?fieldManager=me");
    let first = server.send(Method::PATCH, &applied, &headers, config.to_string()).await;
    let first = first.expect(200);
    assert_eq!(first["data"]["a"], "aGVsbG8=");
    config["data"]["a"] = json!("aGVsbG8=");
    let again = server.send(Method::PATCH, &applied, &headers, config.to_string()).await;
    assert_eq!(again.expect(200), first);
}

/// Older releases of Skiff stored explicit empty values. An update that only omits these values
/// must not count as a change.
#[tokio::test]
async fn stored_empty_values_are_no_change() {
    let server = start().await;
    let uri = "/apis/apps/v1/namespaces/default/deployments";
    let created = server.post(uri, deployment("d")).await.expect(201);
    let uri = format!("{uri}/d");
    store_with_empty_values(&server).await;
    let old = server.get(&uri).await.expect(200);
    assert_eq!(old["spec"]["template"]["spec"]["hostNetwork"], false);

    let mut new = created.clone();
    new["metadata"]["resourceVersion"] = json!("");
    let unchanged = server.put(&uri, new.clone()).await.expect(200);
    assert_eq!(unchanged["metadata"]["resourceVersion"], old["metadata"]["resourceVersion"]);
    new["metadata"]["labels"] = json!({"a": "b"});
    let labelled = server.put(&uri, new).await.expect(200);
    assert_eq!(labelled["metadata"]["generation"], created["metadata"]["generation"]);
    assert_eq!(labelled["spec"], created["spec"]);
}

/// Rewrites the Deployment `d` in the store with an explicit `hostNetwork: false`, as an older
/// release of Skiff would have stored it.
async fn store_with_empty_values(server: &Server) {
    let snapshot = server.store.snapshot();
    let key = object_keys::object("apps", "deployments", "default", "d");
    let entry = snapshot.get(&key).unwrap();
    let mut text = String::from_utf8(entry.value.to_vec()).unwrap();
    text = text.replacen("\"containers\":[", "\"hostNetwork\":false,\"containers\":[", 1);
    text = text.replacen(",\"resources\":{}", "", 1);
    let draft = Draft { bytes: Bytes::from(text), revision_at: None, encrypted: false };
    let txn = Txn { writes: vec![Write::Put(Arc::from(key), draft)], ..Txn::default() };
    server.store.commit(txn).await.unwrap();
}
