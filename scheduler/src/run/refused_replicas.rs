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

/// For each group of replicas, the last pod that was found to fit on no node.
#[derive(Default)]
pub(super) struct UnschedulableReplicaCache {
    /// The pods that fit on no node, by the memory address of their spec. Replicas share one copy
    /// of their spec, so they have the same address.
    by_spec_address: HashMap<usize, UnschedulableReplica>,
}

/// A pod that no node fits, with the result of its scheduling attempt.
pub(super) struct UnschedulableReplica {
    pod: Arc<PodInfo>,
    /// The reasons why no node fits the pod.
    pub(super) reasons: Unschedulable,
    /// The changes in the cluster that may make the pod schedulable.
    pub(super) hint: QueueingHint,
}

impl UnschedulableReplicaCache {
    /// Finds a known unschedulable pod with the same labels and scheduling requirements as `pod`.
    pub(super) fn find_equivalent_unschedulable_pod(
        &self,
        pod: &PodInfo,
    ) -> Option<&UnschedulableReplica> {
        let replica = self.by_spec_address.get(&memory_address_of_pod_spec(pod))?;
        let is_equal = replica.pod.labels == pod.labels && replica.pod.has_same_requirements(pod);
        is_equal.then_some(replica)
    }

    /// Remembers that no node fits `pod` for these `reasons`.
    pub(super) fn add(&mut self, pod: Arc<PodInfo>, reasons: Unschedulable, hint: QueueingHint) {
        let address = memory_address_of_pod_spec(&pod);
        self.by_spec_address.insert(address, UnschedulableReplica { pod, reasons, hint });
    }

    /// Forgets which pods were found to fit on no node. Call this method when the cluster has
    /// changed.
    pub(super) fn clear(&mut self) {
        self.by_spec_address.clear();
    }
}

/// Returns the memory address of the pod's spec, which is the same for all pods that share it.
fn memory_address_of_pod_spec(pod: &PodInfo) -> usize {
    Arc::as_ptr(&pod.spec).addr()
}
