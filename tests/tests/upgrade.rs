//! Upgrades three masters and three nodes one by one, and goes back, under load on a
//! Service, on cluster DNS and on the API.
//!
//! `TEST_OLD_PROGRAM` names the `skiff` of an earlier version. Without it both versions
//! are the same program, and the test shows that the restarts fail no request.

#![allow(clippy::unwrap_used)]

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use skiff_tests::{Lab, Load, Namespace, eventually, fetch, run, skiff, step};

const LIMIT: Duration = Duration::from_secs(60);

/// Together they send more than 1,000 requests a second on a quiet machine.
const CLIENTS_PER_NODE: usize = 3;

const WORKLOAD: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: skiff-example/busybox:latest
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - |
          hostname >/tmp/index.html; httpd -h /tmp
          until wget -qO- web >/dev/null 2>&1; do sleep 0.1; done; echo resolved
          while sleep 0.2; do wget -qO- web >/dev/null; done
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
"#;

#[test]
fn an_upgrade_and_the_way_back_fail_no_request() {
    let new = skiff(&[]).get_program().to_owned();
    let old = std::env::var_os("TEST_OLD_PROGRAM").unwrap_or_else(|| new.clone());
    let lab = Lab::planned();
    lab_with(&old, &lab, &["up", "--masters", "3", "--nodes", "3"]);
    let shop = Namespace::new(&lab, "shop");
    shop.kubectl_with("apply -f -", WORKLOAD).ok();
    shop.kubectl("rollout status daemonset/web --timeout=60s").ok();
    let (logs, quiet) = ("logs -l app=web", ["resolved"; 3].join("\n"));
    shop.wait("names on all nodes", logs, |said| said == quiet);
    let containers = || shop.kubectl("get pods -o jsonpath={..containerID}").ok();
    let before = containers();
    let address = shop.kubectl("get service web -o jsonpath={.spec.clusterIP}").ok();
    let loads = load_from_nodes(&lab, SocketAddr::new(address.parse().unwrap(), 80));

    let (begun, mut writes) = (Instant::now(), 0);
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            let machines = ["master-1", "master-2", "master-3", "node-1", "node-2", "node-3"];
            machines.iter().for_each(|machine| restart(&new, &lab, machine));
            machines.iter().rev().for_each(|machine| restart(&old, &lab, machine));
        });
        while !restarts.is_finished() {
            shop.kubectl(&format!("create serviceaccount write-{writes}")).ok();
            writes += 1;
        }
    });
    let (answered, failures): (Vec<u64>, Vec<_>) = loads.into_iter().map(Load::stop).unzip();
    let rate = answered.iter().sum::<u64>() as f64 / begun.elapsed().as_secs_f64();
    step(&format!("{rate:.0} requests a second and {writes} writes in {:.0?}", begun.elapsed()));

    assert_eq!(failures.concat(), [""; 0]);
    assert_eq!(shop.kubectl("get serviceaccounts").ok().matches("write-").count(), writes);
    assert_eq!(containers(), before, "no container was restarted");
    assert_eq!(shop.kubectl(logs).ok(), quiet, "no lookup failed");
}

/// Runs `skiff lab` of one version, which starts machines with the same version.
fn lab_with(program: &OsStr, lab: &Lab, arguments: &[&str]) {
    let mut command = Command::new(program);
    command.args(["lab", "--dir"]).arg(lab.path()).args(arguments);
    run(command, None).ok();
}

fn restart(program: &OsStr, lab: &Lab, machine: &str) {
    step(&format!("restart {machine} with {}", program.display()));
    lab.lab(&["stop", machine]).ok();
    // Unlike `start`, this waits until the machine is ready.
    lab_with(program, lab, &["up", "--masters", "3", "--nodes", "3"]);
}

fn load_from_nodes(lab: &Lab, service: SocketAddr) -> Vec<Load> {
    let nodes = lab.machines().into_iter().filter(|machine| machine["role"] == "node");
    // New threads inherit the network namespace.
    let start = move || async move {
        eventually("the service", LIMIT, || fetch(service, "/"));
        Ok(Load::start(service, CLIENTS_PER_NODE))
    };
    nodes
        .map(|node| skiff_lab::netns::run_in(node["namespace"].as_str().unwrap(), start).unwrap())
        .collect()
}
