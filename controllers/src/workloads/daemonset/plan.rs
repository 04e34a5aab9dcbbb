//! Plans the pods of a DaemonSet node by node, and its status. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};

use super::hash_of;
use super::placement::{Wanted, target, wanted};
use super::update::{Slot, plan_update, surges};
use crate::framework::meta;
use crate::framework::pods::{self, Availability};

/// The pods to create and delete.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Nodes that need a pod.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Arc<Pod>>,
    /// Nodes whose failed pod is deleted.
    pub(super) retried: Vec<String>,
}

/// Compares the eligible nodes with the observed pods. `rest` returns the remaining
/// back-off of a pod that failed on a node.
pub(super) fn plan(
    set: &DaemonSet,
    nodes: &[Arc<Node>],
    observed: &[Arc<Pod>],
    hash: &str,
    rest: impl Fn(&str) -> Option<Duration>,
    now: Timestamp,
) -> (Plan, DaemonSetStatus, Option<Duration>) {
    let seconds = set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let view = View { hash, surges: surges(set), min_ready: meta::seconds(seconds), now };
    let mut status = DaemonSetStatus {
        observed_generation: set.metadata.generation,
        collision_count: set.status.as_ref().and_then(|status| status.collision_count),
        conditions: set.status.as_ref().and_then(|status| status.conditions.clone()),
        ..DaemonSetStatus::default()
    };
    let mut by_node = by_node(observed);
    let mut plan = Plan::default();
    let mut slots = Vec::new();
    let mut waits = Vec::new();
    for node in nodes {
        let name = meta::name(&node.metadata);
        let wanted = wanted(set, node);
        let there = by_node.remove(name).unwrap_or_default();
        match (wanted, there.first().copied()) {
            (Wanted::Run, first) => view.count(&mut status, first),
            (_, Some(_)) => status.number_misscheduled += 1,
            (_, None) => continue,
        }
        // Ended pods are deleted, failed ones after a back-off.
        let has_failed = there.iter().any(|pod| pods::phase(pod) == "Failed");
        if let Some(wait) = rest(name).filter(|_| has_failed && wanted == Wanted::Run) {
            waits.push(wait);
        } else {
            plan.delete.extend(there.iter().copied().filter(|pod| pods::is_terminal(pod)).cloned());
            plan.retried.extend(has_failed.then(|| name.to_owned()));
        }
        slots.push(view.plan_node(&mut plan, name, wanted, &there));
    }
    // A pod for a deleted node can never be bound. The pod collector deletes bound ones.
    let lost = (by_node.into_values().flatten())
        .filter(|pod| pods::node_name(pod).is_empty() && !meta::is_deleting(&pod.metadata));
    plan.delete.extend(lost.cloned());
    plan_update(&mut plan, set, status.desired_number_scheduled, &slots);
    waits.extend(observed.iter().filter_map(|pod| match view.availability(pod) {
        Availability::In(wait) => Some(wait),
        Availability::Available | Availability::Unready => None,
    }));
    (plan, status, waits.into_iter().min())
}

/// The pods of each node: bound ones first, then the oldest. Deleted pods count until they end.
fn by_node(observed: &[Arc<Pod>]) -> BTreeMap<&str, Vec<&Arc<Pod>>> {
    let mut sorted: Vec<_> = observed.iter().collect();
    sorted.retain(|pod| !(meta::is_deleting(&pod.metadata) && pods::is_terminal(pod)));
    sorted.sort_by_key(|pod| {
        (pods::node_name(pod).is_empty(), pod.metadata.creation_timestamp.clone())
    });
    let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for pod in sorted {
        if let Some(node) = target(pod) {
            by_node.entry(node).or_default().push(pod);
        }
    }
    by_node
}

/// The input that is the same for all nodes.
struct View<'a> {
    /// Hash of the current template.
    hash: &'a str,
    surges: bool,
    min_ready: Duration,
    now: Timestamp,
}

impl View<'_> {
    fn availability(&self, pod: &Pod) -> Availability {
        pods::availability(pod, self.min_ready, self.now)
    }

    fn is_new(&self, pod: &Pod) -> bool {
        hash_of(&pod.metadata) == self.hash
    }

    /// Adds an eligible node with its first pod to the status.
    fn count(&self, status: &mut DaemonSetStatus, pod: Option<&Arc<Pod>>) {
        status.desired_number_scheduled += 1;
        status.current_number_scheduled += i32::from(pod.is_some());
        status.number_ready += i32::from(pod.is_some_and(|pod| pods::is_ready(pod)));
        if pod.is_some_and(|pod| self.is_new(pod)) {
            *status.updated_number_scheduled.get_or_insert(0) += 1;
        }
        if pod.is_some_and(|pod| self.availability(pod) == Availability::Available) {
            *status.number_available.get_or_insert(0) += 1;
        } else {
            *status.number_unavailable.get_or_insert(0) += 1;
        }
    }

    /// Leaves a node one live pod, or with a surge an old and a new one.
    fn plan_node<'a>(
        &self,
        plan: &mut Plan,
        node: &'a str,
        wanted: Wanted,
        there: &[&'a Arc<Pod>],
    ) -> Slot<'a> {
        let mut old = None;
        let mut new = None;
        for &pod in there.iter().filter(|pod| pods::is_active(pod)) {
            let is_full = !self.surges && (old.is_some() || new.is_some());
            let place = if self.is_new(pod) { &mut new } else { &mut old };
            if wanted == Wanted::Never || is_full || place.is_some() {
                plan.delete.push(Arc::clone(pod));
            } else {
                *place = Some((pod, self.availability(pod)));
            }
        }
        // Two daemons would compete for ports and files, so only a surge starts a pod
        // beside a terminating one.
        let is_clear = there.iter().all(|pod| self.surges && !pods::is_terminal(pod));
        let is_eligible = wanted == Wanted::Run;
        if is_eligible && is_clear && old.is_none() && new.is_none() {
            plan.create.push(node.to_owned());
        }
        Slot { node, is_eligible, is_clear, old, new: new.map(|(_, state)| state) }
    }
}
