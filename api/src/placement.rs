//! The rules that decide whether a pod may run on a node: node selectors, node affinity, taints and
//! tolerations, and host port conflicts.
//!
//! The scheduler, the DaemonSet controller and taint-based eviction use these rules. A node uses
//! them when it admits a pod. They also apply to the node affinity of volumes.
//!
//! The Kubernetes documentation describes the rules in "Assigning Pods to Nodes" and "Taints and
//! Tolerations".

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};

use crate::field::text;
use crate::gateway;

/// The only field of a Node that `matchFields` in a node selector may refer to.
pub const NODE_NAME_FIELD: &str = "metadata.name";

/// The parts of a node that selectors match.
#[derive(Clone, Copy)]
pub struct NodeView<'a> {
    /// The node's name.
    pub name: &'a str,
    /// The node's labels.
    pub labels: &'a BTreeMap<String, String>,
}

impl NodeView<'_> {
    /// Whether `nodeSelector` and required node affinity both accept the node.
    pub fn suits(self, pod: &PodSpec) -> bool {
        let selected = (pod.node_selector.iter().flatten())
            .all(|(key, value)| self.labels.get(key) == Some(value));
        selected && required_node_affinity(pod).is_none_or(|required| self.matches(required))
    }

    /// Whether this node satisfies a `NodeSelector`, such as a pod's required node affinity. It is
    /// enough that one of the `nodeSelectorTerms` matches.
    pub fn matches(self, selector: &NodeSelector) -> bool {
        selector.node_selector_terms.iter().any(|term| self.matches_term(term))
    }

    /// Whether the node meets all requirements of the term. A term without requirements matches no
    /// node.
    pub fn matches_term(self, term: &NodeSelectorTerm) -> bool {
        let expressions = term.match_expressions.as_deref().unwrap_or_default();
        let fields = term.match_fields.as_deref().unwrap_or_default();
        if expressions.is_empty() && fields.is_empty() {
            return false;
        }
        let label = |key: &str| self.labels.get(key).map(String::as_str);
        let field = |key: &str| (key == NODE_NAME_FIELD).then_some(self.name);
        expressions.iter().all(|wanted| meets_requirement(wanted, label(&wanted.key)))
            && fields.iter().all(|wanted| meets_requirement(wanted, field(&wanted.key)))
    }
}

fn required_node_affinity(pod: &PodSpec) -> Option<&NodeSelector> {
    let affinity = pod.affinity.as_ref()?.node_affinity.as_ref()?;
    affinity.required_during_scheduling_ignored_during_execution.as_ref()
}

fn meets_requirement(wanted: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = wanted.values.as_deref().unwrap_or_default();
    let is_listed = |value: &str| values.iter().any(|known| known == value);
    let number_and_bound = || {
        let number = value?.parse::<i64>().ok()?;
        Some((number, values.first()?.parse::<i64>().ok()?))
    };
    match wanted.operator.as_str() {
        "In" => value.is_some_and(is_listed),
        "NotIn" => !value.is_some_and(is_listed),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => number_and_bound().is_some_and(|(number, bound)| number > bound),
        "Lt" => number_and_bound().is_some_and(|(number, bound)| number < bound),
        // Validation rejects all other operators. An unknown operator matches no node.
        _ => false,
    }
}

/// Returns the first taint that none of the tolerations matches. A taint is considered only if
/// `counts` returns `true` for its effect.
pub fn untolerated<'a>(
    tolerations: &[Toleration],
    taints: &'a [Taint],
    counts: impl Fn(&str) -> bool,
) -> Option<&'a Taint> {
    taints.iter().find(|taint| counts(&taint.effect) && !is_tolerated(tolerations, taint))
}

/// Whether any of the tolerations accepts the taint.
pub fn is_tolerated(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| tolerates(toleration, taint))
}

/// Whether a pod with this toleration accepts the taint.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let key = text(&toleration.key);
    let effect = text(&toleration.effect);
    // An empty effect or key in a toleration matches every effect or key.
    let effect_differs = !effect.is_empty() && effect != taint.effect;
    let key_differs = !key.is_empty() && key != taint.key;
    if effect_differs || key_differs {
        return false;
    }
    match toleration.operator.as_deref() {
        Some("Exists") => true,
        None | Some("" | "Equal") => {
            !key.is_empty() && text(&toleration.value) == text(&taint.value)
        }
        // Validation rejects all other operators. An unknown operator tolerates no taint.
        Some(_) => false,
    }
}

/// The host ports that a pod requests.
pub struct HostPorts<'a>(Vec<(i32, &'a str, &'a str)>);

impl<'a> HostPorts<'a> {
    /// Collects the host ports of a pod.
    pub fn of(spec: &'a PodSpec) -> Self {
        Self(host_ports(spec))
    }

    /// Whether the pod requests no host ports.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the pod `other` requests a host port that conflicts with one of these host ports.
    /// Two ports conflict if they have the same number and protocol, and their addresses overlap.
    /// The addresses overlap if they are equal, or if one port listens on all addresses.
    pub fn clash_with(&self, other: &PodSpec) -> bool {
        let is_wildcard = |ip: &str| matches!(ip, "" | "0.0.0.0" | "::");
        let conflicts = |&(other_number, other_protocol, other_ip): &(i32, &str, &str)| {
            self.0.iter().any(|&(number, protocol, ip)| {
                let same_port = number == other_number && protocol == other_protocol;
                same_port && (ip == other_ip || is_wildcard(ip) || is_wildcard(other_ip))
            })
        };
        !self.0.is_empty() && host_ports(other).iter().any(conflicts)
    }
}

/// Returns the host ports of the pod's main containers and sidecars, each as (port, protocol, IP
/// address).
fn host_ports(spec: &PodSpec) -> Vec<(i32, &str, &str)> {
    let sidecars = (spec.init_containers.iter().flatten())
        .filter(|container| container.restart_policy.as_deref() == Some("Always"));
    (spec.containers.iter().chain(sidecars))
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            let number = port.host_port.filter(|number| *number > 0)?;
            Some((number, port.protocol.as_deref().unwrap_or("TCP"), text(&port.host_ip)))
        })
        .collect()
}

/// Returns the name of Skiff's built-in daemon that a pod runs: the gateway or the mesh proxy. This
/// is the name of the pod's first container. Returns `None` for all other pods.
///
/// During an update, such a pod starts while the old pod is still running, and takes over the old
/// pod's work. If both pods have equal resource requests, they share one reservation on the node.
/// The overlap then does not preempt other pods.
pub fn built_in_daemon<'a>(namespace: &str, spec: &'a PodSpec) -> Option<&'a str> {
    let container = spec.containers.first().filter(|_| namespace == gateway::NAMESPACE)?;
    (container.image.as_deref() == Some(gateway::IMAGE)).then_some(container.name.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn from_json<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn nodes_are_selected_by_labels_and_name() {
        let labels: BTreeMap<String, String> = from_json(json!({"disk": "ssd", "cores": "8"}));
        let node = NodeView { name: "n1", labels: &labels };
        let required = |terms: Value| {
            json!({"containers": [], "affinity": {"nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
            }}})
        };
        let label = |key, operator, values: Value| json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]);
        let field = |key, operator, value| json!([{"matchFields": [{"key": key, "operator": operator, "values": [value]}]}]);
        let cases = [
            ("anything", json!({"containers": []}), true),
            ("a label", json!({"containers": [], "nodeSelector": {"disk": "ssd"}}), true),
            ("another value", json!({"containers": [], "nodeSelector": {"disk": "hdd"}}), false),
            ("no label", json!({"containers": [], "nodeSelector": {"gpu": "yes"}}), false),
            ("in", required(label("disk", "In", json!(["hdd", "ssd"]))), true),
            ("not in", required(label("disk", "NotIn", json!(["hdd"]))), true),
            ("not in, absent", required(label("gpu", "NotIn", json!(["yes"]))), true),
            ("not in, but is", required(label("disk", "NotIn", json!(["ssd"]))), false),
            ("exists", required(label("disk", "Exists", json!([]))), true),
            ("does not exist", required(label("disk", "DoesNotExist", json!([]))), false),
            ("more than", required(label("cores", "Gt", json!(["4"]))), true),
            ("not more than", required(label("cores", "Gt", json!(["8"]))), false),
            ("less than", required(label("cores", "Lt", json!(["9"]))), true),
            ("no number", required(label("disk", "Lt", json!(["9"]))), false),
            ("an unknown operator", required(label("disk", "Like", json!(["ssd"]))), false),
            ("its name", required(field("metadata.name", "In", "n1")), true),
            ("another name", required(field("metadata.name", "In", "n2")), false),
            ("an unknown field", required(field("metadata.uid", "In", "n1")), false),
            ("no term", required(json!([])), false),
            ("an empty term", required(json!([{}])), false),
            (
                "one term of two",
                required(json!([
                    {"matchExpressions": [{"key": "gpu", "operator": "Exists"}]},
                    {"matchExpressions": [{"key": "disk", "operator": "Exists"}]},
                ])),
                true,
            ),
            (
                "one requirement of two",
                required(json!([{"matchExpressions": [
                    {"key": "gpu", "operator": "Exists"},
                    {"key": "disk", "operator": "Exists"},
                ]}])),
                false,
            ),
        ];
        for (name, spec, expected) in cases {
            assert_eq!(node.suits(&from_json(spec)), expected, "{name}");
        }
    }

    #[test]
    fn tolerations_cover_taints() {
        let taint: Taint = from_json(json!({"key": "gpu", "value": "yes", "effect": "NoSchedule"}));
        let cases = [
            ("all of it", json!({"key": "gpu", "value": "yes", "effect": "NoSchedule"}), true),
            ("every effect", json!({"key": "gpu", "operator": "Equal", "value": "yes"}), true),
            ("another effect", json!({"key": "gpu", "value": "yes", "effect": "NoExecute"}), false),
            ("another value", json!({"key": "gpu", "value": "no"}), false),
            ("any value", json!({"key": "gpu", "operator": "Exists"}), true),
            ("another key", json!({"key": "disk", "operator": "Exists"}), false),
            ("everything", json!({"operator": "Exists"}), true),
            ("no key", json!({"value": "yes"}), false),
            ("an unknown operator", json!({"key": "gpu", "operator": "Gt", "value": "yes"}), false),
        ];
        for (name, toleration, expected) in cases {
            assert_eq!(tolerates(&from_json(toleration), &taint), expected, "{name}");
        }
        let every = |_: &str| true;
        let taints = [taint];
        assert_eq!(untolerated(&[], &taints, every), Some(&taints[0]));
        assert_eq!(untolerated(&[], &taints, |effect| effect != "NoSchedule"), None);
        let gpu = [
            from_json(json!({"key": "disk"})),
            from_json(json!({"key": "gpu", "operator": "Exists"})),
        ];
        assert_eq!(untolerated(&gpu, &taints, every), None);
    }

    #[test]
    fn host_ports_conflict() {
        let wants = |port: i32, protocol: &str, ip: &str| -> PodSpec {
            let port =
                json!({"containerPort": 1, "hostPort": port, "protocol": protocol, "hostIP": ip});
            from_json(json!({"containers": [{"name": "a", "ports": [port]}]}))
        };
        let sidecar: PodSpec = from_json(json!({"containers": [], "initContainers": [
            {"name": "s", "restartPolicy": "Always", "ports": [{"containerPort": 1, "hostPort": 80}]},
            {"name": "i", "ports": [{"containerPort": 1, "hostPort": 443}]},
        ]}));
        let pod = wants(80, "TCP", "127.0.0.1");
        let cases = [
            ("the same", wants(80, "TCP", "127.0.0.1"), true),
            ("another port", wants(81, "TCP", "127.0.0.1"), false),
            ("another protocol", wants(80, "UDP", "127.0.0.1"), false),
            ("another address", wants(80, "TCP", "10.0.0.1"), false),
            ("all addresses", wants(80, "TCP", "0.0.0.0"), true),
            ("no port of the node", wants(0, "TCP", ""), false),
            ("a sidecar's", sidecar.clone(), true),
        ];
        for (name, other, expected) in cases {
            assert_eq!(HostPorts::of(&pod).clash_with(&other), expected, "{name}");
            let back = HostPorts::of(&other).clash_with(&pod);
            assert_eq!(back, expected, "{name}, the other way round");
        }
        let pod = wants(443, "TCP", "");
        assert!(!HostPorts::of(&pod).clash_with(&sidecar), "an init container has ended");
    }
}
