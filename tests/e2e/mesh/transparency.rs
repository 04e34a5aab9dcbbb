//! Tests that applications and tools work in the mesh just as they do without the mesh.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, UdpSocket};

use serde_json::json;
use skiff_tests::{Background, eventually, fetch, kubectl_in, scaled, step, words};

use super::world::{
    LIMIT, MeshLab, WEB_PORT, accept, assert_receives, assert_transmits, connect, pod_manifest,
    service_account_manifest, service_manifest, wait_for_refusal,
};

#[test]
fn bytes_arrive_as_they_were_sent() {
    let world = MeshLab::get();
    let before = world.plain_packets();
    let client = world.pod_network("client");
    let (listener, addresses) = world.listen_behind_service("verbatim");
    for (to, client_ip) in addresses.iter().zip(&client.addresses) {
        step(&format!("HTTP to {to}"));
        let request = "POST /a//b/../%7e?x=%zz HTTP/1.1\r\nx-lower: 1\r\nHOST: Any:1\r\n\
                       X-Forwarded-For: 192.0.2.1\r\nX_Under: 2\r\nContent-Length: 2\r\n\r\nhi";
        let mut near = connect(&client, *to).unwrap();
        near.write_all(request.as_bytes()).unwrap();
        // After a stall, a mesh proxy may have opened a connection that it never uses. Skip such
        // connections.
        let mut opened = std::iter::repeat_with(|| accept(&listener));
        let far = opened.find(|far| matches!(far.peek(&mut [0]), Ok(1))).unwrap();
        assert_eq!(far.peer_addr().unwrap().ip().to_canonical(), *client_ip);
        assert_receives(&far, request);
        assert_transmits(
            &far,
            &near,
            "HTTP/1.1 299 Fine\r\nETAG: x\r\nContent-Length: 2\r\n\r\nho",
        );
    }
    let (listener, addresses) = world.listen_behind_service("mail");
    for from in [&client, &world.pod_network("outsider")] {
        step("the server speaks first, and answers a client that has closed its half");
        let web = SocketAddr::new(addresses[0].ip(), WEB_PORT);
        eventually("the Service", LIMIT, || from.run(|| fetch(web, "/")));
        let near = connect(from, addresses[0]).unwrap();
        let mut far = accept(&listener);
        assert_transmits(&far, &near, "220 ready\r\n");
        assert_transmits(&near, &far, "QUIT\r\n");
        near.shutdown(Shutdown::Write).unwrap();
        assert_eq!(far.read(&mut [0]).unwrap(), 0);
        assert_transmits(&far, &near, "221 bye\r\n");
    }
    assert_eq!(world.plain_packets(), before);
}

#[test]
fn every_kind_of_address_works_in_strict_mode() {
    let world = MeshLab::get();
    let [client, server, outsider] =
        ["client", "server", "outsider"].map(|name| world.pod_network(name));
    let [mut headless, mut exposed] =
        ["headless", "exposed"].map(|name| service_manifest(name, "server", WEB_PORT));
    headless["spec"]["clusterIP"] = json!("None");
    exposed["spec"]["type"] = json!("NodePort");
    exposed["spec"]["ports"][0]["nodePort"] = json!(30080);
    world.lab.apply(&[headless, exposed, service_manifest("empty", "nobody", WEB_PORT)]);
    world.apply_traffic_policy(json!({"mutualTLS": "Strict"}));
    let mut addresses = world.service_addresses("server", WEB_PORT);
    wait_for_refusal(&outsider, addresses[0], "");

    let node = world.machine_network_and_ip("node-2").1;
    addresses.extend(server.addresses.iter().map(|ip| SocketAddr::new(*ip, WEB_PORT)));
    addresses.extend([30080, 8888].map(|port| SocketAddr::new(node, port)));
    for port in [30080, 8888] {
        let name = format!("by-hand-{port}");
        let mut bare = service_manifest(&name, "", WEB_PORT);
        bare["spec"]["selector"].take();
        world.lab.apply(&[
            bare,
            json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
                "ports": [{"name": "main", "port": port}], "endpoints": [{"addresses": [node]}],
            }),
        ]);
        addresses.push(world.service_addresses(&name, WEB_PORT)[0]);
    }
    for (name, from) in [("client", &client), ("server", &server)] {
        for to in &addresses {
            let page =
                eventually(&format!("{name} to {to}"), LIMIT, || from.run(|| fetch(*to, "/")));
            assert_eq!(page, "server\n");
        }
    }
    let by_name = || world.lab.kubectl_line("exec client -- wget -qO- headless:8080").result();
    assert_eq!(eventually("the headless Service", LIMIT, by_name), "server");

    step("a pod outside the mesh, a machine outside the cluster, and the API server");
    let to = world.service_addresses("outsider", WEB_PORT)[0];
    assert_eq!(client.run(|| fetch(to, "/")).unwrap(), "outsider\n");
    let (machine, address) = world.machine_network_and_ip("master-1");
    let listener = machine.run(|| TcpListener::bind((address, 0)).unwrap());
    let near = connect(&client, listener.local_addr().unwrap()).unwrap();
    assert_transmits(&accept(&listener), &near, "hello");
    connect(&client, world.service_addresses("kubernetes", 443)[0]).unwrap();

    step("UDP, and a Service without endpoints");
    let receiver = server.run(|| UdpSocket::bind((server.addresses[0], 0)).unwrap());
    receiver.set_read_timeout(Some(scaled(LIMIT))).unwrap();
    let sender = client.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    sender.send_to(b"x", receiver.local_addr().unwrap()).unwrap();
    assert_eq!(receiver.recv_from(&mut [0]).unwrap().1.ip(), client.addresses[0]);
    wait_for_refusal(
        &client,
        world.service_addresses("empty", WEB_PORT)[0],
        "connect: Connection refused",
    );

    a_new_pod_is_a_member_from_its_first_packet(&world);
}

fn a_new_pod_is_a_member_from_its_first_packet(world: &MeshLab) {
    step("init containers and probes");
    let before = world.plain_packets();
    let mut late = pod_manifest("late", "node-2");
    let spec = &mut late["spec"];
    spec["restartPolicy"] = json!("Never");
    spec["initContainers"] = json!([{
        "name": "first", "image": spec["containers"][0]["image"], "imagePullPolicy": "Never",
        "command": words("wget -qO- server:8080"),
    }]);
    spec["containers"][0]["startupProbe"] =
        json!({"tcpSocket": {"port": WEB_PORT}, "periodSeconds": 1, "failureThreshold": 60});
    world.lab.apply(&[service_account_manifest("late"), late]);
    world.kubectl("wait --for=condition=Ready --timeout=60s pod late");
    assert_eq!(world.kubectl("logs late -c first"), "server");
    assert_eq!(world.plain_packets(), before);

    step("the API server's calls, and port-forward");
    for (path, page) in [("pods/late:8080", "late"), ("services/server:8080", "server")] {
        let line = format!("get --raw /api/v1/namespaces/default/{path}/proxy/");
        assert_eq!(world.kubectl(&line), page);
    }
    let forward = kubectl_in(&world.lab.kubeconfig(), &words("port-forward late :8080"));
    let forward = Background::start(forward, b'\n');
    let local = words(&forward.read())[2].parse().unwrap();
    assert_eq!(fetch(local, "/").unwrap(), "late\n");
    world.kubectl("delete pod late");
}

#[test]
fn network_policies_keep_their_peers_and_ports() {
    let world = MeshLab::get();
    let [client, outsider] = ["client", "outsider"].map(|name| world.pod_network(name));
    let (listener, closed) = world.listen_behind_service("closed");
    let open = world.service_addresses("server", WEB_PORT);
    let rule = json!({
        "from": [{"podSelector": {"matchLabels": {"app": "client"}}}], "ports": [{"port": WEB_PORT}],
    });
    world.lab.apply(&[json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "only"},
        "spec": {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": [rule]},
    })]);
    wait_for_refusal(&outsider, open[0], "connect");
    let mut denied = connect(&client, closed[0]).unwrap();
    denied.write_all(b"\0").unwrap();
    for to in open.iter().cycle().take(10) {
        assert_eq!(client.run(|| fetch(*to, "/")).unwrap(), "server\n");
    }
    listener.set_nonblocking(true).unwrap();
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}
