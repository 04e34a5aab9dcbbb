//! Tracks which namespaces have NetworkPolicies.
//!
//! A node that runs Kubernetes' kubelet enforces no policies, so it gets no pods of these
//! namespaces. The policies' selectors are ignored, because a pod's labels can change while the pod
//! runs.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use skiff_client::{Change, Key};

/// The namespace and the name of each NetworkPolicy.
#[derive(Debug, Clone, Default)]
pub(crate) struct NetworkPolicyNames {
    names: BTreeSet<Key>,
    is_listed: bool,
}

impl NetworkPolicyNames {
    /// Applies a change from the watch of NetworkPolicies.
    pub(crate) fn apply(&mut self, change: Change<NetworkPolicy>) {
        match change {
            Change::Listing => *self = Self::default(),
            Change::Listed(_) => self.is_listed = true,
            Change::Put(policy) => _ = self.names.insert(Key::of(&policy.metadata)),
            Change::Delete(policy) => _ = self.names.remove(&Key::of(&policy.metadata)),
        }
    }

    /// Returns `true` if the list of policies is complete.
    pub(crate) fn is_listed(&self) -> bool {
        self.is_listed
    }

    /// Returns the namespaces that have a policy, or `None` while the list is incomplete.
    pub(crate) fn namespaces(&self) -> Option<BTreeSet<String>> {
        self.is_listed.then(|| self.names.iter().map(|name| name.namespace.clone()).collect())
    }
}
