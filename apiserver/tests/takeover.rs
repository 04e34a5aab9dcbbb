//! Tests that an installed add-on can replace a CRD or APIService that Skiff has built in.
//!
//! The built-in object is called the stand-in, and the add-on's object is called the original. When
//! the original is deleted, the server restores the stand-in.

use std::time::{Duration, Instant};

use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::Config;
use skiff_apiserver::user::UserInfo;

use crate::common::https::{self, json_answer};
use crate::common::{Answer, Server, join_on, start, start_with};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const ROUTES_CRD_NAME: &str = "routes.a.example";
const METRICS_API_NAME: &str = "v1beta1.metrics.k8s.io";

fn routes_crd(version: &str, fields: Value) -> Value {
    let spec = json!({"type": "object", "properties": fields});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": ROUTES_CRD_NAME},
        "spec": {
            "group": "a.example", "scope": "Cluster",
            "names": {"kind": "Route", "plural": "routes"},
            "versions": [{"name": version, "served": true, "storage": true, "schema": schema}],
        },
    })
}

/// Adds the CRD of Routes and one Route to the objects that the cluster starts with.
fn with_bundled_routes(config: Config) -> Config {
    let bundled = || {
        let fields = json!({"host": {"type": "string"}, "new": {"type": "integer", "default": 1}});
        let bundled_route =
            json!({"apiVersion": "a.example/v1", "kind": "Route", "metadata": {"name": "own"}});
        vec![vec![routes_crd("v1", fields).to_string()], vec![bundled_route.to_string()]]
    };
    Config { bundled, ..config }
}

async fn send_as_helm(server: &Server, method: Method, path: &str) -> Answer {
    server.send(method, path, &[("user-agent", "Helm/4.2.0")], "").await
}

/// Writes `object` with a server-side apply if `by_apply` is true, and otherwise with a POST.
async fn post_or_apply(server: &Server, by_apply: bool, collection: &str, object: Value) -> Answer {
    if !by_apply {
        return server.post(collection, object).await;
    }
    let path = format!("{collection}/{}?fieldManager=m", skiff_api::meta::name(&object));
    let media = [("content-type", "application/apply-patch+yaml")];
    server.send(Method::PATCH, &path, &media, object.to_string()).await
}

/// Watches the object `name` until `condition` is true for it.
async fn watch_until(server: &Server, collection: &str, name: &str, condition: fn(&Value) -> bool) {
    let path = format!("{collection}?watch=true&fieldSelector=metadata.name={name}");
    let mut events = server.watch(&path).await;
    while !condition(&events.next().await.unwrap()["object"]) {}
}

#[tokio::test]
async fn another_release_takes_over_a_definition_with_its_objects() {
    let path = format!("{CRDS}/{ROUTES_CRD_NAME}");
    for by_apply in [false, true] {
        let first = start_with(with_bundled_routes).await;
        let route = json!({"apiVersion": "a.example/v1", "kind": "Route", "metadata": {"name": "r"}, "spec": {"host": "h"}});
        first.post("/apis/a.example/v1/routes", route).await.expect(201);
        send_as_helm(&first, Method::GET, &path).await.expect(404);
        send_as_helm(&first, Method::DELETE, &path).await.expect(404);
        assert_eq!(send_as_helm(&first, Method::GET, CRDS).await.body["items"], json!([]));

        let lossy = post_or_apply(&first, by_apply, CRDS, routes_crd("v1", json!({}))).await.body;
        assert!(lossy["message"].to_string().contains("Route r would lose .spec.host"), "{lossy}");
        let older = routes_crd("v1alpha2", json!({"host": {"type": "string"}}));
        let replaced = post_or_apply(&first, by_apply, CRDS, older.clone()).await.body;
        assert_eq!(replaced["status"]["storedVersions"], json!(["v1alpha2"]), "{replaced}");
        first.post(CRDS, older).await.expect(409);
        first.server.shutdown().await;

        let server = join_on(first.store, with_bundled_routes).await;
        let route = server.get("/apis/a.example/v1alpha2/routes/r").await.expect(200);
        assert_eq!(route["spec"], json!({"host": "h"}));
        let deleted = Instant::now();
        server.send(Method::DELETE, &path, &[], "").await.expect(200);
        watch_until(&server, CRDS, ROUTES_CRD_NAME, |crd| {
            crd["spec"]["versions"][0]["name"] == "v1"
        })
        .await;
        assert!(
            deleted.elapsed() > Duration::from_secs(1),
            "the built-in CRD was restored so quickly that kubectl may miss the deletion"
        );
        watch_until(&server, "/apis/a.example/v1/routes", "own", Value::is_object).await;
        server.get("/apis/a.example/v1/routes/r").await.expect(404);
    }
}

#[tokio::test]
async fn objects_that_are_older_than_a_helm_release_outlive_it() {
    let server = start_with(with_bundled_routes).await;
    let path = format!("{CRDS}/{ROUTES_CRD_NAME}");
    let built_in = server.get(&path).await.expect(200);
    let route = json!({"apiVersion": "a.example/v1", "kind": "Route", "metadata": {"name": "r"}, "spec": {"host": "h"}});
    let route = server.post("/apis/a.example/v1/routes", route).await.expect(201);
    for (by_apply, code) in [(false, 201), (true, 200), (false, 201)] {
        let mut chart = routes_crd("v1alpha2", json!({"host": {"type": "string"}}));
        chart["metadata"]["annotations"] = json!({"meta.helm.sh/release-name": "c"});
        post_or_apply(&server, by_apply, CRDS, chart).await.expect(code);
        let forced = json!({"metadata": {"annotations": {"skiff.dev/inherited-objects": null}}});
        server.patch(&path, "merge-patch", forced).await.expect(200);
        send_as_helm(&server, Method::DELETE, &format!("{path}?dryRun=All")).await.expect(200);
        send_as_helm(&server, Method::DELETE, &path).await.expect(200);
        send_as_helm(&server, Method::GET, &path).await.expect(404);

        watch_until(&server, CRDS, ROUTES_CRD_NAME, |crd| {
            crd["spec"]["versions"][0]["name"] == "v1"
        })
        .await;
        let restored = server.get(&path).await.expect(200);
        for part in ["/metadata/uid", "/metadata/labels", "/spec", "/status/storedVersions"] {
            assert_eq!(restored.pointer(part), built_in.pointer(part), "{part}");
        }
        assert_eq!(server.get("/apis/a.example/v1/routes/r").await.expect(200), route);
    }
}

#[tokio::test]
async fn the_right_to_create_is_not_enough_for_a_takeover() {
    let server = start_with(with_bundled_routes).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:basic-user";
    let rules = json!({"rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["create"]}]});
    server.patch(rbac, "merge-patch", rules).await.expect(200);
    let jane = UserInfo::new("jane", ["system:authenticated"]);
    let media = [("content-type", "application/json")];
    let body = routes_crd("v2", json!({}));
    server.send_as(jane, Method::POST, CRDS, &media, body.to_string()).await.expect(409);
}

#[tokio::test]
async fn metrics_server_answers_while_it_is_available() {
    let path = format!("{API_SERVICES}/{METRICS_API_NAME}");
    let pods = "/apis/metrics.k8s.io/v1beta1/pods";
    for by_apply in [false, true] {
        let server = start().await;
        let metrics_server =
            https::serve(|_, _| Box::pin(async { json_answer(&json!("original")) })).await;
        let original = json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
            "metadata": {"name": METRICS_API_NAME},
            "spec": {
                "group": "metrics.k8s.io", "version": "v1beta1", "insecureSkipTLSVerify": true,
                "groupPriorityMinimum": 100, "versionPriority": 100,
                "service": {"namespace": "default", "name": "hook"},
            },
        });
        send_as_helm(&server, Method::GET, &path).await.expect(404);
        let expected_code = if by_apply { 200 } else { 201 };
        post_or_apply(&server, by_apply, API_SERVICES, original).await.expect(expected_code);
        assert_eq!(server.get(pods).await.expect(200)["kind"], "PodMetricsList");
        let _agent = https::service(&server, metrics_server.port).await;
        watch_until(&server, API_SERVICES, METRICS_API_NAME, |api_service| {
            api_service["status"]["conditions"][0]["reason"] == "Passed"
        })
        .await;
        assert_eq!(server.get(pods).await.expect(200), "original");
        send_as_helm(&server, Method::DELETE, &path).await.expect(200);
        watch_until(&server, API_SERVICES, METRICS_API_NAME, |api_service| {
            api_service["spec"]["service"].is_null()
        })
        .await;
    }
}

#[tokio::test]
async fn an_original_needs_an_approval_of_its_own() {
    fn crd_in_protected_group(annotations: Value) -> Value {
        let mut crd = routes_crd("v1", json!({}));
        crd["metadata"] = json!({"name": "routes.a.k8s.io", "annotations": annotations});
        crd["spec"]["group"] = json!("a.k8s.io");
        crd
    }
    fn approved_crd() -> Value {
        crd_in_protected_group(json!({"api-approved.kubernetes.io": "https://a.example/1"}))
    }
    let bundled = || vec![vec![approved_crd().to_string()]];
    let server = start_with(|config| Config { bundled, ..config }).await;
    post_or_apply(&server, true, CRDS, crd_in_protected_group(json!({}))).await.expect(422);
    post_or_apply(&server, true, CRDS, approved_crd()).await.expect(200);
}
