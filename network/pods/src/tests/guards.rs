//! Tests of the rules that decide who may reach pods, and what pods may send.

use std::io::ErrorKind;

use super::*;

/// Imitates the proxy's rules. A cluster IP and two node ports lead to the first pod of the second
/// node. No client is in the source ranges of the node port 30081.
const SERVICE_RULES: &str = "table ip services {
    chain prerouting {
        type nat hook prerouting priority dstnat;
        ip daddr 10.96.0.80 ct mark set 0x4000 dnat to 10.244.2.1
        tcp dport 30080 meta mark set 0x4000 dnat to 10.244.2.1:80
        tcp dport 30081 ct mark set 0x4000 meta mark set 0x4000 dnat to 10.244.2.1:80
    }
    chain postrouting { type nat hook postrouting priority srcnat; meta mark 0x4000 masquerade; }
}";

#[test]
fn strangers_reach_only_published_ports() {
    if skipped(ROOT) {
        return;
    }
    let [node, peer, stranger, container] = [(); 4].map(|()| Namespace::new());
    // The kernel prefers an interface's first address, which is not the node's InternalIP here.
    node.join(("eth0", "192.0.2.99/24"), &peer, ("eth0", "192.0.2.2/24"));
    node.ip("address add 192.0.2.1/24 dev eth0");
    node.join(("eth1", "198.51.100.1/24"), &stranger, ("eth0", "198.51.100.2/24"));
    node.join(("docker0", "172.17.0.1/24"), &container, ("eth0", "172.17.0.2/24"));
    stranger.ip("route add default via 198.51.100.1");
    container.ip("route add default via 172.17.0.1");
    node.nft(SERVICE_RULES);

    let configs = [1, 2].map(|host| config([192, 0, 2, host], &format!("10.244.{host}.0/24")));
    let pods = [Sandbox::start(), Sandbox::start()];
    set_up_node_with_pod(&node, &configs[0], &configs, &pods[0]);
    set_up_node_with_pod(&peer, &configs[1], &configs, &pods[1]);
    pods[0].namespace.serve("near", 80);
    pods[1].namespace.serve("far", 80);

    // Restart the agent without a master. The table must keep the addresses of the nodes.
    let node_config = configs[0].clone();
    node.block_on(move || async move { drop(PodNetwork::open(node_config).await.unwrap()) });

    let cases = [
        ("stranger", &stranger, "10.244.1.1:80", Err(ErrorKind::TimedOut)),
        ("stranger", &stranger, "10.244.2.1:80", Err(ErrorKind::TimedOut)),
        ("stranger", &stranger, "10.96.0.80:80", Err(ErrorKind::TimedOut)),
        ("stranger", &stranger, "198.51.100.1:30080", Ok("far 192.0.2.1")),
        ("stranger", &stranger, "198.51.100.1:30081", Err(ErrorKind::TimedOut)),
        ("pod", &pods[0].namespace, "192.0.2.1:30081", Ok("far 192.0.2.1")),
        ("container", &container, "10.244.1.1:80", Ok("near 172.17.0.2")),
        ("container", &container, "10.96.0.80:80", Ok("far 192.0.2.1")),
        ("node", &node, "10.244.2.1:80", Ok("far 192.0.2.1")),
        ("peer", &peer, "10.244.1.1:80", Ok("near 192.0.2.2")),
        ("pod", &pods[0].namespace, "10.96.0.80:80", Ok("far 10.244.1.1")),
    ];
    for (name, client, to, expected) in cases {
        assert_eq!(client.call(to), expected.map(str::to_owned), "{name} to {to}");
    }

    // Only the node at which a client arrives must trust the client's network.
    let networks = ["198.51.100.0/24", "fd00::/64"].map(|network| network.parse().unwrap());
    let trusting = Config { trusted_networks: Vec::from(networks), ..configs[0].clone() };
    node.block_on(move || async move { drop(PodNetwork::open(trusting).await.unwrap()) });
    for (to, expected) in [
        ("10.244.1.1:80", "near 198.51.100.2"),
        ("10.244.2.1:80", "far 192.0.2.1"),
        ("10.96.0.80:80", "far 192.0.2.1"),
    ] {
        assert_eq!(stranger.call(to), Ok(expected.to_owned()), "trusted client to {to}");
    }
}

#[test]
fn a_pod_sends_only_from_the_addresses_that_are_routed_to_it() {
    if skipped(ROOT) {
        return;
    }
    let node = Arc::new(Namespace::new());
    let outside = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &outside, ("eth0", "192.0.2.1/24"));
    node.exec("sysctl -q -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0");
    let pod = Sandbox::start();
    let node_config = config([192, 0, 2, 10], "10.244.1.0/24");
    let _network =
        RunningNetwork::start(&node, &node_config, std::slice::from_ref(&node_config), &pod);

    let server = node.enter(|| UdpSocket::bind("192.0.2.10:7").unwrap());
    server.set_read_timeout(Some(scaled(Duration::from_millis(100)))).unwrap();
    let arrives = |source: &'static str| {
        let client = pod.namespace.enter(move || UdpSocket::bind((source, 0)).unwrap());
        client.send_to(b"x", "192.0.2.10:7").unwrap();
        server.recv(&mut [0]).is_ok()
    };
    assert!(arrives("10.244.1.1"), "the pod's own address");
    for source in ["10.244.1.2", "10.8.0.1", "10.8.0.2"] {
        pod.namespace.ip(&format!("address add {source} dev eth0"));
        assert!(!arrives(source), "{source}");
    }

    // Route the network 10.8.0.0/24 to the pod, but route one address in it to another interface.
    node.ip("route add 10.8.0.2 dev eth0");
    node.ip(&format!("route add 10.8.0.0/24 dev {}", interface_name("pod")));
    let routed_at = Instant::now();
    while !arrives("10.8.0.1") {
        assert!(routed_at.elapsed() < scaled(REPAIR_TIMEOUT), "the routed network is dropped");
    }
    assert!(!arrives("10.8.0.2"));
}

/// This test only reads the rules. It sends nothing, because it may run in a cloud.
#[test]
fn only_an_accounts_pod_is_kept_from_the_metadata_service_also_after_a_restart() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let pods = [Sandbox::start(), Sandbox::start()];
    let [student_pid, admin_pid] = pods.each_ref().map(Sandbox::pid);
    let node_config = || config([127, 0, 0, 1], "10.244.1.0/24");
    node.block_on(move || async move {
        let network = PodNetwork::open(node_config()).await.unwrap();
        network.mark_as_account_pod("student");
        network.attach("student", student_pid, &[]).await.unwrap();

        let restarted = PodNetwork::open(node_config()).await.unwrap();
        restarted.attach("admin", admin_pid, &[]).await.unwrap();
    });

    let chain = node.exec("nft list chain ip skiff-network account-limits");
    let rule = "ip daddr 169.254.169.254 tcp dport != 53 drop";
    assert!(chain.contains(rule), "{chain}");
    let set = node.exec("nft list set ip skiff-network account-links");
    assert!(set.contains(&interface_name("student")), "{set}");
    assert!(!set.contains(&interface_name("admin")), "{set}");
}

#[test]
fn an_accounts_pod_reaches_nfs_servers_only_in_pods() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let nas = Namespace::new();
    node.join(("eth0", "192.0.2.10/24"), &nas, ("eth0", "192.0.2.1/24"));
    let student = Sandbox::start();
    let admin = Sandbox::start();
    let student_pid = student.pid();
    let admin_pid = admin.pid();
    node.block_on(move || async move {
        let network = PodNetwork::open(config([192, 0, 2, 10], "10.244.1.0/24")).await.unwrap();
        network.mark_as_account_pod("student");
        network.attach("student", student_pid, &[]).await.unwrap();
        network.attach("admin", admin_pid, &[]).await.unwrap();
    });
    nas.serve("nfs", 2049);
    nas.serve("web", 80);
    admin.namespace.serve("pod", 2049);

    let cases = [
        ("student", &student, "192.0.2.1:2049", Err(ErrorKind::TimedOut)),
        ("student", &student, "192.0.2.1:80", Ok("web 192.0.2.10")),
        ("student", &student, "10.244.1.2:2049", Ok("pod 10.244.1.1")),
        ("admin", &admin, "192.0.2.1:2049", Ok("nfs 192.0.2.10")),
    ];
    for (name, client, to, expected) in cases {
        assert_eq!(client.namespace.call(to), expected.map(str::to_owned), "{name} to {to}");
    }
}
