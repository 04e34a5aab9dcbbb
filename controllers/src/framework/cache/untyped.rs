//! The implementation of the controllers' cache: its objects, its index and its subscribers.
//!
//! Rust compiles generic code again for each type, and the controllers cache dozens of kinds. The
//! code in this file reads only the metadata of an object, so it stores the objects as trait
//! objects. All kinds then share one compiled copy. `Cache` in the parent module restores the type
//! of each object.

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

/// An object of any kind that a cache can store. The cache itself reads only the object's metadata.
pub(crate) trait CachedObject: Any + Send + Sync {
    fn metadata(&self) -> &ObjectMeta;
}

impl<K: Resource + Send + Sync + 'static> CachedObject for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }
}

/// A shared pointer to a cached object of any kind.
pub(super) type AnyObject = Arc<dyn CachedObject>;

/// A function that is called for each change, with the old and the new object. The old object is
/// `None` for a creation, and the new object is `None` for a deletion.
pub(super) type Subscriber<K> = Box<dyn Fn(Option<&Arc<K>>, Option<&Arc<K>>) + Send + Sync>;

/// A function that returns an object's lookup strings for the cache's index, such as a string for a
/// pod's node.
type IndexFunction = Box<dyn Fn(&AnyObject) -> Vec<String> + Send + Sync>;

/// Cached objects, sorted by namespace and name.
type ObjectsByKey = BTreeMap<Arc<Key>, AnyObject>;

/// A cache that does not know the Rust type of its objects.
pub(crate) struct UntypedCache {
    state: RwLock<CacheState>,
    /// The functions to call for each change. They are called after the lock on `state` has been
    /// released, so that they can read the cache.
    subscribers: RwLock<Vec<Subscriber<dyn CachedObject>>>,
    /// Whether the cache has received its first complete list of objects from the API server. Tasks
    /// can wait for this value to become true.
    synced_tx: watch::Sender<bool>,
}

/// The content of a cache. One lock protects all fields, so that they always agree.
struct CacheState {
    /// All objects in the cache.
    objects: ObjectsByKey,
    /// The function that returns an object's lookup strings in `index`.
    index_keys_of: IndexFunction,
    /// Maps a lookup string, such as `node/worker-1`, to the objects that belong to it. The index
    /// stores the objects and not only their names, because each reconciliation of a large workload
    /// reads thousands of objects.
    index: HashMap<String, ObjectsByKey>,
    /// The newest revision that the cache has seen.
    revision: u64,
}

/// A difference between the cache and a new list. The subscribers must be told about it.
struct ObjectChange {
    /// The object that was in the cache, or `None` if the object is new.
    old: Option<AnyObject>,
    /// The object in the new list, or `None` if the object was deleted.
    new: Option<AnyObject>,
}

impl UntypedCache {
    /// Creates an empty cache that indexes its objects with `index_keys_of`.
    pub(super) fn new(index_keys_of: IndexFunction) -> Arc<Self> {
        let state = CacheState {
            objects: BTreeMap::new(),
            index_keys_of,
            index: HashMap::new(),
            revision: 0,
        };
        Arc::new(Self {
            state: RwLock::new(state),
            subscribers: RwLock::default(),
            synced_tx: watch::Sender::new(false),
        })
    }

    /// Registers a function that is called for every later change.
    pub(crate) fn subscribe(&self, subscriber: Subscriber<dyn CachedObject>) {
        self.subscribers.write().push(subscriber);
    }

    pub(super) fn get(&self, key: &Key) -> Option<AnyObject> {
        self.state.read().objects.get(key).cloned()
    }

    pub(super) fn all(&self) -> Vec<AnyObject> {
        self.state.read().objects.values().cloned().collect()
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> Vec<AnyObject> {
        let state = self.state.read();

        // Keys are sorted by namespace first. So start at the namespace's smallest possible key,
        // and stop at the first key of another namespace.
        let smallest_key = Key::new(namespace, "");
        let later_entries = state.objects.range::<Key, _>(smallest_key..);
        let entries = later_entries.take_while(|(key, _)| key.namespace == namespace);
        entries.map(|(_, object)| Arc::clone(object)).collect()
    }

    /// Looks up each of the strings `index_keys` in the cache's index, in order, and returns all
    /// objects that are found.
    pub(super) fn find_by_index_keys(&self, index_keys: &[&str]) -> Vec<AnyObject> {
        let state = self.state.read();
        let objects_per_term = index_keys.iter().filter_map(|term| state.index.get(*term));
        objects_per_term.flat_map(BTreeMap::values).cloned().collect()
    }

    pub(super) fn revision(&self) -> u64 {
        self.state.read().revision
    }

    /// Returns whether the cache has received its first complete list.
    pub(crate) fn is_synced(&self) -> bool {
        *self.synced_tx.borrow()
    }

    /// Waits until the cache has received its first complete list.
    pub(crate) async fn wait_until_synced(&self) {
        let mut synced_rx = self.synced_tx.subscribe();
        // Waiting fails only if the sender is dropped, which cannot happen while `self` exists.
        let _ = synced_rx.wait_for(|is_synced| *is_synced).await;
    }

    /// Applies each change that `reflector` reports to the cache, until `cancel` is cancelled.
    pub(super) async fn apply_changes_from(
        &self,
        kind: &str,
        reflector: Reflector<AnyObject>,
        cancel: CancellationToken,
    ) {
        // The reflector first lists all objects, and then watches them. With `whole_lists`, it
        // delivers the listed objects only if the whole list request has succeeded.
        let mut reflector = reflector.keyed(|object| Key::of(object.metadata())).whole_lists();
        let mut listed_objects = Vec::new();

        while let Some(change) = cancel.run_until_cancelled(reflector.next()).await {
            match change {
                // Collect the objects of a list, and store all of them when the list is complete.
                Change::Listing => {}
                Change::Put(object) if reflector.is_listing() => listed_objects.push(object),
                Change::Listed(keys) => {
                    let complete_list = std::mem::take(&mut listed_objects);
                    self.replace_with_list(complete_list, &keys);
                    self.synced_tx.send_replace(true);
                    debug!(
                        kind,
                        objects = keys.len(),
                        "the cache has stored a complete list of objects"
                    );
                }

                // No list request is running, so these changes come from the watch. Apply each of
                // them at once.
                Change::Put(object) => self.apply(&object),
                Change::Delete(object) => self.remove(object.metadata()),
            }
        }
    }

    /// Stores a new or changed object, and notifies the subscribers.
    pub(super) fn apply(&self, object: &AnyObject) {
        let old = self.state.write().insert_object(object);
        self.notify_subscribers(old.as_ref(), Some(object));
    }

    /// Removes a deleted object, and notifies the subscribers if the object was in the cache.
    pub(super) fn remove(&self, deleted: &ObjectMeta) {
        let mut state = self.state.write();
        state.revision = state.revision.max(meta::revision(deleted));
        let old = state.remove_object(&Key::of(deleted));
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
    fn replace_with_list(&self, listed_objects: Vec<AnyObject>, listed_keys: &BTreeSet<Key>) {
        let mut state = self.state.write();
        let mut changes = Vec::new();

        // Store the listed objects that are new or have changed.
        for object in listed_objects {
            if !state.contains_same_revision(object.metadata()) {
                let old = state.insert_object(&object);
                changes.push(ObjectChange { old, new: Some(object) });
            }
        }

        // A cached object that is missing from the list has been deleted.
        let unlisted_keys = state.objects.keys().filter(|key| !listed_keys.contains::<Key>(key));
        let deleted_keys: Vec<Arc<Key>> = unlisted_keys.cloned().collect();
        for key in &deleted_keys {
            let old = state.remove_object(key);
            changes.push(ObjectChange { old, new: None });
        }

        // Release the lock first, because the subscribers may read the cache.
        drop(state);
        for change in &changes {
            self.notify_subscribers(change.old.as_ref(), change.new.as_ref());
        }
    }

    fn notify_subscribers(&self, old: Option<&AnyObject>, new: Option<&AnyObject>) {
        for subscriber in self.subscribers.read().iter() {
            subscriber(old, new);
        }
    }
}

impl CacheState {
    /// Returns whether the cache already contains this object with the same `resourceVersion`.
    fn contains_same_revision(&self, metadata: &ObjectMeta) -> bool {
        let cached = self.objects.get(&Key::of(metadata));
        cached.is_some_and(|cached| cached.metadata().resource_version == metadata.resource_version)
    }

    /// Stores and indexes an object. Returns the object that it replaces, if there is such an
    /// object.
    fn insert_object(&mut self, object: &AnyObject) -> Option<AnyObject> {
        let key = Arc::new(Key::of(object.metadata()));
        let terms = (self.index_keys_of)(object);

        self.revision = self.revision.max(meta::revision(object.metadata()));
        let old = self.objects.insert(Arc::clone(&key), Arc::clone(object));

        // Update the index: remove the entries for the old version of the object, and add entries
        // for the new version.
        if let Some(old) = &old {
            self.remove_from_index(&key, old, &terms);
        }
        for term in terms {
            let objects_with_term = self.index.entry(term).or_default();
            objects_with_term.insert(Arc::clone(&key), Arc::clone(object));
        }
        old
    }

    /// Removes an object from the cache and the index. Returns the object if it was in the cache.
    fn remove_object(&mut self, key: &Key) -> Option<AnyObject> {
        let old = self.objects.remove(key)?;
        self.remove_from_index(key, &old, &[]);
        Some(old)
    }

    /// Removes the object `old` from the index. The caller will index the object's new version
    /// under the strings `new_terms`. Entries under these strings may remain, because the caller
    /// overwrites them.
    fn remove_from_index(&mut self, key: &Key, old: &AnyObject, new_terms: &[String]) {
        let old_terms = (self.index_keys_of)(old);
        for (position, term) in old_terms.iter().enumerate() {
            // Keep the index entry if the new version of the object has the same lookup string at
            // the same position. Searching all of `new_terms` would take quadratic time. If a
            // string has only changed its position, its entry is removed and added again.
            if new_terms.get(position) == Some(term) {
                continue;
            }

            let Some(objects_with_term) = self.index.get_mut(term) else { continue };
            objects_with_term.remove(key);
            if objects_with_term.is_empty() {
                self.index.remove(term);
            }
        }
    }
}
