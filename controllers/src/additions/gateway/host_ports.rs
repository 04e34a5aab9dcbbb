//! Computes an annotation for each gateway pod. It lists the host ports that other pods use on the
//! same node. This file does no I/O.
//!
//! A `hostPort` is a forwarding rule, not a socket. The gateway could therefore bind such a port
//! without an error, but would receive none of its traffic.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use skiff_api::gateway::{HOST_PORTS, NAME, NAMESPACE, POD_LABEL};
use skiff_api::pod::node_name;

use crate::framework::meta::{self, Key};
use crate::framework::pods::host_ports;

/// The maximum number of ports in the annotation `HOST_PORTS` of a gateway pod. There is a maximum
/// because the size of annotations is limited. If a node has more host ports, only the lowest are
/// listed.
const MAX_PORTS: usize = 500;

/// Returns true if a change of this pod can affect the annotation `HOST_PORTS` of a gateway pod.
pub(super) fn affects_host_ports_annotation(pod: &Pod) -> bool {
    is_gateway_pod(pod) || host_ports(pod).next().is_some()
}

/// Returns the name of each gateway pod whose annotation `HOST_PORTS` is outdated, with the desired
/// value. `None` means that the annotation must be removed.
pub(super) fn plan_annotations(pods: &[Arc<Pod>]) -> Vec<(&str, Option<String>)> {
    let mut by_node = HashMap::<&str, BTreeMap<_, _>>::new();
    for pod in pods.iter().filter(|pod| !node_name(pod).is_empty()) {
        for port in host_ports(pod).filter(|(number, _)| *number > 0) {
            by_node.entry(node_name(pod)).or_default().insert(port, Key::of(&pod.metadata));
        }
    }
    let gateways = pods.iter().filter(|pod| is_gateway_pod(pod));
    let outdated = gateways.filter_map(|pod| {
        let desired = by_node.get(node_name(pod)).map(|ports| {
            let entries = ports.iter().take(MAX_PORTS).map(|((number, protocol), user)| {
                (format!("{protocol}/{number}"), user.to_string())
            });
            json!(entries.collect::<BTreeMap<_, _>>()).to_string()
        });
        (desired.as_deref() != meta::annotation(&pod.metadata, HOST_PORTS))
            .then(|| (meta::name(&pod.metadata), desired))
    });
    outdated.collect()
}

pub(super) fn is_gateway_pod(pod: &Pod) -> bool {
    meta::namespace(&pod.metadata) == NAMESPACE
        && meta::label(&pod.metadata, POD_LABEL) == Some(NAME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gateway_learns_the_ports_of_its_own_node() {
        let taken = r#"{"TCP/80":"shop/web"}"#;
        let gateway = |node: &str, annotation: Option<&str>| {
            let annotations = annotation.map(|value| json!({HOST_PORTS: value}));
            json!({
                "metadata": {"namespace": NAMESPACE, "name": node, "labels": {POD_LABEL: NAME}, "annotations": annotations},
                "spec": {"nodeName": node, "containers": []},
            })
        };
        let web = |node: &str, phase: &str| {
            let ports = json!([
                {"containerPort": 8080, "hostPort": 80},
                {"containerPort": 8443, "hostPort": 443, "hostIP": "127.0.0.1"},
            ]);
            json!({
                "metadata": {"namespace": "shop", "name": "web"},
                "spec": {"nodeName": node, "containers": [{"name": "web", "ports": ports}]},
                "status": {"phase": phase},
            })
        };
        let pods = [
            gateway("new", None),
            web("new", "Running"),
            gateway("known", Some(taken)),
            web("known", "Running"),
            gateway("ended", Some(taken)),
            web("ended", "Failed"),
            gateway("free", None),
        ]
        .map(|pod| Arc::new(serde_json::from_value(pod).unwrap()));
        assert_eq!(plan_annotations(&pods), [("new", Some(taken.to_owned())), ("ended", None)]);
    }
}
