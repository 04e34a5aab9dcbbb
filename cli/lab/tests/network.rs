//! Tests a lab's network with real network namespaces. Machines must reach each other, a partition
//! must separate them, and healing must reconnect them. The removal must leave nothing behind.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;

use skiff_lab::{Plan, Size, netns, switch};
use skiff_test_needs::{ROOT, scaled, skipped};

/// Removes the namespaces of a plan, even after a failed assertion.
struct NamespaceCleanup(Plan);

impl Drop for NamespaceCleanup {
    fn drop(&mut self) {
        let errors: Vec<_> = switch::remove(&self.0);
        assert!(errors.is_empty() || std::thread::panicking(), "{errors:?}");
    }
}

fn can_reach(plan: &Plan, from: &str, to: &str) -> bool {
    let from = plan.machine(from).unwrap();
    let to = plan.machine(to).unwrap();
    // A refused connection proves that packets pass in both directions. If packets do not pass, the
    // attempt times out.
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
    let cleanup = NamespaceCleanup(
        Plan::new(dir.path(), Size { masters: 1, nodes: 2, hollow: 0 }, 1).unwrap(),
    );
    let plan = &cleanup.0;
    switch::ensure(plan).unwrap();
    switch::ensure(plan).expect("a second call changes nothing");
    assert!(can_reach(plan, "node-1", "node-2"));
    assert!(can_reach(plan, "master-1", "node-1"));

    switch::partition(plan, &[plan.machine("node-2").unwrap()]).unwrap();
    assert!(!can_reach(plan, "node-1", "node-2"));
    assert!(!can_reach(plan, "node-2", "master-1"));
    assert!(can_reach(plan, "node-1", "master-1"), "those not named still talk");

    switch::heal(plan).unwrap();
    assert!(can_reach(plan, "node-1", "node-2"));

    let namespaces: Vec<String> =
        plan.machines.iter().map(|machine| machine.namespace.clone()).collect();
    drop(cleanup);
    let listed = Command::new("ip").args(["netns", "list"]).output().unwrap();
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    for name in namespaces {
        assert!(
            !listed.contains(&name) && !Path::new("/run/netns").join(&name).exists(),
            "{name} is left"
        );
    }
}
