//! Remembers refused pods, so that their replicas can be refused without another search.
//!
//! If no node fits one replica of a large Deployment, no node fits the other replicas either.
//! Checking all nodes again for each replica would waste time. A remembered refusal is valid only
//! while the cluster does not change. So the main loop forgets all refusals after each round, and
//! whenever a pod is placed or nominated.

use std::collections::HashMap;
use std::sync::Arc;

use crate::place::Unschedulable;
use crate::pod_info::PodInfo;
use crate::queue::QueueingHint;

/// The most recently refused pod of each group of replicas.
#[derive(Default)]
pub(super) struct RefusedReplicas {
    /// The refused pods, by the memory address of their spec. Replicas share one copy of their
    /// spec, so they have the same address.
    by_spec_address: HashMap<usize, RefusedReplica>,
}

/// A pod that no node fits, with the result of its scheduling attempt.
pub(super) struct RefusedReplica {
    pod: Arc<PodInfo>,
    /// The reasons why no node fits the pod.
    pub(super) reasons: Unschedulable,
    /// The changes in the cluster that may make the pod schedulable.
    pub(super) hint: QueueingHint,
}

impl RefusedReplicas {
    /// Returns a refused pod that has the same labels and requirements as `pod`, if there is one.
    pub(super) fn find_equivalent(&self, pod: &PodInfo) -> Option<&RefusedReplica> {
        let replica = self.by_spec_address.get(&spec_address(pod))?;
        let is_equal = replica.pod.labels == pod.labels && replica.pod.has_same_requirements(pod);
        is_equal.then_some(replica)
    }

    /// Remembers that no node fits `pod` for these `reasons`.
    pub(super) fn add(&mut self, pod: Arc<PodInfo>, reasons: Unschedulable, hint: QueueingHint) {
        let address = spec_address(&pod);
        self.by_spec_address.insert(address, RefusedReplica { pod, reasons, hint });
    }

    /// Forgets all refused pods. Call this method when the cluster has changed.
    pub(super) fn clear(&mut self) {
        self.by_spec_address.clear();
    }
}

/// Returns the memory address of the pod's spec, which is the same for all pods that share it.
fn spec_address(pod: &PodInfo) -> usize {
    Arc::as_ptr(&pod.spec).addr()
}
