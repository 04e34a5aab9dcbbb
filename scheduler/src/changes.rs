//! Decides which kinds of changes in the cluster can make an unschedulable pod schedulable.
//!
//! The scheduler retries an unschedulable pod only after a change that could help the pod. For
//! example, the deletion of another pod frees resources, but it never adds a missing label to a
//! node.

use std::ops::BitOr;

use crate::filter::{NO_CAPACITY, Refusal, TOO_MANY_VOLUMES};
use crate::place::Unschedulable;

/// A set of kinds of changes in the cluster. Each bit stands for one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ClusterChangeKinds(u8);

impl ClusterChangeKinds {
    /// Nothing changed.
    pub(crate) const NONE: Self = Self(0);
    /// A pod was assigned to a node, or its labels changed.
    pub(crate) const POD_PLACED: Self = Self(1);
    /// A pod no longer counts as it did before: it was deleted, began to terminate, or reduced its
    /// resource requests. A change of the pod's labels also counts. For selectors that match only
    /// the old labels, the pod is then gone.
    pub(crate) const POD_GONE: Self = Self(2);
    /// A node was added or removed, or a node changed in a way that affects which pods fit on it.
    pub(crate) const NODE: Self = Self(4);
    /// A PersistentVolumeClaim, a PersistentVolume, a StorageClass or a CSI driver changed, or a
    /// ResourceClaim was created.
    pub(crate) const STORAGE: Self = Self(8);
    /// Every kind of change in the cluster: changes to pods, to nodes and to storage.
    pub(crate) const ALL: Self = Self(15);

    /// Returns `true` if at least one kind of change is in both sets.
    pub(crate) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns the kinds of changes that may make a pod schedulable after it was refused for these
    /// reasons.
    pub(crate) fn from_unschedulable_reasons(refused: &Unschedulable) -> Self {
        if refused.problem.is_some() {
            return Self::ALL;
        }
        // Always retry the pod after a change to the nodes, because a new node may fit the pod.
        let mut changes = Self::NODE;
        for refusal in refused.refusals.keys() {
            changes = changes | Self::changes_that_may_resolve_refusal(refusal);
        }
        changes
    }

    /// `refusal` is one reason why a pod cannot run on a node. Returns the kinds of changes in the
    /// cluster that may remove this reason.
    fn changes_that_may_resolve_refusal(refusal: &Refusal) -> Self {
        match refusal {
            _ if *refusal == TOO_MANY_VOLUMES => Self::STORAGE | Self::POD_GONE,
            _ if *refusal == NO_CAPACITY => Self::STORAGE,
            Refusal::Cordoned
            | Refusal::NodeName
            | Refusal::Taint { .. }
            | Refusal::NodeAffinity
            | Refusal::NoNetworkRules
            | Refusal::TooSmall(_)
            | Refusal::SpreadLabel => Self::NODE,
            Refusal::HostPort
            | Refusal::TooManyPods
            | Refusal::Insufficient(_)
            | Refusal::PodAntiAffinity
            | Refusal::ExistingAntiAffinity => Self::POD_GONE,
            // Even the deletion of a pod can satisfy the affinity of a waiting pod. If a pod's
            // affinity selects the pod itself but no existing pod, the pod may run on any node. So
            // deleting the last matching pod can make the waiting pod schedulable.
            Refusal::Spread | Refusal::PodAffinity => Self::POD_PLACED | Self::POD_GONE,
            Refusal::VolumeTaken => Self::STORAGE | Self::POD_GONE,
            Refusal::VolumeElsewhere | Refusal::NoVolume => Self::STORAGE,
        }
    }
}

impl BitOr for ClusterChangeKinds {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn each_refusal_has_changes_that_may_resolve_it() {
        let refused = |refusal| Unschedulable {
            nodes: 1,
            refusals: BTreeMap::from([(refusal, 1)]),
            problem: None,
            preemption: None,
        };
        let lacks_free_cpu = refused(Refusal::Insufficient("cpu".into()));
        let larger_than_node = refused(Refusal::TooSmall("cpu".into()));
        let lacks_affinity_match = refused(Refusal::PodAffinity);
        let cases = [
            ("resources are freed", &lacks_free_cpu, ClusterChangeKinds::POD_GONE, true),
            ("another pod takes resources", &lacks_free_cpu, ClusterChangeKinds::POD_PLACED, false),
            ("a larger node", &lacks_free_cpu, ClusterChangeKinds::NODE, true),
            (
                "resources of too small a node are freed",
                &larger_than_node,
                ClusterChangeKinds::POD_GONE,
                false,
            ),
            ("a pod for the affinity", &lacks_affinity_match, ClusterChangeKinds::POD_PLACED, true),
            ("a detachment", &refused(TOO_MANY_VOLUMES), ClusterChangeKinds::STORAGE, true),
            ("new capacity", &refused(NO_CAPACITY), ClusterChangeKinds::STORAGE, true),
            ("a volume", &lacks_affinity_match, ClusterChangeKinds::STORAGE, false),
        ];
        for (name, refused, change, helps) in cases {
            assert_eq!(
                ClusterChangeKinds::from_unschedulable_reasons(refused).intersects(change),
                helps,
                "{name}"
            );
        }
    }
}
