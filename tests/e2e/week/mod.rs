//! Tests that no data is lost during an administrator's ordinary week. Each maintenance step runs
//! twice.
//!
//! After each step, the two pods of a StatefulSet append the step's name to a journal in their
//! volumes. Custom resources own the PersistentVolumeClaims, as they would with a database
//! operator.

use std::time::{Duration, Instant};

use serde_json::json;
use skiff_tests::{Lab, helm, run, skiff, step};

const LIMIT: Duration = Duration::from_secs(60);
const NODES: [&str; 2] = ["node-1", "node-2"];
const DATABASES: [&str; 2] = ["db-0", "db-1"];

/// A maintenance step. Its second argument is the number of the round, which is 1 or 2.
type MaintenanceStep = fn(&Lab, usize);

const STEPS: [(&str, MaintenanceStep); 7] = [
    ("drain under budgets", drain),
    ("roll out and back", roll_out_and_back),
    ("scale down and up", scale_down_and_up),
    ("upgrade the chart", upgrade_chart),
    ("delete in the foreground", delete_in_foreground),
    ("switch off and on", switch_off_and_on),
    ("back up and restore", back_up_and_restore),
];

#[test]
fn an_ordinary_week_loses_nothing() {
    let started = Instant::now();
    let lab = Lab::up(2);
    install_chart(&lab, 1, 1);
    give_claim_new_owner(&lab, "data-db-0", 1);
    let claims_before = describe_claims(&lab);
    let mut journal = Vec::new();
    for round in [1, 2] {
        for (name, perform) in STEPS {
            step(&format!("{name}, round {round}, after {:.0?}", started.elapsed()));
            perform(&lab, round);
            wait_for_chart_pods(&lab);
            assert_eq!(describe_claims(&lab), claims_before, "{name}");
            for pod in DATABASES {
                shell(&lab, pod, &format!("echo {name} >> /data/journal"));
            }
            journal.push(name);
        }
    }

    step("new pods read the journal");
    scale_down_and_up(&lab, 2);
    for pod in DATABASES {
        assert_eq!(shell(&lab, pod, "cat /data/journal"), journal.join("\n"), "{pod}");
    }
    assert_eq!(describe_claims(&lab), claims_before);
}

fn drain(lab: &Lab, round: usize) {
    let node = NODES[round - 1];
    kubectl(lab, &format!("drain {node} --ignore-daemonsets --timeout=60s"));
    assert_eq!(
        kubectl(lab, &format!("get pods --field-selector spec.nodeName={node} -o name")),
        ""
    );
    // One database pod is pending until its node returns, so the PodDisruptionBudget must protect
    // the other pod.
    let other = kubectl(lab, "get pods -l app=db --field-selector status.phase=Running -o name");
    let other = other.strip_prefix("pod/").unwrap();
    let path = format!("/api/v1/namespaces/default/pods/{other}/eviction");
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": other}});
    let output = lab.kubectl_with(&["create", "--raw", &path, "-f", "-"], &eviction.to_string());
    assert!(output.refused().contains("disruption budget"), "{output:?}");
    kubectl(lab, &format!("uncordon {node}"));
}

fn roll_out_and_back(lab: &Lab, round: usize) {
    kubectl(lab, &format!("set env deployment/web PAGE={round}"));
    wait_for_chart_pods(lab);
    assert_serves(lab, "web", &round.to_string());
    kubectl(lab, "rollout undo deployment/web");
    wait_for_chart_pods(lab);
    assert_serves(lab, "web", "first");
}

fn scale_down_and_up(lab: &Lab, _: usize) {
    kubectl(lab, "scale statefulset/db --replicas=0");
    lab.wait("no database runs", LIMIT, &["get", "pods", "-l", "app=db"], str::is_empty);
    kubectl(lab, "scale statefulset/db --replicas=2");
    wait_for_chart_pods(lab);
}

/// Adds a new version to the chart's CRD, and removes the previous version. One claim keeps its
/// owner from the first version, and the other claim gets a new owner.
fn upgrade_chart(lab: &Lab, round: usize) {
    install_chart(lab, round, round + 1);
    install_chart(lab, round + 1, round + 1);
    lab.kubectl(&["get", "--raw", &format!("/apis/example.com/v{round}/databases")]).refused();
    give_claim_new_owner(lab, "data-db-1", round + 1);
}

fn delete_in_foreground(lab: &Lab, _: usize) {
    lab.kubectl_with(&["apply", "-f", "-"], include_str!("report.yaml")).ok();
    kubectl(lab, "rollout status deployment/report --timeout=60s");
    kubectl(lab, "delete deployment/report --cascade=foreground --timeout=60s");
    let left = kubectl(lab, "get replicasets,pods,pvc -o name");
    assert!(!left.contains("report"), "{left}");
}

/// Switches all machines off and on again. Round 1 stops them cleanly, and round 2 kills them, like
/// a power cut.
fn switch_off_and_on(lab: &Lab, round: usize) {
    let pods = || kubectl(lab, "get pods -o jsonpath={.items[*].metadata.uid}");
    let before = pods();
    for machine in ["node-1", "node-2", "master-1"] {
        lab.lab(&[["stop", "kill"][round - 1], machine]).ok();
    }
    start_master(lab);
    for node in NODES {
        lab.lab(&["start", node]).ok();
    }
    assert_new_service_works(lab, &format!("morning-{round}"));
    assert_eq!(pods(), before);
}

/// Makes a backup and restores it twice, while the nodes keep running.
fn back_up_and_restore(lab: &Lab, round: usize) {
    let data = lab.path().join("master-1");
    let spare = tempfile::tempdir().unwrap();
    let file = spare.path().join("backup");
    let file = file.to_str().unwrap();
    let dir = data.to_str().unwrap();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let services = kubectl(lab, "get services -o name");
    lab.exec("master-1", &[&program, "backup", "--volumes=false", file, "--data-dir", dir]).ok();
    for time in ["first", "second"] {
        lab.lab(&["stop", "master-1"]).ok();
        std::fs::rename(data.join("store"), spare.path().join(time)).unwrap();
        run(skiff(&["restore", file, "--data-dir", dir]), None).ok();
        start_master(lab);
        assert_eq!(kubectl(lab, "get services -o name"), services);
        assert_new_service_works(lab, &format!("{time}-{round}"));
    }
}

/// Installs or upgrades the Helm chart, so that its CRD serves the versions from `oldest` to
/// `newest`.
fn install_chart(lab: &Lab, oldest: usize, newest: usize) {
    let values = format!("--set oldest={oldest},newest={newest}");
    helm(lab, "default", &format!("upgrade --install shop tests/e2e/week/chart {values}")).ok();
}

/// Creates a custom resource of this API version, and makes it the only owner of a
/// PersistentVolumeClaim.
fn give_claim_new_owner(lab: &Lab, claim: &str, version: usize) {
    let api_version = format!("example.com/v{version}");
    let name = format!("shop-{version}");
    let owner = json!({"apiVersion": api_version, "kind": "Database", "metadata": {"name": name}});
    let create = ["create", "-f", "-", "-o", "jsonpath={.metadata.uid}"];
    let uid = lab.kubectl_with(&create, &owner.to_string()).ok();
    let reference =
        json!({"apiVersion": api_version, "kind": "Database", "name": name, "uid": uid});
    let patch = json!({"metadata": {"ownerReferences": [reference]}});
    kubectl(lab, &format!("patch pvc {claim} --type=merge -p {patch}"));
}

/// Returns a table of the databases' claims, with the UID, the volume and the deletion timestamp of
/// each claim.
fn describe_claims(lab: &Lab) -> String {
    let columns = "UID:.metadata.uid,VOLUME:.spec.volumeName,DELETED:.metadata.deletionTimestamp";
    kubectl(lab, &format!("get pvc data-db-0 data-db-1 -o custom-columns={columns}"))
}

fn start_master(lab: &Lab) {
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("the master serves", LIMIT, &["get", "--raw", "/readyz"], |response| response == "ok");
}

/// Waits until exactly the chart's four pods are ready.
fn wait_for_chart_pods(lab: &Lab) {
    kubectl(lab, "rollout status deployment/web --timeout=60s");
    lab.wait("four ready pods", LIMIT, &["get", "pods", "--no-headers"], |pods| {
        pods.lines().map(|pod| pod.contains("1/1") && pod.contains("Running")).eq([true; 4])
    });
}

fn assert_new_service_works(lab: &Lab, new_service: &str) {
    kubectl(lab, &format!("expose service web --name={new_service}"));
    assert_serves(lab, new_service, "first");
}

/// Waits until a request to the Service's DNS name returns `page` on both nodes. The requests come
/// from the database pods, because each node runs one of them.
fn assert_serves(lab: &Lab, service: &str, page: &str) {
    let url = format!("http://{service}:8080/");
    for pod in DATABASES {
        let fetch = ["exec", pod, "--", "timeout", "2", "wget", "-qO-", &url];
        lab.wait(&format!("{url} from {pod}"), LIMIT, &fetch, |response| response == page);
    }
}

#[track_caller]
fn shell(lab: &Lab, pod: &str, script: &str) -> String {
    lab.kubectl(&["exec", pod, "--", "sh", "-c", script]).ok()
}

#[track_caller]
fn kubectl(lab: &Lab, line: &str) -> String {
    lab.kubectl_line(line).ok()
}
