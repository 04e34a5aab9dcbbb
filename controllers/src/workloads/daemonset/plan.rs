//! Plans the pods of a DaemonSet node by node, and computes its status. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};

use super::placement::{NodeEligibility, node_eligibility, target_node_name};
use super::template_hash_of;
use super::update::{NodeUpdateState, allows_surge, plan_rolling_update};
use crate::framework::meta;
use crate::framework::pods::{self, Availability};

/// The pods that the controller must now create and delete for a DaemonSet.
#[derive(Debug, Default, PartialEq)]
pub(super) struct DaemonSetPlan {
    /// The names of the nodes that get a new pod.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Arc<Pod>>,
    /// The names of the nodes whose failed pod is deleted now. A replacement pod is created when
    /// the DaemonSet is reconciled again.
    pub(super) retried_nodes: Vec<String>,
}

impl DaemonSetPlan {
    /// Cancels the deletion of each pod that `is_protected` selects, if the pod's node has a
    /// `NoSchedule` taint that the DaemonSet does not tolerate.
    pub(super) fn keep_pods_on_tainted_nodes(
        &mut self,
        set: &DaemonSet,
        nodes: &[Arc<Node>],
        is_protected: impl Fn(&Pod) -> bool,
    ) {
        let is_tainted = |name: &str| {
            let node = nodes.iter().find(|node| meta::name(&node.metadata) == name);
            node.is_some_and(|node| node_eligibility(set, node) == NodeEligibility::KeepExistingPod)
        };
        self.delete.retain(|pod| !(is_protected(pod) && is_tainted(pods::node_name(pod))));

        // A node is retried only if its failed pod is deleted.
        let deleted = &self.delete;
        self.retried_nodes
            .retain(|node| deleted.iter().any(|pod| target_node_name(pod) == Some(node.as_str())));
    }
}

/// Compares the nodes that should run the DaemonSet's pod with the `observed` pods. Returns three
/// values:
///
/// - the pods to create and delete,
/// - the DaemonSet's new status,
/// - the time after which the DaemonSet must be reconciled again, even if nothing changes.
///
/// `hash` is the hash of the current pod template. `remaining_back_off` returns the time until the
/// failed pod on a node may be replaced.
pub(super) fn plan_pods_and_status(
    set: &DaemonSet,
    nodes: &[Arc<Node>],
    observed: &[Arc<Pod>],
    hash: &str,
    remaining_back_off: impl Fn(&str) -> Option<Duration>,
    now: Timestamp,
) -> (DaemonSetPlan, DaemonSetStatus, Option<Duration>) {
    let min_ready_seconds = set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let planner = NodePlanner {
        current_hash: hash,
        allows_surge: allows_surge(set),
        min_ready: meta::seconds(min_ready_seconds),
        now,
    };
    let mut status = DaemonSetStatus {
        observed_generation: set.metadata.generation,
        collision_count: set.status.as_ref().and_then(|status| status.collision_count),
        conditions: set.status.as_ref().and_then(|status| status.conditions.clone()),
        ..DaemonSetStatus::default()
    };
    let mut pods_by_node = group_pods_by_node(observed);
    let mut plan = DaemonSetPlan::default();
    let mut node_states = Vec::new();
    let mut timers = Vec::new();
    for node in nodes {
        let name = meta::name(&node.metadata);
        let eligibility = node_eligibility(set, node);
        let node_pods = pods_by_node.remove(name).unwrap_or_default();
        match (eligibility, node_pods.first().copied()) {
            (NodeEligibility::Eligible, first_pod) => {
                planner.add_node_to_status(&mut status, first_pod)
            }
            (_, Some(_)) => status.number_misscheduled += 1,
            (_, None) => continue,
        }

        // Finished pods are deleted. On an eligible node, a failed pod first waits for its back-off.
        let has_failed_pod = node_pods.iter().any(|pod| pods::phase(pod) == "Failed");
        if let Some(back_off) = remaining_back_off(name)
            && has_failed_pod
            && eligibility == NodeEligibility::Eligible
        {
            timers.push(back_off);
        } else {
            let finished_pods = node_pods.iter().copied().filter(|pod| pods::is_terminal(pod));
            plan.delete.extend(finished_pods.cloned());
            if has_failed_pod {
                plan.retried_nodes.push(name.to_owned());
            }
        }
        node_states.push(planner.plan_node(&mut plan, name, eligibility, &node_pods));
    }

    // The remaining pods belong to deleted nodes. Delete the unbound pods, because they can never
    // be bound. The pod garbage collector deletes the bound pods.
    let unbound_pods = pods_by_node
        .into_values()
        .flatten()
        .filter(|pod| pods::node_name(pod).is_empty() && !meta::is_deleting(&pod.metadata));
    plan.delete.extend(unbound_pods.cloned());

    plan_rolling_update(&mut plan, set, status.desired_number_scheduled, &node_states);

    // A ready pod becomes available after `minReadySeconds`, and no watch event reports that.
    for pod in observed {
        if let Availability::In(wait) = planner.availability(pod) {
            timers.push(wait);
        }
    }
    (plan, status, timers.into_iter().min())
}

/// Groups the pods by their node. In each group, bound pods come first, and older pods come before
/// newer pods. A terminating pod is included until it has finished.
fn group_pods_by_node(observed: &[Arc<Pod>]) -> BTreeMap<&str, Vec<&Arc<Pod>>> {
    let mut sorted: Vec<_> = observed.iter().collect();
    sorted.retain(|pod| !(meta::is_deleting(&pod.metadata) && pods::is_terminal(pod)));
    sorted.sort_by_key(|pod| {
        (pods::node_name(pod).is_empty(), pod.metadata.creation_timestamp.clone())
    });
    let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for pod in sorted {
        if let Some(node) = target_node_name(pod) {
            by_node.entry(node).or_default().push(pod);
        }
    }
    by_node
}

/// Decides for one node at a time which pods of a DaemonSet to create and delete. Its fields are
/// the inputs that are the same for all nodes.
struct NodePlanner<'a> {
    /// The hash of the DaemonSet's current pod template.
    current_hash: &'a str,
    /// Whether a node may have an old pod and a new pod at the same time.
    allows_surge: bool,
    min_ready: Duration,
    now: Timestamp,
}

impl NodePlanner<'_> {
    fn availability(&self, pod: &Pod) -> Availability {
        pods::availability(pod, self.min_ready, self.now)
    }

    fn has_current_template(&self, pod: &Pod) -> bool {
        template_hash_of(&pod.metadata) == self.current_hash
    }

    /// Counts an eligible node in the DaemonSet's status. `pod` is the node's first pod, if the
    /// node has a pod.
    fn add_node_to_status(&self, status: &mut DaemonSetStatus, pod: Option<&Arc<Pod>>) {
        status.desired_number_scheduled += 1;
        status.current_number_scheduled += i32::from(pod.is_some());
        status.number_ready += i32::from(pod.is_some_and(|pod| pods::is_ready(pod)));
        if pod.is_some_and(|pod| self.has_current_template(pod)) {
            *status.updated_number_scheduled.get_or_insert(0) += 1;
        }
        if pod.is_some_and(|pod| self.availability(pod) == Availability::Available) {
            *status.number_available.get_or_insert(0) += 1;
        } else {
            *status.number_unavailable.get_or_insert(0) += 1;
        }
    }

    /// Plans the writes that leave `node` with one active pod. During a surge, the node may keep
    /// one old pod and one new pod. Returns the node's state, which the rolling update needs.
    fn plan_node<'a>(
        &self,
        plan: &mut DaemonSetPlan,
        node: &'a str,
        eligibility: NodeEligibility,
        node_pods: &[&'a Arc<Pod>],
    ) -> NodeUpdateState<'a> {
        let mut old_pod = None;
        let mut new_pod = None;
        for &pod in node_pods.iter().filter(|pod| pods::is_active(pod)) {
            let is_node_full = !self.allows_surge && (old_pod.is_some() || new_pod.is_some());
            let slot = if self.has_current_template(pod) { &mut new_pod } else { &mut old_pod };
            if eligibility == NodeEligibility::Ineligible || is_node_full || slot.is_some() {
                plan.delete.push(Arc::clone(pod));
            } else {
                *slot = Some((pod, self.availability(pod)));
            }
        }
        // Two daemons on one node would compete for ports and files. So a new pod starts next to a
        // terminating pod only if the DaemonSet allows a surge.
        let has_room_for_new_pod =
            node_pods.iter().all(|pod| self.allows_surge && !pods::is_terminal(pod));
        let is_eligible = eligibility == NodeEligibility::Eligible;
        if is_eligible && has_room_for_new_pod && old_pod.is_none() && new_pod.is_none() {
            plan.create.push(node.to_owned());
        }
        let new_pod_availability = new_pod.map(|(_, availability)| availability);
        NodeUpdateState { node, is_eligible, has_room_for_new_pod, old_pod, new_pod_availability }
    }
}
