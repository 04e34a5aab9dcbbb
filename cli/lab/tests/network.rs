//! Network of a lab, with real namespaces: machines reach each other, a
//! partition separates them, healing reconnects them, and removal leaves
//! nothing.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;

use skiff_lab::{Plan, Size, netns, switch};
use skiff_test_needs::{ROOT, scaled, skipped};

/// Removes the namespaces of a plan, even after a failed assertion.
struct Wired(Plan);

impl Drop for Wired {
    fn drop(&mut self) {
        let left: Vec<_> = switch::remove(&self.0);
        assert!(left.is_empty() || std::thread::panicking(), "{left:?}");
    }
}

fn pings(plan: &Plan, from: &str, to: &str) -> bool {
    let from = plan.machine(from).unwrap();
    let to = plan.machine(to).unwrap();
    // A refused connection proves that packets pass in both directions;
    // otherwise the attempt times out.
    let address = std::net::SocketAddr::new(to.address, 9);
    netns::run_in(&from.namespace, move || async move {
        let attempt = tokio::net::TcpStream::connect(address);
        let limit = scaled(std::time::Duration::from_millis(700));
        Ok(match tokio::time::timeout(limit, attempt).await {
            Ok(Err(error)) => error.kind() == std::io::ErrorKind::ConnectionRefused,
            Ok(Ok(_)) => true,
            Err(_) => false,
        })
    })
    .unwrap()
}

#[test]
fn the_network_is_created_partitioned_healed_and_removed() {
    if skipped(ROOT) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let wired = Wired(Plan::new(dir.path(), Size { masters: 1, nodes: 2, hollow: 0 }, 1).unwrap());
    let plan = &wired.0;
    switch::ensure(plan).unwrap();
    switch::ensure(plan).expect("a second call changes nothing");
    assert!(pings(plan, "node-1", "node-2"));
    assert!(pings(plan, "master-1", "node-1"));

    switch::partition(plan, &[plan.machine("node-2").unwrap()]).unwrap();
    assert!(!pings(plan, "node-1", "node-2"));
    assert!(!pings(plan, "node-2", "master-1"));
    assert!(pings(plan, "node-1", "master-1"), "those not named still talk");

    switch::heal(plan).unwrap();
    assert!(pings(plan, "node-1", "node-2"));

    let namespaces: Vec<String> =
        plan.machines.iter().map(|machine| machine.namespace.clone()).collect();
    drop(wired);
    let listed = Command::new("ip").args(["netns", "list"]).output().unwrap();
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    for name in namespaces {
        assert!(
            !listed.contains(&name) && !Path::new("/run/netns").join(&name).exists(),
            "{name} is left"
        );
    }
}
