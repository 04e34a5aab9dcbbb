//! Triggers, which decide which keys need a pass when a cached object changes.
//!
//! A controller must react to more than its own objects. For example, a ReplicaSet needs a pass
//! when one of its pods is deleted. A trigger subscribes to a cache, maps each changed object to
//! the affected keys, and adds these keys to the controller's work queue.
//!
//! A controller registers its triggers in its constructor. The methods use the vocabulary of
//! `kube`'s runtime:
//!
//! ```text
//! queue.reconciles(&caches.deployments);           // the objects themselves
//! queue.owns::<Deployment>(&caches.replica_sets);  // the owner of a dependent
//! queue.watches(&caches.pods, |old, new| keys);    // anything else
//! ```
//!
//! Register all triggers before the caches start. Otherwise the triggers miss the objects of the
//! first list.

use std::sync::Arc;

use kube::Resource;

use crate::framework::cache::Cache;
use crate::framework::meta::{self, Key};
use crate::framework::queue::{Queue, QueueKey};

impl<K: QueueKey> Queue<K> {
    /// Registers a trigger for `cache`. For each change, the trigger queues the keys that
    /// `affected_keys` returns.
    ///
    /// `affected_keys` receives the object before and after the change. The old object is `None`
    /// for a creation, and the new object is `None` for a deletion. The function must not block.
    pub(crate) fn watches<T, I>(
        &self,
        cache: &Cache<T>,
        affected_keys: impl Fn(Option<&Arc<T>>, Option<&Arc<T>>) -> I + Send + Sync + 'static,
    ) where
        T: Resource + Clone + Send + Sync + 'static,
        I: IntoIterator<Item = K>,
    {
        let queue = self.clone();
        cache.subscribe(move |old, new| {
            for key in affected_keys(old, new) {
                queue.add(key);
            }
        });
    }
}

impl Queue<Key> {
    /// Registers a trigger that queues the key of each object in `cache` when that object changes.
    pub(crate) fn reconciles<T>(&self, cache: &Cache<T>)
    where
        T: Resource + Clone + Send + Sync + 'static,
    {
        self.watches(cache, |old, new| new.or(old).map(|object| Key::of(object.meta())));
    }

    /// Registers a trigger for `cache`. For each changed object, the trigger queues the controlling
    /// owner if that owner is of kind `O`. If an object gets a different owner, both the old and
    /// the new owner are queued.
    pub(crate) fn owns<O: Resource<DynamicType = ()>>(
        &self,
        cache: &Cache<impl Resource + Clone + Send + Sync + 'static>,
    ) {
        self.watches(cache, |old, new| {
            let owner_key = |object: &Arc<_>| meta::controller_key::<O>(Resource::meta(&**object));
            let old_and_new = old.into_iter().chain(new);
            old_and_new.filter_map(owner_key).collect::<Vec<Key>>()
        });
    }

    /// Makes the controller notice orphans that one of its `owners` could adopt. An orphan is an
    /// object in `cache` that has no controlling owner.
    ///
    /// A changed object may be an orphan before or after the change. In that case, all `owners`
    /// whose selector matches the orphan are added to the work queue.
    pub(crate) fn adopts<O, T>(
        &self,
        cache: &Cache<T>,
        owners: &Cache<O>,
        selects: impl Fn(&O, &T) -> bool + Send + Sync + 'static,
    ) where
        O: Resource + Clone + Send + Sync + 'static,
        T: Resource + Clone + Send + Sync + 'static,
    {
        let owners = owners.clone();
        self.watches(cache, move |old, new| {
            let is_orphan = |object: &&Arc<T>| meta::controller_of(object.meta()).is_none();
            let old_orphan = old.filter(is_orphan);
            let new_orphan = new.filter(is_orphan);
            find_objects_whose_selector_matches(&owners, old_orphan, new_orphan, &selects)
        });
    }
}

/// Returns the keys of the objects in `cache` whose selector matches a changed object, such as the
/// ReplicaSets that select a pod. `old` and `new` are the changed object before and after the
/// change, and a match with either one counts. Only the changed object's namespace is searched.
pub(crate) fn find_objects_whose_selector_matches<O, T>(
    cache: &Cache<O>,
    old: Option<&Arc<T>>,
    new: Option<&Arc<T>>,
    selects: impl Fn(&O, &T) -> bool,
) -> Vec<Key>
where
    O: Resource + Clone + Send + Sync + 'static,
    T: Resource,
{
    let Some(changed) = new.or(old) else { return Vec::new() };
    let namespace = meta::namespace(changed.meta());

    let mut keys = Vec::new();
    for candidate in &cache.in_namespace(namespace) {
        let mut old_and_new = old.into_iter().chain(new);
        if old_and_new.any(|object| selects(candidate, object)) {
            keys.push(Key::of(candidate.meta()));
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::framework::cache::CacheOptions;
    use crate::testing;

    /// Takes all ready keys from the queue, and returns their names.
    async fn take_queued_names(queue: &Queue<Key>) -> Vec<String> {
        let mut keys = Vec::new();
        while let Ok(key) = tokio::time::timeout(Duration::ZERO, queue.next()).await {
            queue.finish_reconcile(&key);
            keys.push(key.name);
        }
        keys
    }

    #[tokio::test(start_paused = true)]
    async fn changes_queue_the_objects_that_they_concern() {
        let replica_sets = Cache::<ReplicaSet>::new(CacheOptions::default());
        let pods = Cache::new(CacheOptions::default());
        let queue = Queue::new();
        queue.reconciles(&replica_sets);
        queue.owns::<ReplicaSet>(&pods);
        queue.adopts(&pods, &replica_sets, |set, pod: &Pod| set.metadata.name == pod.metadata.name);
        for name in ["a", "b"] {
            replica_sets
                .apply(ReplicaSet { metadata: testing::meta(name), ..ReplicaSet::default() });
        }
        assert_eq!(take_queued_names(&queue).await, ["a", "b"]);

        let pod_owned_by = |kind, owner| {
            let mut pod = testing::pod("a");
            pod.metadata.owner_references = Some(testing::controlled_by(kind, owner));
            pod
        };
        pods.apply(pod_owned_by("ReplicaSet", "uid-b"));
        assert_eq!(take_queued_names(&queue).await, ["b"], "its owner");
        pods.apply(pod_owned_by("ReplicaSet", "uid-c"));
        assert_eq!(take_queued_names(&queue).await, ["b", "c"], "the old and the new owner");
        pods.apply(testing::pod("a"));
        assert_eq!(
            take_queued_names(&queue).await,
            ["c", "a"],
            "the old owner and the one that may adopt it"
        );
        pods.remove(&testing::pod("a"));
        assert_eq!(take_queued_names(&queue).await, ["a"]);
        pods.apply(pod_owned_by("Job", "uid-b"));
        assert!(take_queued_names(&queue).await.is_empty(), "another kind owns it");
    }
}
