//! A node's settings, pods and host state for the tests.

use std::net::Ipv4Addr;

use skiff_proxy::rules::base::BaseConfig;
use skiff_proxy::rules::service::NodeContext;
use skiff_test_netns::Namespace;

/// Parameters of the base chains, with the default networks.
pub(crate) fn base_config() -> BaseConfig {
    BaseConfig {
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        cluster_dns: [10, 96, 0, 10].into(),
        dns_server: "127.0.0.1:10053".parse().unwrap(),
        saved: vec!["net.ipv4.conf.all.route_localnet=0".to_owned()],
    }
}

/// The node `here`, 192.0.2.10.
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

/// Connects a pod, as the pod network does.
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

/// The output of `nft list ruleset`, and all other host state that teardown must
/// restore.
pub(crate) fn dump_host_state(namespace: &Namespace) -> String {
    let commands = ["ip address", "ip route show table all", "ip rule", "nft list ruleset"];
    let mut dump: String = commands.iter().map(|command| namespace.exec(command)).collect();
    dump += &namespace.exec("sysctl net.ipv4.conf.all.route_localnet net.ipv4.ip_forward");
    // Lifetimes and IPv6's duplicate detection change by themselves.
    let is_stable = |line: &&str| !line.contains("valid_lft") && !line.contains("fe80");
    dump.lines().filter(is_stable).collect::<Vec<_>>().join("\n")
}
