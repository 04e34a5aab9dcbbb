//! A simple cache: a local copy of the objects of one kind.
//!
//! A component reads the same objects again and again, and a request to the API server for each
//! read would be slow. The component therefore keeps the objects in memory, and a
//! [`Reflector`](crate::Reflector) delivers each change.
//!
//! To save memory, the cache stores only the part of each object that the component needs. This
//! part is called the *projection* of the object.

use std::collections::BTreeMap;
use std::fmt;

use kube::Resource;
use kube::core::ObjectMeta;

use crate::Change;

/// A local copy of watched objects. `V` is the projection, which is the part of each object that
/// the cache stores.
#[derive(Debug)]
pub struct Cache<V> {
    /// The data that the cache keeps for each object, by the object's namespace and name. Readers
    /// of the cache see this map.
    objects: BTreeMap<Key, V>,
    /// While the objects are being listed from the API server, their data is collected here. When
    /// the list is complete, this map replaces `objects`. It is `None` if no list is in progress.
    listing: Option<BTreeMap<Key, V>>,
    /// Whether the first list is complete.
    is_synced: bool,
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), listing: None, is_synced: false }
    }
}

impl<V: PartialEq> Cache<V> {
    /// Applies a change to the cache. `project` extracts the part of an object that the cache
    /// stores. If `project` returns `None`, the object is left out of the cache.
    ///
    /// Returns `true` if readers should read the cache again, because a projection has changed or a
    /// list is complete. Returns `false` while a list is in progress.
    pub fn apply<K: Resource>(
        &mut self,
        change: Change<K>,
        project: impl FnOnce(K) -> Option<V>,
    ) -> bool {
        match change {
            Change::Put(object) => {
                let key = Key::of_object(&object);
                let projection = project(object);
                self.insert_or_remove_object(key, projection)
            }
            Change::Delete(object) => self.insert_or_remove_object(Key::of_object(&object), None),
            Change::Listing => {
                // Collect the list separately, so that readers never see a part of it.
                self.listing = Some(BTreeMap::new());
                false
            }
            Change::Listed(_) => {
                // Replace all objects at once. This also removes the objects that were deleted.
                self.objects = self.listing.take().unwrap_or_default();
                self.is_synced = true;
                true
            }
        }
    }

    /// Stores `projection` under `key`. The projection is the part of an object that the cache
    /// keeps. Removes the key if `projection` is `None`. Returns whether readers of the cache can
    /// see a difference.
    fn insert_or_remove_object(&mut self, key: Key, projection: Option<V>) -> bool {
        let is_listing = self.listing.is_some();
        let objects = match &mut self.listing {
            Some(listed_objects) => listed_objects,
            None => &mut self.objects,
        };

        let old_projection = objects.remove(&key);
        let has_changed = old_projection != projection;
        if let Some(projection) = projection {
            objects.insert(key, projection);
        }
        has_changed && !is_listing
    }

    /// Returns the cached objects by key, or `None` if the first list is not complete yet.
    pub fn objects(&self) -> Option<&BTreeMap<Key, V>> {
        self.is_synced.then_some(&self.objects)
    }

    /// Iterates over the cached objects in the order of their keys. The iterator is empty until the
    /// first list is complete.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.objects().into_iter().flat_map(BTreeMap::values)
    }
}

/// The namespace and name that identify an object. The key does not include the object's kind.
///
/// Keys are sorted by namespace first, so that the objects of one namespace are next to each other
/// in a sorted map.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// The object's namespace. It is empty for a cluster-scoped object.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl Key {
    /// Creates a key from a namespace and a name.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Returns the key of the object that has this metadata.
    pub fn of(meta: &ObjectMeta) -> Self {
        Self {
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
        }
    }

    /// Returns the key of an object.
    pub fn of_object<K: Resource>(object: &K) -> Self {
        Self::of(object.meta())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;

    use super::*;

    fn put_node(name: &str) -> Change<Node> {
        let metadata = ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() };
        Change::Put(Node { metadata, ..Node::default() })
    }

    #[test]
    fn a_part_of_a_list_is_not_shown() {
        let listed = || Change::Listed([].into());
        let mut cache = Cache::default();
        // An endpoint moves from the object `a` to the object `z` between two lists. After the
        // first list, readers must see exactly one endpoint at every step.
        let steps = [
            (Change::Listing, None, 0),
            (put_node("a"), Some(()), 0),
            (put_node("z"), None, 0),
            (listed(), None, 1),
            (Change::Listing, None, 1),
            (put_node("a"), None, 1),
            (put_node("z"), Some(()), 1),
            (listed(), None, 1),
        ];
        for (step, (change, projection, count)) in steps.into_iter().enumerate() {
            cache.apply(change, |_| projection);
            assert_eq!(cache.values().count(), count, "step {step}");
        }
    }
}
