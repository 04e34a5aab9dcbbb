//! Tests that pods, nodes and a machine outside the cluster can reach every kind of address. This
//! set of connections is called the connectivity matrix. It is checked over TCP and UDP in both IP
//! families, before and after each fault.
//!
//! Every node has its own Docker daemon, with Docker's firewall rules. Clients and servers are
//! sockets that the test opens in the network namespaces, so a connection needs no new process.

mod faults;
mod matrix;
mod probe;
mod services;
mod world;

use nix::sys::signal::Signal;
use skiff_tests::step;

use world::TestCluster;

const DUAL_STACK_CIDR: &str = "10.244.0.0/16,fd00:10:244::/56";
const IPV6_CIDR: &str = "fd00:10:244::/56";

#[test]
fn three_nodes_in_both_families() {
    check_three_node_lab(DUAL_STACK_CIDR);
}

#[test]
#[ignore = "the same again with VXLAN over IPv6, for changes of the tunnel"]
fn three_nodes_with_ipv6_first() {
    check_three_node_lab("fd00:10:244::/56,10.244.0.0/16");
}

fn check_three_node_lab(cluster_cidr: &str) {
    let mut world = TestCluster::start_lab(cluster_cidr);
    matrix::wait_until_all_connect(&world, "routed");
    matrix::assert_closed_to_strangers(&world);
    services::check_service_fields(&world);
    faults::move_behind_a_router(&mut world);
    matrix::wait_until_all_connect(&world, "another address, and VXLAN");
    for family in ["-4", "-6"] {
        let routes = world.sh("node-1", &format!("ip {family} route show proto 115"));
        assert!(routes.contains("dev eth0") && routes.contains("dev skiffvx0"), "{routes}");
    }
    faults::inject_each_fault(&mut world);
}

#[test]
fn one_node_with_ipv6_only() {
    let mut world = TestCluster::prepare_single_machine(IPV6_CIDR);
    let footprint = |world: &TestCluster| {
        let settings = "cd /proc/sys/net/ipv6/conf; grep . all/forwarding eth0/accept_ra";
        let skiff_routes_and_rules =
            "ip -6 route show table all | grep 'proto 11[56]'; nft list ruleset | grep skiff";
        world.sh("node-1", &format!("{skiff_routes_and_rules}; {settings}"))
    };
    let before = footprint(&world);
    world.start_standalone(IPV6_CIDR);
    matrix::wait_until_all_connect(&world, "at first");
    let advertisements = world.sh("node-1", "cat /proc/sys/net/ipv6/conf/eth0/accept_ra");
    assert_eq!(advertisements, "2", "the host keeps the default route of its router");
    // A restart must work without the CIDR settings of the first start.
    world.standalone.as_mut().unwrap().variables.retain(|(name, _)| !name.contains("CIDR"));
    faults::change_ipv6_address(&mut world);
    matrix::wait_until_all_connect(&world, "another address");
    faults::inject_each_fault(&mut world);
    world.standalone.as_mut().unwrap().down().ok();
    assert_eq!(footprint(&world), before);
}

#[test]
fn a_running_cluster_gains_ipv6_on_a_machine_without_it() {
    let mut world = TestCluster::prepare_single_machine("10.244.0.0/16");
    let ipv6 = "cd /proc/sys/net/ipv6/conf; grep -s . all/* default/* eth0/*; nft list tables ip6";
    let before = world.sh("node-1", ipv6);
    world.start_standalone("10.244.0.0/16");
    matrix::wait_until_all_connect(&world, "IPv4");
    assert_eq!(world.sh("node-1", ipv6), before, "IPv4 leaves IPv6 alone");
    let pods = "get pods -o jsonpath={..podIP}{..containerID}";
    skiff_tests::eventually("an ExternalIP is added", matrix::LIMIT, || {
        let mut node = world.get("node solo")?;
        let external = serde_json::json!({"type": "ExternalIP", "address": "172.29.9.9"});
        node["status"]["addresses"].as_array_mut().unwrap().push(external);
        world.kubectl_with_input("replace --raw /api/v1/nodes/solo/status -f -", &node).result()
    });
    let running = world.kubectl(pods).ok();

    step("restart with both families");
    let cluster = world.standalone.as_mut().unwrap();
    cluster.end(Signal::SIGTERM);
    cluster.variables.push(("SKIFF_CLUSTER_CIDR", DUAL_STACK_CIDR.into()));
    cluster.variables.push(("SKIFF_DENY_SERVICE_EXTERNAL_IPS", "true".into()));
    cluster.start();
    world.families = 2;
    world.kubectl(r#"patch service a b -p {"spec":{"ipFamilyPolicy":"RequireDualStack"}}"#).ok();
    matrix::wait_until_all_connect(&world, "dual stack");
    assert_eq!(world.kubectl(pods).ok(), running);
    assert!(world.kubectl("get nodes -o wide").ok().contains("172.29.9.9"), "the agent keeps it");
    assert_eq!(
        world.get("servicecidr kubernetes").unwrap()["spec"]["cidrs"][1],
        "fd00:10:96::/112"
    );

    step("external IPs can only be removed");
    let set_external_ips = |ips: &str| {
        world.kubectl(&format!(r#"patch service a -p {{"spec":{{"externalIPs":[{ips}]}}}}"#))
    };
    assert!(set_external_ips(r#""172.29.9.99""#).refused().contains("denies new external IPs"));
    set_external_ips("").ok();
}
