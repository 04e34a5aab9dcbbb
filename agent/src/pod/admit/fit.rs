//! Checks whether a pod fits on this node. The functions here have no side effects.
//!
//! For most pods, the scheduler has already made the same checks. But a pod can bypass them,
//! because it sets `spec.nodeName` itself or because of a race. If such a pod does not fit, it is
//! rejected with the kubelet's reasons and messages. The checks run in the kubelet's order:
//! resources, labels, host ports and taints.
//!
//! The other pods are counted as in the scheduler. A pod frees its resources when it has
//! terminated, was rejected or is missing from the API. Its last container may still be stopping
//! then. A terminating pod still counts. While a pod's resize is pending, the smaller of its
//! current and its requested resources counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::placement::{HostPorts, NodeView, built_in_daemon, untolerated};
use skiff_api::pod::{is_static, is_terminal, parse_quantity, requests, spec};
use skiff_api::quantity::Quantity as Amount;

use crate::node::NodeFacts;
use crate::pod::model::Refusal;

/// The node on which a pod is to run, together with the other pods on that node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place<'a> {
    /// The node's name.
    pub name: &'a str,
    /// The node's labels and taints.
    pub node: &'a NodeFacts,
    /// The node's allocatable resources.
    pub allocatable: &'a BTreeMap<String, Quantity>,
    /// The other pods on the node.
    pub others: &'a [Arc<Pod>],
}

/// Returns the reason why `pod` does not fit on the node, or `None` if it fits.
pub(crate) fn misfit(pod: &Pod, place: &Place<'_>) -> Option<Refusal> {
    check_resources(pod, place).or_else(|| check_labels_ports_and_taints(pod, place))
}

/// Whether a lack of resources is the only reason why `pod` does not fit on the node.
pub(super) fn would_fit_with_more_resources(pod: &Pod, place: &Place<'_>) -> bool {
    check_resources(pod, place).is_some() && check_labels_ports_and_taints(pod, place).is_none()
}

/// Runs the checks that are not about resources, and returns the first refusal.
fn check_labels_ports_and_taints(pod: &Pod, place: &Place<'_>) -> Option<Refusal> {
    check_node_affinity(pod, place)
        .or_else(|| check_host_ports(pod, place))
        .or_else(|| check_taints(pod, place))
}

/// Whether the pod was rejected because of the node's labels or taints. The agent's cached copy of
/// these may be stale.
pub(crate) fn rests_on_node(refusal: &Refusal) -> bool {
    matches!(refusal.reason.as_ref(), NODE_AFFINITY | TAINT_TOLERATION)
}

const NODE_AFFINITY: &str = "NodeAffinity";
const TAINT_TOLERATION: &str = "TaintToleration";

impl<'a> Place<'a> {
    /// Returns the other pods that still use resources of the node, because they have not
    /// terminated.
    fn active_pods(&self) -> impl Iterator<Item = &'a Pod> {
        self.others.iter().map(AsRef::as_ref).filter(|other| !is_terminal(other))
    }
}

/// Returns whether the pod is one of Skiff's built-in daemons, and replaces an older pod of the
/// same daemon. Both pods must request the same resources. During an update, the two pods then
/// share these resources. See [`built_in_daemon`].
fn replaces_built_in_daemon(pod: &Pod, place: &Place<'_>) -> bool {
    fn daemon_name(pod: &Pod) -> Option<&str> {
        built_in_daemon(pod.metadata.namespace.as_deref()?, spec(pod))
    }
    let is_predecessor = |other: &Pod| {
        daemon_name(other) == daemon_name(pod) && requests(other, None) == requests(pod, None)
    };
    daemon_name(pod).is_some() && place.active_pods().any(is_predecessor)
}

/// Returns a refusal if the node has reached its maximum number of pods, or has too little left of
/// a requested resource.
fn check_resources(pod: &Pod, place: &Place<'_>) -> Option<Refusal> {
    if replaces_built_in_daemon(pod, place) {
        return None;
    }
    let out_of = |resource: &str, requested: i64, used: i64, capacity: i64| {
        let message = format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
             capacity: {capacity}"
        );
        Some(Refusal::new(format!("OutOf{resource}"), message))
    };
    let allocatable = |resource: &str| place.allocatable.get(resource).and_then(parse_quantity);

    // Check the number of pods.
    let pod_count = i64::try_from(place.active_pods().count()).unwrap_or(i64::MAX);
    if let Some(max_pods) = allocatable("pods").map(Amount::units)
        && pod_count >= max_pods
    {
        return out_of("pods", 1, pod_count, max_pods);
    }

    // Check the standard resources first, and then all other resources that the pod requests.
    let pod_requests = requests(pod, None);
    let standard_resources = ["cpu", "memory", "ephemeral-storage"];
    let other_resources =
        pod_requests.keys().map(String::as_str).filter(|name| !standard_resources.contains(name));
    for resource in standard_resources.into_iter().chain(other_resources) {
        let requested = pod_requests.get(resource).copied().unwrap_or_default();
        if requested <= 0 {
            continue;
        }
        // A resource that the node does not list may be managed for the whole cluster instead.
        let Some(capacity) = allocatable(resource).map(Amount::millis) else { continue };
        let used: i64 = place.active_pods().map(|other| amount_in_use(other, resource)).sum();
        if requested > capacity - used {
            // The amounts are in thousandths. The message keeps this unit only for CPU.
            let unit = if resource == "cpu" { 1 } else { 1000 };
            return out_of(resource, requested / unit, used / unit, capacity / unit);
        }
    }
    None
}

/// Returns a refusal if the node does not match the pod's `nodeSelector` or its required node
/// affinity.
fn check_node_affinity(pod: &Pod, place: &Place<'_>) -> Option<Refusal> {
    let node = NodeView { name: place.name, labels: &place.node.labels };
    if node.suits(spec(pod)) {
        return None;
    }
    Some(refusal_for_failed_check(
        NODE_AFFINITY,
        "node(s) didn't match Pod's node affinity/selector",
    ))
}

/// Returns a refusal if another pod on the node already uses one of the pod's host ports.
fn check_host_ports(pod: &Pod, place: &Place<'_>) -> Option<Refusal> {
    let ports = HostPorts::of(spec(pod));
    let is_taken = place.active_pods().any(|other| ports.clash_with(spec(other)));
    let message = "node(s) didn't have free ports for the requested pod ports";
    is_taken.then(|| refusal_for_failed_check("NodePorts", message))
}

/// Returns a refusal if the node has a `NoExecute` taint that the pod does not tolerate. Only this
/// effect is checked, because it also applies to pods that are already on the node. Static pods
/// ignore all taints.
fn check_taints(pod: &Pod, place: &Place<'_>) -> Option<Refusal> {
    let tolerations = spec(pod).tolerations.as_deref().unwrap_or_default();
    let effect_applies = |effect: &str| effect == "NoExecute" && !is_static(pod);
    let message = "node(s) had taints that the pod didn't tolerate";
    untolerated(tolerations, &place.node.taints, effect_applies)
        .map(|_| refusal_for_failed_check(TAINT_TOLERATION, message))
}

/// Returns how much of a resource a pod's requests reserve on the node, in thousandths. During a
/// resize, the requests in the pod's spec and in its status differ. The smaller amount then counts.
fn amount_in_use(pod: &Pod, resource: &str) -> i64 {
    let amount = |status| requests(pod, status).get(resource).copied().unwrap_or_default();
    let requested = amount(None);
    let allocated = amount(pod.status.as_ref());
    requested.min(allocated)
}

/// Builds the refusal for a failed check, in the kubelet's wording. The kubelet calls such a check
/// a predicate.
fn refusal_for_failed_check(predicate: &'static str, message: &str) -> Refusal {
    Refusal::new(predicate, format!("Predicate {predicate} failed: {message}"))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use serde_json::{Value, json};

    use super::super::super::testing::pod;
    use super::*;

    /// Returns the reason and message with which `pod` is rejected, or `None` if it fits. The node
    /// has the labels and taints of `node`, 2 CPUs, 1 GiB of memory, and room for 3 pods.
    fn refusal_on_test_node(pod: &Pod, node: Value, others: &[Pod]) -> Option<(String, String)> {
        let node = serde_json::from_value::<Node>(node).unwrap();
        let allocatable = [
            ("cpu", "2"),
            ("ephemeral-storage", "10Gi"),
            ("example.com/lens", "1"),
            ("memory", "1Gi"),
            ("pods", "3"),
        ];
        let allocatable =
            allocatable.map(|(name, amount)| (name.into(), Quantity(amount.into()))).into();
        let others: Vec<_> = others.iter().cloned().map(Arc::new).collect();
        let place = Place {
            name: "n1",
            node: &NodeFacts::from(&node),
            allocatable: &allocatable,
            others: &others,
        };
        misfit(pod, &place).map(|refusal| (refusal.reason.into_owned(), refusal.message))
    }

    fn pod_requesting(requests: Value) -> Pod {
        pod(json!({"containers": [{"name": "a", "resources": {"requests": requests}}]}))
    }

    fn with_status(mut pod: Pod, status: Value) -> Pod {
        pod.status = Some(serde_json::from_value(status).unwrap());
        pod
    }

    #[test]
    fn pods_need_free_resources() {
        let cpu = |amount: &str| pod_requesting(json!({"cpu": amount}));
        let out_of = |resource: &str, requested: i64, used: i64, capacity: i64| {
            let message = format!(
                "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
                 capacity: {capacity}"
            );
            Some((format!("OutOf{resource}"), message))
        };
        let allocated_one_cpu = json!({"phase": "Running", "containerStatuses": [{"name": "a", "image": "",
            "imageID": "", "ready": true, "restartCount": 0, "allocatedResources": {"cpu": "1"}}]});
        let mut terminating = cpu("2");
        terminating.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
                super::super::super::testing::at(0),
            ));
        let cases = [
            ("it fits exactly", cpu("1"), vec![cpu("1")], None),
            ("too little", cpu("1001m"), vec![cpu("1")], out_of("cpu", 1001, 1000, 2000)),
            ("it asks for nothing", cpu("0"), vec![cpu("9")], None),
            (
                "memory is told in bytes",
                pod_requesting(json!({"memory": "2Gi"})),
                vec![],
                out_of("memory", 2 << 30, 0, 1 << 30),
            ),
            (
                "storage",
                pod_requesting(json!({"ephemeral-storage": "11Gi"})),
                vec![],
                out_of("ephemeral-storage", 11 << 30, 0, 10 << 30),
            ),
            (
                "what the node counts",
                pod_requesting(json!({"example.com/lens": "1"})),
                vec![pod_requesting(json!({"example.com/lens": "1"}))],
                out_of("example.com/lens", 1, 1, 1),
            ),
            (
                "what it does not know",
                pod_requesting(json!({"example.com/rod": "1"})),
                vec![],
                None,
            ),
            (
                "no place left",
                cpu("0"),
                vec![cpu("0"), cpu("0"), cpu("0")],
                out_of("pods", 1, 3, 3),
            ),
            (
                "the other has ended",
                cpu("2"),
                vec![with_status(cpu("2"), json!({"phase": "Failed"}))],
                None,
            ),
            (
                "the other is about to end",
                cpu("2"),
                vec![terminating],
                out_of("cpu", 2000, 2000, 2000),
            ),
            (
                "the other wants more later",
                cpu("1"),
                vec![with_status(cpu("2"), allocated_one_cpu.clone())],
                None,
            ),
            (
                "the other wants less",
                cpu("1900m"),
                vec![with_status(cpu("100m"), allocated_one_cpu)],
                None,
            ),
        ];
        for (name, pod, others, expected) in cases {
            assert_eq!(refusal_on_test_node(&pod, json!({}), &others), expected, "{name}");
        }
    }

    #[test]
    fn labels_ports_and_taints_are_checked_in_order() {
        let affinity = Some((
            "NodeAffinity",
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
        ));
        let ports = Some((
            "NodePorts",
            "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod \
             ports",
        ));
        let taint = Some((
            "TaintToleration",
            "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate",
        ));
        let node = |disk: &str, effect: &str| {
            json!({"metadata": {"labels": {"disk": disk}},
                   "spec": {"taints": [{"key": "own", "effect": effect}]}})
        };
        let spec = |more: Value| {
            let mut spec = json!({"nodeSelector": {"disk": "ssd"}, "containers": [
                {"name": "a", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            pod(spec)
        };
        let plain = || spec(json!({}));
        let mut from_file = plain();
        from_file.metadata.annotations =
            Some([("kubernetes.io/config.source".to_owned(), "file".to_owned())].into());
        let tolerant = spec(json!({"tolerations": [{"key": "own", "operator": "Exists"}]}));
        let named = |value: &str| {
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [value]}]});
            spec(json!({"affinity": {"nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}}))
        };
        let cases = [
            ("it is welcome", plain(), node("ssd", "NoSchedule"), vec![], None),
            ("not selected", plain(), node("hdd", "NoExecute"), vec![plain()], affinity),
            ("another's affinity", named("n2"), node("ssd", ""), vec![], affinity),
            ("its own affinity", named("n1"), node("ssd", ""), vec![], None),
            ("its port is taken", plain(), node("ssd", "NoExecute"), vec![plain()], ports),
            ("driven out", plain(), node("ssd", "NoExecute"), vec![], taint),
            ("it tolerates that", tolerant, node("ssd", "NoExecute"), vec![], None),
            ("static pods come all the same", from_file, node("ssd", "NoExecute"), vec![], None),
        ];
        for (name, pod, node, others, expected) in cases {
            let refusal = refusal_on_test_node(&pod, node, &others);
            let actual =
                refusal.as_ref().map(|(reason, message)| (reason.as_str(), message.as_str()));
            assert_eq!(actual, expected, "{name}");
        }
    }

    #[test]
    fn a_built_in_daemon_shares_the_room_of_its_predecessor() {
        let daemon = |namespace: &str, name: &str| {
            let mut pod =
                pod(json!({"containers": [{"name": name, "image": skiff_api::gateway::IMAGE,
                "resources": {"requests": {"cpu": "2"}}}]}));
            pod.metadata.namespace = Some(namespace.into());
            pod
        };
        for (namespace, name, fits) in [
            ("kube-system", "mesh", true),
            ("kube-system", "gateway", false),
            ("shop", "mesh", false),
        ] {
            let refusal = refusal_on_test_node(
                &daemon(namespace, name),
                json!({}),
                &[daemon(namespace, "mesh")],
            );
            assert_eq!(refusal.is_none(), fits, "{namespace}/{name}");
        }
    }
}
