//! Plans the rolling update of a DaemonSet, by choosing the nodes whose outdated pod is replaced
//! now. This module does no I/O.
//!
//! Without `maxSurge`, the old pod is deleted first, and a later pass creates the new pod. With
//! `maxSurge`, the new pod is created next to the old pod. The old pod is then deleted when the new
//! pod is available. Old pods that are not available are replaced regardless of these limits.
//!
//! On a node with an untolerated taint, the old pod is deleted and no new pod is created. The
//! status does not count such a node as desired. However, the node counts against the limits,
//! because the update may be what broke the node.
//!
//! Unlike in Kubernetes, only the label `controller-revision-hash` shows that a pod is updated.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::plan::DaemonSetPlan;
use crate::framework::pods::Availability::{self, Available, Unready};
use crate::workloads::deployment::{Rounding, resolve_int_or_percent};

/// The state of one node during a rolling update. The node has a pod of the DaemonSet, or should
/// have such a pod.
pub(super) struct NodeUpdateState<'a> {
    pub(super) node: &'a str,
    /// Whether the DaemonSet may create new pods on this node.
    pub(super) is_eligible: bool,
    /// Whether a new pod can be created on this node without first waiting for another pod to be
    /// deleted.
    pub(super) has_room_for_new_pod: bool,
    /// The node's active pod that has an earlier template, and the availability of this pod.
    pub(super) old_pod: Option<(&'a Arc<Pod>, Availability)>,
    /// The availability of the node's active pod that has the current template, if there is such a
    /// pod.
    pub(super) new_pod_availability: Option<Availability>,
}

impl NodeUpdateState<'_> {
    fn has_available_pod(&self) -> bool {
        self.new_pod_availability == Some(Available) || matches!(self.old_pod, Some((_, Available)))
    }
}

/// Returns whether the update strategy lets a node have an old pod and a new pod at the same time.
pub(super) fn allows_surge(set: &DaemonSet) -> bool {
    rolling_update_limits(set, 1).is_some_and(|(_, surge)| surge > 0)
}

/// Adds the next steps of the rolling update to `plan`. `desired` is the number of nodes that
/// should run a pod.
pub(super) fn plan_rolling_update(
    plan: &mut DaemonSetPlan,
    set: &DaemonSet,
    desired: i32,
    nodes: &[NodeUpdateState<'_>],
) {
    let Some((max_unavailable, max_surge)) = rolling_update_limits(set, desired.max(1)) else {
        return;
    };
    let to_count = |number: i32| usize::try_from(number).unwrap_or(0);
    if max_surge == 0 {
        plan_update_without_surge(plan, to_count(max_unavailable).max(1), nodes);
    } else {
        plan_update_with_surge(plan, to_count(max_surge), nodes);
    }
}

/// Deletes all old pods that are unavailable, and as many available old pods as `max_unavailable`
/// allows.
fn plan_update_without_surge(
    plan: &mut DaemonSetPlan,
    max_unavailable: usize,
    nodes: &[NodeUpdateState<'_>],
) {
    let unavailable_nodes = nodes.iter().filter(|state| !state.has_available_pod()).count();
    let allowed_deletions = max_unavailable.saturating_sub(unavailable_nodes);
    let old_pods = nodes.iter().filter_map(|state| state.old_pod);
    let (available, unavailable): (Vec<_>, Vec<_>) =
        old_pods.partition(|(_, availability)| *availability == Available);
    let to_delete = unavailable.into_iter().chain(available.into_iter().take(allowed_deletions));
    plan.delete.extend(to_delete.map(|(pod, _)| Arc::clone(pod)));
}

/// Creates new pods next to old pods as far as `max_surge` allows, and deletes the old pods that
/// are no longer needed.
fn plan_update_with_surge(
    plan: &mut DaemonSetPlan,
    max_surge: usize,
    nodes: &[NodeUpdateState<'_>],
) {
    let mut surging_nodes = 0;
    let mut nodes_waiting_for_surge = Vec::new();
    let mut pods_on_tainted_nodes = Vec::new();
    for state in nodes {
        let is_new_pod_starting = match state.new_pod_availability {
            Some(availability) => availability != Available,
            // Another pod must be deleted before the new pod can be created.
            None => !state.has_room_for_new_pod,
        };
        if is_new_pod_starting && (state.old_pod.is_some() || !state.is_eligible) {
            surging_nodes += 1;
        }

        let Some((old_pod, old_availability)) = state.old_pod else { continue };
        match (old_availability, state.new_pod_availability) {
            // Delete the node's pod with the outdated template if its replacement is available.
            // Also delete it if it is not ready and a replacement exists.
            (Unready, Some(_)) | (_, Some(Available)) => plan.delete.push(Arc::clone(old_pod)),
            _ if is_new_pod_starting => {}
            // An eligible node needs a new pod. `maxSurge` applies if the old pod is available.
            (Available, _) if state.is_eligible => {
                nodes_waiting_for_surge.push(state.node.to_owned())
            }
            _ if state.is_eligible => plan.create.push(state.node.to_owned()),
            // A tainted node loses its old pod, and gets no new pod.
            (Available, _) => pods_on_tainted_nodes.push(Arc::clone(old_pod)),
            _ => plan.delete.push(Arc::clone(old_pod)),
        }
    }
    let allowed_surges = max_surge.saturating_sub(surging_nodes);
    plan.create.extend(nodes_waiting_for_surge.into_iter().take(allowed_surges));

    // Delete the outdated pods on nodes with a taint that the DaemonSet does not tolerate. These
    // pods get no replacement, so deleting them reduces availability. Therefore keep one of them
    // for each eligible node that has no available pod.
    let unavailable_nodes =
        nodes.iter().filter(|state| state.is_eligible && !state.has_available_pod()).count();
    plan.delete.extend(pods_on_tainted_nodes.into_iter().skip(unavailable_nodes));
}

/// Returns `maxUnavailable` and `maxSurge` as numbers, for a DaemonSet that should run on `desired`
/// nodes. Returns `None` if the update strategy is `OnDelete`.
fn rolling_update_limits(set: &DaemonSet, desired: i32) -> Option<(i32, i32)> {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
        return None;
    }
    let Some(rolling) = strategy.and_then(|strategy| strategy.rolling_update.as_ref()) else {
        return Some((1, 0));
    };
    let to_node_count = |bound: &Option<IntOrString>| {
        bound.as_ref().map_or(0, |bound| resolve_int_or_percent(bound, desired, Rounding::Up))
    };
    Some((to_node_count(&rolling.max_unavailable), to_node_count(&rolling.max_surge)))
}
