//! Tests the full load of the policy table when the table exists already, as it does after a
//! restart of the agent.

use std::process::Command;

use serde_json::json;
use skiff_network_policy::{Kind, Table, View};
use skiff_test_needs::{ROOT, skipped};

use crate::cache::pod;
use crate::generate::NODES;
use crate::network::{Namespace, test_node};

fn nft(command: &str) -> String {
    let output = Command::new("nft").args(["--handle", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Loads the rules for one policy and this number of pods, as an agent does when it starts. Returns
/// the listing of the table.
async fn start_agent(pod_count: usize) -> String {
    let mut view = View::default();
    for host in 0..pod_count {
        view.put(Kind::Pod, &pod(NODES[0], host, true));
    }
    let friends = json!([{"podSelector": {"matchLabels": {"friend": "true"}}}]);
    let policy = json!({
        "metadata": {"namespace": "a", "name": "friends"},
        "spec": {"policyTypes": ["Ingress"], "ingress": [{"from": friends}]},
    });
    view.put(Kind::Policy, &policy);
    Table::new(test_node(NODES[0])).sync(&mut view).await.unwrap();
    nft("list table inet skiff-policy")
}

/// Returns the lines that declare chains and maps. Each line ends with a handle, which is a number
/// that the kernel assigns when it creates the object.
fn chains_and_maps(listing: &str) -> Vec<&str> {
    let lines = listing.lines().map(str::trim);
    lines.filter(|line| line.starts_with("chain ") || line.starts_with("map ")).collect()
}

/// Returns the content of a listing without handles, and in a form that does not depend on the
/// order of its objects.
fn content(listing: &str) -> Vec<&str> {
    let lines = listing.lines().map(|line| line.split(" # handle").next().unwrap());
    let mut parts: Vec<_> =
        lines.flat_map(|line| line.split([',', '{', '}'])).map(str::trim).collect();
    parts.sort_unstable();
    parts
}

#[tokio::test]
async fn a_restart_keeps_the_chains_and_maps() {
    if skipped(ROOT) {
        return;
    }
    let _router = Namespace::router();
    let first = start_agent(2).await;
    assert!(first.contains("chain ingress-pod/skiff1"), "{first}");

    for _ in 0..2 {
        let again = start_agent(2).await;
        assert_eq!(chains_and_maps(&again), chains_and_maps(&first));
        assert_eq!(content(&again), content(&first));
    }
}

#[tokio::test]
async fn a_restart_removes_old_pods_and_undoes_the_changes_of_other_programs() {
    if skipped(ROOT) {
        return;
    }
    let _router = Namespace::router();
    let first = start_agent(2).await;
    start_agent(3).await;
    assert_eq!(content(&start_agent(2).await), content(&first));

    for change in [
        "flush table TABLE",
        "flush map TABLE ingress-pods",
        "add table TABLE { flags dormant; }",
        "insert rule TABLE forward accept",
        "add set TABLE stale { type ipv4_addr; }",
        "add chain TABLE forward { type filter hook forward priority 10; policy drop; }",
        "flush table TABLE; delete chain TABLE forward; add chain TABLE forward",
        "flush table TABLE; delete chain TABLE deny; \
         add chain TABLE deny { type filter hook input priority 0; }",
        "flush table TABLE; delete set TABLE cache-ip-tcp; \
         add set TABLE cache-ip-tcp { type mark; }",
    ] {
        nft(&change.replace("TABLE", "inet skiff-policy"));
        assert_eq!(content(&start_agent(2).await), content(&first), "{change}");
    }
}
