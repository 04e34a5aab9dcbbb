//! Tests the whole proxy with a fake API server, from watch events to real packets and DNS queries.
//!
//! The tests need root, `ip` and `nft`. Without them, each test prints a message and passes.

use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{create_connected_pod, dump_host_state};
use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use http::{Request, Response};
use http_body_util::StreamBody;
use kube::client::Body;
use serde_json::{Value, json};
use skiff_proxy::Config;
use skiff_test_needs::netns::{Namespace, echo};
use skiff_test_needs::{ROOT, scaled, skipped};
use tokio_util::sync::CancellationToken;

/// The time within which the proxy must apply a change or make a repair. It is shorter than the
/// proxy's retry delay of 30 s, so that a test cannot pass only because of a retry.
const CHANGE_DEADLINE: Duration = Duration::from_secs(25);

/// Sends chunks of the body of one HTTP response, such as the events of a watch.
type BodySender = mpsc::UnboundedSender<Result<http_body::Frame<Bytes>, Infallible>>;

/// A fake API server that lists fixed objects, and sends watch events when the test requests them.
#[derive(Clone, Default)]
struct FakeApiServer {
    services: Vec<Value>,
    slices: Vec<Value>,
    nodes: Vec<Value>,
    accounts: Vec<Value>,
    /// A test holds this lock to pause the server. Requests get no response until the lock is
    /// released.
    pause: Arc<tokio::sync::Mutex<()>>,
    slice_watches: Arc<Mutex<Vec<BodySender>>>,
    /// The watches of all kinds except EndpointSlices. They are kept open, because the proxy would
    /// restart a closed watch.
    other_watches: Arc<Mutex<Vec<BodySender>>>,
}

impl FakeApiServer {
    fn client(&self) -> kube::Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move {
                drop(api.pause.lock().await);
                Ok::<_, Infallible>(api.respond(request.uri()))
            }
        });
        kube::Client::new(service, "default")
    }

    fn respond(&self, uri: &http::Uri) -> Response<kube_body::Stream> {
        let path = uri.path();
        let is_slices = path.ends_with("/endpointslices");
        let query = uri.query().unwrap_or_default();
        let (frames_tx, frames_rx) = mpsc::unbounded();
        if query.contains("watch=true") || query.contains("watch=1") {
            let watches = if is_slices { &self.slice_watches } else { &self.other_watches };
            watches.lock().unwrap().push(frames_tx);
        } else {
            let dns_settings = vec![json!({
                "metadata": {"name": "skiff-dns"}, "data": {"hosts": "192.0.2.9 nas.home"},
            })];
            let (kind, version, items) = if is_slices {
                ("EndpointSliceList", "discovery.k8s.io/v1", &self.slices)
            } else if path.ends_with("/configmaps") {
                ("ConfigMapList", "v1", &dns_settings)
            } else if path.ends_with("/nodes") {
                ("NodeList", "v1", &self.nodes)
            } else if path.ends_with("/namespaces") {
                ("NamespaceList", "v1", &self.accounts)
            } else {
                ("ServiceList", "v1", &self.services)
            };
            let list = json!({
                "kind": kind, "apiVersion": version, "items": items,
                "metadata": {"resourceVersion": "1"},
            });
            send_json_line(&frames_tx, &list);
        }
        Response::new(StreamBody::new(frames_rx.boxed()))
    }

    /// Sends a `MODIFIED` event for `slice` to all open watches of EndpointSlices.
    fn change_slice(&self, slice: &Value) {
        let event = json!({"type": "MODIFIED", "object": slice});
        for watch in self.slice_watches.lock().unwrap().iter() {
            send_json_line(watch, &event);
        }
    }
}

mod kube_body {
    use super::{Bytes, Infallible, StreamBody};

    pub(crate) type Stream = StreamBody<
        futures::stream::BoxStream<'static, Result<http_body::Frame<Bytes>, Infallible>>,
    >;
}

fn send_json_line(frames: &BodySender, value: &Value) {
    let line = Bytes::from(format!("{value}\n"));
    frames.unbounded_send(Ok(http_body::Frame::data(line))).unwrap();
}

fn web_service() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "shop", "name": "web", "resourceVersion": "1"},
        "spec": {
            "type": "ClusterIP", "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"],
            "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}],
        },
    })
}

fn web_slice(version: u32, ip: &str) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "namespace": "shop", "name": "web-1", "resourceVersion": version.to_string(),
            "labels": {"kubernetes.io/service-name": "web"},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": [{"addresses": [ip], "conditions": {"ready": true}, "nodeName": "here"}],
    })
}

fn proxy_config(data_dir: &Path) -> Config {
    Config {
        node_name: "here".to_owned(),
        node_ips: "192.0.2.10".parse().unwrap(),
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        cluster_dns: [10, 96, 0, 10].into(),
        cluster_domain: "cluster.local".to_owned(),
        agent_port: 10250,
        data_dir: data_dir.to_owned(),
    }
}

fn encoded_address_query(name: &str) -> Vec<u8> {
    let mut question = Message::new(7, MessageType::Query, OpCode::Query);
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    question.to_vec().unwrap()
}

fn answers_as_text(message: &Message) -> Vec<String> {
    message.answers.iter().map(|record| record.data.to_string()).collect()
}

/// Resolves `name` with cluster DNS over TCP, from inside the network `namespace`. Returns the
/// answers as text.
fn resolve_by_tcp(namespace: &Namespace, name: &str) -> Vec<String> {
    let bytes = encoded_address_query(name);
    let answer = namespace.enter(move || {
        let mut stream = TcpStream::connect("10.96.0.10:53").unwrap();
        stream.write_all(&u16::try_from(bytes.len()).unwrap().to_be_bytes()).unwrap();
        stream.write_all(&bytes).unwrap();
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut answer).unwrap();
        Message::from_vec(&answer).unwrap()
    });
    answers_as_text(&answer)
}

/// Resolves `name` with cluster DNS over UDP, from inside the network `namespace`. Returns the
/// response code, and the answers as text.
fn resolve_by_udp(namespace: &Namespace, name: &str) -> (ResponseCode, Vec<String>) {
    let bytes = encoded_address_query(name);
    let answer = namespace.enter(move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        socket.set_read_timeout(Some(scaled(Duration::from_secs(10)))).unwrap();
        socket.send_to(&bytes, "10.96.0.10:53").unwrap();
        let mut buffer = [0; 1500];
        let (length, from) = socket.recv_from(&mut buffer).unwrap();
        assert_eq!(from.to_string(), "10.96.0.10:53");
        Message::from_vec(&buffer[..length]).unwrap()
    });
    (answer.metadata.response_code, answers_as_text(&answer))
}

#[test]
fn an_accounts_external_ips_get_no_connections() {
    if skipped(ROOT) {
        return;
    }
    let node = Arc::new(Namespace::new());
    let other = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &other, ("eth0", "192.0.2.20/24"));
    node.ip("route add default via 192.0.2.20");
    other.ip("route add default via 192.0.2.10");
    node.exec("sysctl -q -w net.ipv4.ip_forward=1");
    let [shop, ann] =
        [1, 2].map(|number| create_connected_pod(&node, number, [10, 244, 1, number].into()));
    shop.serve("shop", 8080);
    ann.serve("ann", 8080);
    node.serve("host", 22);
    other.ip("address add 203.0.113.7/32 dev eth0");
    other.serve("other", 22);
    let mut balancer = web_service();
    let mut account_service = web_service();
    let mut slice = web_slice(1, "10.244.1.2");
    balancer["spec"]["type"] = "LoadBalancer".into();
    balancer["spec"]["ports"][0]["nodePort"] = 30080.into();
    balancer["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.10"}]}});
    let ports = [22, 80, 82, 30080];
    account_service["spec"] = json!({
        "clusterIP": "10.96.0.8", "externalIPs": ["192.0.2.10", "192.0.2.20", "203.0.113.7"],
        "ports": ports.map(|port| json!({"name": format!("p{port}"), "port": port})),
    });
    slice["ports"] = json!(ports.map(|port| json!({"name": format!("p{port}"), "port": 8080})));
    account_service["metadata"]["namespace"] = "ann".into();
    slice["metadata"]["namespace"] = "ann".into();
    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.20"}]);
    let api = FakeApiServer {
        services: vec![account_service, balancer],
        slices: vec![slice, web_slice(1, "10.244.1.1")],
        nodes: vec![json!({"metadata": {"name": "other"}, "status": {"addresses": addresses}})],
        accounts: vec![json!({"metadata": {"name": "ann"}})],
        ..FakeApiServer::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let cancel = CancellationToken::new();
    let (ready_tx, mut ready_rx) = tokio::sync::watch::channel(false);
    let config = proxy_config(dir.path());
    let proxy_node = Arc::clone(&node);
    let stop = cancel.clone();
    let run = move || async move { skiff_proxy::run(config, api.client(), ready_tx, stop).await };
    let proxy = thread::spawn(move || proxy_node.block_on(run).unwrap());
    futures::executor::block_on(ready_rx.wait_for(|ready| *ready)).unwrap();

    let assert_served_by = |client: &Namespace, to: &str, expected: &str| {
        let answer = client.call(to);
        assert!(
            answer.as_ref().is_ok_and(|greeting| greeting.starts_with(expected)),
            "{to}: {answer:?}"
        );
    };
    for client in [&*node, &other, &ann] {
        for (port, server_name) in [(22, "host"), (80, "shop"), (30080, "shop")] {
            assert_served_by(client, &format!("192.0.2.10:{port}"), server_name);
        }
        client.call("192.0.2.10:82").unwrap_err();
        assert_served_by(client, "192.0.2.20:22", "other");
        assert_served_by(client, "203.0.113.7:22", "other");
    }
    assert_served_by(&shop, "10.96.0.8:82", "ann");
    cancel.cancel();
    proxy.join().unwrap();
}

#[test]
fn watch_events_reach_rules_and_dns() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.20/24"));
    node.exec("sysctl -q -w net.ipv4.ip_forward=1");
    let pod_one = create_connected_pod(&node, 1, [10, 244, 1, 1].into());
    let pod_two = create_connected_pod(&node, 2, [10, 244, 1, 2].into());
    pod_one.serve("one", 8080);
    pod_two.serve("two", 8080);
    let before = dump_host_state(&node);

    let api = FakeApiServer {
        services: vec![web_service()],
        slices: vec![web_slice(1, "10.244.1.1")],
        ..FakeApiServer::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let config = proxy_config(dir.path());
    let (ready_tx, mut ready_rx) = tokio::sync::watch::channel(false);
    let cancel = CancellationToken::new();
    let proxy = {
        let api = api.clone();
        let cancel = cancel.clone();
        let run = move || async move {
            skiff_proxy::run(config, api.client(), ready_tx, cancel).await.unwrap();
        };
        let namespace = Arc::new(node);
        let proxy_node = Arc::clone(&namespace);
        let thread = thread::spawn(move || proxy_node.block_on(run));
        (namespace, thread)
    };
    let (node, thread) = proxy;
    let started = Instant::now();
    futures::executor::block_on(ready_rx.wait_for(|ready| *ready)).unwrap();
    println!("ready after {:?}", started.elapsed());

    for client in [&*node, &pod_two] {
        assert_eq!(client.call("10.96.0.7:80").unwrap().split(' ').next(), Some("one"));
        let (code, answers) = resolve_by_udp(client, "web.shop.svc.cluster.local.");
        assert_eq!((code, answers), (ResponseCode::NoError, vec!["10.96.0.7".to_owned()]));
        let (code, _) = resolve_by_udp(client, "nothing.shop.svc.cluster.local.");
        assert_eq!(code, ResponseCode::NXDomain);
        // The test network has no reachable upstream name server, so an external name must fail
        // quickly.
        let asked = Instant::now();
        let (code, _) = resolve_by_udp(client, "example.org.");
        assert_eq!(code, ResponseCode::ServFail);
        assert!(asked.elapsed() < scaled(Duration::from_secs(4)), "it waited for its time-out");
        assert_eq!(resolve_by_tcp(client, "web.shop.svc.cluster.local."), ["10.96.0.7"]);
    }

    api.change_slice(&web_slice(2, "10.244.1.2"));
    let started = Instant::now();
    while node.call("10.96.0.7:80").unwrap().starts_with("one") {
        assert!(started.elapsed() < scaled(CHANGE_DEADLINE), "the endpoint did not change");
    }
    println!("an endpoint change was in force after {:?}", started.elapsed());

    // When another process removes the rules, the proxy must restore them. It must also enable
    // `route_localnet` again, together with the chain that protects the loopback addresses.
    for removal in ["nft flush ruleset", "nft flush chain ip skiff-proxy dispatch"] {
        node.exec(removal);
        let removed = Instant::now();
        while node.call("10.96.0.7:80").is_err() {
            assert!(removed.elapsed() < scaled(CHANGE_DEADLINE), "{removal}");
        }
        println!("rules were back after {:?}", removed.elapsed());
        let route_localnet = || node.exec("sysctl -n net.ipv4.conf.all.route_localnet");
        while route_localnet().trim() != "1" {
            assert!(removed.elapsed() < scaled(CHANGE_DEADLINE), "the switch stays off");
        }
        assert!(node.exec("nft list ruleset").contains("chain loopback-guard"), "{removal}");
    }
    let route = || node.ip("route show proto 116");
    let original_routes = route();
    for removal in ["route flush proto 116", "address flush dev eth0", "link set lo down"] {
        node.ip(removal);
        let removed = Instant::now();
        if removal.starts_with("address") {
            while !route().contains("10.96.0.0/") {
                assert!(removed.elapsed() < scaled(CHANGE_DEADLINE), "no route without an address");
            }
            node.ip("address add 192.0.2.10/24 dev eth0");
        }
        if removal.starts_with("link") {
            node.ip("link set lo up");
        }
        while route() != original_routes {
            assert!(removed.elapsed() < scaled(CHANGE_DEADLINE), "{removal}");
        }
    }

    cancel.cancel();
    thread.join().unwrap();
    assert_eq!(node.call("10.96.0.7:80").unwrap().split(' ').next(), Some("two"), "goes on");
    assert_eq!(node.exec("sysctl -n net.ipv4.conf.all.route_localnet").trim(), "0");
    let data_dir = dir.path().to_owned();
    node.block_on(move || async move { skiff_proxy::teardown(&data_dir).await.unwrap() });
    assert_eq!(dump_host_state(&node), before);
}

#[test]
fn names_are_not_denied_before_the_services_are_listed() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.20/24"));
    let dir = tempfile::tempdir().unwrap();
    let web_name = "web.shop.svc.cluster.local.";
    let expected_reply = (ResponseCode::NoError, vec!["10.96.0.7".to_owned()]);

    // This closure starts a proxy whose API server responds only after `delay`. It returns the
    // reply to a DNS query that is sent during that delay.
    let early_reply = |delay: Duration| {
        let api = FakeApiServer { services: vec![web_service()], ..FakeApiServer::default() };
        let paused = Arc::clone(&api.pause).try_lock_owned().unwrap();
        let config = proxy_config(dir.path());
        let cancel = CancellationToken::new();
        let (ready_tx, mut ready_rx) = tokio::sync::watch::channel(false);
        let stop = cancel.clone();
        let run = move || async move {
            skiff_proxy::run(config, api.client(), ready_tx, cancel).await.unwrap();
        };
        thread::scope(|scope| {
            let _stop = stop.drop_guard();
            scope.spawn(|| node.block_on(run));
            let started = Instant::now();
            while node.ip("route show proto 116").is_empty() {
                assert!(
                    started.elapsed() < scaled(Duration::from_secs(30)),
                    "the proxy did not start"
                );
            }
            let query = scope.spawn(|| resolve_by_udp(&node, web_name));
            let asked = Instant::now();
            while !query.is_finished() && asked.elapsed() < delay {
                thread::sleep(Duration::from_millis(10));
            }
            if delay == Duration::MAX {
                for name in [
                    "shop.svc.cluster.local.",
                    "shop.pod.cluster.local.",
                    "9.2.0.192.in-addr.arpa.",
                ] {
                    assert_eq!(resolve_by_udp(&node, name).0, ResponseCode::ServFail, "{name}");
                }
                assert_eq!(
                    resolve_by_udp(&node, "10-244-1-5.shop.pod.cluster.local.").1,
                    ["10.244.1.5"]
                );
                assert_eq!(
                    resolve_by_udp(&node, "nas.home.").1,
                    ["192.0.2.9"],
                    "from the first run"
                );
            }
            drop(paused);
            let reply = query.join().unwrap();
            futures::executor::block_on(ready_rx.wait_for(|ready| *ready)).unwrap();
            assert_eq!(resolve_by_udp(&node, web_name), expected_reply);
            reply
        })
    };
    assert_eq!(early_reply(Duration::from_millis(300)), expected_reply);
    node.ip("route flush proto 116");
    assert_eq!(early_reply(Duration::MAX), (ResponseCode::ServFail, vec![]));
}

#[test]
fn machines_in_the_service_range_keep_their_connections() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.20/24"));
    node.ip("route add default via 192.0.2.20");
    outside.ip("address add 10.96.7.7 dev lo");
    outside.ip("route add 192.0.2.10 dev eth0 src 10.96.7.7");
    outside.serve("outside", 22);
    outside.serve("name server", 53);
    outside.serve("endpoint", 8080);
    node.serve("node", 22);
    // Open a connection before the proxy starts. No rules exist yet, so conntrack does not record
    // this connection.
    let (_, mut early_connection) = node.connect("10.96.7.7:22").unwrap();

    let dir = tempfile::tempdir().unwrap();
    let config = proxy_config(dir.path());
    let cancel = CancellationToken::new();
    let (ready_tx, mut ready_rx) = tokio::sync::watch::channel(false);
    let stop = cancel.clone();
    let run = move || async move {
        let api = FakeApiServer {
            services: vec![web_service()],
            slices: vec![web_slice(1, "10.96.7.7")],
            ..FakeApiServer::default()
        };
        skiff_proxy::run(config, api.client(), ready_tx, cancel).await.unwrap();
    };
    thread::scope(|scope| {
        let _stop = stop.drop_guard();
        scope.spawn(|| node.block_on(run));
        futures::executor::block_on(ready_rx.wait_for(|ready| *ready)).unwrap();
        assert_eq!(echo(&mut early_connection, "still there"), "still there");
        assert_eq!(outside.call("192.0.2.10:22").unwrap(), "node 10.96.7.7");
        assert_eq!(node.call("10.96.7.7:53").unwrap(), "name server 192.0.2.10");
        assert_eq!(node.call("10.96.0.7:80").unwrap(), "endpoint 192.0.2.10");
        assert_eq!(node.call("10.96.7.7:22"), Err(std::io::ErrorKind::ConnectionRefused));
        assert_eq!(resolve_by_udp(&node, "web.shop.svc.cluster.local.").1, ["10.96.0.7"]);

        let change_route_and_wait = |change: &str, condition: &dyn Fn() -> bool| {
            node.ip(change);
            let changed = Instant::now();
            while !condition() {
                assert!(changed.elapsed() < scaled(Duration::from_secs(30)), "{change}");
            }
        };
        let has_route = || !node.ip("route show proto 116").is_empty();
        change_route_and_wait("route add 10.96.7.0/24 via 192.0.2.20", &|| {
            node.call("10.96.7.7:22").is_ok()
        });
        change_route_and_wait("route del default", &has_route);
        change_route_and_wait("route add 10.96.0.0/16 via 192.0.2.20", &|| !has_route());
    });
}
