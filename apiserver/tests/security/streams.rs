//! Tests the WebSocket over which the dashboard reads its streams.

use futures::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use skiff_http::TlsStream;
use skiff_test_needs::scaled;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::common::{DEADLINE, Server, configmap, https, start};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=1&fieldSelector=metadata.name=a";

/// Creates an account that may read the ConfigMaps of one namespace, and returns the value of its
/// `Authorization` header.
async fn create_student(server: &Server) -> String {
    server.post(ACCOUNTS, json!({"metadata": {"name": "student"}})).await.expect(201);
    let role = json!({
        "metadata": {"name": "student"},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list", "watch"]}],
    });
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    server.post(roles, role).await.expect(201);
    let binding = json!({
        "metadata": {"name": "student"},
        "roleRef": {"kind": "Role", "name": "student"},
        "subjects": [{"kind": "ServiceAccount", "name": "student", "namespace": "default"}],
    });
    server.post(BINDINGS, binding).await.expect(201);
    let path = format!("{ACCOUNTS}/student/token");
    let answer = server.post(&path, json!({"spec": {}})).await.expect(201);
    format!("Bearer {}", answer["status"]["token"].as_str().unwrap())
}

/// The socket of one window of the dashboard.
struct Window(WebSocketStream<TlsStream<TcpStream>>);

impl Window {
    /// Opens a socket, or returns the status of the refusal.
    async fn connect(server: &Server, headers: &[(&'static str, &str)]) -> Result<Self, u16> {
        let mut request = "wss://127.0.0.1/skiff/streams".into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let connection = https::connect(server, None).await.unwrap();
        match tokio_tungstenite::client_async(request, connection).await {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("the handshake failed: {error}"),
        }
    }

    async fn of_student(server: &Server) -> Self {
        let student = create_student(server).await;
        Self::connect(server, &[("authorization", &student)]).await.unwrap()
    }

    async fn send(&mut self, command: Value) {
        self.0.send(Message::text(command.to_string())).await.unwrap();
    }

    /// Opens a stream, and returns its status.
    async fn open(&mut self, id: u32, path: &str) -> u64 {
        self.send(json!({"type": "open", "id": id, "path": path, "accept": "*/*"})).await;
        let opened = self.wait_for(|message| message["type"] == "opened").await.unwrap();
        assert_eq!(opened["id"], id);
        opened["code"].as_u64().unwrap()
    }

    /// Returns the next wanted message, or `None` if the socket closes first. A piece of a body has
    /// the type `piece`.
    async fn wait_for(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Option<Value> {
        let reading = async {
            loop {
                let message: Value = match self.0.next().await {
                    Some(Ok(Message::Text(text))) => serde_json::from_str(text.as_str()).unwrap(),
                    Some(Ok(Message::Binary(bytes))) => {
                        let (id, piece) = bytes.split_first_chunk::<4>().unwrap();
                        let text = String::from_utf8_lossy(piece);
                        json!({"type": "piece", "id": u32::from_be_bytes(*id), "text": text})
                    }
                    _ => return None,
                };
                if is_wanted(&message) {
                    return Some(message);
                }
            }
        };
        timeout(scaled(DEADLINE), reading).await.expect("a message or the end of the socket")
    }

    async fn wait_until_closed(&mut self) {
        assert_eq!(self.wait_for(|_| false).await, None);
    }
}

#[tokio::test]
async fn streams_have_the_permissions_of_their_user() {
    let server = start().await;
    let mut window = Window::of_student(&server).await;
    let first = window.wait_for(|_| true).await.unwrap();
    assert_eq!(first, json!({"type": "heartbeat", "hasQuorum": true}));

    assert_eq!(window.open(1, "/api/v1/namespaces/default/secrets?watch=1").await, 403);
    assert_eq!(window.open(2, "no path").await, 400);
    assert_eq!(window.open(3, WATCH).await, 200);
    server.post(CONFIG_MAPS, configmap("a")).await.expect(201);
    let piece = window.wait_for(|message| message["id"] == 3).await.unwrap();
    assert!(piece["text"].as_str().unwrap().contains("ADDED"), "{piece}");

    // A lost permission ends the stream, and a deleted account ends the socket.
    server.delete(&format!("{BINDINGS}/student"), Value::Null).await.expect(200);
    let is_end = |message: &Value| message["type"] == "ended" && message["id"] == 3;
    window.wait_for(is_end).await.unwrap();
    assert_eq!(window.open(4, WATCH).await, 403);
    server.delete(&format!("{ACCOUNTS}/student"), Value::Null).await.expect(200);
    window.wait_until_closed().await;
}

#[tokio::test]
async fn a_socket_serves_only_what_the_dashboard_follows() {
    let server = start().await;
    let mut window = Window::of_student(&server).await;
    // The status 403 shows that the socket has passed the request on to the authorizer.
    let cases = [
        (WATCH, 200),
        ("/skiff/raft", 200),
        ("/skiff/slow?watch=true", 200),
        ("/skiff/picture?namespace=default", 403),
        ("/skiff/trace?kind=Pod&namespace=default&name=a&watch=true", 403),
        ("/api/v1/namespaces/default/pods/a/log?follow=true", 403),
        (CONFIG_MAPS, 400),
        ("/api/v1/namespaces/default/secrets/a?watch=1", 400),
        ("/api/v1/namespaces/default/pods/a/exec", 400),
        ("/api/v1/namespaces/default/services/a/proxy/log", 400),
        ("/api/v1/watch/namespaces/default/pods/a/proxy", 400),
        ("/api/v1/nodes/a/%70roxy/logs", 400),
        ("/skiff/v1/backup", 400),
        ("/skiff/streams", 400),
    ];
    for (id, (path, code)) in (0..).zip(cases) {
        assert_eq!(window.open(id, path).await, code, "{path}");
    }
}

#[tokio::test]
async fn anonymous_users_and_foreign_pages_get_no_socket() {
    let server = start().await;
    assert_eq!(Window::connect(&server, &[]).await.err(), Some(403));

    let student = create_student(&server).await;
    for (origin, refusal) in [("https://page.test", Some(403)), ("http://127.0.0.1:8001", None)] {
        let headers =
            [("authorization", &*student), ("x-forwarded-for", "127.0.0.1"), ("origin", origin)];
        assert_eq!(Window::connect(&server, &headers).await.err(), refusal, "{origin}");
    }
}

#[tokio::test]
async fn a_socket_has_a_limited_number_of_streams() {
    let server = start().await;
    let mut window = Window::of_student(&server).await;
    for id in 0..250 {
        assert_eq!(window.open(id, WATCH).await, 200);
    }
    assert_eq!(window.open(250, WATCH).await, 429);
    window.send(json!({"type": "cancel", "id": 0})).await;
    assert_eq!(window.open(251, WATCH).await, 200);
}

#[tokio::test]
async fn an_unknown_command_closes_the_socket() {
    let server = start().await;
    let mut window = Window::of_student(&server).await;
    window.send(json!({"type": "post"})).await;
    window.wait_until_closed().await;
}

#[tokio::test]
async fn a_shutdown_closes_the_socket() {
    let server = start().await;
    let mut window = Window::of_student(&server).await;
    assert_eq!(window.open(1, WATCH).await, 200);
    server.server.shutdown().await;
    window.wait_until_closed().await;
}
