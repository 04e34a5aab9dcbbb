//! Objects with the revisions at which they reached their milestones.

use std::collections::BTreeMap;

use crate::kind::Kind;
pub use crate::marks::Mark;
use crate::marks::{Milestone, ObjectHistory, SpecChange};
use crate::object::{Object, Reference, array_items};

/// Number of changes of its spec that are kept for an object.
const MAX_SPEC_CHANGES: usize = 5;

/// Identifies an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// Its kind.
    pub kind: Kind,
    /// Its namespace; empty for nodes.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Key {
    /// Creates a key.
    pub fn new(kind: Kind, namespace: &str, name: &str) -> Self {
        Self { kind, namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// One version of an object.
pub struct Version<'a> {
    /// The object.
    pub json: &'a [u8],
    /// The write that created the object.
    pub created: Mark,
    /// The write of this version.
    pub modified: Mark,
}

/// The objects that one observer may read.
#[derive(Default)]
pub struct Cluster {
    objects: BTreeMap<Key, Box<Object>>,
    /// The kinds that the observer does not get.
    hidden_kinds: Vec<Kind>,
}

impl Cluster {
    /// An empty cluster for an observer that gets only these kinds.
    pub fn of(kinds: &[Kind]) -> Self {
        let hidden = Kind::ALL.iter().copied().filter(|kind| !kinds.contains(kind)).collect();
        Self { hidden_kinds: hidden, ..Self::default() }
    }

    /// Whether the observer gets this kind. If not, the absence of an object proves nothing.
    pub fn may_read(&self, kind: Kind) -> bool {
        !self.hidden_kinds.contains(&kind)
    }

    /// The revision of the known version of an object.
    pub fn revision(&self, key: &Key) -> Option<u64> {
        self.get(key).map(|object| object.marks.modified.revision)
    }

    /// Adds the next version of an object.
    pub fn put(&mut self, key: &Key, version: Version<'_>) -> serde_json::Result<()> {
        let Version { json, created, modified } = version;
        let old = self.objects.remove(key);
        let mut object = Box::new(Object::parse(key.kind, json)?);
        let old = old.filter(|old| old.metadata.uid == object.metadata.uid);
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
        let mut earlier_milestones = std::mem::take(&mut marks.milestones);
        for milestone in reached_milestones(&object) {
            let this_write = || can_date_milestones.then(|| modified.clone());
            let mark = earlier_milestones.remove(&milestone).unwrap_or_else(this_write);
            marks.milestones.entry(milestone).or_insert(mark);
        }
        object.marks = ObjectHistory { modified, ..marks };
        self.objects.insert(key.clone(), object);
        Ok(())
    }

    /// The number of objects.
    pub fn size(&self) -> usize {
        self.objects.len()
    }

    /// Forgets an object.
    pub fn remove(&mut self, key: &Key) {
        self.objects.remove(key);
    }

    /// The ready nodes that have an agent to ask.
    pub fn agents(&self) -> impl Iterator<Item = &str> {
        let has_address = |node: &&Object| {
            array_items(&node.status.addresses).any(|address| address["type"] == "InternalIP")
        };
        self.list(Kind::Node, "")
            .filter(|node| node.has_true_condition("Ready"))
            .filter(has_address)
            .map(Object::name)
    }

    /// The top-level workloads and pods whose traces depend on an object.
    pub fn affected(&self, key: &Key) -> Vec<Key> {
        let Some(object) = self.get(key) else { return Vec::new() };
        let find_referenced = |reference: &Reference| {
            self.find(Kind::named(&reference.kind)?, &key.namespace, &reference.name)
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

    pub(crate) fn find(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Object> {
        self.get(&Key::new(kind, namespace, name))
    }

    /// The objects of a kind, in one namespace unless that is empty.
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

    pub(crate) fn controlling_owner(&self, object: &Object) -> Option<&Object> {
        let owner = object.controller_reference()?;
        self.find(Kind::named(&owner.kind)?, &object.metadata.namespace, &owner.name)
    }

    /// The top-level workload of an object, or the object itself.
    pub(crate) fn top_level_owner<'a>(&'a self, object: &'a Object) -> &'a Object {
        // The limit ends circles of owners.
        std::iter::successors(Some(object), |child| self.controlling_owner(child))
            .take(3)
            .last()
            .unwrap_or(object)
    }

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

    /// The events about an object, the newest first. Their names begin with its name.
    pub(crate) fn events_about(&self, object: &Object) -> Vec<&Object> {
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

fn reached_milestones(object: &Object) -> Vec<Milestone> {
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
