//! Serves `podidentities.network.skiff.dev`. A pod identity is a reduced pod. It has only the
//! fields that NetworkPolicies and the mesh refer to.
//!
//! A node needs the labels and addresses of all pods. But it must not read the commands,
//! environment variables and annotations of the pods on other nodes. So a request is authorized for
//! the resource `podidentities`. It is then served as a list or watch of pods in the reduced form.
//!
//! Discovery does not list this resource, so backup tools and the garbage collector ignore it.

use serde_json::{Value, json};
use skiff_api::mesh;
use skiff_api::pod::CONFIG_MIRROR;
use skiff_api::untyped::{Place as _, items};

use crate::request::info::RequestInfo;

pub(crate) const GROUP: &str = "network.skiff.dev";
pub(crate) const RESOURCE: &str = "podidentities";
pub(crate) const API_VERSION: &str = "network.skiff.dev/v1";

/// The resource `podidentities` shows pods with only the fields that NetworkPolicies and the mesh
/// need. If `info` is a list or watch of that resource, rewrites it into a list or watch of pods
/// and returns true. Otherwise returns false.
pub(crate) fn rewrite_to_pod_request(info: &mut RequestInfo) -> bool {
    let is_served = info.api_group == GROUP
        && info.resource == RESOURCE
        && info.subresource.is_empty()
        && matches!(info.verb, "list" | "watch");
    if is_served {
        info.api_group.clear();
        "pods".clone_into(&mut info.resource);
    }
    is_served
}

/// Reduces a pod to its PodIdentity. Each remaining field has the same path as in the pod.
pub(crate) fn identity_of_pod(pod: &Value) -> Value {
    let mut metadata = copy_fields(
        &pod["metadata"],
        &[
            "namespace",
            "name",
            "uid",
            "resourceVersion",
            "labels",
            "creationTimestamp",
            "deletionTimestamp",
        ],
    );
    let owners = items(&pod["metadata"]["ownerReferences"]).iter();
    let owners = owners.map(|owner| copy_fields(owner, &["kind", "name", "controller"]));
    metadata.put(&["ownerReferences"], Value::from_iter(owners));
    metadata.put(&["annotations"], copy_fields(&pod["metadata"]["annotations"], &[CONFIG_MIRROR]));
    let mut spec = copy_fields(&pod["spec"], &["nodeName", "hostNetwork", "serviceAccountName"]);
    for list in ["containers", "initContainers"] {
        let containers = items(&pod["spec"][list]).iter();
        spec.put(
            &[list],
            containers.map(|container| copy_fields(container, &["ports"])).collect::<Value>(),
        );
    }
    let mut status = copy_fields(&pod["status"], &["phase", "podIPs", "hostIPs"]);
    let conditions = items(&pod["status"]["conditions"])
        .iter()
        .filter(|condition| condition["type"] == "Ready" || condition["type"] == mesh::CONDITION)
        .map(|condition| copy_fields(condition, &["type", "status", "reason"]));
    status.put(&["conditions"], Value::from_iter(conditions));
    json!({
        "kind": "PodIdentity",
        "apiVersion": API_VERSION,
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}

fn copy_fields(object: &Value, keys: &[&str]) -> Value {
    let fields = keys.iter().filter_map(|key| Some(((*key).to_owned(), object.get(key)?.clone())));
    Value::Object(fields.collect())
}
