//! Tests the full load of the proxy's nftables table when the table exists already, as it does
//! after a restart of the agent.
//!
//! The tests need root, `ip` and `nft`. Without them, each test prints a message and passes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::RwLock;
use skiff_proxy::sync::Rules;
use skiff_proxy::view::{Endpoint, ObjectName, Protocol, Service, ServicePort, Slice, View};
use skiff_test_needs::netns::Namespace;
use skiff_test_needs::{ROOT, scaled, search_size, skipped};
use socket2::SockRef;

use crate::support::{base_config, create_connected_pod, node_context};

/// The addresses at which clients reach the Services of `view_with_two_services`.
const FRONTENDS: [&str; 3] = ["10.96.0.7:80", "192.0.2.10:30007", "10.96.0.8:80"];

/// Returns a view with a plain Service and a Service with session affinity. Both have the endpoints
/// 10.244.1.1 and 10.244.1.2.
fn view_with_two_services() -> View {
    let endpoint = |last_octet: u8| Endpoint {
        addresses: vec![[10, 244, 1, last_octet].into()],
        ready: true,
        serving: true,
        terminating: false,
        node: None,
        hostname: None,
        hints: None,
    };

    let mut view = View::default();
    for (name, number, affinity_seconds) in [("plain", 7, None), ("sticky", 8, Some(600))] {
        let name = ObjectName::new("shop", name);
        let node_port = Some(30000 + u16::from(number));
        let port = ServicePort { name: "web".into(), protocol: Protocol::Tcp, port: 80, node_port };
        let service = Service {
            cluster_ips: vec![[10, 96, 0, number].into()],
            ports: vec![port],
            affinity_seconds,
            ..Service::default()
        };
        let ports = BTreeMap::from([(("web".to_owned(), Protocol::Tcp), 8080)]);
        view.put_service(&name, service);
        view.put_slice(&name, &name, Slice { ports, endpoints: vec![endpoint(1), endpoint(2)] });
    }
    view
}

/// Loads the rules in the same two steps as an agent that starts.
fn start_proxy(node: &Namespace) {
    node.block_on(|| async {
        let mut rules = Rules::new(base_config(), node_context());
        rules.apply_base().await.unwrap();
        rules.apply(&RwLock::new(view_with_two_services()), BTreeSet::new()).await.unwrap();
    });
}

/// Returns the lines that declare the table and its chains, sets and maps. Each line ends with a
/// handle, which is a number that the kernel assigns when it creates the object.
fn declarations_with_handles(node: &Namespace) -> Vec<String> {
    let listing = node.exec("nft --handle list table ip skiff-proxy");
    listing.lines().filter(|line| line.contains("{ # handle")).map(str::to_owned).collect()
}

/// Returns the content of the table in a form that does not depend on the order of its objects.
fn table_content(node: &Namespace) -> Vec<String> {
    let listing = node.exec("nft list table ip skiff-proxy");
    let mut parts: Vec<_> = listing.split(['\n', ',', '{', '}']).map(str::trim).collect();
    parts.sort_unstable();
    parts.into_iter().map(str::to_owned).collect()
}

#[test]
fn a_restart_keeps_every_chain_set_and_map() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    start_proxy(&node);
    let declarations = declarations_with_handles(&node);
    let content = table_content(&node);
    assert!(declarations.iter().any(|line| line.contains("map services")), "{declarations:?}");

    for _ in 0..2 {
        start_proxy(&node);
        assert_eq!(declarations_with_handles(&node), declarations);
        assert_eq!(table_content(&node), content);
    }
}

#[test]
fn a_restart_undoes_the_changes_of_other_programs() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    start_proxy(&node);
    let content = table_content(&node);

    for change in [
        "flush table TABLE",
        "flush map TABLE services",
        "add table TABLE { flags dormant; }",
        "add rule TABLE dispatch drop",
        "add element TABLE local { 192.0.2.99 }",
        "add chain TABLE extra; add element TABLE services { 10.96.0.9 . tcp . 80 : goto extra }",
        "add chain TABLE forward { type filter hook forward priority 0; policy drop; }",
        "flush table TABLE; delete chain TABLE input; add chain TABLE input",
        "flush table TABLE; delete set TABLE refused; add set TABLE refused { type mark; }",
        // This set cannot store networks, so the proxy must create the whole table again.
        "flush table TABLE; delete set TABLE local; add set TABLE local { type ipv4_addr; }",
    ] {
        node.nft(&(change.replace("TABLE", "ip skiff-proxy") + "\n"));
        node.block_on(|| async {
            let view = RwLock::new(view_with_two_services());
            Rules::new(base_config(), node_context()).apply(&view, BTreeSet::new()).await.unwrap();
        });
        assert_eq!(table_content(&node), content, "{change}");
    }
}

/// Connects to all `FRONTENDS` in turn until `stop` is set. Returns the number of connections, and
/// a message for each one that failed.
fn connect_until(stop: &AtomicBool) -> (usize, Vec<String>) {
    let mut count = 0;
    let mut failures = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        for frontend in FRONTENDS {
            let address: SocketAddr = frontend.parse().unwrap();
            match TcpStream::connect_timeout(&address, scaled(Duration::from_secs(20))) {
                // Close with a reset, so that the client's port is free again at once.
                Ok(stream) => SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap(),
                Err(err) => failures.push(format!("{frontend}: {err}")),
            }
            count += 1;
        }
    }
    (count, failures)
}

/// A connection can fail only if its first packet passes at the very moment when the rules change.
/// That is rare, so the long search of `make test-all` restarts the proxy many more times.
#[test]
fn no_connection_fails_during_many_restarts() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    node.ip("address add 192.0.2.10/32 dev lo");
    node.exec("sysctl -q -w net.ipv4.ip_forward=1");
    let pods =
        [1, 2, 3].map(|number| create_connected_pod(&node, number, [10, 244, 1, number].into()));
    let [server_one, server_two, client] = &pods;
    for server in [server_one, server_two] {
        let listener = server.enter(|| TcpListener::bind("0.0.0.0:8080").unwrap());
        SockRef::from(&listener).listen(4096).unwrap();
        thread::spawn(move || listener.incoming().for_each(drop));
    }
    node.ip("route add 10.96.0.0/16 dev skiff0000000001");
    start_proxy(&node);

    let restart_count = search_size(5, 100);
    let stop = Arc::new(AtomicBool::new(false));
    let (count, failures) = thread::scope(|scope| {
        let client_stop = Arc::clone(&stop);
        let client = scope.spawn(|| client.enter(move || connect_until(&client_stop)));
        let restarts = scope.spawn(|| (0..restart_count).for_each(|_| start_proxy(&node))).join();
        stop.store(true, Ordering::Relaxed);
        restarts.unwrap();
        client.join().unwrap()
    });
    println!("{} of {count} connections failed during {restart_count} restarts", failures.len());
    assert_eq!(failures, Vec::<String>::new());
}
