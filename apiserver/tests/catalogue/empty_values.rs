//! Tests empty values: writing them explicitly is no change, and responses have the same ones
//! as upstream's.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use skiff_api::shape::{Shape, Struct};
use skiff_apiserver::object_keys;
use skiff_store::{Draft, Txn, Write};

use super::findings::Findings;
use super::samples::{Sample, all, title};
use crate::common::{Server, deployment, start};

const APPLY: &str = "application/apply-patch+yaml";

#[tokio::test]
async fn explicit_empty_values_are_no_change() {
    let server = start().await;
    let mut findings = Findings::default();
    for sample in all() {
        findings.about(title(sample.resource));
        let shape = Shape::Struct(sample.resource.behaviour.shape().unwrap());
        let collection = Sample::collection(sample.resource);
        let uri = format!("{collection}/{}", sample.name());
        let apply = async |config: &Value| {
            let uri = format!("{uri}?fieldManager=me");
            server.send(Method::PATCH, &uri, &[("content-type", APPLY)], config.to_string()).await
        };
        let mut config = sample.object.clone();
        // The configuration needs a label. An apply without fields creates no manager, and the
        // next apply would then record earlier managers: a change, as upstream.
        config["metadata"]["labels"]["applied"] = json!("yes");
        let made = apply(&config).await;
        findings.same("apply", made.code, 201);
        if sample.resource.kind == "Node" {
            // Admission has added a taint, and an apply replaces the whole list.
            config["spec"]["taints"] = made.body["spec"]["taints"].clone();
        }
        spell_out(&mut config, &made.body, shape);
        let again = findings.code("apply in other words", apply(&config).await, 200);
        findings.same("applied", again, made.body.clone());

        let mut lean = made.body.clone();
        leave_out(&mut lean, shape);
        let put = findings.code("update without", server.put(&uri, lean.clone()).await, 200);
        findings.same("updated without", put, made.body.clone());
        spell_out(&mut lean, &made.body, shape);
        let put = findings.code("update with", server.put(&uri, lean).await, 200);
        findings.same("updated with", put, made.body);
    }
    findings.settle();
}

/// Adds all optional fields with empty values, as some clients do, except for those that the
/// server has filled in.
fn spell_out(value: &mut Value, served: &Value, shape: Shape) {
    each(value, served, shape, &|object, served, shape| {
        let empty = |name: &str| served.get(name).is_none_or(is_empty);
        for field in shape.fields.iter().filter(|field| !field.pointer && empty(field.name)) {
            let empty = match field.shape() {
                Shape::String => json!(""),
                Shape::Bool => json!(false),
                Shape::Int32 | Shape::Int64 => json!(0),
                Shape::List(_) => json!([]),
                Shape::Map(_) => json!({}),
                _ => continue,
            };
            if field.name != "managedFields" {
                object.entry(field.name).or_insert(empty);
            }
        }
    });
}

/// Removes all empty values without a meaning.
fn leave_out(value: &mut Value, shape: Shape) {
    each(value, &Value::Null, shape, &|object, _, shape| {
        object.retain(|name, value| {
            let field = shape.field(name).unwrap();
            field.required || field.pointer || !is_empty(value)
        });
    });
}

fn is_empty(value: &Value) -> bool {
    [json!(null), json!(""), json!(false), json!(0), json!([]), json!({})].contains(value)
}

type Object = serde_json::Map<String, Value>;

/// Calls `change` for every object of a known type, with the server's value of it.
fn each(
    value: &mut Value,
    served: &Value,
    shape: Shape,
    change: &dyn Fn(&mut Object, &Value, &Struct),
) {
    match (shape, value) {
        (Shape::Struct(shape), Value::Object(object)) => {
            for (name, value) in object.iter_mut().filter(|(name, _)| *name != "managedFields") {
                each(value, &served[name], shape.field(name).unwrap().shape(), change);
            }
            change(object, served, shape);
        }
        (Shape::List(item), Value::Array(items)) => {
            for (at, value) in items.iter_mut().enumerate() {
                each(value, &served[at], item.shape(), change);
            }
        }
        (Shape::Map(item), Value::Object(object)) => {
            for (key, value) in object {
                each(value, &served[key], item.shape(), change);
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
    let made = server.post(&format!("{root}/events"), event).await.expect(201);
    for field in ["firstTimestamp", "lastTimestamp", "eventTime"] {
        assert_eq!(made.get(field), Some(&Value::Null), "{field}");
    }
    assert_eq!(made["source"], json!({}));
    assert_eq!(made["reportingComponent"], "");
    let newer = "/apis/events.k8s.io/v1/namespaces/default/events/e";
    let newer = server.get(newer).await.expect(200);
    assert_eq!(newer.get("deprecatedLastTimestamp"), Some(&Value::Null));
    assert_eq!(newer["deprecatedSource"], json!({}));

    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    let made = server.post(&format!("{root}/services"), service).await.expect(201);
    assert_eq!(made["status"], json!({"loadBalancer": {}}));
    let add = json!([{"op": "add", "path": "/status/loadBalancer/ingress", "value": [{"ip": "192.0.2.1"}]}]);
    let uri = format!("{root}/services/s/status");
    let patched = server.patch(&uri, "json-patch", add).await.expect(200);
    assert_eq!(patched["status"]["loadBalancer"]["ingress"][0]["ip"], "192.0.2.1");
    // Go clients send null for an unset time.
    let condition = json!({"status": {"conditions": [{"type": "A", "status": "True", "reason": "R", "message": "", "lastTransitionTime": null}]}});
    let patched = server.patch(&uri, "merge-patch", condition).await.expect(200);
    assert_eq!(patched["status"]["conditions"][0]["type"], "A");
}

#[tokio::test]
async fn base64_may_contain_newlines() {
    let server = start().await;
    let uri = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "s"}, "data": {"a": "aGVs\nbG8=\n"}});
    let made = server.post(uri, secret.clone()).await.expect(201);
    assert_eq!(made["data"]["a"], "aGVsbG8=");
    let uri = format!("{uri}/s");
    let patched = server.patch(&uri, "merge-patch", json!({"data": {"b": "aGVs\r\nbG8="}})).await;
    assert_eq!(patched.expect(200)["data"]["b"], "aGVsbG8=");
    let mut config = secret;
    (config["apiVersion"], config["kind"]) = (json!("v1"), json!("Secret"));
    let headers = [("content-type", APPLY)];
    let applied = format!("{uri}?fieldManager=me");
    let first = server.send(Method::PATCH, &applied, &headers, config.to_string()).await;
    let first = first.expect(200);
    assert_eq!(first["data"]["a"], "aGVsbG8=");
    config["data"]["a"] = json!("aGVsbG8=");
    let again = server.send(Method::PATCH, &applied, &headers, config.to_string()).await;
    assert_eq!(again.expect(200), first);
}

/// Older releases stored explicit empty values.
#[tokio::test]
async fn stored_empty_values_are_no_change() {
    let server = start().await;
    let uri = "/apis/apps/v1/namespaces/default/deployments";
    let made = server.post(uri, deployment("d")).await.expect(201);
    let uri = format!("{uri}/d");
    store_with_empty_values(&server).await;
    let old = server.get(&uri).await.expect(200);
    assert_eq!(old["spec"]["template"]["spec"]["hostNetwork"], false);

    let mut new = made.clone();
    new["metadata"]["resourceVersion"] = json!("");
    let same = server.put(&uri, new.clone()).await.expect(200);
    assert_eq!(same["metadata"]["resourceVersion"], old["metadata"]["resourceVersion"]);
    new["metadata"]["labels"] = json!({"a": "b"});
    let labelled = server.put(&uri, new).await.expect(200);
    assert_eq!(labelled["metadata"]["generation"], made["metadata"]["generation"]);
    assert_eq!(labelled["spec"], made["spec"]);
}

/// Stores the Deployment with an explicit empty value, as an older release.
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
