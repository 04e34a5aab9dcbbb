//! Tests StatefulSets on a lab of two nodes. One test runs `examples/statefulset` with its claims,
//! and the other tests updates with `kubectl rollout`.

use std::time::Duration;

use skiff_tests::{Lab, Shared, eventually, repository};

const LIMIT: Duration = Duration::from_secs(60);

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

#[track_caller]
fn kubectl(lab: &Lab, line: &str) -> String {
    lab.kubectl_line(line).ok()
}

/// Repeats a `redis-cli` command in a pod until its output equals `expected`.
#[track_caller]
fn wait_for_redis_reply(lab: &Lab, pod: &str, command: &str, expected: &str) {
    eventually(command, LIMIT, || {
        let line = format!("exec {pod} -- redis-cli {command}");
        let reply = lab.kubectl_line(&line).result()?;
        if reply.trim() == expected { Ok(()) } else { Err(reply) }
    });
}

#[test]
fn pods_keep_their_names_and_data() {
    let lab = LAB.get();
    let example = repository().join("examples/statefulset");
    let example = example.to_str().unwrap();
    lab.kubectl(&["apply", "-f", example]).ok();
    kubectl(&lab, "rollout status statefulset/store --timeout=60s");
    wait_for_redis_reply(&lab, "store-0", "set greeting hello", "OK");
    // A replica has the value only if it found the primary Redis server by name in the cluster DNS.
    wait_for_redis_reply(&lab, "store-2", "get greeting", "hello");

    let uid = ["get", "pod", "store-0", "-o", "jsonpath={.metadata.uid}"];
    let first = lab.kubectl(&uid).ok();
    kubectl(&lab, "delete pod store-0");
    lab.wait("another store-0", LIMIT, &uid, |uid| !uid.is_empty() && uid != first);
    wait_for_redis_reply(&lab, "store-0", "get greeting", "hello");

    kubectl(&lab, "scale statefulset/store --replicas=1");
    kubectl(&lab, "wait --for=delete pod/store-1 pod/store-2 --timeout=60s");
    let claims = "get pvc -l app=store -o jsonpath={.items[*].metadata.name}";
    assert_eq!(kubectl(&lab, claims), "data-store-0 data-store-1 data-store-2");

    // Change the retention policy, so that the claims are deleted together with the StatefulSet.
    let policy = r#"{"spec":{"persistentVolumeClaimRetentionPolicy":{"whenDeleted":"Delete"}}}"#;
    lab.kubectl(&["patch", "statefulset", "store", "-p", policy]).ok();
    kubectl(&lab, "scale statefulset/store --replicas=3");
    kubectl(&lab, "rollout status statefulset/store --timeout=60s");
    lab.kubectl(&["delete", "-f", example, "--timeout=60s"]).ok();
    lab.wait("the claims are deleted", LIMIT, &["get", "pvc", "-o", "name"], str::is_empty);
}

#[test]
fn kubectl_rolls_updates_out_and_back() {
    let lab = LAB.get();
    let manifest = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - {name: main, image: "skiff-example/busybox:latest", imagePullPolicy: IfNotPresent,
           command: [sleep, infinity], env: [{name: COLOUR, value: green}]}
"#;
    lab.kubectl_with(&["apply", "-f", "-"], manifest).ok();
    kubectl(&lab, "rollout status statefulset/web --timeout=60s");
    let colour = |pod: &str| lab.kubectl(&["exec", pod, "--", "sh", "-c", "echo $COLOUR"]).ok();

    // Start a canary release: with partition 1, only the pod `web-1` is updated.
    let partition = r#"{"spec":{"updateStrategy":{"rollingUpdate":{"partition":1}}}}"#;
    lab.kubectl(&["patch", "statefulset", "web", "-p", partition]).ok();
    kubectl(&lab, "set env statefulset/web COLOUR=blue");
    let output = kubectl(&lab, "rollout status statefulset/web --timeout=60s");
    assert!(output.contains("partitioned roll out complete: 1 new pods"), "{output}");
    assert_eq!((colour("web-0").trim(), colour("web-1").trim()), ("green", "blue"));

    let no_partition = partition.replace(":1}", ":0}");
    lab.kubectl(&["patch", "statefulset", "web", "-p", &no_partition]).ok();
    kubectl(&lab, "rollout status statefulset/web --timeout=60s");
    assert_eq!(colour("web-0").trim(), "blue");

    let history = kubectl(&lab, "rollout history statefulset/web");
    assert!(history.contains("\n1 ") && history.contains("\n2 "), "{history}");
    kubectl(&lab, "rollout undo statefulset/web");
    kubectl(&lab, "rollout status statefulset/web --timeout=60s");
    assert_eq!(colour("web-0").trim(), "green");
    kubectl(&lab, "delete statefulset/web --timeout=60s");
}
