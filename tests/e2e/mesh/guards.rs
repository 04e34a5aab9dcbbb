//! Tests that new access rules also apply to open connections, and that malformed input closes only
//! the connection that sent it.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use serde_json::json;
use skiff_api::mesh::{ADMIN_PORT, METRICS_PORT};
use skiff_tests::{eventually, fetch, step};

use super::world::{LIMIT, MeshLab, WEB_PORT, accept, assert_transmits, connect};

#[test]
fn strict_mode_ends_open_plain_connections() {
    let world = MeshLab::get();
    let [client, server, outsider] =
        ["client", "server", "outsider"].map(|name| world.pod_network(name));
    let (listener, to) = world.listen_behind_service("early");
    let open = |from| {
        let near = connect(from, (server.addresses[0], to[0].port()).into()).unwrap();
        let far = accept(&listener);
        assert_transmits(&far, &near, "hello");
        (near, far)
    };
    world.switch_mesh("disable");
    let from_before = open(&client);
    world.switch_mesh("enable");
    world.wait_for_encryption();
    let plain = open(&outsider);
    let mutual = open(&client);
    world.apply_traffic_policy(json!({"mutualTLS": "Strict"}));
    for (case, (mut near, _far)) in [("from before", from_before), ("an outsider's", plain)] {
        eventually(case, LIMIT, || near.write_all(b"x").err().ok_or_else(|| "open".to_owned()));
    }
    assert_transmits(&mutual.0, &mutual.1, "still there");
}

#[test]
fn garbage_ends_one_connection() {
    let world = MeshLab::get();
    let [client, server, outsider] =
        ["client", "server", "outsider"].map(|name| world.pod_network(name));
    let (listener, to) = world.listen_behind_service("bystander");
    let near = connect(&client, to[0]).unwrap();
    let far = accept(&listener);
    assert_transmits(&far, &near, "hello");
    let web = SocketAddr::new(server.addresses[0], WEB_PORT);
    let node = world.machine_network_and_ip("node-2").1;
    let noise = Vec::from_iter((0..20_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 9) as u8));
    let beginnings: [&[u8]; 5] = [
        b"",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET / HTTP/1.1\r\n",
        b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n",
    ];
    let [admin, metrics] = [ADMIN_PORT, METRICS_PORT].map(|port| SocketAddr::new(node, port));
    for (from, to) in [(&client, web), (&outsider, web), (&client, admin), (&client, metrics)] {
        step(&to.to_string());
        for beginning in beginnings {
            assert_garbage_closes_connection(
                connect(from, to).unwrap(),
                &[beginning, &noise].concat(),
            );
        }
    }
    assert_transmits(&near, &far, "still there");
    assert_eq!(client.run(|| fetch(web, "/")).unwrap(), "server\n");
}

fn assert_garbage_closes_connection(mut stream: TcpStream, garbage: &[u8]) {
    // A write error is ignored, because the peer may reset the connection at any time.
    let _ = stream.write_all(garbage).and_then(|()| stream.shutdown(Shutdown::Write));
    let ended = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(matches!(ended, Ok(_) | Err(ErrorKind::ConnectionReset)), "{ended:?}");
}
