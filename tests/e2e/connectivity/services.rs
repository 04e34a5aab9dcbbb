//! Tests the optional fields of Services on three nodes, in both IP families. The pods `a` and `b`
//! run on node-1, `c` runs on node-2, and `d` runs on node-3.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use hickory_proto::rr::RecordType;
use serde_json::json;
use skiff_tests::{Sandbox, eventually, scaled, step};
use socket2::{Domain, Protocol, Socket, Type};

use super::faults::restart_node;
use super::matrix::{LIMIT, wait_until_all_connect};
use super::probe::{self, ATTEMPT_TIMEOUT, PORT};
use super::world::{OUTSIDE_MACHINE, TestCluster, cluster_ips, externally_routed_ips};

pub(crate) fn check_service_fields(world: &TestCluster) {
    let pods = world.pod_networks().unwrap();
    let serve = || probe::start_servers(world.pods().map(|pod| pod.name).zip(&pods));
    let servers = serve();
    check_traffic_distribution(world, &pods);
    check_local_load_balancer(world, &pods);
    check_terminating_endpoints(world, &pods);
    check_headless_service(world, &pods);
    check_sctp(world, &pods);

    step("session affinity outlasts the agent");
    let spec = json!({"selector": {"app": "all"}, "sessionAffinity": "ClientIP"});
    let ips = cluster_ips(&world.create_service("sticky", None, spec));
    let chosen = || {
        let responders =
            |pod: &Sandbox, ip| eventually("affinity", LIMIT, || responding_pods(pod, ip));
        Vec::from_iter(
            ips.iter().flat_map(|ip| pods[..2].iter().map(move |pod| responders(pod, *ip))),
        )
    };
    let before = chosen();
    assert!(before.iter().all(|names| names.len() == 1), "{before:?}");
    drop(servers);
    restart_node(world);
    wait_until_all_connect(world, "agent restarted");
    let _servers = serve();
    // When a new Service works, the restarted agent must have loaded its nftables rules.
    let later = world.create_service("later", None, json!({"selector": {"pod": "a"}}));
    wait_for_responding_pods(&pods[0], &cluster_ips(&later), "a");
    assert_eq!(chosen(), before);
}

/// Opens forty connections to `ip`, and returns the sorted names of the pods that respond, such as
/// `abc`.
fn responding_pods(client: &Sandbox, ip: IpAddr) -> Result<String, String> {
    let name = |_| Ok(probe::query_tcp((ip, 80).into())?.chars().next());
    let names: std::io::Result<BTreeSet<_>> = client.run(|| (0..40).map(name).collect());
    Ok(names.map_err(|error| error.to_string())?.into_iter().flatten().collect())
}

#[track_caller]
fn wait_for_responding_pods(client: &Sandbox, ips: &[IpAddr], expected: &str) {
    for ip in ips {
        eventually(&format!("{ip} leads to {expected}"), LIMIT, || {
            let names = responding_pods(client, *ip)?;
            if names == expected { Ok(()) } else { Err(names) }
        });
    }
}

fn check_traffic_distribution(world: &TestCluster, pods: &[Sandbox]) {
    step("traffic distribution");
    let create = |name, distribution| {
        let spec = json!({"selector": {"app": "all"}, "trafficDistribution": distribution});
        cluster_ips(&world.create_service(name, None, spec))
    };
    let zone = create("zone", "PreferSameZone");
    let node = create("node", "PreferSameNode");
    wait_for_responding_pods(&pods[2], &node, "c");
    wait_for_responding_pods(&pods[2], &zone, "abcd");
    world.kubectl("label node node-1 node-2 topology.kubernetes.io/zone=east").ok();
    world.kubectl("label node node-3 topology.kubernetes.io/zone=west").ok();
    wait_for_responding_pods(&pods[2], &zone, "abc");
    wait_for_responding_pods(&pods[3], &zone, "d");
    // The zones have two nodes and one node. Four endpoints cannot be divided in that ratio, so the
    // mode `Auto` uses all endpoints.
    world.kubectl("annotate service node service.kubernetes.io/topology-mode=Auto").ok();
    wait_for_responding_pods(&pods[2], &node, "abcd");
    world.kubectl("label node node-1 node-role.kubernetes.io/control-plane=").ok();
    wait_for_responding_pods(&pods[3], &node, "cd");
}

fn check_local_load_balancer(world: &TestCluster, pods: &[Sandbox]) {
    step("source ranges and the health check node port");
    let outside = world.machine_network(OUTSIDE_MACHINE);
    let spec = json!({
        "selector": {"pod": "a"}, "externalTrafficPolicy": "Local", "healthCheckNodePort": 30021,
        "loadBalancerSourceRanges": ["172.29.0.0/24", "fd00:172:29::/112"],
    });
    let ips = externally_routed_ips(20);
    world.create_load_balancer("local", 30020, ips, spec);
    wait_for_responding_pods(&outside, &ips, "a");
    for ip in ips {
        let response = eventually("an answer", LIMIT, || {
            outside.run(|| probe::query_tcp((ip, 80).into())).map_err(|error| error.to_string())
        });
        assert!(outside.addresses.contains(&response[2..].parse().unwrap()), "{response}");
        assert!(responding_pods(&pods[1], ip).is_err(), "a client outside the ranges");
    }
    let health = |node, expected: &str| {
        for ip in world.machine_named(node).ips().iter() {
            eventually(expected, LIMIT, || {
                let result = outside.run(|| {
                    probe::send_tcp_request((ip, 30021).into(), "GET /healthz HTTP/1.1\r\n\r\n")
                });
                let response = result.unwrap_or_else(|error| error.to_string());
                if response.contains(expected) { Ok(()) } else { Err(response) }
            });
        }
    };
    health("node-1", r#""localEndpoints":1"#);
    health("node-2", "HTTP/1.1 503");
    world.kubectl(r#"patch service local -p {"spec":{"selector":{"pod":"c"}}}"#).ok();
    health("node-1", "HTTP/1.1 503");
    health("node-2", "HTTP/1.1 200");
    world.kubectl("delete service local").ok();
    health("node-2", "refused");
}

fn check_terminating_endpoints(world: &TestCluster, pods: &[Sandbox]) {
    step("a terminating endpoint serves until another is ready, and keeps its UDP flows");
    for (family_index, ip) in
        cluster_ips(&world.create_service("manual", None, json!({}))).into_iter().enumerate()
    {
        let add = |pod: &Sandbox, ready: bool| {
            let slice = json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {"generateName": "m-", "labels": {"kubernetes.io/service-name": "manual"}},
                "addressType": if ip.is_ipv4() { "IPv4" } else { "IPv6" },
                "ports": [{"name": "tcp", "port": PORT}, {"name": "udp", "protocol": "UDP", "port": PORT}],
                "endpoints": [{
                    "addresses": [pod.addresses[family_index]],
                    "conditions": {"ready": ready, "serving": true, "terminating": !ready},
                }],
            });
            world.kubectl_with_input("create --validate=false -f -", &slice).ok();
        };
        let flow = pods[0].run(|| probe::udp_client((ip, 80).into())).unwrap();
        for (pod, name, ready) in [(&pods[2], "c", false), (&pods[3], "d", true)] {
            add(pod, ready);
            wait_for_responding_pods(&pods[0], &[ip], name);
            eventually("the flow", LIMIT, || match probe::send_and_receive(&flow, b"?") {
                Ok(answer) if answer.starts_with(b"c") => Ok(()),
                other => Err(format!("{other:?}")),
            });
        }
    }
}

fn check_headless_service(world: &TestCluster, pods: &[Sandbox]) {
    step("a headless Service names each pod once per family");
    world.create_service(
        "headless",
        None,
        json!({"selector": {"app": "all"}, "clusterIP": "None"}),
    );
    let dns = cluster_ips(&world.get("service kube-dns -n kube-system").unwrap())[0];
    for (prefix, kind) in
        [("", RecordType::A), ("", RecordType::AAAA), ("_tcp._tcp.", RecordType::SRV)]
    {
        let name = format!("{prefix}headless.default.svc.cluster.local.");
        eventually(&name, LIMIT, || {
            match pods[0].run(|| probe::resolve(dns, name.parse().unwrap(), kind)) {
                Ok(records) if records.len() == pods.len() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

/// Checks that an SCTP packet reaches a Service's pod. The client and the server are raw sockets,
/// because many kernels have no SCTP sockets.
fn check_sctp(world: &TestCluster, pods: &[Sandbox]) {
    step("an SCTP INIT reaches the target port");
    // An SCTP INIT packet from port 5000 to port 80, including its CRC32c checksum.
    let init = [0x13880050_00000000_27642e9c_01000014, 0x00000001_00010000_00010001_00000001]
        .map(u128::to_be_bytes)
        .concat();
    for ip in cluster_ips(&world.get("service c").unwrap()) {
        let to = SocketAddr::new(ip, 0);
        let open = || {
            UdpSocket::from(
                Socket::new(Domain::for_address(to), Type::RAW, Some(Protocol::SCTP)).unwrap(),
            )
        };
        let client = pods[0].run(open);
        let server = pods[2].run(open);
        server.set_read_timeout(Some(scaled(ATTEMPT_TIMEOUT))).unwrap();
        let mut packet = [0; 100];
        let length = eventually("the INIT", LIMIT, || {
            client.send_to(&init, to).unwrap();
            server.recv(&mut packet).map_err(|error| error.to_string())
        });
        assert_eq!(packet[length - init.len()..][2..4], PORT.to_be_bytes());
    }
}
