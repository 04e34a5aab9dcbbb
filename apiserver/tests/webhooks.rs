//! Tests admission webhooks, which run on real HTTPS servers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::common::https::{Https, reviewed, serve};
use crate::common::{Server, configmap, deployment, pod, start};
use axum::body::Body;
use base64::Engine as _;
use http::{Method, Response, StatusCode, header};
use serde_json::{Value, json};
use skiff_test_needs::scaled;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Registers a webhook for all operations on `resources` in all API groups. `kind` is `validating`
/// or `mutating`. The fields of `overrides` are added to the webhook, and replace fields of the
/// same name.
async fn register_webhook(
    server: &Server,
    kind: &str,
    name: &str,
    resources: Value,
    overrides: Value,
) {
    let mut hook = json!({
        "name": format!("{name}.example.com"),
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "rules": [{ "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources }],
    });
    hook.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
    let configuration = json!({ "metadata": { "name": name }, "webhooks": [hook] });
    let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
    server.post(&path, configuration).await.expect(201);
}

/// Builds a webhook response that allows the request and applies these JSON Patch operations.
fn allow_with_patch(operations: Value) -> Value {
    let patch = base64::engine::general_purpose::STANDARD.encode(operations.to_string());
    json!({ "allowed": true, "patch": patch, "patchType": "JSONPatch" })
}

/// Starts a webhook server that returns the same `response` for every AdmissionReview.
async fn serve_fixed_response(response: Value) -> Https {
    serve(move |_, review| {
        let answer = reviewed(&review, response.clone());
        Box::pin(async { answer })
    })
    .await
}

#[tokio::test]
async fn a_validating_webhook_refuses_warns_and_sees_the_request() {
    let server = start().await;
    let hook = serve(|_, review| {
        let bad = review["request"]["object"]["data"]["k"] == "bad";
        let status = json!({ "message": "no bad data", "code": 403, "reason": "Forbidden" });
        let response = json!({ "allowed": !bad, "status": status, "warnings": ["look out"] });
        let answer = reviewed(&review, response);
        Box::pin(async { answer })
    })
    .await;
    let change = json!({ "clientConfig": hook.by_url("/check") });
    register_webhook(&server, "validating", "check", json!(["configmaps"]), change).await;

    let response = server.post(MAPS, configmap("a")).await;
    assert_eq!(response.warnings(), ["299 - \"look out\""]);
    response.expect(201);
    let mut bad = configmap("b");
    bad["data"]["k"] = json!("bad");
    let refused = server.post(MAPS, bad).await.expect(403);
    let message = "admission webhook \"check.example.com\" denied the request: no bad data";
    assert_eq!((&refused["message"], &refused["reason"]), (&json!(message), &json!("Forbidden")));
    let change = json!({ "data": { "k": "bad" } });
    let calls = hook.calls();
    server.patch(&format!("{MAPS}/a"), "merge-patch", change).await.expect(403);
    assert_eq!(hook.calls(), calls + 1, "one update should call the webhook exactly once");
    server.delete(&format!("{MAPS}/a"), Value::Null).await.expect(200);

    let received = hook.heard.lock().unwrap();
    let (parts, review) = &received[0];
    assert_eq!(parts.uri, "/check?timeout=10s");
    let request = &review["request"];
    let kind = json!({ "group": "", "version": "v1", "kind": "ConfigMap" });
    let resource = json!({ "group": "", "version": "v1", "resource": "configmaps" });
    for (field, expected) in [
        ("operation", json!("CREATE")),
        ("name", json!("a")),
        ("namespace", json!("default")),
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource),
        ("oldObject", Value::Null),
        ("dryRun", json!(false)),
    ] {
        assert_eq!(request[field], expected, "{field}");
    }
    assert_eq!(request["userInfo"]["username"], "admin");
    assert_eq!(request["options"]["kind"], "CreateOptions");
    let last = &received.last().unwrap().1["request"];
    assert_eq!(last["operation"], "DELETE");
    assert_eq!((&last["object"], &last["oldObject"]["data"]["k"]), (&Value::Null, &json!("v")));
    assert_eq!(hook.connections.load(Ordering::SeqCst), 1, "the connection is reused");
}

#[tokio::test]
async fn a_mutating_webhook_changes_objects_before_defaults_and_validation() {
    let server = start().await;
    let sidecar = json!({ "name": "sidecar", "image": "busybox" });
    let hook = serve_fixed_response(allow_with_patch(json!([
        { "op": "add", "path": "/spec/containers/-", "value": sidecar },
        { "op": "add", "path": "/metadata/labels/injected", "value": "yes" },
    ])))
    .await;
    let change = json!({
        "clientConfig": hook.by_url("/"),
        "rules": [{ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"] }],
    });
    register_webhook(&server, "mutating", "inject", json!([]), change).await;
    let created = server.post("/api/v1/namespaces/default/pods", pod("p")).await.expect(201);
    assert_eq!(created["spec"]["containers"][1]["imagePullPolicy"], "Always");
    assert_eq!(created["metadata"]["labels"]["injected"], "yes");
    // The ServiceAccount admission plug-in runs again after the webhook, so the added container
    // also gets the token's volume mount.
    let mounts = created["spec"]["containers"][1]["volumeMounts"].as_array().unwrap();
    assert_eq!(mounts.len(), 1);

    let mut unnamed = pod("");
    unnamed["metadata"] = json!({ "generateName": "g-", "labels": { "a": "b" } });
    let created = server.post("/api/v1/namespaces/default/pods", unnamed).await.expect(201);
    assert!(created["metadata"]["name"].as_str().unwrap().starts_with("g-"));
    assert!(created["metadata"]["uid"].is_string());
    let received = hook.heard.lock().unwrap();
    let request = &received.last().unwrap().1["request"];
    assert_eq!((request.get("name"), request["object"]["metadata"].get("name")), (None, None));
}

#[tokio::test]
async fn changed_objects_are_shown_again_to_those_who_want_it() {
    let server = start().await;
    // The webhook `a` copies a value that the later webhook `b` adds. So `a` sees the value only if
    // the server calls `a` a second time.
    let first = serve(|_, review| {
        let data = &review["request"]["object"]["data"];
        let response = match (&data["b"], &data["a"]) {
            (Value::String(b), Value::Null) => {
                allow_with_patch(json!([{ "op": "add", "path": "/data/a", "value": b }]))
            }
            _ => json!({ "allowed": true }),
        };
        let answer = reviewed(&review, response);
        Box::pin(async { answer })
    })
    .await;
    let second = serve_fixed_response(allow_with_patch(
        json!([{ "op": "add", "path": "/data/b", "value": "x" }]),
    ))
    .await;
    for (name, hook, policy) in [("a", &first, "IfNeeded"), ("b", &second, "Never")] {
        let change = json!({ "clientConfig": hook.by_url("/"), "reinvocationPolicy": policy });
        register_webhook(&server, "mutating", name, json!(["configmaps"]), change).await;
    }
    let created = server.post(MAPS, configmap("m")).await.expect(201);
    assert_eq!(created["data"], json!({ "k": "v", "a": "x", "b": "x" }));
    assert_eq!((first.calls(), second.calls()), (2, 1));

    let label = json!([{ "op": "add", "path": "/metadata/labels/x", "value": "y" }]);
    let label_hook = serve_fixed_response(allow_with_patch(label)).await;
    let change =
        json!({ "clientConfig": label_hook.by_url("/"), "reinvocationPolicy": "IfNeeded" });
    register_webhook(&server, "mutating", "c", json!(["pods"]), change).await;
    server.post("/api/v1/namespaces/default/pods", pod("p")).await.expect(201);
    assert_eq!(
        label_hook.calls(),
        1,
        "the admission plug-ins changed nothing, so the webhook should not be called again"
    );
}

#[tokio::test]
async fn failures_end_as_the_failure_policy_says() {
    let server = start().await;
    let slow = serve(|_, _| {
        Box::pin(async {
            tokio::time::sleep(Duration::from_secs(60)).await;
            Response::new(Body::empty())
        })
    })
    .await;
    let redirecting = serve(|_, _| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(header::LOCATION, "https://localhost:1/".parse().unwrap());
        Box::pin(async { response })
    })
    .await;
    let garbage = serve(|_, _| Box::pin(async { Response::new(Body::from("<html>")) })).await;
    let other = serve_fixed_response(json!({ "allowed": true })).await;
    let mut wrong_ca = other.by_url("/");
    wrong_ca["caBundle"] = json!(slow.bundle());
    let missing_service = json!({ "service": { "namespace": "default", "name": "none" } });
    let cases = [
        ("slow", slow.by_url("//delay"), "/delay?timeout=1s\": context deadline exceeded"),
        ("moved", redirecting.by_url("/"), "redirects are not followed"),
        ("garbage", garbage.by_url("/"), "the response is not valid JSON"),
        ("ca", wrong_ca, "x509: certificate signed by unknown authority"),
        (
            "nowhere",
            missing_service,
            "\"https://none.default.svc:443/?timeout=1s\": service \"none\" not found",
        ),
    ];
    for (name, client, expected) in cases {
        let change = json!({ "clientConfig": client, "timeoutSeconds": 1 });
        register_webhook(&server, "validating", name, json!(["configmaps"]), change).await;
        let refused = server.post(MAPS, configmap(name)).await.expect(500);
        assert!(name != "slow" || slow.calls() <= 1, "a time-out is not retried");
        let message = refused["message"].as_str().unwrap();
        assert!(!message.contains("//delay"), "repeated slashes are sent as one: {message}");
        let expected_prefix = format!(
            "Internal error occurred: failed calling webhook \"{name}.example.com\": failed to \
             call webhook: Post "
        );
        assert!(message.starts_with(&expected_prefix) && message.contains(expected), "{message}");
        assert_eq!(refused["reason"], "InternalError");

        // The server never sends webhook configurations to webhooks, so a broken webhook cannot
        // block this patch of its own configuration.
        let path =
            format!("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/{name}");
        let ignore =
            json!([{ "op": "replace", "path": "/webhooks/0/failurePolicy", "value": "Ignore" }]);
        server.patch(&path, "json-patch", ignore).await.expect(200);
        server.post(MAPS, configmap(name)).await.expect(201);
        server.delete(&path, Value::Null).await.expect(200);
    }
}

#[tokio::test]
async fn services_are_called_through_the_agent_of_an_endpoint() {
    let server = start().await;
    let hook = serve_fixed_response(json!({ "allowed": true })).await;
    let agent = crate::common::https::service(&server, hook.port).await;
    let change = json!({ "clientConfig": hook.by_service("/check"), "timeoutSeconds": 2 });
    register_webhook(&server, "validating", "check", json!(["configmaps"]), change).await;
    for number in 0..5 {
        server.post(MAPS, configmap(&format!("m{number}"))).await.expect(201);
    }
    assert_eq!((hook.calls(), hook.connections.load(Ordering::SeqCst)), (5, 1));

    // The error message says which connection failed. Stop the webhook's pod first, and then the
    // node's agent.
    drop(hook);
    let message = async || {
        let refused = server.post(MAPS, configmap("late")).await.expect(500);
        refused["message"].as_str().unwrap().to_owned()
    };
    let refused = message().await;
    let expected = "(pod default/hook-1 on node n1): connect: connection refused";
    assert!(refused.contains(expected), "{refused}");
    agent.abort();
    let _ = agent.await;
    let refused = message().await;
    assert!(refused.contains("cannot reach the agent of node n1"), "{refused}");
}

#[tokio::test]
async fn rules_and_selectors_choose_the_requests() {
    let server = start().await;
    let hook = serve_fixed_response(json!({ "allowed": false })).await;
    let rule = |group: &str, version: &str, resources: Value| json!([{ "operations": ["*"], "apiGroups": [group], "apiVersions": [version], "resources": resources }]);
    let apps = rule("apps", "v1beta1", json!(["deployments", "deployments/scale"]));
    let label = json!({ "matchLabels": { "guarded": "yes" } });
    let cases = [
        ("equivalent", json!({ "rules": apps }), 400),
        ("exact", json!({ "rules": apps, "matchPolicy": "Exact" }), 201),
        ("object", json!({ "objectSelector": label }), 201),
        ("namespace", json!({ "namespaceSelector": label }), 201),
        (
            "cluster",
            json!({ "rules": [{ "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"], "scope": "Cluster" }] }),
            201,
        ),
        ("subresources", json!({ "rules": rule("*", "*", json!(["*/scale"])) }), 201),
        ("all", json!({ "rules": rule("*", "*", json!(["*/*"])) }), 400),
        ("unsafe", json!({ "sideEffects": "NoneOnDryRun" }), 400),
    ];
    for (name, mut change, expected) in cases {
        change["clientConfig"] = hook.by_url("/");
        register_webhook(&server, "validating", name, json!(["deployments"]), change).await;
        let made = server.post(DEPLOYMENTS, deployment(name)).await;
        assert_eq!(made.code, expected, "{name}: {}", made.body);
        let path =
            format!("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/{name}");
        server.delete(&path, Value::Null).await.expect(200);
    }
    // The webhook received the object in the API version that its rule specifies.
    let received = hook.heard.lock().unwrap();
    let request = &received[0].1["request"];
    assert_eq!(request["object"]["apiVersion"], "apps/v1beta1");
    assert_eq!(request["kind"]["version"], "v1beta1");
    assert_eq!(request["requestKind"]["version"], "v1");
}

#[tokio::test]
async fn subresources_and_streams_are_reviewed_with_their_own_objects() {
    let server = start().await;
    server.post(DEPLOYMENTS, deployment("d")).await.expect(201);
    server.post("/api/v1/namespaces/default/pods", pod("p")).await.expect(201);
    let hook = serve(|_, review| {
        let request = &review["request"];
        let response = match request["subResource"].as_str() {
            Some("scale") => {
                allow_with_patch(json!([{ "op": "replace", "path": "/spec/replicas", "value": 7 }]))
            }
            _ => json!({ "allowed": false, "status": { "message": "not here" } }),
        };
        let answer = reviewed(&review, response);
        Box::pin(async { answer })
    })
    .await;
    let change = json!({ "clientConfig": hook.by_url("/") });
    let resources = json!(["deployments/scale", "pods/exec", "pods/binding", "pods/eviction"]);
    register_webhook(&server, "mutating", "sub", resources, change).await;

    let scale = json!({ "spec": { "replicas": 3 } });
    let scaled = server.patch(&format!("{DEPLOYMENTS}/d/scale"), "merge-patch", scale).await;
    assert_eq!(scaled.expect(200)["spec"]["replicas"], 7);
    let pod = "/api/v1/namespaces/default/pods/p";
    let target = json!({ "metadata": { "name": "p" }, "target": { "kind": "Node", "name": "n1" } });
    server.post(&format!("{pod}/binding"), target).await.expect(400);
    server
        .post(&format!("{pod}/eviction"), json!({ "metadata": { "name": "p" } }))
        .await
        .expect(400);
    let exec = format!("{pod}/exec?command=ls&command=-l&stdin=true&container=c");
    let refused = server.send(Method::POST, &exec, &[], Body::empty()).await.expect(400);
    let message = "admission webhook \"sub.example.com\" denied the request: not here";
    assert_eq!(refused["message"], message);
    let received = hook.heard.lock().unwrap();
    let seen = received.iter().map(|(_, review)| {
        let request = &review["request"];
        (request["operation"].as_str().unwrap(), request["object"]["kind"].as_str().unwrap())
    });
    let expected = [
        ("UPDATE", "Scale"),
        ("CREATE", "Binding"),
        ("CREATE", "Eviction"),
        ("CONNECT", "PodExecOptions"),
    ];
    assert_eq!(seen.collect::<Vec<_>>(), expected);
    let options = &received[3].1["request"]["object"];
    assert_eq!((&options["command"], &options["stdin"]), (&json!(["ls", "-l"]), &json!(true)));
}

#[tokio::test]
async fn dry_runs_skip_no_webhook_with_side_effects() {
    let server = start().await;
    let hook = serve_fixed_response(json!({ "allowed": true })).await;
    let change = json!({ "clientConfig": hook.by_url("/"), "sideEffects": "None" });
    register_webhook(&server, "validating", "w", json!(["configmaps"]), change).await;
    server.post(&format!("{MAPS}?dryRun=All"), configmap("a")).await.expect(201);
    let received = hook.heard.lock().unwrap();
    let request = &received[0].1["request"];
    assert_eq!(
        (&request["dryRun"], &request["options"]["dryRun"]),
        (&json!(true), &json!(["All"]))
    );
}

/// Tests a webhook that creates a ConfigMap whenever it reviews a ConfigMap. Each call of the
/// webhook therefore causes another call.
#[tokio::test]
async fn a_webhook_that_calls_itself_ends_in_a_status() {
    let server = start().await;
    let client: Arc<OnceLock<kube::Client>> = Arc::default();
    let inner = Arc::clone(&client);
    let hook = serve(move |_, review| {
        let client = inner.get().unwrap().clone();
        Box::pin(async move {
            let object = json!({ "metadata": { "generateName": "again-" } }).to_string();
            let again = http::Request::post(MAPS).header("content-type", "application/json");
            let result = client.request::<Value>(again.body(object.into_bytes()).unwrap()).await;
            let status = json!({ "message": result.err().map(|error| error.to_string()) });
            reviewed(&review, json!({ "allowed": false, "status": status }))
        })
    })
    .await;
    client.set(server.admin()).ok().unwrap();
    let change = json!({ "clientConfig": hook.by_url("/"), "timeoutSeconds": 2 });
    register_webhook(&server, "validating", "loop", json!(["configmaps"]), change).await;
    let refused =
        tokio::time::timeout(scaled(crate::common::DEADLINE), server.post(MAPS, configmap("a")));
    let refused = refused.await.expect("the webhook's timeout should stop the recursive calls");
    assert!(refused.code >= 400, "{}", refused.body);
    let message = refused.body["message"].as_str().unwrap();
    assert!(message.contains("loop.example.com"), "{message}");
    // The server still serves other requests, both during the recursive calls and after them.
    server
        .post("/api/v1/namespaces/default/secrets", json!({ "metadata": { "name": "s" } }))
        .await
        .expect(201);
}

#[tokio::test]
async fn a_creation_fails_if_its_namespace_is_deleted_during_admission() {
    let server = start().await;
    let barrier = Arc::new(tokio::sync::Barrier::new(2));
    let shared = Arc::clone(&barrier);
    let hook = serve(move |_, review| {
        let barrier = Arc::clone(&shared);
        Box::pin(async move {
            barrier.wait().await;
            barrier.wait().await;
            reviewed(&review, json!({ "allowed": true }))
        })
    })
    .await;
    server.post("/api/v1/namespaces", json!({ "metadata": { "name": "a" } })).await.expect(201);
    let change = json!({ "clientConfig": hook.by_url("/"), "timeoutSeconds": 30 });
    register_webhook(&server, "validating", "slow", json!(["deployments"]), change).await;
    let delete = async {
        barrier.wait().await;
        server.delete("/api/v1/namespaces/a", Value::Null).await.expect(200);
        barrier.wait().await;
    };
    let create = server.post("/apis/apps/v1/namespaces/a/deployments", deployment("late"));
    tokio::join!(create, delete).0.expect(403);
}
