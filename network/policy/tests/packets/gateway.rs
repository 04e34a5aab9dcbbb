//! Tests that a selector for the gateway allows the gateway, but no other client that has the
//! address of the gateway's node.

use std::net::UdpSocket;
use std::time::Duration;

use serde_json::json;
use skiff_ip::Family;
use skiff_policy::{Kind, Table, View};
use skiff_test_needs::{ROOT, scaled, skipped};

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
