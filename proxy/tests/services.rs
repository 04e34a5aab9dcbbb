//! Tests Services with real packets. A node, its pods and a neighbouring machine are simulated with
//! network namespaces.
//!
//! The tests need root, `ip` and `nft`. Without them, each test prints a message and passes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{base_config, create_connected_pod, dump_host_state, node_context};
use parking_lot::RwLock;
use skiff_network_host::connections::{self, Outcome};
use skiff_proxy::sync::Rules;
use skiff_proxy::view::{Endpoint, ObjectName, Protocol, Service, ServicePort, Slice, View};
use skiff_proxy::{host, loopback};
use skiff_test_needs::netns::{Namespace, ask, echo};
use skiff_test_needs::{ROOT, scaled, skipped};
use tokio::sync::Mutex;

const VIP: &str = "10.96.0.7:80";
const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 10);

/// A simulated node with the proxy's rules and two pods. Another machine, the neighbour, is on the
/// same network as the node.
struct TestNetwork {
    node: Namespace,
    neighbour: Namespace,
    pod_one: Namespace,
    pod_two: Namespace,
    rules: Arc<Mutex<Rules>>,
    view: Arc<RwLock<View>>,
}

impl TestNetwork {
    fn new() -> Self {
        let node = Namespace::new();
        let neighbour = Namespace::new();
        node.join(("eth0", "192.0.2.10/24"), &neighbour, ("eth0", "192.0.2.20/24"));
        node.exec("sysctl -q -w net.ipv4.ip_forward=1");
        // The neighbour routes the service range to the node, so that it can connect to cluster
        // IPs.
        neighbour.ip("route add 10.96.0.0/16 via 192.0.2.10");
        let pod_one = create_connected_pod(&node, 1, [10, 244, 1, 1].into());
        let pod_two = create_connected_pod(&node, 2, [10, 244, 1, 2].into());
        pod_one.serve("one", 8080);
        pod_two.serve("two", 8080);
        let rules = Rules::new(base_config(), node_context());
        let scene = Self {
            node,
            neighbour,
            pod_one,
            pod_two,
            rules: Arc::new(Mutex::new(rules)),
            view: Arc::default(),
        };
        scene.node.block_on(|| async {
            loopback::open_loopback().unwrap();
            host::ensure_routes(base_config().service_cidr, IpAddr::V4(NODE).into()).await.unwrap();
        });
        scene.apply_rules(&[]);
        scene
    }

    /// Replaces the Service `web` and its endpoints in the view, and updates the node's nftables
    /// rules.
    fn apply_web_service(&self, service: &Service, endpoints: &[Endpoint]) {
        let name = ObjectName::new("shop", "web");
        let ports =
            service.ports.iter().map(|port| ((port.name.clone(), port.protocol), 8080)).collect();
        let slice = Slice { ports, endpoints: endpoints.to_vec() };
        {
            let mut view = self.view.write();
            view.put_service(&name, service.clone());
            view.put_slice(&name, &name, slice);
        }
        self.apply_rules(&[name]);
    }

    fn apply_rules(&self, dirty: &[ObjectName]) {
        let rules = Arc::clone(&self.rules);
        let view = Arc::clone(&self.view);
        let dirty: BTreeSet<_> = dirty.iter().cloned().collect();
        self.node.block_on(move || async move {
            rules.lock().await.apply(&view, dirty).await.unwrap();
        });
    }

    /// Forgets which rules are loaded and loads all rules again, as the agent does after a restart.
    fn simulate_agent_restart(&self) {
        *self.rules.blocking_lock() = Rules::new(base_config(), node_context());
        self.apply_rules(&[]);
    }

    /// Opens many connections from `client` to the address `to`, and returns the names of all
    /// servers that responded.
    fn responding_servers(&self, client: &Namespace, to: &str) -> BTreeSet<String> {
        let server_name = |greeting: String| greeting.split(' ').next().unwrap().to_owned();
        (0..24).map(|_| server_name(client.call(to).unwrap())).collect()
    }
}

fn web_service() -> Service {
    let port = |name: &str, protocol| ServicePort {
        name: name.to_owned(),
        protocol,
        port: 80,
        node_port: Some(30080),
    };
    Service {
        cluster_ips: vec![[10, 96, 0, 7].into()],
        external_ips: BTreeSet::from([[203, 0, 113, 7].into()]),
        ports: vec![port("tcp", Protocol::Tcp), port("udp", Protocol::Udp)],
        ..Service::default()
    }
}

fn local_endpoint(last_octet: u8) -> Endpoint {
    Endpoint {
        addresses: vec![[10, 244, 1, last_octet].into()],
        ready: true,
        serving: true,
        terminating: false,
        node: Some("here".to_owned()),
        hostname: None,
        hints: None,
    }
}

fn name_set(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn every_frontend_reaches_every_endpoint() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene.apply_web_service(&web_service(), &[local_endpoint(1), local_endpoint(2)]);
    let both = name_set(&["one", "two"]);
    let node = &scene.node;
    let pod = &scene.pod_one;
    let neighbour = &scene.neighbour;
    assert_eq!(scene.responding_servers(node, VIP), both, "a host without a default route");
    neighbour.ip("route add 203.0.113.7/32 via 192.0.2.10");
    node.ip("route add default via 192.0.2.20");
    for (client, name) in [(node, "host"), (pod, "pod"), (neighbour, "neighbour")] {
        for to in [VIP, "192.0.2.10:30080", "203.0.113.7:80"] {
            assert_eq!(scene.responding_servers(client, to), both, "{name} to {to}");
        }
        let udp = client.udp_client();
        assert!(ask(&udp, VIP).is_ok(), "{name} over UDP");
    }
    assert_eq!(scene.responding_servers(node, "127.0.0.1:30080"), both, "localhost");
    // A pod that reaches itself through its Service (hairpin traffic) sees the node's address as
    // the source. Other pods see the client pod's own address.
    let greetings: BTreeSet<_> = (0..24).map(|_| pod.call(VIP).unwrap()).collect();
    assert!(greetings.contains("two 10.244.1.1"), "{greetings:?}: pods keep their source");
    assert!(!greetings.contains("one 10.244.1.1"), "{greetings:?}: hairpin");
}

#[test]
fn services_without_endpoints_reject_connections() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene.node.serve("the host's own", 80);
    scene.apply_web_service(
        &Service { external_ips: BTreeSet::from([NODE.into()]), ..web_service() },
        &[],
    );
    for client in [&scene.node, &scene.pod_one] {
        for to in [VIP, "192.0.2.10:80", "10.96.0.7:81", "10.96.9.9:80", "192.0.2.10:30080"] {
            assert_eq!(client.call(to), Err(ErrorKind::ConnectionRefused), "{to}");
        }
        let refused = ask(&client.udp_client(), VIP).unwrap_err();
        // For a client on the host itself, the kernel already rejects the packet in the `send`
        // call, which gives `PermissionDenied`.
        let expected = [ErrorKind::ConnectionRefused, ErrorKind::PermissionDenied];
        assert!(expected.contains(&refused), "UDP: {refused:?}");
    }
}

#[test]
fn packets_to_an_endpoint_outside_the_pod_network_are_marked_for_the_firewall() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let nas = Namespace::new();
    scene.node.join(("eth1", "198.51.100.10/24"), &nas, ("eth0", "198.51.100.1/24"));
    nas.serve("nas", 8080);
    scene.node.nft(
        "table ip filter {
            chain FORWARD {
                type filter hook forward priority filter; policy drop;
                meta mark & 0x4000 == 0x4000 accept
            }
        }",
    );
    let addresses = vec![[198, 51, 100, 1].into()];
    scene.apply_web_service(
        &web_service(),
        &[Endpoint { addresses, node: None, ..local_endpoint(1) }],
    );
    let TestNetwork { neighbour, node, .. } = &scene;
    for (client, to) in [(neighbour, "192.0.2.10:30080"), (neighbour, VIP), (node, VIP)] {
        assert_eq!(client.call(to).as_deref(), Ok("nas 198.51.100.10"), "{to}");
    }
}

#[test]
fn a_published_port_in_the_service_range_is_neither_marked_nor_masqueraded() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let container = Namespace::new();
    scene.node.join(("docker0", "198.51.100.10/24"), &container, ("eth0", "198.51.100.1/24"));
    container.ip("route add default via 198.51.100.10");
    container.serve("container", 80);
    scene.node.ip("address add 10.96.5.1/24 dev eth0");
    scene.node.nft(
        "table ip docker {
            chain ports { type nat hook prerouting priority -100; tcp dport 80 dnat to 198.51.100.1; }
            chain unmarked { type filter hook forward priority 0; meta mark != 0 drop; }
        }",
    );
    assert_eq!(scene.neighbour.call("10.96.5.1:80").as_deref(), Ok("container 192.0.2.20"));
}

#[test]
fn dns_queries_during_a_restart_are_dropped_not_refused() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let clients = [scene.node.udp_client(), scene.pod_one.udp_client()];
    for client in &clients {
        client.set_read_timeout(Some(scaled(Duration::from_millis(300)))).unwrap();
        assert_eq!(ask(client, "10.96.0.10:53"), Err(ErrorKind::WouldBlock), "nothing is said");
    }
    // In contrast, a query to a closed port on another address of the host is refused.
    let refused = ask(&scene.pod_one.udp_client(), "192.0.2.10:10053");
    assert_eq!(refused, Err(ErrorKind::ConnectionRefused));
    let server = scene.node.enter(|| UdpSocket::bind(base_config().dns_server).unwrap());
    std::thread::spawn(move || {
        for _ in 0..2 {
            let (_, from) = server.recv_from(&mut [0; 64]).unwrap();
            server.send_to(b"an answer", from).unwrap();
        }
    });
    for client in &clients {
        client.set_read_timeout(Some(scaled(Duration::from_secs(10)))).unwrap();
        assert_eq!(ask(client, "10.96.0.10:53").unwrap(), "an answer");
    }
}

#[test]
fn removing_an_endpoint_breaks_no_connection() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene.apply_web_service(&web_service(), &[local_endpoint(1)]);
    let (greeting, mut stream) = scene.pod_two.connect(VIP).unwrap();
    assert_eq!(greeting, "one 10.244.1.2");
    let udp = scene.pod_two.udp_client();
    assert_eq!(ask(&udp, VIP).unwrap(), "one 10.244.1.2");

    // The first pod begins to terminate. It keeps its existing connections, but gets no new
    // connections.
    let leaving = Endpoint { ready: false, terminating: true, ..local_endpoint(1) };
    scene.apply_web_service(&web_service(), &[leaving.clone(), local_endpoint(2)]);
    assert_eq!(scene.responding_servers(&scene.neighbour, VIP), name_set(&["two"]));
    assert_eq!(echo(&mut stream, "still there"), "still there");
    assert_eq!(ask(&udp, VIP).unwrap(), "one 10.244.1.2", "a UDP flow stays, too");

    // If the Service has no other endpoints, new connections use the terminating endpoint.
    scene.apply_web_service(&web_service(), &[leaving]);
    assert_eq!(scene.responding_servers(&scene.pod_two, VIP), name_set(&["one"]));
    scene.apply_web_service(&web_service(), &[]);
    assert_eq!(echo(&mut stream, "still there"), "still there");
}

#[test]
fn an_invalid_segment_resets_no_connection() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene.apply_web_service(&web_service(), &[local_endpoint(1)]);
    for sender in [&scene.pod_two, &scene.pod_one] {
        let (_, mut stream) = scene.pod_two.connect(VIP).unwrap();
        sender.nft(
            "table ip spoil {
                chain first-segment {
                    type filter hook output priority 0;
                    tcp flags psh numgen inc mod 1000 == 0 tcp flags set fin | syn | ack
                }
            }",
        );
        assert_eq!(echo(&mut stream, "sent again"), "sent again");
    }
}

#[test]
fn udp_clients_reach_new_endpoints_after_a_restart() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let node_port = "192.0.2.10:30080";
    let early = scene.neighbour.udp_client();
    let udp = scene.pod_two.udp_client();
    scene.apply_web_service(&web_service(), &[]);
    ask(&early, node_port).unwrap_err();
    scene.apply_web_service(&web_service(), &[local_endpoint(1)]);
    assert!(ask(&early, node_port).unwrap().starts_with("one"), "sent before there was anybody");
    assert_eq!(ask(&udp, VIP).unwrap(), "one 10.244.1.2");

    scene.apply_web_service(
        &web_service(),
        &[Endpoint { ready: false, terminating: true, ..local_endpoint(1) }, local_endpoint(2)],
    );
    assert_eq!(ask(&udp, VIP).unwrap(), "one 10.244.1.2", "a terminating endpoint keeps its flows");

    // The endpoint changes while no agent is running.
    let name = ObjectName::new("shop", "web");
    let ports = BTreeMap::from([(("udp".to_owned(), Protocol::Udp), 8080)]);
    let slice = Slice { ports, endpoints: vec![local_endpoint(2)] };
    scene.view.write().put_slice(&name, &name, slice);
    scene.simulate_agent_restart();
    for (client, to) in [(&early, node_port), (&udp, VIP)] {
        assert!(ask(client, to).unwrap().starts_with("two"), "{to}");
    }
}

#[test]
fn affinity_survives_a_restart() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let sticky = Service { affinity_seconds: Some(600), ..web_service() };
    scene.apply_web_service(&sticky, &[local_endpoint(1), local_endpoint(2)]);
    let clients = [&scene.neighbour, &scene.node, &scene.pod_one, &scene.pod_two];
    let servers_by_client = || clients.map(|client| scene.responding_servers(client, VIP));
    let affinity_entry_count = || {
        let ruleset = scene.node.exec("nft list ruleset");
        let sets = ruleset
            .split("\tset ")
            .filter(|set| !set.starts_with("same-link") && !set.starts_with("calls-"));
        sets.map(|set| set.matches("expires").count()).sum::<usize>()
    };
    let chosen = servers_by_client();
    assert_eq!(affinity_entry_count(), 4);
    scene.simulate_agent_restart();
    assert_eq!(affinity_entry_count(), 4);
    assert_eq!(servers_by_client(), chosen);
    // When a Service is removed, its session affinity entries are removed too.
    scene.view.write().remove_service(&ObjectName::new("shop", "web"));
    scene.simulate_agent_restart();
    assert!(!scene.node.exec("nft list ruleset").contains("clients"));
}

#[test]
fn affinity_keeps_a_client_with_its_endpoint() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let sticky = Service { affinity_seconds: Some(600), ..web_service() };
    scene.apply_web_service(&sticky, &[local_endpoint(1), local_endpoint(2)]);
    let chosen = scene.responding_servers(&scene.neighbour, VIP);
    assert_eq!(chosen.len(), 1);
    assert_eq!(
        scene.responding_servers(&scene.neighbour, "192.0.2.10:30080"),
        chosen,
        "by any frontend"
    );
    // When an endpoint is added, clients with session affinity keep their endpoint.
    let third = Endpoint { addresses: vec![[10, 244, 1, 3].into()], ..local_endpoint(3) };
    scene.apply_web_service(&sticky, &[local_endpoint(1), local_endpoint(2), third]);
    assert_eq!(scene.responding_servers(&scene.neighbour, VIP), chosen);
    // If the client's endpoint is removed, the client gets another endpoint and then keeps using
    // that endpoint.
    let remaining_endpoint =
        if chosen.contains("one") { local_endpoint(2) } else { local_endpoint(1) };
    scene.apply_web_service(&sticky, &[remaining_endpoint]);
    let moved = scene.responding_servers(&scene.neighbour, VIP);
    assert!(moved.len() == 1 && moved != chosen);
}

#[test]
fn local_policies_stay_on_the_node() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let remote = Endpoint { node: Some("there".to_owned()), ..local_endpoint(2) };
    let local = Service { internal_local: true, external_local: true, ..web_service() };
    scene.apply_web_service(&local, &[local_endpoint(1), remote.clone()]);
    assert_eq!(scene.responding_servers(&scene.pod_two, VIP), name_set(&["one"]), "internal");
    assert_eq!(
        scene.responding_servers(&scene.neighbour, "192.0.2.10:30080"),
        name_set(&["one"]),
        "external"
    );
    let greeting = scene.neighbour.call("192.0.2.10:30080").unwrap();
    assert_eq!(greeting, "one 192.0.2.20", "the source is kept");
    assert_eq!(
        scene.responding_servers(&scene.node, "192.0.2.10:30080"),
        name_set(&["one", "two"]),
        "the host"
    );

    scene.apply_web_service(&local, &[remote]);
    assert_eq!(
        scene.pod_one.call("203.0.113.7:80").unwrap(),
        "two 10.244.1.1",
        "a pod keeps its source"
    );
    assert_eq!(scene.pod_two.call(VIP), Err(ErrorKind::ConnectionRefused));
    assert_eq!(scene.neighbour.call("192.0.2.10:30080"), Err(ErrorKind::TimedOut), "dropped");
}

#[test]
fn source_ranges_apply_at_the_node_ports_of_skiffs_load_balancers() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    // Imitate the pod network, which drops the marked connections of other machines.
    scene.node.nft(
        "table ip pods {
            chain service-guard {
                type filter hook prerouting priority filter;
                ct status dnat ct mark 0x4000 ip saddr 192.0.2.20 drop
            }
        }",
    );
    for (range, foreign_balancer, expected) in [
        ("192.0.2.0/24", false, None),
        ("198.51.100.0/24", false, Some(ErrorKind::TimedOut)),
        ("198.51.100.0/24", true, None),
    ] {
        let source_ranges = Some(vec![range.parse().unwrap()]);
        let service = Service { source_ranges, foreign_balancer, ..web_service() };
        scene.apply_web_service(&service, &[local_endpoint(1)]);
        let error = scene.neighbour.call("192.0.2.10:30080").err();
        assert_eq!(error, expected, "{range} {foreign_balancer}");
        scene.node.call("127.0.0.1:30080").unwrap();
        scene.pod_two.call("192.0.2.10:30080").unwrap();
    }
}

#[test]
fn loopback_services_of_the_host_are_not_exposed() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene.node.serve("private", 9999);
    scene.pod_one.ip("route add 127.0.0.1/32 via 169.254.1.1 dev eth0 table 100");
    scene.pod_one.ip("rule add to 127.0.0.1 table 100 pref 1");
    scene.pod_one.ip("rule del pref 0");
    scene.pod_one.ip("rule add table local pref 10");
    scene.pod_one.exec("sysctl -q -w net.ipv4.conf.all.route_localnet=1");
    let err = scene.pod_one.call("127.0.0.1:9999").unwrap_err();
    assert!(matches!(err, ErrorKind::TimedOut | ErrorKind::WouldBlock), "{err:?}");
}

#[test]
fn teardown_restores_the_host() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene
        .node
        .block_on(|| async { skiff_proxy::teardown(Path::new("/nonexistent")).await.unwrap() });
    scene.node.exec("nft add table ip somebody-else");
    let before = dump_host_state(&scene.node);
    scene.node.block_on(|| async {
        loopback::open_loopback().unwrap();
        host::ensure_routes(base_config().service_cidr, IpAddr::V4(NODE).into()).await.unwrap();
    });
    *scene.rules.blocking_lock() = Rules::new(base_config(), node_context());
    let sticky = Service { affinity_seconds: Some(60), ..web_service() };
    scene.apply_web_service(&sticky, &[local_endpoint(1), local_endpoint(2)]);
    assert_ne!(dump_host_state(&scene.node), before);
    for _ in 0..2 {
        scene
            .node
            .block_on(|| async { skiff_proxy::teardown(Path::new("/nonexistent")).await.unwrap() });
        assert_eq!(dump_host_state(&scene.node), before);
    }
}

#[test]
fn reloading_all_rules_interrupts_no_connection() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    scene.apply_web_service(&web_service(), &[local_endpoint(1)]);
    let (_, mut stream) = scene.pod_two.connect(VIP).unwrap();
    let rules = Rules::new(base_config(), node_context());
    let view = Arc::clone(&scene.view);
    scene.node.block_on(move || async move {
        let mut rules = rules;
        rules.apply_base().await.unwrap();
        assert!(rules.is_stale());
        rules.apply(&view, BTreeSet::new()).await.unwrap();
        assert!(!rules.is_stale());
    });
    assert_eq!(echo(&mut stream, "hello"), "hello");
    assert_eq!(scene.responding_servers(&scene.pod_two, VIP), name_set(&["one"]));
}

#[test]
fn the_node_records_how_the_connections_of_its_pods_turn_out() {
    if skipped(ROOT) {
        return;
    }
    let scene = TestNetwork::new();
    let outcome_for = |destination: &str| {
        let attempts = scene.node.block_on(|| async { connections::recent_attempts().unwrap() });
        let attempt =
            attempts.iter().find(|attempt| attempt.destination.to_string() == destination);
        assert!(attempts.iter().all(|attempt| attempt.interface == "skiff0000000001"));
        attempt.map(|attempt| attempt.outcome)
    };

    // The node refuses a connection to a Service without endpoints.
    scene.apply_web_service(&web_service(), &[]);
    scene.pod_one.call(VIP).unwrap_err();
    assert_eq!(outcome_for(VIP), Some(Outcome::Refused));

    // A later success replaces the failure, even if the Service leads back to the same pod.
    std::thread::sleep(Duration::from_millis(50));
    scene.apply_web_service(&web_service(), &[local_endpoint(1)]);
    scene.pod_one.call(VIP).unwrap();
    assert_eq!(outcome_for(VIP), Some(Outcome::Accepted));

    // Another pod refuses a connection to a closed port.
    scene.pod_one.call("10.244.1.2:81").unwrap_err();
    assert_eq!(outcome_for("10.244.1.2:81"), Some(Outcome::Refused));

    // The other pod's answers get lost.
    scene.pod_two.exec("ip route add blackhole 10.244.1.1/32");
    scene.pod_one.call("10.244.1.2:8080").unwrap_err();
    assert_eq!(outcome_for("10.244.1.2:8080"), Some(Outcome::Unanswered));

    // Other clients, and destinations outside the cluster, are not recorded.
    scene.neighbour.call("10.96.0.8:80").unwrap_err();
    scene.pod_one.call("192.0.2.10:81").unwrap_err();
    assert_eq!(outcome_for("10.96.0.8:80"), None);
    assert_eq!(outcome_for("192.0.2.10:81"), None);
}
