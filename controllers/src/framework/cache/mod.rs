//! The controllers' cache, which contains the newest known state of all objects of one kind.
//!
//! Controllers read objects far more often than objects change, so a request to the API server for
//! each read would be wasteful. Instead, one watch keeps a copy of the objects in memory, and all
//! controllers read that copy. The client's `Reflector` lists and watches the objects, and
//! reconnects after errors. This cache adds two features:
//!
//! - An *index* finds related objects quickly, such as the pods on one node. It stores each object
//!   under some strings, which are the object's *index keys*.
//! - *Subscribers* are called for each change, in order, after the cache shows the change. Most
//!   subscribers are `triggers`, which queue a key. A subscriber receives the object before and
//!   after the change, because a pod that gets a new owner affects its old owner too.
//!
//! When the watch has to list the objects again, the subscribers receive the differences between
//! the cache and the new list. They therefore never miss a deletion.
//!
//! The module `catalog` has the maps that find the objects.

mod catalog;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use kube::core::ObjectMeta;
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use skiff_client::{Api, Change, Delays, Reflector, warnings};
use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use self::catalog::{Catalog, Slot};
use crate::framework::meta::{self, Key};

/// The back-off between attempts to reconnect a watch. The delays are short, because the API server
/// is in the same process or only one network hop away.
pub(crate) const RECONNECT_DELAYS: Delays =
    Delays::new(Duration::from_millis(50), Duration::from_secs(5));

/// The stream of events and errors that a watch produces.
type EventStream<K> = BoxStream<'static, watcher::Result<Event<K>>>;

/// A function that is called for each change, with the old and the new object. The old object is
/// `None` for a creation, and the new object is `None` for a deletion.
type Subscriber<K> = Box<dyn Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync>;

/// A local copy of the objects of one kind. A clone refers to the same objects.
pub(crate) struct Cache<K> {
    shared: Arc<SharedCache<K>>,
}

impl<K> Clone for Cache<K> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

/// The data that all clones of a [`Cache`] share.
struct SharedCache<K> {
    state: RwLock<CacheState<K>>,
    /// The function that removes unused fields from an object before the object is stored.
    strip: fn(&mut K),
    /// The functions to call for each change. They are called after the lock on `state` has been
    /// released, so that they can read the cache.
    subscribers: RwLock<Vec<Subscriber<K>>>,
    /// Is set when the cache has received its first complete list.
    synced: SetOnce<()>,
}

/// The content of a cache. One lock protects all fields, so that they always agree.
struct CacheState<K> {
    /// The object in each slot. A free slot is `None`.
    objects: Vec<Option<Arc<K>>>,
    catalog: Catalog,
    /// The function that returns an object's index keys.
    index_keys_of: fn(&K) -> Vec<String>,
    /// The newest revision that the cache has seen.
    revision: u64,
}

/// The options of a cache: which fields of an object it removes, and how it indexes the object.
pub(crate) struct CacheOptions<K> {
    /// The function that removes the fields that no controller reads, to save memory. The cache
    /// always removes `managedFields` as well.
    pub(crate) strip: fn(&mut K),
    /// The function that returns an object's index keys. `Cache::find_by_index_key` finds the
    /// object under each of these strings.
    pub(crate) index: fn(&K) -> Vec<String>,
}

impl<K> Default for CacheOptions<K> {
    fn default() -> Self {
        Self { strip: |_| {}, index: |_| Vec::new() }
    }
}

impl<K: Resource + Send + Sync + 'static> Cache<K> {
    /// Creates an empty cache. The cache is filled while the future from [`Self::run`] is running.
    pub(crate) fn new(options: CacheOptions<K>) -> Self {
        let CacheOptions { strip, index } = options;
        let state = CacheState {
            objects: Vec::new(),
            catalog: Catalog::default(),
            index_keys_of: index,
            revision: 0,
        };
        let shared = SharedCache {
            state: RwLock::new(state),
            strip,
            subscribers: RwLock::default(),
            synced: SetOnce::new(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Registers `subscriber`, which is called with the old and the new object for every change.
    /// The subscriber must not block.
    ///
    /// Subscribe before calling [`Self::run`], or the subscriber misses the first list.
    pub(crate) fn subscribe(
        &self,
        subscriber: impl Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync + 'static,
    ) {
        self.shared.subscribers.write().push(Box::new(subscriber));
    }

    /// Returns the cached object that has the namespace and name in `key`, or `None` if there is no
    /// such object.
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.shared.state.read().get(key).cloned()
    }

    /// Returns all cached objects, in the order of their keys.
    pub(crate) fn all(&self) -> Vec<Arc<K>> {
        let state = self.shared.state.read();
        state.objects_in(state.catalog.all())
    }

    /// Returns the cached objects in `namespace`, in the order of their names.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        let state = self.shared.state.read();
        state.objects_in(state.catalog.in_namespace(namespace))
    }

    /// Returns the objects that the cache's index stores under the string `index_key`.
    pub(crate) fn find_by_index_key(&self, index_key: &str) -> Vec<Arc<K>> {
        self.find_by_index_keys(&[index_key])
    }

    /// Looks up several strings in the cache's index, and returns the objects that are stored under
    /// any of them. All lookups happen under one lock. The result therefore cannot miss an object
    /// that moves from one of these strings to another.
    pub(crate) fn find_by_index_keys(&self, index_keys: &[&str]) -> Vec<Arc<K>> {
        let state = self.shared.state.read();
        state.objects_in(state.catalog.find_by_index_keys(index_keys))
    }

    /// Returns the newest revision that the cache has seen. The cache shows every change up to this
    /// revision.
    pub(crate) fn revision(&self) -> u64 {
        self.shared.state.read().revision
    }

    /// Returns whether the cache has received its first complete list.
    pub(crate) fn is_synced(&self) -> bool {
        self.shared.synced.initialized()
    }

    /// Waits until the cache has received its first complete list.
    pub(crate) async fn wait_until_synced(&self) {
        self.shared.synced.wait().await;
    }

    /// Returns a future that watches the objects in all namespaces and keeps the cache up to date,
    /// until `cancel` is cancelled.
    pub(crate) fn run(
        &self,
        client: &Client,
        config: watcher::Config,
        cancel: &CancellationToken,
    ) -> BoxFuture<'static, ()>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned,
    {
        let events = skiff_client::watch(Api::<K>::all(client.clone()), config, RECONNECT_DELAYS);
        self.clone().update_cache_from_watch(&K::plural(&()), events, cancel.clone())
    }

    /// Returns a future that applies the `events` of a watch to the cache, until `cancel` is
    /// cancelled. If the connection is lost, the watch reconnects with a back-off. The cache keeps
    /// its objects in the meantime.
    pub(crate) fn update_cache_from_watch(
        self,
        kind: &str,
        events: EventStream<K>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let strip = self.shared.strip;
        let events = events.map_ok(move |event| match event {
            Event::Apply(object) => Event::Apply(strip_unused_fields(object, strip)),
            Event::Delete(object) => Event::Delete(strip_unused_fields(object, strip)),
            Event::InitApply(object) => Event::InitApply(strip_unused_fields(object, strip)),
            Event::Init => Event::Init,
            Event::InitDone => Event::InitDone,
        });

        // The reflector first lists all objects, and then watches them. With `whole_lists`, it
        // delivers the listed objects only if the whole list request has succeeded.
        let reflector = Reflector::over(kind, events.boxed())
            .list_delays(RECONNECT_DELAYS)
            .logging(warnings!())
            .keyed(|object: &Arc<K>| Key::of(object.meta()))
            .whole_lists();
        Box::pin(self.apply_changes_from(kind.to_owned(), reflector, cancel))
    }

    /// Applies each change that `reflector` reports to the cache, until `cancel` is cancelled.
    async fn apply_changes_from(
        self,
        kind: String,
        mut reflector: Reflector<Arc<K>, Key>,
        cancel: CancellationToken,
    ) {
        let mut listed_objects = Vec::new();
        while let Some(change) = cancel.run_until_cancelled(reflector.next()).await {
            match change {
                // Collect the objects of a list, and store all of them when the list is complete.
                Change::Listing => {}
                Change::Put(object) if reflector.is_listing() => listed_objects.push(object),
                Change::Listed(keys) => {
                    self.replace_with_list(std::mem::take(&mut listed_objects), &keys);
                    finish_list(&self.shared.synced, &kind, keys.len());
                }

                // No list request is running, so these changes come from the watch. Apply each of
                // them at once.
                Change::Put(object) => self.apply_put(&object),
                Change::Delete(object) => self.apply_deletion(object.meta()),
            }
        }
    }

    /// Stores a new or changed object, and notifies the subscribers.
    fn apply_put(&self, object: &Arc<K>) {
        let old = self.shared.state.write().insert(object);
        self.notify_subscribers(old.as_ref(), Some(object));
    }

    /// Removes a deleted object, and notifies the subscribers if the object was in the cache.
    fn apply_deletion(&self, deleted: &ObjectMeta) {
        let mut state = self.shared.state.write();
        state.revision = state.revision.max(meta::revision(deleted));
        let old = state.remove(&Key::of(deleted));
        drop(state);

        if let Some(old) = old {
            self.notify_subscribers(Some(&old), None);
        }
    }

    /// Replaces the content of the cache with a complete list of objects, and notifies the
    /// subscribers of the differences.
    ///
    /// Controllers keep reading the cache in the meantime. They assume that the cache contains
    /// every change up to the newest revision that it has seen. With only a part of the list
    /// stored, that would be false: a new object could already be stored while an older change is
    /// still missing. So the whole list is stored under one lock.
    fn replace_with_list(&self, listed_objects: Vec<Arc<K>>, listed_keys: &BTreeSet<Key>) {
        let mut state = self.shared.state.write();
        let mut changes = Vec::new();

        // Store the listed objects that are new or have changed.
        for object in listed_objects {
            if !state.contains_same_revision(object.meta()) {
                let old = state.insert(&object);
                changes.push((old, Some(object)));
            }
        }

        // A cached object that is missing from the list has been deleted.
        let deleted_keys = state.catalog.unlisted_keys(listed_keys);
        for key in &deleted_keys {
            changes.push((state.remove(key), None));
        }

        // Release the lock first, because the subscribers may read the cache.
        drop(state);
        for (old, new) in &changes {
            self.notify_subscribers(old.as_ref(), new.as_ref());
        }
    }

    fn notify_subscribers(&self, old: Option<&Arc<K>>, new: Option<&Arc<K>>) {
        for subscriber in self.shared.subscribers.read().iter() {
            subscriber(old, new);
        }
    }
}

impl<K: Resource> CacheState<K> {
    fn get(&self, key: &Key) -> Option<&Arc<K>> {
        self.objects[self.catalog.get(key)?].as_ref()
    }

    fn objects_in(&self, slots: Vec<Slot>) -> Vec<Arc<K>> {
        let mut objects = Vec::with_capacity(slots.len());
        for slot in slots {
            objects.push(self.objects[slot].clone().expect("the catalog returns no free slot"));
        }
        objects
    }

    /// Returns whether the cache already contains this object with the same `resourceVersion`.
    fn contains_same_revision(&self, metadata: &ObjectMeta) -> bool {
        let cached = self.get(&Key::of(metadata));
        cached.is_some_and(|cached| cached.meta().resource_version == metadata.resource_version)
    }

    /// Stores and indexes an object. Returns the object that it replaces, if there is such an
    /// object.
    fn insert(&mut self, object: &Arc<K>) -> Option<Arc<K>> {
        self.revision = self.revision.max(meta::revision(object.meta()));

        let key = Key::of(object.meta());
        let old_index_keys = match self.get(&key) {
            Some(old) => (self.index_keys_of)(old),
            None => Vec::new(),
        };
        let new_index_keys = (self.index_keys_of)(object);
        let slot = self.catalog.insert(key, &old_index_keys, new_index_keys);

        if slot == self.objects.len() {
            self.objects.push(None);
        }
        self.objects[slot].replace(Arc::clone(object))
    }

    /// Removes an object from the cache and the index. Returns the object if it was in the cache.
    fn remove(&mut self, key: &Key) -> Option<Arc<K>> {
        let slot = self.catalog.get(key)?;
        let old = self.objects[slot].take()?;
        let index_keys = (self.index_keys_of)(&old);
        self.catalog.remove(key, &index_keys);
        Some(old)
    }
}

/// Prepares an object for the cache, by removing the fields that no controller reads.
fn strip_unused_fields<K: Resource>(mut object: K, strip: fn(&mut K)) -> Arc<K> {
    object.meta_mut().managed_fields = None;
    strip(&mut object);
    Arc::new(object)
}

/// Reports that a cache has stored a complete list of `objects`.
fn finish_list(synced: &SetOnce<()>, kind: &str, objects: usize) {
    // An error means that an earlier list has already set the value.
    let _ = synced.set(());
    debug!(kind, objects, "the cache has stored a complete list of objects");
}

#[cfg(test)]
mod tests {

    use futures::{FutureExt, StreamExt};
    use k8s_openapi::api::core::v1::ConfigMap;
    use parking_lot::Mutex;

    use super::*;

    /// The tests of all controllers use these methods to change a cache without a watch.
    impl<K: Resource + Send + Sync + 'static> Cache<K> {
        pub(crate) fn apply(&self, object: K) {
            self.apply_put(&strip_unused_fields(object, self.shared.strip));
        }

        pub(crate) fn remove(&self, object: &K) {
            self.apply_deletion(object.meta());
        }
    }

    fn config_map(namespace: &str, name: &str, version: u64, color: &str) -> ConfigMap {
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

    fn cache_indexed_by_color() -> Cache<ConfigMap> {
        Cache::new(CacheOptions {
            index: |map| meta::labels(&map.metadata).values().cloned().collect(),
            ..Default::default()
        })
    }

    fn feed_complete_list(cache: &Cache<ConfigMap>, objects: Vec<ConfigMap>) {
        let events = objects.into_iter().map(Event::InitApply).chain([Event::InitDone]);
        let events = futures::stream::iter(events.map(Ok)).boxed();
        cache
            .clone()
            .update_cache_from_watch("configmaps", events, CancellationToken::new())
            .now_or_never();
    }

    fn names(objects: &[Arc<ConfigMap>]) -> Vec<&str> {
        objects.iter().map(|object| meta::name(&object.metadata)).collect()
    }

    #[test]
    fn index_follows_changes() {
        let cache = cache_indexed_by_color();
        cache.apply(config_map("a", "one", 1, "red"));
        cache.apply(config_map("b", "two", 2, "red"));
        assert_eq!(names(&cache.find_by_index_key("red")), ["one", "two"]);
        cache.apply(config_map("a", "one", 3, "blue"));
        assert_eq!(names(&cache.find_by_index_key("red")), ["two"]);
        assert_eq!(names(&cache.find_by_index_key("blue")), ["one"]);
        assert_eq!(names(&cache.find_by_index_keys(&["red", "green", "blue"])), ["two", "one"]);
        cache.remove(&config_map("a", "one", 4, "blue"));
        assert!(cache.find_by_index_key("blue").is_empty());
        assert_eq!(names(&cache.in_namespace("b")), ["two"]);
        assert_eq!(cache.revision(), 4);
    }

    #[test]
    fn a_new_object_does_not_inherit_the_index_keys_of_a_removed_object() {
        let cache = cache_indexed_by_color();
        cache.apply(config_map("a", "one", 1, "red"));
        cache.apply(config_map("a", "two", 2, "red"));
        cache.remove(&config_map("a", "one", 3, "red"));
        cache.apply(config_map("a", "three", 4, "blue"));
        cache.apply(config_map("a", "four", 5, "blue"));
        assert_eq!(names(&cache.all()), ["four", "three", "two"]);
        assert_eq!(names(&cache.find_by_index_key("red")), ["two"]);
        assert_eq!(names(&cache.find_by_index_key("blue")), ["four", "three"]);
        assert_eq!(cache.get(&Key::new("a", "one")), None);
    }

    #[test]
    fn index_has_the_newest_version() {
        let cache = cache_indexed_by_color();
        cache.apply(config_map("a", "one", 1, "red"));
        cache.apply(config_map("a", "one", 2, "red"));
        assert_eq!(cache.find_by_index_key("red"), [Arc::new(config_map("a", "one", 2, "red"))]);
    }

    #[test]
    fn no_reader_sees_a_part_of_a_list() {
        let cache = cache_indexed_by_color();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let reader = cache.clone();
        let log = Arc::clone(&seen);
        cache.subscribe(move |_, _| log.lock().push((reader.revision(), reader.all().len())));
        feed_complete_list(
            &cache,
            vec![config_map("a", "later", 9, "red"), config_map("b", "earlier", 5, "red")],
        );
        assert_eq!(*seen.lock(), [(9, 2); 2]);
    }

    #[test]
    fn relisting_notifies_of_differences_only() {
        let cache = cache_indexed_by_color();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        cache.subscribe(move |old, new| {
            let name = |object: Option<&Arc<ConfigMap>>| {
                object.map(|object| meta::name(&object.metadata).to_owned())
            };
            log.lock().push((name(old), name(new)));
        });
        feed_complete_list(
            &cache,
            vec![
                config_map("a", "kept", 1, "red"),
                config_map("a", "gone", 2, "red"),
                config_map("a", "new", 3, "red"),
            ],
        );
        seen.lock().clear();
        feed_complete_list(
            &cache,
            vec![
                config_map("a", "kept", 1, "red"),
                config_map("a", "new", 5, "red"),
                config_map("a", "more", 6, "red"),
            ],
        );
        let expected = [
            (Some("new".to_owned()), Some("new".to_owned())),
            (None, Some("more".to_owned())),
            (Some("gone".to_owned()), None),
        ];
        assert_eq!(*seen.lock(), expected);
        assert_eq!(cache.all().len(), 3);
    }
}
