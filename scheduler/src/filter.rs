//! Filters out the nodes on which a pod cannot run.
//!
//! A pod cannot run on every node. For example, a node may have too little free memory, lack a
//! label that the pod selects, or have a taint that the pod does not tolerate. [`filter`] checks
//! one node for one pod, and returns a [`Refusal`] for each reason that it finds.
//!
//! The rules and their order are those of the default plug-ins of Kubernetes' scheduler. The
//! messages are the same as in Kubernetes too, because people and scripts search for them. For
//! example, `kubectl describe pod` shows `0/3 nodes are available: …`.
//!
//! This file contains the *node-local* rules, which look only at one node and its pods. Topology
//! spreading and pod affinity must count pods on all nodes, so their rules are in `assessment.rs`.
//!
//! To add a filter, add a variant of [`Refusal`] with its message, a rule to `RULES`, and a row to
//! the table in the tests below.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::Taint;
use skiff_api::messages::INSUFFICIENT;
use skiff_api::placement::{HostPorts, built_in_daemon, is_tolerated, untolerated};

use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::resources::Resources;

/// The rules that check a node for a pod, in the order in which Kubernetes applies them. Only
/// Skiff has the last rule. Each rule returns `None` if the node passes.
const RULES: [fn(&PodInfo, &NodeInfo) -> Option<Refusal>; 6] = [
    check_cordon,
    check_node_name,
    check_taints,
    check_node_affinity,
    check_host_ports,
    check_network_rules,
];

/// The key of the taint that a pod must tolerate to be placed on a cordoned node
/// (`kubectl cordon`).
const UNSCHEDULABLE_TAINT: &str = "node.kubernetes.io/unschedulable";

/// A reason why a pod cannot run on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The node is cordoned, which means that its `spec.unschedulable` is set.
    Cordoned,
    /// The pod's `spec.nodeName` specifies another node.
    NodeName,
    /// The node has a taint that the pod does not tolerate.
    Taint {
        /// The taint's key.
        key: String,
        /// The taint's value.
        value: String,
    },
    /// The node does not match the pod's `nodeSelector` or required node affinity.
    NodeAffinity,
    /// Another pod on the node already uses a host port that the pod needs.
    HostPort,
    /// The node already has its maximum number of pods.
    TooManyPods,
    /// The node has too little of the named resource left, because other pods have requested it.
    Insufficient(Cow<'static, str>),
    /// The node has less of the named resource than the pod requests. The pod would not fit even if
    /// the node were empty.
    TooSmall(Cow<'static, str>),
    /// Placing the pod on the node would violate a topology spread constraint of the pod.
    Spread,
    /// The node lacks the label that a topology spread constraint of the pod uses as its
    /// `topologyKey`.
    SpreadLabel,
    /// No pod in the node's topology domain matches the new pod's required pod affinity.
    PodAffinity,
    /// A pod in the node's topology domain matches the new pod's required pod anti-affinity.
    PodAntiAffinity,
    /// A pod in the node's topology domain has a required anti-affinity that matches the new pod.
    ExistingAntiAffinity,
    /// One of the pod's claims has the access mode `ReadWriteOncePod`, and another pod already uses
    /// that claim.
    VolumeTaken,
    /// The volume of one of the pod's claims is not accessible from the node.
    VolumeElsewhere,
    /// One of the pod's claims has no available volume on the node, and no volume can be
    /// provisioned there.
    NoVolume,
    /// The node runs Kubernetes' kubelet, and the pod's namespace has a NetworkPolicy or belongs to
    /// an account.
    NoNetworkRules,
}

/// The refusal for a node that would exceed a CSI driver's volume limit.
///
/// This refusal reuses the variant `Insufficient`. It cannot be confused with a real resource,
/// because no resource has a space in its name.
pub(crate) const TOO_MANY_VOLUMES: Refusal = Refusal::Insufficient(Cow::Borrowed("volume count"));
/// The refusal for a node where a CSI driver has too little storage capacity for a new volume.
pub(crate) const NO_CAPACITY: Refusal = Refusal::TooSmall(Cow::Borrowed("volume capacity"));

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            _ if *self == TOO_MANY_VOLUMES => "node(s) exceed max volume count",
            _ if *self == NO_CAPACITY => "node(s) did not have enough free storage",
            Self::Cordoned => "node(s) were unschedulable",
            Self::NodeName => "node(s) didn't match the requested node name",
            Self::Taint { key, value } => {
                return write!(f, "node(s) had untolerated taint {{{key}: {value}}}");
            }
            Self::NodeAffinity => "node(s) didn't match Pod's node affinity/selector",
            Self::HostPort => "node(s) didn't have free ports for the requested pod ports",
            Self::TooManyPods => "Too many pods",
            Self::Insufficient(resource) | Self::TooSmall(resource) => {
                return write!(f, "{INSUFFICIENT} {resource}");
            }
            Self::Spread => "node(s) didn't match pod topology spread constraints",
            Self::SpreadLabel => {
                "node(s) didn't match pod topology spread constraints (missing required label)"
            }
            Self::PodAffinity => "node(s) didn't match pod affinity rules",
            Self::PodAntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::ExistingAntiAffinity => {
                "node(s) didn't satisfy existing pods anti-affinity rules"
            }
            Self::VolumeTaken => {
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access \
                 mode already in-use by another pod"
            }
            Self::VolumeElsewhere => "node(s) didn't match PersistentVolume's node affinity",
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
            Self::NoNetworkRules => {
                "node(s) can't enforce the network rules of the pod's namespace"
            }
        })
    }
}

impl Refusal {
    /// Returns the name of the plug-in of Kubernetes' scheduler that reports this refusal.
    pub fn plugin(&self) -> &'static str {
        match self {
            _ if *self == TOO_MANY_VOLUMES => "NodeVolumeLimits",
            _ if *self == NO_CAPACITY => "VolumeBinding",
            Self::Cordoned => "NodeUnschedulable",
            Self::NodeName => "NodeName",
            Self::Taint { .. } => "TaintToleration",
            Self::NodeAffinity => "NodeAffinity",
            Self::HostPort => "NodePorts",
            Self::TooManyPods | Self::Insufficient(_) | Self::TooSmall(_) => "NodeResourcesFit",
            Self::Spread | Self::SpreadLabel => "PodTopologySpread",
            Self::PodAffinity | Self::PodAntiAffinity | Self::ExistingAntiAffinity => {
                "InterPodAffinity"
            }
            Self::VolumeTaken => "VolumeRestrictions",
            Self::VolumeElsewhere | Self::NoVolume => "VolumeBinding",
            Self::NoNetworkRules => "NetworkRules",
        }
    }

    /// Returns `true` if removing other pods from the node may resolve this refusal. Only then can
    /// preemption help.
    pub(crate) fn yields_to_preemption(&self) -> bool {
        match self {
            Self::HostPort
            | Self::TooManyPods
            | Self::Insufficient(_)
            | Self::Spread
            | Self::PodAntiAffinity
            | Self::ExistingAntiAffinity
            | Self::VolumeTaken => true,
            Self::Cordoned
            | Self::NodeName
            | Self::Taint { .. }
            | Self::NodeAffinity
            | Self::NoNetworkRules
            | Self::TooSmall(_)
            | Self::SpreadLabel
            | Self::PodAffinity
            | Self::VolumeElsewhere
            | Self::NoVolume => false,
        }
    }

    /// Returns `true` if this refusal depends only on the node and its pods, and not on other nodes
    /// or on volumes.
    pub(crate) fn is_node_local(&self) -> bool {
        match self {
            _ if *self == TOO_MANY_VOLUMES || *self == NO_CAPACITY => false,
            Self::Cordoned
            | Self::NodeName
            | Self::Taint { .. }
            | Self::NodeAffinity
            | Self::NoNetworkRules
            | Self::HostPort
            | Self::TooManyPods
            | Self::Insufficient(_)
            | Self::TooSmall(_) => true,
            Self::Spread
            | Self::SpreadLabel
            | Self::PodAffinity
            | Self::PodAntiAffinity
            | Self::ExistingAntiAffinity
            | Self::VolumeTaken
            | Self::VolumeElsewhere
            | Self::NoVolume => false,
        }
    }
}

/// Checks `node` against the node-local rules, and returns the reasons why `pod` cannot run on the
/// node. The list is empty if the node passes all of these rules.
///
/// As in Kubernetes, the list contains either the first rule that fails, or every insufficient
/// resource.
pub(crate) fn filter(pod: &PodInfo, node: &NodeInfo) -> Vec<Refusal> {
    for rule in RULES {
        if let Some(refusal) = rule(pod, node) {
            return vec![refusal];
        }
    }
    check_free_resources(pod, node)
}

/// Returns `true` if `node` refuses `pod` for a reason that removing other pods cannot resolve.
pub(crate) fn is_node_unsuitable_despite_preemption(pod: &PodInfo, node: &NodeInfo) -> bool {
    let refusals = filter(pod, node);
    refusals.iter().any(|refusal| !refusal.yields_to_preemption())
}

/// Returns `true` if `node` would still have too little CPU or memory for `pod` after the pod
/// `other` is removed from the node.
pub(crate) fn lacks_room_after_removing_pod(
    pod: &PodInfo,
    node: &NodeInfo,
    other: &PodInfo,
) -> bool {
    // `amount_of` selects one resource, such as CPU, from a set of resources.
    let has_too_little = |amount_of: fn(&Resources) -> i64| {
        let used = amount_of(&node.requested).saturating_sub(amount_of(&other.requests));
        let free = amount_of(&node.properties.allocatable).saturating_sub(used).max(0);
        amount_of(&pod.requests) > free
    };
    let lacks_room = has_too_little(|resources| resources.cpu_milli)
        || has_too_little(|resources| resources.memory_bytes);

    // A new pod of Skiff's gateway or mesh may need no free resources. It can use the resources of
    // the old pod that it replaces. So return `false` for such a pod.
    lacks_room && built_in_daemon(&pod.namespace, &pod.spec).is_none()
}

/// Returns all node-local reasons why `pod` cannot run on `node`. Unlike [`filter`], this function
/// does not stop at the first failed rule. The user then learns everything that must change.
pub(crate) fn every_refusal(pod: &PodInfo, node: &NodeInfo) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    for rule in RULES {
        if let Some(refusal) = rule(pod, node) {
            refusals.push(refusal);
        }
    }
    refusals.extend(check_free_resources(pod, node));
    refusals
}

/// Refuses a cordoned node, unless the pod tolerates the taint that stands for a cordon.
fn check_cordon(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
    let is_refused = node.properties.unschedulable && !is_tolerated(tolerations, &cordon_taint());
    is_refused.then_some(Refusal::Cordoned)
}

/// Refuses the node if the pod's `spec.nodeName` specifies another node.
fn check_node_name(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let wants_other_node = pod.node.as_ref().is_some_and(|name| name != node.name());
    wants_other_node.then_some(Refusal::NodeName)
}

/// Refuses the node if it has a taint that the pod does not tolerate.
fn check_taints(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
    let taints = &node.properties.taints;
    // A taint with the effect `PreferNoSchedule` only lowers the node's score.
    let is_blocking_effect = |effect: &str| effect != "PreferNoSchedule";
    let taint = untolerated(tolerations, taints, is_blocking_effect)?;

    Some(Refusal::Taint { key: taint.key.clone(), value: taint.value.clone().unwrap_or_default() })
}

/// Refuses a node with a kubelet if the pod needs network rules, because only Skiff's agent
/// enforces them. No such rules apply to a pod in the host's network.
fn check_network_rules(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let is_refused = node.properties.runs_kubelet
        && pod.spec.host_network != Some(true)
        && node.restricted_namespaces.contains(&pod.namespace);
    is_refused.then_some(Refusal::NoNetworkRules)
}

/// Refuses the node if it does not match the pod's `nodeSelector` or required node affinity.
fn check_node_affinity(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let node_matches = node.view().suits(&pod.spec);
    if node_matches { None } else { Some(Refusal::NodeAffinity) }
}

/// Refuses the node if one of its pods already uses a host port that `pod` needs.
fn check_host_ports(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let ports = HostPorts::of(&pod.spec);
    if ports.is_empty() {
        return None;
    }

    let is_port_taken = node.pods.iter().any(|other| ports.clash_with(&other.spec));
    is_port_taken.then_some(Refusal::HostPort)
}

/// Returns a [`Refusal`] for each resource that is insufficient for `pod` on `node`.
///
/// There are two exceptions. A request of zero always fits, even on an overcommitted node. A pod of
/// Skiff's gateway or mesh fits if it replaces a pod with equal resource requests.
///
/// Preemption uses the quicker check [`lacks_room_after_removing_pod`], which must also allow these
/// two cases. Otherwise, preemption could skip the best node.
fn check_free_resources(pod: &PodInfo, node: &NodeInfo) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    if can_reuse_resources_of_replaced_pod(pod, node) {
        return refusals;
    }

    if node.pods.len() >= node.properties.max_pods {
        refusals.push(Refusal::TooManyPods);
    }

    for_each_request(&pod.requests, node, |name, requested, allocatable, used| {
        let free = allocatable.saturating_sub(used);
        if requested > allocatable {
            refusals.push(Refusal::TooSmall(owned_resource_name(name)));
        } else if requested > free {
            refusals.push(Refusal::Insufficient(owned_resource_name(name)));
        }
    });
    refusals
}

/// Returns `true` if `pod` can reuse the resources of an old pod that it replaces on `node`. `pod`
/// must belong to Skiff's gateway or mesh, and both pods must request the same amounts. The new pod
/// then needs no free resources on the node (see [`built_in_daemon`]).
fn can_reuse_resources_of_replaced_pod(pod: &PodInfo, node: &NodeInfo) -> bool {
    let Some(daemon) = built_in_daemon(&pod.namespace, &pod.spec) else { return false };

    node.pods.iter().any(|other| {
        let is_same_daemon = built_in_daemon(&other.namespace, &other.spec) == Some(daemon);
        is_same_daemon && other.requests == pod.requests
    })
}

/// Converts the name of a resource into a value that a [`Refusal`] can store. The common names are
/// not copied, because thousands of nodes may return the same refusal.
fn owned_resource_name(name: &str) -> Cow<'static, str> {
    match name {
        "cpu" => Cow::Borrowed("cpu"),
        "memory" => Cow::Borrowed("memory"),
        _ => Cow::Owned(name.to_owned()),
    }
}

/// Calls the closure `visit` once for each resource that a pod requests, such as CPU and memory.
/// Resources with a request of zero are skipped.
///
/// `visit` receives four arguments:
/// 1. the resource's name,
/// 2. the requested amount,
/// 3. the node's allocatable amount,
/// 4. the amount that the node's pods already use.
pub(crate) fn for_each_request(
    requests: &Resources,
    node: &NodeInfo,
    mut visit: impl FnMut(&str, i64, i64, i64),
) {
    let mut visit_if_requested = |name: &str, requested: i64, allocatable: i64, used: i64| {
        if requested > 0 {
            visit(name, requested, allocatable, used);
        }
    };
    let allocatable = &node.properties.allocatable;
    let used = &node.requested;

    visit_if_requested("cpu", requests.cpu_milli, allocatable.cpu_milli, used.cpu_milli);
    visit_if_requested(
        "memory",
        requests.memory_bytes,
        allocatable.memory_bytes,
        used.memory_bytes,
    );
    visit_if_requested(
        "ephemeral-storage",
        requests.storage_bytes,
        allocatable.storage_bytes,
        used.storage_bytes,
    );

    // Extended resources, such as GPUs, count as zero on a node that does not list them.
    for (name, requested) in &requests.extended {
        let amount_in = |amounts: &BTreeMap<String, i64>| amounts.get(name).copied().unwrap_or(0);
        visit_if_requested(
            name,
            *requested,
            amount_in(&allocatable.extended),
            amount_in(&used.extended),
        );
    }
}

/// Returns the taint that a pod must tolerate to be placed on a cordoned node.
fn cordon_taint() -> Taint {
    Taint { key: UNSCHEDULABLE_TAINT.into(), effect: "NoSchedule".into(), ..Taint::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{cluster, place, pod, pod_with_labels, spec_requesting_cpu};

    #[test]
    fn filters_name_their_reason() {
        let affinity_to_db = |topology: &str, kind: &str| {
            json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [
                {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": topology}]}}})
        };
        let db = || pod_with_labels("db", json!({"app": "db"}), json!({}));
        let pod_that_repels_web = || {
            pod_with_labels(
                "guard",
                json!({"app": "guard"}),
                json!({"affinity": {"podAntiAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": [
                {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}]}}}),
            )
        };
        let spread = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "rack",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
        // Each case has a name, the new pod's spec, a patch for the node, the pods that are already
        // on the node, and the expected result.
        type Case =
            (&'static str, Value, Value, Vec<(PodInfo, &'static str)>, Result<(), &'static str>);
        let cases: Vec<Case> = vec![
            ("exact fit", spec_requesting_cpu("4"), json!({}), vec![], Ok(())),
            (
                "no request on an overfull node",
                json!({}),
                json!({}),
                vec![(pod("o", spec_requesting_cpu("5")), "n")],
                Ok(()),
            ),
            ("names this node", json!({"nodeName": "n"}), json!({}), vec![], Ok(())),
            (
                "names another node",
                json!({"nodeName": "m"}),
                json!({}),
                vec![],
                Err("node(s) didn't match the requested node name"),
            ),
            (
                "one milli short",
                spec_requesting_cpu("4001m"),
                json!({}),
                vec![],
                Err("Insufficient cpu"),
            ),
            (
                "taken by another",
                spec_requesting_cpu("2"),
                json!({}),
                vec![(pod("o", spec_requesting_cpu("2001m")), "n")],
                Err("Insufficient cpu"),
            ),
            (
                "no room for pods",
                json!({}),
                json!({"status": {"allocatable": {"pods": "0"}}}),
                vec![],
                Err("Too many pods"),
            ),
            (
                "device missing",
                json!({"containers": [{"name": "c", "resources": {"requests": {"example.com/gpu": "1"}}}]}),
                json!({}),
                vec![],
                Err("Insufficient example.com/gpu"),
            ),
            (
                "cordoned",
                json!({}),
                json!({"spec": {"unschedulable": true}}),
                vec![],
                Err("node(s) were unschedulable"),
            ),
            (
                "cordon tolerated",
                json!({"tolerations": [{"key": "node.kubernetes.io/unschedulable", "operator": "Exists", "effect": "NoSchedule"}]}),
                json!({"spec": {"unschedulable": true}}),
                vec![],
                Ok(()),
            ),
            (
                "tainted",
                json!({}),
                json!({"spec": {"taints": [{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]}}),
                vec![],
                Err("node(s) had untolerated taint {gpu: yes}"),
            ),
            (
                "taint tolerated by value",
                json!({"tolerations": [{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]}),
                json!({"spec": {"taints": [{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]}}),
                vec![],
                Ok(()),
            ),
            (
                "selector",
                json!({"nodeSelector": {"disk": "ssd"}}),
                json!({}),
                vec![],
                Err("node(s) didn't match Pod's node affinity/selector"),
            ),
            (
                "selector met",
                json!({"nodeSelector": {"disk": "ssd"}}),
                json!({"metadata": {"labels": {"disk": "ssd"}}}),
                vec![],
                Ok(()),
            ),
            (
                "affinity Gt",
                json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["8"]}]}]}}}}),
                json!({"metadata": {"labels": {"cores": "8"}}}),
                vec![],
                Err("node(s) didn't match Pod's node affinity/selector"),
            ),
            (
                "host port taken",
                json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}),
                json!({}),
                vec![(
                    pod(
                        "o",
                        json!({"containers": [{"name": "c", "ports": [{"containerPort": 8, "hostPort": 80, "hostIP": "127.0.0.1"}]}]}),
                    ),
                    "n",
                )],
                Err("node(s) didn't have free ports for the requested pod ports"),
            ),
            (
                "no pod for the affinity",
                affinity_to_db("kubernetes.io/hostname", "podAffinity"),
                json!({}),
                vec![],
                Err("node(s) didn't match pod affinity rules"),
            ),
            (
                "a pod for the affinity",
                affinity_to_db("kubernetes.io/hostname", "podAffinity"),
                json!({}),
                vec![(db(), "n")],
                Ok(()),
            ),
            (
                "a pod against the anti-affinity",
                affinity_to_db("kubernetes.io/hostname", "podAntiAffinity"),
                json!({}),
                vec![(db(), "n")],
                Err("node(s) didn't match pod anti-affinity rules"),
            ),
            (
                "against another pod's anti-affinity",
                json!({}),
                json!({}),
                vec![(pod_that_repels_web(), "n")],
                Err("node(s) didn't satisfy existing pods anti-affinity rules"),
            ),
            (
                "spread without the label",
                spread,
                json!({}),
                vec![],
                Err(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                ),
            ),
        ];
        for (name, spec, patch, bound, expected) in cases {
            let result = place(&pod("p", spec), &cluster(&[("n", patch)], bound));
            let expected = match expected {
                Ok(()) => Ok("n".to_owned()),
                Err(reason) => Err(format!("0/1 nodes are available: 1 {reason}.")),
            };
            assert_eq!(result.map_err(|refused| refused.to_string()), expected, "{name}");
        }
    }

    #[test]
    fn volume_limits_differ_from_the_resources_whose_variants_they_borrow() {
        for (refusal, plugin, is_local) in [
            (Refusal::Insufficient("cpu".into()), "NodeResourcesFit", true),
            (TOO_MANY_VOLUMES, "NodeVolumeLimits", false),
            (NO_CAPACITY, "VolumeBinding", false),
        ] {
            assert_eq!(
                (refusal.plugin(), refusal.is_node_local()),
                (plugin, is_local),
                "{refusal}"
            );
        }
    }
}
