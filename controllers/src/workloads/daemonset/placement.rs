//! Decides which nodes run a DaemonSet's pods, and pins each pod to its node. This module does no
//! I/O.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
    PodSpec, Toleration,
};
use skiff_api::node::taints;
use skiff_api::placement::{NODE_NAME_FIELD, NodeView, untolerated};

use crate::framework::meta;
use crate::framework::pods;

/// Whether a DaemonSet should have a pod on a particular node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeEligibility {
    /// The node should run a pod of the DaemonSet.
    Eligible,
    /// The node gets no new pod, but an existing pod is kept.
    KeepExistingPod,
    /// The node must not have a pod of the DaemonSet, so an existing pod is deleted.
    Ineligible,
}

/// Decides whether the DaemonSet's pod belongs on `node`, based on the node's name, labels and
/// taints.
pub(crate) fn node_eligibility(set: &DaemonSet, node: &Node) -> NodeEligibility {
    let default_spec = PodSpec::default();
    let spec =
        set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()).unwrap_or(&default_spec);
    let name = meta::name(&node.metadata);
    let labels = meta::labels(&node.metadata);
    let specifies_other_node = spec.node_name.as_deref().is_some_and(|node_name| node_name != name);
    let node_view = NodeView { name, labels };
    if specifies_other_node || !node_view.suits(spec) {
        return NodeEligibility::Ineligible;
    }
    let tolerations = daemon_pod_tolerations(spec);
    let has_untolerated_taint = |effect: &str| {
        untolerated(&tolerations, taints(node), |taint_effect| taint_effect == effect).is_some()
    };
    if has_untolerated_taint("NoExecute") {
        NodeEligibility::Ineligible
    } else if has_untolerated_taint("NoSchedule") {
        NodeEligibility::KeepExistingPod
    } else {
        NodeEligibility::Eligible
    }
}

/// Returns the tolerations of the pod template, plus the tolerations that every daemon pod gets.
///
/// With these tolerations, a daemon pod keeps running on an unhealthy node, which may need the
/// daemon most. The pod also runs on a cordoned node.
fn daemon_pod_tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let always_tolerated = [
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoExecute"),
        ("node.kubernetes.io/disk-pressure", "NoSchedule"),
        ("node.kubernetes.io/memory-pressure", "NoSchedule"),
        ("node.kubernetes.io/pid-pressure", "NoSchedule"),
        ("node.kubernetes.io/unschedulable", "NoSchedule"),
    ];
    let uses_host_network = spec.host_network == Some(true);
    let tolerated_with_host_network =
        uses_host_network.then_some(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    let mut tolerations = spec.tolerations.clone().unwrap_or_default();
    for (key, effect) in always_tolerated.into_iter().chain(tolerated_with_host_network) {
        let toleration = Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Toleration::default()
        };
        // If the template has the same toleration with a time limit, replace that toleration.
        // Otherwise, the pod would still be evicted when the time limit is over.
        let without_time_limit =
            |existing: &Toleration| Toleration { toleration_seconds: None, ..existing.clone() };
        match tolerations.iter_mut().find(|existing| without_time_limit(existing) == toleration) {
            Some(existing) => *existing = toleration,
            None => tolerations.push(toleration),
        }
    }
    tolerations
}

/// Pins a pod to `node` with a required node affinity, so that the scheduler binds the pod there.
/// Also adds the tolerations of a daemon pod.
///
/// This replaces the template's required node affinity, which `node_eligibility` has already
/// checked.
pub(crate) fn pin_to_node(spec: &mut PodSpec, node: &str) {
    spec.tolerations = Some(daemon_pod_tolerations(spec));
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let node_affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    node_affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm {
            match_expressions: None,
            match_fields: Some(vec![NodeSelectorRequirement {
                key: NODE_NAME_FIELD.into(),
                operator: "In".into(),
                values: Some(vec![node.to_owned()]),
            }]),
        }],
    });
}

/// Returns the name of the node that a daemon pod is bound to. If the pod is not bound yet, returns
/// the node that it is pinned to.
pub(crate) fn target_node_name(pod: &Pod) -> Option<&str> {
    let bound_node = pods::node_name(pod);
    if !bound_node.is_empty() {
        return Some(bound_node);
    }
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms =
        &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    let mut names = fields
        .filter(|field| field.key == NODE_NAME_FIELD)
        .flat_map(|field| field.values.iter().flatten());
    names.next().map(String::as_str)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::DaemonSetSpec;
    use k8s_openapi::api::core::v1::{NodeSpec, Taint};

    use super::*;
    use crate::testing;

    fn node_with_labels_and_taints(labels: &[(&str, &str)], taints: &[(&str, &str)]) -> Node {
        let taints = taints.iter().map(|(key, effect)| Taint {
            key: (*key).into(),
            effect: (*effect).into(),
            ..Taint::default()
        });
        let mut node = Node {
            metadata: testing::meta("node-1"),
            spec: Some(NodeSpec { taints: Some(taints.collect()), ..NodeSpec::default() }),
            status: None,
        };
        node.metadata.labels = testing::labels(labels);
        node
    }

    #[test]
    fn selectors_and_taints_decide_where_daemons_run() {
        let mut set = DaemonSet {
            metadata: testing::meta("log"),
            spec: Some(DaemonSetSpec {
                template: testing::template("log:1"),
                ..DaemonSetSpec::default()
            }),
            status: None,
        };
        let spec = set.spec.as_mut().unwrap().template.spec.as_mut().unwrap();
        spec.node_selector = testing::labels(&[("disk", "ssd")]);
        let ssd = [("disk", "ssd")];
        let cases = [
            ("selected", node_with_labels_and_taints(&ssd, &[]), NodeEligibility::Eligible),
            ("not selected", node_with_labels_and_taints(&[], &[]), NodeEligibility::Ineligible),
            (
                "cordoned",
                node_with_labels_and_taints(
                    &ssd,
                    &[("node.kubernetes.io/unschedulable", "NoSchedule")],
                ),
                NodeEligibility::Eligible,
            ),
            (
                "silent",
                node_with_labels_and_taints(
                    &ssd,
                    &[("node.kubernetes.io/unreachable", "NoExecute")],
                ),
                NodeEligibility::Eligible,
            ),
            (
                "reserved",
                node_with_labels_and_taints(&ssd, &[("team", "NoSchedule")]),
                NodeEligibility::KeepExistingPod,
            ),
            (
                "cleared",
                node_with_labels_and_taints(&ssd, &[("team", "NoExecute")]),
                NodeEligibility::Ineligible,
            ),
        ];
        for (name, node, expected) in cases {
            assert_eq!(node_eligibility(&set, &node), expected, "{name}");
        }
    }

    #[test]
    fn the_target_of_a_pinned_pod_is_its_node() {
        let mut pod = testing::pod("log-1");
        assert_eq!(target_node_name(&pod), None);
        pin_to_node(pod.spec.as_mut().unwrap(), "node-7");
        assert_eq!(target_node_name(&pod), Some("node-7"));
    }

    #[test]
    fn the_tolerations_of_daemons_have_no_time_limit() {
        let expected = daemon_pod_tolerations(&PodSpec::default());
        let limited = Toleration { toleration_seconds: Some(30), ..expected[0].clone() };
        let spec = PodSpec { tolerations: Some(vec![limited]), ..PodSpec::default() };
        assert_eq!(daemon_pod_tolerations(&spec), expected);
    }
}
