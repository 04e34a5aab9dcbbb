//! Tests `skiff backup` on a running cluster, and `skiff restore` of that backup.

use std::path::Path;
use std::time::Duration;

use skiff_tests::{Footprint, Lab, Output, run, skiff, step};

const LIMIT: Duration = Duration::from_secs(60);

fn restore_backup(file: &Path, data_dir: &Path) -> Output {
    let mut command = skiff(&["restore", "--data-dir"]);
    command.arg(data_dir).arg(file);
    run(command, None)
}

#[test]
fn backup_and_restore() {
    let lab = Lab::up(1);
    let kubectl = |words: &str| lab.kubectl_line(words);
    let revision = || -> u64 {
        let list: serde_json::Value =
            serde_json::from_str(&kubectl("get --raw /api/v1/configmaps").ok()).unwrap();
        list["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
    };
    let data_dir = lab.path().join("master-1");
    let file = lab.path().join("state.backup");

    step("back up a running master");
    kubectl("create secret generic word --from-literal=word=TOP-SECRET").ok();
    kubectl("create configmap before --from-literal=a=1").ok();
    let path = file.to_str().unwrap();
    let dir = data_dir.to_str().unwrap();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let output = lab.exec("master-1", &[&program, "backup", path, "--data-dir", dir]).ok();
    assert!(output.starts_with("skiff: backup of ") && output.contains(path), "{output}");
    kubectl("create configmap after --from-literal=a=1").ok();
    let newest = revision();

    step("a backup of only the objects says so");
    let spare = tempfile::tempdir().unwrap();
    let objects = spare.path().join("objects");
    let mut command = skiff(&["backup", "--volumes=false", "--data-dir"]);
    command.arg(lab.path()).arg(&objects);
    let output = run(command, None);
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert!(output.stderr.contains("no files of volumes"), "{}", output.stderr);

    step("bad backups and targets are refused in one line");
    let damaged = spare.path().join("damaged");
    let mut content = std::fs::read(&objects).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    std::fs::write(&damaged, content).unwrap();
    for (file, target, expected) in [
        (&file, &data_dir, "in use"),
        (&file, &spare.path().join("new"), "--pki"),
        (&damaged, &data_dir, "damaged"),
        (&data_dir.join("admin.kubeconfig"), &data_dir, "not a backup"),
    ] {
        let refused = restore_backup(file, target).refused();
        assert!(
            refused.contains(expected) && refused.lines().count() == 1,
            "{expected}: {refused}"
        );
    }

    step("restore after the loss of the store");
    lab.lab(&["stop", "master-1"]).ok();
    let refused = restore_backup(&file, &data_dir).refused();
    assert!(refused.contains("holds a store already"), "{refused}");
    std::fs::rename(data_dir.join("store"), lab.path().join("store.1")).unwrap();
    let output = restore_backup(&file, &data_dir).ok();
    assert!(output.starts_with("skiff: restored "), "{output}");
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("the master serves", LIMIT, &["get", "configmap", "before", "-o", "name"], |output| {
        output == "configmap/before"
    });
    let missing = kubectl("get configmap after").refused();
    assert!(missing.contains("NotFound"), "{missing}");
    let word = kubectl("get secret word -o jsonpath={.data.word}").ok();
    assert_eq!(word, "VE9QLVNFQ1JFVA==");
    assert!(revision() > newest, "{} after {newest}", revision());

    step("the node reconnects");
    kubectl("create configmap again --from-literal=a=1").ok();
    kubectl("wait --for=condition=Ready node/node-1 --timeout=60s").ok();

    step("a second restore of the file uses new revisions, too");
    let newest = revision();
    lab.lab(&["stop", "master-1"]).ok();
    std::fs::rename(data_dir.join("store"), lab.path().join("store.2")).unwrap();
    restore_backup(&file, &data_dir).ok();
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("the master serves", LIMIT, &["get", "--raw", "/readyz"], |_| true);
    assert!(revision() > newest + 1000, "{} after {newest}", revision());
}

#[test]
fn a_node_that_the_backup_lacks_registers_again() {
    let before = Footprint::take();
    let lab = Lab::up(1);
    let data_dir = lab.path().join("master-1");
    let file = lab.path().join("state.backup");
    let wait_until_registered = |what| {
        lab.wait(what, LIMIT, &["get", "nodes", "-o", "name"], |output| output == "node/node-1");
        lab.kubectl(&["wait", "--for=condition=Ready", "node/node-1", "--timeout=60s"]).ok();
    };
    lab.lab(&["stop", "node-1"]).ok();
    lab.kubectl(&["delete", "node", "node-1"]).ok();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let path = file.to_str().unwrap();
    let dir = data_dir.to_str().unwrap();
    lab.exec("master-1", &[&program, "backup", path, "--data-dir", dir]).ok();
    lab.lab(&["start", "node-1"]).ok();
    wait_until_registered("the node joins after the backup");

    lab.lab(&["stop", "master-1"]).ok();
    std::fs::rename(data_dir.join("store"), lab.path().join("store.1")).unwrap();
    restore_backup(&file, &data_dir).ok();
    lab.lab(&["start", "master-1"]).ok();
    wait_until_registered("the node is back without a restart");
    drop(lab);
    Footprint::take().assert_unchanged_since(&before);
}
