//! Tests with a Docker daemon that hangs or fails. A proxy in front of Docker's socket simulates
//! these faults.

use skiff_test_needs::{self as needs, skipped};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::*;
use crate::runtime::docker::Docker;

const DOCKER: &str = "/var/run/docker.sock";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyMode {
    /// The proxy forwards all traffic to Docker.
    Forwarding,
    /// The proxy keeps connections open, but forwards no traffic.
    Hanging,
    /// The proxy closes open connections, and responds to new requests with status 500.
    Failing,
}

/// Copies bytes from one side of a connection to the other. Pauses while the proxy is `Hanging`,
/// and stops if it is `Failing`.
async fn forward_bytes(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut mode: watch::Receiver<ProxyMode>,
) {
    let mut buffer = [0; 8192];
    while let Ok(read) = from.read(&mut buffer).await {
        // The wait fails when the test ends and drops the sender, which stops the forwarding.
        let mode = mode.wait_for(|mode| *mode != ProxyMode::Hanging).await.map(|mode| *mode);
        let is_forwarding = matches!(mode, Ok(ProxyMode::Forwarding));
        if read == 0 || !is_forwarding || to.write_all(&buffer[..read]).await.is_err() {
            break;
        }
    }
    // Ignore errors, because the other side may already have disconnected.
    let _ = to.shutdown().await;
}

/// Responds to one request with HTTP status 500.
async fn respond_with_error(mut client: UnixStream) {
    let body = r#"{"message":"the disk is on fire"}"#;
    let response = format!(
        "HTTP/1.1 500 Internal Server Error\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    // Ignore errors, because the client may already have disconnected.
    let _ = client.read(&mut [0; 8192]).await;
    let _ = client.write_all(response.as_bytes()).await;
}

/// Starts the proxy on this socket. Returns the proxy's task, and a sender that switches its mode.
fn start_docker_proxy(socket: &std::path::Path) -> (JoinSet<()>, watch::Sender<ProxyMode>) {
    let (switch, mode) = watch::channel(ProxyMode::Forwarding);
    let listener = UnixListener::bind(socket).unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut pairs = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            if *mode.borrow() == ProxyMode::Failing {
                pairs.spawn(respond_with_error(client));
                continue;
            }
            let docker = UnixStream::connect(DOCKER).await.unwrap();
            let (client_rx, client_tx) = client.into_split();
            let (docker_rx, docker_tx) = docker.into_split();
            pairs.spawn(forward_bytes(client_rx, docker_tx, mode.clone()));
            pairs.spawn(forward_bytes(docker_rx, client_tx, mode.clone()));
        }
    });
    (tasks, switch)
}

/// Starts a node that reaches Docker through the proxy, and runs one pod on it. Returns `None` if
/// the test is skipped because Docker is missing.
async fn node_behind_proxy(
    dir: &tempfile::TempDir,
) -> Option<(TestNode<Docker>, JoinSet<()>, watch::Sender<ProxyMode>)> {
    if skipped(needs::DOCKER) {
        return None;
    }
    let socket = dir.path().join("docker.sock");
    let (proxy, switch) = start_docker_proxy(&socket);
    let node = TestNode::new(Arc::new(Docker::new(&socket))).await;
    node.apply_pod("p", pause_pod_spec());
    node.wait_for_pod("Ready", is_ready).await;
    Some((node, proxy, switch))
}

fn pause_pod_spec() -> Value {
    let container =
        json!({"name": "a", "image": sandbox_image::name(), "imagePullPolicy": "Never"});
    json!({"containers": [container], "terminationGracePeriodSeconds": 1})
}

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";

/// Checks that both pods run and that no container was created twice. Then deletes the pods.
async fn assert_recovered_and_clean_up(mut node: TestNode<Docker>) {
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    let containers = node.containers().await;
    assert_eq!(containers.len(), 4, "nothing was made twice: {containers:?}");
    assert!(containers.iter().all(crate::runtime::Container::is_running));
    for name in ["p", "other"] {
        node.delete_pod(name).await;
    }
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_hanging_docker_delays_only_what_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let Some((node, _proxy, switch)) = node_behind_proxy(&dir).await else { return };
    switch.send_replace(ProxyMode::Hanging);
    node.apply_pod("other", pause_pod_spec());
    node.wait_for_object(OTHER, "a status of the other", |pod| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "ContainerCreating"
    })
    .await;
    assert!(is_ready(&node.api.get(POD).unwrap()), "the pod that runs does not notice");
    switch.send_replace(ProxyMode::Forwarding);
    assert_recovered_and_clean_up(node).await;
}

#[tokio::test]
async fn docker_errors_are_reported_and_retried() {
    let dir = tempfile::tempdir().unwrap();
    let Some((node, _proxy, switch)) = node_behind_proxy(&dir).await else { return };
    switch.send_replace(ProxyMode::Failing);
    node.apply_pod("other", pause_pod_spec());
    node.wait_for_event("FailedCreatePodSandBox").await;
    assert!(is_ready(&node.api.get(POD).unwrap()), "the pod that runs does not notice");
    let other = node.api.get(OTHER).unwrap();
    assert_ne!(other["status"]["phase"], "Failed", "it may still come: {other:#}");
    switch.send_replace(ProxyMode::Forwarding);
    assert_recovered_and_clean_up(node).await;
}
