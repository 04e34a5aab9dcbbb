//! Tests behaviour that the Kubernetes conformance tests of sig-api-machinery, sig-auth and
//! sig-instrumentation check. It leaves out what the tests in `catalogue` already cover.

use crate::common::{configmap, pod, start};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn item_names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().into_iter().flatten();
    items.map(|item| item["metadata"]["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn expired_lists_continue_with_the_newest_state() {
    let server = start().await;
    for n in 0..5 {
        server.post(MAPS, configmap(&format!("m{n}"))).await.expect(201);
    }
    let first = server.get(&format!("{MAPS}?limit=2")).await.expect(200);
    let token = first["metadata"]["continue"].as_str().unwrap();
    // Make the continue token look more than five minutes old, so that it has expired.
    let mut token_fields: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap();
    token_fields["since"] = json!(Timestamp::now().as_second() - 301);
    let expired_token = URL_SAFE_NO_PAD.encode(token_fields.to_string());
    server.post(MAPS, configmap("m9")).await.expect(201);

    let expired = server.get(&format!("{MAPS}?limit=2&continue={expired_token}")).await.expect(410);
    assert_eq!(expired["reason"], "Expired");
    let fresh_token = expired["metadata"]["continue"].as_str().unwrap();
    let second = server.get(&format!("{MAPS}?limit=2&continue={fresh_token}")).await.expect(200);
    assert_eq!(item_names(&second), ["m2", "m3"]);
    assert_ne!(second["metadata"]["resourceVersion"], first["metadata"]["resourceVersion"]);
    assert_eq!(second["metadata"]["remainingItemCount"], 2);
    // The remaining pages are consistent with the second page, so they do not show later writes.
    let next = second["metadata"]["continue"].as_str().unwrap();
    server.post(MAPS, configmap("m8")).await.expect(201);
    let third = server.get(&format!("{MAPS}?limit=2&continue={next}")).await.expect(200);
    assert_eq!(item_names(&third), ["m4", "m9"]);
    assert_eq!(third["metadata"]["resourceVersion"], second["metadata"]["resourceVersion"]);
    assert!(third["metadata"].get("continue").is_none());
}

#[tokio::test]
async fn compacted_revisions_are_410() {
    let server = start().await;
    let created = server.post(MAPS, configmap("a")).await.expect(201);
    let compacted_revision: u64 =
        created["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    server.post(MAPS, configmap("b")).await.expect(201);
    server.store.compact(server.store.revision()).unwrap();
    let now = Timestamp::now().as_second();
    let token =
        json!({"v": "meta.k8s.io/v1", "rv": compacted_revision, "start": "a", "since": now});
    let token = URL_SAFE_NO_PAD.encode(token.to_string());
    let gone = server.get(&format!("{MAPS}?limit=1&continue={token}")).await.expect(410);
    assert!(gone["metadata"]["continue"].is_string());
    let exact = format!("{MAPS}?resourceVersion={compacted_revision}&resourceVersionMatch=Exact");
    assert_eq!(server.get(&exact).await.expect(410)["reason"], "Expired");
    let mut watch =
        server.watch(&format!("{MAPS}?watch=1&resourceVersion={compacted_revision}")).await;
    assert_eq!(watch.next().await.unwrap()["object"]["code"], 410);
}

#[tokio::test]
async fn events_are_served_by_two_api_groups() {
    let server = start().await;
    let core_events = "/api/v1/namespaces/default/events";
    let events_api_events = "/apis/events.k8s.io/v1/namespaces/default/events";
    let event = json!({
        "metadata": {"name": "e", "labels": {"testevent": "yes"}},
        "eventTime": "2026-01-01T00:00:00.123456Z",
        "reportingController": "example.com/tests", "reportingInstance": "one",
        "action": "Do", "reason": "Test", "type": "Normal", "note": "from the new view",
        "regarding": {"kind": "Pod", "name": "p", "namespace": "default"},
    });
    server.post(events_api_events, event).await.expect(201);
    let core_event = server.get(&format!("{core_events}/e")).await.expect(200);
    assert_eq!(core_event["message"], "from the new view");
    assert_eq!(core_event["involvedObject"]["name"], "p");
    let selected = format!("{core_events}?fieldSelector=involvedObject.name%3Dp,reason%3DTest");
    assert_eq!(item_names(&server.get(&selected).await.expect(200)), ["e"]);
    let other =
        format!("{events_api_events}?fieldSelector=reportingController%3Dexample.com/tests");
    assert_eq!(item_names(&server.get(&other).await.expect(200)), ["e"]);
    let patch = json!({"series": {"count": 2, "lastObservedTime": "2026-01-01T00:00:01.000000Z"}});
    let patched =
        server.patch(&format!("{events_api_events}/e"), "merge-patch", patch).await.expect(200);
    assert_eq!(patched["series"]["count"], 2);
    server
        .delete(&format!("{events_api_events}?labelSelector=testevent%3Dyes"), Value::Null)
        .await
        .expect(200);
    server.get(&format!("{core_events}/e")).await.expect(404);
    let incomplete_event =
        json!({"metadata": {"name": "bad"}, "reason": "x", "regarding": {"namespace": "default"}});
    server.post(events_api_events, incomplete_event).await.expect(422);
}

#[tokio::test]
async fn certificate_requests_have_approval_and_status_subresources() {
    let server = start().await;
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let request = json!({"metadata": {"generateName": "csr-"}, "spec": {
        "request": base64::engine::general_purpose::STANDARD.encode(pem),
        "signerName": "example.com/tests", "expirationSeconds": 3600,
        "usages": ["digital signature", "key encipherment", "server auth"],
        "username": "somebody else",
    }});
    let created = server.post(requests, request).await.expect(201);
    assert_eq!(
        (&created["spec"]["username"], created["status"].get("conditions")),
        (&json!("admin"), None)
    );
    let request_uri = format!("{requests}/{}", created["metadata"]["name"].as_str().unwrap());

    let patch = json!({
        "metadata": {"annotations": {"patchedapproval": "true"}},
        "status": {"conditions": [{"type": "ApprovalPatch", "status": "True", "reason": "e2e"}]},
    });
    let patched =
        server.patch(&format!("{request_uri}/approval"), "merge-patch", patch).await.expect(200);
    assert_eq!(patched["metadata"]["annotations"]["patchedapproval"], "true");
    assert!(patched["status"]["conditions"][0]["lastUpdateTime"].is_string());
    let mut approved = patched.clone();
    let condition = json!({"type": "Approved", "status": "True", "reason": "E2E", "message": "m"});
    approved["status"]["conditions"].as_array_mut().unwrap().push(condition);
    let approved = server.put(&format!("{request_uri}/approval"), approved).await.expect(200);
    assert_eq!(approved["status"]["conditions"].as_array().unwrap().len(), 2);

    let issued = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
    let certificate = base64::engine::general_purpose::STANDARD.encode(issued);
    let patch = json!({"metadata": {"annotations": {"patchedstatus": "true"}}, "status": {"certificate": certificate}});
    let signed =
        server.patch(&format!("{request_uri}/status"), "merge-patch", patch).await.expect(200);
    assert_eq!(signed["status"]["certificate"], certificate);
    assert_eq!(signed["metadata"]["annotations"]["patchedstatus"], "true");
    assert_eq!(signed["status"]["conditions"].as_array().unwrap().len(), 2);
    // An approval cannot be withdrawn. A patch of the object itself ignores the status, and the
    // `approval` subresource rejects the removal of the conditions.
    let remove_conditions = json!({"status": {"conditions": null}});
    let unchanged =
        server.patch(&request_uri, "merge-patch", remove_conditions.clone()).await.expect(200);
    assert_eq!(unchanged["status"], signed["status"]);
    server
        .patch(&format!("{request_uri}/approval"), "merge-patch", remove_conditions)
        .await
        .expect(422);
}

#[tokio::test]
async fn namespaces_have_status_and_finalize_subresources() {
    let server = start().await;
    server.post("/api/v1/namespaces", json!({"metadata": {"name": "ns"}})).await.expect(201);
    let namespace_uri = "/api/v1/namespaces/ns";
    let condition =
        json!({"type": "StatusPatch", "status": "True", "reason": "E2E", "message": "m"});
    let patch =
        json!({"metadata": {"annotations": {"e2e": "yes"}}, "status": {"conditions": [condition]}});
    let patched =
        server.patch(&format!("{namespace_uri}/status"), "merge-patch", patch).await.expect(200);
    assert_eq!(patched["status"]["conditions"][0]["type"], "StatusPatch");
    assert_eq!(patched["metadata"]["annotations"]["e2e"], "yes");
    let mut finalized = patched;
    finalized["spec"]["finalizers"] = json!(["kubernetes", "e2e.example.com/fakeFinalizer"]);
    let finalized = server.put(&format!("{namespace_uri}/finalize"), finalized).await.expect(200);
    assert_eq!(finalized["spec"]["finalizers"].as_array().unwrap().len(), 2);
    // A patch of the Namespace itself does not change `spec.finalizers`.
    let remove_finalizers = json!({"spec": {"finalizers": []}});
    let unchanged = server.patch(namespace_uri, "merge-patch", remove_finalizers).await.expect(200);
    assert_eq!(unchanged["spec"], finalized["spec"]);
}

#[tokio::test]
async fn collections_are_deleted_by_selector_and_policy() {
    let server = start().await;
    let pods = "/api/v1/namespaces/default/pods";
    for name in ["a", "b", "c"] {
        server.post(pods, pod(name)).await.expect(201);
    }
    let named = format!("{pods}?fieldSelector=metadata.name%3Da");
    server.delete(&named, json!({"gracePeriodSeconds": 0})).await.expect(200);
    assert_eq!(item_names(&server.get(pods).await.expect(200)), ["b", "c"]);
    let phase = format!("{pods}?fieldSelector=status.phase%3DRunning");
    server.delete(&phase, Value::Null).await.expect(200);
    let foreground = json!({"propagationPolicy": "Foreground"});
    server.delete(&format!("{pods}?labelSelector=app%3Db"), foreground).await.expect(200);
    let remaining = server.get(pods).await.expect(200);
    assert_eq!(remaining["items"][0]["metadata"]["finalizers"], json!(["foregroundDeletion"]));
    server.delete(&format!("{pods}?labelSelector=%3D"), Value::Null).await.expect(400);
    let unknown = json!({"propagationPolicy": "Sideways"});
    let refused = server.delete(&format!("{pods}/c"), unknown).await;
    assert!([400, 422].contains(&refused.code), "{}", refused.body);
    assert_eq!(item_names(&server.get(pods).await.expect(200)), ["b", "c"]);
}

#[tokio::test]
async fn service_account_tokens_are_verifiable_by_openid() {
    let server = start().await;
    let account = "/api/v1/namespaces/default/serviceaccounts/default";
    let token_request = json!({"spec": {"audiences": ["somebody"], "expirationSeconds": 600}});
    let answer = server.post(&format!("{account}/token"), token_request).await.expect(201);
    assert_eq!(answer["kind"], "TokenRequest");
    let token = answer["status"]["token"].as_str().unwrap();
    let parts: Vec<&str> = token.split('.').collect();
    let part = |n: usize| -> Value {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[n]).unwrap()).unwrap()
    };
    let header = part(0);
    let claims = part(1);
    assert_eq!(claims["sub"], "system:serviceaccount:default:default");
    assert_eq!(claims["aud"], json!(["somebody"]));
    assert_eq!(claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap(), 600);
    let openid = server.get("/.well-known/openid-configuration").await.expect(200);
    assert_eq!(openid["issuer"], claims["iss"]);
    let uri = openid["jwks_uri"].as_str().unwrap();
    assert!(uri.ends_with("/openid/v1/jwks"), "{uri}");
    let keys = server.get("/openid/v1/jwks").await;
    assert_eq!(keys.headers["content-type"], "application/jwk-set+json");
    assert_eq!(keys.headers["cache-control"], "public, max-age=3600");
    let keys = keys.expect(200);
    let known = keys["keys"].as_array().unwrap().iter().any(|key| key["kid"] == header["kid"]);
    assert!(known, "{keys}");
    let short = json!({"spec": {"expirationSeconds": 5}});
    server.post(&format!("{account}/token"), short).await.expect(422);
    server
        .post("/api/v1/namespaces/default/serviceaccounts/none/token", json!({}))
        .await
        .expect(404);
}

/// A Kubernetes conformance test parses each OpenAPI document into Go types, and serializes it
/// again. These types omit empty values, so the documents must not contain empty values. The field
/// `group` is an exception, because the name of the core API group is empty.
#[tokio::test]
async fn openapi_documents_have_no_empty_values() {
    let server = start().await;
    let index = server.get("/openapi/v3").await.expect(200);
    for (path, entry) in index["paths"].as_object().unwrap() {
        let uri = entry["serverRelativeURL"].as_str().unwrap();
        let document = server.get(uri).await.expect(200);
        assert!(document["openapi"].as_str().unwrap().starts_with("3.0"), "{path}");
        let mut empty_values = Vec::new();
        collect_empty_values(&document, path, &mut empty_values);
        assert!(
            empty_values.is_empty(),
            "{} of {path}: {:?}",
            empty_values.len(),
            &empty_values[..empty_values.len().min(5)]
        );
    }
}

/// Adds a description of each empty value inside `value` to `empty_values`. `path` is the position
/// of `value` in its document.
fn collect_empty_values(value: &Value, path: &str, empty_values: &mut Vec<String>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                if !matches!(key.as_str(), "default" | "example" | "enum" | "group") {
                    collect_empty_values(value, &format!("{path}/{key}"), empty_values);
                }
            }
        }
        Value::Array(list) if list.is_empty() => empty_values.push(format!("{path} is []")),
        Value::Array(list) => {
            list.iter().for_each(|value| collect_empty_values(value, path, empty_values))
        }
        Value::String(text) if text.is_empty() => {
            empty_values.push(format!("{path} is an empty string"))
        }
        Value::Bool(false) | Value::Null => empty_values.push(format!("{path} is {value}")),
        _ => {}
    }
}
