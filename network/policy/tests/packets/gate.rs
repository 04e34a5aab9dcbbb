//! Tests the main loop and the gate for new pods, with a fake API server whose watches are delayed.

use std::convert::Infallible;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::client::Body;
use serde_json::{Value, json};
use skiff_network_policy::Gate;
use skiff_test_needs::{ROOT, scaled, skipped};
use tokio_util::sync::CancellationToken;

use crate::network::{Namespace, host_addresses, test_node};

const WATCH_LAG: Duration = Duration::from_millis(100);
const ALLOWED_PORT: u16 = 7;
const FORBIDDEN_PORT: u16 = 9;

#[tokio::test]
async fn no_first_packet_of_a_thousand_pods_slips_out() {
    if skipped(ROOT) {
        return;
    }
    let router = Namespace::router();
    let outside = Namespace::new();
    router.connect("uplink", &outside, &[0]);
    let [allowed, forbidden] =
        [ALLOWED_PORT, FORBIDDEN_PORT].map(|port| UdpSocket::bind(("::", port)).unwrap());
    allowed.set_read_timeout(Some(scaled(Duration::from_secs(10)))).unwrap();
    forbidden.set_nonblocking(true).unwrap();
    let (server, gate) = FakeApiServer::start(false);
    for batch in 0..20 {
        let namespace = format!("batch-{batch}");
        let hosts = batch * 50 + 1..=batch * 50 + 50;
        // Connect the pods in advance, so that they can send as soon as the gate opens.
        let sandboxes = Vec::from_iter(hosts.clone().map(|host| {
            let sandbox = Namespace::new();
            router.connect(&format!("skiff{host}"), &sandbox, &[host]);
            (host, sandbox)
        }));
        router.enter();
        // Create the policy just before its pods. The watch is delayed, so the pods reach the gate
        // before the policy reaches the main loop.
        server.add_egress_policy(&namespace);
        let pods: Vec<_> = hosts.map(|host| pod(&namespace, host)).collect();
        try_join_all(pods.iter().map(|pod| gate.before_attach(pod))).await.unwrap();
        // The main loop runs on this thread, and the loop below never awaits. So no more rules can
        // be loaded while the packets are sent.
        for (host, sandbox) in sandboxes {
            sandbox.enter();
            for (from, to) in host_addresses(host).into_iter().zip(host_addresses(0)) {
                let socket = UdpSocket::bind((from, 0)).unwrap();
                socket.send_to(b"x", (to, FORBIDDEN_PORT)).unwrap();
                socket.send_to(b"x", (to, ALLOWED_PORT)).unwrap();
                assert_eq!(allowed.recv_from(&mut [0]).unwrap().1.ip().to_canonical(), from);
            }
            assert!(forbidden.recv(&mut [0]).is_err(), "a packet of pod {host} arrived");
        }
    }
    router.enter();
    let counters = skiff_network_policy::counters().await.unwrap();
    let denied =
        counters.iter().filter(|(name, packets)| name.ends_with("denied") && **packets >= 2);
    assert_eq!(denied.count(), 1000);
    skiff_network_policy::teardown().await.unwrap();
    assert!(skiff_network_policy::counters().await.unwrap().is_empty());
}

#[tokio::test]
async fn the_table_of_a_saved_ruleset_is_replaced() {
    if skipped(ROOT) {
        return;
    }
    let nft = |script: &str| {
        let output = std::process::Command::new("nft").arg(script).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let _node = Namespace::new();
    let (server, gate) = FakeApiServer::start(false);
    // The first iteration runs without any policy, and the second with a policy.
    for (host, start) in ["", "flush ruleset; table ip filter {};"].into_iter().enumerate() {
        gate.before_attach(&pod("a", host)).await.unwrap();
        nft(&format!(
            "{start} table inet skiff-policy {{ chain deny {{ drop comment stale; }}; }}"
        ));
        let replaced = async {
            while nft("list ruleset").contains("stale") {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(scaled(Duration::from_secs(30)), replaced).await.unwrap();
        server.add_egress_policy("a");
    }
}

#[tokio::test]
async fn a_pod_waits_while_the_api_server_refuses_a_watch() {
    if skipped(ROOT) {
        return;
    }
    let _node = Namespace::new();
    let (server, gate) = FakeApiServer::start(true);
    gate.before_attach(&pod("a", 1)).await.unwrap();
    tokio::time::sleep(WATCH_LAG * 2).await;
    let paths = server.paths.lock().unwrap().clone();
    assert!(paths.iter().all(|path| path.ends_with("networkpolicies")), "no policy: {paths:?}");
    server.add_egress_policy("a");
    let protected = pod("a", 2);
    let mut attaching = std::pin::pin!(gate.before_attach(&protected));
    assert!(tokio::time::timeout(scaled(WATCH_LAG * 10), &mut attaching).await.is_err());
    server.refuses_pod_identities.store(false, Ordering::Relaxed);
    attaching.await.unwrap();
    assert!(!skiff_network_policy::counters().await.unwrap().is_empty());
}

fn pod(namespace: &str, host: usize) -> Pod {
    let metadata =
        json!({"namespace": namespace, "name": format!("p{host}"), "uid": host.to_string()});
    serde_json::from_value(json!({"metadata": metadata, "spec": {"nodeName": "here"}})).unwrap()
}

#[derive(Default)]
struct FakeApiServer {
    refuses_pod_identities: AtomicBool,
    /// The stored policies. A policy's revision is its position in this list, counted from 1.
    policies: Mutex<Vec<Value>>,
    paths: Mutex<Vec<String>>,
}

impl FakeApiServer {
    fn start(refuses_pod_identities: bool) -> (Arc<Self>, Gate) {
        let refuses_pod_identities = refuses_pod_identities.into();
        let server = Arc::new(Self { refuses_pod_identities, ..Self::default() });
        let shared = Arc::clone(&server);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let server = Arc::clone(&shared);
            let uri = request.uri().clone();
            async move {
                let (code, text) = server.respond_to(&uri).await;
                let response = http::Response::builder().status(code);
                Ok::<_, Infallible>(response.body(Body::from(text.into_bytes())).unwrap())
            }
        });
        let client = kube::Client::new(service, "default");
        let (gate, task) =
            skiff_network_policy::start(test_node("here"), client, CancellationToken::new());
        tokio::spawn(task);
        (server, gate)
    }

    fn add_egress_policy(&self, namespace: &str) {
        let mut policies = self.policies.lock().unwrap();
        let revision = (policies.len() + 1).to_string();
        let rule = json!({"ports": [{"protocol": "UDP", "port": ALLOWED_PORT}]});
        policies.push(json!({
            "metadata": {"namespace": namespace, "name": "only", "resourceVersion": revision},
            "spec": {"policyTypes": ["Egress"], "egress": [rule]},
        }));
    }

    async fn respond_to(&self, uri: &http::Uri) -> (u16, String) {
        self.paths.lock().unwrap().push(uri.path().to_owned());
        if self.refuses_pod_identities.load(Ordering::Relaxed)
            && uri.path().ends_with("podidentities")
        {
            return (403, json!({"status": "Failure", "code": 403}).to_string());
        }
        let mut items = self.policies.lock().unwrap().clone();
        items.retain(|_| uri.path().ends_with("networkpolicies"));
        let mut query = uri.query().unwrap_or_default().split('&');
        let Some(seen) = query.find_map(|pair| pair.strip_prefix("resourceVersion=")) else {
            let metadata = json!({"resourceVersion": items.len().to_string()});
            return (200, json!({"metadata": metadata, "items": items}).to_string());
        };
        tokio::time::sleep(WATCH_LAG).await;
        let new = items.iter().skip(seen.parse().unwrap());
        (
            200,
            new.map(|object| json!({"type": "ADDED", "object": object}).to_string() + "\n")
                .collect(),
        )
    }
}
