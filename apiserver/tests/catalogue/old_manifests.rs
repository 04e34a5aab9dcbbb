//! Tests real manifests from 2016 to 2021, with API versions that Kubernetes has dropped.

use http::Method;
use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_api::catalogue;

use super::findings::Findings;
use super::samples::{Sample, load_samples, version_and_kind};
use crate::common::start;

fn load_manifests() -> Vec<Value> {
    // `manifests.yaml` has only a placeholder for the long certificate signing request. Take the
    // real text from the samples.
    let samples = load_samples();
    let request =
        samples.iter().find(|sample| sample.resource.kind == "CertificateSigningRequest").unwrap();
    let request = request.object["spec"]["request"].as_str().unwrap();
    let text = include_str!("manifests.yaml").replace("REQUEST", request);
    let documents = serde_yaml::Deserializer::from_str(&text);
    documents.map(|document| Value::deserialize(document).unwrap()).collect()
}

/// Returns a manifest without the fields whose value is `false`, `0` or `""`, because the server
/// does not have to store these values.
fn without_empty_values(value: &Value) -> Value {
    let is_empty =
        |value: &Value| matches!(value.as_str(), Some("")) || *value == false || *value == 0;
    match value {
        Value::Object(map) => {
            let non_empty = map.iter().filter(|(_, value)| !is_empty(value));
            non_empty.map(|(key, value)| (key.clone(), without_empty_values(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_empty_values).collect(),
        other => other.clone(),
    }
}

#[tokio::test]
async fn old_manifests_are_created_and_read_back() {
    let server = start().await;
    let mut findings = Findings::default();
    for manifest in load_manifests() {
        let version = manifest["apiVersion"].as_str().unwrap();
        let kind = manifest["kind"].as_str().unwrap();
        let (group, version) = version.split_once('/').unwrap();
        let Some(old) = catalogue::find_kind(group, version, kind) else {
            findings.record_failure(format!("{group}/{version} {kind} is not served"));
            continue;
        };
        findings.set_kind(version_and_kind(old));
        let expected_fields = without_empty_values(&manifest);
        let collection = Sample::collection_path(old);
        let name = manifest["metadata"]["name"].as_str().unwrap();
        let object_uri = format!("{collection}/{name}");
        let strict = format!("{collection}?fieldValidation=Strict");
        let created = server.post(&strict, manifest.clone()).await;
        if created.warnings().is_empty() {
            findings.record_failure(
                "create: the response has no warning about the dropped API version",
            );
        }
        if created.code != 201 {
            findings.record_failure(format!("create: {}", created.body));
            continue;
        }
        let read = findings.check_status("get", server.get(&object_uri).await, 200);
        findings.check_contains("get", &read, &expected_fields);
        let current = old.stored();
        let current = format!("{}/{name}", Sample::collection_path(current));
        findings.check_status("get as the current kind", server.get(&current).await, 200);

        // Writing the object back exactly as it was read must not create a new revision.
        let put = findings.check_status("put", server.put(&object_uri, read.clone()).await, 200);
        let revision = |object: &Value| object["metadata"]["resourceVersion"].clone();
        findings.check_equal("revision after a put", revision(&put), revision(&read));
        let headers = [("content-type", "application/apply-patch+yaml")];
        let uri = format!("{object_uri}?fieldManager=somebody&force=true");
        let applied = server.send(Method::PATCH, &uri, &headers, manifest.to_string()).await;
        let applied = findings.check_status("apply", applied, 200);
        findings.check_contains("apply", &applied, &expected_fields);
    }
    findings.assert_no_failures();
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
