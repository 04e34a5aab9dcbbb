//! The catalog of a cache, which finds objects by their key, their namespace or an index key.
//!
//! A cache keeps its objects in a `Vec`, and the catalog knows only their positions, the *slots*.
//! So the catalog's maps do not depend on the type of the objects, and are compiled only once for
//! the dozens of kinds that the controllers cache.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::framework::meta::Key;

/// The position of an object in its cache. It stays the same until the object is removed.
pub(super) type Slot = usize;

/// The slots of some objects, sorted by the objects' namespaces and names.
type SlotsByKey = BTreeMap<Arc<Key>, Slot>;

/// Assigns a slot to each object of a cache, and finds the slots again.
#[derive(Default)]
pub(super) struct Catalog {
    /// The slots of all objects.
    slots: SlotsByKey,
    /// Maps an index key, such as `node/worker-1`, to the objects that belong to it.
    index: HashMap<String, SlotsByKey>,
    /// The slots of removed objects. New objects get these slots first.
    free_slots: Vec<Slot>,
}

impl Catalog {
    /// Returns the slot of the object `key`, or `None` if the catalog has no such object.
    pub(super) fn get(&self, key: &Key) -> Option<Slot> {
        self.slots.get(key).copied()
    }

    /// Returns the slots of all objects, in the order of their keys.
    pub(super) fn all(&self) -> Vec<Slot> {
        self.slots.values().copied().collect()
    }

    /// Returns the slots of the objects in `namespace`, in the order of their names.
    pub(super) fn in_namespace(&self, namespace: &str) -> Vec<Slot> {
        // Keys are sorted by namespace first. So start at the namespace's smallest possible key,
        // and stop at the first key of another namespace.
        let smallest_key = Key::new(namespace, "");
        let later_entries = self.slots.range::<Key, _>(smallest_key..);
        let entries = later_entries.take_while(|(key, _)| key.namespace == namespace);
        entries.map(|(_, slot)| *slot).collect()
    }

    /// Looks up each of the `index_keys` in order, and returns the slots of all objects that are
    /// found.
    pub(super) fn find_by_index_keys(&self, index_keys: &[&str]) -> Vec<Slot> {
        let entries = index_keys.iter().filter_map(|index_key| self.index.get(*index_key));
        entries.flat_map(BTreeMap::values).copied().collect()
    }

    /// Returns the keys of the objects that are not among `listed_keys`.
    pub(super) fn unlisted_keys(&self, listed_keys: &BTreeSet<Key>) -> Vec<Arc<Key>> {
        self.slots.keys().filter(|key| !listed_keys.contains::<Key>(key)).cloned().collect()
    }

    /// Adds or updates the object `key`, and returns its slot. A new object gets a free slot, or
    /// else the slot after the last one. It has no `old_index_keys`.
    pub(super) fn insert(
        &mut self,
        key: Key,
        old_index_keys: &[String],
        new_index_keys: Vec<String>,
    ) -> Slot {
        let key = Arc::new(key);
        let slot = self.get(&key).or_else(|| self.free_slots.pop()).unwrap_or(self.slots.len());
        self.slots.insert(Arc::clone(&key), slot);

        if old_index_keys != new_index_keys.as_slice() {
            self.remove_from_index(&key, old_index_keys);
            for index_key in new_index_keys {
                self.index.entry(index_key).or_default().insert(Arc::clone(&key), slot);
            }
        }
        slot
    }

    /// Removes the object `key`, which has these `index_keys`, and frees its slot.
    pub(super) fn remove(&mut self, key: &Key, index_keys: &[String]) {
        self.free_slots.extend(self.slots.remove(key));
        self.remove_from_index(key, index_keys);
    }

    fn remove_from_index(&mut self, key: &Key, index_keys: &[String]) {
        for index_key in index_keys {
            let Some(slots) = self.index.get_mut(index_key) else { continue };
            slots.remove(key);
            if slots.is_empty() {
                self.index.remove(index_key);
            }
        }
    }
}
