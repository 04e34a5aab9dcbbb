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
    Well,
    /// Forwards nothing.
    Hanging,
    /// Closes open connections and answers new requests with status 500.
    Failing,
}

/// Copies bytes while Docker is available.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut mode: watch::Receiver<ProxyMode>,
) {
    let mut piece = [0; 8192];
    while let Ok(read) = from.read(&mut piece).await {
        // The proxy stops when the test ends.
        let mode = mode.wait_for(|mode| *mode != ProxyMode::Hanging).await.map(|mode| *mode);
        let passes = matches!(mode, Ok(ProxyMode::Well));
        if read == 0 || !passes || to.write_all(&piece[..read]).await.is_err() {
            break;
        }
    }
    // The other side may have disconnected.
    let _ = to.shutdown().await;
}

/// Answers one request with an error.
async fn refuse(mut client: UnixStream) {
    let body = r#"{"message":"the disk is on fire"}"#;
    let answer = format!(
        "HTTP/1.1 500 Internal Server Error\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    // The client may have disconnected.
    let _ = client.read(&mut [0; 8192]).await;
    let _ = client.write_all(answer.as_bytes()).await;
}

/// Starts the proxy, and returns a sender that changes its behaviour.
fn switched(socket: &std::path::Path) -> (JoinSet<()>, watch::Sender<ProxyMode>) {
    let (switch, mode) = watch::channel(ProxyMode::Well);
    let listener = UnixListener::bind(socket).unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut pairs = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            if *mode.borrow() == ProxyMode::Failing {
                pairs.spawn(refuse(client));
                continue;
            }
            let docker = UnixStream::connect(DOCKER).await.unwrap();
            let (client_rx, client_tx) = client.into_split();
            let (docker_rx, docker_tx) = docker.into_split();
            pairs.spawn(pass(client_rx, docker_tx, mode.clone()));
            pairs.spawn(pass(docker_rx, client_tx, mode.clone()));
        }
    });
    (tasks, switch)
}

/// A node behind the proxy with one running pod; `None` without Docker.
async fn node_on(
    dir: &tempfile::TempDir,
) -> Option<(TestNode<Docker>, JoinSet<()>, watch::Sender<ProxyMode>)> {
    if skipped(needs::DOCKER) {
        return None;
    }
    let socket = dir.path().join("docker.sock");
    let (proxy, switch) = switched(&socket);
    let node = TestNode::new(Arc::new(Docker::new(&socket))).await;
    node.apply("p", spec());
    node.until("Ready", ready).await;
    Some((node, proxy, switch))
}

fn spec() -> Value {
    let container =
        json!({"name": "a", "image": sandbox_image::name(), "imagePullPolicy": "Never"});
    json!({"containers": [container], "terminationGracePeriodSeconds": 1})
}

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";

/// Checks that both pods run without restarts, and removes them.
async fn all_is_well_again(mut node: TestNode<Docker>) {
    node.until_at(OTHER, "the other is Ready", ready).await;
    let found = node.containers().await;
    assert_eq!(found.len(), 4, "nothing was made twice: {found:?}");
    assert!(found.iter().all(crate::runtime::Container::is_running));
    for name in ["p", "other"] {
        node.delete(name).await;
    }
    node.until_empty().await;
    node.stop().await;
}

#[tokio::test]
async fn a_hanging_docker_delays_only_what_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let Some((node, _proxy, switch)) = node_on(&dir).await else { return };
    switch.send_replace(ProxyMode::Hanging);
    node.apply("other", spec());
    node.until_at(OTHER, "a status of the other", |pod| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "ContainerCreating"
    })
    .await;
    assert!(ready(&node.api.get(POD).unwrap()), "the pod that runs does not notice");
    switch.send_replace(ProxyMode::Well);
    all_is_well_again(node).await;
}

#[tokio::test]
async fn docker_errors_are_reported_and_retried() {
    let dir = tempfile::tempdir().unwrap();
    let Some((node, _proxy, switch)) = node_on(&dir).await else { return };
    switch.send_replace(ProxyMode::Failing);
    node.apply("other", spec());
    node.until_event("FailedCreatePodSandBox").await;
    assert!(ready(&node.api.get(POD).unwrap()), "the pod that runs does not notice");
    let other = node.api.get(OTHER).unwrap();
    assert_ne!(other["status"]["phase"], "Failed", "it may still come: {other:#}");
    switch.send_replace(ProxyMode::Well);
    all_is_well_again(node).await;
}
