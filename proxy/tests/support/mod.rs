//! Helpers for the proxy's integration tests. They provide a node's settings, create pods, and
//! record the state of the host.

use std::net::Ipv4Addr;

use skiff_proxy::rules::base::BaseConfig;
use skiff_proxy::rules::service::NodeContext;
use skiff_test_needs::netns::Namespace;

/// Returns the configuration of the base nftables chains, with the default pod and service ranges.
pub(crate) fn base_config() -> BaseConfig {
    BaseConfig {
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        cluster_dns: [10, 96, 0, 10].into(),
        dns_server: "127.0.0.1:10053".parse().unwrap(),
        saved: vec!["net.ipv4.conf.all.route_localnet=0".to_owned()],
    }
}

/// Returns the settings of the test node, which has the name `here` and the address 192.0.2.10.
pub(crate) fn node_context() -> NodeContext {
    NodeContext {
        node_name: "here".to_owned(),
        zone: None,
        ips: vec![[192, 0, 2, 10].into()],
        cluster_cidr: base_config().cluster_cidr,
        service_cidr: base_config().service_cidr,
        cluster_dns: base_config().cluster_dns,
        agent_port: 10250,
    }
}

/// Creates a network namespace for a pod with the address `ip`, and connects it to `node` with a
/// veth pair, as Skiff's pod network does.
pub(crate) fn create_connected_pod(node: &Namespace, number: u8, ip: Ipv4Addr) -> Namespace {
    let pod = Namespace::new();
    let host_interface = format!("skiff00000000{number:02x}");
    node.join((&host_interface, ""), &pod, ("eth0", &format!("{ip}/32")));
    node.ip(&format!("route add {ip}/32 dev {host_interface}"));
    let host_mac = format!("0a:00:00:00:00:{number:02x}");
    let pod_mac = format!("0e:00:00:00:00:{number:02x}");
    node.ip(&format!("link set {host_interface} address {host_mac}"));
    pod.ip(&format!("link set eth0 address {pod_mac}"));
    node.ip(&format!("neigh replace {ip} lladdr {pod_mac} dev {host_interface}"));
    pod.ip(&format!("neigh replace 169.254.1.1 lladdr {host_mac} dev eth0"));
    pod.ip("route add 169.254.1.1 dev eth0 scope link");
    pod.ip("route add default via 169.254.1.1 dev eth0");
    pod
}

/// Returns a text with all host state that the proxy's teardown must restore: addresses, routes,
/// routing rules, nftables rules and kernel settings.
pub(crate) fn dump_host_state(namespace: &Namespace) -> String {
    let commands = ["ip address", "ip route show table all", "ip rule", "nft list ruleset"];
    let mut dump: String = commands.iter().map(|command| namespace.exec(command)).collect();
    dump += &namespace.exec("sysctl net.ipv4.conf.all.route_localnet net.ipv4.ip_forward");
    // Leave out the lines that change without the proxy: the lifetimes of addresses, and the
    // link-local addresses that IPv6's duplicate address detection updates.
    let is_stable = |line: &&str| !line.contains("valid_lft") && !line.contains("fe80");
    dump.lines().filter(is_stable).collect::<Vec<_>>().join("\n")
}
