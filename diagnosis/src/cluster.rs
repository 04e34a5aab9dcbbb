//! An in-memory copy of the cluster's objects. The reports of `skiffctl trace` are computed from
//! this copy.
//!
//! For each object, the copy also records when the object reached each important state, such as
//! "scheduled" or "ready". It records this as a store revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::Resource;
use serde::de::DeserializeOwned;

use crate::kind::Kind;
pub use crate::marks::Mark;
use crate::marks::{Milestone, ObjectHistory, SpecChange};
use crate::object::{Object, Reference, array_items};
use crate::reader::{ObjectReader, ResourceName};

/// Maximum number of spec changes that are remembered for each object.
const MAX_SPEC_CHANGES: usize = 5;

/// Identifies an object by its kind, namespace and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The object's kind.
    pub kind: Kind,
    /// The object's namespace. It is empty for a cluster-scoped object, such as a Node.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl Key {
    /// Creates a key.
    pub fn new(kind: Kind, namespace: &str, name: &str) -> Self {
        Self { kind, namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// One version of an API object as JSON, with information on when the object was created and when
/// this version was written.
pub struct Version<'a> {
    /// This version of the object, encoded as JSON.
    pub json: &'a [u8],
    /// The write to the store that created the object.
    pub created: Mark,
    /// The write to the store that produced this version of the object.
    pub modified: Mark,
}

/// A copy of the cluster's objects for one observer, such as the user who requests a trace. It
/// contains only the kinds that this observer may read.
#[derive(Default)]
pub struct Cluster {
    objects: BTreeMap<Key, Arc<Object>>,
    /// The kinds of objects that the user may not read. This cache does not contain them.
    hidden_kinds: Vec<Kind>,
    /// Supplies the objects that only advice needs.
    reader: Option<Box<dyn ObjectReader>>,
}

impl Cluster {
    /// Creates an empty cache of the cluster's objects, for a user who may read only the given
    /// `kinds` of objects.
    pub fn of(kinds: &[Kind]) -> Self {
        let hidden = Kind::ALL.iter().copied().filter(|kind| !kinds.contains(kind)).collect();
        Self { hidden_kinds: hidden, ..Self::default() }
    }

    /// Returns whether the user of this cache may read objects of this kind. If not, an object that
    /// is missing from the cache may still exist in the real cluster.
    pub(crate) fn may_read(&self, kind: Kind) -> bool {
        !self.hidden_kinds.contains(&kind)
    }

    /// Lets traces read further objects through `reader`, so that their advice can name the values
    /// that the cluster has.
    pub fn set_reader(&mut self, reader: Box<dyn ObjectReader>) {
        self.reader = Some(reader);
    }

    /// Returns whether the reader supplies the objects of the type `T` in `namespace`.
    pub(crate) fn may_list<T: Resource>(&self, namespace: &str) -> bool {
        let resource = ResourceName::of::<T>();
        self.reader.as_ref().is_some_and(|reader| reader.may_list(resource, namespace))
    }

    /// Reads one whole object through the reader. Returns `None` if the object does not exist, or
    /// if the user may not read it.
    pub(crate) fn read<T>(&self, namespace: &str, name: &str) -> Option<T>
    where
        T: Resource + DeserializeOwned,
    {
        let object = self.reader.as_ref()?.get(ResourceName::of::<T>(), namespace, name)?;
        skiff_codec::decode(&object).ok()
    }

    /// Reads all objects of the type `T` through the reader. Returns `None` if they are unknown,
    /// for example because the user may not list them.
    pub(crate) fn read_all<T>(&self, namespace: &str) -> Option<Vec<T>>
    where
        T: Resource + DeserializeOwned,
    {
        let objects = self.reader.as_ref()?.list(ResourceName::of::<T>(), namespace)?;
        objects.iter().map(|object| skiff_codec::decode(object).ok()).collect()
    }

    /// Returns the revision of the object's newest known version, or `None` if the object is
    /// unknown.
    pub fn revision(&self, key: &Key) -> Option<u64> {
        self.get(key).map(|object| object.marks.modified.revision)
    }

    /// Returns when a container of a pod has started, or `None` if the container is not running.
    pub fn running_since(&self, pod: &Key, container: &str) -> Option<jiff::Timestamp> {
        let mut statuses = self.get(pod)?.all_container_statuses();
        statuses.find(|status| status.name == container)?.state.running.as_ref()?.started_at
    }

    /// Stores the next version of an object in this cache, and updates the object's history. The
    /// history records when the spec changed, and when the object reached states such as
    /// "scheduled" or "ready".
    pub fn put(&mut self, key: &Key, version: Version<'_>) -> serde_json::Result<()> {
        let Version { json, created, modified } = version;
        // An object that is shared with other observers has no history to continue.
        let old = self.objects.remove(key).and_then(Arc::into_inner);
        let mut object = Object::parse(key.kind, json)?;
        // An old object with another UID was deleted, so its history does not apply to the new
        // object.
        let old = old.filter(|old| old.metadata.uid == object.metadata.uid);
        // Check whether we can know that this write brought the object into a state such as
        // "ready". Either we have seen the object's previous version, or this write has created the
        // object.
        let can_date_milestones = old.is_some() || created.revision == modified.revision;
        let mut marks = ObjectHistory {
            created,
            endpoints_changed: modified.clone(),
            ..ObjectHistory::default()
        };
        if let Some(old) = old {
            let has_same_endpoints = old
                .ready_endpoints()
                .map(|endpoint| &endpoint.addresses)
                .eq(object.ready_endpoints().map(|endpoint| &endpoint.addresses));
            marks = old.marks;
            if !has_same_endpoints {
                marks.endpoints_changed = modified.clone();
            }
            let has_spec_changed = old.metadata.generation != object.metadata.generation
                || old.options != object.options;
            if has_spec_changed && !object.is_terminating() {
                let scaled_to = object.spec.replicas.filter(|new| Some(*new) != old.spec.replicas);
                marks.spec_changes.push(SpecChange { mark: modified.clone(), scaled_to });
                marks
                    .spec_changes
                    .drain(..marks.spec_changes.len().saturating_sub(MAX_SPEC_CHANGES));
            }
        }
        // Record when the object reached each state, such as "ready". If the object was already in
        // that state before this write, keep the revision and time that were recorded then.
        let mut earlier_milestones = std::mem::take(&mut marks.milestones);
        for milestone in reached_lifecycle_milestones(&object) {
            let this_write = || can_date_milestones.then(|| modified.clone());
            let mark = earlier_milestones.remove(&milestone).unwrap_or_else(this_write);
            marks.milestones.entry(milestone).or_insert(mark);
        }
        object.marks = ObjectHistory { modified, ..marks };
        self.insert(key, Arc::new(object));
        Ok(())
    }

    pub(crate) fn insert(&mut self, key: &Key, object: Arc<Object>) {
        self.objects.insert(key.clone(), object);
    }

    /// Returns the number of objects in this copy of the cluster.
    pub fn size(&self) -> usize {
        self.objects.len()
    }

    /// Removes an object and its history from this copy of the cluster.
    pub fn remove(&mut self, key: &Key) {
        self.objects.remove(key);
    }

    /// Returns the names of the nodes whose agent can be queried. These nodes are ready and have an
    /// internal IP address.
    pub fn agents(&self) -> impl Iterator<Item = &str> {
        let has_address = |node: &&Object| {
            array_items(&node.status.addresses).any(|address| address["type"] == "InternalIP")
        };
        self.list(Kind::Node, "")
            .filter(|node| node.has_true_condition("Ready"))
            .filter(has_address)
            .map(Object::name)
    }

    /// Returns the top-level workloads and standalone pods whose traces depend on the object `key`.
    pub fn affected(&self, key: &Key) -> Vec<Key> {
        let Some(object) = self.get(key) else { return Vec::new() };
        let find_referenced = |reference: &Reference| {
            self.get_by_kind_and_name(
                Kind::named(&reference.kind)?,
                &key.namespace,
                &reference.name,
            )
        };
        let subjects = match key.kind {
            Kind::Event => Vec::from_iter(find_referenced(&object.involved_object)),
            Kind::EndpointSlice => object
                .ready_endpoints()
                .filter_map(|endpoint| find_referenced(&endpoint.target_ref))
                .collect(),
            _ => vec![object],
        };
        let is_workload_or_pod = |owner: &&Object| {
            owner.kind.is_traceable()
                && owner.kind.is_drawn()
                && owner.kind != Kind::Service
                && !owner.kind.is_route()
        };
        let owners = subjects.into_iter().map(|subject| self.top_level_owner(subject));
        owners
            .filter(is_workload_or_pod)
            .map(|owner| Key::new(owner.kind, &key.namespace, owner.name()))
            .collect()
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Object> {
        self.objects.get(key).map(AsRef::as_ref)
    }

    pub(crate) fn get_by_kind_and_name(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Option<&Object> {
        self.get(&Key::new(kind, namespace, name))
    }

    /// Returns the objects of a kind in `namespace`, or in all namespaces if `namespace` is empty.
    pub(crate) fn list<'a>(
        &'a self,
        kind: Kind,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Object> {
        (self.objects.range(Key::new(kind, namespace, "")..))
            .take_while(move |(key, _)| {
                key.kind == kind && (namespace.is_empty() || key.namespace == namespace)
            })
            .map(|(_, object)| &**object)
    }

    /// Returns the owner that is the controller of `object`, if that owner is known.
    pub(crate) fn controlling_owner(&self, object: &Object) -> Option<&Object> {
        let owner = object.controller_reference()?;
        self.get_by_kind_and_name(
            Kind::named(&owner.kind)?,
            &object.metadata.namespace,
            &owner.name,
        )
    }

    /// Follows the owners of `object` up to its top-level workload, such as a pod's Deployment.
    /// Returns `object` itself if it has no known owner.
    pub(crate) fn top_level_owner<'a>(&'a self, object: &'a Object) -> &'a Object {
        // Follow at most two owner references, so that a cycle of owners cannot cause an endless
        // loop.
        std::iter::successors(Some(object), |child| self.controlling_owner(child))
            .take(3)
            .last()
            .unwrap_or(object)
    }

    /// Returns the objects of a kind that have `owner` as their controller.
    pub(crate) fn owned_objects<'a>(
        &'a self,
        owner: &'a Object,
        kind: Kind,
    ) -> impl Iterator<Item = &'a Object> {
        self.list(kind, &owner.metadata.namespace).filter(|child| {
            child
                .controller_reference()
                .is_some_and(|reference| reference.uid == owner.metadata.uid)
        })
    }

    pub(crate) fn endpoint_slices_of<'a>(
        &'a self,
        service: &'a Object,
    ) -> impl Iterator<Item = &'a Object> {
        self.list(Kind::EndpointSlice, &service.metadata.namespace)
            .filter(|slice| slice.service_name() == Some(service.name()))
    }

    /// Returns the Events about an object, newest first.
    pub(crate) fn events_about(&self, object: &Object) -> Vec<&Object> {
        // The name of an Event begins with the object's name and a dot. In ASCII, `/` follows `.`,
        // so the range of keys below contains exactly these names.
        let key_ending_in = |end| {
            Key::new(Kind::Event, &object.metadata.namespace, &format!("{}{end}", object.name()))
        };
        let events =
            self.objects.range(key_ending_in('.')..key_ending_in('/')).map(|(_, event)| &**event);
        let mut events: Vec<_> =
            events.filter(|event| event.involved_object.uid == object.metadata.uid).collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.marks.modified.revision));
        events
    }
}

/// Lists the important states that the object is in now, such as "scheduled", "container started"
/// or "ready".
fn reached_lifecycle_milestones(object: &Object) -> Vec<Milestone> {
    let endpoints = object
        .ready_endpoints()
        .map(|endpoint| Milestone::Endpoint(endpoint.target_ref.uid.clone()));
    let started = (object.all_container_statuses())
        .filter(|status| status.state.running.is_some() || status.state.terminated.is_some())
        .map(|status| Milestone::Started(status.name.clone(), status.restart_count));
    let scheduled = (!object.spec.node_name.is_empty()).then_some(Milestone::Scheduled);
    let ready = object.has_true_condition("Ready").then_some(Milestone::Ready);
    let values = object.data.iter().map(|(key, value)| Milestone::Value(key.clone(), value.hash));
    endpoints.chain(values).chain(started).chain(scheduled).chain(ready).collect()
}
