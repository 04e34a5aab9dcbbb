//! Tests that third-party monitoring tools can read Skiff's metrics, with the setup from
//! `examples/monitoring/`.

use std::process::Command;

use serde::Deserialize;
use serde_json::{Value, json};
use skiff_tests::{repository, run};

use super::{LAB, LIMIT};

/// PromQL queries, each of which must return a result.
const QUERIES: [&str; 10] = [
    "sum(up) == 10",
    "apiserver_request_duration_seconds_bucket{verb='POST',resource='pods',scope='resource'} > 0",
    "apiserver_storage_objects{resource='nodes'} == 2",
    "scheduler_schedule_attempts_total{result='scheduled'} > 0",
    "workqueue_queue_duration_seconds_count > 0 and workqueue_adds_total > 0 and workqueue_depth \
     == 0",
    "kubelet_pod_start_duration_seconds_count > 0",
    "container_memory_working_set_bytes{container='prometheus'} * on(namespace, pod) kube_pod_info",
    "kube_pod_status_phase{namespace='monitoring',phase='Running'} == 1",
    "kube_deployment_status_replicas_available{deployment='prometheus'} == 1",
    "sum(kube_node_status_condition{condition='Ready',status='true'}) == 2",
];

#[test]
fn the_example_is_scraped_and_promtool_accepts_all() {
    let lab = LAB.get();
    lab.kubectl_with(&["create", "-f", "-"], &example_manifests()).ok();
    for query in QUERIES {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let path = format!(
            "/api/v1/namespaces/monitoring/services/prometheus:9090/proxy/api/v1/query?query={encoded}"
        );
        lab.wait(query, LIMIT, &["get", "--raw", &path], |answer| answer.contains("\"value\""));
    }
    let node =
        lab.kubectl(&["get", "pods", "-n", "monitoring", "-o", "jsonpath={..nodeName}"]).ok();
    let of_node = ["", "/cadvisor", "/resource", "/probes"]
        .map(|end| format!("/api/v1/nodes/{node}/proxy/metrics{end}"));
    for path in of_node.iter().map(String::as_str).chain(["/metrics", "/metrics/state"]) {
        let mut promtool = Command::new("promtool");
        promtool.args(["check", "metrics"]);
        let output = run(promtool, Some(&(lab.kubectl(&["get", "--raw", path]).ok() + "\n")));
        assert_eq!(output.code, 0, "{path}: {}", output.stderr);
    }
    lab.kubectl(&["delete", "namespace", "monitoring", "--wait=false"]).ok();
}

/// Returns the example's manifests, changed to run the host's VictoriaMetrics instead of the
/// Prometheus image. Tests cannot reach a registry, and Debian's Prometheus has no Kubernetes
/// service discovery.
fn example_manifests() -> String {
    let text = std::fs::read_to_string(repository().join("examples/monitoring/prometheus.yaml"));
    let text = text.unwrap().replace("15s", "2s");
    let mut objects: Vec<Value> = serde_yaml::Deserializer::from_str(&text)
        .map(|document| Value::deserialize(document).unwrap())
        .collect();
    let deployment = objects.iter_mut().find(|object| object["kind"] == "Deployment").unwrap();
    let pod = &mut deployment["spec"]["template"]["spec"];
    pod["volumes"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "usr", "hostPath": {"path": "/usr"}}));
    let container = &mut pod["containers"][0];
    container["volumeMounts"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "usr", "mountPath": "/usr", "readOnly": true}));
    container["image"] = "skiff-example/busybox:latest".into();
    container["imagePullPolicy"] = "Never".into();
    container["args"] = json!([
        "victoria-metrics",
        "-promscrape.config=/config/prometheus.yml",
        "-promscrape.kubernetesSDCheckInterval=1s",
        "-storageDataPath=/data",
        "-httpListenAddr=:9090",
        "-search.latencyOffset=1s",
        "-search.disableCache",
    ]);
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}
