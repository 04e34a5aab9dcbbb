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
//! `untyped` does that work; this file converts the objects to and from their type.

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
use skiff_client::{Api, Delays, Reflector, warnings, watch_with};
use tokio_util::sync::CancellationToken;

pub(crate) use self::untyped::UntypedCache;
use self::untyped::{AnyObject, Subscriber};
use crate::framework::meta::Key;

/// Delays between attempts to reconnect: the server is in the same process or one hop away.
pub(crate) const RECONNECT_DELAYS: Delays =
    Delays::new(Duration::from_millis(50), Duration::from_secs(5));

type EventStream<K> = BoxStream<'static, watcher::Result<Event<K>>>;

/// The objects of one kind. Clones share them.
pub(crate) struct Cache<K> {
    pub(crate) untyped: Arc<UntypedCache>,
    strip: fn(&mut K),
}

impl<K> Clone for Cache<K> {
    fn clone(&self) -> Self {
        Self { untyped: Arc::clone(&self.untyped), strip: self.strip }
    }
}

/// The parts of objects that a cache keeps, and the terms that find them.
pub(crate) struct CacheOptions<K> {
    /// Drops fields that no controller reads, to save memory. `managedFields` are
    /// always dropped.
    pub(crate) strip: fn(&mut K),
    /// Terms under which `indexed` finds the object.
    pub(crate) index: fn(&K) -> Vec<String>,
}

impl<K> Default for CacheOptions<K> {
    fn default() -> Self {
        Self { strip: |_| {}, index: |_| Vec::new() }
    }
}

impl<K: Resource + Clone + Send + Sync + 'static> Cache<K> {
    /// An empty cache. It fills when `run` is polled.
    pub(crate) fn new(options: CacheOptions<K>) -> Self {
        let CacheOptions { strip, index } = options;
        let untyped = UntypedCache::new(Box::new(move |object| {
            let typed_object = downcast_object::<K>(Arc::clone(object));
            index(&typed_object)
        }));
        Self { untyped, strip }
    }

    /// Calls `subscriber` with the old and the new object of every change. It
    /// must not block. Subscribe before `run`, or the first list is missed.
    pub(crate) fn subscribe(
        &self,
        subscriber: impl Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync + 'static,
    ) {
        self.subscribe_boxed(Box::new(subscriber));
    }

    fn subscribe_boxed(&self, subscriber: Subscriber<K>) {
        self.untyped.subscribe(Box::new(move |old, new| {
            let old = old.cloned().map(downcast_object::<K>);
            let new = new.cloned().map(downcast_object::<K>);
            subscriber(old.as_ref(), new.as_ref());
        }));
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.untyped.get(key).map(downcast_object)
    }

    /// Every object, in the order of their keys.
    pub(crate) fn all(&self) -> Vec<Arc<K>> {
        downcast_objects(self.untyped.all())
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        downcast_objects(self.untyped.in_namespace(namespace))
    }

    /// The objects indexed under `term`.
    pub(crate) fn by_index_term(&self, term: &str) -> Vec<Arc<K>> {
        self.by_index_terms(&[term])
    }

    /// The objects under each term at one moment, so that none moves between them unseen.
    pub(crate) fn by_index_terms(&self, terms: &[&str]) -> Vec<Arc<K>> {
        downcast_objects(self.untyped.by_index_terms(terms))
    }

    /// The newest revision seen. Every change up to it is in the cache.
    pub(crate) fn revision(&self) -> u64 {
        self.untyped.revision()
    }

    /// Whether the first list is in.
    pub(crate) fn is_synced(&self) -> bool {
        self.untyped.is_synced()
    }

    /// Waits until the first list is in.
    pub(crate) async fn synced(&self) {
        self.untyped.synced().await;
    }

    /// Feeds the cache with the objects of all namespaces until cancelled.
    pub(crate) fn run(
        &self,
        client: &Client,
        config: watcher::Config,
        cancel: &CancellationToken,
    ) -> BoxFuture<'static, ()>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned,
    {
        let events = watch_with(Api::<K>::all(client.clone()), config, RECONNECT_DELAYS);
        self.clone().feed_from_watch(&K::plural(&()), events, cancel.clone())
    }

    /// Feeds the cache from a watch until cancelled. Lost connections are made
    /// again with back-off; meanwhile the cache keeps what it knows.
    pub(crate) fn feed_from_watch(
        self,
        kind: &str,
        events: EventStream<K>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let Self { untyped, strip } = self;
        let untyped_events = events.map_ok(move |event| match event {
            Event::Apply(object) => Event::Apply(strip_and_erase_type(object, strip)),
            Event::Delete(object) => Event::Delete(strip_and_erase_type(object, strip)),
            Event::InitApply(object) => Event::InitApply(strip_and_erase_type(object, strip)),
            Event::Init => Event::Init,
            Event::InitDone => Event::InitDone,
        });
        feed_untyped_cache(untyped, kind, untyped_events.boxed(), cancel)
    }
}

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

fn strip_and_erase_type<K: Resource + Send + Sync + 'static>(
    mut object: K,
    strip: fn(&mut K),
) -> AnyObject {
    object.meta_mut().managed_fields = None;
    strip(&mut object);
    Arc::new(object)
}

fn downcast_object<K: Any + Send + Sync>(object: AnyObject) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object;
    object.downcast().expect("a cache holds one kind")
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

    /// Changes without a watch, for the tests of all controllers.
    impl<K: Resource + Send + Sync + 'static> Cache<K> {
        pub(crate) fn apply(&self, object: K) {
            self.untyped.apply(&strip_and_erase_type(object, self.strip));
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
            .feed_from_watch("configmaps", events, CancellationToken::new())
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
        assert_eq!(names(&cache.by_index_term("red")), ["one", "two"]);
        cache.apply(config_map("a", "one", 3, "blue"));
        assert_eq!(names(&cache.by_index_term("red")), ["two"]);
        assert_eq!(names(&cache.by_index_term("blue")), ["one"]);
        assert_eq!(names(&cache.by_index_terms(&["red", "green", "blue"])), ["two", "one"]);
        cache.remove(&config_map("a", "one", 4, "blue"));
        assert!(cache.by_index_term("blue").is_empty());
        assert_eq!(names(&cache.in_namespace("b")), ["two"]);
        assert_eq!(cache.revision(), 4);
    }

    #[test]
    fn index_has_the_newest_version() {
        let cache = cache_indexed_by_color();
        cache.apply(config_map("a", "one", 1, "red"));
        cache.apply(config_map("a", "one", 2, "red"));
        assert_eq!(cache.by_index_term("red"), [Arc::new(config_map("a", "one", 2, "red"))]);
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
