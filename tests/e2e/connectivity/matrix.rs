//! The matrix: every client connects to every address that it should reach.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use skiff_tests::{Sandbox, eventually, scaled};

use super::probe::{self, PATIENCE, PORT};
use super::world::{GATEWAY_PORT, OUTSIDE, World, cluster_ips};

pub(crate) const LIMIT: Duration = Duration::from_secs(90);

/// An address that leads to a pod.
struct Target {
    kind: Kind,
    address: SocketAddr,
    pod: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    PodIp,
    ClusterIp,
    NodePort,
    HostPort,
    ExternalIp,
    LoadBalancer,
}

/// Waits until one whole pass succeeds.
#[track_caller]
pub(crate) fn holds(world: &World, what: &str) {
    let began = Instant::now();
    let count = eventually(what, LIMIT, || pass(world));
    println!("--- {what}: {count} connections after {:.1?}", began.elapsed());
}

fn pass(world: &World) -> Result<usize, String> {
    let networks = world.pod_networks()?;
    let services = world.get("services -A")?;
    let ips_of = |name: &str| {
        let mut all = services["items"].as_array().unwrap().iter();
        cluster_ips(all.find(|service| service["metadata"]["name"] == name).unwrap())
    };
    let targets = targets(world, &networks, ips_of);
    let pods = || world.pods().map(|pod| pod.name).zip(&networks);
    let _servers = probe::serve(pods());
    let machines: Vec<_> = world
        .plan
        .machines
        .iter()
        .map(|one| (one.name.as_str(), world.network(&one.name)))
        .collect();

    let mut count = 0;
    for (name, network) in pods() {
        count += network.run(|| connect(name, &network.addresses, &targets))?;
        network.run(|| cluster_services(ips_of)).map_err(|error| format!("{name}: {error}"))?;
    }
    for (name, network) in &machines {
        count += network.run(|| connect(name, &[], &targets))?;
        if *name != OUTSIDE {
            network.run(|| cluster_services(ips_of)).map_err(|error| format!("{name}: {error}"))?;
        }
    }
    for ip in world.plan.nodes().flat_map(|node| node.ips().iter()) {
        let answer = world.network(OUTSIDE).run(|| probe::tcp((ip, GATEWAY_PORT).into()));
        if !answer.as_ref().is_ok_and(|answer| answer.starts_with("a ")) {
            return Err(format!("the gateway at {ip}: {answer:?}"));
        }
        count += 1;
    }
    Ok(count)
}

/// Whether pod `a` refuses connections of the other pods to a port without a server. While a
/// NetworkPolicy forbids them, they get no answer at all.
pub(crate) fn refusals(world: &World) -> Result<Vec<bool>, String> {
    let networks = world.pod_networks()?;
    let mut refused = Vec::new();
    for client in &networks[1..] {
        for ip in &networks[0].addresses {
            let closed = (*ip, PORT + 1).into();
            let error = client
                .run(|| TcpStream::connect_timeout(&closed, scaled(PATIENCE) / 5))
                .unwrap_err();
            refused.push(error.kind() == std::io::ErrorKind::ConnectionRefused);
        }
    }
    Ok(refused)
}

fn targets(
    world: &World,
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
        let node = world.named(pod.node).ips();
        let routed =
            |ips: [IpAddr; 2]| node.families().map(|family| family.pick(ips[0], ips[1])).collect();
        assert_eq!(ips_of(pod.name).len(), world.families);
        add(Kind::PodIp, network.addresses.clone(), PORT);
        add(Kind::ClusterIp, ips_of(pod.name), 80);
        add(
            Kind::NodePort,
            world.plan.nodes().flat_map(|node| node.ips().iter()).collect(),
            pod.node_port(),
        );
        add(Kind::HostPort, node.iter().collect(), pod.host_port());
        add(Kind::ExternalIp, routed(pod.external_ips()), 80);
        add(Kind::LoadBalancer, routed(pod.balancer_ips()), 80);
    }
    targets
}

/// Connects to all targets. Within the cluster other pods must see one of `own`.
fn connect(client: &str, own: &[IpAddr], targets: &[Target]) -> Result<usize, String> {
    let mut count = 0;
    for Target { kind, address, pod } in targets {
        let is_internal = matches!(kind, Kind::PodIp | Kind::ClusterIp);
        if client == OUTSIDE && is_internal {
            continue;
        }
        for (protocol, ask) in [("TCP", probe::tcp as fn(_) -> _), ("UDP", probe::udp)] {
            let what = format!("{client} to {kind:?} {address} of {pod} over {protocol}");
            let answer = ask(*address).map_err(|error| format!("{what}: {error}"))?;
            let (name, seen) = answer.split_once(' ').unwrap_or_default();
            let keeps_source = is_internal && !own.is_empty() && client != *pod;
            if name != *pod || (keeps_source && !own.contains(&seen.parse().unwrap())) {
                return Err(format!("{what}: the answer is {answer}"));
            }
            count += 1;
        }
    }
    Ok(count)
}

/// Checks the API server's Service, names in both directions, and the refusal of a port
/// that no Service has.
fn cluster_services(ips_of: impl Fn(&str) -> Vec<IpAddr>) -> Result<(), String> {
    let api = (ips_of("kubernetes")[0], 443).into();
    TcpStream::connect_timeout(&api, scaled(PATIENCE))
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
        let closed = probe::tcp((ip, 81).into()).map_err(|error| error.kind());
        if closed != Err(std::io::ErrorKind::ConnectionRefused) {
            return Err(format!("closed port of {ip}: {closed:?}"));
        }
    }
    Ok(())
}
