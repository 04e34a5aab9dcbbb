//! Tests that only a certificate gives a client an identity in the mesh. Forged addresses, packet
//! marks and headers do not.

use std::io::Write;
use std::net::{SocketAddr, TcpListener};

use serde_json::json;
use skiff_api::mesh::spiffe_id;
use skiff_tests::{Sandbox, scaled, words};
use socket2::{Domain, Socket, Type};

use super::world::{LIMIT, MeshLab, WEB_PORT, accept, connect, wait_for_refusal};

/// The packet mark of the mesh proxy's outbound sockets.
const OUTBOUND_MARK: u32 = 0x751;
/// The packet mark of replies to the mesh proxy.
const REPLY_MARK: u32 = 0x752;
/// The IP time to live (TTL) that the mesh proxy sets on its sockets.
const TTL: u32 = 192;

#[test]
fn marks_addresses_and_headers_give_no_identity() {
    let world = MeshLab::get();
    let [client, server, outsider] =
        ["client", "server", "outsider"].map(|name| world.pod_network(name));
    let direct = (server.addresses[0], WEB_PORT).into();
    let service = world.service_addresses("server", WEB_PORT)[0];

    // An SNAT rule on the node gives the outsider's packets the client's address. With SNAT, even
    // the replies reach the outsider.
    let real = outsider.addresses[0];
    let forged = client.addresses[0];
    let table = format!(
        "add table ip forgery {{ chain sent {{ type nat hook postrouting priority 90; \
         ip saddr {real} snat to {forged}; }}; }}"
    );
    world.lab.exec("node-2", &["nft", &table]).ok();
    let listener = server.run(|| TcpListener::bind((server.addresses[0], 0)).unwrap());
    let _open = connect(&outsider, listener.local_addr().unwrap()).unwrap();
    assert_eq!(accept(&listener).peer_addr().unwrap().ip(), forged);

    world.apply_traffic_policy(
        json!({"authorization": {"allow": [{"serviceAccounts": ["client"]}]}}),
    );
    wait_for_refusal(&outsider, direct, "403");
    let node = world.machine_network_and_ip("node-2").0;
    for (case, from, to, mark, status) in [
        ("the account itself", &client, direct, None, "200"),
        ("its pod without its certificate", &client, direct, Some(OUTBOUND_MARK), "403"),
        ("its address", &outsider, direct, None, "403"),
        ("its address and the mesh's mark", &outsider, direct, Some(OUTBOUND_MARK), "403"),
        ("the mark of replies", &outsider, direct, Some(REPLY_MARK), "403"),
        ("the address of probes", &node, direct, None, "403"),
        ("another member", &server, service, None, "403"),
    ] {
        let answer = claim_to_be_client(from, to, mark);
        assert_eq!(answer.split(' ').nth(1), Some(status), "{case}: {answer}");
    }
    world.lab.exec("node-2", &words("nft delete table ip forgery")).ok();
}

fn claim_to_be_client(from: &Sandbox, to: SocketAddr, mark: Option<u32>) -> String {
    let mut socket = from.run(|| Socket::new(Domain::IPV4, Type::STREAM, None).unwrap());
    if let Some(mark) = mark {
        socket.set_mark(mark).unwrap();
        socket.set_ttl_v4(TTL).unwrap();
    }
    socket.connect_timeout(&to.into(), scaled(LIMIT)).unwrap();
    socket.set_read_timeout(Some(scaled(LIMIT))).unwrap();
    let id = spiffe_id("default", "client");
    let claims = format!("X-Forwarded-Client-Cert: URI={id}\r\nl5d-client-id: {id}");
    socket.write_all(format!("GET / HTTP/1.0\r\n{claims}\r\n\r\n").as_bytes()).unwrap();
    std::io::read_to_string(socket).unwrap()
}
