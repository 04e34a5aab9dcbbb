//! Checks the connectivity matrix: every client connects to every address that the client should be
//! able to reach.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use skiff_tests::{Sandbox, eventually, scaled};

use super::probe::{self, ATTEMPT_TIMEOUT, PORT};
use super::world::{GATEWAY_PORT, OUTSIDE_MACHINE, TestCluster, cluster_ips};

pub(crate) const LIMIT: Duration = Duration::from_secs(90);

/// An address that leads to a pod.
struct Target {
    kind: AddressKind,
    address: SocketAddr,
    pod: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum AddressKind {
    PodIp,
    ClusterIp,
    NodePort,
    HostPort,
    ExternalIp,
    LoadBalancer,
}

/// Waits until all connections of the matrix succeed in a single attempt.
#[track_caller]
pub(crate) fn wait_until_all_connect(world: &TestCluster, what: &str) {
    let began = Instant::now();
    let count = eventually(what, LIMIT, || try_all_connections(world));
    println!("--- {what}: {count} connections after {:.1?}", began.elapsed());
}

/// Tries every connection of the matrix once, and returns the number of connections.
fn try_all_connections(world: &TestCluster) -> Result<usize, String> {
    let networks = world.pod_networks()?;
    let services = world.get("services -A")?;
    let ips_of = |name: &str| {
        let mut all = services["items"].as_array().unwrap().iter();
        cluster_ips(all.find(|service| service["metadata"]["name"] == name).unwrap())
    };
    let targets = list_targets(world, &networks, ips_of);
    let pods = || world.pods().map(|pod| pod.name).zip(&networks);
    let _servers = probe::start_servers(pods());
    let machines: Vec<_> = world
        .plan
        .machines
        .iter()
        .map(|machine| (machine.name.as_str(), world.machine_network(&machine.name)))
        .collect();

    let mut count = 0;
    for (name, network) in pods() {
        count += network.run(|| connect_to_targets(name, &network.addresses, &targets))?;
        network
            .run(|| check_cluster_services(ips_of))
            .map_err(|error| format!("{name}: {error}"))?;
    }
    for (name, network) in &machines {
        count += network.run(|| connect_to_targets(name, &[], &targets))?;
        if *name != OUTSIDE_MACHINE {
            network
                .run(|| check_cluster_services(ips_of))
                .map_err(|error| format!("{name}: {error}"))?;
        }
    }
    for ip in world.plan.nodes().flat_map(|node| node.ips().iter()) {
        let answer = world
            .machine_network(OUTSIDE_MACHINE)
            .run(|| probe::query_tcp((ip, GATEWAY_PORT).into()));
        if !answer.as_ref().is_ok_and(|answer| answer.starts_with("a ")) {
            return Err(format!("the gateway at {ip}: {answer:?}"));
        }
        count += 1;
    }
    Ok(count)
}

/// Checks that a machine outside the cluster reaches no pod address and no cluster IP, although it
/// has a route through node-1.
pub(crate) fn assert_closed_to_strangers(world: &TestCluster) {
    let networks = world.pod_networks().unwrap();
    let _servers = probe::start_servers(world.pods().map(|pod| pod.name).zip(&networks));
    let service_ips = cluster_ips(&world.get("service a").unwrap());
    let pod_addresses = networks[0].addresses.iter().map(|ip| SocketAddr::new(*ip, PORT));
    let service_addresses = service_ips.iter().map(|ip| SocketAddr::new(*ip, 80));

    let node_ips = world.machine_named("node-1").ips();
    let stranger = world.machine_network(OUTSIDE_MACHINE);
    for address in pod_addresses.chain(service_addresses) {
        let node_ip = node_ips.iter().find(|ip| ip.is_ipv4() == address.is_ipv4()).unwrap();
        let route = format!("{} via {node_ip}", address.ip());
        world.sh(OUTSIDE_MACHINE, &format!("ip route add {route}"));
        let answer = stranger.run(|| probe::query_tcp(address)).map_err(|error| error.kind());
        assert_eq!(answer, Err(std::io::ErrorKind::TimedOut), "{address}");
        world.sh(OUTSIDE_MACHINE, &format!("ip route del {route}"));
    }
}

/// Connects from each other pod to a port of pod `a` on which no server listens. Returns for each
/// attempt whether the connection was refused. If a NetworkPolicy forbids the connection, the
/// client gets no response at all, and the result is `false`.
pub(crate) fn closed_port_refusals(world: &TestCluster) -> Result<Vec<bool>, String> {
    let networks = world.pod_networks()?;
    let mut refused = Vec::new();
    for client in &networks[1..] {
        for ip in &networks[0].addresses {
            let closed = (*ip, PORT + 1).into();
            let error = client
                .run(|| TcpStream::connect_timeout(&closed, scaled(ATTEMPT_TIMEOUT) / 5))
                .unwrap_err();
            refused.push(error.kind() == std::io::ErrorKind::ConnectionRefused);
        }
    }
    Ok(refused)
}

fn list_targets(
    world: &TestCluster,
    networks: &[Sandbox],
    ips_of: impl Fn(&str) -> Vec<IpAddr>,
) -> Vec<Target> {
    let mut targets = Vec::new();
    for (pod, network) in world.pods().zip(networks) {
        let mut add = |kind, ips: Vec<IpAddr>, port| {
            assert!(!ips.is_empty());
            targets.extend(ips.into_iter().map(|ip| Target {
                kind,
                address: (ip, port).into(),
                pod: pod.name,
            }));
        };
        let node = world.machine_named(pod.node).ips();
        let routed =
            |ips: [IpAddr; 2]| node.families().map(|family| family.pick(ips[0], ips[1])).collect();
        assert_eq!(ips_of(pod.name).len(), world.families);
        add(AddressKind::PodIp, network.addresses.clone(), PORT);
        add(AddressKind::ClusterIp, ips_of(pod.name), 80);
        add(
            AddressKind::NodePort,
            world.plan.nodes().flat_map(|node| node.ips().iter()).collect(),
            pod.node_port(),
        );
        add(AddressKind::HostPort, node.iter().collect(), pod.host_port());
        add(AddressKind::ExternalIp, routed(pod.external_ips()), 80);
        add(AddressKind::LoadBalancer, routed(pod.balancer_ips()), 80);
    }
    targets
}

/// Connects to all targets, and returns the number of connections. If a pod connects to another pod
/// by pod IP or cluster IP, the server must see one of `client_ips` as the source address.
fn connect_to_targets(
    client: &str,
    client_ips: &[IpAddr],
    targets: &[Target],
) -> Result<usize, String> {
    let mut count = 0;
    for Target { kind, address, pod } in targets {
        let is_internal = matches!(kind, AddressKind::PodIp | AddressKind::ClusterIp);
        if client == OUTSIDE_MACHINE && is_internal {
            continue;
        }
        for (protocol, request) in
            [("TCP", probe::query_tcp as fn(_) -> _), ("UDP", probe::query_udp)]
        {
            let what = format!("{client} to {kind:?} {address} of {pod} over {protocol}");
            let answer = request(*address).map_err(|error| format!("{what}: {error}"))?;
            let (name, source_ip) = answer.split_once(' ').unwrap_or_default();
            let keeps_source = is_internal && !client_ips.is_empty() && client != *pod;
            if name != *pod || (keeps_source && !client_ips.contains(&source_ip.parse().unwrap())) {
                return Err(format!("{what}: the answer is {answer}"));
            }
            count += 1;
        }
    }
    Ok(count)
}

/// Checks that the API server's Service is reachable, that forward and reverse DNS lookups work,
/// and that a cluster IP refuses connections to a port that its Service does not have.
fn check_cluster_services(ips_of: impl Fn(&str) -> Vec<IpAddr>) -> Result<(), String> {
    let api = (ips_of("kubernetes")[0], 443).into();
    TcpStream::connect_timeout(&api, scaled(ATTEMPT_TIMEOUT))
        .map_err(|error| format!("API server: {error}"))?;
    let name = "a.default.svc.cluster.local.";
    let resolve = |name, kind| {
        probe::resolve(ips_of("kube-dns")[0], name, kind).map_err(|error| format!("DNS: {error}"))
    };
    for ip in ips_of("a") {
        let kind = if ip.is_ipv4() { RecordType::A } else { RecordType::AAAA };
        let answers =
            [resolve(name.parse().unwrap(), kind)?, resolve(ip.into(), RecordType::PTR)?].concat();
        if answers != [&ip.to_string(), name] {
            return Err(format!("DNS for {ip}: {answers:?}"));
        }
        let closed = probe::query_tcp((ip, 81).into()).map_err(|error| error.kind());
        if closed != Err(std::io::ErrorKind::ConnectionRefused) {
            return Err(format!("closed port of {ip}: {closed:?}"));
        }
    }
    Ok(())
}
