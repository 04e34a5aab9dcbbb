//! Tests a single `skiff up` in a network namespace. There, the node itself is also the load
//! balancer, the DNS server and the API server.

use std::process::Command;
use std::time::Duration;

use serde_json::json;
use skiff_lab::netns;
use skiff_tests::{Cluster, run, scaled, step};

use super::load_balancers::{fetch_page, run_in_namespace};
use super::{
    SERVE_NAME_SCRIPT, list_manifest, load_balancer_manifest, network_policy_manifest,
    pod_manifest, wait_until, words,
};

const NODE_ADDRESS: &str = "192.0.2.10";

struct Machine(String);

impl Machine {
    fn shell(&self, script: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", script]);
        run_in_namespace(&self.0, || run(command, None)).ok()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        netns::remove(&self.0).unwrap_or_else(|error| eprintln!("clean-up failed: {error}"));
    }
}

#[test]
fn the_node_serves_balancers_and_obeys_egress_rules() {
    let machine = Machine(format!("skifft-traffic-{}", std::process::id()));
    netns::ensure(&machine.0).unwrap();
    machine.shell(&format!(
        "ip link add eth0 type veth peer name end0
         for link in lo end0 eth0; do ip link set $link up; done
         ip address add {NODE_ADDRESS}/24 dev eth0; ip route add default dev eth0"
    ));
    let mut cluster = Cluster::up_in(&machine.0);
    let apply =
        |objects: &[_]| cluster.kubectl_with(&words("apply -f -"), &list_manifest(objects)).ok();
    apply(&[
        pod_manifest("web", "solo", SERVE_NAME_SCRIPT),
        load_balancer_manifest("web", json!({})),
    ]);
    wait_until("the node's address", || fetch_page(&machine.0, NODE_ADDRESS).is_some());

    let connect = format!("exec web -- nc -w {}", scaled(Duration::from_secs(1)).as_secs());
    let reaches = |to: &str| cluster.kubectl(&words(&format!("{connect} {to} -e true"))).code == 0;
    let node = format!("{NODE_ADDRESS}/32");
    // Each case has the egress rules, and whether they allow connections to the API server and to
    // DNS.
    let cases = [
        (json!([]), [false, false]),
        (
            json!([{"to": [{"ipBlock": {"cidr": node}}], "ports": [{"port": cluster.port()}]}]),
            [true, false],
        ),
        (json!([{"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": [node]}}]}]), [false, true]),
    ];
    for (rules, expected) in cases {
        step(&format!("egress {rules}"));
        apply(&[network_policy_manifest("web", "Egress", rules)]);
        wait_until("in force", || ["10.96.0.1 443", "10.96.0.10 53"].map(reaches) == expected);
        wait_until("a pod reaches itself through its Service", || {
            reaches(&format!("{NODE_ADDRESS} 80"))
        });
        wait_until("replies to the node pass", || fetch_page(&machine.0, NODE_ADDRESS).is_some());
    }

    cluster.down().ok();
    assert_eq!(machine.shell("nft list tables"), "");
}
