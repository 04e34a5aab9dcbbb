//! Tests that an agent does not mistake other things for parts of its pods. The two cases are a
//! user's copy of a pod's container, and a new pod that reuses the IP address of a finished pod.

use std::time::Duration;

use serde_json::json;
use skiff_tests::{Lab, docker, eventually, step};

/// The name of a Docker container and of an image `NAME:1` that a test creates outside Skiff.
/// Dropping this value removes the container and the image.
pub(crate) struct UserContainerAndImage(pub(crate) String);

impl Drop for UserContainerAndImage {
    fn drop(&mut self) {
        let _ = docker(&["rm", "--force", &self.0]);
        let _ = docker(&["rmi", &format!("{}:1", self.0)]);
    }
}

fn run_pod(lab: &Lab, name: &str, script: &str) {
    let container = json!({"name": "c", "image": "skiff-example/busybox:latest",
        "imagePullPolicy": "Never", "command": ["sh", "-c", script]});
    lab.apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "restartPolicy": "Never", "terminationGracePeriodSeconds": 6, "containers": [container]}})]);
}

/// Repeats the `kubectl` command `line` until its output contains `part`.
pub(crate) fn wait_for_kubectl_text(lab: &Lab, line: &str, part: &str) {
    eventually(line, Duration::from_secs(60), || {
        let text = lab.kubectl_line(line).stdout;
        if text.contains(part) { Ok(()) } else { Err(text) }
    });
}

fn restart_agent(lab: &Lab) {
    lab.lab(&["stop", "node-1"]).ok();
    lab.lab(&["start", "node-1"]).ok();
}

#[test]
fn copies_and_reused_addresses_are_not_the_pods() {
    let lab = Lab::up(1);
    let status = |pod: &str, path: &str| {
        lab.kubectl_line(&format!("get pod {pod} -o jsonpath={{.status.{path}}}")).ok()
    };
    let inspect = |id: &str, format: &str| docker(&["inspect", "-f", format, id]).ok();

    step("the API proxy of a finished pod does not reach a new pod that reuses its address");
    run_pod(&lab, "job", "sleep 1");
    wait_for_kubectl_text(&lab, "get pod job", "Completed");
    let address = status("job", "podIP");
    eventually("the address is free", Duration::from_secs(60), || {
        let route = lab.exec("node-1", &["ip", "route", "show", &address]).ok();
        if route.is_empty() { Ok(()) } else { Err(route) }
    });
    restart_agent(&lab);
    run_pod(&lab, "web", "echo private >/tmp/index.html; exec httpd -f -h /tmp");
    let proxy_request =
        |pod: &str| format!("get --raw /api/v1/namespaces/default/pods/{pod}/proxy/");
    wait_for_kubectl_text(&lab, &proxy_request("web"), "private");
    assert_eq!(status("web", "podIP"), address);
    let refused = lab.kubectl_line(&proxy_request("job")).refused();
    assert!(refused.contains("has no address"), "{refused}");

    step("Docker knows the pod's grace period");
    wait_for_kubectl_text(&lab, "get pod web", "Running");
    let current_container_id =
        || status("web", "containerStatuses[0].containerID").replace("docker://", "");
    let container_id = current_container_id();
    assert_eq!(inspect(&container_id, "{{.Config.StopTimeout}}").trim(), "6");

    step("a renamed container still belongs to the pod, but a copy from `docker commit` does not");
    let copy = UserContainerAndImage(format!("copy-{}", &container_id[..12]));
    let image = format!("{}:1", copy.0);
    docker(&["commit", &container_id, &image]).ok();
    docker(&["run", "-d", "--network=none", "--name", &copy.0, &image]).ok();
    docker(&["rename", &container_id, &format!("renamed-{container_id}")]).ok();
    restart_agent(&lab);
    wait_for_kubectl_text(&lab, "exec web -- hostname", "web");
    assert_eq!(current_container_id(), container_id);
    lab.kubectl_line("delete pod web").ok();
    docker(&["inspect", &container_id]).refused();
    drop(lab);
    assert_eq!(inspect(&copy.0, "{{.State.Running}}").trim(), "true");
}
