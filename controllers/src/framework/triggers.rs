//! Triggers: the changes in the caches that queue a key for a pass.
//!
//! A controller names its triggers in its constructor, with the words of
//! `kube`'s runtime:
//!
//! ```text
//! queue.reconciles(&caches.deployments);           // the objects themselves
//! queue.owns::<Deployment>(&caches.replica_sets);  // the owner of a dependent
//! queue.watches(&caches.pods, |old, new| keys);    // anything else
//! ```
//!
//! Triggers have to be set before the caches start, or the first list is missed.

use std::sync::Arc;

use kube::Resource;

use crate::framework::any_key::QueueKey;
use crate::framework::cache::Cache;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;

impl<K: QueueKey> Queue<K> {
    /// Queues what `keys` returns for each change in `cache`. It gets the object
    /// before and after the change, and must not block.
    pub(crate) fn watches<T, I>(
        &self,
        cache: &Cache<T>,
        keys: impl Fn(Option<&Arc<T>>, Option<&Arc<T>>) -> I + Send + Sync + 'static,
    ) where
        T: Resource + Clone + Send + Sync + 'static,
        I: IntoIterator<Item = K>,
    {
        let queue = self.clone();
        cache.subscribe(move |old, new| {
            keys(old, new).into_iter().for_each(|key| queue.add(key));
        });
    }
}

impl Queue<Key> {
    /// Queues each object of `cache` that changes.
    pub(crate) fn reconciles<T>(&self, cache: &Cache<T>)
    where
        T: Resource + Clone + Send + Sync + 'static,
    {
        self.watches(cache, |old, new| new.or(old).map(|object| Key::of(object.meta())));
    }

    /// Queues the controller of each object of `cache` that changes, if it is of
    /// kind `O`. An object that changes hands concerns both controllers.
    pub(crate) fn owns<O: Resource<DynamicType = ()>>(
        &self,
        cache: &Cache<impl Resource + Clone + Send + Sync + 'static>,
    ) {
        self.watches(cache, |old, new| {
            let owner = |object: &Arc<_>| meta::controller_key::<O>(Resource::meta(&**object));
            old.into_iter().chain(new).filter_map(owner).collect::<Vec<Key>>()
        });
    }

    /// Queues the `owners` that may adopt a changed object of `cache`: those that
    /// select it while it has no controller.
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
            let orphan = |object: &&Arc<T>| meta::controller_of(object.meta()).is_none();
            selecting(&owners, old.filter(orphan), new.filter(orphan), &selects)
        });
    }
}

/// Keys of the objects of `cache` that select a changed object of their
/// namespace, as it was or as it is.
pub(crate) fn selecting<O, T>(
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
    let mut selecting = cache.in_namespace(meta::namespace(changed.meta()));
    selecting.retain(|one| old.into_iter().chain(new).any(|changed| selects(one, changed)));
    selecting.iter().map(|one| Key::of(one.meta())).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::framework::cache::Shape;
    use crate::testing;

    /// The keys that wait in the queue.
    async fn queued(queue: &Queue<Key>) -> Vec<String> {
        let mut keys = Vec::new();
        while let Ok(key) = tokio::time::timeout(Duration::ZERO, queue.next()).await {
            queue.done(&key);
            keys.push(key.name);
        }
        keys
    }

    #[tokio::test(start_paused = true)]
    async fn changes_queue_the_objects_that_they_concern() {
        let sets = Cache::<ReplicaSet>::new(Shape::default());
        let pods = Cache::new(Shape::default());
        let queue = Queue::new();
        queue.reconciles(&sets);
        queue.owns::<ReplicaSet>(&pods);
        queue.adopts(&pods, &sets, |set, pod: &Pod| set.metadata.name == pod.metadata.name);
        for name in ["a", "b"] {
            sets.apply(ReplicaSet { metadata: testing::meta(name), ..ReplicaSet::default() });
        }
        assert_eq!(queued(&queue).await, ["a", "b"]);

        let owned = |kind, owner| {
            let mut pod = testing::pod("a");
            pod.metadata.owner_references = Some(testing::controlled_by(kind, owner));
            pod
        };
        pods.apply(owned("ReplicaSet", "uid-b"));
        assert_eq!(queued(&queue).await, ["b"], "its owner");
        pods.apply(owned("ReplicaSet", "uid-c"));
        assert_eq!(queued(&queue).await, ["b", "c"], "the old and the new owner");
        pods.apply(testing::pod("a"));
        assert_eq!(queued(&queue).await, ["c", "a"], "the old owner and the one that may adopt it");
        pods.remove(&testing::pod("a"));
        assert_eq!(queued(&queue).await, ["a"]);
        pods.apply(owned("Job", "uid-b"));
        assert!(queued(&queue).await.is_empty(), "another kind owns it");
    }
}
