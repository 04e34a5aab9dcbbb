//! Tests of the agent's HTTP server on the fake runtime. The streams are tested with a WebSocket
//! client, in every subprotocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Extension;
use futures::{SinkExt, StreamExt};
use serde_json::{Value, json};
use skiff_test_needs::scaled;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_tungstenite::{
    client_async,
    tungstenite::{Message, client::IntoClientRequest, http::HeaderValue},
};

use super::{
    backend::{Backend, BackendError, NodeBackend, Run},
    build_router,
    master::VolumeRequestVerifier,
    token_access::{Reviewer, Verdict},
};
use crate::config::Config;
use crate::images::Images;
use crate::metrics::Metrics;
use crate::pause::PauseGate;
use crate::pod::fake_api::FakeApi;
use crate::runtime::{Container, ContainerSpec, Output, Runtime, fake::FakeRuntime, labels};
use crate::tls::Caller;
use crate::usage::Meter;
use crate::volume::shared::Shared;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A backend that forwards every pod port to the same local test port. Only port 81 refuses
/// connections. The only pod that it finds by UID is `u`.
struct TestBackend {
    inner: NodeBackend,
    pod_port: u16,
    logs: tempfile::TempDir,
    _data_dir: tempfile::TempDir,
}

impl TestBackend {
    fn new(runtime: Arc<FakeRuntime>, pod_port: u16, logs: tempfile::TempDir) -> Self {
        let data_dir = tempfile::tempdir().unwrap();
        let config = Config { instance: "i".into(), ..Config::new("n", data_dir.path()) };
        let metrics = Metrics::new().unwrap();
        let images = Images::new(runtime.clone());
        let inner = NodeBackend::new(&config, runtime, Arc::default(), metrics, images, None);
        Self { inner, pod_port, logs, _data_dir: data_dir }
    }
}

#[async_trait]
impl Backend for TestBackend {
    fn runtime(&self) -> &dyn Runtime {
        self.inner.runtime()
    }

    async fn container(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        run: Run,
    ) -> Result<Container, BackendError> {
        self.inner.container(namespace, pod, container, run).await
    }

    async fn dial(&self, _: &str, _: &str, port: u16) -> Result<TcpStream, BackendError> {
        if port == 81 {
            return Err(std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into());
        }
        Ok(TcpStream::connect(("127.0.0.1", self.pod_port)).await?)
    }

    fn pods(&self) -> Value {
        self.inner.pods()
    }

    fn pods_with(&self, uids: &BTreeSet<&str>) -> Vec<Value> {
        Vec::from_iter(uids.get("u").map(|uid| json!({"metadata": {"uid": uid}})))
    }

    fn pause_gate(&self, uid: &str) -> PauseGate {
        self.inner.pause_gate(uid)
    }

    fn address(&self, namespace: &str, pod: &str) -> Option<IpAddr> {
        self.inner.address(namespace, pod)
    }

    async fn running(&self) -> Result<Vec<Container>, BackendError> {
        self.inner.running().await
    }

    async fn running_pods(&self) -> Result<Value, BackendError> {
        self.inner.running_pods().await
    }

    fn metrics(&self) -> String {
        self.inner.metrics()
    }

    fn images(&self) -> &Images {
        self.inner.images()
    }

    fn volumes_dir(&self) -> &Path {
        self.inner.volumes_dir()
    }

    fn meter(&self) -> &Meter {
        self.inner.meter()
    }

    fn settings(&self) -> &Value {
        self.inner.settings()
    }

    fn log_dir(&self) -> &Path {
        self.logs.path()
    }

    fn pod_logs_parent_dir(&self) -> PathBuf {
        self.logs.path().to_owned()
    }

    fn shared_volumes(&self) -> Option<&Shared> {
        None
    }
}

/// Starts a server with the pod `ns/p`, whose container `c` has logged one line. Returns the
/// server's port.
async fn start_server() -> u16 {
    start_server_with_runtime(Arc::new(FakeRuntime::new())).await
}

async fn start_server_with_runtime(runtime: Arc<FakeRuntime>) -> u16 {
    start_server_for_caller(Caller::ApiServer, runtime).await
}

/// A fake token reviewer. The token `reader` may read only `nodes/metrics`, `collector` only
/// `nodes/stats`, and `other` only `nodes/proxy`.
struct FakeTokenReviewer;

#[async_trait]
impl Reviewer for FakeTokenReviewer {
    async fn review(&self, token: &str, subresource: &str) -> Result<Verdict, kube::Error> {
        Ok(match (token, subresource) {
            ("reader", "metrics") | ("collector", "stats") | ("other", "proxy") => Verdict::Allowed,
            ("reader" | "collector" | "other", _) => Verdict::Forbidden,
            _ => Verdict::Unknown,
        })
    }
}

async fn start_server_for_caller(caller: Caller, runtime: Arc<FakeRuntime>) -> u16 {
    runtime.add_image("img");
    for name in ["c", labels::SANDBOX] {
        let spec = ContainerSpec {
            name: name.into(),
            labels: labels::of_container("i", "n", "ns", "p", name),
            image: "img".into(),
            ..ContainerSpec::default()
        };
        let id = runtime.create(&spec).await.unwrap();
        runtime.start(&id).await.unwrap();
        runtime.write_log(&id, Output::Stdout("alive\n".into()));
    }
    runtime.set_exec_code("false", 1);
    let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let pod_port = echo.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (mut socket, _) = echo.accept().await.unwrap();
            let mut request = [0; 4];
            socket.read_exact(&mut request).await.unwrap();
            socket.write_all(b"pong").await.unwrap();
        }
    });
    let logs = tempfile::tempdir().unwrap();
    std::fs::create_dir(logs.path().join("apt")).unwrap();
    std::fs::write(logs.path().join("apt/a & b.log"), "news\n").unwrap();
    std::os::unix::fs::symlink("/etc", logs.path().join("out")).unwrap();
    serve_backend(TestBackend::new(runtime, pod_port, logs), caller).await
}

/// Serves the agent's routes on a free port, and returns that port.
async fn serve_backend(backend: TestBackend, caller: Caller) -> u16 {
    let master = VolumeRequestVerifier { client: FakeApi::new().client(), node: "n".into() };
    let router = build_router(Arc::new(backend), Arc::new(FakeTokenReviewer), master);
    let router = router.layer(Extension(caller));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move { axum::serve(listener, router).await });
    port
}

/// Opens a WebSocket with the subprotocol `protocol`, if one is given, and sends the messages in
/// `to_send`. Returns all messages that arrive until the server closes the connection.
async fn exchange_websocket_messages(
    port: u16,
    path: &str,
    protocol: Option<&str>,
    to_send: &[Message],
) -> Result<Vec<Message>, String> {
    let mut request = format!("ws://127.0.0.1:{port}{path}").into_client_request().unwrap();
    if let Some(protocol) = protocol {
        let name = HeaderValue::from_str(protocol).unwrap();
        request.headers_mut().insert("sec-websocket-protocol", name);
    }
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut socket, response) =
        client_async(request, stream).await.map_err(|error| error.to_string())?;
    let chosen = response.headers().get("sec-websocket-protocol");
    assert_eq!(chosen.map(|name| name.to_str().unwrap()), protocol);
    for message in to_send {
        socket.send(message.clone()).await.unwrap();
    }
    let mut received = Vec::new();
    let listen = async {
        while let Some(message) = socket.next().await {
            match message.unwrap() {
                Message::Close(_) => return,
                other => received.push(other),
            }
        }
    };
    tokio::time::timeout(scaled(TEST_TIMEOUT), listen).await.expect("the server ends the stream");
    Ok(received)
}

fn binary_message(bytes: &'static [u8]) -> Message {
    Message::binary(bytes)
}

#[tokio::test]
async fn exec_reports_the_result_in_every_version() {
    let port = start_server().await;
    let run = async |program: &str, protocol: Option<&str>| {
        let path = format!("/exec/ns/p/c?command={program}&stdout=1");
        let mut received = exchange_websocket_messages(port, &path, protocol, &[]).await.unwrap();
        assert_eq!(received.remove(0).len(), 1, "an empty message comes first");
        received
    };
    let with_channel = |text: &[u8]| Message::binary([b"\x03", text].concat());
    let success = br#"{"metadata":{},"status":"Success"}"#;
    for protocol in ["v5.channel.k8s.io", "v4.channel.k8s.io"] {
        assert_eq!(run("true", Some(protocol)).await, [with_channel(success)], "{protocol}");
        let received = run("false", Some(protocol)).await;
        let status: Value = serde_json::from_slice(&received[0].clone().into_data()[1..]).unwrap();
        assert_eq!(status["details"]["causes"][0]["message"], "1", "{protocol}");
    }
    let failed = "command terminated with non-zero exit code: exit status 1";
    for protocol in [Some("channel.k8s.io"), None] {
        assert_eq!(run("true", protocol).await, [], "{protocol:?}");
        assert_eq!(run("false", protocol).await, [with_channel(failed.as_bytes())]);
    }
    let text = run("false", Some("base64.channel.k8s.io")).await;
    assert!(matches!(&text[..], [Message::Text(text)] if text.starts_with('3')), "{text:?}");

    let refused =
        exchange_websocket_messages(port, "/exec/ns/p/c?command=true&stdout=1", Some("v9.io"), &[])
            .await;
    assert!(refused.unwrap_err().contains("400"));
}

#[tokio::test]
async fn commands_are_killed_when_the_client_disconnects() {
    let runtime = Arc::new(FakeRuntime::new());
    let port = start_server_with_runtime(runtime.clone()).await;
    let url = format!("ws://127.0.0.1:{port}/exec/ns/p/c?command=sleep&stdout=1");
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (client, _) = client_async(url, stream).await.unwrap();
    drop(client);
    let ended = async {
        // The fake runtime uses one counter for all ids. Two containers were created and started
        // before, so the exec session has the number 5.
        while runtime.exec_exit_code("exec-5").await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(scaled(TEST_TIMEOUT), ended).await.expect("the command is ended");
}

#[tokio::test]
async fn logs_are_available_over_websocket() {
    let port = start_server().await;
    let log = async |protocol| {
        exchange_websocket_messages(port, "/containerLogs/ns/p/c", protocol, &[]).await
    };
    assert_eq!(
        log(Some("binary.k8s.io")).await.unwrap(),
        [binary_message(b""), binary_message(b"alive\n")]
    );
    assert_eq!(log(None).await.unwrap(), [binary_message(b""), binary_message(b"alive\n")]);
    assert_eq!(
        log(Some("base64.binary.k8s.io")).await.unwrap(),
        ["", "YWxpdmUK"].map(Message::text)
    );
    assert!(log(Some("v4.channel.k8s.io")).await.unwrap_err().contains("400"));
    let missing = exchange_websocket_messages(port, "/containerLogs/ns/p/none", None, &[]).await;
    assert!(missing.unwrap_err().contains("404"));
}

#[tokio::test]
async fn ports_are_forwarded_over_numbered_channels() {
    let port = start_server().await;
    let path = "/portForward/ns/p?ports=80&ports=81";
    let ping = [binary_message(b"\0ping")];
    let received =
        exchange_websocket_messages(port, path, Some("v4.channel.k8s.io"), &ping).await.unwrap();
    let mut channels: BTreeMap<u8, Vec<Vec<u8>>> = BTreeMap::new();
    for message in received {
        let bytes = message.into_data();
        channels.entry(bytes[0]).or_default().push(bytes[1..].to_vec());
    }
    assert_eq!(channels[&0], [b"\x50\0".to_vec(), b"pong".to_vec()]);
    assert_eq!(channels[&1], [b"\x50\0".to_vec()]);
    assert_eq!(channels[&2], [b"\x51\0".to_vec()]);
    assert_eq!(channels[&3][0], b"\x51\0");
    let why = String::from_utf8(channels[&3][1].clone()).unwrap();
    assert!(why.contains("port 81") && why.contains("connection refused"), "{why}");

    for (path, status) in [
        ("/portForward/ns/p", "400"),
        ("/portForward/ns/p?ports=0", "400"),
        ("/portForward/ns/none?ports=80", "404"),
    ] {
        let refused = exchange_websocket_messages(port, path, Some("v4.channel.k8s.io"), &[])
            .await
            .unwrap_err();
        assert!(refused.contains(status), "{path}: {refused}");
    }
}

/// Sends a GET request, and returns the whole response, including its status line and headers.
async fn http_get(port: u16, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!("GET {path} HTTP/1.0\r\nHost: n\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn system_logs_do_not_expose_other_files() {
    let port = start_server().await;
    let cases = [
        ("/logs/", "200", "<a href=\"apt/\">apt/</a>\n<a href=\"out\">out</a>"),
        ("/logs/apt", "301", "location: apt/"),
        ("/logs/apt/", "200", "<a href=\"a%20%26%20b.log\">a &amp; b.log</a>"),
        ("/logs/apt/a%20%26%20b.log", "200", "\r\n\r\nnews\n"),
        ("/logs/none", "404", ""),
        ("/logs/out/passwd", "403", ""),
        ("/logs/%2e%2e/passwd", "403", ""),
        ("/configz", "200", "{\"kubeletconfig\":"),
        ("/runningpods/", "200", "\"name\":\"c\""),
    ];
    for (path, status, part) in cases {
        let answer = http_get(port, path).await;
        let actual_status = answer.split(' ').nth(1).unwrap();
        assert!(actual_status == status && answer.contains(part), "{path}: {answer}");
        assert!(!answer.contains("root:"), "{path}");
    }
}

#[tokio::test]
async fn paths_have_the_same_spellings_as_in_the_kubelet() {
    let port = start_server().await;
    let cases = [
        ("/stats/summary/", "200", "\"nodeName\""),
        ("/stats/summary?only_cpu_and_memory=trueish", "200", "\"imageFs\""),
        ("/containerLogs/ns/p/c/", "200", "alive"),
        ("/logs", "301", "location: logs/\r\n"),
        ("/logs?a=b", "301", "location: logs/?a=b\r\n"),
        ("/logs/apt?a=b", "301", "location: apt/?a=b\r\n"),
        ("/logs/", "200", "\r\n\r\n<!doctype html>\n"),
        ("/runningpods", "301", "location: runningpods/\r\n"),
        ("/healthz/ping", "200", "\r\n\r\nok"),
        ("/healthz?verbose=True", "200", "[+]ping ok\n"),
    ];
    for (path, status, part) in cases {
        let answer = http_get(port, path).await;
        let actual_status = answer.split(' ').nth(1).unwrap();
        assert!(actual_status == status && answer.contains(part), "{path}: {answer}");
    }
}

#[tokio::test]
async fn links_are_followed_only_to_the_logs_of_pods() {
    let runtime = Arc::new(FakeRuntime::new());
    let docker_dir = tempfile::tempdir().unwrap();
    runtime.set_logs_dir(docker_dir.path());
    runtime.add_image("img");
    let logs = tempfile::tempdir().unwrap();
    let links = logs.path().join("containers");
    std::fs::create_dir(&links).unwrap();

    for (name, pod_uid) in [("pod", "u"), ("foreign", ""), ("of-other-node", "v")] {
        let labels = [(labels::POD_UID.to_owned(), pod_uid.to_owned())].into();
        let image = "img".into();
        let spec = ContainerSpec { name: name.into(), image, labels, ..ContainerSpec::default() };
        let id = runtime.create(&spec).await.unwrap();
        let log = docker_dir.path().join(crate::runtime::docker::log_file_of(&id));
        let settings = log.with_file_name("config.v2.json");
        std::fs::create_dir(log.parent().unwrap()).unwrap();
        for (file, link) in [(log, format!("{name}.log")), (settings, format!("{name}.json"))] {
            std::fs::write(&file, "content").unwrap();
            std::os::unix::fs::symlink(file, links.join(link)).unwrap();
        }
    }
    let port = serve_backend(TestBackend::new(runtime, 0, logs), Caller::ApiServer).await;

    for (path, is_served) in [
        ("containers/pod.log", true),
        ("containers/pod.json", false),
        ("containers/foreign.log", false),
        ("containers/of-other-node.log", false),
        ("containers/%2e%2e/containers/pod.log", false),
    ] {
        let answer = http_get(port, &format!("/logs/{path}")).await;
        assert_eq!(answer.ends_with("\r\n\r\ncontent"), is_served, "{path}: {answer}");
    }
}

#[tokio::test]
async fn bearer_tokens_only_allow_metrics() {
    let port = start_server_for_caller(Caller::Anonymous, Arc::new(FakeRuntime::new())).await;
    let cases = [
        ("/metrics", Some("reader"), 200),
        ("/metrics/cadvisor", Some("reader"), 200),
        ("/metrics/resource", Some("reader"), 200),
        ("/stats/summary", Some("reader"), 403),
        ("/stats/summary/", Some("reader"), 403),
        ("/stats/summary/", Some("collector"), 200),
        ("/stats/summary/", None, 401),
        ("/metrics", Some("collector"), 403),
        ("/logs", Some("reader"), 401),
        ("/runningpods", None, 401),
        ("/containerLogs/ns/p/c/", Some("reader"), 401),
        ("/metrics", Some("other"), 403),
        ("/metrics", Some("guessed"), 401),
        ("/metrics", None, 401),
        ("/containerLogs/ns/p/c", Some("reader"), 401),
        ("/pods", Some("reader"), 403),
        ("/pods", Some("other"), 200),
        ("/pods/", None, 401),
        ("/metrics/probes", Some("reader"), 200),
        ("/healthz", None, 200),
    ];
    for (path, token, expected) in cases {
        let token =
            token.map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n"));
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: n\r\nConnection: close\r\n{token}\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {expected} ")), "{path} {token}: {answer}");
    }
}
