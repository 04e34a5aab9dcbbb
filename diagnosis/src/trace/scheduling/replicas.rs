//! Finds workloads whose own pods take the room that their next pod needs.
//!
//! This happens if a workload has more replicas than its rules allow on the existing nodes. It also
//! happens if a rollout needs room for one more pod than the workload normally has.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::PodAffinityTerm;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use skiff_api::scheduling::Explanation;
use skiff_api::selector::LabelSelector;

use super::Placement;
use super::topology::domains_of;
use crate::trace::count_with_noun;

/// The scheduler suggests a change of this field if a new pod would fit in place of an old pod.
const MAX_UNAVAILABLE_FIELD: &str = "maxUnavailable";

impl Placement<'_> {
    /// Returns advice if the pod needs the place of an old pod of its Deployment, but the
    /// Deployment may not stop that old pod.
    pub(super) fn unblock_rollout(&self, explanation: &Explanation) -> Option<String> {
        if !explanation.changes.iter().any(|change| change.contains(MAX_UNAVAILABLE_FIELD)) {
            return None;
        }
        let workload = self.cluster.top_level_owner(self.object);
        let deployment =
            self.cluster.read::<Deployment>(&workload.metadata.namespace, workload.name())?;
        let strategy = deployment.spec?.strategy?.rolling_update?;
        let replicas = workload.spec.replicas?;

        let current_value = match strategy.max_unavailable? {
            IntOrString::Int(0) => "0".to_owned(),
            IntOrString::Int(_) => return None,
            IntOrString::String(percentage) => {
                let percent: i64 = percentage.strip_suffix('%')?.parse().ok()?;
                if percent * replicas >= 100 {
                    return None;
                }
                let pods = count_with_noun(replicas, "replica");
                format!("{percentage} (which is rounded down to 0 for {pods})")
            }
        };
        let mut advice = format!(
            "The new pod fits only in place of an old pod, but the rollout may not stop an old \
             pod before the new pod is ready. Change strategy.rollingUpdate.maxUnavailable from \
             {current_value} to 1, or add a spare node."
        );
        // The new revision itself may be wrong. For example, it may request too much CPU.
        for change in &explanation.changes {
            if !change.contains(MAX_UNAVAILABLE_FIELD) {
                advice += &format!(" Or {change}.");
            }
        }
        Some(advice)
    }

    /// Returns advice if an anti-affinity or a host port allows fewer pods than the workload has
    /// replicas.
    pub(super) fn correct_replica_count(&self) -> Option<String> {
        let replicas = self.cluster.top_level_owner(self.object).spec.replicas?;
        let replicas = usize::try_from(replicas).ok()?;
        let mut nodes = self.selected_nodes();
        // If a taint rules out a node, the scheduler's suggestions are more complete, because they
        // include that node.
        if nodes.is_empty() || !nodes.iter().all(|node| self.tolerates_node(node)) {
            return None;
        }

        if let Some(port) = self.first_host_port().filter(|_| replicas > nodes.len()) {
            let field = match self.spec.host_network {
                Some(true) => "hostNetwork",
                _ => "the hostPort",
            };
            return Some(format!(
                "Only one pod on each node can use the host port {port}. Remove {field} and use a \
                 Service, or change replicas from {replicas} to {}.",
                nodes.len()
            ));
        }

        let key = &self.anti_affinity_to_own_replicas()?.topology_key;
        // A node without the label belongs to no topology domain, so it accepts any number of pods.
        let node_count = nodes.len();
        nodes.retain(|node| node.metadata.labels.contains_key(key));
        let domain_count = domains_of(&nodes, key).len();
        (nodes.len() == node_count && replicas > domain_count).then(|| {
            format!(
                "The required anti-affinity allows one pod for each value of {key}, and the nodes \
                 have {}. Change replicas from {replicas} to {domain_count}, or make the \
                 anti-affinity preferred instead of required. Otherwise, add nodes.",
                count_with_noun(domain_count, "value")
            )
        })
    }

    fn first_host_port(&self) -> Option<i32> {
        let containers = self.spec.containers.iter();
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        ports.filter_map(|port| port.host_port).find(|number| *number > 0)
    }

    /// Finds a term of the required anti-affinity that selects the pod itself, and therefore also
    /// its replicas.
    fn anti_affinity_to_own_replicas(&self) -> Option<&PodAffinityTerm> {
        let rules = self.spec.affinity.as_ref()?.pod_anti_affinity.as_ref()?;
        let terms = rules.required_during_scheduling_ignored_during_execution.as_ref()?;
        terms.iter().find(|term| {
            let selector = term.label_selector.as_ref().map(LabelSelector::from_object);
            let labels = Some(&self.object.metadata.labels);
            matches!(selector, Some(Ok(selector)) if selector.matches_labels(labels))
        })
    }
}
