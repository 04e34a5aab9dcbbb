//! Objects, index and subscribers of a cache. Only metadata is read here, so that one
//! compiled copy serves all kinds.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kube::Resource;
use kube::core::ObjectMeta;
use parking_lot::RwLock;
use skiff_client::{Change, Reflector};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::framework::meta::{self, Key};

/// An object of any kind.
pub(crate) trait Cached: Any + Send + Sync {
    fn metadata(&self) -> &ObjectMeta;
}

impl<K: Resource + Send + Sync + 'static> Cached for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }
}

pub(super) type Object = Arc<dyn Cached>;
pub(super) type Subscriber<K> = Box<dyn Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync>;
type Terms = Box<dyn Fn(&Object) -> Vec<String> + Send + Sync>;
type Objects = BTreeMap<Arc<Key>, Object>;

/// A cache without the type of its objects.
pub(crate) struct Untyped {
    state: RwLock<State>,
    subscribers: RwLock<Vec<Subscriber<dyn Cached>>>,
    synced: watch::Sender<bool>,
}

struct State {
    objects: Objects,
    terms: Terms,
    /// Holds the objects too: each pass of a large workload reads thousands of them.
    index: HashMap<String, Objects>,
    revision: u64,
}

impl Untyped {
    pub(super) fn new(terms: Terms) -> Arc<Self> {
        let state = State { objects: BTreeMap::new(), terms, index: HashMap::new(), revision: 0 };
        let subscribers = RwLock::default();
        let synced = watch::Sender::new(false);
        Arc::new(Self { state: RwLock::new(state), subscribers, synced })
    }

    pub(crate) fn subscribe(&self, subscriber: Subscriber<dyn Cached>) {
        self.subscribers.write().push(subscriber);
    }

    pub(super) fn get(&self, key: &Key) -> Option<Object> {
        self.state.read().objects.get(key).cloned()
    }

    pub(super) fn all(&self) -> Vec<Object> {
        self.state.read().objects.values().cloned().collect()
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> Vec<Object> {
        let state = self.state.read();
        let rest = state.objects.range::<Key, _>(Key::new(namespace, "")..);
        let range = rest.take_while(|(key, _)| key.namespace == namespace);
        range.map(|(_, object)| Arc::clone(object)).collect()
    }

    pub(super) fn indexed_each(&self, terms: &[&str]) -> Vec<Object> {
        let state = self.state.read();
        let found = terms.iter().filter_map(|term| state.index.get(*term));
        found.flat_map(BTreeMap::values).cloned().collect()
    }

    pub(super) fn revision(&self) -> u64 {
        self.state.read().revision
    }

    /// Whether the first list is in.
    pub(crate) fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Waits until the first list is in.
    pub(crate) async fn synced(&self) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Applies the changes of a watch until cancelled.
    pub(super) async fn follow(
        &self,
        kind: &str,
        reflector: Reflector<Object>,
        cancel: CancellationToken,
    ) {
        let mut reflector = reflector.keyed(|object| Key::of(object.metadata())).whole_lists();
        let mut listed = Vec::new();
        while let Some(change) = cancel.run_until_cancelled(reflector.next()).await {
            match change {
                Change::Listing => {}
                Change::Put(object) if reflector.is_listing() => listed.push(object),
                Change::Put(object) => self.apply(&object),
                Change::Delete(object) => self.remove(object.metadata()),
                Change::Listed(keys) => {
                    self.replace(std::mem::take(&mut listed), &keys);
                    self.synced.send_replace(true);
                    debug!(kind, objects = keys.len(), "listed");
                }
            }
        }
    }

    /// Stores a changed object and notifies the subscribers.
    pub(super) fn apply(&self, object: &Object) {
        let old = self.state.write().put(object);
        self.notify(old.as_ref(), Some(object));
    }

    /// Drops a deleted object and notifies the subscribers.
    pub(super) fn remove(&self, deleted: &ObjectMeta) {
        let old = {
            let mut state = self.state.write();
            state.revision = state.revision.max(meta::revision(deleted));
            state.take(&Key::of(deleted))
        };
        if let Some(old) = old {
            self.notify(Some(&old), None);
        }
    }

    /// Stores a complete list in one step, then notifies the subscribers of the differences.
    /// Passes run meanwhile and trust `revision`, which a part of the list would raise.
    fn replace(&self, listed: Vec<Object>, keys: &BTreeSet<Key>) {
        let mut state = self.state.write();
        let mut changes = Vec::new();
        for object in listed {
            let new = object.metadata();
            let old = state.objects.get(&Key::of(new));
            if old.is_none_or(|old| old.metadata().resource_version != new.resource_version) {
                changes.push((state.put(&object), Some(object)));
            }
        }
        let gone: Vec<_> =
            state.objects.keys().filter(|key| !keys.contains::<Key>(key)).cloned().collect();
        changes.extend(gone.iter().map(|key| (state.take(key), None)));
        drop(state);
        changes.iter().for_each(|(old, new)| self.notify(old.as_ref(), new.as_ref()));
    }

    fn notify(&self, old: Option<&Object>, new: Option<&Object>) {
        for subscriber in self.subscribers.read().iter() {
            subscriber(old, new);
        }
    }
}

impl State {
    fn put(&mut self, object: &Object) -> Option<Object> {
        let key = Arc::new(Key::of(object.metadata()));
        let terms = (self.terms)(object);
        self.revision = self.revision.max(meta::revision(object.metadata()));
        let old = self.objects.insert(Arc::clone(&key), Arc::clone(object));
        if let Some(old) = &old {
            self.unindex(&key, old, &terms);
        }
        for term in terms {
            self.index.entry(term).or_default().insert(Arc::clone(&key), Arc::clone(object));
        }
        old
    }

    fn take(&mut self, key: &Key) -> Option<Object> {
        let old = self.objects.remove(key)?;
        self.unindex(key, &old, &[]);
        Some(old)
    }

    /// Removes `old` from the index, except under the terms that are `kept`.
    fn unindex(&mut self, key: &Key, old: &Object, kept: &[String]) {
        for (place, term) in (self.terms)(old).iter().enumerate() {
            // A term that has moved is removed and added again: a search would be quadratic.
            if kept.get(place) != Some(term)
                && let Some(objects) = self.index.get_mut(term)
            {
                objects.remove(key);
                if objects.is_empty() {
                    self.index.remove(term);
                }
            }
        }
    }
}
