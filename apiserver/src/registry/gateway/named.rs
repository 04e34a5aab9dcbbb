//! Reads the Secrets and ConfigMaps that routes name from a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_api::gateway::references::{SOURCES, Summary, named, settings};
use skiff_api::gateway::{NAME, NAMESPACE, POLICY_GROUP};
use skiff_api::mesh;
use skiff_store::{Entry, Event, KeyRange, Snapshot};

use crate::stored::decode;
use crate::stored::object_keys;
use crate::stored::parsed::ParsedObjects;

/// Named objects by their keys; `None` for one that does not exist.
pub(super) type Named = BTreeMap<String, Option<Arc<Entry>>>;

/// The routes' references, parsed once for all gateways. Empty until the first one asks.
pub(crate) struct Routes([ParsedObjects<Summary>; SOURCES.len()]);

impl Routes {
    pub(crate) fn new() -> Self {
        Self(SOURCES.map(|(group, plural, summarize)| ParsedObjects::new(group, plural, summarize)))
    }

    /// The named objects of one kind.
    pub(super) fn named(&self, snapshot: &Snapshot, kind: &str, plural: &str) -> Named {
        let summaries = Vec::from_iter(self.0.iter().flat_map(|source| source.read(snapshot)));
        let own = snapshot.get(&object_keys::object("", "configmaps", NAMESPACE, NAME));
        let own = settings(&own.and_then(|entry| decode(&entry)).unwrap_or_default());
        let all = named(&Vec::from_iter(summaries.iter().map(Arc::as_ref).chain([&own])));
        let all = all.into_iter().filter(|object| object.kind == kind);
        all.map(|object| entry(snapshot, plural, &object.namespace, &object.name)).collect()
    }

    /// The mesh's settings, and the ConfigMaps that TrafficPolicies name.
    pub(super) fn of_mesh(&self, snapshot: &Snapshot) -> Named {
        let policies = self.0.iter().zip(SOURCES).filter(|(_, of)| of.0 == POLICY_GROUP);
        let policies = Vec::from_iter(policies.flat_map(|(source, _)| source.read(snapshot)));
        named(&Vec::from_iter(policies.iter().map(Arc::as_ref)))
            .into_iter()
            .filter(|object| object.kind == "ConfigMap")
            .map(|object| (&*object.namespace, &*object.name))
            .chain([(mesh::NAMESPACE, mesh::NAME)])
            .map(|(namespace, name)| entry(snapshot, "configmaps", namespace, name))
            .collect()
    }
}

fn entry(
    snapshot: &Snapshot,
    plural: &str,
    namespace: &str,
    name: &str,
) -> (String, Option<Arc<Entry>>) {
    let key = object_keys::object("", plural, namespace, name);
    let entry = snapshot.get(&key);
    (key, entry)
}

/// The keys whose changes can affect the named objects of a kind.
pub(super) fn ranges(plural: &str) -> Vec<KeyRange> {
    let kinds = SOURCES.iter().map(|(group, plural, _)| (*group, *plural)).chain([("", plural)]);
    let settings = KeyRange::one(&object_keys::object("", "configmaps", NAMESPACE, NAME));
    kinds.map(|(group, plural)| object_keys::range(group, plural, "")).chain([settings]).collect()
}

/// Whether an event changes a named object, the settings, or the references of a route.
pub(super) fn affects(event: &Event, named: &Named) -> bool {
    let Some(entry) = event.entry.as_ref().or(event.previous.as_ref()) else { return false };
    let Some((group, plural, namespace, name)) = object_keys::split(&entry.key) else {
        return false;
    };
    let Some((.., summarize)) = SOURCES.iter().find(|of| (of.0, of.1) == (group, plural)) else {
        return named.contains_key(&*entry.key)
            || (plural, namespace, name) == ("configmaps", NAMESPACE, NAME);
    };
    let [old, new] = [&event.previous, &event.entry]
        .map(|entry| entry.as_deref().and_then(decode).as_ref().map(summarize).unwrap_or_default());
    old != new
}
