//! Tests that Skiff's scheduler and controllers can be turned off, or replaced by another process
//! that holds their Lease. `tests/compare/swap.py` replaces them with the real components of
//! Kubernetes.

use std::time::Duration;

use serde_json::json;
use skiff_tests::{Lab, eventually, run, skiffctl, step, words};

const LIMIT: Duration = Duration::from_secs(60);
const GET_LEASE_HOLDERS: &str = "get -n kube-system lease/kube-scheduler lease/kube-controller-manager \
                       -o jsonpath={.items[*].spec.holderIdentity}";

fn lab_up_with_flags(lab: &Lab, flags: &str) {
    lab.lab(&words(format!("up --hollow 1 {flags}").trim())).ok();
}

#[track_caller]
fn wait_for_kubectl_output(lab: &Lab, line: &str, expected: &str) {
    lab.wait(line, LIMIT, &words(line), |output| output.trim() == expected);
}

#[track_caller]
fn wait_for_pending_explanation(lab: &Lab, expected: &str) {
    eventually(expected, LIMIT, || {
        let explanation = run(skiffctl(&lab.kubeconfig(), &["why", "lone"]), None).stdout;
        if explanation.contains(expected) { Ok(()) } else { Err(explanation) }
    });
}

#[test]
fn parts_run_only_while_skiff_holds_their_lease() {
    let lab = Lab::planned();
    assert_eq!(lab.lab(&["up", "--without", "schedular"]).code, 2);
    let take_leases = |seconds: u32| {
        let patch = json!({"spec": {"holderIdentity": "mine", "leaseDurationSeconds": seconds}});
        let leases = "lease/kube-scheduler lease/kube-controller-manager";
        lab.kubectl_line(&format!("patch -n kube-system {leases} --type merge -p {patch}")).ok();
    };
    let pods = "get pods -o jsonpath={.items[*].status.phase}";

    step("the other controllers work, and the lab remembers the flag");
    lab_up_with_flags(&lab, "--without scheduler --without replicaset-controller");
    lab.lab(&["kill", "master-1"]).ok();
    lab_up_with_flags(&lab, "");
    wait_for_kubectl_output(&lab, GET_LEASE_HOLDERS, "skiff");
    lab.kubectl_line("create deployment web --image none").ok();
    wait_for_kubectl_output(&lab, "get replicasets -o jsonpath={.items[*].spec.replicas}", "1");
    lab.kubectl_line("run lone --image none").ok();
    wait_for_pending_explanation(&lab, "No scheduler runs");
    wait_for_kubectl_output(&lab, pods, "Pending");

    step("Skiff does not take Leases that another process holds");
    take_leases(3600);
    lab_up_with_flags(&lab, "--without none");
    wait_for_pending_explanation(&lab, "the scheduler mine");
    wait_for_kubectl_output(&lab, GET_LEASE_HOLDERS, "mine mine");
    wait_for_kubectl_output(&lab, pods, "Pending");

    step("Skiff takes the Leases when they expire");
    take_leases(1);
    wait_for_kubectl_output(&lab, pods, "Running Running");
    wait_for_kubectl_output(&lab, GET_LEASE_HOLDERS, "skiff skiff");
}

#[test]
fn objects_for_kubelets_exist_only_while_they_are_needed() {
    let lab = Lab::up(0);
    let wait_for_anonymous_response = |expected: &str| {
        eventually("anonymous access", LIMIT, || {
            let output = lab.kubectl_line("get --as system:anonymous --raw /api/v1/namespaces/kube-public/configmaps/cluster-info");
            let printed = output.stdout + &output.stderr;
            if printed.contains(expected) { Ok(()) } else { Err(printed) }
        });
    };
    let endpoints = "get -n kube-system endpointslices -o jsonpath={..addresses[0]}";
    wait_for_anonymous_response("Forbidden");
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "real"}, "status": {
        "nodeInfo": {"kubeletVersion": "v1.35.0"},
        "addresses": [{"type": "InternalIP", "address": "172.29.3.1"}],
    }});
    let token = json!({"apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
        "metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system"},
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef",
                       "usage-bootstrap-signing": "true"}});
    lab.kubectl_with(&words("create --validate=false -f -"), &format!("{node}{token}")).ok();
    wait_for_anonymous_response("jws-kubeconfig-abcdef");
    wait_for_kubectl_output(&lab, endpoints, "172.29.0.1");

    lab.kubectl_line("delete -n kube-system node/real secret/bootstrap-token-abcdef").ok();
    wait_for_anonymous_response("Forbidden");
    wait_for_kubectl_output(&lab, endpoints, "");
}
