//! Helper functions that create pods, nodes and clusters for tests.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use crate::cluster::{Cluster, PodInfo};
use crate::place::{Placer, Unschedulable};

/// Chooses a node for `pod` with a new [`Placer`], and returns the node's name.
pub(crate) fn place(pod: &PodInfo, cluster: &Cluster) -> Result<String, Unschedulable> {
    let pod = Arc::new(pod.clone());
    let placement = Placer::default().place(&pod, None, cluster)?;
    Ok(placement.node)
}

/// Returns a pod with this `name` and `spec`. The pod is in the namespace `default` and has the
/// label `app=web`.
pub(crate) fn pod(name: &str, spec: Value) -> PodInfo {
    pod_with_labels(name, json!({"app": "web"}), spec)
}

/// Returns a pod in the namespace `default` with this `name`, these `labels` and this `spec`.
pub(crate) fn pod_with_labels(name: &str, labels: Value, mut spec: Value) -> PodInfo {
    if spec.get("containers").is_none() {
        spec["containers"] = json!([{"name": "c"}]);
    }
    let pod: Pod = from_json(json!({
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": labels}, "spec": spec
    }));
    PodInfo::of(&pod).unwrap()
}

/// Returns a node with 4 cores, 8 GiB of memory and room for 110 pods. The JSON `patch` is merged
/// into the node.
pub(crate) fn node(name: &str, patch: Value) -> Node {
    let mut node = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}}
    });
    json_merge(&mut node, &patch);
    from_json(node)
}

fn json_merge(target: &mut Value, patch: &Value) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (key, value) in patch {
                json_merge(target.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (target, patch) => *target = patch.clone(),
    }
}

/// Returns a cluster for a test. Each item of `nodes` is a node's name and a JSON patch for the
/// node. Each item of `bound` is a pod and the name of the pod's node.
pub(crate) fn cluster(nodes: &[(&str, Value)], bound: Vec<(PodInfo, &str)>) -> Cluster {
    let mut cluster = Cluster::default();
    for (name, patch) in nodes {
        cluster.upsert_node(&node(name, patch.clone()));
    }
    for (mut pod, node) in bound {
        pod.node = Some(node.into());
        cluster.upsert_pod(Arc::new(pod));
    }
    cluster
}

/// Returns the spec of a pod that requests this `amount` of CPU.
pub(crate) fn spec_requesting_cpu(amount: &str) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": amount}}}]})
}

/// Returns a JSON patch that adds the label for the zone `name` to a node.
pub(crate) fn zone_patch(name: &str) -> Value {
    json!({"metadata": {"labels": {"topology.kubernetes.io/zone": name}}})
}

/// Converts JSON into a typed API object, or into a part of an object. Panics if the JSON does not
/// match the type.
#[track_caller]
pub(crate) fn from_json<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}
