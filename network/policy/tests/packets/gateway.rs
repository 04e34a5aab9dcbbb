//! Tests that a selector for the gateway allows the gateway, but no other client that has the
//! address of the gateway's node. Also tests that policies apply to the gateway of the pod's own
//! node.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use serde_json::json;
use skiff_network_host::nft;
use skiff_network_policy::{Kind, Table, View};
use skiff_test_needs::{ROOT, scaled, skipped};
use skiff_util::ip::Family;

use crate::generate::NODES;
use crate::network::{Namespace, host_addresses, test_node};

#[tokio::test]
async fn a_selector_admits_the_gateway_but_not_its_node() {
    if skipped(ROOT) {
        return;
    }
    let [pod, direct, tunnelled, stranger] = [0, 1, 2, 3];
    let router = Namespace::router();
    let hosts = [(); 4].map(|()| Namespace::new());
    for (host, interface) in ["skiff0", "eth1", "skiffvx0", "eth3"].into_iter().enumerate() {
        router.connect(interface, &hosts[host], &[host]);
    }
    let status = |host| json!({"podIPs": host_addresses(host).map(|ip| json!({"ip": ip}))});
    let labels = json!({"app.kubernetes.io/name": "skiff-gateway"});
    let gateway = |namespace: &str, host: usize| {
        let metadata = json!({"namespace": namespace, "name": "gateway", "labels": labels});
        json!({"metadata": metadata, "spec": {"hostNetwork": true}, "status": status(host)})
    };
    let metadata = json!({"namespace": "a", "name": "web", "uid": "0"});
    let from = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": labels}}]);
    let ingress = json!([{"from": from, "ports": [{"protocol": "UDP", "port": 7}]}]);
    let spec = json!({"nodeName": NODES[0], "policyTypes": ["Ingress"], "ingress": ingress});
    let mut table = Table::new(test_node(NODES[0]));
    let mut view = View::default();
    router.enter();
    for (kind, object) in [
        (Kind::Namespace, json!({"metadata": {"name": "kube-system"}})),
        (Kind::Pod, json!({"metadata": metadata, "spec": spec, "status": status(pod)})),
        (Kind::Pod, gateway("a", stranger)),
        (Kind::Policy, json!({"metadata": metadata, "spec": spec})),
        (Kind::Pod, gateway("kube-system", direct)),
    ] {
        view.put(kind, &object);
        table.sync(&mut view).await.unwrap();
    }
    crate::network::assert_rules_load_at_boot();

    for family in Family::ALL {
        let bind = |host: usize, port: u16, ttl: u32| {
            hosts[host].enter();
            let socket = UdpSocket::bind((host_addresses(host)[family.pick(0, 1)], port)).unwrap();
            socket.set_read_timeout(Some(scaled(Duration::from_secs(10)))).unwrap();
            let hops = socket2::SockRef::from(&socket).set_unicast_hops_v6(ttl);
            family.pick(socket.set_ttl(ttl), hops).unwrap();
            socket
        };
        // Bind each port only once. A child process of another test can inherit a socket and keep
        // it open, so binding the same port again could fail.
        let server = bind(pod, 7, 64);
        let stranger = bind(stranger, 1, 255);
        for host in [direct, tunnelled] {
            let neighbour = bind(host, 1, 254);
            let gateway = bind(host, 2, 255);
            // Send twice. If the gateway's flow were cached in the first round, the second round
            // would wrongly allow the other clients.
            for _ in 0..2 {
                for client in [&neighbour, &stranger, &gateway] {
                    client.send_to(b"q", server.local_addr().unwrap()).unwrap();
                }
                let (_, first) = server.recv_from(&mut [0]).unwrap();
                assert_eq!(first, gateway.local_addr().unwrap());
                server.send_to(b"a", first).unwrap();
                gateway.recv(&mut [0]).unwrap();
            }
        }
    }
}

#[tokio::test]
async fn policies_apply_to_the_gateway_of_the_pods_node_but_not_to_probes() {
    if skipped(ROOT) {
        return;
    }
    let [pod, node, service] = [0, 1, 2].map(host_addresses);
    let router = Namespace::router();
    let [pod_namespace, network] = [(); 2].map(|()| Namespace::new());
    router.connect("skiff0", &pod_namespace, &[0]);
    router.connect("eth1", &network, &[2]);
    router.ip(&format!(
        "link set lo up\naddress add {} dev lo\naddress add {} dev lo nodad\n",
        node[0], node[1]
    ));
    // As with a cluster IP, the route to the Service's address does not lead to the pod.
    let redirect = format!(
        "table inet services {{ chain output {{ type nat hook output priority -100; \
         ip daddr {} dnat ip to {}; ip6 daddr {} dnat ip6 to {}; }}; }}",
        service[0], pod[0], service[1], pod[1]
    );
    nft::apply_script(&redirect).await.unwrap();
    let mut table = Table::new(test_node(NODES[0]));
    let mut view = View::default();
    let metadata = json!({"namespace": "a", "name": "web", "uid": "0"});
    let status = json!({"podIPs": pod.map(|ip| json!({"ip": ip}))});
    let spec = json!({"nodeName": NODES[0]});
    view.put(Kind::Namespace, &json!({"metadata": {"name": "kube-system"}}));
    view.put(Kind::Pod, &json!({"metadata": metadata, "spec": spec, "status": status}));
    pod_namespace.enter();
    let servers = pod.map(|address| UdpSocket::bind((address, 7)).unwrap());
    router.enter();

    let labels = json!({"app.kubernetes.io/name": "skiff-gateway"});
    let gateway = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": labels}});
    let node_network = json!({"ipBlock": {"cidr": "192.0.2.0/24"}});
    let open_port = |port: u16| json!([{"protocol": "UDP", "port": port}]);
    // The last value says whether the gateway is admitted over IPv4 and over IPv6.
    for (ingress, expected) in [
        (json!([]), [false, false]),
        (json!([{"from": [gateway], "ports": open_port(7)}]), [true, true]),
        (json!([{"from": [gateway], "ports": open_port(8)}]), [false, false]),
        (json!([{"from": [{"podSelector": {}}]}]), [false, false]),
        (json!([{"from": [node_network]}]), [true, false]),
    ] {
        let spec = json!({"policyTypes": ["Ingress"], "ingress": ingress});
        view.put(Kind::Policy, &json!({"metadata": metadata, "spec": spec}));
        table.sync(&mut view).await.unwrap();
        for family in Family::ALL {
            let index = family.pick(0, 1);
            let server = &servers[index];
            server.set_read_timeout(Some(scaled(Duration::from_secs(10)))).unwrap();
            for address in [pod[index], service[index]] {
                // The gateway sends first, so its datagram arrives first if it is allowed.
                for (sender, ttl) in [(b"g", 255), (b"p", 64)] {
                    let client = UdpSocket::bind((node[index], 0)).unwrap();
                    let hops = socket2::SockRef::from(&client).set_unicast_hops_v6(ttl);
                    family.pick(client.set_ttl(ttl), hops).unwrap();
                    // Sending fails if the node's own rules drop the datagram.
                    let _ = client.send_to(sender, SocketAddr::new(address, 7));
                }
                let expected_senders = if expected[index] { "gp" } else { "p" };
                for expected_sender in expected_senders.bytes() {
                    let mut sender = [0];
                    server.recv(&mut sender).unwrap();
                    assert_eq!(sender, [expected_sender], "{ingress} at {address}");
                }
            }
        }
    }
    crate::network::assert_rules_load_at_boot();
}
