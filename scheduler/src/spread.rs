//! Topology spread constraints: rules that distribute similar pods evenly over topology domains,
//! such as nodes or zones. See "Pod Topology Spread Constraints" in the Kubernetes documentation.
//!
//! A hard constraint (`DoNotSchedule`) refuses nodes. A soft constraint (`ScheduleAnyway`) only
//! gives points. A pod without constraints gets soft default constraints, which spread the pods of
//! the same owner (such as a ReplicaSet) over nodes and zones. If the pod has no such owner, they
//! spread the pods behind the same Services. `assessment.rs` keeps the numbers of pods for each
//! constraint.

use std::sync::Arc;

use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use skiff_api::placement::untolerated;
use skiff_api::selector::LabelSelector;

use crate::affinity::compile_selector;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::topology::{IGNORED_NODE, PodCountsByTopologyDomain};

/// The topology key and the `maxSkew` of each default spread constraint.
const DEFAULT_CONSTRAINTS: [(&str, i64); 2] =
    [("kubernetes.io/hostname", 3), ("topology.kubernetes.io/zone", 5)];

/// What a constraint does to a node that would violate it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Strictness {
    /// The node is refused (`DoNotSchedule`).
    Hard,
    /// The node gets fewer points (`ScheduleAnyway`).
    Soft,
}

impl Strictness {
    fn of(constraint: &TopologySpreadConstraint) -> Self {
        if constraint.when_unsatisfiable == "DoNotSchedule" { Self::Hard } else { Self::Soft }
    }
}

/// Selects the existing pods that a topology spread constraint counts, such as the other replicas
/// of an application. The scheduler tries to place the new pod away from these pods.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TopologySpreadPodSelector {
    /// The constraint counts no pods.
    None,
    /// The constraint counts the pods that have the same owner as the new pod.
    Siblings,
    /// The constraint counts the pods whose labels match this selector.
    Selected(LabelSelector),
}

impl TopologySpreadPodSelector {
    /// A pod without topology spread constraints gets default constraints, which keep it apart from
    /// some other pods. Returns the selector for these other pods.
    pub(crate) fn for_default_constraints(pod: &PodInfo, cluster: &Cluster) -> Self {
        // The default constraints apply only to a pod that has no constraints in its spec.
        let constraints = pod.spec.topology_spread_constraints.as_deref().unwrap_or_default();
        if !constraints.is_empty() {
            return Self::None;
        }
        if pod.owner.is_some() {
            return Self::Siblings;
        }
        let service_labels = cluster.services.merged_selector_for(pod);
        Self::from_selector(Some(LabelSelector::from_labels(&service_labels)))
    }

    /// Converts the label selector of a topology spread constraint. An empty selector usually
    /// selects all pods, but in a spread constraint it selects no pod.
    fn from_selector(selector: Option<LabelSelector>) -> Self {
        match selector {
            Some(selector) if !selector.is_empty() => Self::Selected(selector),
            _ => Self::None,
        }
    }
}

/// One topology spread constraint of a pod, with its compiled selector.
#[derive(Debug)]
pub(crate) struct SpreadConstraint {
    /// The node label that defines the topology domains. Nodes with the same value of this label
    /// are in the same domain.
    pub(crate) topology_key: String,
    /// The constraint's `maxSkew`. It limits how many more matching pods a topology domain, such as
    /// a zone, may have than the domain with the fewest.
    pub(crate) max_skew: i64,
    /// The minimum number of domains (`minDomains`). If fewer domains exist, the missing domains
    /// count as empty.
    pub(crate) min_domains: usize,
    /// This is 1 if the constraint's selector matches the new pod itself, and 0 otherwise. Placing
    /// the pod increases the number of matching pods in its topology domain by this amount.
    pub(crate) self_match_count: i64,
    peers: TopologySpreadPodSelector,
    /// The spread constraint ignores a node and its pods unless the node has all of these labels.
    ///
    /// They are the topology keys of all of the pod's constraints that have the same
    /// `whenUnsatisfiable` as this one. For a default constraint, the list is empty.
    required_node_labels: Arc<[String]>,
    /// Whether the constraint ignores nodes that do not match the pod's node affinity or node
    /// selector (`nodeAffinityPolicy: Honor`).
    honors_affinity: bool,
    /// Whether the constraint ignores nodes with taints that the pod does not tolerate
    /// (`nodeTaintsPolicy: Honor`).
    honors_taints: bool,
}

impl SpreadConstraint {
    /// Compiles the pod's constraints that have this `strictness`.
    pub(crate) fn compile_all(pod: &PodInfo, strictness: Strictness) -> Vec<Self> {
        let all_constraints = pod.spec.topology_spread_constraints.iter().flatten();
        let constraints: Vec<_> =
            all_constraints.filter(|constraint| Strictness::of(constraint) == strictness).collect();
        let topology_keys: Arc<[String]> =
            constraints.iter().map(|constraint| constraint.topology_key.clone()).collect();

        let compile_constraint = |constraint: &TopologySpreadConstraint| {
            let selector = effective_selector(pod, constraint);
            let matches_itself = selector
                .as_ref()
                .is_some_and(|selector| selector.matches_labels(Some(&pod.labels)));
            Self {
                topology_key: constraint.topology_key.clone(),
                max_skew: constraint.max_skew.into(),
                min_domains: usize::try_from(constraint.min_domains.unwrap_or(0)).unwrap_or(0),
                self_match_count: i64::from(matches_itself),
                peers: TopologySpreadPodSelector::from_selector(selector),
                required_node_labels: topology_keys.clone(),
                honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
                honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            }
        };
        constraints.into_iter().map(compile_constraint).collect()
    }

    /// Returns the default topology spread constraints for a pod whose spec has none. They only
    /// affect the scores of nodes.
    ///
    /// The pod is kept apart from the pods that `peers` selects. If `peers` is the variant `None`,
    /// no constraints are returned.
    pub(crate) fn default_constraints(
        peers: &TopologySpreadPodSelector,
    ) -> impl Iterator<Item = Self> {
        let has_peers = *peers != TopologySpreadPodSelector::None;
        DEFAULT_CONSTRAINTS.into_iter().filter(move |_| has_peers).map(|(key, max_skew)| Self {
            topology_key: key.to_owned(),
            max_skew,
            min_domains: 0,
            self_match_count: 1,
            peers: peers.clone(),
            required_node_labels: Arc::default(),
            honors_affinity: true,
            honors_taints: false,
        })
    }

    /// Returns `true` if this is a default constraint, and `false` if it comes from the pod's spec.
    pub(crate) fn is_default(&self) -> bool {
        self.required_node_labels.is_empty()
    }

    /// Counts the pods on `node` that match this spread constraint of `pod`. Returns
    /// [`IGNORED_NODE`] if the constraint ignores the node.
    pub(crate) fn count_selected_pods_on_node(&self, pod: &PodInfo, node: &NodeInfo) -> i32 {
        if self.is_node_excluded_from_spreading(pod, node) {
            return IGNORED_NODE;
        }
        let peers = node.pods.iter().filter(|other| self.is_peer(pod, other));
        pod_count_as_i32(peers.count())
    }

    /// Returns `true` if `node` lacks one of the topology labels, or if `nodeAffinityPolicy` or
    /// `nodeTaintsPolicy` excludes the node. The constraint does not spread pods to such a node, so
    /// the node must not count as an empty domain.
    fn is_node_excluded_from_spreading(&self, pod: &PodInfo, node: &NodeInfo) -> bool {
        let lacks_label = self.required_node_labels.iter().any(|key| node.label(key).is_none());
        if lacks_label {
            return true;
        }
        if self.honors_affinity && !node.view().suits(&pod.spec) {
            return true;
        }
        if !self.honors_taints {
            return false;
        }
        let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
        let taints = &node.properties.taints;
        untolerated(tolerations, taints, |effect| effect != "PreferNoSchedule").is_some()
    }

    /// Returns `true` if the constraint counts the pod `other` when `pod` is scheduled.
    fn is_peer(&self, pod: &PodInfo, other: &PodInfo) -> bool {
        if other.terminating || other.namespace != pod.namespace {
            return false;
        }
        match &self.peers {
            TopologySpreadPodSelector::None => false,
            TopologySpreadPodSelector::Siblings => other.owner == pod.owner,
            TopologySpreadPodSelector::Selected(selector) => {
                selector.matches_labels(Some(&other.labels))
            }
        }
    }
}

/// Calculates a penalty for each of the `fitting_nodes`, from the topology spread constraints that
/// only affect scores. The penalty grows with the number of matching pods in the node's topology
/// domains, such as its zone.
///
/// A node's penalty is `None` if there are no such constraints, or if the node lacks the topology
/// label of a constraint from the pod's spec.
///
/// Each matching pod adds more to the penalty if there are many domains to choose from. A large
/// `maxSkew` adds the same amount to the penalty of every node. The differences between the nodes
/// then matter less.
pub(crate) fn topology_spread_penalties(
    soft_constraints: &[(&SpreadConstraint, &PodCountsByTopologyDomain)],
    fitting_nodes: &[usize],
) -> Vec<Option<i64>> {
    let gets_cost = |node: &usize| {
        let has_topology_labels = soft_constraints.iter().all(|(constraint, counts)| {
            constraint.is_default() || counts.count_in_domain_of(*node).is_some()
        });
        has_topology_labels && !soft_constraints.is_empty()
    };

    let mut costs = vec![0.0_f64; fitting_nodes.len()];
    for (constraint, counts) in soft_constraints {
        let nodes_with_cost = fitting_nodes.iter().copied().filter(gets_cost);
        let domain_count = counts.count_distinct_domains(nodes_with_cost);
        let cost_per_peer = ((domain_count + 2) as f64).ln();
        let base_cost = (constraint.max_skew - 1) as f64;

        for (cost, node) in costs.iter_mut().zip(fitting_nodes) {
            if let Some(peer_count) = counts.count_in_domain_of(*node) {
                *cost += peer_count as f64 * cost_per_peer + base_cost;
            }
        }
    }

    let nodes_and_costs = fitting_nodes.iter().zip(costs);
    nodes_and_costs.map(|(node, cost)| gets_cost(node).then_some(cost.round() as i64)).collect()
}

/// Converts a number of pods into an `i32`. A number that is too large becomes `i32::MAX`.
pub(crate) fn pod_count_as_i32(pods: usize) -> i32 {
    i32::try_from(pods).unwrap_or(i32::MAX)
}

/// Returns the constraint's label selector, extended with the pod's labels whose keys are listed in
/// `matchLabelKeys`. Returns `None`, which matches no pod, if the constraint has no valid selector.
fn effective_selector(
    pod: &PodInfo,
    constraint: &TopologySpreadConstraint,
) -> Option<LabelSelector> {
    let mut selector = constraint.label_selector.clone()?;
    let labels = selector.match_labels.get_or_insert_default();
    for key in constraint.match_label_keys.iter().flatten() {
        if let Some(value) = pod.labels.get(key) {
            labels.insert(key.clone(), value.clone());
        }
    }
    compile_selector(Some(&selector))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::pod_info::PodInfo;
    use crate::testing::{cluster, place, pod, pod_with_labels, zone_patch};

    /// Returns a hard spread constraint with the topology key `key`, which selects the pods with
    /// the label `app=web`.
    fn hard_constraint(key: &str) -> Value {
        json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}})
    }

    #[test]
    fn hard_spreading_keeps_the_skew() {
        let spec = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
        let nodes = [("a", zone_patch("east")), ("b", zone_patch("west"))];
        let one_pod_in_east = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        assert_eq!(place(&pod("p", spec.clone()), &one_pod_in_east), Ok("b".into()));
        // The only node in the zone `west` is cordoned. The pod cannot run in the zone `east`
        // either, because that would exceed `maxSkew`.
        let nodes = [
            ("a", zone_patch("east")),
            (
                "b",
                json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "west"}}, "spec": {"unschedulable": true}}),
            ),
        ];
        let west_cordoned = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        assert!(place(&pod("p", spec), &west_cordoned).is_err());
    }

    #[test]
    fn nodes_without_one_of_the_topology_labels_are_ignored() {
        let spec = json!({"topologySpreadConstraints":
            [hard_constraint("topology.kubernetes.io/zone"), hard_constraint("kubernetes.io/hostname")]});
        let nodes = [("a", zone_patch("east")), ("b", zone_patch("west")), ("c", json!({}))];
        let bound = vec![(pod("x", json!({})), "a"), (pod("y", json!({})), "b")];
        assert_eq!(place(&pod("p", spec), &cluster(&nodes, bound)), Ok("a".into()));
    }

    #[test]
    fn the_policies_decide_which_nodes_are_empty_domains() {
        let labels = |pool| json!({"labels": {"pool": pool}});
        let elsewhere = json!({"metadata": labels("other")});
        let tainted = json!({"metadata": labels("own"), "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
        // The pod cannot run on node `b`, and a peer already runs on node `a`. So the pod fits on
        // `a` only if the constraint sees no empty domain.
        for (field, value, b, fits) in [
            ("nodeAffinityPolicy", json!("Honor"), &elsewhere, true),
            ("nodeAffinityPolicy", json!("Ignore"), &elsewhere, false),
            ("nodeTaintsPolicy", json!("Honor"), &tainted, true),
            ("nodeTaintsPolicy", json!("Ignore"), &tainted, false),
            ("minDomains", json!(1), &elsewhere, true),
            ("minDomains", json!(2), &elsewhere, false),
        ] {
            let mut constraint = hard_constraint("kubernetes.io/hostname");
            constraint[field] = value.clone();
            let spec =
                json!({"nodeSelector": {"pool": "own"}, "topologySpreadConstraints": [constraint]});
            let nodes = [("a", json!({"metadata": labels("own")})), ("b", b.clone())];
            let cluster = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
            assert_eq!(place(&pod("p", spec), &cluster).is_ok(), fits, "{field}: {value}");
        }
    }

    #[test]
    fn only_living_peers_of_the_same_namespace_count() {
        let peer = || pod("x", json!({}));
        let spec =
            json!({"topologySpreadConstraints": [hard_constraint("kubernetes.io/hostname")]});
        let nodes = [("a", json!({})), ("b", json!({"spec": {"unschedulable": true}}))];
        for (name, other, fits) in [
            ("a peer", peer(), false),
            ("terminating", PodInfo { terminating: true, ..peer() }, true),
            ("elsewhere", PodInfo { namespace: "other".into(), ..peer() }, true),
            ("not selected", pod_with_labels("x", json!({"app": "db"}), json!({})), true),
        ] {
            let placed = place(&pod("p", spec.clone()), &cluster(&nodes, vec![(other, "a")]));
            assert_eq!(placed.is_ok(), fits, "{name}");
        }
    }

    #[test]
    fn each_constraint_counts_in_its_own_topology() {
        let spec = json!({"topologySpreadConstraints": [hard_constraint("kubernetes.io/hostname"), hard_constraint("topology.kubernetes.io/zone")]});
        let nodes =
            [("a", zone_patch("east")), ("b", zone_patch("east")), ("c", zone_patch("west"))];
        let cluster = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        assert_eq!(place(&pod("p", spec), &cluster), Ok("c".into()));
    }
}
