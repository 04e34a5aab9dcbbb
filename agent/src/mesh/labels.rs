//! Caches the mesh label of each Namespace. This label enables the service mesh for the Namespace's
//! pods.
//!
//! The agent learns this label both from a watch of all Namespaces and from reads of a single
//! Namespace. If the two disagree, the value with the higher revision is kept.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Namespace;
use skiff_api::mesh::{ENABLED, LABEL};
use skiff_client::Change;

use crate::revision::{Revision, revision_of};

#[derive(Default)]
pub(super) struct NamespaceLabelCache {
    known: HashMap<String, (Option<Revision>, bool)>,
    is_watched: bool,
}

impl NamespaceLabelCache {
    pub(super) fn is_enabled(&self, namespace: &str) -> Option<bool> {
        self.known.get(namespace).map(|(_, is_enabled)| *is_enabled)
    }

    pub(super) fn record_namespace(&mut self, namespace: &Namespace) {
        let meta = &namespace.metadata;
        let label = meta.labels.as_ref().and_then(|labels| labels.get(LABEL));
        let is_enabled = label.is_some_and(|label| label == ENABLED);
        let new = (revision_of(meta), is_enabled);
        // Until the watch of Namespaces runs, nothing would remove an outdated entry from the
        // cache. So before that, cache a Namespace only if the mesh is enabled for it. In that
        // case, the pod that joins the mesh will start the watch.
        if self.is_watched || is_enabled {
            let known = self.known.entry(meta.name.clone().unwrap_or_default()).or_default();
            *known = new.max(*known);
        }
    }

    /// Updates the cache with one event from the watch of Namespaces. Returns `true` if the agent
    /// should check again which of its pods belong in the mesh.
    pub(super) fn apply<Id>(&mut self, change: Change<Namespace, Id>) -> bool {
        self.is_watched = true;
        match change {
            // A new list begins. Forget the cached revisions, because a store that was restored
            // from a backup has lower revisions.
            Change::Listing => self.known.values_mut().for_each(|known| known.0 = None),
            Change::Listed(_) => self.known.retain(|_, known| known.0.is_some()),
            Change::Delete(gone) => _ = self.known.remove(&gone.metadata.name.unwrap_or_default()),
            // Return `true`, so that all pods are checked again, even if the cached label is
            // unchanged. The agent may have read and cached the new label while it started one pod,
            // without checking the other pods.
            Change::Put(namespace) => {
                self.record_namespace(&namespace);
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::from_json;

    #[test]
    fn only_a_new_list_takes_back_a_newer_read() {
        let shop = |revision: &str, label: &str| -> Namespace {
            let labels = json!({LABEL: label});
            from_json(
                json!({"metadata": {"name": "shop", "resourceVersion": revision, "labels": labels}}),
            )
        };
        let mut labels = NamespaceLabelCache::default();
        labels.record_namespace(&shop("9", ENABLED));
        labels.apply::<()>(Change::Put(shop("8", "")));
        assert_eq!(labels.is_enabled("shop"), Some(true));
        labels.apply::<()>(Change::Listing);
        labels.apply::<()>(Change::Put(shop("8", "")));
        assert_eq!(labels.is_enabled("shop"), Some(false));
    }
}
