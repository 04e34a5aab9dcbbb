//! The watched objects, kept as JSON text: parsed, 5,000 routes would take 50 MB.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Value, json};
use skiff_api::gateway::NAMESPACE;
use skiff_api::meta;
use skiff_client::Change;

use crate::issued::HostCertificates;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::settings::Settings;

/// Label of an EndpointSlice with the name of its Service.
pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Label of a Node with its zone.
pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// All objects, and their changes since the last pass.
#[derive(Default)]
pub(crate) struct Objects {
    all: BTreeMap<Key, CachedObject>,
    /// Pairs of a Service and one of its EndpointSlices.
    slices: BTreeSet<(Key, Key)>,
    listed: HashSet<Kind>,
    pub(crate) changes: Changes,
    pub(crate) settings: Settings,
    pub(crate) issued: HostCertificates,
}

/// Keys of created, changed and deleted objects.
#[derive(Default)]
pub(crate) struct Changes {
    /// With any change, also of the status alone.
    pub(crate) touched: BTreeSet<Key>,
    /// With a change outside the status.
    pub(crate) edited: BTreeSet<Key>,
    /// Services whose EndpointSlices have changed.
    pub(crate) endpoints: BTreeSet<Key>,
}

pub(crate) struct CachedObject {
    /// Seconds since 1970. The older object wins a conflict.
    pub(crate) created: i64,
    pub(crate) revision: Box<str>,
    content: Box<str>,
    status: Box<str>,
}

impl CachedObject {
    /// The object without its status.
    pub(crate) fn value(&self) -> Value {
        serde_json::from_str(&self.content).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> Value {
        serde_json::from_str(&self.status).unwrap_or_default()
    }

    fn new(mut value: Value) -> Self {
        let mut take = |parent: &str, field: &str| {
            let parent = value.pointer_mut(parent).and_then(Value::as_object_mut);
            parent.and_then(|parent| parent.remove(field)).unwrap_or_default()
        };
        take("", "kind");
        take("", "apiVersion");
        take("/metadata/annotations", "kubectl.kubernetes.io/last-applied-configuration");
        let created = meta::parse_time(take("/metadata", "creationTimestamp").text());
        Self {
            created: created.map_or(0, |time| time.as_second()),
            revision: take("/metadata", "resourceVersion").text().into(),
            status: take("", "status").to_string().as_str().into(),
            content: value.to_string().as_str().into(),
        }
    }
}

impl Objects {
    pub(crate) fn apply_event(&mut self, kind: Kind, change: Change<Value, Key>) {
        match change {
            Change::Listing => {}
            // Only the addresses and the zone of a Node matter, and its status is large.
            Change::Put(node) if kind == Kind::Node => {
                let status = json!({"addresses": node["status"]["addresses"]});
                let metadata = json!({"labels": {ZONE_LABEL: meta::label(&node, ZONE_LABEL)}});
                self.store_or_remove(
                    Key::from_object(kind, &node),
                    Some(json!({"metadata": metadata, "spec": node["spec"], "status": status})),
                );
            }
            Change::Put(value) if kind == Kind::Definition => {
                self.store_or_remove(
                    Key::from_object(kind, &value),
                    Some(json!({"status": value["status"]})),
                );
            }
            Change::Put(value) => self.store_or_remove(Key::from_object(kind, &value), Some(value)),
            Change::Delete(value) => self.store_or_remove(Key::from_object(kind, &value), None),
            Change::Listed(listed_keys) => {
                for key in Vec::from_iter(self.keys(kind).filter(|key| !listed_keys.contains(key)))
                {
                    self.store_or_remove(key, None);
                }
                self.listed.insert(kind);
            }
        }
    }

    /// Whether every kind has been listed. Before that, a route could lack its policy.
    pub(crate) fn has_listed_all_kinds(&self) -> bool {
        self.listed.len() == Kind::ALL.len()
    }

    pub(crate) fn is_listed(&self, kind: Kind) -> bool {
        self.listed.contains(&kind)
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&CachedObject> {
        self.all.get(key)
    }

    /// An object without its status; `null` if it does not exist.
    pub(crate) fn value(&self, key: &Key) -> Value {
        self.get(key).map(CachedObject::value).unwrap_or_default()
    }

    /// The objects of a kind in one namespace, or in all if it is empty.
    pub(crate) fn list(
        &self,
        kind: Kind,
        namespace: &str,
    ) -> impl Iterator<Item = (&Key, &CachedObject)> {
        self.all
            .range(Key::new(kind, namespace, "")..)
            .take_while(move |(key, _)| key.has_kind_and_namespace(kind, namespace))
    }

    pub(crate) fn keys(&self, kind: Kind) -> impl Iterator<Item = Key> {
        self.list(kind, "").map(|(key, _)| key.clone())
    }

    pub(crate) fn endpoint_slices_of(&self, service: &Key) -> Vec<Value> {
        let pairs = self.slices.range((service.clone(), Key::new(Kind::EndpointSlice, "", ""))..);
        let service_pairs = pairs.take_while(|(owner, _)| owner == service);
        service_pairs.filter_map(|(_, slice)| Some(self.get(slice)?.value())).collect()
    }

    fn store_or_remove(&mut self, key: Key, mut value: Option<Value>) {
        self.issued.take_certificates_from(&key, value.as_mut());
        let old = self.all.remove(&key);
        let new = value.map(CachedObject::new);
        if key.kind == Kind::EndpointSlice {
            let service_of = |slice: &CachedObject| {
                Key::new(
                    Kind::Service,
                    &key.namespace,
                    slice.value()["metadata"]["labels"][SERVICE_LABEL].text(),
                )
            };
            if let Some(service) = old.as_ref().map(service_of) {
                self.slices.remove(&(service.clone(), key.clone()));
                self.changes.endpoints.insert(service);
            }
            if let Some(service) = new.as_ref().map(service_of) {
                self.slices.insert((service.clone(), key.clone()));
                self.changes.endpoints.insert(service);
            }
        } else if old.as_ref().map(|old| &old.content) != new.as_ref().map(|new| &new.content) {
            self.changes.edited.insert(key.clone());
        }
        self.changes.touched.insert(key.clone());
        let has_settings = match key.kind {
            Kind::Namespace => &*key.name == NAMESPACE,
            Kind::ConfigMap => key == Settings::key(),
            _ => false,
        };
        self.all.extend(new.map(|new| (key, new)));
        if has_settings {
            self.read_settings();
        }
    }

    fn read_settings(&mut self) {
        let namespace = self.value(&Key::new(Kind::Namespace, "", NAMESPACE));
        let settings = Settings::new(&self.value(&Settings::key()), &namespace);
        if settings != self.settings {
            self.settings = settings;
            self.changes.edited.insert(Settings::key());
        }
    }
}
