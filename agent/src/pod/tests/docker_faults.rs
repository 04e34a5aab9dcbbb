//! Tests with a Docker that hangs or fails, simulated by a proxy in front of its
//! socket.

use skiff_test_needs::{self as needs, skipped};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::*;
use crate::runtime::docker::Docker;

const DOCKER: &str = "/var/run/docker.sock";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyMode {
    /// Forwards everything.
    Forwarding,
    /// Forwards nothing.
    Hanging,
    /// Closes open connections and answers new requests with status 500.
    Failing,
}

/// Copies bytes while Docker is available.
async fn forward_bytes(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut mode: watch::Receiver<ProxyMode>,
) {
    let mut buffer = [0; 8192];
    while let Ok(read) = from.read(&mut buffer).await {
        // The proxy stops when the test ends.
        let mode = mode.wait_for(|mode| *mode != ProxyMode::Hanging).await.map(|mode| *mode);
        let is_forwarding = matches!(mode, Ok(ProxyMode::Forwarding));
        if read == 0 || !is_forwarding || to.write_all(&buffer[..read]).await.is_err() {
            break;
        }
    }
    // The other side may have disconnected.
    let _ = to.shutdown().await;
}

/// Answers one request with an error.
async fn respond_with_error(mut client: UnixStream) {
    let body = r#"{"message":"the disk is on fire"}"#;
    let response = format!(
        "HTTP/1.1 500 Internal Server Error\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    // The client may have disconnected.
    let _ = client.read(&mut [0; 8192]).await;
    let _ = client.write_all(response.as_bytes()).await;
}

/// Starts the proxy, and returns a sender that changes its behaviour.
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

/// A node behind the proxy with one running pod; `None` without Docker.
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

/// Checks that both pods run without restarts, and removes them.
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
