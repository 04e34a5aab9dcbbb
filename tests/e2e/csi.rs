//! CSI volumes on a lab of two nodes, with a driver that checks the order of its calls.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{CsiDriver, Fault, Lab, Shared, containers_of, docker, step, words};

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

const METRICS: &str = "get --raw /api/v1/nodes/node-1/proxy/metrics";
const DRIVERS: &str = "get csinodes -o jsonpath={..nodeID}";

fn install(lab: &Lab) -> CsiDriver {
    let mut driver = CsiDriver::install(lab);
    driver.start("node-1");
    driver.start("node-2");
    shows(lab, DRIVERS, "id-node-1 id-node-2");
    driver
}

/// A pod with a claim at `/data`. It appends its name to the file `log` there.
fn pod(name: &str, node: &str, claim: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "nodeSelector": {"csi.example.com/rack": node}, "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "containers": [{"name": "c", "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never",
            "command": ["sh", "-c", "trap exit TERM; hostname >> /data/log; sleep 3600 & wait"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}})
}

#[track_caller]
fn shows(lab: &Lab, line: &str, text: &str) {
    lab.wait(text, Duration::from_secs(60), &words(line), |said| said.contains(text));
}

/// Waits until just these pods have written to the driver's own directory of a volume.
#[track_caller]
fn written(driver: &CsiDriver, volume: &str, pods: &str) {
    skiff_tests::eventually(&format!("{pods} in {volume}"), Duration::from_secs(90), || {
        let log = fs::read_to_string(driver.data(volume).join("log")).unwrap_or_default();
        if log.lines().eq(words(pods)) { Ok(()) } else { Err(log) }
    });
}

#[track_caller]
fn has_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part} in {text}");
    }
}

fn finish(lab: &Lab, driver: &CsiDriver) {
    lab.kubectl_line("delete pods --all --timeout=90s").ok();
    driver.assert_released();
}

#[test]
fn a_pod_gets_file_systems_block_devices_and_inline_volumes() {
    let lab = LAB.get();
    let driver = install(&lab);
    shows(&lab, "get csinode node-1 -o jsonpath={..count}", "20");
    lab.kubectl_line("create secret generic login --from-literal=password=sesame").ok();
    let mut files = CsiDriver::volume("files");
    let mut block = CsiDriver::volume("block");
    files[0]["spec"]["mountOptions"] = json!(["noatime"]);
    files[0]["spec"]["csi"]["nodeStageSecretRef"] =
        json!({"namespace": "default", "name": "login"});
    block.iter_mut().for_each(|object| object["spec"]["volumeMode"] = json!("Block"));
    let mut all = pod("all", "node-1", "files");
    let spec = &mut all["spec"];
    spec["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    spec["volumes"].as_array_mut().unwrap().extend([
        json!({"name": "block", "persistentVolumeClaim": {"claimName": "block"}}),
        json!({"name": "inline", "csi": {"driver": CsiDriver::NAME, "readOnly": true,
            "volumeAttributes": {"colour": "green"}, "nodePublishSecretRef": {"name": "login"}}}),
    ]);
    let container = &mut spec["containers"][0];
    container["volumeDevices"] = json!([{"name": "block", "devicePath": "/dev/disk"}]);
    container["volumeMounts"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "inline", "mountPath": "/inline"}));
    lab.apply(&[&files[..], &block[..], &[all][..]].concat());
    written(&driver, "files", "all");
    shows(&lab, "exec all -- stat -c %g /data/log", "2000");
    shows(&lab, "exec all -- stat -c %F,%t /dev/disk", "block special file,3c");
    has_all(&lab.kubectl_line("exec all -- touch /inline/a").refused(), &["Read-only"]);
    has_all(
        &driver.called("NodeStageVolume files"),
        &["sesame", "noatime", "ext4", "mode: Some(1)"],
    );
    has_all(&driver.called("NodePublishVolume files"), &[r#"/pod.name": "all""#, "vault", "eyJ"]);
    has_all(&driver.called("NodePublishVolume csi-"), &["sesame", "green", "read_only: true"]);

    step("statistics");
    let used =
        r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="files"} 700"#;
    shows(&lab, METRICS, used);

    step("expansion, with the test as the resizer");
    driver.inject("NodeExpandVolume", "files", Fault::Die);
    for patch in [
        r#"pvc files -p {"spec":{"resources":{"requests":{"storage":"2Mi"}}}}"#,
        r#"pv files -p {"spec":{"capacity":{"storage":"2Mi"}}}"#,
        r#"pvc files --subresource=status -p {"status":{"allocatedResources":{"storage":"2Mi"},"allocatedResourceStatuses":{"storage":"NodeResizePending"}}}"#,
    ] {
        lab.kubectl_line(&format!("patch {patch}")).ok();
    }
    has_all(&driver.called("NodeExpandVolume files"), &["2097152"]);
    let size = "get pvc files -o jsonpath={.status.capacity.storage}";
    assert_eq!(lab.kubectl_line(size).ok(), "1Mi");
    driver.heal();
    shows(&lab, size, "2Mi");
    finish(&lab, &driver);
}

#[test]
fn a_driver_that_hangs_dies_or_lies_loses_no_data() {
    let lab = LAB.get();
    let driver = install(&lab);
    let mut cases = Vec::new();
    for (up, down) in [("Stage", "Unstage"), ("Publish", "Unpublish")] {
        for fault in [Fault::Hang, Fault::Die, Fault::Lie] {
            let name = format!("{up}-{fault:?}").to_lowercase();
            cases.push((name, [up, down].map(|verb| format!("Node{verb}Volume")), fault));
        }
    }
    let objects =
        |name: &str| [&CsiDriver::volume(name)[..], &[pod(name, "node-1", name)][..]].concat();
    for (phase, other) in ["first", "second"].into_iter().enumerate() {
        cases
            .iter()
            .for_each(|(name, methods, fault)| driver.inject(&methods[phase], name, *fault));
        if phase == 0 {
            lab.apply(&cases.iter().flat_map(|(name, ..)| objects(name)).collect::<Vec<_>>());
            shows(&lab, "describe pod stage-die", "FailedMount");
        } else {
            lab.kubectl_line("delete pods --all --wait=false").ok();
        }
        for (name, methods, _) in &cases {
            driver.called(&format!("{} {name}", methods[phase]));
        }
        step("other volumes work meanwhile");
        lab.apply(&objects(other));
        written(&driver, other, other);
        driver.heal();
        cases.iter().for_each(|(name, ..)| written(&driver, name, name));
    }
    driver.inject("NodeGetVolumeStats", "second", Fault::Hang);
    shows(&lab, METRICS, "kubelet_");
    driver.called("NodeGetVolumeStats second");
    finish(&lab, &driver);
    cases.iter().for_each(|(name, ..)| written(&driver, name, name));
}

#[test]
fn a_volume_without_a_mount_gets_a_warning() {
    let lab = LAB.get();
    let driver = install(&lab);
    for verb in ["Stage", "Publish", "Unpublish", "Unstage"] {
        driver.inject(&format!("Node{verb}Volume"), "bare", Fault::Lie);
    }
    let mut bare = pod("bare", "node-1", "bare");
    bare["spec"]["containers"][0]["command"] = json!(["true"]);
    lab.apply(&[&CsiDriver::volume("bare")[..], &[bare][..]].concat());
    shows(&lab, "describe pod bare", "a mount at");
    // A driver without mount propagation leaves only the directory.
    let told = lab.kubectl_line("describe pod bare").ok();
    fs::create_dir(told.split_whitespace().find(|word| word.ends_with("/bare/mount")).unwrap())
        .unwrap();
    shows(&lab, "get events --field-selector=reason=VolumeNotMounted", "not to volume bare");
    finish(&lab, &driver);
}

#[test]
fn registration_recovers_from_a_fault_in_each_call() {
    let lab = LAB.get();
    let mut driver = install(&lab);
    for method in ["GetInfo", "NodeGetInfo", "NotifyRegistrationStatus"] {
        for fault in [Fault::Hang, Fault::Die, Fault::Lie] {
            driver.stop("node-1");
            lab.wait("deregistered", Duration::from_secs(60), &words(DRIVERS), |ids| {
                ids == "id-node-2"
            });
            driver.inject(method, "", fault);
            driver.start("node-1");
            driver.called(&format!("{method}  node-1 Some({fault:?})"));
            driver.heal();
            shows(&lab, DRIVERS, "id-node-1");
        }
    }
}

#[test]
fn a_volume_outlives_restarts_and_is_on_one_node_at_a_time() {
    let lab = LAB.get();
    let mut driver = install(&lab);
    let power_off = |driver: &CsiDriver, node: &str| {
        lab.lab(&["kill", node]).ok();
        for container in containers_of(&lab.path().join(node), true) {
            docker(&["kill", &container]);
        }
        driver.lose_mounts(node);
    };

    step("a pod waits for a driver that cannot register");
    driver.inject("NodeGetInfo", "", Fault::Lie);
    driver.start("node-1");
    driver.called("NotifyRegistrationStatus  node-1 None false");
    lab.apply(&CsiDriver::volume("once"));
    lab.apply(&[pod("a", "node-1", "once")]);
    shows(&lab, "get events --field-selector=involvedObject.name=a", CsiDriver::NAME);
    driver.heal();
    written(&driver, "once", "a");

    step("pods of one node share the volume, and one on another node waits");
    driver.inject("NodeGetCapabilities", "", Fault::Die);
    lab.apply(&[pod("b", "node-1", "once"), pod("c", "node-2", "once")]);
    shows(&lab, "describe pod b", "NodeGetCapabilities");
    driver.heal();
    written(&driver, "once", "a b");
    shows(&lab, "describe pod c", "Multi-Attach");

    step("a pod is deleted while agent and driver are down");
    lab.lab(&["kill", "node-1"]).ok();
    driver.stop("node-1");
    lab.kubectl_line("delete pod a --force").ok();
    lab.lab(&["start", "node-1"]).ok();
    driver.start("node-1");
    driver.called("NodeUnpublishVolume once");
    shows(&lab, "exec b -- cat /data/log", "a\nb");

    step("the volume follows when its last pod has left");
    lab.kubectl_line("delete pod b --timeout=60s").ok();
    written(&driver, "once", "a b c");

    step("the machine restarts");
    power_off(&driver, "node-2");
    lab.lab(&["start", "node-2"]).ok();
    written(&driver, "once", "a b c c");

    step("the volume leaves a lost node only when that is out of service");
    power_off(&driver, "node-2");
    let lost = r#"{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
    lab.kubectl_line(&format!("patch node node-2 --subresource=status -p {lost}")).ok();
    lab.kubectl_line("delete pod c --force").ok();
    lab.apply(&[pod("d", "node-1", "once")]);
    shows(&lab, "describe pod d", "Multi-Attach");
    assert_eq!(lab.kubectl_line("get volumeattachments -o jsonpath={..nodeName}").ok(), "node-2");
    lab.kubectl_line("taint node node-2 node.kubernetes.io/out-of-service:NoExecute").ok();
    written(&driver, "once", "a b c c d");
    lab.lab(&["start", "node-2"]).ok();
    lab.kubectl_line("taint node node-2 node.kubernetes.io/out-of-service-").ok();
    driver.called("NodeUnstageVolume once node-2");
    finish(&lab, &driver);
}
