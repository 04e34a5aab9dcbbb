//! Tests a rolling upgrade of three masters and three nodes, and then the downgrade to the old
//! version.
//!
//! Meanwhile, the test sends requests to a Service, to cluster DNS, to the API, and to an Ingress,
//! both through the gateway's Service and through a node's port. No request may fail. Volumes must
//! keep their files. Nodes must recognize their cluster, also after an old backup is restored.
//!
//! `make upgrade` sets `TEST_OLD_PROGRAM` to the `skiff` binary of the released commit. If the
//! variable is not set, both versions are the same binary, and the test shows only that restarts
//! cause no failed requests.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use skiff_tests::{Lab, Load, Namespace, eventually, fetch, run, skiff, step};

use crate::cluster_id::{POD_WITH_CLAIM, bootstrap_new_cluster, wait_for_log_line};

const LIMIT: Duration = Duration::from_secs(60);
const MACHINES: [&str; 6] = ["master-1", "master-2", "master-3", "node-1", "node-2", "node-3"];

/// The number of requests per second that each node sends to the Service `web`.
const SERVICE_RATE: u32 = 350;
const INGRESS_RATE: u32 = 50;
/// The lower request rate that replaces `SERVICE_RATE` if the old and the new binary are the same.
/// The full rate keeps two CPU cores busy.
const RESTART_RATE: u32 = 100;
/// The pause between two writes to the API. Each write starts a new `kubectl` process.
const WRITE_PAUSE: Duration = Duration::from_millis(200);

/// A DaemonSet and its Service. Each pod runs a web server, and a container that calls the Service
/// by name in a loop. The server is a simple Python loop, because `httpd` forks for each request
/// and is too slow.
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
        image: skiff-example/python:latest
        imagePullPolicy: Never
        command:
        - python3
        - -c
        - |
          import contextlib, socket
          server = socket.create_server(("", 80))
          while True:
              with server.accept()[0] as client, contextlib.suppress(OSError):
                  client.recv(4096)
                  client.sendall(b"HTTP/1.0 200 OK\r\n\r\nweb")
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1, timeoutSeconds: 10}
      - name: lookups
        image: skiff-example/busybox:latest
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - |
          until wget -qO- web >/dev/null 2>&1; do sleep 0.1; done; echo resolved
          while sleep 0.05; do wget -qO- web >/dev/null; touch /tmp/turn; done
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
"#;

#[test]
fn an_upgrade_and_the_way_back_fail_no_request() {
    let new_binary = skiff(&[]).get_program().to_owned();
    let old_binary = std::env::var_os("TEST_OLD_PROGRAM").unwrap_or_else(|| new_binary.clone());
    let lab = Lab::planned();
    lab_up_with_binary(&old_binary, &lab);
    let shop = Namespace::new(&lab, "shop");
    shop.kubectl_with("apply -f -", WORKLOAD).ok();
    shop.kubectl("rollout status daemonset/web --timeout=60s").ok();
    let logs = "logs -l app=web -c lookups";
    let logs_without_errors = ["resolved"; 3].join("\n");
    shop.wait("names on all nodes", logs, |output| output == logs_without_errors);
    append_to_volume_file(&lab, "old", "first");
    let backup = lab.path().with_file_name("backup").to_str().unwrap().to_owned();
    let master = lab.path().join("master-1").to_str().unwrap().to_owned();
    // Back up only the objects. An earlier release does that anyway, and ignores the variable.
    let only_objects = ["env", "SKIFF_VOLUMES=false"];
    let back_up = [old_binary.to_str().unwrap(), "backup", &backup, "--data-dir", &master];
    lab.exec("master-1", &[&only_objects[..], &back_up[..]].concat()).ok();
    let containers = || shop.kubectl("get pods -o jsonpath={..containerID}").ok();
    let before = containers();
    let rate = if old_binary == new_binary { RESTART_RATE } else { SERVICE_RATE };
    let mut targets = vec![(service_address(&lab, "shop", "web"), rate)];
    // Test the Ingress only if the old version has a gateway. Skiff's first release has none.
    let has_gateway = old_binary == new_binary || shop.kubectl("get ingressclass skiff").code == 0;
    if has_gateway {
        shop.kubectl("create ingress web --rule=test/*=web:80").ok();
        targets.push((service_address(&lab, "kube-system", "skiff-ingress"), INGRESS_RATE));
        run_gateway_rollout_command(&lab, "status");
        let node = lab.machines().into_iter().find(|machine| machine["name"] == "node-1").unwrap();
        let address = node["address"].as_str().unwrap().parse().unwrap();
        targets.push((SocketAddr::new(address, 80), INGRESS_RATE));
    }
    let loads = Vec::from_iter(
        targets.into_iter().flat_map(|target| start_load_on_each_node(&lab, target)),
    );

    let begun = Instant::now();
    let mut writes = 0;
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            MACHINES.iter().for_each(|machine| restart_with_binary(&new_binary, &lab, machine));
            assert_eq!(append_to_volume_file(&lab, "old", "upgraded"), "first\nupgraded");
            append_to_volume_file(&lab, "new", "first");
            if has_gateway {
                // Restart the gateway's pods, as Skiff would do if the version number of the nodes
                // had changed.
                run_gateway_rollout_command(&lab, "restart");
                run_gateway_rollout_command(&lab, "status");
            }
            MACHINES
                .iter()
                .rev()
                .for_each(|machine| restart_with_binary(&old_binary, &lab, machine));
        });
        while !restarts.is_finished() {
            shop.kubectl(&format!("create serviceaccount write-{writes}")).ok();
            writes += 1;
            std::thread::sleep(WRITE_PAUSE);
        }
    });
    let (answered, failures): (Vec<u64>, Vec<_>) = loads.into_iter().map(Load::stop).unzip();
    let rate = answered.iter().sum::<u64>() as f64 / begun.elapsed().as_secs_f64();
    step(&format!("{rate:.0} requests a second and {writes} writes in {:.0?}", begun.elapsed()));

    assert_eq!(failures.concat(), [""; 0]);
    assert_eq!(shop.kubectl("get serviceaccounts").ok().matches("write-").count(), writes);
    assert_eq!(containers(), before, "no container was restarted");
    assert_eq!(shop.kubectl(logs).ok(), logs_without_errors, "no lookup failed");
    assert_eq!(append_to_volume_file(&lab, "old", "back"), "first\nupgraded\nback");
    assert_eq!(append_to_volume_file(&lab, "new", "back"), "first\nback");

    step("the nodes learnt their cluster's ID during the upgrade, and refuse a new cluster");
    let nodes = &MACHINES[3..];
    lab.lab(&[&["stop"], &MACHINES[..]].concat()).ok();
    bootstrap_new_cluster(&lab);
    lab.lab(&[&["start"], nodes].concat()).ok();
    for node in nodes {
        wait_for_log_line(&lab, node, "`skiff move-node ");
    }

    step("the nodes accept a cluster that is restored from the old version's backup");
    lab.lab(&["stop", "master-1"]).ok();
    std::fs::rename(format!("{master}/store"), lab.path().with_file_name("founded")).unwrap();
    run(skiff(&["restore", &backup, "--data-dir", &master]), None).ok();
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("the restored master", LIMIT, &["get", "--raw", "/readyz"], |_| true);
    assert_eq!(append_to_volume_file(&lab, "old", "restored"), "first\nupgraded\nback\nrestored");
    assert_eq!(containers(), before, "no container was restarted");
}

/// Starts a new pod that mounts the claim `name`, and appends `line` to a file on the volume.
/// Returns the whole content of that file.
fn append_to_volume_file(lab: &Lab, name: &str, line: &str) -> String {
    lab.kubectl(&["delete", "pod", name, "--ignore-not-found", "--timeout=60s"]).ok();
    lab.kubectl_with(&["apply", "-f", "-"], &POD_WITH_CLAIM.replace("keeper", name)).ok();
    lab.wait("the volume's pod", LIMIT, &["exec", name, "--", "true"], |_| true);
    let script = format!("echo {line} >> /data/file; cat /data/file");
    lab.kubectl(&["exec", name, "--", "sh", "-c", &script]).ok()
}

/// Runs `skiff lab up` with the given `skiff` binary. The machines that this command starts run the
/// same binary.
fn lab_up_with_binary(program: &OsStr, lab: &Lab) {
    let mut command = Command::new(program);
    command.args(["lab", "--dir"]).arg(lab.path()).args(["up", "--masters", "3", "--nodes", "3"]);
    run(command, None).ok();
}

fn restart_with_binary(program: &OsStr, lab: &Lab, machine: &str) {
    step(&format!("restart {machine} with {}", program.display()));
    lab.lab(&["stop", machine]).ok();
    lab_up_with_binary(program, lab);
    eventually("all machines", LIMIT, || {
        let unready = lab.machines().into_iter().find(|machine| machine["ready"] != true);
        unready.map_or(Ok(()), |machine| Err(machine.to_string()))
    });
    if machine.starts_with("node") {
        wait_for_dns_lookup(lab, machine);
    }
}

/// Waits until the pod on `node` has finished one more DNS lookup. If the restart interrupted a
/// lookup, the pod retries that lookup after 5 seconds, and this function waits for the retry too.
fn wait_for_dns_lookup(lab: &Lab, node: &str) {
    let on_node = format!("--field-selector=spec.nodeName={node}");
    let pod = lab.kubectl(&["-n", "shop", "get", "pods", "-o", "name", &on_node]).ok();
    let wait_script = "rm -f /tmp/turn; until [ -e /tmp/turn ]; do sleep 0.05; done";
    let exec = ["-n", "shop", "exec", &pod, "-c", "lookups", "--", "sh", "-c", wait_script];
    eventually("a lookup", LIMIT, || lab.kubectl(&exec).result());
}

fn run_gateway_rollout_command(lab: &Lab, verb: &str) {
    let line = ["-n", "kube-system", "rollout", verb, "daemonset/skiff-gateway"];
    // Give `rollout status` a timeout, so that the test fails instead of waiting forever for a
    // stuck rollout.
    let limit = (verb == "status").then_some("--timeout=120s");
    lab.kubectl(&Vec::from_iter(line.into_iter().chain(limit))).ok();
}

fn service_address(lab: &Lab, namespace: &str, name: &str) -> SocketAddr {
    let line = ["-n", namespace, "get", "service", name, "-o", "jsonpath={.spec.clusterIP}"];
    let address = eventually(name, 2 * LIMIT, || lab.kubectl(&line).result());
    SocketAddr::new(address.parse().unwrap(), 80)
}

fn start_load_on_each_node(lab: &Lab, (target, rate): (SocketAddr, u32)) -> Vec<Load> {
    let nodes = lab.machines().into_iter().filter(|machine| machine["role"] == "node");
    // The threads that `Load::start` creates inherit the node's network namespace, so their
    // requests come from that node.
    let start = move || async move {
        eventually("the service", LIMIT, || fetch(target, "/"));
        Ok(Load::start(target, 3, rate))
    };
    nodes
        .map(|node| skiff_lab::netns::run_in(node["namespace"].as_str().unwrap(), start).unwrap())
        .collect()
}
