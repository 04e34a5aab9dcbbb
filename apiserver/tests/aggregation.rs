//! Tests aggregated APIs. The API server forwards requests over real TLS to an extension API server
//! that runs behind a Service.

use std::time::Duration;

use crate::common::https::{Https, json_answer};
use crate::common::{DEADLINE, Server, start};
use axum::body::Body;
use http::{Method, Response, StatusCode, header};
use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;
use skiff_test_needs::scaled;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const API_SERVICE_NAME: &str = "v1alpha1.wardle.example.com";
const FLUNDERS: &str = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders";
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Starts a fake extension API server that serves the kind Flunder. It accepts only clients with a
/// certificate from the front proxy's certificate authority.
async fn start_extension_server(server: &Server) -> Https {
    let ca = server.server.pki().front_proxy_ca_pem().to_owned();
    crate::common::https::serve_to(Some(&ca), |parts, _| {
        let response = match parts.uri.path() {
            "/apis/wardle.example.com/v1alpha1" => json_answer(&json!({
                "kind": "APIResourceList", "apiVersion": "v1",
                "groupVersion": "wardle.example.com/v1alpha1",
                "resources": [{
                    "name": "flunders", "singularName": "flunder", "namespaced": true,
                    "kind": "Flunder", "verbs": ["get", "list"],
                }],
            })),
            "/openapi/v2" => json_answer(&json!({
                "definitions": { "com.example.wardle.Flunder": { "type": "object" } },
                "paths": { "/apis/wardle.example.com/": {} },
            })),
            "/openapi/v3" => json_answer(&json!({ "paths": {
                "apis/wardle.example.com/v1alpha1": {
                    "serverRelativeURL": "/openapi/v3/apis/wardle.example.com/v1alpha1?hash=A",
                },
            }})),
            "/openapi/v3/apis/wardle.example.com/v1alpha1" => {
                json_answer(&json!({ "openapi": "3.0.0" }))
            }
            path if path.ends_with("/away") => {
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::FOUND;
                let location = "https://elsewhere.example.com/".parse().unwrap();
                response.headers_mut().insert(header::LOCATION, location);
                response
            }
            path if path.ends_with("/flunders") && parts.uri.query() == Some("watch=true") => {
                let event = json!({ "type": "ADDED", "object": { "metadata": { "name": "f" } } });
                let events = futures::stream::iter([Ok::<_, std::io::Error>(format!("{event}\n"))]);
                // The watch stream sends one event and then stays open.
                let open = futures::StreamExt::chain(events, futures::stream::pending());
                Response::new(Body::from_stream(open))
            }
            _ => json_answer(&json!({ "kind": "FlunderList", "items": [] })),
        };
        Box::pin(async { response })
    })
    .await
}

async fn create_api_service(server: &Server, extension_server: &Https) {
    let service = json!({
        "metadata": { "name": API_SERVICE_NAME },
        "spec": {
            "group": "wardle.example.com", "version": "v1alpha1",
            "groupPriorityMinimum": 2000, "versionPriority": 200,
            "service": { "namespace": "default", "name": "hook", "port": 443 },
            "caBundle": extension_server.bundle(),
        },
    });
    server.post(API_SERVICES, service).await.expect(201);
}

/// Waits until the APIService's condition `Available` has this `reason`, and returns the condition.
async fn wait_for_availability_reason(server: &Server, reason: &str) -> Value {
    let deadline = tokio::time::Instant::now() + scaled(DEADLINE);
    loop {
        let service = server.get(&format!("{API_SERVICES}/{API_SERVICE_NAME}")).await.expect(200);
        let condition = service["status"]["conditions"][0].clone();
        if condition["reason"] == reason {
            return condition;
        }
        assert!(tokio::time::Instant::now() < deadline, "{condition}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn another_server_answers_for_its_group_version() {
    let server = start().await;
    let extension_server = start_extension_server(&server).await;
    create_api_service(&server, &extension_server).await;
    let missing = wait_for_availability_reason(&server, "ServiceNotFound").await;
    assert_eq!(missing["message"], "service/hook in \"default\" is not present");
    server.get(FLUNDERS).await.expect(503);
    let _agent = crate::common::https::service(&server, extension_server.port).await;
    let passed = wait_for_availability_reason(&server, "Passed").await;
    assert_eq!(passed["status"], "True");

    // The extension server receives the name of the authenticated user, but not the user's
    // credentials.
    let headers = [("x-remote-user", "forged"), ("authorization", "Bearer x")];
    let mut jane = UserInfo::new("jane", ["system:masters"]);
    jane.extra.insert("scopes".to_owned(), vec!["all".to_owned()]);
    let path = format!("{FLUNDERS}?limit=5");
    let list = server.send_as(jane, Method::GET, &path, &headers, Body::empty()).await.expect(200);
    assert_eq!(list["kind"], "FlunderList");
    {
        let received = extension_server.heard.lock().unwrap();
        let (parts, _) = received.iter().find(|(parts, _)| parts.uri == path.as_str()).unwrap();
        assert_eq!(parts.headers["x-remote-user"], "jane");
        assert_eq!(parts.headers["x-remote-group"], "system:masters");
        assert_eq!(parts.headers["x-remote-extra-scopes"], "all");
        assert!(!parts.headers.contains_key("authorization"));
    }
    let stranger = UserInfo::new("bob", ["system:authenticated"]);
    server.send_as(stranger, Method::GET, FLUNDERS, &[], Body::empty()).await.expect(403);
    let mut events = server.watch(&format!("{FLUNDERS}?watch=true")).await;
    assert_eq!(events.brief().await, "ADDED f");
    let redirected = server.get(&format!("{FLUNDERS}/away")).await.expect(502);
    assert!(redirected["message"].as_str().unwrap().contains("attempted to redirect"));

    // The cluster's discovery and OpenAPI documents include the documents of the extension server.
    let groups = server.get("/apis").await.expect(200);
    let groups = groups["groups"].as_array().unwrap();
    assert!(groups.iter().any(|group| group["name"] == "wardle.example.com"));
    let group = server.get("/apis/wardle.example.com").await.expect(200);
    assert_eq!(group["preferredVersion"]["version"], "v1alpha1");
    let resources = server.get("/apis/wardle.example.com/v1alpha1").await.expect(200);
    assert_eq!(resources["resources"][0]["name"], "flunders");
    let aggregated = server.get_as("/apis", DISCOVERY).await;
    let etag = aggregated.headers["etag"].to_str().unwrap().to_owned();
    let items = aggregated.expect(200)["items"].take();
    let item = items.as_array().unwrap().last().unwrap().clone();
    assert_eq!(item["versions"][0]["resources"][0]["resource"], "flunders");
    let conditional_headers = [("accept", DISCOVERY), ("if-none-match", &etag)];
    server.send(Method::GET, "/apis", &conditional_headers, Body::empty()).await.expect(304);
    let index = server.get("/openapi/v3").await.expect(200);
    let entry = &index["paths"]["apis/wardle.example.com/v1alpha1"]["serverRelativeURL"];
    assert_eq!(server.get(entry.as_str().unwrap()).await.expect(200)["openapi"], "3.0.0");
    let v2 = server.get("/openapi/v2").await.expect(200);
    assert!(v2["definitions"]["com.example.wardle.Flunder"].is_object());
    assert!(v2["definitions"].as_object().unwrap().len() > 100);

    server.delete(&format!("{API_SERVICES}/{API_SERVICE_NAME}"), Value::Null).await.expect(200);
    server.get(FLUNDERS).await.expect(404);
    server.get("/apis/wardle.example.com").await.expect(404);
}

#[tokio::test]
async fn extension_servers_can_learn_whom_to_trust() {
    let server = start().await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let trust = server.get(path).await.expect(200);
    let pki = server.server.pki();
    assert_eq!(trust["data"]["client-ca-file"], pki.ca_pem());
    assert_eq!(trust["data"]["requestheader-client-ca-file"], pki.front_proxy_ca_pem());
    assert_eq!(trust["data"]["requestheader-allowed-names"], "[\"front-proxy-client\"]");
}
