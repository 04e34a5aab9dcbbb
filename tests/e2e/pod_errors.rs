//! Tests pods that have an error in their spec. Each pod must report its error in its status and in
//! an Event, with the same words as in Kubernetes. Other pods on the node must not be affected.
//!
//! The test also covers pods that bypass the scheduler and do not fit on their node.

use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Lab, eventually, step};

/// A pod spec that contains an error, together with the texts that must report the error.
struct BrokenPodCase {
    name: &'static str,
    /// The spec of the pod, which is a simple sleeping pod except for the error.
    spec: Value,
    /// A text that the status of the pod's first container must contain.
    expected_state: &'static str,
    /// A text that the message of one of the pod's Events must contain.
    expected_event: &'static str,
}

fn broken_pod_cases() -> Vec<BrokenPodCase> {
    let container = |extra_fields: Value| {
        let mut container = json!({"name": "a", "image": "skiff-example/busybox:latest",
            "imagePullPolicy": "Never", "command": ["sleep", "600"]});
        container.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
        container
    };
    let mistake = |name, spec, expected_state, expected_event| BrokenPodCase {
        name,
        spec,
        expected_state,
        expected_event,
    };
    let mounted = |volume: Value, mount: Value| json!({"volumes": [volume], "containers": [container(json!({"volumeMounts": [mount]}))]});
    let key = json!({"name": "settings", "key": "absent"});
    let symlink_mount = json!({"name": "v", "mountPath": "/v", "subPath": "out"});
    let mut escape = mounted(json!({"name": "v", "emptyDir": {}}), symlink_mount);
    escape["initContainers"] = json!([container(json!({"name": "link",
        "command": ["ln", "-s", "/etc", "/v/out"],
        "volumeMounts": [{"name": "v", "mountPath": "/v"}]}))]);
    vec![
        mistake(
            "image-never-pulled",
            json!({"containers": [container(json!({"image": "skiff-example/absent:1"}))]}),
            "ErrImageNeverPull",
            "is not present with pull policy of Never",
        ),
        mistake(
            "image-without-registry",
            // The pull fails, because no registry listens on port 9.
            json!({"containers": [container(json!({"image": "127.0.0.1:9/absent:1",
                "imagePullPolicy": "IfNotPresent"}))]}),
            "ImagePull",
            "Failed to pull image \"127.0.0.1:9/absent:1\"",
        ),
        mistake(
            "command-absent",
            json!({"containers": [container(json!({"command": ["/no/such/command"]}))]}),
            "CrashLoopBackOff",
            "no such file or directory",
        ),
        mistake(
            "key-absent",
            json!({"containers": [container(json!({"env": [
                {"name": "V", "valueFrom": {"configMapKeyRef": key}}]}))]}),
            "CreateContainerConfigError",
            "couldn't find key absent in ConfigMap default/settings",
        ),
        mistake(
            "secret-absent",
            mounted(
                json!({"name": "v", "secret": {"secretName": "absent"}}),
                json!({"name": "v", "mountPath": "/v"}),
            ),
            "ContainerCreating",
            "secret \"absent\" not found",
        ),
        mistake(
            "path-unwritable",
            mounted(
                json!({"name": "v", "hostPath": {"path": "/proc/skiff", "type": "DirectoryOrCreate"}}),
                json!({"name": "v", "mountPath": "/v"}),
            ),
            "ContainerCreating",
            "/proc/skiff",
        ),
        mistake("link-leads-out", escape, "CreateContainerConfigError", "subPath"),
    ]
}

#[test]
fn errors_in_pods_are_reported_and_affect_no_other_pod() {
    let lab = Lab::up(1);
    let kubectl = |line: &str| lab.kubectl_line(line);
    let get = |what: &str, path: &str| kubectl(&format!("get {what} -o jsonpath={{{path}}}")).ok();
    let pod = |name: &str, spec: &Value| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    let script = |script: &str| {
        json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "a",
            "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never",
            "command": ["sh", "-c", script]}]})
    };
    kubectl("create configmap settings --from-literal=there=1").ok();
    let mistakes = broken_pod_cases();
    let mut items = vec![
        pod("steady", &script("trap 'exit 0' TERM; while :; do sleep 0.2; done")),
        pod("stubborn", &script("trap '' TERM; while :; do sleep 0.2; done")),
    ];
    items.extend(mistakes.iter().map(|mistake| pod(mistake.name, &mistake.spec)));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    lab.kubectl_with(&["apply", "-f", "-"], &list.to_string()).ok();

    step("each pod reports its error");
    let wait_for_text = |what: &str, wanted: &str, read_text: &dyn Fn() -> String| {
        eventually(what, Duration::from_secs(60), || {
            let text = read_text();
            if text.contains(wanted) { Ok(()) } else { Err(format!("no {wanted:?}: {text}")) }
        });
    };
    for BrokenPodCase { name, expected_state, expected_event, .. } in &mistakes {
        let pod_reference = format!("pod {name}");
        wait_for_text(name, expected_state, &|| {
            get(&pod_reference, ".status.containerStatuses[0]")
        });
        let events = format!("events --field-selector=involvedObject.name={name}");
        wait_for_text(name, expected_event, &|| get(&events, ".items[*].message"));
    }

    step("pods that bypass the scheduler and do not fit are rejected");
    let create_on_node = |name: &str, extra_spec: Value| {
        let mut spec = script("sleep 600");
        spec["nodeName"] = json!(get("node", ".items[0].metadata.name"));
        spec["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8079}]);
        spec.as_object_mut().unwrap().extend(extra_spec.as_object().unwrap().clone());
        lab.kubectl_with(&["apply", "-f", "-"], &pod(name, &spec).to_string()).ok();
    };
    create_on_node("fits", json!({}));
    kubectl("wait --for=condition=Ready pod/fits --timeout=60s").ok();
    let mut large = script("sleep 600");
    large["containers"][0]["resources"] = json!({"requests": {"cpu": "1000"}});
    let refused = [
        ("no-room", json!({"containers": large["containers"]}), "OutOfcpu"),
        ("no-label", json!({"nodeSelector": {"disk": "ssd"}}), "NodeAffinity"),
        ("no-port", json!({}), "NodePorts"),
    ];
    for (name, extra_spec, reason) in refused {
        create_on_node(name, extra_spec);
        let pod_reference = format!("pod {name}");
        wait_for_text(name, &format!("Failed {reason}"), &|| {
            get(&pod_reference, ".status.phase") + " " + &get(&pod_reference, ".status.reason")
        });
    }

    step("all are deleted, even one that ignores SIGTERM");
    kubectl("wait --for=condition=Ready pod/steady pod/stubborn --timeout=60s").ok();
    let mut names: Vec<_> = mistakes.iter().map(|mistake| mistake.name).collect();
    names.extend(["fits", "no-room", "no-label", "no-port"]);
    kubectl(&format!("delete pod stubborn {} --timeout=60s", names.join(" "))).ok();

    step("the pod beside them was not restarted");
    assert_eq!(get("pod steady", ".status.containerStatuses[0].restartCount"), "0");
    assert_eq!(get("pod", ".items[*].metadata.name"), "steady");
    let ready = get("pod steady", ".status.conditions[?(@.type=='Ready')].status");
    assert_eq!(ready, "True");
}
