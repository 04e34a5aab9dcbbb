//! Tests CSI volumes on a lab of two nodes. The test driver checks that its methods are called in
//! the correct order.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{CsiDriver, Fault, Lab, Shared, containers_of, docker, step, words};

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

const GET_METRICS: &str = "get --raw /api/v1/nodes/node-1/proxy/metrics";
const GET_DRIVER_NODE_IDS: &str = "get csinodes -o jsonpath={..nodeID}";

fn install_driver(lab: &Lab) -> CsiDriver {
    let mut driver = CsiDriver::install(lab);
    driver.start("node-1");
    driver.start("node-2");
    wait_for_kubectl_text(lab, GET_DRIVER_NODE_IDS, "id-node-1 id-node-2");
    driver
}

/// Builds a pod that mounts a claim at `/data`. The pod appends its name to the file `/data/log`.
fn pod_with_claim(name: &str, node: &str, claim: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "nodeSelector": {"csi.example.com/rack": node}, "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "containers": [{"name": "c", "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never",
            "command": ["sh", "-c", "trap exit TERM; hostname >> /data/log; sleep 3600 & wait"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}})
}

#[track_caller]
fn wait_for_kubectl_text(lab: &Lab, line: &str, text: &str) {
    lab.wait(text, Duration::from_secs(60), &words(line), |output| output.contains(text));
}

/// Waits until the file `log` of a volume lists exactly these pods, in this order. The file is read
/// from the directory in which the driver stores the volume.
#[track_caller]
fn wait_for_writers(driver: &CsiDriver, volume: &str, pods: &str) {
    skiff_tests::eventually(&format!("{pods} in {volume}"), Duration::from_secs(90), || {
        let log = fs::read_to_string(driver.data(volume).join("log")).unwrap_or_default();
        if log.lines().eq(words(pods)) { Ok(()) } else { Err(log) }
    });
}

#[track_caller]
fn assert_contains_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part} in {text}");
    }
}

fn delete_pods_and_assert_released(lab: &Lab, driver: &CsiDriver) {
    lab.kubectl_line("delete pods --all --timeout=90s").ok();
    driver.assert_released();
}

#[test]
fn a_pod_gets_file_systems_block_devices_and_inline_volumes() {
    let lab = LAB.get();
    let driver = install_driver(&lab);
    wait_for_kubectl_text(&lab, "get csinode node-1 -o jsonpath={..count}", "20");
    lab.kubectl_line("create secret generic login --from-literal=password=sesame").ok();
    let mut files = CsiDriver::volume("files");
    let mut block = CsiDriver::volume("block");
    files[0]["spec"]["mountOptions"] = json!(["noatime"]);
    files[0]["spec"]["csi"]["nodeStageSecretRef"] =
        json!({"namespace": "default", "name": "login"});
    block.iter_mut().for_each(|object| object["spec"]["volumeMode"] = json!("Block"));
    let mut pod_with_all_volumes = pod_with_claim("all", "node-1", "files");
    let spec = &mut pod_with_all_volumes["spec"];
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
    lab.apply(&[&files[..], &block[..], &[pod_with_all_volumes][..]].concat());
    wait_for_writers(&driver, "files", "all");
    wait_for_kubectl_text(&lab, "exec all -- stat -c %g /data/log", "2000");
    wait_for_kubectl_text(&lab, "exec all -- stat -c %F,%t /dev/disk", "block special file,3c");
    assert_contains_all(&lab.kubectl_line("exec all -- touch /inline/a").refused(), &["Read-only"]);
    assert_contains_all(
        &driver.called("NodeStageVolume files"),
        &["sesame", "noatime", "ext4", "mode: Some(1)"],
    );
    assert_contains_all(
        &driver.called("NodePublishVolume files"),
        &[r#"/pod.name": "all""#, "vault", "eyJ"],
    );
    assert_contains_all(
        &driver.called("NodePublishVolume csi-"),
        &["sesame", "green", "read_only: true"],
    );

    step("statistics");
    let used =
        r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="files"} 700"#;
    wait_for_kubectl_text(&lab, GET_METRICS, used);

    step("expansion, with the test as the resizer");
    driver.inject("NodeExpandVolume", "files", Fault::Die);
    for patch in [
        r#"pvc files -p {"spec":{"resources":{"requests":{"storage":"2Mi"}}}}"#,
        r#"pv files -p {"spec":{"capacity":{"storage":"2Mi"}}}"#,
        r#"pvc files --subresource=status -p {"status":{"allocatedResources":{"storage":"2Mi"},"allocatedResourceStatuses":{"storage":"NodeResizePending"}}}"#,
    ] {
        lab.kubectl_line(&format!("patch {patch}")).ok();
    }
    assert_contains_all(&driver.called("NodeExpandVolume files"), &["2097152"]);
    let size = "get pvc files -o jsonpath={.status.capacity.storage}";
    assert_eq!(lab.kubectl_line(size).ok(), "1Mi");
    driver.heal();
    wait_for_kubectl_text(&lab, size, "2Mi");
    delete_pods_and_assert_released(&lab, &driver);
}

#[test]
fn a_driver_that_hangs_dies_or_lies_loses_no_data() {
    let lab = LAB.get();
    let driver = install_driver(&lab);
    let mut cases = Vec::new();
    for (setup_verb, teardown_verb) in [("Stage", "Unstage"), ("Publish", "Unpublish")] {
        for fault in [Fault::Hang, Fault::Die, Fault::Lie] {
            let name = format!("{setup_verb}-{fault:?}").to_lowercase();
            cases.push((
                name,
                [setup_verb, teardown_verb].map(|verb| format!("Node{verb}Volume")),
                fault,
            ));
        }
    }
    let objects = |name: &str| {
        [&CsiDriver::volume(name)[..], &[pod_with_claim(name, "node-1", name)][..]].concat()
    };
    for (phase, healthy_volume) in ["first", "second"].into_iter().enumerate() {
        cases
            .iter()
            .for_each(|(name, methods, fault)| driver.inject(&methods[phase], name, *fault));
        if phase == 0 {
            lab.apply(&cases.iter().flat_map(|(name, ..)| objects(name)).collect::<Vec<_>>());
            wait_for_kubectl_text(&lab, "describe pod stage-die", "FailedMount");
        } else {
            lab.kubectl_line("delete pods --all --wait=false").ok();
        }
        for (name, methods, _) in &cases {
            driver.called(&format!("{} {name}", methods[phase]));
        }
        step("other volumes work meanwhile");
        lab.apply(&objects(healthy_volume));
        wait_for_writers(&driver, healthy_volume, healthy_volume);
        driver.heal();
        cases.iter().for_each(|(name, ..)| wait_for_writers(&driver, name, name));
    }
    driver.inject("NodeGetVolumeStats", "second", Fault::Hang);
    wait_for_kubectl_text(&lab, GET_METRICS, "kubelet_");
    driver.called("NodeGetVolumeStats second");
    delete_pods_and_assert_released(&lab, &driver);
    cases.iter().for_each(|(name, ..)| wait_for_writers(&driver, name, name));
}

#[test]
fn a_volume_without_a_mount_gets_a_warning() {
    let lab = LAB.get();
    let driver = install_driver(&lab);
    for verb in ["Stage", "Publish", "Unpublish", "Unstage"] {
        driver.inject(&format!("Node{verb}Volume"), "bare", Fault::Lie);
    }
    let mut bare = pod_with_claim("bare", "node-1", "bare");
    bare["spec"]["containers"][0]["command"] = json!(["true"]);
    lab.apply(&[&CsiDriver::volume("bare")[..], &[bare][..]].concat());
    wait_for_kubectl_text(&lab, "describe pod bare", "a mount at");
    // Imitate a driver that lacks mount propagation: the node sees the directory, but no mount.
    let description = lab.kubectl_line("describe pod bare").ok();
    fs::create_dir(
        description.split_whitespace().find(|word| word.ends_with("/bare/mount")).unwrap(),
    )
    .unwrap();
    wait_for_kubectl_text(
        &lab,
        "get events --field-selector=reason=VolumeNotMounted",
        "not to volume bare",
    );
    delete_pods_and_assert_released(&lab, &driver);
}

#[test]
fn registration_recovers_from_a_fault_in_each_call() {
    let lab = LAB.get();
    let mut driver = install_driver(&lab);
    for method in ["GetInfo", "NodeGetInfo", "NotifyRegistrationStatus"] {
        for fault in [Fault::Hang, Fault::Die, Fault::Lie] {
            driver.stop("node-1");
            lab.wait("deregistered", Duration::from_secs(60), &words(GET_DRIVER_NODE_IDS), |ids| {
                ids == "id-node-2"
            });
            driver.inject(method, "", fault);
            driver.start("node-1");
            driver.called(&format!("{method}  node-1 Some({fault:?})"));
            driver.heal();
            wait_for_kubectl_text(&lab, GET_DRIVER_NODE_IDS, "id-node-1");
        }
    }
}

#[test]
fn a_volume_outlives_restarts_and_is_on_one_node_at_a_time() {
    let lab = LAB.get();
    let mut driver = install_driver(&lab);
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
    lab.apply(&[pod_with_claim("a", "node-1", "once")]);
    wait_for_kubectl_text(
        &lab,
        "get events --field-selector=involvedObject.name=a",
        CsiDriver::NAME,
    );
    driver.heal();
    wait_for_writers(&driver, "once", "a");

    step("pods of one node share the volume, and one on another node waits");
    driver.inject("NodeGetCapabilities", "", Fault::Die);
    lab.apply(&[pod_with_claim("b", "node-1", "once"), pod_with_claim("c", "node-2", "once")]);
    wait_for_kubectl_text(&lab, "describe pod b", "NodeGetCapabilities");
    driver.heal();
    wait_for_writers(&driver, "once", "a b");
    wait_for_kubectl_text(&lab, "describe pod c", "Multi-Attach");

    step("a pod is deleted while agent and driver are down");
    lab.lab(&["kill", "node-1"]).ok();
    driver.stop("node-1");
    lab.kubectl_line("delete pod a --force").ok();
    lab.lab(&["start", "node-1"]).ok();
    driver.start("node-1");
    driver.called("NodeUnpublishVolume once");
    wait_for_kubectl_text(&lab, "exec b -- cat /data/log", "a\nb");

    step("the volume follows when its last pod has left");
    lab.kubectl_line("delete pod b --timeout=60s").ok();
    wait_for_writers(&driver, "once", "a b c");

    step("the machine restarts");
    power_off(&driver, "node-2");
    lab.lab(&["start", "node-2"]).ok();
    wait_for_writers(&driver, "once", "a b c c");

    step("the volume leaves a lost node only after the node is tainted as out of service");
    power_off(&driver, "node-2");
    let lost = r#"{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
    lab.kubectl_line(&format!("patch node node-2 --subresource=status -p {lost}")).ok();
    lab.kubectl_line("delete pod c --force").ok();
    lab.apply(&[pod_with_claim("d", "node-1", "once")]);
    wait_for_kubectl_text(&lab, "describe pod d", "Multi-Attach");
    assert_eq!(lab.kubectl_line("get volumeattachments -o jsonpath={..nodeName}").ok(), "node-2");
    lab.kubectl_line("taint node node-2 node.kubernetes.io/out-of-service:NoExecute").ok();
    wait_for_writers(&driver, "once", "a b c c d");
    lab.lab(&["start", "node-2"]).ok();
    lab.kubectl_line("taint node node-2 node.kubernetes.io/out-of-service-").ok();
    driver.called("NodeUnstageVolume once node-2");
    delete_pods_and_assert_released(&lab, &driver);
}
