//! Tests of the pod network on networks that Skiff does not control: clouds, VPNs, and hosts whose
//! routes overlap the pod range.

use skiff_network_host::survey;
use skiff_test_needs::netns::echo;
use skiff_test_needs::scaled;

use super::*;
use crate::firewall::Transit;

#[track_caller]
fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < scaled(Duration::from_secs(60)), "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Creates two nodes on one link, with strict reverse path filtering. Returns their network
/// namespaces and their configurations.
fn two_connected_nodes(prefix: u8) -> ([Arc<Namespace>; 2], [Config; 2]) {
    let nodes = [(); 2].map(|()| Arc::new(Namespace::new()));
    let [first_address, second_address] = [1, 2].map(|host| format!("192.0.2.{host}/{prefix}"));
    nodes[0].join(("eth0", &first_address), &nodes[1], ("eth0", &second_address));
    for node in &nodes {
        node.exec("sysctl -q -w net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1");
    }
    (nodes, [1, 2].map(|host| config([192, 0, 2, host], &format!("10.244.{host}.0/24"))))
}

/// Imitates a cloud network that checks addresses. Drops packets that arrive at `node` if their
/// `field` (`saddr` or `daddr`) is outside the nodes' subnet.
fn drop_non_node_addresses(node: &Namespace, field: &str) {
    node.nft(&format!(
        "table netdev fabric {{
            chain port {{
                type filter hook ingress device eth0 priority 0;
                ip {field} != 192.0.2.0/24 drop
            }}
        }}"
    ));
}

fn uses_tunnel(node: &Namespace) -> bool {
    node.ip("route show proto 115").contains("skiffvx0")
}

/// Runs the pod network on both nodes, and asserts that pods and nodes reach each other through the
/// VXLAN tunnel.
fn assert_connected_through_tunnel(nodes: &[Arc<Namespace>; 2], configs: &[Config; 2]) {
    let pods = [Sandbox::start(), Sandbox::start()];
    let networks = [0, 1]
        .map(|index| RunningNetwork::start(&nodes[index], &configs[index], configs, &pods[index]));
    wait_until("both ends use the tunnel", || nodes.iter().all(|node| uses_tunnel(node)));
    // Drop ICMP in the pod, to check that TCP works without path MTU discovery.
    pods[0].namespace.nft(
        "table ip deaf {
            chain input { type filter hook input priority 0; ip protocol icmp drop; }
        }",
    );
    pods[1].namespace.serve("pod", 80);
    nodes[1].serve("node", 80);
    let far = format!("{}:80", networks[1].pod);
    let (greeting, mut stream) = pods[0].namespace.connect(&far).unwrap();
    assert_eq!(greeting, format!("pod {}", networks[0].pod));
    let long = "x".repeat(5000);
    assert_eq!(echo(&mut stream, &long), long, "full packets");
    assert_eq!(nodes[0].call(&far).unwrap(), "pod 10.244.1.0");
    let masqueraded = Ok("node 192.0.2.1".to_owned());
    wait_until("pod to node", || pods[0].namespace.call("192.0.2.2:80") == masqueraded);
}

#[test]
fn a_subnet_that_checks_addresses_gets_the_tunnel_until_it_stops() {
    if skipped(ROOT) {
        return;
    }
    // Addresses are checked only on the way to the second node. So one of the nodes must learn from
    // the other node that the tunnel is needed.
    for field in ["saddr", "daddr"] {
        let (nodes, configs) = two_connected_nodes(24);
        drop_non_node_addresses(&nodes[1], field);
        assert_connected_through_tunnel(&nodes, &configs);

        let pods = [Sandbox::start(), Sandbox::start()];
        set_up_node_with_pod(&nodes[0], &configs[0], &configs, &pods[0]);
        assert!(uses_tunnel(&nodes[0]), "a restart beside a silent peer keeps the tunnel");

        nodes[1].exec("nft delete table netdev fabric");
        let _networks = [0, 1].map(|index| {
            RunningNetwork::start(&nodes[index], &configs[index], &configs, &pods[index])
        });
        wait_until("direct again", || !nodes.iter().any(|node| uses_tunnel(node)));
    }
}

#[test]
fn nodes_connect_over_a_vpn_with_its_own_routing_table() {
    if skipped(ROOT) {
        return;
    }
    // Imitate the routing table and the MTU of Tailscale with an exit node.
    let (nodes, configs) = two_connected_nodes(32);
    for node in &nodes {
        node.ip("link set eth0 mtu 1280");
        node.ip("route add default dev eth0 table 52");
        node.ip("rule add priority 5270 lookup 52");
        drop_non_node_addresses(node, "saddr");
    }
    let rules = nodes[0].ip("rule");
    assert_connected_through_tunnel(&nodes, &configs);
    nodes[0].block_on(|| async { teardown(&data_dir()).await.unwrap() });
    assert_eq!(nodes[0].ip("rule"), rules);
}

#[test]
fn nodes_with_different_prefixes_agree_on_the_tunnel() {
    if skipped(ROOT) {
        return;
    }
    let (nodes, configs) = two_connected_nodes(24);
    nodes[1].ip("address add 192.0.2.2/32 dev eth0");
    nodes[1].ip("address del 192.0.2.2/24 dev eth0");
    nodes[1].ip("route add 192.0.2.0/24 dev eth0");
    assert_connected_through_tunnel(&nodes, &configs);
}

#[test]
fn the_tunnel_is_closed_to_pods_to_strangers_and_at_other_addresses() {
    if skipped(ROOT) {
        return;
    }
    let ([node, peer], configs) = two_connected_nodes(24);
    let pod = Sandbox::start();
    node.ip("address add 192.0.2.9/24 dev eth0");
    set_up_node_with_pod(&node, &configs[0], &configs, &pod);
    let port = node.enter(|| std::net::UdpSocket::bind("0.0.0.0:8472").unwrap());
    port.set_read_timeout(Some(scaled(Duration::from_secs(60)))).unwrap();
    // Each client sends a packet with Skiff's VXLAN ID (115), and then a packet with another ID
    // (1), which always passes. The ID that arrives first shows whether Skiff's packet was dropped.
    let pod = pod.namespace.udp_client();
    peer.ip("address add 192.0.2.77/24 dev eth0");
    let stranger = peer.enter(|| std::net::UdpSocket::bind("192.0.2.77:0").unwrap());
    let peer = peer.udp_client();
    for (client, to, first) in [
        (&pod, "192.0.2.1", 1),
        (&stranger, "192.0.2.1", 1),
        (&peer, "192.0.2.9", 1),
        (&peer, "192.0.2.1", 115),
    ] {
        for id in [115, 1] {
            client.send_to(&[8, 0, 0, 0, 0, 0, id, 0], (to, 8472)).unwrap();
        }
        let mut header = [0; 8];
        port.recv(&mut header).unwrap();
        assert_eq!(header[6], first, "to {to}");
    }
}

#[test]
fn the_host_keeps_its_routes_and_connections() {
    if skipped(ROOT) {
        return;
    }
    // Each case has the host's route to a client, the client's address, and the first overlap with
    // the pod range that `survey::used` must report.
    let cases = [
        ("default", "10.244.7.7", "connection with 10.244.7.7"),
        ("0.0.0.0/1", "10.244.7.7", "connection with 10.244.7.7"),
        ("10.0.0.0/8", "10.244.7.7", "network 10.0.0.0/8 on eth0"),
        ("10.244.0.0/16", "10.244.7.7", "network 10.244.0.0/16 on eth0"),
        ("10.244.2.0/24", "10.244.2.7", "network 10.244.2.0/24 on eth0"),
        ("10.244.7.0/24 table 52", "10.244.7.7", "network 10.244.7.0/24 on eth0"),
    ];
    for (route, client, finding) in cases {
        let ([node, router], configs) = two_connected_nodes(24);
        node.ip("rule add priority 5270 lookup 52");
        node.ip(&format!("route add {route} via 192.0.2.2"));
        router.ip(&format!("address add {client} dev lo"));
        router.serve("client", 22);
        let (_, mut stream) = node.connect(&format!("{client}:22")).unwrap();
        let before = node.ip("route");
        let used = node.block_on(survey::used).unwrap();
        let cluster = configs[0].cluster_cidr.primary();
        let first = used.iter().find(|used| survey::overlap(used.net(), cluster));
        assert_eq!(first.unwrap().to_string(), finding);

        set_up_node_with_pod(&node, &configs[0], &configs, &Sandbox::start());
        assert_eq!(echo(&mut stream, route), route);
        node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
        assert_eq!(node.ip("route"), before, "{route}");
    }
}

#[test]
fn a_saved_copy_of_the_rules_for_marks_is_replaced_and_removed() {
    if skipped(ROOT) {
        return;
    }
    let ([node, _peer], configs) = two_connected_nodes(24);
    // Load Skiff's rules as iptables 1.8.7 saves and restores them: without their comments, and
    // without the match on the packet mark.
    node.nft(
        "table ip filter {
            chain skiff-marked { counter return; counter accept; }
            chain DOCKER-USER { counter jump skiff-marked; }
            chain FORWARD { type filter hook forward priority filter; policy drop; }
        }",
    );
    set_up_node_with_pod(&node, &configs[0], &configs, &Sandbox::start());
    let chain = node.exec("nft list chain ip filter skiff-marked");
    let (before, after) = chain.split_once("return").unwrap();
    assert!(before.contains("!= 0x00004000") && after.contains("accept"), "{chain}");
    node.block_on(|| async { teardown(&data_dir()).await.unwrap() });
    assert!(!node.exec("nft list ruleset").contains("skiff"));
}

#[test]
fn a_kill_switch_binds_pods_and_a_host_firewall_does_not() {
    if skipped(ROOT) {
        return;
    }
    let chain = |hook: &str, rules: &str| {
        let name = hook.to_uppercase();
        format!("chain {name} {{ type filter hook {hook} priority 0; policy drop; {rules} }};")
    };
    let earlier = r#"iifname "skiff*" accept comment "skiff";"#;
    let closed = |output| chain("forward", earlier) + &chain("output", output);
    let docker = |user: &str, forward: &str| {
        let forward = chain("forward", &format!("jump DOCKER-USER; {forward}"));
        format!(
            "chain piavpn.FORWARD {{ reject; }}; chain DOCKER-USER {{ {earlier} {user} }}; \
             {forward}"
        )
    };
    let web = "set web { type inet_service; elements = { 443 }; };".to_owned();
    let ssh = chain("input", "tcp dport 22 accept;");
    // Each case has the table's name, its content, whether a pod can connect to the outside, and
    // whether Skiff must add its rules to the table.
    let cases = [
        ("inet mullvad", chain("forward", earlier), false, false),
        ("inet unknown", closed("ct mark 0xf41 accept; oifname up0 accept;"), false, false),
        ("ip filter", closed("oifname proton0 accept;"), false, false),
        ("ip filter", docker("", "jump piavpn.FORWARD;"), false, true),
        ("ip filter", docker("", "oifname eth0 drop;"), false, true),
        ("ip filter", docker("oifname != wg0 reject;", ""), false, true),
        ("ip filter", docker("", "oifname != eth0 reject; reject;"), true, true),
        ("inet mine", chain("forward", ""), true, true),
        ("inet strict", web + &closed("tcp dport @web accept;"), true, true),
        ("inet filter", closed(""), true, true),
        ("inet unknown", chain("forward", &format!("{earlier} oifname wg0 accept;")), false, false),
        ("inet unknown", closed("oifname { lo, wg0 } accept;") + &ssh, false, false),
        ("inet unknown", closed("ip daddr 192.0.2.9 tcp dport 443 accept;"), false, false),
        ("inet strict", closed("tcp dport 3128 accept;"), true, true),
        ("inet strict", closed("ct state established accept;") + &ssh, true, true),
        ("inet strict", closed("oifname wg0 accept; oifname enp3s0 accept;"), true, true),
        ("inet mine", closed("meta skuid 1234 drop; accept;"), true, true),
        ("inet mine", closed("ip daddr 203.0.113.0/24 drop; accept;"), true, true),
        ("inet vpn_server", chain("forward", "") + &ssh, true, true),
        ("inet router", chain("forward", "oifname eth0 drop;").replace("FORWARD", "f"), true, true),
        ("inet filter", chain("forward", "oifname wg0 accept;") + &chain("output", ""), true, true),
        ("ip filter", docker("", "") + &chain("output", "oifname wg0 accept;"), true, true),
        ("ip filter", docker("drop;", "oifname eth0 tcp dport 25 drop;"), true, true),
        ("ip filter", docker("oifname eth0 return; oifname != wg0 drop;", ""), true, true),
    ];
    let ([node, peer], configs) = two_connected_nodes(24);
    let pod = Sandbox::start();
    let cluster = configs[0].cluster_cidr;
    peer.serve("peer", 80);
    set_up_node_with_pod(&node, &configs[0], &configs[..1], &pod);
    for (table, content, gets_out, is_changed) in cases {
        node.nft(&format!("table {table} {{ {content} }}\n"));
        let mut packet = crate::firewall::Packet::to_the_web(Family::V4);
        packet.input = Some("skiff0".into());
        let is_blocked_by_vpn = node.block_on(move || async move {
            let firewall = crate::firewall::ensure_accept_rules;
            assert!(firewall(cluster, Transit::Needed).await.unwrap());
            assert!(!firewall(cluster, Transit::Needed).await.unwrap());
            let firewall = crate::firewall::Firewall::observe(cluster).await.unwrap();
            firewall.obstacles(&packet).first().map(|obstacle| firewall.is_of_vpn(obstacle))
        });
        let listed = node.exec(&format!("nft list table {table}"));
        assert_eq!(listed.contains("skiff"), is_changed, "{listed}");
        assert_eq!(is_blocked_by_vpn, (!gets_out).then_some(true), "{listed}");
        if is_changed {
            assert_eq!(pod.namespace.call("192.0.2.2:80").is_ok(), gets_out, "{listed}");
        }
        node.exec(&format!("nft delete table {table}"));
        node.nft(&listed);
        node.exec(&format!("nft delete table {table}"));
    }
}
