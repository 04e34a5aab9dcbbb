//! Tests that the optimized binary survives a panic in each kind of work, such as a request or a
//! controller's pass. The test injects the panics with `SKIFF_TEST_PANICS`.

use std::time::Duration;

use serde_json::json;
use skiff_tests::{Lab, read_back, step};

const LIMIT: Duration = Duration::from_secs(90);

/// The panics that the test injects. Each entry has the machine that panics, the kind of work, and
/// a part of the text that describes the object of that work.
const PLANTED_PANICS: [(&str, &str, &str); 8] = [
    ("master-1", "request", "GET /api/v1/namespaces/default/configmaps/bug"),
    ("master-1", "controller", "unlucky"),
    ("master-1", "controller", "cache of jobs"),
    ("master-1", "scheduling", "placement of Pod default/unlucky"),
    ("node-1", "controller", "loop of the proxy"),
    ("node-1", "controller", "loop of the load balancers"),
    ("node-1", "pod", "job of Pod default/unlucky"),
    ("master-1", "connection", "a tunnel to an agent"),
];

#[test]
fn a_panic_ends_only_its_piece_of_work() {
    let mut lab = Lab::planned();
    lab.set(
        "SKIFF_TEST_PANICS",
        PLANTED_PANICS.map(|(_, work, object)| format!("{work}={object}")).join(","),
    );
    lab.begin(1, 1);

    step("a request fails with status 500, and the next request gets a normal response");
    for reason in ["(InternalError)", "(NotFound)"] {
        let error = lab.kubectl_line("get configmap bug").stderr;
        assert!(error.contains(reason), "{error}");
    }

    step("controller, scheduler and worker try again");
    let labels = json!({"app": "unlucky"});
    lab.apply(&[
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "unlucky"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
            "spec": {"containers": [{"name": "a", "image": "skiff-example/busybox:latest",
                "imagePullPolicy": "Never", "command": ["sleep", "600"]}]}}}}),
    ]);
    lab.wait("the pod", LIMIT, &["get", "deployment", "unlucky"], |row| row.contains("1/1"));

    step("a proxied connection ends, and the next one works");
    let echo = || lab.kubectl_line("exec deployment/unlucky -- echo here");
    echo();
    assert_eq!(echo().ok().trim(), "here");

    step("each panic is counted and logged, and would fail any other test");
    let panic_report = read_back(&lab.kubeconfig(), None).unwrap_err();
    for (machine, work, object) in PLANTED_PANICS {
        let proxy = if machine == "node-1" { "/api/v1/nodes/node-1/proxy" } else { "" };
        let metrics = lab.kubectl_line(&format!("get --raw {proxy}/metrics")).ok();
        let count = PLANTED_PANICS
            .iter()
            .filter(|&&(other_machine, other_work, _)| {
                other_machine == machine && other_work == work
            })
            .count();
        let sample = format!("skiff_panics_total{{work=\"{work}\"}} {count}");
        assert!(metrics.contains(&sample), "{machine} lacks {sample}");
        assert!(panic_report.contains(object), "{object} is not in {panic_report}");
    }
    // The removal of a lab normally fails the test if a panic occurred. Delete the kubeconfig, so
    // that this check is skipped.
    std::fs::remove_file(lab.kubeconfig()).unwrap();
}
