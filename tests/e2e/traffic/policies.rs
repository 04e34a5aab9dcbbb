//! Tests NetworkPolicies on real nodes. The tests in `network/policy/tests/` cover the meaning of
//! each field.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Lab, Sandbox, scaled, step};

use super::{
    LIMIT, SERVE_NAME_SCRIPT, apply, dual_stack_lab, network_policy_manifest, pod_manifest,
    skiffctl, wait_until, words,
};

#[test]
fn policies_hold_through_changes_and_faults() {
    let lab = dual_stack_lab(2);
    let has_table = || lab.exec("node-1", &words("nft list tables")).ok().contains("skiff-policy");
    apply(
        &lab,
        &[
            pod_manifest("server", "node-1", SERVE_NAME_SCRIPT),
            pod_manifest("client", "node-2", SERVE_NAME_SCRIPT),
        ],
    );
    let [server, client] = ["server", "client"].map(|name| Sandbox::of(&lab, name));
    assert_eq!(server.addresses.len(), 2);
    let connectivity_is = |allowed: bool| {
        server.addresses.iter().all(|ip| {
            let connect = || {
                TcpStream::connect_timeout(&(*ip, 8080).into(), scaled(Duration::from_millis(300)))
            };
            client.run(connect).is_ok() == allowed
        })
    };
    wait_until("open without policies", || connectivity_is(true));
    assert!(!has_table());

    step("a new policy resets open connections");
    let listener = server.run(|| TcpListener::bind("[::]:9000").unwrap());
    let open = |ip: &_| {
        (client.run(|| TcpStream::connect((*ip, 9000)).unwrap()), listener.accept().unwrap().0)
    };
    let [(out, _server_end), (_client_end, back)] =
        [0, 1].map(|family_index| open(&server.addresses[family_index]));
    let friends = json!([{"from": [{"podSelector": {"matchLabels": {"friend": "yes"}}}]}]);
    apply(&lab, &[network_policy_manifest("server", "Ingress", friends)]);
    wait_until("denied", || connectivity_is(false));
    for mut stream in [out, back] {
        stream.set_read_timeout(Some(scaled(LIMIT))).unwrap();
        stream.write_all(b"x").unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
    assert_explained(&lab, "server:8080", "no rule matches in default/server");

    step("labels of a pod on another node");
    lab.kubectl(&words("label pod client friend=yes")).ok();
    wait_until("allowed", || connectivity_is(true));
    let by_address = format!("[{}]:8080/tcp", server.addresses[1]);
    assert_explained(&lab, &by_address, "policy default/server, rule spec.ingress[0]");
    for (to, error) in [("server", "is not HOST:PORT"), ("nobody:80", "no Service or running pod")]
    {
        assert!(skiffctl(&lab, &format!("why connect client {to}")).refused().contains(error));
    }
    lab.kubectl(&words("label pod client friend-")).ok();
    wait_until("denied again", || connectivity_is(false));

    step("a restart of the agent opens no gap");
    lab.lab(&words("kill node-1")).ok();
    assert!(connectivity_is(false));
    // A rule gets a new nftables handle when it is loaded again, so the handles show when the agent
    // has reloaded the rules.
    let handles = || lab.exec("node-1", &words("nft -a list chain inet skiff-policy deny")).ok();
    let old = handles();
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| {
            lab.lab(&words("start node-1")).ok();
            wait_until("reloaded", || handles() != old);
        });
        while !restart.is_finished() {
            assert!(connectivity_is(false));
        }
    });
    assert!(connectivity_is(false));

    step("flushed rules come back");
    lab.exec("node-1", &words("nft flush ruleset")).ok();
    wait_until("restored", has_table);
    assert!(connectivity_is(false));

    first_packets_are_denied(&lab, &client);
    nodes_read_only_identities(&lab);

    step("the table goes with the last policy");
    lab.kubectl(&words("delete networkpolicies --all")).ok();
    wait_until("open again", || !has_table() && connectivity_is(true));
}

#[track_caller]
fn assert_explained(lab: &Lab, to: &str, reason: &str) {
    // Repeat the command, because it does not wait for the packet counters of a slow node.
    wait_until("counted", || {
        let output = skiffctl(lab, &format!("why connect client {to} -o json")).ok();
        let answer: Value = serde_json::from_str(&output).unwrap();
        let ingress = &answer["endpoints"][0]["checks"][1];
        assert_eq!(ingress["reason"], reason);
        ingress["packets"].as_u64() > Some(0)
    });
}

/// Checks that a policy already applies to the first packet of a new pod. Each round starts 10
/// pods, so `FIRST_PACKET_ROUNDS=100` starts 1,000 pods.
fn first_packets_are_denied(lab: &Lab, target: &Sandbox) {
    step("pods whose first act is forbidden");
    let [forbidden, allowed] = [9001, 9002].map(|port| {
        let listener = target.run(|| TcpListener::bind(("::", port)).unwrap());
        listener.set_nonblocking(true).unwrap();
        listener
    });
    let script = format!("nc -w 1 {0} 9001; nc {0} 9002; exec sleep 600", target.addresses[0]);
    for round in 0..std::env::var("FIRST_PACKET_ROUNDS").map_or(1, |text| text.parse().unwrap()) {
        let app = format!("early{round}");
        let mut objects =
            vec![network_policy_manifest(&app, "Egress", json!([{"ports": [{"port": 9002}]}]))];
        objects
            .extend((0..10).map(|n| {
                pod_manifest(&format!("{app}-{n}"), ["node-1", "node-2"][n % 2], &script)
            }));
        apply(lab, &objects);
        (0..10).for_each(|_| wait_until("the allowed second act", || allowed.accept().is_ok()));
        assert_eq!(forbidden.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        lab.kubectl(&words(&format!("delete pods -l app={app}"))).ok();
    }
}

fn nodes_read_only_identities(lab: &Lab) {
    step("nodes see no commands of other nodes' pods");
    let get =
        |path: &str, user: &str| lab.kubectl(&words(&format!("get --raw {path} --as {user}")));
    let path = "/apis/network.skiff.dev/v1/podidentities";
    let node = "system:node:node-1 --as-group system:nodes";
    for query in ["", "?watch=true&timeoutSeconds=1"] {
        let output = get(&format!("{path}{query}"), node).ok();
        assert!(output.contains(r#""app":"client""#) && !output.contains("httpd"), "{output}");
    }
    assert!(get("/api/v1/pods", node).refused().contains("Forbidden"));
    assert!(get(path, "somebody").refused().contains("Forbidden"));
}
