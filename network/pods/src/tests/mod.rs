//! Tests of the pod network in real network namespaces. The nodes, the pods and a router are
//! namespaces called `skifft-…`, which are removed at the end of each test.
//!
//! The tests need root, `ip` and `nft`. Without them, a test prints a message and passes.

mod guards;
mod guest;
mod harness;

use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use self::harness::*;
use skiff_test_needs::netns::Namespace;
use skiff_test_needs::{ROOT, scaled, skipped};

use super::*;

#[test]
fn pods_of_one_node_connect_and_teardown_restores_the_host() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.1/24"));
    // Load a shortened version of the firewall rules that Docker creates.
    node.nft(
        "table ip filter {
            chain DOCKER-USER { return; }
            chain FORWARD {
                type filter hook forward priority filter; policy drop;
                jump DOCKER-USER
            }
        }",
    );
    node.ip("route add default via 192.0.2.1");
    node.exec("sysctl -q -w net.ipv4.ip_forward=0 net.ipv4.conf.all.rp_filter=1");
    call_test_server(&node, IpAddr::from([192, 0, 2, 1])).unwrap_err();
    let before = dump_network_state(&node);

    let a = Sandbox::start();
    let b = Sandbox::start();
    let a_pid = a.pid();
    let b_pid = b.pid();
    let (a_ip, b_ip) = node.block_on(move || async move {
        let network = PodNetwork::open(config([192, 0, 2, 10], "10.244.1.0/24")).await.unwrap();
        let a_ip = network.attach("a", a_pid, &[]).await.unwrap().primary();
        assert_eq!(
            network.attach("a", a_pid, &[]).await.unwrap().primary(),
            a_ip,
            "attach is idempotent"
        );
        let started = Instant::now();
        let b_ip = network.attach("b", b_pid, &[]).await.unwrap().primary();
        println!("attach took {:?}", started.elapsed());
        (a_ip, b_ip)
    });
    assert_eq!(a_ip, IpAddr::from([10, 244, 1, 1]));
    assert_ne!(a_ip, b_ip);

    start_test_server(&b.namespace, b_ip);
    start_test_server(&outside, IpAddr::from([192, 0, 2, 1]));
    let from = |namespace: &Namespace, to| call_test_server(namespace, to).unwrap();
    assert_eq!(from(&a.namespace, b_ip), a_ip.to_string(), "pod to pod");
    assert_eq!(from(&node, b_ip), "192.0.2.10", "node to pod");
    assert_eq!(from(&a.namespace, [192, 0, 2, 1].into()), "192.0.2.10", "pod to outside");
    for caller in [&node, &a.namespace] {
        let refusal = call_test_server(caller, [10, 244, 9, 9].into()).unwrap_err();
        assert_ne!(refusal, std::io::ErrorKind::TimedOut, "no pod there: told before a time-out");
    }

    // A restarted agent adopts both pods, even if all routes were removed while it was not running.
    // A new sandbox of pod `a` gets the pod's previous address.
    node.ip("route flush proto 115");
    let a2 = Sandbox::start();
    let a2_pid = a2.pid();
    let a2_ip = node.block_on(move || async move {
        let network = PodNetwork::open(config([192, 0, 2, 10], "10.244.1.0/24")).await.unwrap();
        assert_eq!(network.attach("b", b_pid, &[]).await.unwrap().primary(), b_ip);
        let a2_ip = network.attach("a", a2_pid, &[]).await.unwrap().primary();
        network.detach("b").await.unwrap();
        network.detach("b").await.unwrap();
        a2_ip
    });
    assert_eq!(a2_ip, a_ip);
    assert!(a.namespace.ip("link").lines().all(|line| !line.contains("eth0")));
    start_test_server(&a2.namespace, a_ip);
    assert_eq!(from(&node, a_ip), "192.0.2.10");

    node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
    assert_eq!(dump_network_state(&node), before);
    node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
}

#[test]
fn veth_pairs_are_deleted_in_batches() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.1/24"));
    let sandboxes: Vec<Sandbox> = (0..12).map(|_| Sandbox::start()).collect();
    let pids: Vec<u32> = sandboxes.iter().map(Sandbox::pid).collect();
    let pairs = || {
        let links = node.ip("-o link");
        links.lines().filter(|line| line.contains(": skiff")).count()
    };
    let names: Vec<String> = (0..12).map(|number| format!("pod-{number}")).collect();
    let node_config = config([192, 0, 2, 10], "10.244.1.0/24");
    let names_to_attach = names.clone();
    node.block_on(move || async move {
        let network = PodNetwork::open(node_config).await.unwrap();
        for (name, pid) in names_to_attach.iter().zip(pids) {
            network.attach(name, pid, &[]).await.unwrap();
        }
    });
    assert_eq!(pairs(), 12);
    // Delete one veth pair while no agent runs, as the kernel does when a pod's sandbox exits.
    node.ip(&format!("link del {}", VethPair::for_pod("pod-3").name));
    node.block_on(move || async move {
        let network = PodNetwork::open(config([192, 0, 2, 10], "10.244.1.0/24")).await.unwrap();
        let detachments = names[1..].iter().map(|name| network.detach(name));
        for result in futures::future::join_all(detachments).await {
            result.unwrap();
        }
    });
    assert_eq!(pairs(), 1, "only the veth pair of the remaining pod is left");
    assert!(
        node.ip("link show eth0").contains("eth0"),
        "an interface that belongs to no pod is kept"
    );
}

#[test]
fn host_ports_lead_to_their_pods() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.1/24"));
    let a = Sandbox::start();
    let b = Sandbox::start();
    let a_pid = a.pid();
    let b_pid = b.pid();
    let node_config = || config([192, 0, 2, 10], "10.244.1.0/24");
    // Creates a host port 8080, which is the port that the test client connects to. The port is
    // bound to `address`, or to all addresses for `None`.
    let port = |address: Option<[u8; 4]>| HostPort {
        address: address.map(Into::into),
        port: 8080,
        protocol: "tcp",
        pod_port: 8080,
    };
    let a_port = port(None);
    let b_port = port(Some([192, 0, 2, 10]));
    let (a_ip, b_ip) = node.block_on(move || async move {
        let network = PodNetwork::open(node_config()).await.unwrap();
        let a_ip = network.attach("a", a_pid, &[a_port]).await.unwrap().primary();
        (a_ip, network.attach("b", b_pid, &[]).await.unwrap().primary())
    });
    start_test_server(&a.namespace, a_ip);
    let node_ip = IpAddr::from([192, 0, 2, 10]);
    assert_eq!(
        call_test_server(&outside, node_ip).unwrap(),
        "192.0.2.1",
        "the caller's own address arrives"
    );
    assert_eq!(call_test_server(&node, node_ip).unwrap(), "192.0.2.10");
    assert_eq!(
        call_test_server(&b.namespace, node_ip).unwrap(),
        b_ip.to_string(),
        "from another pod"
    );
    call_test_server(&outside, [192, 0, 2, 11].into()).unwrap_err();

    // The kernel gives a chain a handle (a number) when it creates the chain.
    let chains_with_handles = || {
        let listing = node.exec("nft --handle list table ip skiff-network");
        listing.lines().filter(|line| line.contains("{ # handle")).collect::<String>()
    };
    let chains_before_restart = chains_with_handles();

    // A restarted agent keeps the host ports of existing pods. A port on one address takes
    // precedence over the same port on all addresses. A pod's ports are removed with the pod.
    let (ports_after_restart, ports_after_attach) = node.block_on(move || async move {
        let network = PodNetwork::open(node_config()).await.unwrap();
        let ports_after_restart = network.stacks[0].table.lock().await.forwards.len();
        network.attach("b", b_pid, &[b_port]).await.unwrap();
        (ports_after_restart, network.stacks[0].table.lock().await.forwards.len())
    });
    assert_eq!((ports_after_restart, ports_after_attach), (1, 2));
    assert_eq!(chains_with_handles(), chains_before_restart, "the restart keeps the chains");
    call_test_server(&outside, node_ip).expect_err("b has the port and does not listen");
    node.block_on(move || async move {
        let network = PodNetwork::open(node_config()).await.unwrap();
        network.detach("b").await.unwrap();
    });
    assert_eq!(call_test_server(&outside, node_ip).unwrap(), "192.0.2.1");
    node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
    assert!(!node.exec("nft list ruleset").contains("host-ports"));
}

#[test]
fn nodes_on_one_switch_route_directly() {
    if skipped(ROOT) {
        return;
    }
    let first_node = Namespace::new();
    let second_node = Namespace::new();
    first_node.join(("eth0", "192.0.2.11/24"), &second_node, ("eth0", "192.0.2.12/24"));
    let configs =
        [config([192, 0, 2, 11], "10.244.1.0/24"), config([192, 0, 2, 12], "10.244.2.0/24")];
    let a = Sandbox::start();
    let b = Sandbox::start();
    let a_ip = set_up_node_with_pod(&first_node, &configs[0], &configs, &a);
    let b_ip = set_up_node_with_pod(&second_node, &configs[1], &configs, &b);
    start_test_server(&b.namespace, b_ip);
    start_test_server(&second_node, [192, 0, 2, 12].into());
    assert_eq!(call_test_server(&a.namespace, b_ip).unwrap(), a_ip.to_string(), "pod to pod");
    assert_eq!(call_test_server(&first_node, b_ip).unwrap(), "192.0.2.11", "node to pod");
    let second_node_ip = [192, 0, 2, 12].into();
    assert_eq!(
        call_test_server(&a.namespace, second_node_ip).unwrap(),
        a_ip.to_string(),
        "pod to node, unmasked"
    );
}

#[test]
fn nodes_behind_a_router_use_the_tunnel() {
    if skipped(ROOT) {
        return;
    }
    let first_node = Namespace::new();
    let router = Namespace::new();
    let second_node = Namespace::new();
    first_node.join(("eth0", "192.0.2.11/24"), &router, ("left", "192.0.2.1/24"));
    second_node.join(("eth0", "198.51.100.12/24"), &router, ("right", "198.51.100.1/24"));
    router.exec("sysctl -q -w net.ipv4.ip_forward=1");
    first_node.ip("route add default via 192.0.2.1");
    second_node.ip("route add default via 198.51.100.1");
    for node in [&first_node, &second_node] {
        node.exec("sysctl -q -w net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1");
    }
    let before = dump_network_state(&first_node);
    let configs =
        [config([192, 0, 2, 11], "10.244.1.0/24"), config([198, 51, 100, 12], "10.244.2.0/24")];
    let a = Sandbox::start();
    let b = Sandbox::start();
    let a_ip = set_up_node_with_pod(&first_node, &configs[0], &configs, &a);
    let b_ip = set_up_node_with_pod(&second_node, &configs[1], &configs, &b);
    start_test_server(&b.namespace, b_ip);
    assert_eq!(call_test_server(&a.namespace, b_ip).unwrap(), a_ip.to_string(), "pod to pod");
    assert_eq!(
        call_test_server(&first_node, b_ip).unwrap(),
        "10.244.1.0",
        "node to pod, with the tunnel's address"
    );
    assert!(first_node.ip("link").contains("skiffvx0"));

    first_node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
    assert_eq!(dump_network_state(&first_node), before);
}

#[test]
fn attaching_an_ended_sandbox_is_an_error() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    node.block_on(|| async {
        let network = PodNetwork::open(config([127, 0, 0, 1], "10.244.1.0/24")).await.unwrap();
        let err = network.attach("pod", u32::MAX >> 1, &[]).await.unwrap_err();
        assert!(matches!(err, NetworkError::Sandbox { .. }), "{err}");
    });
}

#[test]
fn removed_routes_and_rules_are_restored() {
    if skipped(ROOT) {
        return;
    }
    let first_node = Arc::new(Namespace::new());
    let second_node = Arc::new(Namespace::new());
    let outside = Namespace::new();
    first_node.join(("eth0", "192.0.2.11/24"), &second_node, ("eth0", "192.0.2.12/24"));
    first_node.join(("uplink", "198.51.100.11/24"), &outside, ("eth0", "198.51.100.1/24"));
    first_node.ip("route add default via 198.51.100.1");
    let configs =
        [config([192, 0, 2, 11], "10.244.1.0/24"), config([192, 0, 2, 12], "10.244.2.0/24")];
    let a = Sandbox::start();
    let b = Sandbox::start();
    let near = RunningNetwork::start(&first_node, &configs[0], &configs, &a);
    let far = RunningNetwork::start(&second_node, &configs[1], &configs, &b);
    start_test_server(&b.namespace, far.pod);
    let wait_until_pods_connect = |what: &str| {
        let removed = Instant::now();
        while call_test_server(&a.namespace, far.pod) != Ok(near.pod.to_string()) {
            assert!(removed.elapsed() < scaled(REPAIR_TIMEOUT), "{what}: pods are cut off");
        }
    };
    wait_until_pods_connect("at first");
    let before = dump_network_state(&first_node);

    let pair = VethPair::for_pod("pod").name;
    let removals = [
        "ip route flush proto 115".to_owned(),
        "ip route flush dev eth0 proto 115".to_owned(),
        "ip route replace 10.244.2.0/24 via 198.51.100.1".to_owned(),
        format!("ip link set {pair} down"),
        "nft flush ruleset".to_owned(),
        "nft flush chain ip skiff-network postrouting".to_owned(),
        "sysctl -q -w net.ipv4.ip_forward=0".to_owned(),
    ];
    for removal in &removals {
        first_node.exec(removal);
        wait_until_state_restored(&first_node, &before, removal);
        wait_until_pods_connect(removal);
    }

    // While the route to the other node is missing, packets for its pods must not leave through the
    // default route.
    let outages = [
        ("ip link set eth0 down", "ip link set eth0 up"),
        ("ip address del 192.0.2.11/24 dev eth0", "ip address add 192.0.2.11/24 dev eth0"),
    ];
    for (break_command, repair_command) in outages {
        first_node.exec(break_command);
        let IpAddr::V4(unreachable_ip) = far.pod else { panic!("pods have IPv4 addresses") };
        let route_lookup = Command::new("ip")
            .args(["-n", &first_node.name, "route", "get", &unreachable_ip.to_string()])
            .output()
            .unwrap();
        assert!(!route_lookup.status.success(), "{break_command}: {route_lookup:?}");
        first_node.exec(repair_command);
        wait_until_state_restored(&first_node, &before, repair_command);
        wait_until_pods_connect(repair_command);
    }
}

#[test]
fn a_changed_tunnel_is_repaired() {
    if skipped(ROOT) {
        return;
    }
    let first_node = Arc::new(Namespace::new());
    let router = Namespace::new();
    let second_node = Arc::new(Namespace::new());
    first_node.join(("eth0", "192.0.2.11/24"), &router, ("left", "192.0.2.1/24"));
    second_node.join(("eth0", "198.51.100.12/24"), &router, ("right", "198.51.100.1/24"));
    router.exec("sysctl -q -w net.ipv4.ip_forward=1");
    first_node.ip("route add default via 192.0.2.1");
    second_node.ip("route add default via 198.51.100.1");
    let configs =
        [config([192, 0, 2, 11], "10.244.1.0/24"), config([198, 51, 100, 12], "10.244.2.0/24")];
    let a = Sandbox::start();
    let b = Sandbox::start();
    let near = RunningNetwork::start(&first_node, &configs[0], &configs, &a);
    let far = RunningNetwork::start(&second_node, &configs[1], &configs, &b);
    start_test_server(&b.namespace, far.pod);
    let removals =
        ["link show", "link set skiffvx0 down", "address flush dev skiffvx0", "link del skiffvx0"];
    for removal in removals {
        // The first iteration removes nothing. It only waits until the tunnel has been created.
        let removed = Instant::now();
        if removal != "link show" {
            first_node.ip(removal);
        }
        while call_test_server(&a.namespace, far.pod) != Ok(near.pod.to_string()) {
            assert!(removed.elapsed() < scaled(REPAIR_TIMEOUT), "{removal}: pods are cut off");
        }
        println!("{removal}: back after {:?}", removed.elapsed());
    }
}

#[test]
fn a_firewall_that_drops_lets_pods_reach_the_node_s_loopback_only() {
    if skipped(ROOT) {
        return;
    }
    let node = Arc::new(Namespace::new());
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.1/24"));
    // Translate a Service address to the loopback, as the service proxy does for cluster DNS.
    node.nft(
        "table ip services {
            chain prerouting {
                type nat hook prerouting priority dstnat;
                ip daddr 10.96.0.10 dnat to 127.0.0.1
            }
        }",
    );
    node.exec("sysctl -q -w net.ipv4.conf.all.route_localnet=1");
    let a = Sandbox::start();
    let node_config = config([192, 0, 2, 10], "10.244.1.0/24");
    let network =
        RunningNetwork::start(&node, &node_config, std::slice::from_ref(&node_config), &a);
    start_test_server(&node, [0, 0, 0, 0].into());
    let service = IpAddr::from([10, 96, 0, 10]);
    assert_eq!(call_test_server(&a.namespace, service).unwrap(), network.pod.to_string());

    // Add firewall rules that have the same effect as `ufw enable`.
    for rule in [
        "-A INPUT -i lo -j ACCEPT",
        "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        "-P INPUT DROP",
        "-P FORWARD DROP",
    ] {
        node.exec(&format!("iptables {rule}"));
    }
    let enabled = Instant::now();
    while call_test_server(&a.namespace, service).is_err() {
        assert!(enabled.elapsed() < scaled(REPAIR_TIMEOUT), "{}", node.exec("iptables -S"));
    }
    println!("open after {:?}", enabled.elapsed());
    call_test_server(&a.namespace, [192, 0, 2, 10].into())
        .expect_err("the host's own ports stay closed");
    call_test_server(&outside, [192, 0, 2, 10].into()).expect_err("to others as well");
    assert!(
        node.exec("iptables -S").contains("-A INPUT -d 127.0.0.0/8 -i skiff+"),
        "it can be read"
    );

    drop(network);
    node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
    assert!(!node.exec("iptables -S").contains("skiff"));
}

#[test]
fn udp_clients_of_a_host_port_reach_the_next_pod() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.1/24"));
    let client = outside.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    client.set_read_timeout(Some(scaled(Duration::from_secs(3)))).unwrap();
    client.connect("192.0.2.10:8080").unwrap();
    let send_request = || {
        client.send(b"who").map_err(|err| err.kind())?;
        let mut answer = [0; 16];
        let length = client.recv(&mut answer).map_err(|err| err.kind())?;
        Ok::<_, std::io::ErrorKind>(String::from_utf8_lossy(&answer[..length]).into_owned())
    };
    // The client sends its first request before any pod exists, so that request fails.
    send_request().unwrap_err();
    for name in ["first", "second"] {
        let pod = Sandbox::start();
        let pid = pod.pid();
        let attach = move || async move {
            let node_config = config([192, 0, 2, 10], "10.244.1.0/24");
            let port = HostPort { address: None, port: 8080, protocol: "udp", pod_port: 8080 };
            PodNetwork::open(node_config)
                .await
                .unwrap()
                .attach(name, pid, &[port])
                .await
                .unwrap()
                .primary()
        };
        node.block_on(attach);
        let server = pod.namespace.enter(|| UdpSocket::bind("0.0.0.0:8080").unwrap());
        let answering = thread::spawn(move || {
            let (_, from) = server.recv_from(&mut [0; 16]).unwrap();
            server.send_to(name.as_bytes(), from).unwrap();
        });
        assert_eq!(send_request().as_deref(), Ok(name));
        answering.join().unwrap();
        node.block_on(move || async move {
            let node_config = config([192, 0, 2, 10], "10.244.1.0/24");
            PodNetwork::open(node_config).await.unwrap().detach(name).await.unwrap();
        });
    }
}

#[test]
fn accept_rules_are_restored_in_a_rebuilt_firewall() {
    if skipped(ROOT) {
        return;
    }
    let node = Arc::new(Namespace::new());
    let rebuild = "table ip filter {
            chain DOCKER-USER { return; }
            chain FORWARD { type filter hook forward priority filter; policy drop; }
        }";
    node.nft(rebuild);
    let a = Sandbox::start();
    let node_config = config([127, 0, 0, 1], "10.244.1.0/24");
    let _network =
        RunningNetwork::start(&node, &node_config, std::slice::from_ref(&node_config), &a);
    let accepts = || node.exec("nft list table ip filter").matches("comment \"skiff\"").count();
    assert_eq!(accepts(), 5);
    node.exec("nft delete table ip filter");
    node.nft(rebuild);
    let rebuilt = Instant::now();
    while accepts() != 5 {
        assert!(rebuilt.elapsed() < scaled(REPAIR_TIMEOUT), "pods' packets are dropped");
    }
}
