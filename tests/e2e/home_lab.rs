//! Tests features that a small home cluster needs: scheduled backups, unsafe sysctls and custom DNS
//! names. The test also turns a node into a master that listens on only one address.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Background, Lab, eventually, run, skiff, step, words};

const LIMIT: Duration = Duration::from_secs(60);

/// A Python script for a DNS server on port 5353. The server responds to every query with the
/// address 192.0.2.7.
const NAME_SERVER: &str = "
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('', 5353))
print('listening', flush=True)
while True:
    query, client = server.recvfrom(512)
    question = query[12:query.index(0, 12) + 5]
    header = query[:2] + bytes.fromhex('8180 0001 0001 0000 0000')
    server.sendto(header + question + bytes.fromhex('c00c 0001 0001 00000005 0004 c0000207'), client)
";

#[test]
fn a_small_cluster_has_what_k3s_users_expect() {
    let backups = tempfile::tempdir().unwrap();
    let mut lab = Lab::planned();
    lab.set("SKIFF_BACKUP_DIR", backups.path().to_str().unwrap());
    lab.set("SKIFF_BACKUP_SCHEDULE", "@every 2s");
    lab.set("SKIFF_BACKUP_KEEP", "2");
    lab.set("SKIFF_BACKUP_VOLUMES", "1");
    lab.set("SKIFF_ALLOWED_UNSAFE_SYSCTLS", "net.core.somaxconn");
    lab.begin(1, 1);

    step("a pod sets an allowed sysctl");
    let sysctls = json!([{"name": "net.core.somaxconn", "value": "777"}]);
    let container = json!({"name": "c", "image": "skiff-example/busybox:latest",
        "imagePullPolicy": "Never", "command": ["sleep", "999"]});
    let spec = json!({"securityContext": {"sysctls": sysctls}, "containers": [container],
        "terminationGracePeriodSeconds": 0});
    lab.apply(&[
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}),
    ]);
    let read = words("exec p -- cat /proc/sys/net/core/somaxconn");
    lab.wait("the sysctl", LIMIT, &read, |value| value == "777");

    check_custom_dns_names(&lab);
    check_scheduled_backups(&lab, backups.path());
    check_node_becomes_master(&lab);
}

fn check_custom_dns_names(lab: &Lab) {
    step("custom DNS names and a stub zone");
    let server = start_on_machine(lab, "master-1", &["python3", "-c", NAME_SERVER]);
    assert_eq!(server.read(), "listening");
    let apply_dns_settings = |data: Value| {
        let metadata = json!({"name": "skiff-dns", "namespace": "kube-system"});
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        lab.kubectl_with(&["apply", "-f", "-"], &map.to_string())
    };
    let refused = apply_dns_settings(json!({"hosts": "nas.example 192.0.2.1"})).refused();
    assert!(refused.contains("data.hosts, line 1"), "{refused}");
    let zones = format!("corp.example {}:5353", machine_address(lab, "master-1"));
    apply_dns_settings(json!({"hosts": "192.0.2.1 nas.example", "stubZones": zones})).ok();
    for (name, ip) in [("nas.example.", "192.0.2.1"), ("git.corp.example.", "192.0.2.7")] {
        let lookup = ["exec", "p", "--", "nslookup", "-type=a", name];
        lab.wait(name, LIMIT, &lookup, |output| output.contains(ip));
    }
}

fn check_scheduled_backups(lab: &Lab, dir: &Path) {
    step("scheduled backups");
    let latest_backup = || {
        let output = skiff_status(lab, &["-o", "json"]);
        let status: Value = serde_json::from_str(&output).unwrap();
        let file = status["masters"][0]["backups"]["file"].as_str();
        file.map(str::to_owned).ok_or(status.to_string())
    };
    let early_backup = eventually("a backup", LIMIT, latest_backup);
    assert!(Path::new(&early_backup).starts_with(dir), "{early_backup}");
    eventually("the deletion of the early backup", LIMIT, || {
        if Path::new(&early_backup).exists() { Err("it exists".into()) } else { Ok(()) }
    });
    assert!(skiff_status(lab, &[]).contains("backup    master-1: "));
    let target = tempfile::tempdir().unwrap();
    let keys = lab.path().join("master-1/pki");
    let mut restore = skiff(&["restore", &latest_backup().unwrap(), "--data-dir"]);
    restore.arg(target.path()).arg("--pki").arg(keys);
    run(restore, None).ok();
    assert!(skiff_status(lab, &[]).contains(".volumes.tar"));

    step("a failure shows in an Event and a metric");
    let away = dir.with_extension("away");
    std::fs::rename(dir, &away).unwrap();
    std::fs::write(dir, "no directory").unwrap();
    lab.wait("the Event", LIMIT, &["get", "events"], |events| events.contains("BackupFailed"));
    let failed = r#"skiff_backup_failed{kind="volumes"} 1"#;
    lab.wait("the metric", LIMIT, &words("get --raw /metrics"), |metrics| metrics.contains(failed));
    std::fs::remove_file(dir).and_then(|()| std::fs::rename(away, dir)).unwrap();
}

fn check_node_becomes_master(lab: &Lab) {
    step("skiff up --join");
    let container = "get pod p -o jsonpath={.status.containerStatuses[0].containerID}";
    let before = lab.kubectl_line(container).ok();
    let mut create = skiff(&["token", "create", "--master", "--data-dir"]);
    create.arg(lab.path());
    let token = run(create, None).ok();
    let master_address = machine_address(lab, "master-1");
    let node_address = machine_address(lab, "node-1");
    let line = format!(
        "{} up --data-dir {} --join https://{master_address}:6443 --token {token} --bind-address \
         {node_address}",
        skiff(&[]).get_program().display(),
        lab.path().join("node-1").display(),
    );
    lab.lab(&["stop", "node-1"]).ok();
    let line = line + " --allowed-unsafe-sysctls net.*";
    let up = start_on_machine(lab, "node-1", &words(&line));
    assert!(up.read().starts_with("skiff: ready in"));
    eventually("two voters", LIMIT, || {
        let status = skiff_status(lab, &[]);
        if status.matches(" voter ").count() == 2 { Ok(()) } else { Err(status) }
    });
    lab.wait("exec", LIMIT, &words("exec p -- echo here"), |output| output == "here");
    assert_eq!(lab.kubectl_line(container).ok(), before);
    let listening = lab.exec("node-1", &["ss", "-Hltn"]).ok();
    for port in [6443, 10250] {
        assert!(listening.contains(&format!(" {node_address}:{port} ")), "{listening}");
    }

    step("the machine leaves the Raft group, and is only a node again");
    let mut remove = skiff(&["member", "remove", "2", "--data-dir"]);
    remove.arg(lab.path());
    run(remove, None).ok();
    up.stop();
    lab.lab(&["start", "node-1"]).ok();
    lab.wait("exec", LIMIT, &words("exec p -- echo again"), |output| output == "again");
}

/// Starts a command in the background on one of the lab's machines.
fn start_on_machine(lab: &Lab, machine: &str, program: &[&str]) -> Background {
    let mut command = skiff(&["lab", "--dir", lab.path().to_str().unwrap(), "exec", machine, "--"]);
    command.args(program);
    Background::start(command, b'\n')
}

fn machine_address(lab: &Lab, machine: &str) -> String {
    let found = lab.machines().into_iter().find(|entry| entry["name"] == machine).unwrap();
    found["address"].as_str().unwrap().to_owned()
}

fn skiff_status(lab: &Lab, flags: &[&str]) -> String {
    let mut command = skiff(&["status", "--data-dir"]);
    command.arg(lab.path()).args(flags);
    run(command, None).ok()
}
