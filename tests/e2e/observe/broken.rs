//! Tests that the trace of a broken manifest stops at the right step and gives advice, both in
//! `skiffctl trace` and on the dashboard.

use std::collections::BTreeMap;
use std::net::TcpListener;

use serde_json::{Value, json};
use skiff_test_needs::{CHROMIUM, skipped};
use skiff_tests::{Browser, Namespace, dashboard, eventually};

use super::{LAB, LIMIT, WEB_MANIFESTS, fake_server};

#[test]
fn each_shows_its_step_and_advice() {
    if skipped(CHROMIUM) {
        return;
    }
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "broken");
    let registry = TcpListener::bind("127.0.0.1:0").unwrap();
    let text = include_str!("broken.yaml")
        .replace("REGISTRY", &registry.local_addr().unwrap().to_string());
    fake_server(registry, "404 Not Found");
    let cases: BTreeMap<String, Value> = serde_yaml::from_str(&text).unwrap();
    let objects: Vec<Value> = cases.iter().map(|(name, case)| case_manifest(name, case)).collect();
    namespace.kubectl_with("create -f -", WEB_MANIFESTS).ok();
    namespace
        .kubectl_with(
            "create -f -",
            &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string(),
        )
        .ok();
    let (_relay, url) = dashboard(&lab.kubeconfig(), &[]);
    let mut browser = Browser::open(&url.replace("=default", "=broken"));

    for ((name, case), object) in cases.iter().zip(&objects) {
        let [stage, message, advice] =
            [0, 1, 2].map(|index| case["expect"][index].as_str().unwrap());
        let kind = object["kind"].as_str().unwrap();
        let printed = eventually(name, LIMIT, || {
            let output = namespace.skiffctl(&format!("trace {}/{name}", kind.to_lowercase()));
            let lines: Vec<&str> =
                output.stdout.lines().filter(|line| !line.contains(" log| ")).collect();
            let is_right = matches!(lines[..], [.., step, help, "", _]
                if step.contains(&format!("✗ {stage} ")) && step.contains(message) && help.contains(advice));
            if is_right && output.code == 1 {
                Ok(output.stdout)
            } else {
                Err(output.stdout + &output.stderr)
            }
        });
        println!("{printed}");
        browser.click(&format!("main [data-id='{kind}/broken/{name}']"));
        browser.see("aside h1", name);
        browser.see(".verdict b", &format!("Stopped at: {stage}"));
        browser.see(".verdict p", message);
        browser.see(".verdict .advice", advice);
    }
    browser.click("nav [value=Service]");
    browser.until("document.querySelector('main td .cause[data-state=Failed]') !== null");
}

fn case_manifest(name: &str, case: &Value) -> Value {
    let with_overrides = |mut base: Value, part: &str| {
        base.as_object_mut().unwrap().extend(case[part].as_object().cloned().unwrap_or_default());
        base
    };
    let container = json!({
        "name": "main", "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never",
        "command": ["sleep", "3600"],
    });
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [with_overrides(container, "container")]});
    let spec = json!({
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": with_overrides(pod, "pod")},
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": with_overrides(spec, "spec"),
    });
    with_overrides(deployment, "object")
}
