//! Tests capture with real TCP connections: the nftables rules, the link between agent and mesh
//! proxy, and the steps of joining and leaving the mesh.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod world;

use std::io::{self, ErrorKind, Write};
use std::net::SocketAddr;
use std::net::TcpStream;

use skiff_mesh_capture::{Guarded, Phase, Report, Role, Scope};

use world::{TestNetwork, V4, V6, assert_connected, socket_address, wait_until};

#[track_caller]
fn assert_refused(dialled: io::Result<TcpStream>) {
    assert_eq!(dialled.unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn outbound_connections_are_captured_within_the_scope() {
    let Some(world) = TestNetwork::new() else { return };
    let captured = [V4, V6].map(|ip| socket_address(ip.outside, 30080)).into();
    let refused = [V4, V6].map(|ip| socket_address(ip.peer, 5432)).into();
    let listed = [V4, V6]
        .into_iter()
        .flat_map(|ip| [80, 5432].map(|port| socket_address(ip.peer, port)))
        .collect();
    let _unlisted = world.peer.net.enter(|| std::net::TcpListener::bind("[::]:81").unwrap());
    let (_agent, proxy) =
        world.join_mesh_with_service_ports(Scope { captured, refused, ..Scope::default() }, listed);
    let pod_namespace = &proxy.pod().sockets.namespace;
    for ip in [V4, V6] {
        let peer = socket_address(ip.peer, 80);
        let pod_address = socket_address(ip.pod, 80);
        for to in [peer, socket_address(ip.outside, 30080)] {
            let client = world.pod.dial(to).unwrap();
            let hop = proxy.accept(Role::Outbound);
            assert_eq!(original_destination(&hop).unwrap(), to);
            assert_connected(&client, &hop);
        }
        assert_refused(world.pod.dial(socket_address(ip.peer, 5432)));
        assert_refused(world.pod.dial(socket_address(ip.peer, 81)));
        assert_connected(
            &world.pod.dial(socket_address(ip.outside, 80)).unwrap(),
            &world.peer.accept(),
        );
        assert_connected(&world.pod.dial(pod_address).unwrap(), &world.pod.accept());
        assert_connected(
            &proxy.dial(pod_namespace.outbound(peer, true), peer).unwrap(),
            &world.peer.accept(),
        );
        assert_connected(
            &proxy.dial(pod_namespace.outbound(pod_address, true), pod_address).unwrap(),
            &proxy.accept(Role::Mesh),
        );
    }
}

#[test]
fn a_connection_to_a_pod_succeeds_only_if_its_port_is_open() {
    let Some(world) = TestNetwork::new() else { return };
    let (_agent, proxy) = world.join_mesh(Scope::default());
    world.peer.net.nft(
        "add table inet t { chain c { type filter hook input priority 0; \
         tcp flags & (syn | rst) == 0 counter; }; }",
    );
    for ip in [V4, V6] {
        assert_refused(world.pod.dial(socket_address(ip.peer, 81)));
        for _ in 0..2 {
            assert_connected(
                &world.pod.dial(socket_address(ip.peer, 80)).unwrap(),
                &proxy.accept(Role::Outbound),
            );
        }
    }
    assert!(world.peer.net.exec("nft list table inet t").contains("packets 0 "));
    assert!(!world.peer.net.exec("ss -tan").contains("SYN-RECV"));
}

#[test]
fn a_late_answer_to_a_knock_spares_the_captured_connection() {
    let Some(world) = TestNetwork::new() else { return };
    let (_agent, proxy) = world.join_mesh(Scope::default());
    // Make the peer drop the reset that aborts the knock, so that the peer retransmits its SYN-ACK.
    world.peer.net.nft(
        "add table inet t { chain i { type filter hook input priority 0; tcp flags rst drop; }; \
         chain o { type filter hook output priority 0; tcp flags & syn == syn counter; }; }",
    );
    let client = world.pod.dial(socket_address(V4.peer, 80)).unwrap();
    let hop = proxy.accept(Role::Outbound);
    wait_until(|| !world.peer.net.exec("nft list table inet t").contains("packets 1 "));
    assert_connected(&hop, &client);
    wait_until(|| {
        !world.pod.net.exec("nft list set inet skiff-mesh answered-ip").contains("elements")
    });
}

#[test]
fn inbound_connections_reach_the_application_with_the_clients_address() {
    let Some(world) = TestNetwork::new() else { return };
    let (_agent, proxy) = world.join_mesh(Scope::default());
    let sockets = proxy.pod().sockets;
    for listener in &sockets.listeners {
        let address = listener.socket.local_addr().unwrap();
        assert_refused(world.pod.dial(address));
        assert_refused(world.peer.dial(address));
    }
    for ip in [V4, V6] {
        let to = socket_address(ip.pod, 80);
        let closed = socket_address(ip.pod, 81);
        for role in [Role::Mesh, Role::Plain] {
            let socket = world.peer.namespace().outbound(to, role == Role::Mesh);
            let client = proxy.dial(socket, to).unwrap();
            let hop = proxy.accept(role);
            assert_eq!(original_destination(&hop).unwrap(), to);
            // Force the worst case, in which the proxy's connection to the application has the same
            // source port as the client's connection.
            let from = hop.peer_addr().unwrap();
            world.pod.limit_source_ports(from.port(), from.port());
            let delivery = proxy.dial(sockets.namespace.inbound(from.ip()), to).unwrap();
            let served = world.pod.accept();
            assert_eq!(served.peer_addr().unwrap().ip().to_canonical(), from.ip());
            assert_connected(&delivery, &served);
            assert_connected(&client, &hop);
            assert_refused(proxy.dial(sockets.namespace.inbound(from.ip()), closed));
        }
        assert_refused(world.peer.dial(closed));
    }
}

#[test]
fn a_reply_after_the_end_of_its_delivery_is_reset() {
    let Some(world) = TestNetwork::new() else { return };
    let (_agent, proxy) = world.join_mesh(Scope::default());
    world.pod.net.exec("sysctl -q -w net.ipv4.tcp_fin_timeout=1");
    for ip in [V4, V6] {
        let delivery = proxy.pod().sockets.namespace.inbound(ip.peer.parse().unwrap());
        drop(proxy.dial(delivery, socket_address(ip.pod, 80)).unwrap());
        let mut served = world.pod.accept();
        wait_until(|| !world.pod.net.exec("ss -tan").contains("FIN-WAIT"));
        served.write_all(b"late").unwrap();
        wait_until(|| served.take_error().unwrap().is_some());
    }
}

#[test]
fn earlier_connections_go_on_until_their_port_is_guarded() {
    let Some(world) = TestNetwork::new() else { return };
    let mut client = world.peer.dial(socket_address(V4.pod, 80)).unwrap();
    let served = world.pod.accept();
    let outbound = (world.pod.dial(socket_address(V4.peer, 80)).unwrap(), world.peer.accept());
    let (_agent, proxy) = world.join_mesh(Scope::default());
    assert_connected(&served, &client);
    let captured =
        (world.peer.dial(socket_address(V4.pod, 80)).unwrap(), proxy.accept(Role::Plain));

    proxy.report_pod_served(Scope::default(), Guarded { by_default: true, ..Guarded::default() });
    wait_until(|| {
        world.pod_ruleset().contains("tcp dport 80 ") || world.pod_ruleset().contains("{ 80 }")
    });
    client.write_all(b"x").unwrap();
    wait_until(|| client.take_error().unwrap().is_some());
    assert_connected(&outbound.1, &outbound.0);
    assert_connected(&captured.0, &captured.1);
}

#[test]
fn the_port_of_an_earlier_connection_collides_with_nothing() {
    let Some(world) = TestNetwork::new() else { return };
    let to = socket_address(V4.pod, 80);
    world.peer.limit_source_ports(40_000, 40_000);
    let client = world.peer.dial(to).unwrap();
    let served = world.pod.accept();
    let (_agent, proxy) = world.join_mesh(Scope::default());

    // Allow the ports 40000 and 40001. The kernel prefers the even port, unless that port is
    // reserved.
    world.pod.limit_source_ports(40_000, 40_001);
    let delivery = proxy.pod().sockets.namespace.inbound(client.local_addr().unwrap().ip());
    assert_eq!(proxy.dial(delivery, to).unwrap().local_addr().unwrap().port(), 40_001);

    drop(served);
    assert_eq!(client.peek(&mut [0]).unwrap(), 0);
    drop(client);
    wait_until(|| !world.peer.net.exec("ss -tan").contains(":40000"));
    assert_connected(&world.peer.dial(to).unwrap(), &proxy.accept(Role::Plain));
}

#[test]
fn agent_and_process_restart_without_a_plain_connection() {
    let Some(world) = TestNetwork::new() else { return };
    let (agent, proxy) = world.join_mesh(Scope::default());
    let id = proxy.pod().sockets.id;
    let to = socket_address(V4.peer, 80);

    // While no proxy runs, a new connection waits for the next proxy.
    drop(proxy);
    let client = world.pod.dial(to).unwrap();
    let proxy = world.start_proxy();
    assert_connected(&client, &proxy.accept(Role::Outbound));

    // After a restart, the new agent takes over the same listeners.
    drop(agent);
    assert_connected(&world.pod.dial(to).unwrap(), &proxy.accept(Role::Outbound));
    let agent = world.start_agent();
    agent.desired_tx.send_modify(|desired| desired.info.name = "adopted".into());
    wait_until(|| proxy.pod().info.name == "adopted");
    assert_eq!(proxy.pod().sockets.id, id);

    // If the agent and the proxy are both down, the pod's connections are refused, but the pod is
    // still a mesh member.
    drop((agent, proxy));
    wait_until(|| {
        world.pod.dial(to).is_err() && world.peer.dial(socket_address(V4.pod, 80)).is_err()
    });
    world.start_agent().wait_for_phase(Phase::Member);
    let (_agent, proxy) = world.join_mesh(Scope::default());
    assert_connected(&world.pod.dial(to).unwrap(), &proxy.accept(Role::Outbound));
}

#[test]
fn a_process_retires_when_its_successor_serves() {
    let Some(world) = TestNetwork::new() else { return };
    let (_agent, old) = world.join_mesh(Scope::default());
    let link = old.link.clone();
    let retired = old.runtime.spawn(async move { link.retire().await });
    let new = world.start_proxy();
    assert_eq!(new.pod(), old.pod());
    assert!(!retired.is_finished());
    new.report_pod_served(Scope::default(), Guarded::default());
    wait_until(|| retired.is_finished());
}

#[test]
fn rules_wait_for_the_process_and_return_after_a_flush() {
    let Some(world) = TestNetwork::new() else { return };
    let agent = world.start_agent();
    let proxy = world.start_proxy();
    let failures = [(proxy.pod().sockets.id, "no certificate".into())].into();
    proxy.link.report(Report { failures, ..Report::default() }, Default::default());
    agent.wait_for_phase(Phase::Joining("no certificate".into()));
    assert_eq!(world.pod_ruleset(), "");

    // Send a report that is so long that the agent needs many reads to receive it.
    let refused = (1..2000).map(|port| socket_address("10.9.0.9", port)).collect();
    proxy.report_pod_served(Scope { refused, ..Scope::default() }, Guarded::default());
    agent.wait_for_phase(Phase::Member);
    world.pod.net.nft("flush ruleset");
    wait_until(|| world.pod_ruleset().contains("dnat"));
}

#[test]
fn open_connections_outlast_the_membership_and_nothing_remains() {
    let Some(world) = TestNetwork::new() else { return };
    let routing = || world.pod.net.ip("rule") + &world.pod.net.ip("-6 rule");
    let before = routing();
    let to = socket_address(V4.pod, 80);
    let (agent, proxy) = world.join_mesh(Scope::default());
    agent.desired_tx.send_modify(|desired| desired.is_wanted = false);
    agent.wait_for_phase(Phase::Leaving);
    wait_until(|| proxy.pod().info.is_leaving);
    let client = world.peer.dial(to).unwrap();
    let hop = proxy.accept(Role::Plain);
    let pod_namespace = proxy.pod().sockets.namespace.clone();

    agent.desired_tx.send_modify(|desired| desired.is_announced = false);
    agent.wait_for_phase(Phase::Outside);
    wait_until(|| proxy.link.pods().borrow().is_empty());
    assert_connected(&client, &hop);
    assert_connected(&world.peer.dial(to).unwrap(), &world.pod.accept());
    let delivery = pod_namespace.inbound(V4.peer.parse().unwrap());
    assert_connected(&proxy.dial(delivery, to).unwrap(), &world.pod.accept());

    world.peer.limit_source_ports(20_000, 20_000);
    let tracked = world.peer.dial(to).unwrap();
    let served = world.pod.accept();
    drop(proxy);
    wait_until(|| routing() == before);
    assert_eq!(world.pod_ruleset(), "");

    // Close the connection while the pod has no rules, so that conntrack does not notice. The
    // client's port must still work after the pod has joined the mesh again.
    drop(served);
    assert_eq!(tracked.peek(&mut [0]).unwrap(), 0);
    drop((tracked, agent));
    wait_until(|| !world.peer.net.exec("ss -tan").contains(":20000"));
    let (_agent, proxy) = world.join_mesh(Scope::default());
    assert_connected(&world.peer.dial(to).unwrap(), &proxy.accept(Role::Plain));
}

#[test]
fn an_ended_pod_waits_for_its_last_bytes_but_not_for_idle_connections() {
    let Some(world) = TestNetwork::new() else { return };
    let (agent, proxy) = world.join_mesh(Scope::default());
    for ip in [V4, V6] {
        let to = socket_address(ip.peer, 80);
        let _pooled = proxy.dial(proxy.pod().sockets.namespace.outbound(to, true), to).unwrap();
        world.pod.dial(to).unwrap().write_all(b"result").unwrap();
        let hop = proxy.accept(Role::Outbound);
        assert_eq!(io::read_to_string(&hop).unwrap(), "result");
        assert!(!agent.is_flushed());
        wait_until(|| agent.is_delivered(true));
        drop(hop);
        wait_until(|| agent.is_flushed());
    }
    let hold = proxy.pod().sockets.namespace.hold().unwrap();
    assert!(!agent.is_delivered(true) && agent.is_delivered(false));
    drop(hold);
    wait_until(|| agent.is_delivered(true));
    let _slow = world.peer.dial(socket_address(V4.pod, 80)).unwrap();
    let mut hop = proxy.accept(Role::Plain);
    hop.set_nonblocking(true).unwrap();
    while hop.write(&[0; 1 << 16]).is_ok() {}
    assert!(!agent.is_delivered(true));
}

#[test]
fn an_ended_pod_keeps_its_network_until_the_process_has_closed_everything() {
    let Some(world) = TestNetwork::new() else { return };
    let (agent, proxy) = world.join_mesh(Scope::default());
    let _idle = world.peer.dial(socket_address(V4.pod, 80)).unwrap();
    let hop = proxy.accept(Role::Plain);
    assert!(!agent.has_ended());
    agent.desired_tx.send_modify(|desired| desired.info.name = "changed".into());
    wait_until(|| proxy.link.has_ended(&proxy.pod()));
    drop(hop);
    wait_until(|| agent.has_ended());
    assert!(proxy.link.has_ended(&proxy.pod()));
}

/// Returns the address to which the client connected before the connection was redirected.
fn original_destination(accepted: &impl std::os::fd::AsFd) -> std::io::Result<SocketAddr> {
    let socket = socket2::SockRef::from(accepted);
    let is_v4 = socket.local_addr()?.is_ipv4();
    let address = if is_v4 { socket.original_dst_v4()? } else { socket.original_dst_v6()? };
    let address = address.as_socket().ok_or(std::io::ErrorKind::InvalidData)?;
    // Leave out the IPv6 flow label, because it would make equal addresses compare as different.
    Ok(SocketAddr::new(address.ip(), address.port()))
}
