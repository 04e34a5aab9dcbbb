//! Caches whether the mesh is enabled for each namespace.
//!
//! The label comes both from a watch and from single reads. If they disagree, the value with the
//! higher revision is kept.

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
        // Only the watch removes entries. Until it runs, cache only enabled namespaces, because a
        // mesh member in such a namespace will start the watch.
        if self.is_watched || is_enabled {
            let known = self.known.entry(meta.name.clone().unwrap_or_default()).or_default();
            *known = new.max(*known);
        }
    }

    /// Applies one change from the watch of Namespaces. Returns whether the pod workers should
    /// check their mesh membership again.
    pub(super) fn apply<Id>(&mut self, change: Change<Namespace, Id>) -> bool {
        self.is_watched = true;
        match change {
            // A new list begins. Forget the cached revisions, because a store that was restored
            // from a backup has lower revisions.
            Change::Listing => self.known.values_mut().for_each(|known| known.0 = None),
            Change::Listed(_) => self.known.retain(|_, known| known.0.is_some()),
            Change::Delete(gone) => _ = self.known.remove(&gone.metadata.name.unwrap_or_default()),
            // Wake the pods even if the cached label is unchanged. A single read for one pod may
            // have cached the new label first, without waking the other pods.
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
