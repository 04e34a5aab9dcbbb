//! Generates random policies, and checks that both the kernel and `View::decide` agree with the
//! reference implementation in `model`. The network has nine pods on two nodes, and one host
//! outside the cluster.
//!
//! Each protocol is probed differently:
//!
//! - A TCP probe must complete a handshake.
//! - A UDP probe must get an echo. UDP probes always use the same ports, so their connections stay
//!   open from one set of policies to the next.
//! - An SCTP probe sends an INIT packet through a raw socket, because many kernels have no SCTP
//!   sockets.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use skiff_network_policy::{
    Connection, Direction, Kind, Name, Pod, Protocol, Table, Verdict, View,
};
use skiff_test_needs::{ROOT, scaled, search_size, skipped};
use socket2::{Domain, Socket, Type};

use crate::generate::{NAMESPACES, NODES, ObjectGenerator, POD_COUNT, PORTS, PROTOCOLS};
use crate::model::{Cluster, Probe};
use crate::network::{Namespace, host_addresses, test_node};

#[tokio::test]
async fn packets_follow_the_specification() {
    if skipped(ROOT) {
        return;
    }
    let (routers, hosts) = build_network();
    let mut tables = NODES.map(|name| Table::new(test_node(name)));
    let mut views = NODES.map(|_| View::default());
    let mut random = ObjectGenerator(SeedableRng::seed_from_u64(1));
    let mut cluster = Cluster {
        namespaces: (0..NAMESPACES.len()).map(|index| random.random_namespace(index)).collect(),
        pods: (0..POD_COUNT).map(|host| random.random_pod(host)).collect(),
        policies: Vec::new(),
    };
    let mut allowed = 0;
    let mut all = 0;
    for set in 0..search_size(20, 200) {
        let old = std::mem::replace(&mut cluster.policies, random.random_policies());
        for view in &mut views {
            old.iter().for_each(|policy| view.remove(Kind::Policy, &Name::of(policy)));
            cluster.policies.iter().for_each(|policy| view.put(Kind::Policy, policy));
        }
        // After every second set of policies, also change the labels of a pod or a namespace, and
        // load that change in a separate transaction.
        for step in 0..=set % 2 {
            match (step, random.random_below(POD_COUNT + NAMESPACES.len())) {
                (0, _) => {}
                (_, host @ ..POD_COUNT) => cluster.pods[host] = random.random_pod(host),
                (_, index) => {
                    cluster.namespaces[index - POD_COUNT] =
                        random.random_namespace(index - POD_COUNT)
                }
            }
            for ((router, table), view) in routers.iter().zip(&mut tables).zip(&mut views) {
                cluster
                    .namespaces
                    .iter()
                    .for_each(|namespace| view.put(Kind::Namespace, namespace));
                cluster.pods.iter().for_each(|pod| view.put(Kind::Pod, pod));
                router.enter();
                table.sync(view).await.unwrap();
            }
        }
        // Reading the counters checks that `nft` can also list the rules that it has loaded.
        skiff_network_policy::counters().await.unwrap();
        crate::network::assert_rules_load_at_boot();
        let pods: Vec<_> = cluster.pods.iter().filter_map(Pod::read).collect();
        for (from, family) in (0..=POD_COUNT).flat_map(|from| [(from, 0), (from, 1)]) {
            let probes = probes_from_host(from, family);
            let expected = cluster.allowed_probes(&probes);
            let decided =
                probes.iter().copied().filter(|probe| is_allowed_by_view(&views[0], &pods, *probe));
            for (who, got) in
                [("decide", decided.collect()), ("kernel", send_probes(&hosts, &probes, &expected))]
            {
                assert!(
                    got == expected,
                    "set {set}: {who} allows {:?} and denies {:?} under {}",
                    &got - &expected,
                    &expected - &got,
                    serde_json::json!([cluster.policies, cluster.pods, cluster.namespaces]),
                );
            }
            allowed += expected.len();
            all += probes.len();
        }
    }
    println!("{allowed} of {all} probes allowed");
    assert!((all / 4..all * 3 / 4).contains(&allowed), "both verdicts are frequent");
}

/// Builds the test network. Returns three routers (the two nodes, and then the router between
/// them), and all hosts.
fn build_network() -> ([Namespace; 3], Vec<Host>) {
    let routers = [(); 3].map(|()| Namespace::router());
    for (index, name) in NODES.iter().enumerate() {
        routers[2].connect(name, &routers[index], &Vec::from_iter((index..POD_COUNT).step_by(2)));
    }
    let hosts = (0..=POD_COUNT).map(|host| {
        let namespace = Namespace::new();
        let router = if host < POD_COUNT { host % 2 } else { 2 };
        routers[router].connect(&format!("skiff{host}"), &namespace, &[host]);
        Host { namespace, sockets: host_addresses(host).map(Sockets::open) }
    });
    let hosts = hosts.collect();
    (routers, hosts)
}

fn probes_from_host(from: usize, family: usize) -> Vec<Probe> {
    let to_host =
        |to| PROTOCOLS.map(|protocol| PORTS.map(|port| Probe { from, to, family, protocol, port }));
    (0..=POD_COUNT).filter(|to| *to != from).flat_map(to_host).flatten().collect()
}

fn is_allowed_by_view(view: &View, pods: &[Pod], probe: Probe) -> bool {
    let Probe { from, to, family, port, .. } = probe;
    let protocol = Protocol::parse(probe.protocol).unwrap();
    let sides = [(Direction::Egress, from, to), (Direction::Ingress, to, from)];
    sides.into_iter().all(|(direction, host, other)| {
        let Some(pod) = pods.get(host) else { return true };
        let peer = pods.get(other);
        let peer_address = host_addresses(other)[family];
        let connection = Connection { pod, direction, peer, peer_address, protocol, port };
        !matches!(view.decide(&connection), Verdict::Denied(_))
    })
}

struct Host {
    namespace: Namespace,
    sockets: [Sockets; 2],
}

struct Sockets {
    tcp: [TcpListener; 3],
    udp: [UdpSocket; 3],
    udp_client: UdpSocket,
    raw_sctp: UdpSocket,
}

impl Sockets {
    fn open(address: std::net::IpAddr) -> Self {
        let bound = |type_: Type, protocol: i32, port| {
            let socket_address = SocketAddr::new(address, port);
            let socket = Socket::new(
                Domain::for_address(socket_address),
                type_.nonblocking(),
                Some(protocol.into()),
            )
            .unwrap();
            socket.bind(&socket_address.into()).unwrap();
            if type_ == Type::STREAM {
                socket.listen(64).unwrap();
            }
            socket
        };
        Self {
            tcp: PORTS.map(|port| bound(Type::STREAM, 0, port).into()),
            udp: PORTS.map(|port| bound(Type::DGRAM, 0, port).into()),
            udp_client: bound(Type::DGRAM, 0, 4000).into(),
            raw_sctp: bound(Type::RAW, nix::libc::IPPROTO_SCTP, 0).into(),
        }
    }
}

/// Sends the probes of one client and one IP family, and returns the probes that arrived.
///
/// The kernel delivers a packet during the sender's system call, so there is no need to wait for
/// forbidden probes. This function waits longer only while an expected probe is missing.
fn send_probes(hosts: &[Host], probes: &[Probe], expected: &BTreeSet<Probe>) -> BTreeSet<Probe> {
    let Probe { from, family, .. } = probes[0];
    hosts[from].namespace.enter();
    let client = &hosts[from].sockets[family];
    let mut streams = Vec::new();
    // The last byte of each UDP or SCTP packet is the index of its probe, so that the receiver can
    // identify the probe.
    for (index, probe) in (0_u8..).zip(probes) {
        let to = SocketAddr::new(host_addresses(probe.to)[family], probe.port);
        match probe.protocol {
            "UDP" => drop(client.udp_client.send_to(&[index], to).unwrap()),
            "SCTP" => {
                client.raw_sctp.send_to(&sctp_init(probe.port, index), (to.ip(), 0)).unwrap();
            }
            _ => {
                let stream =
                    Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None).unwrap();
                stream.set_linger(Some(Duration::ZERO)).unwrap();
                // The socket is non-blocking, so `connect` reports that it is still in progress.
                // The result of the handshake is checked later.
                let _ = stream.connect(&to.into());
                streams.push((*probe, stream));
            }
        }
    }
    let receive = |socket: &UdpSocket| {
        let mut buffer = [0; 128];
        let (length, from) = socket.recv_from(&mut buffer).ok()?;
        Some((buffer[length - 1], from))
    };
    let probe = |index: u8| probes[usize::from(index)];
    let mut passed = BTreeSet::new();
    let began = Instant::now();
    loop {
        for server in hosts.iter().map(|host| &host.sockets[family]) {
            server.tcp.iter().for_each(|listener| while listener.accept().is_ok() {});
            for socket in &server.udp {
                while let Some((index, from)) = receive(socket) {
                    // A forbidden datagram that reaches the server counts as passed, even if its
                    // echo is dropped.
                    passed.extend(Some(probe(index)).filter(|arrived| !expected.contains(arrived)));
                    socket.send_to(&[index], from).unwrap();
                }
            }
            while let Some((index, _)) = receive(&server.raw_sctp) {
                passed.insert(probe(index));
            }
        }
        passed.extend(std::iter::from_fn(|| receive(&client.udp_client)).map(|echo| probe(echo.0)));
        let connected = streams.iter().filter(|(_, stream)| stream.peer_addr().is_ok());
        passed.extend(connected.map(|(probe, _)| *probe));
        if passed.is_superset(expected) || began.elapsed() > scaled(Duration::from_secs(10)) {
            return passed;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Builds an SCTP INIT packet from port 4000 to `port`. `last` becomes the packet's last byte,
/// which is part of its initial sequence number.
fn sctp_init(port: u16, last: u8) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, last];
    [&4000_u16.to_be_bytes()[..], &port.to_be_bytes(), &[0; 8], &chunk].concat()
}
