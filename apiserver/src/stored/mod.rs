//! Stored objects: their encoding, and reads for the parts below the registry.
//!
//! Authentication, admission and streams read [`Objects`] from the store's newest
//! snapshot; these reads are no API requests of their own. Objects that every request
//! reads, such as its namespace, stay parsed until they change.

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

/// Number of shared objects that stay parsed, and the greatest size of one.
const CACHE_SLOTS: u64 = 64;
const MAX_CACHED_OBJECT_BYTES: usize = 4096;

/// A place for one parsed object. The object's revision selects it.
type CacheSlot = Mutex<Option<(Arc<Entry>, Arc<Value>)>>;

/// The name of the Node that runs in this master's process, if there is one.
pub(crate) type OwnNode = Arc<std::sync::OnceLock<String>>;

/// Reads objects by name. Cheap to clone.
#[derive(Clone)]
pub struct Objects {
    store: Store,
    parsed: Arc<[CacheSlot]>,
    pub(crate) own_node: OwnNode,
    pub(crate) node_ranges: Arc<node_ranges::NodeRanges>,
}

impl Objects {
    /// Reads from `store`.
    pub fn new(store: Store) -> Self {
        let parsed = (0..CACHE_SLOTS).map(|_| CacheSlot::default()).collect();
        Self { store, parsed, own_node: OwnNode::default(), node_ranges: Arc::default() }
    }

    /// The store underneath.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The stored entry; `namespace` is empty for cluster-scoped kinds.
    pub fn entry(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Entry>> {
        self.store.snapshot().get(&object_keys::object(group, resource, namespace, name))
    }

    /// The object itself.
    pub fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        self.entry(group, resource, namespace, name).and_then(|entry| decode(&entry))
    }

    /// All objects of a kind, in one namespace unless that is empty.
    pub fn list(&self, group: &str, resource: &str, namespace: &str) -> Vec<Value> {
        let snapshot = self.store.snapshot();
        let range = object_keys::range(group, resource, namespace);
        snapshot.range(&range).filter_map(|entry| decode(entry)).collect()
    }

    /// As [`Objects::get`], for an object that many requests read, such as their namespace.
    pub fn get_shared(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Value>> {
        self.parse_cached(&self.entry(group, resource, namespace, name)?)
    }

    /// As [`Objects::list`], for a few objects that many requests read.
    pub fn list_shared(&self, group: &str, resource: &str, namespace: &str) -> Vec<Arc<Value>> {
        let snapshot = self.store.snapshot();
        let range = object_keys::range(group, resource, namespace);
        snapshot.range(&range).filter_map(|entry| self.parse_cached(entry)).collect()
    }

    /// The parsed object of an entry that many requests read; `None` if it is damaged.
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

/// Parses a stored object. The registry writes only valid JSON, so an entry that
/// does not parse is a bug: it is logged and never causes a panic.
pub(crate) fn decode(entry: &Entry) -> Option<Value> {
    serde_json::from_slice(&entry.value)
        .inspect_err(|error| tracing::error!(key = %entry.key, %error, "stored object is damaged"))
        .ok()
}
