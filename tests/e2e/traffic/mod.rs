//! Tests NetworkPolicies and load balancers, on dual-stack labs and on a single machine.

mod load_balancers;
mod one_machine;
mod policies;

use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Lab, Output, run, words};

const LIMIT: Duration = Duration::from_secs(60);
/// A shell script that serves the pod's name over HTTP on port 8080.
const SERVE_NAME_SCRIPT: &str =
    "mkdir /www; hostname > /www/index.html; exec httpd -f -p 8080 -h /www";

fn dual_stack_lab(nodes: u32) -> Lab {
    let mut lab = Lab::planned();
    lab.set("SKIFF_CLUSTER_CIDR", "10.244.0.0/16,fd00:10:244::/56");
    lab.begin(1, nodes);
    lab
}

fn skiffctl(lab: &Lab, line: &str) -> Output {
    run(skiff_tests::skiffctl(&lab.kubeconfig(), &words(line)), None)
}

#[track_caller]
fn apply(lab: &Lab, objects: &[Value]) {
    lab.kubectl_with(&words("apply -f -"), &list_manifest(objects)).ok();
}

fn list_manifest(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

/// Builds a pod that runs `script`. The pod's `app` label is its name up to the first dash.
fn pod_manifest(name: &str, node: &str, script: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name.split('-').next()}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [{
            "name": "main", "image": "skiff-example/busybox:latest",
            "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script],
        }]},
    })
}

/// Builds a NetworkPolicy for the pods with this `app` label. `type_` is `Ingress` or `Egress`.
fn network_policy_manifest(app: &str, type_: &str, rules: Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": app},
        "spec": {
            "podSelector": {"matchLabels": {"app": app}},
            "policyTypes": [type_], type_.to_lowercase(): rules,
        },
    })
}

/// Builds a LoadBalancer Service on port 80 for the pods of `web`. The fields of `extra` are added
/// to its spec.
fn load_balancer_manifest(name: &str, extra: Value) -> Value {
    let mut spec = json!({
        "type": "LoadBalancer", "ipFamilyPolicy": "PreferDualStack",
        "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}],
    });
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

#[track_caller]
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    skiff_tests::eventually(what, LIMIT, || condition().then_some(()).ok_or_else(String::new));
}
