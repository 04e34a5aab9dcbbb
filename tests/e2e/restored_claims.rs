//! Tests that two pods never write to a claim at the same time after a restore. The restore brings
//! back an old pod on one node, while a newer pod still uses the claim on another node.

use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Lab, run, skiff, step};

const LIMIT: Duration = Duration::from_secs(120);
/// The claims of the test. Each entry has the name, the storage class, the access mode, and the
/// node to which the claim's pod moves after the backup. The claim `static` uses a `hostPath`
/// volume. The lab shares that path with all nodes, like a network file system.
const CLAIMS: [[&str; 4]; 3] = [
    ["once", "shared", "ReadWriteOnce", "node-2"],
    ["many", "shared", "ReadWriteMany", "node-2"],
    ["static", "", "ReadWriteOnce", "node-3"],
];

/// Builds a pod that takes a lock on the claim's volume. The pod fails if another pod has the lock,
/// or was killed before it released the lock. After SIGTERM, the pod keeps running while the host
/// directory `gate` contains the file `closed`.
fn exclusive_writer_pod(claim: &str, node: &str, gate: &str) -> Value {
    let script = "mkdir /data/lock || exit; \
        trap 'while [ -e /gate/closed ]; do sleep 0.5; done; rmdir /data/lock; exit' TERM; \
        echo alone; sleep 3600 & wait";
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": claim},
        "spec": {
            "nodeName": node, "terminationGracePeriodSeconds": 600,
            "containers": [{
                "name": "c", "image": "skiff-example/busybox", "imagePullPolicy": "Never",
                "command": ["sh", "-c", format!("echo {node} >>/data/starts; {script}")],
                "volumeMounts": [{"name": "v", "mountPath": "/data"}, {"name": "g", "mountPath": "/gate"}],
            }],
            "volumes": [
                {"name": "v", "persistentVolumeClaim": {"claimName": claim}},
                {"name": "g", "hostPath": {"path": gate}},
            ],
        },
    })
}

#[test]
fn a_restored_pod_waits_for_late_and_newer_nodes() {
    let scratch = tempfile::tempdir().unwrap();
    let lab = Lab::up(2);
    let gate = scratch.path().to_str().unwrap();
    lab.lab(&["up", "--share", gate]).ok();
    let master = lab.path().join("master-1");
    let dir = master.to_str().unwrap();
    let file = format!("{gate}/backup");
    let wait_for_all_writers = || {
        for [claim, ..] in CLAIMS {
            lab.wait("the writer", LIMIT, &["logs", claim], |log| log == "alone");
        }
    };
    let wait_for_held_by = |expected: &[&str]| {
        let annotation_query = r"-o=jsonpath={.items[*].metadata.annotations.skiff\.dev/held-by}";
        lab.wait("the holds", LIMIT, &["get", "pv", annotation_query], |output| {
            let mut holders = Vec::from_iter(output.split_whitespace());
            holders.sort_unstable();
            holders == expected
        });
    };
    lab.apply(&[json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "static"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": gate}},
    })]);
    for [name, class, mode, _] in CLAIMS {
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"storageClassName": class, "accessModes": [mode],
                     "resources": {"requests": {"storage": "1Gi"}}},
        });
        lab.apply(&[claim, exclusive_writer_pod(name, "node-1", gate)]);
    }
    wait_for_all_writers();

    step("the pods move after the backup");
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    lab.exec("master-1", &[&program, "backup", "--volumes=false", &file, "--data-dir", dir]).ok();
    lab.kubectl_line("delete pods --all").ok();
    lab.lab(&["add"]).ok();
    lab.apply(&CLAIMS.map(|[claim, .., node]| exclusive_writer_pod(claim, node, gate)));
    wait_for_all_writers();
    std::fs::write(scratch.path().join("closed"), "").unwrap();

    step("a node that has not reported since the restore blocks all volumes");
    lab.lab(&["kill", "node-2", "master-1"]).ok();
    run(skiff(&["restore", &file, "--replace", "--data-dir", dir]), None).ok();
    lab.lab(&["start", "master-1"]).ok();
    wait_for_held_by(&["node-2", "node-2", "node-2,node-3=default/static"]);
    lab.wait("the reason", LIMIT, &["describe", "pod", "once"], |description| {
        description.contains("a restore")
    });

    step("each removed pod blocks only its own volume, also after the master restarts");
    lab.lab(&["kill", "master-1"]).ok();
    lab.lab(&["start", "master-1", "node-2"]).ok();
    wait_for_held_by(&["node-2=default/many", "node-2=default/once", "node-3=default/static"]);

    step("the restored pods start after the removed pods have exited");
    std::fs::remove_file(scratch.path().join("closed")).unwrap();
    wait_for_all_writers();
    for [claim, .., node] in CLAIMS {
        let starts = lab.kubectl(&["exec", claim, "--", "cat", "/data/starts"]).ok();
        assert_eq!(starts, format!("node-1\n{node}\nnode-1"), "{claim}");
    }
}
