//! Tests which request bodies, patches and options the server accepts or rejects. The expected
//! status codes are the codes that Kubernetes' kube-apiserver returns.

use http::Method;
use serde_json::{Value, json};

use crate::common::{configmap, deployment, pod, start};

const CORE_PREFIX: &str = "/api/v1/namespaces/default";
const APPS_PREFIX: &str = "/apis/apps/v1/namespaces/default";

/// The test cases, one on each line. The columns are the HTTP method or patch type, the path, the
/// expected status code and the request body.
const CASES: &str = r#"
POST configmaps? 201 {"metadata": {"name": "b"}, "data": {"a": "\ud800", "b": null}}
POST configmaps? 201 {"metadata": {"name": "b"}, "metadata": {}, "kind": null}
POST configmaps?fieldValidation=Strict 400 {"metadata": {"name": "b"}, "data": {"a": "\ud800", "a": ""}}
POST configmaps? 400 {"metadata": {"name": "b"}, "kind": 1}
POST secrets? 201 {"metadata": {"name": "b"}, "data": {"a": [104], "b": "aGl="}}
PUT configmaps/a? 400 {}
merge configmaps/a? 400 {"metadata": {"name": null}}
merge configmaps/a? 422 {"metadata": {"deletionTimestamp": "2020-01-01T00:00:00Z"}}
merge configmaps/a? 200 {"kind": null}
merge configmaps/a? 422 {"kind": "Pod"}
merge deployments/a? 422 {"spec": {"replicas": 3.0}}
strategic-merge deployments/a? 200 {"spec": {"replicas": 3.0}, "kind": "Pod"}
json deployments/a? 200 [{"op": "replace", "path": "/spec/template/spec/containers/-1/args", "value": ["x"]}]
json deployments/a? 200 null
PUT deployments/a/scale?fieldValidation=Strict 400 {"metadata": {"name": "a"}, "spec": {"replica": 3}}
merge deployments/a/scale?fieldValidation=Strict 422 {"spec": {"replica": 3}}
PUT deployments/a/scale? 400 {"metadata": {"name": "a"}, "spec": {"replicas": "3"}}
PUT deployments/a/scale? 400 {"metadata": {"name": "b"}}
PUT deployments/a/scale? 400 {"metadata": {"name": "a", "namespace": "b"}}
PUT deployments/a/scale? 409 {"metadata": {"name": "a", "uid": "b"}}
merge deployments/a/scale? 400 {"metadata": {"name": "b"}}
POST pods/a/binding? 400 {"metadata": {"name": "b"}, "target": {"name": "n"}}
POST pods/a/eviction? 400 {}
POST pods/a/eviction? 201 {"metadata": {"name": "a"}, "apiVersion": "policy/v1beta1"}
POST pods/a/eviction? 400 {"metadata": {"name": "a"}, "apiVersion": "x/v1"}
POST pods/a/eviction? 422 {"metadata": {"name": "a"}, "deleteOptions": {"propagationPolicy": "x"}}
POST serviceaccounts/default/token? 422 {"metadata": {"name": "b"}}
POST serviceaccounts/default/token? 409 {"metadata": {"uid": "b"}}
merge configmaps/a?dryRun= 422 {}
merge configmaps/a?fieldValidation=x 422 {}
GET configmaps/a?fieldValidation=x&dryRun= 200 {}
DELETE configmaps/a? 422 {"dryRun": [""]}
DELETE configmaps/a? 422 {"orphanDependents": true, "propagationPolicy": "Orphan"}
DELETE configmaps/a? 200 null
POST subjectaccessreviews? 422 {"spec": {"user": "u"}}
POST subjectaccessreviews? 422 {"spec": {"resourceAttributes": {}}}
POST subjectaccessreviews? 422 {"spec": {"user": "u", "resourceAttributes": {"labelSelector": {}}}}
POST subjectaccessreviews? 201 {"spec": {"user": "u", "resourceAttributes": {}}}
"#;

#[tokio::test]
async fn requests_get_the_codes_of_kubernetes() {
    let server = start().await;
    server.post(&format!("{CORE_PREFIX}/configmaps"), configmap("a")).await.expect(201);
    server.post(&format!("{CORE_PREFIX}/pods"), pod("a")).await.expect(201);
    server.post(&format!("{APPS_PREFIX}/deployments"), deployment("a")).await.expect(201);
    for case in CASES.trim().lines() {
        let [method_or_patch_type, path, code, body] = case.splitn(4, ' ').collect::<Vec<_>>()[..]
        else {
            panic!()
        };
        let (method, media) = match method_or_patch_type.starts_with(char::is_lowercase) {
            true => (Method::PATCH, format!("application/{method_or_patch_type}-patch+json")),
            false => (method_or_patch_type.parse().unwrap(), "application/json".to_owned()),
        };
        let base = match path {
            "subjectaccessreviews?" => "/apis/authorization.k8s.io/v1",
            _ if path.starts_with("deployments") => APPS_PREFIX,
            _ => CORE_PREFIX,
        };
        let uri = format!("{base}/{path}&dryRun=All");
        let answer = server.send(method, &uri, &[("content-type", &media)], body).await;
        assert_eq!(answer.code.to_string(), code, "{case}: {}", answer.body);
    }
}

#[tokio::test]
async fn pods_get_the_zone_of_their_node() {
    const ZONE: &str = "topology.kubernetes.io/zone";
    let server = start().await;
    let node = json!({"metadata": {"name": "n", "labels": {ZONE: "z", "other": "o"}}});
    server.post("/api/v1/nodes", node).await.expect(201);
    let mut placed = pod("placed");
    placed["spec"]["nodeName"] = json!("n");
    server.post(&format!("{CORE_PREFIX}/pods"), placed).await.expect(201);
    server.post(&format!("{CORE_PREFIX}/pods"), pod("bound")).await.expect(201);
    let binding = json!({"metadata": {"name": "bound"}, "target": {"kind": "Node", "name": "n"}});
    server.post(&format!("{CORE_PREFIX}/pods/bound/binding"), binding).await.expect(201);
    for name in ["placed", "bound"] {
        let pod = server.get(&format!("{CORE_PREFIX}/pods/{name}")).await.expect(200);
        let labels = &pod["metadata"]["labels"];
        assert_eq!((&labels[ZONE], &labels["other"]), (&json!("z"), &Value::Null), "{name}");
    }
}

#[tokio::test]
async fn managed_fields_have_the_version_and_the_fields_of_the_request() {
    let server = start().await;
    let version_and_owned_fields = |object: Value| {
        let entry = &object["metadata"]["managedFields"][0];
        let fields = entry["fieldsV1"]["f:spec"]
            .to_string()
            .replace("\"f:", "")
            .replace([':', '"', '{', '}'], "");
        format!("{} {fields}", entry["apiVersion"])
    };
    let uri = |version| {
        format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers")
    };
    let scaler = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 2,
        "targetCPUUtilizationPercentage": 5,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}}});
    let common = r#""autoscaling/v1" maxReplicas,minReplicas,scaleTargetRef"#;
    let created = server.post(&uri("v1"), scaler).await.expect(201);
    assert_eq!(
        version_and_owned_fields(created),
        format!("{common},targetCPUUtilizationPercentage")
    );
    let autoscaler_uri = uri("v2") + "/a";
    let patched =
        server.patch(&autoscaler_uri, "merge-patch", json!({"spec": {"metrics": null}})).await;
    assert_eq!(version_and_owned_fields(patched.expect(200)), common);
    let cleared =
        server.patch(&autoscaler_uri, "merge-patch", json!({"metadata": {"managedFields": []}}));
    assert_eq!(cleared.await.expect(200)["metadata"]["managedFields"], Value::Null);

    let headless = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "None"}});
    let service = server.post(&format!("{CORE_PREFIX}/services"), headless).await.expect(201);
    assert_eq!(
        version_and_owned_fields(service),
        r#""v1" clusterIP,internalTrafficPolicy,sessionAffinity,type"#
    );
}
