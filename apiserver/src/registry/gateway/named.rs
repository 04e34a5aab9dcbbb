//! Finds the Secrets and ConfigMaps that routes refer to, and reads them from a snapshot of the
//! store.

use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_api::gateway::references::{SOURCES, Summary, named, settings};
use skiff_api::gateway::{NAME, NAMESPACE, POLICY_GROUP};
use skiff_api::mesh;
use skiff_store::{Entry, Event, KeyRange, Snapshot};

use crate::stored::decode;
use crate::stored::object_keys;
use crate::stored::parsed::ParsedObjects;

/// The Secrets or ConfigMaps that routes refer to, by store key. The value is `None` if the
/// referenced object does not exist.
pub(super) type ReferencedObjects = BTreeMap<String, Option<Arc<Entry>>>;

/// A cache of the references from routes to other objects, which all gateways share. The cache is
/// empty until the first gateway sends a request.
pub(crate) struct RouteReferences([ParsedObjects<Summary>; SOURCES.len()]);

impl RouteReferences {
    pub(crate) fn new() -> Self {
        Self(SOURCES.map(|(group, plural, summarize)| ParsedObjects::new(group, plural, summarize)))
    }

    /// Returns the objects of one kind that routes or the gateway's settings refer to.
    pub(super) fn objects_referenced_by_gateway(
        &self,
        snapshot: &Snapshot,
        kind: &str,
        plural: &str,
    ) -> ReferencedObjects {
        let summaries = Vec::from_iter(self.0.iter().flat_map(|source| source.read(snapshot)));
        let settings_entry = snapshot.get(&object_keys::object("", "configmaps", NAMESPACE, NAME));
        let settings_summary =
            settings(&settings_entry.and_then(|entry| decode(&entry)).unwrap_or_default());
        let references =
            named(&Vec::from_iter(summaries.iter().map(Arc::as_ref).chain([&settings_summary])));
        let references = references.into_iter().filter(|object| object.kind == kind);
        references
            .map(|object| look_up_object(snapshot, plural, &object.namespace, &object.name))
            .collect()
    }

    /// Returns the ConfigMap with the mesh's settings, and the ConfigMaps that TrafficPolicies
    /// refer to.
    pub(super) fn config_maps_referenced_by_mesh(&self, snapshot: &Snapshot) -> ReferencedObjects {
        let policies = self.0.iter().zip(SOURCES).filter(|(_, (group, ..))| *group == POLICY_GROUP);
        let policies = Vec::from_iter(policies.flat_map(|(source, _)| source.read(snapshot)));
        named(&Vec::from_iter(policies.iter().map(Arc::as_ref)))
            .into_iter()
            .filter(|object| object.kind == "ConfigMap")
            .map(|object| (&*object.namespace, &*object.name))
            .chain([(mesh::NAMESPACE, mesh::NAME)])
            .map(|(namespace, name)| look_up_object(snapshot, "configmaps", namespace, name))
            .collect()
    }
}

fn look_up_object(
    snapshot: &Snapshot,
    plural: &str,
    namespace: &str,
    name: &str,
) -> (String, Option<Arc<Entry>>) {
    let key = object_keys::object("", plural, namespace, name);
    let entry = snapshot.get(&key);
    (key, entry)
}

/// Returns the key ranges to watch. A change in these ranges can affect the referenced objects of
/// the resource `plural`.
pub(super) fn ranges_to_watch(plural: &str) -> Vec<KeyRange> {
    let kinds = SOURCES.iter().map(|(group, plural, _)| (*group, *plural)).chain([("", plural)]);
    let settings = KeyRange::one(&object_keys::object("", "configmaps", NAMESPACE, NAME));
    kinds.map(|(group, plural)| object_keys::range(group, plural, "")).chain([settings]).collect()
}

/// Returns whether a change in the store may affect the Secrets or ConfigMaps that the gateway
/// receives. The relevant changes are those of an object in `referenced`, of the gateway's
/// settings, and of a route's list of referenced objects.
pub(super) fn affects_referenced_objects(event: &Event, referenced: &ReferencedObjects) -> bool {
    let Some(entry) = event.entry.as_ref().or(event.previous.as_ref()) else { return false };
    let Some((group, plural, namespace, name)) = object_keys::split(&entry.key) else {
        return false;
    };
    let Some((.., summarize)) =
        SOURCES.iter().find(|source| (source.0, source.1) == (group, plural))
    else {
        return referenced.contains_key(&*entry.key)
            || (plural, namespace, name) == ("configmaps", NAMESPACE, NAME);
    };
    let [old, new] = [&event.previous, &event.entry]
        .map(|entry| entry.as_deref().and_then(decode).as_ref().map(summarize).unwrap_or_default());
    old != new
}
