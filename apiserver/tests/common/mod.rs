//! Provides the helpers that all tests share. They start an API server, by default with an
//! in-memory store, and send HTTP requests to it.

#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt as _;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;
use skiff_apiserver::{ApiServer, Config};
use skiff_store::Store;
use skiff_test_needs::scaled;

#[path = "../../../store/tests/common/mod.rs"]
pub mod etcd;
pub mod https;

use etcd::EtcdServer;
use tower::ServiceExt as _;

/// The time that a test waits for the response to a request. It is long, because the largest
/// requests take seconds of CPU time in a build without optimization.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(60);

/// The time that a test waits for anything other than a response, such as a watch event.
pub const DEADLINE: Duration = Duration::from_secs(10);

/// The address that the test server advertises. It is reserved for documentation, so it is
/// unreachable.
pub const ADVERTISED: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 10);

/// A running API server for a test, with its store and its temporary data directory.
pub struct Server {
    pub server: ApiServer,
    pub store: Store,
    _dir: tempfile::TempDir,
    _etcd: Option<EtcdServer>,
}

/// An HTTP response whose body has been read completely.
#[derive(Debug)]
pub struct Answer {
    pub code: u16,
    pub headers: HeaderMap,
    pub body: Value,
}

/// Starts a server with the default configuration on a new store.
pub async fn start() -> Server {
    start_with(|config| config).await
}

/// Starts a server on a new store. `change` modifies the default configuration.
pub async fn start_with(change: impl FnOnce(Config) -> Config) -> Server {
    // If `SKIFF_TEST_STORE=etcd` is set, the tests use etcd instead of the in-memory store.
    if std::env::var_os("SKIFF_TEST_STORE").is_none_or(|store| store != "etcd") {
        return start_on(Store::memory().await.unwrap(), change).await;
    }
    let etcd = EtcdServer::start();
    let server = start_on(etcd.store().await, change).await;
    Server { _etcd: Some(etcd), ..server }
}

/// Starts the first server on `store`, and creates the ServiceAccount `default`.
pub async fn start_on(store: Store, change: impl FnOnce(Config) -> Config) -> Server {
    let server = join_on(store, change).await;
    // Pods need the ServiceAccount `default`, and no controller runs in these tests to create it.
    let account = json!({"metadata": {"name": "default"}});
    server.post("/api/v1/namespaces/default/serviceaccounts", account).await.expect(201);
    server
}

/// Starts a server on `store`, which other servers may use or may have used before.
pub async fn join_on(store: Store, change: impl FnOnce(Config) -> Config) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let bind = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let config = change(Config::new(dir.path(), bind, IpAddr::V4(ADVERTISED)));
    let server = skiff_apiserver::start(config, store.clone()).await.unwrap();
    Server { server, store, _dir: dir, _etcd: None }
}

/// Starts a server without waiting until the store has a quorum, and without creating the objects
/// that every cluster starts with.
pub async fn serve_on(store: Store) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::new(dir.path(), (Ipv4Addr::LOCALHOST, 0).into(), ADVERTISED.into());
    let pki = skiff_apiserver::open_pki(&config, &[]).unwrap();
    let server = skiff_apiserver::serve(config, pki, store.clone()).await.unwrap();
    Server { server, store, _dir: dir, _etcd: None }
}

impl Server {
    /// Returns an in-process `kube` client with the permissions of an administrator.
    pub fn admin(&self) -> kube::Client {
        self.server.client(UserInfo::new("admin", ["system:masters"]))
    }

    /// Sends `request` within the process, and returns the response without reading its body. The
    /// user is an administrator, unless the request has a `UserInfo` extension.
    pub async fn raw(&self, request: Request<Body>) -> Response<Body> {
        let mut request = request;
        if request.extensions().get::<UserInfo>().is_none() {
            request.extensions_mut().insert(UserInfo::new("admin", ["system:masters"]));
        }
        let answer = self.server.service().oneshot(request);
        tokio::time::timeout(scaled(ANSWER_DEADLINE), answer)
            .await
            .expect("the server should respond before the deadline")
            .unwrap()
    }

    /// Sends a request as an administrator, and reads the whole response.
    pub async fn send(
        &self,
        method: Method,
        uri: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Answer {
        let admin = UserInfo::new("admin", ["system:masters"]);
        self.send_as(admin, method, uri, headers, body).await
    }

    /// Sends a request as `user`, and reads the whole response. A body that is not JSON is returned
    /// as a JSON string.
    pub async fn send_as(
        &self,
        user: UserInfo,
        method: Method,
        uri: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Answer {
        let mut request = Request::builder().method(method).uri(uri).extension(user);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.raw(request.body(body.into()).unwrap()).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let body = serde_json::from_slice(&bytes).unwrap_or(Value::String(text));
        Answer { code: parts.status.as_u16(), headers: parts.headers, body }
    }

    pub async fn get(&self, uri: &str) -> Answer {
        self.send(Method::GET, uri, &[], Body::empty()).await
    }

    /// Sends a GET request with `accept` as its `Accept` header.
    pub async fn get_as(&self, uri: &str, accept: &str) -> Answer {
        self.send(Method::GET, uri, &[("accept", accept)], Body::empty()).await
    }

    pub async fn post(&self, uri: &str, body: Value) -> Answer {
        self.send(Method::POST, uri, &[("content-type", "application/json")], body.to_string())
            .await
    }

    pub async fn put(&self, uri: &str, body: Value) -> Answer {
        self.send(Method::PUT, uri, &[("content-type", "application/json")], body.to_string()).await
    }

    /// Sends a PATCH request. `kind` is the type of the patch, such as `merge-patch`.
    pub async fn patch(&self, uri: &str, kind: &str, body: Value) -> Answer {
        let media = format!("application/{kind}+json");
        self.send(Method::PATCH, uri, &[("content-type", &media)], body.to_string()).await
    }

    /// Sends a DELETE request. `body` contains the `DeleteOptions`, or is null for an empty body.
    pub async fn delete(&self, uri: &str, body: Value) -> Answer {
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        self.send(Method::DELETE, uri, &[("content-type", "application/json")], body).await
    }

    /// Opens a watch as an administrator.
    pub async fn watch(&self, uri: &str) -> Events {
        self.watch_as(uri, "application/json").await
    }

    /// Opens a watch as `user`.
    pub async fn watch_by(&self, user: UserInfo, uri: &str) -> Events {
        self.open_watch(Request::get(uri).extension(user)).await
    }

    /// Opens a watch with `accept` as its `Accept` header.
    pub async fn watch_as(&self, uri: &str, accept: &str) -> Events {
        self.open_watch(Request::get(uri).header("accept", accept)).await
    }

    async fn open_watch(&self, request: http::request::Builder) -> Events {
        let request = request.body(Body::empty()).unwrap();
        let uri = request.uri().clone();
        let response = self.raw(request).await;
        assert_eq!(response.status(), 200, "{uri}");
        Events { body: response.into_body(), buffer: Vec::new() }
    }
}

impl Answer {
    /// Asserts that the response has the status code `code`, and returns its body.
    #[track_caller]
    pub fn expect(self, code: u16) -> Value {
        assert_eq!(self.code, code, "{}", self.body);
        self.body
    }

    pub fn warnings(&self) -> Vec<String> {
        self.headers
            .get_all("warning")
            .iter()
            .map(|value| value.to_str().unwrap().to_owned())
            .collect()
    }
}

/// An open watch, from which a test reads events.
pub struct Events {
    body: Body,
    /// The bytes that were received, but not yet returned as an event.
    buffer: Vec<u8>,
}

impl Events {
    /// Waits for the next watch event. Returns `None` if the server has closed the watch.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = tokio::time::timeout(scaled(DEADLINE), self.body.frame())
                .await
                .expect("the watch should send an event or end before the deadline")?;
            self.buffer.extend_from_slice(&frame.unwrap().into_data().unwrap());
        }
    }

    /// Waits for the next watch event, and returns its type and the object's name, such as
    /// `ADDED web`. Returns `END` if the server has closed the watch.
    pub async fn brief(&mut self) -> String {
        let Some(event) = self.next().await else { return "END".to_owned() };
        let name = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
        format!("{} {name}", event["type"].as_str().unwrap())
    }
}

pub fn configmap(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}})
}

pub fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"containers": [{"name": "c", "image": "busybox"}]},
    })
}

pub fn deployment(name: &str) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "c", "image": "busybox"}]},
            },
        },
    })
}

/// Returns all remaining events of a watch, once the server has closed the watch.
pub async fn drain(mut events: Events) -> Vec<Value> {
    let mut all = Vec::new();
    while let Some(event) = events.next().await {
        all.push(event);
    }
    all
}

/// Returns a request body that never ends.
pub fn endless() -> Body {
    Body::from_stream(
        futures::stream::repeat("x".repeat(65536)).map(Ok::<_, std::convert::Infallible>),
    )
}
