//! Encodes stored objects, and lets the parts of the API server read objects directly from the
//! store.
//!
//! Authentication, admission and streams use [`Objects`] to read from this master's copy of the
//! store, without making API requests. That copy may lag behind the other masters. Almost every
//! request needs certain objects, such as its namespace. These objects are cached in parsed form
//! until they change.

pub(crate) mod labels;
pub(crate) mod node_ranges;
pub(crate) mod object;
pub mod object_keys;
pub(crate) mod parsed;
mod parts;
pub(crate) mod scale;
pub(crate) mod workload;

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use skiff_store::{Entry, Store};

/// The number of slots in the cache of parsed objects.
const CACHE_SLOTS: u64 = 64;
/// The maximum size in bytes of a stored object that is cached in parsed form.
const MAX_CACHED_OBJECT_BYTES: usize = 4096;

/// One slot in the cache of parsed objects. An object's revision determines which slot the object
/// uses.
type CacheSlot = Mutex<Option<(Arc<Entry>, Arc<Value>)>>;

/// The name of the Node that runs in this master's process, if there is one.
pub(crate) type OwnNode = Arc<std::sync::OnceLock<String>>;

/// Reads objects directly from this master's copy of the store, without catching up with the other
/// masters. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Objects {
    store: Store,
    parsed: Arc<[CacheSlot]>,
    pub(crate) own_node: OwnNode,
    pub(crate) node_ranges: Arc<node_ranges::NodePodCidrCache>,
}

impl Objects {
    /// Creates a reader for the objects in `store`.
    pub(crate) fn new(store: Store) -> Self {
        let parsed = (0..CACHE_SLOTS).map(|_| CacheSlot::default()).collect();
        Self { store, parsed, own_node: OwnNode::default(), node_ranges: Arc::default() }
    }

    /// Returns the store that the objects are read from.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the store's entry for an object, without parsing it. `namespace` is empty for
    /// cluster-scoped kinds.
    pub(crate) fn entry(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Entry>> {
        self.store.snapshot().get(&object_keys::object(group, resource, namespace, name))
    }

    /// Returns the parsed object, or `None` if it does not exist or cannot be parsed.
    pub(crate) fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Value> {
        self.entry(group, resource, namespace, name).and_then(|entry| decode(&entry))
    }

    /// Returns all objects of a kind in `namespace`, or in all namespaces if `namespace` is empty.
    pub(crate) fn list(&self, group: &str, resource: &str, namespace: &str) -> Vec<Value> {
        let snapshot = self.store.snapshot();
        let range = object_keys::range(group, resource, namespace);
        snapshot.range(&range).filter_map(|entry| decode(entry)).collect()
    }

    /// Like [`Objects::get`], but caches the parsed object. Use it for an object that many requests
    /// read, such as a Namespace.
    pub(crate) fn get_shared(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Value>> {
        self.parse_cached(&self.entry(group, resource, namespace, name)?)
    }

    /// Like [`Objects::list`], but caches the parsed objects. Use it for a small number of objects
    /// that many requests read.
    pub(crate) fn list_shared(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
    ) -> Vec<Arc<Value>> {
        let snapshot = self.store.snapshot();
        let range = object_keys::range(group, resource, namespace);
        snapshot.range(&range).filter_map(|entry| self.parse_cached(entry)).collect()
    }

    /// Parses an entry, and caches the result if the entry is small. Returns `None` if the entry
    /// cannot be parsed.
    pub(crate) fn parse_cached(&self, entry: &Arc<Entry>) -> Option<Arc<Value>> {
        if entry.value.len() > MAX_CACHED_OBJECT_BYTES {
            return decode(entry).map(Arc::new);
        }
        let slot = &self.parsed[(entry.modified.0 % CACHE_SLOTS) as usize];
        let mut slot = slot.lock();
        if !slot.as_ref().is_some_and(|(cached_entry, _)| Arc::ptr_eq(cached_entry, entry)) {
            *slot = decode(entry).map(|object| (Arc::clone(entry), Arc::new(object)));
        }
        slot.as_ref().map(|(_, object)| Arc::clone(object))
    }
}

/// Parses a stored object. The registry writes only valid JSON, so an entry that cannot be parsed
/// indicates a bug. In that case, the function logs an error and returns `None` instead of
/// panicking.
pub(crate) fn decode(entry: &Entry) -> Option<Value> {
    serde_json::from_slice(&entry.value)
        .inspect_err(|error| {
            tracing::error!(
                key = %entry.key,
                %error,
                "a stored object is damaged and cannot be parsed"
            )
        })
        .ok()
}
