//! Requirements that a node must meet for a pod.
//!
//! The rules and their order are upstream's default plug-ins; the messages are
//! upstream's too, since people and scripts search for them
//! (`kubectl describe pod`: `0/3 nodes are available: …`).
//!
//! This file has the rules about the node alone. Those about pods elsewhere,
//! spreading and affinity, need counts over all nodes: `assessment.rs`.
//!
//! To add a filter: a variant of [`Refusal`] with its message, a rule in `RULES`, and
//! a row in the tests below.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::Taint;
use skiff_api::messages::INSUFFICIENT;
use skiff_api::placement::{HostPorts, built_in_daemon, is_tolerated, untolerated};

use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::resources::Resources;

/// The rules that compare a pod with a node, in upstream's order.
const RULES: [fn(&PodInfo, &NodeInfo) -> Option<Refusal>; 5] =
    [check_cordon, check_node_name, check_taints, check_node_affinity, check_host_ports];

/// Taint that `kubectl cordon` implies.
const UNSCHEDULABLE_TAINT: &str = "node.kubernetes.io/unschedulable";

/// The reason why a node was refused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The node is cordoned.
    Cordoned,
    /// The pod names another node.
    NodeName,
    /// A taint that the pod does not tolerate.
    Taint {
        /// The taint's key.
        key: String,
        /// The taint's value.
        value: String,
    },
    /// `nodeSelector` or required node affinity does not match.
    NodeAffinity,
    /// A host port is taken.
    HostPort,
    /// The node has its maximum number of pods.
    TooManyPods,
    /// Too little of a resource is free.
    Insufficient(Cow<'static, str>),
    /// The node has less of a resource than the pod requests, even if it is
    /// empty.
    TooSmall(Cow<'static, str>),
    /// A spread constraint would be violated.
    Spread,
    /// The node lacks the topology label of a spread constraint.
    SpreadLabel,
    /// No pod there matches the required pod affinity.
    PodAffinity,
    /// A pod there matches the required pod anti-affinity.
    PodAntiAffinity,
    /// The required anti-affinity of a pod there matches this pod.
    ExistingAntiAffinity,
    /// Another pod uses a claim with the access mode `ReadWriteOncePod`.
    VolumeTaken,
    /// The volume of a claim is not accessible from the node.
    VolumeElsewhere,
    /// No volume is available for a claim there, and none can be provisioned.
    NoVolume,
}

/// The node has the most volumes that a CSI driver allows. No real resource has a space in its name.
pub(crate) const TOO_MANY_VOLUMES: Refusal = Refusal::Insufficient(Cow::Borrowed("volume count"));
/// A CSI driver has no room for a new volume there.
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
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod"
            }
            Self::VolumeElsewhere => "node(s) didn't match PersistentVolume's node affinity",
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
        })
    }
}

impl Refusal {
    /// The upstream plug-in with this filter.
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
        }
    }

    /// Whether the removal of pods from the node may lift it, so that preemption
    /// can help.
    pub fn yields_to_preemption(&self) -> bool {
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
            | Self::TooSmall(_)
            | Self::SpreadLabel
            | Self::PodAffinity
            | Self::VolumeElsewhere
            | Self::NoVolume => false,
        }
    }

    /// Whether the node and its pods alone decide about it.
    pub(crate) fn is_node_local(&self) -> bool {
        match self {
            _ if *self == TOO_MANY_VOLUMES || *self == NO_CAPACITY => false,
            Self::Cordoned
            | Self::NodeName
            | Self::Taint { .. }
            | Self::NodeAffinity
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

/// Refusals of `node`, as far as the node and its pods alone decide; empty if it
/// fits. As upstream, this reports every missing resource, but only the first
/// violation of the other rules.
pub fn filter(pod: &PodInfo, node: &NodeInfo) -> Vec<Refusal> {
    for rule in RULES {
        if let Some(refusal) = rule(pod, node) {
            return vec![refusal];
        }
    }
    check_free_resources(pod, node)
}

/// Whether `node` refuses the pod, whatever other pods it has.
pub(crate) fn refuses_despite_preemption(pod: &PodInfo, node: &NodeInfo) -> bool {
    let refusals = filter(pod, node);
    refusals.iter().any(|refusal| !refusal.yields_to_preemption())
}

/// Whether `node` lacks CPU or memory for the pod even without its pod `other`.
pub(crate) fn lacks_room_even_without(pod: &PodInfo, node: &NodeInfo, other: &PodInfo) -> bool {
    // `amount_of` selects one resource, such as CPU, from a set of resources.
    let has_too_little = |amount_of: fn(&Resources) -> i64| {
        let used = amount_of(&node.requested).saturating_sub(amount_of(&other.requests));
        let free = amount_of(&node.properties.allocatable).saturating_sub(used).max(0);
        amount_of(&pod.requests) > free
    };
    let lacks_room = has_too_little(|resources| resources.cpu_milli)
        || has_too_little(|resources| resources.memory_bytes);

    // A pod of Skiff's gateway or mesh may share the room of the pod that it replaces.
    lacks_room && built_in_daemon(&pod.namespace, &pod.spec).is_none()
}

/// All refusals of `node`, for people who want to know what has to change.
pub fn every_refusal(pod: &PodInfo, node: &NodeInfo) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    for rule in RULES {
        if let Some(refusal) = rule(pod, node) {
            refusals.push(refusal);
        }
    }
    refusals.extend(check_free_resources(pod, node));
    refusals
}

fn check_cordon(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
    let is_refused = node.properties.unschedulable && !is_tolerated(tolerations, &cordon_taint());
    is_refused.then_some(Refusal::Cordoned)
}

fn check_node_name(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let wants_other_node = pod.node.as_ref().is_some_and(|name| name != node.name());
    wants_other_node.then_some(Refusal::NodeName)
}

fn check_taints(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
    let taints = &node.properties.taints;
    // A taint with the effect `PreferNoSchedule` only lowers the node's score.
    let is_blocking_effect = |effect: &str| effect != "PreferNoSchedule";
    let taint = untolerated(tolerations, taints, is_blocking_effect)?;

    Some(Refusal::Taint { key: taint.key.clone(), value: taint.value.clone().unwrap_or_default() })
}

fn check_node_affinity(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let node_matches = node.view().suits(&pod.spec);
    if node_matches { None } else { Some(Refusal::NodeAffinity) }
}

fn check_host_ports(pod: &PodInfo, node: &NodeInfo) -> Option<Refusal> {
    let ports = HostPorts::of(&pod.spec);
    if ports.is_empty() {
        return None;
    }

    let is_port_taken = node.pods.iter().any(|other| ports.clash_with(&other.spec));
    is_port_taken.then_some(Refusal::HostPort)
}

/// Checks the node's free resources. Zero requests fit on an overcommitted
/// node. [`is_full_without`] must have the same exceptions, or preemption skips the best node.
fn check_free_resources(pod: &PodInfo, node: &NodeInfo) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    if shares_room_with_predecessor(pod, node) {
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

/// Whether the pod shares the room of its predecessor, see [`built_in_daemon`].
fn shares_room_with_predecessor(pod: &PodInfo, node: &NodeInfo) -> bool {
    let Some(daemon) = built_in_daemon(&pod.namespace, &pod.spec) else { return false };

    node.pods.iter().any(|other| {
        let is_same_daemon = built_in_daemon(&other.namespace, &other.spec) == Some(daemon);
        is_same_daemon && other.requests == pod.requests
    })
}

/// The name of a resource. The common ones need no copy for each of thousands of nodes.
fn owned_resource_name(name: &str) -> Cow<'static, str> {
    match name {
        "cpu" => Cow::Borrowed("cpu"),
        "memory" => Cow::Borrowed("memory"),
        _ => Cow::Owned(name.to_owned()),
    }
}

/// Calls `check` for each requested resource with its name, the request, and the
/// node's allocatable and used amounts.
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

fn cordon_taint() -> Taint {
    Taint { key: UNSCHEDULABLE_TAINT.into(), effect: "NoSchedule".into(), ..Taint::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::place::place;
    use crate::testing::{cluster, pod, pod_with_labels, spec_requesting_cpu};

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
