//! Injects network faults, and checks after each fault that all connections of the matrix work
//! again. The faults hit node-1. In the lab, node-1 reaches one peer by a direct route and the
//! other peer through the VXLAN tunnel.

use nix::sys::signal::Signal;
use serde_json::json;
use skiff_tests::eventually;

use super::matrix::{self, LIMIT};
use super::probe;
use super::world::{OUTSIDE_MACHINE, TestCluster, open_lab};

/// A script that adds routes between the lab's network and the network of a moved node. The routes
/// simulate a router, so the agent sees a peer that is outside the agent's own networks.
const ADD_ROUTES_SCRIPT: &str =
    "for to in 172.28.0.0/14 fd00:172::/32; do ip route replace $to dev eth0; done";

/// A shell expression that lists the network interfaces that Skiff has created.
const SKIFF_INTERFACES: &str = "$(ip -o link | grep -oE '^[0-9]+: skiff[0-9a-z]+' | cut -d' ' -f2)";

/// A script that enables the firewall ufw and opens the ports that the manual lists. The script
/// works on a private copy of ufw's files.
const ENABLE_UFW_SCRIPT: &str = "unshare --mount sh -ec '
    mount -t tmpfs none /run; cp -a /etc/ufw /run/etc; mount --bind /run/etc /etc/ufw
    ufw logging off; ufw allow 10250/tcp; ufw allow 8472/udp; ufw allow 8100/tcp; ufw --force enable'";

/// Waits until all connections of the matrix work. Then waits until connections to a closed port of
/// pod `a` are refused (if `expect_refusal` is true) or get no response (if it is false).
#[track_caller]
fn wait_for_matrix_and_closed_port(world: &TestCluster, what: &str, expect_refusal: bool) {
    matrix::wait_until_all_connect(world, what);
    eventually(what, LIMIT, || {
        let refused = matrix::closed_port_refusals(world)?;
        let all_as_expected = refused.iter().all(|is_refused| *is_refused == expect_refusal);
        if all_as_expected { Ok(()) } else { Err(format!("{refused:?}")) }
    });
}

#[track_caller]
fn wait_for_matrix_with_policy(world: &TestCluster, what: &str) {
    wait_for_matrix_and_closed_port(world, what, false);
}

pub(crate) fn inject_each_fault(world: &mut TestCluster) {
    wait_for_matrix_and_closed_port(world, "without a policy", true);
    let ports = ["TCP", "UDP"].map(|protocol| json!({"protocol": protocol, "port": probe::PORT}));
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "only"},
        "spec": {"podSelector": {}, "ingress": [{"ports": ports}]},
    });
    world.kubectl_with_input("create --validate=false -f -", &policy).ok();
    wait_for_matrix_with_policy(world, "with a policy");

    restart_agent(world);
    wait_for_matrix_with_policy(world, "agent killed");

    world.lab.docker(1).stop();
    world.lab.docker(1).start();
    wait_for_matrix_with_policy(world, "Docker restarted");

    let containers = "get pods -o jsonpath={..podIPs}{..containerID}";
    let before = world.kubectl(containers).ok();
    let flush = "for f in -4 -6; do for p in 115 116; do ip $f route flush proto $p; done; done";
    let flap = "do ip link set $l down; ip link set $l up; done";
    let scripts = [
        ("rules flushed", "nft flush ruleset".to_owned()),
        ("routes flushed", flush.to_owned()),
        (
            "links down and up",
            format!("for l in eth0 {SKIFF_INTERFACES}; {flap}; {ADD_ROUTES_SCRIPT}"),
        ),
        ("interfaces deleted", format!("for l in {SKIFF_INTERFACES}; do ip link delete $l; done")),
    ];
    for (what, script) in scripts {
        world.sh("node-1", &format!("set -e; {script}"));
        wait_for_matrix_with_policy(world, what);
    }

    world.lab.lab(&["partition", "node-1"]).ok();
    let agent = (world.machine_named("node-1").address, 10250).into();
    let connection = world
        .machine_network(OUTSIDE_MACHINE)
        .run(|| std::net::TcpStream::connect_timeout(&agent, probe::ATTEMPT_TIMEOUT));
    assert!(connection.is_err());
    world.lab.lab(&["heal"]).ok();
    wait_for_matrix_with_policy(world, "partition healed");

    world.sh("node-1", ENABLE_UFW_SCRIPT);
    let policies = world.sh("node-1", "iptables -S; ip6tables -S");
    for closed in ["-P INPUT DROP", "-P FORWARD DROP"] {
        assert_eq!(policies.matches(closed).count(), 2, "{policies}");
    }
    wait_for_matrix_with_policy(world, "ufw enabled");
    assert_eq!(world.kubectl(containers).ok(), before, "no repair restarts or renumbers a pod");

    // A cluster of one machine needs no open port.
    if world.standalone.is_none() {
        check_that_a_closed_port_causes_an_event(world);
    }
}

/// Closes the agent's port in an ordinary firewall. The next start of the agent must report that.
fn check_that_a_closed_port_causes_an_event(world: &TestCluster) {
    let chain = "chain input { type filter hook input priority 0; tcp dport 10250 drop; }";
    world.sh("node-1", &format!("nft 'table inet closed {{ {chain}; }}'"));
    restart_node(world);
    eventually("the Event about the closed port", LIMIT, || {
        let node = world.kubectl("describe node node-1").result()?;
        let is_event = |line: &str| line.contains("HostFirewall") && line.contains("10250/tcp");
        if node.lines().any(is_event) { Ok(()) } else { Err(node) }
    });
    world.sh("node-1", "nft delete table inet closed");
    wait_for_matrix_with_policy(world, "the port is open again");
}

fn restart_agent(world: &mut TestCluster) {
    let Some(cluster) = &mut world.standalone else { return restart_node(world) };
    cluster.end(Signal::SIGKILL);
    cluster.start();
}

pub(crate) fn restart_node(world: &TestCluster) {
    world.lab.lab(&["kill", "node-1"]).ok();
    world.lab.lab(&["start", "node-1"]).ok();
}

/// Moves node-3 to addresses in another network, as if the node were behind a router.
pub(crate) fn move_behind_a_router(world: &mut TestCluster) {
    world.lab.lab(&["stop", "node-3"]).ok();
    let node = world.plan.machines.last_mut().unwrap();
    for ip in [&mut node.address].into_iter().chain(&mut node.second_address) {
        *ip = ip.to_string().replace("29", "30").parse().unwrap();
    }
    apply_planned_addresses(world, "node-3");
    for machine in &world.plan.machines {
        world.sh(&machine.name, ADD_ROUTES_SCRIPT);
    }
    world.lab.lab(&["start", "node-3"]).ok();
}

/// Gives the only machine a new IPv6 address, and waits until the running daemon has noticed it.
pub(crate) fn change_ipv6_address(world: &mut TestCluster) {
    let address = "fd00:172:29::1:77";
    world.plan.machines.last_mut().unwrap().address = address.parse().unwrap();
    apply_planned_addresses(world, "node-1");
    world.route_external_ips_to_node_1();
    eventually("the new address", LIMIT, || {
        let host_ips = world.kubectl("get pod a -o jsonpath={.status.hostIPs[*].ip}").result()?;
        if host_ips == address { Ok(()) } else { Err(host_ips) }
    });
}

fn apply_planned_addresses(world: &TestCluster, machine: &str) {
    world.sh(machine, "ip address flush dev eth0 scope global");
    let mut lab = open_lab(&world.lab);
    lab.plan = world.plan.clone();
    lab.ensure_network().unwrap();
    lab.save().unwrap();
}
