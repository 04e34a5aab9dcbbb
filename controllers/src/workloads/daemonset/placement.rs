//! Selects the nodes for a DaemonSet's pods. Pure.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
    PodSpec, Toleration,
};
use skiff_api::node::taints;
use skiff_api::placement::{NODE_NAME_FIELD, NodeView, untolerated};

use crate::framework::meta;
use crate::framework::pods;

/// Whether a DaemonSet has a pod on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// A pod runs there.
    Run,
    /// No new pod is created, but an existing one stays.
    Stay,
    /// An existing pod is deleted.
    Never,
}

/// Whether the set's pods belong on the node.
pub(crate) fn wanted(set: &DaemonSet, node: &Node) -> Wanted {
    let none = PodSpec::default();
    let spec = set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()).unwrap_or(&none);
    let name = meta::name(&node.metadata);
    let labels = meta::labels(&node.metadata);
    let named_other = spec.node_name.as_deref().is_some_and(|wanted| wanted != name);
    if named_other || !(NodeView { name, labels }).suits(spec) {
        return Wanted::Never;
    }
    let tolerations = tolerations(spec);
    let repelled =
        |effect: &str| untolerated(&tolerations, taints(node), |of| of == effect).is_some();
    if repelled("NoExecute") {
        Wanted::Never
    } else if repelled("NoSchedule") {
        Wanted::Stay
    } else {
        Wanted::Run
    }
}

/// The template's tolerations and those of every daemon: it stays on an unhealthy
/// node, which may need it most, and runs on a cordoned one.
fn tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let daemon = [
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoExecute"),
        ("node.kubernetes.io/disk-pressure", "NoSchedule"),
        ("node.kubernetes.io/memory-pressure", "NoSchedule"),
        ("node.kubernetes.io/pid-pressure", "NoSchedule"),
        ("node.kubernetes.io/unschedulable", "NoSchedule"),
    ];
    let host = [("node.kubernetes.io/network-unavailable", "NoSchedule")];
    let host = host.into_iter().filter(|_| spec.host_network == Some(true));
    let mut tolerations = spec.tolerations.clone().unwrap_or_default();
    for (key, effect) in daemon.into_iter().chain(host) {
        let toleration = Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Toleration::default()
        };
        // A time limit in the template would evict the pod all the same.
        let unlimited = |own: &Toleration| Toleration { toleration_seconds: None, ..own.clone() };
        match tolerations.iter_mut().find(|own| unlimited(own) == toleration) {
            Some(own) => *own = toleration,
            None => tolerations.push(toleration),
        }
    }
    tolerations
}

/// Ties a pod to one node by node affinity, so that the scheduler binds it there.
/// This replaces the node requirements of its affinity, which `wanted` has checked.
pub(crate) fn pin(spec: &mut PodSpec, node: &str) {
    spec.tolerations = Some(tolerations(spec));
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let nodes: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    nodes.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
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

/// The node that a daemon pod is bound or pinned to.
pub(crate) fn target(pod: &Pod) -> Option<&str> {
    let bound = pods::node_name(pod);
    if !bound.is_empty() {
        return Some(bound);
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

    fn node(labels: &[(&str, &str)], taints: &[(&str, &str)]) -> Node {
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
            ("selected", node(&ssd, &[]), Wanted::Run),
            ("not selected", node(&[], &[]), Wanted::Never),
            (
                "cordoned",
                node(&ssd, &[("node.kubernetes.io/unschedulable", "NoSchedule")]),
                Wanted::Run,
            ),
            ("silent", node(&ssd, &[("node.kubernetes.io/unreachable", "NoExecute")]), Wanted::Run),
            ("reserved", node(&ssd, &[("team", "NoSchedule")]), Wanted::Stay),
            ("cleared", node(&ssd, &[("team", "NoExecute")]), Wanted::Never),
        ];
        for (name, node, expected) in cases {
            assert_eq!(wanted(&set, &node), expected, "{name}");
        }
    }

    #[test]
    fn the_target_of_a_pinned_pod_is_its_node() {
        let mut pod = testing::pod("log-1");
        assert_eq!(target(&pod), None);
        pin(pod.spec.as_mut().unwrap(), "node-7");
        assert_eq!(target(&pod), Some("node-7"));
    }

    #[test]
    fn the_tolerations_of_daemons_have_no_time_limit() {
        let expected = tolerations(&PodSpec::default());
        let limited = Toleration { toleration_seconds: Some(30), ..expected[0].clone() };
        let spec = PodSpec { tolerations: Some(vec![limited]), ..PodSpec::default() };
        assert_eq!(tolerations(&spec), expected);
    }
}
