//! Builds the advice for a pod that fits on no node, by comparing the pod's spec with the nodes.
//!
//! The scheduler knows why each node refuses a pod, and suggests a change for each node. But it
//! does not know what the user may read, so it never reveals the labels of nodes. This module
//! contains the comparisons that need such values. It sees only the objects that the user may read.
//! If it finds no wrong value, the trace shows the scheduler's suggestions.

mod node_labels;
mod other_pods;
mod replicas;
mod resources;
mod taints;
mod topology;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use skiff_api::messages::BLOCKING_CLAIM;
use skiff_api::placement::NodeView;
use skiff_api::scheduling::{Explanation, SOLVE_THIS, Verdict};

use super::correction::Correction;
use super::references::ReferenceLookup;
use super::storage;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::Object;

pub(super) use node_labels::correct_node_selector_terms;

/// The name of the scheduler that places all pods which ask for no other scheduler.
const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// The prefixes of deprecated node labels, and of the dozens of labels for hardware features.
/// Advice suggests such a label only to a user who has written the same prefix.
const SPECIAL_LABEL_PREFIXES: &[&str] = &["beta.kubernetes.io/", "feature.node.kubernetes.io/"];
/// Every node has this label with its own value.
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// Returns advice for a pod that the scheduler cannot place on any node.
pub(super) fn unschedulable_pod_remedy(
    lookup: ReferenceLookup<'_>,
    explanation: &Explanation,
) -> String {
    let ReferenceLookup { cluster, referrer: pod, .. } = lookup;
    let suggestions = join_suggestions(&explanation.changes);
    if explanation.verdict != Verdict::Unschedulable {
        return suggestions;
    }

    // A problem with a claim rules out all nodes, so look at the claims first. The scheduler's
    // message may quote the error of a provisioner, which can also mention a missing object. So
    // search the message only if the scheduler has no specific fix.
    let has_no_specific_fix =
        explanation.changes.iter().all(|change| change.starts_with(SOLVE_THIS));
    if has_no_specific_fix
        && let Some(advice) = lookup.advice_for_missing_object_or_key(&explanation.message)
    {
        return advice;
    }
    let is_blocked_by_claim = explanation.message.contains(BLOCKING_CLAIM);
    if let Some(advice) = storage::correct_claims_of_pod(cluster, pod, is_blocked_by_claim) {
        return advice;
    }
    if is_blocked_by_claim {
        return suggestions;
    }

    let stored_pod = cluster.read::<Pod>(&pod.metadata.namespace, pod.name());
    let spec = stored_pod.and_then(|stored_pod| stored_pod.spec);
    // Without the whole spec, the pod's selectors and tolerations are unknown.
    let placement = spec.as_ref().map(|spec| Placement::new(cluster, pod, spec));
    let certain_cause = placement.as_ref().and_then(|placement| {
        placement
            .correct_wrong_values()
            .or_else(|| placement.unblock_rollout(explanation))
            .or_else(|| placement.correct_replica_count())
    });
    if let Some(advice) = certain_cause {
        return advice;
    }

    // These mistakes rule out only some nodes, or are only probable. So the scheduler's suggestions
    // follow them.
    let mut sentences = Vec::new();
    sentences.extend(resources::correct_resource_request(cluster, pod, &explanation.message));
    if let Some(placement) = placement {
        sentences.extend(placement.correct_toleration());
        sentences.extend(placement.correct_spread_domains(&explanation.message));
    }
    sentences.push(suggestions);
    sentences.join(" ")
}

/// Returns advice for a DaemonSet whose pods may run on no node.
pub(super) fn daemon_set_without_nodes_remedy(cluster: &Cluster, daemon_set: &Object) -> String {
    let stored = cluster.read::<DaemonSet>(&daemon_set.metadata.namespace, daemon_set.name());
    let spec = stored.and_then(|stored| stored.spec?.template.spec);
    let correction = spec.and_then(|spec| {
        let placement = Placement::new(cluster, daemon_set, &spec);
        placement.correct_node_labels().or_else(|| placement.tolerate_taints())
    });
    correction.unwrap_or_else(|| {
        "Change the pod template's nodeSelector, affinity and tolerations so that they match a \
         node, or label a node."
            .into()
    })
}

/// Returns advice for a pod whose `schedulerName` is not the name of the default scheduler.
pub(super) fn other_scheduler_remedy(cluster: &Cluster, pod: &Object) -> String {
    let stored_pod = cluster.read::<Pod>(&pod.metadata.namespace, pod.name());
    let name = stored_pod.and_then(|stored_pod| stored_pod.spec?.scheduler_name);
    let correction = name.and_then(|name| Correction::find(&name, [DEFAULT_SCHEDULER]));
    match correction {
        Some(correction) => format!(
            "{}, or remove spec.schedulerName. If the pod needs the other scheduler, start it.",
            correction.advise("schedulerName")
        ),
        None => "Run the scheduler that the pod specifies, or remove spec.schedulerName.".into(),
    }
}

/// Returns advice for a pod whose `nodeName` refers to a node that does not exist.
pub(super) fn missing_node_remedy(cluster: &Cluster, pod: &Object) -> String {
    let names = cluster.list(Kind::Node, "").map(Object::name);
    match Correction::find(&pod.spec.node_name, names) {
        Some(correction) => correction.advise_or("nodeName", "remove spec.nodeName."),
        None => "Correct or remove spec.nodeName.".into(),
    }
}

/// Turns the scheduler's alternative suggestions into sentences.
fn join_suggestions(changes: &[String]) -> String {
    let mut text = changes.join(". Or ") + ".";
    if let Some(first_letter) = text.get_mut(..1) {
        first_letter.make_ascii_uppercase();
    }
    text
}

/// What a pod asks of its node, and the nodes that the cluster has.
struct Placement<'a> {
    cluster: &'a Cluster,
    /// The pod, or the DaemonSet that has `spec` in its pod template.
    object: &'a Object,
    spec: &'a PodSpec,
    /// All nodes. The list is empty if the user may not read Nodes.
    nodes: Vec<&'a Object>,
}

impl<'a> Placement<'a> {
    fn new(cluster: &'a Cluster, object: &'a Object, spec: &'a PodSpec) -> Self {
        let nodes = cluster.list(Kind::Node, "").collect();
        Self { cluster, object, spec, nodes }
    }

    /// Returns the corrections of all values in the spec that each rule out every node.
    fn correct_wrong_values(&self) -> Option<String> {
        let corrections = [
            self.correct_node_labels(),
            self.tolerate_taints(),
            self.correct_topology_key(),
            self.correct_pod_affinity(),
        ];
        let sentences: Vec<String> = corrections.into_iter().flatten().collect();
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }

    /// Returns the nodes that match the pod's `nodeSelector` and node affinity.
    fn selected_nodes(&self) -> Vec<&'a Object> {
        self.nodes.iter().copied().filter(|node| view_of(node).suits(self.spec)).collect()
    }
}

fn view_of(node: &Object) -> NodeView<'_> {
    NodeView { name: node.name(), labels: &node.metadata.labels }
}

/// Returns the labels of the `nodes` that advice may suggest in place of a label with `wrong_key`.
fn labels_of<'a>(nodes: &[&'a Object], wrong_key: &str) -> Vec<(&'a str, &'a str)> {
    let is_distracting = |key: &str| {
        let mut prefixes = SPECIAL_LABEL_PREFIXES.iter();
        prefixes.any(|prefix| key.starts_with(prefix) && !wrong_key.starts_with(prefix))
    };
    let labels = nodes.iter().flat_map(|node| node.label_pairs());
    labels.filter(|(key, _)| !is_distracting(key)).collect()
}
