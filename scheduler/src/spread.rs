//! Topology spread constraints (Kubernetes documentation, "Pod Topology Spread
//! Constraints").
//!
//! Hard constraints (`DoNotSchedule`) refuse nodes, soft ones give points. A
//! pod without constraints has soft default ones, which spread the pods of one
//! set, or else those of the same Services, over nodes and zones. `assessment.rs` counts the pods.

use std::sync::Arc;

use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use skiff_api::placement::untolerated;
use skiff_api::selector::LabelSelector;

use crate::affinity::compile;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::topology::{Counts, IGNORED};

/// Topology key and `maxSkew` of the default constraints.
const DEFAULTS: [(&str, i64); 2] =
    [("kubernetes.io/hostname", 3), ("topology.kubernetes.io/zone", 5)];

/// The pods from which a pod is spread.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Peers {
    None,
    /// Those of its owner.
    Siblings,
    Selected(LabelSelector),
}

impl Peers {
    /// The pods that the default constraints count.
    pub(crate) fn by_default(pod: &PodInfo, cluster: &Cluster) -> Self {
        if pod.spec.topology_spread_constraints.as_ref().is_some_and(|own| !own.is_empty()) {
            Self::None
        } else if pod.owner.is_some() {
            Self::Siblings
        } else {
            Self::selected(Some(LabelSelector::from_labels(&cluster.services.selecting(pod))))
        }
    }

    /// Unlike elsewhere, an empty selector selects no pod.
    fn selected(selector: Option<LabelSelector>) -> Self {
        selector.filter(|selector| !selector.is_empty()).map_or(Self::None, Self::Selected)
    }
}

/// A constraint, compiled for its pod.
#[derive(Debug)]
pub(crate) struct Constraint {
    /// Label of nodes whose values are the domains.
    pub(crate) topology_key: String,
    pub(crate) max_skew: i64,
    /// Lowest number of domains; missing ones count as empty.
    pub(crate) min_domains: usize,
    /// 1 if the selector matches the pod itself, which then counts once it is
    /// placed.
    pub(crate) own: i64,
    peers: Peers,
    /// Labels that a node must have: the topology keys of all constraints of the same kind.
    /// The default constraints need none.
    keys: Arc<[String]>,
    honors_affinity: bool,
    honors_taints: bool,
}

impl Constraint {
    /// Compiles the constraints of `pod`, the hard or the soft ones.
    pub(crate) fn all(pod: &PodInfo, hard: bool) -> Vec<Self> {
        let constraints = pod.spec.topology_spread_constraints.iter().flatten();
        let constraints: Vec<_> =
            constraints.filter(|one| (one.when_unsatisfiable == "DoNotSchedule") == hard).collect();
        let keys: Arc<[String]> = constraints.iter().map(|one| one.topology_key.clone()).collect();
        let compile = |constraint: &&TopologySpreadConstraint| {
            let selector = effective_selector(pod, constraint);
            let own = selector.as_ref().is_some_and(|one| one.matches_labels(Some(&pod.labels)));
            Self {
                topology_key: constraint.topology_key.clone(),
                max_skew: constraint.max_skew.into(),
                min_domains: usize::try_from(constraint.min_domains.unwrap_or(0)).unwrap_or(0),
                own: own.into(),
                peers: Peers::selected(selector),
                keys: keys.clone(),
                honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
                honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            }
        };
        constraints.iter().map(compile).collect()
    }

    /// The constraints of a pod that has none of its own.
    pub(crate) fn defaults(peers: &Peers) -> impl Iterator<Item = Self> {
        DEFAULTS.into_iter().filter(move |_| *peers != Peers::None).map(|(key, max_skew)| Self {
            topology_key: key.to_owned(),
            max_skew,
            min_domains: 0,
            own: 1,
            peers: peers.clone(),
            keys: Arc::default(),
            honors_affinity: true,
            honors_taints: false,
        })
    }

    pub(crate) fn is_default(&self) -> bool {
        self.keys.is_empty()
    }

    /// The number of matching pods on `node`. The node is ignored if the
    /// inclusion policies say so, or if it lacks one of the topology labels: no
    /// pod can run there, so it must not count as an empty domain.
    pub(crate) fn count(&self, pod: &PodInfo, node: &NodeInfo) -> i32 {
        let tolerations = pod.spec.tolerations.as_deref().unwrap_or_default();
        let repels = || {
            let taints = &node.properties.taints;
            untolerated(tolerations, taints, |effect| effect != "PreferNoSchedule").is_some()
        };
        if !self.keys.iter().all(|key| node.label(key).is_some())
            || self.honors_affinity && !node.view().suits(&pod.spec)
            || self.honors_taints && repels()
        {
            return IGNORED;
        }
        let counts = |other: &&Arc<PodInfo>| {
            !other.terminating
                && other.namespace == pod.namespace
                && match &self.peers {
                    Peers::None => false,
                    Peers::Siblings => other.owner == pod.owner,
                    Peers::Selected(selector) => selector.matches_labels(Some(&other.labels)),
                }
        };
        number(node.pods.iter().filter(counts).count())
    }
}

/// The cost of each of the nodes that fit by the soft constraints; `None` if there are no such
/// constraints, or if the node lacks a label of the pod's own.
///
/// A pod costs more where there are many domains to choose from. A large `maxSkew` adds the same
/// to every node, which makes the differences count less.
pub(crate) fn crowding(soft: &[(&Constraint, &Counts)], fits: &[usize]) -> Vec<Option<i64>> {
    let is_rated = |node: &usize| {
        let has_labels =
            soft.iter().all(|(one, counts)| one.is_default() || counts.in_domain(*node).is_some());
        has_labels && !soft.is_empty()
    };
    let mut costs = vec![0.0_f64; fits.len()];
    for (constraint, counts) in soft {
        let domains = counts.domains_of(fits.iter().copied().filter(is_rated));
        let per_pod = ((domains + 2) as f64).ln();
        let base = (constraint.max_skew - 1) as f64;
        for (cost, node) in costs.iter_mut().zip(fits) {
            *cost += counts.in_domain(*node).map_or(0.0, |pods| pods as f64 * per_pod + base);
        }
    }
    fits.iter()
        .zip(costs)
        .map(|(node, cost)| is_rated(node).then_some(cost.round() as i64))
        .collect()
}

/// A number of pods of one node.
pub(crate) fn number(pods: usize) -> i32 {
    i32::try_from(pods).unwrap_or(i32::MAX)
}

/// The constraint's selector with the pod's own values of `matchLabelKeys`.
/// Without a selector no pod matches.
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
    compile(Some(&selector))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::place::place;
    use crate::pod_info::PodInfo;
    use crate::testing::{cluster, labelled, pod, zone};

    /// A hard constraint over this topology.
    fn over(key: &str) -> Value {
        json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}})
    }

    #[test]
    fn hard_spreading_keeps_the_skew() {
        let spec = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
        let nodes = [("a", zone("east")), ("b", zone("west"))];
        let one = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        assert_eq!(place(&pod("p", spec.clone()), &one), Ok("b".into()));
        // West is cordoned, so only east is left, and the skew forbids it.
        let nodes = [
            ("a", zone("east")),
            (
                "b",
                json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "west"}}, "spec": {"unschedulable": true}}),
            ),
        ];
        let full = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        assert!(place(&pod("p", spec), &full).is_err());
    }

    #[test]
    fn nodes_without_one_of_the_topology_labels_are_ignored() {
        let spec = json!({"topologySpreadConstraints":
            [over("topology.kubernetes.io/zone"), over("kubernetes.io/hostname")]});
        let nodes = [("a", zone("east")), ("b", zone("west")), ("c", json!({}))];
        let bound = vec![(pod("x", json!({})), "a"), (pod("y", json!({})), "b")];
        assert_eq!(place(&pod("p", spec), &cluster(&nodes, bound)), Ok("a".into()));
    }

    #[test]
    fn the_policies_decide_which_nodes_are_empty_domains() {
        let labels = |pool| json!({"labels": {"pool": pool}});
        let elsewhere = json!({"metadata": labels("other")});
        let tainted = json!({"metadata": labels("own"), "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
        // The pod cannot run on b. It may join its peer on a only if no domain is empty.
        for (field, value, b, fits) in [
            ("nodeAffinityPolicy", json!("Honor"), &elsewhere, true),
            ("nodeAffinityPolicy", json!("Ignore"), &elsewhere, false),
            ("nodeTaintsPolicy", json!("Honor"), &tainted, true),
            ("nodeTaintsPolicy", json!("Ignore"), &tainted, false),
            ("minDomains", json!(1), &elsewhere, true),
            ("minDomains", json!(2), &elsewhere, false),
        ] {
            let mut constraint = over("kubernetes.io/hostname");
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
        let spec = json!({"topologySpreadConstraints": [over("kubernetes.io/hostname")]});
        let nodes = [("a", json!({})), ("b", json!({"spec": {"unschedulable": true}}))];
        for (name, other, fits) in [
            ("a peer", peer(), false),
            ("terminating", PodInfo { terminating: true, ..peer() }, true),
            ("elsewhere", PodInfo { namespace: "other".into(), ..peer() }, true),
            ("not selected", labelled("x", json!({"app": "db"}), json!({})), true),
        ] {
            let placed = place(&pod("p", spec.clone()), &cluster(&nodes, vec![(other, "a")]));
            assert_eq!(placed.is_ok(), fits, "{name}");
        }
    }

    #[test]
    fn each_constraint_counts_in_its_own_topology() {
        let spec = json!({"topologySpreadConstraints": [over("kubernetes.io/hostname"), over("topology.kubernetes.io/zone")]});
        let nodes = [("a", zone("east")), ("b", zone("east")), ("c", zone("west"))];
        let cluster = cluster(&nodes, vec![(pod("x", json!({})), "a")]);
        assert_eq!(place(&pod("p", spec), &cluster), Ok("c".into()));
    }
}
