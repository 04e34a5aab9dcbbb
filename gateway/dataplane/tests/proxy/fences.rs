//! Tests the backend address check, which restricts the addresses that a route's backend may reach.
//! Also tests the limit on the clients of a port.

use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;

use skiff_gateway_dataplane::server::Options;
use skiff_gateway_dataplane::table::*;

use crate::harness::*;

#[tokio::test]
async fn a_pooled_connection_does_not_bypass_the_backend_address_check() {
    let url = format!("http://{}", echo_backend().await);
    let gateway =
        Gateway::with_options(Options { workers: 1, ..test_options() }, http_protocol([]));
    for (rights, status) in [("granted", 200), ("none", 502), ("granted", 200)] {
        let (named, _) = Upstream::from_url(&url, None).unwrap();
        let check =
            move |_| if rights == "granted" { Ok(()) } else { Err(ConfigError::from("no grant")) };
        named.endpoints.restrict(Fence::new(rights, check));
        gateway.replace_table(http_protocol([Route {
            backends: vec![backend(named)],
            ..route("/", &[])
        }]));
        assert_eq!(gateway.send_request("GET /").await.status, status, "{rights}");
    }
}

fn port_for_client(client: [u8; 4], protocol: Protocol) -> Port {
    let clients = AllowedClients::only(move |address| address == std::net::IpAddr::from(client));
    Port { clients, ..Port::new(80, protocol) }
}

#[tokio::test]
async fn a_port_serves_only_its_allowed_clients() {
    let echo = echo_backend().await;
    let request = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let backends = vec![backend(upstream(&[echo]))];
    let tcp = Protocol::Tcp(Arc::new(StreamRoute { backends, ..StreamRoute::default() }));
    // The second value is the answer on a connection that was opened before the limit.
    for (protocol, refusal) in [(http_protocol([route("/", &[echo])]), Some("403")), (tcp, None)] {
        let gateway = Gateway::new([]);
        gateway.replace_port(port_for_client([127, 0, 0, 1], protocol.clone()));
        let mut client = connect(gateway.address).await;
        client.write_all(request.as_bytes()).await.unwrap();
        read_until(&mut client, "200 OK").await;

        gateway.replace_port(port_for_client([127, 0, 0, 2], protocol));
        assert_eq!(gateway.send_raw(request).await, "");
        if let Some(status) = refusal {
            client.write_all(request.as_bytes()).await.unwrap();
            read_until(&mut client, &format!("HTTP/1.1 {status}")).await;
        } else {
            let _ = with_test_timeout(client.read_to_end(&mut Vec::new())).await;
        }
    }
}

#[tokio::test]
async fn a_udp_port_serves_only_its_allowed_clients() {
    let server = UdpSocket::bind(ANY_PORT).await.unwrap();
    let backends = vec![backend(upstream(&[server.local_addr().unwrap()]))];
    let udp = Protocol::Udp(Arc::new(StreamRoute { backends, ..StreamRoute::default() }));
    let gateway = Gateway::new([]);
    let address = gateway.replace_port(port_for_client([127, 0, 0, 2], udp));
    // The rejected client sends first, so its datagram would arrive first.
    for sender in ["127.0.0.1", "127.0.0.2"] {
        let client = UdpSocket::bind((sender, 0)).await.unwrap();
        client.send_to(sender.as_bytes(), address).await.unwrap();
    }
    let mut datagram = [0; 9];
    with_test_timeout(server.recv(&mut datagram)).await.unwrap();
    assert_eq!(&datagram, b"127.0.0.2");
}
