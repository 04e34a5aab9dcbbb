//! Suggests a change that would let a node accept a pod that it refuses.
//!
//! Each remedy names the value in the pod's spec that the node cannot satisfy. It proposes a change
//! of the pod first, because the pod's author can usually make that change alone. A change of the
//! cluster comes second.
//!
//! Left out: the labels that the nodes do have. A user may ask about a pod without being allowed to
//! read Nodes, so `skiffctl trace` adds these labels for the users who may read them.

use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, PodAffinityTerm};
use skiff_api::quantity::Quantity;

use crate::affinity::compile_selector;
use crate::cluster::{NodeInfo, PodInfo};
use crate::filter::{NO_CAPACITY, Refusal, TOO_MANY_VOLUMES, for_each_request};
use crate::volumes::Volumes;

/// Returns advice for the user: a change that would remove this `refusal` of `pod` on `node`.
pub(crate) fn suggest_fix_for_failed_filter(
    refusal: &Refusal,
    pod: &PodInfo,
    node: &NodeInfo,
    volumes: &Volumes,
) -> String {
    match refusal {
        _ if *refusal == TOO_MANY_VOLUMES => {
            "remove a pod that uses a volume of the same CSI driver from the node".into()
        }
        _ if *refusal == NO_CAPACITY => {
            "request less storage, or give the CSI driver more capacity (kubectl get \
             csistoragecapacities -A)"
                .into()
        }
        Refusal::Cordoned => format!("make it schedulable (kubectl uncordon {})", node.name()),
        Refusal::NodeName => "remove spec.nodeName from the pod".into(),
        Refusal::Taint { key, value } => {
            let taint = if value.is_empty() { key.clone() } else { format!("{key}={value}") };
            format!("let the pod tolerate the taint {taint}, or remove the taint from the node")
        }
        Refusal::NodeAffinity => fix_for_node_labels(pod, node),
        Refusal::NoNetworkRules => {
            "let the pod run on a node with Skiff's agent, because a node with a kubelet enforces \
             neither NetworkPolicies nor the limits of a user's namespace"
                .into()
        }
        Refusal::HostPort => fix_for_host_ports(pod, node),
        Refusal::TooManyPods => {
            format!(
                "remove a pod from the node, which has {} pods and allows at most {}",
                node.pods.len(),
                node.properties.max_pods
            )
        }
        Refusal::Insufficient(name) | Refusal::TooSmall(name) => {
            fix_for_resource_shortage(name, pod, node)
        }
        Refusal::Spread => format!(
            "raise maxSkew in the topology spread constraint for {}, or change its \
             whenUnsatisfiable from DoNotSchedule to ScheduleAnyway",
            required_spread_keys(pod).join(" and ")
        ),
        Refusal::SpreadLabel => {
            let mut missing_keys = required_spread_keys(pod);
            missing_keys.retain(|key| node.label(key).is_none());
            let keys = missing_keys.join(" and ");
            format!(
                "change the topologyKey {keys} to a label that the node has, or give the node the \
                 label {keys}"
            )
        }
        Refusal::PodAffinity => fix_for_pod_affinity(pod),
        Refusal::PodAntiAffinity => fix_for_pod_anti_affinity(pod),
        Refusal::ExistingAntiAffinity => {
            "change this pod's labels, or relax the required anti-affinity of the running pods \
             that select these labels"
                .into()
        }
        Refusal::VolumeTaken => {
            "run only one replica, or give each pod its own claim, because the access mode \
             ReadWriteOncePod allows only one pod (ReadWriteOnce allows several on one node)"
                .into()
        }
        Refusal::VolumeElsewhere => match &volumes.volume_move_commands(pod, node)[..] {
            [] => "use a volume that is accessible from this node".into(),
            commands => format!("move the data to this node ({})", commands.join("; ")),
        },
        Refusal::NoVolume => {
            "create the claim again so that it fits a free PersistentVolume, or create a matching \
             PersistentVolume for this node"
                .into()
        }
    }
}

/// Returns advice for a `node` that does not match the pod's `nodeSelector` or node affinity.
fn fix_for_node_labels(pod: &PodInfo, node: &NodeInfo) -> String {
    let selector = pod.spec.node_selector.iter().flatten();
    let missing_labels: Vec<String> = selector
        .filter(|(key, value)| node.label(key) != Some(value))
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if !missing_labels.is_empty() {
        let labels = missing_labels.join(",");
        return format!(
            "change or remove {labels} in the pod's nodeSelector, or label the node with {labels}"
        );
    }
    match find_unmet_node_affinity(pod, node) {
        Some(requirement) => format!(
            "change or remove the requirement \"{requirement}\" in the pod's node affinity, or \
             change the node's labels"
        ),
        None => "change the pod's node affinity or the node's labels".into(),
    }
}

/// Describes the first expression of the pod's required node affinity that `node` does not satisfy.
fn find_unmet_node_affinity(pod: &PodInfo, node: &NodeInfo) -> Option<String> {
    let affinity = pod.spec.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let is_met = |expression: &NodeSelectorRequirement| {
        let match_expressions = Some(vec![expression.clone()]);
        node.view().matches_term(&NodeSelectorTerm { match_expressions, match_fields: None })
    };

    let terms = required.node_selector_terms.iter();
    let mut expressions = terms.flat_map(|term| term.match_expressions.iter().flatten());
    let unmet = expressions.find(|expression| !is_met(expression))?;
    let values = unmet.values.as_deref().unwrap_or_default().join(",");
    let text = format!("{} {} {values}", unmet.key, unmet.operator);
    Some(text.trim_end().to_owned())
}

fn fix_for_host_ports(pod: &PodInfo, node: &NodeInfo) -> String {
    let used_ports: Vec<i32> = node.pods.iter().flat_map(|other| host_ports_of(other)).collect();
    let taken_ports: Vec<String> = host_ports_of(pod)
        .filter(|port| used_ports.contains(port))
        .map(|port| port.to_string())
        .collect();
    let ports = taken_ports.join(" and ");
    if pod.spec.host_network == Some(true) {
        return format!(
            "remove hostNetwork or change the containerPort {ports}, because another pod on the \
             node uses that port"
        );
    }
    format!("change or remove the hostPort {ports}, because another pod on the node uses that port")
}

fn host_ports_of(pod: &PodInfo) -> impl Iterator<Item = i32> {
    let init_containers = pod.spec.init_containers.iter().flatten();
    let containers = pod.spec.containers.iter().chain(init_containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| port.host_port).filter(|number| *number > 0)
}

/// Returns the `topologyKey` of each topology spread constraint that can refuse a node.
fn required_spread_keys(pod: &PodInfo) -> Vec<&str> {
    let constraints = pod.spec.topology_spread_constraints.iter().flatten();
    constraints
        .filter(|constraint| constraint.when_unsatisfiable == "DoNotSchedule")
        .map(|constraint| constraint.topology_key.as_str())
        .collect()
}

fn fix_for_pod_affinity(pod: &PodInfo) -> String {
    let rules = pod.spec.affinity.as_ref().and_then(|affinity| affinity.pod_affinity.as_ref());
    let terms = rules
        .and_then(|rules| rules.required_during_scheduling_ignored_during_execution.as_deref());
    let pods = describe_terms(terms);
    format!("the pod affinity requires {pods}; correct it, or start such a pod there")
}

fn fix_for_pod_anti_affinity(pod: &PodInfo) -> String {
    format!("{}, or run fewer such pods", relax_anti_affinity(pod))
}

/// Returns advice for a new pod whose anti-affinity selects an old pod of its own Deployment. The
/// user should not remove that old pod, because replacing it is the Deployment's task.
pub(crate) fn fix_for_anti_affinity_in_rollout(pod: &PodInfo) -> String {
    format!("{} (old pods keep their own rule until they are replaced)", relax_anti_affinity(pod))
}

fn relax_anti_affinity(pod: &PodInfo) -> String {
    let rules = pod.spec.affinity.as_ref().and_then(|affinity| affinity.pod_anti_affinity.as_ref());
    let terms = rules
        .and_then(|rules| rules.required_during_scheduling_ignored_during_execution.as_deref());
    format!("make the anti-affinity to {} preferred instead of required", describe_terms(terms))
}

/// Describes the pods that affinity terms select, as in `pods with app=db (topologyKey zone)`.
fn describe_terms(terms: Option<&[PodAffinityTerm]>) -> String {
    let mut descriptions = Vec::new();
    for term in terms.unwrap_or_default() {
        let pods = match compile_selector(term.label_selector.as_ref()) {
            None => "no pods, because the labelSelector is missing".to_owned(),
            Some(selector) if selector.is_empty() => "all pods".to_owned(),
            Some(selector) => format!("pods with {selector}"),
        };
        descriptions.push(format!("{pods} (topologyKey {})", term.topology_key));
    }
    descriptions.join(" and ")
}

/// Returns advice for a `pod` that requests more of `resource` than `node` has free.
fn fix_for_resource_shortage(resource: &str, pod: &PodInfo, node: &NodeInfo) -> String {
    let to_quantity = |amount: i64| match resource {
        "cpu" => Quantity::from_millis(amount),
        "memory" | "ephemeral-storage" => Quantity::from_bytes(amount),
        _ => Quantity::from_units(amount),
    };

    let mut fix = String::new();
    for_each_request(&pod.requests, node, |name, requested_amount, allocatable, used| {
        if name != resource {
            return;
        }
        let free_amount = allocatable.saturating_sub(used).max(0);
        let requested = to_quantity(requested_amount);
        let free = to_quantity(free_amount);
        let missing = to_quantity(requested_amount.saturating_sub(free_amount));
        fix = if allocatable == 0 {
            format!("remove the request for {requested} {name}, because the node has none")
        } else if requested_amount > allocatable {
            // The pod would not fit even if the node were empty.
            format!("request at most {} {name} instead of {requested}", to_quantity(allocatable))
        } else if free_amount == 0 {
            format!(
                "the pod requests {requested} {name}, but the node has none left; run fewer \
                 replicas, or lower the requests of the pods there"
            )
        } else {
            format!(
                "request at most {free} {name} instead of {requested}, or free {missing} {name}"
            )
        };
    });
    fix
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cluster, pod, spec_requesting_cpu};

    #[test]
    fn a_remedy_begins_with_the_value_in_the_pod() {
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        let ssd =
            json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]});
        let database =
            json!([{"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "rack"}]);
        let zones =
            json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]);
        let host_port = json!({"containers": [{
            "name": "c", "ports": [{"containerPort": 8080, "hostPort": 80}],
            "resources": {"requests": {"cpu": "3"}},
        }]});
        let cases = [
            (
                Refusal::NodeAffinity,
                json!({"nodeSelector": {"disk": "ssd"}}),
                "change or remove disk=ssd in the pod's nodeSelector",
            ),
            (
                Refusal::NodeAffinity,
                json!({"affinity": {"nodeAffinity": {required: {"nodeSelectorTerms": [ssd]}}}}),
                "change or remove the requirement \"disk In ssd\"",
            ),
            (
                Refusal::SpreadLabel,
                json!({"topologySpreadConstraints": zones}),
                "change the topologyKey zone to",
            ),
            (
                Refusal::PodAffinity,
                json!({"affinity": {"podAffinity": {required: database}}}),
                "the pod affinity requires pods with app=db (topologyKey rack); correct it",
            ),
            (
                Refusal::PodAntiAffinity,
                json!({"affinity": {"podAntiAffinity": {required: database}}}),
                "make the anti-affinity to pods with app=db",
            ),
            (Refusal::HostPort, host_port.clone(), "change or remove the hostPort 80,"),
            (
                Refusal::Insufficient("cpu".into()),
                spec_requesting_cpu("2500m"),
                "request at most 1 cpu instead of 2500m, or free 1500m cpu",
            ),
        ];
        let cluster = cluster(&[("n", json!({}))], vec![(pod("other", host_port), "n")]);
        for (refusal, spec, expected) in cases {
            let node = &cluster.nodes()[0];
            let fix =
                suggest_fix_for_failed_filter(&refusal, &pod("p", spec), node, cluster.volumes());
            assert!(fix.starts_with(expected), "{fix}");
        }
    }

    #[test]
    fn a_shortage_names_the_request() {
        let cases = [
            ("4", "the pod requests 2 cpu, but the node has none left; run fewer replicas"),
            ("3", "request at most 1 cpu instead of 2"),
        ];
        for (used, expected) in cases {
            let other = pod("other", spec_requesting_cpu(used));
            let cluster = cluster(&[("n", json!({}))], vec![(other, "n")]);
            let pending = pod("p", spec_requesting_cpu("2"));
            let fix = fix_for_resource_shortage("cpu", &pending, &cluster.nodes()[0]);
            assert!(fix.starts_with(expected), "{fix}");
        }
    }
}
