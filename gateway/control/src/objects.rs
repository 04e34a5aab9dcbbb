//! The cache of all watched objects.
//!
//! The objects are stored as JSON text to save memory. In parsed form, 5,000 routes would take 50
//! MB. So an object is decoded when code needs it, and the decoded form is not kept.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Value, json};
use skiff_api::gateway::NAMESPACE;
use skiff_api::meta;
use skiff_client::Change;

use crate::issued::HostCertificates;
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::resources::service::EndpointSlice;
use crate::resources::{Decode, Metadata, Object, decode};
use crate::settings::Settings;

/// The label of an EndpointSlice that contains the name of the slice's Service.
pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The label of a Node that contains the node's zone.
pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The cache of all watched objects. It also collects the keys of the objects that have changed
/// since the proxy configuration was last updated.
#[derive(Default)]
pub struct WatchedObjects {
    all: BTreeMap<ObjectKey, CachedObject>,
    /// An index of EndpointSlices by Service. Each pair contains the keys of a Service and of one
    /// of its slices.
    slices: BTreeSet<(ObjectKey, ObjectKey)>,
    /// The kinds whose first list is complete.
    listed: HashSet<Kind>,
    /// The objects that have changed since the last update of the configuration.
    pub changes: ObjectChanges,
    pub(crate) settings: Settings,
    pub(crate) issued: HostCertificates,
}

/// The keys of the objects that were created, changed or deleted.
#[derive(Default)]
pub struct ObjectChanges {
    /// All objects that have changed since the configuration was last updated, even if only their
    /// `status` has changed.
    pub(crate) touched: BTreeSet<ObjectKey>,
    /// The objects that were created, deleted, or changed in a field other than `status`.
    /// EndpointSlices are not listed here, because `endpoints` records their changes.
    pub(crate) edited: BTreeSet<ObjectKey>,
    /// Services whose EndpointSlices have changed.
    pub(crate) endpoints: BTreeSet<ObjectKey>,
}

/// One object in the cache. Its status is stored separately from the rest.
pub(crate) struct CachedObject {
    /// The creation time in seconds since 1970. If two objects conflict, the older object wins.
    pub(crate) created: i64,
    pub(crate) revision: Box<str>,
    content: Box<str>,
    status: Box<str>,
}

impl CachedObject {
    pub(crate) fn decode<Spec: Decode>(&self) -> Object<Spec> {
        Object::from_json(self.value())
    }

    pub(crate) fn decode_status<Status: Decode>(&self) -> Status {
        decode(&self.status())
    }

    pub(crate) fn metadata(&self) -> Metadata {
        Metadata::of(&self.value())
    }

    /// Returns the object as JSON, without its status.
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

impl WatchedObjects {
    /// Updates the cache with one event from the watch of `kind`.
    pub fn apply_event(&mut self, kind: Kind, change: Change<Value, ObjectKey>) {
        match change {
            Change::Listing => {}
            // The status of a Node is large, so keep only the node's addresses, zone and spec.
            Change::Put(node) if kind == Kind::Node => {
                let status = json!({"addresses": node["status"]["addresses"]});
                let metadata = json!({"labels": {ZONE_LABEL: meta::label(&node, ZONE_LABEL)}});
                self.store_or_remove(
                    ObjectKey::from_object(kind, &node),
                    Some(json!({"metadata": metadata, "spec": node["spec"], "status": status})),
                );
            }
            Change::Put(value) if kind == Kind::Definition => {
                self.store_or_remove(
                    ObjectKey::from_object(kind, &value),
                    Some(json!({"status": value["status"]})),
                );
            }
            Change::Put(value) => {
                self.store_or_remove(ObjectKey::from_object(kind, &value), Some(value))
            }
            Change::Delete(value) => {
                self.store_or_remove(ObjectKey::from_object(kind, &value), None)
            }
            Change::Listed(listed_keys) => {
                // The API server has sent the complete list of the objects of this kind. Remove the
                // cached objects that are not in this list, because they were deleted.
                for key in Vec::from_iter(self.keys(kind).filter(|key| !listed_keys.contains(key)))
                {
                    self.store_or_remove(key, None);
                }
                self.listed.insert(kind);
            }
        }
    }

    /// Returns whether every kind has been listed. Until then, a route could be in the cache while
    /// its policy is still missing.
    pub(crate) fn has_listed_all_kinds(&self) -> bool {
        self.listed.len() == Kind::ALL.len()
    }

    pub(crate) fn has_received_initial_list(&self, kind: Kind) -> bool {
        self.listed.contains(&kind)
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&CachedObject> {
        self.all.get(key)
    }

    /// Decodes an object. If the object does not exist, all fields of the result are empty.
    pub(crate) fn decode<Spec: Decode>(&self, key: &ObjectKey) -> Object<Spec> {
        Object::from_json(self.value(key))
    }

    /// Returns an object as JSON without its status, or `null` if the object does not exist.
    pub fn value(&self, key: &ObjectKey) -> Value {
        self.get(key).map(CachedObject::value).unwrap_or_default()
    }

    /// Iterates over the objects of a kind in `namespace`. An empty `namespace` means all
    /// namespaces.
    pub(crate) fn list(
        &self,
        kind: Kind,
        namespace: &str,
    ) -> impl Iterator<Item = (&ObjectKey, &CachedObject)> {
        self.all
            .range(ObjectKey::new(kind, namespace, "")..)
            .take_while(move |(key, _)| key.has_kind_and_namespace(kind, namespace))
    }

    /// Iterates over the keys of all objects of a kind.
    pub fn keys(&self, kind: Kind) -> impl Iterator<Item = ObjectKey> {
        self.list(kind, "").map(|(key, _)| key.clone())
    }

    pub(crate) fn endpoint_slices_of(&self, service: &ObjectKey) -> Vec<EndpointSlice> {
        let pairs =
            self.slices.range((service.clone(), ObjectKey::new(Kind::EndpointSlice, "", ""))..);
        let service_pairs = pairs.take_while(|(owner, _)| owner == service);
        let slices = service_pairs.filter_map(|(_, slice)| self.get(slice));
        slices.map(|slice| decode::<EndpointSlice>(&slice.value())).collect()
    }

    /// Stores an object, or removes it if `value` is `None`, and records the change.
    fn store_or_remove(&mut self, key: ObjectKey, mut value: Option<Value>) {
        self.issued.move_certificates_out_of_secret(&key, value.as_mut());
        let old = self.all.remove(&key);
        let new = value.map(CachedObject::new);
        if key.kind == Kind::EndpointSlice {
            let service_of = |slice: &CachedObject| {
                ObjectKey::new(
                    Kind::Service,
                    &key.namespace,
                    slice.metadata().label(SERVICE_LABEL).unwrap_or_default(),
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
        let namespace = self.value(&ObjectKey::new(Kind::Namespace, "", NAMESPACE));
        let settings = Settings::new(&self.value(&Settings::key()), &namespace);
        if settings != self.settings {
            self.settings = settings;
            self.changes.edited.insert(Settings::key());
        }
    }
}
