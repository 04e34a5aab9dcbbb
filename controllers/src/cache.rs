//! Cache: the newest known state of one kind, fed by one watch and shared by
//! all controllers.
//!
//! Subscribers get the object before and after each change, in order, once the
//! cache shows the change; most of them queue a key (`triggers`). When the watch
//! has to list again, they get the difference between the two lists, so they
//! never miss a deletion.
//!
//! The client's `Reflector` lists, watches and reconnects. This projection adds indexes,
//! and the object before a change: a pod with a new owner concerns the old owner too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use futures::stream::BoxStream;
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use skiff_client::{Api, Change, Delays, Reflector, warnings, watch_with};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::meta::{self, Key};

/// Delays between attempts to reconnect: the server is in the same process or one hop away.
pub(crate) const RECONNECT: Delays = Delays::new(Duration::from_millis(50), Duration::from_secs(5));

type Subscriber<K> = Box<dyn Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync>;

/// The objects of one kind. Clones share them.
pub(crate) struct Cache<K>(Arc<Inner<K>>);

impl<K> Clone for Cache<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

struct Inner<K> {
    state: RwLock<State<K>>,
    subscribers: RwLock<Vec<Subscriber<K>>>,
    shape: Shape<K>,
    synced: watch::Sender<bool>,
}

struct State<K> {
    objects: BTreeMap<Key, Arc<K>>,
    index: HashMap<String, BTreeSet<Key>>,
    revision: u64,
}

/// The parts of objects that a cache keeps, and the terms that find them.
pub(crate) struct Shape<K> {
    /// Drops fields that no controller reads, to save memory. `managedFields` are
    /// always dropped.
    pub(crate) strip: fn(&mut K),
    /// Terms under which `indexed` finds the object.
    pub(crate) index: fn(&K) -> Vec<String>,
}

impl<K> Default for Shape<K> {
    fn default() -> Self {
        Self { strip: |_| {}, index: |_| Vec::new() }
    }
}

impl<K: Resource + Clone + Send + Sync + 'static> Cache<K> {
    /// An empty cache. It fills when `run` is polled.
    pub(crate) fn new(shape: Shape<K>) -> Self {
        let state = State { objects: BTreeMap::new(), index: HashMap::new(), revision: 0 };
        Self(Arc::new(Inner {
            state: RwLock::new(state),
            subscribers: RwLock::default(),
            shape,
            synced: watch::Sender::new(false),
        }))
    }

    /// Calls `subscriber` with the old and the new object of every change. It
    /// must not block. Subscribe before `run`, or the first list is missed.
    pub(crate) fn subscribe(
        &self,
        subscriber: impl Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync + 'static,
    ) {
        self.0
            .subscribers
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Box::new(subscriber));
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.read().objects.get(key).cloned()
    }

    /// Every object, in the order of their keys.
    pub(crate) fn all(&self) -> Vec<Arc<K>> {
        self.read().objects.values().cloned().collect()
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        let state = self.read();
        let start = Key::new(namespace, "");
        let range = state.objects.range(start..).take_while(|(key, _)| key.namespace == namespace);
        range.map(|(_, object)| Arc::clone(object)).collect()
    }

    /// The objects indexed under `term`.
    pub(crate) fn indexed(&self, term: &str) -> Vec<Arc<K>> {
        self.indexed_each(&[term])
    }

    /// The objects under each term at one moment, so that none moves between them unseen.
    pub(crate) fn indexed_each(&self, terms: &[&str]) -> Vec<Arc<K>> {
        let state = self.read();
        let keys = terms.iter().filter_map(|term| state.index.get(*term)).flatten();
        keys.filter_map(|key| state.objects.get(key).cloned()).collect()
    }

    /// The newest revision seen. Every change up to it is in the cache.
    pub(crate) fn revision(&self) -> u64 {
        self.read().revision
    }

    /// Whether the first list is in.
    pub(crate) fn is_synced(&self) -> bool {
        *self.0.synced.borrow()
    }

    /// Waits until the first list is in.
    pub(crate) async fn synced(&self) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.0.synced.subscribe().wait_for(|synced| *synced).await;
    }

    fn read(&self) -> RwLockReadGuard<'_, State<K>> {
        self.0.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State<K>> {
        self.0.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify(&self, old: Option<&Arc<K>>, new: Option<&Arc<K>>) {
        for subscriber in self.0.subscribers.read().unwrap_or_else(PoisonError::into_inner).iter() {
            subscriber(old, new);
        }
    }

    /// Stores a changed object and notifies the subscribers.
    pub(crate) fn apply(&self, object: K) {
        let object = self.stripped(object);
        let key = Key::of(object.meta());
        let old = self.write().put(key, Arc::clone(&object), self.0.shape.index);
        self.notify(old.as_ref(), Some(&object));
    }

    /// Drops a deleted object and notifies the subscribers.
    pub(crate) fn remove(&self, object: &K) {
        let key = Key::of(object.meta());
        let old = {
            let mut state = self.write();
            state.revision = state.revision.max(meta::revision(object.meta()));
            state.take(&key, self.0.shape.index)
        };
        if let Some(old) = old {
            self.notify(Some(&old), None);
        }
    }

    /// Stores a complete list in one step, then notifies the subscribers of the differences.
    /// Passes run meanwhile and trust `revision`, which a part of the list would raise.
    fn replace(&self, listed: Vec<Arc<K>>, keys: &BTreeSet<Key>) {
        let (mut state, index, mut changes) = (self.write(), self.0.shape.index, Vec::new());
        for object in listed {
            let (key, version) = (Key::of(object.meta()), &object.meta().resource_version);
            if state.objects.get(&key).is_none_or(|old| old.meta().resource_version != *version) {
                changes.push((state.put(key, Arc::clone(&object), index), Some(object)));
            }
        }
        let gone: Vec<_> =
            state.objects.keys().filter(|key| !keys.contains(key)).cloned().collect();
        changes.extend(gone.iter().map(|key| (state.take(key, index), None)));
        drop(state);
        changes.iter().for_each(|(old, new)| self.notify(old.as_ref(), new.as_ref()));
    }

    fn stripped(&self, mut object: K) -> Arc<K> {
        object.meta_mut().managed_fields = None;
        (self.0.shape.strip)(&mut object);
        Arc::new(object)
    }
}

impl<K: Resource> State<K> {
    fn put(&mut self, key: Key, object: Arc<K>, index: fn(&K) -> Vec<String>) -> Option<Arc<K>> {
        let terms = index(&object);
        self.revision = self.revision.max(meta::revision(object.meta()));
        if let Some(known) = self.objects.get_mut(&key).filter(|known| index(known) == terms) {
            return Some(std::mem::replace(known, object));
        }
        let old = self.take(&key, index);
        for term in terms {
            self.index.entry(term).or_default().insert(key.clone());
        }
        self.objects.insert(key, object);
        old
    }

    fn take(&mut self, key: &Key, index: fn(&K) -> Vec<String>) -> Option<Arc<K>> {
        let old = self.objects.remove(key)?;
        for term in index(&old) {
            if let Some(keys) = self.index.get_mut(&term) {
                keys.remove(key);
                if keys.is_empty() {
                    self.index.remove(&term);
                }
            }
        }
        Some(old)
    }
}

impl<K> Cache<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    /// Feeds the cache with the objects of all namespaces until cancelled.
    pub(crate) async fn run(
        self,
        client: Client,
        config: watcher::Config,
        cancel: CancellationToken,
    ) {
        let events = watch_with(Api::<K>::all(client), config, RECONNECT);
        self.feed(&K::plural(&()), events, cancel).await;
    }
}

impl<K: Resource + Clone + Send + Sync + 'static> Cache<K> {
    /// Feeds the cache from a watch until cancelled. Lost connections are made
    /// again with back-off; meanwhile the cache keeps what it knows.
    pub(crate) async fn feed(
        self,
        kind: &str,
        events: BoxStream<'static, watcher::Result<Event<K>>>,
        cancel: CancellationToken,
    ) {
        let mut listed = Vec::new();
        let reflector = Reflector::over(kind, events).keyed(Key::of_object).whole_lists();
        let mut reflector = reflector.list_delays(RECONNECT).logging(warnings!());
        while let Some(change) = cancel.run_until_cancelled(reflector.next()).await {
            match change {
                Change::Listing => {}
                Change::Put(object) if reflector.is_listing() => listed.push(self.stripped(object)),
                Change::Put(object) => self.apply(object),
                Change::Delete(object) => self.remove(&object),
                Change::Listed(keys) => {
                    self.replace(std::mem::take(&mut listed), &keys);
                    self.0.synced.send_replace(true);
                    debug!(kind, objects = keys.len(), "listed");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures::{FutureExt, StreamExt};
    use k8s_openapi::api::core::v1::ConfigMap;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    use super::*;

    fn object(namespace: &str, name: &str, version: u64, color: &str) -> ConfigMap {
        ConfigMap {
            metadata: ObjectMeta {
                namespace: Some(namespace.into()),
                name: Some(name.into()),
                resource_version: Some(version.to_string()),
                labels: Some([("color".to_owned(), color.to_owned())].into()),
                ..Default::default()
            },
            ..Default::default()
        }
    }

    fn cache() -> Cache<ConfigMap> {
        Cache::new(Shape {
            index: |map| meta::labels(&map.metadata).values().cloned().collect(),
            ..Default::default()
        })
    }

    fn list(cache: &Cache<ConfigMap>, objects: Vec<ConfigMap>) {
        let events = objects.into_iter().map(Event::InitApply).chain([Event::InitDone]);
        let events = futures::stream::iter(events.map(Ok)).boxed();
        cache.clone().feed("configmaps", events, CancellationToken::new()).now_or_never();
    }

    fn names(objects: &[Arc<ConfigMap>]) -> Vec<&str> {
        objects.iter().map(|object| meta::name(&object.metadata)).collect()
    }

    #[test]
    fn index_follows_changes() {
        let cache = cache();
        cache.apply(object("a", "one", 1, "red"));
        cache.apply(object("b", "two", 2, "red"));
        assert_eq!(names(&cache.indexed("red")), ["one", "two"]);
        cache.apply(object("a", "one", 3, "blue"));
        assert_eq!(names(&cache.indexed("red")), ["two"]);
        assert_eq!(names(&cache.indexed("blue")), ["one"]);
        assert_eq!(names(&cache.indexed_each(&["red", "green", "blue"])), ["two", "one"]);
        cache.remove(&object("a", "one", 4, "blue"));
        assert!(cache.indexed("blue").is_empty());
        assert_eq!(names(&cache.in_namespace("b")), ["two"]);
        assert_eq!(cache.revision(), 4);
    }

    #[test]
    fn no_reader_sees_a_part_of_a_list() {
        let (cache, seen) = (cache(), Arc::new(Mutex::new(Vec::new())));
        let (reader, log) = (cache.clone(), Arc::clone(&seen));
        cache.subscribe(move |_, _| {
            log.lock().unwrap().push((reader.revision(), reader.all().len()))
        });
        list(&cache, vec![object("a", "later", 9, "red"), object("b", "earlier", 5, "red")]);
        assert_eq!(*seen.lock().unwrap(), [(9, 2); 2]);
    }

    #[test]
    fn relisting_notifies_of_differences_only() {
        let cache = cache();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        cache.subscribe(move |old, new| {
            let name = |object: Option<&Arc<ConfigMap>>| {
                object.map(|object| meta::name(&object.metadata).to_owned())
            };
            log.lock().unwrap().push((name(old), name(new)));
        });
        list(
            &cache,
            vec![
                object("a", "kept", 1, "red"),
                object("a", "gone", 2, "red"),
                object("a", "new", 3, "red"),
            ],
        );
        seen.lock().unwrap().clear();
        list(
            &cache,
            vec![
                object("a", "kept", 1, "red"),
                object("a", "new", 5, "red"),
                object("a", "more", 6, "red"),
            ],
        );
        let expected = [
            (Some("new".to_owned()), Some("new".to_owned())),
            (None, Some("more".to_owned())),
            (Some("gone".to_owned()), None),
        ];
        assert_eq!(*seen.lock().unwrap(), expected);
        assert_eq!(cache.all().len(), 3);
    }
}
