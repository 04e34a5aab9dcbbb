//! Tests the cache of allowed flows. Cached packets must be counted, and a flow must stop when it
//! is no longer allowed.

use std::net::UdpSocket;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_network_policy::{Direction, Kind, Name, Table, View, counters, rule_counter};
use skiff_test_needs::{ROOT, scaled, skipped};

use crate::generate::NODES;
use crate::network::{Namespace, host_addresses, test_node};

const PORT: u16 = 7;
const SERVER: usize = 0;
const FRIEND: usize = 1;
const OTHER: usize = 2;

#[tokio::test]
async fn cached_flows_are_counted_and_admit_no_forbidden_packet() {
    if skipped(ROOT) {
        return;
    }
    for (name, family) in [(NODES[0], 0), (NODES[0], 1)] {
        let router = Namespace::router();
        let hosts = [(); 3].map(|()| Namespace::new());
        let mut table = Table::new(test_node(name));
        let mut view = View::default();
        for (host, namespace) in hosts.iter().enumerate() {
            router.connect(&format!("skiff{host}"), namespace, &[host]);
            view.put(Kind::Pod, &pod(name, host, host == FRIEND));
        }
        let friends = json!([{"podSelector": {"matchLabels": {"friend": "true"}}}]);
        let policy = json!({
            "metadata": {"namespace": "a", "name": "friends"},
            "spec": {
                "policyTypes": ["Ingress", "Egress"],
                "ingress": [{"from": friends}],
                "egress": [{"ports": [{"protocol": "UDP", "port": PORT}]}],
            },
        });
        view.put(Kind::Policy, &policy);
        router.enter();
        table.sync(&mut view).await.unwrap();

        let address = |host| (host_addresses(host)[family], PORT);
        let bind = |host: usize| {
            hosts[host].enter();
            let socket = UdpSocket::bind(address(host)).unwrap();
            socket.set_read_timeout(Some(scaled(Duration::from_secs(10)))).unwrap();
            socket
        };
        let [server, friend, other] = [SERVER, FRIEND, OTHER].map(bind);
        let receive = |socket: &UdpSocket| {
            let mut byte = [0];
            socket.recv(&mut byte).unwrap();
            byte
        };
        for _ in 0..5 {
            friend.send_to(b"q", address(SERVER)).unwrap();
            assert_eq!(&receive(&server), b"q");
            server.send_to(b"a", address(FRIEND)).unwrap();
            assert_eq!(&receive(&friend), b"a");
        }

        router.enter();
        crate::network::assert_rules_load_at_boot();
        let mut counters = counters().await.unwrap();
        let rules = [Direction::Ingress, Direction::Egress]
            .map(|direction| rule_counter(&Name::of(&policy), direction, 0));
        assert_eq!(rules.each_ref().map(|rule| counters[rule]), [1, 1], "judged by the rules");
        view.add_cached(name, &mut counters);
        assert_eq!(rules.each_ref().map(|rule| counters[rule]), [10, 10]);

        // Swap the labels of two pods. This changes only the members of an nftables set, not the
        // chains.
        view.put(Kind::Pod, &pod(name, FRIEND, false));
        view.put(Kind::Pod, &pod(name, OTHER, true));
        table.sync(&mut view).await.unwrap();
        friend.send_to(b"!", address(SERVER)).unwrap();
        other.send_to(b"q", address(SERVER)).unwrap();
        assert_eq!(&receive(&server), b"q");
    }
}

pub(crate) fn pod(node: &str, host: usize, is_friend: bool) -> Value {
    let name = host.to_string();
    let labels = json!({"friend": is_friend.to_string()});
    json!({
        "metadata": {"namespace": "a", "name": name, "uid": name, "labels": labels},
        "spec": {"nodeName": node},
        "status": {"podIPs": host_addresses(host).map(|ip| json!({"ip": ip}))},
    })
}
