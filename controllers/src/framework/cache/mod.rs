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
//! The module `untyped` implements these features once for all kinds. This file only converts the
//! objects to and from their Rust type.

mod untyped;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use skiff_client::{Api, Delays, Reflector, warnings};
use tokio_util::sync::CancellationToken;

pub(crate) use self::untyped::UntypedCache;
use self::untyped::{AnyObject, Subscriber};
use crate::framework::meta::Key;

/// The back-off between attempts to reconnect a watch. The delays are short, because the API server
/// is in the same process or only one network hop away.
pub(crate) const RECONNECT_DELAYS: Delays =
    Delays::new(Duration::from_millis(50), Duration::from_secs(5));

/// The stream of events and errors that a watch produces.
type EventStream<K> = BoxStream<'static, watcher::Result<Event<K>>>;

/// A local copy of the objects of one kind. A clone refers to the same objects.
pub(crate) struct Cache<K> {
    /// The implementation of the cache, which does not depend on the type of the objects.
    pub(crate) untyped: Arc<UntypedCache>,
    /// The function that removes unused fields from an object before the object is stored.
    strip: fn(&mut K),
}

impl<K> Clone for Cache<K> {
    fn clone(&self) -> Self {
        Self { untyped: Arc::clone(&self.untyped), strip: self.strip }
    }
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

impl<K: Resource + Clone + Send + Sync + 'static> Cache<K> {
    /// Creates an empty cache. The cache is filled while the future from [`Self::run`] is running.
    pub(crate) fn new(options: CacheOptions<K>) -> Self {
        let CacheOptions { strip, index } = options;
        let untyped = UntypedCache::new(Box::new(move |object| {
            let typed_object = downcast_object::<K>(Arc::clone(object));
            index(&typed_object)
        }));
        Self { untyped, strip }
    }

    /// Registers `subscriber`, which is called with the old and the new object for every change.
    /// The subscriber must not block.
    ///
    /// Subscribe before calling [`Self::run`], or the subscriber misses the first list.
    pub(crate) fn subscribe(
        &self,
        subscriber: impl Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync + 'static,
    ) {
        self.subscribe_boxed(Box::new(subscriber));
    }

    /// Does the work of [`Self::subscribe`]. The subscriber is boxed, so that this method is
    /// compiled once for each kind and not once for each subscriber.
    fn subscribe_boxed(&self, subscriber: Subscriber<K>) {
        self.untyped.subscribe(Box::new(move |old, new| {
            let old = old.cloned().map(downcast_object::<K>);
            let new = new.cloned().map(downcast_object::<K>);
            subscriber(old.as_ref(), new.as_ref());
        }));
    }

    /// Returns the cached object that has the namespace and name in `key`, or `None` if there is no
    /// such object.
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.untyped.get(key).map(downcast_object)
    }

    /// Returns all cached objects, in the order of their keys.
    pub(crate) fn all(&self) -> Vec<Arc<K>> {
        downcast_objects(self.untyped.all())
    }

    /// Returns the cached objects in `namespace`, in the order of their names.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        downcast_objects(self.untyped.in_namespace(namespace))
    }

    /// Returns the objects that the cache's index stores under the string `index_key`.
    pub(crate) fn find_by_index_key(&self, index_key: &str) -> Vec<Arc<K>> {
        self.find_by_index_keys(&[index_key])
    }

    /// Looks up several strings in the cache's index, and returns the objects that are stored under
    /// any of them. All lookups happen under one lock. The result therefore cannot miss an object
    /// that moves from one of these strings to another.
    pub(crate) fn find_by_index_keys(&self, index_keys: &[&str]) -> Vec<Arc<K>> {
        downcast_objects(self.untyped.find_by_index_keys(index_keys))
    }

    /// Returns the newest revision that the cache has seen. The cache shows every change up to this
    /// revision.
    pub(crate) fn revision(&self) -> u64 {
        self.untyped.revision()
    }

    /// Returns whether the cache has received its first complete list.
    pub(crate) fn is_synced(&self) -> bool {
        self.untyped.is_synced()
    }

    /// Waits until the cache has received its first complete list.
    pub(crate) async fn wait_until_synced(&self) {
        self.untyped.wait_until_synced().await;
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
        let Self { untyped, strip } = self;
        let untyped_events = events.map_ok(move |event| match event {
            Event::Apply(object) => Event::Apply(strip_unused_fields_and_erase_type(object, strip)),
            Event::Delete(object) => {
                Event::Delete(strip_unused_fields_and_erase_type(object, strip))
            }
            Event::InitApply(object) => {
                Event::InitApply(strip_unused_fields_and_erase_type(object, strip))
            }
            Event::Init => Event::Init,
            Event::InitDone => Event::InitDone,
        });
        feed_untyped_cache(untyped, kind, untyped_events.boxed(), cancel)
    }
}

/// Runs a reflector that applies `events` to `cache`. This function is not generic, so it is
/// compiled only once.
fn feed_untyped_cache(
    cache: Arc<UntypedCache>,
    kind: &str,
    events: EventStream<AnyObject>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let reflector =
        Reflector::over(kind, events).list_delays(RECONNECT_DELAYS).logging(warnings!());
    let kind = kind.to_owned();
    Box::pin(async move { cache.apply_changes_from(&kind, reflector, cancel).await })
}

/// Removes the unused fields from an object and hides its type, so that the untyped cache can store
/// the object.
fn strip_unused_fields_and_erase_type<K: Resource + Send + Sync + 'static>(
    mut object: K,
    strip: fn(&mut K),
) -> AnyObject {
    object.meta_mut().managed_fields = None;
    strip(&mut object);
    Arc::new(object)
}

/// Converts an object from the untyped cache back to its Rust type. Panics if the type is not `K`.
fn downcast_object<K: Any + Send + Sync>(object: AnyObject) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object;
    object.downcast().expect("all objects in a cache must have the same type")
}

fn downcast_objects<K: Any + Send + Sync>(objects: Vec<AnyObject>) -> Vec<Arc<K>> {
    objects.into_iter().map(downcast_object).collect()
}

#[cfg(test)]
mod tests {

    use futures::{FutureExt, StreamExt};
    use k8s_openapi::api::core::v1::ConfigMap;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use parking_lot::Mutex;

    use super::*;
    use crate::framework::meta;

    /// The tests of all controllers use these methods to change a cache without a watch.
    impl<K: Resource + Send + Sync + 'static> Cache<K> {
        pub(crate) fn apply(&self, object: K) {
            self.untyped.apply(&strip_unused_fields_and_erase_type(object, self.strip));
        }

        pub(crate) fn remove(&self, object: &K) {
            self.untyped.remove(object.meta());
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
