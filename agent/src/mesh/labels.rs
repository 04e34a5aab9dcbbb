//! Caches the labels with which each Namespace selects members of the service mesh. It also caches
//! whether Istio's labels count, which an annotation of the mesh's own Namespace says.
//!
//! The agent learns about a Namespace both from a watch of all Namespaces and from reads of a
//! single Namespace. If the two disagree, the value with the higher revision is kept.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use skiff_api::mesh::{self, MemberSelector};
use skiff_client::Change;

use crate::revision::{Revision, revision_of};

#[derive(Default)]
pub(super) struct NamespaceLabelCache {
    known: HashMap<String, KnownNamespace>,
    is_watched: bool,
}

#[derive(Default)]
struct KnownNamespace {
    revision: Option<Revision>,
    members: MemberSelector,
    translates_istio: bool,
}

impl NamespaceLabelCache {
    /// Returns whether the labels select the pod for the mesh, or `None` if a Namespace that
    /// decides this is not cached.
    pub(super) fn is_wanted(&self, pod: &Pod) -> Option<bool> {
        let members = self.known.get(super::namespace(pod))?.members;
        if members.depends_on_istio(pod) {
            return Some(self.known.get(mesh::NAMESPACE)?.translates_istio);
        }
        Some(members.is_wanted(pod))
    }

    /// Records the Namespaces that the agent has read in order to start a pod. `is_wanted` says
    /// whether they make this pod a member.
    pub(super) fn record_read(&mut self, namespaces: &[Namespace], is_wanted: bool) {
        // Until the watch of Namespaces runs, nothing would remove an outdated entry from the
        // cache. So before that, add entries only for a member, which will start the watch.
        for namespace in namespaces {
            let is_known =
                namespace.metadata.name.as_ref().is_some_and(|name| self.known.contains_key(name));
            if self.is_watched || is_wanted || is_known {
                self.record(namespace);
            }
        }
    }

    /// Updates the cache with one event from the watch of Namespaces. Returns `true` if the agent
    /// should check again which of its pods belong in the mesh.
    pub(super) fn apply<Id>(&mut self, change: Change<Namespace, Id>) -> bool {
        self.is_watched = true;
        match change {
            // A new list begins. Forget the cached revisions, because a store that was restored
            // from a backup has lower revisions.
            Change::Listing => self.known.values_mut().for_each(|known| known.revision = None),
            Change::Listed(_) => self.known.retain(|_, known| known.revision.is_some()),
            Change::Delete(gone) => _ = self.known.remove(&gone.metadata.name.unwrap_or_default()),
            // Return `true`, so that all pods are checked again, even if the cached label is
            // unchanged. The agent may have read and cached the new label while it started one pod,
            // without checking the other pods.
            Change::Put(namespace) => {
                self.record(&namespace);
                return true;
            }
        }
        false
    }

    fn record(&mut self, namespace: &Namespace) {
        let meta = &namespace.metadata;
        let revision = revision_of(meta);
        let known = self.known.entry(meta.name.clone().unwrap_or_default()).or_default();
        if revision >= known.revision {
            let members = MemberSelector::of(meta);
            *known = KnownNamespace {
                revision,
                members,
                translates_istio: mesh::translates_istio(meta),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::from_json;

    fn shop(revision: &str, labels: &Value) -> Namespace {
        from_json(
            json!({"metadata": {"name": "shop", "resourceVersion": revision, "labels": labels}}),
        )
    }

    fn pod() -> Pod {
        let spec = json!({"containers": [], "serviceAccountName": "default"});
        from_json(json!({"metadata": {"namespace": "shop"}, "spec": spec}))
    }

    #[test]
    fn only_a_new_list_takes_back_a_newer_read() {
        let mut labels = NamespaceLabelCache::default();
        labels.record_read(&[shop("9", &json!({mesh::LABEL: mesh::ENABLED}))], true);
        labels.apply::<()>(Change::Put(shop("8", &json!({}))));
        assert_eq!(labels.is_wanted(&pod()), Some(true));
        labels.apply::<()>(Change::Listing);
        labels.apply::<()>(Change::Put(shop("8", &json!({}))));
        assert_eq!(labels.is_wanted(&pod()), Some(false));
    }

    #[test]
    fn istios_labels_count_only_while_the_mesh_says_so() {
        let mut labels = NamespaceLabelCache::default();
        labels.apply::<()>(Change::Put(shop("1", &json!({"istio-injection": "enabled"}))));
        assert_eq!(labels.is_wanted(&pod()), None);
        for (annotations, expected) in
            [(json!({mesh::TRANSLATES_ISTIO: "true"}), true), (json!({}), false)]
        {
            let metadata = json!({"name": mesh::NAMESPACE, "annotations": annotations});
            labels.apply::<()>(Change::Put(from_json(json!({"metadata": metadata}))));
            assert_eq!(labels.is_wanted(&pod()), Some(expected));
        }
    }
}
