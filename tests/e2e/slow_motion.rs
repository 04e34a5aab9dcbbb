//! Tests slow motion, which `skiff lab pause`, `step` and `resume` control. The test uses both the
//! command line and the dashboard.

use std::time::Duration;

use serde_json::Value;
use skiff_test_needs::{CHROMIUM, skipped};
use skiff_tests::{Browser, Lab, containers_of, dashboard, eventually, run, skiffctl, step};

const LIMIT: Duration = Duration::from_secs(60);

/// Repeats `skiff lab step` until the text `ACTOR ACTION` of a step starts with `sentence`. Returns
/// the JSON description of that step.
fn step_until_action(lab: &Lab, sentence: &str) -> Value {
    eventually(sentence, LIMIT, || {
        let output = lab.lab(&["step", "-o", "json"]).result()?;
        let step: Value = serde_json::from_str(&output).map_err(|_| "nothing waits")?;
        let [actor, action, file] =
            ["actor", "action", "file"].map(|key| step[key].as_str().unwrap());
        assert!(file.ends_with(".rs"), "{output}");
        if format!("{actor} {action}").starts_with(sentence) { Ok(step) } else { Err(output) }
    })
}

#[track_caller]
fn assert_json_contains(lines: &Value, text: &str) {
    assert!(lines.to_string().contains(text), "no {text:?} in {lines}");
}

#[test]
fn a_deployment_comes_up_one_action_at_a_time() {
    if skipped(CHROMIUM) {
        return;
    }
    let lab = Lab::up(1);
    let containers = || containers_of(&lab.path().join("node-1"), true).len();
    assert!(lab.lab(&["step"]).refused().contains("nothing is paused"));
    lab.wait("the default account", LIMIT, &["get", "serviceaccount", "default"], |_| true);

    step("nothing happens before its step");
    lab.lab(&["pause"]).ok();
    lab.kubectl_line("create deployment web --image=skiff-example/flask-web:v1").ok();
    // Retry, because `skiff lab status` stops waiting if a master responds slowly.
    eventually("the status reports the pause", LIMIT, || {
        let status = lab.lab(&["status"]).ok();
        if status.contains("The lab is paused") { Ok(()) } else { Err(status) }
    });
    let trace = run(skiffctl(&lab.kubeconfig(), &["trace", "deployment/web"]), None);
    assert!(trace.stderr.contains("The lab is paused"), "{}", trace.stderr);
    let arguments = ["rollout", "status", "deployment/web", "--timeout=2s"];
    let waited = run(skiffctl(&lab.kubeconfig(), &arguments), None);
    assert!(waited.stderr.contains("The lab is paused"), "{}", waited.stderr);
    assert_eq!(lab.kubectl_line("get replicasets -o name").ok().trim(), "");
    let replicaset_step =
        step_until_action(&lab, "deployment controller creates ReplicaSet default/web-");
    assert_json_contains(&replicaset_step["saw"], "it has no replicasets");
    assert_eq!(lab.kubectl_line("get pods -o name").ok().trim(), "");
    assert_eq!(
        step_until_action(&lab, "replicaset controller creates Pod")["function"],
        "plan_pods"
    );
    let binding = step_until_action(&lab, "scheduler binds Pod default/web-");
    assert_eq!(replicaset_step["object"]["kind"], "ReplicaSet");
    assert_eq!(binding["object"]["kind"], "Pod");
    assert_json_contains(&binding["diff"], "+   nodeName: node-1");
    assert_json_contains(&binding["saw"], "Node node-1: fits");

    step("the lab is still paused after its machines restart");
    lab.lab(&["kill", "master-1", "node-1"]).ok();
    lab.lab(&["up", "--nodes", "1"]).ok();
    assert_eq!(containers(), 0);
    step_until_action(&lab, "agent of node-1 sets up the sandbox");

    step("the dashboard shows the next action, and resumes the lab");
    let (_relay, url) = dashboard(&lab.kubeconfig(), &[]);
    let mut page = Browser::open(&url);
    page.see(".slow-list", "waits: agent of node-1 starts container");
    page.see(".slow-step", "fn plan_sandbox");
    assert_eq!(containers(), 1);
    page.click("#slow .primary");
    page.until("!document.querySelector('.slow-step').innerText.includes('plan_sandbox')");
    page.click("#slow .all");
    lab.kubectl_line("rollout status deployment/web --timeout=60s").ok();
    assert_eq!(containers(), 2);
}
