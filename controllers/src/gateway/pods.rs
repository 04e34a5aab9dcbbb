//! The gateway's DaemonSet, ServiceAccount and Secret.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use skiff_api::gateway::{IMAGE, NAME, NODE_LABEL, POD_LABEL};

/// Annotation of the pod template with the releases in the cluster. A pod runs the program
/// of its node's agent, so the pods are replaced when the last node has been upgraded.
const VERSIONS: &str = "skiff.dev/versions";

/// The release of a node's agent. Hollow nodes run no gateway.
pub(super) fn version(node: &Node) -> Option<&str> {
    if node.metadata.labels.as_ref().is_some_and(|all| all.contains_key("skiff.dev/hollow")) {
        return None;
    }
    Some(&node.status.as_ref()?.node_info.as_ref()?.kubelet_version)
}

/// The distinct releases of the nodes.
pub(super) fn versions(nodes: &[Arc<Node>]) -> String {
    let versions = nodes.iter().filter_map(|node| version(node));
    let versions: BTreeSet<&str> = versions.filter(|version| version.contains("skiff")).collect();
    Vec::from_iter(versions).join(",")
}

/// Whether a release for which the DaemonSet was written has left the cluster.
pub(super) fn is_outdated(set: &DaemonSet, versions: &str) -> bool {
    let is_gone = |written: &str| versions.split(',').all(|version| version != written);
    versions_of(set).is_none_or(|written| written.split(',').any(is_gone))
}

fn versions_of(set: &DaemonSet) -> Option<&String> {
    set.spec.as_ref()?.template.metadata.as_ref()?.annotations.as_ref()?.get(VERSIONS)
}

/// The ServiceAccount, to which the API server binds the role `skiff:gateway`.
pub(super) fn account() -> Value {
    json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": NAME}})
}

/// The Secret with the token for the pods' admin port.
pub(super) fn secret(token: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": NAME}, "stringData": {"token": token}})
}

/// The DaemonSet. In the host's network a pod sees its clients' addresses, and cannot bind
/// a port that another program has; a `hostPort` would take it away from that program.
///
/// A new pod takes the sockets over from the old one. It declares no port, since the scheduler
/// would then keep it off that node.
pub(super) fn daemon_set(versions: &str) -> Value {
    let field = |name, path| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    let container = json!({
        "name": "gateway",
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "args": ["gateway"],
        "env": [
            field("SKIFF_POD_NAME", "metadata.name"),
            field("SKIFF_GATEWAY_ADDRESS", "status.hostIPs"),
            {"name": "SKIFF_GATEWAY_TOKEN", "valueFrom": {"secretKeyRef": {"name": NAME, "key": "token"}}},
        ],
        "resources": {"requests": {"cpu": "100m", "memory": "32Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]},
        },
    });
    let nodes = json!({"nodeSelectorTerms": [{"matchExpressions": [
        {"key": "skiff.dev/hollow", "operator": "DoesNotExist"},
        {"key": NODE_LABEL, "operator": "NotIn", "values": ["false"]},
    ]}]});
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": NAME, "labels": {POD_LABEL: NAME}},
        "spec": {
            "selector": {"matchLabels": {POD_LABEL: NAME}},
            // Time for a new pod to read the routes and take the sockets.
            "minReadySeconds": 5,
            "updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "template": {
                "metadata": {"labels": {POD_LABEL: NAME}, "annotations": {VERSIONS: versions}},
                "spec": {
                    "serviceAccountName": NAME,
                    "priorityClassName": "system-cluster-critical",
                    "hostNetwork": true,
                    "dnsPolicy": "ClusterFirstWithHostNet",
                    // The variables of Services named skiff-… would be read as flags.
                    "enableServiceLinks": false,
                    "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": nodes}},
                    "containers": [container],
                },
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_replaced_after_the_last_node_of_a_release() {
        for (written, versions, expected) in [
            ("", "", false),
            ("", "1", true),
            ("1", "1", false),
            ("1", "1,1.a", false),
            ("1", "1.a", true),
            ("1.a,1.b", "1.b,1.c", true),
        ] {
            let set: DaemonSet = serde_json::from_value(daemon_set(written)).unwrap();
            assert_eq!(is_outdated(&set, versions), expected, "{written} to {versions}");
        }
    }
}
