//! Lets a trace read whole objects from the store when it needs them for its advice.
//!
//! The user's permissions are checked when the trace begins. The objects are read later, and
//! only if the trace finds a mistake.

use std::sync::Arc;

use serde_json::Value;
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::reader::{
    CLUSTER_RESOURCES, NAMESPACED_RESOURCES, ObjectReader, ResourceName,
};
use skiff_store::StoreError;

use super::TraceOrDashboardRequest;
use super::mirror::{ObjectSelection, WatchedObjectCache};
use super::permissions::Permission;
use crate::registry::ObjectRegistry;
use crate::stored::object_keys;

/// If a resource has more objects than this, advice does not search them.
const MAX_LISTED_OBJECTS: usize = 1000;

/// Reads the objects that one user may list.
pub(super) struct StoreReader {
    registry: Arc<ObjectRegistry>,
    /// Each resource that the user may list, with its namespace. The namespace is empty for a
    /// cluster-scoped resource.
    permitted: Vec<(ResourceName, String)>,
}

impl StoreReader {
    /// Creates the reader for a trace. `selection` has the kinds that the user is already known to
    /// be allowed to list.
    pub(super) async fn for_trace(
        request: TraceOrDashboardRequest<'_>,
        selection: &ObjectSelection,
    ) -> Self {
        let registry = Arc::clone(&request.state.registry);
        let mut permitted = Vec::new();
        for kind in &selection.kinds {
            let resource = ResourceName { group: kind.group(), plural: kind.plural() };
            let namespace = if kind.is_namespaced() { &selection.namespace } else { "" };
            permitted.push((resource, namespace.to_owned()));
        }

        let scopes = [(CLUSTER_RESOURCES, ""), (NAMESPACED_RESOURCES, &*selection.namespace)];
        for (resources, namespace) in scopes {
            for resource in resources {
                let permission = Permission {
                    group: resource.group,
                    resource: resource.plural,
                    ..Permission::on_kind("list", Kind::Pod, namespace)
                };
                if request.require(permission).await.is_ok() {
                    permitted.push((*resource, namespace.to_owned()));
                }
            }
        }
        Self { registry, permitted }
    }

    /// Gives this reader to the traces that use `mirror`.
    pub(super) fn attach_to(self, mirror: &mut WatchedObjectCache) -> Result<(), StoreError> {
        let mut other_ranges = Vec::new();
        for (resource, namespace) in &self.permitted {
            if Kind::of_resource(resource.group, resource.plural).is_none() {
                other_ranges.push(object_keys::range(resource.group, resource.plural, namespace));
            }
        }
        mirror.set_reader(Box::new(self), other_ranges)
    }
}

impl ObjectReader for StoreReader {
    fn may_list(&self, resource: ResourceName, namespace: &str) -> bool {
        self.permitted.contains(&(resource, namespace.to_owned()))
    }

    fn get(&self, resource: ResourceName, namespace: &str, name: &str) -> Option<Value> {
        if !self.may_list(resource, namespace) {
            return None;
        }
        let key = object_keys::object(resource.group, resource.plural, namespace, name);
        let snapshot = self.registry.store.snapshot();
        serde_json::from_slice(&snapshot.get(&key)?.value).ok()
    }

    fn list(&self, resource: ResourceName, namespace: &str) -> Option<Vec<Value>> {
        if !self.may_list(resource, namespace) {
            return None;
        }
        let keys = object_keys::range(resource.group, resource.plural, namespace);
        let snapshot = self.registry.store.snapshot();
        if snapshot.range(&keys).nth(MAX_LISTED_OBJECTS).is_some() {
            return None;
        }
        snapshot.range(&keys).map(|entry| serde_json::from_slice(&entry.value).ok()).collect()
    }
}
