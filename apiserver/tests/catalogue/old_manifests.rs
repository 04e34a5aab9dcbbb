//! Tests real manifests from 2016 to 2021, with API versions that Kubernetes has dropped.

use http::Method;
use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_api::catalogue;

use super::findings::Findings;
use super::samples::{Sample, all, title};
use crate::common::start;

fn manifests() -> Vec<Value> {
    // The certificate request is long, and comes from the samples.
    let samples = all();
    let request = samples.iter().find(|s| s.resource.kind == "CertificateSigningRequest").unwrap();
    let request = request.object["spec"]["request"].as_str().unwrap();
    let text = include_str!("manifests.yaml").replace("REQUEST", request);
    let documents = serde_yaml::Deserializer::from_str(&text);
    documents.map(|document| Value::deserialize(document).unwrap()).collect()
}

/// A manifest without the values `false`, `0` and `""`, which need not be stored.
fn without_empty(value: &Value) -> Value {
    let is_empty =
        |value: &Value| matches!(value.as_str(), Some("")) || *value == false || *value == 0;
    match value {
        Value::Object(map) => {
            let said = map.iter().filter(|(_, value)| !is_empty(value));
            said.map(|(key, value)| (key.clone(), without_empty(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_empty).collect(),
        other => other.clone(),
    }
}

#[tokio::test]
async fn old_manifests_are_created_and_read_back() {
    let server = start().await;
    let mut findings = Findings::default();
    for manifest in manifests() {
        let version = manifest["apiVersion"].as_str().unwrap();
        let kind = manifest["kind"].as_str().unwrap();
        let (group, version) = version.split_once('/').unwrap();
        let Some(old) = catalogue::find_kind(group, version, kind) else {
            findings.note(format!("{group}/{version} {kind} is not served"));
            continue;
        };
        findings.about(title(old));
        let said = without_empty(&manifest);
        let collection = Sample::collection(old);
        let name = manifest["metadata"]["name"].as_str().unwrap();
        let one = format!("{collection}/{name}");
        let strict = format!("{collection}?fieldValidation=Strict");
        let made = server.post(&strict, manifest.clone()).await;
        if made.warnings().is_empty() {
            findings.note("no warning");
        }
        if made.code != 201 {
            findings.note(format!("create: {}", made.body));
            continue;
        }
        let read = findings.code("get", server.get(&one).await, 200);
        findings.holds("get", &read, &said);
        let current = old.stored();
        let current = format!("{}/{name}", Sample::collection(current));
        findings.code("get as the current kind", server.get(&current).await, 200);

        // Writing the object as it was read changes nothing.
        let put = findings.code("put", server.put(&one, read.clone()).await, 200);
        let revision = |object: &Value| object["metadata"]["resourceVersion"].clone();
        findings.same("revision after a put", revision(&put), revision(&read));
        let headers = [("content-type", "application/apply-patch+yaml")];
        let uri = format!("{one}?fieldManager=somebody&force=true");
        let applied = server.send(Method::PATCH, &uri, &headers, manifest.to_string()).await;
        let applied = findings.code("apply", applied, 200);
        findings.holds("apply", &applied, &said);
    }
    findings.settle();
}

#[tokio::test]
async fn old_access_reviews_are_answered_in_their_version() {
    let server = start().await;
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1beta1", "kind": "SubjectAccessReview",
        "spec": {"user": "jane", "group": ["system:masters"],
            "resourceAttributes": {"verb": "get", "resource": "pods"}},
    });
    let uri = "/apis/authorization.k8s.io/v1beta1/subjectaccessreviews?fieldValidation=Strict";
    let answer = server.post(uri, review.clone()).await.expect(201);
    assert_eq!(answer["status"]["allowed"], true);
    assert_eq!((&answer["apiVersion"], &answer["spec"]), (&review["apiVersion"], &review["spec"]));
}
