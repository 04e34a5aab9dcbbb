//! Tests of node admission for pods that bypass the scheduler.

use std::time::Duration;

use serde_json::{Value, json};

use super::{POD, TestNode, is_ready, node_with_fake_runtime, one_container_spec};
use crate::runtime::fake::FakeRuntime;

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";
const NODE: &str = "/api/v1/nodes/n1";

/// Returns a pod spec with one container `name` that requests `cpu`. The test node has four CPUs.
fn spec_requesting_cpu(name: &str, cpu: &str) -> Value {
    let mut spec = one_container_spec();
    spec["containers"][0]["name"] = json!(name);
    spec["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    spec
}

fn has_failed(pod: &Value) -> bool {
    pod["status"]["phase"] == "Failed"
}

async fn nearly_full_node() -> TestNode<FakeRuntime> {
    let node = node_with_fake_runtime().await;
    node.apply_pod("p", spec_requesting_cpu("a", "3"));
    node.wait_for_pod("Ready", is_ready).await;
    node
}

#[tokio::test]
async fn pods_that_do_not_fit_fail_with_a_reason() {
    let mut node = nearly_full_node().await;
    node.apply_pod("other", spec_requesting_cpu("b", "2"));
    let other = node.wait_for_object(OTHER, "refused", has_failed).await;
    assert_eq!(other["status"]["reason"], "OutOfcpu");
    assert_eq!(
        other["status"]["message"],
        "Pod was rejected: Node didn't have enough resource: cpu, requested: 2000, used: 3000, \
         capacity: 4000"
    );
    assert_eq!(other["status"]["containerStatuses"], Value::Null);
    node.wait_for_event("OutOfcpu").await;
    // The rejected pod uses no resources, so a small pod still fits.
    node.apply_pod("small", spec_requesting_cpu("c", "1"));
    node.wait_for_object("/api/v1/namespaces/ns/pods/small", "Ready", is_ready).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn critical_pods_preempt_others() {
    let mut node = nearly_full_node().await;
    // The preempted pod stops slowly, but its resources count as free at once.
    node.runtime.slow_stops(Duration::from_secs(2));
    let mut critical = spec_requesting_cpu("b", "2");
    critical["priority"] = json!(2_000_000_000);
    node.apply_pod("other", critical);
    node.wait_for_object(OTHER, "Ready", is_ready).await;
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "Preempting");
    assert_eq!(pod["status"]["message"], "Preempted in order to admit critical pod");
    let conditions = pod["status"]["conditions"].as_array().unwrap();
    let target =
        conditions.iter().find(|condition| condition["type"] == "DisruptionTarget").unwrap();
    assert_eq!(target["reason"], "TerminationByKubelet");
    assert_eq!(target["message"], "Pod was preempted by Kubelet to accommodate a critical pod.");
    node.wait_for_event("Preempting").await;
    node.wait_for_container_count(2).await;

    // A pod that is not critical preempts no other pod. Its status tells which resource is missing.
    let late = "/api/v1/namespaces/ns/pods/late";
    let mut spec = spec_requesting_cpu("c", "3");
    spec["priority"] = json!(1_999_999_999);
    node.apply_pod("late", spec);
    let late = node.wait_for_object(late, "refused", has_failed).await;
    assert_eq!(late["status"]["reason"], "OutOfcpu");
    node.stop_agent().await;
}

#[tokio::test]
async fn resources_of_terminal_and_deleted_pods_are_free() {
    let mut node = nearly_full_node().await;
    // The containers of the deleted pod take a long time to stop.
    node.runtime.slow_stops(Duration::from_secs(3600));
    node.api.remove(POD);
    node.apply_pod("other", spec_requesting_cpu("b", "3"));
    node.wait_for_object(OTHER, "Ready", is_ready).await;
    assert!(node.latest_container("a").await.is_running());

    let once = "/api/v1/namespaces/ns/pods/once";
    let mut spec = spec_requesting_cpu("c", "1");
    spec["restartPolicy"] = json!("Never");
    node.apply_pod("once", spec);
    node.wait_for_object(once, "Ready", is_ready).await;
    node.runtime.exit(&node.latest_container("c").await.id, 0);
    node.wait_for_object(once, "done", |pod| pod["status"]["phase"] == "Succeeded").await;
    node.apply_pod("next", spec_requesting_cpu("d", "1"));
    node.wait_for_object("/api/v1/namespaces/ns/pods/next", "Ready", is_ready).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn running_pods_are_adopted_before_new_ones_are_admitted() {
    let mut node = nearly_full_node().await;
    node.stop_agent().await;
    // While the agent is stopped, a new pod arrives that comes before the running pod in the list.
    // Also, the node no longer matches the running pod's `nodeSelector`.
    let mut pod = node.api.get(POD).unwrap();
    pod["spec"]["nodeSelector"] = json!({"disk": "ssd"});
    node.api.put(POD, pod);
    node.apply_pod("early", spec_requesting_cpu("b", "2"));
    node.start_agent();
    let early = "/api/v1/namespaces/ns/pods/early";
    let early = node.wait_for_object(early, "refused", has_failed).await;
    assert_eq!(early["status"]["reason"], "OutOfcpu");
    assert!(is_ready(&node.api.get(POD).unwrap()), "{:#}", node.api.get(POD).unwrap());
    node.stop_agent().await;
}

#[tokio::test]
async fn admission_uses_current_node_labels() {
    let mut node = node_with_fake_runtime().await;
    let selects = |name: &str, disk: &str| {
        let mut spec = spec_requesting_cpu(name, "1");
        spec["nodeSelector"] = json!({"disk": disk});
        spec
    };
    node.api.put(
        NODE,
        json!({"kind": "Node", "apiVersion": "v1",
        "metadata": {"name": "n1", "labels": {"disk": "ssd"}}}),
    );
    node.apply_pod("p", selects("a", "ssd"));
    node.wait_for_pod("Ready", is_ready).await;
    node.apply_pod("other", selects("b", "hdd"));
    let other = node.wait_for_object(OTHER, "refused", has_failed).await;
    assert_eq!(other["status"]["reason"], "NodeAffinity");
    assert_eq!(
        other["status"]["message"],
        "Pod was rejected: Predicate NodeAffinity failed: node(s) didn't match Pod's node \
         affinity/selector"
    );
    node.stop_agent().await;
}

#[tokio::test]
async fn an_annotation_makes_no_pod_critical() {
    let mut node = nearly_full_node().await;
    let mut pod = json!({"kind": "Pod", "apiVersion": "v1", "spec": spec_requesting_cpu("b", "2"),
        "metadata": {"name": "other", "namespace": "ns", "uid": "uid-other",
                     "annotations": {"kubernetes.io/config.source": "file"}}});
    pod["spec"]["nodeName"] = json!("n1");
    node.api.put(OTHER, pod);
    assert_eq!(
        node.wait_for_object(OTHER, "refused", has_failed).await["status"]["reason"],
        "OutOfcpu"
    );
    assert!(node.latest_container("a").await.is_running());
    node.stop_agent().await;
}

#[tokio::test]
async fn a_running_pod_that_calls_itself_a_mirror_ends_with_its_object() {
    let mut node = nearly_full_node().await;
    let mut pod = node.api.get(POD).unwrap();
    pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    node.api.put(POD, pod);
    node.api.remove(POD);
    node.wait_for_container_count(0).await;
    node.stop_agent().await;
}
