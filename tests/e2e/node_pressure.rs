//! Tests that the agent evicts pods when the node's disk is nearly full. The eviction must also
//! work while the API server is down.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use skiff_tests::{Lab, SmallDisk, eventually, step};

const MIB: usize = 1 << 20;
/// The size of the node's disk, in MiB.
const DISK_MIB: u32 = 400;
/// The agent evicts pods when the free disk space falls below this threshold.
const EVICTION_THRESHOLD: &str = "nodefs.available<200Mi";

/// Returns the manifest of a pod with an `emptyDir` volume. `request` is the amount of
/// `ephemeral-storage` that the pod requests.
fn pod_with_scratch_volume(name: &str, request: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sleep, \"3600\"]
    resources: {{requests: {{ephemeral-storage: {request}}}}}
    volumeMounts: [{{name: scratch, mountPath: /scratch}}]
  volumes: [{{name: scratch, emptyDir: {{}}}}]
"
    )
}

/// Writes a file of the given size into `dir`, which is the directory of a pod's volume.
fn write_file_of_size(dir: &Path, mebibytes: usize) {
    let mut file = File::create(dir.join("file")).unwrap();
    for _ in 0..mebibytes {
        file.write_all(&vec![b'x'; MIB]).unwrap();
    }
}

fn wait_until(what: &str, check: impl Fn() -> Result<(), String>) {
    eventually(what, Duration::from_secs(60), check);
}

fn ok_if_equal(actual: String, expected: &str) -> Result<(), String> {
    if actual == expected { Ok(()) } else { Err(actual) }
}

#[test]
fn disk_pressure_evicts_the_pod_furthest_above_its_request() {
    let mut lab = Lab::planned();
    // The disk is declared after the lab, so that the disk is unmounted before the lab removes its
    // directory.
    let _disk = SmallDisk::mount(&lab.path().join("node-1"), DISK_MIB);
    lab.set("SKIFF_EVICTION_HARD", EVICTION_THRESHOLD);
    lab.set("SKIFF_EVICTION_PRESSURE_TRANSITION_PERIOD", "10s");
    lab.begin(1, 1);
    let kubectl = |line: &str| lab.kubectl_line(line);
    let get = |what: &str, path: &str| kubectl(&format!("get {what} -o jsonpath={{{path}}}")).ok();
    let pressure = || get("node node-1", ".status.conditions[?(@.type=='DiskPressure')].status");
    let taints = || get("node node-1", ".spec.taints[*].key");
    let volume = |pod: &str| {
        let uid = get(&format!("pod {pod}"), ".metadata.uid");
        lab.path().join("node-1/pods").join(uid).join("volumes/scratch")
    };
    for (name, request) in [("modest", "80Mi"), ("hoarder", "10Mi"), ("late", "10Mi")] {
        lab.kubectl_with(&["apply", "-f", "-"], &pod_with_scratch_volume(name, request)).ok();
    }
    kubectl("wait --for=condition=Ready pod/modest pod/hoarder pod/late --timeout=60s").ok();
    let allocatable = get("node node-1", ".status.allocatable.ephemeral-storage");
    assert_ne!(allocatable, get("node node-1", ".status.capacity.ephemeral-storage"));
    assert_eq!((pressure().as_str(), taints().as_str()), ("False", ""));

    step("evict the pod that is furthest above its request");
    write_file_of_size(&volume("modest"), 60);
    let files = volume("hoarder");
    write_file_of_size(&files, 160);
    wait_until("the pod `hoarder` is evicted", || {
        ok_if_equal(get("pod hoarder", ".status.reason"), "Evicted")
    });
    let message = get("pod hoarder", ".status.message");
    let expected_prefix =
        "The node was low on resource: ephemeral-storage. Threshold quantity: 200Mi, available: ";
    assert!(message.starts_with(expected_prefix), "{message}");
    let target = ".status.conditions[?(@.type=='DisruptionTarget')].reason";
    assert_eq!(get("pod hoarder", target), "TerminationByKubelet");

    step("report disk pressure for the configured time, with a taint");
    wait_until("the condition", || ok_if_equal(pressure(), "True"));
    wait_until("the taint", || ok_if_equal(taints(), "node.kubernetes.io/disk-pressure"));
    wait_until("its files are gone", || {
        if files.exists() { Err("still there".into()) } else { Ok(()) }
    });
    wait_until("the condition is over", || ok_if_equal(pressure(), "False"));
    wait_until("the taint is gone", || ok_if_equal(taints(), ""));
    assert_eq!(get("pod modest", ".status.phase"), "Running");

    step("evict without an API server, and report it later");
    let files = volume("late");
    lab.lab(&["kill", "master-1"]).ok();
    write_file_of_size(&files, 160);
    wait_until("its files are gone", || {
        if files.exists() { Err("still there".into()) } else { Ok(()) }
    });
    lab.lab(&["start", "master-1"]).ok();
    wait_until("the eviction is reported", || {
        let reason = kubectl("get pod late -o jsonpath={.status.reason}").result()?;
        ok_if_equal(reason, "Evicted")
    });
    assert_eq!(get("pod modest", ".status.phase"), "Running");
}
