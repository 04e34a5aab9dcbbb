//! Tests WebSocket upgrades of watches and of `exec` requests. In the `exec` tests, the node's
//! agent rejects the upgrade or responds with a redirect.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use skiff_apiserver::pki::Leaf;
use skiff_test_needs::scaled;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{PODS, assert_refused, assert_still_serving, parse_response, send_raw_bytes};
use crate::common::{Server, https, pod, start};

/// Starts a fake agent for the node `n1`, and creates the pod `p` on that node. The agent sends
/// `response` once on every connection. Returns the bytes that the agent receives, and the agent's
/// address.
async fn start_fake_agent(
    server: &Server,
    response: &'static str,
) -> (Arc<std::sync::Mutex<Vec<u8>>>, SocketAddr) {
    let pki = server.server.pki();
    let leaf = Leaf::server("n1", vec!["n1".to_owned()], Vec::new());
    let issued = pki.ca().issue(&leaf, jiff::Timestamp::now()).unwrap();
    let tls = https::acceptor(&issued, None);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let received = Arc::new(std::sync::Mutex::new(Vec::new()));
    let recorder = Arc::clone(&received);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let tls = tls.clone();
            let recorder = Arc::clone(&recorder);
            tokio::spawn(async move {
                let Ok(mut stream) = tls.accept(socket).await else { return };
                let mut buffer = [0; 4096];
                let mut answered = false;
                while let Ok(count @ 1..) = stream.read(&mut buffer).await {
                    recorder.lock().unwrap().extend_from_slice(&buffer[..count]);
                    if !answered {
                        answered = true;
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                }
            });
        }
    });
    let node = json!({"metadata": {"name": "n1"}});
    server.post("/api/v1/nodes", node).await.expect(201);
    let status = json!({"status": {
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": address.port()}},
    }});
    server.patch("/api/v1/nodes/n1/status", "merge-patch", status).await.expect(200);
    let mut bound = pod("p");
    bound["spec"]["nodeName"] = json!("n1");
    server.post(PODS, bound).await.expect(201);
    (received, address)
}

fn websocket_upgrade_request(uri: &str) -> String {
    format!(
        "GET {uri} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Sec-WebSocket-Protocol: v5.channel.k8s.io\r\n\r\n"
    )
}

const EXEC: &str = "/api/v1/namespaces/default/pods/p/exec?command=true&stdout=1";

#[tokio::test]
async fn data_after_a_refused_upgrade_is_not_a_request() {
    let server = start().await;
    let refusal = "HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\nno";
    let (received, _) = start_fake_agent(&server, refusal).await;
    // The client sends further requests directly after the upgrade request. The server must not
    // open the tunnel before the agent accepts the upgrade, because these requests would then reach
    // the agent with the master's identity.
    let early_request =
        "POST /run/default/p/c?cmd=id HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n";
    let secrets = "GET /api/v1/secrets HTTP/1.1\r\nHost: x\r\n\r\n";
    let answer = send_raw_bytes(
        &server,
        (websocket_upgrade_request(EXEC) + early_request + secrets).into_bytes(),
    )
    .await;
    assert_refused("the upgrade", &parse_response(&answer), 403);
    let answers = String::from_utf8_lossy(&answer);
    assert_eq!(answers.matches("HTTP/1.1 ").count(), 1, "{answers}");
    let received = String::from_utf8_lossy(&received.lock().unwrap()).into_owned();
    assert!(received.contains("/exec/default/p/c"), "{received}");
    assert!(!received.contains("/run/"), "{received}");
    // If the pod has no node or does not exist, the server rejects the upgrade without connecting
    // to an agent.
    server.post(PODS, pod("unbound")).await.expect(201);
    for (name, code) in [("unbound", 400), ("missing", 404)] {
        let uri = format!("/api/v1/namespaces/default/pods/{name}/exec?command=true");
        let answer = send_raw_bytes(
            &server,
            (websocket_upgrade_request(&uri) + "\r\n" + secrets + "GARBAGE\r\n\r\n").into_bytes(),
        )
        .await;
        assert_refused(name, &parse_response(&answer), code);
        assert_eq!(String::from_utf8_lossy(&answer).matches("HTTP/1.1 ").count(), 1, "{name}");
    }
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn redirects_of_agents_are_not_followed() {
    let server = start().await;
    let redirect_target = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let target = redirect_target.local_addr().unwrap();
    let redirect: &'static str = Box::leak(
        format!(
            "HTTP/1.1 302 Found\r\nLocation: https://{target}/exec\r\nContent-Length: 0\r\n\r\n"
        )
        .into_boxed_str(),
    );
    start_fake_agent(&server, redirect).await;
    let answer = send_raw_bytes(&server, websocket_upgrade_request(EXEC).into_bytes()).await;
    assert_refused("the redirect", &parse_response(&answer), 500);
    let head = String::from_utf8_lossy(&answer).to_lowercase();
    assert!(
        !head.contains("\r\nlocation:"),
        "the redirect should not be passed on to the client: {head}"
    );
    let connection = timeout(scaled(Duration::from_millis(200)), redirect_target.accept()).await;
    assert!(connection.is_err(), "the redirect was followed");
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn only_a_valid_watch_becomes_a_websocket() {
    let server = start().await;
    for name in ["a", "b"] {
        server.post(PODS, pod(name)).await.expect(201);
    }
    let watch =
        |query: &str| websocket_upgrade_request(&format!("{PODS}?watch=1&{query}")).into_bytes();
    let answer = send_raw_bytes(&server, watch("timeoutSeconds=1")).await;
    assert_eq!(parse_response(&answer).0, 101);
    // Each event arrives in a WebSocket text frame. The frame's header has four bytes, and starts
    // with `0x81`.
    let is_event = |bytes: &&[u8]| bytes[0] == 0x81 && bytes.ends_with(br#"{"type":"ADDED""#);
    assert_eq!(answer.windows(19).filter(is_event).count(), 2);
    assert_refused(
        "the selector",
        &parse_response(&send_raw_bytes(&server, watch("fieldSelector=x")).await),
        400,
    );
}
