//! Originals replace their built-in stand-ins, which return when the originals are deleted.

use std::time::{Duration, Instant};

use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::Config;
use skiff_apiserver::user::UserInfo;

use crate::common::https::{self, json_answer};
use crate::common::{Answer, Server, join_on, start, start_with};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const ROUTES: &str = "routes.a.example";
const METRICS: &str = "v1beta1.metrics.k8s.io";

fn definition(version: &str, fields: Value) -> Value {
    let spec = json!({"type": "object", "properties": fields});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": ROUTES},
        "spec": {
            "group": "a.example", "scope": "Cluster",
            "names": {"kind": "Route", "plural": "routes"},
            "versions": [{"name": version, "served": true, "storage": true, "schema": schema}],
        },
    })
}

fn with_bundle(config: Config) -> Config {
    let bundled = || {
        let fields = json!({"host": {"type": "string"}, "new": {"type": "integer", "default": 1}});
        let own =
            json!({"apiVersion": "a.example/v1", "kind": "Route", "metadata": {"name": "own"}});
        vec![vec![definition("v1", fields).to_string()], vec![own.to_string()]]
    };
    Config { bundled, ..config }
}

async fn helm(server: &Server, method: Method, path: &str) -> Answer {
    server.send(method, path, &[("user-agent", "Helm/4.2.0")], "").await
}

async fn install(server: &Server, by_apply: bool, collection: &str, object: Value) -> Answer {
    if !by_apply {
        return server.post(collection, object).await;
    }
    let path = format!("{collection}/{}?fieldManager=m", skiff_api::meta::name(&object));
    let media = [("content-type", "application/apply-patch+yaml")];
    server.send(Method::PATCH, &path, &media, object.to_string()).await
}

async fn until(server: &Server, collection: &str, name: &str, holds: fn(&Value) -> bool) {
    let path = format!("{collection}?watch=true&fieldSelector=metadata.name={name}");
    let mut events = server.watch(&path).await;
    while !holds(&events.next().await.unwrap()["object"]) {}
}

#[tokio::test]
async fn another_release_takes_over_a_definition_with_its_objects() {
    let path = format!("{DEFINITIONS}/{ROUTES}");
    for by_apply in [false, true] {
        let first = start_with(with_bundle).await;
        let route = json!({"apiVersion": "a.example/v1", "kind": "Route", "metadata": {"name": "r"}, "spec": {"host": "h"}});
        first.post("/apis/a.example/v1/routes", route).await.expect(201);
        helm(&first, Method::GET, &path).await.expect(404);
        helm(&first, Method::DELETE, &path).await.expect(404);
        assert_eq!(helm(&first, Method::GET, DEFINITIONS).await.body["items"], json!([]));

        let lossy = install(&first, by_apply, DEFINITIONS, definition("v1", json!({}))).await.body;
        assert!(lossy["message"].to_string().contains("Route r would lose .spec.host"), "{lossy}");
        let older = definition("v1alpha2", json!({"host": {"type": "string"}}));
        let taken = install(&first, by_apply, DEFINITIONS, older.clone()).await.body;
        assert_eq!(taken["status"]["storedVersions"], json!(["v1alpha2"]), "{taken}");
        first.post(DEFINITIONS, older).await.expect(409);
        first.server.shutdown().await;

        let server = join_on(first.store, with_bundle).await;
        let route = server.get("/apis/a.example/v1alpha2/routes/r").await.expect(200);
        assert_eq!(route["spec"], json!({"host": "h"}));
        let deleted = Instant::now();
        server.send(Method::DELETE, &path, &[], "").await.expect(200);
        until(&server, DEFINITIONS, ROUTES, |it| it["spec"]["versions"][0]["name"] == "v1").await;
        assert!(deleted.elapsed() > Duration::from_secs(1), "kubectl may miss the deletion");
        until(&server, "/apis/a.example/v1/routes", "own", Value::is_object).await;
        server.get("/apis/a.example/v1/routes/r").await.expect(404);
    }
}

#[tokio::test]
async fn objects_that_are_older_than_a_helm_release_outlive_it() {
    let server = start_with(with_bundle).await;
    let path = format!("{DEFINITIONS}/{ROUTES}");
    let built_in = server.get(&path).await.expect(200);
    let route = json!({"apiVersion": "a.example/v1", "kind": "Route", "metadata": {"name": "r"}, "spec": {"host": "h"}});
    let route = server.post("/apis/a.example/v1/routes", route).await.expect(201);
    for (by_apply, code) in [(false, 201), (true, 200), (false, 201)] {
        let mut chart = definition("v1alpha2", json!({"host": {"type": "string"}}));
        chart["metadata"]["annotations"] = json!({"meta.helm.sh/release-name": "c"});
        install(&server, by_apply, DEFINITIONS, chart).await.expect(code);
        let forced = json!({"metadata": {"annotations": {"skiff.dev/inherited-objects": null}}});
        server.patch(&path, "merge-patch", forced).await.expect(200);
        helm(&server, Method::DELETE, &format!("{path}?dryRun=All")).await.expect(200);
        helm(&server, Method::DELETE, &path).await.expect(200);
        helm(&server, Method::GET, &path).await.expect(404);

        until(&server, DEFINITIONS, ROUTES, |it| it["spec"]["versions"][0]["name"] == "v1").await;
        let restored = server.get(&path).await.expect(200);
        for part in ["/metadata/uid", "/metadata/labels", "/spec", "/status/storedVersions"] {
            assert_eq!(restored.pointer(part), built_in.pointer(part), "{part}");
        }
        assert_eq!(server.get("/apis/a.example/v1/routes/r").await.expect(200), route);
    }
}

#[tokio::test]
async fn the_right_to_create_is_not_enough_for_a_takeover() {
    let server = start_with(with_bundle).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:basic-user";
    let rules = json!({"rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["create"]}]});
    server.patch(rbac, "merge-patch", rules).await.expect(200);
    let jane = UserInfo::new("jane", ["system:authenticated"]);
    let media = [("content-type", "application/json")];
    let body = definition("v2", json!({}));
    server.send_as(jane, Method::POST, DEFINITIONS, &media, body.to_string()).await.expect(409);
}

#[tokio::test]
async fn metrics_server_answers_while_it_is_available() {
    let path = format!("{SERVICES}/{METRICS}");
    let pods = "/apis/metrics.k8s.io/v1beta1/pods";
    for by_apply in [false, true] {
        let server = start().await;
        let behind = https::serve(|_, _| Box::pin(async { json_answer(&json!("original")) })).await;
        let original = json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
            "metadata": {"name": METRICS},
            "spec": {
                "group": "metrics.k8s.io", "version": "v1beta1", "insecureSkipTLSVerify": true,
                "groupPriorityMinimum": 100, "versionPriority": 100,
                "service": {"namespace": "default", "name": "hook"},
            },
        });
        helm(&server, Method::GET, &path).await.expect(404);
        install(&server, by_apply, SERVICES, original).await.expect(if by_apply {
            200
        } else {
            201
        });
        assert_eq!(server.get(pods).await.expect(200)["kind"], "PodMetricsList");
        let _agent = https::service(&server, behind.port).await;
        until(&server, SERVICES, METRICS, |it| it["status"]["conditions"][0]["reason"] == "Passed")
            .await;
        assert_eq!(server.get(pods).await.expect(200), "original");
        helm(&server, Method::DELETE, &path).await.expect(200);
        until(&server, SERVICES, METRICS, |it| it["spec"]["service"].is_null()).await;
    }
}

#[tokio::test]
async fn an_original_needs_an_approval_of_its_own() {
    fn protected(annotations: Value) -> Value {
        let mut definition = definition("v1", json!({}));
        definition["metadata"] = json!({"name": "routes.a.k8s.io", "annotations": annotations});
        definition["spec"]["group"] = json!("a.k8s.io");
        definition
    }
    fn approved() -> Value {
        protected(json!({"api-approved.kubernetes.io": "https://a.example/1"}))
    }
    let bundled = || vec![vec![approved().to_string()]];
    let server = start_with(|config| Config { bundled, ..config }).await;
    install(&server, true, DEFINITIONS, protected(json!({}))).await.expect(422);
    install(&server, true, DEFINITIONS, approved()).await.expect(200);
}
