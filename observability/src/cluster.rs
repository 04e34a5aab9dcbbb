//! Objects with the revisions at which they reached their milestones.

use std::collections::BTreeMap;

use crate::kind::Kind;
pub use crate::marks::Mark;
use crate::marks::{Change, Marks, Milestone};
use crate::object::{Object, Reference, items};

/// Number of changes of its spec that are kept for an object.
const KEPT_CHANGES: usize = 5;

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
    hidden: Vec<Kind>,
}

impl Cluster {
    /// An empty cluster for an observer that gets only these kinds.
    pub fn of(kinds: &[Kind]) -> Self {
        let hidden = Kind::ALL.iter().copied().filter(|kind| !kinds.contains(kind)).collect();
        Self { hidden, ..Self::default() }
    }

    /// Whether the observer gets this kind. If not, the absence of an object proves nothing.
    pub fn may_read(&self, kind: Kind) -> bool {
        !self.hidden.contains(&kind)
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
        let is_witnessed = old.is_some() || created.revision == modified.revision;
        let mut marks = Marks { created, rerouted: modified.clone(), ..Marks::default() };
        if let Some(old) = old {
            let is_same = old
                .ready_endpoints()
                .map(|one| &one.addresses)
                .eq(object.ready_endpoints().map(|one| &one.addresses));
            marks = old.marks;
            if !is_same {
                marks.rerouted = modified.clone();
            }
            let has_changed = old.metadata.generation != object.metadata.generation
                || old.options != object.options;
            if has_changed && !object.is_deleting() {
                let scaled_to = object.spec.replicas.filter(|new| Some(*new) != old.spec.replicas);
                marks.changes.push(Change { mark: modified.clone(), scaled_to });
                marks.changes.drain(..marks.changes.len().saturating_sub(KEPT_CHANGES));
            }
        }
        let mut earlier = std::mem::take(&mut marks.reached);
        for milestone in milestones(&object) {
            let now = || is_witnessed.then(|| modified.clone());
            let mark = earlier.remove(&milestone).unwrap_or_else(now);
            marks.reached.entry(milestone).or_insert(mark);
        }
        object.marks = Marks { modified, ..marks };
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
        let has_address =
            |node: &&Object| items(&node.status.addresses).any(|one| one["type"] == "InternalIP");
        self.list(Kind::Node, "")
            .filter(|node| node.is("Ready"))
            .filter(has_address)
            .map(Object::name)
    }

    /// The top-level workloads and pods whose traces depend on an object.
    pub fn affected(&self, key: &Key) -> Vec<Key> {
        let Some(object) = self.get(key) else { return Vec::new() };
        let resolve = |to: &Reference| self.find(Kind::named(&to.kind)?, &key.namespace, &to.name);
        let subjects = match key.kind {
            Kind::Event => Vec::from_iter(resolve(&object.involved_object)),
            Kind::EndpointSlice => {
                object.ready_endpoints().filter_map(|one| resolve(&one.target_ref)).collect()
            }
            _ => vec![object],
        };
        let tops = subjects.into_iter().map(|subject| self.top(subject));
        tops.filter(|top| {
            top.kind.is_traceable()
                && top.kind.is_drawn()
                && top.kind != Kind::Service
                && !top.kind.is_route()
        })
        .map(|top| Key::new(top.kind, &key.namespace, top.name()))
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

    pub(crate) fn owner(&self, object: &Object) -> Option<&Object> {
        let owner = object.controller()?;
        self.find(Kind::named(&owner.kind)?, &object.metadata.namespace, &owner.name)
    }

    /// The top-level workload of an object, or the object itself.
    pub(crate) fn top<'a>(&'a self, object: &'a Object) -> &'a Object {
        // The limit ends circles of owners.
        std::iter::successors(Some(object), |one| self.owner(one)).take(3).last().unwrap_or(object)
    }

    pub(crate) fn children<'a>(
        &'a self,
        owner: &'a Object,
        kind: Kind,
    ) -> impl Iterator<Item = &'a Object> {
        self.list(kind, &owner.metadata.namespace)
            .filter(|child| child.controller().is_some_and(|one| one.uid == owner.metadata.uid))
    }

    pub(crate) fn slices<'a>(&'a self, service: &'a Object) -> impl Iterator<Item = &'a Object> {
        self.list(Kind::EndpointSlice, &service.metadata.namespace)
            .filter(|slice| slice.service_name() == Some(service.name()))
    }

    /// The events about an object, the newest first. Their names begin with its name.
    pub(crate) fn events(&self, about: &Object) -> Vec<&Object> {
        let named = |end| {
            Key::new(Kind::Event, &about.metadata.namespace, &format!("{}{end}", about.name()))
        };
        let events = self.objects.range(named('.')..named('/')).map(|(_, event)| &**event);
        let mut events: Vec<_> =
            events.filter(|event| event.involved_object.uid == about.metadata.uid).collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.marks.modified.revision));
        events
    }
}

fn milestones(object: &Object) -> Vec<Milestone> {
    let endpoints =
        object.ready_endpoints().map(|one| Milestone::Endpoint(one.target_ref.uid.clone()));
    let started = (object.container_statuses())
        .filter(|one| one.state.running.is_some() || one.state.terminated.is_some())
        .map(|one| Milestone::Started(one.name.clone(), one.restart_count));
    let scheduled = (!object.spec.node_name.is_empty()).then_some(Milestone::Scheduled);
    let ready = object.is("Ready").then_some(Milestone::Ready);
    let values = object.data.iter().map(|(key, value)| Milestone::Value(key.clone(), value.hash));
    endpoints.chain(values).chain(started).chain(scheduled).chain(ready).collect()
}
